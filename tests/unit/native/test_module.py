"""The numpy fallback provides every function of the C extension."""

from __future__ import annotations

from inspect import isbuiltin

import pytest

from rocinante import native
from rocinante.native import fallback


@pytest.mark.skipif(not native.in_use, reason=native.fallback_reason)
def test_fallback_provides_every_function() -> None:
    """Types are exempt, because their callers first check whether the C extension is loaded."""
    functions = {name for name, member in vars(native.compiled).items() if isbuiltin(member)}
    assert functions <= set(fallback.__all__)
