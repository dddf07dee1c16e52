"""Computes the heading anchors of Markdown pages."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path


@cache
def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the headings of a page: lowercase, without punctuation, with
    hyphens for spaces and a numeric suffix for duplicates."""
    found: list[str] = []
    text = re.sub(r"^(```|~~~).*?^\1", "", page.read_text(), flags=re.M | re.S)
    for heading in re.findall(r"^#{1,6} (.+?)\s*$", text, re.M):
        shown = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading)
        found.append(re.sub(r"[^\w\- ]", "", shown.lower()).replace(" ", "-"))
    return {f"{name}-{found[:at].count(name)}" if name in found[:at] else name for at, name in enumerate(found)}
