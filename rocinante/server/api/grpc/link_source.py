"""The source of a link, which streams the flows, stick tables and replicated keys of one origin to a subscriber.
docs/internals/links.md has the state table.

A stream carries the changes after a position in this cluster's log. If the event history does not reach back to that
position, the stream starts with an incremental sync, which sends each changed flow once. If the changed flows are not
known either, it starts with a full sync.

Everything is sent in the order in which it was applied here: a table chunk that was read at a log index follows the
changes up to that index. The subscriber therefore never reverts to an older version of a flow.

Backpressure: nothing more is prepared while the subscriber does not read. A slow subscriber is served from the node's
history. Once the history no longer reaches its position, it reconnects and gets an incremental sync.

A sync can take a long time, so an interrupted one resumes where it stopped (`LinkStep` in the protobuf definition). It
also continues if the history does not reach back far enough: another pass then sends what has changed in the
meantime."""

import asyncio
from enum import Enum, auto
from functools import partial
from typing import Final

from rocinante.errors import OutOfRange, Unavailable
from rocinante.flows import packed
from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources
from rocinante.server.api.grpc.futures import WakeupEvent
from rocinante.server.api.grpc.link_source_changes import BATCH_BYTES_MAX, ChangeBatch, ChangeCollector
from rocinante.server.api.grpc.link_source_metadata import PullResponseAnnotator, ReplicaCheckpointProducer
from rocinante.server.interfaces import NodeWatch, RemoteReplicaTracker
from rocinante.state.datacenter_links.commands import encode_key_changes, encode_link_flow_changes
from rocinante.state.datacenter_links.export import coalesce_flow_changes
from rocinante.state.datacenter_links.history_messages import replica_from_message
from rocinante.state.replicated_keys.export import (
    DeletionBacklog,
    WriterProgress,
    build_write_frames,
    merge_writer_progress,
)
from rocinante.tables.datacenter_links import LinkImportState, LinkPhase
from rocinante.tables.replication_history import EpochPosition, ReplicaInfo

_INLINE_BYTES_MAX: Final = 128 * 1024
"""Changes up to this size are encoded on the event loop."""
_BATCH_DELAY_S: Final = 0.01
"""The delay after each message, during which changes accumulate. Each message becomes a command in the other cluster's
log and costs its nodes a few milliseconds of CPU time, regardless of its content."""
_LARGE_BATCH_BYTES: Final = 16 * 1024
_LARGE_BATCH_DELAY_S: Final = 0.02
"""The longer delay after a message of at least `_LARGE_BATCH_BYTES`. At such a change rate, no client is waiting for an
individual write."""
_HEARTBEAT_INTERVAL_S: Final = 0.5
"""Interval at which an idle stream sends its position and the time, so that the subscriber knows that the link is
alive."""
_LEADER_CONTACT_AGE_MS_MAX: Final = 3000
"""A node without contact to its leader for longer than this may lack the latest writes. The subscriber then switches to
another node."""
_REPLICA_CURRENT_MS: Final = 2000
"""A hub's replica counts as current if its link has been live for this long and lags by less than this."""
_RECOVERY_KEEPALIVE_S: Final = 2.0
"""Interval between keepalive messages while this datacenter is recovering its flows and has no changes to send."""
Response = pb.PullResponse
Step = pb.LinkStep


class SourceRole(Enum):
    """Whose flows a stream carries. The first request decides it."""

    OWNER = auto()
    """This datacenter's own flows."""
    HUB = auto()
    """This datacenter's replica of a third one, which it relays."""
    HOLDER = auto()
    """This datacenter's replica of the subscriber, which recovers its flows from it."""


class SourceMode(Enum):
    """What a stream is sending. Both syncs lead to `LIVE`, and `RECOVERING` ends with the stream."""

    LIVE = auto()
    """The changes in log order, with positions."""
    INCREMENTAL_SYNC = auto()
    """Each row that has changed since the subscriber's position."""
    FULL_SYNC = auto()
    """All rows."""
    RECOVERING = auto()
    """Only new writes, without positions, because the subscriber may have flows that this datacenter has lost."""


def _get_source_role(local_datacenter: str, request: pb.PullRequest) -> SourceRole:
    if request.origin == local_datacenter:
        return SourceRole.OWNER
    return SourceRole.HOLDER if request.origin == request.datacenter else SourceRole.HUB


def _get_recovery_replica_info(shared: GrpcSharedResources, request: pb.PullRequest) -> ReplicaInfo:
    """Returns the state of the remote datacenter's replica of this datacenter's flows, or an empty state if lost flows
    cannot be recovered from that replica."""
    node = shared.node
    replica = replica_from_message(request.copy, request.datacenter)
    is_linked = any(view.datacenter == request.datacenter for view in node.links.link_statuses())
    return replica if is_linked and request.origin != request.datacenter else ReplicaInfo()


class LinkSource:
    """The source's end of one `Pull` stream. `run` continues until the subscriber disconnects."""

    def __init__(
        self,
        shared: GrpcSharedResources,
        ctx: GrpcContext,
        request: pb.PullRequest,
        subscriber: RemoteReplicaTracker,
        annotator: PullResponseAnnotator,
    ) -> None:
        self._shared = shared
        self._ctx = ctx
        self._node = shared.node
        self._state = shared.node.state
        self._origin = request.origin
        self._subscriber = subscriber
        self._subscriber_datacenter = request.datacenter
        self._incarnation = self._state.incarnation
        self._role = _get_source_role(shared.leader.status().datacenter, request)
        self._mode = SourceMode.LIVE
        self._collector = ChangeCollector(request, is_owner=self._role is SourceRole.OWNER)
        self._clock = asyncio.get_running_loop().time
        self._sent_s = 0.0
        self._annotator = annotator
        self._checkpoints = ReplicaCheckpointProducer(shared, request.origin)
        self._replica = _get_recovery_replica_info(shared, request)
        self._origin_ms = request.origin_ms
        self._fork_index = 0
        """While `RECOVERING`, the last index that the subscriber's replica shares with this log."""
        self._sends_recovered_flows = False
        """Whether the next message may contain recovered flows (`PullResponse.recovered`)."""
        # Read first, so that a later change of the prefixes is detected.
        self._keys_since = self._state.prefixes_changed_index
        self._prefixes = [prefix for prefix in self._state.replicated_prefixes if prefix in request.prefixes]
        self._watch: NodeWatch | None = None
        self._wake = WakeupEvent()
        self._seen: WriterProgress = {}
        """The progress per prefix and writer up to which the subscriber has all key writes, once it receives the next
        message with a position."""
        self._pending_deletions = DeletionBacklog()
        """Key deletions that were read from the history but not sent yet. No message carries a position until they are
        sent."""

    def handle_request(self, request: pb.PullRequest) -> None:
        """Handles a follow-up request from the subscriber, which acknowledges a log position and may ask to
        verify its replica."""
        self._subscriber.record_applied(request.place.index)
        self._annotator.record_pull_request(request)
        self._checkpoints.is_requested |= request.verify
        if request.verify:
            self._checkpoints.shared_slice = request.verify_slice if request.HasField("verify_slice") else None

    async def run(self, position: pb.LinkPlace, step: pb.LinkStep) -> None:
        """Streams changes from the log `position` until the subscriber disconnects. `step` is the progress of
        a sync that was interrupted at that position."""
        try:
            if self._must_recover():
                await self._stream_during_recovery()
            else:
                await self._stream_live_changes(await self._catch_up(position, step))
        except OutOfRange:
            raise Unavailable(
                "the subscriber fell behind the history that this node retains: resume from the last position"
            ) from None
        finally:
            self._replace_node_watch(None)
            self._checkpoints.close()

    def _must_recover(self) -> bool:
        """Returns whether the subscriber may have flows of this datacenter that it has lost. Raises Unavailable if a
        hub or a holder cannot serve its replica yet."""
        if is_ahead := not self._state.covers_replica(self._replica):
            self._subscriber.report_replica_ahead()
        if self._role is SourceRole.OWNER:
            return is_ahead or not self._incarnation
        if is_ahead or (self._prefixes and not self._incarnation):
            raise Unavailable("the source datacenter has just started and its data is still incomplete")
        if self._role is SourceRole.HOLDER and self._state.imports.get(self._origin, LinkImportState()).sweeping:
            raise self._incomplete_replica_error()
        if self._role is SourceRole.HUB and not self._state.has_origin_time(self._origin):
            # The origin's time is unknown too, and the local clock might expire its flows.
            raise self._incomplete_replica_error()
        return False

    async def _catch_up(self, position: pb.LinkPlace, step: pb.LinkStep) -> int:
        """Runs the cheapest sync that the subscriber needs, if any. Returns the index after which live changes
        follow."""
        if self._can_resume_sync(step):
            self._enter_sync(step)
            return await self._run_table_sync(step)
        if (watch := await self._open_watch_at(position)) is not None:
            self._replace_node_watch(watch)
            return position.index
        base = position.index if self._can_sync_incrementally(position) else 0
        if not base and self._role is SourceRole.HUB:
            self._check_relayed_replica()
        step = Step(incarnation=self._incarnation, base=base, since=base)
        self._enter_sync(step)
        await self._send_pull_response(Response(mode=self._sync_message_mode, now_ms=self._origin_now_ms()))
        return await self._run_table_sync(step)

    def _enter_sync(self, step: pb.LinkStep) -> None:
        self._mode = SourceMode.INCREMENTAL_SYNC if step.base else SourceMode.FULL_SYNC
        is_owner = self._role is SourceRole.OWNER
        self._sends_recovered_flows = is_owner and self._state.links.history.has_recovered_since(self._replica)

    @property
    def _sync_message_mode(self) -> pb.PullResponse.Mode:
        return Response.TABLE if self._mode is SourceMode.FULL_SYNC else Response.CHANGED

    def _check_relayed_replica(self) -> None:
        """Raises Unavailable if the replica that this datacenter relays for another one is incomplete or older than the
        subscriber's, for example because it comes from an outdated disk."""
        imported = self._state.imports[self._origin]
        views = [view for view in self._node.links.link_statuses() if view.datacenter == self._origin]
        is_current = any(
            view.state is LinkState.LIVE and view.since_ms >= _REPLICA_CURRENT_MS > view.lag_ms for view in views
        )
        if self._origin_ms and (imported.incomplete or (imported.source_ms < self._origin_ms and not is_current)):
            raise Unavailable(f"the hub's replica of {self._origin} is incomplete or older than the subscriber's")

    def _replace_node_watch(self, watch: NodeWatch | None) -> None:
        """Closes the current subscription to applied log entries, if any, and reads further changes from `watch`."""
        if self._watch is not None:
            self._watch.close()
        self._watch = watch
        if watch is not None:
            watch.on_events(self._wake)

    async def _open_watch_at(self, position: pb.LinkPlace) -> NodeWatch | None:
        """Subscribes to the applied log entries after `position`. Returns None if this node does not have them.

        Also returns None if the subscriber has a partial table. It must get the rest as rows, because these changes
        would restore old versions."""
        if not self._is_valid_position(position) or position.partly:
            return None
        if position.index > self._state.position.index:
            await self._ctx.read(linearizable=True)
        try:
            return self._node.watch(position.index)
        except OutOfRange:
            return None

    def _is_valid_position(self, position: pb.LinkPlace) -> bool:
        """Returns whether `position` is a position in this cluster's log from which changes can be sent."""
        if (
            not position.index
            or position.incarnation != self._incarnation
            or not self._log_contains_position(position.epoch, position.index)
        ):
            return False
        # Earlier entries used other replicated prefixes.
        return not self._prefixes or position.index >= self._keys_since

    def _log_contains_position(self, epoch: int, index: int) -> bool:
        return not epoch or self._state.covers_replica(ReplicaInfo((EpochPosition(epoch, index),)))

    def _can_sync_incrementally(self, position: pb.LinkPlace) -> bool:
        return self._is_valid_position(position) and self._state.has_changes_since(self._origin, position.index)

    def _can_resume_sync(self, step: pb.LinkStep) -> bool:
        """Returns whether an interrupted sync can be resumed at `step`."""
        if (
            not step.index
            or step.incarnation != self._incarnation
            or not self._log_contains_position(step.epoch, step.index)
            or (self._prefixes and step.index < self._keys_since)
        ):
            return False
        return self._state.has_changes_since(self._origin, step.since or step.index)

    # --- full and incremental sync

    async def _run_table_sync(self, step: pb.LinkStep) -> int:
        """Sends the remainder of a full or incremental sync. Returns the log index at
        which the subscriber's replica is complete."""
        self._subscriber.record_sent(0)
        while True:
            await self._send_table_rows(step)
            if index := await self._finish_table_scan(step):
                return index
            step = Step(incarnation=step.incarnation, base=step.base, since=step.index)

    async def _send_table_rows(self, step: pb.LinkStep) -> None:
        """Sends the remaining rows of a sync: first the stick table entries, then the
        flows."""
        self._resume_watch(step)
        while step.stage == Step.STICKS:
            position = (step.definition, step.source, step.row) if step.definition else None
            sticks = await self._shared.offload(
                self._state.export_stick_chunk, position, self._node.now_ms(), step.since
            )
            if sticks.position is None:
                step.stage = Step.FLOWS
            else:
                step.definition, step.source, step.row = sticks.position
            await self._send_table_chunk(step, sticks.changes)
        while step.stage == Step.FLOWS:
            now_ms = self._origin_now_ms()
            if self._mode is not SourceMode.RECOVERING:
                export = partial(self._state.export_flow_chunk, subscriber=self._subscriber_datacenter)
                read = partial(export, self._origin, step.cursor, 0, step.since)
            else:
                read = partial(
                    self._state.export_new_flows_chunk, self._origin, step.cursor, step.since or self._fork_index
                )
            flows = await self._shared.offload(read)
            await self._send_changes_up_to(step, flows.index)
            step.cursor = flows.cursor
            if not flows.cursor:
                step.stage = Step.KEYS
            await self._send_table_chunk(step, flows.changes, flows.records, now_ms)

    def _resume_watch(self, step: pb.LinkStep) -> None:
        """Subscribes to the log entries after the last change sent to the subscriber, or from the current index
        when a table scan starts. Sets `step.behind` if those entries are no longer retained."""
        if step.behind:
            return
        try:
            self._replace_node_watch(watch := self._node.watch(step.index))
        except OutOfRange:
            step.behind = True
        else:
            step.index = watch.index

    async def _send_changes_up_to(self, step: pb.LinkStep, index: int) -> bool:
        """Sends the subscriber the changes up to a log index that is already applied. Returns False if they are
        no longer retained."""
        while not step.behind and (watch := self._watch) is not None and watch.index < index:
            try:
                batch = self._collect_changes(watch, index)
            except OutOfRange:
                step.behind = True
                break
            encoded, records = await self._encode_async(batch)
            step.index = watch.index
            await self._send_table_chunk(step, encoded, records)
            if not batch and watch.index < index:
                await self._wake.wait(_HEARTBEAT_INTERVAL_S)
        return not step.behind

    async def _send_table_chunk(self, step: pb.LinkStep, changes: bytes, records: int = 0, now_ms: int = 0) -> None:
        """Sends one chunk of a sync. Skips an empty chunk, which results if flows have
        only ended, because an empty message would start a new transfer."""
        if changes:
            now_ms, step.epoch = now_ms or self._origin_now_ms(), self._state.links.history.current
            await self._send_pull_response(
                Response(mode=self._sync_message_mode, now_ms=now_ms, changes=changes, records=records, step=step)
            )

    async def _finish_table_scan(self, step: pb.LinkStep) -> int:
        """Finishes one scan of a sync by sending the replicated keys and the log index up to which the
        subscriber's replica is complete. Returns that index, or 0 if another scan is needed."""
        if step.behind:
            return 0
        if not step.base or self._state.keys_changed_index > step.base:
            for prefix in self._prefixes:
                await self._send_keys(step, prefix)
        now_ms = self._origin_now_ms()
        index = self._sync_complete_index()
        if not await self._send_changes_up_to(step, index):
            return 0
        while deletions := await self._take_pending_deletions():
            await self._send_table_chunk(step, deletions)
        seen = self._state.encode_key_progress(self._seen)
        self._seen = {}
        if self._mode is SourceMode.INCREMENTAL_SYNC:
            await self._send_with_position(index, now_ms, seen, 0)
        else:
            self._subscriber.record_sent(index)
            await self._send_pull_response(
                Response(mode=Response.WHOLE, now_ms=now_ms, place=self._build_log_position(index), changes=seen)
            )
        return index

    async def _send_keys(self, step: pb.LinkStep, prefix: bytes) -> None:
        """Sends all keys under a prefix to the subscriber. Stops early if the concurrent changes are no longer
        retained in the event history."""
        table = await self._shared.read_keys(partial(self._state.start_key_export, prefix), is_cheap=False)
        read = partial(self._state.next_key_chunk, table)
        merge_writer_progress(self._seen, {prefix: table.seen})
        while not step.behind and (chunk := await self._shared.read_keys(read, is_cheap=False)) is not None:
            await self._send_changes_up_to(step, chunk.index)
            await self._send_table_chunk(step, await self._shared.offload(encode_key_changes, [chunk.frame]))

    async def _stream_during_recovery(self) -> None:
        """Sends only new writes while this datacenter recovers the flows that it has lost.

        No message carries a position, so the subscriber keeps its replica. Returns once this datacenter has everything
        that the subscriber has."""
        fork = self._state.links.history.find_fork_point(self._replica)
        self._mode = SourceMode.RECOVERING
        self._fork_index = fork.last if fork else 0
        self._prefixes = []
        self._subscriber.record_sent(0)
        step = Step()
        while not self._has_recovered_lost_flows():
            await self._send_table_rows(step)
            while not (step.behind or self._has_recovered_lost_flows()):
                if self._clock() - self._sent_s >= _RECOVERY_KEEPALIVE_S:
                    await self._send_pull_response(
                        Response(mode=self._sync_message_mode, now_ms=self._origin_now_ms(), step=Step())
                    )
                await self._wake.wait(_HEARTBEAT_INTERVAL_S)
                await asyncio.sleep(_LARGE_BATCH_DELAY_S)
                await self._send_changes_up_to(step, self._state.position.index)
            step = Step(since=step.index)

    def _has_recovered_lost_flows(self) -> bool:
        return bool(self._state.incarnation) and self._state.covers_replica(self._replica)

    def _sync_complete_index(self) -> int:
        """Returns the applied log index at which a sync is complete. Raises Unavailable
        if this cluster has only some of the requested datacenter's flows, or never received any."""
        index, position = self._state.link_position(self._origin)
        if self._role is SourceRole.HUB and position.phase is not LinkPhase.SYNCED:
            raise self._incomplete_replica_error()
        return index

    def _incomplete_replica_error(self) -> Unavailable:
        return Unavailable(f"the source's replica of the flows of {self._origin} is still incomplete")

    # --- live changes

    async def _stream_live_changes(self, sent_index: int) -> None:
        """Streams changes to the subscriber as they are applied. `sent_index` is the log index up to which it is
        up to date."""
        assert self._watch is not None
        watch = self._watch
        self._mode = SourceMode.LIVE
        while True:
            # Read the time before the changes, so that no flow expires based on a time whose changes are missing from
            # the message.
            now_ms = self._origin_now_ms()
            checkpoint = self._checkpoints.pending_checkpoint_index(now_ms)
            batch = self._collect_changes(watch, checkpoint)
            index = watch.index
            self._sends_recovered_flows = any(change.is_recovered for change in batch.flows)
            if batch.lost_sticks:
                await self._send_lost_stick_entries(batch)
            if (
                batch
                or self._pending_deletions
                or 0 < checkpoint <= index
                or self._clock() - self._sent_s >= _HEARTBEAT_INTERVAL_S
            ):
                encoded, records = await self._encode_async(batch)
                if deletions := await self._take_pending_deletions():
                    changes = encoded + deletions
                    await self._send_pull_response(
                        Response(mode=Response.CHANGED, now_ms=now_ms, changes=changes, records=records)
                    )
                    continue
                encoded += self._state.encode_key_progress(self._seen)
                self._seen = {}
                await self._send_with_position(index, now_ms, encoded, records)
                sent_index = index
            if batch.size >= BATCH_BYTES_MAX:
                continue  # more changes are already waiting
            await asyncio.sleep(_BATCH_DELAY_S if batch.size < _LARGE_BATCH_BYTES else _LARGE_BATCH_DELAY_S)
            if watch.index == sent_index or not batch:
                await self._wake.wait(max(0.0, _HEARTBEAT_INTERVAL_S - (self._clock() - self._sent_s)))

    async def _take_pending_deletions(self) -> bytes:
        """Encodes the next chunk of pending key deletions. Returns b"" if there are none left."""
        frame = await self._shared.offload(self._pending_deletions.pop_frame) if self._pending_deletions else None
        return b"" if frame is None else encode_key_changes([frame])

    async def _send_lost_stick_entries(self, batch: ChangeBatch) -> None:
        """Sends back the stick table entries that the subscriber wrote and then lost. They need a separate
        message, because the subscriber must forward them to the other datacenters."""
        changes = self._state.encode_stick_updates(batch.lost_sticks, self._node.now_ms())
        batch.lost_sticks = []
        await self._send_pull_response(Response(mode=Response.CHANGED, now_ms=self._origin_now_ms(), changes=changes))

    async def _send_with_position(self, index: int, now_ms: int, changes: bytes, records: int) -> None:
        """Sends changes to the subscriber, together with the log position up to which they bring its replica up
        to date."""
        self._subscriber.record_sent(index)
        head_index = self._state.position.index
        since_ms = self._node.links.first_write_after_ms(index) if head_index > index else 0
        position = self._build_log_position(index)
        response = Response(
            place=position, now_ms=now_ms, changes=changes, records=records, head=head_index, since_ms=since_ms
        )
        self._checkpoints.annotate(response, self._collector.last_change_index)
        await self._send_pull_response(response)

    def _origin_now_ms(self) -> int:
        """Returns this node's estimate of the current time in the datacenter that wrote the flows, against which they
        expire. Raises Unavailable without recent contact to the leader, or without the cluster time."""
        self._node.check_time_known()
        point = self._node.read(linearizable=False).result(0)
        if not 0 <= point.age_ms <= _LEADER_CONTACT_AGE_MS_MAX:
            raise Unavailable("the source node has had no recent contact with its leader")
        return self._state.origin_now_ms(self._origin, self._node.now_ms() - point.age_ms)

    def _collect_changes(self, watch: NodeWatch, last_index: int) -> ChangeBatch:
        is_recovering = self._mode is SourceMode.RECOVERING
        return self._collector.collect(watch, last_index, with_keys=bool(self._prefixes), new_writes_only=is_recovering)

    async def _encode_async(self, batch: ChangeBatch) -> tuple[bytes, int]:
        """Encodes the changes, on a worker thread if they are large. Returns the bytes and the number of flow records
        in them."""
        if batch.size <= _INLINE_BYTES_MAX:
            return self._encode_batch(batch)
        return await self._shared.offload(self._encode_batch, batch)

    def _encode_batch(self, batch: ChangeBatch) -> tuple[bytes, int]:
        changes = coalesce_flow_changes(batch.flows, self._state.count_flow_rows(self._origin))
        flows, records = encode_link_flow_changes(
            change._replace(raw_batch=change.raw_batch and packed(change.raw_batch)) for change in changes
        )
        invalidated = [self._state.encode_ended_flows(self._origin, change) for change in batch.invalidated]
        records += sum(count for _, count in invalidated)
        keys = encode_key_changes(
            build_write_frames(batch.keys, self._prefixes, self._seen, self._state.key_writers, self._pending_deletions)
        )
        sticks = self._state.encode_stick_updates([*batch.sticks, *batch.lost_sticks], self._node.now_ms())
        return b"".join((flows, *(encoded for encoded, _ in invalidated), keys, sticks)), records

    def _build_log_position(self, index: int) -> pb.LinkPlace:
        return pb.LinkPlace(incarnation=self._incarnation, index=index)

    def _add_sync_position(self, response: pb.PullResponse) -> None:
        """Adds an upper bound to changes that have no position, so that this datacenter can detect their loss."""
        if response.changes and not response.HasField("place"):
            # The index is read first, because an epoch that ends in between would never cover a later one.
            index = self._state.position.index
            response.sync_position.id = self._state.links.history.current
            response.sync_position.index = index

    async def _send_pull_response(self, response: pb.PullResponse) -> None:
        if self._state.prefixes_changed_index != self._keys_since:
            raise Unavailable("the replicated key prefixes have changed: reconnect")
        if response.records:
            response.changes = self._state.add_expiry_notes(response.changes)
        response.recovered = self._sends_recovered_flows
        if self._role is SourceRole.OWNER and self._mode is not SourceMode.RECOVERING:
            self._add_sync_position(response)
        await self._annotator.annotate(response)
        if self._mode is not SourceMode.RECOVERING and self._incarnation not in (0, self._state.incarnation):
            raise Unavailable("the source datacenter has detected that its disks were rolled back: reconnect")
        await self._ctx.write(response)
        self._sent_s = self._clock()
