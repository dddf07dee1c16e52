"""Parses cookie headers, and defines the *route cookie* that the agent issues.

A session is stored only when its cookie returns, so that clients without cookies use no space. Until then, the cookie
itself identifies the backend that served the first request, in every datacenter and also while the cluster is down.
Its value is 45 bytes in URL-safe Base64:

     3  a prefix, which also records whether the browser needs a recent copy (issued_cookies.py)
     3  a hash of the service's name
    10  random bytes, which a reissued cookie keeps
     4  the time of issue, in seconds since 1970
    16  the source address of the backend's listing (flows/session.py), which is a hash
     9  a hash of the preceding bytes and the backend's address

The first three fields are the *nonce*. In a cookie that 0.7.0 issued, all of it is random.

A *marker* is the value that a proxy sets without the agent. Its random bytes and its time are zero, so all users of a
backend share it. It is never stored: the agent replaces it with a personal cookie for that backend.

A stored session always overrides the cookie. The last field has no secret: it rejects an edited cookie, unless the
client knows the backend's address. Even then, a cookie can only name a backend of the service."""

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
from functools import lru_cache
from hashlib import blake2s
from typing import Final, NamedTuple

from rocinante.agents.services import constants
from rocinante.agents.services.cookie_scopes import CookieChanges
from rocinante.backends.constants import BACKENDS_MAX
from rocinante.flows import Backend
from rocinante.flows.session import listing_flow

_NONCE_BYTES: Final = 16
_RANDOM_BYTES: Final = 10
_DIGEST_BYTES: Final = 9
_LAYOUT: Final = struct.Struct(f">{_NONCE_BYTES}sI16s{_DIGEST_BYTES}s")
_VALUE_PATTERN: Final = re.compile(rb"[-\w]{60}")
_PREFIX: Final = b"Rc1a"
_COPY_PREFIX: Final = b"Rc1b"
_SERVICE_PART: Final = slice(4, 8)
_SESSION_PART: Final = slice(8, 21)
_BACKEND_PART: Final = slice(28, 48)
"""The characters of a value that depend on only one field. Comparing them saves decoding it in each request."""
_COOKIE_SEPARATOR: Final = re.compile(rb",(?=[^;,=]*+=)")
"""A comma between two Set-Cookie values, as opposed to the one in a date."""
_DELETED_VALUES: Final = (b"", b'""', b"deleted")
"""The values with which frameworks overwrite a cookie. Many users would share them as a key."""


class RouteCookie(NamedTuple):
    nonce: bytes
    issued_s: int
    listing_hash: bytes
    digest: bytes

    @classmethod
    def issue(cls, service: str, backend: Backend, *, needs_copy: bool = False) -> RouteCookie:
        """Returns the cookie of a new session."""
        tag = urlsafe_b64decode((_COPY_PREFIX if needs_copy else _PREFIX) + encode_service_part(service))
        return cls._build(tag + secrets.token_bytes(_RANDOM_BYTES), int(time.time()), service, backend)

    def reissue(self, service: str, backend: Backend, now_s: float) -> RouteCookie:
        """Returns the cookie for this session on another backend. Its time is later, so that a session that moves back
        does not get a key whose record still names the backend that it has left."""
        return self._build(self.nonce, min(max(int(now_s), self.issued_s + 1), (1 << 32) - 1), service, backend)

    @classmethod
    def _build(cls, nonce: bytes, issued_s: int, service: str, backend: Backend) -> RouteCookie:
        cookie = cls(nonce, issued_s, _hash_listing(service, backend), b"")
        return cls(nonce, issued_s, cookie.listing_hash, cookie._compute_digest(backend))

    @classmethod
    def decode(cls, value: bytes) -> RouteCookie | None:
        return cls.unpack(value) if _VALUE_PATTERN.fullmatch(value) else None

    @classmethod
    def unpack(cls, value: bytes) -> RouteCookie:
        """Decodes a value that is known to be well-formed."""
        return cls(*_LAYOUT.unpack(urlsafe_b64decode(value)))

    def encode(self) -> str:
        return urlsafe_b64encode(_LAYOUT.pack(*self)).decode()

    def was_issued_for(self, backend: Backend) -> bool:
        return self.digest == self._compute_digest(backend)

    def _compute_digest(self, backend: Backend) -> bytes:
        return blake2s(_LAYOUT.pack(*self)[:-_DIGEST_BYTES] + str(backend).encode(), digest_size=_DIGEST_BYTES).digest()


@lru_cache(maxsize=constants.SERVICES_MAX * BACKENDS_MAX)
def format_marker(service: str, backend: Backend) -> str:
    nonce = urlsafe_b64decode(_PREFIX + encode_service_part(service)) + bytes(_RANDOM_BYTES)
    return RouteCookie._build(nonce, 0, service, backend).encode()


def is_marker(value: bytes) -> bool:
    return not value[_SESSION_PART].strip(b"A")


def get_backend_tag(value: str) -> str:
    """Returns the characters by which a proxy recognizes a cookie's backend."""
    return value[_BACKEND_PART]


def names_backend(value: bytes, service: str, backend: Backend) -> bool:
    return value[_BACKEND_PART] == _encode_backend_part(service, backend)


def is_of_other_service(value: bytes, service: str) -> bool:
    """Returns False also for a cookie of 0.7.0, which does not name its service."""
    return value[_SERVICE_PART] != encode_service_part(service) and value.startswith((_PREFIX, _COPY_PREFIX))


def needs_recent_copy(value: bytes) -> bool:
    return value.startswith(_COPY_PREFIX)


def get_session_part(value: bytes) -> bytes:
    """Returns what a cookie has in common with those that are reissued for it."""
    return value[_SESSION_PART]


@lru_cache(maxsize=2 * constants.SERVICES_MAX)
def encode_service_part(service: str) -> bytes:
    return urlsafe_b64encode(blake2s(service.encode(), digest_size=3).digest())


@lru_cache(maxsize=constants.SERVICES_MAX * BACKENDS_MAX)
def _encode_backend_part(service: str, backend: Backend) -> bytes:
    return urlsafe_b64encode(_LAYOUT.pack(b"", 0, _hash_listing(service, backend), b""))[_BACKEND_PART]


@lru_cache(maxsize=constants.SERVICES_MAX * BACKENDS_MAX)
def _hash_listing(service: str, backend: Backend) -> bytes:
    return listing_flow(service, backend).source


def list_cookies(header: bytes, name: bytes) -> list[bytes]:
    """Returns the values of all cookies with this name in a Cookie header."""
    pairs = (pair.partition(b"=") for pair in header.split(b";"))
    return [value.strip() for candidate, _, value in pairs if candidate.strip() == name]


def find_cookie(header: bytes, name: bytes) -> bytes:
    """Returns the value of a cookie in a Cookie header, or b""."""
    for pair in header.split(b";"):
        candidate, _, value = pair.partition(b"=")
        if candidate.strip() == name:
            return value.strip()
    return b""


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
