"""Lets a node without data join a cluster that was restored from a backup.

A restored cluster has its own ID, which includes its *lineage* (identity.py). A node without data cannot know it, and
starts with the ID of a cluster that was never restored. When a member with another ID connects, the node queries that
member's status. It then gives its empty data directory the lineage, and starts again."""

import asyncio
import logging
from typing import Final

from rocinante.net.dial import CallFailed, dial
from rocinante.net.tokens import bearer_metadata
from rocinante.pb.v1 import cluster_pb2
from rocinante.server.node.node import Node
from rocinante.server.peers.channel import KEEPALIVE

logger = logging.getLogger(__name__)

_STATUS_METHOD: Final = "/rocinante.v1.Cluster/Status"
_TIMEOUT_S: Final = 3.0


def find_lineage_to_join(node: Node) -> str | None:
    """Returns the lineage of the cluster that has connected to this node without data, or None. It may block."""
    receiver = node.replica.receiver
    endpoint, receiver.foreign_endpoint = receiver.foreign_endpoint, ""
    if not endpoint or node.replica.has_history:
        return None
    try:
        status = asyncio.run(_fetch_status(node, endpoint))
    except (OSError, CallFailed) as error:
        logger.debug("cannot query the lineage of %s: %s", endpoint, error)
        return None
    if status.cluster_id != node.config.cluster_id(status.lineage) or status.cluster_id == node.identity.cluster_id:
        return None  # its name or datacenter differs, which the rejection of its stream reports
    # A restored cluster has no leader until all its nodes have met. Otherwise only a leader counts, so that a
    # forgotten node of an earlier lineage does not take this one back.
    is_first_start = bool(status.lineage) and not node.identity.lineage
    return status.lineage if status.leader or is_first_start else None


async def _fetch_status(node: Node, endpoint: str) -> cluster_pb2.StatusResponse:
    async with asyncio.timeout(_TIMEOUT_S):
        channel = await dial(endpoint, keepalive=KEEPALIVE, tls=node.tls)
        try:
            call = channel.call(_STATUS_METHOD, bearer_metadata(node.policy_store.tokens.presented))
            await call.write(cluster_pb2.StatusRequest().SerializeToString())
            call.half_close()
            return cluster_pb2.StatusResponse.FromString(await call.read() or b"")
        finally:
            channel.close()
