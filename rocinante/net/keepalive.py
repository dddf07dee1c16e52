"""Checks whether the other end of a connection lives, and whether it sends too many frames that bring nothing.

All times are seconds of one clock that never goes back.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from math import floor

from rocinante.net import bounds


def next_look(now_s: float, every_s: float) -> float:
    """The next moment to look after a connection. All connections of a process share these moments, so that an idle
    process wakes up once for all of them."""
    return every_s * (floor(now_s / every_s) + 1)


@dataclass(frozen=True, slots=True)
class Keepalive:
    """When a silent connection is asked for a sign of life, and how often the other end may ask."""

    after_s: float = bounds.KEEPALIVE_AFTER_S
    """A ping is sent when one of the ends has sent nothing for this time, …"""
    timeout_s: float = bounds.KEEPALIVE_TIMEOUT_S
    """… and the connection ends if nothing comes for this time after the ping."""
    asked_every_s_min: float = bounds.PINGED_EVERY_S_MIN


class Sign(Enum):
    FINE = "fine"
    ASK = "ask"
    DEAD = "dead"


class Bucket:
    """A rate limit with a burst. `take` returns whether one more is allowed."""

    __slots__ = ("_burst", "_filled_at_s", "_level", "_per_s")

    def __init__(self, burst: float, per_s: float, now_s: float) -> None:
        self._burst = self._level = burst
        self._per_s = per_s
        self._filled_at_s = now_s

    def take(self, now_s: float) -> bool:
        self._level = min(self._burst, self._level + (now_s - self._filled_at_s) * self._per_s)
        self._filled_at_s = now_s
        if self._level < 1:
            return False
        self._level -= 1
        return True


class Pulse:
    """The keepalive of one connection, and its protection from floods."""

    __slots__ = (
        "_asked_at_s",
        "_heard_at_s",
        "_idle",
        "_is_late",
        "_keepalive",
        "_pinged_at_s",
        "_said_at_s",
        "_strikes",
    )

    def __init__(self, keepalive: Keepalive, now_s: float) -> None:
        self._keepalive = keepalive
        self._heard_at_s = self._said_at_s = now_s
        self._asked_at_s: float | None = None
        self._is_late = False
        self._pinged_at_s = float("-inf")
        self._strikes = 0
        self._idle = Bucket(bounds.IDLE_FRAMES_BURST, bounds.IDLE_FRAMES_PER_S, now_s)

    def heard(self, now_s: float) -> None:
        """Note that something came from the other end."""
        self._heard_at_s = now_s
        self._asked_at_s = None
        self._is_late = False

    def look(self, now_s: float, *, has_said: bool) -> Sign:
        """The next step of the keepalive. ASK comes once for each silence. `has_said`: this end has sent something
        since the last look.

        An end that only receives pings, too. Over a slow line the other end's own ping waits behind megabytes of data,
        so it would take this end for dead."""
        if has_said:
            self._said_at_s = now_s
        if self._asked_at_s is not None:
            if now_s - self._asked_at_s < self._keepalive.timeout_s:
                return Sign.FINE
            # This end may have been asleep itself: what came meanwhile is read before the next look.
            was_late, self._is_late = self._is_late, True
            return Sign.DEAD if was_late else Sign.FINE
        if now_s - min(self._heard_at_s, self._said_at_s) < self._keepalive.after_s:
            return Sign.FINE
        self._asked_at_s = self._said_at_s = now_s
        return Sign.ASK

    def sent(self) -> None:
        """Note that this end has sent data. gRPC's clients measure the line with a ping when they get data, so these
        pings do not count."""
        self._strikes = 0
        self._pinged_at_s = float("-inf")

    def is_pinged_too_often(self, now_s: float) -> bool:
        """Note a ping from the other end. Returns whether it pings too often."""
        if now_s - self._pinged_at_s < self._keepalive.asked_every_s_min:
            self._strikes += 1
        self._pinged_at_s = now_s
        return self._strikes > bounds.PING_STRIKES_MAX

    def is_pinged_again(self, now_s: float) -> bool:
        """Note a ping from the other end. Returns whether it had pinged already since this end last sent something."""
        before_s, self._pinged_at_s = self._pinged_at_s, now_s
        return before_s != float("-inf")

    def is_flooded(self, now_s: float) -> bool:
        """Note a frame that brought nothing. Returns whether there are too many of them."""
        return not self._idle.take(now_s)
