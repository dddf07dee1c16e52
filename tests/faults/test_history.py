"""Tests for the history checks, using valid histories and histories with a single violation."""

from pathlib import Path

import pytest

from tests.faults.history import (
    Outcome,
    RecordedCall,
    check_flow_reads,
    check_linearizability,
    check_revision_order,
    check_unexpected_errors,
    longest_write_gap,
    read_history,
    write_history,
)
from tests.faults.registry import LogPattern


def make_call(
    op: str,
    interval: tuple[float, float],
    value: str | None = None,
    *,
    output: object = None,
    outcome: Outcome = "ok",
    revision: int = 0,
    expected: str | None = None,
    client: str = "a",
) -> RecordedCall:
    return RecordedCall(client, "k", op, interval[0], interval[1], outcome, value, expected, output, revision)


VALID_HISTORIES = {
    "read sees last write": [make_call("put", (1, 2), "x"), make_call("get", (3, 4), output="x")],
    "unknown write applied late": [
        make_call("put", (1, 2), "x"),
        make_call("put", (3, 4), "y", outcome="unknown", client="b"),
        make_call("get", (5, 6), output="x"),
        make_call("get", (7, 8), output="y"),
    ],
    "unknown write never applied": [make_call("put", (1, 2), "y", outcome="unknown"), make_call("get", (3, 4))],
    "rejected write not applied": [make_call("put", (1, 2), "y", outcome="refused"), make_call("get", (3, 4))],
    "failed read is ignored": [make_call("put", (1, 2), "x"), make_call("get", (3, 4), outcome="unknown")],
    "cas with matching value": [
        make_call("put", (1, 2), "x"),
        make_call("cas", (3, 4), "y", expected="x", output=True),
    ],
    "cas on missing key": [make_call("cas", (1, 2), "y", expected="x", output=False), make_call("get", (3, 4))],
}
INVALID_HISTORIES = {
    "stale read": [make_call("put", (1, 2), "x"), make_call("put", (3, 4), "y"), make_call("get", (5, 6), output="x")],
    "lost write": [make_call("put", (1, 2), "x"), make_call("get", (3, 4))],
    "rejected write applied": [make_call("put", (1, 2), "y", outcome="refused"), make_call("get", (3, 4), output="y")],
    "write applied twice": [
        make_call("put", (1, 2), "x"),
        make_call("put", (3, 4), "y", client="b"),
        make_call("get", (5, 6), output="x"),
    ],
    "two cas from same value": [
        make_call("put", (1, 2), "x"),
        make_call("cas", (3, 4), "y", expected="x", output=True),
        make_call("cas", (5, 6), "z", expected="x", output=True),
    ],
}


@pytest.mark.parametrize("name", VALID_HISTORIES)
def test_linearizable_history_passes(name: str) -> None:
    assert check_linearizability(VALID_HISTORIES[name]) == []


@pytest.mark.parametrize("name", INVALID_HISTORIES)
def test_non_linearizable_history_fails(name: str) -> None:
    assert check_linearizability(INVALID_HISTORIES[name]) == ["key k: not linearizable"]


@pytest.mark.parametrize(
    ("history", "problems"),
    [
        ([make_call("put", (1, 2), "x", revision=5), make_call("get", (3, 4), revision=5)], 0),
        ([make_call("put", (1, 2), "x", revision=5), make_call("get", (1.5, 4), revision=4)], 0),
        ([make_call("put", (1, 2), "x", revision=5), make_call("get", (3, 4), revision=4)], 1),
        ([make_call("get", (1, 2), revision=5), make_call("put", (3, 4), "x", revision=5)], 1),
        ([make_call("put", (1, 3), "x", revision=5), make_call("put", (2, 4), "y", revision=5)], 1),
        ([make_call("cas", (1, 3), "x", revision=5, output=False), make_call("put", (2, 4), "y", revision=5)], 0),
    ],
)
def test_checker_counts_revision_order_violations(history: list[RecordedCall], problems: int) -> None:
    assert len(check_revision_order(history)) == problems


@pytest.mark.parametrize(
    ("history", "problems"),
    [
        ([make_call("flow-put", (1, 2), "1"), make_call("flow-get", (3, 4), "1", output=[1, 1])], 0),
        ([make_call("flow-put", (1, 2), "1", outcome="unknown"), make_call("flow-get", (3, 4), "1", output=[0, 0])], 0),
        ([make_call("flow-put", (1, 2), "1", outcome="unknown"), make_call("flow-get", (3, 4), "1", output=[1, 1])], 0),
        ([make_call("flow-put", (1, 2), "1"), make_call("flow-get", (3, 4), "1", output=[0, 0])], 1),
        ([make_call("flow-put", (1, 2), "1"), make_call("flow-get", (3, 4), "1", output=[1, -1])], 1),
        ([make_call("flow-put", (1, 2), "1"), make_call("flow-get", (3, 4), "1", output=[2, 2])], 1),
        (
            [
                make_call("flow-put", (1, 2), "1", outcome="unknown"),
                make_call("flow-put", (3, 4), "2"),
                make_call("flow-get", (5, 6), "2", output=[1, 1]),
            ],
            1,
        ),
    ],
)
def test_checker_counts_inconsistent_flow_reads(history: list[RecordedCall], problems: int) -> None:
    assert len(check_flow_reads(history)) == problems


def test_longest_write_gap_overlaps_fault_interval() -> None:
    history = [make_call("put", (time_s, time_s), "x") for time_s in (1.0, 5.0, 5.5, 8.0)] + [
        make_call("get", (6, 6), output="x")
    ]
    assert longest_write_gap(history, 5.2, 9.0) == (2.5, 5.5)
    assert longest_write_gap(history, 8.5, 12.0) == (4.0, 8.0)


def test_unexpected_error_is_reported() -> None:
    assert check_unexpected_errors([make_call("put", (1, 2), "x", outcome="error")]) == ["put k of a at 1.000: "]


def test_history_file_round_trips(tmp_path: Path) -> None:
    history = [
        make_call("cas", (1, 2), "y", expected="x", output=True),
        make_call("get", (3, 4), output=None, outcome="unknown"),
    ]
    write_history(tmp_path / "h", history)
    assert read_history(tmp_path / "h") == history


def test_log_pattern_reports_missing_and_forbidden_lines() -> None:
    logs = {1: "stepped down", 2: "x\nleader in term 3", 3: ""}
    assert LogPattern("faulted", "stepped down").check_expected(logs, {1}) == []
    assert LogPattern("faulted", "stepped down").check_expected(logs, {1, 3}) == ["node3 did not log /stepped down/"]
    assert LogPattern("others", r"^leader in term").check_expected(logs, {1}) == []
    assert LogPattern("others", "stepped down").check_expected(logs, {1}) == [
        "none of node2, node3 logged /stepped down/"
    ]
    assert LogPattern("faulted", "leader in").check_forbidden(logs, {2, 3}) == ["node2 logged /leader in/"]
