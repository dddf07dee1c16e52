"""Changes the membership of a cluster and waits until its nodes agree."""

from __future__ import annotations

from collections.abc import Callable

from rocinante.client import Client
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, OutcomeUnknown, Unavailable
from tests.integration.node.helpers import rest
from tests.support.cluster import Cluster


def identity(cluster: Cluster, number: int) -> int:
    return int(str(cluster.status(number)["id"]), 16)


def members(cluster: Cluster, number: int) -> dict[str, str]:
    """The members by this node's own view: name → voter or learner."""
    rows = rest(cluster, number, "GET", "/v1/members").json["members"]
    return {row["name"]: "learner" if row["learner"] else "voter" for row in rows}


def wait_members(cluster: Cluster, expected: dict[str, str], numbers: list[int]) -> None:
    cluster.wait_until(
        lambda: all(members(cluster, number) == expected for number in numbers), f"{numbers} know {expected}"
    )


def change(cluster: Cluster, act: Callable[[Client], object], expected: dict[str, str], numbers: list[int]) -> None:
    """Ask for a change until these nodes know it: on a busy machine a leader may be lost in the middle of it."""

    def asked() -> bool:
        with Client([cluster.endpoint(number) for number in numbers]) as client:
            try:
                act(client)
            except (Unavailable, OutcomeUnknown, AlreadyExists, NotFound, FailedPrecondition):
                pass
        return members(cluster, numbers[0]) == expected

    cluster.wait_until(asked, f"the change to {expected}")
    wait_members(cluster, expected, numbers)
