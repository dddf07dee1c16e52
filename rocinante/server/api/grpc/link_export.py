"""Sends one origin's flows, stick tables, and the keys that travel, to another datacenter.

A stream has the changes since a position in this cluster's log. If the history does not reach back to that position,
the stream first has what has changed since, each flow once. If that is not known either, it first has the whole table.

Everything is sent in the order in which it was applied here: a piece of the table that was read at an index of the log
follows the changes up to that index. So the receiver never goes back to an older version of a flow.

Backpressure: while the receiver does not read, nothing more is prepared. A slow receiver is served from the node's
history. When that no longer reaches back to its position, it asks again, and gets what has changed since.

A table may take long, so a transfer that broke goes on where it was (`LinkStep` in the contract). It also goes on when
the history does not reach back: then another pass sends what has changed since.
"""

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
"""Changes are collected up to about this size. Only the last change of each flow is sent."""
_INLINE_BYTES: Final = 128 * 1024
"""Changes up to this size are encoded on the event loop."""
_GATHER_S: Final = 0.01
"""The pause after a message. Each message is a command in the other cluster's log, and costs its nodes some
milliseconds of processor time, whatever it contains. …"""
_MUCH_BYTES: Final = 16 * 1024
_GATHER_MUCH_S: Final = 0.02
"""… The pause after a message of at least _MUCH_BYTES: with so many changes nobody waits for a single write."""
_TELL_S: Final = 0.5
"""If nothing changes, the position and the time are sent this often, so that the other side sees that the link
works."""
_LEADERLESS_MS_MAX: Final = 3000
"""A node that has not heard from its leader for this long does not know the newest writes. The other side then asks
another node."""
_CURRENT_MS: Final = 2000
"""A hub's copy counts as current when its link has been live for this long, and lags by less."""
_RECOVERING_S: Final = 2.0
"""While this datacenter recovers its flows and changes nothing, it sends a message this often."""
Response = pb.PullResponse
Step = pb.LinkStep


@dataclass(slots=True)
class _Part:
    """The changes that go into one message."""

    flows: list[FlowChanges] = field(default_factory=list)
    over: list[FlowChanges] = field(default_factory=list)
    """Flows of all origins whose older records are over (`FlowChanges.over`)."""
    keys: list[KeyWrites] = field(default_factory=list)
    sticks: list[StickChange] = field(default_factory=list)
    lost: list[StickChange] = field(default_factory=list)
    """Changes that the asking datacenter wrote itself, before it began anew."""
    size: int = 0
    """The approximate size in bytes."""

    def __bool__(self) -> bool:
        return bool(self.flows or self.over or self.keys or self.sticks or self.lost)


def _copy_to_recover(calls: Calls, asked: pb.PullRequest) -> Copy:
    """Returns the asker's copy of this datacenter's flows, if this datacenter can recover from it."""
    node, copy = calls.node, copy_from_message(asked.copy, asked.datacenter)
    is_linked = any(view.datacenter == asked.datacenter for view in node.links.views())
    can_compare = node.state.rules.causal_links or len(copy.history) > 1  # it had rules 5 before it was rewound
    return copy if is_linked and can_compare and asked.origin != asked.datacenter else Copy()


class Export:
    """One stream. `run` goes on until the other side leaves."""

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
        """The origin itself has lost its flows, and takes those that are here."""
        self._own = calls.leader.status().datacenter == asked.origin
        self._asker = asked.datacenter if self._own and asked.HasField("incarnation") else ""
        """The asking datacenter, if this stream also returns the keys and stick entries that it wrote itself and has
        lost. It asks nobody else for them."""
        self._asker_incarnation = asked.incarnation
        self._clock = asyncio.get_running_loop().time
        self._sent_s = 0.0
        self._annotator, self._checkpoints = annotator, Checkpoints(calls, asked.origin)
        self._last_change = 0
        """The index of the last entry that was taken from the history."""
        self._copy = _copy_to_recover(calls, asked)
        self._origin_ms = asked.origin_ms
        self._fork: int | None = None
        """Set while only new writes are sent: the last index that the asker's copy shares with this log."""
        self._keys_since = self._state.keys_since  # read first, so that a later change of the prefixes is noticed
        self._prefixes = [prefix for prefix in self._state.linked_prefixes if prefix in asked.prefixes]
        self._mode = Response.TABLE
        """The mode of the messages of the table."""
        self._source: Watch | None = None
        self._wake = Wake()
        self._seen: Seen = {}
        """By prefix and writer: the receiver has all writes up to here, once the next message with a place has come."""
        self._rest = Rest()
        """Deletions of keys that were taken from the history, and not sent yet. Until they are, no message has a
        place."""

    def heard(self, request: pb.PullRequest) -> None:
        """Takes a later message of the asker."""
        self._reader.reached(request.place.index)
        self._annotator.heard(request)
        self._checkpoints.is_requested |= request.verify

    async def run(self, place: pb.LinkPlace, step: pb.LinkStep) -> None:
        """`step` is that of a transfer which broke at this place."""
        if is_ahead := not self._state.covers(self._copy):
            self._reader.ahead()
        is_recovering = self._own and (is_ahead or not self._incarnation)
        if not is_recovering and (is_ahead or (self._prefixes and not self._incarnation)):
            raise Unavailable("this datacenter has just begun, and is not whole yet")
        if self._to_owner and self._state.imports.get(self._origin, Imported()).sweeping:
            raise self._not_whole()
        if not (self._own or self._to_owner or self._state.has_time_of(self._origin)):
            raise self._not_whole()  # the time there is not known either: by this clock its flows might end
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
            raise Unavailable("the reader fell behind what this node keeps: go on from your place") from None
        finally:
            self._follow(None)
            self._checkpoints.close()

    def _check_relayed_copy(self) -> None:
        """Raises Unavailable if this hub's copy, which may come from an old disk, would replace a better one."""
        imported = self._state.imports[self._origin]
        views = [view for view in self._node.links.views() if view.datacenter == self._origin]
        is_current = any(view.state is LinkState.LIVE and view.since_ms >= _CURRENT_MS > view.lag_ms for view in views)
        if self._origin_ms and (imported.incomplete or (imported.source_ms < self._origin_ms and not is_current)):
            raise Unavailable(f"its copy of {self._origin} is older than the one here, or incomplete")

    def _follow(self, source: Watch | None) -> None:
        """Reads changes from this watch from now on."""
        if self._source is not None:
            self._source.close()
        self._source = source
        if source is not None:
            source.on_events(self._wake)

    async def _from(self, place: pb.LinkPlace) -> Watch | None:
        """A watch of the changes after a position. None if this node does not have them any more, or never had. None
        also for a receiver that has a part of a table: it gets the rest by rows, because these changes would bring back
        old versions."""
        if not self._is_ours(place) or place.partly:
            return None
        if place.index > self._state.position.index:
            await self._call.read(linearizable=True)
        try:
            return self._node.watch(place.index)
        except OutOfRange:
            return None

    def _is_ours(self, place: pb.LinkPlace) -> bool:
        """Whether this is a position in this cluster's log from which changes can be sent."""
        if not place.index or place.incarnation != self._incarnation or not self._has(place.epoch, place.index):
            return False
        return not self._prefixes or place.index >= self._keys_since  # before that, other keys travelled

    def _has(self, epoch: int, index: int) -> bool:
        return not epoch or self._state.covers(Copy((EpochPosition(epoch, index),)))

    def _knows_changes(self, place: pb.LinkPlace) -> bool:
        return self._is_ours(place) and self._state.knows_changes(self._origin, place.index)

    def _goes_on(self, step: pb.LinkStep) -> bool:
        """Whether the rest of this transfer can be sent."""
        if (
            not step.index
            or step.incarnation != self._incarnation
            or not self._has(step.epoch, step.index)
            or (self._prefixes and step.index < self._keys_since)
        ):
            return False
        return self._state.knows_changes(self._origin, step.since or step.index)

    # --- the table

    async def _table(self, step: pb.LinkStep) -> int:
        """Sends the rest of a table, or of what has changed in it. Returns the index at which the receiver's copy is
        complete."""
        self._reader.told(0)
        self._mode = Response.CHANGED if step.base else Response.TABLE
        while True:
            await self._rows(step)
            if index := await self._end(step):
                return index
            step = Step(incarnation=step.incarnation, base=step.base, since=step.index)

    async def _rows(self, step: pb.LinkStep) -> None:
        """Sends the rest of the rows of a pass: those of the stick tables, then the flows."""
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
        """Follows the changes after the last one that was sent; in a new pass, from now on."""
        if step.behind:
            return
        try:
            self._follow(source := self._node.watch(step.index))
        except OutOfRange:
            step.behind = True
        else:
            step.index = source.index

    async def _up_to(self, step: pb.LinkStep, index: int) -> bool:
        """Sends the changes up to an index that is applied already. Returns whether the history reached back."""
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
        """Sends a part of a table. There is none if flows have only ended; an empty message would begin a table."""
        if changes:
            now_ms, step.epoch = now_ms or self._now_ms(), self._state.links.history.current
            await self._send(Response(mode=self._mode, now_ms=now_ms, changes=changes, records=records, step=step))

    async def _end(self, step: pb.LinkStep) -> int:
        """Sends the keys, and up to which index the receiver has everything now. Returns 0 if another pass has to
        follow."""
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
        """Sends all keys under a prefix, as long as the history reaches back."""
        table = await self._calls.read_keys(partial(self._state.key_table, prefix), is_short=False)
        read = partial(self._state.key_piece, table)
        merge_seen(self._seen, {prefix: table.seen})
        while not step.behind and (piece := await self._calls.read_keys(read, is_short=False)) is not None:
            await self._up_to(step, piece.index)
            await self._send_part(step, await self._calls.offload(encode_keys, [piece.frame]))

    async def _while_recovering(self) -> None:
        """Sends the new writes while this datacenter recovers the flows that it has lost. No message has a place, so
        the receiver keeps its copy. Ends when this datacenter has everything that the receiver has."""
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
        """The index that is applied. Raises Unavailable if this cluster has only a part of another datacenter's flows,
        or never got any."""
        index, place = self._state.link_place(self._origin)
        if not (self._own or self._to_owner) and (place.part or place == LinkPlace()):
            raise self._not_whole()
        return index

    def _not_whole(self) -> Unavailable:
        return Unavailable(f"the flows of {self._origin} are not whole here yet")

    # --- live

    async def _live(self, told: int) -> None:
        """Sends the changes as they come. `told`: the index up to which the other side has everything."""
        assert self._source is not None
        source = self._source
        while True:
            # read before the changes: no flow may end by a time whose changes are not in the message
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
                continue  # there is more already
            await asyncio.sleep(_GATHER_S if part.size < _MUCH_BYTES else _GATHER_MUCH_S)
            if source.index == told or not part:
                await self._wake.wait(max(0.0, _TELL_S - (self._clock() - self._sent_s)))

    async def _some_of_the_rest(self) -> bytes:
        """Some of many deleted keys, encoded. b"": there are no more."""
        frame = await self._calls.offload(self._rest.take) if self._rest else None
        return b"" if frame is None else encode_keys([frame])

    async def _give_back(self, part: _Part) -> None:
        """Send the asker's own entries apart from those that this datacenter wrote, because the asker has to tell the
        others of them."""
        changes = self._state.encode_sticks(part.lost, self._node.now_ms())
        part.lost = []
        await self._send(Response(mode=Response.CHANGED, now_ms=self._now_ms(), changes=changes))

    async def _tell(self, index: int, now_ms: int, changes: bytes, records: int) -> None:
        """Send changes with which the other side has everything up to an index."""
        self._reader.told(index)
        head = self._state.position.index
        since_ms = self._node.links.written_since(index) if head > index else 0
        place = self._place(index)
        response = Response(place=place, now_ms=now_ms, changes=changes, records=records, head=head, since_ms=since_ms)
        self._checkpoints.annotate(response, self._last_change)
        await self._send(response)

    def _now_ms(self) -> int:
        """The time by which this origin's flows end, as far as this node knows it. Raises Unavailable."""
        point = self._node.read(linearizable=False).result(0)
        if not 0 <= point.age_ms <= _LEADERLESS_MS_MAX:
            raise Unavailable("this node has not heard from its leader for a while")
        return self._state.origin_now_ms(self._origin, self._node.now_ms() - point.age_ms)

    def _take(self, source: Watch, until: int = 0) -> _Part:
        """The origin's changes in order. `until`: the last index to take; 0: no limit."""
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
        """Whether the asker wrote this before it was restored, or began with nothing: it had another incarnation
        then."""
        return bool(self._asker) and datacenter == self._asker and incarnation != self._asker_incarnation

    async def _encoded(self, part: _Part) -> tuple[bytes, int]:
        """The encoded changes, and the number of flow records in them."""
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
            raise Unavailable("other keys travel now: ask again")
        await self._annotator.annotate(response)
        if self._fork is None and self._incarnation not in (0, self._state.incarnation):
            raise Unavailable("this datacenter has found that its disks were rewound: ask again")
        await self._call.write(response)
        self._sent_s = self._clock()
