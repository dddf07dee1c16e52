"""Parses human-readable durations such as `30s`, `250ms`, `1h30m`, `2d`, or a plain number of seconds."""

from __future__ import annotations

import re
from typing import Final

EXAMPLES: Final = "30s, 500ms, 5m, 1h30m or 2d"
_UNITS_S: Final = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}
_COMPONENT_PATTERN: Final = re.compile(r"(\d+(?:\.\d+)?|\.\d+) *(ms|sec|s|min|m|h|d|w) *", re.IGNORECASE | re.ASCII)
_CHARS_MAX: Final = 40
"""Maximum length of a duration string. No valid duration is longer, and parsing longer input would waste time."""


def parse_duration(text: str) -> float | None:
    """Parses a duration and returns it in seconds, or None if `text` is not a valid duration."""
    text = text.strip()
    try:
        return float(text)
    except ValueError:
        pass
    if not 0 < len(text) <= _CHARS_MAX:
        return None
    offset, seconds = 0, 0.0
    while component := _COMPONENT_PATTERN.match(text, offset):
        seconds += float(component[1]) * _UNITS_S[component[2].lower()]
        offset = component.end()
    return seconds if offset == len(text) else None
