from types import SimpleNamespace

import pytest

from rocinante.agents.affinity import cookies, routing


@pytest.fixture
def clock(monkeypatch):
    """The time of the router and of its cookies, which a test advances in `now_s`."""
    clock = SimpleNamespace(now_s=1_800_000_000.0)
    clock.time = clock.monotonic = lambda: clock.now_s
    monkeypatch.setattr(routing, "time", clock)
    monkeypatch.setattr(cookies, "time", clock)
    return clock
