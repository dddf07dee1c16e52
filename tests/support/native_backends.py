"""The two modules behind `native.compiled`: the one in C, and `native.fallback`."""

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
    """Skip where there is no compiled module; fail where there must be one."""
    if native.why_not:
        if tools.in_ci():
            pytest.fail(f"{native.why_not} (CI=true: nothing is skipped)", pytrace=False)
        pytest.skip(native.why_not)


def both(work: Callable[[], Any], *refusals: type[Exception]) -> Any:
    """The result of both ways, or the type and text of a refusal. Fails where they differ."""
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
    """Runs a module's tests in both ways."""
    if request.param == "compiled":
        need_compiled()
    with way(request.param):
        yield request.param
