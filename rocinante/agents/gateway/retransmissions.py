"""Counts the connections that retransmit without progress during a move. Performs no I/O.

TCP doubles its pause after each retransmission, so most windows have none from a stalled connection. It therefore
counts until it makes progress, or until its next retransmission is overdue."""

from collections.abc import Set
from typing import Final

_PAUSE_WINDOWS: Final = 3
"""The longest pause after the first retransmissions that are noticed."""


class RetransmissionCounter:
    """Follows one direction of one service."""

    def __init__(self) -> None:
        self._window = 0
        self._stalled: dict[bytes, tuple[int, int]] = {}
        """The first and the last window in which each connection has repeated a segment."""

    def update(self, repeating: Set[bytes], acknowledged: Set[bytes], sending: Set[bytes]) -> int:
        """Takes the connections of one window: those that have sent a segment for the third time, those whose peer has
        received data, and those that have sent new data. Returns the number of stalled ones."""
        now = self._window = self._window + 1
        stalled = {
            key: (first, last)
            for key, (first, last) in self._stalled.items()
            if key not in sending and now - last <= _PAUSE_WINDOWS + last - first
        }
        stalled |= {key: (stalled.get(key, (now,))[0], now) for key in repeating}
        self._stalled = {key: windows for key, windows in stalled.items() if key not in acknowledged}
        return len(self._stalled)
