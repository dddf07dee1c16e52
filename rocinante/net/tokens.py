"""Access tokens for peers and clients. Requests without a valid token are rejected (UNAUTHENTICATED, HTTP 401).

A token file has one token per line. The node accepts all of them and presents the first to its peers. The word
`anonymous` in the file admits callers that present no token or an unknown one.

To rotate a token without downtime, deploy these files to every node in sequence, each followed by a SIGHUP: `old, new`,
then `new, old`, then `new`. Use `anonymous` for "no token" in the first or last file.

Tokens are bearer tokens (RFC 6750) and are sent unencrypted unless TLS is enabled. They protect against attackers who
can reach a port, but not against those who can capture traffic."""

from __future__ import annotations

import base64
import binascii
import os
import re
import stat
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rocinante.errors import ConfigError, InvalidArgument
from rocinante.formats.encoding import decode_text

ANONYMOUS: Final = "anonymous"
VARIABLE: Final = "ROCINANTE_TOKEN"
"""The environment variable that holds a client's token."""
REFUSAL: Final = "the access token is missing, invalid or no longer accepted"
METADATA: Final = "authorization"
ETCD_METADATA: Final = "token"
"""The metadata key in which etcd clients send the token from Auth/Authenticate."""
_CHARACTERS_MIN: Final = 16
_CHARACTERS_MAX: Final = 128
_TOKENS_MAX: Final = 8
"""Maximum tokens per file. Allows several clients to have their own token, and two each during a rotation."""
_FILE_BYTES_MAX: Final = 16 * 1024
_TOKEN: Final = re.compile(rf"[A-Za-z0-9._~+/-]{{{_CHARACTERS_MIN},{_CHARACTERS_MAX}}}=*")
"""The b64token syntax of RFC 6750, with a minimum length that prevents guessing."""
_EXPECTED: Final = (
    f"{_CHARACTERS_MIN} to {_CHARACTERS_MAX} letters, digits and -._~+/ (generate one with openssl rand -base64 32)"
)


@dataclass(frozen=True, slots=True)
class Tokens:
    """The tokens that a node accepts, and the one that it presents to peers.

    The default admits every caller, which is the behavior without a token file."""

    presented: str = ""
    """The token sent to peers, or "" for none."""
    accepted: tuple[str, ...] = ()
    anonymous: bool = True

    @property
    def described(self) -> str:
        """A human-readable summary that does not reveal the tokens."""
        presents = "sends the first token to peers" if self.presented else "sends no token to peers"
        return f"{len(self.accepted)} accepted{', anonymous access allowed' if self.anonymous else ''}; {presents}"


def read_tokens(path: Path) -> Tokens:
    """Reads a token file.

    Raises ConfigError if it is invalid or accessible to users other than its owner and group. The error never includes
    a token."""
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError([f"{path}: cannot be read: {error.strerror}"]) from None
    problems = []
    if mode & stat.S_IRWXO:
        problems.append(f"{path}: is accessible to all users on this host: run chmod o= {path}")
    if len(content) > _FILE_BYTES_MAX:
        raise ConfigError([*problems, f"{path}: is larger than {_FILE_BYTES_MAX} bytes"])
    found: list[str] = []
    for number, line in enumerate(decode_text(content, "replace").splitlines(), 1):
        word = line.strip()
        if not word or word.startswith("#"):
            continue
        if word != ANONYMOUS and not _TOKEN.fullmatch(word):
            problems.append(f"{path}:{number}: invalid token: expected {_EXPECTED}, or {ANONYMOUS}")
        elif word in found:
            problems.append(f"{path}:{number}: duplicate token")
        else:
            found.append(word)
    if not problems and not 1 <= len(found) <= _TOKENS_MAX:
        problems.append(f"{path}: has {len(found)} tokens, expected 1 to {_TOKENS_MAX}")
    if problems:
        raise ConfigError(problems)
    accepted = tuple(token for token in found if token != ANONYMOUS)
    return Tokens("" if found[0] == ANONYMOUS else found[0], accepted, anonymous=ANONYMOUS in found)


def client_token(path: Path) -> str:
    """Returns the first token in a node's token file, or "", for use by a client on the same host. Raises
    ConfigError."""
    return next(iter(read_tokens(path).accepted), "")


def check_token(token: str) -> str:
    """Validates a token's format and returns the token. Raises InvalidArgument, which does not include the token."""
    if token and not _TOKEN.fullmatch(token):
        raise InvalidArgument("token", f"expected {_EXPECTED}")
    return token


def own_token(given: str | None) -> str:
    """Returns the given client token, or the one from the environment if it is None. Raises InvalidArgument."""
    return check_token(os.environ.get(VARIABLE, "") if given is None else given)


def bearer(token: str) -> dict[str, str]:
    """Returns the authorization header or metadata for a token, or an empty dict if the token is empty."""
    return {METADATA: f"Bearer {token}"} if token else {}


def bearer_metadata(token: str) -> tuple[tuple[str, str], ...]:
    return tuple(bearer(token).items())


def own_metadata() -> tuple[tuple[str, str], ...]:
    """Returns gRPC metadata with the token from the environment."""
    return bearer_metadata(own_token(None))


def offered_in_header(value: str) -> str:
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
        except (binascii.Error, UnicodeDecodeError):
            return ""
    return ""


def offered_in_metadata(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Extracts the token from a gRPC call's metadata, or returns ""."""
    for key, value in metadata:
        if key == METADATA:
            return offered_in_header(value if isinstance(value, str) else value.decode("ascii", "replace"))
        if key == ETCD_METADATA:
            return value if isinstance(value, str) else value.decode("ascii", "replace")
    return ""


class Keyring:
    """Holds a node's current tokens. Thread-safe, because the token set is replaced atomically."""

    def __init__(self, tokens: Tokens | None = None) -> None:
        self.tokens = tokens or Tokens()
        self.refused = 0
        """Number of rejected gRPC and REST requests."""
