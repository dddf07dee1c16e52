"""The cluster secret: one file from which the nodes take their tokens and issue their own TLS certificates.

The file is a token file (`tokens.py`) that also has PEM blocks: the certificates of the trusted CAs, and private keys,
of which the first one signs. Two secrets can be concatenated, so that a rotation has the same three steps as that of a
token file.

A node's certificate and its key exist only in memory. The certificate is valid from a year before its creation until
about a year after it, so that a wrong clock does not separate the nodes. It is reissued every month, because some
browsers reject a validity of more than 825 days."""

import os
import secrets
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar, Final

lazy from cryptography.hazmat.primitives.serialization import Encoding

from rocinante.errors import ConfigError
from rocinante.net.certificates import check_pem_complete, read_certificates
from rocinante.net.tls import TlsFileContents, TlsFiles
from rocinante.net.tokens import ANONYMOUS, generate_token, read_private_file
lazy from rocinante.net import ca

SECRET_SUFFIX: Final = ".secret"
"""Replaces the suffix of the cluster YAML in the default path of its secret."""
_CERTIFICATE_DAYS: Final = 397
_NODE_NAME: Final = "rocinante-node"
_HEADER: Final = "# The secret of a Rocinante cluster. It grants full access, so copy it only to the nodes.\n"


def create_secret(*, allows_anonymous: bool = False) -> str:
    """Returns the content of a new secret file."""
    authority = ca.generate_ca(f"Rocinante CA {secrets.token_hex(4)}")
    tokens = [generate_token(), *([ANONYMOUS] if allows_anonymous else [])]
    return (
        _HEADER + "".join(f"{token}\n" for token in tokens) + (authority.certificate_pem + authority.key_pem).decode()
    )


class SecretTlsFiles(TlsFiles):
    """TLS files that all derive from the secret in `authority`."""

    names: tuple[str, ...] = ()
    """The host names and IP addresses for which the certificate is issued."""
    renewal_interval_s: ClassVar[float] = 30 * 86_400.0
    requires_peer_certificates: ClassVar[bool] = False

    @classmethod
    def from_secret(cls, secret: Path, names: tuple[str, ...]) -> SecretTlsFiles:
        return cls(secret, secret, secret, names)

    def read_contents(self) -> TlsFileContents:
        """Reads the CAs and issues a new certificate. Raises ConfigError."""
        path = self.authority
        assert isinstance(path, Path)
        content = read_private_file(path).encode()
        check_pem_complete(content, path)
        trusted = read_certificates(content, path)
        try:
            issuer = ca.find_key_pair(trusted, content)
        except ValueError as error:
            raise ConfigError([f"{path}: {error}: copy the whole file from another node"]) from None
        issued = ca.generate_certificate(issuer, _NODE_NAME, self.names, _CERTIFICATE_DAYS)
        authority = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in trusted)
        return TlsFileContents(authority, issued.certificate_pem, issued.key_pem)

    def create_browser_authority(self) -> str:
        """Returns the CAs in PEM format, limited to the names of the nodes. Unlike those of the secret, a browser can
        trust them without letting a holder of the secret impersonate other sites. Raises ConfigError."""
        path = self.authority
        assert isinstance(path, Path)
        content = read_private_file(path).encode()
        try:
            return ca.constrain_cas(read_certificates(content, path), content, (_NODE_NAME, *self.names)).decode()
        except ValueError as error:
            raise ConfigError([f"{path}: {error}: copy the whole file from another node"]) from None

    def stat_files(self) -> tuple[object, ...]:
        return *TlsFiles.stat_files(self), self.names

    def load_into(self, context: ssl.SSLContext, contents: TlsFileContents) -> None:
        context.load_verify_locations(cadata=contents.authority.decode())
        with _serve_at_path(contents.certificate) as certificate, _serve_at_path(contents.key) as key:
            context.load_cert_chain(certificate, key)


@contextmanager
def _serve_at_path(content: bytes) -> Iterator[str]:
    """Yields a path from which a few kilobytes can be read once, because `ssl` loads keys only by path.

    It is a pipe, which keeps a key off the disk. Portable builds of Python, such as conda's, cannot create a memfd."""
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(content)
        yield f"/proc/self/fd/{reader}"
