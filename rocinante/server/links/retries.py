"""Counts the failures of a link's streams, which decide when it is down and when it is tried again."""

from __future__ import annotations

from typing import Final, NamedTuple

_STEADY_S: Final = 1.0
_BREAKS_MAX: Final = 8
"""The number of consecutive connections that may break before they have lasted _STEADY_S. Further ones count as
failures."""


class End(NamedTuple):
    """The reason why a stream ended."""

    problem: str = ""
    """A description for people, or ""."""
    refused: bool = False
    """Whether the other side rejects this cluster."""
    broke: bool = False
    """Whether the connection broke."""


class Tries:
    """Counts failures in a row. One broken connection does not make a link 'down': the next attempt decides."""

    def __init__(self) -> None:
        self._failures = self._breaks = 0

    def count(self, end: End, heard_s: float) -> int:
        """Counts the end of a stream. Returns the number of consecutive failures. `heard_s`: how long messages arrived
        on the connection."""
        if heard_s >= _STEADY_S:
            self._failures = self._breaks = 0
        if end.broke and heard_s > 0:
            self._breaks += 1
            self._failures = max(1, self._breaks - _BREAKS_MAX)
        else:
            self._failures += 1
        return self._failures
