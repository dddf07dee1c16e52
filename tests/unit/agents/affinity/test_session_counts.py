"""Tests when an agent uses its mirror's session counts, and how often one without a mirror polls them."""

import asyncio
from types import SimpleNamespace

from rocinante.agents.services import constants
from rocinante.agents.services.session_counts import SessionCountUpdater
from rocinante.errors import Unavailable
from rocinante.formats.backends import SessionCounts
from tests.unit.agents.affinity.pools import A

COUNTS = {A: 3}


class Agent:
    """Stands in for both the store and the balancer."""

    def __init__(self, mirror=None, instance=0):
        self.affinity = SimpleNamespace(session_counts=mirror)
        self.is_stale = False
        self.ttl_s = 20.0
        self.response = SessionCounts(COUNTS, 10.0)
        self.requests_s = []
        self.choices = 0
        self.counts = None
        self._now_s = 0
        self._updater = SessionCountUpdater(self, self, instance)

    def update_counts(self, counts):
        self.counts = counts

    async def fetch_session_counts(self):
        self.requests_s.append(self._now_s)
        if self.response is None:
            raise Unavailable("unknown method")
        return self.response

    def run(self, seconds):
        async def update():
            for _ in range(seconds):
                await self._updater.update(self._now_s)
                self._now_s += 1

        asyncio.run(update())
        return self.counts


def test_mirror_supplies_the_counts_without_a_request():
    agent = Agent(mirror={})
    assert agent.run(5) == {}
    assert agent.requests_s == []


def test_counts_are_unknown_during_an_outage():
    for agent in (Agent(mirror=COUNTS), Agent()):
        assert agent.run(1) == COUNTS
        agent.is_stale = True
        assert agent.run(20) is None
        assert agent.requests_s in ([], [0])
        agent.is_stale = False
        assert agent.run(1) == COUNTS


def test_node_sets_the_interval_and_agents_drift_apart():
    first, second = Agent(), Agent(instance=128)
    assert first.run(25) == second.run(25) == COUNTS
    assert first.requests_s == [0, 10, 20]
    assert second.requests_s == [0, 8, 16, 24]


def test_counts_that_are_too_old_for_the_ttl_are_not_used():
    agent = Agent()
    agent.ttl_s = 19.0
    assert agent.run(15) is None
    assert agent.requests_s == [0, 10]


def test_failures_make_the_counts_unknown_and_lengthen_the_interval():
    agent = Agent()
    agent.run(1)
    agent.response = None
    assert agent.run(199) is None
    assert agent.requests_s == [0, 10, 12, 16, 24, 40, 72, 132, 192]
    agent.response = SessionCounts(COUNTS, 10.0)
    assert agent.run(55) == COUNTS
    agent.response = None
    agent.run(10)
    assert agent.requests_s[-3:] == [252, 262, 264]


def test_agent_without_new_sessions_stops_polling():
    agent = Agent()
    assert agent.run(2 * round(constants.COUNT_IDLE_AFTER_S)) is None
    assert agent.requests_s[-1] < constants.COUNT_IDLE_AFTER_S
    agent.choices += 1
    assert agent.run(1) == COUNTS
