"""Faults that add and remove cluster members under load."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from rocinante.client import Client
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, OutcomeUnknown, Unavailable
from tests.faults.faulty_disks import DISK_OPTIONS, discard_node, faulty_disk_rig, http_request, make_leader
from tests.faults.registry import FaultContext, LogPattern, fault
from tests.support.cluster import ClusterFailure

member_fault = partial(fault, options=DISK_OPTIONS, rig=faulty_disk_rig, lasts_s=(0.5, 1.0))
CHANGE_TIMEOUT_S: Final = 60.0
REMOVED: Final = "was removed from the cluster"


def get_members(ctx: FaultContext, number: int) -> dict[str, str]:
    """Returns the members as seen by one node, as a mapping from name to "voter" or "learner"."""
    status, response = http_request(ctx.cluster.nodes[number], "GET", "/v1/members")
    if status != 200:
        return {}
    return {row["name"]: "learner" if row["learner"] else "voter" for row in response["members"]}


def change_membership(
    ctx: FaultContext, send_request: Callable[[Client], object], name: str, role: str, observers: list[int]
) -> None:
    """Retries a membership change until all `observers` report the member `name` with `role` ("" for not a member)."""

    def try_change() -> bool:
        try:
            send_request(client)
        except Unavailable, OutcomeUnknown, AlreadyExists, NotFound, FailedPrecondition:
            pass  # already applied, or not possible yet; the member list decides
        return all(get_members(ctx, number).get(name, "") == role for number in observers)

    with Client([ctx.cluster.endpoint(number) for number in observers], timeout_s=15.0) as client:
        ctx.cluster.wait_until(try_change, f"{name} is {role or 'not a member'}", CHANGE_TIMEOUT_S)


def add_member(ctx: FaultContext, number: int, observers: list[int]) -> None:
    """Adds an empty node as a learner, and promotes it once it has caught up."""
    node = ctx.cluster.nodes[number]
    node.config = ctx.cluster.directory / f"{node.name}.yaml"
    ctx.cluster.write_config(node.config)
    node.arguments = ["--join"]
    ctx.cluster.start(number, wait=False)
    address, port, rest = node.address, node.grpc, node.rest
    change_membership(
        ctx,
        lambda client: client.cluster.add(address, port, name=node.name, rest=rest),
        node.name,
        "learner",
        observers,
    )
    node_id = ctx.cluster.node_id(number)
    ctx.cluster.list_all_nodes()
    change_membership(ctx, lambda client: client.cluster.promote(node_id), node.name, "voter", observers)
    node.arguments = []


def remove_member(ctx: FaultContext, number: int, remaining: list[int]) -> None:
    """Removes a node from the cluster, waits until it reports its removal, and stops it gracefully."""
    node = ctx.cluster.nodes[number]
    node_id = ctx.cluster.node_id(number)
    change_membership(ctx, lambda client: client.cluster.remove(node_id), node.name, "", remaining)

    def reports_removal() -> bool:
        status = node.status()
        return status is not None and REMOVED in str(status["not_ready_reason"])

    ctx.cluster.wait_until(reports_removal, f"{node.name} reports that it was removed", CHANGE_TIMEOUT_S)
    if (status := ctx.cluster.stop(number)) != 0:
        raise AssertionError(f"{node.name} exited with status {status} after its removal")


def replace_member(ctx: FaultContext, number: int) -> Iterator[None]:
    remaining = ctx.others(number)
    remove_member(ctx, number, remaining)
    ctx.cluster.wait_leader()
    yield
    ctx.cluster.wipe(number)
    add_member(ctx, number, remaining)


@member_fault(
    "member-replaced", expects=[LogPattern("faulted", f"membership|{REMOVED}"), LogPattern("others", "membership: ")]
)
def member_replaced(ctx: FaultContext) -> Iterator[None]:
    """Removes a follower and adds it back without data, first as a learner and then as a voter."""
    yield from replace_member(ctx, ctx.mark_faulted(ctx.follower()))


@member_fault(
    "leader-replaced", expects=[LogPattern("others", r"leader in term \d+"), LogPattern("others", "membership: ")]
)
def leader_replaced(ctx: FaultContext) -> Iterator[None]:
    """Removes the leader and adds it back without data, first as a learner and then as a voter."""
    yield from replace_member(ctx, ctx.mark_faulted(ctx.leader()))


@member_fault("grow-and-shrink", sizes=[3], expects=[LogPattern("others", r"membership: (\w+, ){4}\w+$")])
def grow_and_shrink(ctx: FaultContext) -> Iterator[None]:
    """Grows the cluster from three to five nodes and shrinks it again. A removed node may be the leader."""
    original_nodes = ctx.numbers
    for _ in range(2):
        added = ctx.cluster.add()
        ctx.mark_faulted(added.number)
        add_member(ctx, added.number, ctx.others(added.number))
    yield
    added_nodes = ctx.others(*original_nodes)
    if ctx.random.random() < 0.5:
        make_leader(ctx, ctx.random.choice(added_nodes))
    for number in added_nodes:
        remove_member(ctx, number, ctx.others(number))
        discard_node(ctx, number)


@member_fault("shrink-and-grow", sizes=[5], expects=[LogPattern("others", r"membership: (\w+, ){2}\w+$")])
def shrink_and_grow(ctx: FaultContext) -> Iterator[None]:
    """Shrinks the cluster from five to three nodes and grows it again. A removed node may be the leader."""
    removed = ctx.random.sample(ctx.numbers, 2)
    ctx.mark_faulted(*removed)
    for number in removed:
        remove_member(ctx, number, [peer for peer in ctx.numbers if ctx.cluster.nodes[peer].running and peer != number])
    yield
    for number in removed:
        ctx.cluster.wipe(number)
        add_member(ctx, number, [other for other in ctx.numbers if ctx.cluster.nodes[other].running])


@member_fault("member-added-leader-killed", sizes=[3], expects=[LogPattern("others", r"leader in term \d+")])
def member_added_leader_killed(ctx: FaultContext) -> Iterator[None]:
    """Kills the leader while a node is added, promoted and removed. Each change is applied at most once."""
    added = ctx.cluster.add()
    observers = ctx.others(added.number)
    add_member(ctx, added.number, observers)
    leader = ctx.mark_faulted(ctx.leader())
    ctx.cluster.kill(leader)
    remaining = ctx.others(leader, added.number)
    node_id = ctx.cluster.node_id(added.number)
    if leader == added.number:
        raise ClusterFailure("the newly added node unexpectedly became the leader")
    change_membership(ctx, lambda client: client.cluster.remove(node_id), added.name, "", remaining)
    yield
    ctx.cluster.start(leader, wait=False)
    remove_member(ctx, added.number, observers)
    discard_node(ctx, added.number)
