"""Access tokens. A peer or client that presents one may use a node; others are refused (UNAUTHENTICATED, HTTP 401).

A token file has one token a line. The node accepts all of them and presents the first to its peers. The word
`anonymous` in the file lets callers in that present no token, or an unknown one.

To change a token without an interruption, give every node these files one after the other, each followed by a SIGHUP:
`old, new`, then `new, old`, then `new`. `anonymous` stands for "no token" in the first or the last file.

A token is a bearer token (RFC 6750) and travels in clear text unless there is TLS. It keeps out those who can reach a
port, not those who can listen.
"""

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
"""The client's environment variable."""
REFUSAL: Final = "no access token, or one that is not (any more) accepted here"
METADATA: Final = "authorization"
ETCD_METADATA: Final = "token"
"""The metadata in which etcd's clients present the token of Auth/Authenticate."""
_CHARACTERS_MIN: Final = 16
_CHARACTERS_MAX: Final = 128
_TOKENS_MAX: Final = 8
"""Enough for several clients with tokens of their own, twice while they are changed."""
_FILE_BYTES_MAX: Final = 16 * 1024
_TOKEN: Final = re.compile(rf"[A-Za-z0-9._~+/-]{{{_CHARACTERS_MIN},{_CHARACTERS_MAX}}}=*")
"""RFC 6750's b64token, long enough not to be guessed."""
_EXPECTED: Final = (
    f"{_CHARACTERS_MIN} to {_CHARACTERS_MAX} letters, digits and -._~+/ (openssl rand -base64 32 makes one)"
)


@dataclass(frozen=True, slots=True)
class Tokens:
    """The tokens that a node accepts, and the one that it presents. The default lets every caller in, as without a
    token file."""

    presented: str = ""
    """"": none."""
    accepted: tuple[str, ...] = ()
    anonymous: bool = True

    @property
    def described(self) -> str:
        """A description for people, without the tokens."""
        presents = "presents the first" if self.presented else "presents none"
        return f"{len(self.accepted)} accepted{', and none needed' if self.anonymous else ''}; {presents}"


def read_tokens(path: Path) -> Tokens:
    """Reads a token file. Raises ConfigError, which quotes no token, also where others than owner and group may read
    the file."""
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError([f"{path}: cannot be read: {error.strerror}"]) from None
    problems = []
    if mode & stat.S_IRWXO:
        problems.append(f"{path}: everybody on this host may use it: chmod o= {path}")
    if len(content) > _FILE_BYTES_MAX:
        raise ConfigError([*problems, f"{path}: has more than {_FILE_BYTES_MAX} bytes"])
    found: list[str] = []
    for number, line in enumerate(decode_text(content, "replace").splitlines(), 1):
        word = line.strip()
        if not word or word.startswith("#"):
            continue
        if word != ANONYMOUS and not _TOKEN.fullmatch(word):
            problems.append(f"{path}:{number}: no token: expected {_EXPECTED}, or {ANONYMOUS}")
        elif word in found:
            problems.append(f"{path}:{number}: stands there twice")
        else:
            found.append(word)
    if not problems and not 1 <= len(found) <= _TOKENS_MAX:
        problems.append(f"{path}: has {len(found)} tokens, expected 1 to {_TOKENS_MAX}")
    if problems:
        raise ConfigError(problems)
    accepted = tuple(token for token in found if token != ANONYMOUS)
    return Tokens("" if found[0] == ANONYMOUS else found[0], accepted, anonymous=ANONYMOUS in found)


def client_token(path: Path) -> str:
    """The token that a client on this host presents: the first one in a node's file, or "". Raises ConfigError."""
    return next(iter(read_tokens(path).accepted), "")


def check_token(token: str) -> str:
    """Returns the token. Raises InvalidArgument, which does not quote it."""
    if token and not _TOKEN.fullmatch(token):
        raise InvalidArgument("token", f"expected {_EXPECTED}")
    return token


def own_token(given: str | None) -> str:
    """A client's token: the argument, otherwise the environment's. Raises InvalidArgument."""
    return check_token(os.environ.get(VARIABLE, "") if given is None else given)


def bearer(token: str) -> dict[str, str]:
    """The header or metadata with which a client presents the token; empty for ""."""
    return {METADATA: f"Bearer {token}"} if token else {}


def bearer_metadata(token: str) -> tuple[tuple[str, str], ...]:
    return tuple(bearer(token).items())


def own_metadata() -> tuple[tuple[str, str], ...]:
    """The token of this process's environment, as gRPC's metadata."""
    return bearer_metadata(own_token(None))


def offered_in_header(value: str) -> str:
    """The token in an Authorization header, or "". It may stand as `Bearer TOKEN`, as the password of `Basic` (RFC
    7617) with any user name, for which a browser asks its user, or alone, as clients of etcd's gateway send it."""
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
    """The token in a gRPC call's metadata, or ""."""
    for key, value in metadata:
        if key == METADATA:
            return offered_in_header(value if isinstance(value, str) else value.decode("ascii", "replace"))
        if key == ETCD_METADATA:
            return value if isinstance(value, str) else value.decode("ascii", "replace")
    return ""


class Keyring:
    """The tokens that a node uses now. For any thread: they are replaced as a whole."""

    def __init__(self, tokens: Tokens | None = None) -> None:
        self.tokens = tokens or Tokens()
        self.refused = 0
        """Refused requests, of gRPC and REST."""
