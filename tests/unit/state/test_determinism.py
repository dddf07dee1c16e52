"""Tests that the same entries produce the same state, regardless of snapshots, restores, reads and watches in
between."""

from __future__ import annotations

import random

import pytest

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.command import encode_outcome
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState
from rocinante.state.versions import NEWEST, encode_rules
from tests.support.bounds import module_of
from tests.support.native_backends import way
from tests.unit.state.harness import copy, digest
from tests.unit.state.scenario import History

EVERYTHING = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")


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
        monkeypatch.setattr(module_of(name), name, value)


def outcomes(machine: StateMachine, index: int, data: bytes) -> list[tuple[int, int, bytes]]:
    return [(each.session, each.seq, encode_outcome(each.result)) for each in machine.apply(index, 1, data).outcomes]


def events(machine: StateMachine) -> object:
    compacted = machine.compacted_revision
    found, at = [], compacted
    while at <= machine.revision:
        page = machine.kv_events_since(at)
        found += page.changes
        at = page.next_revision
    return found


@pytest.mark.parametrize(("seed", "rules"), [(0, 1), (1, 2), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_replicas_stay_equal_whatever_else_they_do(seed: int, rules: int) -> None:
    some, history = random.Random(seed), History(seed)
    plain, busy = StateMachine(), StateMachine()
    with way("fallback"):  # compares the Python fallback with the C extension, if that is available
        restored = StateMachine()
    for machine in (plain, restored, busy):
        machine.move_on(1, 1, encode_rules(rules))
    held: list[tuple[FrozenState, bytes]] = []
    errors = 0
    for index, data in enumerate(history.entries(500), 2):
        expected = outcomes(plain, index, data)
        where = f"seed {seed}, entry {index}"
        with way("fallback"):
            assert outcomes(restored, index, data) == expected, where
        assert outcomes(busy, index, data) == expected, where
        errors += sum(outcome[2][0] >= 64 for outcome in expected)
        history.saw(plain)
        if some.random() < 0.05:
            with way("fallback"):
                restored = copy(restored)
        if some.random() < 0.1 and len(held) < bounds.STATE_FREEZES_MAX - 1:
            held.append((busy.freeze(), digest(plain)))
        if held and some.random() < 0.1:
            frozen, at_freeze = held.pop(some.randrange(len(held)))
            assert frozen.digest() == at_freeze, where
            frozen.close()
        if index % 50 == 0:
            assert digest(plain) == digest(restored) == digest(busy), where
            assert plain.kv_range(EVERYTHING) == restored.kv_range(EVERYTHING) == busy.kv_range(EVERYTHING), where
            assert events(plain) == events(restored) == events(busy), where
    assert errors > 50, "the scenario must include many rejected commands"
    assert plain.flows_count() > 50
    assert bool(plain.imports) == (rules > 1)
    assert bool(plain.uptime_ms) == (rules > 2)
    assert plain.revision > 40, "the scenario must include many key writes"
    for frozen, at_freeze in held:
        assert frozen.digest() == at_freeze
        frozen.close()


@pytest.mark.parametrize("seed", range(3))
def test_what_is_refused_changes_nothing(seed: int) -> None:
    """After an entry whose sessionless commands all fail, the state is unchanged except for the log position."""
    history = History(seed + 100)
    machine = StateMachine()
    machine.move_on(1, 1, encode_rules(NEWEST.number))
    refused = 0
    for index, data in enumerate(history.entries(250), 2):
        before = copy(machine)
        applied = machine.apply(index, 1, data)
        history.saw(machine)
        results = [outcome.result for outcome in applied.outcomes]
        if results and all(isinstance(result, RocinanteError) for result in results):
            if any(session and before.has_session(session) for session, _, _ in applied.outcomes):
                continue  # A session stores the error.
            before.apply(index, 1, b"")
            assert digest(machine) == digest(before), f"seed {seed}, entry {index}"
            assert applied.events is None
            refused += 1
    assert refused > 20
