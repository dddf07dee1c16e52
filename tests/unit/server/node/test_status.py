"""Tests what a node reports about its peers and agents."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.formats.agents import AgentState, AgentView
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.api.rest.metrics import parse_sample
from rocinante.server.interfaces import Member
from rocinante.server.node import bounds
from rocinante.server.node.status import Agents, _peers, peer_views
from rocinante.server.peers.transport import ReportTimer

GONE = Member(2, "node2", "127.0.0.1", 35002, 8002)
LAST = 9_000


class Network:
    """A fake transport to a dead peer, whose last report showed it 150 entries behind."""

    def info(self, _peer: int) -> pb.NodeInfo:
        return pb.NodeInfo(role="leader", applied=LAST - 150, commit=LAST - 150)

    def connected(self, _peer: int) -> bool:
        return False

    def heard_ms(self, _peer: int) -> int:
        return 41_000

    def is_info_overdue(self, _peer: int) -> bool:
        return True

    def problem(self, _peer: int) -> str:
        return "connection refused"


@pytest.mark.parametrize(
    "progress",
    [{}, {2: SimpleNamespace(match=0, state=SimpleNamespace(value="probe"))}],
    ids=["on follower", "on new leader without progress"],
)
def test_a_leader_that_is_gone_is_as_far_behind_on_every_page(progress: dict[int, Any]) -> None:
    status: Any = SimpleNamespace(peers=progress, last_index=LAST)
    (view,) = peer_views(1, [GONE], Network(), status)  # type: ignore[arg-type]
    assert (view.lag, view.connected) == (150, False)


def test_report_is_overdue_after_a_gap_until_reports_arrive_on_time() -> None:
    timer = ReportTimer()
    assert not timer.is_overdue(100)
    timer.arrived(100)
    assert (timer.is_overdue(102), timer.is_overdue(104)) == (False, True)
    for now in (108.0, 108.1):  # delayed in transit
        timer.arrived(now)
        assert timer.is_overdue(now + 0.8)
    timer.arrived(109)
    assert not timer.is_overdue(109)


@pytest.mark.parametrize("name", ['rack "a"', "back\\name", "end\\", 'x",channel="y'])
def test_member_name_survives_as_metric_label(name: str) -> None:
    outbox = SimpleNamespace(items=[], dropped=0)
    channel = SimpleNamespace(kind="append", outbox=outbox, sent_batches=0, sent_bytes=0, connect_count=0)
    replica: Any = SimpleNamespace(
        transport=SimpleNamespace(dropped_messages=0, list_channels=lambda: [(Member(2, name, "127.0.0.1", 1, 2), [channel])]),
        receiver=SimpleNamespace(rejected_count=0, malformed_count=0),
        membership=SimpleNamespace(published=((), False)),
    )
    labels = {parse_sample(key, value).labels for key, value in _peers(replica).items()}
    assert labels == {(), (("peer", name), ("channel", "append"))}


now_s = 0.0


@pytest.fixture
def agents(monkeypatch: pytest.MonkeyPatch) -> Agents:
    monkeypatch.setattr(f"{__name__}.now_s", 0.0)
    return Agents(lambda: now_s)


def at(time_s: float) -> None:
    global now_s
    now_s = time_s


def agent(instance: int, host: str = "a", **values: object) -> AgentView:
    return AgentView("haproxy", host, instance=instance, **values)  # type: ignore[arg-type]


def test_who_speaks_is_shown_as_it_is_and_who_does_not_as_silent(agents: Agents) -> None:
    agents.heard(agent(1, "b", ready=False, problem="why"))
    at(10)
    agents.heard(agent(2))
    at(36)
    assert [(each.host, each.state, each.heard_ms) for each in agents.views()] == [
        ("a", AgentState.READY, 26_000),
        ("b", AgentState.SILENT, 36_000),
    ]
    agents.ended(2)
    assert [each.host for each in agents.views()] == ["b"]
    at(40 + bounds.AGENT_FORGOTTEN_S)
    agents.heard(agent(3))
    assert [each.instance for each in agents.views()] == [3]


def test_an_agent_that_runs_again_is_one_and_two_hosts_of_one_name_are_two(agents: Agents) -> None:
    agents.heard(agent(1))
    at(5)
    agents.heard(agent(2))
    assert [each.instance for each in agents.views()] == [1, 2]
    at(25)
    agents.heard(agent(2))
    assert [each.instance for each in agents.views()] == [2]


def test_there_is_room_for_so_many(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "AGENTS_MAX", 2)
    for instance in (1, 2, 1, 3):
        agents.heard(agent(instance, str(instance)))
    assert [each.instance for each in agents.views()] == [1, 3], "the agent with the oldest report must be evicted"
