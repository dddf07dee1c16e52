"""Tests which reports a leader deletes, and counts its work on a fleet that falls silent."""

from collections import Counter

import pytest

from rocinante.backends import constants, upkeep
from rocinante.backends.index import Balancer, ServiceIndex
from rocinante.backends.verdict_planner import VerdictPlanner
from tests.unit.server.monitoring.status_records import START_MS, UP, A, StatusNode

SILENT_S = 40


@pytest.fixture
def with_survivor(monkeypatch):
    """Stands for another balancer of each service that keeps reporting."""
    monkeypatch.setattr(ServiceIndex, "has_active_balancer", True)


def list_reports(node):
    with node.directory.feed.open_index() as index:
        return sorted((name, instance) for name, service in index.services.items() for instance in service.balancers)


def start_agent(node, instance, services, origin="dc1", **fields):
    defaults = {"started_ms": node.now_ms(), "listeners": 1, "service_count": len(services)}
    for service in services:
        node.report(instance, {A: UP}, origin, service=service, **defaults | fields)


@pytest.mark.parametrize("cause", ["forgetAfter", "successor", "dropped service"])
@pytest.mark.parametrize("origin", ["dc1", "dc2"])
def test_leader_deletes_only_the_reports_of_its_own_datacenter(with_survivor, origin, cause):
    node = StatusNode()
    start_agent(node, 1, ["web"], origin, host="lb", forget_after_ms=1000 * SILENT_S * (cause == "forgetAfter"))
    node.now_s = SILENT_S
    if cause != "forgetAfter":
        start_agent(node, 2, ["web" if cause == "successor" else "api"], origin, host="lb")
    assert bool(node.publish().deletions) == (origin == "dc1")


def test_host_with_the_same_name_in_another_datacenter_is_no_successor():
    node = StatusNode()
    start_agent(node, 1, ["web"], host="lb")
    node.now_s = SILENT_S
    start_agent(node, 2, ["web"], "dc2", host="lb")
    assert not node.publish().deletions


@pytest.mark.parametrize("instance", [1, 2], ids=["restart", "reboot"])
@pytest.mark.parametrize("restart_s", [10, 100], ids=["before the silence", "after it"])
def test_dropped_service_of_a_crashed_agent_is_deleted(instance, restart_s):
    node = StatusNode()
    start_agent(node, 1, ["web", "api", "shop"], host="lb")
    node.now_s = restart_s
    node.publish()
    start_agent(node, instance, ["api", "shop"], host="lb")
    node.publish()
    node.now_s = max(restart_s, 35)
    node.publish()
    assert list_reports(node) == [("api", instance), ("shop", instance)]


@pytest.mark.parametrize("is_new_leader", [False, True])
def test_failed_deletion_is_planned_again(is_new_leader):
    node = StatusNode()
    start_agent(node, 1, ["web"], host="lb", stopped_ms=START_MS)
    start_agent(node, 2, ["web"], host="lb")
    with node.directory.feed.open_index() as index:
        assert node.planner.plan(index, node.now_s, node.now_ms()).deletions
    if is_new_leader:
        node.planner = VerdictPlanner("dc1", node.now_s)
    node.publish()
    assert list_reports(node) == [("web", 2)]


def test_new_leader_waits_before_it_forgets_a_host(with_survivor):
    node = StatusNode()
    start_agent(node, 1, ["web"], forget_after_ms=1)
    node.now_s = SILENT_S
    node.planner = VerdictPlanner("dc1", node.now_s)
    assert not node.publish().deletions
    node.now_s += constants.FORGET_DELAY_S
    assert node.publish().deletions


def test_last_balancers_are_forgotten_only_when_another_reports():
    node = StatusNode()
    for instance in 1, 2:
        start_agent(node, instance, ["web"], forget_after_ms=60_000)
    for node.now_s in 61, 86_400:
        node.planner = VerdictPlanner("dc1", 0)
        node.publish()
        assert list_reports(node) == [("web", 1), ("web", 2)]
    start_agent(node, 3, ["web"])
    node.publish()
    assert list_reports(node) == [("web", 3)]


def test_last_balancer_is_forgotten_if_it_was_stopped():
    node = StatusNode()
    start_agent(node, 1, ["web"], forget_after_ms=60_000, stopped_ms=START_MS)
    node.now_s = 61
    node.publish()
    assert list_reports(node) == []


def test_host_that_returns_is_not_forgotten_at_its_former_time(with_survivor):
    node = StatusNode()
    start_agent(node, 1, ["web"], forget_after_ms=100_000)
    node.now_s = SILENT_S
    node.publish()
    start_agent(node, 1, ["web"], forget_after_ms=100_000, started_ms=START_MS)
    for node.now_s in 80, 100, 139, 140:
        node.publish()
        assert bool(list_reports(node)) == (node.now_s < 140)


def test_many_obsolete_reports_are_deleted_in_bounded_steps(with_survivor, monkeypatch):
    monkeypatch.setattr(constants, "DELETED_REPORTS_MAX", 2)
    node = StatusNode()
    start_agent(node, 1, "abcde", forget_after_ms=1, check_timeout_ms=0)
    node.now_s = SILENT_S
    assert [len(node.publish().deletions) for _ in range(4)] == [2, 2, 1, 0]


@pytest.fixture
def work(monkeypatch):
    """Counts how often a report is examined, and how often its age is."""
    counts = Counter()

    def count(name, function):
        return lambda *arguments: counts.update([name]) or function(*arguments)

    monkeypatch.setattr(upkeep, "_is_replaced", count("examined", upkeep._is_replaced))
    monkeypatch.setattr(Balancer, "due_ms", property(count("aged", Balancer.due_ms.fget)))
    return counts


@pytest.mark.parametrize(("hosts", "services"), [(4, 3), (16, 3), (4, 12)])
def test_work_per_report_does_not_grow_with_a_fleet_that_falls_silent(work, hosts, services):
    def run_fleet(start_s, *, is_reporting):
        """Goes through the reports one at a time, with a plan after each."""
        for number in range(hosts * services):
            node.now_s = start_s + number / 10
            if is_reporting:
                fields = {"started_ms": START_MS, "service_count": services, "forget_after_ms": 10**8}
                start_agent(node, 1 + number % hosts, [f"site{number // hosts}"], **fields)
            assert not node.publish().deletions

    node = StatusNode()
    reports = hosts * services
    run_fleet(0, is_reporting=True)
    work.clear()
    run_fleet(30, is_reporting=False)
    assert work == {"examined": reports, "aged": 2 * reports}
    work.clear()
    run_fleet(60, is_reporting=False)
    assert not work, "a silent report costs nothing"
    run_fleet(90, is_reporting=True)
    assert work == {"aged": reports}
