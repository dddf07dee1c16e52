"""Reads, verifies and signs X.509 certificates on the control machine.

It uses the `openssl` command, and `cryptography`, which ansible-core depends on.
"""

from __future__ import annotations

import ipaddress
import re
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

AUTHORITY_DAYS: Final = 3650
BACKDATE: Final = timedelta(hours=1)
"""Lets a host whose clock is behind accept a new certificate."""
ISSUED_HERE: Final = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, "rocinante.cluster")
"""Part of the subject of node certificates that this module signs."""
_BEGIN: Final = "-----BEGIN CERTIFICATE-----"
_BLOCK: Final = re.compile(_BEGIN + r"[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")
_DNS_NAME: Final = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*(?![0-9]+$)[a-z0-9_-]{1,63}")

Certificates = list[x509.Certificate]
PrivateKey = Any
"""The union of key types has different names in the supported versions of `cryptography`."""


class TlsError(Exception):
    """A problem that the operator must fix. The message never contains a key."""


def parse_certificates(text: str, source: object) -> Certificates:
    """Parses all certificates of a PEM file. Raises TlsError if there is none, or one is damaged."""
    blocks = _BLOCK.findall(text)
    if _BEGIN not in text:
        raise TlsError(f"{source} contains no certificate in PEM format")
    try:
        if len(blocks) == text.count(_BEGIN):
            return [x509.load_pem_x509_certificate(block.encode()) for block in blocks]
    except ValueError:
        pass
    raise TlsError(f"{source} is truncated or damaged")


def parse_key(text: str, source: object) -> PrivateKey:
    """Parses a private key in PEM format. Raises TlsError."""
    try:
        return serialization.load_pem_private_key(text.encode(), None)
    except (TypeError, ValueError, UnsupportedAlgorithm):
        raise TlsError(f"{source} contains no private key in PEM format without a passphrase") from None


def to_pem(certificates: Iterable[x509.Certificate]) -> str:
    return "".join(each.public_bytes(serialization.Encoding.PEM).decode() for each in certificates)


def key_to_pem(key: PrivateKey) -> str:
    encoding, layout = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return str(key.private_bytes(encoding, layout, serialization.NoEncryption()).decode())


def public_key(owner: x509.Certificate | PrivateKey) -> bytes:
    """Returns the public key of a certificate or a private key, for comparisons."""
    return owner.public_key().public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def missing_from(bundle: Certificates, required: Certificates) -> Certificates:
    """Returns the CAs of `required` that `bundle` lacks. A CA that was renewed with the same key is the same CA."""
    known = {(each.subject, public_key(each)) for each in bundle}
    return [each for each in required if (each.subject, public_key(each)) not in known]


def validity(certificate: x509.Certificate) -> tuple[datetime, datetime]:
    """Returns the start and the end of the validity period."""
    if hasattr(certificate, "not_valid_after_utc"):  # since cryptography 42
        return certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return certificate.not_valid_before.replace(tzinfo=UTC), certificate.not_valid_after.replace(tzinfo=UTC)


def remaining(certificate: x509.Certificate) -> timedelta:
    return validity(certificate)[1] - datetime.now(UTC)


def parse_name(name: object) -> x509.GeneralName:
    """Converts an IP address, a DNS name or `*.DOMAIN` to a subject alternative name. Raises ValueError."""
    if not isinstance(name, str):
        raise ValueError(name)  # noqa: TRY004
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        normalized = name.lower().removesuffix(".")
        if not _DNS_NAME.fullmatch(normalized):
            raise
        return x509.DNSName(normalized)


def alternative_names(certificate: x509.Certificate) -> set[x509.GeneralName]:
    try:
        return set(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return set()


def verification_error(chain: Certificates, trusted: Certificates, *options: str) -> str:
    """Returns the reason why OpenSSL rejects `chain[0]` with the settings of a node, or "" if it accepts it."""
    return _run_verify(to_pem(chain), to_pem(trusted), options)


@cache  # most hosts trust the same CAs
def _run_verify(chain: str, trusted: str, options: tuple[str, ...]) -> str:
    with tempfile.TemporaryDirectory() as directory:
        chain_file, trusted_file = Path(directory, "chain"), Path(directory, "trusted")
        chain_file.write_text(chain)
        trusted_file.write_text(trusted)
        command = ["openssl", "verify", "-partial_chain", "-auth_level", "2", *options]
        command += ["-trusted", str(trusted_file), "-untrusted", str(chain_file), str(chain_file)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode == 0:
        return ""
    reasons = re.findall(r"depth lookup: *(.+)", result.stdout + result.stderr)
    return ", ".join(dict.fromkeys(reasons)) or result.stderr.strip() or "openssl verify failed"


def node_certificate_error(chain: Certificates, trusted: Certificates, names: Sequence[x509.GeneralName]) -> str:
    """Returns why a node cannot use `chain` under all of `names`, or "" if it can."""
    for purpose, usage in (("sslserver", "serverAuth"), ("sslclient", "clientAuth")):
        if reason := verification_error(chain, trusted, "-purpose", purpose):
            if verification_error(chain, trusted):
                return f"does not verify against the CA: {reason}"
            return f"does not allow the usage {usage}, which nodes need: {reason}"
    present = {
        each.value.lower() if isinstance(each, x509.DNSName) else each.value
        for each in alternative_names(chain[0])
        if isinstance(each, x509.DNSName | x509.IPAddress)
    }
    for name in names:
        wildcard = isinstance(name, x509.DNSName) and "*." + name.value.partition(".")[2] in present
        if name.value not in present and not wildcard:
            return f"has no subject alternative name for {name.value}"
    return ""


def new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def sign_authority(key: PrivateKey) -> x509.Certificate:
    """Creates a self-signed CA certificate."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"Rocinante {datetime.now(UTC):%Y-%m-%d %H:%M:%S}")])
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)  # keyCertSign, cRLSign
    builder = _builder(name, name, key, AUTHORITY_DAYS).add_extension(x509.BasicConstraints(True, None), True)
    return _sign(builder.add_extension(usage, True), key)


def sign_node(
    authority: x509.Certificate, authority_key: PrivateKey, name: str, names: Sequence[x509.GeneralName], days: int
) -> tuple[x509.Certificate, PrivateKey]:
    """Creates a key and a certificate for a node."""
    key = new_key()
    subject = x509.Name([ISSUED_HERE, x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
    try:
        identifier = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        identifier = x509.SubjectKeyIdentifier.from_public_key(authority_key.public_key())
    builder = (
        _builder(subject, authority.subject, key, days)
        .add_extension(x509.BasicConstraints(False, None), True)
        .add_extension(x509.SubjectAlternativeName(names), False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), False)
    )
    return _sign(builder, authority_key), key


def _builder(subject: x509.Name, issuer: x509.Name, key: PrivateKey, days: int) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATE)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    )


def _sign(builder: x509.CertificateBuilder, key: PrivateKey) -> x509.Certificate:
    has_own_digest = isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return builder.sign(key, None if has_own_digest else hashes.SHA256())
