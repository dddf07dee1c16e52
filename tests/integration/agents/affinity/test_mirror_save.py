"""Tests what happens while an agent saves a newly loaded mirror. The tests hold that save after its first records."""

import threading
from contextlib import closing
from itertools import islice

import pytest

from rocinante.agents.services import saved_state, service_runtime
from rocinante.agents.services.saved_state import ServiceState, StateDatabase
from rocinante.client import Client
from rocinante.client.affinity import mirror_saver
from rocinante.client.affinity.agent_affinity import AgentAffinity
from rocinante.client.affinity.response_history import ResponseHistory
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord, service_address, session_flow
from tests.integration.agents.affinity.harness import run_agent, send
from tests.integration.client.servers import in_process_cluster
from tests.support.polling import TIMEOUT_S, wait_until

OLD, NEW = "127.0.0.1:1", "127.0.0.1:2"
KEYS = [f"user{number}" for number in range(20)]
FLOWS = [session_flow("web", key) for key in KEYS]
EVENT_TIMEOUT_S = 10
"""Time for something that a held save must not delay."""


class HeldState(ServiceState):
    """Holds each save after it has read `held_after` records, until `may_continue` is set."""

    held_after = 5

    def __init__(self, database, service):
        super().__init__(database, service)
        self.is_held = threading.Event()
        self.may_continue = threading.Event()
        self.read_keys = []
        self.results = []

    def replace_records(self, records, is_canceled):
        def hold():
            remaining = iter(records)
            first = list(islice(remaining, self.held_after))
            self.is_held.set()
            assert self.may_continue.wait(TIMEOUT_S)
            for part in (first, remaining):
                for record in part:
                    self.read_keys.append(record.key)
                    yield record

        self.results.append(result := super().replace_records(hold(), is_canceled))
        return result

    def list_backends(self):
        return [(saved := self.find_record(flow.key())) and str(saved.backend) for flow in FLOWS]


@pytest.fixture
def client():
    """A client of a cluster in which all sessions have the backend OLD."""
    with in_process_cluster() as cluster, Client(cluster.endpoints) as client:
        put(client, FLOWS, OLD)
        yield client


@pytest.fixture
def state(tmp_path, client, monkeypatch):
    monkeypatch.setattr(saved_state, "_BATCH_RECORDS", 2)
    with closing(StateDatabase()) as database:
        database.open(tmp_path, client.endpoints)
        state = HeldState(database, "web")
        yield state
        state.may_continue.set()


def put(client, flows, backend):
    client.flows.put([FlowRecord(flow, backend=backend) for flow in flows], ttl=600)


def open_affinity(client, state):
    """Returns an affinity whose save has reached the hold."""
    options = {"name": "web", "ttl": 600, "timeout_s": TIMEOUT_S, "program": "test", "get_problem": str}
    affinity = AgentAffinity(client, address=service_address("web"), state_store=state, **options)
    assert state.is_held.wait(TIMEOUT_S)
    return affinity


def finish_save(affinity, state):
    state.may_continue.set()
    affinity.flush(TIMEOUT_S)
    assert state.results[-1:] == [True]


def save_once(client, state):
    """Saves all sessions, as an earlier process would have."""
    with open_affinity(client, state) as affinity:
        finish_save(affinity, state)
    state.is_held.clear()
    state.may_continue.clear()
    state.results.clear()


@pytest.mark.slow
def test_agent_routes_sessions_of_other_hosts_during_save(client, tmp_path, monkeypatch):
    states = []

    def create_state(database, service):
        states.append(HeldState(database, service))
        return states[-1]

    def fail_read(*_arguments):
        raise Unavailable("no reads")

    def route(key):
        return send(port, "/route/web", {"Cookie": f"sid={key}"}).headers["X-Affinity-Backend"]

    monkeypatch.setattr(service_runtime, "ServiceState", create_state)
    services = {"web": {"cookie": "sid", "learned": True, "check": False, "backends": [OLD, NEW]}}
    with run_agent(client, tmp_path, services) as port:
        (state,) = states
        try:
            assert state.is_held.wait(TIMEOUT_S)
            learned = [f"learned{number}" for number in range(20)]
            flows = [session_flow("web", key) for key in learned]
            put(client, flows, NEW)
            wait_until(lambda: all(state.find_record(flow.key()) for flow in flows), timeout_s=EVENT_TIMEOUT_S)
            monkeypatch.setattr(AgentAffinity, "read", fail_read)  # only the mirror can find them
            assert set(map(route, learned)) == {NEW}
            assert state.results == []
        finally:
            state.may_continue.set()


def test_changes_during_save_win(client, state):
    state.held_after = len(FLOWS)
    with open_affinity(client, state) as affinity:
        client.flows.delete(FLOWS[0])
        put(client, FLOWS[1:2], NEW)
        wait_until(lambda: state.list_backends()[1] == NEW, "the move is saved", timeout_s=EVENT_TIMEOUT_S)
        finish_save(affinity, state)
    assert state.list_backends() == [None, NEW] + [OLD] * 18


def test_history_is_saved_after_records(client, state):
    with open_affinity(client, state) as affinity:
        for flow in FLOWS[:2]:  # when the second change is saved, the stream has finished with the first
            put(client, [flow], NEW)
            wait_until(lambda flow=flow: state.find_record(flow.key()), "the change", timeout_s=EVENT_TIMEOUT_S)
        assert state.load_history() == b""
        finish_save(affinity, state)
        first = state.load_history()
        assert first
        put(client, FLOWS[:1], OLD)
        wait_until(lambda: state.load_history() > first, "a later token", timeout_s=EVENT_TIMEOUT_S)


def test_history_keeps_responses_during_save_and_ignores_earlier_saver(state):
    streamed, answered = bytes(15) + b"\1", bytes(15) + b"\2"
    history = ResponseHistory(state)
    history.defer_saves("first")
    history.defer_saves("second")
    history.on_mirror_saved(streamed)
    history.resume_saves("first")
    assert state.load_history() == b""
    history.add(answered)
    history.resume_saves("second")
    assert state.load_history() == answered


def test_close_during_save_keeps_earlier_records_and_history(client, state):
    save_once(client, state)
    history = state.load_history()
    put(client, FLOWS, NEW)
    open_affinity(client, state).close()
    state.may_continue.set()
    wait_until(lambda: state.results == [False], "the save is canceled", timeout_s=EVENT_TIMEOUT_S)
    for thread in threading.enumerate():
        if thread.name == "affinity-save":
            thread.join(TIMEOUT_S)
    assert state.list_backends() == [OLD] * 20
    assert state.load_history() == history


def test_second_load_cancels_save_and_saves_its_own_records(client, state):
    with open_affinity(client, state) as affinity:
        mirror, _ = affinity._mirror_and_workers
        first_saver = mirror._saver

        def is_first_load():
            return mirror._saver is first_saver

        mirror._reconciler.response_history.detect_loss = lambda *_: mirror._loading_table is None and is_first_load()
        put(client, FLOWS[:1], NEW)  # the stream takes its response for a loss, so only the reload has the change
        wait_until(lambda: not is_first_load(), "the second load", timeout_s=EVENT_TIMEOUT_S)
        state.may_continue.set()
        wait_until(lambda: len(state.results) == 2, "both saves end")
        assert sorted(state.results) == [False, True]
        assert state.list_backends() == [NEW] + [OLD] * 19
        wait_until(state.load_history, "the history")


def test_sessions_in_use_are_saved_first_and_others_in_order(client, state, monkeypatch):
    monkeypatch.setattr(mirror_saver, "USE_CHECK_INTERVAL_RECORDS", state.held_after)
    with open_affinity(client, state) as affinity:
        *others, last = sorted(flow.key() for flow in FLOWS)
        assert affinity.get_by_key(last) == OLD
        finish_save(affinity, state)
    assert state.read_keys == [*others[: state.held_after], last, *others[state.held_after :]]
    assert state.list_backends() == [OLD] * 20


def test_save_removes_sessions_that_ended_while_agent_was_down(client, state):
    save_once(client, state)
    client.flows.delete(FLOWS[0])
    client.flows.put([FlowRecord(FLOWS[1], backend=NEW)], ttl=600, origin="dc2")
    with open_affinity(client, state) as affinity:
        finish_save(affinity, state)
    assert state.list_backends() == [None, NEW] + [OLD] * 18
