"""Parses cookie headers, and defines the *route cookie* that the agent issues.

A session is stored only when its cookie returns, so that clients without cookies use no space. Until then, the cookie
itself identifies the backend that served the first request, in every datacenter and also while the cluster is down.
Its value is 45 bytes in URL-safe Base64:

    16  random bytes
     4  the time of issue, in seconds since 1970
    16  the source address of the backend's listing (flows/session.py), which is a hash
     9  a hash of the preceding bytes and the backend's address

A stored session always overrides the cookie. The last field has no secret: it rejects an edited cookie, unless the
client knows the backend's address. Even then, a cookie can only name a backend of the service."""

from __future__ import annotations

import re
import secrets
import struct
import time
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from hashlib import blake2s
from typing import Final, NamedTuple

from rocinante.flows import Backend
from rocinante.flows.session import listing_flow

DEFAULT_ATTRIBUTES: Final = "Path=/; HttpOnly; SameSite=Lax"
_RANDOM_BYTES: Final = 16
_DIGEST_BYTES: Final = 9
_LAYOUT: Final = struct.Struct(f">{_RANDOM_BYTES}sI16s{_DIGEST_BYTES}s")
_VALUE_PATTERN: Final = re.compile(rb"[-\w]{60}")
_COOKIE_SEPARATOR: Final = re.compile(rb",(?=[^;,=]*+=)")
"""A comma between two Set-Cookie values, as opposed to the one in a date."""
_DELETED_VALUES: Final = (b"", b'""', b"deleted")
"""The values with which frameworks overwrite a cookie. Many users would share them as a key."""


class CookieChanges(NamedTuple):
    """What a response does to the cookies of one name. A scope is a hash of a cookie's Path and Domain."""

    value: bytes
    """The last value that the client keeps, or b""."""
    set_scopes: frozenset[int]
    deleted_scopes: frozenset[int]


class RouteCookie(NamedTuple):
    nonce: bytes
    issued_s: int
    listing_hash: bytes
    digest: bytes

    @classmethod
    def issue(cls, service: str, backend: Backend) -> RouteCookie:
        cookie = cls(secrets.token_bytes(_RANDOM_BYTES), int(time.time()), listing_flow(service, backend).source, b"")
        return cookie._replace(digest=cookie._compute_digest(backend))

    @classmethod
    def decode(cls, value: bytes) -> RouteCookie | None:
        return cls(*_LAYOUT.unpack(urlsafe_b64decode(value))) if _VALUE_PATTERN.fullmatch(value) else None

    def encode(self) -> str:
        return urlsafe_b64encode(_LAYOUT.pack(*self)).decode()

    def was_issued_for(self, backend: Backend) -> bool:
        return self.digest == self._compute_digest(backend)

    def _compute_digest(self, backend: Backend) -> bytes:
        return blake2s(_LAYOUT.pack(*self)[:-_DIGEST_BYTES] + str(backend).encode(), digest_size=_DIGEST_BYTES).digest()


def find_cookie(header: bytes, name: bytes) -> bytes:
    """Returns the value of a cookie in a Cookie header, or b""."""
    for pair in header.split(b";"):
        candidate, _, value = pair.partition(b"=")
        if candidate.strip() == name:
            return value.strip()
    return b""


def count_cookies(header: bytes, name: bytes) -> int:
    return sum(pair.partition(b"=")[0].strip() == name for pair in header.split(b";"))


def parse_set_cookies(headers: bytes, name: bytes, now_s: float) -> CookieChanges:
    """Returns what Set-Cookie headers, joined with commas, do to a cookie. `now_s` is the Unix time."""
    values: dict[int, bytes] = {}
    for header in _COOKIE_SEPARATOR.split(headers):
        pair, *items = header.split(b";")
        candidate, separator, value = pair.partition(b"=")
        if separator and candidate.strip() == name:
            pairs = (item.partition(b"=") for item in items)
            attributes = {key.strip().lower(): text.strip() for key, _, text in pairs}
            is_deletion = value.strip() in _DELETED_VALUES or _is_expired(attributes, now_s)
            scope = _hash_scope(attributes)
            values.pop(scope, None)  # the last header of a scope wins
            values[scope] = b"" if is_deletion else value.strip()
    live = {scope: value for scope, value in values.items() if value}
    return CookieChanges(next(reversed(live.values()), b""), frozenset(live), frozenset(values.keys() - live.keys()))


def _hash_scope(attributes: Mapping[bytes, bytes]) -> int:
    """A missing Path stands for a directory that depends on the request, so it equals only another missing one."""
    domain = attributes.get(b"domain", b"").removeprefix(b".").lower()
    return zlib.crc32(b"%s;%s;%d" % (domain, attributes.get(b"path", b""), b"partitioned" in attributes))


def _is_expired(attributes: Mapping[bytes, bytes], now_s: float) -> bool:
    with suppress(KeyError, ValueError):
        return int(attributes[b"max-age"]) <= 0
    with suppress(KeyError, ValueError, OverflowError):
        return parsedate_to_datetime(attributes[b"expires"].decode()).replace(tzinfo=UTC).timestamp() < now_s
    return False
