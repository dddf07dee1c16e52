"""The cluster's time, which decides when flows end. All nodes share it. Only a correction takes it back.

It is the time that the leader last proposed in a CLOCK command (unix ms, part of the state), plus the monotonic clock
since then. So it goes on over a change of leader, and does not jump with a wall clock. The leader's proposals follow
its wall clock:

| the wall clock is                           | the cluster's time                                                   |
| ------------------------------------------- | -------------------------------------------------------------------- |
| off by up to CLOCK_STEP_MS                  | slewed to it, by CLOCK_SLEW_PERCENT of the time that passes          |
| off by up to CLOCK_NEAR_MS                  | at double speed, or at half, until they agree                        |
| further off, since less than CLOCK_HOLD_MS  | goes on as it was: warning, alarm                                    |
| further off, and stays so                   | at double speed, or at half, until they agree                        |
| ahead, after the whole cluster was down     | steps to it: that time has passed for the flows, too                 |
| off by more than CLOCK_PLAUSIBLE_MS         | goes on as it was, even after a downtime: alarm                      |

No host can tell a very long downtime from a wrong clock, and a step would end all flows. So an operator decides, by a
correction (`state/time_correction.py`). The leader decides by itself in two cases: the cluster's time is before
CLOCK_EARLIEST_MS, or the cluster has just been restored from a backup.

So no wall clock makes a flow end before half of its timeout, nor after twice of it. A clock that keeps jumping is never
stable, and is not followed. A suspended host looks like a jump, because its monotonic clock stood still, too.

CLOCK_NEAR_MS is more than a new leader is usually behind: right after it has caught up, it knows only the last CLOCK
that it found in the log.

A node concludes that the whole cluster was down if it has received no CLOCK from a leader that it follows since its own
process started. A CLOCK that it finds in another node's log has an older term: the cluster has elected since.

A CLOCK arrives late, never early. So a node keeps its own time where that is ahead of a CLOCK, less what its monotonic
clock may have gained since the last one (CLOCK_DRIFT_PER_MILLE).

PURE but for a lock: clocks are injected. For any thread.
"""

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
    """See the module. `monotonic_ms` and `wall_ms` are this host's clocks."""

    def __init__(
        self, *, monotonic_ms: Clock, wall_ms: Clock, replicated_ms: int, corrections: int = 0, restored: bool = False
    ) -> None:
        """`replicated_ms` is the time in the state at the start; 0 when it has none yet. `restored`: the state comes
        from a backup, and this is its first start."""
        self.corrections = corrections
        """The number of corrections that `now_ms` includes. Read it before the time."""
        self._restored = restored
        self._peer_base: tuple[int, int] | None = None
        """As `_base`, from a peer's report. It is used until the first CLOCK arrives."""
        self.peer_offsets: Callable[[], Sequence[int]] = tuple
        """Returns `offset_ms` of the peers that report it."""
        self._monotonic_ms, self._wall_ms = monotonic_ms, wall_ms
        self._lock = threading.Lock()
        self._seen_ms = replicated_ms
        """The last CLOCK that this node has seen."""
        self._base = (replicated_ms, monotonic_ms())
        """The cluster's time at a moment of the monotonic clock; (0, …) before the first CLOCK."""
        self._floor_ms = replicated_ms
        self._heard = False
        """Whether a running leader has proposed a time since this process began."""
        self._heard_at_ms = 0
        self._heard_ms = 0
        """The last time that a leader told, …"""
        self._keeps_pace = False
        """… and whether the leader told it just now, as far as the times before tell. If this node catches up, another
        one follows soon, and this host's clock cannot be compared yet."""
        self.began_ms = 0
        """The cluster's time when this process first received or proposed it; 0 before."""
        self._jump_ms = 0
        """How far the wall clock was off when it last jumped; 0 while it is near."""
        self._jumped_at_ms = 0
        self._led_at_ms: int | None = None
        self._corrects = False
        self.jumps = 0
        self.alarm = ""
        """A problem of this host's clock that an operator should know, or ""."""

    def now_ms(self) -> int:
        """Returns the cluster's time in unix ms. Until a leader has sent it to this process, that is the time of a
        peer, or else the time that this node would choose as the leader."""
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
        """Takes the result of a peer's `told_ms`."""
        if cluster_ms and not self.began_ms:
            self._peer_base = (cluster_ms, self._monotonic_ms())

    def _is_downtime(self, now_ms: int, wall_ms: int) -> bool:
        """Checks whether a downtime of the whole cluster explains that the wall clock is ahead."""
        is_plausible = wall_ms - now_ms <= bounds.CLOCK_PLAUSIBLE_MS
        return wall_ms > now_ms and (is_plausible or self._restored or now_ms < bounds.CLOCK_EARLIEST_MS)

    def correction(self) -> TimeCorrection:
        """Returns the correction that sets the cluster's time to this host's clock."""
        return TimeCorrection(self.corrections, self.now_ms(), self._wall_ms())

    def certain_correction(self) -> TimeCorrection | None:
        """Returns the correction that a leader makes without an operator, if one is due."""
        found = self.correction()
        if abs(found.step_ms) <= bounds.CLOCK_NEAR_MS or found.correct_ms < bounds.CLOCK_EARLIEST_MS:
            return None
        return found if self._restored or found.wrong_ms < bounds.CLOCK_EARLIEST_MS else None

    def told_ms(self) -> int:
        """The same; 0 until a leader has told it to this process, or this node leads."""
        return self.now_ms() if self.began_ms else 0

    @property
    def offset_ms(self) -> int:
        """How far this host's wall clock is ahead of the cluster's time."""
        return self._wall_ms() - self.now_ms()

    def _now_ms(self, monotonic_ms: int) -> int:
        base_ms, at_ms = self._base
        if not base_ms:
            return self._wall_ms()
        return max(self._floor_ms, base_ms + monotonic_ms - at_ms)

    def observe(self, replicated_ms: int, *, said: bool, corrections: int = 0) -> None:
        """Takes the time that the state has after an entry or a snapshot. `said`: the leader that this node follows now
        proposed it."""
        if corrections != self.corrections:
            self._correct(replicated_ms, corrections)
        if replicated_ms == self._seen_ms:
            return
        with self._lock:
            at_ms = self._monotonic_ms()
            self._seen_ms = replicated_ms
            now_ms = self._now_ms(at_ms) if self._base[0] else 0
            if said:
                # A node that catches up sees old times in quick succession.
                self._keeps_pace = 4 * (replicated_ms - self._heard_ms) <= 5 * (at_ms - self._heard_at_ms)
                self._heard, self._heard_at_ms, self._heard_ms = True, at_ms, replicated_ms
                self.began_ms = self.began_ms or replicated_ms
                if self._led_at_ms is None:  # a leader uses the time that it proposed: it is ahead of what it applied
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
                    "the cluster's time was set %s by %s", "back" if step_ms < 0 else "forward", _span(step_ms)
                )
            self.corrections = corrections

    def follow(self) -> None:
        """This node does not lead, so it uses the leader's time. Call it regularly, and before `lead`."""
        with self._lock:
            self._led_at_ms = None
            at_ms = self._monotonic_ms()
            wait_ms = bounds.CLOCK_INTERVAL_MS // (2 if self._keeps_pace else 1)
            if self._heard and at_ms - self._heard_at_ms >= wait_ms:
                self._look(self._wall_ms() - self._now_ms(at_ms), at_ms)

    def lead(self) -> int:
        """This node leads. Returns the time to propose, which follows its wall clock. Call it about once a second."""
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
                        "the cluster's time is %s behind the clock of this host: no leader meanwhile, so it steps",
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
        """Logs one line when a correction begins that is no alarm."""
        corrects = bounds.CLOCK_STEP_MS < abs(offset_ms) <= bounds.CLOCK_NEAR_MS
        if corrects and not self._corrects:
            direction, speed = ("behind", "twice") if offset_ms > 0 else ("ahead of", "half")
            logger.info(
                "the cluster's time is %s %s the clock of this host: it runs %s as fast until they agree",
                _span(abs(offset_ms)),
                direction,
                speed,
            )
        self._corrects = corrects

    def _look(self, offset_ms: int, at_ms: int) -> bool:
        """Updates the alarm. Returns whether to follow the wall clock: it is near, or far off and stable."""
        if abs(offset_ms) <= bounds.CLOCK_NEAR_MS:
            if self._jump_ms:
                logger.info(f"{Alarm.CLOCK_OFF} near the cluster's time again")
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
        """Returns the alarm that blames the cluster's time; "" if this host's clock is known to be the wrong one."""
        peers = self.peer_offsets()
        agreeing = sum(abs(each - offset_ms) <= bounds.CLOCK_NEAR_MS for each in peers)
        if self._wall_ms() < bounds.CLOCK_EARLIEST_MS or 2 * (agreeing + 1) <= len(peers) + 1:
            return ""
        prefix = Alarm.TIME_BEHIND if offset_ms > 0 else f"{Alarm.TIME_AHEAD} of"
        whose = f"the clocks of {agreeing + 1} nodes" if agreeing else "the clock of this host"
        effect = "too late" if offset_ms > 0 else "too early"
        return (
            f"{prefix} {whose} by {_span(offset_ms)}, so flows with their writer's deadline "
            f"expire {effect}: check NTP, and if the clock is right, run `rocinante time set`"
        )


def _host_alarm(offset_ms: int, left_ms: int | None) -> str:
    """Returns the alarm that blames this host's clock. A leader follows it after `left_ms`; None: never."""
    if left_ms is None:
        what = "flows end by the cluster's time, which does not follow it"
    elif left_ms > 0:
        what = f"flows end by the cluster's time; a leader's clock that stays so is followed in {_span(left_ms)}"
    else:
        speed = "twice" if offset_ms > 0 else "half"
        what = f"while this node leads, the cluster's time runs {speed} as fast until they agree"
    where = f"{_span(offset_ms)} {'ahead of' if offset_ms > 0 else 'behind'}"
    return f"{Alarm.CLOCK_OFF} {where} the cluster's time: {what}; check its NTP"


def _correction(offset_ms: int, passed_ms: int, *, held: bool) -> int:
    """How much the cluster's time moves towards the wall clock after so much time has passed."""
    if not held:
        return 0
    if abs(offset_ms) <= bounds.CLOCK_STEP_MS:
        most_ms = passed_ms * bounds.CLOCK_SLEW_PERCENT // 100
        return max(-most_ms, min(most_ms, offset_ms))
    return min(offset_ms, passed_ms) if offset_ms > 0 else max(offset_ms, -(passed_ms // 2))


def _span(milliseconds: int) -> str:
    """A duration for people: 12 s, 5 min, 3.5 h, 2 days, 57 years."""
    seconds = abs(milliseconds) / _SECOND_MS
    for unit_s, name, most_s in ((1, "s", 120), (60, "min", 7200), (3600, "h", 172_800)):
        if seconds < most_s:
            return f"{seconds / unit_s:.3g} {name}"
    days = seconds / 86_400
    return f"{days:.3g} days" if days < 730 else f"{days / 365.25:.3g} years"
