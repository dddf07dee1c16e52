"""The subscriber's end of a `Pull` stream, which converts the source's messages into import commands. Runs on the
leader.

`subscriber.py` uses it to follow another datacenter, and `replica_fetcher.py` to copy a replica of the local flows
once. docs/internals/links.md has the state table."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import closing
from enum import Enum, auto
from typing import Final, NamedTuple

from rocinante.config import ClusterConfig, DatacenterConfig
from rocinante.errors import ResourceExhausted, RocinanteError, Unavailable
from rocinante.formats.datacenter_links import LinkState, describe_outdated_datacenter, describe_wrong_datacenter
from rocinante.net.client import CallFailed, GrpcClientProtocol, OutgoingCall
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.import_pipeline import (
    ImportPipeline,
    StreamRestartNeeded,
)
from rocinante.server.datacenter_links.progress import (
    InboundLinkMetrics,
    source_watermark_ms,
)
from rocinante.server.datacenter_links.reserved_flows import ReservedFlowSelector
from rocinante.server.interfaces import NodeInterface
from rocinante.state.constants import LINK_CAPACITY_PERCENT
from rocinante.state.datacenter_links.commands import (
    SOURCE_TIME_LAG_MS_MAX,
    LinkImportFlags,
    LinkSourceState,
    encode_link_import,
    sanitize_changes,
)
from rocinante.state.datacenter_links.history_messages import (
    replica_to_message,
)
from rocinante.tables.datacenter_links import FULL_SYNC_PART_MAX, LinkImportState, LinkPosition

logger = logging.getLogger(__name__)

PULL_METHOD: Final = "/rocinante.v1.Link/Pull"
LINK_PROTOCOL_VERSION: Final = 1
_STALL_TIMEOUT_S: Final = 60.0
"""A source that keeps its connection alive but sends no data for this long is considered hung, and the subscriber
switches to another node."""
_IMPORT_CAPACITY_FRACTION: Final = LINK_CAPACITY_PERCENT / 100
"""Fraction of `flows.max` and `flows.maxBytes` that imported flows may fill. The rest is reserved for local writers."""
_CAPACITY_RETRY_DELAY_S: Final = 1.0
REJECTION_STATUSES: Final = (
    GrpcStatus.NOT_FOUND,
    GrpcStatus.FAILED_PRECONDITION,
    GrpcStatus.UNAUTHENTICATED,
    GrpcStatus.PERMISSION_DENIED,
    GrpcStatus.INVALID_ARGUMENT,
    GrpcStatus.UNIMPLEMENTED,
)


class SubscriberMode(Enum):
    """What a message from the source does to the subscriber's replica."""

    LIVE = auto()
    """Applies changes in log order, and advances the position."""
    INCREMENTAL_SYNC = auto()
    """Applies some of the changes after the position, which stays until the next live message."""
    FULL_SYNC = auto()
    """Replaces the replica. Flows that are not sent again are deleted at the end."""
    SOURCE_RECOVERING = auto()
    """Adds the new writes of a source that lacks some of the replica. The position and all other flows stay."""


class PullStreamResult(NamedTuple):
    """The reason why a pull stream ended."""

    problem: str = ""
    """Human-readable error, or "" if the stream ended normally."""
    rejected: bool = False
    """Whether the source rejected this cluster."""
    disconnected: bool = False
    """Whether the connection broke."""
    out_of_capacity: bool = False
    """Whether this cluster had no space for the changes."""


class ImportStream(ABC):
    """Imports the flows of `requested_origin` from the datacenter `source`, and stores them under `origin`."""

    def __init__(
        self,
        node: NodeInterface,
        config: ClusterConfig,
        source: DatacenterConfig,
        dialer: LinkDialer,
        metrics: InboundLinkMetrics,
        *,
        requested_origin: str,
        origin: str,
    ) -> None:
        self._node = node
        self.config = config
        """The cluster configuration. The caller may replace it with one that has the same source."""
        self.source = source
        self.metrics = metrics
        self._requested_origin = requested_origin
        self._origin = origin
        self._dialer = dialer
        self._monotonic = dialer.env.monotonic
        self._rng = dialer.env.rng
        self._endpoints = self._rng.sample(source.endpoints, len(source.endpoints))
        self._pipeline = ImportPipeline(node, metrics)
        self._reserved_flows = ReservedFlowSelector(node.state, self._monotonic)
        self._prefixes_changed_index = 0
        """Local log index of the last change to the replicated key prefixes before the stream started."""
        self._incarnation = 0
        """The incarnation of this cluster when the stream started."""
        self._is_new_origin = True
        """Whether this cluster has never imported a flow of this origin."""
        self._throttled_until_s = 0.0
        """Time until which the bytes received so far use up the `bytesPerSecond` limit."""

    # --- what a subscriber and a fetcher do differently

    @abstractmethod
    def _start_stream(self, request: pb.PullRequest, import_state: LinkImportState, /) -> None:
        """Prepares for a new stream, and adds the position and the key prefixes to its first request."""

    @abstractmethod
    async def _handle_response(self, response: pb.PullResponse) -> None:
        """Imports one message."""

    @abstractmethod
    async def _acknowledge(self, call: OutgoingCall, response: pb.PullResponse, /) -> bool:
        """Acknowledges a message once there is capacity for the next. Returns whether the stream continues."""

    @abstractmethod
    def _describe_source(self, response: pb.PullResponse) -> LinkSourceState:
        """Returns the state of the source for the command that imports `response`."""

    # --- the stream

    def _is_paused(self) -> bool:
        import_state = self._node.state.imports.get(self._origin)
        return import_state is not None and import_state.paused

    async def _run_stream(self, endpoint: str, failures: int = 0) -> PullStreamResult:
        """Runs one pull stream until it ends and returns the reason. `failures` is the number of consecutive failures
        so far."""
        try:
            with closing(await self._dialer.open(endpoint, failures)) as channel:
                self.metrics.endpoint = endpoint
                await self._receive_stream(channel, endpoint)
        except StreamRestartNeeded:
            return PullStreamResult()
        except CallFailed as failure:
            if failure.status is GrpcStatus.UNIMPLEMENTED:
                return PullStreamResult(
                    "the remote server is not a Rocinante node: correct its address under datacenters", rejected=True
                )
            return PullStreamResult(
                failure.text or failure.status.name, rejected=failure.status in REJECTION_STATUSES, disconnected=True
            )
        except ResourceExhausted as error:
            await asyncio.sleep(_CAPACITY_RETRY_DELAY_S)
            return PullStreamResult(f"out of capacity: {error.message}", out_of_capacity=True)
        except RocinanteError as error:
            return PullStreamResult(error.message)
        except Exception as error:  # an unexpected message must not stop the link permanently
            logger.exception("unexpected error on the link from %s", self._origin)
            return PullStreamResult(f"unexpected error: {error!r:.200}")
        finally:
            self._pipeline.cancel()
        return PullStreamResult()

    async def _receive_stream(self, channel: GrpcClientProtocol, endpoint: str) -> None:
        await asyncio.wrap_future(self._node.read(linearizable=True))  # ensures that the stored position is current
        state = self._node.state
        import_state = state.imports.get(self._origin, LinkImportState())
        self._pipeline.position = import_state.link_position
        self._is_new_origin = not import_state.source_ms
        if self._is_request_outdated():
            self._pipeline.forget_sync_progress()
            self._prefixes_changed_index = state.prefixes_changed_index
            self._incarnation = state.incarnation
        request = self._build_first_request(import_state)
        self._start_stream(request, import_state)
        call = channel.call(PULL_METHOD, self._dialer.auth_metadata(endpoint))
        self.metrics.partial_bytes = lambda: call.partial_message_bytes
        try:
            await call.write(request.SerializeToString())
            async for response in self._read_responses(call):
                if self._is_request_outdated():
                    raise StreamRestartNeeded
                if response.version:
                    self._check_source(response)
                await self._handle_response(response)
                if not await self._acknowledge(call, response) or self._is_paused():
                    return
        finally:
            call.cancel()

    def _check_source(self, first_response: pb.PullResponse) -> None:
        """Raises CallFailed if the datacenter that has responded is too old, or the wrong one."""
        name = first_response.source
        if not (name and first_response.HasField("copy")):
            raise CallFailed(GrpcStatus.FAILED_PRECONDITION, describe_outdated_datacenter(self.source.name))
        if name != self.source.name:
            raise CallFailed(GrpcStatus.FAILED_PRECONDITION, describe_wrong_datacenter(self.source.name, name))

    def _is_request_outdated(self) -> bool:
        """Returns whether the key prefixes or the incarnation have changed since the first request."""
        state = self._node.state
        return state.prefixes_changed_index != self._prefixes_changed_index or state.incarnation != self._incarnation

    def _now_ms(self) -> int:
        return int(self._monotonic() * 1000) + 1

    def _build_first_request(self, import_state: LinkImportState) -> pb.PullRequest:
        return pb.PullRequest(
            cluster=self.config.name,
            datacenter=self.config.datacenter,
            source=self.source.name,
            origin=self._requested_origin,
            link_version=LINK_PROTOCOL_VERSION,
            place=pb.LinkPlace(),
            origin_ms=import_state.source_ms if import_state.epoch_position.epoch else 0,
            sent_ms=self._now_ms(),
            incarnation=self._incarnation,
            step=self._pipeline.sync_step,
            key_leases=True,
            expiries=True,
            copy=replica_to_message(self._node.state.describe_replica(self.source.name)),
        )

    def _build_acknowledgement(self, *, verify: bool = False, verify_slice: pb.LinkSlice | None = None) -> bytes:
        place = pb.LinkPlace(index=self.metrics.index)
        return pb.PullRequest(
            place=place, sent_ms=self._now_ms(), verify=verify, verify_slice=verify_slice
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
                raise StreamRestartNeeded  # the source has recovered its flows and will now send a full sync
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

    def _get_mode(self, response: pb.PullResponse) -> SubscriberMode:
        if response.mode == pb.PullResponse.LIVE:
            return SubscriberMode.LIVE
        if response.mode != pb.PullResponse.CHANGED:
            return SubscriberMode.FULL_SYNC
        if response.HasField("step") and not response.step.incarnation:
            return SubscriberMode.SOURCE_RECOVERING
        return SubscriberMode.INCREMENTAL_SYNC

    def _import_sync_message(self, response: pb.PullResponse) -> None:
        """Imports a message of any mode but `LIVE`. An empty one starts a full sync, or is a keepalive."""
        self.metrics.set_state(LinkState.SYNCING)
        if response.mode == pb.PullResponse.WHOLE:
            next_position = LinkPosition.synced(response.place.incarnation, response.place.index)
            self._propose_import(next_position, response, LinkImportFlags.FULL_SYNC_DONE)
        elif response.changes:
            self._propose_import(self._choose_part_position(response), response, LinkImportFlags.NONE)
        elif response.mode == pb.PullResponse.TABLE:
            logger.info("starting full sync of %s from %s", self._origin, self.metrics.endpoint)
            next_position = LinkPosition.full_sync_start(self._prefixes_changed_index, self._rng.getrandbits(63) + 1)
            self._propose_import(next_position, response, LinkImportFlags.FULL_SYNC_START)

    def _choose_part_position(self, response: pb.PullResponse) -> LinkPosition:
        """Returns the position after changes that do not bring the replica to an index of the source's log."""
        position = self._pipeline.position
        is_full_sync = response.mode == pb.PullResponse.TABLE or position.is_full_sync
        part = self._rng.randint(1, FULL_SYNC_PART_MAX - 1)
        return position.with_full_sync_part(part) if is_full_sync else position.with_incremental_part(part)

    @property
    def _imported_flows_max(self) -> int:
        return max(1, int(self.config.flows.max_records * _IMPORT_CAPACITY_FRACTION))

    @property
    def _imported_flow_bytes_max(self) -> int:
        return int(self.config.flows.max_bytes * _IMPORT_CAPACITY_FRACTION)

    def _propose_import(self, next_position: LinkPosition, response: pb.PullResponse, flags: LinkImportFlags) -> None:
        state = self._describe_source(response)
        position = self._pipeline.position
        reserved, changes = self._reserved_flows.split(sanitize_changes(response.changes), self.config.flows)
        bodies = []
        if reserved:
            middle = self._choose_part_position(response)
            unlimited = state._replace(flows_max=0)
            bodies.append(self._encode_import((position, middle), response, LinkImportFlags.NONE, reserved, unlimited))
            position = middle
        bodies.append(self._encode_import((position, next_position), response, flags, changes, state))
        self._pipeline.propose(bodies, next_position, response)

    def _encode_import(
        self,
        positions: tuple[LinkPosition, LinkPosition],
        response: pb.PullResponse,
        flags: LinkImportFlags,
        changes: bytes,
        source_state: LinkSourceState,
    ) -> bytes:
        node = self._node
        position, next_position = positions
        local_ms = node.now_ms()  # the lifetimes of stick table entries are relative to this time
        source_ms = source_watermark_ms(response) if self.source.name == self._requested_origin else response.now_ms
        if next_position.is_syncing and not self._is_new_origin:
            # Do not advance the flows' expiry clock during a full sync, or the flows that are sent last would expire on
            # their old deadlines. The exception is a source clock that was set back: the old time would then expire all
            # flows.
            stored_ms = node.state.imports[self._origin].source_ms
            source_ms = source_ms if 0 < source_ms < stored_ms - SOURCE_TIME_LAG_MS_MAX else stored_ms
        return encode_link_import(
            self._origin,
            self.source.name,
            position,
            next_position,
            source_ms=source_ms,
            local_ms=local_ms,
            flags=flags,
            changes=changes,
            source_state=source_state,
        )
