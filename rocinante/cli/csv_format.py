"""Encodes rows as CSV (RFC 4180), with protection against spreadsheet formula injection. Performs no I/O."""

import json
import re
from collections.abc import Iterable
from typing import Any, Final

_FORMULA_START: Final = re.compile(r'(?:^|(?<=[;\t\r\n]))(?:[^\S\t\r\n]|")*[=+\-@]|^[\t\r]')
"""Matches the start of a spreadsheet formula. Depending on its settings, a spreadsheet trims spaces and also splits
fields at semicolons, tabs and line breaks. It then ignores our quotes, because they are not at the start of the field
it sees."""
_NEEDS_QUOTES: Final = re.compile(r'[",;\t\r\n]|^\s|\s$')
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Matches control characters that a terminal would interpret, except tabs and line breaks."""


def format_csv_line(values: Iterable[Any]) -> str:
    """Encodes one row as a CSV line. None becomes an empty field. Lists, objects and booleans are encoded as JSON."""
    return (",".join(map(_format_csv_field, values)) or '""') + "\r\n"


def _format_csv_field(value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    text = _CONTROL_CHARACTER.sub(lambda match: match[0].encode("unicode_escape").decode(), text)
    text = _FORMULA_START.sub(r"'\g<0>", text)
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text
