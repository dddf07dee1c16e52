"""Notices that the peers that got new entries first are slow.

A leader sends small entries to as many peers as a quorum needs (`RaftOptions.max_late_bytes`). One of these may have a
slow disk at that moment, share its processor, or have stopped. So the driver waits for a few times as long as such
entries usually take. Then everybody gets them. If that happens often, everybody also gets each new one at once, for a
second. A few slow answers are no reason for that, because other work on the host may cause them for a moment. The
followers would write at the same time as the leader, and all of them would take longer.

Waits that ended only because everybody got the entry do not count as usual. Otherwise a follower with a slow disk, at
which clients wait, would little by little make all writes as slow as its disk.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from rocinante.raft.core import Raft
from rocinante.raft.types import Role
from rocinante.server.node import bounds

_LEAST_S: Final = 0.002
_TIMES: Final = 3
"""How many times as long as usual the driver waits, but never longer than a tick."""
_SELDOM: Final = 16
"""So many answers in time make up for a late one."""
_LATE_MAX: Final = 5
"""The first peers are slow if so many answers were late, and nothing has made up for them."""
_SHARE: Final = 8
"""Each time counts for one part in this many of the usual time."""


class Patience:
    """Only the driver uses it, on its thread."""

    def __init__(
        self,
        core: Raft,
        tick_s: float,
        clock: Callable[[], float],
        later: Callable[[float, Callable[[], None]], None],
        turn: Callable[[], None],
    ) -> None:
        """`later` calls a function after some seconds, and `turn` takes a turn of the driver."""
        self._core, self._tick_s, self._clock = core, tick_s, clock
        self._later, self._turn = later, turn
        self._index = 0
        """The entry that is waited for; 0: none."""
        self._began_s = 0.0
        self._term = 0
        """The term in which the wait began."""
        self._is_sparing = False
        """Whether peers were not sent the entry, and may be sent it earlier than at the next tick."""
        self._was_hastened = False
        self._late = 0
        """The late answers of the first peers, each as _SELDOM, less the answers that came in time since."""
        self._usual_s = 0.0
        self._has_timer = False

    def look(self, now: float) -> None:
        """Called at the end of each turn of a leader."""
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
        if self._is_sparing or log.uncommitted_bytes <= bounds.LATE_BYTES_MAX:  # larger ones take longer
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
        """The timer is not cancelled when an entry is committed, because the next entry mostly follows soon."""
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
