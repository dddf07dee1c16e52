"""The subscriber of a link, which keeps this cluster's replica of one remote datacenter current. Runs on the leader.

It selects a node of the source, reconnects after failures, verifies the replica, and reports the state of the link."""

import asyncio
import logging
from typing import Final, NoReturn

from rocinante.config import ClusterConfig, DatacenterConfig
from rocinante.formats.datacenter_links import LinkState
from rocinante.net.client import OutgoingCall
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.capacity import SkippedDataRecovery, describe_skipped_data, get_free_key_bytes
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.import_pipeline import (
    IN_FLIGHT_COMMANDS_MAX,
    StreamRestartNeeded,
)
from rocinante.server.datacenter_links.import_stream import ImportStream, PullStreamResult, SubscriberMode
from rocinante.server.datacenter_links.progress import (
    SKEW_MS_MIN,
    ClockSkewEstimator,
    InboundLinkMetrics,
    describe_prefix_mismatch,
)
from rocinante.server.datacenter_links.verification import ReplicaVerifier
from rocinante.server.interfaces import NodeInterface
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSetAction,
    LinkSourceState,
    encode_link_action,
)
from rocinante.state.datacenter_links.history_messages import (
    positions_from_messages,
    replica_from_message,
    sync_position_from_message,
)
from rocinante.tables.datacenter_links import LinkImportState, LinkPosition
from rocinante.tables.replication_history import ReplicaInfo

logger = logging.getLogger(__name__)

_IDLE_PERSIST_INTERVAL_S: Final = 5.0
"""How often an idle link writes its position and the source's time to the log."""
_BACKOFF_S_MAX: Final = 3.0
_POLL_INTERVAL_S: Final = 0.2
_LOGGED_ERRORS_MAX: Final = 16
_STABLE_CONNECTION_S: Final = 1.0
_DISCONNECTS_MAX: Final = 8
"""Number of consecutive connections that may break within `_STABLE_CONNECTION_S` before further breaks count as
failures."""
_RESTART_DELAY_S: Final = 0.02
"""Delay before the subscriber restarts its stream from a position that another command has set."""
_SKIPPED_RESYNC_DELAY_S: Final = 30.0
"""Delay before skipped flows are requested again when there is capacity for only some of them."""


class StreamFailureCounter:
    """Counts consecutive stream failures. A single broken connection does not mark a link as down; the next attempt
    decides."""

    def __init__(self) -> None:
        self._failures = self._disconnects = 0

    def record(self, result: PullStreamResult, active_s: float) -> int:
        """Records the end of a stream and returns the number of consecutive failures. `active_s` is how long the
        connection delivered messages."""
        if active_s >= _STABLE_CONNECTION_S:
            self._failures = self._disconnects = 0
        if result.disconnected and active_s > 0:
            self._disconnects += 1
            self._failures = max(1, self._disconnects - _DISCONNECTS_MAX)
        else:
            self._failures += 1
        return self._failures


class LinkSubscriber(ImportStream):
    """Replicates the datacenter `origin` from `source`, which is that datacenter or a hub."""

    def __init__(
        self,
        node: NodeInterface,
        config: ClusterConfig,
        origin: str,
        source: DatacenterConfig,
        dialer: LinkDialer,
        metrics: InboundLinkMetrics,
    ) -> None:
        super().__init__(node, config, source, dialer, metrics, requested_origin=origin, origin=origin)
        self._avoided_endpoint = ""
        """Endpoint of the source cluster's leader when this subscriber started. The subscriber tries the other nodes
        first."""
        self._logged_errors: set[str] = set()
        self._last_persist_s = 0.0
        self._skew_estimator = ClockSkewEstimator(metrics, 0)
        self._verifier = ReplicaVerifier(node, self._origin, metrics, self._monotonic, is_direct=source.name == origin)
        self._skipped_data: SkippedDataRecovery | None = None
        self._source_state: LinkSourceState | None = None
        """The source state sent with the last command proposed on this stream."""

    async def run(self) -> None:
        """Replicates until it is canceled because this node has lost leadership."""
        failure_counter = StreamFailureCounter()
        failures = 0
        while True:
            if self._is_paused():
                self.metrics.set_state(LinkState.PAUSED)
                await asyncio.sleep(_POLL_INTERVAL_S)
                continue
            endpoint = self._endpoints[0]
            start_s = self._monotonic()
            try:
                result = await self._run_stream(endpoint, failures)
            finally:
                self._verifier.cancel()
            if result.problem:
                logger.debug("link from %s was interrupted (%s): %s", self._origin, endpoint, result.problem)
                self._endpoints.append(self._endpoints.pop(0))
                failures = failure_counter.record(result, self.metrics.last_message_s - start_s)
                if failures >= max(2, min(3, len(self._endpoints))) or result.rejected:
                    self._report_failure(
                        LinkState.REFUSED if result.rejected else LinkState.DOWN,
                        endpoint,
                        result.problem,
                        out_of_capacity=result.out_of_capacity,
                    )
                backoff_s = min(_BACKOFF_S_MAX, 0.05 * 2 ** min(failures, 8))
                await asyncio.sleep(self._rng.uniform(0.5, 1.0) * backoff_s)
            else:
                failures = 0
                await asyncio.sleep(_RESTART_DELAY_S)

    def _report_failure(self, state: LinkState, endpoint: str, problem: str, *, out_of_capacity: bool = False) -> None:
        """Sets a failure state and logs each distinct error once until the link recovers, even if several nodes
        alternately fail with different errors."""
        if problem not in self._logged_errors and len(self._logged_errors) < _LOGGED_ERRORS_MAX:
            self._logged_errors.add(problem)
            logger.warning("link from %s is %s (%s): %s", self._origin, state, endpoint, problem)
        self.metrics.set_state(state, problem, out_of_capacity=out_of_capacity)

    def _start_stream(self, request: pb.PullRequest, import_state: LinkImportState) -> None:
        self._skew_estimator = ClockSkewEstimator(self.metrics, import_state.skew_ms)
        self._source_state = None
        request.prefixes.extend(self._node.state.replicated_prefixes)
        position = import_state.link_position
        if not position.is_full_sync:
            request.place.incarnation = position.incarnation
            request.place.index = position.index
            request.place.partly = position.is_syncing
            request.place.epoch = import_state.epoch_position.epoch

    async def _acknowledge(self, call: OutgoingCall, _response: pb.PullResponse) -> bool:
        await self._pipeline.drain(IN_FLIGHT_COMMANDS_MAX - 1)
        is_live = self.metrics.state is LinkState.LIVE
        verify = is_live and self._verifier.should_request_checkpoint(self.config.links.verify_seconds)
        await call.write(
            self._build_acknowledgement(verify=verify, verify_slice=self._verifier.shared_slice if verify else None)
        )
        return True

    def _describe_source(self, response: pb.PullResponse) -> LinkSourceState:
        self._last_persist_s = self._monotonic()
        sync_position = sync_position_from_message(response.sync_position)
        self._source_state = LinkSourceState(
            epoch=response.place.epoch,
            skew_ms=self._skew_estimator.skew_ms,
            flows_max=self._imported_flows_max,
            is_causal=True,
            is_recovering=self._get_mode(response) is SubscriberMode.SOURCE_RECOVERING,
            replica=ReplicaInfo(positions_from_messages(response.history), sync_position=sync_position),
            flow_bytes_max=self._imported_flow_bytes_max,
            key_ceiling_bytes=self._compute_key_ceiling(),
            is_repair=self._verifier.is_repairing_shared_data and response.mode == pb.PullResponse.TABLE,
            has_recovered_flows=response.recovered,
            lead_ms=self._select_lead_ms(response),
        )
        return self._source_state

    def _select_lead_ms(self, response: pb.PullResponse) -> int:
        """Returns the source's lead, unless the fastest clock is this cluster's own within the measurement error."""
        is_ahead = self.metrics.skew_ms + response.lead_ms > SKEW_MS_MIN + 2 * self.metrics.transit_ms
        return response.lead_ms if is_ahead and self._node.state.cluster_version.relayed_clocks else 0

    def _compute_key_ceiling(self) -> int | None:
        state = self._node.state
        if not state.replicated_prefixes:
            return None
        # The counter is read first, so a concurrent import can only lower the result.
        return state.imported_key_bytes + get_free_key_bytes(self._node, self.config)

    async def _handle_response(self, response: pb.PullResponse) -> None:
        metrics = self.metrics
        metrics.last_message_s = self._monotonic()
        self._skew_estimator.observe(response, self._now_ms(), self._node.now_ms())
        metrics.reverse_state = response.reverse_state
        if response.version:
            await self._handle_first_response(response)
        await self._pipeline.drain(IN_FLIGHT_COMMANDS_MAX)
        await self._prepare_reserve(response)
        if self._get_mode(response) is SubscriberMode.LIVE:
            await self._handle_live_response(response)
            return
        if metrics.state is not LinkState.SYNCING:
            self._log_start_of_sync(response)
        self._import_sync_message(response)
        if self._reserved_flows.is_active and response.mode == pb.PullResponse.TABLE and not response.changes:
            await self._restart_reserve()  # a full sync has begun, and sends the skipped sessions again
        if response.unlisted and self._get_mode(response) is SubscriberMode.SOURCE_RECOVERING:
            # A source without any links stays in this mode, and has not activated its key prefixes.
            metrics.prefix_mismatch = ""
            metrics.problem = (
                f"{self.source.name} does not list {self.config.datacenter} under datacenters: add it there and reload"
            )

    async def _prepare_reserve(self, response: pb.PullResponse) -> None:
        state = self._node.state
        link = state.imports.get(self._origin, LinkImportState())
        pending_records = self._pipeline.records_in_flight + response.records
        selector = self._reserved_flows
        if not selector.is_needed(link, pending_records, self.config.flows):
            selector.deactivate()
        elif not selector.is_active:
            await self._restart_reserve()

    async def _restart_reserve(self) -> None:
        await self._pipeline.drain(0)
        self._reserved_flows.activate(self._node.state.imports.get(self._origin, LinkImportState()))

    def _log_start_of_sync(self, response: pb.PullResponse) -> None:
        mode = self._get_mode(response)
        if mode is SubscriberMode.SOURCE_RECOVERING and not self._is_new_origin:
            text = "%s is recovering its flows; only its new writes are replicated until the recovery completes"
            logger.info(text, self._origin)
        elif mode is SubscriberMode.INCREMENTAL_SYNC and not (response.changes or response.HasField("step")):
            text = "starting incremental sync of %s after index %d from %s"
            logger.info(text, self._origin, self._pipeline.position.index, self.metrics.endpoint)

    async def _handle_first_response(self, response: pb.PullResponse) -> None:
        metrics, state = self.metrics, self._node.state
        metrics.version = response.version
        metrics.prefix_mismatch = describe_prefix_mismatch(
            state.replicated_prefixes, response.prefixes, self.source.name
        )
        if response.leads and not self._avoided_endpoint and len(self._endpoints) > 1:
            self._avoided_endpoint = metrics.endpoint
            self._endpoints.append(self._endpoints.pop(0))
            raise StreamRestartNeeded
        replica = replica_from_message(response.copy, self.source.name)
        if not state.covers_replica(replica):
            await asyncio.wrap_future(self._node.read(linearizable=True))
        metrics.remote_replica = replica
        history = state.links.history
        if not state.covers_replica(replica) and (
            history.find_fork_point(replica) or replica.known_positions[-1].epoch == history.current
        ):
            # The local log was rewound. Until recovery completes, the source's keys would delete local keys that reuse
            # the lost sequence numbers.
            metrics.set_state(LinkState.SYNCING)
            await asyncio.sleep(_POLL_INTERVAL_S)
            raise StreamRestartNeeded

    async def _handle_live_response(self, response: pb.PullResponse) -> None:
        metrics, previous_state = self.metrics, self._source_state
        metrics.source_head = response.head
        metrics.oldest_pending_ms = response.since_ms
        metrics.source_ms = response.now_ms
        next_position = LinkPosition.synced(response.place.incarnation, response.place.index)
        is_same_epoch = (
            previous_state is not None
            and previous_state.epoch == response.place.epoch
            and not (response.history or self._pipeline.position.is_syncing)
        )
        is_idle = is_same_epoch and not (response.changes or response.checkpoint_ms)
        has_skew = previous_state is not None and (
            abs(previous_state.skew_ms - self._skew_estimator.skew_ms) > SKEW_MS_MIN
            or abs(previous_state.lead_ms - self._select_lead_ms(response)) > SKEW_MS_MIN
        )
        if not is_idle or has_skew or self._monotonic() - self._last_persist_s >= _IDLE_PERSIST_INTERVAL_S:
            self._propose_import(next_position, response, LinkImportFlags.NONE)
        elif self._pipeline.is_empty:
            metrics.index = next_position.index
        if response.checkpoint_ms or metrics.state is not LinkState.LIVE:
            await self._pipeline.drain(0)  # the link is not live until its backlog has been applied
        await self._update_live_state(response)
        if response.checkpoint_ms:
            self._verifier.start_digest(response.checkpoint_ms)
        if self._verifier.detect_mismatch(response.digest):
            await self._request_full_sync()

    async def _update_live_state(self, response: pb.PullResponse) -> None:
        """Updates the state of a link that is receiving live changes. If items were skipped for lack of capacity,
        requests them again once there is enough."""
        metrics, import_state = self.metrics, self._node.state.imports.get(self._origin, LinkImportState())
        if import_state.has_skipped_shared_data:
            self._skipped_data = self._skipped_data or SkippedDataRecovery(self._node, self._monotonic)
            await self._skipped_data.compact_keys(import_state, self.config)
            if self._skipped_data.should_resync(import_state, self.config):
                await self._request_full_sync()
        else:
            self._skipped_data = None
        if import_state.skipped:
            count, size_bytes = self._node.state.get_flow_usage()
            flows_max = self._imported_flows_max
            if count and size_bytes:  # the skipped flows are assumed to have the average size
                flows_max = min(flows_max, self._imported_flow_bytes_max * count // size_bytes)
            setting = "flows.max" if flows_max == self._imported_flows_max else "flows.maxBytes"
            is_due = (
                metrics.state is LinkState.DOWN and self._monotonic() - metrics.state_since_s >= _SKIPPED_RESYNC_DELAY_S
            )
            if flows_max - count >= max(1, 0 if is_due else min(import_state.skipped, flows_max // 10)):
                await self._request_full_sync()
            problem = (
                f"out of capacity: new flows are skipped above 90 % of {setting}; "
                "updates and deletions are still replicated"
            )
            self._report_failure(LinkState.DOWN, metrics.endpoint, problem, out_of_capacity=True)
            metrics.skipped_services = None if response.relay_incomplete else self._reserved_flows.skipped_services
            return
        if import_state.has_skipped_shared_data:
            self._report_failure(
                LinkState.DOWN, metrics.endpoint, describe_skipped_data(import_state), out_of_capacity=True
            )
            return
        if response.relay_incomplete:
            self._report_failure(
                LinkState.DOWN,
                metrics.endpoint,
                f"the hub {self.source.name} is out of capacity and is skipping new flows, keys or stick entries",
                out_of_capacity=True,
            )
            return
        if self._logged_errors:
            logger.info("link from %s is live again (%s)", self._origin, metrics.endpoint)
            self._logged_errors.clear()
        metrics.set_state(LinkState.LIVE)

    async def _request_full_sync(self) -> NoReturn:
        await asyncio.wrap_future(
            self._node.propose(CommandKind.LINK_SET, encode_link_action(self._origin, LinkSetAction.RESYNC))
        )
        self.metrics.set_state(LinkState.SYNCING)
        raise StreamRestartNeeded
