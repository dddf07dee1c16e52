"""etcdserverpb.Watch: several watches on one stream, each from now on or from a revision of the history.

One coroutine owns a stream's watches and writes its answers. Another one only reads requests, into a bounded queue. The
live events of a stream come from one watch of the node. It is opened before the store's revision is read, so history
and live events overlap, and no event is missed.

Backpressure: while a client does not read, nothing more is taken from the node's queue. When that overflows, or the
leader's snapshot replaces the node's state, the watches of the stream continue from the history, each from its own
revision. A watch is canceled only if that revision has been compacted.
"""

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
"""The watch_id of an answer for no watch (clientv3.InvalidWatchID), or for all of them (progress)."""
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE = "mvcc: watcher range is empty"
_INLINE_BYTES_MAX: Final = 1 * limits.MIB
"""If live events are larger than this, a worker thread makes the answers, because the loop also carries the peers'
heartbeats."""
_PAGE_BYTES_MAX: Final = 8 * limits.MIB
"""After this much was sent, the history is read again from that revision on, so that a slow client does not keep old
values in memory."""

WatchResponse = rpc_pb2.WatchResponse


class WatchService(EtcdService):
    contract = rpc_pb2.DESCRIPTOR.services_by_name["Watch"]

    def methods(self) -> dict[str, Method]:
        return {"Watch": Method(READ_KEYS, self.watch)}

    @cached_property
    def _parking(self) -> Parking:
        return Parking(self._calls.node)

    async def watch(self, call: Call, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        """Runs until the client leaves, or a request cannot be read. A client that closes only its own side still gets
        events, as long as it has a watch."""
        await self._led(call, lambda: self._serve(call, requests), NO_LEADER)

    async def _serve(self, call: Call, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        stream = _Stream(self._calls, call, self._parking)
        self._parking.stream_opened()
        reader = asyncio.create_task(stream.read(requests))
        try:
            while await stream.turn():
                pass
        finally:
            # The source is closed first, because the wait below may be cancelled once more.
            stream.close()
            self._parking.stream_closed()
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)


async def refuse(
    refusal: RocinanteError, calls: Calls, call: Call, requests: AsyncIterator[rpc_pb2.WatchRequest]
) -> None:
    """Serve a caller who may watch nothing, as etcd does: the stream goes on, and each watch is canceled. The answers
    have a header, without which Go's client would panic."""
    async for request in requests:
        if request.HasField("create_request"):
            answer = WatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=as_reason(refusal))
            answer.header.revision = calls.node.state.revision
            fill_header(answer.header, calls.leader)
            await call.write(answer)


class _Stream:
    """The watches of one stream. All but `read` is called by one coroutine."""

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
        """Whether the coroutine waits, and has nothing to do but to send live events."""
        self._silent_to = inf
        """At this revision the stream reports its progress to a client."""
        self._source: Watch | None = None
        self._taken: AppliedEvents | None = None
        """Taken from the source, and still to be sent."""
        self._seen_revision = 0
        """Everything up to here was taken from the source (or lies before it), and told to all live watches."""
        self._watchers: dict[int, Watcher] = {}
        self._behind: dict[int, Watcher] = {}
        """Watches that still read the history. The others are live, and found by `_interest`."""
        self._interest = Interest()
        self._notified: dict[int, Watcher] = {}
        """Watches that asked for progress."""
        self._last_start = 0
        """No watch begins at a later revision."""
        self._next_id = 0
        self._progress_asked = False
        self._requests_over = False
        self._policy = calls.keyring.policy
        """The policy by which the watches were let in."""

    async def read(self, requests: AsyncIterator[rpc_pb2.WatchRequest]) -> None:
        """Queue the client's requests; None at their end."""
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
        """Do the work that there is, or wait for some. Returns False when the client has no watch and can ask for
        none."""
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
        """Parks the stream if only an event or a request can give it work."""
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
            await self._refuse(f"key: at most {limits.KEY_BYTES_MAX} bytes")
        else:
            watcher.id = watcher.id or self._free_id()
            watcher.progress_due_s = self._loop.time() + bounds.WATCH_PROGRESS_INTERVAL_S
            # Some clients (npm's etcd3) continue after this revision. So it is not the store's, if the watch begins in
            # the history.
            await self._send(WatchResponse(watch_id=watcher.id, created=True), watcher.known_revision)
            self._add(watcher, is_live=watcher.next_revision > revision)

    def _refusal_of(self, watcher: Watcher) -> str:
        """Why the caller may not watch these keys; "": it may."""
        by = self._call.by_now()
        try:
            by.check_keys(watcher.key, watcher.range_end)
        except RocinanteError as error:
            return as_reason(error) if by.user else error.message
        return ""

    async def _look_at_rights(self) -> None:
        """Rights have changed: a watch ends before the first event that its caller may not see."""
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
        """Let all watches continue from the history, each from its own revision."""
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
        """Wakes the stream. Any thread may call this. Small entries are applied on the loop's own thread: then changes
        that no watch of this stream wants are passed over here. An API server of Kubernetes has a stream for each kind
        of object, and a change concerns one or two of them."""
        if self._rests and not self._wake.is_set and get_ident() == self._thread_id and self._passes_over():
            return
        self._wake()

    def _passes_over(self) -> bool:
        """Takes the changes up to the first one that a watch wants. Returns False if the stream has something to do."""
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
        except (RocinanteError, StorageError):  # the stream gets it again, and only that call ends
            return False
        return has_passed and self._seen_revision < self._silent_to

    async def _catch_up(self, watcher: Watcher) -> None:
        """Send one page of the history. After the last page the watcher gets live events, if these were collected since
        before that page was read."""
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
                # This is not the client's fault: with this status it continues at another node.
                raise Unavailable(error.message) from None

    async def _take_live(self) -> bool:
        """Send the events that the node's watch has. Returns whether there may be more."""
        source = self._source
        if source is None:
            return False
        changes: list[KvChanges] = []
        taken = size = 0
        try:
            # Take no more than is sent at once: events that wait here do not count towards the limit of the node's
            # queue.
            while taken < bounds.WATCH_DRAIN_ENTRIES_MAX and size < bounds.WATCH_RESPONSE_BYTES_MAX:
                events, self._taken = self._taken or source.get(0.0), None
                if events is None:
                    break
                changes.extend(events.kv)
                taken += 1
                size += events.size_bytes
        except OutOfRange:
            # The history has the events that were taken, too.
            self.close()
            self._fall_behind()
            return True
        if changes:
            await self._tell_live(changes, large=size > _INLINE_BYTES_MAX)
        return taken == bounds.WATCH_DRAIN_ENTRIES_MAX or size >= bounds.WATCH_RESPONSE_BYTES_MAX

    async def _tell_live(self, changes: list[KvChanges], *, large: bool) -> None:
        told = max(self._seen_revision, changes[-1].revision)
        sort = self._interest.sort  # makes the events, whose previous values may be on the disk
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
        """Send the changes that the watcher wants. `changes` has all of them up to the revision `told`. Returns False
        when the watcher has ended, or was sent `bytes_max` and there may be more."""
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
            del made, answer, body  # not held while the next one is made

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
        """Send one progress answer for all watches of the stream. It waits until the watch with the latest start has
        begun, because the client takes the answer to be about that one, too. Without any watch there is no answer, as
        in etcd."""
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
        """`body`: the rest of the message, encoded already."""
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
    """Yields the changes in turn, and removes each from the list: a page of large values is not kept while the client
    reads."""
    changes.reverse()
    while changes:
        yield changes.pop()
