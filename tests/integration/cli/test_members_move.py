"""Tests that `rocinante members move` rejects moves that would make the cluster unavailable.

tests/integration/node/test_names.py tests moves in a real cluster."""

from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.cli.members import _check_move_is_safe, format_move_instructions
from rocinante.client.cluster_types import Member, Members
from rocinante.errors import FailedPrecondition
from tests.integration.cli.runner import RunCli

NEW_ENDPOINT = "node3.example:1"


def make_members(count: int, *, learners: int = 0) -> tuple[Member, ...]:
    return tuple(
        Member(number, f"node{number}", f"10.0.0.{number}", 1, 2, learner=number > count - learners, leader=number == 1)
        for number in range(1, count + 1)
    )


def make_fake_client(cluster_members: tuple[Member, ...], *, connected: set[int]) -> Any:
    """Returns a fake client of node 1, which is connected to the peers whose IDs are in `connected`."""
    peers = [
        SimpleNamespace(id=member.id, connected=member.id in connected) for member in cluster_members if member.id != 1
    ]
    status = SimpleNamespace(id=1, peers=peers)
    return SimpleNamespace(
        cluster=SimpleNamespace(status=lambda: status, members=lambda: Members(cluster_members, joint=False, index=1))
    )


@pytest.mark.parametrize(
    ("count", "connected", "error"),
    [
        (3, {2, 3}, ""),
        (3, {2}, ""),
        (3, {3}, "would have no majority without node3 \\(unreachable: node2\\)"),
        (5, {2, 3, 4}, ""),
        (5, {2, 3}, "would have no majority without node3 \\(unreachable: node4, node5\\)"),
    ],
)
def test_move_requires_majority_of_remaining_nodes(count: int, connected: set[int], error: str) -> None:
    cluster_members = make_members(count)
    if not error:
        _check_move_is_safe(make_fake_client(cluster_members, connected=connected), cluster_members[2], NEW_ENDPOINT)
        return
    with pytest.raises(FailedPrecondition, match=error):
        _check_move_is_safe(make_fake_client(cluster_members, connected=connected), cluster_members[2], NEW_ENDPOINT)


def test_address_change_is_rejected_when_preconditions_fail() -> None:
    single_node, three_nodes = make_members(1), make_members(3)
    with pytest.raises(FailedPrecondition, match="node1 is the only voter"):
        _check_move_is_safe(make_fake_client(single_node, connected=set()), single_node[0], NEW_ENDPOINT)
    with pytest.raises(FailedPrecondition, match="node1 is the only voter"):
        _check_move_is_safe(make_fake_client(make_members(2, learners=1), connected={2}), single_node[0], NEW_ENDPOINT)
    with pytest.raises(FailedPrecondition, match=r"node3 already has the address 10\.0\.0\.3:1"):
        _check_move_is_safe(make_fake_client(three_nodes, connected={2, 3}), three_nodes[2], "10.0.0.3:1")


@pytest.mark.parametrize(
    ("port", "changed_keys"), [(1, "address: node3.example\n"), (7, "address: node3.example, port: 7\n")]
)
def test_instructions_list_changed_config_keys(port: int, changed_keys: str) -> None:
    assert f"on all hosts, set {changed_keys}" in format_move_instructions(make_members(3)[2], "node3.example", port)


def test_invalid_address_is_usage_error(cli: RunCli) -> None:
    for subcommand in (["members", "move", "node3"], ["members", "add"]):
        result = cli(*subcommand, "10.1:35001")
        assert result.status == 2
        assert "'10.1' is not a valid IP address, and a host name must not end with a numeric label" in result.err
