"""Detects when the followers that receive new entries first are slow to acknowledge them.

A leader sends small entries to only as many peers as a quorum needs (`RaftOptions.max_late_bytes`). One of these
preferred peers may have a slow disk, be short of CPU, or have stopped. The driver therefore waits a small multiple of
the average commit latency, and then sends the entries to all peers.

If this happens often, all peers receive every new entry immediately for one second. A few slow responses do not trigger
this, because other load on the host can cause them briefly. The followers would then write at the same time as the
leader, which would slow down all of them.

Commits that completed only after the fallback are excluded from the average. Otherwise a follower with a slow disk and
waiting clients would gradually make all writes as slow as its disk."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from rocinante.raft.core import Raft
from rocinante.raft.types import Role
from rocinante.server.node import bounds

_LEAST_S: Final = 0.002
_TIMES: Final = 3
"""The timeout for the preferred peers, as a multiple of the average commit latency. It is capped at one tick."""
_SELDOM: Final = 16
"""The number of timely responses that cancel out one late response."""
_LATE_MAX: Final = 5
"""The number of late responses, not canceled out by timely ones, at which the preferred peers are considered slow."""
_SHARE: Final = 8
"""The divisor for the moving average of the commit latency. Each new sample has a weight of one over this value."""


class Patience:
    """Sends deferred entries to all peers when the preferred followers are slow to acknowledge them. Used only on the
    driver's thread."""

    def __init__(
        self,
        core: Raft,
        tick_s: float,
        clock: Callable[[], float],
        later: Callable[[float, Callable[[], None]], None],
        turn: Callable[[], None],
    ) -> None:
        """Stores the callbacks. `call_later` schedules a function after a delay in seconds, and `run_iteration` runs
        one iteration of the driver."""
        self._core, self._tick_s, self._clock = core, tick_s, clock
        self._later, self._turn = later, turn
        self._index = 0
        """The index of the entry whose commit is being timed, or 0."""
        self._began_s = 0.0
        self._term = 0
        """The term in which the measurement started."""
        self._is_sparing = False
        """Whether the awaited entry was deferred for some peers, and may have to be sent to them before the next
        tick."""
        self._was_hastened = False
        self._late = 0
        """A score that rises by `_LATE_PENALTY` for each late response from the preferred peers, and falls by one for
        each timely response."""
        self._usual_s = 0.0
        self._has_timer = False

    def look(self, now: float) -> None:
        """Updates the average commit latency and starts timing the next uncommitted entry. Runs at the end of each
        driver iteration on the leader."""
        core, log = self._core, self._core.log
        if self._index and (log.commit >= self._index or core.term != self._term):
            if core.term == self._term and not self._was_hastened:
                self._usual_s += (now - self._began_s - self._usual_s) / _SHARE
                if self._late and self._is_sparing:
                    self._late -= 1
            self._index = 0
        if self._index or log.commit >= log.last_index:
            return
        self._is_sparing = core.behaviour.spares_peers
        if self._is_sparing or log.uncommitted_bytes <= bounds.LATE_BYTES_MAX:  # larger entries would skew the average
            self._index, self._term, self._began_s, self._was_hastened = log.last_index, core.term, now, False
            if self._is_sparing and not self._has_timer:
                self._set_timer(self._limit_s)

    @property
    def _limit_s(self) -> float:
        return min(max(_LEAST_S, _TIMES * self._usual_s), self._tick_s)

    def _set_timer(self, delay_s: float) -> None:
        self._has_timer = True
        self._later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        """Sends the deferred entries to all peers if the awaited entry is overdue, and otherwise restarts the timer as
        needed.

        The timer is not canceled on commit, because the next entry usually follows soon."""
        self._has_timer = False
        if self._core.role is not Role.LEADER:
            self._index = 0
        if not self._index or not self._is_sparing:
            return
        left_s = self._began_s + self._limit_s - self._clock()
        if left_s > 0:
            self._set_timer(left_s)
        else:
            self._is_sparing, self._was_hastened = False, True
            self._late += _SELDOM
            is_often = self._late > (_LATE_MAX - 1) * _SELDOM
            if is_often:
                self._late = 0
            self._core.hasten(for_a_while=is_often)
            self._turn()
