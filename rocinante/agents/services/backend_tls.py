"""Provides the TLS settings for the health checks of one service, and explains failed handshakes.

An unusable CA file is no evidence against the backends. The checks then continue with its previous content. If
there is none, they run without verification, and can only fail."""

import asyncio
import logging
import os
import ssl
import stat
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.agents.services import constants
from rocinante.backends.settings import HealthCheckConfig

log = logging.getLogger(__name__)
_NAME_CHARS_MAX: Final = 100
"""A cause must fit into one status record."""
_HOSTNAME_MISMATCH: Final = 62
_UNKNOWN_ISSUER: Final = (2, 18, 19, 20, 21)
"""These and the previous number are X509_V_ERR codes of OpenSSL."""


class CheckTrust(NamedTuple):
    context: ssl.SSLContext
    ca_digest: str = ""
    """Identifies the content of the CA file. It is empty if the context verifies nothing."""


class TrustLoader:
    """Follows the CA file of a service. Runs on the event loop."""

    def __init__(self, service: str) -> None:
        self.problem = ""
        self._service = service
        self._settings: tuple[Path, bool] | None = None
        self._trust: CheckTrust | None = None

    async def get(self, check: HealthCheckConfig) -> CheckTrust | None:
        """Returns the settings for a check with TLS, without reading the file again."""
        return self._trust if self._settings == (check.tls.ca, check.protocol.uses_http2) else await self.load(check)

    async def load(self, check: HealthCheckConfig) -> CheckTrust | None:
        """Reads the CA file if it has changed. Returns None if the check uses no TLS."""
        if not check.protocol.uses_tls:
            self.problem = ""
            self._settings = self._trust = None
            return None
        settings = check.tls.ca, check.protocol.uses_http2
        problem = ""
        try:
            self._trust = await asyncio.to_thread(_read_trust, *settings)
        except (OSError, ValueError) as error:
            if self._trust is None or settings != self._settings:
                self._trust = CheckTrust(_create_context("", check.protocol.uses_http2))
            effect = "the checks use its previous content" if self._trust.ca_digest else "no check can pass"
            problem = f"cannot use tls.ca ({_describe_file_error(error)}), so {effect}: {check.tls.ca}"
        if problem != self.problem:
            log.warning("%s: %s", self._service, problem or f"loaded tls.ca from {check.tls.ca}")
        self._settings = settings
        self.problem = problem
        return self._trust


def _read_trust(path: Path, uses_http2: bool) -> CheckTrust:
    status = path.stat()
    if not stat.S_ISREG(status.st_mode) or status.st_size > constants.CA_FILE_BYTES_MAX:
        raise ValueError
    return _read_version(path, (status.st_ino, status.st_size, status.st_ctime_ns), uses_http2)


@lru_cache(maxsize=constants.SERVICES_MAX)
def _read_version(path: Path, _version: tuple[int, int, int], uses_http2: bool) -> CheckTrust:
    """Reads each version of a file once, because the system's bundle takes a tenth of a second."""
    # Bundles can have comments in any encoding.
    if not (text := path.read_bytes().decode("ascii", errors="ignore")):
        raise ValueError
    return CheckTrust(_create_context(text, uses_http2), sha256(text.encode()).hexdigest())


def _create_context(certificates: str, uses_http2: bool) -> ssl.SSLContext:
    """Creates a context that accepts only what all three proxies do: a chain up to a root, and a name in the SANs."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.hostname_checks_common_name = False
    context.set_alpn_protocols(["h2" if uses_http2 else "http/1.1"])
    if certificates:
        context.load_verify_locations(cadata=certificates)
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def _describe_file_error(error: Exception) -> str:
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno:
        return os.strerror(error.errno).lower()
    return "not a file of PEM certificates"


def describe_tls_error(error: ssl.SSLError, server_name: str) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code == _HOSTNAME_MISMATCH:
            return f"TLS: the certificate is not valid for {server_name[:_NAME_CHARS_MAX]}"
        if error.verify_code in _UNKNOWN_ISSUER:
            return f"TLS: the certificate does not lead to a root in tls.ca ({error.verify_message})"
        return f"TLS: {error.verify_message}"
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return "TLS: the backend closed the connection during the handshake"
    reason = (error.reason or "protocol error").lower().replace("_", " ")
    if reason in ("wrong version number", "record layer failure", "packet length too long"):
        return "TLS: the backend responded with another protocol"
    return f"TLS: {reason}"
