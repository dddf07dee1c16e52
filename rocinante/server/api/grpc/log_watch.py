"""Sends the changes of tables to watches: those after an index of the log, or those that follow the present tables.

With `snapshot` the node's watch is opened before the tables are read, at the index that SNAPSHOT and SNAPSHOT_DONE
name: all changes after it follow, in order. The tables are read in pages while writes go on, so a page may be newer
than that index; the changes that follow bring everything to the same end.

The client always knows the index from which it can continue at another node. A watch from now on gets this index at
once. A watch without events gets the node's present index now and then.

Backpressure: answers are made piece by piece, as the client reads. A slow client is served from the node's history.
When that no longer reaches back far enough, the stream ends with FELL_BEHIND.

**Early changes** reach watches of this node before they are committed, because a commit takes two disks and several
threads. Some writers ask for this (`PutSticksRequest.early`, `PutFlowsRequest.early`):

- Counts of rate limits are true whatever becomes of their write. Each millisecond in which others do not know them lets
  requests through beyond the limit.
- A client may come to another HAProxy at once. The agents correct an entry whose write was not committed.
- A connection that a gateway's kernel has is true, too, and its packets may come to another gateway at once.

Committed changes reach all watches as always: an early change that a watch misses follows later. An early change keeps
its place in the log's order: it comes after everything that was committed before, and before everything that is
committed later. So it never comes after its own outcome, nor before its writer's last one. Only a write that is
repeated, because its answer was lost, may be passed on once more after it was committed.

A watch that has nothing else to send sends the change at once. The node then begins with the write, which keeps its
event loop busy for longer than all the rest takes. Before that it gives way to the readers.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Generic, Protocol, TypeVar

from rocinante.errors import OutOfRange
from rocinante.net.scheduler import give_way
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Calls
from rocinante.server.api.grpc.futures import Wake
from rocinante.server.interfaces import Watch
from rocinante.state.events import AppliedEvents


class Change(Protocol):
    @property
    def index(self) -> int:
        """The log index that this node had applied when the write began."""


E = TypeVar("E", bound=Change)


class EarlyQueue(Generic[E]):
    """The changes that one watch has not sent yet."""

    def __init__(self, name: str, wake: Wake, send_now: Callable[[E], bool], reader: str = "") -> None:
        """`name`: of the stick tables, or of the flows' datacenter; "": all. `send_now` returns False if the change has
        to wait here. `reader`: as in `WatchSticksRequest`."""
        self._name, self._wake, self._send_now, self._reader = name, wake, send_now, reader
        self._changes: dict[int, E] = {}

    def add(self, number: int, name: str, change: E, reader: str) -> bool:
        """Returns whether the change was sent at once."""
        if self._name not in ("", name) or (reader and reader == self._reader):
            return False
        was_sent = self._send_now(change)
        if not was_sent and len(self._changes) < bounds.EARLY_CHANGES_MAX:
            self._changes[number] = change
            self._wake()
        return was_sent

    def drop(self, number: int) -> None:
        self._changes.pop(number, None)

    def take(self) -> list[E]:
        taken, self._changes = self._changes, {}
        return list(taken.values())


class EarlyChanges(Generic[E]):
    """The watches that want such changes of one kind of table. Used on the server's event loop."""

    def __init__(self) -> None:
        self._watches: dict[EarlyQueue[E], None] = {}
        self._number = 0

    @contextmanager
    def watching(self, watch: EarlyQueue[E]) -> Iterator[None]:
        self._watches[watch] = None
        try:
            yield
        finally:
            del self._watches[watch]

    @contextmanager
    def writing(self, name: str, change: E, reader: str = "") -> Iterator[None]:
        """Passes a change on, but not to its writer's own watches. Within the `with` block its write is under way."""
        self._number = number = self._number + 1
        was_sent = False
        for watch in self._watches:
            was_sent = watch.add(number, name, change, reader) or was_sent
        if was_sent:
            give_way()
        try:
            yield
        finally:
            for watch in self._watches:
                watch.drop(number)


class LogWatch(ABC, Generic[E]):
    """One stream. `answer` is the type of its messages."""

    answer: type[Any]

    def __init__(self, calls: Calls, call: Call, name: str, reader: str = "") -> None:
        """`name`, `reader`: as for `EarlyQueue`."""
        self._calls, self._call, self._state = calls, call, calls.node.state
        self._wake = Wake()
        self.early = EarlyQueue[E](name, self._wake, self._send_now, reader)
        """Changes that are not committed yet. It stays empty unless the watch wants them (`EarlyChanges.watching`)."""
        self._rests_at: int | None = None
        """While there is nothing to send: the index up to which the client has everything."""

    async def run(self, *, from_index: int, snapshot: bool) -> None:
        """Runs until the client goes away, or falls behind."""
        from_index = 0 if snapshot else from_index
        if from_index > self._state.position.index:
            # The reader has this index from a node that is ahead of this one: wait until this node has all committed
            # entries. If the index is still ahead, it comes from another cluster's log.
            await self._call.read(linearizable=True)
        try:
            source = self._calls.node.watch(from_index)
        except OutOfRange:
            await self._tell("FELL_BEHIND", from_index)
            return
        try:
            index = source.index
            if snapshot:
                await self.send_tables(index)
                await self._tell("SNAPSHOT_DONE", index)
            elif not from_index:
                await self._tell("EVENTS", index)
            # The node may be ahead of `from_index` without any event for this watch.
            await self._follow(source, from_index or index)
        finally:
            source.close()

    async def _tell(self, state: str, index: int) -> None:
        await self._call.write(self.answer(state=state, index=index))

    async def _follow(self, source: Watch, told: int) -> None:
        """Sends the changes as they come. `told`: the index up to which the client has everything."""
        wake, clock = self._wake, asyncio.get_running_loop().time
        source.on_events(wake)
        told_s = clock()
        while True:
            try:
                applied = self._take(source)
            except OutOfRange:
                await self._tell("FELL_BEHIND", told)
                return
            if applied and (index := await self.send(applied, told)) != told:
                told, told_s = index, clock()
            index, silent_s = source.index, clock() - told_s
            if index > told and silent_s >= bounds.WATCH_SILENT_S:
                await self._tell("EVENTS", index)
                told, told_s = index, clock()
            elif not applied and not await self.send_early(told):
                self._rests_at = told
                timeout_s = bounds.WATCH_SILENT_S - silent_s if index > told else None
                await self._calls.loss.rest(wake, timeout_s, self._call.metadata)
                self._rests_at = None

    async def send_early(self, told: int) -> bool:
        """Send the changes that are not committed yet. They come after all committed ones. Returns whether there were
        any."""
        changes = self.early.take()
        for answer in self.early_answers(changes, told):
            await self._call.write_bytes(answer)
        return bool(changes)

    def _send_now(self, change: E) -> bool:
        """Send such a change at once, if nothing has to come before it."""
        if self._rests_at is None or self._wake.is_set:
            return False
        return all(map(self._call.write_now, self.early_answers([change], self._rests_at)))

    @staticmethod
    def _take(source: Watch) -> list[AppliedEvents]:
        """The next events, as many as fit into one answer."""
        taken: list[AppliedEvents] = []
        size = 0
        while len(taken) < bounds.WATCH_DRAIN_ENTRIES_MAX and size < bounds.FLOW_WATCH_RESPONSE_BYTES_MAX:
            events = source.get(0.0)
            if events is None:
                break
            taken.append(events)
            size += events.size_bytes
        return taken

    @abstractmethod
    async def send_tables(self, index: int) -> None:
        """Send the present tables, in answers with the state SNAPSHOT."""

    @abstractmethod
    def early_answers(self, changes: list[E], told: int) -> Iterable[bytes]:
        """Make the answers with changes that are not committed yet. `told`: the index that the client got last."""

    @abstractmethod
    async def send(self, applied: list[AppliedEvents], told: int) -> int:
        """Send the events that the watch wants. Returns the last index up to which the client has everything then."""
