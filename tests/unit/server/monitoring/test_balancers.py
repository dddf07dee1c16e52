"""Tests the registry of balancers, its relay between nodes, and the alerts and groups of a fleet."""

from collections.abc import Callable
from typing import Any

import pytest

from rocinante.errors import InvalidArgument
from rocinante.formats.balancers import GROUPS_MAX, OTHER_NAMES, group_balancers
from rocinante.pb.v1.cluster_pb2 import BalancerRelay, TellAgentRequest
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.balancers import BalancerRegistry
from rocinante.server.monitoring.health_checks import AlertTracker, check_balancers
from tests.support.balancers import make_report


class Nodes:
    """A node that receives the reports, and a peer that it relays them to."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.first = BalancerRegistry(lambda: self.now_s)
        self.peer = BalancerRegistry(lambda: self.now_s)

    def report(self, *numbers: int, **fields: Any) -> None:
        for number in numbers:
            self.first.record_report(make_report(number, **fields))

    def advance(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            self.peer.record_relay(1, self.first.take_relay())

    def alerts(self) -> list[str]:
        self.advance(1)
        alerts = check_balancers(self.first.list_problems())
        assert alerts == check_balancers(self.peer.list_problems())
        return [alert.text for alert in alerts]


@pytest.fixture
def nodes() -> Nodes:
    return Nodes()


def test_gradual_outage_of_1000_balancers_records_two_events(nodes: Nodes) -> None:
    tracker = AlertTracker()
    events = []
    for first in range(1, 1_001, 100):
        nodes.report(*range(first, first + 100))
        nodes.advance(9)
        events += tracker.update(check_balancers(nodes.peer.list_problems()), 0)
    nodes.advance(36)
    assert nodes.alerts() == ["balancer web on lb1 (pid 4001) and 999 more stopped reporting"]
    nodes.advance(int(constants.BALANCER_REPORT_TTL_S))
    events += tracker.update(check_balancers(nodes.peer.list_problems()), 0)
    assert [event.level for event in events] == ["warn", "good"]
    assert nodes.peer.list_reports() == []


def test_closed_balancer_is_not_revived_by_report_through_another_node(nodes: Nodes) -> None:
    nodes.report(1, up_ms=1_000)
    nodes.peer.record_report(make_report(1, up_ms=1_000, ends=True))
    nodes.first.record_relay(2, nodes.peer.take_relay())
    nodes.advance(1)
    assert nodes.first.list_reports() == nodes.peer.list_reports() == []
    nodes.advance(40)
    assert nodes.alerts() == []


def test_older_report_does_not_replace_newer_one(nodes: Nodes) -> None:
    nodes.report(1, up_ms=1_000, claims=1)
    nodes.peer.record_report(make_report(1, up_ms=2_000, claims=2))
    nodes.advance(1)
    assert [view.claims for view in nodes.peer.list_reports()] == [2]


def test_each_new_process_replaces_one_killed_worker_of_its_name_and_host(nodes: Nodes) -> None:
    nodes.report(1, 2, 3, 4, host="lb")
    nodes.advance(40)
    for _ in range(2):
        nodes.report(4, host="lb")
        nodes.report(5, 6, host="lb", up_ms=38_000)
        nodes.report(7, host="lb", name="mail", up_ms=38_000)
        nodes.report(8, up_ms=38_000)
        assert nodes.alerts() == ["balancer web on lb (pid 4003) stopped reporting"]
    nodes.report(9, host="lb", up_ms=1_000)
    assert nodes.alerts() == []


def test_lost_relay_raises_no_alert_and_keeps_earlier_one(nodes: Nodes) -> None:
    nodes.report(1)
    nodes.advance(40)
    nodes.report(2, 3)
    nodes.advance(1)
    nodes.report(2, ends=True)
    nodes.first.take_relay()
    nodes.advance(1)
    nodes.report(3)
    nodes.advance(40)
    assert nodes.alerts() == ["balancer web on lb1 (pid 4001) and 1 more stopped reporting"]


def test_only_lasting_problem_raises_alert(nodes: Nodes) -> None:
    for _ in range(7):
        nodes.report(1, ready=False, problem="the table is full")
        assert nodes.alerts() == []
        nodes.advance(8)
    nodes.report(1, ready=False, problem="the table is full")
    assert nodes.alerts() == ["balancer web on lb1 (pid 4001) is not ready: the table is full"]
    nodes.report(1, conflicts=5, fallbacks=9)
    assert nodes.alerts() == []


def test_totals_survive_exits_and_omit_history_of_old_process(nodes: Nodes) -> None:
    nodes.report(1, claims=1_000_000)
    nodes.report(1, claims=1_000_005, conflicts=1)
    nodes.report(2, claims=2, up_ms=1_000)
    nodes.report(2, claims=3, fallbacks=2, up_ms=2_000, ends=True)
    nodes.advance(1)
    assert nodes.peer.totals() == {"claims": 8, "fallbacks": 2, "conflicts": 1}


def test_registry_relay_and_groups_are_bounded(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "BALANCERS_MAX", 100)
    monkeypatch.setattr(constants, "BALANCER_RELAY_BYTES_MAX", 1_000)
    for number in range(1, 200):
        nodes.report(number, name=f"lb{number}")
    nodes.report(200, 201, name=OTHER_NAMES)
    assert len(nodes.first.take_relay()) < 1_100
    groups = group_balancers(nodes.first.list_reports())
    assert [group.balancers for group in groups] == [1] * GROUPS_MAX + [100 - GROUPS_MAX]


def test_invalid_reports_are_rejected(nodes: Nodes) -> None:
    with pytest.raises(InvalidArgument, match="must be at most 255 bytes"):
        nodes.report(1, name="n" * 256)
    gateway = make_report(1)
    gateway.balancer.kind = "conntrack"
    with pytest.raises(InvalidArgument, match="must be 'balancer'"):
        nodes.first.record_report(gateway)
    nodes.peer.record_relay(1, b"\xff")
    relay = BalancerRelay(reports=[TellAgentRequest(), gateway, make_report(2)], ages_ms=[0, 0, 0])
    nodes.peer.record_relay(1, relay.SerializeToString())
    assert [view.instance for view in nodes.peer.list_reports()] == [2]


def test_closed_connection_removes_balancer_until_its_next_report(nodes: Nodes) -> None:
    nodes.first.record_report(make_report(1, up_ms=1_000, ends_with_connection=True), lambda: True)
    nodes.advance(1)
    assert nodes.first.list_reports() == nodes.peer.list_reports() == []
    nodes.report(1, up_ms=2_000)
    nodes.advance(1)
    assert len(nodes.first.list_reports()) == len(nodes.peer.list_reports()) == 1


def test_silence_raises_no_alert_if_transport_hides_connections(nodes: Nodes) -> None:
    nodes.first.record_report(make_report(1, ends_with_connection=True), None)
    nodes.advance(20)
    assert len(nodes.peer.list_reports()) == 1
    assert not any(nodes.alerts() for _ in range(60))


@pytest.mark.parametrize("has_exited", [lambda: True, None], ids=["builtin", "grpcio"])
def test_crash_raises_alert_if_balancer_reports_its_exits(nodes: Nodes, has_exited: Callable[[], bool] | None) -> None:
    """The affinity agent sends a last report on SIGTERM."""
    nodes.first.record_report(make_report(1), has_exited)
    nodes.advance(40)
    assert [view.state for view in nodes.peer.list_reports()] == ["silent"]
    assert nodes.alerts()


def test_only_silent_balancers_are_forgotten_on_every_node(nodes: Nodes) -> None:
    nodes.report(1, 2, 3)
    nodes.advance(30)
    nodes.report(3)
    assert nodes.first.forget(None, is_absent=False) == []
    assert [view.host for view in nodes.first.forget("LB1", is_absent=True)] == ["lb1"]
    nodes.advance(6)
    assert [view.host for view in nodes.first.forget(None, is_absent=False)] == ["lb2"]
    assert nodes.first.forget("lb3", is_absent=True) == []
    nodes.advance(1)
    assert [view.host for view in nodes.peer.list_reports()] == ["lb3"]


def test_forgotten_balancer_is_listed_again_with_its_next_report(nodes: Nodes) -> None:
    nodes.report(1, up_ms=1_000)
    nodes.advance(30)
    assert nodes.first.forget("lb1", is_absent=True)
    nodes.report(1, up_ms=31_000)
    nodes.advance(1)
    assert [view.host for view in nodes.peer.list_reports()] == ["lb1"]
