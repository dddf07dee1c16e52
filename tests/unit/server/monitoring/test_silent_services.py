"""Tests the alert for a service whose balancers have all fallen silent."""

from types import SimpleNamespace

import pytest

from rocinante.backends.constants import FORGET_DELAY_S
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.health import HealthLevel
from rocinante.server.monitoring.backends import BackendDirectory
from tests.unit.server.monitoring.fleet import Fleet
from tests.unit.server.monitoring.status_records import START_MS

WARNING, UNKNOWN = [("web", HealthLevel.WARN)], [("web", HealthLevel.UNKNOWN)]


class Node(Fleet):
    leader = 1

    def status(self):
        return SimpleNamespace(id=1, leader=self.leader, datacenter="dc1")

    def check(self, now_s):
        self.now_s = now_s
        self.publish()
        self.directory.refresh()
        return [(alert.subject, alert.level) for alert in self.directory.silent_services.alerts]


@pytest.fixture
def node():
    node = Node()
    for instance in 1, 2:
        node.confirm(instance, forget_after_ms=60_000)
    assert node.check(0) == []
    return node


@pytest.mark.parametrize("end", ["return", "forget"])
def test_alert_lasts_until_a_balancer_returns_or_all_are_forgotten(node, end):
    for now_s in 30, 61, 86_400:
        assert node.check(now_s) == WARNING
    (alert,) = node.directory.silent_services.alerts
    assert (alert.text, alert.since_ms) == ("all balancers of web have stopped reporting, last lb1 in dc1", START_MS)
    assert node.directory.check_failover(None).outcome == "unknown"
    node.forget("lb1")
    assert node.check(86_401) == WARNING
    if end == "return":
        node.confirm(3)
    else:
        node.forget("lb2")
    assert node.check(86_402) == []


def test_service_with_a_survivor_has_no_alert(node):
    node.now_s = 29
    node.confirm(2)
    assert node.check(40) == []


def test_stopped_service_has_no_alert(node):
    for instance in 1, 2:
        node.confirm(instance, stopped_ms=START_MS)
    assert node.check(3_600) == []


@pytest.mark.parametrize(("state", "alerts"), [(LinkState.LIVE, WARNING), (LinkState.DOWN, [])])
def test_service_of_another_datacenter_has_an_alert_only_while_its_link_is_live(state, alerts):
    node = Node()
    node.link_views = [LinkView("dc2", "dc2", state)]
    node.confirm(1, origin="dc2")
    node.check(0)
    assert node.check(40) == alerts


@pytest.mark.parametrize("outage", ["election", "restart"])
def test_silence_after_an_outage_of_the_cluster_is_unknown_at_first(node, outage):
    if outage == "restart":
        node.directory = BackendDirectory(node, lambda: node.now_s)
    node.leader = 0
    assert node.check(40) == []
    node.leader = 2
    assert node.check(41) == UNKNOWN
    assert node.check(41 + FORGET_DELAY_S) == WARNING


def test_alert_continues_through_an_election(node):
    for now_s, node.leader in (30, 1), (31, 0), (32, 2):
        assert node.check(now_s) == WARNING


def test_many_silent_services_share_an_alert(node):
    for service in "abcdef":
        node.confirm(1, service=service)
    assert [subject for subject, _ in node.check(30)] == [*"abcde", "other services"]
    assert node.directory.silent_services.alerts[-1].text == "all balancers of 2 more services have stopped reporting"
