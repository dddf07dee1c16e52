"""The cluster time, which all nodes share and which determines when flows expire. Only a correction moves it backward.

It is the time that the leader last proposed in a CLOCK command (Unix milliseconds, part of the replicated state) plus
the monotonic time elapsed since. It therefore continues across leader changes and does not jump with a wall clock. The
leader's proposals track the time of a majority of the voters (`voter_clocks.py`), in which its own clock is one vote:

| offset of the majority's time            | cluster time                                           |
| ---------------------------------------- | ------------------------------------------------------ |
| up to CLOCK_SLEW_OFFSET_MAX_MS           | slews by CLOCK_SLEW_PERCENT of the elapsed time        |
| up to CLOCK_JUMP_THRESHOLD_MS            | slews forward, or runs at half speed, until they agree |
| larger, for less than CLOCK_HOLD_MS      | ignores the wall clocks; warning and alarm             |
| larger and stable                        | slews forward, or runs at half speed, until they agree |
| ahead, after a full cluster outage       | steps forward, because the flows have aged as well     |
| more than CLOCK_PLAUSIBLE_OFFSET_MS      | ignores the wall clocks, even after an outage; alarm   |

A very long outage cannot be distinguished from wrong clocks, and a step would expire all flows. An operator must
therefore decide by issuing a correction (`state/time_correction.py`). The leader corrects the time automatically in two
cases: the cluster time is before `CLOCK_EARLIEST_MS`, or the cluster has just been restored from a backup.

As a result, a minority of wrong clocks moves the cluster time only toward the correct time. If it is needed for a
majority after an outage, it can shorten the step, so that flows expire late. While the cluster runs, not even a
majority can shorten a lifetime by more than the slew, or extend it beyond its double. Clocks that keep jumping never
become stable and are never followed. A host suspend looks like a jump, because the monotonic clock stops during it.

`CLOCK_JUMP_THRESHOLD_MS` exceeds the usual lag of a new leader, which right after catching up knows only the last CLOCK
command in the log.

A node assumes a full cluster outage if, since its process started, it has received no CLOCK command from a leader that
it follows, and no peer has reported the time. A CLOCK command found in another node's log has an older term, because
the cluster has held an election since. Until a majority of the clocks agrees or a leader has chosen the time, the node
does not know it (`is_known`). It then continues from its stored time, so that it hides no live flow, and neither stamps
writes nor serves links.

A CLOCK command can arrive late but never early. A node that is ahead of one therefore keeps its own time, minus the
amount that its monotonic clock may have drifted since the previous command (`CLOCK_DRIFT_PER_MILLE`).

Performs no I/O; the clocks are injected. Thread-safe."""

import logging
import threading
from typing import Final

from rocinante.error_fragments import Alarm
from rocinante.errors import FailedPrecondition
from rocinante.formats.duration import format_duration
from rocinante.server.node import constants
from rocinante.server.node.maintenance.voter_clocks import Clock, ClockReadings, VoterClocks
from rocinante.state.time_correction import TimeCorrection

logger = logging.getLogger(__name__)

_DAY_MS: Final = 86_400_000


class _JumpDetector:
    """Detects when an offset from the cluster time jumps. An offset that shrinks is still the same jump."""

    def __init__(self) -> None:
        self.jump_ms = 0
        """The last offset, or 0 if it was below the jump threshold."""
        self.jumped_at_ms = 0

    def update(self, offset_ms: int, monotonic_ms: int) -> bool:
        """Records the current offset, and returns whether it is a new jump."""
        previous_ms = self.jump_ms
        self.jump_ms = offset_ms if abs(offset_ms) > constants.CLOCK_JUMP_THRESHOLD_MS else 0
        is_same_jump = (
            previous_ms * offset_ms > 0 and abs(offset_ms) <= abs(previous_ms) + constants.CLOCK_SLEW_OFFSET_MAX_MS
        )
        if not self.jump_ms or is_same_jump:
            return False
        self.jumped_at_ms = monotonic_ms
        return True


class ClusterClock:
    """A node's view of the cluster time, synchronized with the leader's CLOCK commands. `monotonic_ms` and `wall_ms`
    are this host's clocks."""

    def __init__(
        self, *, monotonic_ms: Clock, wall_ms: Clock, replicated_ms: int, corrections: int = 0, restored: bool = False
    ) -> None:
        """Initializes the clock from `replicated_ms`, the time in the state at startup (0 if there is none yet).
        `restored` indicates the first start after a restore from a backup."""
        self.corrections = corrections
        """Number of time corrections that `now_ms` reflects. Read it before reading the time."""
        self._restored = restored
        self._peer_base: tuple[int, int] | None = None
        """Like `_base`, but taken from a peer's report. Used until the first CLOCK command arrives."""
        self.voter_clocks = VoterClocks(monotonic_ms, wall_ms)
        self._monotonic_ms, self._wall_ms = monotonic_ms, wall_ms
        self._lock = threading.Lock()
        self._last_applied_ms = replicated_ms
        """Time in the last CLOCK command that this node has applied."""
        self._base = (replicated_ms, monotonic_ms())
        """A pair of cluster time and the monotonic time at which it was valid. The cluster time is 0 before the first
        CLOCK command."""
        self._floor_ms = replicated_ms
        self._leader_time_received_at_ms = 0
        self._leader_time_ms = 0
        """The last time received from a leader."""
        self._is_leader_time_current = False
        """Whether the last time from the leader appears current, judging by the previous ones. While this node is
        catching up, another one follows soon, and this host's clock cannot be compared yet."""
        self.first_sync_ms = 0
        """The cluster time when this process first received or proposed it, or 0 until then."""
        self._host_jump = _JumpDetector()
        self._majority_jump = _JumpDetector()
        self._last_leader_update_ms: int | None = None
        self._is_correcting = False
        self.jumps = 0
        self.alarm = ""
        """Alarm text for a problem with this host's clock, or "" if there is none."""

    def now_ms(self) -> int:
        """Returns the cluster time in Unix milliseconds. Until this process has received it from a leader, falls back
        to a peer's time, or else to the time that this node would choose as the leader."""
        with self._lock:
            now_monotonic_ms = self._monotonic_ms()
            now_ms = self._cluster_time_at(now_monotonic_ms)
            if self.first_sync_ms:
                return now_ms
            if self._peer_base is not None:
                return self._peer_base[0] + now_monotonic_ms - self._peer_base[1]
            return self._choose_start_ms(self.voter_clocks.read(), now_monotonic_ms)

    @property
    def is_known(self) -> bool:
        """Whether `now_ms` is current, and not merely the time at which this node stopped."""
        if self.first_sync_ms or self._peer_base is not None:
            return True
        readings = self.voter_clocks.read()
        return (majority := readings.majority) is not None and readings.confirms(majority.earliest_ms)

    def build_report(self) -> tuple[int, int]:
        """Returns this node's `synchronized_time_ms`, and how far its wall clock is ahead of that."""
        cluster_ms = self.synchronized_time_ms()
        return cluster_ms, self._wall_ms() - cluster_ms

    def observe_peer(self, peer: int, cluster_ms: int, offset_ms: int) -> None:
        """Records the values of a peer's `build_report`."""
        self.voter_clocks.record(peer, cluster_ms + offset_ms)
        if cluster_ms and not self.first_sync_ms:
            self._peer_base = (cluster_ms, self._monotonic_ms())

    def _choose_start_ms(self, readings: ClockReadings, monotonic_ms: int) -> int:
        """Returns the time at which this node would start as a leader that has received none."""
        stored_ms = self._cluster_time_at(monotonic_ms) if self._base[0] else 0
        majority = readings.majority
        if self._peer_base is not None:
            peer_ms = self._peer_base[0] + monotonic_ms - self._peer_base[1]
            # The peer may have missed a correction.
            return max(stored_ms, min(peer_ms, majority.latest_ms) if majority else peer_ms)
        if majority is None:
            return stored_ms or min(readings.times_ms, default=self._wall_ms())
        is_plausible = majority.earliest_ms - stored_ms <= constants.CLOCK_PLAUSIBLE_OFFSET_MS
        if is_plausible or self._restored or stored_ms < constants.CLOCK_EARLIEST_MS:
            return max(stored_ms, majority.earliest_ms)
        return stored_ms

    def wall_clock_correction(self) -> TimeCorrection:
        """Returns the correction that sets the cluster time to this host's wall clock. Raises FailedPrecondition unless
        a majority of the voters agrees with that clock."""
        readings = self.voter_clocks.read()
        wall_ms = self._wall_ms()
        if not readings.confirms(wall_ms):
            raise FailedPrecondition(
                "cannot set the cluster time: no majority of the voters confirms this node's clock; check NTP on all "
                "nodes, then retry"
            )
        return TimeCorrection(self.corrections, self.now_ms(), wall_ms)

    def automatic_correction(self) -> TimeCorrection | None:
        """Returns the adjustment of the cluster time that a leader applies without operator action, or None if none is
        due."""
        corrections = self.corrections
        now_ms = self.now_ms()
        if not (self._restored or now_ms < constants.CLOCK_EARLIEST_MS):
            return None
        offset_ms = _compute_majority_offset_ms(self.voter_clocks.read(), now_ms)
        if abs(offset_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS:
            return None
        return TimeCorrection(corrections, now_ms, now_ms + offset_ms)

    def synchronized_time_ms(self) -> int:
        """Returns the cluster time, or 0 until this process has received it from a leader or has become the leader."""
        return self.now_ms() if self.first_sync_ms else 0

    @property
    def offset_ms(self) -> int:
        """How far this host's wall clock is ahead of the cluster time, or 0 while that is unknown."""
        return self._wall_ms() - self.now_ms() if self.is_known else 0

    def _cluster_time_at(self, monotonic_ms: int) -> int:
        base_ms, now_monotonic_ms = self._base
        if not base_ms:
            return self._wall_ms()
        return max(self._floor_ms, base_ms + monotonic_ms - now_monotonic_ms)

    def observe_replicated_time(self, replicated_ms: int, *, from_leader: bool, corrections: int = 0) -> None:
        """Updates the clock from the replicated time after an entry or snapshot was applied. `from_leader` indicates
        that the current leader proposed this time."""
        if corrections != self.corrections:
            self._apply_correction(replicated_ms, corrections)
        if replicated_ms == self._last_applied_ms:
            return
        with self._lock:
            now_monotonic_ms = self._monotonic_ms()
            self._last_applied_ms = replicated_ms
            now_ms = self._cluster_time_at(now_monotonic_ms) if self._base[0] else 0
            if from_leader:
                # A node that is catching up sees old times in quick succession.
                self._is_leader_time_current = 4 * (replicated_ms - self._leader_time_ms) <= 5 * (
                    now_monotonic_ms - self._leader_time_received_at_ms
                )
                self._leader_time_received_at_ms = now_monotonic_ms
                self._leader_time_ms = replicated_ms
                self.first_sync_ms = self.first_sync_ms or replicated_ms
                # A leader keeps the time that it proposed, which is ahead of the applied one.
                if self._last_leader_update_ms is None:
                    self._restored = False
                    drift_ms = (now_monotonic_ms - self._base[1]) * constants.CLOCK_DRIFT_PER_MILLE // 1000
                    is_slightly_ahead = 0 < now_ms - replicated_ms <= constants.CLOCK_JUMP_THRESHOLD_MS
                    base_ms = max(replicated_ms, now_ms - drift_ms) if is_slightly_ahead else replicated_ms
                    self._base, self._floor_ms = (base_ms, now_monotonic_ms), max(now_ms, base_ms)
                    return
            if replicated_ms > now_ms:
                self._base, self._floor_ms = (replicated_ms, now_monotonic_ms), replicated_ms

    def _apply_correction(self, replicated_ms: int, corrections: int) -> None:
        with self._lock:
            now_monotonic_ms = self._monotonic_ms()
            step_ms = replicated_ms - self._cluster_time_at(now_monotonic_ms)
            self._base = (replicated_ms, now_monotonic_ms)
            self._floor_ms = replicated_ms
            self._last_applied_ms = 0
            self._leader_time_ms, self._leader_time_received_at_ms = replicated_ms, now_monotonic_ms
            self._host_jump.jump_ms = self._majority_jump.jump_ms = 0
            self.alarm = ""
            self._restored = False
            if self.first_sync_ms:
                self.first_sync_ms = replicated_ms
                logger.warning(
                    "cluster time was set %s by %s", "back" if step_ms < 0 else "forward", _format_offset(step_ms)
                )
            self.corrections = corrections

    def update_as_follower(self) -> None:
        """Switches the clock to follower mode and compares the wall clock with the leader's time. Call it regularly
        while this node is not the leader, and before `advance_as_leader`."""
        with self._lock:
            self._last_leader_update_ms = None
            now_monotonic_ms = self._monotonic_ms()
            wait_ms = constants.CLOCK_INTERVAL_MS // (2 if self._is_leader_time_current else 1)
            if self.first_sync_ms and now_monotonic_ms - self._leader_time_received_at_ms >= wait_ms:
                self._compare_wall_clocks(self._cluster_time_at(now_monotonic_ms), now_monotonic_ms)

    def start_as_leader(self) -> bool:
        """Chooses the cluster time on a leader that has received none. Returns False, and does nothing, until a
        majority of the voters has reported its clocks."""
        readings = self.voter_clocks.read()
        if readings.reporting < readings.quorum:
            return False
        with self._lock:
            now_monotonic_ms = self._monotonic_ms()
            now_ms = self._choose_start_ms(readings, now_monotonic_ms)
            step_ms = now_ms - self._cluster_time_at(now_monotonic_ms)
            if self._base[0] and self._peer_base is None and step_ms > constants.CLOCK_JUMP_THRESHOLD_MS:
                logger.log(
                    logging.WARNING if step_ms > _DAY_MS else logging.INFO,
                    "cluster time is %s behind a majority of the clocks after a period without a leader; "
                    "stepping it forward",
                    _format_offset(step_ms),
                )
            self._base = (now_ms, now_monotonic_ms)
            self._floor_ms = self.first_sync_ms = now_ms
            self._last_leader_update_ms = now_monotonic_ms
        return True

    def advance_as_leader(self) -> int:
        """Adjusts the cluster time toward the majority's time and returns the time to propose. The leader calls it
        about once per second, once `first_sync_ms` is set."""
        with self._lock:
            now_monotonic_ms = self._monotonic_ms()
            now_ms = self._cluster_time_at(now_monotonic_ms)
            elapsed_ms = 0 if self._last_leader_update_ms is None else now_monotonic_ms - self._last_leader_update_ms
            self._last_leader_update_ms = now_monotonic_ms
            offset_ms = self._compare_wall_clocks(now_ms, now_monotonic_ms)
            self._restored = self._restored and offset_ms < -constants.CLOCK_JUMP_THRESHOLD_MS
            self._log_correction(offset_ms)
            is_stable = now_monotonic_ms - self._majority_jump.jumped_at_ms >= constants.CLOCK_HOLD_MS
            if not self._majority_jump.jump_ms or (is_stable and abs(offset_ms) <= constants.CLOCK_PLAUSIBLE_OFFSET_MS):
                now_ms += _compute_adjustment_ms(offset_ms, elapsed_ms)
            self._base, self._floor_ms = (now_ms, now_monotonic_ms), max(self._floor_ms, now_ms)
            return self._floor_ms

    def _log_correction(self, offset_ms: int) -> None:
        """Logs a message when the clock starts correcting an offset that is too small for an alarm."""
        is_correcting = constants.CLOCK_SLEW_OFFSET_MAX_MS < abs(offset_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS
        if is_correcting and not self._is_correcting:
            direction, speed = ("behind", "slightly faster") if offset_ms > 0 else ("ahead of", "half as fast")
            logger.info(
                "cluster time is %s %s a majority of the clocks; it will run %s until they agree",
                _format_offset(offset_ms),
                direction,
                speed,
            )
        self._is_correcting = is_correcting

    def _compare_wall_clocks(self, now_ms: int, now_monotonic_ms: int) -> int:
        """Updates the clock alarm, and returns how far the majority's time is ahead of the cluster time `now_ms`."""
        readings = self.voter_clocks.read()
        wall_ms = self._wall_ms()
        is_new_jump = self._host_jump.update(wall_ms - now_ms, now_monotonic_ms)
        self.jumps += is_new_jump
        alarm = _format_alarm(readings, wall_ms, now_ms) if self._host_jump.jump_ms else ""
        if self.alarm and not alarm:
            logger.info(f"{Alarm.CLOCK_OFF} close to the cluster time again")
        elif alarm and (is_new_jump or Alarm.of(alarm) is not Alarm.of(self.alarm)):
            logger.warning("ALARM: %s", alarm)
        self.alarm = alarm
        offset_ms = _compute_majority_offset_ms(readings, now_ms)
        self._majority_jump.update(offset_ms, now_monotonic_ms)
        return offset_ms


def _compute_majority_offset_ms(readings: ClockReadings, now_ms: int) -> int:
    """Returns how far the majority's time is ahead of `now_ms`, or 0 if no majority contradicts `now_ms`."""
    majority = readings.majority
    return majority.clamp(now_ms) - now_ms if majority else 0


def _format_alarm(readings: ClockReadings, wall_ms: int, now_ms: int) -> str:
    """Returns the alarm for a wall clock that differs from the cluster time. It blames the cluster time if a majority
    of the voters agrees with that clock."""
    offset_text = _format_offset(wall_ms - now_ms)
    is_ahead = wall_ms > now_ms
    if not readings.confirms(wall_ms):
        return Alarm.CLOCK_OFF.describe(
            f" {offset_text} {'ahead of' if is_ahead else 'behind'} the cluster time: flows expire by "
            "the cluster time, which follows only a majority of the clocks; check NTP on all nodes"
        )
    alarm, preposition = (Alarm.TIME_BEHIND, "") if is_ahead else (Alarm.TIME_AHEAD, " of")
    agreeing = readings.count_near(wall_ms)
    reference_clocks = f"the clocks of {agreeing} nodes" if agreeing > 1 else "the clock of this host"
    return alarm.describe(
        f"{preposition} {reference_clocks} by {offset_text}, so flows with a client-supplied deadline expire "
        f"{'too late' if is_ahead else 'too early'}: check NTP, and if the clock is correct, run `rocinante time set`"
    )


def _compute_adjustment_ms(offset_ms: int, elapsed_ms: int) -> int:
    """Returns how far to move the cluster time toward the majority's time after `elapsed_ms`, in milliseconds."""
    if offset_ms >= -constants.CLOCK_SLEW_OFFSET_MAX_MS:  # a faster advance would end sessions early
        max_step_ms = elapsed_ms * constants.CLOCK_SLEW_PERCENT // 100
        return max(-max_step_ms, min(max_step_ms, offset_ms))
    return max(offset_ms, -(elapsed_ms // 2))


def _format_offset(offset_ms: int) -> str:
    return format_duration(abs(offset_ms), precise=True)
