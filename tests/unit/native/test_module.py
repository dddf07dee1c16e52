"""The numpy fallback provides every function of the C extension."""

from __future__ import annotations

from inspect import isbuiltin

import pytest

from rocinante import native
from rocinante.native import fallback


@pytest.mark.skipif(not native.in_use, reason=native.why_not)
def test_python_has_every_function() -> None:
    """Types that only the compiled module has are asked for by callers that know whether it is there."""
    functions = {name for name, each in vars(native.compiled).items() if isbuiltin(each)}
    assert functions <= set(fallback.__all__)
