"""Grants and signs leases. Performs no I/O, and takes the time as an argument.

A *lease* lets a proxy send a session's requests to its backend for a few seconds without calling the agent. It cannot
be revoked, and the agent does not see those requests. The rules are therefore:

1. It ends before the session's record has less than one TTL left, so no renewal is owed for it, even after a crash.
2. It is shorter than the time by which a request may follow its lookup (`REQUEST_LEAD_TTLS`), so a connection that is
   opened under it holds its session like any other.
3. Its end is saved before it is granted. The next process assumes that every backend has leases until then, or
   for `LEASE_S_MAX` if its state directory is empty.
4. While a backend has leases, the agent neither confirms a state for it nor counts its connections.
5. Its end is a Unix time, because a proxy compares with that. If the clock is set back, it still ends `LEASE_S_MAX`
   after it was granted, when its cookie expires.

For example, a lease that is granted at 12:00:00.3 ends at 12:00:05. If its backend is disabled at 12:00:01, the agent
confirms that after 12:00:05, and then counts the connections.

docs/internals/affinity.md describes the cookie in which nginx receives a lease.

A stopping agent whose proxy has no connection waits for its leases, and then scans once more."""

import math
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import blake2s, md5
from typing import Final, NamedTuple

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


class ClockReading(NamedTuple):
    unix_s: float
    monotonic_s: float


class _LeaseEnd(NamedTuple):
    """The end of the last of some leases. They are over when either clock has reached its time."""

    unix_s: float = -math.inf
    monotonic_s: float = -math.inf

    def extend(self, end_s: float, now: ClockReading) -> _LeaseEnd:
        return _LeaseEnd(max(end_s, self.unix_s), now.monotonic_s + constants.LEASE_S_MAX)

    def get_remaining_s(self, now: ClockReading) -> float:
        return min(self.unix_s - now.unix_s, self.monotonic_s - now.monotonic_s)


_NO_LEASE: Final = _LeaseEnd()


class LeaseLedger:
    """The outstanding leases of one service. `save` stores the end of the last one for the next process, which passes
    it as `inherited_end_s`, and returns whether that has worked."""

    def __init__(self, inherited_end_s: float, save: Callable[[int], bool], now: ClockReading) -> None:
        self._inherited = self._last = _NO_LEASE.extend(inherited_end_s, now)
        self._save = save
        self._ends: dict[Backend, _LeaseEnd] = {}
        self._is_closed = False

    def grant(self, backend: Backend, now: ClockReading, ttl_s: float, lifetime_s: float) -> int | None:
        """Returns the Unix time at which a new lease ends, or None. `lifetime_s` is what remains of the session's
        stored record."""
        length_s = min(constants.LEASE_S_MAX, constants.LEASE_TTLS_MAX * ttl_s, lifetime_s - ttl_s)
        if self._is_closed or length_s < 1:
            return None
        end_s = math.floor(now.unix_s + length_s)
        if end_s > self._last.unix_s and not self._save(end_s):
            return None
        self._last = self._last.extend(end_s, now)
        if backend not in self._ends:
            self._ends = {other: end for other, end in self._ends.items() if now.monotonic_s < end.monotonic_s}
        self._ends[backend] = self._ends.get(backend, _NO_LEASE).extend(end_s, now)
        return end_s

    def get_remaining_s(self, now: ClockReading) -> float:
        """Returns the time until no lease is left."""
        return max(0.0, self._last.get_remaining_s(now))

    def get_inherited_remaining_s(self, now: ClockReading) -> float:
        """Returns the time until the leases of the previous process end. It is negative after that."""
        return self._inherited.get_remaining_s(now)

    def select_leased(self, backends: Iterable[Backend], now: ClockReading) -> set[Backend]:
        """Returns the backends for which a lease may be outstanding."""
        if self.get_inherited_remaining_s(now) > 0:
            return set(backends)
        return {backend for backend in backends if self._ends.get(backend, _NO_LEASE).get_remaining_s(now) > 0}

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
