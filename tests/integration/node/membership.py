"""Helpers that change a cluster's membership and wait until the nodes agree on it."""

from collections.abc import Callable

from rocinante.client import Client
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, OutcomeUnknown, Unavailable
from tests.integration.node.helpers import send_rest
from tests.support.cluster import Cluster


def get_node_id(cluster: Cluster, number: int) -> int:
    return int(str(cluster.status(number)["id"]), 16)


def get_members(cluster: Cluster, number: int) -> dict[str, str]:
    """Returns the node's local view of the membership, as a map from name to "voter" or "learner"."""
    rows = send_rest(cluster, number, "GET", "/v1/members").json["members"]
    return {row["name"]: "learner" if row["learner"] else "voter" for row in rows}


def wait_members(cluster: Cluster, expected: dict[str, str], numbers: list[int]) -> None:
    cluster.wait_until(
        lambda: all(get_members(cluster, number) == expected for number in numbers),
        f"nodes {numbers} report the members {expected}",
    )


def change_membership(
    cluster: Cluster, request_change: Callable[[Client], object], expected: dict[str, str], numbers: list[int]
) -> None:
    """Retries a membership change until the given nodes report `expected`. On a busy host, leadership may be lost
    during the change."""

    def try_change() -> bool:
        with Client([cluster.endpoint(number) for number in numbers]) as client:
            try:
                request_change(client)
            except Unavailable, OutcomeUnknown, AlreadyExists, NotFound, FailedPrecondition:
                pass
        return get_members(cluster, numbers[0]) == expected

    cluster.wait_until(try_change, f"the membership changes to {expected}")
    wait_members(cluster, expected, numbers)
