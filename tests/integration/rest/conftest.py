from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.integration.rest.harness import Rest, rest, serving

__all__ = ["rest"]


@pytest.fixture(scope="module")
def shared() -> Iterator[Rest]:
    """Serves one node per module, for tests with many small cases that do not modify it."""
    with serving(allowed_hosts=["rocinante.example"]) as made:
        yield made
