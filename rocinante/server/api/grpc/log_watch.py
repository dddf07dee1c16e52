"""The common implementation of flow and stick table watches. A watch streams the changes after a log index, or a
snapshot of the current tables followed by changes.

With `snapshot`, the node watch is opened before the tables are read, at the index that SNAPSHOT and SNAPSHOT_DONE
report. All changes after that index follow in order. The tables are read in pages while writes continue, so a page may
be newer than the index, but the subsequent changes converge on the same state.

The client always knows the index from which it can resume on another node. A watch that starts at the current index
receives that index immediately. A watch without events periodically receives the node's current index.

Backpressure: responses are built one at a time, as the client reads them. A slow client is served from the node's
history. Once the history no longer reaches back far enough, the stream ends with FELL_BEHIND.

**Uncommitted changes** can reach the watches of this node before the commit, which involves two disks and several
threads. Writers opt in with `PutSticksRequest.early` or `PutFlowsRequest.early`, in these cases:

- Rate limit counts are valid regardless of the outcome of their write. Every millisecond in which the other instances
  do not know them lets requests through beyond the limit.
- A client may connect to another HAProxy immediately. The agents correct an entry whose write was not committed.
- A connection in a gateway's kernel also exists regardless of the write, and its packets may reach another gateway
  immediately.

Committed changes still reach all watches, so a watch that misses an uncommitted change receives it later. An
uncommitted change keeps its position in log order: after everything committed before it, and before everything
committed later. It therefore never follows its own outcome or precedes that of its writer's previous write. Only a
write that is retried because its response was lost may be published again after it was committed.

An idle watch sends the change immediately. The node then starts the write, which occupies the event loop for longer
than all the rest takes, so it first yields the CPU to the readers."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Generic, Protocol, TypeVar

from rocinante.errors import OutOfRange
from rocinante.net.scheduler import yield_cpu
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources
from rocinante.server.api.grpc.futures import WakeupEvent
from rocinante.server.interfaces import NodeWatch
from rocinante.state.events import AppliedEvents


class UncommittedChange(Protocol):
    """A table change that is sent to watch streams before Raft has committed its write."""

    @property
    def index(self) -> int:
        """The log index that this node had applied when the write started."""


E = TypeVar("E", bound=UncommittedChange)


class UncommittedChangeQueue(Generic[E]):
    """Queues the table changes that one watch stream has yet to send ahead of their Raft commit."""

    def __init__(self, name: str, wake: WakeupEvent, send_now: Callable[[E], bool], reader: str = "") -> None:
        """Creates the queue of changes that a watch stream sends ahead of their Raft commit.

        `name` selects a stick table or, for flows, a datacenter, and "" selects all. `send_now` tries to send a change
        immediately and returns False if it must be queued. `reader` is the field of that name in
        `WatchSticksRequest`."""
        self._name, self._wake, self._send_now, self._reader = name, wake, send_now, reader
        self._changes: dict[int, E] = {}

    def add(self, change_id: int, name: str, change: E, reader: str) -> bool:
        """Sends a change that matches the watch's filter immediately if possible, and otherwise queues it if there is
        space. Returns whether it was sent immediately."""
        if self._name not in ("", name) or (reader and reader == self._reader):
            return False
        was_sent = self._send_now(change)
        if not was_sent and len(self._changes) < constants.UNCOMMITTED_CHANGES_MAX:
            self._changes[change_id] = change
            self._wake()
        return was_sent

    def drop(self, change_id: int) -> None:
        self._changes.pop(change_id, None)

    def pop_all(self) -> list[E]:
        pending, self._changes = self._changes, {}
        return list(pending.values())


class UncommittedChangePublisher(Generic[E]):
    """Publishes changes of one kind of table to the subscribed watch streams before Raft commits them. Used on the
    server's event loop."""

    def __init__(self) -> None:
        self._watches: dict[UncommittedChangeQueue[E], None] = {}
        self._last_change_id = 0

    @contextmanager
    def subscribe(self, watch: UncommittedChangeQueue[E]) -> Iterator[None]:
        self._watches[watch] = None
        try:
            yield
        finally:
            del self._watches[watch]

    @contextmanager
    def publish(self, name: str, change: E, reader: str = "") -> Iterator[None]:
        """Publishes a change to all watches except those of its writer. The write must run inside the `with` block, at
        whose end unsent copies are dropped."""
        self._last_change_id = change_id = self._last_change_id + 1
        was_sent = False
        for watch in self._watches:
            was_sent = watch.add(change_id, name, change, reader) or was_sent
        if was_sent:
            yield_cpu()
        try:
            yield
        finally:
            for watch in self._watches:
                watch.drop(change_id)


class LogWatchStream(ABC, Generic[E]):
    """Base class for a gRPC watch stream that sends the changes of applied Raft log entries. `response_type` is the
    type of its messages."""

    response_type: type[Any]

    def __init__(self, shared: GrpcSharedResources, ctx: GrpcContext, name: str, reader: str = "") -> None:
        """Creates the watch stream. `name` and `reader` filter the changes that are sent ahead of their Raft commit, as
        described for `UncommittedChangeQueue`."""
        self._shared, self._ctx, self._state = shared, ctx, shared.node.state
        self._wake = WakeupEvent()
        self.uncommitted = UncommittedChangeQueue[E](name, self._wake, self._send_now, reader)
        """The queue of uncommitted changes. It stays empty unless the watch subscribes with
        `UncommittedChangePublisher.subscribe`."""
        self._idle_index: int | None = None
        """While the stream is idle, the index up to which the client is up to date. None while it is busy."""

    async def run(self, *, from_index: int, snapshot: bool) -> None:
        """Serves the watch until the client disconnects or falls behind."""
        from_index = 0 if snapshot else from_index
        if from_index > self._state.position.index:
            # The client may have this index from a node that is ahead of this one, so wait until all committed entries
            # are applied. If the index is still ahead then, it comes from another cluster's log.
            await self._ctx.read(linearizable=True)
        try:
            source = self._shared.node.watch(from_index)
        except OutOfRange:
            await self._send_watch_state("FELL_BEHIND", from_index)
            return
        try:
            index = source.index
            if snapshot:
                await self.send_snapshot(index)
                await self._send_watch_state("SNAPSHOT_DONE", index)
            elif not from_index:
                await self._send_watch_state("EVENTS", index)
            # The node may be ahead of `from_index` without having any event for this watch.
            await self._stream_changes(source, from_index or index)
        finally:
            source.close()

    async def _send_watch_state(self, state: str, index: int) -> None:
        await self._ctx.write(self.response_type(state=state, index=index))

    async def _stream_changes(self, source: NodeWatch, sent_index: int) -> None:
        """Streams changes as they are applied. `sent_index` is the index up to which the client is up to date."""
        wake, clock = self._wake, asyncio.get_running_loop().time
        source.on_events(wake)
        sent_at_s = clock()
        while True:
            try:
                applied = self._read_events(source)
            except OutOfRange:
                await self._send_watch_state("FELL_BEHIND", sent_index)
                return
            if applied and (index := await self.send_events(applied, sent_index)) != sent_index:
                sent_index, sent_at_s = index, clock()
            index, idle_s = source.index, clock() - sent_at_s
            if index > sent_index and idle_s >= constants.WATCH_IDLE_PROGRESS_S:
                await self._send_watch_state("EVENTS", index)
                sent_index, sent_at_s = index, clock()
            elif not applied and not await self.send_uncommitted(sent_index):
                self._idle_index = sent_index
                timeout_s = constants.WATCH_IDLE_PROGRESS_S - idle_s if index > sent_index else None
                await self._shared.leader_loss.wait_idle(wake, timeout_s, self._ctx.metadata)
                self._idle_index = None

    async def send_uncommitted(self, sent_index: int) -> bool:
        """Sends the queued changes that Raft has not committed yet, which must follow all committed ones. Returns
        whether there were any."""
        changes = self.uncommitted.pop_all()
        for response in self.encode_uncommitted(changes, sent_index):
            await self._ctx.write_bytes(response)
        return bool(changes)

    def _send_now(self, change: E) -> bool:
        """Sends a change to the client ahead of its Raft commit, if no other change has to precede it. Returns whether
        it was sent."""
        if self._idle_index is None or self._wake.is_set:
            return False
        return all(map(self._ctx.write_now, self.encode_uncommitted([change], self._idle_index)))

    @staticmethod
    def _read_events(source: NodeWatch) -> list[AppliedEvents]:
        """Reads the next pending events from the node watch, up to the size of one response."""
        pending: list[AppliedEvents] = []
        size = 0
        while len(pending) < constants.WATCH_DRAIN_ENTRIES_MAX and size < constants.FLOW_WATCH_RESPONSE_BYTES_MAX:
            events = source.get(0.0)
            if events is None:
                break
            pending.append(events)
            size += events.size_bytes
        return pending

    @abstractmethod
    async def send_snapshot(self, index: int) -> None:
        """Sends the current contents of the tables in responses with the state SNAPSHOT."""

    @abstractmethod
    def encode_uncommitted(self, changes: list[E], sent_index: int) -> Iterable[bytes]:
        """Encodes changes that Raft has not committed yet as watch responses. `sent_index` is the last log index that
        the client has received."""

    @abstractmethod
    async def send_events(self, applied: list[AppliedEvents], sent_index: int) -> int:
        """Sends the events that match the watch. Returns the index up to which the client is then up to date."""
