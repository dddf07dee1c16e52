"""Tests the collection's handling of the operator's own CA, with hosts that are directories."""

import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from ansible.errors import AnsibleError

from tests.e2e.ansible.modules import import_plugin
from tests.e2e.ansible.pki import OperatorPki, run_openssl
from tests.e2e.ansible.secret_site import AUTHORITY_STEPS, GROUP, TLS_FILES, Site

atomic_files = import_plugin("module_utils.atomic_files")
pytestmark = pytest.mark.slow


@pytest.fixture
def pki(tmp_path: Path) -> OperatorPki:
    return OperatorPki(tmp_path / "pki")


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path / "site")


def provide(site: Site, files: dict[str, Path]) -> None:
    site.variables = {name: value for name, value in site.variables.items() if not name.startswith("rocinante_tls_")}
    site.variables |= {f"rocinante_tls_{kind}": os.path.relpath(path, site.root) for kind, path in files.items()}


def test_own_certificate_is_installed_and_renewed_without_a_secret(site: Site, pki: OperatorPki) -> None:
    for name in ("first", "second"):
        provide(site, files := pki.issue(name))
        site.deploy()
        site.assert_connected()
        assert (site.root / "a/tls/node.crt").read_text().startswith(files["certificate"].read_text())
        assert site.plan(configured="abcd")["writes"] == []
    assert not (site.root / "a/secret").exists()


def test_ca_changes_only_by_a_rotation_that_keeps_the_nodes_connected(
    site: Site, pki: OperatorPki, tmp_path: Path
) -> None:
    site.deploy()
    for files in (pki.issue("node"), OperatorPki(tmp_path / "other").issue("node"), {}):
        provide(site, files)
        with pytest.raises(AnsibleError, match=r"rotate_authority\.yml"):
            site.deploy()
        with pytest.raises(AnsibleError, match="do not trust the next CA yet"):
            site.run("authority_present")
        for step in AUTHORITY_STEPS:
            site.run(step)
            for host in "abcd":
                site.assert_connected()
                site.deploy(host)
        assert (site.root / "a/tls/authority.crt").read_text().count("BEGIN") == 1
        assert (site.root / "a/secret").exists() == (not files)


def test_outdated_ca_file_does_not_restore_a_removed_ca(site: Site, pki: OperatorPki, tmp_path: Path) -> None:
    provide(site, pki.issue("node"))
    site.deploy()
    provide(site, files := OperatorPki(tmp_path / "other").issue("node"))
    site.run(*AUTHORITY_STEPS)
    files["authority"].write_text(files["authority"].read_text() + pki.root.read_text())
    with pytest.raises(AnsibleError, match="a rotation has removed"):
        site.deploy()


def test_certificate_of_an_added_ca_is_refused_until_the_nodes_trust_it(
    site: Site, pki: OperatorPki, tmp_path: Path
) -> None:
    provide(site, pki.issue("node"))
    site.deploy()
    provide(site, files := OperatorPki(tmp_path / "other").issue("node"))
    files["authority"].write_text(files["authority"].read_text() + pki.root.read_text())
    with pytest.raises(AnsibleError, match="do not trust the CA of"):
        site.deploy()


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
    "needs all of": lambda pki: omit_file(pki.issue("node"), "key"),
}


@pytest.mark.parametrize("message", INVALID_CERTIFICATES)
def test_check_rejects_unusable_operator_certificate(site: Site, pki: OperatorPki, message: str) -> None:
    provide(site, INVALID_CERTIFICATES[message](pki))
    with pytest.raises(AnsibleError, match=message):
        site.deploy()


class ProcessKilled(BaseException):
    """Simulates a killed process: no later file system call has any effect."""


@pytest.mark.parametrize("failure", [OSError, ProcessKilled])
def test_install_replaces_files_atomically(
    tmp_path: Path, failure: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Injects a failure into each call that modifies the file system, one call per iteration."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    directory = tmp_path / "tls"
    old, new = ({name: f"{age} {name}" for name in TLS_FILES.values()} for age in ("old", "new"))
    outcomes = []
    for failing_call in itertools.count():
        atomic_files.install(directory, GROUP, old)
        assert sorted(path.name for path in directory.iterdir() if not path.is_symlink()) == list(TLS_FILES.values())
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
                atomic_files.install(directory, GROUP, new)
            except failure:
                pass
        outcomes.append({name: (directory / name).read_text() for name in TLS_FILES.values()})
        assert outcomes[-1] in (old, new), failing_call
        if next(calls) <= failing_call:
            break
    assert old in outcomes
    assert outcomes[-1] == new
