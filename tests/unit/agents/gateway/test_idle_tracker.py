"""Tests from when a gateway counts the idle time of a drained backend's connections."""

from types import SimpleNamespace

import pytest

from rocinante.agents.conntrack.idle_time import IdleTime
from rocinante.agents.conntrack.layout import OFFLOAD
from rocinante.agents.gateway import data_plane
from tests.unit.agents.gateway.fakes import DEAD_PLAN, FIRST, FakeKernel, flow

DAY_S = 86_400


class Drain(FakeKernel):
    def __init__(self):
        super().__init__(flow(FIRST, has_counters=True))
        self.now_s = 1_000.0
        self.idle_time = IdleTime(DAY_S, is_witnessed=True)
        self.gateway.measure_idle_time = lambda _entry: self.idle_time
        self.plane.apply(DEAD_PLAN)

    def count(self, after_s=0):
        self.now_s += after_s
        self.plane.count_connections(DEAD_PLAN)
        return self.plane.idle_times.get("db", {}).get(FIRST)


@pytest.fixture
def drain(monkeypatch):
    drain = Drain()
    monkeypatch.setattr(data_plane, "time", SimpleNamespace(monotonic=lambda: drain.now_s))
    return drain


def test_witnessed_idle_time_survives_a_restart(drain):
    assert drain.count() == DAY_S


def test_copy_is_idle_at_most_since_the_agent_started(drain):
    drain.idle_time = IdleTime(DAY_S, is_witnessed=False)
    assert [drain.count(), drain.count(60), drain.count(2 * DAY_S)] == [0, 60, DAY_S]


def test_idle_time_begins_again_at_a_takeover(drain):
    drain.gateway.is_active = False
    assert drain.count() is None
    drain.gateway.is_active = True
    assert [drain.count(600), drain.count(60)] == [0, 60]


@pytest.mark.parametrize("counter", ["packets_original", "packets_reply"])
def test_unreplicated_connection_is_idle_while_its_counters_stand_still(drain, counter):
    drain.idle_time = None
    assert [drain.count(), drain.count(60)] == [0, 60]
    drain.entries = [drain.entries[0]._replace(**{counter: 99})]
    assert [drain.count(60), drain.count(5)] == [0, 5]


@pytest.mark.parametrize("fields", [{"has_counters": False}, {"status": OFFLOAD}])
def test_unreplicated_connection_with_invisible_packets_is_never_idle(drain, fields):
    drain.idle_time = None
    drain.entries = [drain.entries[0]._replace(**fields)]
    assert [drain.count(), drain.count(DAY_S)] == [0, 0]
