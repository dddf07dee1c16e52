"""Replicates the flows of one remote datacenter into this cluster's log. Runs on the leader.

The puller converts messages from a node of the source cluster into commands. Each command carries the source log
position that it expects in the state machine, and the position after it. Several commands are in flight at a time, and
the state machine applies them in order or not at all. If a stream, a command or the leader fails, the next stream
resumes from the position in the state machine."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Final, NamedTuple, NoReturn

from rocinante.config import ClusterConfig, DatacenterConfig
from rocinante.errors import ResourceExhausted, RocinanteError, Unavailable
from rocinante.formats.datacenter_links import LinkState
from rocinante.net.client import CallFailed, GrpcClientProtocol, OutgoingCall
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.progress import (
    SKEW_MS_MIN,
    ClockSkewEstimator,
    InboundLinkMetrics,
    describe_prefix_mismatch,
    source_watermark_ms,
)
from rocinante.server.datacenter_links.verification import ReplicaVerifier
from rocinante.server.interfaces import NodeInterface, ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    SOURCE_TIME_LAG_MS_MAX,
    LinkImportFlags,
    LinkSetAction,
    LinkSourceState,
    encode_link_action,
    encode_link_import,
    has_key_puts,
    sanitize_changes,
)
from rocinante.state.datacenter_links.history_messages import (
    positions_from_messages,
    replica_from_message,
    replica_to_message,
)
from rocinante.tables.datacenter_links import FULL_SYNC_PART_MAX, LinkImportState, LinkPosition
from rocinante.tables.replication_history import ReplicaInfo

logger = logging.getLogger(__name__)

PULL_METHOD: Final = "/rocinante.v1.Link/Pull"
LINK_PROTOCOL_VERSION: Final = 1
LINK_CLUSTER_VERSION_MIN: Final = 2
"""Minimum cluster version (`state/cluster_versions.py`) that can import flows over a link."""
IN_FLIGHT_COMMANDS_MAX: Final = 8
"""Maximum number of import commands in flight."""
_IDLE_PERSIST_INTERVAL_S: Final = 5.0
"""How often an idle link writes its position and the source's time to the log."""
_STALL_TIMEOUT_S: Final = 60.0
"""A source that keeps its connection alive but sends no data for this long is considered hung, and the puller switches
to another node."""
_BACKOFF_S_MAX: Final = 3.0
_POLL_INTERVAL_S: Final = 0.2
_LOGGED_ERRORS_MAX: Final = 16
_STABLE_CONNECTION_S: Final = 1.0
_DISCONNECTS_MAX: Final = 8
"""Number of consecutive connections that may break within `_STABLE_CONNECTION_S` before further breaks count as
failures."""
_RESTART_DELAY_S: Final = 0.02
"""Delay before the puller restarts its stream from a position that another command has set."""
_IMPORT_CAPACITY_FRACTION: Final = 0.9
"""Fraction of `flows.max` and `limits.keyBytes` that imported data may fill. The rest is reserved for local writers."""
_CAPACITY_RETRY_DELAY_S: Final = 1.0
_SKIPPED_RESYNC_DELAY_S: Final = 30.0
"""Delay before skipped flows are requested again when there is capacity for only some of them."""
REJECTION_STATUSES: Final = (
    GrpcStatus.NOT_FOUND,
    GrpcStatus.FAILED_PRECONDITION,
    GrpcStatus.UNAUTHENTICATED,
    GrpcStatus.PERMISSION_DENIED,
    GrpcStatus.INVALID_ARGUMENT,
    GrpcStatus.UNIMPLEMENTED,
)


class _StreamRestartNeeded(Exception):
    """Restarts the stream, typically because the link position in the state machine is not the one that a command
    expected."""


class _InFlightImport(NamedTuple):
    """An import command that has been proposed but whose outcome has not been processed yet."""

    future: asyncio.Future[ProposalOutcome]
    source_index: int
    """The index in the source's log after this command, or 0 during a full sync."""
    records: int
    completes_full_sync: bool
    """Whether this command completes a full sync."""


class PullStreamResult(NamedTuple):
    """The reason why a pull stream ended."""

    problem: str = ""
    """Human-readable error, or "" if the stream ended normally."""
    rejected: bool = False
    """Whether the source rejected this cluster."""
    disconnected: bool = False
    """Whether the connection broke."""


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


class InboundReplicator:
    """Replicates the flows that one datacenter owns from a source datacenter into this cluster's log.

    `run` replicates continuously until it is canceled because this node has lost leadership. `run_full_sync_once`
    performs a single full sync and stores the flows under `temporary_origin`."""

    def __init__(
        self,
        node: NodeInterface,
        config: ClusterConfig,
        origin: str,
        source: DatacenterConfig,
        dialer: LinkDialer,
        metrics: InboundLinkMetrics,
        temporary_origin: str = "",
    ) -> None:
        self._node = node
        self.config = config
        """The cluster configuration. The caller may replace it with one that has the same source."""
        self._requested_origin = origin
        self._origin = temporary_origin or origin
        self._is_one_shot = bool(temporary_origin)
        self.source = source
        self._dialer = dialer
        self._monotonic, self._rng = dialer.env.monotonic, dialer.env.rng
        self._endpoints = self._rng.sample(source.endpoints, len(source.endpoints))
        self._position = LinkPosition()
        """The link position after the last proposed command."""
        self._in_flight: deque[_InFlightImport] = deque()
        self._sync_progress: dict[LinkPosition, pb.LinkStep] = {}
        """Progress of the full sync at each recent link position, from which an interrupted sync resumes."""
        self._prefixes_changed_index = 0
        """Local log index of the last change to the replicated key prefixes before the stream started."""
        self._incarnation = 0
        """The incarnation of this cluster when the stream started."""
        self._avoided_endpoint = ""
        """Endpoint of the source cluster's leader when this puller started. The puller tries the other nodes first."""
        self._is_new_origin = True
        """Whether this cluster has never imported a flow of this origin."""
        self._logged_errors: set[str] = set()
        self._last_persist_s = 0.0
        self._throttled_until_s = 0.0
        """Time until which the bytes received so far use up the `bytesPerSecond` limit."""
        self._with_keys, self._is_causal = not temporary_origin, False
        self._skew_estimator = ClockSkewEstimator(metrics, 0)
        self._verifier = ReplicaVerifier(node, self._origin, metrics, self._monotonic)
        self._source_state: LinkSourceState | None = None
        """The source state sent with the last command proposed on this stream."""
        self.metrics = metrics

    async def run(self) -> None:
        failure_counter, failures = StreamFailureCounter(), 0
        while True:
            needs_upgrade = self._node.state.cluster_version.number < LINK_CLUSTER_VERSION_MIN
            if self._is_paused() or needs_upgrade:
                if needs_upgrade:
                    self.metrics.set_state(
                        LinkState.STARTING, "waiting for all nodes of this cluster to run a version that supports links"
                    )
                else:
                    self.metrics.set_state(LinkState.PAUSED)
                await asyncio.sleep(_POLL_INTERVAL_S)
                continue
            endpoint = self._endpoints[0]
            start_s = self._monotonic()
            result = await self._run_stream(endpoint, failures)
            if result.problem:
                logger.debug("link from %s was interrupted (%s): %s", self._origin, endpoint, result.problem)
                self._endpoints.append(self._endpoints.pop(0))
                failures = failure_counter.record(result, self.metrics.last_message_s - start_s)
                if failures >= max(2, min(3, len(self._endpoints))) or result.rejected:
                    self._report_failure(
                        LinkState.REFUSED if result.rejected else LinkState.DOWN, endpoint, result.problem
                    )
                backoff_s = min(_BACKOFF_S_MAX, 0.05 * 2 ** min(failures, 8))
                await asyncio.sleep(self._rng.uniform(0.5, 1.0) * backoff_s)
            else:
                failures = 0
                await asyncio.sleep(_RESTART_DELAY_S)

    def _report_failure(self, state: LinkState, endpoint: str, problem: str) -> None:
        """Sets a failure state and logs each distinct error once until the link recovers, even if several nodes
        alternately fail with different errors."""
        if problem not in self._logged_errors and len(self._logged_errors) < _LOGGED_ERRORS_MAX:
            self._logged_errors.add(problem)
            logger.warning("link from %s is %s (%s): %s", self._origin, state, endpoint, problem)
        self.metrics.set_state(state, problem)

    async def run_full_sync_once(self, *, with_keys: bool = False) -> bool:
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

    def _is_paused(self) -> bool:
        import_state = self._node.state.imports.get(self._origin)
        return import_state is not None and import_state.paused

    async def _run_stream(self, endpoint: str, failures: int = 0) -> PullStreamResult:
        """Runs one pull stream until it ends and returns the reason. `failures` is the number of consecutive failures
        so far."""
        try:
            with closing(await self._dialer.open(endpoint, failures)) as channel:
                self.metrics.endpoint = endpoint
                await self._receive_stream(channel)
        except _StreamRestartNeeded:
            return PullStreamResult()
        except CallFailed as failure:
            if failure.status is GrpcStatus.UNIMPLEMENTED:
                return PullStreamResult(
                    "the remote node runs a version that does not support links: upgrade it", rejected=True
                )
            return PullStreamResult(
                failure.text or failure.status.name, rejected=failure.status in REJECTION_STATUSES, disconnected=True
            )
        except ResourceExhausted as error:
            await asyncio.sleep(_CAPACITY_RETRY_DELAY_S)
            return PullStreamResult(f"out of capacity: {error.message}")
        except RocinanteError as error:
            return PullStreamResult(error.message)
        except Exception as error:  # an unexpected message must not stop the link permanently
            logger.exception("unexpected error on the link from %s", self._origin)
            return PullStreamResult(f"unexpected error: {error!r:.200}")
        finally:
            self._verifier.cancel()
            for command in self._in_flight:
                command.future.cancel()  # the next stream reads its effect from the state machine
            self._in_flight.clear()
        return PullStreamResult("" if self._is_paused() or self._is_one_shot else "the remote node closed the stream")

    async def _receive_stream(self, channel: GrpcClientProtocol) -> None:
        await asyncio.wrap_future(self._node.read(linearizable=True))  # ensures that the stored position is current
        import_state = self._node.state.imports.get(self._origin)
        self._position = import_state.link_position if import_state else LinkPosition()
        self._is_new_origin = not (import_state and import_state.source_ms)
        stream_identity = self._node.state.prefixes_changed_index, self._node.state.incarnation
        if stream_identity != (self._prefixes_changed_index, self._incarnation):
            self._sync_progress.clear()
            self._prefixes_changed_index, self._incarnation = stream_identity
        self._skew_estimator, self._source_state = (
            ClockSkewEstimator(self.metrics, import_state.skew_ms if import_state else 0),
            None,
        )
        call = channel.call(PULL_METHOD, self._dialer.auth_metadata() or ())
        self.metrics.partial_bytes = lambda: call.partial_message_bytes
        try:
            await call.write(self._build_first_request(import_state or LinkImportState()))
            async for response in self._read_responses(call):
                await self._handle_response(response)
                is_finished = self._is_one_shot and response.mode == pb.PullResponse.WHOLE
                await self._drain_in_flight(0 if is_finished else IN_FLIGHT_COMMANDS_MAX - 1)
                is_live = self.metrics.state is LinkState.LIVE
                verify = is_live and self._verifier.should_request_checkpoint(self.config.links.verify_seconds)
                acked_position = pb.LinkPlace(index=self.metrics.index)
                await call.write(
                    pb.PullRequest(place=acked_position, sent_ms=self._now_ms(), verify=verify).SerializeToString()
                )
                if is_finished or self._is_paused():
                    return
            await self._drain_in_flight(0)
        finally:
            call.cancel()

    def _now_ms(self) -> int:
        return int(self._monotonic() * 1000) + 1

    def _build_first_request(self, import_state: LinkImportState) -> bytes:
        # `run_full_sync_once` always requests a full sync, even if a previous leader received the table but did not use
        # it.
        state, position, position_message = self._node.state, self._position, pb.LinkPlace()
        if not (self._is_one_shot or position.is_full_sync):
            epoch = import_state.position.epoch
            position_message = pb.LinkPlace(
                incarnation=position.incarnation, index=position.index, partly=position.part > 0, epoch=epoch
            )
        return pb.PullRequest(
            cluster=self.config.name,
            datacenter=self.config.datacenter,
            origin=self._requested_origin,
            link_version=LINK_PROTOCOL_VERSION,
            place=position_message,
            prefixes=state.replicated_prefixes if self._with_keys else (),
            copy=replica_to_message(state.describe_replica(self.source.name))
            if state.cluster_version.causal_links
            else None,
            origin_ms=import_state.source_ms if import_state.position.epoch else 0,
            sent_ms=self._now_ms(),
            incarnation=self._incarnation,
            step=self._sync_progress.get(self._position),
        ).SerializeToString()

    async def _read_responses(self, call: OutgoingCall) -> AsyncIterator[pb.PullResponse]:
        partial_bytes, initial_bytes = 0, self.metrics.bytes
        while True:
            try:
                async with asyncio.timeout(_STALL_TIMEOUT_S):
                    payload = await call.read()
            except TimeoutError:
                previous_bytes, partial_bytes = partial_bytes, call.partial_message_bytes
                if partial_bytes != previous_bytes:
                    continue  # a large message is still arriving over a slow network
                raise Unavailable(f"the remote node has sent no data for {_STALL_TIMEOUT_S:g} s") from None
            partial_bytes = 0
            if payload is None and self.metrics.state is LinkState.SYNCING and self.metrics.bytes > initial_bytes:
                raise _StreamRestartNeeded  # the source has recovered its flows and will now send a full sync
            if payload is None:
                raise Unavailable("the remote node closed the stream")
            await self._limit_rate(len(payload))
            self.metrics.bytes += len(payload)
            yield pb.PullResponse.FromString(payload)

    async def _limit_rate(self, size: int) -> None:
        """Sleeps as needed to keep the receive rate within the configured limit. The resulting backpressure slows down
        the source."""
        rate_limit = self.config.links.bytes_per_second
        if rate_limit:
            now = self._monotonic()
            self._throttled_until_s = max(self._throttled_until_s, now) + size / rate_limit
            await asyncio.sleep(self._throttled_until_s - now - size / rate_limit)

    # --- import commands

    async def _handle_response(self, response: pb.PullResponse) -> None:
        if (self._node.state.prefixes_changed_index, self._node.state.incarnation) != (
            self._prefixes_changed_index,
            self._incarnation,
        ):
            raise _StreamRestartNeeded
        metrics = self.metrics
        metrics.last_message_s = self._monotonic()
        self._skew_estimator.observe(response, self._now_ms(), self._node.now_ms())
        metrics.reverse_state = response.reverse_state
        if response.version:
            await self._handle_first_response(response)
        await self._drain_in_flight(IN_FLIGHT_COMMANDS_MAX)
        self._check_capacity(response)
        if response.mode == pb.PullResponse.LIVE:
            await self._handle_live_response(response)
            return
        was_syncing = metrics.state is LinkState.SYNCING
        metrics.set_state(LinkState.SYNCING)
        if not was_syncing and self._is_source_recovering(response):
            logger.info(
                "%s is recovering its flows; only its new writes are replicated until the recovery completes",
                self._origin,
            )
        if response.mode == pb.PullResponse.WHOLE:
            next_position = LinkPosition(response.place.incarnation, response.place.index)
            await self._propose_import(next_position, response, LinkImportFlags.FULL_SYNC_DONE)
        elif response.changes:
            is_full_sync = response.mode == pb.PullResponse.TABLE or self._position.is_full_sync
            part = self._rng.randint(1, FULL_SYNC_PART_MAX - 1) + (0 if is_full_sync else FULL_SYNC_PART_MAX)
            await self._propose_import(self._position._replace(part=part), response, LinkImportFlags(0))
        elif response.mode == pb.PullResponse.CHANGED:
            if not (was_syncing or response.HasField("step")):  # otherwise the message is only a keepalive
                text = "starting incremental sync of %s after index %d from %s"
                logger.info(text, self._origin, self._position.index, metrics.endpoint)
        else:
            logger.info("starting full sync of %s from %s", self._origin, metrics.endpoint)
            next_position = LinkPosition(self._prefixes_changed_index, self._rng.getrandbits(63) + 1, 1)
            await self._propose_import(next_position, response, LinkImportFlags.FULL_SYNC_START)

    def _is_source_recovering(self, response: pb.PullResponse) -> bool:
        return self._is_causal and response.HasField("step") and not response.step.incarnation

    async def _handle_first_response(self, response: pb.PullResponse) -> None:
        metrics, state = self.metrics, self._node.state
        metrics.version, self._is_causal = response.version, response.HasField("copy")
        metrics.prefix_mismatch = describe_prefix_mismatch(
            state.replicated_prefixes, response.prefixes, self.source.name
        )
        if self._is_one_shot:
            return
        if response.leads and not self._avoided_endpoint and len(self._endpoints) > 1:
            self._avoided_endpoint = metrics.endpoint
            self._endpoints.append(self._endpoints.pop(0))
            raise _StreamRestartNeeded
        replica = (
            replica_from_message(response.copy, self.source.name)
            if state.cluster_version.causal_links
            else ReplicaInfo()
        )
        if not state.covers_replica(replica):
            await asyncio.wrap_future(self._node.read(linearizable=True))
        metrics.remote_replica = replica
        history = state.links.history
        if not state.covers_replica(replica) and (
            history.find_fork_point(replica) or replica.history[-1].epoch == history.current
        ):
            # The local log was rewound. Until recovery completes, the source's keys would delete local keys that reuse
            # the lost sequence numbers.
            metrics.set_state(LinkState.SYNCING)
            await asyncio.sleep(_POLL_INTERVAL_S)
            raise _StreamRestartNeeded

    async def _handle_live_response(self, response: pb.PullResponse) -> None:
        metrics, previous_state = self.metrics, self._source_state
        metrics.source_head, metrics.oldest_pending_ms, metrics.source_ms = (
            response.head,
            response.since_ms,
            response.now_ms,
        )
        next_position = LinkPosition(response.place.incarnation, response.place.index)
        is_same_epoch = (
            previous_state is not None
            and previous_state.epoch == response.place.epoch
            and not (response.history or self._position.part)
        )
        is_idle = is_same_epoch and not (response.changes or response.checkpoint_ms)
        has_skew = (
            previous_state is not None and abs(previous_state.skew_ms - self._skew_estimator.skew_ms) > SKEW_MS_MIN
        )
        if not is_idle or has_skew or self._monotonic() - self._last_persist_s >= _IDLE_PERSIST_INTERVAL_S:
            await self._propose_import(next_position, response, LinkImportFlags(0))
        elif not self._in_flight:
            metrics.index = next_position.index
        if response.checkpoint_ms or metrics.state is not LinkState.LIVE:
            await self._drain_in_flight(0)  # the link is not live until its backlog has been applied
        await self._update_live_state(response)
        if response.checkpoint_ms:
            self._verifier.start_digest(response.checkpoint_ms)
        if self._verifier.detect_mismatch(response.digest.buckets):
            await self._request_full_sync()

    async def _update_live_state(self, response: pb.PullResponse) -> None:
        """Updates the state of a link that is receiving live changes. If flows were skipped for lack of capacity,
        requests them again once there is enough."""
        metrics, import_state = self.metrics, self._node.state.imports.get(self._origin, LinkImportState())
        if import_state.skipped:
            count, flows_max = self._node.state.get_flow_usage()[0], self._imported_flows_max
            is_due = (
                metrics.state is LinkState.DOWN and self._monotonic() - metrics.state_since_s >= _SKIPPED_RESYNC_DELAY_S
            )
            if flows_max - count >= max(1, 0 if is_due else min(import_state.skipped, flows_max // 10)):
                await self._request_full_sync()
            problem = (
                "out of capacity: new flows are skipped above 90 % of flows.max; "
                "updates and deletions are still replicated"
            )
            self._report_failure(LinkState.DOWN, metrics.endpoint, problem)
            return
        if response.relay_incomplete:
            self._report_failure(
                LinkState.DOWN,
                metrics.endpoint,
                f"the hub {self.source.name} is out of capacity and is skipping new flows",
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
        raise _StreamRestartNeeded

    @property
    def _imported_flows_max(self) -> int:
        return max(1, int(self.config.flows.max_records * _IMPORT_CAPACITY_FRACTION))

    async def _propose_import(
        self, next_position: LinkPosition, response: pb.PullResponse, flags: LinkImportFlags
    ) -> None:
        node = self._node
        local_ms = node.now_ms()  # the lifetimes of stick table entries are relative to this time
        source_ms = source_watermark_ms(response) if self.source.name == self._requested_origin else response.now_ms
        if next_position.part and not self._is_new_origin:
            # Do not advance the flows' expiry clock during a full sync, or the flows that are sent last would expire on
            # their old deadlines. The exception is a source clock that was set back: the old time would then expire all
            # flows.
            stored_ms = node.state.imports[self._origin].source_ms
            source_ms = source_ms if 0 < source_ms < stored_ms - SOURCE_TIME_LAG_MS_MAX else stored_ms
        if self._is_one_shot:
            self._source_state = LinkSourceState(
                is_causal=self._is_causal, replica=replica_from_message(response.copy, self.source.name)
            )
        else:
            history = ReplicaInfo(positions_from_messages(response.history))
            source_fields = response.place.epoch, self._skew_estimator.skew_ms, self._imported_flows_max
            self._source_state = LinkSourceState(
                *source_fields, self._is_causal, self._is_source_recovering(response), history
            )
        body = encode_link_import(
            self._origin,
            self.source.name,
            self._position,
            next_position,
            source_ms=source_ms,
            local_ms=local_ms,
            flags=flags,
            changes=sanitize_changes(response.changes),
            source_state=self._source_state if node.state.cluster_version.causal_links else None,
        )
        future = asyncio.wrap_future(node.propose(CommandKind.LINK_IMPORT, body))
        index = 0 if next_position.part else next_position.index
        self._in_flight.append(
            _InFlightImport(future, index, response.records, flags == LinkImportFlags.FULL_SYNC_DONE)
        )
        self._position, self._last_persist_s = next_position, self._monotonic()
        if response.HasField("step"):
            self._sync_progress[next_position] = response.step
            # Positions older than the applied one are no longer needed.
            if len(self._sync_progress) > 2 * IN_FLIGHT_COMMANDS_MAX:
                del self._sync_progress[next(iter(self._sync_progress))]

    def _check_capacity(self, response: pb.PullResponse) -> None:
        """Raises ResourceExhausted if only the capacity reserved for local writers remains. From cluster version 5 on,
        the state machine skips new flows instead."""
        state, flow_limit, key_bytes_limit = (
            self._node.state,
            self.config.flows.max_records,
            self.config.limits.key_bytes,
        )
        if (
            not state.cluster_version.causal_links
            and response.records
            and (count := state.get_flow_usage()[0]) >= self._imported_flows_max
        ):
            usage = f"the cluster holds {count} of {flow_limit} flows (flows.max)"
        elif (size := state.key_bytes) >= int(key_bytes_limit * _IMPORT_CAPACITY_FRACTION) and has_key_puts(
            response.changes
        ):
            usage = f"keys use {size} of {key_bytes_limit} bytes (limits.keyBytes)"
        else:
            return
        raise ResourceExhausted(f"{usage}, and the last 10 % is reserved for local writers")

    async def _drain_in_flight(self, in_flight_max: int) -> None:
        """Waits until at most `in_flight_max` commands are in flight. Raises `_StreamRestartNeeded` or
        RocinanteError."""
        while self._in_flight and (len(self._in_flight) > in_flight_max or self._in_flight[0].future.done()):
            oldest = self._in_flight[0]
            outcome = await oldest.future
            self._in_flight.popleft()
            if outcome.result != 1:
                raise _StreamRestartNeeded
            self.metrics.records += oldest.records
            self.metrics.full_syncs += oldest.completes_full_sync
            self.metrics.index = oldest.source_index or self.metrics.index
