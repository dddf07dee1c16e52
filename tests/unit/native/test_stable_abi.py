"""Tests that the C extension still works on Python 3.11 when it is built with a later version. `glue.h` explains the
two rules."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from rocinante import native

FORBIDDEN = {
    "return Py_NewRef(...) instead": r"\bPy_RETURN_\w+",
    "use bytes_or_none or the format S instead": r'"[^"\s]*[syzuUZt]#[^"\n]*"',
}


@pytest.mark.parametrize(("advice", "pattern"), FORBIDDEN.items(), ids=["Py_RETURN macros", "formats with a length"])
def test_c_sources_avoid_version_dependent_api(advice: str, pattern: str) -> None:
    sources = list(Path(native.__file__).parent.glob("*.[ch]"))
    assert sources
    code = {path.name: re.sub(r"/\*.*?\*/", "", path.read_text(), flags=re.DOTALL) for path in sources}
    assert [(name, match) for name, text in code.items() for match in re.findall(pattern, text)] == [], advice
