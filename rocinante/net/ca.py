"""Creates a certificate authority (CA) and issues node and client certificates.

All keys use the P-256 curve. Files are written atomically, and private keys are readable only by their owner."""

from __future__ import annotations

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
from rocinante.files import write_file_atomically
from rocinante.identity import is_ip

CA_FILE_STEM: Final = "authority"
CA_VALIDITY_DAYS: Final = 3_650
CERTIFICATE_VALIDITY_DAYS: Final = 397
"""Default validity of a certificate. Browsers reject longer periods."""
_BACKDATE: Final = timedelta(hours=1)
"""Certificates are backdated by this amount to tolerate clock skew between hosts."""


class CertificateExists(AlreadyExists):
    """A certificate or CA with this name already exists. It is not overwritten, because other hosts rely on it."""


class CertificateKeyPair(NamedTuple):
    """An X.509 certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def create_ca(directory: Path, name: str, days: int = CA_VALIDITY_DAYS) -> Path:
    """Creates a CA in `authority.crt` and `authority.key`, and returns the certificate's path.

    Raises OSError, or AlreadyExists if a CA exists, since replacing it would invalidate the certificates that it
    signed."""
    path = directory / f"{CA_FILE_STEM}.crt"
    if path.exists():
        raise CertificateExists(
            f"{path} already exists: hosts that trust this CA would reject certificates from a new one"
        )
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _build_subject_name(name)
    builder = _new_certificate_builder(subject, subject, key, days, is_ca=True)
    _write_key_pair(directory, CA_FILE_STEM, CertificateKeyPair(builder.sign(key, hashes.SHA256()), key))
    return path


def read_ca(directory: Path) -> CertificateKeyPair:
    """Reads the CA's certificate and private key. Raises OSError or InvalidArgument."""
    certificate, key = ((directory / f"{CA_FILE_STEM}.{suffix}").read_bytes() for suffix in ("crt", "key"))
    try:
        private_key = serialization.load_pem_private_key(key, None)
        # Checked below.
        pair = CertificateKeyPair(x509.load_pem_x509_certificate(certificate), private_key)  # type: ignore[arg-type]
    except (ValueError, TypeError) as error:
        raise InvalidArgument("authority", f"{directory}: cannot load the CA: {error}") from None
    if not isinstance(private_key, ec.EllipticCurvePrivateKey):
        raise InvalidArgument("authority", f"{directory}: the CA key is not an elliptic curve key")
    return pair


def issue_certificate(
    directory: Path,
    name: str,
    addresses: Iterable[str] = (),
    days: int = CERTIFICATE_VALIDITY_DAYS,
    *,
    renew: bool = False,
) -> Path:
    """Issues a certificate signed by the CA in `directory`, and returns its path.

    `addresses` are a node's IP addresses or host names; a client has none. Raises AlreadyExists, InvalidArgument or
    OSError."""
    path = directory / f"{name}.crt"
    if path.exists() and not renew:
        raise CertificateExists(f"{path} already exists: use --renew to replace it")
    ca = read_ca(directory)
    key = ec.generate_private_key(ec.SECP256R1())
    addresses = tuple(addresses)
    alt_names: list[Any] = [x509.DNSName(name)]
    alt_names += [
        x509.IPAddress(ip_address(address)) if is_ip(address) else x509.DNSName(address)
        for address in addresses
        if address != name
    ]
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if addresses:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
    builder = _new_certificate_builder(_build_subject_name(name), ca.certificate.subject, key, days, is_ca=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    builder = builder.add_extension(x509.SubjectAlternativeName(alt_names), critical=False)
    ca_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())
    builder = builder.add_extension(ca_key_id, critical=False)
    _write_key_pair(directory, name, CertificateKeyPair(builder.sign(ca.key, hashes.SHA256()), key))
    return path


def _build_subject_name(name: str) -> x509.Name:
    try:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    except ValueError:
        raise InvalidArgument("name", f"{name!r:.80}: expected 1 to 64 characters") from None


def _new_certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: Any, days: int, *, is_ca: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(now - _BACKDATE).not_valid_after(now + timedelta(days=days))
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    builder = builder.add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
    return builder.add_extension(usage, critical=True)


def _write_key_pair(directory: Path, name: str, pair: CertificateKeyPair) -> None:
    """Writes a key and then its certificate, so that a certificate never exists without its key."""
    directory.mkdir(parents=True, exist_ok=True)
    key = pair.key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    certificate = pair.certificate.public_bytes(serialization.Encoding.PEM)
    write_file_atomically(directory / f"{name}.key", key, sync="none", mode=0o600)
    write_file_atomically(directory / f"{name}.crt", certificate, sync="none", mode=0o644)
