"""Computes the digest of replicated keys and stick entries on the event loop, for either end of a link."""

import asyncio
from functools import partial
from typing import Final

from zlib_ng.zlib_ng import crc32

from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.interfaces import NodeInterface
from rocinante.state.datacenter_links.digest import STEP_PAUSE_S

_LAG_MS_MAX: Final = 2_000
"""A link with more lag may not have delivered the writes that another datacenter already has."""


async def compute_shared_digest(node: NodeInterface, data_slice: pb.LinkSlice) -> pb.LinkSharedDigest | None:
    """Returns the digest of a slice, or None if this datacenter may lack writes because a link is not current."""
    state = node.state
    views = node.links.link_statuses()
    if any(view.state is not LinkState.LIVE or view.lag_ms > _LAG_MS_MAX for view in views):
        return None
    digest = state.shared_digest(data_slice, node.now_ms())
    run_step = partial(next, digest.run_steps(), True)
    while not (await asyncio.to_thread(run_step) if state.key_reads_may_block() else run_step()):
        await asyncio.sleep(STEP_PAUSE_S)
    message = digest.to_message()
    names = sorted([node.status().datacenter, *(view.datacenter for view in views)])
    message.scope = crc32(b"\0".join([*map(str.encode, names), b"", *state.replicated_prefixes]))
    return message
