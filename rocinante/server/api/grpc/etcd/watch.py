"""The etcdserverpb.Watch service. A stream carries several watches, each of which starts at the current revision or at
one in the history.

One coroutine owns a stream's watches and writes its responses. A second one only reads requests into a bounded queue. A
stream's live events come from one node watch, which is opened before the store's revision is read. History and live
events therefore overlap, and no event is missed.

Backpressure: while a client does not read, nothing more is taken from the node's queue. If that queue overflows, or a
snapshot from the leader replaces the node's state, the stream's watches continue from the history, each from its own
revision. A watch is canceled only if that revision has been compacted."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from functools import cached_property, partial
from math import inf
from threading import get_ident
from typing import Final

from rocinante import limits
from rocinante.errors import OutOfRange, ResourceExhausted, RocinanteError, StorageError, Unavailable
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.etcd.idle_watches import IdleWatchStreamParker, ParkedWatchStream
from rocinante.server.api.grpc.etcd.service import NO_LEADER, EtcdService, fill_header, format_cancel_reason
from rocinante.server.api.grpc.etcd.shared_updates import EncodedUpdate, SharedUpdates, encode_updates
from rocinante.server.api.grpc.etcd.watcher import EtcdWatcher, WatcherIndex
from rocinante.server.api.grpc.futures import WakeupEvent
from rocinante.server.auth.permissions import READ_KEYS
from rocinante.server.interfaces import NodeWatch
from rocinante.state.events import AppliedEvents, KvRevisionChanges

WATCH_METHOD_PATH: Final = "/etcdserverpb.Watch/Watch"
INVALID_WATCH_ID = -1
"""The `watch_id` of a response that belongs to no watch (clientv3.InvalidWatchID) or, for progress responses, to all of
them."""
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE = "mvcc: watcher range is empty"
_INLINE_BYTES_MAX: Final = 1 * limits.MIB
"""Maximum size of live events whose responses are built on the event loop, which also carries the peers' heartbeats.
Larger ones go to a worker thread."""
_PAGE_BYTES_MAX: Final = 8 * limits.MIB
"""After this many bytes were sent, the rest of a history page is discarded and read again later, so that a slow client
does not keep old values in memory."""

WatchResponse = rpc_pb2.WatchResponse


class WatchService(EtcdService):
    descriptor = rpc_pb2.DESCRIPTOR.services_by_name["Watch"]

    def methods(self) -> dict[str, RpcMethod]:
        return {"Watch": RpcMethod(READ_KEYS, self.watch)}

    @cached_property
    def _idle_stream_parker(self) -> IdleWatchStreamParker:
        return IdleWatchStreamParker(self._shared.node)

    @cached_property
    def _shared_updates(self) -> SharedUpdates:
        return SharedUpdates()

    async def watch(self, ctx: GrpcContext, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        """Serves a watch stream until the client disconnects or a request cannot be read. A client that half-closes the
        stream still receives events as long as it has a watch."""
        await self._run_with_leader_check(ctx, lambda: self._serve_watch_stream(ctx, requests), NO_LEADER)

    async def _serve_watch_stream(self, ctx: GrpcContext, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        stream = _EtcdWatchStream(self._shared, ctx, self._idle_stream_parker, self._shared_updates)
        self._idle_stream_parker.stream_opened()
        reader_task = asyncio.create_task(stream.read_requests(requests))
        try:
            while await stream.run_once():
                pass
        finally:
            # Close the node watch first, because the wait below may be canceled again.
            stream.close()
            self._idle_stream_parker.stream_closed()
            reader_task.cancel()
            await asyncio.gather(reader_task, return_exceptions=True)


async def reject_watches(
    error: RocinanteError, shared: GrpcSharedResources, ctx: GrpcContext, requests: AsyncIterator[rpc_pb2.WatchRequest]
) -> None:
    """Serves a watch stream for an unauthorized caller as etcd does: the stream stays open, and each new watch is
    canceled. The responses need a header, or etcd's Go client would panic."""
    async for request in requests:
        if request.HasField("create_request"):
            response = WatchResponse(
                watch_id=INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=format_cancel_reason(error)
            )
            response.header.revision = shared.node.state.revision
            fill_header(response.header, shared.leader)
            await ctx.write(response)


class _EtcdWatchStream:
    """One etcd Watch stream and its watches. All methods except `read_requests` are called by a single coroutine."""

    def __init__(
        self,
        shared: GrpcSharedResources,
        ctx: GrpcContext,
        parker: IdleWatchStreamParker,
        shared_updates: SharedUpdates,
    ) -> None:
        self._shared_updates = shared_updates
        self._shared = shared
        self._parker = parker
        self._ctx = ctx
        self._state = shared.node.state
        self._loop = asyncio.get_running_loop()
        self._requests: asyncio.Queue[rpc_pb2.WatchRequest | RocinanteError | None] = asyncio.Queue(
            constants.WATCH_REQUESTS_MAX
        )
        self._wake = WakeupEvent()
        self._thread_id = get_ident()
        self._is_idle = False
        """Whether the coroutine is waiting and only a live event would give it work."""
        self._progress_due_revision = inf
        """The revision at which the stream must wake up to send a progress notification."""
        self._source: NodeWatch | None = None
        self._unsent_events: AppliedEvents | None = None
        """Events that were read from the node watch but not sent yet."""
        self._seen_revision = 0
        """The revision up to which all changes were read from the node watch (or precede it) and sent to all live
        watches."""
        self._watchers: dict[int, EtcdWatcher] = {}
        self._catching_up: dict[int, EtcdWatcher] = {}
        """The watches that are still catching up from the history. The others are live and indexed in
        `_live_watchers`."""
        self._live_watchers = WatcherIndex()
        self._progress_watchers: dict[int, EtcdWatcher] = {}
        """The watches that requested progress notifications."""
        self._max_start_revision = 0
        """An upper bound on the start revisions of the stream's watches."""
        self._next_id = 0
        self._is_progress_requested = False
        self._is_half_closed = False
        self._policy = shared.policy_store.policy
        """The access policy under which the watches were authorized."""

    async def read_requests(self, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        """Queues the client's requests, followed by None at the end of the stream or by the error that ended it."""
        terminator: RocinanteError | None = None
        try:
            async for request in requests:
                await self._requests.put(request)
                self._wake()
        except RocinanteError as error:
            terminator = error
        await self._requests.put(terminator)
        self._wake()

    async def run_once(self) -> bool:
        """Runs one iteration of the stream: does the pending work, or waits for some. Returns False once the client has
        no watches and cannot create any."""
        while not self._requests.empty():
            request = self._requests.get_nowait()
            if isinstance(request, RocinanteError):
                raise request
            if request is None:
                self._is_half_closed = True
            else:
                await self._handle_request(request)
        catching_up = list(self._catching_up.values())
        for watcher in catching_up:
            await self._catch_up(watcher)
        busy = await self._drain_live_events() or bool(catching_up)
        await self._send_progress()
        if self._is_half_closed and not self._watchers:
            return False
        if not busy and self._requests.empty():
            known_revision = min((watcher.known_revision for watcher in self._progress_watchers.values()), default=inf)
            self._is_idle = not self._is_progress_requested
            self._progress_due_revision = known_revision + constants.WATCH_IDLE_REVISIONS_MAX
            parked = self._suspend_if_idle()
            try:
                await self._shared.leader_loss.wait_idle(
                    self._wake, self._time_to_next_progress_s(), self._ctx.metadata
                )
            finally:
                self._is_idle = False
                if parked is not None:
                    self._parker.resume(parked)
                    self._seen_revision = max(self._seen_revision, parked.revision)
        return True

    def _suspend_if_idle(self) -> ParkedWatchStream | None:
        """Suspends the watch stream if only a key change or a client request can give it work. Returns None if it was
        not suspended."""
        is_idle = self._is_idle and self._unsent_events is None and not (self._progress_watchers or self._wake.is_set)
        if not is_idle or self._source is None or len(self._watchers) > constants.WATCH_PARKING_WATCHES_MAX:
            return None
        parked = self._parker.park(self._source, list(self._watchers.values()), self._wake)
        self._is_idle = parked is None  # a paused source must not be read
        return parked

    def close(self) -> None:
        if self._source is not None:
            self._source.close()
            self._source = self._unsent_events = None

    # --- requests

    async def _handle_request(self, request: rpc_pb2.WatchRequest) -> None:
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            await self._create_watch(request.create_request)
        elif kind == "cancel_request":
            await self._handle_cancel_request(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._is_progress_requested = True

    async def _create_watch(self, request: rpc_pb2.WatchCreateRequest) -> None:
        try:
            self._open_node_watch()
        except ResourceExhausted as error:
            await self._reject_watch(error.message)
            return
        revision = self._state.revision
        watcher = EtcdWatcher(request, revision)
        if request.start_revision < 0:
            await self._reject_watch(COMPACTED)
        elif denial := self._check_authorization(watcher):
            await self._reject_watch(denial)
        elif watcher.is_empty_range:
            await self._reject_watch(EMPTY_RANGE)
        elif watcher.id and watcher.id in self._watchers:
            await self._reject_watch(DUPLICATE_ID)
        elif len(watcher.key) > limits.KEY_BYTES_MAX or len(watcher.range_end) > limits.KEY_BYTES_MAX:
            await self._reject_watch(f"key: must be at most {limits.KEY_BYTES_MAX} bytes long")
        else:
            watcher.id = watcher.id or self._allocate_watch_id()
            watcher.progress_due_s = self._loop.time() + constants.WATCH_PROGRESS_INTERVAL_S
            # Some clients (etcd3 on npm) resume after this revision, so a watch that starts in the history must not
            # report the store's current one.
            await self._send(WatchResponse(watch_id=watcher.id, created=True), watcher.known_revision)
            self._add_watcher(watcher, is_live=watcher.next_revision > revision)

    def _check_authorization(self, watcher: EtcdWatcher) -> str:
        """Returns the reason why the caller may not watch these keys, or "" if it is authorized."""
        principal = self._ctx.current_principal()
        try:
            principal.check_keys(watcher.key, watcher.range_end)
        except RocinanteError as error:
            return format_cancel_reason(error) if principal.user else error.message
        return ""

    async def _reauthorize_watches(self) -> None:
        """Cancels the watches that are no longer authorized after a policy change, before they receive an event that
        their caller may not see."""
        self._policy = self._shared.policy_store.policy
        for watcher in list(self._watchers.values()):
            if denial := self._check_authorization(watcher):
                await self._cancel_watch(watcher, denial)

    async def _reject_watch(self, reason: str) -> None:
        response = WatchResponse(watch_id=INVALID_WATCH_ID, created=True, canceled=True, cancel_reason=reason)
        await self._send(response, self._state.revision)

    async def _handle_cancel_request(self, watch_id: int) -> None:
        if (watcher := self._watchers.get(watch_id)) is not None:
            self._remove_watcher(watcher)
            await self._send(WatchResponse(watch_id=watch_id, canceled=True), self._state.revision)

    def _add_watcher(self, watcher: EtcdWatcher, *, is_live: bool) -> None:
        self._watchers[watcher.id] = watcher
        self._max_start_revision = max(self._max_start_revision, watcher.start_revision)
        if watcher.progress_notify:
            self._progress_watchers[watcher.id] = watcher
        if is_live:
            self._live_watchers.add(watcher)
        else:
            self._catching_up[watcher.id] = watcher

    def _remove_watcher(self, watcher: EtcdWatcher) -> None:
        del self._watchers[watcher.id]
        self._progress_watchers.pop(watcher.id, None)
        if self._catching_up.pop(watcher.id, None) is None:
            self._live_watchers.remove(watcher)

    def _fall_back_to_history(self) -> None:
        """Switches all live watches to catching up from the history, each from its own revision."""
        for watch_id, watcher in self._watchers.items():
            if watch_id not in self._catching_up:
                watcher.advance_to(self._seen_revision)
                self._catching_up[watch_id] = watcher
        self._live_watchers = WatcherIndex()

    def _allocate_watch_id(self) -> int:
        while self._next_id in self._watchers:
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    # --- events

    def _open_node_watch(self) -> None:
        if self._source is None:
            self._source = self._shared.node.watch(0)
            self._source.on_events(self._on_events)
            self._seen_revision = self._state.revision

    def _on_events(self) -> None:
        """Wakes the watch stream when newly applied log entries have events. Safe to call from any thread.

        Small entries are applied on the event loop's thread. In that case, changes that match no watch of this stream
        are skipped here without a wakeup. This matters for a Kubernetes API server, which has one stream per kind of
        object, of which a change affects only one or two."""
        if (
            self._is_idle
            and not self._wake.is_set
            and get_ident() == self._thread_id
            and self._skip_unmatched_changes()
        ):
            return
        self._wake()

    def _skip_unmatched_changes(self) -> bool:
        """Skips changes up to the first one that matches a watch. Returns False if the stream has work to do."""
        source, has_skipped = self._source, False
        assert source is not None
        if self._state.key_reads_may_block():
            return False
        try:
            while (events := source.get(0.0)) is not None:
                self._unsent_events = events
                if events.size_bytes > _INLINE_BYTES_MAX or self._live_watchers.matches_any(changes := events.kv):
                    return False
                self._unsent_events, has_skipped = None, True
                if changes:
                    self._seen_revision = max(self._seen_revision, changes[-1].revision)
        except RocinanteError, StorageError:  # the stream gets the error again, so only its call fails
            return False
        return has_skipped and self._seen_revision < self._progress_due_revision

    async def _catch_up(self, watcher: EtcdWatcher) -> None:
        """Sends one page of past key changes to a watch that is catching up. After the last page the watch switches to
        live events, provided that the stream had subscribed to them before that page was read."""
        was_source_open = self._source is not None
        try:
            query = watcher.next_revision, watcher.key, watcher.range_end, constants.WATCH_PAGE_EVENTS_MAX
            page = await self._shared.read_keys(lambda: self._state.kv_events_since(*query), is_cheap=False)
        except OutOfRange:
            await self._cancel_watch(watcher, COMPACTED, self._state.compacted_revision)
            return
        up_to_revision = page.next_revision - 1
        updates = encode_updates(watcher, _consume_changes(page.changes), up_to_revision)
        if not await self._send_events(watcher, updates, up_to_revision, is_large=True, bytes_max=_PAGE_BYTES_MAX):
            return
        watcher.advance_to(up_to_revision)
        if page.next_revision > page.revision:
            if was_source_open:
                del self._catching_up[watcher.id]
                self._live_watchers.add(watcher)
            try:
                self._open_node_watch()
            except ResourceExhausted as error:
                # The client is not at fault. This status makes it resume on another node.
                raise Unavailable(error.message) from None

    async def _drain_live_events(self) -> bool:
        """Sends the pending events of newly applied log entries to the watches. Returns whether more may be pending."""
        source = self._source
        if source is None:
            return False
        changes: list[KvRevisionChanges] = []
        entry_count = size = 0
        try:
            # Read no more than can be sent at once, because events buffered here do not count toward the limit of the
            # node's queue.
            while entry_count < constants.WATCH_DRAIN_ENTRIES_MAX and size < constants.WATCH_RESPONSE_BYTES_MAX:
                events, self._unsent_events = self._unsent_events or source.get(0.0), None
                if events is None:
                    break
                changes.extend(events.kv)
                entry_count += 1
                size += events.size_bytes
        except OutOfRange:
            # The events that were already read are in the history too.
            self.close()
            self._fall_back_to_history()
            return True
        if changes:
            await self._send_live_changes(changes, size)
        return entry_count == constants.WATCH_DRAIN_ENTRIES_MAX or size >= constants.WATCH_RESPONSE_BYTES_MAX

    async def _send_live_changes(self, changes: list[KvRevisionChanges], size_bytes: int) -> None:
        up_to_revision = max(self._seen_revision, changes[-1].revision)
        is_large = size_bytes > _INLINE_BYTES_MAX
        updates_by_watch: dict[int, Iterator[EncodedUpdate]]
        if size_bytes < constants.WATCH_RESPONSE_BYTES_MAX and (sole := self._find_shareable_watch()):
            updates_by_watch = {sole.id: iter(self._shared_updates.encode(sole, changes, up_to_revision))}
        else:
            # Builds the events, which may read previous values from disk.
            group_by_watch = partial(self._live_watchers.group_by_watch, changes)
            updates_by_watch = {
                watch_id: encode_updates(self._watchers[watch_id], _consume_changes(matching), up_to_revision)
                for watch_id, matching in (await self._shared.read_keys(group_by_watch, is_cheap=not is_large)).items()
            }
        changes.clear()
        for watch_id in list(updates_by_watch):
            watcher = self._watchers.get(watch_id)
            updates = updates_by_watch.pop(watch_id)
            if watcher is not None and await self._send_events(watcher, updates, up_to_revision, is_large=is_large):
                watcher.advance_to(up_to_revision)
        self._seen_revision = up_to_revision

    def _find_shareable_watch(self) -> EtcdWatcher | None:
        """Returns the stream's only watch if it is live, and its events are cheap to build and to keep."""
        if len(self._watchers) != 1 or self._catching_up or self._state.key_reads_may_block():
            return None
        (watcher,) = self._watchers.values()
        return None if watcher.prev_kv else watcher

    async def _send_events(
        self,
        watcher: EtcdWatcher,
        updates: Iterator[EncodedUpdate],
        up_to_revision: int,
        *,
        is_large: bool,
        bytes_max: int | None = None,
    ) -> bool:
        """Sends the updates of a watch, which must be complete up to `up_to_revision`.

        Returns False if the watch was canceled, or if `bytes_max` was exceeded and more changes may remain."""
        if self._shared.policy_store.policy is not self._policy:
            await self._reauthorize_watches()
            if self._watchers.get(watcher.id) is not watcher:
                return False
        sent_bytes = 0
        while True:
            try:
                encoded = await self._shared.read_keys(lambda: next(updates, None), is_cheap=not is_large)
            except ResourceExhausted as error:
                await self._cancel_watch(watcher, error.message)
                return False
            if encoded is None:
                return True
            update, body = encoded
            await self._send(WatchResponse(watch_id=watcher.id), update.revision, body)
            watcher.mark_sent(update)
            watcher.progress_due_s = self._loop.time() + constants.WATCH_PROGRESS_INTERVAL_S
            sent_bytes += len(body)
            if bytes_max is not None and sent_bytes > bytes_max and not update.fragment:
                return update.revision == up_to_revision
            del encoded, update, body  # free them before building the next response

    async def _cancel_watch(self, watcher: EtcdWatcher, reason: str, compacted: int = 0) -> None:
        self._remove_watcher(watcher)
        canceled = WatchResponse(watch_id=watcher.id, canceled=True, compact_revision=compacted, cancel_reason=reason)
        await self._send(canceled, self._state.revision)

    # --- progress

    async def _send_progress(self) -> None:
        if self._is_progress_requested and not self._catching_up:
            await self._respond_to_progress_request()
        now_s, compacted = self._loop.time(), self._state.compacted_revision
        for watcher in list(self._progress_watchers.values()):
            if watcher.id in self._catching_up:
                continue
            watcher.advance_to(self._seen_revision)
            if watcher.progress_due_s <= now_s or watcher.needs_progress(compacted):
                watcher.progress_due_s = now_s + constants.WATCH_PROGRESS_INTERVAL_S
                if watcher.start_revision <= self._seen_revision:
                    watcher.known_revision = watcher.next_revision - 1
                    await self._send(WatchResponse(watch_id=watcher.id), watcher.known_revision)

    async def _respond_to_progress_request(self) -> None:
        """Responds to a progress request with one response for all watches of the stream.

        The response is deferred until the watch with the latest start revision has started, because the client applies
        it to that watch too. As in etcd, a stream without watches gets no response."""
        if self._seen_revision < self._max_start_revision:
            self._max_start_revision = max((watcher.start_revision for watcher in self._watchers.values()), default=0)
            if self._seen_revision < self._max_start_revision:
                return
        self._is_progress_requested = False
        if self._watchers:
            await self._send(WatchResponse(watch_id=INVALID_WATCH_ID), self._seen_revision)

    def _time_to_next_progress_s(self) -> float | None:
        due_s = [watcher.progress_due_s for watcher in self._progress_watchers.values()]
        return max(0.0, min(due_s) - self._loop.time()) if due_s else None

    async def _send(self, response: WatchResponse, revision: int, body: bytes = b"") -> None:
        """Fills in the header of a response and sends it. `body` holds further fields of the message that are already
        encoded."""
        response.header.revision = revision
        fill_header(response.header, self._shared.leader)
        await self._ctx.write_bytes(response.SerializeToString() + body)


def _consume_changes(changes: list[KvRevisionChanges]) -> Iterator[KvRevisionChanges]:
    """Yields the changes in order and removes each from the list, so that a page of large values is not retained while
    the client reads."""
    changes.reverse()
    while changes:
        yield changes.pop()
