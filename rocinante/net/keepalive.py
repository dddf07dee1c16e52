"""Keepalive pings and flood detection for an HTTP/2 connection.

All times are in seconds of a monotonic clock."""

from enum import Enum
from math import floor
from typing import NamedTuple

from rocinante.net import constants


def next_check_time(now_s: float, interval_s: float) -> float:
    """Returns the time of the next periodic connection check.

    Checks are aligned to multiples of `interval_s`, so that an idle process wakes up only once for all its
    connections."""
    return interval_s * (floor(now_s / interval_s) + 1)


class KeepaliveOptions(NamedTuple):
    """Keepalive settings: when to ping an idle connection, and how often the peer may ping."""

    idle_s: float = constants.KEEPALIVE_IDLE_S
    """A ping is sent when either side has sent nothing for this time."""
    timeout_s: float = constants.KEEPALIVE_TIMEOUT_S
    """The connection is closed if nothing arrives within this time after a ping."""
    peer_ping_interval_s_min: float = constants.PING_INTERVAL_S_MIN


class KeepaliveAction(Enum):
    """The result of a keepalive check."""

    NONE = "none"
    SEND_PING = "send_ping"
    CLOSE = "close"


class FrameRateLimiter:
    """A token bucket that limits the rate of incoming frames. `try_acquire` returns whether another one is allowed."""

    __slots__ = ("_burst", "_per_s", "_refilled_at_s", "_tokens")

    def __init__(self, burst: float, per_s: float, now_s: float) -> None:
        self._burst = self._tokens = burst
        self._per_s = per_s
        self._refilled_at_s = now_s

    def try_acquire(self, now_s: float) -> bool:
        self._tokens = min(self._burst, self._tokens + (now_s - self._refilled_at_s) * self._per_s)
        self._refilled_at_s = now_s
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


class KeepaliveMonitor:
    """Tracks keepalive state and detects ping and frame floods for one connection."""

    __slots__ = (
        "_is_overdue",
        "_options",
        "_overhead_limiter",
        "_peer_ping_at_s",
        "_ping_sent_at_s",
        "_received_at_s",
        "_sent_at_s",
        "_strikes",
    )

    def __init__(self, keepalive: KeepaliveOptions, now_s: float) -> None:
        self._options = keepalive
        self._received_at_s = self._sent_at_s = now_s
        self._ping_sent_at_s: float | None = None
        self._is_overdue = False
        self._peer_ping_at_s = float("-inf")
        self._strikes = 0
        self._overhead_limiter = FrameRateLimiter(
            constants.OVERHEAD_FRAMES_BURST, constants.OVERHEAD_FRAMES_PER_S, now_s
        )

    def record_activity(self, now_s: float) -> None:
        """Records activity from the peer."""
        self._received_at_s = now_s
        self._ping_sent_at_s = None
        self._is_overdue = False

    def next_action(self, now_s: float, *, has_sent: bool) -> KeepaliveAction:
        """Returns the keepalive action that is due. `SEND_PING` is returned once per idle period.

        `has_sent` means that data was sent since the last check. A side that only receives also pings. On a slow link,
        the sender's own ping is queued behind megabytes of data, so it would otherwise consider the receiver dead."""
        if has_sent:
            self._sent_at_s = now_s
        if self._ping_sent_at_s is not None:
            if now_s - self._ping_sent_at_s < self._options.timeout_s:
                return KeepaliveAction.NONE
            # This process may have been paused. Wait for one more check, so that data that has already arrived is read.
            was_overdue, self._is_overdue = self._is_overdue, True
            return KeepaliveAction.CLOSE if was_overdue else KeepaliveAction.NONE
        if now_s - min(self._received_at_s, self._sent_at_s) < self._options.idle_s:
            return KeepaliveAction.NONE
        self._ping_sent_at_s = self._sent_at_s = now_s
        return KeepaliveAction.SEND_PING

    def record_data_sent(self) -> None:
        """Resets the count of the peer's too-frequent pings after data was sent to it.

        gRPC clients ping when they receive data in order to estimate bandwidth, so those pings must not count."""
        self._strikes = 0
        self._peer_ping_at_s = float("-inf")

    def is_ping_flood(self, now_s: float) -> bool:
        """Records a ping from the peer, and returns whether the peer has exceeded the ping rate limit."""
        if now_s - self._peer_ping_at_s < self._options.peer_ping_interval_s_min:
            self._strikes += 1
        self._peer_ping_at_s = now_s
        return self._strikes > constants.PING_STRIKES_MAX

    def is_repeated_ping(self, now_s: float) -> bool:
        """Records a ping from the peer, and returns whether it had already pinged since data was last sent to it."""
        previous_s, self._peer_ping_at_s = self._peer_ping_at_s, now_s
        return previous_s != float("-inf")

    def is_frame_flood(self, now_s: float) -> bool:
        """Records a frame without payload, and returns whether such frames have exceeded their rate limit."""
        return not self._overhead_limiter.try_acquire(now_s)
