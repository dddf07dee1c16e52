"""The rocinante.v1.Stick service. It translates protobuf messages for `server/api/handlers/stick_tables.py` and
starts stick table watches (`watch/`)."""

from functools import partial

from rocinante.errors import InvalidArgument
from rocinante.pb.v1 import stick_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcService, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.watch.stick_tables import StickTableView, UncommittedEntries, changes_to_batches
from rocinante.server.api.grpc.watch.stream import WatchOptions, WatchPool
from rocinante.server.api.handlers import stick_tables
from rocinante.server.auth.permissions import READ_STICKS, WRITE_STICKS
from rocinante.state.stick_tables.commands import decode_table_definition
from rocinante.stick_tables.batch import Buffer


class StickTableService(GrpcService):
    descriptor = pb.DESCRIPTOR.services_by_name["Stick"]

    def __init__(self, shared: GrpcSharedResources) -> None:
        super().__init__(shared)
        self._status = shared.leader.status
        self._watches = WatchPool[UncommittedEntries](shared)
        self._uncommitted_watches = WatchPool[UncommittedEntries](shared)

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
        batch = request.batch or ctx.leading_bytes  # If the field occurs twice, the last one wins, as in protobuf.
        definition = request.definition
        source = request.source
        writer = request.writer
        publish = partial(self._publish_uncommitted, request, batch) if request.early else None
        result = await stick_tables.put(ctx, definition, source, writer, batch, request.seen, on_validated=publish)
        return pb.PutSticksResponse(index=result.index, entries=result.entries, leader=self._status().leader)

    def _publish_uncommitted(self, request: pb.PutSticksRequest, batch: Buffer) -> None:
        """Sends a valid batch to watches before it is committed, unless it is too large."""
        if len(batch) > constants.STICK_UNCOMMITTED_BYTES_MAX:
            return
        message = pb.StickBatch(
            definition=request.definition,
            source=request.source,
            writer=request.writer,
            batch=bytes(batch),
            stamp=request.seen,
            index=self._state.position.index,
            early=True,
        )
        entries = UncommittedEntries(decode_table_definition(request.definition).name, message)
        self._uncommitted_watches.broadcast.send_uncommitted(entries, request.reader)

    async def watch(self, ctx: GrpcContext, request: pb.WatchSticksRequest) -> None:
        options = WatchOptions(
            from_index=request.from_index, history=request.history, snapshot=request.snapshot, reader=request.reader
        )
        pool = self._uncommitted_watches if request.early else self._watches
        await pool.serve(ctx, StickTableView(request.table, request.cleared), options)

    async def list_entries(self, ctx: GrpcContext, request: pb.ListSticksRequest) -> bytes:
        limit = request.limit or constants.STICK_LIST_ENTRIES_DEFAULT
        if limit > constants.STICK_LIST_ENTRIES_MAX:
            raise InvalidArgument("limit", f"must be at most {constants.STICK_LIST_ENTRIES_MAX}, not {limit}")
        if len(request.keys) > limit:
            raise InvalidArgument("keys", f"must be at most {limit} (the limit), not {len(request.keys)}")
        if request.keys and (request.one_key or request.server or request.cursor):
            raise InvalidArgument("keys", "cannot be combined with key, server or cursor")
        if request.await_links:
            self._node.links.check_caught_up()
        point = await ctx.read(linearizable=not request.stale)
        source = request.source if request.one_source else None
        server = request.server or None

        def encode_entry_page() -> bytes:
            cursor, now_ms = b"", self._node.now_ms()
            if request.one_key:
                changes = stick_tables.find_by_key(self._state, request.table, request.key, source, now_ms)
            elif request.keys:
                keys = [(request.key_type, key) for key in request.keys]
                changes = stick_tables.find_by_typed_keys(self._state, request.table, keys, source, now_ms)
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
        result = await stick_tables.clear(ctx, request.table, key, source, match_all=request.all)
        return pb.ClearSticksResponse(index=result.index, cleared=result.entries, leader=self._status().leader)

    async def clear_server(self, ctx: GrpcContext, request: pb.ClearServerRequest) -> pb.ClearServerResponse:
        source = request.source if request.one_source else None
        result = await stick_tables.clear_server(ctx, request.table, request.server, source, request.cursor)
        return pb.ClearServerResponse(leader=self._status().leader, **result._asdict())
