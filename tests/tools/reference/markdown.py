"""Builds the Markdown blocks of the reference pages."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from tests.support.markdown import slugify

Row = tuple[str, ...]
ROOT: Final = Path(__file__).resolve().parents[3]
REFERENCE_DIR: Final = ROOT / "docs" / "reference"
_CODE_SPAN: Final = re.compile(r"(`[^`]*`)")
_MARKUP: Final = re.compile(r"[*\\]|<(?=[A-Za-z/!?])|(?<!\w)_|(?<=\])\(")
_MANUAL_PAGE: Final = re.compile(r"(?<![\w/])docs/([\w/-]+\.md(?:#[\w-]+)?)")
_COMMON_USES_MIN: Final = 4
_CLIENT_MODULE: Final = re.compile(r"(?<![\w/])client/[\w/]+\.py\b")


def join_blocks(blocks: Iterable[str]) -> str:
    return "\n\n".join(filter(None, blocks)) + "\n"


def escape(text: str) -> str:
    """Converts plain text to Markdown. Code spans are kept, and paths of the manual and the client become links."""
    parts = _CODE_SPAN.split(text)
    parts[::2] = [_MANUAL_PAGE.sub(r"[\1](../\1)", _MARKUP.sub(r"\\\g<0>", part)) for part in parts[::2]]
    parts[::2] = [_CLIENT_MODULE.sub(r"[\g<0>](../../rocinante/\g<0>)", part) for part in parts[::2]]
    return "".join(parts)


def prose(text: str) -> str:
    """Converts a docstring or comment to Markdown. Indented paragraphs are code, and stay unchanged."""
    return "\n\n".join(part if part.startswith("    ") else escape(part) for part in text.split("\n\n"))


def sentence(text: str) -> str:
    return text if not text or text.endswith((".", ":")) else f"{text}."


def code_list(names: Iterable[object]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def code_block(language: str, text: str) -> str:
    return f"```{language}\n{text}\n```"


def link(text: str, heading: str = "") -> str:
    """Returns a link to a heading of the same page, by default the one that equals `text`."""
    return f"[{text}](#{slugify(heading or text)})"


def find_common_rows(rows: Iterable[Row]) -> list[Row]:
    """Returns the rows that many tables repeat, so that a page can describe them once. A row's first cell is its name,
    and only the most frequent row of each name qualifies."""
    common: dict[str, Row] = {}
    for row, uses in Counter(rows).most_common():
        if uses >= _COMMON_USES_MIN:
            common.setdefault(row[0], row)
    return sorted(common.values())


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a table without its empty columns, or "" if it has no rows."""
    body = list(rows)
    if not body:
        return ""
    columns = [column for column in range(len(header)) if any(row[column] for row in body)]
    lines = []
    for row in (header, ["---"] * len(header), *body):
        cells = (" ".join(row[column].split()).replace("|", "\\|") for column in columns)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)
