"""`each_way` runs a test over the module in C and over `native.fallback`. `compiled` is for tests of the one in C."""

from __future__ import annotations

import pytest

from tests.support.native_backends import each_way, need_compiled

__all__ = ["compiled", "each_way"]


@pytest.fixture(scope="session")
def compiled() -> None:
    need_compiled()
