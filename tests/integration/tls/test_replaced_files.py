"""Tests that a node validates new TLS files first and never replaces working files with invalid ones."""

import shutil
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from rocinante.client.transport import get_tls_context
from rocinante.errors import ConfigError
from rocinante.net import ca as issuing
from rocinante.net.ca import CertificateKeyPair, read_ca
from rocinante.net.tls import TlsFiles
from rocinante.net.tls_manager import TlsManager
from tests.support.ca import CertificateAuthority

ADDRESS = "127.0.0.1"
MakeFiles = Callable[[CertificateAuthority, pytest.MonkeyPatch], TlsFiles]


class TlsDirectory:
    """A directory with the TLS files of a node or client, which tests overwrite with other files."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.files = TlsFiles(directory / "authority.crt", directory / "node.crt", directory / "node.key")

    def install(self, files: TlsFiles) -> None:
        for source, target in (
            (files.authority, self.files.authority),
            (files.certificate, self.files.certificate),
            (files.key, self.files.key),
        ):
            assert source is not None
            assert target is not None
            shutil.copy(source, target)


def not_yet_valid_files(authority: CertificateAuthority, monkeypatch: pytest.MonkeyPatch) -> TlsFiles:
    monkeypatch.setattr(issuing, "_BACKDATE", timedelta(hours=-1))
    return authority.files("early")


def wrong_ca_files(authority: CertificateAuthority, _: pytest.MonkeyPatch) -> TlsFiles:
    other = CertificateAuthority(authority.directory / "other", "other").files()
    return TlsFiles(authority.path, other.certificate, other.key)


def wrong_key_files(authority: CertificateAuthority, _: pytest.MonkeyPatch) -> TlsFiles:
    return TlsFiles(authority.path, authority.files("new").certificate, authority.files("another").key)


def truncated_ca_files(authority: CertificateAuthority, _: pytest.MonkeyPatch) -> TlsFiles:
    """Returns TLS files whose CA bundle ends in the middle of the second certificate."""
    path = authority.directory / "both.crt"
    pem = authority.path.read_bytes()
    path.write_bytes(pem + pem[: len(pem) // 2])
    files = authority.files("new")
    return TlsFiles(path, files.certificate, files.key)


INVALID_FILES: dict[str, tuple[MakeFiles, str]] = {
    "not valid yet": (not_yet_valid_files, "certificate is not yet valid"),
    "wrong address": (
        lambda authority, _: authority.files("elsewhere", addresses=("127.0.0.9",)),
        f"IP address mismatch, certificate is not valid for '{ADDRESS}'",
    ),
    "wrong CA": (wrong_ca_files, "unable to get local issuer certificate"),
    "wrong key": (wrong_key_files, "does not match the key"),
    "truncated": (truncated_ca_files, "only 1 of 2 certificates are complete"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("make_files", "expected_error"), INVALID_FILES.values(), ids=INVALID_FILES)
def test_reload_rejects_invalid_files(
    make_files: MakeFiles, expected_error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, installed = CertificateAuthority(tmp_path), TlsDirectory(tmp_path / "node")
    installed.install(authority.files("good"))
    tls = TlsManager(installed.files, address=ADDRESS)
    before = tls.server
    assert not list(tls.alarms)
    with monkeypatch.context() as patched:
        installed.install(make_files(authority, patched))
        for _ in range(2):
            with pytest.raises(ConfigError, match=expected_error):
                tls.reload()
    assert tls.server is before
    (alarm,) = tls.alarms
    assert alarm.startswith("new certificates are not taken, the previous certificates stay in use: ")
    assert expected_error in alarm
    installed.install(authority.files("renewed"))
    assert tls.reload()
    assert tls.alarms == ()
    assert tls.server is not before


def test_restoring_previous_files_clears_alarm(tmp_path: Path) -> None:
    authority, installed = CertificateAuthority(tmp_path), TlsDirectory(tmp_path / "node")
    installed.install(authority.files("good"))
    tls = TlsManager(installed.files, address=ADDRESS)
    installed.install(authority.files("elsewhere", addresses=("127.0.0.9",)))
    with pytest.raises(ConfigError):
        tls.reload()
    installed.install(authority.files("good"))
    assert not tls.reload()
    assert tls.alarms == ()


def test_reload_accepts_invalid_certificate_if_current_one_is_invalid(tmp_path: Path) -> None:
    authority, installed = CertificateAuthority(tmp_path), TlsDirectory(tmp_path / "node")
    installed.install(authority.files("name", addresses=("127.0.0.9",)))
    tls = TlsManager(installed.files, address=ADDRESS)
    assert "other nodes do not believe this one" in tls.alarms[0]
    installed.install(authority.files("another", addresses=("127.0.0.8",)))
    assert tls.reload()


def test_expiring_ca_raises_alarm(tmp_path: Path) -> None:
    issuing.create_ca(tmp_path / "ca", "short", days=3)
    issuing.issue_certificate(tmp_path / "ca", "node", (ADDRESS,), days=90)
    files = TlsFiles(tmp_path / "ca/authority.crt", tmp_path / "ca/node.crt", tmp_path / "ca/node.key")
    (alarm,) = TlsManager(files, address=ADDRESS).alarms
    assert alarm.startswith(f"the authority ends in 2 days: {files.authority}")
    # An expiring CA that did not sign the node's certificate raises no alarm.
    long_lived = CertificateAuthority(tmp_path / "long")
    ca_bundle = tmp_path / "both.crt"
    ca_bundle.write_bytes(files.authority.read_bytes() + long_lived.path.read_bytes())
    node_files = long_lived.files()
    assert TlsManager(TlsFiles(ca_bundle, node_files.certificate, node_files.key), address=ADDRESS).alarms == ()


def intermediate_ca_files(directory: Path) -> TlsFiles:
    """Returns TLS files issued by an intermediate CA. The CA file contains only the intermediate, without its root."""
    CertificateAuthority(directory / "root", "root")
    root, intermediate_ca = read_ca(directory / "root"), CertificateAuthority(directory / "middle", "middle")
    intermediate_pair = read_ca(intermediate_ca.directory)
    signed_by_root = x509.CertificateBuilder(
        root.certificate.subject,
        intermediate_pair.certificate.subject,
        intermediate_pair.key.public_key(),
        x509.random_serial_number(),
        intermediate_pair.certificate.not_valid_before_utc,
        intermediate_pair.certificate.not_valid_after_utc,
        list(intermediate_pair.certificate.extensions),
    ).sign(root.key, hashes.SHA256())
    intermediate_ca.path.write_bytes(
        CertificateKeyPair(signed_by_root, intermediate_pair.key).certificate.public_bytes(serialization.Encoding.PEM)
    )
    return intermediate_ca.files()


def test_intermediate_ca_is_trusted_without_root(tmp_path: Path) -> None:
    files = intermediate_ca_files(tmp_path)
    assert TlsManager(files, address=ADDRESS).alarms == ()


def test_client_keeps_context_when_files_become_invalid(tmp_path: Path) -> None:
    authority, installed = CertificateAuthority(tmp_path), TlsDirectory(tmp_path / "client")
    installed.install(authority.files("good"))
    before = get_tls_context(installed.files)
    installed.install(wrong_key_files(authority, pytest.MonkeyPatch()))
    assert get_tls_context(installed.files) is before
    installed.install(authority.files("renewed"))
    renewed = get_tls_context(installed.files)
    assert renewed is not before
    installed.files.authority.write_bytes(b"")
    assert get_tls_context(installed.files) is renewed
