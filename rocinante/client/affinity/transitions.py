"""The state machine of a flow in an affinity: a pure function of a state (`states.py`) and an event (`events.py`).

`TRANSITIONS`, at the end of this module, defines it. Each row lists every kind of event once, so a new state or event
needs a decision for each of its cells. `_keep` marks the events that change nothing, and `_impossible` those that
cannot occur. For speed, `AssignmentTable` inlines three cells: a claim, its confirmation, and a first lookup in the
mirror.

These are the usual paths:

    new flow           Unknown -> Claiming -> Confirmed
    during an outage   Unknown -> Claiming -> Guessed -> Confirmed
    certain result     Unknown -> Guessed -> Confirmed
    failed backend     Confirmed -> Moving -> Confirmed
    release            Confirmed -> Releasing -> Released -> Unknown
    expiry in use      Confirmed -> Missing -> Restoring -> Confirmed
    loss of data       Confirmed -> Unverified -> Restoring -> Confirmed
    restart            Unknown -> Recalled -> Confirmed

A step has one explicit effect, the conflict to report. `AssignmentTable` derives all others from the new state."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, NamedTuple

from rocinante.client.affinity.assignment import ConflictReason
from rocinante.client.affinity.events import Event, On
from rocinante.client.affinity.states import (
    BackendWrite,
    Claiming,
    Confirmed,
    Dormant,
    Guessed,
    Missing,
    Moving,
    Recalled,
    Recorded,
    Released,
    Releasing,
    Replacing,
    Restoring,
    State,
    Unknown,
    Unverified,
    is_awaited,
)


class Step(NamedTuple):
    state: State
    conflict: ConflictReason | None = None
    """Set if the step replaces a backend that the application may have used."""


def step(state: State, event: Event) -> Step:
    """Returns the result of an event. An event without effect returns the same state object."""
    return _CELLS[type(state)][event.kind](state, event)


def can_occur(state: State, kind: On) -> bool:
    return _CELLS[type(state)][kind] is not _impossible


def _keep(state: State, _event: Event) -> Step:
    return Step(state)


def _impossible(state: State, _event: Event) -> Step:
    """Ignores an event that only a bug can cause. An exception would stop a load balancer because of one flow, so it is
    left to `AssignmentTable.check_invariants`."""
    return Step(state)


def _forget(_state: State, _event: Event) -> Step:
    return Step(Unknown())


def _adopt(state: State, event: Event) -> Step:
    record = event.record
    assert record is not None
    confirmed = Confirmed(record.backend, record.updated_ms, record.origin)
    if state.backend is None or is_awaited(state) or state.backend == record.backend:
        return Step(confirmed)
    if isinstance(state, Confirmed):
        return Step(confirmed, event.reason)
    return Step(confirmed, ConflictReason.LOST if isinstance(state, Recorded) else ConflictReason.FALLBACK)


# --- claims and moves


def _claim(state: State, event: Event) -> Step:
    assert event.choice is not None
    return Step(Claiming(event.choice, event.now_s, follows_release=isinstance(state, Released)))


def _claim_again(state: Claiming, _event: Event) -> Step:
    """Repeats a claim whose caller still waits, and which is therefore later than any release."""
    return Step(replace(state, follows_release=True))


def _guess(state: Claiming, _event: Event) -> Step:
    return Step(Guessed(state.backend, state.decided_s, state.follows_release, state.expected))


def _move(state: State, event: Event) -> Step:
    assert event.choice is not None
    assert event.failed is not None
    failed = frozenset((event.failed, *(state.failed if isinstance(state, Moving) else ())))
    return Step(Moving(event.choice, event.now_s, state.known_ms, failed, event.failed))


def _stop_waiting(state: Moving | Releasing, _event: Event) -> Step:
    return Step(replace(state, has_returned=True))


def _overwrite(state: BackendWrite, event: Event) -> Step:
    assert event.record is not None
    return Step(replace(state, expected=event.record.backend))


def _outrank(state: Moving | Releasing, event: Event) -> Step:
    """Makes a decision outrank this process's previous write, which may have been stamped after it."""
    assert event.record is not None
    return Step(replace(state, known_ms=max(state.known_ms, event.record.updated_ms)))


# --- releases


def _release(state: State, event: Event) -> Step:
    backends = {state.backend}
    for part in (state.release, state.successor) if isinstance(state, Replacing) else (state,):
        if isinstance(part, Moving):
            backends |= part.failed
        elif isinstance(part, Releasing):
            backends |= part.backends
    return Step(Releasing(event.now_s, state.known_ms, frozenset(filter(None, backends))))


def _release_again(_state: State, event: Event) -> Step:
    assert event.record is not None
    return Step(Releasing(None, event.record.updated_ms, frozenset([event.record.backend]), has_returned=True))


def _hide_record(_state: State, _event: Event) -> Step:
    """Follows a response that shows a release, which the mirror may not have seen yet."""
    return Step(Released())


def _step_successor(state: Releasing | Replacing, event: Event) -> Step:
    """Applies an event to the assignment that follows a pending release."""
    release, previous = (state.release, state.successor) if isinstance(state, Replacing) else (state, Released())
    successor = step(previous, event).state
    assert isinstance(successor, Claiming | Guessed | Moving)
    return Step(Replacing(release, successor))


def _step_release(state: Replacing, event: Event) -> Step:
    release = step(state.release, event).state
    assert isinstance(release, Releasing)
    return Step(Replacing(release, state.successor))


def _start_successor(state: Replacing, _event: Event) -> Step:
    """Continues after the release. The cluster never saw a backend that has failed since, so a move is a claim."""
    successor = state.successor
    claim = Claiming if is_awaited(successor) else Guessed
    return Step(claim(successor.backend, successor.decided_s, follows_release=True))


# --- saved, expired and lost records


def _become(target: type[Confirmed | Unverified | Missing | Dormant | Restoring]) -> Callable[[Recorded, Event], Step]:
    return lambda state, _event: Step(target(state.backend, state.known_ms))


def _recall(_state: Unknown, event: Event) -> Step:
    assert event.record is not None
    return Step(Recalled(event.record.backend, event.record.updated_ms))


def _resume_repair_or(otherwise: Callable[[Recalled, Event], Step]) -> Callable[[Recalled, Event], Step]:
    """Returns a transition that treats a record as `Unverified` if the previous process had yet to repair it."""

    def transition(state: Recalled, event: Event) -> Step:
        return step(Unverified(state.backend, state.known_ms), event) if state.follows_loss else otherwise(state, event)

    return transition


def _keep_if_in_use(state: Recalled, _event: Event) -> Step:
    return Step(Missing(state.backend, state.known_ms) if state.is_in_use else Unknown())


def _restore_lost(state: Recorded, event: Event) -> Step:
    expected = None if event.record is None else event.record.backend
    return Step(Restoring(state.backend, state.known_ms, follows_loss=True, expected=expected))


_FOUND: Final = On.SAME | On.NEWER | On.OLDER
_USED: Final = On.LOOKUP | On.CLAIM
_READ_AS_ABSENT: Final = On.EXPIRED | On.VANISHED
_WRITE_RESULT: Final = On.REVIVED | On.REFUSED | On.RELEASED
_NEVER_WHILE_PENDING: Final = On.RECALL | _READ_AS_ABSENT | On.CAUGHT_UP
"""A flow with a pending write is not read, and does not wait for the stream."""
_NEVER_WHILE_READABLE: Final = On.RECALL | _WRITE_RESULT

TRANSITIONS: Final[dict[type[State], dict[On, Callable[[Any, Event], Step]]]] = {
    Unknown: {
        On.RECALL: _recall,
        On.CLAIM: _claim,
        On.MOVE: _move,
        On.RELEASE: _release,
        _FOUND: _adopt,
        On.REVIVED: _release_again,
        On.LOOKUP | On.FALLBACK | On.PRECEDED | On.DELETED | _READ_AS_ABSENT | On.REFUSED | On.RELEASED: _impossible,
        On.LOST | On.CAUGHT_UP | On.IDLE: _impossible,
    },
    Claiming: {
        On.MOVE: _move,
        On.RELEASE: _release,
        On.FALLBACK: _guess,
        On.SAME | On.NEWER: _adopt,
        On.OLDER: _overwrite,
        On.REFUSED: _claim_again,
        On.IDLE: _forget,
        _USED | On.PRECEDED | On.DELETED | On.LOST: _keep,
        _NEVER_WHILE_PENDING | On.REVIVED | On.RELEASED: _impossible,
    },
    Guessed: {
        On.MOVE: _move,
        On.RELEASE: _release,
        On.SAME | On.NEWER: _adopt,
        On.OLDER: _overwrite,
        On.REFUSED: _hide_record,
        On.IDLE: _forget,
        _USED | On.PRECEDED | On.DELETED | On.LOST: _keep,
        _NEVER_WHILE_PENDING | On.FALLBACK | On.REVIVED | On.RELEASED: _impossible,
    },
    Moving: {
        On.MOVE: _move,
        On.RELEASE: _release,
        On.FALLBACK: _stop_waiting,
        On.SAME | On.NEWER: _adopt,
        On.OLDER: _overwrite,
        On.PRECEDED: _outrank,
        On.REFUSED: _hide_record,
        On.IDLE: _forget,
        _USED | On.DELETED | On.LOST: _keep,
        _NEVER_WHILE_PENDING | On.REVIVED | On.RELEASED: _impossible,
    },
    Releasing: {
        On.CLAIM | On.MOVE: _step_successor,
        On.RELEASE: _release,
        On.FALLBACK: _stop_waiting,
        On.PRECEDED: _outrank,
        On.RELEASED: _hide_record,
        On.IDLE: _forget,
        On.DELETED | On.LOST: _keep,
        _NEVER_WHILE_PENDING | On.LOOKUP | _FOUND | On.REVIVED | On.REFUSED: _impossible,
    },
    Replacing: {
        On.MOVE | On.FALLBACK: _step_successor,
        On.RELEASE: _release,
        On.PRECEDED: _step_release,
        On.RELEASED: _start_successor,
        On.IDLE: _forget,
        _USED | On.DELETED | On.LOST: _keep,
        _NEVER_WHILE_PENDING | _FOUND | On.REVIVED | On.REFUSED: _impossible,
    },
    Released: {
        On.CLAIM: _claim,
        On.MOVE: _move,
        On.RELEASE: _release,
        On.CAUGHT_UP | On.IDLE: _forget,
        On.PRECEDED | On.LOST: _keep,
        On.LOOKUP | On.RECALL | On.FALLBACK | _FOUND | On.DELETED | _READ_AS_ABSENT | _WRITE_RESULT: _impossible,
    },
    Confirmed: {
        On.MOVE: _move,
        On.RELEASE: _release,
        _FOUND: _adopt,
        On.DELETED | On.IDLE: _forget,
        On.EXPIRED: _become(Missing),
        On.VANISHED: _become(Dormant),
        On.LOST: _become(Unverified),
        _USED | On.PRECEDED: _keep,
        _NEVER_WHILE_READABLE | On.FALLBACK | On.CAUGHT_UP: _impossible,
    },
    Recalled: {
        On.MOVE: _move,
        On.RELEASE: _release,
        On.FALLBACK: _resume_repair_or(_become(Confirmed)),
        On.SAME | On.NEWER: _adopt,
        On.OLDER: _resume_repair_or(_adopt),
        On.DELETED | On.VANISHED | On.IDLE: _forget,
        On.EXPIRED: _resume_repair_or(_keep_if_in_use),
        On.LOST: _become(Unverified),
        _USED | On.PRECEDED: _keep,
        _NEVER_WHILE_READABLE | On.CAUGHT_UP: _impossible,
    },
    Unverified: {
        On.MOVE: _move,
        On.RELEASE: _release,
        On.SAME | On.NEWER: _adopt,
        On.OLDER | On.EXPIRED | On.VANISHED: _restore_lost,
        On.DELETED | On.IDLE: _forget,
        _USED | On.PRECEDED | On.LOST: _keep,
        _NEVER_WHILE_READABLE | On.FALLBACK | On.CAUGHT_UP: _impossible,
    },
    Missing: {
        On.MOVE: _move,
        On.RELEASE: _release,
        _FOUND: _adopt,
        On.DELETED | On.IDLE: _forget,
        On.LOST: _become(Unverified),
        On.CAUGHT_UP: _become(Restoring),
        _USED | On.PRECEDED | _READ_AS_ABSENT: _keep,
        _NEVER_WHILE_READABLE | On.FALLBACK: _impossible,
    },
    Dormant: {
        On.LOOKUP: _become(Missing),
        On.MOVE: _move,
        On.RELEASE: _release,
        _FOUND: _adopt,
        On.DELETED | On.IDLE: _forget,
        On.LOST: _become(Unverified),
        On.CLAIM | On.PRECEDED | _READ_AS_ABSENT: _keep,
        _NEVER_WHILE_READABLE | On.FALLBACK | On.CAUGHT_UP: _impossible,
    },
    Restoring: {
        On.MOVE: _move,
        On.RELEASE: _release,
        On.SAME | On.NEWER: _adopt,
        On.OLDER: _overwrite,
        On.REVIVED: _release_again,
        On.REFUSED: _hide_record,
        On.DELETED | On.IDLE: _forget,
        On.LOST: _restore_lost,
        _USED | On.PRECEDED: _keep,
        _NEVER_WHILE_PENDING | On.FALLBACK | On.RELEASED: _impossible,
    },
}
_CELLS: Final = {
    state: {kind: transition for kinds, transition in row.items() for kind in kinds}
    for state, row in TRANSITIONS.items()
}
