"""Tests that a node validates new TLS files first and never replaces working files with invalid ones."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from rocinante.client.transport import context_of
from rocinante.errors import ConfigError
from rocinante.net import ca as issuing
from rocinante.net.ca import Pair, read_authority
from rocinante.net.tls import Tls, TlsFiles
from tests.support.ca import Authority

ADDRESS = "127.0.0.1"
Make = Callable[[Authority, pytest.MonkeyPatch], TlsFiles]


class Place:
    """A directory with the TLS files of a node or client, which tests overwrite with other files."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.files = TlsFiles(directory / "authority.crt", directory / "node.crt", directory / "node.key")

    def put(self, made: TlsFiles) -> None:
        for source, target in (
            (made.authority, self.files.authority),
            (made.certificate, self.files.certificate),
            (made.key, self.files.key),
        ):
            assert source is not None
            assert target is not None
            shutil.copy(source, target)


def early(authority: Authority, monkeypatch: pytest.MonkeyPatch) -> TlsFiles:
    monkeypatch.setattr(issuing, "_BACKDATE", timedelta(hours=-1))
    return authority.files("early")


def of_another(authority: Authority, _: pytest.MonkeyPatch) -> TlsFiles:
    other = Authority(authority.directory / "other", "other").files()
    return TlsFiles(authority.path, other.certificate, other.key)


def with_another_key(authority: Authority, _: pytest.MonkeyPatch) -> TlsFiles:
    return TlsFiles(authority.path, authority.files("new").certificate, authority.files("another").key)


def cut_off(authority: Authority, _: pytest.MonkeyPatch) -> TlsFiles:
    """Returns TLS files whose CA bundle ends in the middle of the second certificate."""
    path = authority.directory / "both.crt"
    whole = authority.path.read_bytes()
    path.write_bytes(whole + whole[: len(whole) // 2])
    made = authority.files("new")
    return TlsFiles(path, made.certificate, made.key)


WRONG: dict[str, tuple[Make, str]] = {
    "not valid yet": (early, "certificate is not yet valid"),
    "wrong address": (
        lambda authority, _: authority.files("elsewhere", addresses=("127.0.0.9",)),
        f"IP address mismatch, certificate is not valid for '{ADDRESS}'",
    ),
    "wrong CA": (of_another, "unable to get local issuer certificate"),
    "wrong key": (with_another_key, "does not match the key"),
    "truncated": (cut_off, "only 1 of 2 certificates are complete"),
}


@pytest.mark.parametrize(("make", "why"), WRONG.values(), ids=WRONG)
def test_what_does_not_work_is_not_taken(make: Make, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, place = Authority(tmp_path), Place(tmp_path / "node")
    place.put(authority.files("good"))
    tls = Tls(place.files, address=ADDRESS)
    before = tls.server
    assert not list(tls.alarms)
    with monkeypatch.context() as patched:
        place.put(make(authority, patched))
        for _ in range(2):
            with pytest.raises(ConfigError, match=why):
                tls.renew()
    assert tls.server is before
    (alarm,) = tls.alarms
    assert alarm.startswith("new certificates are not taken, the previous certificates stay in use: ")
    assert why in alarm
    place.put(authority.files("renewed"))
    assert tls.renew()
    assert tls.alarms == ()
    assert tls.server is not before


def test_the_file_from_before_that_comes_back_ends_the_alarm(tmp_path: Path) -> None:
    authority, place = Authority(tmp_path), Place(tmp_path / "node")
    place.put(authority.files("good"))
    tls = Tls(place.files, address=ADDRESS)
    place.put(authority.files("elsewhere", addresses=("127.0.0.9",)))
    with pytest.raises(ConfigError):
        tls.renew()
    place.put(authority.files("good"))
    assert not tls.renew()
    assert tls.alarms == ()


def test_what_never_worked_may_be_replaced_by_anything(tmp_path: Path) -> None:
    authority, place = Authority(tmp_path), Place(tmp_path / "node")
    place.put(authority.files("name", addresses=("127.0.0.9",)))
    tls = Tls(place.files, address=ADDRESS)
    assert "other nodes do not believe this one" in tls.alarms[0]
    place.put(authority.files("another", addresses=("127.0.0.8",)))
    assert tls.renew()


def test_an_authority_that_ends_soon_is_told(tmp_path: Path) -> None:
    issuing.make_authority(tmp_path / "ca", "short", days=3)
    issuing.make_certificate(tmp_path / "ca", "node", (ADDRESS,), days=90)
    files = TlsFiles(tmp_path / "ca/authority.crt", tmp_path / "ca/node.crt", tmp_path / "ca/node.key")
    (alarm,) = Tls(files, address=ADDRESS).alarms
    assert alarm.startswith(f"the authority ends in 2 days: {files.authority}")
    # An expiring CA that did not sign the node's certificate raises no alarm.
    long = Authority(tmp_path / "long")
    both = tmp_path / "both.crt"
    both.write_bytes(files.authority.read_bytes() + long.path.read_bytes())
    own = long.files()
    assert Tls(TlsFiles(both, own.certificate, own.key), address=ADDRESS).alarms == ()


def intermediate(directory: Path) -> TlsFiles:
    """Returns TLS files issued by an intermediate CA. The CA file contains only the intermediate, without its root."""
    Authority(directory / "root", "root")
    root, middle = read_authority(directory / "root"), Authority(directory / "middle", "middle")
    own = read_authority(middle.directory)
    again = x509.CertificateBuilder(
        root.certificate.subject,
        own.certificate.subject,
        own.key.public_key(),
        x509.random_serial_number(),
        own.certificate.not_valid_before_utc,
        own.certificate.not_valid_after_utc,
        list(own.certificate.extensions),
    ).sign(root.key, hashes.SHA256())
    middle.path.write_bytes(Pair(again, own.key).certificate.public_bytes(serialization.Encoding.PEM))
    return middle.files()


def test_an_intermediate_authority_alone_is_believed(tmp_path: Path) -> None:
    files = intermediate(tmp_path)
    assert Tls(files, address=ADDRESS).alarms == ()


def test_a_client_goes_on_with_what_its_files_held_before(tmp_path: Path) -> None:
    authority, place = Authority(tmp_path), Place(tmp_path / "client")
    place.put(authority.files("good"))
    before = context_of(place.files)
    place.put(with_another_key(authority, pytest.MonkeyPatch()))
    assert context_of(place.files) is before
    place.put(authority.files("renewed"))
    renewed = context_of(place.files)
    assert renewed is not before
    place.files.authority.write_bytes(b"")
    assert context_of(place.files) is renewed
