"""Locates the examples of the manual. The demo uses them too, so this module does not import pytest."""

import re
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
EXAMPLES_DIRECTORY: Final = ROOT / "docs" / "examples"
INLINE_EXAMPLES: Final = {
    f"{page.name}:{text[: match.start()].count(chr(10)) + 2}": match[1]
    for page in (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")))
    for text in [page.read_text()]
    for match in re.finditer(r"^```python\n(.*?)^```", text, re.M | re.S)
}


def read_example(name: str) -> str:
    return (EXAMPLES_DIRECTORY / name).read_text()


def read_commands(title: str, page: str = "tcp-udp.md") -> str:
    """Returns the shell block of a page that begins with this comment."""
    pattern = rf"^```sh\n# {re.escape(title)}\n(.*?)^```"
    (text,) = re.findall(pattern, (ROOT / "docs" / page).read_text(), re.M | re.S)
    return str(text)
