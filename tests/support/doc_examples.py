"""Locates the example programs of the documentation."""

from __future__ import annotations

import re
from typing import Final

from tests.support.tools import ROOT

PROGRAMS: Final = ROOT / "docs" / "examples"
PASTED: Final = {
    f"{page.name}:{text[: found.start()].count(chr(10)) + 2}": found[1]
    for page in (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")))
    for text in [page.read_text()]
    for found in re.finditer(r"^```python\n(.*?)^```", text, re.M | re.S)
}
