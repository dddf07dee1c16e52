"""Tests what a node reports about its peers and agents."""

from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.formats.agents import AgentState, AgentView
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.api.rest.metrics import parse_sample
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node import constants
from rocinante.server.node.status import AgentRegistry, _peer_metrics, build_peer_statuses
from rocinante.server.peers.transport import StatusReportTimeout

DEAD_PEER = ClusterMember(2, "node2", "127.0.0.1", 35002, 8002)
LAST_INDEX = 9_000


class FakeTransport:
    """A fake transport to a dead peer, whose last report showed it 150 entries behind."""

    def get_node_info(self, _peer: int) -> pb.NodeInfo:
        return pb.NodeInfo(role="leader", applied=LAST_INDEX - 150, commit=LAST_INDEX - 150)

    def is_connected(self, _peer: int) -> bool:
        return False

    def ms_since_contact(self, _peer: int) -> int:
        return 41_000

    def is_node_info_overdue(self, _peer: int) -> bool:
        return True

    def get_connect_error(self, _peer: int) -> str:
        return "connection refused"


@pytest.mark.parametrize(
    "progress",
    [{}, {2: SimpleNamespace(match=0, state=SimpleNamespace(value="probe"))}],
    ids=["on follower", "on new leader without progress"],
)
def test_dead_leader_lag_is_equal_on_all_nodes(progress: dict[int, Any]) -> None:
    status: Any = SimpleNamespace(peers=progress, last_index=LAST_INDEX)
    (view,) = build_peer_statuses(1, [DEAD_PEER], FakeTransport(), status)  # type: ignore[arg-type]
    assert (view.lag, view.connected) == (150, False)


def test_peer_status_stays_overdue_until_reports_arrive_on_time() -> None:
    timer = StatusReportTimeout()
    assert not timer.is_overdue(100)
    timer.record_report(100)
    assert (timer.is_overdue(102), timer.is_overdue(104)) == (False, True)
    for now in (108.0, 108.1):  # delayed in transit
        timer.record_report(now)
        assert timer.is_overdue(now + 0.8)
    timer.record_report(109)
    assert not timer.is_overdue(109)


@pytest.mark.parametrize("name", ['rack "a"', "back\\name", "end\\", 'x",channel="y'])
def test_member_name_survives_as_metric_label(name: str) -> None:
    outbox = SimpleNamespace(items=[], dropped=0)
    channel = SimpleNamespace(kind="append", outbox=outbox, sent_batches=0, sent_bytes=0, connect_count=0)
    replica: Any = SimpleNamespace(
        transport=SimpleNamespace(
            dropped_messages=0, list_channels=lambda: [(ClusterMember(2, name, "127.0.0.1", 1, 2), [channel])]
        ),
        receiver=SimpleNamespace(rejected_count=0, malformed_count=0),
        membership=SimpleNamespace(published=((), False)),
    )
    labels = {parse_sample(key, value).labels for key, value in _peer_metrics(replica).items()}
    assert labels == {(), (("peer", name), ("channel", "append"))}


now_s = 0.0


@pytest.fixture
def agents(monkeypatch: pytest.MonkeyPatch) -> AgentRegistry:
    monkeypatch.setattr(f"{__name__}.now_s", 0.0)
    return AgentRegistry(lambda: now_s)


def set_time(time_s: float) -> None:
    global now_s
    now_s = time_s


def make_agent(instance: int, host: str = "a", **values: object) -> AgentView:
    return AgentView("haproxy", host, instance=instance, **values)  # type: ignore[arg-type]


def test_agent_without_reports_is_marked_unresponsive_then_removed(agents: AgentRegistry) -> None:
    agents.record_report(make_agent(1, "b", ready=False, problem="why"))
    set_time(10)
    agents.record_report(make_agent(2))
    set_time(36)
    assert [(view.host, view.state, view.last_contact_ms) for view in agents.list_reports()] == [
        ("a", AgentState.READY, 26_000),
        ("b", AgentState.SILENT, 36_000),
    ]
    agents.record_exit(2)
    assert [view.host for view in agents.list_reports()] == ["b"]
    set_time(40 + constants.AGENT_REPORT_TTL_S)
    agents.record_report(make_agent(3))
    assert [view.instance for view in agents.list_reports()] == [3]


def test_restarted_agent_replaces_unresponsive_instance(agents: AgentRegistry) -> None:
    agents.record_report(make_agent(1))
    set_time(5)
    agents.record_report(make_agent(2))
    assert [view.instance for view in agents.list_reports()] == [1, 2]
    set_time(25)
    agents.record_report(make_agent(2))
    assert [view.instance for view in agents.list_reports()] == [2]


def test_full_registry_evicts_oldest_agent(agents: AgentRegistry, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "AGENTS_MAX", 2)
    for instance in (1, 2, 1, 3):
        agents.record_report(make_agent(instance, str(instance)))
    assert [view.instance for view in agents.list_reports()] == [1, 3], (
        "the agent with the oldest report must be evicted"
    )


def test_exit_of_an_agent_also_removes_the_killed_process_that_it_has_replaced(agents: AgentRegistry) -> None:
    agents.record_report(make_agent(1))
    agents.record_report(make_agent(2, "b"))
    set_time(40)
    agents.record_report(make_agent(3))  # on another host with the same name
    agents.record_report(make_agent(4, up_ms=30_000))
    agents.record_exit(4)
    agents.record_exit(5)
    assert [view.instance for view in agents.list_reports()] == [3, 2]
    set_time(50)
    agents.record_report(make_agent(3, up_ms=99_000))
    agents.record_exit(3)
    assert [view.instance for view in agents.list_reports()] == [2]
