"""The cluster time, which all nodes share and which determines when flows expire. Only a correction moves it backward.

It is the time that the leader last proposed in a CLOCK command (Unix milliseconds, part of the replicated state) plus
the monotonic time elapsed since. It therefore continues across leader changes and does not jump with a wall clock. The
leader's proposals track its wall clock as follows:

| wall clock offset                        | cluster time                                           |
| ---------------------------------------- | ------------------------------------------------------ |
| up to CLOCK_SLEW_OFFSET_MAX_MS           | slews by CLOCK_SLEW_PERCENT of the elapsed time        |
| up to CLOCK_JUMP_THRESHOLD_MS            | runs at double or half speed until the clocks agree    |
| larger, for less than CLOCK_HOLD_MS      | ignores the wall clock; warning and alarm              |
| larger and stable                        | runs at double or half speed until the clocks agree    |
| ahead, after a full cluster outage       | steps forward, because the flows have aged as well     |
| more than CLOCK_PLAUSIBLE_OFFSET_MS      | ignores the wall clock, even after an outage; alarm    |

A host cannot distinguish a very long outage from a wrong clock, and a step would expire all flows. An operator must
therefore decide by issuing a correction (`state/time_correction.py`). The leader corrects the time automatically in two
cases: the cluster time is before `CLOCK_EARLIEST_MS`, or the cluster has just been restored from a backup.

As a result, no wall clock error can make a flow expire before half of its timeout or after twice its timeout. A clock
that keeps jumping never becomes stable and is never followed. A host suspend looks like a jump, because the monotonic
clock stops during it.

`CLOCK_JUMP_THRESHOLD_MS` exceeds the usual lag of a new leader, which right after catching up knows only the last CLOCK
command in the log.

A node assumes a full cluster outage if, since its process started, it has received no CLOCK command from a leader that
it follows. A CLOCK command found in another node's log has an older term, because the cluster has held an election
since.

A CLOCK command can arrive late but never early. A node that is ahead of one therefore keeps its own time, minus the
amount that its monotonic clock may have drifted since the previous command (`CLOCK_DRIFT_PER_MILLE`).

Performs no I/O; the clocks are injected. Thread-safe."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from typing import Final

from rocinante.error_fragments import Alarm
from rocinante.formats.duration import format_duration
from rocinante.server.node import constants
from rocinante.state.time_correction import TimeCorrection

logger = logging.getLogger(__name__)

Clock = Callable[[], int]
_DAY_MS: Final = 86_400_000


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
        self.peer_offsets: Callable[[], Sequence[int]] = tuple
        """Returns the `offset_ms` values reported by peers."""
        self._monotonic_ms, self._wall_ms = monotonic_ms, wall_ms
        self._lock = threading.Lock()
        self._last_applied_ms = replicated_ms
        """Time in the last CLOCK command that this node has applied."""
        self._base = (replicated_ms, monotonic_ms())
        """A pair of cluster time and the monotonic time at which it was valid. The cluster time is 0 before the first
        CLOCK command."""
        self._floor_ms = replicated_ms
        self._has_leader_time = False
        """Whether a running leader has proposed a time since this process started."""
        self._leader_time_received_at_ms = 0
        self._leader_time_ms = 0
        """The last time received from a leader."""
        self._is_leader_time_current = False
        """Whether the last time from the leader appears current, judging by the previous ones. While this node is
        catching up, another one follows soon, and this host's clock cannot be compared yet."""
        self.first_sync_ms = 0
        """The cluster time when this process first received or proposed it, or 0 until then."""
        self._jump_ms = 0
        """Offset of the wall clock after its last jump, or 0 while the offset is below the jump threshold."""
        self._jumped_at_ms = 0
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
            wall_ms = self._wall_ms()
            return wall_ms if self._is_offset_from_outage(now_ms, wall_ms) else now_ms

    def observe_peer(self, cluster_ms: int) -> None:
        """Records the cluster time that a peer reported (its `synchronized_time_ms`)."""
        if cluster_ms and not self.first_sync_ms:
            self._peer_base = (cluster_ms, self._monotonic_ms())

    def _is_offset_from_outage(self, now_ms: int, wall_ms: int) -> bool:
        """Returns whether a full cluster outage can explain why the wall clock is ahead of the cluster time."""
        is_plausible = wall_ms - now_ms <= constants.CLOCK_PLAUSIBLE_OFFSET_MS
        return wall_ms > now_ms and (is_plausible or self._restored or now_ms < constants.CLOCK_EARLIEST_MS)

    def wall_clock_correction(self) -> TimeCorrection:
        """Returns the correction that sets the cluster time to this host's wall clock."""
        return TimeCorrection(self.corrections, self.now_ms(), self._wall_ms())

    def automatic_correction(self) -> TimeCorrection | None:
        """Returns the adjustment of the cluster time that a leader applies without operator action, or None if none is
        due."""
        correction = self.wall_clock_correction()
        if (
            abs(correction.offset_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS
            or correction.correct_ms < constants.CLOCK_EARLIEST_MS
        ):
            return None
        return correction if self._restored or correction.wrong_ms < constants.CLOCK_EARLIEST_MS else None

    def synchronized_time_ms(self) -> int:
        """Returns the cluster time, or 0 until this process has received it from a leader or has become the leader."""
        return self.now_ms() if self.first_sync_ms else 0

    @property
    def offset_ms(self) -> int:
        """How far this host's wall clock is ahead of the cluster time."""
        return self._wall_ms() - self.now_ms()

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
                self._has_leader_time = True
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
            self._jump_ms = 0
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
            if self._has_leader_time and now_monotonic_ms - self._leader_time_received_at_ms >= wait_ms:
                self._check_wall_clock_offset(
                    self._wall_ms() - self._cluster_time_at(now_monotonic_ms), now_monotonic_ms
                )

    def advance_as_leader(self) -> int:
        """Adjusts the cluster time toward this host's wall clock and returns the time to propose. The leader calls it
        about once per second."""
        with self._lock:
            now_monotonic_ms, wall_ms = self._monotonic_ms(), self._wall_ms()
            now_ms = self._cluster_time_at(now_monotonic_ms)
            elapsed_ms = 0 if self._last_leader_update_ms is None else now_monotonic_ms - self._last_leader_update_ms
            is_first_update, self._last_leader_update_ms = self._last_leader_update_ms is None, now_monotonic_ms
            offset_ms = wall_ms - now_ms
            if is_first_update and not self._has_leader_time and self._is_offset_from_outage(now_ms, wall_ms):
                if self._base[0] and offset_ms > constants.CLOCK_JUMP_THRESHOLD_MS:
                    logger.log(
                        logging.WARNING if offset_ms > _DAY_MS else logging.INFO,
                        "cluster time is %s behind this host's clock after a period without a leader; "
                        "stepping it forward",
                        _format_offset(offset_ms),
                    )
                now_ms, offset_ms = wall_ms, 0
            self._has_leader_time = True
            self._restored = self._restored and offset_ms < -constants.CLOCK_JUMP_THRESHOLD_MS
            self.first_sync_ms = self.first_sync_ms or now_ms
            follow_wall_clock = self._check_wall_clock_offset(offset_ms, now_monotonic_ms)
            self._log_correction(offset_ms)
            now_ms += _compute_adjustment_ms(offset_ms, elapsed_ms, follow_wall_clock=follow_wall_clock)
            self._base, self._floor_ms = (now_ms, now_monotonic_ms), max(self._floor_ms, now_ms)
            return self._floor_ms

    def _log_correction(self, offset_ms: int) -> None:
        """Logs a message when the clock starts correcting an offset that is too small for an alarm."""
        is_correcting = constants.CLOCK_SLEW_OFFSET_MAX_MS < abs(offset_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS
        if is_correcting and not self._is_correcting:
            direction, speed = ("behind", "twice") if offset_ms > 0 else ("ahead of", "half")
            logger.info(
                "cluster time is %s %s this host's clock; it will run %s as fast until they agree",
                _format_offset(offset_ms),
                direction,
                speed,
            )
        self._is_correcting = is_correcting

    def _check_wall_clock_offset(self, offset_ms: int, now_monotonic_ms: int) -> bool:
        """Updates the clock alarm and returns whether to follow the wall clock, which is the case if its offset is
        small, or large but stable."""
        if abs(offset_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS:
            if self._jump_ms:
                logger.info(f"{Alarm.CLOCK_OFF} close to the cluster time again")
            self._jump_ms, self.alarm = 0, ""
            return True
        directed_offset_ms = offset_ms if self._jump_ms >= 0 else -offset_ms
        is_new_jump = (
            not self._jump_ms
            or directed_offset_ms < 0
            or directed_offset_ms > abs(self._jump_ms) + constants.CLOCK_SLEW_OFFSET_MAX_MS
        )
        if is_new_jump:
            self.jumps += 1
            self._jumped_at_ms = now_monotonic_ms
        self._jump_ms = offset_ms
        remaining_ms = self._jumped_at_ms + constants.CLOCK_HOLD_MS - now_monotonic_ms
        is_plausible = abs(offset_ms) <= constants.CLOCK_PLAUSIBLE_OFFSET_MS
        alarm = self._format_cluster_alarm(offset_ms) or _format_host_alarm(
            offset_ms, remaining_ms if is_plausible else None
        )
        if is_new_jump or Alarm.from_message(alarm) is not Alarm.from_message(self.alarm):
            logger.warning("ALARM: %s", alarm)
        self.alarm = alarm
        return is_plausible and remaining_ms <= 0

    def _format_cluster_alarm(self, offset_ms: int) -> str:
        """Returns the alarm for an incorrect cluster time, or "" if this host's clock is known to be the incorrect
        one."""
        peers = self.peer_offsets()
        agreeing = sum(abs(peer_offset_ms - offset_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS for peer_offset_ms in peers)
        if self._wall_ms() < constants.CLOCK_EARLIEST_MS or 2 * (agreeing + 1) <= len(peers) + 1:
            return ""
        prefix = Alarm.TIME_BEHIND if offset_ms > 0 else f"{Alarm.TIME_AHEAD} of"
        reference_clocks = f"the clocks of {agreeing + 1} nodes" if agreeing else "the clock of this host"
        effect = "too late" if offset_ms > 0 else "too early"
        return (
            f"{prefix} {reference_clocks} by {_format_offset(offset_ms)}, so flows with a client-supplied deadline "
            f"expire {effect}: check NTP, and if the clock is correct, run `rocinante time set`"
        )


def _format_host_alarm(offset_ms: int, remaining_ms: int | None) -> str:
    """Returns the alarm for an incorrect clock on this host. A leader follows the clock after `remaining_ms`, or never
    if that is None."""
    if remaining_ms is None:
        effect = "flows expire by the cluster time, which will not follow this clock"
    elif remaining_ms > 0:
        effect = (
            "flows expire by the cluster time, which will follow the leader's clock in "
            f"{_format_offset(remaining_ms)} if the offset stays stable"
        )
    else:
        speed = "twice" if offset_ms > 0 else "half"
        effect = f"while this node is the leader, the cluster time runs {speed} as fast until they agree"
    offset_text = f"{_format_offset(offset_ms)} {'ahead of' if offset_ms > 0 else 'behind'}"
    return f"{Alarm.CLOCK_OFF} {offset_text} the cluster time: {effect}; check NTP on this host"


def _compute_adjustment_ms(offset_ms: int, elapsed_ms: int, *, follow_wall_clock: bool) -> int:
    """Returns how far to move the cluster time toward the wall clock after `elapsed_ms`, in milliseconds."""
    if not follow_wall_clock:
        return 0
    if abs(offset_ms) <= constants.CLOCK_SLEW_OFFSET_MAX_MS:
        max_step_ms = elapsed_ms * constants.CLOCK_SLEW_PERCENT // 100
        return max(-max_step_ms, min(max_step_ms, offset_ms))
    return min(offset_ms, elapsed_ms) if offset_ms > 0 else max(offset_ms, -(elapsed_ms // 2))


def _format_offset(offset_ms: int) -> str:
    return format_duration(abs(offset_ms), precise=True)
