"""Recovery of the local datacenter's flows from their replicas in other datacenters. Runs on the leader.

Each replica with changes that this cluster lacks is pulled under a temporary origin and then merged
(`state/datacenter_links/recovery.py`). A datacenter that is currently unreachable is recovered from when it connects,
and receives no full sync until then. A replica has no known position if its first full sync was interrupted. It is
pulled only by a cluster that has just started empty or from a backup, and its flows are only added."""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import closing
from typing import Final, NamedTuple

from rocinante.config import ClusterConfig, DatacenterConfig
from rocinante.errors import Unavailable
from rocinante.flows import FlowFilter
from rocinante.net.client import CallFailed
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.admin import origin_clock_offset_ms, propose_command, take_over_flows
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.import_stream import LINK_PROTOCOL_VERSION, PULL_METHOD, REJECTION_STATUSES
from rocinante.server.datacenter_links.progress import InboundLinkMetrics
from rocinante.server.datacenter_links.replica_fetcher import ReplicaFetcher
from rocinante.server.interfaces import NodeInterface
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkSetAction, encode_link_action
from rocinante.state.datacenter_links.history_messages import replica_from_message
from rocinante.state.datacenter_links.recovery import FlowRecoveryStep, encode_link_recover, encode_link_rewind
from rocinante.tables.datacenter_links import LinkImportState, format_recovery_origin
from rocinante.tables.flow_commands import encode_delete_where
from rocinante.tables.replication_history import ReplicaInfo

logger = logging.getLogger(__name__)

_PROBE_TIMEOUT_S: Final = 15.0


class _ReplicaProbeResult(NamedTuple):
    """A datacenter's response to a probe for its replica of the local flows."""

    source: DatacenterConfig
    replica: ReplicaInfo | None
    """The position of the replica, or None if the datacenter has a replica at an unknown position."""


class FlowRecovery:
    """Recovers the local datacenter's flows from remote replicas. An instance lives as long as this node is the leader,
    so that the next attempt can resume an interrupted transfer."""

    def __init__(self, node: NodeInterface, dialer: LinkDialer) -> None:
        self._node, self._dialer = node, dialer
        self._fetchers: dict[str, ReplicaFetcher] = {}

    async def attempt_recovery(
        self, config: ClusterConfig, sources: Iterable[DatacenterConfig]
    ) -> dict[str, ReplicaInfo]:
        """Recovers flows from `sources`, starting with the most recent replica. Returns the replica of each datacenter
        that responded and has nothing more to recover. Raises RocinanteError."""
        probes = await asyncio.gather(*(self._probe_replica(config, source) for source in sources))
        responses = [response for response in probes if response is not None]
        positions = [
            response.replica.history[-1] for response in responses if response.replica and response.replica.history
        ]
        responses.sort(
            key=lambda response: -sum(map(response.replica.covers_position, positions)) if response.replica else 0
        )
        await asyncio.wrap_future(self._node.read(linearizable=True))  # a replica may be ahead of the applied index
        state, recovered = self._node.state, dict[str, ReplicaInfo]()
        for source, replica in responses:
            if replica is None:
                is_done = bool(state.incarnation) or await self._fetch_replica(config, source) is not None
            else:
                is_done = state.covers_replica(replica) or await self._recover_from_replica(config, source, replica)
            if is_done:
                recovered[source.name] = replica or ReplicaInfo()
        if recovered:
            await self._remove_temporary_tables(config.datacenter, recovered.values())
        return recovered

    async def _probe_replica(self, config: ClusterConfig, source: DatacenterConfig) -> _ReplicaProbeResult | None:
        """Queries a datacenter for the position of its replica by reading only the first message of a pull stream.
        Returns None if the datacenter is unreachable."""
        local_datacenter = config.datacenter
        request = pb.PullRequest(
            cluster=config.name,
            datacenter=local_datacenter,
            source=source.name,
            origin=local_datacenter,
            link_version=LINK_PROTOCOL_VERSION,
        )
        for endpoint in self._dialer.env.rng.sample(source.endpoints, len(source.endpoints)):
            try:
                with closing(await self._dialer.open(endpoint)) as channel:
                    call = channel.call(PULL_METHOD, self._dialer.auth_metadata(endpoint))
                    try:
                        async with asyncio.timeout(_PROBE_TIMEOUT_S):
                            await call.write(request.SerializeToString())
                            first_response = pb.PullResponse.FromString(await call.read() or b"")
                    finally:
                        call.cancel()
            except (CallFailed, Unavailable, TimeoutError) as error:
                if isinstance(error, CallFailed) and error.status in REJECTION_STATUSES:
                    return _ReplicaProbeResult(source, ReplicaInfo())
                logger.debug("failed to probe the replica of local flows in %s (%s): %r", source.name, endpoint, error)
                continue
            copy = first_response.copy
            return _ReplicaProbeResult(source, replica_from_message(copy, source.name) if copy.history else None)
        return None

    async def _fetch_replica(
        self, config: ClusterConfig, source: DatacenterConfig, *, with_keys: bool = False
    ) -> InboundLinkMetrics | None:
        """Pulls a remote replica of the local flows into a temporary flow table, to be merged afterward. Returns the
        metrics of the transfer, or None if it failed."""
        temporary_origin = format_recovery_origin(config.datacenter, source.name)
        fetcher = self._fetchers.get(source.name)
        if fetcher is None or fetcher.source != source:
            fetcher = self._fetchers[source.name] = ReplicaFetcher(self._node, config, source, self._dialer)
        if self._node.state.imports.get(temporary_origin, LinkImportState()).paused:
            # A previous leader was deleting it.
            await propose_command(
                self._node, CommandKind.LINK_SET, encode_link_action(temporary_origin, LinkSetAction.RESUME)
            )
        if not await fetcher.fetch(with_keys=with_keys):
            return None
        del self._fetchers[source.name]
        return fetcher.metrics

    async def _recover_from_replica(
        self, config: ClusterConfig, source: DatacenterConfig, replica: ReplicaInfo
    ) -> bool:
        node, local_datacenter = self._node, config.datacenter
        incarnation = self._dialer.env.rng.getrandbits(63) + 1
        if (await propose_command(node, CommandKind.LINK_REWIND, encode_link_rewind(incarnation, replica))).result:
            logger.warning("%s has changes that this cluster has lost because its disks were rolled back", source.name)
        metrics = await self._fetch_replica(
            config, source, with_keys=node.state.links.history.find_fork_point(replica) is not None
        )
        if metrics is None or not metrics.full_syncs:
            return False
        temporary_origin, counts = format_recovery_origin(local_datacenter, source.name), list[int]()
        clock_offset_ms = origin_clock_offset_ms(node, temporary_origin)
        for step, origin in ((FlowRecoveryStep.SWEEP, local_datacenter), (FlowRecoveryStep.MERGE, temporary_origin)):
            counts.append(0)
            for rows in node.state.flow_row_ranges(origin):
                outcome = await propose_command(
                    node,
                    CommandKind.LINK_RECOVER,
                    encode_link_recover(step, local_datacenter, temporary_origin, clock_offset_ms, rows),
                )
                counts[-1] += outcome.result if isinstance(outcome.result, int) else 0
        await propose_command(
            node,
            CommandKind.LINK_RECOVER,
            encode_link_recover(FlowRecoveryStep.FINISH, local_datacenter, temporary_origin),
        )
        logger.info("recovered %d local flows from %s and deleted %d that had ended", counts[1], source.name, counts[0])
        return True

    async def _remove_temporary_tables(self, local_datacenter: str, recovered: Iterable[ReplicaInfo]) -> None:
        """Cleans up the temporary flow tables that hold pulled replicas during recovery. Takes over the flows of
        replicas whose log position is unknown, and discards incomplete transfers of outdated replicas."""
        node = self._node
        has_recovered = any(replica.history for replica in recovered)
        for temporary_origin, import_state in node.state.imports.items():
            if not temporary_origin.startswith(format_recovery_origin(local_datacenter)):
                continue
            if not import_state.replica_info.history:
                clock_offset_ms = origin_clock_offset_ms(node, temporary_origin)
                await propose_command(
                    node, CommandKind.LINK_SET, encode_link_action(temporary_origin, LinkSetAction.FORGET)
                )
                taken_count, _ = await take_over_flows(node, temporary_origin, local_datacenter, clock_offset_ms)
                logger.info(
                    "recovered %d local flows from %s",
                    taken_count,
                    temporary_origin.removeprefix(format_recovery_origin(local_datacenter)),
                )
            elif has_recovered and node.state.covers_replica(
                import_state.replica_info._replace(datacenter=import_state.source)
            ):
                await propose_command(
                    node, CommandKind.LINK_SET, encode_link_action(temporary_origin, LinkSetAction.PAUSE)
                )
                for rows in node.state.flow_row_ranges(temporary_origin):
                    await propose_command(node, CommandKind.FLOW_DELETE_WHERE, encode_delete_where(rows, FlowFilter()))
                await propose_command(
                    node, CommandKind.LINK_SET, encode_link_action(temporary_origin, LinkSetAction.FORGET)
                )
