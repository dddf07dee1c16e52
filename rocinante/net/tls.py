"""The TLS configuration of a process: its own certificate and the CAs that it trusts.

The configuration comes from the cluster secret (`secret.py`), from a caller's token, or from three PEM files: the CA
certificate (several during a CA rotation), a certificate, and its key. The process reloads the files when they change.
Existing connections keep the old certificates, and new connections use the new ones. A renewal tool (certbot,
cert-manager) therefore only has to replace the files.

New files are validated before use. If a certificate is not valid yet or does not match the node's address, the old one
stays in use and an alarm reports the reason.

While a cluster migrates to or from TLS, its nodes accept both TLS and plaintext on one port, and use TLS with every
node that supports it (`allow_plaintext`)."""

import math
import os
import ssl
import stat
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

from rocinante.error_fragments import Alarm
from rocinante.errors import ConfigError, InvalidArgument
from rocinante.net.certificates import (
    ca_expiry_time,
    check_certificate_validity,
    check_pem_complete,
    format_utc_time,
    parse_authorities,
    read_certificates,
)
from rocinante.net.tokens import resolve_client_token, split_token

CA_CERT_ENV_VAR: Final = "ROCINANTE_CACERT"
CERT_ENV_VAR: Final = "ROCINANTE_CERT"
KEY_ENV_VAR: Final = "ROCINANTE_KEY"
"""Environment variables that hold the paths of a client's TLS files."""
EXPIRY_WARNING_DAYS: Final = 14
_HANDSHAKE_ROUNDS_MAX: Final = 10
"""Maximum round trips of the in-memory handshake, which normally needs three."""
_DAY_S: Final = 86_400.0
_FILE_BYTES_MAX: Final = 1 << 20
_UNKNOWN_CA_CODES: Final = (19, 20)
"""OpenSSL's X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN and X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY."""
_DAMAGED_TOKEN: Final = "the CA certificate in the token is damaged: copy the token again"


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the CA certificate, the process's own certificate, and its private key."""

    authority: Path | tuple[bytes, ...]
    """A file, or the DER certificates from a caller's token."""
    certificate: Path | None = None
    """Optional for a client."""
    key: Path | None = None
    renewal_interval_s: ClassVar[float] = math.inf
    """The time after which unchanged files are loaded again."""
    requires_peer_certificates: ClassVar[bool] = True
    """Whether nodes must present a certificate to each other. With the secret, they always have tokens."""

    def read_contents(self) -> TlsFileContents:
        """Reads the TLS files. Raises ConfigError with the problems of each file."""
        contents: dict[object, bytes] = {}
        problems = []
        for path in (self.authority, self.certificate, self.key):
            if not isinstance(path, Path):
                continue
            try:
                with path.open("rb") as file:
                    mode = os.fstat(file.fileno()).st_mode
                    contents[path] = file.read(_FILE_BYTES_MAX)
            except OSError as error:
                problems.append(f"{path}: cannot be read: {error.strerror}")
            else:
                if path == self.key and mode & stat.S_IRWXO:
                    problems.append(f"{path}: is accessible to all users on this host: run chmod o= {path}")
        if problems:
            raise ConfigError(problems)
        for pem_path in (self.authority, self.certificate):
            if isinstance(pem_path, Path):
                check_pem_complete(contents[pem_path], pem_path)
        return TlsFileContents(*(contents.get(path, b"") for path in (self.authority, self.certificate, self.key)))

    def stat_files(self) -> tuple[object, ...]:
        """Returns the inode, size and modification time of each file, for change detection."""
        return tuple(map(_get_file_fingerprint, (self.authority, self.certificate, self.key)))

    def load_into(self, context: ssl.SSLContext, contents: TlsFileContents) -> None:  # noqa: ARG002  (for subclasses)
        """Loads the CAs, the certificate and its key into a context. Raises ConfigError."""
        try:
            if isinstance(self.authority, Path):
                context.load_verify_locations(self.authority)
            else:
                context.load_verify_locations(cadata=b"".join(self.authority))
        except ssl.SSLError:
            is_file = isinstance(self.authority, Path)
            problem = f"{self.authority}: contains no CA certificate in PEM format" if is_file else _DAMAGED_TOKEN
            raise ConfigError([problem]) from None
        if self.certificate is not None:
            try:
                context.load_cert_chain(self.certificate, self.key, password=bytes)  # prevents a password prompt
            except ssl.SSLError as error:
                raise ConfigError([f"{self.certificate}: {_describe_key_error(error, self)}"]) from None


@dataclass(frozen=True, slots=True)
class TlsFileContents:
    """The PEM contents of the CA certificate, certificate and key files."""

    authority: bytes
    certificate: bytes
    key: bytes


def _get_file_fingerprint(path: object) -> object:
    try:
        file_stat = path.stat() if isinstance(path, Path) else None
    except OSError:
        return None
    return (file_stat.st_ino, file_stat.st_size, file_stat.st_mtime_ns) if file_stat else None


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
    ends_s: float = 0.0
    authority_ends_s: float = 0.0


def _load_contexts(files: TlsFiles) -> _TlsContexts:
    """Builds the TLS contexts from the current files. Raises ConfigError."""
    stamps, parts = files.stat_files(), files.read_contents()
    client, web_client = (
        _create_ssl_context(ssl.PROTOCOL_TLS_CLIENT, files, parts, alpn_protocol)
        for alpn_protocol in ("h2", "http/1.1")
    )
    if files.certificate is None:
        return _TlsContexts(stamps, time.time(), parts, client, web_client)
    server, web = (
        _create_ssl_context(ssl.PROTOCOL_TLS_SERVER, files, parts, alpn_protocol)
        for alpn_protocol in ("h2", "http/1.1")
    )
    chain = read_certificates(parts.certificate, files.certificate)
    trusted = read_certificates(parts.authority, files.authority)
    ends_s = chain[0].not_valid_after_utc.timestamp()
    if files.stat_files() != stamps:
        raise ConfigError([f"{files.certificate}: changed while it was being read"])
    authority_ends_s = ca_expiry_time(chain, trusted)
    return _TlsContexts(stamps, time.time(), parts, client, web_client, server, web, ends_s, authority_ends_s)


class TlsManager:
    """The reloadable TLS contexts of a process. Thread-safe, because all contexts are replaced atomically."""

    parts: TlsFileContents
    client: ssl.SSLContext
    web_client: ssl.SSLContext
    server: ssl.SSLContext
    """The server context for gRPC. This and `web` exist only if a certificate is configured."""
    web: ssl.SSLContext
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
            [f"{Alarm.CERTIFICATE_REFUSED}, the previous certificates stay in use: {self._reload_error}"]
            if self._reload_error
            else []
        )
        expiry_alarms = self.expiry_alarms(time.time())
        if self._verification_error and self.ends_s > time.time():
            messages.append(f"{Alarm.CERTIFICATE_UNTRUSTED}: {self._verification_error}")
        return (*messages, *expiry_alarms)

    @property
    def outage(self) -> str:
        """The alarm about an expired certificate or CA if it locks out all new clients, or ""."""
        if self.allow_plaintext:
            return ""
        expired = (Alarm.CERTIFICATE_EXPIRED, Alarm.AUTHORITY_EXPIRED)
        return next((alarm for alarm in self.expiry_alarms(time.time()) if Alarm.from_message(alarm) in expired), "")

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
        return f"{expired}: {path} was valid until {format_utc_time(ends_s)}"
    return f"{expiring} {int(remaining_s / _DAY_S)} days: {path} is valid until {format_utc_time(ends_s)}"


def _create_ssl_context(protocol: int, files: TlsFiles, parts: TlsFileContents, alpn_protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the file may contain only an intermediate CA
    context.set_alpn_protocols([alpn_protocol])
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.verify_mode = ssl.CERT_OPTIONAL  # a client may present a token instead
    files.load_into(context, parts)
    return context


def create_client_context(files: TlsFiles) -> ssl.SSLContext:
    """Returns a client TLS context for HTTP/1. Raises ConfigError if the files are invalid."""
    parts = files.read_contents()
    if files.certificate is not None:
        check_certificate_validity(parts.certificate, files.certificate)
    return _create_ssl_context(ssl.PROTOCOL_TLS_CLIENT, files, parts, "http/1.1")


def _describe_key_error(error: ssl.SSLError, files: TlsFiles) -> str:
    if "KEY_VALUES_MISMATCH" in str(error):
        return f"does not match the key {files.key}"
    return f"cannot be used with the key {files.key}: both must be in PEM format, and the key must not be encrypted"


def names_from_certificate(certificate: Any) -> tuple[str, ...]:
    """Returns the common name and then the subject alternative names from the result of `SSLSocket.getpeercert`."""
    if not certificate:
        return ()
    common_names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    alt_names = [value for _, value in certificate.get("subjectAltName", ())]
    return tuple(dict.fromkeys((*common_names, *alt_names)))


def describe_verification_error(error: ssl.SSLCertVerificationError) -> str:
    """Returns why a client has rejected a node's certificate, and what to do."""
    match error.verify_code:
        case 9:  # X509_V_ERR_CERT_NOT_YET_VALID
            return "the server's certificate is not valid yet: check the clocks of both hosts"
        case 10:  # X509_V_ERR_CERT_HAS_EXPIRED
            return "the server's certificate or its CA has expired: renew it, or correct this host's clock"
        case 62 | 64:  # X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH
            return (
                "the server's certificate is not valid for this address: use the node's own address, or add this one "
                "to tls.names or to your own certificate"
            )
    return "the server's certificate is not signed by the configured CA (in the token, or --cacert)"


def describe_tls_error(error: BaseException) -> str:
    """Returns a human-readable reason why a TLS connection failed, or "" if the error is not a TLS error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = " (it has another secret or CA)" if error.verify_code in _UNKNOWN_CA_CODES else ""
        return f"its certificate failed verification: {error.verify_message}{hint}"
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or str(error)).lower().replace("_", " ")
        if "wrong version number" in reason or "record layer failure" in reason:
            return "it uses plaintext, not TLS"
        return f"TLS failed: {reason}"
    return ""


def resolve_client_tls_files(
    authority: Any = None, certificate: Any = None, key: Any = None, *, token: str | None = None
) -> TlsFiles | None:
    """Returns a client's TLS files from the arguments or else the environment, or None for plaintext.

    Without a CA file, the CAs that the token carries are trusted, so such a token is never sent in plaintext. The
    certificate and its key always come from the same source. Raises InvalidArgument."""
    carried = split_token(resolve_client_token(token)).authorities
    if authority is None and not (carried and token):
        authority = os.environ.get(CA_CERT_ENV_VAR)
    if certificate is None and key is None:
        certificate, key = os.environ.get(CERT_ENV_VAR), os.environ.get(KEY_ENV_VAR)
    ca_path, cert_path, key_path = (Path(value) if value else None for value in (authority, certificate, key))
    if not any((ca_path, carried, cert_path, key_path)):
        return None
    if not (ca_path or carried):
        raise InvalidArgument(
            "cacert", "a CA certificate is required to verify the nodes when a client certificate is set"
        )
    if (cert_path is None) != (key_path is None):
        raise InvalidArgument("cert", "the certificate and its key must be specified together")
    return TlsFiles(ca_path or carried, cert_path, key_path)


def read_authorities(path: Path) -> tuple[bytes, ...]:
    """Reads the certificates of a PEM file in DER format. Raises ConfigError."""
    return parse_authorities(TlsFiles(path).read_contents().authority, path)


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
