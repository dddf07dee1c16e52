"""Switches `native.compiled` between its two backends: the C extension and `native.fallback`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from rocinante import native
from rocinante.native import fallback
from tests.support import tools

COMPILED: Final = native.compiled
WAYS: Final = ("compiled", "fallback")


@contextmanager
def way(name: str) -> Iterator[None]:
    before, native.in_use = native.in_use, name == "compiled"
    native.compiled = COMPILED if native.in_use else fallback
    try:
        yield
    finally:
        native.in_use = before
        native.compiled = COMPILED if before else fallback


def need_compiled() -> None:
    """Skips the test if the C extension is unavailable, or fails it in CI."""
    if native.why_not:
        if tools.in_ci():
            pytest.fail(f"{native.why_not} (skipping is not allowed with CI=true)", pytrace=False)
        pytest.skip(native.why_not)


def both(work: Callable[[], Any], *refusals: type[Exception]) -> Any:
    """Runs `function` with both backends and asserts that the results are equal. Returns the result, or the type and
    message of an expected error."""
    results = []
    for name in WAYS:
        with way(name):
            try:
                results.append(work())
            except refusals as error:
                results.append((type(error), str(error)))
    assert results[0] == results[1]
    return results[0]


@pytest.fixture(scope="module", params=WAYS)
def each_way(request: pytest.FixtureRequest) -> Iterator[str]:
    """Runs the tests of a module once per backend."""
    if request.param == "compiled":
        need_compiled()
    with way(request.param):
        yield request.param
