"""Locates the example programs of the documentation."""

from __future__ import annotations

import re
from typing import Final

from tests.support.tools import ROOT

EXAMPLES_DIRECTORY: Final = ROOT / "docs" / "examples"
INLINE_EXAMPLES: Final = {
    f"{page.name}:{text[: match.start()].count(chr(10)) + 2}": match[1]
    for page in (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")))
    for text in [page.read_text()]
    for match in re.finditer(r"^```python\n(.*?)^```", text, re.M | re.S)
}
