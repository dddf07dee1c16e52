"""Tests the linearizability checker against histories with known verdicts and against a brute-force search."""

import math
from collections.abc import Hashable, Sequence
from itertools import permutations
from random import Random

import pytest

from tests.support.linearizability.checker import Call, Operation, Verdict, apply_operation, check

YES, NO = Verdict.LINEARIZABLE, Verdict.NOT_LINEARIZABLE


def op(called: float, returned: float | None, kind: str, *arguments: Hashable, output: Hashable = None) -> Operation:
    """Builds an operation. `returned` is `None` if the outcome is unknown."""
    return Operation(0, called, math.inf if returned is None else returned, Call(kind, *arguments), output)


CASES: list[tuple[str, Verdict, list[Operation]]] = [
    ("empty history", YES, []),
    ("read of missing key", YES, [op(0, 1, "get")]),
    ("read of unwritten value", NO, [op(0, 1, "get", output="a")]),
    ("read after write", YES, [op(0, 1, "put", "a"), op(2, 3, "get", output="a")]),
    ("stale read", NO, [op(0, 1, "put", "a"), op(2, 3, "put", "b"), op(4, 5, "get", output="a")]),
    ("lost write", NO, [op(0, 1, "put", "a"), op(2, 3, "get")]),
    ("read concurrent with write sees old value", YES, [op(0, 5, "put", "a"), op(1, 2, "get")]),
    ("read concurrent with write sees new value", YES, [op(0, 5, "put", "a"), op(1, 2, "get", output="a")]),
    (
        "non-monotonic reads during write",
        NO,
        [op(0, 9, "put", "a"), op(1, 2, "get", output="a"), op(3, 4, "get")],
    ),
    (
        "operations with equal timestamps are concurrent",
        YES,
        [op(0, 1, "put", "a"), op(1, 2, "get")],
    ),
    ("indeterminate write never takes effect", YES, [op(0, None, "put", "a"), op(1, 2, "get"), op(3, 4, "get")]),
    (
        "indeterminate write takes effect late",
        YES,
        [op(0, None, "put", "a"), op(1, 2, "get"), op(3, 4, "get", output="a")],
    ),
    (
        "indeterminate write takes effect twice",
        NO,
        [
            op(0, None, "put", "a"),
            op(1, 2, "get", output="a"),
            op(3, 4, "put", "b"),
            op(5, 6, "get", output="a"),
        ],
    ),
    (
        "indeterminate write takes effect before its call",
        NO,
        [op(1, 2, "get", output="a"), op(3, None, "put", "a")],
    ),
    (
        "one of two concurrent swaps succeeds",
        YES,
        [
            op(0, 1, "put", "a"),
            op(2, 5, "cas", "b", "a", output=True),
            op(3, 6, "cas", "c", "a", output=False),
            op(7, 8, "get", output="b"),
        ],
    ),
    (
        "both concurrent swaps succeed",
        NO,
        [
            op(0, 1, "put", "a"),
            op(2, 5, "cas", "b", "a", output=True),
            op(3, 6, "cas", "c", "a", output=True),
        ],
    ),
    (
        "swap fails despite matching value",
        NO,
        [op(0, 1, "put", "a"), op(2, 3, "cas", "b", "a", output=False)],
    ),
    ("read after delete", YES, [op(0, 1, "put", "a"), op(2, 3, "delete"), op(4, 5, "get")]),
    ("lost delete", NO, [op(0, 1, "put", "a"), op(2, 3, "delete"), op(4, 5, "get", output="a")]),
]


@pytest.mark.parametrize(("verdict", "history"), [case[1:] for case in CASES], ids=[case[0] for case in CASES])
def test_checker_classifies_known_histories_as_linearizable_or_not(verdict: Verdict, history: list[Operation]) -> None:
    assert check(history) is verdict


def check_by_brute_force(history: Sequence[Operation]) -> Verdict:
    """Checks a history by trying every order of the operations, with every subset of those that never returned."""
    known = [operation for operation in history if operation.has_returned]
    unknown = [operation for operation in history if not operation.has_returned]
    for subset_mask in range(1 << len(unknown)):
        for order in permutations(
            known + [operation for bit, operation in enumerate(unknown) if subset_mask >> bit & 1]
        ):
            if any(order[b].returned < order[a].called for a in range(len(order)) for b in range(a + 1, len(order))):
                continue
            state: Hashable = None
            for operation in order:
                possible, state = apply_operation(state, operation)
                if not possible:
                    break
            else:
                return YES
    return NO


def random_history(random: Random) -> list[Operation]:
    history: list[Operation] = []
    for _ in range(random.randint(1, 5)):
        called = random.randint(0, 8)
        returned = None if random.random() < 0.35 else called + random.randint(1, 5)
        kind = random.choice(("get", "get", "put", "cas"))
        value, expected = random.choice("ab"), random.choice("ab")
        if kind == "get":
            history.append(op(called, returned, "get", output=random.choice((None, "a", "b"))))
        elif kind == "put":
            history.append(op(called, returned, "put", value))
        else:
            history.append(op(called, returned, "cas", value, expected, output=random.random() < 0.5))
    return history


def test_check_agrees_with_brute_force_search() -> None:
    verdicts = []
    for seed in range(1500):
        history = random_history(Random(seed))
        verdict = check(history)
        assert verdict is check_by_brute_force(history), f"seed {seed}"
        verdicts.append(verdict)
    assert 200 < verdicts.count(YES) < 1300, "the generated verdicts are too unbalanced"


def test_check_handles_many_indeterminate_writes() -> None:
    """A long outage leaves dozens of writes with an unknown outcome, most of which never took effect."""
    history = [op(number, None, "put", f"lost {number}") for number in range(12)]
    history += [op(number, None, "delete") for number in range(12)]
    history += [op(number, None, "cas", f"swapped {number}", "a") for number in range(12)]
    history += [op(40, 41, "put", "a"), op(42, 43, "get", output="lost 7"), op(44, 45, "get", output=None)]
    assert check(history) is YES
    assert check([*history, op(46, 47, "get", output="lost 7")]) is NO


def test_check_returns_unknown_at_step_limit() -> None:
    history = [op(0, 100, "put", number) for number in range(12)] + [op(101, 102, "get", output="none of them")]
    assert check(history, steps_max=1000) is Verdict.UNKNOWN
    assert check(history) is NO


def test_check_rejects_return_before_call() -> None:
    with pytest.raises(ValueError, match="operation 0 returns before it is called"):
        check([op(2, 1, "get")])
