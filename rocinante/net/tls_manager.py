"""Keeps the TLS contexts of a server current, by reloading its files (`tls.py`) when they change.

Existing connections keep the old certificates, and new connections use the new ones. A renewal tool (certbot,
cert-manager) therefore only has to replace the files.

New files are validated before use. If a certificate is not valid yet or does not match the node's address, the old one
stays in use and an alarm reports the reason.

While a cluster migrates to or from TLS, its nodes accept both TLS and plaintext on one port, and use TLS with every
node that supports it (`allow_plaintext`)."""

import ssl
import time
from dataclasses import dataclass
from typing import Any, Final

from rocinante.error_fragments import Alarm
from rocinante.errors import ConfigError
from rocinante.net.certificates import (
    ca_expiry_time,
    format_utc_time,
    read_certificates,
)
from rocinante.net.tls import TlsFileContents, TlsFiles, create_ssl_context

EXPIRY_WARNING_DAYS: Final = 14
_HANDSHAKE_ROUNDS_MAX: Final = 10
"""Maximum round trips of the in-memory handshake, which normally needs three."""
_DAY_S: Final = 86_400.0


@dataclass(frozen=True, slots=True)
class _TlsContexts:
    """The TLS contexts built from one version of the certificate files."""

    stamps: tuple[object, ...]
    loaded_s: float
    """The time of their creation, in Unix time."""
    parts: TlsFileContents
    client: ssl.SSLContext
    web_client: ssl.SSLContext
    server: ssl.SSLContext | None = None
    """The server context for gRPC."""
    web: ssl.SSLContext | None = None
    token_web: ssl.SSLContext | None = None
    """Like `web`, but requests no client certificate."""
    ends_s: float = 0.0
    authority_ends_s: float = 0.0


def _load_contexts(files: TlsFiles) -> _TlsContexts:
    """Builds the TLS contexts from the current files. Raises ConfigError."""
    stamps, parts = files.stat_files(), files.read_contents()
    client, web_client = (
        create_ssl_context(ssl.PROTOCOL_TLS_CLIENT, files, parts, alpn_protocol) for alpn_protocol in ("h2", "http/1.1")
    )
    if files.certificate is None:
        return _TlsContexts(stamps, time.time(), parts, client, web_client)
    server, web, token_web = (
        create_ssl_context(ssl.PROTOCOL_TLS_SERVER, files, parts, alpn_protocol)
        for alpn_protocol in ("h2", "http/1.1", "http/1.1")
    )
    token_web.verify_mode = ssl.CERT_NONE
    chain = read_certificates(parts.certificate, files.certificate)
    trusted = read_certificates(parts.authority, files.authority)
    ends_s = chain[0].not_valid_after_utc.timestamp()
    if files.stat_files() != stamps:
        raise ConfigError([f"{files.certificate}: changed while it was being read"])
    authority_ends_s = ca_expiry_time(chain, trusted)
    return _TlsContexts(
        stamps, time.time(), parts, client, web_client, server, web, token_web, ends_s, authority_ends_s
    )


class TlsManager:
    """The reloadable TLS contexts of a process. Thread-safe, because all contexts are replaced atomically."""

    parts: TlsFileContents
    client: ssl.SSLContext
    web_client: ssl.SSLContext
    server: ssl.SSLContext
    """The server context for gRPC. This and `web` exist only if a certificate is configured."""
    ends_s: float
    """Expiry of the certificate, in Unix time."""
    authority_ends_s: float
    """Expiry of the CA that signed the certificate, or 0 if that CA is not trusted."""

    def __init__(self, files: TlsFiles, *, allow_plaintext: bool = False, address: str = "") -> None:
        """Loads the TLS files. Raises ConfigError.

        With `allow_plaintext`, plaintext is also accepted and used for outgoing connections. `address` is the node's
        own address, for which the certificate must be valid; "" skips that check."""
        self.files = files
        self.allow_plaintext = allow_plaintext
        self.withholds_token_in_plaintext = False
        """Whether calls to a node without TLS carry no token, because such a node admits anonymous callers."""
        self.has_certificate_callers = False
        """Whether the access file identifies a caller by its certificate."""
        self._current = _load_contexts(files)
        self._reload_error = ""
        self._verification_error = ""
        self.address = address

    @property
    def address(self) -> str:
        return self._address

    @address.setter
    def address(self, address: str) -> None:
        self._address = address
        self._verification_error = self._describe_tls_error(self._current)

    def __getattr__(self, name: str) -> Any:
        """Delegates the attributes declared on the class to the current contexts."""
        return getattr(self._current, name)

    @property
    def web(self) -> ssl.SSLContext:
        """The server context for REST. It requests a client certificate only if the cluster uses them, because a
        browser would offer unrelated ones, with which the handshake fails."""
        uses_certificates = self.has_certificate_callers or self.files.requires_peer_certificates
        context = self._current.web if uses_certificates else self._current.token_web
        assert context is not None
        return context

    def _describe_tls_error(self, contexts: _TlsContexts) -> str:
        if not self._address or contexts.server is None:
            return ""
        reason = handshake_error(contexts.server, contexts.client, self._address)
        return f"{self.files.certificate} fails verification for {self._address}: {reason}" if reason else ""

    def reload(self) -> bool:
        """Reloads the TLS files if they have changed and are valid. Returns whether new content was loaded.

        Raises ConfigError if the new files are invalid and the old ones are still valid. The old ones then stay in use,
        an alarm reports the reason, and the next call tries again."""
        self._verification_error = self._describe_tls_error(self._current)
        is_due = abs(time.time() - self._current.loaded_s) >= self.files.renewal_interval_s
        if self.files.stat_files() == self._current.stamps and not is_due:
            self._reload_error = ""
            return False
        try:
            contexts = _load_contexts(self.files)
            problem = self._describe_tls_error(contexts)
            if problem and not self._verification_error:
                raise ConfigError([problem])
        except ConfigError as error:
            self._reload_error = "; ".join(error.problems)
            raise
        is_new = contexts.parts != self._current.parts
        self._current = contexts
        self._verification_error = problem
        self._reload_error = ""
        return is_new

    @property
    def alarms(self) -> tuple[str, ...]:
        """Alarm messages about rejected, untrusted, expired or expiring certificates."""
        messages = (
            [Alarm.CERTIFICATE_REFUSED.describe(f", the previous certificates stay in use: {self._reload_error}")]
            if self._reload_error
            else []
        )
        expiry_alarms = self.expiry_alarms(time.time())
        if self._verification_error and self.ends_s > time.time():
            messages.append(Alarm.CERTIFICATE_UNTRUSTED.describe(f": {self._verification_error}"))
        return (*messages, *expiry_alarms)

    @property
    def outage(self) -> str:
        """The alarm about an expired certificate or CA if it locks out all new clients, or ""."""
        if self.allow_plaintext:
            return ""
        expired = (Alarm.CERTIFICATE_EXPIRED, Alarm.AUTHORITY_EXPIRED)
        return next((alarm for alarm in self.expiry_alarms(time.time()) if Alarm.of(alarm) in expired), "")

    def expiry_alarms(self, now_s: float) -> tuple[str, ...]:
        """Returns an alarm message each for the certificate and its CA if it has expired or expires soon."""
        expiries = (
            (Alarm.CERTIFICATE_EXPIRED, Alarm.CERTIFICATE_EXPIRING, self.files.certificate, self.ends_s),
            (Alarm.AUTHORITY_EXPIRED, Alarm.AUTHORITY_EXPIRING, self.files.authority, self.authority_ends_s),
        )
        warning_threshold_s = now_s + EXPIRY_WARNING_DAYS * _DAY_S
        return tuple(
            _format_expiry_alarm(expired, expiring, path, ends_s, now_s)
            for expired, expiring, path, ends_s in expiries
            if 0 < ends_s <= warning_threshold_s
        )


def _format_expiry_alarm(expired: Alarm, expiring: Alarm, path: object, ends_s: float, now_s: float) -> str:
    remaining_s = ends_s - now_s
    if remaining_s <= 0:
        return expired.describe(f": {path} was valid until {format_utc_time(ends_s)}")
    return expiring.describe(f" {int(remaining_s / _DAY_S)} days: {path} is valid until {format_utc_time(ends_s)}")


def handshake_error(server: ssl.SSLContext, client: ssl.SSLContext, address: str) -> str:
    """Returns why a TLS handshake between the client and a server at `address` fails, or "" if it succeeds.

    The handshake runs in memory, as it would between two nodes. OpenSSL therefore checks validity, address, key usage
    and CA exactly as it would for any peer."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server, server_hostname=address)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_HANDSHAKE_ROUNDS_MAX):
        waiting = False
        for side in (client_side, server_side):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                waiting = True
            except ssl.SSLCertVerificationError as error:
                return error.verify_message.rstrip(".")
            except ssl.SSLError as error:
                return (error.reason or str(error)).lower().replace("_", " ")
        if not waiting:
            return ""
    return "the TLS handshake did not complete"
