"""Decides how long a busy gateway lets conntrack events accumulate. Performs no I/O, and takes the time as an argument.

Waking up and writing a batch cost far more than one event. The pause grows with the rate of events, so a lone
connection is still shared at once."""

import math

from rocinante.agents.conntrack import constants


class EventPacer:
    def __init__(self) -> None:
        self._events_per_s = 0.0
        """An exponential moving average."""
        self._read_s = -math.inf

    def note_read(self, count: int, now_s: float) -> None:
        decay = math.exp((self._read_s - now_s) / constants.EVENT_RATE_WINDOW_S)
        self._events_per_s = self._events_per_s * decay + count / constants.EVENT_RATE_WINDOW_S
        self._read_s = now_s

    def get_pause_s(self, sync_delay_s: float) -> float:
        """Returns the pause between two reads, or 0 if events are read as they arrive."""
        if self._events_per_s < constants.PACED_EVENTS_PER_S_MIN:
            return 0.0
        longest_s = max(constants.EVENT_PAUSE_S_MAX, sync_delay_s * constants.EVENT_PAUSE_DELAY_SHARE)
        return longest_s * min(self._events_per_s / constants.PACED_EVENTS_PER_S_FULL, 1.0)
