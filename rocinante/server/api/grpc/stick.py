"""The rocinante.v1.Stick service. It translates protobuf messages for `server/api/handlers/sticks.py` and implements
stick table watches on top of `log_watch.py`.

A watch response contains complete log entries, so a client can resume on any node after the index of the last one. An
oversized entry is split across several responses. All but the last carry the index before that entry, so a client that
misses the rest receives the entry again from its start."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from rocinante.errors import InvalidArgument
from rocinante.pb.v1 import stick_pb2 as pb
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Calls, Method, Service
from rocinante.server.api.grpc.log_watch import EarlyChanges, LogWatch
from rocinante.server.api.handlers import sticks
from rocinante.server.api.handlers.context import until_known
from rocinante.server.auth.permissions import READ_STICKS, WRITE_STICKS
from rocinante.state.events import AppliedEvents
from rocinante.state.sticks.commands import StickChange, table_of
from rocinante.sticks.batch import Buffer


class StickService(Service):
    contract = pb.DESCRIPTOR.services_by_name["Stick"]

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._status = calls.leader.status
        self._early = EarlyChanges[pb.StickBatch]()

    def methods(self) -> dict[str, Method]:
        return {
            "Watch": Method(READ_STICKS, self.watch),
            "Put": Method(WRITE_STICKS, self.put, has_lead=True, is_quick=True),
            "List": Method(READ_STICKS, self.list_entries),
            "Tables": Method(READ_STICKS, self.tables),
            "Clear": Method(WRITE_STICKS, self.clear),
            "ClearServer": Method(WRITE_STICKS, self.clear_server),
        }

    async def put(self, call: Call, request: pb.PutSticksRequest) -> pb.PutSticksResponse:
        await until_known(call, sticks.STICK_RULES, "stick tables")
        batch = request.batch or call.lead  # If the field occurs twice, the last one wins, as in protobuf.
        definition, source, writer = request.definition, request.source, request.writer
        during = self._passed_on(request, batch) if request.early else None
        done = await sticks.put(call, definition, source, writer, batch, request.seen, during=during)
        return pb.PutSticksResponse(index=done.index, entries=done.entries, leader=self._status().leader)

    def _passed_on(self, request: pb.PutSticksRequest, batch: Buffer) -> AbstractContextManager[None] | None:
        """Returns a context manager that publishes a batch to watches while it is uncommitted, or None if the batch is
        too large. Raises InvalidArgument."""
        if len(batch) > bounds.STICK_EARLY_BYTES_MAX:
            return None
        told = pb.StickBatch(
            definition=request.definition,
            source=request.source,
            writer=request.writer,
            batch=bytes(batch),
            stamp=request.seen,
            index=self._state.position.index,
            early=True,
        )
        return self._early.writing(table_of(request.definition).name, told, request.reader)

    async def watch(self, call: Call, request: pb.WatchSticksRequest) -> None:
        stream = _StickWatch(self._calls, call, request.table, request.reader, cleared=request.cleared)
        with self._early.watching(stream.early) if request.early else nullcontext():
            await stream.run(from_index=request.from_index, snapshot=request.snapshot)

    async def list_entries(self, call: Call, request: pb.ListSticksRequest) -> bytes:
        limit = request.limit or bounds.STICK_LIST_ENTRIES_DEFAULT
        if limit > bounds.STICK_LIST_ENTRIES_MAX:
            raise InvalidArgument("limit", f"must be at most {bounds.STICK_LIST_ENTRIES_MAX}, not {limit}")
        point = await call.read(linearizable=not request.stale)
        source = request.source if request.one_source else None
        server = request.server or None

        def page() -> bytes:
            cursor, now_ms = b"", self._node.now_ms()
            if request.one_key:
                pieces = sticks.found_by_key(self._state, request.table, request.key, source, now_ms)
            else:
                found = self._state.sticks_list(request.table, source, limit, request.cursor, now_ms, server)
                pieces, cursor = found
            return pb.ListSticksResponse(
                batches=batches_of(pieces),
                cursor=cursor,
                index=point.index,
                age_ms=max(0, point.age_ms),
                leader=self._status().leader,
                now_ms=now_ms,
            ).SerializeToString()

        return page() if request.one_key else await self._calls.offload(page)

    async def tables(self, call: Call, request: pb.StickTablesRequest) -> pb.StickTablesResponse:
        point = await call.read(linearizable=not request.stale)
        tables = [
            pb.StickTablesResponse.Table(
                definition=view.definition,
                source=view.source,
                entries=view.entries,
                size_bytes=view.size_bytes,
                written_ms=view.written_ms,
            )
            for view in self._state.sticks_tables(request.table)
        ]
        return pb.StickTablesResponse(tables=tables, index=point.index, leader=self._status().leader)

    async def clear(self, call: Call, request: pb.ClearSticksRequest) -> pb.ClearSticksResponse:
        key, source = request.key if request.one_key else None, request.source if request.one_source else None
        done = await sticks.clear(call, request.table, key, source)
        return pb.ClearSticksResponse(index=done.index, cleared=done.entries, leader=self._status().leader)

    async def clear_server(self, call: Call, request: pb.ClearServerRequest) -> pb.ClearServerResponse:
        source = request.source if request.one_source else None
        done = await sticks.clear_server(call, request.table, request.server, source, request.cursor)
        return pb.ClearServerResponse(leader=self._status().leader, **done._asdict())


def batches_of(pieces: Iterable[StickChange]) -> list[pb.StickBatch]:
    return [
        pb.StickBatch(definition=piece.definition, source=piece.source, batch=bytes(piece.batch), stamp=piece.stamp)
        for piece in pieces
    ]


State = pb.WatchSticksResponse


class _StickWatch(LogWatch[pb.StickBatch]):
    answer = State

    def __init__(self, calls: Calls, call: Call, name: str, reader: str = "", *, cleared: bool) -> None:
        super().__init__(calls, call, name, reader)
        self._name, self._cleared = name, cleared

    async def send_tables(self, index: int) -> None:
        cursor, most, now_ms = b"", bounds.STICK_LIST_ENTRIES_MAX, self._calls.node.now_ms
        if self._cleared:
            tables = self._state.sticks_cleared(self._name, now_ms())
            await self._call.write(State(state=State.SNAPSHOT, index=index, batches=batches_of(tables)))
        while True:
            page = partial(self._state.sticks_list, self._name, None, most, cursor, now_ms(), cleared=self._cleared)
            pieces, cursor = await self._calls.offload(page)
            await self._call.write(State(state=State.SNAPSHOT, index=index, batches=batches_of(pieces)))
            if not cursor:
                return

    async def send(self, applied: list[AppliedEvents], told: int) -> int:
        batches = [message for events in applied for message in _messages(events, self._name)]
        batches = sorted([*batches, *self.early.take()], key=lambda batch: batch.index)
        if not batches:
            return told
        *parts, last = parts_of(batches)
        for part in parts:
            await self._call.write(State(index=told, batches=part))
        await self._call.write(State(index=applied[-1].index, batches=last))
        return applied[-1].index

    def early_answers(self, changes: list[pb.StickBatch], told: int) -> list[bytes]:
        parts = parts_of(changes) if changes else []
        return [State(index=told, batches=part).SerializeToString() for part in parts]


def parts_of(batches: list[pb.StickBatch]) -> list[list[pb.StickBatch]]:
    """Splits batches into groups that each fit into one response. Always returns at least one group."""
    parts: list[list[pb.StickBatch]] = [[]]
    size = 0
    for batch in batches:
        if size and size + len(batch.batch) > bounds.STICK_WATCH_RESPONSE_BYTES_MAX:
            parts.append([])
            size = 0
        parts[-1].append(batch)
        size += len(batch.batch)
    return parts


def _messages(events: AppliedEvents, name: str) -> list[pb.StickBatch]:
    return [
        pb.StickBatch(
            definition=change.definition,
            source=change.source,
            batch=bytes(change.batch),
            writer=change.writer,
            stamp=change.stamp,
            datacenter=change.via,
            index=events.index,
        )
        for told in events.sticks
        if not name or told.table.name == name
        for change in told.watched()
    ]
