"""Adds metadata about the source to cross-datacenter replication messages: the history of its log, its
clock, the timestamp echo for measuring the round-trip time, and the digests with which the subscriber verifies its
replica."""

import asyncio
import math
from typing import Final

from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.call import GrpcSharedResources
from rocinante.server.shared_digest import compute_shared_digest
from rocinante.state.datacenter_links.digest import FlowDigest
from rocinante.state.datacenter_links.history_messages import positions_to_messages, replica_to_message
from rocinante.tables.replication_history import EpochHistory
from rocinante.version import __version__

_STATUS_REFRESH_S: Final = 0.5
"""Interval at which the status of this cluster's own links is refreshed."""
_EPOCH_POLL_S: Final = 0.01
_EXPIRY_MARGIN_MS: Final = 10_000
"""A digest excludes flows that expire within this time, because either side may already have dropped them."""
_REPORTED_STATES: Final = (LinkState.PAUSED, LinkState.DOWN, LinkState.REFUSED)


class PullResponseAnnotator:
    """Adds the source's version, log epoch, clock and replication status to the responses of one
    cross-datacenter `Pull` stream."""

    def __init__(self, shared: GrpcSharedResources, request: pb.PullRequest) -> None:
        self._shared = shared
        self._node = shared.node
        self._state = shared.node.state
        self._origin, self._subscriber_datacenter = request.origin, request.datacenter
        self._is_relayed = request.origin not in (shared.leader.status().datacenter, request.datacenter)
        self._clock = asyncio.get_running_loop().time
        self._is_first_response = True
        self._history: EpochHistory | None = None
        self._echo = (request.sent_ms, self._clock())
        self._status_read_at_s = -math.inf
        self._reverse_state, self._relay_lag_ms = "", 0
        self._is_unlisted = False

    def record_pull_request(self, request: pb.PullRequest) -> None:
        self._echo = (request.sent_ms, self._clock())

    async def annotate(self, response: pb.PullResponse) -> None:
        state = self._state
        if response.HasField("place"):
            await self._add_log_epoch(response)
        if self._is_first_response:
            response.version, self._is_first_response = __version__, False
            response.source = self._shared.leader.status().datacenter
            response.prefixes.extend(state.replicated_prefixes)
            response.leads = self._shared.leader.status().role == "leader"
            response.copy.CopyFrom(replica_to_message(state.describe_replica(self._subscriber_datacenter)))
        sent_ms, received_s = self._echo
        if not sent_ms:
            return
        self._refresh_link_status()
        response.echo_ms = sent_ms + int((self._clock() - received_s) * 1000)
        response.reverse_state, response.relay_lag_ms = self._reverse_state, self._relay_lag_ms
        response.unlisted = self._is_unlisted
        imported = state.imports.get(self._origin) if self._is_relayed else None
        response.relay_incomplete = imported is not None and imported.lacks_data
        response.clock_ms = max(0, self._node.now_ms() + (imported.skew_ms if imported else 0))
        response.lead_ms = 0 if self._is_relayed else state.links.measured_skew_ms

    async def _add_log_epoch(self, response: pb.PullResponse) -> None:
        """Adds the current log epoch, which lets the subscriber detect a rolled-back log, to a replication response.
        Waits for a new leader to start its epoch, which it does immediately if the cluster replicates with other
        datacenters."""
        state = self._state
        while not state.links.history.current and self._node.links.link_statuses():
            await asyncio.sleep(_EPOCH_POLL_S)
        history = state.links.history
        response.place.epoch = history.current
        if history is not self._history or response.mode == pb.PullResponse.WHOLE:
            response.history.extend(positions_to_messages(history.positions))
            self._history = history

    def _refresh_link_status(self) -> None:
        if self._clock() - self._status_read_at_s < _STATUS_REFRESH_S:
            return
        self._status_read_at_s = self._clock()
        views = self._node.links.link_statuses()
        self._is_unlisted = all(view.datacenter != self._subscriber_datacenter for view in views)
        for view in views:
            if view.datacenter == self._subscriber_datacenter:
                self._reverse_state = view.state.value if view.state in _REPORTED_STATES else ""
            elif view.datacenter == self._origin and self._is_relayed:
                self._relay_lag_ms = view.lag_ms


class ReplicaCheckpointProducer:
    """Produces the checkpoints and digests with which another datacenter verifies its replica, for one `Pull` stream
    (`server/datacenter_links/verification.py`)."""

    def __init__(self, shared: GrpcSharedResources, origin: str) -> None:
        self._state, self._origin = shared.node.state, origin
        self._node = shared.node
        self.is_requested = False
        self.shared_slice: pb.LinkSlice | None = None
        """The keys and stick entries that the requested digest also covers."""
        self._digest: FlowDigest | None = None
        self._task: asyncio.Task[pb.LinkDigest] | None = None

    def pending_checkpoint_index(self, now_ms: int) -> int:
        """Returns the log index at which the replication stream must pause for a replica verification checkpoint, or 0
        if none is pending."""
        if self.is_requested and self._digest is None:
            self.is_requested = False
            self._digest = self._state.flows_digest(self._origin, now_ms + _EXPIRY_MARGIN_MS)
        return self._digest.index if self._digest is not None and self._task is None else 0

    def annotate(self, response: pb.PullResponse, last_change_index: int) -> None:
        """Adds a replica verification checkpoint or a completed digest to a replication response that carries a log
        position. `last_change_index` is the index of the last change sent."""
        digest = self._digest
        if digest is None or response.place.index < digest.index:
            return
        if self._task is None and last_change_index > digest.index:
            self.close()  # the stream has passed the checkpoint
            self.is_requested = True
        elif self._task is None:
            response.checkpoint_ms = digest.after_ms
            self._task = asyncio.create_task(self._compute(digest))
        elif self._task.done():
            response.digest.CopyFrom(self._task.result())
            self.close()

    async def _compute(self, digest: FlowDigest) -> pb.LinkDigest:
        await digest.compute(asyncio.sleep)
        shared = None
        if self.shared_slice is not None:
            shared = await compute_shared_digest(self._node, self.shared_slice)
        return pb.LinkDigest(buckets=digest.buckets, shared=shared)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
        if self._digest is not None:
            self._digest.close()
        self._task = self._digest = None
