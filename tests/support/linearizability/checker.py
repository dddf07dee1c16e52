"""Checks a history of concurrent operations on one key for linearizability, using Wing and Gong's search with Lowe's
memoization.

`check(operations)` determines whether the operations can be ordered, each between its call and its return, so that a
single copy of the key would produce the same outputs. An operation that never returned (`math.inf`) may take effect at
any time after its call, or not at all. The search is exact. After `steps_max` steps it stops with `UNKNOWN`, which a
test must treat as a failure.

Check each key separately: linearizability is a local property (Herlihy and Wing 1990, theorem 1), and the cost grows
with the number of concurrent operations. Sources: Wing and Gong 1993; Lowe 2017, "Testing for linearizability", section
4."""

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

    kind: str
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
    def has_returned(self) -> bool:
        return self.returned != math.inf


def apply_operation(state: Hashable, operation: Operation) -> tuple[bool, Hashable]:
    """Applies an operation to a key whose value is `state`. Returns whether the recorded output is possible, and the
    new value."""
    call, output = operation.input, operation.output
    if call.kind == "get":
        return not operation.has_returned or output == state, state
    if call.kind == "cas":
        matches = state == call.expected
        return not operation.has_returned or matches == output, call.value if matches else state
    return True, call.value if call.kind == "put" else None


@dataclass(slots=True, eq=False)
class _Event:
    """A call or return event in a doubly linked list that is ordered by time."""

    number: int
    matching: _Event | None
    """The return event of a call. `None` for a call that never returned, and for a return event."""
    is_call: bool
    previous: _Event | None = None
    next_event: _Event | None = None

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
    assert event.previous is not None
    event.previous.next_event = event.next_event
    if event.next_event is not None:
        event.next_event.previous = event.previous


def _relink(event: _Event) -> None:
    assert event.previous is not None
    event.previous.next_event = event
    if event.next_event is not None:
        event.next_event.previous = event


def _build_event_list(operations: Sequence[Operation]) -> _Event:
    """Builds the event list and returns its head. At equal times, calls precede returns, so the operations count as
    concurrent."""
    rows: list[tuple[float, int, _Event]] = []
    for number, operation in enumerate(operations):
        if operation.returned < operation.called:
            raise ValueError(f"operation {number} returns before it is called")
        return_event: _Event | None = None
        if operation.has_returned:
            return_event = _Event(number, None, is_call=False)
            rows.append((operation.returned, 1, return_event))
        rows.append((operation.called, 0, _Event(number, return_event, is_call=True)))
    rows.sort(key=lambda row: (row[0], row[1], row[2].number))
    head = last = _Event(-1, None, is_call=False)
    for _, _, event in rows:
        last.next_event, event.previous = event, last
        last = event
    return head


def _equivalent_predecessors(operations: Sequence[Operation]) -> dict[int, int]:
    """Maps each write with an unknown outcome to the latest earlier such write with the same visible effect, if any.

    Values that no operation reads or compares are interchangeable. The earlier write can always substitute for the
    later one, so the search uses them in order instead of trying every subset."""
    visible = {operation.output for operation in operations if operation.input.kind == "get" and operation.has_returned}
    visible |= {operation.input.expected for operation in operations} | {None}
    last_by_effect: dict[tuple[object, ...], int] = {}
    predecessors = {}
    for number, (_, _, returned, call, _) in sorted(enumerate(operations), key=lambda pair: pair[1].called):
        if returned == math.inf:
            effect = (call.kind, call.expected, (call.value,) if call.value in visible else ())
            if effect in last_by_effect:
                predecessors[number] = last_by_effect[effect]
            last_by_effect[effect] = number
    return predecessors


def check(operations: Sequence[Operation], *, steps_max: int = STEPS_MAX) -> Verdict:
    """Returns whether a history of operations on one key is linearizable. Raises `ValueError` if an operation returns
    before it is called."""
    head, predecessors = _build_event_list(operations), _equivalent_predecessors(operations)
    remaining = sum(operation.has_returned for operation in operations)
    state: Hashable = None
    linearized = 0
    seen: set[tuple[int, Hashable]] = set()
    stack: list[tuple[_Event, Hashable]] = []
    event = head.next_event
    for _ in range(steps_max):
        if not remaining:
            return Verdict.LINEARIZABLE
        assert event is not None, "the event list ended although return events remain"
        if event.is_call:
            operation = operations[event.number]
            possible, next_state = apply_operation(state, operation)
            if not operation.has_returned:
                is_next = event.number not in predecessors or linearized >> predecessors[event.number] & 1
                possible = bool(is_next) and next_state != state  # a no-op is equivalent to never taking effect
            if possible:
                key = (linearized | 1 << event.number, next_state)
                if key not in seen:
                    seen.add(key)
                    stack.append((event, state))
                    state, linearized = next_state, key[0]
                    remaining -= operation.has_returned
                    event.lift()
                    event = head.next_event
                    continue
            event = event.next_event
        else:
            if not stack:
                return Verdict.NOT_LINEARIZABLE
            event, state = stack.pop()
            linearized ^= 1 << event.number
            remaining += operations[event.number].has_returned
            event.unlift()
            event = event.next_event
    return Verdict.UNKNOWN
