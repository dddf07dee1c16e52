"""Writes HAProxy's updates to the cluster, one batch per table at a time, and acknowledges them once they are
committed. Runs on the agent's event loop.

While a batch is in flight, the next one collects the latest state of each entry. Batches therefore grow with the load,
and an older state of an entry never overtakes a newer one. A batch that the cluster does not accept is kept and
retried. HAProxy receives no acknowledgement until the commit, so it retains the updates as well.

A batch contains the entries of a single HAProxy. The agent also receives every change from the cluster's watch and
sends it to all HAProxy instances except the one that wrote it (see `StickTableWriter.attribute_change`)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Set
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf
from secrets import token_hex
from typing import Final

from rocinante import protocol_texts
from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.cluster import Batch, Cluster
from rocinante.agents.haproxy.metrics import Notices
from rocinante.agents.haproxy.peer import Connection, Peer, name_of_writer
from rocinante.agents.haproxy.tables import TableCopy
from rocinante.agents.writer import WriteTotals
from rocinante.errors import InvalidArgument, ResourceExhausted, RocinanteError, Unavailable
from rocinante.sticks import StickTable

log = logging.getLogger(__name__)
_COMES_S: Final = bounds.EARLY_MS / 1000
"""Time after a write's response within which the watch reports its change, if it ever does. If the table is reloaded in
between, the reload contains the change instead."""


@dataclass(slots=True, eq=False)
class Part:
    """Entries that one HAProxy has pushed and that are written to the cluster together."""

    peer: Peer
    entries: dict[bytes, bytes]
    left_ms: dict[bytes, int] = field(default_factory=dict)
    crossed: set[bytes] = field(default_factory=set)
    """Keys for which the HAProxy received another state after pushing them, so it must also be sent the result of this
    write."""
    table: int = 0
    """HAProxy's ID for the table, which is the same on all of its connections to this agent."""
    update: int = 0
    """ID of the update to acknowledge, or 0 if there is none."""
    connection: Connection | None = None
    """Connection on which the update arrived and must be acknowledged. A later connection may belong to a new process
    with the same name and process ID, which reuses the same update IDs."""
    seen: int = 0
    """Highest version stamp that the HAProxy can have received, from entries or from a clear of the table."""
    clear: int = 0
    """Version stamp of the last clear of the table or of these keys that the HAProxy had received, or 0 if there is
    none."""
    size: int = field(init=False)
    """Size of the batch's entries in bytes."""

    def __post_init__(self) -> None:
        self.size = sum(map(len, self.entries)) + sum(map(len, self.entries.values()))
        self.size += _FIXED_BYTES * len(self.entries)

    def takes(self, later: Part) -> bool:
        """Merges a later batch from the same HAProxy into this one, replacing earlier entries with the same key.

        Returns False if the entries do not fit in one batch, or if the HAProxy received a clear in between, because all
        entries of a batch share one version stamp."""
        if (
            (self.connection, bool(self.update), self.clear) != (later.connection, bool(later.update), later.clear)
            or self.seen // _SEEN_US != later.seen // _SEEN_US
            or len(self.entries) + len(later.entries) > bounds.BATCH_ENTRIES_MAX
            or self.size + later.size > bounds.BATCH_BYTES_MAX
        ):
            return False
        self.entries.update(later.entries)
        if self.left_ms or later.left_ms:
            for key in later.entries:
                self.left_ms.pop(key, None)
            self.left_ms.update(later.left_ms)
        if self.crossed or later.crossed:
            self.crossed = self.crossed - later.entries.keys() | later.crossed
        self.update, self.size = later.update, self.size + later.size
        return True

    def split(self, keys: Set[bytes], seen: int) -> tuple[Part, Part]:
        """Splits the batch in two: the entries that are not in `keys`, and those that are.

        The second batch records that its writer had received the clear with `seen_stamp`. It also carries the update to
        acknowledge."""
        others, these = (
            replace(
                self,
                entries={key: data for key, data in self.entries.items() if (key in keys) == is_these},
                left_ms={key: left for key, left in self.left_ms.items() if (key in keys) == is_these},
                crossed={key for key in self.crossed if (key in keys) == is_these},
            )
            for is_these in (False, True)
        )
        others.update, these.seen, these.clear = 0, seen, seen
        return others, these


class Writers:
    """Manages the writers of all tables and applies backpressure.

    It calls `set_reading(False)` to stop reading from HAProxy when too many entries are pending, and
    `set_reading(True)` when there is capacity again."""

    def __init__(
        self, cluster: Cluster, notices: Notices, now_s: Callable[[], float], let_read: Callable[[bool], None]
    ) -> None:
        self.cluster, self.notices, self.now_s, self.let_read = cluster, notices, now_s, let_read
        self.written = WriteTotals()
        self.is_away = False
        """Whether the last batch write failed because the cluster was unavailable."""
        self._away_since_s = 0.0
        self._writers: dict[tuple[StickTable, str], TableWriter] = {}
        """Maps a table and the source of its entries to their writer."""
        self.waiting = 0
        """Number of entries that are not yet committed."""
        self._full_until_s = 0.0
        """Time until which tables that exceeded the cluster's quota are not written. After that only one of them is
        tried, because the client retries each attempt, which is slow."""

    @property
    def lag_s(self) -> float:
        """How far the cluster lags behind HAProxy, in seconds."""
        return self.now_s() - self._away_since_s if self.is_away else self.written.last_s

    def of(self, copy: TableCopy) -> TableWriter:
        """Returns the writer for a table replica, creating it if necessary."""
        where = copy.table, copy.source
        if (writer := self._writers.get(where)) is None:
            writer = self._writers[where] = TableWriter(*where, self)
        return writer

    def write(self, copy: TableCopy, part: Part) -> None:
        self.of(copy).add(part)
        if self.waiting > bounds.WAITING_ENTRIES_MAX:
            self.let_read(False)

    def has_room(self, writer: TableWriter) -> bool:
        """Returns whether a write to this table should be attempted, given recent quota errors."""
        if writer.is_taken or not self._full_until_s:
            return True
        if (now_s := self.now_s()) < self._full_until_s:
            return False
        self._full_until_s = now_s + bounds.FULL_S
        return True

    def is_stored(self, writer: TableWriter, *, has_room: bool) -> None:
        """Records whether a batch for this table fit within the cluster's quota."""
        if not has_room:
            self.notices.say(f"table {writer.table.name} is not shared: the cluster's stick table quota is exceeded")
            self._full_until_s = self.now_s() + bounds.FULL_S
        elif not writer.is_taken:
            self._full_until_s = 0.0
        writer.is_taken = has_room

    def is_answered(self, problem: str = "") -> None:
        """Records the outcome of a batch write. `problem` is the reason why the cluster did not accept the batch, or ""
        if it responded."""
        if problem:
            self.written.failures += 1
            if not self.is_away:
                log.warning("the cluster is not accepting stick table entries; HAProxy retains them: %s", problem)
                self._away_since_s = self.now_s()
        elif self.is_away:
            log.warning("the cluster is accepting stick table entries again")
        self.is_away = bool(problem)

    def forget(self, peer: Peer) -> None:
        """Drops the pending updates of a HAProxy that has reconnected, because it resends all unacknowledged
        updates."""
        for writer in self._writers.values():
            writer.forget(peer)

    def forget_table(self, where: tuple[StickTable, str]) -> None:
        if (writer := self._writers.get(where)) is not None and not writer.waiting:
            del self._writers[where]


@dataclass(slots=True, eq=False)
class _Write:
    """A write of all or part of a batch, whose change the watch is expected to report."""

    part: Part
    writer: str
    keys: list[bytes]
    data: list[bytes]
    sent_s: float
    answer: asyncio.Future[BaseException | None]
    """Resolves to the write's error, or to None once the response or the watch shows that it is committed."""
    until_s: float = inf
    """Time until which the watch is expected to report the change. Infinite while the write is in flight."""
    has_come: bool = False
    """Whether the watch has reported the change. If so, the write is committed even if its response is lost."""

    def is_this(self, keys: list[bytes], data: list[bytes], writer: str) -> bool:
        """Returns whether a change reported by the watch belongs to this write.

        The change can have fewer entries than the write, because the cluster skips entries that were cleared in
        between. An unrecognized change could be confused with a later, uncommitted write of the same state."""
        if writer != self.writer or not 0 < len(keys) <= len(self.keys):
            return False
        if len(keys) == len(self.keys):
            return keys == self.keys and data == self.data
        return all(self.part.entries.get(key) == each for key, each in zip(keys, data, strict=True))

    def end(self, error: BaseException | None) -> None:
        if not self.answer.done():
            self.answer.set_result(error)


class TableWriter:
    """Writes the pending batches of one stick table to the cluster, one at a time."""

    def __init__(self, table: StickTable, source: str, writers: Writers) -> None:
        self.table, self._source, self._writers = table, source, writers
        self.is_taken: bool | None = None
        """Whether the last batch fit within the cluster's quota, or None if nothing has been written yet."""
        self.waiting = 0
        """Number of uncommitted entries. An entry that is pushed again while it is being written counts twice."""
        self._parts: list[Part] = []
        """Batches waiting to be written."""
        self._flying: Part | None = None
        """Batch that is currently being written."""
        self._cleared: set[bytes] = set()
        """Keys that were cleared since the in-flight batch started. They are omitted from retries."""
        self._expected: list[_Write] = []
        self._name = token_hex(4)
        """Random ID in the writer name of every batch. It is unique among agents, so that this agent can recognize its
        own changes."""
        self._refusals: set[str] = set()
        """Rejection reasons that have already been logged."""
        self._task: asyncio.Task[None] | None = None

    def add(self, part: Part) -> None:
        """Merges a batch into a queued batch from the same HAProxy, or appends it to the queue. Entries can overtake
        those of other HAProxy instances, but an older state of an entry never overtakes a newer one."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._write_all())
        for each in reversed(self._parts):
            if each.peer is part.peer:
                before = len(each.entries)
                if each.takes(part):
                    self._count(len(each.entries) - before)
                    return
                break
            if not each.entries.keys().isdisjoint(part.entries):
                break
        self._parts.append(part)
        self._count(len(part.entries))

    def _count(self, more: int) -> None:
        self.waiting += more
        self._writers.waiting += more

    async def _write_all(self) -> None:
        """Writes the queued batches in order and acknowledges each one after its commit."""
        while self._parts:
            part = self._flying = self._parts.pop(0)
            self._cleared.clear()
            await self._write(part)
            self._flying = None
            self._count(-len(part.entries))
            if part.connection is not None and part.update:
                part.connection.acknowledge(part.table, part.update)
            # Resume reading immediately, because HAProxy closes a connection that stalls for 5 s.
            if self._writers.waiting <= bounds.WAITING_ENTRIES_MAX:
                self._writers.let_read(True)
        self._task = None

    async def _write(self, part: Part) -> None:
        """Writes a batch, retrying until it is committed or rejected. If the cluster rejects an entry, the batch is
        bisected to isolate it."""
        writers, written = self._writers, self._writers.written
        pieces = [list(part.entries)]
        while pieces:
            keys = [key for key in pieces.pop() if key not in self._cleared]
            if not keys:  # the batch may exist only to acknowledge an update in order
                continue
            if not writers.has_room(self):
                written.refused += len(keys)
                continue
            write = self._send(part, keys)
            error = await write.answer
            write.until_s = writers.now_s() + _COMES_S
            if isinstance(error, RocinanteError) and not isinstance(error, InvalidArgument) and not _is_full(error):
                writers.is_answered(error.message)
                await asyncio.sleep(bounds.RETRY_S)
                if not write.has_come:
                    pieces.append(keys)
                    continue
            writers.is_answered()
            if write.has_come or error is None:
                written.batches += 1
                written.records += len(keys)
                written.last_s = writers.now_s() - write.sent_s
                writers.is_stored(self, has_room=True)
            elif _is_full(error):
                written.refused += len(keys)
                writers.is_stored(self, has_room=False)
            elif not isinstance(error, InvalidArgument):
                raise error
            elif len(keys) > 1:
                half = len(keys) // 2
                pieces += [keys[half:], keys[:half]]
            else:
                written.refused += 1
                self._log_refusal(error.message)

    def _send(self, part: Part, keys: list[bytes]) -> _Write:
        loop, now_s = asyncio.get_running_loop(), self._writers.now_s()
        data, writer = (
            [part.entries[key] for key in keys],
            name_of_writer(part.peer.writer, self._name, part.peer.route),
        )
        self._give_up(now_s)
        write = next((each for each in self._expected if each.part is part and each.keys == keys), None)
        if write is None:
            write = _Write(part, writer, keys, data, now_s, loop.create_future())
            self._expected.append(write)
        else:  # this is a retry
            write.sent_s, write.answer, write.until_s = now_s, loop.create_future(), inf
        times: list[int | None] | None = [part.left_ms.get(key) for key in keys] if part.left_ms else None
        if not self.table.expire_ms:
            times = [bounds.ENDLESS_MS] * len(keys)

        def answered(future: Future[None]) -> None:  # may run on any thread
            lost = Unavailable("the cluster connection was replaced") if future.cancelled() else future.exception()
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(write.end, lost)

        batch = Batch(self.table, self._source, keys, data, times, writer, part.seen)
        self._writers.cluster.put(batch).add_done_callback(answered)
        return write

    def _log_refusal(self, why: str) -> None:
        if why not in self._refusals and len(self._refusals) < bounds.REFUSALS_MAX:
            self._refusals.add(why)
            log.warning("the cluster rejected entries of table %s: %s", self.table.name, why)

    def whose(
        self, keys: list[bytes], data: list[bytes], writer: str, here: Peer | None = None
    ) -> tuple[Peer | None, Set[bytes]]:
        """Returns the peer that wrote a change and therefore already has it, and the keys that must be sent to that
        peer anyway.

        `local_peer` is this agent's peer with the writer's name. If this agent did not write the change, that peer
        wrote it through another agent."""
        for at, each in enumerate(self._expected):
            if each.is_this(keys, data, writer):
                del self._expected[at]
                each.has_come = True
                each.end(None)
                return each.part.peer, self._handle_pushed_again(each.part, at)
        self.changed_by_others(keys, here)
        return here, frozenset()

    def _handle_pushed_again(self, part: Part, at: int) -> set[bytes]:
        """Handles keys of a committed batch that were pushed to this agent again while it was in flight. Returns the
        keys that the batch's HAProxy must receive. `start_index` is the position of the next write in
        `_expected_writes`.

        A different HAProxy receives the batch's entry and later the result of its own push. The same HAProxy receives
        only the result, because the batch's older entry would erase the requests that it has counted since."""
        pushed_again: set[bytes] = set()
        for later in self._parts_in_progress(at):
            if later.peer is not part.peer:
                later.crossed |= later.entries.keys() & part.entries.keys()
            elif later is not part and part.crossed:
                again = later.entries.keys() & part.crossed
                later.crossed |= again
                pushed_again |= again
        return part.crossed - pushed_again

    def _parts_in_progress(self, at: int = 0) -> list[Part]:
        """Returns the batches whose changes the watch has not reported yet, skipping the first `start_index` expected
        writes. A batch may appear twice."""
        flying = [self._flying] if self._flying is not None else []
        return [each.part for each in self._expected[at:]] + flying + self._parts

    def under_way(self, keys: Iterable[bytes]) -> set[bytes]:
        """Returns the subset of `keys` that are queued or being written."""
        self._give_up(self._writers.now_s())
        keys = set(keys)
        return set().union(*(keys & part.entries.keys() for part in self._parts_in_progress()))

    def changed_by_others(self, keys: Iterable[bytes], here: Peer | None = None) -> None:
        """Handles keys that another writer has written or cleared.

        A HAProxy with its own write of these keys in progress receives this change first and the result of its write
        later. This is unnecessary if it made the change itself through another agent (`local_peer`)."""
        self._give_up(self._writers.now_s())
        if parts := [part for part in self._parts_in_progress() if part.peer is not here]:
            keys = set(keys)
            for part in parts:
                part.crossed |= part.entries.keys() & keys

    def cleared_by_others(self, keys: list[bytes], stamp: int) -> None:
        """Drops queued entries for keys that were cleared at `stamp`, unless their HAProxy had already received that
        clear. The cluster itself ignores such entries in batches that are in flight."""
        self.changed_by_others(keys)
        gone = set(keys)
        for part in self._parts:
            if part.seen >= stamp > 0:
                continue
            for key in part.entries.keys() & gone:
                del part.entries[key]
                self._count(-1)
        if self._flying is not None and not self._flying.seen >= stamp > 0:
            self._cleared |= self._flying.entries.keys() & gone

    def _give_up(self, now_s: float) -> None:
        """Drops the expected writes whose changes the watch did not report in time."""
        self._expected = [each for each in self._expected if now_s < each.until_s]

    def forget(self, peer: Peer) -> None:
        """Drops the pending updates of a HAProxy that has reconnected, because it resends all unacknowledged
        updates."""
        gone = [part for part in self._parts if part.peer is peer and part.update]
        self._parts = [part for part in self._parts if part not in gone]
        self._count(-sum(len(part.entries) for part in gone))


def _is_full(error: BaseException) -> bool:
    """Returns whether an error means that the cluster's stick table quota is exceeded. Other resource errors are
    transient and only mean that the cluster is busy."""
    return isinstance(error, ResourceExhausted) and error.message.startswith(protocol_texts.STICK_QUOTA)


_SEEN_US: Final = 10_000_000
"""Maximum spread of the version stamps in one batch. The stamp of a clear is further ahead than this."""
_FIXED_BYTES: Final = 16
"""Size of an entry in a batch, excluding its key and data."""
