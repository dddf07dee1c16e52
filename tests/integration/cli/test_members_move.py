"""Tests that `rocinante members move` rejects moves that would make the cluster unavailable.

tests/integration/node/test_names.py tests moves in a real cluster."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.cli.members import _check, steps
from rocinante.client.types import Member, Members
from rocinante.errors import FailedPrecondition
from tests.integration.cli.runner import Run

PLACE = "node3.example:1"


def members(count: int, *, learners: int = 0) -> tuple[Member, ...]:
    return tuple(
        Member(number, f"node{number}", f"10.0.0.{number}", 1, 2, learner=number > count - learners, leader=number == 1)
        for number in range(1, count + 1)
    )


def client(rows: tuple[Member, ...], *, connected: set[int], rules: int = 3) -> Any:
    """Returns a fake client of node 1, which is connected to the peers whose IDs are in `connected`."""
    peers = [SimpleNamespace(id=each.id, connected=each.id in connected) for each in rows if each.id != 1]
    status = SimpleNamespace(id=1, rules=rules, peers=peers)
    return SimpleNamespace(
        cluster=SimpleNamespace(status=lambda: status, members=lambda: Members(rows, joint=False, index=1))
    )


@pytest.mark.parametrize(
    ("count", "connected", "said"),
    [
        (3, {2, 3}, ""),
        (3, {2}, ""),
        (3, {3}, "would have no majority without node3 \\(unreachable: node2\\)"),
        (5, {2, 3, 4}, ""),
        (5, {2, 3}, "would have no majority without node3 \\(unreachable: node4, node5\\)"),
    ],
)
def test_the_others_must_keep_a_majority(count: int, connected: set[int], said: str) -> None:
    rows = members(count)
    if not said:
        _check(client(rows, connected=connected), rows[2], PLACE)
        return
    with pytest.raises(FailedPrecondition, match=said):
        _check(client(rows, connected=connected), rows[2], PLACE)


def test_what_else_is_refused() -> None:
    alone, old = members(1), members(3)
    with pytest.raises(FailedPrecondition, match="node1 is the only voter"):
        _check(client(alone, connected=set()), alone[0], PLACE)
    with pytest.raises(FailedPrecondition, match="node1 is the only voter"):
        _check(client(members(2, learners=1), connected={2}), alone[0], PLACE)
    with pytest.raises(FailedPrecondition, match="upgrade all nodes first"):
        _check(client(old, connected={2, 3}, rules=2), old[2], PLACE)
    _check(client(old, connected={2, 3}, rules=2), old[2], "10.0.0.9:1")
    with pytest.raises(FailedPrecondition, match=r"node3 already has the address 10\.0\.0\.3:1"):
        _check(client(old, connected={2, 3}), old[2], "10.0.0.3:1")


@pytest.mark.parametrize(("port", "said"), [(1, "address: node3.example\n"), (7, "address: node3.example, port: 7\n")])
def test_the_steps_say_all_that_changes_in_the_file(port: int, said: str) -> None:
    assert f"on all hosts, set {said}" in steps(members(3)[2], "node3.example", port)


def test_an_address_that_is_none(cli: Run) -> None:
    for verb in (["members", "move", "node3"], ["members", "add"]):
        said = cli(*verb, "10.1:35001")
        assert said.status == 2
        assert "'10.1' is not a valid IP address, and a host name must not end with a numeric label" in said.err
