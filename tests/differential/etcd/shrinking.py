"""Minimizes a failing scenario."""

from collections.abc import Callable

from tests.differential.etcd.steps import Scenario


def shrink(scenario: Scenario, still_fails: Callable[[Scenario], bool]) -> Scenario:
    """Returns a minimal scenario that still fails, by removing progressively smaller chunks of steps."""
    size = max(1, len(scenario) // 2)
    while True:
        offset, has_shrunk = 0, False
        while offset < len(scenario):
            candidate = scenario[:offset] + scenario[offset + size :]
            if candidate and still_fails(candidate):
                scenario, has_shrunk = candidate, True
            else:
                offset += size
        if size == 1 and not has_shrunk:
            return scenario
        size = max(1, size // 2)
