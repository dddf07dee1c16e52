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

from enum import Enum, auto
from random import Random

from .options import LeaderRotationPolicy, RaftOptions


class RotationAction(Enum):
    """What the leader must do after a tick to carry out a periodic leadership rotation."""

    NOTHING = auto()
    DRAIN = auto()
    HOLD = auto()
    RESUME = auto()
    TRANSFER = auto()


class LeaderRotation:
    """The timer and state machine that decide when a leader rotates leadership."""

    __slots__ = (
        "_drain_ticks_remaining",
        "_options",
        "_random",
        "draining",
        "hold_ticks_remaining",
        "holding",
        "ticks_until_rotation",
    )

    def __init__(self, options: RaftOptions, random: Random) -> None:
        self._options = options
        self._random = random
        self.draining = False
        self.holding = False
        self._drain_ticks_remaining = 0
        self.hold_ticks_remaining = 0
        """Ticks until a holding leader resumes sending."""
        self.ticks_until_rotation = 0
        """Ticks until the next rotation, or 0 if rotation is disabled."""
        self._schedule_rotation()

    def _schedule_rotation(self) -> None:
        if self._options.rotation is not LeaderRotationPolicy.OFF:
            self.ticks_until_rotation = self._random.randint(
                self._options.rotation_min_ticks, self._options.rotation_max_ticks
            )

    def update_options(self, options: RaftOptions) -> None:
        """Replaces the options, and reschedules the next rotation if its settings changed and no rotation is in
        progress."""
        old_options, self._options = self._options, options
        settings = (options.rotation, options.rotation_min_ticks, options.rotation_max_ticks)
        if (
            settings != (old_options.rotation, old_options.rotation_min_ticks, old_options.rotation_max_ticks)
            and not self.in_progress
        ):
            self.ticks_until_rotation = 0
            self._schedule_rotation()

    @property
    def in_progress(self) -> bool:
        """Whether a rotation is in progress, in which case the leader rejects requests."""
        return self.draining or self.holding

    def tick(self, *, all_committed: bool) -> RotationAction:
        """Advances the rotation by one tick and returns the action to take. `all_committed` is true if the leader's
        entire log is committed."""
        if self.holding:
            self.hold_ticks_remaining -= 1
            if self.hold_ticks_remaining > 0:
                return RotationAction.NOTHING
            self.holding = False
            self._schedule_rotation()
            return RotationAction.RESUME
        if self.draining:
            self._drain_ticks_remaining -= 1
            if not all_committed and self._drain_ticks_remaining > 0:
                return RotationAction.NOTHING
            self.draining = False
            self.holding = True
            self.hold_ticks_remaining = 2 * self._options.election_ticks + self._options.rotation_margin_ticks
            return RotationAction.HOLD
        if self.ticks_until_rotation == 0:
            return RotationAction.NOTHING
        self.ticks_until_rotation -= 1
        if self.ticks_until_rotation > 0:
            return RotationAction.NOTHING
        self._schedule_rotation()  # takes effect if the leader cannot rotate now
        return (
            RotationAction.DRAIN
            if self._options.rotation is LeaderRotationPolicy.DELAY_HEARTBEATS
            else RotationAction.TRANSFER
        )

    def start_drain(self) -> None:
        """Starts the first phase of a leader rotation, in which the leader rejects new requests. In the next phase, it
        withholds heartbeats."""
        self.draining = True
        self._drain_ticks_remaining = self._options.election_ticks
