"""Request handlers for cluster operations: adding and finding members, finalizing an upgrade, setting the cluster time,
managing client sessions, listing events, and waiting for a write to reach a node or datacenter."""

import secrets
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from rocinante.errors import FailedPrecondition, OutcomeUnknown
from rocinante.formats.health import AGENT_KINDS, FLOW_DATA_KINDS
from rocinante.identity import format_id, parse_id
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.auth.principal import Principal
from rocinante.server.interfaces import (
    ClusterEvent,
    ClusterMember,
    Incident,
    ProposalOutcome,
    SessionRequestId,
    build_member,
)
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.state.command import CommandKind

_CLOCK_OFFSET_MS_MAX: Final = 60_000
_SLEW_THRESHOLD_MS: Final = 1_000
"""An error of the cluster time up to this size is not stepped. The leader slews it instead."""


async def add_member(ctx: RequestContext, address: str, port: int, *, name: str, rest: int, voter: bool) -> int:
    """Adds a node to the cluster, as a learner unless `voter` is set. Returns the log index of the change. Raises
    InvalidArgument, AlreadyExists or FailedPrecondition."""
    member = build_member(address, port, name=name, rest=rest)
    return await ctx.run_node_mutation(lambda: ctx.node.add_member(member, voter=voter))


async def find_member(ctx: RequestContext, member_ref: str) -> ClusterMember | None:
    """Returns the member with the given name, IP:PORT or ID, or None.

    This node may not have applied the member's addition yet, so it returns None only after a linearizable read."""
    if member := _match_member(ctx.node.members()[0], member_ref):
        return member
    await ctx.read(linearizable=True)
    return _match_member(ctx.node.members()[0], member_ref)


def _match_member(members: Sequence[ClusterMember], member_ref: str) -> ClusterMember | None:
    for member in members:
        if member_ref in {member.name, member.endpoint}:
            return member
    try:
        member_id = parse_id(member_ref)
    except ValueError:
        return None
    return next((member for member in members if member.id == member_id), None)


async def transfer_leader(ctx: RequestContext, to: int) -> int:
    """Transfers leadership to a member, or to the best voter if `to` is 0. Returns the new leader's ID."""
    if to:
        await find_member(ctx, format_id(to))  # so that the node does not reject a new member
    return await ctx.run_node_mutation(partial(ctx.node.transfer_leader, to))


async def finalize_upgrade(ctx: RequestContext) -> int:
    """Raises the cluster version to the latest one if necessary, and returns it. Raises FailedPrecondition."""
    if ctx.node.state.cluster_version.number < LATEST_CLUSTER_VERSION.number:
        await ctx.run_node_mutation(ctx.node.finalize_upgrade)
    return ctx.node.state.cluster_version.number


async def set_time(ctx: RequestContext, expected_ms: int) -> tuple[int, int]:
    """Sets the cluster time to this host's clock, and returns the time before and after. Raises FailedPrecondition
    if the clock differs too much from the other voters', or from `expected_ms` (0 skips this check)."""
    await ctx.read(linearizable=True)
    correction = ctx.node.time_correction()
    if expected_ms and abs(offset_ms := correction.correct_ms - expected_ms) > _CLOCK_OFFSET_MS_MAX:
        offset_text = f"{abs(offset_ms) // 1000} s {'ahead of' if offset_ms > 0 else 'behind'}"
        raise FailedPrecondition(
            f"the clock of {ctx.node.status().name} is {offset_text} the caller's clock: correct whichever is wrong, "
            "then retry"
        )
    if abs(correction.offset_ms) <= _SLEW_THRESHOLD_MS:
        return correction.wrong_ms, correction.wrong_ms
    outcome = await ctx.propose(CommandKind.CLOCK_SET, correction.encode(), is_multi_command=True)
    # So that this node's clock is corrected too.
    await ctx.wait_for_node_condition(partial(ctx.node.wait_applied, outcome.index), ctx.timeout_s())
    return correction.wrong_ms, correction.correct_ms


class OpenedClientSession(NamedTuple):
    number: int
    index: int  # type: ignore[assignment]  # hides tuple.index


async def open_session(ctx: RequestContext) -> OpenedClientSession:
    """Opens a client session, which ensures that a retried write is applied only once (Raft dissertation, section
    6.3)."""
    deadline_s = monotonic() + ctx.timeout_s()
    while True:
        session_id = secrets.randbits(64) or 1  # 0 is reserved for the system
        try:
            outcome = await ctx.propose(CommandKind.SESSION_OPEN, b"", SessionRequestId(session_id, 0))
        except OutcomeUnknown:
            if monotonic() >= deadline_s:
                raise
            continue  # retry with a new ID: the first may already be open, and expires if unused
        return OpenedClientSession(session_id, outcome.index)


async def close_session(ctx: RequestContext, session_id: int) -> ProposalOutcome:
    """Closes a client session. Has no effect if the session is not open."""
    return await ctx.propose(CommandKind.SESSION_CLOSE, b"", SessionRequestId(session_id, 0))


async def wait_applied(ctx: RequestContext, index: int, *, datacenter: str, timeout_s: float) -> int:
    """Waits until this node has applied a log index, or until the write at that index has been replicated to another
    `datacenter`. Returns the index applied there. Raises Unavailable on timeout and NotFound for an unknown
    datacenter."""
    node = ctx.node
    if datacenter and datacenter != ctx.datacenter:
        start_wait = partial(node.links.wait_remote_applied, datacenter, index, timeout_s=timeout_s)
    else:
        start_wait = partial(node.wait_applied, index, timeout_s=timeout_s)
    return (await ctx.wait_for_node_condition(start_wait, timeout_s)).index


async def has_lost_position(ctx: RequestContext, index: int, history: bytes) -> bool:
    """Returns whether a client's log index or history token, if it has one, is not part of this cluster's log."""

    def is_applied() -> bool:
        state = ctx.node.state
        return (not history or state.is_in_history(history)) and index <= state.position.index

    if is_applied():
        return False
    await ctx.read(linearizable=True)  # the position may come from a node that is ahead of this one
    return not is_applied()


async def list_events[T](
    ctx: RequestContext,
    since_ms: int,
    limit: int,
    build_response: Callable[[Sequence[ClusterEvent], Sequence[Incident]], T],
) -> T:
    """Lists the newest events and incidents of all nodes, at most `limit` of each (0 for all)."""
    monitor, hidden_kinds = ctx.node.monitor, get_hidden_kinds(ctx.principal)

    def read_events() -> T:
        events = monitor.events(since_ms, limit, hidden_kinds=hidden_kinds)
        return build_response(events, monitor.incidents(since_ms, limit, hidden_kinds=hidden_kinds))

    return await ctx.offload(read_events)


def get_hidden_kinds(principal: Principal) -> frozenset[str]:
    """Returns the kinds of alerts and events that the caller may not see, because they name backends or agents."""
    if principal.is_limited_to_services:
        return FLOW_DATA_KINDS | AGENT_KINDS
    return frozenset() if principal.has_zone(None) else FLOW_DATA_KINDS
