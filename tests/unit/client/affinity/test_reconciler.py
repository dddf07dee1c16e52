"""Tests how responses are applied, and compares the shortcut for won claims with the general path."""

import random
from dataclasses import asdict
from unittest import mock

import pytest

from rocinante.client.affinity.assignment import ChangeCause, ChangeNotice
from rocinante.client.affinity.reconciler import AssignmentReconciler, StreamHistory
from rocinante.client.affinity.requests import BatchResponse, WriteKind
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.client.affinity.table import AssignmentTable
from rocinante.flows import Backend, session_flow
from rocinante.runtime_env import RuntimeEnv
from tests.sim.affinity.state_store import MemoryStateStore

A, B = Backend("10.0.0.5", 80), Backend("10.0.0.6", 80)
TTL_S = 60
INDEX = 10
FLOWS = [session_flow("web", str(number)) for number in range(7)]
KIND = WriteKind(None, 1.5 * TTL_S, is_delayed=False, key_bytes=40, backend_bytes=4, awaits_space=False)


def apply_response(has_mirror, stream_index, delay_s):
    """Returns all state after a response to claims that have won, lost, timed out, or been replaced or changed."""
    now_s = 0.0
    env = RuntimeEnv(lambda: now_s, lambda: round(1000 * now_s), random.Random(1))
    store = MemoryStateStore()
    table = AssignmentTable(TTL_S, 100, env, store)
    reconciler = AssignmentReconciler(table, env)
    reconciler.on_loaded((lambda _: None) if has_mirror else None, stream_index, now_s, StreamHistory.SAME)
    table.recent_releases.add(FLOWS[0].key(), 1, now_s)
    claims = [table.assign_backend(flow.key(), flow, A, None) for flow in FLOWS]
    futures = list(map(table.get_write_future, claims))
    writes = [(claim, claim.state) for claim in table.dequeue_writes(0)]
    *_, used, changed, timed_out, released, lost = claims
    reconciler.on_changed([(changed.key, None)], ChangeNotice(INDEX + 1, ChangeCause.DELETION))
    reconciler.finish_call(timed_out)
    table.release(released.key)
    now_s += delay_s
    table.touch_flow(used.key)
    records = [StoredAssignment(B if claim is lost else A, 1500 * TTL_S, 5, "dc1", claim.key, b"") for claim in claims]
    response = BatchResponse(claims, records, bytes(claim is not lost for claim in claims), INDEX, b"")
    reconciler.on_written(writes, response, KIND, may_create=True)
    table.finish_writes(claims)
    return (
        {key: asdict(assignment) for key, assignment in table.assignments.items()},
        [future.done() for future in futures],
        [table.recent_releases.get_released_ms(claim.key) for claim in claims],
        (set(table.ahead_of_mirror), set(table._urgent_assignments), table.consecutive_fallbacks, table.stats(0)),
        vars(store),
    )


@pytest.mark.parametrize("delay_s", [0.01, 0.75 * TTL_S])
@pytest.mark.parametrize(("has_mirror", "stream_index"), [(True, INDEX - 1), (True, INDEX), (False, INDEX)])
def test_shortcut_for_won_claims_equals_the_general_path(has_mirror, stream_index, delay_s):
    with mock.patch.object(
        AssignmentTable, "confirm_claim", autospec=True, side_effect=AssignmentTable.confirm_claim
    ) as shortcut:
        result = apply_response(has_mirror, stream_index, delay_s)
    assert shortcut.call_count == (4 if delay_s < 1 else 0)
    with mock.patch.object(AssignmentReconciler, "_is_new_flow", return_value=False):
        assert result == apply_response(has_mirror, stream_index, delay_s)


def test_move_survives_its_own_claim_that_the_mirror_shows_before_the_response():
    """The claim was still on its way when the backend failed, so its record is later than the move."""
    now_s = 1.0
    env = RuntimeEnv(lambda: now_s, lambda: round(1000 * now_s), random.Random(1))
    table = AssignmentTable(TTL_S, 100, env, None)
    reconciler = AssignmentReconciler(table, env)
    mirror = {}
    reconciler.on_loaded(mirror.get, INDEX - 1, now_s, StreamHistory.SAME)
    key = FLOWS[0].key()
    claim = table.assign_backend(key, FLOWS[0], A, None)
    reconciler.finish_call(claim)
    writes = [(item, item.state) for item in table.dequeue_writes(0)]
    move = table.assign_backend(key, FLOWS[0], B, A)
    assert reconciler.finish_call(move) == B

    now_s = 2.0
    mirror[key] = StoredAssignment(A, 1000 * TTL_S, 1500, "dc1", key, b"")
    reconciler.on_changed([(key, mirror[key])], ChangeNotice(INDEX, ChangeCause.UNSPECIFIED))
    reconciler.on_progress(INDEX)
    reconciler.on_written(writes, BatchResponse([claim], [mirror[key]], b"\1", INDEX, b""), KIND, may_create=True)
    table.finish_writes([claim])
    assert [(item.state.backend, item.state.known_ms) for item in table.dequeue_writes(0)] == [(B, 1500)]
