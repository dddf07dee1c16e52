"""Tests when a leader counts the votes and writes its verdict, with a log and an event loop that the test drives."""

from concurrent.futures import Future
from types import SimpleNamespace
from unittest import mock

import pytest

from rocinante.backends import constants as monitoring_constants
from rocinante.backends.verdict_planner import read_verdict
from rocinante.backends.verdicts import verdict_flow
from rocinante.backends.votes import RECONNECT_WAIT_MS
from rocinante.errors import Unavailable
from rocinante.flows.timeouts import TimeoutTable
from rocinante.raft.types import RaftRole
from rocinante.server.node import constants
from rocinante.server.node.maintenance.verdicts import VerdictPublisher
from tests.unit.server.monitoring.status_records import DEAD, PASSING, UP, WAIT_S, A, StatusNode

STEP_S = 0.025
SETTLE_S = 4 * constants.VERDICT_DELAY_S
RESUME_WAIT_S = WAIT_S + RECONNECT_WAIT_MS / 1000


class Leader(StatusNode):
    """Also stands in for the replica, the event loop and the `verdicts` thread."""

    def __init__(self):
        super().__init__()
        self.config = SimpleNamespace(datacenter="dc1", timers=SimpleNamespace(tick_ms=20))
        self.role = RaftRole.LEADER
        self.serves_version = True
        self.term = 1
        self.unapplied = 0
        """The number of entries in the log after the applied one. If there are any, nothing counts as applied."""
        self.is_rejecting = False
        self.attempts = 0
        self.timers = []
        self.tasks = []
        self.runs_tasks = True
        self.apply_worker = SimpleNamespace(applied=0)
        self.driver = SimpleNamespace()
        self.proposer = self
        self.admission = SimpleNamespace(stopping=SimpleNamespace(is_set=bool))
        self.publisher = VerdictPublisher(self, self.directory.feed, self, self, self.submit, lambda: self.now_s)

    def is_serving_leader(self):
        return self.role is RaftRole.LEADER and self.serves_version

    def prepare_flows(self, batch):
        return TimeoutTable(None).fill_times(batch, self.now_ms())

    def propose_internal(self, kind, body, _timeout_s):
        self.attempts += 1
        if self.is_rejecting:
            raise Unavailable("no room")
        self.apply(kind, body)
        future = Future()
        future.set_result(None)
        return future

    def call_soon_threadsafe(self, callback, *arguments):
        callback(*arguments)

    def call_later(self, delay_s, callback):
        self.timers.append((self.now_s + delay_s, callback))

    def submit(self, task):
        self.tasks.append(task)

    def run_timers(self):
        while self.timers and self.timers[0][0] <= self.now_s:
            self.timers.pop(0)[1]()
        while self.tasks and self.runs_tasks:
            self.tasks.pop(0)()

    def run(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            self.run_timers()
            last_index = self.state.position.index + self.unapplied
            if not self.unapplied:
                self.apply_worker.applied = last_index
            status = SimpleNamespace(role=self.role, term=self.term, last_index=last_index)
            self.driver.published = SimpleNamespace(status=status, published_at=self.now_s)
            self.publisher.observe_status(self.driver.published)

    @property
    def verdict(self):
        with self.directory.feed.open_index() as index:
            return read_verdict(index.services["web"], "dc1")


@pytest.fixture
def leader():
    leader = Leader()
    leader.report(1, {A: UP})
    leader.report(2, {A: UP})
    leader.run(RESUME_WAIT_S)
    assert leader.attempts == 1
    return leader


def test_burst_of_changes_is_one_prompt_write(leader):
    dead = DEAD._replace(since_ms=leader.now_ms())
    leader.report(1, {A: dead})
    leader.run(STEP_S)
    leader.report(2, {A: dead})
    leader.run(constants.VERDICT_DELAY_S)
    assert leader.verdict.backends[A].is_down
    leader.run(5)
    assert leader.attempts == 2


def test_event_loop_leaves_the_index_to_the_thread(leader):
    leader.runs_tasks = False
    with mock.patch.object(leader.directory.feed, "open_index", side_effect=AssertionError):
        for instance in range(1, 8):
            leader.report(instance, {A: DEAD if instance < 3 else PASSING})
            leader.run(SETTLE_S)
    assert len(leader.tasks) == 1
    leader.runs_tasks = True
    leader.run(STEP_S)
    assert leader.attempts == 2
    assert not leader.verdict.backends[A].is_down


def count_while(leader, event):
    """Starts a count, and lets the event loop run `event` while the thread indexes the records."""
    open_index = leader.directory.feed.open_index

    def open_late():
        event()
        return open_index()

    leader.runs_tasks = False
    leader.run(SETTLE_S)
    with mock.patch.object(leader.directory.feed, "open_index", open_late):
        leader.tasks.pop()()
    leader.runs_tasks = True


def test_slow_count_is_published_and_restarts_the_wait(leader):
    leader.report(1, {A: DEAD})
    count_while(leader, lambda: leader.run(2 * WAIT_S))
    assert A in leader.verdict.backends
    leader.run(RESUME_WAIT_S - SETTLE_S)
    assert not leader.verdict.backends[A].is_down
    leader.run(2 * SETTLE_S)
    assert leader.verdict.backends[A].is_down


def test_count_is_discarded_if_the_leader_steps_down_during_it(leader):
    def step_down():
        leader.role = RaftRole.FOLLOWER
        leader.run(STEP_S)

    leader.report(1, {A: DEAD})
    count_while(leader, step_down)
    assert leader.attempts == 1


def test_stopped_host_is_forgotten_without_a_new_record(leader):
    leader.report(3, {A: UP}, service="api", check_timeout_ms=0, forget_after_ms=60_000, stopped_ms=1)
    leader.delete(*(record.key for number in (1, 2) for record in leader.report(number, {A: UP})))
    leader.run(59)
    assert leader.directory.feed.record_count == 1
    leader.run(1 + SETTLE_S)
    assert leader.directory.feed.record_count == 0


def test_verdict_is_renewed_without_a_new_record(leader):
    leader.run(monitoring_constants.VERDICT_RENEWAL_MS / 1000)
    assert leader.attempts == 2


def test_deleted_verdict_returns_promptly(leader):
    leader.delete(verdict_flow("web", "dc1", 0).key())
    leader.run(SETTLE_S)
    assert leader.verdict is not None


def test_failed_write_is_repeated_after_a_pause(leader):
    leader.is_rejecting = True
    for _ in range(3):
        leader.report(1, {A: DEAD})
        leader.run(SETTLE_S)
    assert leader.attempts == 2
    leader.is_rejecting = False
    leader.run(constants.VERDICT_RETRY_S)
    assert A in leader.verdict.backends


def test_node_without_records_sets_no_timer():
    leader = Leader()
    leader.call_later = None
    leader.run(1)
    assert leader.attempts == 0


def test_no_verdict_is_written_at_a_cluster_version_that_is_not_served():
    leader = Leader()
    leader.serves_version = False
    leader.report(1, {A: UP})
    leader.run(1)
    assert leader.verdict is None


def test_only_a_leader_that_has_applied_its_log_counts(leader):
    leader.role = RaftRole.FOLLOWER
    leader.report(1, {A: DEAD})
    leader.run(1)
    leader.role = RaftRole.LEADER
    leader.term += 1
    leader.unapplied = 1
    leader.run(1)
    assert leader.attempts == 1
    leader.unapplied = 0
    leader.report(2, {A: DEAD})
    leader.run(SETTLE_S)
    assert leader.verdict.backends[A].is_down


def test_healthy_leader_does_not_extend_the_wait(leader):
    leader.report(1, {A: DEAD._replace(since_ms=leader.now_ms())})
    leader.run(WAIT_S + SETTLE_S)
    assert leader.verdict.backends[A].is_down


def test_leader_waits_longer_for_a_failure_that_arrives_late(leader):
    leader.report(1, {A: DEAD._replace(since_ms=leader.now_ms() - 10_000)})
    leader.run(WAIT_S + SETTLE_S)
    assert not leader.verdict.backends[A].is_down
    leader.run(RECONNECT_WAIT_MS / 1000)
    assert leader.verdict.backends[A].is_down


def test_leader_awaits_its_own_observers_before_it_counts_another_datacenters_failures(leader):
    for instance in (7, 8, 9):
        leader.report(instance, {A: DEAD._replace(since_ms=leader.now_ms())}, "dc2")
    leader.run(SETTLE_S)
    assert not leader.verdict.backends[A].is_down
    leader.run(WAIT_S)
    assert leader.verdict.backends[A].is_down


@pytest.mark.parametrize("stall", ["process", "log"])
def test_stall_of_the_leader_restarts_the_wait(leader, stall):
    leader.report(1, {A: DEAD})
    leader.run(SETTLE_S)
    if stall == "process":
        leader.now_s += 2 * WAIT_S
    else:
        leader.unapplied = 1
        leader.run(2 * WAIT_S)
        leader.unapplied = 0
        leader.list_backend(A)
    leader.run(RESUME_WAIT_S - SETTLE_S)
    assert not leader.verdict.backends[A].is_down
    leader.run(2 * SETTLE_S)
    assert leader.verdict.backends[A].is_down


def test_paused_leader_writes_nothing_until_it_knows_its_role(leader):
    leader.report(1, {A: DEAD})
    leader.now_s += 10
    leader.run_timers()
    assert leader.attempts == 1
