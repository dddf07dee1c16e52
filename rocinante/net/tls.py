"""The TLS configuration of a process: its own certificate and the CAs that it trusts.

The configuration comes from three PEM files: the CA certificate (several during a CA rotation), a certificate, and its
key. The process reloads them when they change. Existing connections keep the old certificates, and new connections use
the new ones. A renewal tool (certbot, cert-manager, Ansible) therefore only has to replace the files.

New files are validated before use. If a certificate is not valid yet or does not match the node's address, the old one
stays in use and an alarm reports the reason.

While a cluster migrates to or from TLS, its nodes accept both TLS and plaintext on one port, and use TLS with every
node that supports it (`allow_plaintext`)."""

from __future__ import annotations

import os
import re
import ssl
import stat
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rocinante.errors import ConfigError, InvalidArgument
from rocinante.protocol_texts import Alarm

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


AUTHORITY: Final = "ROCINANTE_CACERT"
CERTIFICATE: Final = "ROCINANTE_CERT"
KEY: Final = "ROCINANTE_KEY"
"""Environment variables that hold the paths of a client's TLS files."""
ENDS_SOON_DAYS: Final = 14
_BEGIN: Final = b"-----BEGIN CERTIFICATE-----"
_WHOLE: Final = re.compile(_BEGIN + rb"[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")
_TURNS_MAX: Final = 10
"""Maximum round trips of the in-memory handshake, which normally needs three."""
_DAY_S: Final = 86_400.0
_FILE_BYTES_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the CA certificate, the process's own certificate, and its private key."""
    authority: Path
    certificate: Path | None = None
    """Optional for a client."""
    key: Path | None = None

    def found(self) -> TlsParts:
        """Reads the TLS files. Raises ConfigError with the problems of each file."""
        found: dict[str, bytes] = {}
        problems = []
        for path in (self.authority, self.certificate, self.key):
            if path is None:
                continue
            try:
                with path.open("rb") as file:
                    mode = os.fstat(file.fileno()).st_mode
                    found[str(path)] = file.read(_FILE_BYTES_MAX)
            except OSError as error:
                problems.append(f"{path}: cannot be read: {error.strerror}")
            else:
                if path == self.key and mode & stat.S_IRWXO:
                    problems.append(f"{path}: is accessible to all users on this host: run chmod o= {path}")
        if problems:
            raise ConfigError(problems)
        for each in (self.authority, self.certificate):
            if each is not None:
                check_whole(found[str(each)], each)
        return TlsParts(
            found[str(self.authority)],
            found[str(self.certificate)] if self.certificate else b"",
            found[str(self.key)] if self.key else b"",
        )

    def stamps(self) -> tuple[object, ...]:
        """Returns the inode, size and modification time of each file, for change detection."""
        return tuple(map(_stamp, (self.authority, self.certificate, self.key)))


@dataclass(frozen=True, slots=True)
class TlsParts:
    """The PEM contents of the CA certificate, certificate and key files."""
    authority: bytes
    certificate: bytes
    key: bytes


def _stamp(path: Path | None) -> object:
    try:
        found = path.stat() if path else None
    except OSError:
        return None
    return (found.st_ino, found.st_size, found.st_mtime_ns) if found else None


@dataclass(frozen=True, slots=True)
class _Contexts:
    """The TLS contexts built from one version of the certificate files."""

    stamps: tuple[object, ...]
    parts: TlsParts
    client: ssl.SSLContext
    web_client: ssl.SSLContext
    server: ssl.SSLContext | None = None
    """The server context for gRPC."""
    web: ssl.SSLContext | None = None
    ends_s: float = 0.0
    authority_ends_s: float = 0.0


def _contexts(files: TlsFiles) -> _Contexts:
    """Builds the TLS contexts from the current files. Raises ConfigError."""
    stamps, parts = files.stamps(), files.found()
    client, web_client = (_context(ssl.PROTOCOL_TLS_CLIENT, files, [spoken]) for spoken in ("h2", "http/1.1"))
    if files.certificate is None:
        return _Contexts(stamps, parts, client, web_client)
    server, web = (_context(ssl.PROTOCOL_TLS_SERVER, files, [spoken]) for spoken in ("h2", "http/1.1"))
    shown = read_certificates(parts.certificate, files.certificate)
    trusted = read_certificates(parts.authority, files.authority)
    ends_s = shown[0].not_valid_after_utc.timestamp()
    if files.stamps() != stamps:
        raise ConfigError([f"{files.certificate}: changed while it was being read"])
    return _Contexts(stamps, parts, client, web_client, server, web, ends_s, authority_ends(shown, trusted))


class Tls:
    """The reloadable TLS contexts of a process. Thread-safe, because all contexts are replaced atomically."""

    parts: TlsParts
    client: ssl.SSLContext
    web_client: ssl.SSLContext
    server: ssl.SSLContext
    """The server context for gRPC. This and `web` exist only if a certificate is configured."""
    web: ssl.SSLContext
    ends_s: float
    """Expiry of the certificate, in Unix time."""
    authority_ends_s: float
    """Expiry of the CA that signed the certificate, or 0 if that CA is not trusted."""

    def __init__(self, files: TlsFiles, *, plain: bool = False, address: str = "") -> None:
        """Loads the TLS files. Raises ConfigError.

        With `allow_plaintext`, plaintext is also accepted and used for outgoing connections. `address` is the node's
        own address, for which the certificate must be valid; "" skips that check."""
        self.files = files
        self.plain = plain
        self._now = _contexts(files)
        self._refused = ""
        self._problem = ""
        self.address = address

    @property
    def address(self) -> str:
        return self._address

    @address.setter
    def address(self, address: str) -> None:
        self._address = address
        self._problem = self._problem_of(self._now)

    def __getattr__(self, name: str) -> Any:
        """Delegates the attributes declared on the class to the current contexts."""
        return getattr(self._now, name)

    def _problem_of(self, made: _Contexts) -> str:
        if not self._address or made.server is None:
            return ""
        why = refusal(made.server, made.client, self._address)
        return f"{self.files.certificate} fails verification for {self._address}: {why}" if why else ""

    def renew(self) -> bool:
        """Reloads the TLS files if they have changed and are valid. Returns whether new content was loaded.

        Raises ConfigError if the new files are invalid and the old ones are still valid. The old ones then stay in use,
        an alarm reports the reason, and the next call tries again."""
        self._problem = self._problem_of(self._now)
        if self.files.stamps() == self._now.stamps:
            self._refused = ""
            return False
        try:
            made = _contexts(self.files)
            problem = self._problem_of(made)
            if problem and not self._problem:
                raise ConfigError([problem])
        except ConfigError as error:
            self._refused = "; ".join(error.problems)
            raise
        is_new = made.parts != self._now.parts
        self._now, self._problem, self._refused = made, problem, ""
        return is_new

    @property
    def alarms(self) -> tuple[str, ...]:
        """Alarm messages about rejected, untrusted, expired or expiring certificates."""
        found = (
            [f"{Alarm.CERTIFICATE_REFUSED}, the previous certificates stay in use: {self._refused}"] if self._refused else []
        )
        endings = self.endings(time.time())
        if self._problem and self.ends_s > time.time():
            found.append(f"{Alarm.CERTIFICATE_UNTRUSTED}: {self._problem}")
        return (*found, *endings)

    def endings(self, now_s: float) -> tuple[str, ...]:
        """Returns an alarm message each for the certificate and its CA if it has expired or expires soon."""
        ends = (
            (Alarm.CERTIFICATE_EXPIRED, Alarm.CERTIFICATE_EXPIRING, self.files.certificate, self.ends_s),
            (Alarm.AUTHORITY_EXPIRED, Alarm.AUTHORITY_EXPIRING, self.files.authority, self.authority_ends_s),
        )
        soon_s = now_s + ENDS_SOON_DAYS * _DAY_S
        return tuple(
            _ending(expired, expiring, path, ends_s, now_s)
            for expired, expiring, path, ends_s in ends
            if 0 < ends_s <= soon_s
        )


def _ending(expired: Alarm, expiring: Alarm, path: Path | None, ends_s: float, now_s: float) -> str:
    left_s = ends_s - now_s
    if left_s <= 0:
        return f"{expired}: {path} was valid until {shown_day(ends_s)}"
    return f"{expiring} {int(left_s / _DAY_S)} days: {path} is valid until {shown_day(ends_s)}"


def _context(protocol: int, files: TlsFiles, protocols: list[str]) -> ssl.SSLContext:
    made = ssl.SSLContext(protocol)
    made.minimum_version = ssl.TLSVersion.TLSv1_2
    made.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the file may contain only an intermediate CA
    made.set_alpn_protocols(protocols)
    try:
        made.load_verify_locations(files.authority)
    except ssl.SSLError:
        raise ConfigError([f"{files.authority}: contains no CA certificate in PEM format"]) from None
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        made.verify_mode = ssl.CERT_OPTIONAL  # a client may present a token instead
    if files.certificate is not None:
        try:
            made.load_cert_chain(files.certificate, files.key, password=bytes)  # prevents OpenSSL's password prompt
        except ssl.SSLError as error:
            raise ConfigError([f"{files.certificate}: {_problem(error, files)}"]) from None
    return made


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """Returns a client TLS context for HTTP/1. Raises ConfigError if the files are invalid."""
    parts = files.found()
    if files.certificate is not None:
        check_valid_now(parts.certificate, files.certificate)
    return _context(ssl.PROTOCOL_TLS_CLIENT, files, ["http/1.1"])


def _problem(error: ssl.SSLError, files: TlsFiles) -> str:
    if "KEY_VALUES_MISMATCH" in str(error):
        return f"does not match the key {files.key}"
    return f"cannot be used with the key {files.key}: both must be in PEM format, and the key must not be encrypted"


def names_in(certificate: Any) -> tuple[str, ...]:
    """Returns the common name and then the subject alternative names from the result of `SSLSocket.getpeercert`."""
    if not certificate:
        return ()
    common = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    others = [value for _, value in certificate.get("subjectAltName", ())]
    return tuple(dict.fromkeys((*common, *others)))


def problem_of(error: BaseException) -> str:
    """Returns a human-readable reason why a TLS connection failed, or "" if the error is not a TLS error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate failed verification: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or str(error)).lower().replace("_", " ")
        if "wrong version number" in reason or "record layer failure" in reason:
            return "it uses plaintext, not TLS"
        return f"TLS failed: {reason}"
    return ""


def own_files(authority: Any = None, certificate: Any = None, key: Any = None) -> TlsFiles | None:
    """Returns a client's TLS files from the arguments or else the environment, or None for plaintext.

    The certificate and its key always come from the same source. Raises InvalidArgument."""
    if authority is None:
        authority = os.environ.get(AUTHORITY)
    if certificate is None and key is None:
        certificate, key = os.environ.get(CERTIFICATE), os.environ.get(KEY)
    trusted, shown, secret = (Path(each) if each else None for each in (authority, certificate, key))
    if not any((trusted, shown, secret)):
        return None
    if trusted is None:
        raise InvalidArgument("cacert", "a CA certificate is required to verify the nodes when a client certificate is set")
    if (shown is None) != (secret is None):
        raise InvalidArgument("cert", "the certificate and its key must be specified together")
    return TlsFiles(trusted, shown, secret)


# --- certificate validation before use: truncated files, expiry, and mutual trust between two processes


def check_whole(content: bytes, path: Path) -> None:
    """Raises ConfigError if a PEM file ends in the middle of a certificate. OpenSSL would silently use the preceding
    ones."""
    begun, whole = content.count(_BEGIN), len(_WHOLE.findall(content))
    if begun != whole:
        raise ConfigError([f"{path}: is truncated or corrupt: only {whole} of {begun} certificates are complete"])


def read_certificates(content: bytes, path: Path | None) -> list[Certificate]:
    """Parses the certificates of a PEM file in order. A node's own certificate is the first. Raises ConfigError."""
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        raise ConfigError([f"{path}: contains no certificate in PEM format"]) from None


def check_valid_now(content: bytes, path: Path) -> None:
    """Raises ConfigError if the first certificate has expired or is not valid yet.

    A client-only installation lacks `cryptography` and leaves this check to the node."""
    try:
        import cryptography  # noqa: F401
    except ImportError:
        return
    own = read_certificates(content, path)[0]
    if why := _not_valid(own):
        raise ConfigError([f"{path}: {why}"])


def _not_valid(certificate: Certificate) -> str:
    now = datetime.now(UTC)
    if certificate.not_valid_before_utc > now:
        return f"is not valid before {shown_day(certificate.not_valid_before_utc.timestamp())}"
    if certificate.not_valid_after_utc < now:
        return f"has expired: it was valid until {shown_day(certificate.not_valid_after_utc.timestamp())}"
    return ""


def shown_day(at_s: float) -> str:
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


def authority_ends(shown: Sequence[Certificate], trusted: Sequence[Certificate]) -> float:
    """Returns the Unix time at which `chain[0]` stops being trusted because a CA expires, or 0 if it is not trusted.

    This is the earliest CA expiry on the path to one of the `trusted` certificates. If there are several paths, the one
    that is valid longest counts."""
    own, between = shown[0], list(shown[1:])
    best = max((_end(each) for each in trusted if _is_of(own, each)), default=0.0)
    for number, each in enumerate(between):
        if _is_of(own, each):
            further = authority_ends([each, *between[:number], *between[number + 1 :]], trusted)
            best = max(best, min(_end(each), further))
    return best


def _end(certificate: Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _is_of(certificate: Certificate, issuer: Certificate) -> bool:
    from cryptography.exceptions import InvalidSignature

    try:
        certificate.verify_directly_issued_by(issuer)
    except (InvalidSignature, TypeError, ValueError):
        return False
    return True


def refusal(server: ssl.SSLContext, client: ssl.SSLContext, address: str) -> str:
    """Returns why a TLS handshake between the client and a server at `address` fails, or "" if it succeeds.

    The handshake runs in memory, as it would between two nodes. OpenSSL therefore checks validity, address, key usage
    and CA exactly as it would for any peer."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    asking = client.wrap_bio(to_client, to_server, server_hostname=address)
    asked = server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_TURNS_MAX):
        waiting = False
        for end in (asking, asked):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                waiting = True
            except ssl.SSLCertVerificationError as error:
                return error.verify_message.rstrip(".")
            except ssl.SSLError as error:
                return (error.reason or str(error)).lower().replace("_", " ")
        if not waiting:
            return ""
    return "the TLS handshake did not complete"
