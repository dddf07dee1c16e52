"""Keepalive pings and flood detection for an HTTP/2 connection.

All times are in seconds of a monotonic clock."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from math import floor

from rocinante.net import bounds


def next_look(now_s: float, every_s: float) -> float:
    """Returns the time of the next periodic connection check.

    Checks are aligned to multiples of `interval_s`, so that an idle process wakes up only once for all its
    connections."""
    return every_s * (floor(now_s / every_s) + 1)


@dataclass(frozen=True, slots=True)
class Keepalive:
    """Keepalive settings: when to ping an idle connection, and how often the peer may ping."""

    after_s: float = bounds.KEEPALIVE_AFTER_S
    """A ping is sent when either side has sent nothing for this time."""
    timeout_s: float = bounds.KEEPALIVE_TIMEOUT_S
    """The connection is closed if nothing arrives within this time after a ping."""
    asked_every_s_min: float = bounds.PINGED_EVERY_S_MIN


class Sign(Enum):
    """The result of a keepalive check."""
    FINE = "none"
    ASK = "send_ping"
    DEAD = "close"


class Bucket:
    """A token bucket that limits the rate of incoming frames. `try_acquire` returns whether another one is allowed."""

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
    """Tracks keepalive state and detects ping and frame floods for one connection."""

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
        """Records activity from the peer."""
        self._heard_at_s = now_s
        self._asked_at_s = None
        self._is_late = False

    def look(self, now_s: float, *, has_said: bool) -> Sign:
        """Returns the keepalive action that is due. `SEND_PING` is returned once per idle period.

        `has_sent` means that data was sent since the last check. A side that only receives also pings. On a slow link,
        the sender's own ping is queued behind megabytes of data, so it would otherwise consider the receiver dead."""
        if has_said:
            self._said_at_s = now_s
        if self._asked_at_s is not None:
            if now_s - self._asked_at_s < self._keepalive.timeout_s:
                return Sign.FINE
            # This process may have been paused. Wait for one more check, so that data that has already arrived is read.
            was_late, self._is_late = self._is_late, True
            return Sign.DEAD if was_late else Sign.FINE
        if now_s - min(self._heard_at_s, self._said_at_s) < self._keepalive.after_s:
            return Sign.FINE
        self._asked_at_s = self._said_at_s = now_s
        return Sign.ASK

    def sent(self) -> None:
        """Resets the ping strikes after data was sent.

        gRPC clients ping when they receive data in order to estimate bandwidth, so those pings must not count."""
        self._strikes = 0
        self._pinged_at_s = float("-inf")

    def is_pinged_too_often(self, now_s: float) -> bool:
        """Records a ping from the peer, and returns whether the peer has exceeded the ping rate limit."""
        if now_s - self._pinged_at_s < self._keepalive.asked_every_s_min:
            self._strikes += 1
        self._pinged_at_s = now_s
        return self._strikes > bounds.PING_STRIKES_MAX

    def is_pinged_again(self, now_s: float) -> bool:
        """Records a ping from the peer, and returns whether it had already pinged since data was last sent to it."""
        before_s, self._pinged_at_s = self._pinged_at_s, now_s
        return before_s != float("-inf")

    def is_flooded(self, now_s: float) -> bool:
        """Records a frame without payload, and returns whether such frames have exceeded their rate limit."""
        return not self._idle.take(now_s)
