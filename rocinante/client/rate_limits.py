"""Distributed rate limits (`client.limits`), enforced across all processes that use the cluster, on all hosts and in
all datacenters that replicate with it.

    if client.limits.take("login", address, limit=100, window_s=60):
        ...

A decision takes a few microseconds and never waits for the network: it adds this process's count to the latest known
counts of all other processes. Those counts arrive a few milliseconds late, so the requests allowed elsewhere during
that delay can exceed the limit. No request is rejected before the processes together have reached the limit. While the
cluster is unreachable, decisions use the last known counts, and the local counts are published after it recovers
(`rate_limit_sync.py`).

Windows are fixed, contiguous and identical for all processes. For example, a 60 s window starts at each full minute of
cluster time.

The API is thread-safe. A forked child keeps its own counts."""

import secrets
import socket
import threading
import time
from collections import Counter
from typing import Final, NamedTuple

from rocinante.client import atfork, shutdown
from rocinante.client.connection import Connection
from rocinante.client.key_types import to_bytes
from rocinante.client.rate_limit_sync import CountPublishUrgency, RateLimitCountExchange
from rocinante.errors import InvalidArgument, NotFound, RocinanteError
from rocinante.ratelimit import (
    REJECTIONS_TABLE,
    LimitCounts,
    Limited,
    RejectionTracker,
    WindowClock,
    compute_key_digest,
    constants,
    decode_rejection,
    find_digests_for_text,
    find_rejected_digests,
    get_window_end_ms,
    get_window_id,
    merge_rejections,
    redact,
)
from rocinante.ratelimit.counter_encoding import IDENTITY_BYTES

_NOT_COUNTED: Final = (0, b"")
"""The value of `Decision.place` for units that were not counted."""
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def _uptime_ms() -> float:
    """Returns the milliseconds since the host booted, including time spent suspended. This clock cannot be set."""
    return time.clock_gettime(_CLOCK) * 1000


def _is_valid_unit_count(number: object) -> bool:
    return isinstance(number, int) and 0 <= number <= constants.LIMIT_MAX


class Decision(NamedTuple):
    """The result of `client.limits.take`. It is truthy if the units are within the limit and the request may
    proceed."""

    allowed: bool
    remaining: int
    """Units remaining in this window, across all processes."""
    resets_s: float
    """Seconds until the window resets."""
    limit: int
    """Units allowed per window."""
    units: int
    """Units that the call requested."""
    place: tuple[int, bytes] = _NOT_COUNTED
    """The window and key digest under which the units were counted. `refund` uses it."""

    def __bool__(self) -> bool:
        return self.allowed


class WindowUsage(NamedTuple):
    """The units that a key has used in the current window of length `window_s`."""

    window_s: int
    used: int


class RateLimitClient:
    """The rate limiting API (`client.limits`). Decisions are local, and counts are exchanged with other processes in
    the background. Thread-safe.

    `front_end` is the name under which `rocinante limit list` shows this process. It defaults to the host name."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._clock = WindowClock(_uptime_ms, lambda: time.time() * 1000)
        self._lock = threading.Lock()
        self._counts = LimitCounts(secrets.token_bytes(IDENTITY_BYTES))
        self._rejections = RejectionTracker(self._counts.identity, socket.gethostname() or "?")
        self._exchange = RateLimitCountExchange(connection, self._counts, self._rejections, self._clock, self._lock)
        atfork.register_fork_reset(self)
        shutdown.register_exit_hook(self)
        connection.writers.add(self)

    def after_fork(self) -> None:
        """Gives a forked child process its own counter ID. From then on, the rate limit counts made before the fork are
        treated as those of another process."""
        was_closed = self._exchange.is_closed
        atfork.prevent_finalization(self._exchange)
        self._lock = threading.Lock()
        self._counts = self._counts.copy_for_forked_child(secrets.token_bytes(IDENTITY_BYTES))
        self._rejections = RejectionTracker(self._counts.identity, self._rejections.front_end)
        self._exchange = RateLimitCountExchange(
            self._connection, self._counts, self._rejections, self._clock, self._lock
        )
        if was_closed:
            self._exchange.close()

    @property
    def front_end(self) -> str:
        """The name under which this process reports its rejected requests to operators."""
        return self._rejections.front_end

    @front_end.setter
    def front_end(self, name: str) -> None:
        self._rejections.front_end = name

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
        """Consumes `units` of a rate limit for `key`, or nothing if not enough units remain.

        `name` identifies the limit, and `window_s` is the window length in whole seconds. Processes that use the same
        name, key and window share one count, even if their `limit` differs. `units=0` only checks the limit, and is
        rejected if the limit is exceeded.

        Set `already_used` for usage that is known only afterward, such as the tokens or bytes of a response. These
        units are counted in full, even beyond the limit. Raises InvalidArgument."""
        if not (_is_valid_unit_count(limit) and _is_valid_unit_count(units)):
            text = f"{limit!r} with {units!r} units: both must be integers from 0 to {constants.LIMIT_MAX}"
            raise InvalidArgument("limit", text)
        if not isinstance(window_s, int) or not 1 <= window_s <= constants.WINDOW_S_MAX:
            raise InvalidArgument(
                "window_s", f"is {window_s!r}, must be a whole number of seconds from 1 to {constants.WINDOW_S_MAX}"
            )
        digest = compute_key_digest(to_bytes(name, "name"), to_bytes(key, "key"))
        now_ms = self._clock.now_ms()
        window = get_window_id(window_s, now_ms)
        allowed, used = self.decide(window, digest, limit, units, already_used)
        if not allowed:
            self.refused(window, digest, name, key, limit, units)
        remaining, resets_s = max(0, limit - used), max(0, get_window_end_ms(window) - now_ms) / 1000
        place = (window, digest) if allowed or already_used else _NOT_COUNTED
        return Decision(allowed, remaining, resets_s, limit, units, place)

    def refund(self, taken: Decision, units: int | None = None) -> int:
        """Refunds `units` of the units that `take` consumed, or all of them by default. Returns the number refunded,
        which is 0 if the window has ended and never exceeds the current count."""
        if units is None:
            units = taken.units
        if not (_is_valid_unit_count(units) and units <= taken.units):
            raise InvalidArgument(
                "units", f"is {units!r}, must be an integer from 0 to the {taken.units} units that were taken"
            )
        return self.credit(*taken.place, units)[0] if taken.place != _NOT_COUNTED and units else 0

    def wait(self, *, timeout_s: float | None = None) -> None:
        """Waits until the current counts of all other processes have been loaded. Without this call, the first
        decisions after startup may not include them. Raises Unavailable on timeout."""
        self._exchange.wait(timeout_s)

    def limited(self, *, timeout_s: float | None = None) -> tuple[Limited, ...]:
        """Returns the keys that were rate limited in the last few seconds, with the limit and the client processes that
        rejected them. Keys with the most rejections per second come first."""
        entries = self._exchange.sticks.list(REJECTIONS_TABLE.name, timeout_s=timeout_s)
        parsed = [decode_rejection(entry.data, entry.written_ms + entry.age_ms, entry.key) for entry in entries]
        return tuple(merge_rejections(entry for entry in parsed if entry is not None))

    def clear(self, name: str, key: str, *, timeout_s: float | None = None) -> int:
        """Resets the count of a key in its current windows and returns the number of units freed.

        Pass `name` and `key` as `limited` reports them, for example `shop.user` and `user=ann` for a limit of the rate
        limit agent. Raises Unavailable, or NotFound if the key has no count."""
        counters, was_rejected = self._find_counters(name, key, timeout_s)
        if not (counters or was_rejected):
            raise NotFound(f"no usage is recorded for key {redact(name, key)[1]!r} under limit {name!r}")
        return sum(self._exchange.clear(window, digest, timeout_s) for window, digest in counters)

    def usage(self, name: str, key: str, *, timeout_s: float | None = None) -> tuple[WindowUsage, ...]:
        """Returns the units that a key has used in each of its current windows, across all processes. `name` and `key`
        are the same as for `clear`. Raises Unavailable."""
        counters, _ = self._find_counters(name, key, timeout_s)
        used: Counter[int] = Counter()
        with self._lock:
            for window, digest in counters:
                used[window >> 32] += self._counts.take(window, digest, constants.LIMIT_MAX, 0)[1]
        return tuple(WindowUsage(*item) for item in sorted(used.items()))

    def _find_counters(self, name: str, key: str, timeout_s: float | None) -> tuple[list[tuple[int, bytes]], bool]:
        """Returns the (time window, key hash) pairs under which a rate limit key is counted, and whether the key was
        rejected recently."""
        rejections = self._exchange.sticks.list(REJECTIONS_TABLE.name, timeout_s=timeout_s)
        rejected_digests = find_rejected_digests(((entry.key, entry.data) for entry in rejections), name, key)
        self.wait(timeout_s=timeout_s)
        return self._counts.find_active_windows(
            rejected_digests | find_digests_for_text(name, key), self.now_ms()
        ), bool(rejected_digests)

    @property
    def problem(self) -> RocinanteError | None:
        """The error that currently prevents exchanging rate limit counts with other processes, or None if there is
        none."""
        return self._exchange.problem

    def close(self) -> None:
        """Publishes the final counts and stops the exchange. Later decisions use the last known counts. Idempotent, and
        called automatically when the client closes."""
        self._exchange.close()

    def finish(self) -> None:
        """Publishes the final counts when the process exits."""
        self.close()

    # --- low-level API for callers with a high decision rate (`rocinante agent ratelimit`)

    @property
    def exchange(self) -> RateLimitCountExchange:
        """The `RateLimitCountExchange` that shares this process's rate limit counts with other processes."""
        return self._exchange

    def now_ms(self) -> int:
        """Returns the time that defines window boundaries, as Unix time in ms."""
        return self._clock.now_ms()

    def decide(
        self, window: int, digest: bytes, limit: int, units: int, already_used: bool = False
    ) -> tuple[bool, int]:
        """Consumes units of a rate limit like `take`, given a precomputed time window and key hash. Returns whether the
        units are within the limit, and the resulting count."""
        exchange = self._exchange
        with self._lock:
            result = self._counts.take(window, digest, limit, units, already_used)
        if self._counts.urgent:
            if exchange.due is not CountPublishUrgency.NOW:
                exchange.schedule_publish()
        elif exchange.due is CountPublishUrgency.NOTHING and (units or not exchange.is_started):
            exchange.schedule_publish(CountPublishUrgency.SOON)
        return result

    def credit(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        """Refunds units of a rate limit like `refund`, given a precomputed time window and key hash. Returns the number
        of units refunded and the resulting count."""
        with self._lock:
            result = self._counts.refund(window, digest, units)
        if self._exchange.due is not CountPublishUrgency.NOW:
            self._exchange.schedule_publish()
        return result

    def refused(self, window: int, digest: bytes, name: str | bytes, key: str | bytes, limit: int, units: int) -> None:
        """Records a rejection for reporting to operators. A rejected request for 0 units is recorded too."""
        if (
            self._rejections.record_rejection(window, digest, name, key, limit, max(1, units))
            and self._exchange.due is CountPublishUrgency.NOTHING
        ):
            self._exchange.schedule_publish(CountPublishUrgency.SOON)
