"""Tests that the same entries produce the same state, regardless of snapshots, restores, reads and watches in
between."""

import random

import pytest

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.command import encode_outcome
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState
from tests.support.limits import find_limit_module
from tests.support.seed_parameters import list_seeds
from tests.unit.state.harness import copy_machine, state_digest
from tests.unit.state.scenario import EntryGenerator

pytestmark = pytest.mark.slow

ALL_KEYS = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers the limits so that a few hundred entries reach all of them."""
    for name, value in (
        ("SESSIONS_MAX", 4),
        ("SESSION_WINDOW_MAX", 6),
        ("SESSION_RESULT_BYTES_MAX", 4000),
        ("SESSION_IDLE_MS_MAX", 60_000),
        ("KV_CHUNK_KEYS", 3),
        ("KV_COMPACT_STEP_CHANGES", 5),
        ("FLOW_CHUNK_RECORDS", 16),
    ):
        monkeypatch.setattr(find_limit_module(name), name, value)


def apply_and_encode(machine: StateMachine, index: int, data: bytes) -> list[tuple[int, int, bytes]]:
    return [
        (outcome.session, outcome.seq, encode_outcome(outcome.result))
        for outcome in machine.apply(index, 1, data).outcomes
    ]


def read_all_events(machine: StateMachine) -> object:
    compacted = machine.compacted_revision
    changes, revision = [], compacted
    while revision <= machine.revision:
        page = machine.kv_events_since(revision)
        changes += page.changes
        revision = page.next_revision
    return changes


@pytest.mark.parametrize(("seed", "cluster_version"), [(0, 1), (1, 2), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_replicas_stay_identical_across_snapshots_and_restores(seed: int, cluster_version: int) -> None:
    rng, generator = random.Random(seed), EntryGenerator(seed)
    reference, busy = StateMachine(), StateMachine()
    restored = StateMachine()
    for machine in (reference, restored, busy):
        machine.upgrade_cluster_version(1, 1, encode_cluster_version(cluster_version))
    frozen_states: list[tuple[FrozenState, bytes]] = []
    errors = 0
    for index, data in enumerate(generator.entries(500), 2):
        expected = apply_and_encode(reference, index, data)
        context = f"seed {seed}, entry {index}"
        assert apply_and_encode(restored, index, data) == expected, context
        assert apply_and_encode(busy, index, data) == expected, context
        errors += sum(outcome[2][0] >= 64 for outcome in expected)
        generator.observe(reference)
        if rng.random() < 0.05:
            restored = copy_machine(restored)
        if rng.random() < 0.1 and len(frozen_states) < constants.FROZEN_STATES_MAX - 1:
            frozen_states.append((busy.freeze(), state_digest(reference)))
        if frozen_states and rng.random() < 0.1:
            frozen, expected_digest = frozen_states.pop(rng.randrange(len(frozen_states)))
            assert frozen.digest() == expected_digest, context
            frozen.close()
        if index % 50 == 0:
            assert state_digest(reference) == state_digest(restored) == state_digest(busy), context
            assert reference.kv_range(ALL_KEYS) == restored.kv_range(ALL_KEYS) == busy.kv_range(ALL_KEYS), context
            assert read_all_events(reference) == read_all_events(restored) == read_all_events(busy), context
    assert errors > 50, "the scenario must include many rejected commands"
    assert reference.count_flow_records() > 50
    assert bool(reference.imports) == (cluster_version > 1)
    assert bool(reference.uptime_ms) == (cluster_version > 2)
    assert reference.revision > 40, "the scenario must include many key writes"
    for frozen, expected_digest in frozen_states:
        assert frozen.digest() == expected_digest
        frozen.close()


@pytest.mark.parametrize("seed", list_seeds(3, in_ci=1))
def test_rejected_command_leaves_state_unchanged(seed: int) -> None:
    """After an entry whose sessionless commands all fail, the state is unchanged except for the log position."""
    generator = EntryGenerator(seed + 100)
    machine = StateMachine()
    machine.upgrade_cluster_version(1, 1, encode_cluster_version(LATEST_CLUSTER_VERSION.number))
    machine.apply(2, 1, b"x")  # a term's first command, even a rejected one, starts an epoch of the log position
    rejected = 0
    for index, data in enumerate(generator.entries(250), 3):
        before = copy_machine(machine)
        applied = machine.apply(index, 1, data)
        generator.observe(machine)
        results = [outcome.result for outcome in applied.outcomes]
        if results and all(isinstance(result, RocinanteError) for result in results):
            if any(session and before.has_session(session) for session, _, _ in applied.outcomes):
                continue  # A session stores the error.
            before.apply(index, 1, b"")
            assert state_digest(machine) == state_digest(before), f"seed {seed}, entry {index}"
            assert applied.events is None
            rejected += 1
    assert rejected > 20
