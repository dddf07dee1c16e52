"""Tests the scripts that implement the TLS tasks of the configure role. Hosts are simulated by directories.

`make collection-test` runs the slower tests in `test_tls_rotation.py`: rotations, a real node and the playbooks."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import pytest

from rocinante.net.ca import issue_certificate
from rocinante.net.tls import TlsManager, handshake_error
from tests.e2e.ansible.pki import OperatorPki, run_openssl
from tests.e2e.ansible.tls_site import (
    CA_CORRUPTIONS,
    GROUP,
    TLS_FILE_NAMES,
    TlsPlanError,
    TlsSite,
    certificates,
    node_files,
    replace_with_foreign_ca,
)


@pytest.fixture
def site(tmp_path: Path) -> TlsSite:
    deployed = TlsSite(tmp_path)
    deployed.deploy()
    return deployed


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> OperatorPki:
    return OperatorPki(tmp_path_factory.mktemp("pki") / "company")


@pytest.mark.slow
def test_deploy_is_idempotent(site: TlsSite) -> None:
    site.assert_connected()
    assert site.deploy() == set()
    modes = [path.stat().st_mode & 0o777 for path in (site.directory, site.directory / "authority.key")]
    assert modes == [0o700, 0o600]
    assert {path.name: path.lstat().st_mode for path in site.hosts["a"].iterdir()} == {
        "authority.crt": 0o100644,
        "node.crt": 0o100640,
        "node.key": 0o100640,
    }


@pytest.mark.parametrize("fresh_host", [False, True])
@pytest.mark.parametrize("damage", CA_CORRUPTIONS)
def test_check_rejects_invalid_local_ca(site: TlsSite, damage: str, fresh_host: bool) -> None:
    CA_CORRUPTIONS[damage](site.directory)
    if fresh_host:
        shutil.rmtree(site.hosts["a"])
    with pytest.raises(TlsPlanError, match=r"rocinante_tls_directory.*rotate_authority\.yml"):
        site.run("check")


def test_check_rejects_new_ca_with_unreachable_host(site: TlsSite) -> None:
    shutil.rmtree(site.hosts["a"])
    site.unreachable = {"b"}
    assert site.run("check")["pending"]
    shutil.rmtree(site.directory)
    with pytest.raises(TlsPlanError, match="unknown whether b already trust"):
        site.run("check")


@pytest.mark.slow
def test_deploy_accepts_unknown_ca_only_on_joining_host(site: TlsSite) -> None:
    replace_with_foreign_ca(site.hosts["a"], "authority.crt")
    with pytest.raises(TlsPlanError, match="a trusts a certificate authority"):
        site.deploy()
    site.settings["joining"] = "a"
    site.deploy()
    site.assert_connected()


@pytest.mark.slow
def test_check_rejects_ca_directory_predating_rotation(site: TlsSite, tmp_path: Path) -> None:
    stale = shutil.copytree(site.directory, tmp_path / "stale")
    site.rotate(False)
    site.directory = stale
    with pytest.raises(TlsPlanError, match="lacks"):
        site.deploy()


@pytest.mark.slow
def test_changed_names_and_lifetime_reissue_certificates(site: TlsSite) -> None:
    for names in (["LB.example.net.", "192.0.2.7", "2001:db8::7", "*.lb.example.net"], ["192.0.2.7"], []):
        site.settings["names"] = names
        assert (site.deploy(), site.deploy()) == ({"node.crt", "node.key"}, set())
        tls = TlsManager(site.files())
        for name in ("lb.example.net", "2001:db8::7", "x.lb.example.net"):
            assert (handshake_error(tls.server, tls.client, name) == "") == (len(names) > 1)
        assert (handshake_error(tls.server, tls.client, "192.0.2.7") == "") == bool(names)
    site.settings["days"] = "30"
    assert (site.deploy(), site.deploy()) == ({"node.crt", "node.key"}, set())
    (certificate,) = certificates.parse_certificates((site.hosts["a"] / "node.crt").read_text(), "")
    assert timedelta(days=29) < certificates.remaining(certificate) <= timedelta(days=30)


@pytest.mark.slow
@pytest.mark.parametrize(("days", "replaced"), [(200, set()), (29, {"node.crt", "node.key"})])
def test_cli_issued_certificate_is_kept_until_renewal(site: TlsSite, days: int, replaced: set[str]) -> None:
    path = issue_certificate(site.directory, "a", ["127.0.0.1", "lb.example.net"], days)
    files = {"node.crt": path.read_text(), "node.key": path.with_suffix(".key").read_text()}
    node_files.install(site.hosts["a"], GROUP, files)
    assert site.deploy() == replaced


@pytest.mark.slow
def test_deploy_repairs_mismatched_key(site: TlsSite) -> None:
    shutil.copy(site.hosts["b"] / "node.key", site.hosts["a"])
    assert site.deploy() == {"node.crt", "node.key"}
    site.assert_connected()


@pytest.mark.parametrize(
    "setting",
    [{"days": 29}, {"days": "1y"}, {"names": "lb"}, {"names": ["a,DNS:b"]}, {"names": ["10.0.0.256"]}, {"names": [1]}],
    ids=str,
)
def test_check_rejects_invalid_setting(tmp_path: Path, setting: dict[str, object]) -> None:
    site = TlsSite(tmp_path)
    site.settings |= setting
    with pytest.raises(TlsPlanError, match=f"rocinante_tls_{next(iter(setting))}.*expected"):
        site.run("check")


def issue_with_encrypted_key(pki: OperatorPki) -> dict[str, Path]:
    files, path = pki.issue("node"), pki.directory / "encrypted.key"
    run_openssl("pkey", "-in", files["key"], "-aes128", "-passout", "pass:secret", "-out", path)
    return files | {"key": path}


def omit_file(files: dict[str, Path], kind: str) -> dict[str, Path]:
    return {name: path for name, path in files.items() if name != kind}


INVALID_CERTIFICATES: Final[dict[str, Callable[[OperatorPki], dict[str, Path]]]] = {
    "does not match": lambda pki: pki.issue("node") | {"key": pki.issue("other")["key"]},
    "unable to get local issuer": lambda pki: omit_file(pki.issue("node"), "chain"),
    "no subject alternative name for 127.0.0.1": lambda pki: pki.issue("node", "DNS:127.0.0.1,IP:127.0.0.2"),
    "usage clientAuth": lambda pki: pki.issue("node", usages="serverAuth"),
    "usage serverAuth": lambda pki: pki.issue("node", usages="clientAuth"),
    "has expired": lambda pki: pki.issue("node", days=0),
    "expires within 14 days": lambda pki: pki.issue("node", days=7),
    "without a passphrase": issue_with_encrypted_key,
    "absent.crt is missing": lambda pki: pki.issue("node") | {"certificate": pki.directory / "absent.crt"},
    "need all of": lambda pki: omit_file(pki.issue("node"), "key"),
}


@pytest.mark.slow
@pytest.mark.parametrize("message", INVALID_CERTIFICATES)
def test_check_rejects_unusable_operator_certificate(tmp_path: Path, pki: OperatorPki, message: str) -> None:
    site = TlsSite(tmp_path)
    site.provided = INVALID_CERTIFICATES[message](pki)
    with pytest.raises(TlsPlanError, match=message):
        site.run("check")


class ProcessKilled(BaseException):
    """Simulates a killed process: no later file system call has any effect."""


@pytest.mark.slow
@pytest.mark.parametrize("failure", [OSError, ProcessKilled])
def test_install_replaces_files_atomically(
    tmp_path: Path, failure: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Injects a failure into each call that modifies the file system, one call per iteration."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    directory = tmp_path / "tls"
    old, new = ({name: f"{age} {name}" for name in TLS_FILE_NAMES} for age in ("old", "new"))
    outcomes = []
    for failing_call in itertools.count():
        node_files.install(directory, GROUP, old)
        assert sorted(path.name for path in directory.iterdir() if not path.is_symlink()) == list(TLS_FILE_NAMES)
        calls = itertools.count()

        def inject_failure(function: Any, calls: Iterator[int] = calls, failing_call: int = failing_call) -> Any:
            def wrapper(*arguments: Any, **options: Any) -> Any:
                number = next(calls)
                if number == failing_call or (failure is ProcessKilled and number > failing_call):
                    raise failure
                return function(*arguments, **options)

            return wrapper

        with pytest.MonkeyPatch.context() as patch:
            for name in ("replace", "symlink", "link", "unlink", "mkdir", "rmdir", "chown", "chmod", "fsync"):
                patch.setattr(os, name, inject_failure(getattr(os, name)))
            try:
                node_files.install(directory, GROUP, new)
            except failure:
                pass
        outcomes.append({name: (directory / name).read_text() for name in TLS_FILE_NAMES})
        assert outcomes[-1] in (old, new), failing_call
        if next(calls) <= failing_call:
            break
    assert old in outcomes
    assert outcomes[-1] == new


@pytest.mark.slow
@pytest.mark.parametrize("target", ["collection", "operator"])
@pytest.mark.parametrize("missed_steps", [1, 2])
def test_host_that_missed_a_rotation_gets_only_the_new_ca(site, pki, target, missed_steps):
    leaked = certificates.parse_certificates(site.files().authority.read_text(), "")
    if target == "operator":
        site.provided = pki.issue("node")
    if missed_steps == 1:
        site.rotate(False)
    hosts = dict(site.hosts)
    del site.hosts["b"]
    site.rotate(False)
    site.rotate(True)
    site.hosts = hosts
    with pytest.raises(TlsPlanError, match="missed the end of the last rotation"):
        site.rotate(False)
    assert site.deploy() == set(TLS_FILE_NAMES)
    site.assert_connected()
    trusted = certificates.parse_certificates(site.files("b").authority.read_text(), "")
    assert certificates.missing_from(trusted, leaked) == leaked
    assert site.deploy() == set()
