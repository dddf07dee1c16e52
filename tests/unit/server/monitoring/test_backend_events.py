"""Tests that each change of a backend's state becomes exactly one event."""

import pytest

from rocinante.backends.records import BackendIntent, encode_intent
from rocinante.flows import FlowRecord
from rocinante.flows.session import StatusKind, status_flow
from rocinante.formats.backends import BackendState
from rocinante.formats.events import ClusterEvent
from rocinante.formats.health import BACKEND_STATE, HealthLevel
from rocinante.pb.v1 import backend_pb2 as pb
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.event_log import deduplicate_events, encode_event_line, read_events
from rocinante.state.machine import StateMachine
from tests.unit.server.monitoring.status_records import UP, A, B, StatusNode


@pytest.fixture
def node():
    return StatusNode()


def make_event(node, text, log_index=0, subject=A, node_id=2):
    return ClusterEvent(node_id, node.now_ms(), "node", BACKEND_STATE, HealthLevel.INFO, subject, text, log_index)


def take_events(node, recorded=(), *, after_s=0.0):
    node.now_s += after_s
    due = node.directory.state_changes.take_due_events(recorded, node.now_s, node.now_ms(), is_leader=node.is_leader)
    return [make_event(node, text, log_index, subject) for log_index, subject, text in due]


def take_texts(node, *args, **options):
    return [event.text for event in take_events(node, *args, **options)]


def write_marker(node, caller):
    data = pb.BackendIntent(service="web", address=A, changed_by=caller, changed_ms=node.now_ms()).SerializeToString()
    node.put([FlowRecord(status_flow("web", StatusKind.INTENT, A), application_data=data)])


def test_each_change_is_one_event_even_in_quick_succession(node):
    node.set_state(A, BackendState.DRAINING, changed_by="ann", reason="release 42")
    write_marker(node, "bob")
    node.now_s += 0.001
    node.set_state(A, BackendState.DISABLED, "dc2")
    assert take_texts(node) == [
        f"backend {A} of web was drained by ann: release 42",
        f"backend {A} of web was enabled by bob",
        f"backend {A} of web was disabled",
    ]
    assert take_texts(node, after_s=60) == []


def test_record_that_changes_no_state_is_no_event(node):
    intent = node.set_state(A, BackendState.DRAINING)
    take_events(node)
    node.put([encode_intent(intent)], "dc2")
    node.delete(encode_intent(intent).key, origin="dc2")
    assert take_texts(node, after_s=60) == []
    write_marker(node, "ann")
    assert len(take_events(node)) == 1
    write_marker(node, "bob")
    node.delete_intent(A)
    assert take_texts(node, after_s=60) == []


def test_deleted_intent_is_an_event(node):
    node.set_state(A, BackendState.DISABLED)
    take_events(node)
    node.delete_intent(A)
    assert take_texts(node, after_s=constants.STATE_EVENT_DELAY_S) == [f"backend {A} of web was enabled"]


def test_marker_after_a_deletion_names_the_caller(node):
    node.set_state(A, BackendState.DISABLED, "dc2")
    take_events(node)
    node.delete_intent(A)
    assert take_texts(node) == []
    write_marker(node, "ann")
    assert take_texts(node) == [f"backend {A} of web was enabled by ann"]


def test_change_in_several_services_is_one_event(node):
    node.put(encode_intent(BackendIntent(name, A, BackendState.DRAINING, changed_ms=1)) for name in ("web", "api"))
    assert take_texts(node) == [f"backend {A} of api, web was drained"]


def test_follower_records_only_what_the_leader_did_not(node):
    follower = StatusNode()
    follower.is_leader = False
    for member in node, follower:
        member.set_state(A, BackendState.DRAINING)
        member.set_state(A, BackendState.DISABLED)
    received, lost = take_events(node)
    assert take_events(follower) == []
    (recorded,) = take_events(follower, [received], after_s=constants.STATE_EVENT_FOLLOWER_DELAY_S)
    assert recorded.text == lost.text
    assert deduplicate_events([received, lost, recorded]) == [received, lost]


def test_replayed_log_repeats_no_event(node, tmp_path):
    node.set_state(A, BackendState.DRAINING)
    (file := tmp_path / "events").write_bytes(b"".join(map(encode_event_line, take_events(node))))
    restarted = StatusNode()
    restarted.set_state(A, BackendState.DRAINING)
    assert take_texts(restarted, read_events(file)[0], after_s=60) == []


def test_old_change_in_a_replayed_log_is_no_event(node):
    node.is_leader = False
    node.set_state(A, BackendState.DRAINING)
    assert take_texts(node, after_s=constants.STATE_EVENT_AGE_MS_MAX / 1000 + 1) == []


def load_snapshot(node):
    state = StateMachine()
    with node.state.freeze() as frozen:
        state.restore(frozen.chunks())
    return StatusNode(state)


def test_states_of_a_snapshot_are_no_event_until_they_change(node):
    node.set_state(A, BackendState.DISABLED)
    restarted = load_snapshot(node)
    assert take_texts(restarted, after_s=60) == []
    write_marker(restarted, "")
    assert take_texts(restarted) == [f"backend {A} of web was enabled"]


def test_restore_names_the_backends_that_are_not_enabled(node):
    empty = load_snapshot(node)
    empty.directory.note_restore(7)
    assert take_texts(empty) == []
    node.report(1, {A: UP, B: UP})
    node.set_state(A, BackendState.DISABLED, changed_by="ann", reason="disk failure")
    restored = load_snapshot(node)
    restored.directory.note_restore(7)
    assert take_texts(restored) == [
        "the states of the backends were restored: any drain, disable or enable since the backup is undone, unless a "
        "linked datacenter has it",
        f"backend {A} of web is disabled in the restored data, as set by ann: disk failure",
    ]


def test_deadline_is_one_event_with_the_counts(node):
    options = {"changed_by": "ci", "owner": "release-42", "changed_ms": node.now_ms()}
    options["deadline_ms"] = node.now_ms() + 90_000
    node.set_state(A, BackendState.DRAINING, **options)
    for sessions in (3, 4):  # each datacenter applies the deadline
        node.set_state(A, BackendState.DISABLED, cut_sessions=sessions, **options)
    assert take_texts(node) == [
        f"backend {A} of web was drained by ci (owner release-42, deadline after 90 s)",
        f"backend {A} of web was disabled at its deadline, as set by ci (owner release-42, 3 sessions and an unknown "
        "number of connections cut)",
    ]
