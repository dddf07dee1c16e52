"""Verifies X.509 certificates and creates a CA on the control machine. Certificates and keys are PEM texts.

It uses the `openssl` command, and `cryptography`, which ansible-core depends on."""

import ipaddress
import re
import secrets
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final

from ansible.errors import AnsibleError
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

_YEAR: Final = timedelta(days=365)
_AUTHORITY_YEARS: Final = 30
_BEGIN: Final = "-----BEGIN CERTIFICATE-----"
_BLOCK: Final = re.compile(_BEGIN + r"[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")
_DNS_NAME: Final = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*(?![0-9]+$)[a-z0-9_-]{1,63}")


def _load(certificate: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(certificate.encode())


def split_certificates(text: str) -> tuple[str, ...]:
    """Returns the certificates of a file in their canonical form, or none if one is damaged."""
    with suppress(ValueError):
        return tuple(_load(block).public_bytes(Encoding.PEM).decode() for block in _BLOCK.findall(text))
    return ()


def parse_certificates(text: str, source: object) -> tuple[str, ...]:
    """Raises AnsibleError if the file has no certificate, or a damaged one."""
    if not 0 < len(certificates := split_certificates(text)) == text.count(_BEGIN):
        raise AnsibleError(f"{source} contains no certificate in PEM format, or is truncated or damaged")
    return certificates


def _public_key(owner: Any) -> bytes:
    return bytes(owner.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


@cache
def key_matches(key: str, certificate: str) -> bool:
    with suppress(TypeError, ValueError, UnsupportedAlgorithm):
        return _public_key(load_pem_private_key(key.encode(), None)) == _public_key(_load(certificate))
    return False


def missing_from(bundle: Iterable[str], required: Iterable[str]) -> list[str]:
    """Returns the CAs of `required` that `bundle` lacks. A CA that was renewed with the same key is the same CA."""
    known = {(each.subject, _public_key(each)) for each in map(_load, bundle)}
    return [each for each in required if (_load(each).subject, _public_key(_load(each))) not in known]


def expiry(certificate: str) -> datetime:
    loaded = _load(certificate)
    if hasattr(loaded, "not_valid_after_utc"):  # since cryptography 42
        return loaded.not_valid_after_utc
    return loaded.not_valid_after.replace(tzinfo=UTC)


def remaining(certificate: str) -> timedelta:
    return expiry(certificate) - datetime.now(UTC)


def normalize_name(name: object) -> str:
    """Returns the canonical form of an IP address, a DNS name or `*.DOMAIN`. Raises AnsibleError."""
    if isinstance(name, str):
        with suppress(ValueError):
            return str(ipaddress.ip_address(name))
        if _DNS_NAME.fullmatch(normalized := name.lower().removesuffix(".")):
            return normalized
    raise AnsibleError(f"rocinante_tls_names contains {name!r}; expected a DNS name, *.DOMAIN or an IP address")


@cache
def verification_error(chain: tuple[str, ...], trusted: tuple[str, ...], *options: str) -> str:
    """Returns the reason why OpenSSL rejects `chain[0]` with the settings of a node, or "" if it accepts it."""
    with tempfile.TemporaryDirectory() as directory:
        chain_file, trusted_file = Path(directory, "chain"), Path(directory, "trusted")
        chain_file.write_text("".join(chain))
        trusted_file.write_text("".join(trusted))
        command = ["openssl", "verify", "-partial_chain", "-auth_level", "2", *options]
        command += ["-trusted", str(trusted_file), "-untrusted", str(chain_file), str(chain_file)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode == 0:
        return ""
    reasons = re.findall(r"depth lookup: *(.+)", result.stdout + result.stderr)
    return ", ".join(dict.fromkeys(reasons)) or result.stderr.strip() or "openssl verify failed"


def node_certificate_error(chain: tuple[str, ...], trusted: tuple[str, ...], names: Sequence[object]) -> str:
    """Returns why a node cannot use `chain` under all of `names`, or "" if it can."""
    for purpose, usage in (("sslserver", "serverAuth"), ("sslclient", "clientAuth")):
        if reason := verification_error(chain, trusted, "-purpose", purpose):
            if verification_error(chain, trusted):
                return f"does not verify against the CA: {reason}"
            return f"does not allow the usage {usage}, which nodes need: {reason}"
    dns_names: list[str] = []
    addresses: list[str] = []
    with suppress(x509.ExtensionNotFound):
        extension = _load(chain[0]).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        dns_names += map(str.lower, extension.get_values_for_type(x509.DNSName))
        addresses += map(str, extension.get_values_for_type(x509.IPAddress))
    for name in map(normalize_name, names):
        is_dns_name = _DNS_NAME.fullmatch(name)
        if not {name, "*." + name.partition(".")[2]} & set(dns_names if is_dns_name else addresses):
            return f"has no subject alternative name for {name}"
    return ""


def create_authority() -> tuple[str, str]:
    """Returns the certificate and the key of a new CA, like that of `rocinante secret create`."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"Rocinante CA {secrets.token_hex(4)}")])
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)  # keyCertSign, cRLSign
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - _YEAR)
        .not_valid_after(now + _AUTHORITY_YEARS * _YEAR)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
        .add_extension(x509.BasicConstraints(True, None), True)
        .add_extension(usage, True)
        .sign(key, hashes.SHA256())
    )
    key_text = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return certificate.public_bytes(Encoding.PEM).decode(), key_text
