"""Tests every cell of the affinity's transition table. A cell that `EXPECTED` does not list must change nothing."""

from dataclasses import replace
from typing import get_args

import pytest

from rocinante.client.affinity.assignment import ConflictReason
from rocinante.client.affinity.events import Event, On
from rocinante.client.affinity.states import (
    Claiming,
    Confirmed,
    Dormant,
    Guessed,
    Missing,
    Moving,
    Recalled,
    Released,
    Releasing,
    Replacing,
    Restoring,
    State,
    Unknown,
    Unverified,
)
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.client.affinity.transitions import TRANSITIONS, Step, step
from rocinante.flows import Backend

OWN, OTHER, CHOSEN, FORMER = (Backend(bytes([10, 0, 0, number]), 80) for number in range(4))
THEN_S, NOW_S = 1.0, 2.0
KNOWN_MS, RECORD_MS = 100, 200

CLAIMING = Claiming(OWN, THEN_S)
GUESSED = Guessed(OWN, THEN_S)
MOVING = Moving(OWN, THEN_S, KNOWN_MS, frozenset([FORMER]), FORMER)
RELEASING = Releasing(THEN_S, KNOWN_MS, frozenset([FORMER]))
MISSING = Missing(OWN, KNOWN_MS)
UNVERIFIED = Unverified(OWN, KNOWN_MS)
RESTORING = Restoring(OWN, KNOWN_MS)
KEPT = Confirmed(OWN, RECORD_MS, "dc2")
ADOPTED = Confirmed(OTHER, RECORD_MS, "dc2")
OVERTAKEN = Step(ADOPTED, ConflictReason.LOST)
RELEASING_AGAIN = Releasing(None, RECORD_MS, frozenset([OTHER]), has_returned=True)
CLAIMING_AGAIN = Claiming(CHOSEN, NOW_S, follows_release=True)


def moving(known_ms: int, *failed: Backend) -> Moving:
    return Moving(CHOSEN, NOW_S, known_ms, frozenset([OWN, *failed]), OWN)


def releasing(known_ms: int, *backends: Backend) -> Releasing:
    return Releasing(NOW_S, known_ms, frozenset(backends))


Row = dict[On, State | Step]
CLAIM_ROW: Row = {On.MOVE: moving(0), On.RELEASE: releasing(0, OWN), On.SAME: KEPT, On.IDLE: Unknown()}
RECORD_ROW: Row = {
    On.MOVE: moving(KNOWN_MS),
    On.RELEASE: releasing(KNOWN_MS, OWN),
    On.SAME: KEPT,
    On.DELETED | On.IDLE: Unknown(),
}
EXPECTED: dict[State, Row] = {
    Unknown(): {
        On.RECALL: Recalled(OTHER, RECORD_MS),
        On.CLAIM: Claiming(CHOSEN, NOW_S),
        On.MOVE: moving(0),
        On.RELEASE: releasing(0),
        On.SAME: KEPT,
        On.NEWER | On.OLDER: ADOPTED,
        On.REVIVED: RELEASING_AGAIN,
    },
    CLAIMING: {
        **CLAIM_ROW,
        On.FALLBACK: GUESSED,
        On.NEWER: ADOPTED,
        On.OLDER: replace(CLAIMING, expected=OTHER),
        On.REFUSED: replace(CLAIMING, follows_release=True),
    },
    GUESSED: {
        **CLAIM_ROW,
        On.NEWER: Step(ADOPTED, ConflictReason.FALLBACK),
        On.OLDER: replace(GUESSED, expected=OTHER),
        On.REFUSED: Released(),
    },
    MOVING: {
        On.MOVE: moving(KNOWN_MS, FORMER),
        On.RELEASE: releasing(KNOWN_MS, OWN, FORMER),
        On.FALLBACK: replace(MOVING, has_returned=True),
        On.SAME: KEPT,
        On.NEWER: ADOPTED,
        On.OLDER: replace(MOVING, expected=OTHER),
        On.PRECEDED: replace(MOVING, known_ms=RECORD_MS),
        On.REFUSED: Released(),
        On.IDLE: Unknown(),
    },
    RELEASING: {
        On.CLAIM: Replacing(RELEASING, CLAIMING_AGAIN),
        On.MOVE: Replacing(RELEASING, moving(0)),
        On.RELEASE: releasing(KNOWN_MS, FORMER),
        On.FALLBACK: replace(RELEASING, has_returned=True),
        On.PRECEDED: replace(RELEASING, known_ms=RECORD_MS),
        On.RELEASED: Released(),
        On.IDLE: Unknown(),
    },
    Replacing(RELEASING, CLAIMING): {
        On.MOVE: Replacing(RELEASING, moving(0)),
        On.RELEASE: releasing(KNOWN_MS, OWN, FORMER),
        On.FALLBACK: Replacing(RELEASING, GUESSED),
        On.PRECEDED: Replacing(replace(RELEASING, known_ms=RECORD_MS), CLAIMING),
        On.RELEASED: replace(CLAIMING, follows_release=True),
        On.IDLE: Unknown(),
    },
    Released(): {
        On.CLAIM: CLAIMING_AGAIN,
        On.MOVE: moving(0),
        On.RELEASE: releasing(0),
        On.CAUGHT_UP | On.IDLE: Unknown(),
    },
    Confirmed(OWN, KNOWN_MS, "dc1"): {
        **RECORD_ROW,
        On.NEWER | On.OLDER: Step(ADOPTED, ConflictReason.DATACENTER),
        On.EXPIRED: MISSING,
        On.VANISHED: Dormant(OWN, KNOWN_MS),
        On.LOST: UNVERIFIED,
    },
    Recalled(OWN, KNOWN_MS): {
        **RECORD_ROW,
        On.FALLBACK: Confirmed(OWN, KNOWN_MS),
        On.NEWER | On.OLDER: ADOPTED,
        On.EXPIRED | On.VANISHED: Unknown(),
        On.LOST: UNVERIFIED,
    },
    UNVERIFIED: {
        **RECORD_ROW,
        On.NEWER: OVERTAKEN,
        On.OLDER: replace(RESTORING, follows_loss=True, expected=OTHER),
        On.EXPIRED | On.VANISHED: replace(RESTORING, follows_loss=True),
    },
    MISSING: {**RECORD_ROW, On.NEWER | On.OLDER: OVERTAKEN, On.LOST: UNVERIFIED, On.CAUGHT_UP: RESTORING},
    Dormant(OWN, KNOWN_MS): {**RECORD_ROW, On.LOOKUP: MISSING, On.NEWER | On.OLDER: OVERTAKEN, On.LOST: UNVERIFIED},
    RESTORING: {
        **RECORD_ROW,
        On.NEWER: OVERTAKEN,
        On.OLDER: replace(RESTORING, expected=OTHER),
        On.REVIVED: RELEASING_AGAIN,
        On.REFUSED: Released(),
        On.LOST: replace(RESTORING, follows_loss=True),
    },
}


def make_event(kind: On) -> Event:
    has_record = kind in On.RECALL | On.SAME | On.NEWER | On.OLDER | On.REVIVED | On.PRECEDED
    record = StoredAssignment(OWN if kind is On.SAME else OTHER, 0, RECORD_MS, "dc2", b"", b"")
    return Event(kind, NOW_S, record if has_record else None, CHOSEN, OWN, ConflictReason.DATACENTER)


@pytest.mark.parametrize("state_type", get_args(State))
def test_table_lists_every_event_once(state_type: type[State]) -> None:
    assert sorted(kind for kinds in TRANSITIONS[state_type] for kind in kinds) == list(On)


@pytest.mark.parametrize("state_type", TRANSITIONS)
def test_every_cell_has_its_specified_result(state_type: type[State]) -> None:
    (state,) = (state for state in EXPECTED if type(state) is state_type)
    results = {kind: result for kinds, result in EXPECTED[state].items() for kind in kinds}
    for kind in On:
        expected = results.get(kind, state)
        actual = step(state, make_event(kind))
        assert actual == (expected if isinstance(expected, Step) else Step(expected)), kind.name
        assert (actual.state is state) == (kind not in results), kind.name


@pytest.mark.parametrize(
    ("state", "kind", "expected"),
    [
        (replace(MOVING, has_returned=True), On.NEWER, Step(ADOPTED, ConflictReason.FALLBACK)),
        (Recalled(OWN, KNOWN_MS, is_in_use=True), On.EXPIRED, Step(MISSING)),
        (Replacing(RELEASING, GUESSED), On.RELEASED, Step(replace(GUESSED, follows_release=True))),
    ],
)
def test_cell_depends_on_whether_backend_was_used(state: State, kind: On, expected: Step) -> None:
    assert step(state, make_event(kind)) == expected
