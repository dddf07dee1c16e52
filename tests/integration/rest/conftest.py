from collections.abc import Iterator

import pytest

from tests.integration.rest.harness import RestHarness, rest, serve_rest

__all__ = ["rest"]


@pytest.fixture(scope="module")
def shared() -> Iterator[RestHarness]:
    """Serves one node per module, for tests with many small cases that do not modify it."""
    with serve_rest(allowed_hosts=["rocinante.example"]) as harness:
        yield harness
