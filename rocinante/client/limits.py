"""`client.limits`: limits that hold over all processes that use the cluster, on all hosts and in all linked
datacenters.

    if client.limits.take("login", address, limit=100, window_s=60):
        ...

Contract. A decision takes some microseconds, and never waits for the network: it adds this process's own count to the
latest counts of all others. Counts of others arrive after some milliseconds; what was let through elsewhere meanwhile
may exceed the limit. No request is refused before all processes together have reached the limit. While the cluster is
away, decisions go on with its last counts, and the own counts are published afterwards (`limits_sync.py`).

Windows follow each other without a gap, and are the same for all processes: one of 60 s begins with each full minute of
the cluster's time.

Thread-safe. A forked child counts for itself.
"""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections import Counter
from typing import Final, NamedTuple

from rocinante.client import atfork, shutdown
from rocinante.client.connection import Connection
from rocinante.client.key_types import to_bytes
from rocinante.client.limits_sync import Due, Exchange
from rocinante.errors import InvalidArgument, NotFound, RocinanteError
from rocinante.ratelimit import (
    REFUSALS,
    LimitCounts,
    Limited,
    Refusals,
    WindowClock,
    bounds,
    digest_of,
    digests_of_text,
    ends_ms,
    limited_of,
    merged,
    redact,
    refused_digests,
    window_at,
)
from rocinante.ratelimit.entries import IDENTITY_BYTES

_NOWHERE: Final = (0, b"")
"""The place of units that are not counted."""
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def _passed_ms() -> float:
    """The time since the host booted, including the time in which it slept. Nobody can set this clock."""
    return time.clock_gettime(_CLOCK) * 1000


def _is_count(number: object) -> bool:
    return isinstance(number, int) and 0 <= number <= bounds.LIMIT_MAX


class Decision(NamedTuple):
    """The answer to `take`. It is true if the units are within the limit, so that the request may go on."""

    allowed: bool
    left: int
    """Units that are left in this window, for all processes together."""
    resets_s: float
    """Seconds until the window ends."""
    limit: int
    units: int
    place: tuple[int, bytes] = _NOWHERE
    """Where the units are counted, for `give_back`."""

    def __bool__(self) -> bool:
        return self.allowed


class Usage(NamedTuple):
    """The units that a key has used in the current window of this length."""

    window_s: int
    used: int


class Limits:
    """See the module. `front_end` is the name by which `rocinante limit list` shows this process; the host's, unless it
    is set."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._clock = WindowClock(_passed_ms, lambda: time.time() * 1000)
        self._lock = threading.Lock()
        self._counts = LimitCounts(secrets.token_bytes(IDENTITY_BYTES))
        self._refusals = Refusals(self._counts.identity, socket.gethostname() or "?")
        self._exchange = Exchange(connection, self._counts, self._refusals, self._clock, self._lock)
        atfork.keep(self)
        shutdown.keep(self)
        connection.writers.add(self)

    def after_fork(self) -> None:
        """Called in a forked child. It has an identity of its own, and its parent's counts are those of another
        process."""
        was_closed = self._exchange.is_closed
        atfork.abandon(self._exchange)
        self._lock = threading.Lock()
        self._counts = self._counts.reborn(secrets.token_bytes(IDENTITY_BYTES))
        self._refusals = Refusals(self._counts.identity, self._refusals.front_end)
        self._exchange = Exchange(self._connection, self._counts, self._refusals, self._clock, self._lock)
        if was_closed:
            self._exchange.close()

    @property
    def front_end(self) -> str:
        return self._refusals.front_end

    @front_end.setter
    def front_end(self, name: str) -> None:
        self._refusals.front_end = name

    def take(
        self,
        name: str | bytes,
        key: str | bytes,
        *,
        limit: int,
        window_s: int,
        units: int = 1,
        already_used: bool = False,
    ) -> Decision:
        """Takes units of a limit for this key: all of them, or none if fewer are left. `name` tells limits apart, and
        `window_s` is a whole number of seconds. Processes that name the same limit, key and window count together, even
        if their `limit` differs. `units=0` only looks: it is refused if the limit is exceeded.

        `already_used`: the units are usage that is known only afterwards, such as the tokens or bytes of a response.
        They are counted in full, also beyond the limit. Raises InvalidArgument."""
        if not (_is_count(limit) and _is_count(units)):
            text = f"{limit!r} with {units!r} units: expected whole numbers from 0 to {bounds.LIMIT_MAX}"
            raise InvalidArgument("limit", text)
        if not isinstance(window_s, int) or not 1 <= window_s <= bounds.WINDOW_S_MAX:
            raise InvalidArgument("window_s", f"{window_s!r}: expected whole seconds from 1 to {bounds.WINDOW_S_MAX}")
        digest = digest_of(to_bytes(name, "name"), to_bytes(key, "key"))
        now_ms = self._clock.now_ms()
        window = window_at(window_s, now_ms)
        allowed, used = self.decide(window, digest, limit, units, already_used)
        if not allowed:
            self.refused(window, digest, name, key, limit, units)
        left, resets_s = max(0, limit - used), max(0, ends_ms(window) - now_ms) / 1000
        place = (window, digest) if allowed or already_used else _NOWHERE
        return Decision(allowed, left, resets_s, limit, units, place)

    def give_back(self, taken: Decision, units: int | None = None) -> int:
        """Gives units back that `take` has given, all of them unless `units` says how many. Returns how many were given
        back: none where the window is over, nor more than are counted."""
        if units is None:
            units = taken.units
        if not (_is_count(units) and units <= taken.units):
            raise InvalidArgument("units", f"{units!r}: expected at most the {taken.units} that were taken")
        return self.credit(*taken.place, units)[0] if taken.place != _NOWHERE and units else 0

    def wait(self, *, timeout_s: float | None = None) -> None:
        """Waits until the present counts of all other processes are here. Without it, the first decisions after a start
        may not know them. Raises Unavailable when the time is up."""
        self._exchange.wait(timeout_s)

    def limited(self, *, timeout_s: float | None = None) -> tuple[Limited, ...]:
        """The keys that were refused within the last seconds, by which limit and at which front ends. Those with the
        most refusals per second come first."""
        found = self._exchange.sticks.list(REFUSALS.name, timeout_s=timeout_s)
        known = [limited_of(each.data, each.written_ms + each.age_ms, each.key) for each in found]
        return tuple(merged(each for each in known if each is not None))

    def clear(self, name: str, key: str, *, timeout_s: float | None = None) -> int:
        """Lets a key begin anew in its present windows. `name` and `key` as `limited` has them: for the agent's limits
        `shop.user` and `user=ann`. Returns how many units that gives back. Raises NotFound if nothing is counted for
        the key, and Unavailable."""
        places, is_refused = self._places(name, key, timeout_s)
        if not (places or is_refused):
            raise NotFound(f"nothing is counted for {redact(name, key)[1]!r} by {name!r}")
        return sum(self._exchange.clear(window, digest, timeout_s) for window, digest in places)

    def usage(self, name: str, key: str, *, timeout_s: float | None = None) -> tuple[Usage, ...]:
        """Returns the units that a key has used in each of its current windows, over all processes. `name` and `key`
        as for `clear`. Raises Unavailable."""
        places, _ = self._places(name, key, timeout_s)
        used: Counter[int] = Counter()
        with self._lock:
            for window, digest in places:
                used[window >> 32] += self._counts.take(window, digest, bounds.LIMIT_MAX, 0)[1]
        return tuple(Usage(*each) for each in sorted(used.items()))

    def _places(self, name: str, key: str, timeout_s: float | None) -> tuple[list[tuple[int, bytes]], bool]:
        """Returns the windows and digests under which a key is counted, and whether it was refused recently."""
        refusals = self._exchange.sticks.list(REFUSALS.name, timeout_s=timeout_s)
        refused = refused_digests(((each.key, each.data) for each in refusals), name, key)
        self.wait(timeout_s=timeout_s)
        return self._counts.places(refused | digests_of_text(name, key), self.now_ms()), bool(refused)

    @property
    def problem(self) -> RocinanteError | None:
        """Why counts are not exchanged at the moment; None while they are."""
        return self._exchange.problem

    def close(self) -> None:
        """Publishes the last counts, and ends the exchange; the client calls it. Decisions go on with the last counts.
        May be repeated."""
        self._exchange.close()

    def finish(self) -> None:
        """Called when the process ends."""
        self.close()

    # --- for callers with many decisions (`rocinante agent ratelimit`)

    @property
    def exchange(self) -> Exchange:
        return self._exchange

    def now_ms(self) -> int:
        """The time by which windows begin and end, in unix ms."""
        return self._clock.now_ms()

    def decide(
        self, window: int, digest: bytes, limit: int, units: int, already_used: bool = False
    ) -> tuple[bool, int]:
        """`take` for a caller that knows the window and the key's digest. Returns whether the units are within the
        limit, and the count after that."""
        exchange = self._exchange
        with self._lock:
            decided = self._counts.take(window, digest, limit, units, already_used)
        if self._counts.urgent:
            if exchange.due is not Due.NOW:
                exchange.call()
        elif exchange.due is Due.NOTHING and (units or not exchange.is_started):
            exchange.call(Due.SOON)
        return decided

    def credit(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        """`give_back` for such a caller. Returns how many units were given back, and the count after that."""
        with self._lock:
            done = self._counts.give_back(window, digest, units)
        if self._exchange.due is not Due.NOW:
            self._exchange.call()
        return done

    def refused(self, window: int, digest: bytes, name: str | bytes, key: str | bytes, limit: int, units: int) -> None:
        """Notes a refusal for people to see. A request for 0 units is refused as well."""
        if self._refusals.note(window, digest, name, key, limit, max(1, units)) and self._exchange.due is Due.NOTHING:
            self._exchange.call(Due.SOON)
