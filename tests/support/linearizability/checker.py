"""Is a history of concurrent calls on one key linearizable? Wing and Gong's search with Lowe's memo.

Contract: `check(operations)` says whether there is an order of the calls, each somewhere between its call and its
return, in which a single copy of the key would have answered as it did. A call without a return (`math.inf`)
may have happened at any time after its call, or never. The search is exact; after `steps_max` steps it gives up with
`UNKNOWN`, which a test must count as a failure.

Check each key by itself: linearizability is local (Herlihy and Wing 1990, theorem 1), and the cost grows with what is
concurrent. Sources: Wing and Gong 1993; Lowe 2017, "Testing for linearizability", section 4.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

STEPS_MAX: Final = 2_000_000
"""About ten seconds of search."""


class Verdict(Enum):
    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNKNOWN = "unknown: the search was given up"


class Call(NamedTuple):
    """`verb`: get, put, delete, or cas (`expected` → `value`)."""

    verb: str
    value: Hashable = None
    expected: Hashable = None


class Operation(NamedTuple):
    client: int
    called: float
    returned: float
    """`math.inf`: nobody knows the outcome. `output` is not looked at then."""
    input: Call
    output: Hashable
    """Of a get the value (None: there is none), of a cas whether it was done, of the others nothing."""

    @property
    def known(self) -> bool:
        return self.returned != math.inf


def step(state: Hashable, operation: Operation) -> tuple[bool, Hashable]:
    """Whether a key with this value could have answered so, and its value afterwards."""
    call, output = operation.input, operation.output
    if call.verb == "get":
        return not operation.known or output == state, state
    if call.verb == "cas":
        matches = state == call.expected
        return not operation.known or matches == output, call.value if matches else state
    return True, call.value if call.verb == "put" else None


@dataclass(slots=True, eq=False)
class _Event:
    """A call or a return, in a doubly linked list in the order of time."""

    number: int
    matching: _Event | None
    """Of a call: its return, None where there is none. Of a return: itself."""
    is_call: bool
    before: _Event | None = None
    after: _Event | None = None

    def lift(self) -> None:
        """Takes a call and its return out of the list."""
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
    """The head of the list. At one and the same time calls stand before returns: then they are concurrent."""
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
    """Maps each write with an unknown outcome to the last earlier one that has the same visible effect, if any.

    A value that no call reads or compares is as good as any other such value. The earlier write can always take the
    place of the later one, so the search uses them in order, and need not try every subset.
    """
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
    """See the module. Raises ValueError for an operation that returns before it is called."""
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
        assert event is not None, "returns are left, so the list has not come to its end"
        if event.is_call:
            operation = operations[event.number]
            possible, following = step(state, operation)
            if not operation.known:
                is_next = event.number not in predecessors or done >> predecessors[event.number] & 1
                possible = bool(is_next) and following != state  # without an effect, it may as well never happen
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
