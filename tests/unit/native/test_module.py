"""The numpy fallback provides every function of the C extension."""

from __future__ import annotations

from inspect import isbuiltin

import pytest

from rocinante import native
from rocinante.native import fallback


@pytest.mark.skipif(not native.in_use, reason=native.why_not)
def test_python_has_every_function() -> None:
    """Types are exempt, because their callers first check whether the C extension is loaded."""
    functions = {name for name, each in vars(native.compiled).items() if isbuiltin(each)}
    assert functions <= set(fallback.__all__)
