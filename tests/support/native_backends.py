"""Switches `native.compiled` between its two backends: the C extension and `native.fallback`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from rocinante import native
from rocinante.native import fallback
from tests.support import tools

C_EXTENSION: Final = native.compiled
BACKENDS: Final = ("compiled", "fallback")


@contextmanager
def use_backend(name: str) -> Iterator[None]:
    was_in_use, native.in_use = native.in_use, name == "compiled"
    native.compiled = C_EXTENSION if native.in_use else fallback
    try:
        yield
    finally:
        native.in_use = was_in_use
        native.compiled = C_EXTENSION if was_in_use else fallback


def require_c_extension() -> None:
    """Skips the test if the C extension is unavailable, or fails it in CI."""
    if native.fallback_reason:
        if tools.in_ci():
            pytest.fail(f"{native.fallback_reason} (skipping is not allowed with CI=true)", pytrace=False)
        pytest.skip(native.fallback_reason)


def compare_backends(function: Callable[[], Any], *expected_errors: type[Exception]) -> Any:
    """Runs `function` with both backends and asserts that the results are equal. Returns the result, or the type and
    message of an expected error."""
    results = []
    for name in BACKENDS:
        with use_backend(name):
            try:
                results.append(function())
            except expected_errors as error:
                results.append((type(error), str(error)))
    assert results[0] == results[1]
    return results[0]


@pytest.fixture(scope="module", params=BACKENDS)
def each_backend(request: pytest.FixtureRequest) -> Iterator[str]:
    """Runs the tests of a module once per backend."""
    if request.param == "compiled":
        require_c_extension()
    with use_backend(request.param):
        yield request.param
