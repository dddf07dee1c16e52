"""Encodes rows as CSV (RFC 4180) in which a spreadsheet finds no formula. PURE."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any, Final

_FORMULA: Final = re.compile(r'(?:^|(?<=[;\t\r\n]))(?:[^\S\t\r\n]|")*[=+\-@]|^[\t\r]')
"""The start of a formula. Depending on its settings, a spreadsheet trims spaces and also splits at semicolons, tabs and
line ends. It then ignores our quotes, because they are not at the start of what it takes for a field."""
_NEEDS_QUOTES: Final = re.compile(r'[",;\t\r\n]|^\s|\s$')
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Characters that a terminal would interpret, except for tabs and line ends."""


def csv_line(values: Iterable[Any]) -> str:
    """Encode one row. None is an empty field; lists, objects and booleans are written as JSON."""
    return (",".join(map(_field, values)) or '""') + "\r\n"


def _field(value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    text = _CONTROL.sub(lambda found: found[0].encode("unicode_escape").decode(), text)
    text = _FORMULA.sub(r"'\g<0>", text)
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text
