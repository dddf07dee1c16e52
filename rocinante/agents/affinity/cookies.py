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
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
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


def find_set_cookie(headers: bytes, name: bytes) -> bytes:
    """Returns the last value that Set-Cookie headers, joined with commas, give to a cookie. Deletions do not count."""
    for header in reversed(_COOKIE_SEPARATOR.split(headers)):
        pair, _, attributes = header.partition(b";")
        if (value := find_cookie(pair, name)) and not _is_expired(attributes.lower()):
            return value
    return b""


def _is_expired(attributes: bytes) -> bool:
    with suppress(ValueError):
        return int(find_cookie(attributes, b"max-age")) <= 0
    with suppress(ValueError, OverflowError):
        return parsedate_to_datetime(find_cookie(attributes, b"expires").decode()).timestamp() < time.time()
    return False
