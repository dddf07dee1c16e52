"""Computes the heading anchors of Markdown pages."""

import re
from functools import cache
from pathlib import Path


def slugify(title: str) -> str:
    """Returns GitHub's anchor for the first heading with this text."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


@cache
def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the headings of a page: lowercase, without punctuation, with
    hyphens for spaces and a numeric suffix for duplicates."""
    slugs: list[str] = []
    text = re.sub(r"^(```|~~~).*?^\1", "", page.read_text(), flags=re.M | re.S)
    for heading in re.findall(r"^#{1,6} (.+?)\s*$", text, re.M):
        title = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading)
        slugs.append(slugify(title))
    return {
        f"{name}-{slugs[:position].count(name)}" if name in slugs[:position] else name
        for position, name in enumerate(slugs)
    }
