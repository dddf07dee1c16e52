"""Formats durations, and parses those such as `30s`, `250ms`, `1h30m`, `2d`, or a plain number of seconds."""

import re
from typing import Final

EXAMPLES: Final = "30s, 500ms, 5m, 1h30m or 2d"
_UNITS_S: Final = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}
_DISPLAY_UNITS_S: Final = (("years", 365 * 86_400), ("d", 86_400), ("h", 3600), ("min", 60))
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


def format_duration(milliseconds: int, *, precise: bool = False) -> str:
    """Formats a duration in the largest unit that it contains twice, such as `90 s` or `4 min`. The number is rounded
    down, or to three significant digits if `precise` is set. A negative value means never and is shown as `-`."""
    if milliseconds < 0:
        return "-"
    if milliseconds < 1000:
        return f"{milliseconds} ms"
    unit, unit_s = next((pair for pair in _DISPLAY_UNITS_S if milliseconds >= 2000 * pair[1]), ("s", 1))
    return f"{milliseconds / (1000 * unit_s):.3g} {unit}" if precise else f"{milliseconds // (1000 * unit_s)} {unit}"
