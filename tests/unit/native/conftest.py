"""`each_way` runs a test over the module in C and over `native.fallback`. `compiled` is for tests of the one in C."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, settings

from tests.support.native_backends import each_way, need_compiled

__all__ = ["compiled", "each_way"]

settings.register_profile(
    "native", max_examples=30, deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True
)
settings.load_profile("native")


@pytest.fixture(scope="session")
def compiled() -> None:
    need_compiled()
