"""Creates a certificate authority (CA) and issues node and client certificates.

All keys use the P-256 curve. Files are written atomically, and private keys are readable only by their owner."""

from __future__ import annotations

import os
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rocinante.errors import AlreadyExists, InvalidArgument
from rocinante.identity import is_ip

AUTHORITY: Final = "authority"
AUTHORITY_DAYS: Final = 3_650
DAYS: Final = 397
"""Default validity of a certificate. Browsers reject longer periods."""
_EARLIER: Final = timedelta(hours=1)
"""Certificates are backdated by this amount to tolerate clock skew between hosts."""


class FileExists(AlreadyExists):
    """A certificate or CA with this name already exists. It is not overwritten, because other hosts rely on it."""


class Pair(NamedTuple):
    """An X.509 certificate and its private key."""
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def make_authority(directory: Path, name: str, days: int = AUTHORITY_DAYS) -> Path:
    """Creates a CA in `authority.crt` and `authority.key`, and returns the certificate's path.

    Raises OSError, or AlreadyExists if a CA exists, since replacing it would invalidate the certificates that it
    signed."""
    path = directory / f"{AUTHORITY}.crt"
    if path.exists():
        raise FileExists(f"{path} already exists: hosts that trust this CA would reject certificates from a new one")
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _named(name)
    builder = _begun(subject, subject, key, days, signs=True)
    _write(directory, AUTHORITY, Pair(builder.sign(key, hashes.SHA256()), key))
    return path


def read_authority(directory: Path) -> Pair:
    """Reads the CA's certificate and private key. Raises OSError or InvalidArgument."""
    certificate, key = ((directory / f"{AUTHORITY}.{end}").read_bytes() for end in ("crt", "key"))
    try:
        loaded = serialization.load_pem_private_key(key, None)
        found = Pair(x509.load_pem_x509_certificate(certificate), loaded)  # type: ignore[arg-type]  # checked below
    except (ValueError, TypeError) as error:
        raise InvalidArgument("authority", f"{directory}: cannot load the CA: {error}") from None
    if not isinstance(loaded, ec.EllipticCurvePrivateKey):
        raise InvalidArgument("authority", f"{directory}: the CA key is not an elliptic curve key")
    return found


def make_certificate(
    directory: Path, name: str, addresses: Iterable[str] = (), days: int = DAYS, *, renew: bool = False
) -> Path:
    """Issues a certificate signed by the CA in `directory`, and returns its path.

    `addresses` are a node's IP addresses or host names; a client has none. Raises AlreadyExists, InvalidArgument or
    OSError."""
    path = directory / f"{name}.crt"
    if path.exists() and not renew:
        raise FileExists(f"{path} already exists: use --renew to replace it")
    authority = read_authority(directory)
    key = ec.generate_private_key(ec.SECP256R1())
    addresses = tuple(addresses)
    others: list[Any] = [x509.DNSName(name)]
    others += [
        x509.IPAddress(ip_address(address)) if is_ip(address) else x509.DNSName(address)
        for address in addresses
        if address != name
    ]
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if addresses:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
    builder = _begun(_named(name), authority.certificate.subject, key, days, signs=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    builder = builder.add_extension(x509.SubjectAlternativeName(others), critical=False)
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    builder = builder.add_extension(signer, critical=False)
    _write(directory, name, Pair(builder.sign(authority.key, hashes.SHA256()), key))
    return path


def _named(name: str) -> x509.Name:
    try:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    except ValueError:
        raise InvalidArgument("name", f"{name!r:.80}: expected 1 to 64 characters") from None


def _begun(subject: x509.Name, issuer: x509.Name, key: Any, days: int, *, signs: bool) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )
    now = datetime.now(UTC)
    made = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
    made = made.not_valid_before(now - _EARLIER).not_valid_after(now + timedelta(days=days))
    made = made.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    made = made.add_extension(x509.BasicConstraints(ca=signs, path_length=0 if signs else None), critical=True)
    return made.add_extension(usage, critical=True)


def _write(directory: Path, name: str, pair: Pair) -> None:
    """Writes a key and then its certificate, so that a certificate never exists without its key."""
    directory.mkdir(parents=True, exist_ok=True)
    key = pair.key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    for end, content, mode in (
        ("key", key, 0o600),
        ("crt", pair.certificate.public_bytes(serialization.Encoding.PEM), 0o644),
    ):
        path = directory / f"{name}.{end}"
        new = path.with_suffix(f".{end}.new")
        new.unlink(missing_ok=True)
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:  # noqa: PTH123
            file.write(content)
        new.replace(path)
