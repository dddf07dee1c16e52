"""Tests each condition by which an affinity classifies what the cluster has for a flow."""

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from rocinante.client.affinity.assignment import ChangeCause, ChangeNotice, FlowAssignment
from rocinante.client.affinity.clock import ClusterTimeEstimate
from rocinante.client.affinity.events import On
from rocinante.client.affinity.observations import (
    classify_absence,
    classify_record,
    is_ended_by,
    is_held,
    is_outdated,
)
from rocinante.client.affinity.states import Confirmed, Missing, Moving, Releasing, Restoring, State
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.flows import Backend, FlowRecord, encode_batch, iter_pairs, validate_batch
from rocinante.runtime_env import RuntimeEnv

OWN, OTHER, FAILED = (Backend(bytes([10, 0, 0, number]), 80) for number in range(1, 4))
KNOWN_MS, DECIDED_MS = 1000, 2000
INDEX, EXPIRES_S = 10, 60.0
CLOCK = ClusterTimeEstimate(RuntimeEnv(lambda: 0.0, lambda: 0, Random(0)))

CONFIRMED = Confirmed(OWN, KNOWN_MS)
MOVING = Moving(OWN, DECIDED_MS / 1000, KNOWN_MS, frozenset([FAILED]), FAILED, has_returned=True)
RELEASING = Releasing(DECIDED_MS / 1000, KNOWN_MS, frozenset([OWN]))
RESTORING = Restoring(OWN, KNOWN_MS, follows_loss=True)


def record(backend: Backend, updated_ms: int, mark: int = 0) -> StoredAssignment:
    (batch,) = encode_batch([FlowRecord("tcp 192.0.2.1:1000 > 198.51.100.7:443", backend=backend, mark=mark)])
    ((key, value),) = iter_pairs(batch, validate_batch(batch, records_max=1, bytes_max=len(batch)))
    return StoredAssignment(backend, 0, updated_ms, "dc1", key, value)


@pytest.mark.parametrize(
    ("state", "stored", "expected"),
    [
        (CONFIRMED, record(OWN, KNOWN_MS - 1), On.SAME),
        (CONFIRMED, record(OTHER, KNOWN_MS - 1), On.OLDER),
        (CONFIRMED, record(OTHER, KNOWN_MS), On.NEWER),
        (MOVING, record(OTHER, DECIDED_MS), On.NEWER),
        (MOVING, record(FAILED, DECIDED_MS), On.OLDER),
        (MOVING, record(FAILED, DECIDED_MS + 1), On.NEWER),
        (replace(MOVING, has_returned=False), record(FAILED, DECIDED_MS + 1), On.OLDER),
    ],
)
def test_record_is_classified_by_backend_and_time(state: State, stored: StoredAssignment, expected: On) -> None:
    assert classify_record(state, stored, CLOCK) is expected


@pytest.mark.parametrize(
    ("cause", "is_past_deadline", "has_mirror", "expected"),
    [
        (ChangeCause.DELETION, True, True, On.DELETED),
        (ChangeCause.GAP, False, True, On.DELETED),
        (ChangeCause.GAP, True, True, On.EXPIRED),
        (ChangeCause.EXPIRY, False, True, On.EXPIRED),
        (ChangeCause.UNSPECIFIED, False, False, On.EXPIRED),
        (ChangeCause.UNSPECIFIED, False, True, On.VANISHED),
    ],
)
def test_absence_is_classified_by_cause_and_deadline(
    cause: ChangeCause, is_past_deadline: bool, has_mirror: bool, expected: On
) -> None:
    assert classify_absence(cause, is_past_deadline=is_past_deadline, has_mirror=has_mirror) is expected


@pytest.mark.parametrize(
    ("stored", "index", "now_s", "expected"),
    [
        (None, INDEX - 1, 0, True),
        (None, INDEX, 0, False),
        (record(OTHER, KNOWN_MS - 1), INDEX, 0, True),
        (record(OTHER, KNOWN_MS - 1), INDEX, EXPIRES_S, False),
        (record(OTHER, KNOWN_MS), INDEX, 0, False),
        (record(OWN, KNOWN_MS - 1), INDEX, 0, False),
    ],
)
def test_response_with_earlier_index_or_decision_is_outdated(
    stored: StoredAssignment | None, index: int, now_s: float, expected: bool
) -> None:
    assignment = FlowAssignment(b"", False, CONFIRMED, 0, index=INDEX, expires_s=EXPIRES_S)
    assert is_outdated(assignment, stored, index, now_s, has_mirror=True) is expected


@pytest.mark.parametrize(
    ("state", "notice", "has_mirror", "index", "expected"),
    [
        (CONFIRMED, ChangeNotice(INDEX, ChangeCause.UNSPECIFIED), False, INDEX, True),
        (CONFIRMED, ChangeNotice(INDEX, ChangeCause.UNSPECIFIED), True, INDEX, False),
        (Missing(OWN, KNOWN_MS), ChangeNotice(INDEX, ChangeCause.UNSPECIFIED), False, INDEX, False),
        (CONFIRMED, ChangeNotice(INDEX, ChangeCause.DELETION), False, INDEX, False),
        (CONFIRMED, ChangeNotice(INDEX - 1, ChangeCause.DELETION), False, INDEX - 1, True),
        (CONFIRMED, ChangeNotice(INDEX + 1, ChangeCause.UNSPECIFIED), False, INDEX + 1, False),
        (CONFIRMED, ChangeNotice(INDEX + 1, ChangeCause.UNSPECIFIED), False, INDEX, True),
    ],
)
def test_earlier_decision_counts_after_notice_of_another_writer(
    state: State, notice: ChangeNotice, has_mirror: bool, index: int, expected: bool
) -> None:
    assignment = FlowAssignment(b"", False, state, 0, index=INDEX, expires_s=EXPIRES_S, notice=notice)
    assert is_outdated(assignment, record(OTHER, KNOWN_MS - 1), index, 0, has_mirror=has_mirror) is expected


@pytest.mark.parametrize(
    ("release", "stored", "expected"),
    [
        (RELEASING, record(OWN, DECIDED_MS), True),
        (RELEASING, record(OWN, DECIDED_MS + 1), False),
        (RELEASING, record(OTHER, KNOWN_MS), False),
        (replace(RELEASING, backends=frozenset()), record(OTHER, KNOWN_MS), True),
        (replace(RELEASING, decided_s=None), record(OWN, KNOWN_MS), True),
        (replace(RELEASING, decided_s=None), record(OWN, KNOWN_MS + 1), False),
    ],
)
def test_delayed_release_spares_other_backends_and_later_sessions(
    release: Releasing, stored: StoredAssignment, expected: bool
) -> None:
    assert is_ended_by(release, stored, CLOCK) is expected


@pytest.mark.parametrize(
    ("changes", "now_s", "expected"),
    [
        ({}, 0, True),
        ({"notice": ChangeNotice(INDEX, ChangeCause.GAP)}, 0, False),
        ({}, EXPIRES_S, False),
        ({"state": Confirmed(OWN, KNOWN_MS - 1, "dc1")}, 0, False),
        ({"state": Confirmed(OWN, KNOWN_MS, "dc2")}, 0, False),
        ({"state": Missing(OWN, KNOWN_MS)}, 0, False),
    ],
)
def test_read_record_is_held_only_if_nothing_has_happened(
    changes: dict[str, Any], now_s: float, expected: bool
) -> None:
    assignment = FlowAssignment(b"", False, Confirmed(OWN, KNOWN_MS, "dc1"), 0.0, expires_s=EXPIRES_S)
    assert is_held(replace(assignment, **changes), record(OWN, KNOWN_MS), now_s) == expected
