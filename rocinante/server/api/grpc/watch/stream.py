"""Serves one watch: the changes after a log index, or a snapshot of the current tables followed by changes.

With `snapshot`, the node watch is opened before the tables are read, at the index that SNAPSHOT and SNAPSHOT_DONE
report. All changes after that index follow in order. The tables are read in pages while writes continue, so a page may
be newer than the index, but the subsequent changes converge on the same state. The node retains those changes beyond
its usual history until the watch is live, so that a slow download is not wasted.

The client always knows the index from which it can resume on another node. A watch that starts at the current index
receives that index immediately. A watch without events receives the node's current index periodically, and
before the changes that it has skipped can displace its last index from the history.

Backpressure: until a watch is live, its responses are built only as fast as the client reads them. Once the node's
history no longer reaches back far enough, the stream ends with FELL_BEHIND. With `may_reload`, it ends as soon as a
snapshot is the shorter way to the current state, so that a flood of ended flows is not replayed to every mirror."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass

from rocinante.errors import OutOfRange
from rocinante.pb.v1.flow_pb2 import WatchFlowsResponse
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources
from rocinante.server.api.grpc.watch.broadcast import BroadcastMember, WatchBroadcast
from rocinante.server.api.grpc.watch.catch_up import CatchUpCache
from rocinante.server.api.grpc.watch.heartbeats import HeartbeatSource
from rocinante.server.api.grpc.watch.holders import Holder
from rocinante.server.api.grpc.watch.snapshots import AdmittedSnapshot, SnapshotAdmission
from rocinante.server.api.grpc.watch.view import EntryRun, ResponseBody, State, WatchView
from rocinante.server.api.handlers.cluster import has_lost_position
from rocinante.server.interfaces import NodeWatch


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchOptions:
    """The fields of a watch request that are not part of its view, as documented in flow.proto."""

    from_index: int
    history: bytes
    snapshot: bool
    reader: str
    heartbeats: bool = False
    may_reload: bool = False
    holder: Holder | None = None


class _ReloadIsFaster(Exception):
    """A snapshot is much smaller than the changes that the client has yet to receive."""


class WatchPool[U]:
    """The watches that share a broadcast and a queue for snapshots.

    Watches that receive uncommitted changes have a pool of their own, so that a fleet of mirrors delays no agent."""

    def __init__(self, shared: GrpcSharedResources) -> None:
        self.shared = shared
        self.broadcast = WatchBroadcast[U](shared)
        self.catch_up_cache = CatchUpCache(shared.node)
        self.heartbeats = HeartbeatSource(shared, self.broadcast.send_heartbeat)
        self.snapshots = SnapshotAdmission(shared.now_s)

    async def serve(self, ctx: GrpcContext, view: WatchView[U], options: WatchOptions) -> None:
        """Serves a watch until its client disconnects or falls behind."""
        await _WatchStream(self, ctx, view, options).run()


class _WatchStream[U]:
    def __init__(self, pool: WatchPool[U], ctx: GrpcContext, view: WatchView[U], options: WatchOptions) -> None:
        self._pool = pool
        self._shared = pool.shared
        self._ctx = ctx
        self._view = view
        self._options = options
        self._reported_index = 0 if options.snapshot else options.from_index
        """The log index in the last response."""
        self._heartbeat = pool.heartbeats.latest
        """The last periodic heartbeat that the client has no further use for."""
        self._loaded_index = 0
        """The client can use its snapshot once it has the changes up to this index."""

    async def run(self) -> None:
        if await has_lost_position(self._ctx, self._reported_index, self._options.history):
            await self._ctx.write(
                WatchFlowsResponse(state=State.FELL_BEHIND, index=self._reported_index, history_changed=True)
            )
            return
        try:
            with ExitStack() as stack:
                source = stack.enter_context(closing(self._shared.node.watch(self._reported_index)))
                if self._options.heartbeats:
                    stack.enter_context(self._pool.heartbeats.subscribe())
                await (
                    self._start_with_snapshot(source) if self._options.snapshot else self._start_with_changes(source)
                )
                while True:
                    await self._catch_up(source)
                    await self._follow_broadcast(source)
        except _ReloadIsFaster:
            await self._ctx.write(WatchFlowsResponse(state=State.FELL_BEHIND, index=self._reported_index, reload=True))
        except OutOfRange:
            await self._send(ResponseBody(self._reported_index), State.FELL_BEHIND)

    async def _send(self, body: ResponseBody, state: State = State.EVENTS, heartbeat: bytes = b"") -> None:
        """Sends a response, with the given heartbeat or else any new periodic one."""
        if self._options.heartbeats:
            latest = self._pool.heartbeats.latest
            heartbeat = heartbeat or (b"" if latest is self._heartbeat or state == State.SNAPSHOT_DONE else latest)
            self._heartbeat = latest
            body = body._replace(parts=(*body.parts, heartbeat))
        self._reported_index = body.last_index
        await self._ctx.write_bytes(body.serialize(self._shared.node, state))

    # --- starting

    async def _start_with_changes(self, source: NodeWatch) -> None:
        first = ResponseBody(self._options.from_index or source.index)
        if self._options.heartbeats:
            await self._send(first, heartbeat=self._pool.heartbeats.read_clock())
            await self._send(first, heartbeat=await self._pool.heartbeats.confirm())
        elif not self._options.from_index:
            await self._send(first)

    async def _start_with_snapshot(self, source: NodeWatch) -> None:
        source.pause()  # a queued watch counts toward the node's limit, but needs no history yet
        if self._options.heartbeats:
            await self._send(ResponseBody(0), State.SNAPSHOT, self._pool.heartbeats.read_clock())
        async with self._pool.snapshots.admit(self._report_waiting) as admitted:
            index = self._shared.node.state.position.index
            source.resume(index)
            source.retain()
            await self._send_pages(source, self._view.encode_snapshot(self._shared.node, index), admitted)
        heartbeat = await self._pool.heartbeats.confirm() if self._options.heartbeats else b""
        self._loaded_index = self._shared.node.state.position.index
        parts = [WatchFlowsResponse(datacenter=self._ctx.datacenter).SerializeToString()] if heartbeat else []
        await self._send(ResponseBody(index, parts), State.SNAPSHOT_DONE, heartbeat)

    def _report_waiting(self) -> None:
        if self._options.heartbeats and self._pool.heartbeats.latest is not self._heartbeat:
            self._heartbeat = self._pool.heartbeats.latest
            # This must not wait for the client, because the whole queue would wait too.
            self._ctx.incoming.try_write(
                ResponseBody(0, (self._heartbeat,)).serialize(self._shared.node, State.SNAPSHOT)
            )

    async def _send_pages(self, source: NodeWatch, pages: Iterator[ResponseBody], admitted: AdmittedSnapshot) -> None:
        while (page := await self._shared.offload(next, pages, None)) is not None:
            source.check_retained()  # the rest of the download would be wasted
            if page.parts:
                await self._send(page, State.SNAPSHOT)
            admitted.progress_s = self._shared.now_s()

    # --- changes

    async def _catch_up(self, source: NodeWatch) -> None:
        """Sends the changes in the node's history, until little or nothing is pending."""
        with self._pool.catch_up_cache.subscribe():
            while True:
                self._check_lag(source)
                run = EntryRun(source)
                await self._send_run(run)
                await self._send_progress(run.last_index)
                if not run.is_full:
                    break

    async def _send_progress(self, index: int) -> None:
        """Tells the client that it has all changes up to `index`, which may have matched nothing."""
        if index > self._reported_index:
            await self._send(ResponseBody(index))

    def _check_lag(self, source: NodeWatch, backlog_bytes: int = 0) -> None:
        """Raises _ReloadIsFaster, but not before the client can use its last snapshot: it might never finish one."""
        if not self._options.may_reload or self._reported_index < self._loaded_index:
            return
        lag_bytes = backlog_bytes + source.count_pending_flow_bytes()
        if lag_bytes <= constants.WATCH_BACKLOG_BYTES_MAX:
            return
        flows = sum(self._shared.node.state.count_flows_by_origin().values())
        if lag_bytes > flows * constants.WATCH_RELOAD_BYTES_PER_FLOW:
            source.record_fell_behind()
            raise _ReloadIsFaster

    async def _send_run(self, run: EntryRun) -> None:
        if (encoded := self._pool.catch_up_cache.encode(self._view, run, self._reported_index)) is None:
            bodies = self._view.encode_changes(run, self._reported_index)
            is_slow = self._view.is_slow_to_encode(run)
            while body := await self._shared.offload(next, bodies, None) if is_slow else next(bodies, None):
                await self._send(body)
            return
        for index, response in encoded.responses:
            self._reported_index = index
            await self._ctx.write_bytes(response)
        if self._options.heartbeats and self._pool.heartbeats.latest is not self._heartbeat:
            await self._send(ResponseBody(self._reported_index))

    async def _follow_broadcast(self, source: NodeWatch) -> None:
        """Lets the broadcast serve this watch for as long as its client keeps up. Returns at once if it is behind."""
        broadcast = self._pool.broadcast
        member = BroadcastMember(self._ctx.incoming, self._options.reader, self._options.holder)
        if not broadcast.join(
            member, self._view, source, reported_index=self._reported_index, heartbeats=self._options.heartbeats
        ):
            return
        source.pause()
        try:
            while member.group is not None:
                await self._shared.leader_loss.wait_idle(member.wake, None, self._ctx.metadata)
                while member.backlog and member.group is not None:
                    await member.write_next()
        finally:
            broadcast.release(member)
        if member.error is None:
            source.resume(member.last_index)
            self._check_lag(source, member.backlog_bytes)
        await member.write_backlog()
        if member.error is not None:
            self._reported_index = member.last_index
            raise member.error
        await self._send_progress(member.last_index)
