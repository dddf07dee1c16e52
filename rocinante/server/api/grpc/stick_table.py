"""The rocinante.v1.Stick service. It translates protobuf messages for `server/api/handlers/stick_tables.py` and
implements stick table watches on top of `log_watch.py`.

A watch response contains complete log entries, so a client can resume on any node after the index of the last one. An
oversized entry is split across several responses. All but the last carry the index before that entry, so a client that
misses the rest receives the entry again from its start."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from rocinante.errors import InvalidArgument
from rocinante.pb.v1 import stick_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcService, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.log_watch import LogWatchStream, UncommittedChangePublisher
from rocinante.server.api.handlers import stick_tables
from rocinante.server.api.handlers.context import require_cluster_version
from rocinante.server.auth.permissions import READ_STICKS, WRITE_STICKS
from rocinante.state.events import AppliedEvents
from rocinante.state.stick_tables.commands import StickTableChange, decode_table_definition
from rocinante.stick_tables.batch import Buffer


class StickTableService(GrpcService):
    descriptor = pb.DESCRIPTOR.services_by_name["Stick"]

    def __init__(self, shared: GrpcSharedResources) -> None:
        super().__init__(shared)
        self._status = shared.leader.status
        self._uncommitted = UncommittedChangePublisher[pb.StickBatch]()

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "Watch": RpcMethod(READ_STICKS, self.watch),
            "Put": RpcMethod(WRITE_STICKS, self.put, has_leading_bytes=True, runs_without_task=True),
            "List": RpcMethod(READ_STICKS, self.list_entries),
            "Tables": RpcMethod(READ_STICKS, self.tables),
            "Clear": RpcMethod(WRITE_STICKS, self.clear),
            "ClearServer": RpcMethod(WRITE_STICKS, self.clear_server),
        }

    async def put(self, ctx: GrpcContext, request: pb.PutSticksRequest) -> pb.PutSticksResponse:
        await require_cluster_version(ctx, stick_tables.STICK_CLUSTER_VERSION, "stick tables")
        batch = request.batch or ctx.leading_bytes  # If the field occurs twice, the last one wins, as in protobuf.
        definition, source, writer = request.definition, request.source, request.writer
        write_scope = self._publish_uncommitted(request, batch) if request.early else None
        result = await stick_tables.put(ctx, definition, source, writer, batch, request.seen, write_scope=write_scope)
        return pb.PutSticksResponse(index=result.index, entries=result.entries, leader=self._status().leader)

    def _publish_uncommitted(self, request: pb.PutSticksRequest, batch: Buffer) -> AbstractContextManager[None] | None:
        """Returns a context manager that publishes a batch to watches while it is uncommitted, or None if the batch is
        too large. Raises InvalidArgument."""
        if len(batch) > constants.STICK_UNCOMMITTED_BYTES_MAX:
            return None
        message = pb.StickBatch(
            definition=request.definition,
            source=request.source,
            writer=request.writer,
            batch=bytes(batch),
            stamp=request.seen,
            index=self._state.position.index,
            early=True,
        )
        return self._uncommitted.publish(decode_table_definition(request.definition).name, message, request.reader)

    async def watch(self, ctx: GrpcContext, request: pb.WatchSticksRequest) -> None:
        stream = _StickTableWatchStream(self._shared, ctx, request.table, request.reader, cleared=request.cleared)
        with self._uncommitted.subscribe(stream.uncommitted) if request.early else nullcontext():
            await stream.run(from_index=request.from_index, snapshot=request.snapshot)

    async def list_entries(self, ctx: GrpcContext, request: pb.ListSticksRequest) -> bytes:
        limit = request.limit or constants.STICK_LIST_ENTRIES_DEFAULT
        if limit > constants.STICK_LIST_ENTRIES_MAX:
            raise InvalidArgument("limit", f"must be at most {constants.STICK_LIST_ENTRIES_MAX}, not {limit}")
        point = await ctx.read(linearizable=not request.stale)
        source = request.source if request.one_source else None
        server = request.server or None

        def encode_entry_page() -> bytes:
            cursor, now_ms = b"", self._node.now_ms()
            if request.one_key:
                changes = stick_tables.find_by_key(self._state, request.table, request.key, source, now_ms)
            else:
                listing = self._state.list_stick_entries(request.table, source, limit, request.cursor, now_ms, server)
                changes, cursor = listing
            return pb.ListSticksResponse(
                batches=changes_to_batches(changes),
                cursor=cursor,
                index=point.index,
                age_ms=max(0, point.age_ms),
                leader=self._status().leader,
                now_ms=now_ms,
            ).SerializeToString()

        return encode_entry_page() if request.one_key else await self._shared.offload(encode_entry_page)

    async def tables(self, ctx: GrpcContext, request: pb.StickTablesRequest) -> pb.StickTablesResponse:
        point = await ctx.read(linearizable=not request.stale)
        tables = [
            pb.StickTablesResponse.Table(
                definition=view.definition,
                source=view.source,
                entries=view.entries,
                size_bytes=view.size_bytes,
                written_ms=view.written_ms,
            )
            for view in self._state.list_stick_tables(request.table)
        ]
        return pb.StickTablesResponse(tables=tables, index=point.index, leader=self._status().leader)

    async def clear(self, ctx: GrpcContext, request: pb.ClearSticksRequest) -> pb.ClearSticksResponse:
        key, source = request.key if request.one_key else None, request.source if request.one_source else None
        result = await stick_tables.clear(ctx, request.table, key, source)
        return pb.ClearSticksResponse(index=result.index, cleared=result.entries, leader=self._status().leader)

    async def clear_server(self, ctx: GrpcContext, request: pb.ClearServerRequest) -> pb.ClearServerResponse:
        source = request.source if request.one_source else None
        result = await stick_tables.clear_server(ctx, request.table, request.server, source, request.cursor)
        return pb.ClearServerResponse(leader=self._status().leader, **result._asdict())


def changes_to_batches(changes: Iterable[StickTableChange]) -> list[pb.StickBatch]:
    return [
        pb.StickBatch(definition=change.definition, source=change.source, batch=bytes(change.batch), stamp=change.stamp)
        for change in changes
    ]


WatchResponse = pb.WatchSticksResponse


class _StickTableWatchStream(LogWatchStream[pb.StickBatch]):
    response_type = WatchResponse

    def __init__(
        self, shared: GrpcSharedResources, ctx: GrpcContext, name: str, reader: str = "", *, cleared: bool
    ) -> None:
        super().__init__(shared, ctx, name, reader)
        self._name, self._include_cleared = name, cleared

    async def send_snapshot(self, index: int) -> None:
        cursor, page_size, now_ms = b"", constants.STICK_LIST_ENTRIES_MAX, self._shared.node.now_ms
        if self._include_cleared:
            tables = self._state.list_stick_table_clears(self._name, now_ms())
            await self._ctx.write(
                WatchResponse(state=WatchResponse.SNAPSHOT, index=index, batches=changes_to_batches(tables))
            )
        while True:
            read_page = partial(
                self._state.list_stick_entries,
                self._name,
                None,
                page_size,
                cursor,
                now_ms(),
                cleared=self._include_cleared,
            )
            changes, cursor = await self._shared.offload(read_page)
            await self._ctx.write(
                WatchResponse(state=WatchResponse.SNAPSHOT, index=index, batches=changes_to_batches(changes))
            )
            if not cursor:
                return

    async def send_events(self, applied: list[AppliedEvents], sent_index: int) -> int:
        batches = [message for events in applied for message in _events_to_batches(events, self._name)]
        batches = sorted([*batches, *self.uncommitted.pop_all()], key=lambda batch: batch.index)
        if not batches:
            return sent_index
        *parts, last = split_batches(batches)
        for part in parts:
            await self._ctx.write(WatchResponse(index=sent_index, batches=part))
        await self._ctx.write(WatchResponse(index=applied[-1].index, batches=last))
        return applied[-1].index

    def encode_uncommitted(self, changes: list[pb.StickBatch], sent_index: int) -> list[bytes]:
        parts = split_batches(changes) if changes else []
        return [WatchResponse(index=sent_index, batches=part).SerializeToString() for part in parts]


def split_batches(batches: list[pb.StickBatch]) -> list[list[pb.StickBatch]]:
    """Splits batches into groups that each fit into one response. Always returns at least one group."""
    parts: list[list[pb.StickBatch]] = [[]]
    size = 0
    for batch in batches:
        if size and size + len(batch.batch) > constants.STICK_WATCH_RESPONSE_BYTES_MAX:
            parts.append([])
            size = 0
        parts[-1].append(batch)
        size += len(batch.batch)
    return parts


def _events_to_batches(events: AppliedEvents, name: str) -> list[pb.StickBatch]:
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
        for table_change in events.sticks
        if not name or table_change.table.name == name
        for change in table_change.to_watch_changes()
    ]
