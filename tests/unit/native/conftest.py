"""Fixtures that select the backend: `each_way` runs a test with the C extension and with `native.fallback`, and
`compiled` requires the C extension."""

from __future__ import annotations

import pytest

from tests.support.native_backends import each_way, need_compiled

__all__ = ["compiled", "each_way"]


@pytest.fixture(scope="session")
def compiled() -> None:
    need_compiled()
