"""Administrative actions on a link: pause, resume, force a full sync, take over its flows, or delete them. This module
also copies the replicated key prefixes from the leader's configuration into the state machine.

Taking over or deleting a large table takes longer than a client's request timeout. A call therefore returns after a few
seconds with the numbers of processed and remaining flows, and the client repeats it."""

import asyncio
import logging
import math
from collections.abc import Callable, Collection
from typing import Final

from rocinante.config import ClusterConfig
from rocinante.flows import FlowFilter
from rocinante.formats.datacenter_links import KeyConflict, KeyConflicts, KeyWrite, LinkAction, LinkActionResult
from rocinante.server.interfaces import NodeInterface, ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkSetAction,
    encode_link_action,
    encode_link_takeover,
    encode_replicated_prefixes,
)
from rocinante.state.replicated_keys.keys import DELETED_SIZE, ConflictingWrite
from rocinante.tables.datacenter_links import LinkImportState
from rocinante.tables.flow_commands import RowRange, encode_delete_where, encode_row_range

logger = logging.getLogger(__name__)

ACTION_STEP_S: Final = 3.0
"""Time budget of one call to a link action. When it is used up, the call returns its progress even if flows remain."""
_LINK_SET_ACTIONS: Final = {
    LinkAction.PAUSE: LinkSetAction.PAUSE,
    LinkAction.RESUME: LinkSetAction.RESUME,
    LinkAction.RESYNC: LinkSetAction.RESYNC,
}


async def execute_link_action(
    node: NodeInterface, local_datacenter: str, datacenter: str, action: LinkAction
) -> LinkActionResult:
    """Executes an administrative action on the link from `datacenter`.

    Raises RocinanteError. Some flows may already have been taken over or deleted by then, and the action can be
    retried."""
    if action in _LINK_SET_ACTIONS:
        outcome = await _set_link(node, datacenter, _LINK_SET_ACTIONS[action])
        return LinkActionResult(outcome.index, 0)
    deadline_s = asyncio.get_running_loop().time() + ACTION_STEP_S
    if action is LinkAction.FORGET:
        return await _forget_replica(node, local_datacenter, datacenter, deadline_s)
    if _is_retired(node, datacenter):
        return await _copy_replica(node, local_datacenter, datacenter, deadline_s)
    # The datacenter may be alive, and would get back the flows that it has deleted if they were written here. The link
    # is not paused, so replication resumes when it is reachable again.
    outcome = await _set_link(node, datacenter, LinkSetAction.TAKEOVER)
    return LinkActionResult(outcome.index, _count_flows(node, datacenter) if outcome.result else 0)


async def _copy_replica(
    node: NodeInterface, local_datacenter: str, datacenter: str, deadline_s: float
) -> LinkActionResult:
    """Writes the flows of a datacenter under the local origin, so that they outlast its replica."""
    clock_offset_ms = origin_clock_offset_ms(node, datacenter)
    flow_count, is_finished = await take_over_flows(node, datacenter, local_datacenter, clock_offset_ms, deadline_s)
    remaining = 0 if is_finished else max(1, _count_flows(node, datacenter) - node.state.count_duplicate_flows())
    return LinkActionResult(node.state.position.index, flow_count, remaining)


async def _forget_replica(
    node: NodeInterface, local_datacenter: str, datacenter: str, deadline_s: float
) -> LinkActionResult:
    """Pauses a link and deletes its replica. Removes the link too if the datacenter is retired."""
    await _set_link(node, datacenter, LinkSetAction.PAUSE)
    await asyncio.wrap_future(node.read(linearizable=True))  # this node may not have applied the takeover yet
    if node.state.imports.get(datacenter, LinkImportState()).taken_over:
        copied = await _copy_replica(node, local_datacenter, datacenter, deadline_s)
        if copied.remaining:
            return LinkActionResult(copied.index, 0, max(1, _count_flows(node, datacenter)))
    is_retired = _is_retired(node, datacenter)
    # Reset the link before deleting flows, so that a later `resume` does a full sync even if this action is
    # interrupted.
    await _set_link(node, datacenter, LinkSetAction.DISCARD)

    def build_deletion(rows: RowRange) -> tuple[CommandKind, bytes]:
        if is_retired:
            return CommandKind.LINK_DROP, encode_row_range(rows)
        # The replica of a linked datacenter is discarded because it is wrong, so it must not end other records.
        return CommandKind.FLOW_DELETE_WHERE, encode_delete_where(rows, FlowFilter())

    flow_count, is_finished = await _propose_per_row_range(node, datacenter, build_deletion, deadline_s)
    if is_finished and is_retired:
        await _set_link(node, datacenter, LinkSetAction.FORGET)
    remaining = 0 if is_finished else max(1, _count_flows(node, datacenter))
    return LinkActionResult(node.state.position.index, flow_count, remaining)


def _is_retired(node: NodeInterface, datacenter: str) -> bool:
    """Returns whether a datacenter has been removed from the configuration."""
    return datacenter not in {view.datacenter for view in node.links.link_statuses()}


def _count_flows(node: NodeInterface, datacenter: str) -> int:
    return node.state.count_flows_by_origin(with_status=False).get(datacenter, 0)


async def _set_link(node: NodeInterface, datacenter: str, action: LinkSetAction) -> ProposalOutcome:
    return await propose_command(node, CommandKind.LINK_SET, encode_link_action(datacenter, action))


async def take_over_flows(
    node: NodeInterface, origin: str, local_datacenter: str, clock_offset_ms: int, deadline_s: float = math.inf
) -> tuple[int, bool]:
    """Makes the local datacenter the owner of the flows of the datacenter `origin`. Returns the number of flows taken
    over, and whether the takeover finished before the deadline."""
    return await _propose_per_row_range(
        node,
        origin,
        lambda rows: (CommandKind.LINK_TAKE, encode_link_takeover(rows, local_datacenter, clock_offset_ms)),
        deadline_s,
    )


def origin_clock_offset_ms(node: NodeInterface, origin: str) -> int:
    """Returns how many milliseconds the cluster clock is ahead of the clock that expires the flows of `origin`."""
    now_ms = node.now_ms()
    return max(0, now_ms - node.state.origin_now_ms(origin, now_ms))


async def _propose_per_row_range(
    node: NodeInterface,
    origin: str,
    build_command: Callable[[RowRange], tuple[CommandKind, bytes]],
    deadline_s: float = math.inf,
) -> tuple[int, bool]:
    """Proposes one command for each range of flow table rows that contains flows of `origin`. Returns the sum of the
    command results without the status records, and whether all ranges were processed before the deadline.

    Each call processes at least one range, so repeated calls eventually finish."""
    flow_count, cursor = 0, b""
    while True:
        page = node.state.scan_matching_flows(FlowFilter(origin=origin), cursor)
        cursor = page.cursor
        if page.rows is not None and page.flow_count:
            status_count = node.state.count_status_records(page.rows)
            outcome = await propose_command(node, *build_command(page.rows))
            flow_count += max(0, outcome.result - status_count) if isinstance(outcome.result, int) else 0
            if cursor and flow_count and asyncio.get_running_loop().time() >= deadline_s:
                return flow_count, False
        if not cursor:
            return flow_count, True


async def propose_command(node: NodeInterface, kind: CommandKind, body: bytes) -> ProposalOutcome:
    """Proposes a command to Raft and waits for its outcome."""
    return await asyncio.wrap_future(node.propose(kind, body))


_PREFIX_REMOVAL_DELAY_S: Final = 60.0
"""How long a node must have been the leader before it removes a replicated key prefix from the state. During a rolling
configuration change, a node with the old configuration can briefly be the leader. If it removed a new prefix, the
history of that prefix would be lost."""


async def sync_replicated_prefixes(node: NodeInterface, config: ClusterConfig, leader_for_s: float) -> None:
    """Updates the replicated key prefixes in the state machine to match the leader's configuration.

    `leader_for_s` is the time since this node became the leader. Raises RocinanteError."""
    state, desired_prefixes = node.state, tuple(sorted(prefix.encode() for prefix in config.links.keys))
    if leader_for_s < _PREFIX_REMOVAL_DELAY_S:
        desired_prefixes = merge_prefixes({*desired_prefixes, *state.replicated_prefixes})
    if desired_prefixes != state.replicated_prefixes:
        await asyncio.wrap_future(
            node.propose(CommandKind.LINK_KEYS, encode_replicated_prefixes(config.datacenter, desired_prefixes))
        )


def merge_prefixes(prefixes: Collection[bytes]) -> tuple[bytes, ...]:
    """Returns the prefixes in sorted order, omitting those that are covered by a shorter prefix."""
    merged: list[bytes] = []
    for prefix in sorted(prefixes):
        if not merged or not prefix.startswith(merged[-1]):
            merged.append(prefix)
    return tuple(merged)


def list_key_conflicts(node: NodeInterface) -> KeyConflicts:
    conflicts = tuple(
        KeyConflict(
            conflict.key,
            conflict.seen_ms,
            _to_conflicting_key_write(conflict.won),
            _to_conflicting_key_write(conflict.lost),
        )
        for conflict in node.state.key_conflicts()
    )
    return KeyConflicts(conflicts, sum(node.state.key_conflict_counts.values()))


def _to_conflicting_key_write(side: ConflictingWrite) -> KeyWrite:
    return KeyWrite(side.datacenter, side.ms, side.value, max(0, side.size), side.size == DELETED_SIZE)
