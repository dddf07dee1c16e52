"""Leader rotation: makes the leader give up leadership at random intervals. It is an extension to Raft, and is disabled
by default.

A `LeaderRotation` lasts for one leadership and receives every tick. The interval is chosen from [rotation_min_ticks,
rotation_max_ticks] with the injected random generator. There are two modes:

- `delay_heartbeats`: the leader first drains. It rejects new proposals and reads, and waits up to one election timeout
  for its entries to commit. It then holds: it sends nothing for longer than the maximum election timeout, so that a
  follower times out and is elected (paper, section 9.3). While holding, it claims no lease against votes or pre-votes,
  so that a two-node cluster can rotate too. If no other node takes over, it resumes with a new interval.
- `transfer`: the leader transfers leadership to a random up-to-date voter, with no gap in service (dissertation,
  section 3.10).

Rotation does not affect safety, because a holding leader is equivalent to a slow one."""

from __future__ import annotations

from enum import Enum, auto
from random import Random

from .options import RaftOptions, RotationMode


class Act(Enum):
    """The rotation step that the leader must take after a tick."""

    NOTHING = auto()
    DRAIN = auto()
    HOLD = auto()
    RESUME = auto()
    TRANSFER = auto()


class Rotation:
    """The timer and state machine that decide when a leader rotates leadership."""

    __slots__ = ("_drain_left", "_options", "_random", "draining", "hold_left", "holding", "turn_left")

    def __init__(self, options: RaftOptions, random: Random) -> None:
        self._options = options
        self._random = random
        self.draining = False
        self.holding = False
        self._drain_left = 0
        self.hold_left = 0
        """Ticks until a holding leader resumes sending."""
        self.turn_left = 0
        """Ticks until the next rotation, or 0 if rotation is disabled."""
        self._draw()

    def _draw(self) -> None:
        if self._options.rotation is not RotationMode.OFF:
            self.turn_left = self._random.randint(self._options.rotation_min_ticks, self._options.rotation_max_ticks)

    def adopt(self, options: RaftOptions) -> None:
        """Replaces the options, and reschedules the next rotation if its settings changed and no rotation is in
        progress."""
        before, self._options = self._options, options
        turn = (options.rotation, options.rotation_min_ticks, options.rotation_max_ticks)
        if turn != (before.rotation, before.rotation_min_ticks, before.rotation_max_ticks) and not self.closed:
            self.turn_left = 0
            self._draw()

    @property
    def closed(self) -> bool:
        """Whether the leader is draining or holding, and therefore rejects requests."""
        return self.draining or self.holding

    def tick(self, *, settled: bool) -> Act:
        """Advances the rotation by one tick and returns the action to take. `all_committed` is true if the leader's
        entire log is committed."""
        if self.holding:
            self.hold_left -= 1
            if self.hold_left > 0:
                return Act.NOTHING
            self.holding = False
            self._draw()
            return Act.RESUME
        if self.draining:
            self._drain_left -= 1
            if not settled and self._drain_left > 0:
                return Act.NOTHING
            self.draining = False
            self.holding = True
            self.hold_left = 2 * self._options.election_ticks + self._options.rotation_margin_ticks
            return Act.HOLD
        if self.turn_left == 0:
            return Act.NOTHING
        self.turn_left -= 1
        if self.turn_left > 0:
            return Act.NOTHING
        self._draw()  # takes effect if the leader cannot rotate now
        return Act.DRAIN if self._options.rotation is RotationMode.DELAY_HEARTBEATS else Act.TRANSFER

    def drain(self) -> None:
        """Starts the drain phase, in which requests are rejected. The hold phase follows."""
        self.draining = True
        self._drain_left = self._options.election_ticks
