"""The TLS configuration of a process: its own certificate and the CAs that it trusts.

The configuration comes from the cluster secret (`secret.py`), from a caller's token, or from three PEM files: the CA
certificate (several during a CA rotation), a certificate, and its key."""

import math
import os
import ssl
import stat
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from rocinante.errors import ConfigError, InvalidArgument
from rocinante.net.certificates import (
    check_certificate_validity,
    check_pem_complete,
    parse_authorities,
)
from rocinante.net.tokens import resolve_client_token, split_token
from rocinante.records import FrozenRecord

CA_CERT_ENV_VAR: Final = "ROCINANTE_CACERT"
CERT_ENV_VAR: Final = "ROCINANTE_CERT"
KEY_ENV_VAR: Final = "ROCINANTE_KEY"
"""Environment variables that hold the paths of a client's TLS files."""
_FILE_BYTES_MAX: Final = 1 << 20
_UNKNOWN_CA_CODES: Final = (19, 20)
"""OpenSSL's X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN and X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY."""
_DAMAGED_TOKEN: Final = "the CA certificate in the token is damaged: copy the token again"


class TlsFiles(FrozenRecord):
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


class TlsFileContents(NamedTuple):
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


def create_ssl_context(protocol: int, files: TlsFiles, parts: TlsFileContents, alpn_protocol: str) -> ssl.SSLContext:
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
    return create_ssl_context(ssl.PROTOCOL_TLS_CLIENT, files, parts, "http/1.1")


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
