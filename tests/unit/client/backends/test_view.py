"""Tests what a balancer concludes from the status records, with the leader's verdict and without one."""

import pytest

from rocinante.backends.records import BackendIntent, BalancerReport, encode_intent, encode_report, extract_votes
from rocinante.backends.verdicts import ServiceVerdict, encode_verdict
from rocinante.backends.view import StatusRecord, StatusRecords, ViewBuilder
from rocinante.backends.votes import BackendEntry, BackendVerdict, Vote
from rocinante.flows.session import StatusKind
from rocinante.formats.backends import BackendState

ADDRESS = "10.0.0.5:80"
ME = 1
DOWN = ServiceVerdict({ADDRESS: BackendVerdict(is_down=True)}, response_wait_ms=3000)


class Balancer:
    def __init__(self):
        self.builder = ViewBuilder("web", ME)
        self.records = {}

    def store(self, records, now_s=0):
        for record in records:
            stored = StatusRecord(record.original.source_port, round(1000 * now_s) + 1, record.application_data)
            self.records[record.key] = stored

    def vote(self, instance, vote=None, now_s=0):
        entries = {ADDRESS: BackendEntry(vote)} if vote else {}
        self.store(encode_report("web", StatusKind.VOTES, BalancerReport(instance, 1000, entries), 0), now_s)

    def report_failure(self, has_verdict, now_s=0):
        if has_verdict:
            self.store(encode_verdict("web", "dc1", DOWN), now_s)
        else:
            self.vote(ME, Vote.DEAD, now_s)

    def update(self, now_s, *, is_current=True, has_votes=True):
        self.builder.update(StatusRecords(self.records, "dc1", has_votes), now_s, is_current=is_current)
        return self.builder.view

    def is_down(self, now_s):
        return self.update(now_s).get_current_verdict(ADDRESS).is_down


def test_own_datacenters_verdict_replaces_the_votes():
    balancer = Balancer()
    balancer.vote(ME, Vote.PASSING)
    balancer.store(encode_verdict("web", "dc2", DOWN))
    assert not balancer.is_down(0)
    assert balancer.builder.needs_votes
    balancer.store(encode_verdict("web", "dc1", DOWN))
    assert balancer.is_down(1)
    assert not balancer.builder.needs_votes


def test_votes_that_were_not_requested_do_not_make_a_balancer_the_only_observer():
    balancer = Balancer()
    assert balancer.update(0, has_votes=False).verdict.sole_observer == 0
    assert balancer.update(0).verdict.sole_observer == ME
    balancer.vote(2)
    assert balancer.update(0).verdict.sole_observer == 0


@pytest.mark.parametrize("own_vote", [None, Vote.PASSING])
def test_votes_of_another_datacenter_do_not_outvote_the_own_observer(own_vote):
    balancer = Balancer()
    balancer.vote(2, Vote.DEAD)
    balancer.vote(3, Vote.DEAD)
    balancer.records = {key: record._replace(is_remote=True) for key, record in balancer.records.items()}
    balancer.vote(ME, own_vote)
    assert not balancer.is_down(0)
    balancer.vote(ME, Vote.FAILING)
    assert balancer.is_down(1)


def test_vote_of_a_silent_observer_expires():
    balancer = Balancer()
    balancer.vote(2, Vote.PASSING)
    for now_s in (0, 9, 18, 27):
        balancer.vote(ME, Vote.DEAD, now_s)
        assert not balancer.is_down(now_s)
    assert balancer.builder.due_s < 40
    assert [balancer.is_down(now_s) for now_s in (31, 34)] == [False, True]


@pytest.mark.parametrize("has_verdict", [True, False])
def test_observers_get_time_to_reconnect_after_an_outage(has_verdict):
    balancer = Balancer()
    balancer.vote(2)
    balancer.update(0)
    balancer.update(1, is_current=False)
    balancer.records.clear()
    balancer.report_failure(has_verdict, 100)
    assert not balancer.is_down(100)
    assert not balancer.is_down(105.9)
    assert balancer.builder.view.verdict.sole_observer == 0
    assert balancer.builder.due_s == 106
    assert balancer.is_down(106)


def test_backend_that_was_down_before_an_outage_stays_down():
    balancer = Balancer()
    balancer.store(encode_verdict("web", "dc1", DOWN))
    assert balancer.is_down(0)
    assert not balancer.update(1, is_current=False).get_current_verdict(ADDRESS).is_down
    assert balancer.is_down(100)


def test_outdated_records_change_the_states_but_no_verdict():
    balancer = Balancer()
    balancer.vote(ME, Vote.DEAD)
    balancer.vote(2)
    balancer.update(0)
    balancer.store([encode_intent(BackendIntent("web", ADDRESS, BackendState.DRAINING))])
    view = balancer.update(10, is_current=False)
    assert view.states == {ADDRESS: BackendState.DRAINING}
    assert not view.verdict.backends[ADDRESS].is_down, "the response of the other observer cannot have arrived"


@pytest.mark.parametrize("has_verdict", [True, False])
def test_loss_of_the_own_votes_or_of_the_verdict_is_a_disruption(has_verdict):
    balancer = Balancer()
    balancer.report_failure(has_verdict)
    assert balancer.update(0).disruptions == 0
    balancer.records.clear()
    assert [balancer.update(now_s).disruptions for now_s in (1, 2)] == [1, 1]


def test_self_drain_arrives_with_the_votes_while_there_is_no_verdict():
    balancer = Balancer()
    balancer.vote(ME)
    report = BalancerReport(2, 1000, {ADDRESS: BackendEntry(Vote.UP, drains_itself=True)})
    balancer.store(encode_report("web", StatusKind.VOTES, extract_votes(report), 0))
    assert balancer.update(0).verdict.self_drained == {ADDRESS}
    assert not balancer.update(0).verdict.backends
    assert not balancer.builder.is_quiet, "empty votes would end the drain"
    balancer.vote(2, now_s=1)
    assert not balancer.update(1).verdict.self_drained


def test_self_drain_lasts_until_the_observers_have_reconnected():
    balancer = Balancer()
    balancer.store(encode_verdict("web", "dc1", ServiceVerdict(self_drained=frozenset([ADDRESS]))))
    balancer.update(0)
    balancer.update(1, is_current=False)
    balancer.store(encode_verdict("web", "dc1", ServiceVerdict()))
    assert balancer.update(100).verdict.self_drained == {ADDRESS}
    assert not balancer.update(105).verdict.self_drained
