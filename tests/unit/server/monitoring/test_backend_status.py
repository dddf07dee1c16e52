"""Tests the status that a node derives for the backends, and when it calls a drained one safe to stop."""

import pytest

from rocinante.backends import constants
from rocinante.backends.records import digest_intents, parse_backend_address
from rocinante.backends.votes import REPORT_SILENT_MS
from rocinante.cli.backend import _list_notes
from rocinante.flows import FlowRecord
from rocinante.flows.session import session_flow
from rocinante.formats.backends import BackendHealth, BackendState
from rocinante.formats.datacenter_links import LinkState, LinkView
from tests.support.balancers import make_report
from tests.unit.server.monitoring.status_records import DEAD, PASSING, UP, WAIT_S, A, B, C, StatusNode


@pytest.fixture
def node():
    return StatusNode()


@pytest.fixture
def digest(node):
    """Drains A, lets two balancers confirm that, and returns their confirmation."""
    digest = digest_intents([node.set_state(A, BackendState.DRAINING)])
    for instance in 1, 2:
        node.report(instance, {A: UP, B: UP}, intents_digest=digest)
    assert node.get_backend().safe_to_stop
    return digest


def test_silent_balancer_blocks_a_drain(node, digest):
    node.now_s += REPORT_SILENT_MS / 1000
    node.report(1, {A: UP, B: UP}, intents_digest=digest)
    assert node.get_unconfirmed() == ("affinity agent on lb2 in dc1, pid 2: silent for 30 s",)
    assert not node.get_backend().safe_to_stop
    node.report(2, {A: UP, B: UP}, intents_digest=digest)
    assert node.get_backend().safe_to_stop


@pytest.mark.parametrize(
    ("state", "lag_ms", "cause"),
    [
        (LinkState.LIVE, constants.BACKEND_LINK_LAG_MS_MAX + 1, "its link lags by 5 s"),
        (LinkState.DOWN, 0, "its link is down"),
        (LinkState.SYNCING, 0, "its link is syncing"),
    ],
)
def test_lagging_link_blocks_a_drain(node, digest, state, lag_ms, cause):
    node.link_views = [LinkView("dc2", "dc2", state, lag_ms=lag_ms)]
    assert node.get_unconfirmed() == (f"datacenter dc2: {cause}",)
    assert not node.get_backend().safe_to_stop
    node.link_views = [LinkView("dc2", "dc2", LinkState.LIVE, lag_ms=constants.BACKEND_LINK_LAG_MS_MAX)]
    assert node.get_backend().safe_to_stop


def test_datacenter_with_listings_but_no_reports_blocks_a_drain(node, digest):
    node.link_views = [LinkView("dc2", "dc2", LinkState.LIVE)]
    node.list_backend(C, "dc2")
    assert node.get_unconfirmed() == ("datacenter dc2: it lists backends, but none of its agents follows drains",)
    node.report(3, {C: UP}, "dc2", intents_digest=digest)
    assert node.get_backend().safe_to_stop


def test_balancer_with_another_digest_blocks_a_drain(node, digest):
    node.report(2, {A: UP, B: UP}, intents_digest=0)
    assert node.get_unconfirmed() == ("affinity agent on lb2 in dc1, pid 2: has not confirmed the last change",)
    assert not node.get_backend().safe_to_stop


def test_awaited_first_visitors_block_a_drain(node, digest):
    node.report(2, {A: UP._replace(awaits_sessions=True), B: UP}, intents_digest=digest)
    backend = node.get_backend()
    assert backend.waiting_for == ("recent first visitors may still return (affinity agent on lb2 in dc1, pid 2)",)
    assert not backend.safe_to_stop


def test_session_blocks_a_drain(node, digest):
    node.put([FlowRecord(session_flow("web", "ann"), backend=parse_backend_address(A))])
    assert node.get_backend().sessions == 1
    assert not node.get_backend().safe_to_stop


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"pid": 1, "place": "any label"}, None),
        ({"pid": 7, "place": "pid 1", "status_instance": "7"}, "has not confirmed the last change"),
        ({"pid": 7, "place": "agent affinity, pid 1", "version": "0.11.0"}, "does not follow drains (version 0.11.0)"),
    ],
)
def test_balancer_is_matched_by_pid(node, digest, fields, cause):
    node.balancers.record_report(make_report(9, name="web", host="lb1", **fields))
    assert [text.rpartition(": ")[2] for text in node.get_unconfirmed()] == ([cause] if cause else [])


def test_restarted_agent_confirms_for_its_crashed_process(node, digest):
    node.now_s += 1
    node.balancers.record_report(make_report(9, name="web", host="lb1", pid=1, status_instance="1"))
    node.now_s += 1
    node.report(1, {A: UP, B: UP}, intents_digest=digest, pid=8)
    assert node.get_unconfirmed() == ()


def test_report_of_the_previous_process_does_not_confirm_for_a_starting_agent(node, digest):
    node.now_s += 1
    node.balancers.record_report(make_report(9, name="web", host="lb1", pid=8, status_instance="1"))
    assert [text.rpartition(": ")[2] for text in node.get_unconfirmed()] == ["has not confirmed the last change"]


def test_health_is_the_published_verdict(node):
    node.report(1, {A: DEAD})
    node.report(2, {A: UP})
    node.planner.resume(node.now_s)
    node.publish()
    node.now_s += WAIT_S
    assert not node.get_verdict().backends[A].is_down
    assert node.get_backend().health is BackendHealth.SUSPECT, "its own count would say that it is down"
    node.now_s += 10
    assert node.get_verdict().backends[A].is_down
    assert node.get_backend().health is BackendHealth.DOWN


def test_backend_is_not_down_without_a_failure_to_show(node):
    node.report(1, {A: DEAD})
    assert node.get_verdict().backends[A].is_down
    node.report(1, {A: UP})
    assert node.get_backend().health is BackendHealth.UP


def test_health_is_counted_if_there_is_no_verdict(node):
    node.report(1, {A: DEAD})
    node.report(2, {A: UP})
    assert node.get_backend().health is BackendHealth.SUSPECT
    node.now_s += WAIT_S
    assert node.get_backend().health is BackendHealth.DOWN
    node.report(2, {A: PASSING})
    assert node.get_backend().health is BackendHealth.SUSPECT


def test_backend_is_flapping_if_most_observers_say_so(node):
    node.report(1, {A: UP._replace(is_flapping=True)})
    node.report(2, {A: UP})
    assert not node.get_backend().is_flapping
    node.report(3, {A: UP._replace(is_flapping=True)})
    assert node.get_backend().is_flapping


def test_status_says_that_sessions_are_held(node):
    node.report(1, {A: DEAD._replace(holds_sessions=True)})
    node.publish()
    assert node.get_backend().health is BackendHealth.DOWN
    assert node.get_backend().holds_sessions
    node.report(1, {A: DEAD})
    node.publish()
    assert not node.get_backend().holds_sessions


def test_status_lists_the_oldest_failures(node):
    for instance in range(1, 16):
        node.report(instance, {A: DEAD._replace(since_ms=100 - instance)})
    backend = node.get_backend()
    assert backend.failing == 15
    assert [failure.since_ms for failure in backend.failures] == list(range(85, 95))


def test_backend_that_only_guests_mention_is_not_listed(node):
    node.report(1, {A: UP, B: UP._replace(is_guest=True)})
    assert [backend.address for backend in node.directory.list_services()[0].backends] == [A]


def test_long_service_name_comes_from_the_records(node):
    name = "a-service-with-a-long-name"
    node.report(1, {A: UP}, service=name)
    assert [service.name for service in node.directory.list_services(name)] == [name]


def test_stranding_names_the_service_or_the_balancer(node):
    node.report(1, {A: UP, B: UP})
    assert node.directory.explain_stranding("web", A) == ""
    node.report(2, {A: UP, B: UP._replace(is_guest=True)})
    assert node.directory.explain_stranding("web", A) == "web at the affinity agent on lb2 in dc1, pid 2"
    node.report(2, {A: UP}, has_failover=True)
    assert node.directory.explain_stranding("web", A) == ""
    node.set_state(B, BackendState.DRAINING)
    assert node.directory.explain_stranding("web", A) == "web"


@pytest.mark.parametrize(("skipped", "silent_after_s"), [(0, 30), (7, 93), (1000, 93)])
def test_balancer_is_silent_later_if_it_skips_repetitions(node, skipped, silent_after_s):
    node.report(1, {A: UP}, skipped_repetitions=skipped)
    node.now_s += silent_after_s - 1
    assert node.get_unconfirmed() == ()
    node.now_s += 1
    assert node.get_unconfirmed() == (f"affinity agent on lb1 in dc1, pid 1: silent for {silent_after_s} s",)


def test_backend_of_a_silent_balancer_does_not_prevent_stranding(node):
    node.report(2, {B: UP})
    node.now_s += REPORT_SILENT_MS / 1000
    node.report(1, {A: UP}, has_failover=True)
    assert node.directory.explain_stranding("web", A) == "web"


def test_command_notes_held_sessions_and_flapping(node):
    node.report(1, {A: DEAD._replace(holds_sessions=True), B: UP._replace(is_flapping=True)})
    assert list(_list_notes(node.directory.list_services()))[1:] == [
        f"{A} of web: its sessions stay for now, because it may recover",
        f"{B} of web: it is flapping, and gets no new sessions until it is stable",
        "web: warning: affinity agent on lb1 in dc1, pid 1: does not count open connections",
    ]
