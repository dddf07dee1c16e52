from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.integration.rest.harness import Rest, rest, serving

__all__ = ["rest"]


@pytest.fixture(scope="module")
def shared() -> Iterator[Rest]:
    """For tests with many small cases that leave the node as it is."""
    with serving(allowed_hosts=["rocinante.example"]) as made:
        yield made
