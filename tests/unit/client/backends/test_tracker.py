"""Tests what a Python balancer reports about its connections, without a cluster."""

from contextlib import ExitStack
from unittest import mock

import pytest

from rocinante.backends.policy import plan_from_view
from rocinante.backends.report import PlanReport
from rocinante.backends.verdicts import ServiceVerdict
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendEntry, BackendVerdict
from rocinante.client.backends import tracker
from rocinante.client.backends.connection_counts import ConnectionCounts
from rocinante.errors import InvalidArgument
from rocinante.formats.backends import BackendState

A, B, UNLISTED = "10.0.0.5:80", "10.0.0.6:80", "10.0.0.7:80"
DRAINING = {A: BackendState.DRAINING}


def test_count_is_unknown_just_after_each_change_of_state():
    report = PlanReport()

    def count(states, now_s):
        view = ServiceView(states=states)
        report.counter.record_counts({}, now_s)
        return report.build_entries(view, plan_from_view(view, [A, B]), [A, B], states, now_s)[A].connections

    assert [count(DRAINING, now_s) for now_s in (0, 0.4, 0.5)] == [None, None, 0]
    assert [count({A: BackendState.DISABLED}, now_s) for now_s in (2, 3)] == [None, 0]
    assert count({}, 4) is None
    assert count({A: BackendState.DISABLED}, 5) is None


def test_only_changes_from_and_to_zero_wake_the_reporter():
    counts = ConnectionCounts()
    counts.watch(DRAINING)
    with counts.count(A):
        assert counts.changed.is_set()
        counts.changed.clear()
        with counts.count(A), counts.count(B):
            assert not counts.changed.is_set()
            assert counts.watch(DRAINING) == {A: 2}
    assert counts.changed.is_set()
    assert counts.watch(DRAINING) == {A: 0}


@pytest.fixture
def track(monkeypatch):
    """Returns a function that creates a tracker with a fixed view, and a function that returns its next report."""
    for name in ("StatusFollower", "StatusPublisher", "register_exit_hook"):
        monkeypatch.setattr(tracker, name, mock.Mock())
    monkeypatch.setattr(tracker.BackendTracker, "_run_updates", lambda _: None)
    monkeypatch.setattr("rocinante.backends.constants.CONNECTION_SETTLE_S", 0)

    def create(counts_connections, **fields):
        tracker.StatusFollower().view = ServiceView(is_loaded=True, is_current=True, **fields)
        status = stack.enter_context(tracker.BackendTracker(mock.Mock(), "web", [A, B], counts_connections))

        def report():
            status.set_backends([A, B])
            return tracker.StatusPublisher().publish.call_args

        return status, report

    with ExitStack() as stack:
        yield create


def test_tracker_does_not_count_unless_it_opts_in(track):
    status, report = track(False, states=DRAINING)
    with pytest.raises(InvalidArgument, match="counts_connections"):
        status.connection(A)
    assert not report().kwargs["counts_connections"]
    assert report().args[0] == {A: BackendEntry(), B: BackendEntry()}


def test_tracker_counts_only_backends_that_are_out_of_service(track):
    status, report = track(True, states=DRAINING | {UNLISTED: BackendState.DISABLED})
    assert report().kwargs["counts_connections"]
    with status.connection(B), status.connection(UNLISTED):
        assert report().args[0] == {
            A: BackendEntry(connections=0),
            B: BackendEntry(),
            UNLISTED: BackendEntry(is_guest=True, connections=1),
        }


def test_tracker_follows_backend_that_drains_itself(track):
    status, report = track(True, verdict=ServiceVerdict(self_drained=frozenset([A])))
    report()
    assert report().args[0][A] == BackendEntry(is_draining=True, drains_itself=True, connections=0)
    assert not status.gets_new_sessions(A)
    assert status.keeps_sessions(A)


def test_forked_child_does_not_count_the_connections_of_its_parent(track):
    status, report = track(True, states=DRAINING)
    with status.connection(A):
        status.after_fork()
        with status.connection(A):
            report()
            assert report().args[0][A].connections == 1
    assert report().args[0][A].connections == 0


@pytest.mark.parametrize("holds_sessions", [False, True])
def test_only_the_plan_keeps_serving_if_all_backends_are_down(track, holds_sessions):
    status, _ = track(False, verdict=ServiceVerdict(dict.fromkeys([A, B], BackendVerdict(True, holds_sessions))))
    status.set_backends([A, B])
    assert not status.gets_new_sessions(A)
    assert status.keeps_sessions(A) == holds_sessions
    assert status.get_plan().targets == (A, B)
    assert not status.get_plan().ending
