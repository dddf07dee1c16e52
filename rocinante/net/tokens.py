"""Access tokens for peers and clients. Requests without a valid token are rejected (UNAUTHENTICATED, HTTP 401).

A token file has one token per line. The node accepts all of them and presents the first to its peers. The word
`anonymous` in the file admits callers that present no token or an unknown one.

To rotate a token without downtime, deploy these files to every node in sequence, each followed by a SIGHUP: `old, new`,
then `new, old`, then `new`. Use `anonymous` for "no token" in the first or last file.

A caller's token can carry the cluster's CA certificates, so that it needs nothing else for TLS: `TOKEN.CA[.CA]`, with
each certificate in DER format and unpadded URL-safe base64. Only the first part authenticates, and only it is sent.

Tokens are bearer tokens (RFC 6750). Without TLS, they do not protect against attackers who can capture traffic."""

import base64
import binascii
import os
import re
import secrets
import stat
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.errors import ConfigError, InvalidArgument
from rocinante.formats.encoding import decode_text
from rocinante.net.certificates import parse_authorities

ANONYMOUS: Final = "anonymous"
TOKEN_ENV_VAR: Final = "ROCINANTE_TOKEN"
"""The environment variable that holds a client's token."""
INVALID_TOKEN_MESSAGE: Final = "the access token is missing, invalid or no longer accepted"
AUTHORIZATION_KEY: Final = "authorization"
ETCD_TOKEN_KEY: Final = "token"
"""The metadata key in which etcd clients send the token from Auth/Authenticate."""
_TOKEN_LENGTH_MIN: Final = 16
_TOKEN_LENGTH_MAX: Final = 128
_TOKENS_MAX: Final = 8
"""Maximum tokens per file. Allows several clients to have their own token, and two each during a rotation."""
_TOKEN_BYTES: Final = 32
_FILE_BYTES_MAX: Final = 64 * 1024
_TOKEN_PATTERN: Final = re.compile(rf"[A-Za-z0-9._~+/-]{{{_TOKEN_LENGTH_MIN},{_TOKEN_LENGTH_MAX}}}=*")
"""The b64token syntax of RFC 6750, with a minimum length that prevents guessing."""
_TOKEN_FORMAT: Final = (
    "the output of `rocinante access token` as one line without quotes, or your own token of "
    f"{_TOKEN_LENGTH_MIN} to {_TOKEN_LENGTH_MAX} letters, digits and -._~+/"
)
_AUTHORITY_START: Final = ".MII"
"""The start of a CA in a token, because every DER certificate begins with `MII` in base64."""
_PEM_BLOCK: Final = r"-----BEGIN [A-Z ]+-----[^-]*-----END [A-Z ]+-----"
_DER_HEADER_BYTES: Final = 4


class TokenParts(NamedTuple):
    """A token, and the CA certificates that it carries in DER format."""

    token: str
    authorities: tuple[bytes, ...] = ()


def generate_token() -> str:
    """Generates a random access token. Its prefix lets secret scanners recognize it in published files."""
    return f"roc_{secrets.token_urlsafe(_TOKEN_BYTES)}"


def strip_authorities(token: str) -> str:
    """Returns the part of a token that authenticates."""
    return token.partition(_AUTHORITY_START)[0]


def attach_authorities(token: str, authorities: Sequence[bytes]) -> str:
    """Returns a token that carries these CA certificates instead of its previous ones, if there are any."""
    encoded = [base64.urlsafe_b64encode(certificate).decode().rstrip("=") for certificate in authorities]
    return ".".join([strip_authorities(token), *encoded]) if encoded else token


def replace_authorities(text: str, authorities: Sequence[bytes]) -> tuple[str, int]:
    """Returns a text in which the tokens that carry CAs carry these instead, and the number of those tokens."""
    return re.subn(rf"(?:{re.escape(_AUTHORITY_START)}[\w-]+)+", attach_authorities("", authorities), text)


def split_token(text: str) -> TokenParts:
    """Validates a token, which may be empty, and splits it. Raises InvalidArgument, which does not include it."""
    token = strip_authorities(text)
    if token and not _TOKEN_PATTERN.fullmatch(token):
        raise InvalidArgument("token", f"expected {_TOKEN_FORMAT}")
    return TokenParts(token, tuple(map(_decode_authority, text[len(token) :].split(".")[1:])))


def _decode_authority(text: str) -> bytes:
    with suppress(ValueError):
        certificate = base64.b64decode(text + "=" * (-len(text) % 4), altchars="-_", validate=True)
        if len(certificate) == _DER_HEADER_BYTES + int.from_bytes(certificate[2:_DER_HEADER_BYTES]):
            return certificate
    raise InvalidArgument("token", "its CA certificate is truncated or damaged: copy the whole token as one line")


class TokenSet(NamedTuple):
    """The tokens that a node accepts, and the one that it presents to peers.

    The default admits every caller, which is the behavior without a token file."""

    presented: str = ""
    """The token sent to peers, or "" for none."""
    accepted: tuple[str, ...] = ()
    anonymous: bool = True

    @property
    def summary(self) -> str:
        """A human-readable summary that does not reveal the tokens."""
        peer_token_summary = "sends the first token to peers" if self.presented else "sends no token to peers"
        return (
            f"{len(self.accepted)} accepted{', anonymous access allowed' if self.anonymous else ''}; "
            f"{peer_token_summary}"
        )


def read_private_file(path: Path) -> str:
    """Returns the text of a token file or a secret. Raises ConfigError if it is unreadable, too large, or accessible to
    users other than its owner and group."""
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError([f"{path}: cannot be read: {error.strerror}"]) from None
    if mode & stat.S_IRWXO:
        raise ConfigError([f"{path}: is accessible to all users on this host: run chmod o= {path}"])
    if len(content) > _FILE_BYTES_MAX:
        raise ConfigError([f"{path}: is larger than {_FILE_BYTES_MAX} bytes"])
    return decode_text(content, "replace")


def _parse_token_file(path: Path, text: str) -> list[TokenParts]:
    """Returns the entries of a token file, and skips the PEM blocks of a secret. Raises ConfigError."""
    entries: dict[str, TokenParts] = {}
    problems = []
    lines = re.sub(_PEM_BLOCK, lambda block: "\n" * block[0].count("\n"), text).splitlines()
    for line_number, line in enumerate(map(str.strip, lines), 1):
        if not line or line.startswith("#"):
            continue
        if line.startswith("-----BEGIN "):
            raise ConfigError([f"{path}:{line_number}: is truncated or corrupt: copy the whole file again"])
        try:
            entry = TokenParts(ANONYMOUS) if line == ANONYMOUS else split_token(line)
        except InvalidArgument as error:
            problems.append(f"{path}:{line_number}: invalid {error.message}")
            continue
        if entry.token in entries:
            problems.append(f"{path}:{line_number}: duplicate token")
        entries[entry.token] = entry
    if not problems and not 1 <= len(entries) <= _TOKENS_MAX:
        problems.append(f"{path}: has {len(entries)} tokens, expected 1 to {_TOKENS_MAX}")
    if problems:
        raise ConfigError(problems)
    return list(entries.values())


def read_tokens(path: Path) -> TokenSet:
    """Reads a node's token file or secret. Raises ConfigError, which never includes a token."""
    entries = [entry.token for entry in _parse_token_file(path, read_private_file(path))]
    accepted = tuple(token for token in entries if token != ANONYMOUS)
    return TokenSet("" if entries[0] == ANONYMOUS else entries[0], accepted, anonymous=ANONYMOUS in entries)


def read_client_token(path: Path) -> str:
    """Returns the first token in a token file or secret with its CAs, or "". Raises ConfigError."""
    text = read_private_file(path)
    for token, authorities in _parse_token_file(path, text):
        if token != ANONYMOUS:
            return attach_authorities(token, authorities or parse_authorities(text.encode(), path))
    return ""


def read_environment_token(path: Path) -> str:
    """Returns the token that a systemd environment file sets, or "" if it is unreadable or has no valid one."""
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return ""
    values = re.findall(rf"(?m)^[ \t]*{TOKEN_ENV_VAR}[ \t]*=(.*)", text)
    token = values[-1].strip().strip("\"'") if values else ""
    with suppress(InvalidArgument):
        return check_token(token)
    return ""


def check_token(token: str) -> str:
    """Validates a token's format and returns the token. Raises InvalidArgument, which does not include the token."""
    split_token(token)
    return token


def resolve_client_token(token: str | None) -> str:
    """Returns the given client token, or the one from the environment if it is None. Raises InvalidArgument."""
    return check_token((os.environ.get(TOKEN_ENV_VAR, "") if token is None else token).strip())


def bearer_header(token: str) -> dict[str, str]:
    """Returns the authorization header or metadata for a token, or an empty dict if the token is empty."""
    return {AUTHORIZATION_KEY: f"Bearer {strip_authorities(token)}"} if token else {}


def bearer_metadata(token: str) -> tuple[tuple[str, str], ...]:
    return tuple(bearer_header(token).items())


def env_token_metadata() -> tuple[tuple[str, str], ...]:
    """Returns gRPC metadata with the token from the environment."""
    return bearer_metadata(resolve_client_token(None))


def token_from_header(value: str) -> str:
    """Extracts the token from an Authorization header, or returns "".

    Accepts `Bearer TOKEN`, the password of `Basic` (RFC 7617) with any user name, which a browser prompts for, and a
    bare token, which clients of etcd's gateway send."""
    scheme, _, rest = value.strip().partition(" ")
    if not rest:
        return scheme
    if scheme.lower() == "bearer":
        return rest.strip()
    if scheme.lower() == "basic":
        try:
            return base64.b64decode(rest.strip(), validate=True).decode().partition(":")[2]
        except binascii.Error, UnicodeDecodeError:
            return ""
    return ""


def token_from_metadata(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Extracts the token from a gRPC call's metadata, or returns ""."""
    for key, value in metadata:
        if key == AUTHORIZATION_KEY:
            return token_from_header(value if isinstance(value, str) else value.decode("ascii", "replace"))
        if key == ETCD_TOKEN_KEY:
            return value if isinstance(value, str) else value.decode("ascii", "replace")
    return ""


class TokenStore:
    """Holds a node's current tokens. Thread-safe, because the token set is replaced atomically."""

    def __init__(self, tokens: TokenSet | None = None) -> None:
        self.tokens = tokens or TokenSet()
        self.link_tokens: Mapping[str, str] = {}
        """The tokens for datacenters that do not accept this node's token, by the endpoints of their nodes."""
        self.rejected_count = 0
        """Number of rejected gRPC and REST requests."""
