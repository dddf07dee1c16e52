"""The etcdserverpb.Watch service. A stream carries several watches, each of which starts at the current revision or at
one in the history.

One coroutine owns a stream's watches and writes its responses. A second one only reads requests into a bounded queue. A
stream's live events come from one node watch, which is opened before the store's revision is read. History and live
events therefore overlap, and no event is missed.

Backpressure: while a client does not read, nothing more is taken from the node's queue. If that queue overflows, or a
snapshot from the leader replaces the node's state, the stream's watches continue from the history, each from its own
revision. A watch is canceled only if that revision has been compacted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from functools import cached_property, partial
from math import inf
from threading import get_ident
from typing import Final

from rocinante import limits
from rocinante.errors import OutOfRange, ResourceExhausted, RocinanteError, StorageError, Unavailable
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Calls, Method
from rocinante.server.api.grpc.etcd.idle_watches import ParkedStream, Parking
from rocinante.server.api.grpc.etcd.service import NO_LEADER, EtcdService, as_reason, fill_header
from rocinante.server.api.grpc.etcd.watcher import Answer, Interest, Watcher
from rocinante.server.api.grpc.futures import Wake
from rocinante.server.auth.permissions import READ_KEYS
from rocinante.server.interfaces import Watch
from rocinante.state.events import AppliedEvents, KvChanges

PATH: Final = "/etcdserverpb.Watch/Watch"
NO_WATCH = -1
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
    contract = rpc_pb2.DESCRIPTOR.services_by_name["Watch"]

    def methods(self) -> dict[str, Method]:
        return {"Watch": Method(READ_KEYS, self.watch)}

    @cached_property
    def _parking(self) -> Parking:
        return Parking(self._calls.node)

    async def watch(self, call: Call, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        """Serves a watch stream until the client disconnects or a request cannot be read. A client that half-closes the
        stream still receives events as long as it has a watch."""
        await self._led(call, lambda: self._serve(call, requests), NO_LEADER)

    async def _serve(self, call: Call, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        stream = _Stream(self._calls, call, self._parking)
        self._parking.stream_opened()
        reader = asyncio.create_task(stream.read(requests))
        try:
            while await stream.turn():
                pass
        finally:
            # Close the node watch first, because the wait below may be canceled again.
            stream.close()
            self._parking.stream_closed()
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)


async def refuse(
    refusal: RocinanteError, calls: Calls, call: Call, requests: AsyncIterator[rpc_pb2.WatchRequest]
) -> None:
    """Serves a watch stream for an unauthorized caller as etcd does: the stream stays open, and each new watch is
    canceled. The responses need a header, or etcd's Go client would panic."""
    async for request in requests:
        if request.HasField("create_request"):
            answer = WatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=as_reason(refusal))
            answer.header.revision = calls.node.state.revision
            fill_header(answer.header, calls.leader)
            await call.write(answer)


class _Stream:
    """One etcd Watch stream and its watches. All methods except `read_requests` are called by a single coroutine."""

    def __init__(self, calls: Calls, call: Call, parking: Parking) -> None:
        self._calls = calls
        self._parking = parking
        self._call = call
        self._state = calls.node.state
        self._loop = asyncio.get_running_loop()
        self._requests: asyncio.Queue[rpc_pb2.WatchRequest | RocinanteError | None] = asyncio.Queue(
            bounds.WATCH_REQUESTS_MAX
        )
        self._wake = Wake()
        self._thread_id = get_ident()
        self._rests = False
        """Whether the coroutine is waiting and only a live event would give it work."""
        self._silent_to = inf
        """The revision at which the stream must wake up to send a progress notification."""
        self._source: Watch | None = None
        self._taken: AppliedEvents | None = None
        """Events that were read from the node watch but not sent yet."""
        self._seen_revision = 0
        """The revision up to which all changes were read from the node watch (or precede it) and sent to all live
        watches."""
        self._watchers: dict[int, Watcher] = {}
        self._behind: dict[int, Watcher] = {}
        """The watches that are still catching up from the history. The others are live and indexed in
        `_live_watchers`."""
        self._interest = Interest()
        self._notified: dict[int, Watcher] = {}
        """The watches that requested progress notifications."""
        self._last_start = 0
        """An upper bound on the start revisions of the stream's watches."""
        self._next_id = 0
        self._progress_asked = False
        self._requests_over = False
        self._policy = calls.keyring.policy
        """The access policy under which the watches were authorized."""

    async def read(self, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        """Queues the client's requests, followed by None at the end of the stream or by the error that ended it."""
        end: RocinanteError | None = None
        try:
            async for request in requests:
                await self._requests.put(request)
                self._wake()
        except RocinanteError as error:
            end = error
        await self._requests.put(end)
        self._wake()

    async def turn(self) -> bool:
        """Runs one iteration of the stream: does the pending work, or waits for some. Returns False once the client has
        no watches and cannot create any."""
        while not self._requests.empty():
            request = self._requests.get_nowait()
            if isinstance(request, RocinanteError):
                raise request
            if request is None:
                self._requests_over = True
            else:
                await self._handle(request)
        behind = list(self._behind.values())
        for watcher in behind:
            await self._catch_up(watcher)
        busy = await self._take_live() or bool(behind)
        await self._send_progress()
        if self._requests_over and not self._watchers:
            return False
        if not busy and self._requests.empty():
            known = min((watcher.known_revision for watcher in self._notified.values()), default=inf)
            self._rests, self._silent_to = not self._progress_asked, known + bounds.WATCH_SILENT_REVISIONS_MAX
            parked = self._park()
            try:
                await self._calls.loss.rest(self._wake, self._patience_s(), self._call.metadata)
            finally:
                self._rests = False
                if parked is not None:
                    self._parking.resume(parked)
                    self._seen_revision = max(self._seen_revision, parked.revision)
        return True

    def _park(self) -> ParkedStream | None:
        """Parks the stream if only an event or a request can give it work. Returns None if it was not parked."""
        is_idle = self._rests and self._taken is None and not (self._notified or self._wake.is_set)
        if not is_idle or self._source is None or len(self._watchers) > bounds.WATCH_PARKING_WATCHES_MAX:
            return None
        parked = self._parking.park(self._source, list(self._watchers.values()), self._wake)
        self._rests = parked is None  # a paused source must not be read
        return parked

    def close(self) -> None:
        if self._source is not None:
            self._source.close()
            self._source = self._taken = None

    # --- requests

    async def _handle(self, request: rpc_pb2.WatchRequest) -> None:
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            await self._create(request.create_request)
        elif kind == "cancel_request":
            await self._cancel(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._progress_asked = True

    async def _create(self, request: rpc_pb2.WatchCreateRequest) -> None:
        try:
            self._open_source()
        except ResourceExhausted as error:
            await self._refuse(error.message)
            return
        revision = self._state.revision
        watcher = Watcher(request, revision)
        if request.start_revision < 0:
            await self._refuse(COMPACTED)
        elif refusal := self._refusal_of(watcher):
            await self._refuse(refusal)
        elif watcher.is_empty_range:
            await self._refuse(EMPTY_RANGE)
        elif watcher.id and watcher.id in self._watchers:
            await self._refuse(DUPLICATE_ID)
        elif len(watcher.key) > limits.KEY_BYTES_MAX or len(watcher.range_end) > limits.KEY_BYTES_MAX:
            await self._refuse(f"key: must be at most {limits.KEY_BYTES_MAX} bytes long")
        else:
            watcher.id = watcher.id or self._free_id()
            watcher.progress_due_s = self._loop.time() + bounds.WATCH_PROGRESS_INTERVAL_S
            # Some clients (etcd3 on npm) resume after this revision, so a watch that starts in the history must not
            # report the store's current one.
            await self._send(WatchResponse(watch_id=watcher.id, created=True), watcher.known_revision)
            self._add(watcher, is_live=watcher.next_revision > revision)

    def _refusal_of(self, watcher: Watcher) -> str:
        """Returns the reason why the caller may not watch these keys, or "" if it is authorized."""
        by = self._call.by_now()
        try:
            by.check_keys(watcher.key, watcher.range_end)
        except RocinanteError as error:
            return as_reason(error) if by.user else error.message
        return ""

    async def _look_at_rights(self) -> None:
        """Cancels the watches that are no longer authorized after a policy change, before they receive an event that
        their caller may not see."""
        self._policy = self._calls.keyring.policy
        for watcher in list(self._watchers.values()):
            if refusal := self._refusal_of(watcher):
                await self._end(watcher, refusal)

    async def _refuse(self, reason: str) -> None:
        response = WatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason)
        await self._send(response, self._state.revision)

    async def _cancel(self, identifier: int) -> None:
        if (watcher := self._watchers.get(identifier)) is not None:
            self._remove(watcher)
            await self._send(WatchResponse(watch_id=identifier, canceled=True), self._state.revision)

    def _add(self, watcher: Watcher, *, is_live: bool) -> None:
        self._watchers[watcher.id] = watcher
        self._last_start = max(self._last_start, watcher.start_revision)
        if watcher.progress_notify:
            self._notified[watcher.id] = watcher
        if is_live:
            self._interest.add(watcher)
        else:
            self._behind[watcher.id] = watcher

    def _remove(self, watcher: Watcher) -> None:
        del self._watchers[watcher.id]
        self._notified.pop(watcher.id, None)
        if self._behind.pop(watcher.id, None) is None:
            self._interest.remove(watcher)

    def _fall_behind(self) -> None:
        """Switches all live watches to catching up from the history, each from its own revision."""
        for identifier, watcher in self._watchers.items():
            if identifier not in self._behind:
                watcher.passed(self._seen_revision)
                self._behind[identifier] = watcher
        self._interest = Interest()

    def _free_id(self) -> int:
        while self._next_id in self._watchers:
            self._next_id += 1
        identifier = self._next_id
        self._next_id += 1
        return identifier

    # --- events

    def _open_source(self) -> None:
        if self._source is None:
            self._source = self._calls.node.watch(0)
            self._source.on_events(self._on_events)
            self._seen_revision = self._state.revision

    def _on_events(self) -> None:
        """Wakes the stream when the node watch has events. Safe to call from any thread.

        Small entries are applied on the event loop's thread. In that case, changes that match no watch of this stream
        are skipped here without a wakeup. This matters for a Kubernetes API server, which has one stream per kind of
        object, of which a change affects only one or two."""
        if self._rests and not self._wake.is_set and get_ident() == self._thread_id and self._passes_over():
            return
        self._wake()

    def _passes_over(self) -> bool:
        """Skips changes up to the first one that matches a watch. Returns False if the stream has work to do."""
        source, has_passed = self._source, False
        assert source is not None
        if self._state.keys_may_wait():
            return False
        try:
            while (events := source.get(0.0)) is not None:
                self._taken = events
                if events.size_bytes > _INLINE_BYTES_MAX or self._interest.wants_any(changes := events.kv):
                    return False
                self._taken, has_passed = None, True
                if changes:
                    self._seen_revision = max(self._seen_revision, changes[-1].revision)
        except (RocinanteError, StorageError):  # the stream gets the error again, so only its call fails
            return False
        return has_passed and self._seen_revision < self._silent_to

    async def _catch_up(self, watcher: Watcher) -> None:
        """Sends one page of the history to a watch. After the last page the watch becomes live, provided that the node
        watch was open before that page was read."""
        gathered = self._source is not None
        try:
            place = watcher.next_revision, watcher.key, watcher.range_end, bounds.WATCH_PAGE_EVENTS_MAX
            page = await self._calls.read_keys(lambda: self._state.kv_events_since(*place), is_short=False)
        except OutOfRange:
            await self._end(watcher, COMPACTED, self._state.compacted_revision)
            return
        told = page.next_revision - 1
        if not await self._send_events(watcher, page.changes, told, large=True, bytes_max=_PAGE_BYTES_MAX):
            return
        watcher.passed(told)
        if page.next_revision > page.revision:
            if gathered:
                del self._behind[watcher.id]
                self._interest.add(watcher)
            try:
                self._open_source()
            except ResourceExhausted as error:
                # The client is not at fault. This status makes it resume on another node.
                raise Unavailable(error.message) from None

    async def _take_live(self) -> bool:
        """Sends the pending events of the node watch. Returns whether more may be pending."""
        source = self._source
        if source is None:
            return False
        changes: list[KvChanges] = []
        taken = size = 0
        try:
            # Read no more than can be sent at once, because events buffered here do not count toward the limit of the
            # node's queue.
            while taken < bounds.WATCH_DRAIN_ENTRIES_MAX and size < bounds.WATCH_RESPONSE_BYTES_MAX:
                events, self._taken = self._taken or source.get(0.0), None
                if events is None:
                    break
                changes.extend(events.kv)
                taken += 1
                size += events.size_bytes
        except OutOfRange:
            # The events that were already read are in the history too.
            self.close()
            self._fall_behind()
            return True
        if changes:
            await self._tell_live(changes, large=size > _INLINE_BYTES_MAX)
        return taken == bounds.WATCH_DRAIN_ENTRIES_MAX or size >= bounds.WATCH_RESPONSE_BYTES_MAX

    async def _tell_live(self, changes: list[KvChanges], *, large: bool) -> None:
        told = max(self._seen_revision, changes[-1].revision)
        sort = self._interest.sort  # builds the events, which may read previous values from disk
        wanted = await self._calls.read_keys(partial(sort, changes), is_short=not large)
        changes.clear()
        for identifier in list(wanted):
            watcher = self._watchers.get(identifier)
            mine = wanted.pop(identifier)
            if watcher is not None and await self._send_events(watcher, mine, told, large=large):
                watcher.passed(told)
        self._seen_revision = told

    async def _send_events(
        self, watcher: Watcher, changes: list[KvChanges], told: int, *, large: bool, bytes_max: int | None = None
    ) -> bool:
        """Sends the changes that match a watch. `changes` must be complete up to `up_to_revision`.

        Returns False if the watch was canceled, or if `bytes_max` was exceeded and more changes may remain."""
        if self._calls.keyring.policy is not self._policy:
            await self._look_at_rights()
            if self._watchers.get(watcher.id) is not watcher:
                return False
        answers = watcher.answers(_taken_out(changes), told)
        sent = 0
        while True:
            try:
                made = await self._calls.read_keys(partial(_next, watcher.id, answers), is_short=not large)
            except ResourceExhausted as error:
                await self._end(watcher, error.message)
                return False
            if made is None:
                return True
            answer, body = made
            await self._send(WatchResponse(), answer.revision, body)
            watcher.sent(answer)
            watcher.progress_due_s = self._loop.time() + bounds.WATCH_PROGRESS_INTERVAL_S
            sent += len(body)
            if bytes_max is not None and sent > bytes_max and not answer.fragment:
                return answer.revision == told
            del made, answer, body  # free them before building the next response

    async def _end(self, watcher: Watcher, reason: str, compacted: int = 0) -> None:
        self._remove(watcher)
        canceled = WatchResponse(watch_id=watcher.id, canceled=True, compact_revision=compacted, cancel_reason=reason)
        await self._send(canceled, self._state.revision)

    # --- progress

    async def _send_progress(self) -> None:
        if self._progress_asked and not self._behind:
            await self._answer_progress()
        now_s, compacted = self._loop.time(), self._state.compacted_revision
        for watcher in list(self._notified.values()):
            if watcher.id in self._behind:
                continue
            watcher.passed(self._seen_revision)
            if watcher.progress_due_s <= now_s or watcher.needs_progress(compacted):
                watcher.progress_due_s = now_s + bounds.WATCH_PROGRESS_INTERVAL_S
                if watcher.start_revision <= self._seen_revision:
                    watcher.known_revision = watcher.next_revision - 1
                    await self._send(WatchResponse(watch_id=watcher.id), watcher.known_revision)

    async def _answer_progress(self) -> None:
        """Responds to a progress request with one response for all watches of the stream.

        The response is deferred until the watch with the latest start revision has started, because the client applies
        it to that watch too. As in etcd, a stream without watches gets no response."""
        if self._seen_revision < self._last_start:
            self._last_start = max((watcher.start_revision for watcher in self._watchers.values()), default=0)
            if self._seen_revision < self._last_start:
                return
        self._progress_asked = False
        if self._watchers:
            await self._send(WatchResponse(watch_id=NO_WATCH), self._seen_revision)

    def _patience_s(self) -> float | None:
        due_s = [watcher.progress_due_s for watcher in self._notified.values()]
        return max(0.0, min(due_s) - self._loop.time()) if due_s else None

    async def _send(self, response: WatchResponse, revision: int, body: bytes = b"") -> None:
        """Fills in the header of a response and sends it. `body` holds further fields of the message that are already
        encoded."""
        response.header.revision = revision
        fill_header(response.header, self._calls.leader)
        await self._call.write_bytes(response.SerializeToString() + body)


def _next(identifier: int, answers: Iterator[Answer]) -> tuple[Answer, bytes] | None:
    answer = next(answers, None)
    if answer is None:
        return None
    response = WatchResponse(watch_id=identifier, events=answer.events, fragment=answer.fragment)
    return answer, response.SerializeToString()


def _taken_out(changes: list[KvChanges]) -> Iterator[KvChanges]:
    """Yields the changes in order and removes each from the list, so that a page of large values is not retained while
    the client reads."""
    changes.reverse()
    while changes:
        yield changes.pop()
