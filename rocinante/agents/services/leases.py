"""Grants and signs leases. Performs no I/O, and takes the Unix time as an argument, because a proxy compares with it.

A *lease* lets a proxy send a session's requests to its backend for a few seconds without calling the agent. It cannot
be revoked, and the agent does not see those requests. The rules are therefore:

1. It ends before the session's record has less than one TTL left, so no renewal is owed for it, even after a crash.
2. It is shorter than the time by which a request may follow its lookup (`REQUEST_LEAD_TTLS`), so a connection that is
   opened under it holds its session like any other.
3. Its end is saved before it is granted. The next process assumes that every backend has leases until then.
4. While a backend has leases, the agent neither confirms a state for it nor counts its connections.

For example, a lease that is granted at 12:00:00.3 ends at 12:00:05. If its backend is disabled at 12:00:01, the agent
confirms that after 12:00:05, and then counts the connections.

docs/internals/affinity.md describes the cookie in which nginx receives a lease."""

from __future__ import annotations

import math
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import blake2s, md5
from typing import Final

from rocinante.agents.services import constants
from rocinante.backends.constants import BACKENDS_MAX
from rocinante.backends.settings import Protocol, ServiceConfig
from rocinante.flows import Backend

LEASE_KEY_HEADER: Final = "X-Affinity-Lease-Key"
"""The header with which nginx requests a lease: `KEY_DIGITS` secret digits, followed by its host's name. Envoy sends
the session's key instead, under which it will keep the lease."""
LEASE_HEADER: Final = "X-Affinity-Lease"
KEY_DIGITS: Final = 32
SERVICE_TAG_DIGITS: Final = 8
BACKEND_TAG_DIGITS: Final = 12


class LeaseLedger:
    """The outstanding leases of one service. `save` stores the end of the last one for the next process, which passes
    it as `inherited_end_s`, and returns whether that has worked."""

    def __init__(self, inherited_end_s: float, save: Callable[[int], bool]) -> None:
        self.inherited_end_s = inherited_end_s
        self.end_s = inherited_end_s
        """The time at which no lease is left."""
        self._save = save
        self._ends_s: dict[Backend, int] = {}
        self._is_closed = False

    def grant(self, backend: Backend, now_s: float, ttl_s: float, lifetime_s: float) -> int | None:
        """Returns the end of a new lease, or None. `lifetime_s` is what remains of the session's stored record."""
        length_s = min(constants.LEASE_S_MAX, constants.LEASE_TTLS_MAX * ttl_s, lifetime_s - ttl_s)
        if self._is_closed or length_s < 1:
            return None
        end_s = math.floor(now_s + length_s)
        if end_s > self.end_s:
            if not self._save(end_s):
                return None
            self.end_s = end_s
            self._ends_s = {other: other_s for other, other_s in self._ends_s.items() if now_s < other_s}
        self._ends_s[backend] = max(end_s, self._ends_s.get(backend, end_s))
        return end_s

    def select_leased(self, backends: Iterable[Backend], now_s: float) -> set[Backend]:
        """Returns the backends for which a lease may be outstanding."""
        if now_s < self.inherited_end_s:
            return set(backends)
        return {backend for backend in backends if now_s < self._ends_s.get(backend, -math.inf)}

    def close(self) -> None:
        """Grants no further leases."""
        self._is_closed = True


def supports_lease_cookie(config: ServiceConfig) -> bool:
    """An nginx site speaks plain HTTP to its router, so only then can it connect to the backend instead."""
    return config.is_issued and config.protocol is Protocol.HTTP


@lru_cache(maxsize=constants.SERVICES_MAX * BACKENDS_MAX)
def compute_tag(key: bytes, service: str, backend: Backend | None = None) -> str:
    """Returns the name by which a lease refers to a service, or to one of its backends. It reveals no address."""
    digest = blake2s(f"{service} {backend or ''}".encode(), key=key[:KEY_DIGITS]).hexdigest()
    return digest[: SERVICE_TAG_DIGITS if backend is None else BACKEND_TAG_DIGITS]


def sign_lease(key: bytes, service: str, backend: Backend, end_s: int, route_cookie: bytes) -> str:
    """Returns the value of the lease cookie. nginx accepts it through the whole second that it names.

    Only the route cookie has a variable length, so the signed text is unambiguous. The key comes last, which rules out
    a length extension. A collision is of no use, because the agent signs only text of its own."""
    terms = f"{compute_tag(key, service)}.{compute_tag(key, service, backend)}.{end_s - 1}"
    digest = md5(b"%s %s %s" % (terms.encode(), route_cookie, key), usedforsecurity=False).digest()
    return f"{terms}.{urlsafe_b64encode(digest).decode().rstrip('=')}"
