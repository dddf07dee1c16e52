"""Builds the Markdown blocks of the reference pages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from tests.support.markdown import slugify

ROOT: Final = Path(__file__).resolve().parents[3]
REFERENCE_DIR: Final = ROOT / "docs" / "reference"
_CODE_SPAN: Final = re.compile(r"(`[^`]*`)")
_MARKUP: Final = re.compile(r"[*\\]|<(?=[A-Za-z/!?])|(?<!\w)_|(?<=\])\(")
_MANUAL_PAGE: Final = re.compile(r"(?<![\w/])docs/([\w/-]+\.md(?:#[\w-]+)?)")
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
