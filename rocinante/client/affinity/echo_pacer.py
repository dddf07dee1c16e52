"""Batches the echoes of an affinity's own writes, which tell it nothing new.

Waking the stream's thread costs more than a claim. While a busy affinity is the only writer, that thread therefore
pauses between reads. The first change by anyone else can be late by one pause, and ends the pauses."""

from __future__ import annotations

import math
from typing import Final

from rocinante.client import constants

_IDLE_PAUSES: Final = 4
"""The affinity is no longer busy after this many pause lengths without a response."""


class EchoPacer:
    """Decides when the stream's thread pauses. Only that thread uses it."""

    def __init__(self) -> None:
        self._changes = 0
        self._echoes = 0
        self._echo_responses = 0
        """The number of consecutive responses with only echoes."""
        self._last_change_s = -math.inf

    def record_changes(self, count: int, echoes: int) -> None:
        """Records changes of the current response, and how many of them are echoes."""
        self._changes += count
        self._echoes += echoes

    def finish_response(self, now_s: float) -> float:
        """Returns the pause before the next read from the node, which is usually 0."""
        if not self._changes:
            return 0.0
        is_busy = now_s - self._last_change_s < _IDLE_PAUSES * constants.AFFINITY_ECHO_PAUSE_S
        self._echo_responses = self._echo_responses + 1 if self._echoes == self._changes else 0
        self._changes = self._echoes = 0
        self._last_change_s = now_s
        is_only_writer = self._echo_responses >= constants.AFFINITY_ECHO_RESPONSES_MIN
        return constants.AFFINITY_ECHO_PAUSE_S if is_busy and is_only_writer else 0.0
