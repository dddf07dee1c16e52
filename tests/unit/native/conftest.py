"""Fixtures that select the backend: `each_backend` runs a test with the C extension and with `native.fallback`, and
`compiled` requires the C extension."""

from __future__ import annotations

import pytest

from tests.support.native_backends import each_backend, require_c_extension

__all__ = ["compiled", "each_backend"]


@pytest.fixture(scope="session")
def compiled() -> None:
    require_c_extension()
