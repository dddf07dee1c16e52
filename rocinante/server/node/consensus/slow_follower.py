"""Detects when the followers that receive new entries first are slow to acknowledge them.

A leader sends small entries to only as many peers as a quorum needs (`RaftOptions.max_late_bytes`). One of these
preferred peers may have a slow disk, be short of CPU, or have stopped. The driver therefore waits a small multiple of
the average commit latency, and then sends the entries to all peers.

If this happens often, all peers receive every new entry immediately for one second. A few slow responses do not trigger
this, because other load on the host can cause them briefly. The followers would then write at the same time as the
leader, which would slow down all of them.

Commits that completed only after the fallback are excluded from the average. Otherwise a follower with a slow disk and
waiting clients would gradually make all writes as slow as its disk."""

from collections.abc import Callable
from typing import Final

from rocinante.raft.core import Raft
from rocinante.raft.types import RaftRole
from rocinante.server.node import constants

_TIMEOUT_S_MIN: Final = 0.002
_TIMEOUT_FACTOR: Final = 3
"""The timeout for the preferred peers, as a multiple of the average commit latency. It is capped at one tick."""
_LATE_PENALTY: Final = 16
"""The number of timely responses that cancel out one late response."""
_LATE_RESPONSES_MAX: Final = 5
"""The number of late responses, not canceled out by timely ones, at which the preferred peers are considered slow."""
_SMOOTHING_DIVISOR: Final = 8
"""The divisor for the moving average of the commit latency. Each new sample has a weight of one over this value."""


class SlowFollowerDetector:
    """Detects that the followers that receive new entries first are slow to acknowledge them, and then sends the
    entries to all peers. Used only on the driver's thread."""

    def __init__(
        self,
        core: Raft,
        tick_s: float,
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], None],
        run_iteration: Callable[[], None],
    ) -> None:
        """Stores the callbacks. `call_later` schedules a function after a delay in seconds, and `run_iteration` runs
        one iteration of the driver."""
        self._core = core
        self._tick_s = tick_s
        self._clock = clock
        self._call_later, self._run_iteration = call_later, run_iteration
        self._awaited_index = 0
        """The index of the entry whose commit is being timed, or 0."""
        self._wait_start_s = 0.0
        self._term = 0
        """The term in which the measurement started."""
        self._has_deferred_peers = False
        """Whether the awaited entry was deferred for some peers, and may have to be sent to them before the next
        tick."""
        self._sent_to_all = False
        self._late_score = 0
        """A score that rises by `_LATE_PENALTY` for each late response from the preferred peers, and falls by one for
        each timely response."""
        self._average_latency_s = 0.0
        self._has_timer = False

    def track_commit_latency(self, now: float) -> None:
        """Updates the average commit latency and starts timing the next uncommitted entry. Runs at the end of each
        driver iteration on the leader."""
        core, log = self._core, self._core.log
        if self._awaited_index and (log.commit >= self._awaited_index or core.term != self._term):
            if core.term == self._term and not self._sent_to_all:
                self._average_latency_s += (now - self._wait_start_s - self._average_latency_s) / _SMOOTHING_DIVISOR
                if self._late_score and self._has_deferred_peers:
                    self._late_score -= 1
            self._awaited_index = 0
        if self._awaited_index or log.commit >= log.last_index:
            return
        self._has_deferred_peers = core.role_state.has_deferred_peers
        # Larger entries would skew the average.
        if self._has_deferred_peers or log.uncommitted_bytes <= constants.DEFERRED_APPEND_BYTES_MAX:
            self._awaited_index = log.last_index
            self._term = core.term
            self._wait_start_s = now
            self._sent_to_all = False
            if self._has_deferred_peers and not self._has_timer:
                self._set_timer(self._timeout_s)

    @property
    def _timeout_s(self) -> float:
        return min(max(_TIMEOUT_S_MIN, _TIMEOUT_FACTOR * self._average_latency_s), self._tick_s)

    def _set_timer(self, delay_s: float) -> None:
        self._has_timer = True
        self._call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        """Sends the pending entries to all peers if the entry being timed has not committed in time, and otherwise
        restarts the timer as needed.

        The timer is not canceled on commit, because the next entry usually follows soon."""
        self._has_timer = False
        if self._core.role is not RaftRole.LEADER:
            self._awaited_index = 0
        if not self._awaited_index or not self._has_deferred_peers:
            return
        remaining_s = self._wait_start_s + self._timeout_s - self._clock()
        if remaining_s > 0:
            self._set_timer(remaining_s)
        else:
            self._has_deferred_peers, self._sent_to_all = False, True
            self._late_score += _LATE_PENALTY
            is_persistently_slow = self._late_score > (_LATE_RESPONSES_MAX - 1) * _LATE_PENALTY
            if is_persistently_slow:
                self._late_score = 0
            self._core.replicate_to_all(suspend_deferral=is_persistently_slow)
            self._run_iteration()
