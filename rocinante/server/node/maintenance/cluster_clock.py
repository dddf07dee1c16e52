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

from rocinante.protocol_texts import Alarm
from rocinante.server.node import bounds
from rocinante.state.time_correction import TimeCorrection

logger = logging.getLogger(__name__)

Clock = Callable[[], int]
_SECOND_MS: Final = 1000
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
        self._seen_ms = replicated_ms
        """Time in the last CLOCK command that this node has applied."""
        self._base = (replicated_ms, monotonic_ms())
        """A pair of cluster time and the monotonic time at which it was valid. The cluster time is 0 before the first
        CLOCK command."""
        self._floor_ms = replicated_ms
        self._heard = False
        """Whether a running leader has proposed a time since this process started."""
        self._heard_at_ms = 0
        self._heard_ms = 0
        """The last time received from a leader."""
        self._keeps_pace = False
        """Whether the last time from the leader appears current, judging by the previous ones. While this node is
        catching up, another one follows soon, and this host's clock cannot be compared yet."""
        self.began_ms = 0
        """The cluster time when this process first received or proposed it, or 0 until then."""
        self._jump_ms = 0
        """Offset of the wall clock after its last jump, or 0 while the offset is below the jump threshold."""
        self._jumped_at_ms = 0
        self._led_at_ms: int | None = None
        self._corrects = False
        self.jumps = 0
        self.alarm = ""
        """Alarm text for a problem with this host's clock, or "" if there is none."""

    def now_ms(self) -> int:
        """Returns the cluster time in Unix milliseconds. Until this process has received it from a leader, falls back
        to a peer's time, or else to the time that this node would choose as the leader."""
        with self._lock:
            at_ms = self._monotonic_ms()
            now_ms = self._now_ms(at_ms)
            if self.began_ms:
                return now_ms
            if self._peer_base is not None:
                return self._peer_base[0] + at_ms - self._peer_base[1]
            wall_ms = self._wall_ms()
            return wall_ms if self._is_downtime(now_ms, wall_ms) else now_ms

    def observe_peer(self, cluster_ms: int) -> None:
        """Records the cluster time that a peer reported (its `synchronized_time_ms`)."""
        if cluster_ms and not self.began_ms:
            self._peer_base = (cluster_ms, self._monotonic_ms())

    def _is_downtime(self, now_ms: int, wall_ms: int) -> bool:
        """Returns whether a full cluster outage can explain why the wall clock is ahead of the cluster time."""
        is_plausible = wall_ms - now_ms <= bounds.CLOCK_PLAUSIBLE_MS
        return wall_ms > now_ms and (is_plausible or self._restored or now_ms < bounds.CLOCK_EARLIEST_MS)

    def correction(self) -> TimeCorrection:
        """Returns the correction that sets the cluster time to this host's wall clock."""
        return TimeCorrection(self.corrections, self.now_ms(), self._wall_ms())

    def certain_correction(self) -> TimeCorrection | None:
        """Returns the correction that a leader applies without operator action, or None if none is due."""
        found = self.correction()
        if abs(found.step_ms) <= bounds.CLOCK_NEAR_MS or found.correct_ms < bounds.CLOCK_EARLIEST_MS:
            return None
        return found if self._restored or found.wrong_ms < bounds.CLOCK_EARLIEST_MS else None

    def told_ms(self) -> int:
        """Returns the cluster time, or 0 until this process has received it from a leader or has become the leader."""
        return self.now_ms() if self.began_ms else 0

    @property
    def offset_ms(self) -> int:
        """How far this host's wall clock is ahead of the cluster time."""
        return self._wall_ms() - self.now_ms()

    def _now_ms(self, monotonic_ms: int) -> int:
        base_ms, at_ms = self._base
        if not base_ms:
            return self._wall_ms()
        return max(self._floor_ms, base_ms + monotonic_ms - at_ms)

    def observe(self, replicated_ms: int, *, said: bool, corrections: int = 0) -> None:
        """Updates the clock from the replicated time after an entry or snapshot was applied. `from_leader` indicates
        that the current leader proposed this time."""
        if corrections != self.corrections:
            self._correct(replicated_ms, corrections)
        if replicated_ms == self._seen_ms:
            return
        with self._lock:
            at_ms = self._monotonic_ms()
            self._seen_ms = replicated_ms
            now_ms = self._now_ms(at_ms) if self._base[0] else 0
            if said:
                # A node that is catching up sees old times in quick succession.
                self._keeps_pace = 4 * (replicated_ms - self._heard_ms) <= 5 * (at_ms - self._heard_at_ms)
                self._heard, self._heard_at_ms, self._heard_ms = True, at_ms, replicated_ms
                self.began_ms = self.began_ms or replicated_ms
                if self._led_at_ms is None:  # a leader keeps the time that it proposed, which is ahead of the applied one
                    self._restored = False
                    gained_ms = (at_ms - self._base[1]) * bounds.CLOCK_DRIFT_PER_MILLE // 1000
                    near = 0 < now_ms - replicated_ms <= bounds.CLOCK_NEAR_MS
                    base_ms = max(replicated_ms, now_ms - gained_ms) if near else replicated_ms
                    self._base, self._floor_ms = (base_ms, at_ms), max(now_ms, base_ms)
                    return
            if replicated_ms > now_ms:
                self._base, self._floor_ms = (replicated_ms, at_ms), replicated_ms

    def _correct(self, replicated_ms: int, corrections: int) -> None:
        with self._lock:
            at_ms = self._monotonic_ms()
            step_ms = replicated_ms - self._now_ms(at_ms)
            self._base, self._floor_ms, self._seen_ms = (replicated_ms, at_ms), replicated_ms, 0
            self._heard_ms, self._heard_at_ms = replicated_ms, at_ms
            self._jump_ms, self.alarm, self._restored = 0, "", False
            if self.began_ms:
                self.began_ms = replicated_ms
                logger.warning(
                    "cluster time was set %s by %s", "back" if step_ms < 0 else "forward", _span(step_ms)
                )
            self.corrections = corrections

    def follow(self) -> None:
        """Switches the clock to follower mode and compares the wall clock with the leader's time. Call it regularly
        while this node is not the leader, and before `advance_as_leader`."""
        with self._lock:
            self._led_at_ms = None
            at_ms = self._monotonic_ms()
            wait_ms = bounds.CLOCK_INTERVAL_MS // (2 if self._keeps_pace else 1)
            if self._heard and at_ms - self._heard_at_ms >= wait_ms:
                self._look(self._wall_ms() - self._now_ms(at_ms), at_ms)

    def lead(self) -> int:
        """Adjusts the cluster time toward this host's wall clock and returns the time to propose. The leader calls it
        about once per second."""
        with self._lock:
            at_ms, wall_ms = self._monotonic_ms(), self._wall_ms()
            now_ms = self._now_ms(at_ms)
            passed_ms = 0 if self._led_at_ms is None else at_ms - self._led_at_ms
            first, self._led_at_ms = self._led_at_ms is None, at_ms
            offset_ms = wall_ms - now_ms
            if first and not self._heard and self._is_downtime(now_ms, wall_ms):
                if self._base[0] and offset_ms > bounds.CLOCK_NEAR_MS:
                    logger.log(
                        logging.WARNING if offset_ms > _DAY_MS else logging.INFO,
                        "cluster time is %s behind this host's clock after a period without a leader; stepping it forward",
                        _span(offset_ms),
                    )
                now_ms, offset_ms = wall_ms, 0
            self._heard = True
            self._restored = self._restored and offset_ms < -bounds.CLOCK_NEAR_MS
            self.began_ms = self.began_ms or now_ms
            held = self._look(offset_ms, at_ms)
            self._tell_correction(offset_ms)
            now_ms += _correction(offset_ms, passed_ms, held=held)
            self._base, self._floor_ms = (now_ms, at_ms), max(self._floor_ms, now_ms)
            return self._floor_ms

    def _tell_correction(self, offset_ms: int) -> None:
        """Logs a message when the clock starts correcting an offset that is too small for an alarm."""
        corrects = bounds.CLOCK_STEP_MS < abs(offset_ms) <= bounds.CLOCK_NEAR_MS
        if corrects and not self._corrects:
            direction, speed = ("behind", "twice") if offset_ms > 0 else ("ahead of", "half")
            logger.info(
                "cluster time is %s %s this host's clock; it will run %s as fast until they agree",
                _span(abs(offset_ms)),
                direction,
                speed,
            )
        self._corrects = corrects

    def _look(self, offset_ms: int, at_ms: int) -> bool:
        """Updates the clock alarm and returns whether to follow the wall clock, which is the case if its offset is
        small, or large but stable."""
        if abs(offset_ms) <= bounds.CLOCK_NEAR_MS:
            if self._jump_ms:
                logger.info(f"{Alarm.CLOCK_OFF} close to the cluster time again")
            self._jump_ms, self.alarm = 0, ""
            return True
        away_ms = offset_ms if self._jump_ms >= 0 else -offset_ms
        further = not self._jump_ms or away_ms < 0 or away_ms > abs(self._jump_ms) + bounds.CLOCK_STEP_MS
        if further:
            self.jumps += 1
            self._jumped_at_ms = at_ms
        self._jump_ms = offset_ms
        left_ms = self._jumped_at_ms + bounds.CLOCK_HOLD_MS - at_ms
        is_plausible = abs(offset_ms) <= bounds.CLOCK_PLAUSIBLE_MS
        alarm = self._cluster_alarm(offset_ms) or _host_alarm(offset_ms, left_ms if is_plausible else None)
        if further or Alarm.of(alarm) is not Alarm.of(self.alarm):
            logger.warning("ALARM: %s", alarm)
        self.alarm = alarm
        return is_plausible and left_ms <= 0

    def _cluster_alarm(self, offset_ms: int) -> str:
        """Returns the alarm for an incorrect cluster time, or "" if this host's clock is known to be the incorrect
        one."""
        peers = self.peer_offsets()
        agreeing = sum(abs(each - offset_ms) <= bounds.CLOCK_NEAR_MS for each in peers)
        if self._wall_ms() < bounds.CLOCK_EARLIEST_MS or 2 * (agreeing + 1) <= len(peers) + 1:
            return ""
        prefix = Alarm.TIME_BEHIND if offset_ms > 0 else f"{Alarm.TIME_AHEAD} of"
        whose = f"the clocks of {agreeing + 1} nodes" if agreeing else "the clock of this host"
        effect = "too late" if offset_ms > 0 else "too early"
        return (
            f"{prefix} {whose} by {_span(offset_ms)}, so flows with a client-supplied deadline expire {effect}: check NTP, and if the clock is correct, run `rocinante time set`"
        )


def _host_alarm(offset_ms: int, left_ms: int | None) -> str:
    """Returns the alarm for an incorrect clock on this host. A leader follows the clock after `remaining_ms`, or never
    if that is None."""
    if left_ms is None:
        what = "flows expire by the cluster time, which will not follow this clock"
    elif left_ms > 0:
        what = f"flows expire by the cluster time, which will follow the leader's clock in {_span(left_ms)} if the offset stays stable"
    else:
        speed = "twice" if offset_ms > 0 else "half"
        what = f"while this node is the leader, the cluster time runs {speed} as fast until they agree"
    where = f"{_span(offset_ms)} {'ahead of' if offset_ms > 0 else 'behind'}"
    return f"{Alarm.CLOCK_OFF} {where} the cluster time: {what}; check NTP on this host"


def _correction(offset_ms: int, passed_ms: int, *, held: bool) -> int:
    """Returns how far to move the cluster time toward the wall clock after `elapsed_ms`, in milliseconds."""
    if not held:
        return 0
    if abs(offset_ms) <= bounds.CLOCK_STEP_MS:
        most_ms = passed_ms * bounds.CLOCK_SLEW_PERCENT // 100
        return max(-most_ms, min(most_ms, offset_ms))
    return min(offset_ms, passed_ms) if offset_ms > 0 else max(offset_ms, -(passed_ms // 2))


def _span(milliseconds: int) -> str:
    """Formats a duration for display, for example "12 s", "5 min", "3.5 h", "2 days" or "57 years"."""
    seconds = abs(milliseconds) / _SECOND_MS
    for unit_s, name, most_s in ((1, "s", 120), (60, "min", 7200), (3600, "h", 172_800)):
        if seconds < most_s:
            return f"{seconds / unit_s:.3g} {name}"
    days = seconds / 86_400
    return f"{days:.3g} days" if days < 730 else f"{days / 365.25:.3g} years"
