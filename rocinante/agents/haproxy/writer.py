"""Writes the updates of HAProxys to the cluster, one batch of a table at a time, and acknowledges them when they are
committed. Runs on the agent's loop.

While a batch is in flight, the next one collects the latest state of each entry. So batches grow with the load, and no
older state of an entry can overtake a newer one. A batch that the cluster does not accept is kept and written again.
Until its commit the HAProxys receive no acknowledgement, and keep the updates, too.

A batch has the entries of one HAProxy. The agent also receives each change from the cluster's watch, and sends it to
all HAProxys except the one that wrote it (`whose`).
"""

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
"""The watch reports the change of a write within this time after the answer, or never: if the whole table is read again
in between, that has the change."""


@dataclass(slots=True, eq=False)
class Part:
    """Entries that one HAProxy has pushed, and that are written together."""

    peer: Peer
    entries: dict[bytes, bytes]
    left_ms: dict[bytes, int] = field(default_factory=dict)
    crossed: set[bytes] = field(default_factory=set)
    """Keys of which the HAProxy has received another state in the meantime. It must also receive the result."""
    table: int = 0
    """HAProxy's number of the table, which is the same on all its connections to this agent."""
    update: int = 0
    """The number of the update to acknowledge; 0: none."""
    connection: Connection | None = None
    """The connection on which the update arrived, and is acknowledged. A later connection can be that of a new process
    with the same name and process number, which uses the same numbers for its own updates."""
    seen: int = 0
    """The greatest stamp that the HAProxy can have received: of the entries, or of a clear of the table."""
    clear: int = 0
    """The stamp of the last clear that the HAProxy had received, of the table or of these keys. 0: none."""
    size: int = field(init=False)
    """The number of bytes of the part's entries."""

    def __post_init__(self) -> None:
        self.size = sum(map(len, self.entries)) + sum(map(len, self.entries.values()))
        self.size += _FIXED_BYTES * len(self.entries)

    def takes(self, later: Part) -> bool:
        """Adds later entries of the same HAProxy, which replace the earlier ones. Returns False if they do not fit into
        one batch, or if the HAProxy received a clear in between, because a batch has one stamp for all of its
        entries."""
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
        """Splits the part into the other entries and those with `keys`, whose writer had received the clear with the
        stamp `seen`. The update is acknowledged with the second part."""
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
    """The writers of all tables. `let_read(False)` is called when too many entries wait, so that no HAProxy is read,
    and `let_read(True)` when there is room again."""

    def __init__(
        self, cluster: Cluster, notices: Notices, now_s: Callable[[], float], let_read: Callable[[bool], None]
    ) -> None:
        self.cluster, self.notices, self.now_s, self.let_read = cluster, notices, now_s, let_read
        self.written = WriteTotals()
        self.is_away = False
        """Whether the cluster did not accept the last batch."""
        self._away_since_s = 0.0
        self._writers: dict[tuple[StickTable, str], TableWriter] = {}
        """A table and the source of its entries → their writer."""
        self.waiting = 0
        """Entries that the cluster does not have yet."""
        self._full_until_s = 0.0
        """Until this time, tables for which the cluster had no room are not written. After it only one of them is
        tried, because the client repeats each attempt, which takes long."""

    @property
    def lag_s(self) -> float:
        """Returns how far the cluster is behind the HAProxys, in seconds."""
        return self.now_s() - self._away_since_s if self.is_away else self.written.last_s

    def of(self, copy: TableCopy) -> TableWriter:
        """Returns the writer of a table."""
        where = copy.table, copy.source
        if (writer := self._writers.get(where)) is None:
            writer = self._writers[where] = TableWriter(*where, self)
        return writer

    def write(self, copy: TableCopy, part: Part) -> None:
        self.of(copy).add(part)
        if self.waiting > bounds.WAITING_ENTRIES_MAX:
            self.let_read(False)

    def has_room(self, writer: TableWriter) -> bool:
        """Whether the cluster may have room for this table."""
        if writer.is_taken or not self._full_until_s:
            return True
        if (now_s := self.now_s()) < self._full_until_s:
            return False
        self._full_until_s = now_s + bounds.FULL_S
        return True

    def is_stored(self, writer: TableWriter, *, has_room: bool) -> None:
        """Notes whether the cluster had room for a batch of this table."""
        if not has_room:
            self.notices.say(f"the cluster has no room for {writer.table.name}, which is left out")
            self._full_until_s = self.now_s() + bounds.FULL_S
        elif not writer.is_taken:
            self._full_until_s = 0.0
        writer.is_taken = has_room

    def is_answered(self, problem: str = "") -> None:
        """Notes that the cluster has answered, or the reason why it did not accept a batch."""
        if problem:
            self.written.failures += 1
            if not self.is_away:
                log.warning("the cluster takes nothing now, the HAProxys keep it: %s", problem)
                self._away_since_s = self.now_s()
        elif self.is_away:
            log.warning("the cluster takes entries again")
        self.is_away = bool(problem)

    def forget(self, peer: Peer) -> None:
        """Drops the waiting updates of a HAProxy that has reconnected. It sends all unacknowledged ones again."""
        for writer in self._writers.values():
            writer.forget(peer)

    def forget_table(self, where: tuple[StickTable, str]) -> None:
        if (writer := self._writers.get(where)) is not None and not writer.waiting:
            del self._writers[where]


@dataclass(slots=True, eq=False)
class _Write:
    """A write of some entries of a part, whose change the watch is expected to report."""

    part: Part
    writer: str
    keys: list[bytes]
    data: list[bytes]
    sent_s: float
    answer: asyncio.Future[BaseException | None]
    """The error of the write, or None when it is committed: its answer or the watch has shown it."""
    until_s: float = inf
    """The time until which the change is expected; infinite while the write is in progress."""
    has_come: bool = False
    """Whether the watch has reported the change. If so, it is committed, even if the answer is lost."""

    def is_this(self, keys: list[bytes], data: list[bytes], writer: str) -> bool:
        """Whether a reported change belongs to this write. The change can have fewer entries than the write, because
        the cluster leaves out entries that were cleared in between. If it were not recognized, it could be confused
        with a later write of the same state, which is not committed yet."""
        if writer != self.writer or not 0 < len(keys) <= len(self.keys):
            return False
        if len(keys) == len(self.keys):
            return keys == self.keys and data == self.data
        return all(self.part.entries.get(key) == each for key, each in zip(keys, data, strict=True))

    def end(self, error: BaseException | None) -> None:
        if not self.answer.done():
            self.answer.set_result(error)


class TableWriter:
    """The writer of one table."""

    def __init__(self, table: StickTable, source: str, writers: Writers) -> None:
        self.table, self._source, self._writers = table, source, writers
        self.is_taken: bool | None = None
        """Whether the cluster had room for the last batch. None: nothing was written yet."""
        self.waiting = 0
        """Entries that are not committed yet. An entry that was pushed again during its write counts twice."""
        self._parts: list[Part] = []
        """The batches that wait."""
        self._flying: Part | None = None
        """The batch that is being written."""
        self._cleared: set[bytes] = set()
        """Keys that were cleared since that batch began. They are left out of further attempts."""
        self._expected: list[_Write] = []
        self._name = token_hex(4)
        """A part of the name of all batches. It is unique among all agents, so the agent recognizes its own changes."""
        self._refusals: set[str] = set()
        """Reasons for rejections that were already logged."""
        self._task: asyncio.Task[None] | None = None

    def add(self, part: Part) -> None:
        """Adds the entries to a waiting batch of their HAProxy, or to a new batch. They can overtake entries of other
        HAProxys, but no older state of an entry can overtake a newer one."""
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
        """Writes the waiting batches, one after the other."""
        while self._parts:
            part = self._flying = self._parts.pop(0)
            self._cleared.clear()
            await self._write(part)
            self._flying = None
            self._count(-len(part.entries))
            if part.connection is not None and part.update:
                part.connection.acknowledge(part.table, part.update)
            # at once, because HAProxy closes a connection that is stuck for 5 s
            if self._writers.waiting <= bounds.WAITING_ENTRIES_MAX:
                self._writers.let_read(True)
        self._task = None

    async def _write(self, part: Part) -> None:
        """Writes a batch until the cluster has it. It is split if the cluster rejects an entry in it."""
        writers, written = self._writers, self._writers.written
        pieces = [list(part.entries)]
        while pieces:
            keys = [key for key in pieces.pop() if key not in self._cleared]
            if not keys:  # there may only be an update to acknowledge, in its order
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
        else:  # a further attempt
            write.sent_s, write.answer, write.until_s = now_s, loop.create_future(), inf
        times: list[int | None] | None = [part.left_ms.get(key) for key in keys] if part.left_ms else None
        if not self.table.expire_ms:
            times = [bounds.ENDLESS_MS] * len(keys)

        def answered(future: Future[None]) -> None:  # on any thread
            lost = Unavailable("the connection was exchanged") if future.cancelled() else future.exception()
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(write.end, lost)

        batch = Batch(self.table, self._source, keys, data, times, writer, part.seen)
        self._writers.cluster.put(batch).add_done_callback(answered)
        return write

    def _log_refusal(self, why: str) -> None:
        if why not in self._refusals and len(self._refusals) < bounds.REFUSALS_MAX:
            self._refusals.add(why)
            log.warning("the cluster refuses entries of %s: %s", self.table.name, why)

    def whose(
        self, keys: list[bytes], data: list[bytes], writer: str, here: Peer | None = None
    ) -> tuple[Peer | None, Set[bytes]]:
        """Returns the HAProxy that wrote this change and so has it already, and the keys that must be sent to it all
        the same. `here`: the HAProxy of this agent with the writer's name. If this agent did not write the change, that
        HAProxy wrote it through another agent."""
        for at, each in enumerate(self._expected):
            if each.is_this(keys, data, writer):
                del self._expected[at]
                each.has_come = True
                each.end(None)
                return each.part.peer, self._handle_pushed_again(each.part, at)
        self.changed_by_others(keys, here)
        return here, frozenset()

    def _handle_pushed_again(self, part: Part, at: int) -> set[bytes]:
        """Handles keys of a committed batch that HAProxys of this agent have pushed again in the meantime. Returns the
        keys that the batch's HAProxy must receive. `at`: the place of the next change in `_expected`.

        A different HAProxy receives the batch's entry, and later the result of its own push. The same HAProxy receives
        only the result: with the batch's older entry, it would lose the requests that it has counted since."""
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
        """Returns the parts whose changes were not reported yet, from the place `at` in `_expected` on. A part may
        occur twice."""
        flying = [self._flying] if self._flying is not None else []
        return [each.part for each in self._expected[at:]] + flying + self._parts

    def under_way(self, keys: Iterable[bytes]) -> set[bytes]:
        """Returns those of these keys that are being written, or wait for it."""
        self._give_up(self._writers.now_s())
        keys = set(keys)
        return set().union(*(keys & part.entries.keys() for part in self._parts_in_progress()))

    def changed_by_others(self, keys: Iterable[bytes], here: Peer | None = None) -> None:
        """Handles keys that somebody else wrote or cleared. If a HAProxy's own write of them is in progress, it
        receives this change first, and the result later. That is not necessary if it wrote the change itself through
        another agent (`here`)."""
        self._give_up(self._writers.now_s())
        if parts := [part for part in self._parts_in_progress() if part.peer is not here]:
            keys = set(keys)
            for part in parts:
                part.crossed |= part.entries.keys() & keys

    def cleared_by_others(self, keys: list[bytes], stamp: int) -> None:
        """Drops waiting entries that were cleared by somebody else, because their writers had not received the clear.
        The cluster itself ignores such entries in batches that are in flight. `stamp` is that of the clear. Parts whose
        writer had received the clear are kept."""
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
        """Drops expected changes that were not reported in time."""
        self._expected = [each for each in self._expected if now_s < each.until_s]

    def forget(self, peer: Peer) -> None:
        """Drops the waiting updates of a HAProxy that has reconnected. It sends all unacknowledged ones again."""
        gone = [part for part in self._parts if part.peer is peer and part.update]
        self._parts = [part for part in self._parts if part not in gone]
        self._count(-sum(len(part.entries) for part in gone))


def _is_full(error: BaseException) -> bool:
    """Whether the cluster has no room for a table or an entry. Other errors for lack of resources are temporary,
    because the cluster is only busy."""
    return isinstance(error, ResourceExhausted) and error.message.startswith(protocol_texts.STICK_QUOTA)


_SEEN_US: Final = 10_000_000
"""Stamps in one batch differ by less than this. The stamp of a clear is further ahead."""
_FIXED_BYTES: Final = 16
"""Bytes of an entry in a batch, besides its key and data."""
