"""Creates a certificate authority (CA) and issues node and client certificates.

Generated keys use the P-256 curve. Files are written atomically, and private keys are readable only by their owner."""

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rocinante.errors import AlreadyExists, InvalidArgument
from rocinante.files import write_file_atomically
from rocinante.identity import is_ip

CA_FILE_STEM: Final = "authority"
VALIDITY_DAYS: Final = 10_958
"""Default validity of a certificate that nothing renews: 30 years."""
_BACKDATE: Final = timedelta(days=365)
"""Certificates are backdated by this amount, so that hosts accept them even if the issuer's clock is ahead."""
_PEM_KEY: Final = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----[^-]*-----END [A-Z ]*PRIVATE KEY-----")


class CertificateExists(AlreadyExists):
    """A certificate or CA with this name already exists. It is not overwritten, because other hosts rely on it."""


class CertificateKeyPair(NamedTuple):
    """An X.509 certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        return self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )


def generate_ca(name: str, days: int = VALIDITY_DAYS) -> CertificateKeyPair:
    """Generates a self-signed CA. Raises InvalidArgument."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _build_subject_name(name)
    builder = _new_certificate_builder(subject, subject, key, days, is_ca=True)
    return CertificateKeyPair(builder.sign(key, hashes.SHA256()), key)


def find_key_pair(certificates: Sequence[x509.Certificate], content: bytes) -> CertificateKeyPair:
    """Returns the first private key in a PEM text with its certificate. Raises ValueError with the reason."""
    block = _PEM_KEY.search(content)
    try:
        key = serialization.load_pem_private_key(block[0] if block else b"", None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError("has no unencrypted EC or RSA key of a CA")  # noqa: TRY004  (the content is wrong)
    for certificate in certificates:
        if certificate.public_key() == key.public_key():
            return CertificateKeyPair(certificate, key)
    raise ValueError("has no CA certificate for its first key")


def constrain_cas(certificates: Sequence[x509.Certificate], content: bytes, names: Sequence[str]) -> bytes:
    """Returns, in PEM format, a twin of each CA whose key is in the PEM text `content`. It verifies the same server
    certificates, but only for these host names and IP addresses (RFC 5280, 4.2.1.10). Raises ValueError."""
    hosts = dict.fromkeys(name.removeprefix("*.") for name in names if not is_ip(name))
    permitted: list[x509.GeneralName] = [x509.IPAddress(ip_network(name)) for name in names if is_ip(name)]
    permitted += map(x509.DNSName, hosts)
    # A permitted name includes its subdomains, which for a node called `app` would be a whole top-level domain.
    leaves = [host for host in hosts if not any(name.endswith(f".{host}") for name in names)]
    constraints = x509.NameConstraints(permitted, [x509.DNSName(f".{host}") for host in leaves] or None)
    twins = []
    for block in _PEM_KEY.findall(content):
        certificate, key = find_key_pair(certificates, block)
        days = (certificate.not_valid_after_utc - datetime.now(UTC)).days
        builder = _new_certificate_builder(certificate.subject, certificate.subject, key, days, is_ca=True)
        builder = builder.add_extension(constraints, critical=True)
        builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        twins.append(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return b"".join(twins)


def create_ca(directory: Path, name: str, days: int = VALIDITY_DAYS) -> Path:
    """Creates a CA in `authority.crt` and `authority.key`, and returns the certificate's path.

    Raises OSError, or AlreadyExists if a CA exists, since replacing it would invalidate the certificates that it
    signed."""
    path = directory / f"{CA_FILE_STEM}.crt"
    if path.exists():
        raise CertificateExists(
            f"{path} already exists: hosts that trust this CA would reject certificates from a new one"
        )
    _write_key_pair(directory, CA_FILE_STEM, generate_ca(name, days))
    return path


def read_ca(directory: Path) -> CertificateKeyPair:
    """Reads the CA's certificate and private key. Raises OSError or InvalidArgument."""
    certificate, key = ((directory / f"{CA_FILE_STEM}.{suffix}").read_bytes() for suffix in ("crt", "key"))
    try:
        return find_key_pair(x509.load_pem_x509_certificates(certificate), key)
    except ValueError as error:
        raise InvalidArgument("authority", f"{directory}: cannot load the CA: {error}") from None


def issue_certificate(
    directory: Path,
    name: str,
    addresses: Iterable[str] = (),
    days: int = VALIDITY_DAYS,
    *,
    renew: bool = False,
) -> Path:
    """Issues a certificate signed by the CA in `directory`, and returns its path.

    `addresses` are a node's IP addresses or host names; a client has none. Raises AlreadyExists, InvalidArgument or
    OSError."""
    path = directory / f"{name}.crt"
    if path.exists() and not renew:
        raise CertificateExists(f"{path} already exists: use --renew to replace it")
    _write_key_pair(directory, name, generate_certificate(read_ca(directory), name, addresses, days))
    return path


def generate_certificate(ca: CertificateKeyPair, name: str, addresses: Iterable[str], days: int) -> CertificateKeyPair:
    """Generates a key and a certificate for a node with these addresses, or for a client if there are none."""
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
    return CertificateKeyPair(builder.sign(ca.key, hashes.SHA256()), key)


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
    write_file_atomically(directory / f"{name}.key", pair.key_pem, sync="none", mode=0o600)
    write_file_atomically(directory / f"{name}.crt", pair.certificate_pem, sync="none", mode=0o644)
