"""Tests what the CLI says when the queried node knows no leader."""

from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from rocinante.cli import status
from rocinante.cli.diagnostics import explain_unavailable
from rocinante.errors import Unavailable


def make_status(number: int, *, leader: int = 0, term: int = 1) -> Any:
    peers = [
        SimpleNamespace(id=peer, endpoint=f"host{peer}", learner=False, connected=True)
        for peer in (1, 2, 3)
        if peer != number
    ]
    return SimpleNamespace(
        id=number,
        name=f"node{number}",
        endpoint=f"host{number}",
        leader=leader,
        leader_endpoint="",
        term=term,
        peers=peers,
    )


@pytest.mark.parametrize(
    ("second", "text"),
    [(make_status(2), "although 2 of 3 voters are running"), (None, "a majority of the 3 voters must be running")],
)
def test_status_error_asks_for_a_majority_only_if_it_is_missing(second: Any, text: str) -> None:
    first = make_status(1)
    assert text in status._describe_missing_leader(first, {"host1": first, "host2": second, "host3": None})


def test_request_error_counts_connected_nodes() -> None:
    client = mock.Mock()
    client.cluster.status.return_value = make_status(1)
    error = explain_unavailable(client, ["host1"], Unavailable("no leader"), is_write=False)
    assert error.message == "the cluster has no leader (3 of 3 nodes connected); run `rocinante status` for the cause"


def test_status_header_names_a_leader_that_the_queried_node_does_not_know() -> None:
    nodes = {"host1": make_status(1, term=5), "host2": make_status(2, leader=2, term=2)}
    assert status._describe_leader(nodes["host1"], nodes) == "leader node2 (not known to node1), term 2"
