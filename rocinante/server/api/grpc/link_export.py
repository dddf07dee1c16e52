"""Streams one origin's flows, stick tables and replicated keys to another datacenter.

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

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from rocinante.errors import OutOfRange, Unavailable
from rocinante.flows import packed
from rocinante.formats.links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.call import Call, Calls
from rocinante.server.api.grpc.futures import Wake
from rocinante.server.api.grpc.link_annotations import Annotator, Checkpoints
from rocinante.server.interfaces import LinkReader, Watch
from rocinante.state.links.commands import encode_changes, encode_keys
from rocinante.state.links.history_messages import copy_from_message
from rocinante.state.links.reads import merged
from rocinante.state.replicated_keys.export import Rest, Seen, frames_of, merge_seen
from rocinante.state.replicated_keys.writes import KeyWrites
from rocinante.state.sticks.commands import StickChange
from rocinante.tables.events import FlowChanges
from rocinante.tables.link_history import Copy, EpochPosition
from rocinante.tables.links import Imported, LinkPlace

PART_BYTES_MAX: Final = 4 << 20
"""Approximate maximum size of the changes collected for one message. Only the last change of each flow is sent."""
_INLINE_BYTES: Final = 128 * 1024
"""Changes up to this size are encoded on the event loop."""
_GATHER_S: Final = 0.01
"""The delay after each message, during which changes accumulate. Each message becomes a command in the other cluster's
log and costs its nodes a few milliseconds of CPU time, regardless of its content."""
_MUCH_BYTES: Final = 16 * 1024
_GATHER_MUCH_S: Final = 0.02
"""The longer delay after a message of at least `_LARGE_BATCH_BYTES`. At such a change rate, no client is waiting for an
individual write."""
_TELL_S: Final = 0.5
"""Interval at which an idle stream sends its position and the time, so that the subscriber knows that the link is
alive."""
_LEADERLESS_MS_MAX: Final = 3000
"""A node without contact to its leader for longer than this may lack the latest writes. The subscriber then switches to
another node."""
_CURRENT_MS: Final = 2000
"""A hub's replica counts as current if its link has been live for this long and lags by less than this."""
_RECOVERING_S: Final = 2.0
"""Interval between keepalive messages while this datacenter is recovering its flows and has no changes to send."""
Response = pb.PullResponse
Step = pb.LinkStep


@dataclass(slots=True)
class _Part:
    """The changes collected for one link message."""

    flows: list[FlowChanges] = field(default_factory=list)
    over: list[FlowChanges] = field(default_factory=list)
    """Changes of any origin that invalidate the older records of their flows in all datacenters
    (`FlowChanges.over`)."""
    keys: list[KeyWrites] = field(default_factory=list)
    sticks: list[StickChange] = field(default_factory=list)
    lost: list[StickChange] = field(default_factory=list)
    """Stick table changes that the subscribing datacenter wrote in an earlier incarnation and has lost."""
    size: int = 0
    """The approximate size in bytes."""

    def __bool__(self) -> bool:
        return bool(self.flows or self.over or self.keys or self.sticks or self.lost)


def _copy_to_recover(calls: Calls, asked: pb.PullRequest) -> Copy:
    """Returns the state of the subscriber's replica of this datacenter's flows, or an empty one if this datacenter
    cannot recover from it."""
    node, copy = calls.node, copy_from_message(asked.copy, asked.datacenter)
    is_linked = any(view.datacenter == asked.datacenter for view in node.links.views())
    can_compare = node.state.rules.causal_links or len(copy.history) > 1  # it was at cluster version 5 before the rollback
    return copy if is_linked and can_compare and asked.origin != asked.datacenter else Copy()


class Export:
    """The sending side of one `Pull` stream. `run` continues until the subscriber disconnects."""

    def __init__(
        self, calls: Calls, call: Call, asked: pb.PullRequest, reader: LinkReader, annotator: Annotator
    ) -> None:
        self._calls = calls
        self._call = call
        self._node = calls.node
        self._state = calls.node.state
        self._origin = asked.origin
        self._reader = reader
        self._incarnation = self._state.incarnation
        self._to_owner = asked.origin == asked.datacenter
        """Whether the subscriber is the origin itself, which has lost its flows and restores them from this replica."""
        self._own = calls.leader.status().datacenter == asked.origin
        self._asker = asked.datacenter if self._own and asked.HasField("incarnation") else ""
        """The name of the subscribing datacenter, if this stream also returns the keys and stick table entries that it
        wrote and then lost. It does not request them from any other source."""
        self._asker_incarnation = asked.incarnation
        self._clock = asyncio.get_running_loop().time
        self._sent_s = 0.0
        self._annotator, self._checkpoints = annotator, Checkpoints(calls, asked.origin)
        self._last_change = 0
        """The index of the last log entry read from the history."""
        self._copy = _copy_to_recover(calls, asked)
        self._origin_ms = asked.origin_ms
        self._fork: int | None = None
        """The last index that the subscriber's replica shares with this log. Set only during recovery, when only new
        writes are sent."""
        self._keys_since = self._state.keys_since  # read first, so that a later change of the prefixes is detected
        self._prefixes = [prefix for prefix in self._state.linked_prefixes if prefix in asked.prefixes]
        self._mode = Response.TABLE
        """The mode of the sync messages: full (TABLE) or incremental (CHANGED)."""
        self._source: Watch | None = None
        self._wake = Wake()
        self._seen: Seen = {}
        """The progress per prefix and writer up to which the subscriber has all key writes, once it receives the next
        message with a position."""
        self._rest = Rest()
        """Key deletions that were read from the history but not sent yet. No message carries a position until they are
        sent."""

    def heard(self, request: pb.PullRequest) -> None:
        """Handles a follow-up request from the subscriber, which acknowledges a position and may ask for
        verification."""
        self._reader.reached(request.place.index)
        self._annotator.heard(request)
        self._checkpoints.is_requested |= request.verify

    async def run(self, place: pb.LinkPlace, step: pb.LinkStep) -> None:
        """Streams changes from `position` until the subscriber disconnects. `step` is the progress of a sync that was
        interrupted at that position."""
        if is_ahead := not self._state.covers(self._copy):
            self._reader.ahead()
        is_recovering = self._own and (is_ahead or not self._incarnation)
        if not is_recovering and (is_ahead or (self._prefixes and not self._incarnation)):
            raise Unavailable("the source datacenter has just started and its data is still incomplete")
        if self._to_owner and self._state.imports.get(self._origin, Imported()).sweeping:
            raise self._not_whole()
        if not (self._own or self._to_owner or self._state.has_time_of(self._origin)):
            raise self._not_whole()  # the origin's time is unknown too, and the local clock might expire its flows
        try:
            if is_recovering:
                return await self._while_recovering()
            if self._goes_on(step):
                index = await self._table(step)
            elif (source := await self._from(place)) is not None:
                index = place.index
                self._follow(source)
            else:
                base = place.index if self._knows_changes(place) else 0
                if not (base or self._own or self._to_owner):
                    self._check_relayed_copy()
                self._mode = Response.CHANGED if base else Response.TABLE
                await self._send(Response(mode=self._mode, now_ms=self._now_ms()))
                index = await self._table(Step(incarnation=self._incarnation, base=base, since=base))
            await self._live(index)
        except OutOfRange:
            raise Unavailable("the subscriber fell behind the history that this node retains: resume from the last position") from None
        finally:
            self._follow(None)
            self._checkpoints.close()

    def _check_relayed_copy(self) -> None:
        """Raises Unavailable if this hub's replica, which may come from an outdated disk, would replace a better one at
        the subscriber."""
        imported = self._state.imports[self._origin]
        views = [view for view in self._node.links.views() if view.datacenter == self._origin]
        is_current = any(view.state is LinkState.LIVE and view.since_ms >= _CURRENT_MS > view.lag_ms for view in views)
        if self._origin_ms and (imported.incomplete or (imported.source_ms < self._origin_ms and not is_current)):
            raise Unavailable(f"the hub's replica of {self._origin} is incomplete or older than the subscriber's")

    def _follow(self, source: Watch | None) -> None:
        """Closes the current node watch, if any, and reads further changes from `source`."""
        if self._source is not None:
            self._source.close()
        self._source = source
        if source is not None:
            source.on_events(self._wake)

    async def _from(self, place: pb.LinkPlace) -> Watch | None:
        """Opens a node watch for the changes after `position`, or returns None if this node does not have them.

        Also returns None if the subscriber has a partial table. It must get the rest as rows, because these changes
        would restore old versions."""
        if not self._is_ours(place) or place.partly:
            return None
        if place.index > self._state.position.index:
            await self._call.read(linearizable=True)
        try:
            return self._node.watch(place.index)
        except OutOfRange:
            return None

    def _is_ours(self, place: pb.LinkPlace) -> bool:
        """Returns whether `position` is a position in this cluster's log from which changes can be sent."""
        if not place.index or place.incarnation != self._incarnation or not self._has(place.epoch, place.index):
            return False
        return not self._prefixes or place.index >= self._keys_since  # earlier entries used other replicated prefixes

    def _has(self, epoch: int, index: int) -> bool:
        return not epoch or self._state.covers(Copy((EpochPosition(epoch, index),)))

    def _knows_changes(self, place: pb.LinkPlace) -> bool:
        return self._is_ours(place) and self._state.knows_changes(self._origin, place.index)

    def _goes_on(self, step: pb.LinkStep) -> bool:
        """Returns whether an interrupted sync can be resumed at `step`."""
        if (
            not step.index
            or step.incarnation != self._incarnation
            or not self._has(step.epoch, step.index)
            or (self._prefixes and step.index < self._keys_since)
        ):
            return False
        return self._state.knows_changes(self._origin, step.since or step.index)

    # --- full and incremental sync

    async def _table(self, step: pb.LinkStep) -> int:
        """Sends the remainder of a full or incremental sync. Returns the index at which the subscriber's replica is
        complete."""
        self._reader.told(0)
        self._mode = Response.CHANGED if step.base else Response.TABLE
        while True:
            await self._rows(step)
            if index := await self._end(step):
                return index
            step = Step(incarnation=step.incarnation, base=step.base, since=step.index)

    async def _rows(self, step: pb.LinkStep) -> None:
        """Sends the remaining rows of a sync pass: first the stick table entries, then the flows."""
        self._reach_back(step)
        while step.stage == Step.STICKS:
            place = (step.definition, step.source, step.row) if step.definition else None
            sticks = await self._calls.offload(self._state.stick_piece, place, self._node.now_ms(), step.since)
            if sticks.place is None:
                step.stage = Step.FLOWS
            else:
                step.definition, step.source, step.row = sticks.place
            await self._send_part(step, sticks.changes)
        while step.stage == Step.FLOWS:
            now_ms = self._now_ms()
            if self._fork is None:
                read = partial(self._state.export_piece, self._origin, step.cursor, 0, step.since)
            else:
                read = partial(self._state.new_flows_piece, self._origin, step.cursor, step.since or self._fork)
            flows = await self._calls.offload(read)
            await self._up_to(step, flows.index)
            step.cursor = flows.cursor
            if not flows.cursor:
                step.stage = Step.KEYS
            await self._send_part(step, flows.changes, flows.records, now_ms)

    def _reach_back(self, step: pb.LinkStep) -> None:
        """Opens a node watch after the last change sent, or at the current index for a new pass. Sets `step.behind` if
        the history is too short."""
        if step.behind:
            return
        try:
            self._follow(source := self._node.watch(step.index))
        except OutOfRange:
            step.behind = True
        else:
            step.index = source.index

    async def _up_to(self, step: pb.LinkStep, index: int) -> bool:
        """Sends the changes up to an index that is already applied. Returns whether the history reached back far
        enough."""
        while not step.behind and (source := self._source) is not None and source.index < index:
            try:
                part = self._take(source, index)
            except OutOfRange:
                step.behind = True
                break
            encoded, records = await self._encoded(part)
            step.index = source.index
            await self._send_part(step, encoded, records)
            if not part and source.index < index:
                await self._wake.wait(_TELL_S)
        return not step.behind

    async def _send_part(self, step: pb.LinkStep, changes: bytes, records: int = 0, now_ms: int = 0) -> None:
        """Sends one chunk of a sync. Skips an empty chunk, which results if flows have only ended, because an empty
        message would start a new sync."""
        if changes:
            now_ms, step.epoch = now_ms or self._now_ms(), self._state.links.history.current
            await self._send(Response(mode=self._mode, now_ms=now_ms, changes=changes, records=records, step=step))

    async def _end(self, step: pb.LinkStep) -> int:
        """Finishes a sync pass by sending the keys and the index up to which the subscriber is now complete. Returns
        that index, or 0 if another pass is needed."""
        if step.behind:
            return 0
        if not step.base or self._state.keys_changed > step.base:
            for prefix in self._prefixes:
                await self._keys(step, prefix)
        now_ms = self._now_ms()
        index = self._whole_at()
        if not await self._up_to(step, index):
            return 0
        while rest := await self._some_of_the_rest():
            await self._send_part(step, rest)
        seen = self._state.encode_seen(self._seen)
        self._seen = {}
        if step.base:
            await self._tell(index, now_ms, seen, 0)
        else:
            self._reader.told(index)
            await self._send(Response(mode=Response.WHOLE, now_ms=now_ms, place=self._place(index), changes=seen))
        return index

    async def _keys(self, step: pb.LinkStep, prefix: bytes) -> None:
        """Sends all keys under a prefix. Stops early if the history no longer reaches back far enough."""
        table = await self._calls.read_keys(partial(self._state.key_table, prefix), is_short=False)
        read = partial(self._state.key_piece, table)
        merge_seen(self._seen, {prefix: table.seen})
        while not step.behind and (piece := await self._calls.read_keys(read, is_short=False)) is not None:
            await self._up_to(step, piece.index)
            await self._send_part(step, await self._calls.offload(encode_keys, [piece.frame]))

    async def _while_recovering(self) -> None:
        """Sends only new writes while this datacenter recovers the flows that it has lost.

        No message carries a position, so the subscriber keeps its replica. Returns once this datacenter has everything
        that the subscriber has."""
        fork = self._state.links.history.fork(self._copy)
        self._prefixes, self._mode, self._fork = [], Response.CHANGED, fork.last if fork else 0
        self._reader.told(0)
        step = Step()
        while not self._has_recovered():
            await self._rows(step)
            while not (step.behind or self._has_recovered()):
                if self._clock() - self._sent_s >= _RECOVERING_S:
                    await self._send(Response(mode=self._mode, now_ms=self._now_ms(), step=Step()))
                await self._wake.wait(_TELL_S)
                await asyncio.sleep(_GATHER_MUCH_S)
                await self._up_to(step, self._state.position.index)
            step = Step(since=step.index)

    def _has_recovered(self) -> bool:
        return bool(self._state.incarnation) and self._state.covers(self._copy)

    def _whole_at(self) -> int:
        """Returns the applied index at which a sync is complete. Raises Unavailable if this cluster has only some of
        the other datacenter's flows, or never received any."""
        index, place = self._state.link_place(self._origin)
        if not (self._own or self._to_owner) and (place.part or place == LinkPlace()):
            raise self._not_whole()
        return index

    def _not_whole(self) -> Unavailable:
        return Unavailable(f"the source's replica of the flows of {self._origin} is still incomplete")

    # --- live changes

    async def _live(self, told: int) -> None:
        """Streams changes as they are applied. `sent_index` is the index up to which the subscriber is up to date."""
        assert self._source is not None
        source = self._source
        while True:
            # Read the time before the changes, so that no flow expires based on a time whose changes are missing from
            # the message.
            now_ms = self._now_ms()
            checkpoint = self._checkpoints.pending(now_ms)
            part = self._take(source, checkpoint)
            index = source.index
            if part.lost:
                await self._give_back(part)
            if part or self._rest or 0 < checkpoint <= index or self._clock() - self._sent_s >= _TELL_S:
                encoded, records = await self._encoded(part)
                if rest := await self._some_of_the_rest():
                    changes = encoded + rest
                    await self._send(Response(mode=Response.CHANGED, now_ms=now_ms, changes=changes, records=records))
                    continue
                encoded += self._state.encode_seen(self._seen)
                self._seen = {}
                await self._tell(index, now_ms, encoded, records)
                told = index
            if part.size >= PART_BYTES_MAX:
                continue  # more changes are already waiting
            await asyncio.sleep(_GATHER_S if part.size < _MUCH_BYTES else _GATHER_MUCH_S)
            if source.index == told or not part:
                await self._wake.wait(max(0.0, _TELL_S - (self._clock() - self._sent_s)))

    async def _some_of_the_rest(self) -> bytes:
        """Encodes the next chunk of pending key deletions. Returns b"" if there are none left."""
        frame = await self._calls.offload(self._rest.take) if self._rest else None
        return b"" if frame is None else encode_keys([frame])

    async def _give_back(self, part: _Part) -> None:
        """Sends the subscriber's own lost stick table entries in a separate message, because the subscriber must
        forward them to the other datacenters."""
        changes = self._state.encode_sticks(part.lost, self._node.now_ms())
        part.lost = []
        await self._send(Response(mode=Response.CHANGED, now_ms=self._now_ms(), changes=changes))

    async def _tell(self, index: int, now_ms: int, changes: bytes, records: int) -> None:
        """Sends changes together with the position up to which they bring the subscriber up to date."""
        self._reader.told(index)
        head = self._state.position.index
        since_ms = self._node.links.written_since(index) if head > index else 0
        place = self._place(index)
        response = Response(place=place, now_ms=now_ms, changes=changes, records=records, head=head, since_ms=since_ms)
        self._checkpoints.annotate(response, self._last_change)
        await self._send(response)

    def _now_ms(self) -> int:
        """Returns this node's estimate of the time against which the origin's flows expire. Raises Unavailable without
        recent contact to the leader."""
        point = self._node.read(linearizable=False).result(0)
        if not 0 <= point.age_ms <= _LEADERLESS_MS_MAX:
            raise Unavailable("the source node has had no recent contact with its leader")
        return self._state.origin_now_ms(self._origin, self._node.now_ms() - point.age_ms)

    def _take(self, source: Watch, until: int = 0) -> _Part:
        """Collects the origin's next changes from the watch, in log order. `last_index` is the last entry to read, or 0
        for no limit."""
        part = _Part()
        while part.size < PART_BYTES_MAX and (not until or source.index < until):
            events = source.get(0.0)
            if events is None:
                break
            self._last_change = events.index
            flows = [change for change in events.flows if change.origin == self._origin]
            if self._fork is not None:
                flows = [change for change in flows if not change.is_recovered]
            over = [change for change in events.flows if change.over]
            keys = [told for writes in events.keys if (told := self._wanted(writes))] if self._prefixes else []
            sticks = [change for change in events.sticks if change.told_as == ("" if self._own else self._origin)]
            lost = [change for change in events.sticks if self._has_lost(change.told_as, change.incarnation)]
            part.flows += flows
            part.over += over
            part.keys += keys
            part.sticks += sticks
            part.lost += lost
            part.size += sum(len(change.written) + len(change.keys.packed) for change in (*flows, *over))
            part.size += sum(writes.size_bytes for writes in keys)
            part.size += sum(change.size_bytes for change in (*sticks, *lost))
        return part

    def _wanted(self, writes: KeyWrites) -> KeyWrites | None:
        if writes.origin == self._origin:
            return writes
        entries = [entry for entry in writes.entries if self._has_lost(writes.origin, entry.stamp.writer)]
        seen = {writer: at for writer, at in writes.seen.items() if self._has_lost(writes.origin, writer)}
        return writes._replace(entries=entries, seen=seen) if entries or seen else None

    def _has_lost(self, datacenter: str, incarnation: int) -> bool:
        """Returns whether the subscriber made this write in an earlier incarnation, that is, before it was restored or
        restarted without data."""
        return bool(self._asker) and datacenter == self._asker and incarnation != self._asker_incarnation

    async def _encoded(self, part: _Part) -> tuple[bytes, int]:
        """Encodes the changes, on a worker thread if they are large. Returns the bytes and the number of flow records
        in them."""
        if part.size <= _INLINE_BYTES:
            return self._encode(part)
        return await self._calls.offload(self._encode, part)

    def _encode(self, part: _Part) -> tuple[bytes, int]:
        changes = merged(part.flows, self._state.flows_rows(self._origin))
        flows, records = encode_changes(
            each._replace(written=each.written and packed(each.written)) for each in changes
        )
        over = [self._state.encode_ended(self._origin, change) for change in part.over]
        records += sum(count for _, count in over)
        keys = encode_keys(frames_of(part.keys, self._prefixes, self._seen, self._state.key_writers, self._rest))
        sticks = self._state.encode_sticks([*part.sticks, *part.lost], self._node.now_ms())
        return b"".join((flows, *(encoded for encoded, _ in over), keys, sticks)), records

    def _place(self, index: int) -> pb.LinkPlace:
        return pb.LinkPlace(incarnation=self._incarnation, index=index)

    async def _send(self, response: pb.PullResponse) -> None:
        if self._state.keys_since != self._keys_since:
            raise Unavailable("the replicated key prefixes have changed: reconnect")
        await self._annotator.annotate(response)
        if self._fork is None and self._incarnation not in (0, self._state.incarnation):
            raise Unavailable("the source datacenter has detected that its disks were rolled back: reconnect")
        await self._call.write(response)
        self._sent_s = self._clock()
