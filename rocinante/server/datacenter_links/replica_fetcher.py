"""Copies another datacenter's replica of the local flows into a temporary origin, from which `recovery.py` merges
it."""

import logging

from rocinante.config import ClusterConfig, DatacenterConfig
from rocinante.errors import Unavailable
from rocinante.net.client import OutgoingCall
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.import_pipeline import (
    IN_FLIGHT_COMMANDS_MAX,
)
from rocinante.server.datacenter_links.import_stream import ImportStream, SubscriberMode
from rocinante.server.datacenter_links.progress import (
    InboundLinkMetrics,
)
from rocinante.server.interfaces import NodeInterface
from rocinante.state.datacenter_links.commands import (
    LinkSourceState,
)
from rocinante.state.datacenter_links.history_messages import (
    replica_from_message,
)
from rocinante.tables.datacenter_links import LinkImportState, format_recovery_origin

logger = logging.getLogger(__name__)


class ReplicaFetcher(ImportStream):
    """Runs one full sync of the replica that `source` holds. A second `fetch` resumes an interrupted one."""

    def __init__(
        self, node: NodeInterface, config: ClusterConfig, source: DatacenterConfig, dialer: LinkDialer
    ) -> None:
        metrics = InboundLinkMetrics(env=dialer.env)
        origin = format_recovery_origin(config.datacenter, source.name)
        super().__init__(node, config, source, dialer, metrics, requested_origin=config.datacenter, origin=origin)
        self._with_keys = False

    async def fetch(self, *, with_keys: bool = False) -> bool:
        """Performs a single full sync of the replicated flow table. Returns whether the source datacenter responded at
        all, even if it sent no flow table or rejected the request."""
        self._with_keys = with_keys
        for endpoint in self._endpoints:
            result = await self._run_stream(endpoint)
            if result.rejected or self.metrics.full_syncs:
                return True
            logger.debug(
                "failed to fetch the replica of local flows from %s (%s): %s",
                self.source.name,
                endpoint,
                result.problem,
            )
        return False

    def _start_stream(self, request: pb.PullRequest, _import_state: LinkImportState) -> None:
        # The request has no position, so a full sync follows even if a previous leader left a complete copy.
        if self._with_keys:
            request.prefixes.extend(self._node.state.replicated_prefixes)

    async def _handle_response(self, response: pb.PullResponse) -> None:
        if self._get_mode(response) is not SubscriberMode.FULL_SYNC:
            raise Unavailable("the remote node did not start a full sync")
        await self._pipeline.drain(IN_FLIGHT_COMMANDS_MAX)
        self._import_sync_message(response)

    async def _acknowledge(self, call: OutgoingCall, response: pb.PullResponse) -> bool:
        is_finished = response.mode == pb.PullResponse.WHOLE
        await self._pipeline.drain(0 if is_finished else IN_FLIGHT_COMMANDS_MAX - 1)
        await call.write(self._build_acknowledgement())
        return not is_finished

    def _describe_source(self, response: pb.PullResponse) -> LinkSourceState:
        replica = replica_from_message(response.copy, self.source.name)
        return LinkSourceState(is_causal=True, replica=replica)
