"""Tests which verdicts a leader writes, and when."""

from dataclasses import replace

import pytest

from rocinante.backends import constants
from rocinante.backends.verdict_planner import VerdictPlanner
from rocinante.backends.verdicts import CheckGroup, ServiceVerdict, digest_backends, encode_verdict, verdict_flow
from rocinante.backends.votes import RECONNECT_WAIT_MS, REPORT_SILENT_MS, BackendVerdict
from rocinante.flows.timeouts import NO_DEADLINE
from tests.unit.server.monitoring.status_records import DEAD, PASSING, UP, WAIT_S, A, B, C, StatusNode

RENEWAL_S = constants.VERDICT_RENEWAL_MS / 1000


@pytest.fixture
def node():
    return StatusNode()


def test_verdict_exists_only_while_the_service_has_an_observer(node):
    node.report(1, {A: UP}, check_timeout_ms=0)
    assert node.get_verdict() is None
    node.report(1, {A: UP})
    assert node.get_verdict() == ServiceVerdict(
        response_wait_ms=3000, sole_observer=1, backends_digest=digest_backends([A])
    )
    node.report(1, {A: UP}, check_timeout_ms=0)
    assert node.get_verdict() is None


def test_digest_covers_the_backends_of_reports_and_listings(node):
    node.report(1, {A: UP})
    node.report(2, {A: UP, B: UP})
    node.publish()
    assert node.get_verdict().backends_digest == digest_backends([A, B])
    node.list_backend(C)
    assert node.get_verdict().backends_digest == digest_backends([A, B, C])


def test_unchanged_verdict_is_written_only_to_renew_it(node):
    node.report(1, {A: UP})
    (record,) = node.publish().puts
    assert record.deadline_ms == node.now_ms() + constants.VERDICT_LIFETIME_MS
    node.now_s = RENEWAL_S - 1
    node.report(1, {A: UP._replace(awaits_sessions=True)}, intents_digest=5)
    assert node.publish() == ([], [], RENEWAL_S)
    node.now_s = RENEWAL_S
    assert node.publish().puts == [replace(record, deadline_ms=record.deadline_ms + constants.VERDICT_RENEWAL_MS)]


def test_deleted_verdict_is_written_again(node):
    node.report(1, {A: UP})
    written = node.publish().puts
    assert not node.publish().puts
    node.delete(verdict_flow("web", "dc1", 0).key())
    assert node.publish().puts == written


def test_new_leader_replaces_a_stale_verdict_and_keeps_a_correct_one(node):
    node.report(1, {A: DEAD})
    assert node.get_verdict().backends[A].is_down
    node.planner = VerdictPlanner("dc1", node.now_s)
    assert not node.publish().puts
    node.report(1, {A: UP})
    node.planner = VerdictPlanner("dc1", node.now_s)
    assert node.get_verdict().backends == {}


def test_verdict_that_would_not_expire_is_replaced(node):
    node.report(1, {A: UP})
    (record,) = node.publish().puts
    node.put([replace(record, deadline_ms=NO_DEADLINE)])
    assert node.publish().puts == [record]


def test_verdict_of_another_datacenter_is_left_alone(node):
    node.put(encode_verdict("web", "dc2", ServiceVerdict({A: BackendVerdict(is_down=True)})), "dc2")
    assert node.publish()[:2] == ([], [])
    assert node.get_verdict() is None


def test_observers_of_all_datacenters_vote(node):
    node.report(1, {A: DEAD})
    node.report(2, {A: PASSING}, "dc2")
    assert not node.get_verdict().backends[A].is_down
    node.report(3, {A: DEAD}, "dc2")
    assert node.get_verdict().backends[A].is_down


def test_wait_for_responses_ends_without_a_new_record(node):
    node.report(1, {A: DEAD})
    node.report(2, {A: UP})
    assert not node.get_verdict().backends[A].is_down
    assert node.publish().due_s == WAIT_S
    node.now_s = WAIT_S
    assert node.get_verdict().backends[A].is_down


@pytest.mark.parametrize("is_new_leader", [False, True])
def test_own_delay_is_not_silence_of_the_observers(node, is_new_leader):
    node.report(1, {A: DEAD})
    node.report(2, {A: UP})
    node.publish()
    node.now_s = 10
    if is_new_leader:
        node.planner = VerdictPlanner("dc1", node.now_s)
    else:
        node.planner.resume(node.now_s)
    assert not node.get_verdict().backends[A].is_down
    node.now_s += WAIT_S
    assert not node.get_verdict().backends[A].is_down
    node.now_s += RECONNECT_WAIT_MS / 1000
    assert node.get_verdict().backends[A].is_down


def test_vote_of_a_silent_observer_expires(node):
    node.report(1, {A: DEAD})
    assert node.get_verdict().backends[A].is_down
    node.now_s = RENEWAL_S
    node.publish()
    assert node.publish().due_s == REPORT_SILENT_MS / 1000
    node.now_s = REPORT_SILENT_MS / 1000
    assert node.get_verdict().backends == {}


def test_silent_observer_still_gets_time_to_respond(node):
    node.report(2, {A: UP})
    node.now_s = REPORT_SILENT_MS / 1000
    node.report(1, {A: DEAD})
    verdict = node.get_verdict()
    assert not verdict.backends[A].is_down
    assert verdict.sole_observer == 0


def test_checkers_are_live_observers_of_this_datacenter(node):
    node.report(1, {A: UP}, check_group=7)
    node.now_s = REPORT_SILENT_MS / 1000
    node.report(2, {A: UP}, "dc2", check_group=7)
    node.report(3, {A: UP}, check_group=7, check_timeout_ms=0)
    for instance in range(4, 11):
        node.report(instance, {A: UP}, check_group=7)
    assert node.get_verdict().groups == {7: CheckGroup(frozenset({4, 5, 6, 7}), 4)}


def test_large_verdict_is_written_in_parts(node):
    entries = {f"10.0.1.{number}:80": DEAD for number in range(200)}
    node.report(1, entries)
    assert len(node.publish().puts) > 1
    assert node.get_verdict().backends.keys() == entries.keys()
    node.now_s += 2  # leaves the further parts of the longer report behind
    node.report(1, dict.fromkeys(entries, UP))
    assert node.get_verdict().backends == {}


def test_absurd_numbers_fit_into_the_verdict(node):
    for instance in 1, 2:
        node.report(instance, {A: DEAD._replace(vote=2**32 - 1)}, check_timeout_ms=2**32 - 1)
    assert node.get_verdict().response_wait_ms > constants.CHECK_TIMEOUT_MS_MAX


def test_one_live_checker_announces_a_self_drain_which_is_no_failure(node):
    drained = UP._replace(drains_itself=True)
    node.report(1, {A: UP})
    node.report(2, {A: drained._replace(is_occasional=True)})
    node.report(3, {A: drained._replace(is_guest=True)})
    node.report(4, {A: drained}, check_timeout_ms=0)
    assert not node.get_verdict().self_drained
    node.report(5, {A: drained}, "dc2")
    assert node.get_verdict().self_drained == {A}
    assert not node.get_verdict().backends
    node.now_s += REPORT_SILENT_MS / 1000
    assert not node.get_verdict().self_drained


def test_verdict_has_the_cookie_scopes_of_all_reports(node):
    node.report(1, {A: UP}, cookie_scopes=(7,))
    node.report(2, {A: UP}, "dc2")
    assert node.get_verdict().cookie_scopes == {7}
    assert not node.publish().puts
    node.report(2, {A: UP}, "dc2", cookie_scopes=(8, 9))
    assert node.get_verdict().cookie_scopes == {7, 8, 9}
