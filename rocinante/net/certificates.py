"""Parses X.509 certificates in PEM files, and checks them for truncation and expiry before they are used."""

import base64
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Final

lazy from cryptography import x509
lazy from cryptography.exceptions import InvalidSignature
lazy from cryptography.x509 import Certificate

from rocinante.errors import ConfigError

_PEM_BEGIN: Final = b"-----BEGIN CERTIFICATE-----"
_PEM_CERTIFICATE: Final = re.compile(_PEM_BEGIN + rb"([\sA-Za-z0-9+/=]+)-----END CERTIFICATE-----")


def check_pem_complete(content: bytes, path: Path) -> None:
    """Raises ConfigError if a PEM file ends in the middle of a certificate. OpenSSL would silently use the preceding
    ones."""
    begin_count, complete_count = content.count(_PEM_BEGIN), len(_PEM_CERTIFICATE.findall(content))
    if begin_count != complete_count:
        raise ConfigError(
            [f"{path}: is truncated or corrupt: only {complete_count} of {begin_count} certificates are complete"]
        )


def parse_authorities(content: bytes, path: Path) -> tuple[bytes, ...]:
    """Returns the certificates of a PEM file in DER format. Raises ConfigError."""
    check_pem_complete(content, path)
    try:
        return tuple(base64.b64decode(block) for block in _PEM_CERTIFICATE.findall(content))
    except ValueError:
        raise ConfigError([f"{path}: contains a corrupt certificate"]) from None


def read_certificates(content: bytes, path: object) -> list[Certificate]:
    """Parses the certificates of a PEM file in order. A node's own certificate is the first. Raises ConfigError."""
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        raise ConfigError([f"{path}: contains no certificate in PEM format"]) from None


def check_certificate_validity(content: bytes, path: Path) -> None:
    """Raises ConfigError if the first certificate has expired or is not valid yet.

    A client-only installation lacks `cryptography` and leaves this check to the node."""
    if find_spec("cryptography") is None:
        return
    leaf = read_certificates(content, path)[0]
    if reason := _describe_validity_error(leaf):
        raise ConfigError([f"{path}: {reason}"])


def _describe_validity_error(certificate: Certificate) -> str:
    now = datetime.now(UTC)
    if certificate.not_valid_before_utc > now:
        return f"is not valid before {format_utc_time(certificate.not_valid_before_utc.timestamp())}"
    if certificate.not_valid_after_utc < now:
        return f"has expired: it was valid until {format_utc_time(certificate.not_valid_after_utc.timestamp())}"
    return ""


def format_utc_time(at_s: float) -> str:
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


def ca_expiry_time(chain: Sequence[Certificate], trusted: Sequence[Certificate]) -> float:
    """Returns the Unix time at which `chain[0]` stops being trusted because a CA expires, or 0 if it is not trusted.

    This is the earliest CA expiry on the path to one of the `trusted` certificates. If there are several paths, the one
    that is valid longest counts."""
    leaf, intermediates = chain[0], list(chain[1:])
    latest_s = max((_certificate_expiry_time(issuer) for issuer in trusted if _is_issued_by(leaf, issuer)), default=0.0)
    for index, issuer in enumerate(intermediates):
        if _is_issued_by(leaf, issuer):
            issuer_expiry_s = ca_expiry_time([issuer, *intermediates[:index], *intermediates[index + 1 :]], trusted)
            latest_s = max(latest_s, min(_certificate_expiry_time(issuer), issuer_expiry_s))
    return latest_s


def _certificate_expiry_time(certificate: Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _is_issued_by(certificate: Certificate, issuer: Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature, TypeError, ValueError:
        return False
    return True
