"""Administrative actions on a link: pause, resume, force a full sync, take over its flows, or delete them. This module
also copies the replicated key prefixes from the leader's configuration into the state machine.

Taking over or deleting a large table takes longer than a client's request timeout. A call therefore returns after a few
seconds with the numbers of processed and remaining flows, and the client repeats it."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection
from typing import Final

from rocinante.config import ClusterConfig
from rocinante.flows import FlowFilter
from rocinante.formats.links import KeyConflict, KeyConflicts, KeyWrite, LinkAction, LinkDone
from rocinante.server.interfaces import NodePort, Outcome
from rocinante.state.command import Kind
from rocinante.state.links.commands import LinkSet, encode_link_keys, encode_link_set, encode_take
from rocinante.state.replicated_keys.keys import DELETED, Side
from rocinante.tables.flow_commands import Rows, encode_delete_where

logger = logging.getLogger(__name__)

STEP_S: Final = 3.0
"""Time budget of one call to a link action. When it is used up, the call returns its progress even if flows remain."""
_SETTINGS: Final = {
    LinkAction.PAUSE: LinkSet.PAUSE,
    LinkAction.RESUME: LinkSet.RESUME,
    LinkAction.RESYNC: LinkSet.RESYNC,
}


async def act(node: NodePort, own: str, datacenter: str, action: LinkAction) -> LinkDone:
    """Executes an administrative action on the link from `datacenter`.

    Raises RocinanteError. Some flows may already have been taken over or deleted by then, and the action can be
    retried."""
    if action in _SETTINGS:
        outcome = await propose(node, Kind.LINK_SET, encode_link_set(datacenter, _SETTINGS[action]))
        return LinkDone(outcome.index, 0)
    until_s = asyncio.get_running_loop().time() + STEP_S
    if action is LinkAction.TAKEOVER:
        # Do not pause the link, so that replication resumes automatically when the datacenter comes back.
        done, whole = await take_over(node, datacenter, own, later_ms_of(node, datacenter), until_s)
    else:
        await propose(node, Kind.LINK_SET, encode_link_set(datacenter, LinkSet.PAUSE))
        # Reset the link before deleting flows, so that a later `resume` does a full sync even if this action is
        # interrupted.
        reset = LinkSet.DISCARD if node.state.rules.causal_links else LinkSet.RESYNC
        await propose(node, Kind.LINK_SET, encode_link_set(datacenter, reset))
        done, whole = await _propose_for_ranges(
            node, datacenter, lambda rows: (Kind.FLOW_DELETE_WHERE, encode_delete_where(rows, FlowFilter())), until_s
        )
    if not whole:
        taken = node.state.flows_duplicates() if action is LinkAction.TAKEOVER else 0
        return LinkDone(node.state.position.index, done, max(1, node.state.flows_counts().get(datacenter, 0) - taken))
    if action is LinkAction.FORGET and datacenter not in {view.datacenter for view in node.links.views()}:
        # The datacenter is no longer in the configuration, so delete its link state too.
        await propose(node, Kind.LINK_SET, encode_link_set(datacenter, LinkSet.FORGET))
    return LinkDone(node.state.position.index, done)


async def take_over(
    node: NodePort, origin: str, own: str, later_ms: int, until_s: float = math.inf
) -> tuple[int, bool]:
    """Makes the local datacenter the owner of the flows of `origin`. Returns the number of flows taken over, and
    whether the takeover finished before the deadline."""
    return await _propose_for_ranges(
        node, origin, lambda rows: (Kind.LINK_TAKE, encode_take(rows, own, later_ms)), until_s
    )


def later_ms_of(node: NodePort, origin: str) -> int:
    """Returns how many milliseconds the cluster clock is ahead of the clock that expires the flows of `origin`."""
    now_ms = node.now_ms()
    return max(0, now_ms - node.state.origin_now_ms(origin, now_ms))


async def _propose_for_ranges(
    node: NodePort, origin: str, command: Callable[[Rows], tuple[Kind, bytes]], until_s: float = math.inf
) -> tuple[int, bool]:
    """Proposes one command for each row range that contains flows of `origin`. Returns the sum of the command results,
    and whether all ranges were processed before the deadline.

    Each call processes at least one range, so repeated calls eventually finish."""
    done, cursor = 0, b""
    while True:
        page = node.state.flows_matching(FlowFilter(origin=origin), cursor)
        cursor = page.cursor
        if page.rows is not None and page.due:
            outcome = await propose(node, *command(page.rows))
            done += outcome.result if isinstance(outcome.result, int) else 0
            if cursor and done and asyncio.get_running_loop().time() >= until_s:
                return done, False
        if not cursor:
            return done, True


async def propose(node: NodePort, kind: Kind, body: bytes) -> Outcome:
    """Proposes a command to Raft and waits for its outcome."""
    return await asyncio.wrap_future(node.propose(kind, body))


_LESS_S: Final = 60.0
"""How long a node must have been the leader before it removes a replicated key prefix from the state. During a rolling
configuration change, a node with the old configuration can briefly be the leader. If it removed a new prefix, the
history of that prefix would be lost."""


async def keep_prefixes(node: NodePort, config: ClusterConfig, led_s: float) -> None:
    """Updates the replicated key prefixes in the state machine to match the leader's configuration.

    `leader_for_s` is the time since this node became the leader. Raises RocinanteError."""
    state, wanted = node.state, tuple(sorted(prefix.encode() for prefix in config.links.keys))
    if led_s < _LESS_S:
        wanted = joined({*wanted, *state.linked_prefixes})
    if wanted != state.linked_prefixes:
        await asyncio.wrap_future(node.propose(Kind.LINK_KEYS, encode_link_keys(config.datacenter, wanted)))


def joined(prefixes: Collection[bytes]) -> tuple[bytes, ...]:
    """Returns the prefixes in sorted order, omitting those that are covered by a shorter prefix."""
    made: list[bytes] = []
    for prefix in sorted(prefixes):
        if not made or not prefix.startswith(made[-1]):
            made.append(prefix)
    return tuple(made)


def key_conflicts(node: NodePort) -> KeyConflicts:
    found = tuple(
        KeyConflict(one.key, one.seen_ms, _write(one.won), _write(one.lost)) for one in node.state.key_conflicts()
    )
    return KeyConflicts(found, sum(node.state.key_conflict_counts.values()))


def _write(side: Side) -> KeyWrite:
    return KeyWrite(side.datacenter, side.ms, side.value, max(0, side.size), side.size == DELETED)
