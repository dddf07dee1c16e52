"""Checks a history of concurrent operations on one key for linearizability, using Wing and Gong's search with Lowe's
memoization.

`check(operations)` determines whether the operations can be ordered, each between its call and its return, so that a
single copy of the key would produce the same outputs. An operation that never returned (`math.inf`) may take effect at
any time after its call, or not at all. The search is exact. After `steps_max` steps it stops with `UNKNOWN`, which a
test must treat as a failure.

Check each key separately: linearizability is a local property (Herlihy and Wing 1990, theorem 1), and the cost grows
with the number of concurrent operations. Sources: Wing and Gong 1993; Lowe 2017, "Testing for linearizability", section
4."""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

STEPS_MAX: Final = 2_000_000
"""Default step limit, which corresponds to about ten seconds of search."""


class Verdict(Enum):
    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNKNOWN = "unknown: the search reached its step limit"


class Call(NamedTuple):
    """The input of an operation. `kind` is get, put, delete or cas (compare-and-swap from `expected` to `value`)."""

    verb: str
    value: Hashable = None
    expected: Hashable = None


class Operation(NamedTuple):
    client: int
    called: float
    returned: float
    """The return time, or `math.inf` if the outcome is unknown, in which case `output` is ignored."""
    input: Call
    output: Hashable
    """For a get, the value (`None` if the key does not exist). For a cas, whether it succeeded. Unused otherwise."""

    @property
    def known(self) -> bool:
        return self.returned != math.inf


def step(state: Hashable, operation: Operation) -> tuple[bool, Hashable]:
    """Applies an operation to a key whose value is `state`. Returns whether the recorded output is possible, and the
    new value."""
    call, output = operation.input, operation.output
    if call.verb == "get":
        return not operation.known or output == state, state
    if call.verb == "cas":
        matches = state == call.expected
        return not operation.known or matches == output, call.value if matches else state
    return True, call.value if call.verb == "put" else None


@dataclass(slots=True, eq=False)
class _Event:
    """A call or return event in a doubly linked list that is ordered by time."""

    number: int
    matching: _Event | None
    """The return event of a call. `None` for a call that never returned, and for a return event."""
    is_call: bool
    before: _Event | None = None
    after: _Event | None = None

    def lift(self) -> None:
        """Removes a call and its return from the list."""
        _unlink(self)
        if self.matching is not None:
            _unlink(self.matching)

    def unlift(self) -> None:
        if self.matching is not None:
            _relink(self.matching)
        _relink(self)


def _unlink(event: _Event) -> None:
    assert event.before is not None
    event.before.after = event.after
    if event.after is not None:
        event.after.before = event.before


def _relink(event: _Event) -> None:
    assert event.before is not None
    event.before.after = event
    if event.after is not None:
        event.after.before = event


def _events(operations: Sequence[Operation]) -> _Event:
    """Builds the event list and returns its head. At equal times, calls precede returns, so the operations count as
    concurrent."""
    rows: list[tuple[float, int, _Event]] = []
    for number, operation in enumerate(operations):
        if operation.returned < operation.called:
            raise ValueError(f"operation {number} returns before it is called")
        back: _Event | None = None
        if operation.known:
            back = _Event(number, None, is_call=False)
            rows.append((operation.returned, 1, back))
        rows.append((operation.called, 0, _Event(number, back, is_call=True)))
    rows.sort(key=lambda row: (row[0], row[1], row[2].number))
    head = last = _Event(-1, None, is_call=False)
    for _, _, event in rows:
        last.after, event.before = event, last
        last = event
    return head


def _equivalent_predecessors(operations: Sequence[Operation]) -> dict[int, int]:
    """Maps each write with an unknown outcome to the latest earlier such write with the same visible effect, if any.

    Values that no operation reads or compares are interchangeable. The earlier write can always substitute for the
    later one, so the search uses them in order instead of trying every subset."""
    visible = {each.output for each in operations if each.input.verb == "get" and each.known}
    visible |= {each.input.expected for each in operations} | {None}
    last: dict[tuple[object, ...], int] = {}
    found = {}
    for number, (_, _, returned, call, _) in sorted(enumerate(operations), key=lambda pair: pair[1].called):
        if returned == math.inf:
            effect = (call.verb, call.expected, (call.value,) if call.value in visible else ())
            if effect in last:
                found[number] = last[effect]
            last[effect] = number
    return found


def check(operations: Sequence[Operation], *, steps_max: int = STEPS_MAX) -> Verdict:
    """Returns whether a history of operations on one key is linearizable. Raises `ValueError` if an operation returns
    before it is called."""
    head, predecessors = _events(operations), _equivalent_predecessors(operations)
    left = sum(operation.known for operation in operations)
    state: Hashable = None
    done = 0
    seen: set[tuple[int, Hashable]] = set()
    stack: list[tuple[_Event, Hashable]] = []
    event = head.after
    for _ in range(steps_max):
        if not left:
            return Verdict.LINEARIZABLE
        assert event is not None, "the event list ended although return events remain"
        if event.is_call:
            operation = operations[event.number]
            possible, following = step(state, operation)
            if not operation.known:
                is_next = event.number not in predecessors or done >> predecessors[event.number] & 1
                possible = bool(is_next) and following != state  # a no-op is equivalent to never taking effect
            if possible:
                key = (done | 1 << event.number, following)
                if key not in seen:
                    seen.add(key)
                    stack.append((event, state))
                    state, done = following, key[0]
                    left -= operation.known
                    event.lift()
                    event = head.after
                    continue
            event = event.after
        else:
            if not stack:
                return Verdict.NOT_LINEARIZABLE
            event, state = stack.pop()
            done ^= 1 << event.number
            left += operations[event.number].known
            event.unlift()
            event = event.after
    return Verdict.UNKNOWN
