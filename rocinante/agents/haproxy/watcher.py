"""Applies the cluster's changes to the agent's stick table replicas and updates the sums. Runs on the agent's event
loop.

Changes arrive on a client thread (see `StickTableWatcher.enqueue_change`), which blocks while the event loop is busy.

The agent forwards some entries to HAProxy before the cluster has committed them, because the commit takes longer than
the rest of the path. Such an entry is not stored in the replica. The committed change follows and supersedes it. The
agent waits for the commit in these cases:

- The writer had not received a clear, so the cleared entry would reappear.
- A HAProxy served by this agent is writing the same entry, so the log order decides which write wins.
- The agent is busy. Larger batches are sent only once, when they are committed.

A write may never commit because its agent and its HAProxy have died. After `COMMIT_TIMEOUT_MS`, the agent resends the
cluster's state to HAProxy."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import repeat

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.cluster import Change, Cluster
from rocinante.agents.haproxy.metrics import Notices
from rocinante.agents.haproxy.peer import Peers, route_in
from rocinante.agents.haproxy.session import Session
from rocinante.agents.haproxy.tables import Entry, TableCopy, Tables
from rocinante.agents.haproxy.writer import Part, Writers
from rocinante.client import EventKind

log = logging.getLogger(__name__)


class Following:
    """Watches the cluster and applies its stick table changes to the agent's replicas."""

    def __init__(
        self,
        tables: Tables,
        writers: Writers,
        *,
        peers: Peers,
        sessions: Iterable[Session],
        notices: Notices,
        clock: Callable[[], float],
        schedule_updates: Callable[[], None],
    ) -> None:
        """Creates the watcher. `sessions` is a live view of the open sessions, which the caller maintains."""
        self._tables, self._writers, self._peers, self._sessions = tables, writers, peers, sessions
        self._notices, self._now_s, self._schedule_updates = notices, clock, schedule_updates
        self.elsewhere_s: dict[str, float] = {}
        """Maps a peer name to the time at which a HAProxy with that name last wrote its own counters through another
        agent."""
        self._loop = asyncio.get_running_loop()
        self._cluster: Cluster | None = None
        self._room = threading.BoundedSemaphore(bounds.COMING_MAX)
        self._is_stopped = self._is_summing = False
        self._summed_s = 0.0
        self.is_whole = False
        """Whether the agent has loaded all of the cluster's tables. It keeps them if the watch is lost."""
        self.problem = "the cluster has not responded yet"
        """Reason why the agent is not receiving the cluster's changes, or "" if it is receiving them and has all
        tables."""

    def follow(self, cluster: Cluster) -> None:
        """Starts watching `cluster` in place of the previous connection."""
        self._cluster = cluster
        cluster.follow(lambda change: self.coming(cluster, change))

    def close(self) -> None:
        self._is_stopped = True

    def _now_ms(self) -> int:
        return int(self._now_s() * 1000)

    def coming(self, cluster: Cluster, change: Change) -> None:
        """Queues a change for the event loop, blocking while the queue is full. Runs on the watch thread."""
        while not self._room.acquire(timeout=bounds.TICK_S):
            if self._is_stopped:
                return
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._came, cluster, change)

    def _came(self, cluster: Cluster, change: Change) -> None:
        self._room.release()
        if cluster is not self._cluster:  # changes from a replaced connection may be older than the replica
            return
        now_ms = self._now_ms()
        if change.is_early:
            self._forward_early(change)
            return
        if change.kind is EventKind.PUT:
            self._apply_write(change, now_ms)
        elif change.kind is EventKind.DELETE:
            self._clear(change, now_ms)
        elif change.kind is None:
            if not self.problem:
                log.warning("lost the watch on the cluster; HAProxy keeps its entries: %s", change.problem)
            self.problem = change.problem
            return
        elif change.kind is EventKind.RESET:
            for copy in self._tables:
                copy.begin_anew()
        else:
            for copy in self._tables:
                copy.end_anew(now_ms)
            self.is_whole, self.problem = True, ""
            self._notices.begin_anew()
        self._schedule_updates()

    def _clear(self, change: Change, now_ms: int) -> None:
        assert change.table is not None
        copy = self._tables.get(change.table, change.source)
        if copy is not None and not copy.knows_clear(change.keys, change.stamp):
            early = copy.early.keys() & change.keys if change.keys else copy.early
            cleared = copy.clear(change.keys, now_ms)
            copy.note_clear(change.keys, change.stamp, now_ms)
            writer = self._writers.of(copy)
            writer.cleared_by_others(cleared, change.stamp)
            writer.changed_by_others(early)  # a write in flight may override the clear
            self._sum_soon(copy, cleared)

    def _apply_write(self, change: Change, now_ms: int) -> None:
        assert change.table is not None
        copy = self._tables.get(change.table, change.source)
        if copy is None:
            self._notices.say(f"table {change.table.name} is not shared: the limit of {bounds.TABLES_MAX} tables is reached")
            return
        keys, data, ages_ms = change.keys, change.data, change.ages_ms
        copy.note_write(keys, change.stamp)
        here = self._peers.find(change.writer) if change.writer else None
        if here is not None and here.awaited is None and keys and route_in(change.writer) != here.route:
            is_new = keys[0] not in copy.entries and not self._writers.of(copy).under_way(keys[:1])
            here.awaited = (copy, keys[0], self._now_s()) if is_new else None
        by, but = self._writers.of(copy).whose(keys, data, change.writer, here)
        is_namesake = bool(copy.source) and change.writer.startswith(f"{copy.source} ")
        if by is None and is_namesake and not self._peers.knows(change.writer):
            self.elsewhere_s[copy.source] = self._now_s()
        written_ms = now_ms - ages_ms if isinstance(ages_ms, int) else [now_ms - age_ms for age_ms in ages_ms]
        if by is None and (wrong := copy.wrong(data)):
            self._notices.say(f"entries of table {change.table.name} do not match its definition and are not sent to HAProxy")
            right = [number for number in range(len(keys)) if number not in wrong]
            keys, data = [keys[number] for number in right], [data[number] for number in right]
            if not isinstance(written_ms, int):
                written_ms = [written_ms[number] for number in right]
        copy.put(keys, data, written_ms, by, but)
        self._sum_soon(copy, keys)

    def _sum_soon(self, copy: TableCopy, keys: list[bytes]) -> None:
        if self._tables.changed(copy, keys) and not self._is_summing:
            self._is_summing = True
            self._loop.call_later(max(self._summed_s + bounds.SUM_S - self._now_s(), 0.0), self._make_sums)

    def _make_sums(self) -> None:
        self._summed_s = self._now_s()
        self._is_summing = False
        if self._tables.make_sums(self._now_ms()):
            self._is_summing = True
            self._loop.call_soon(self._make_sums)
        self._schedule_updates()

    # --- uncommitted entries

    def _forward_early(self, change: Change) -> None:
        """Forwards another agent's uncommitted entries to the connected HAProxy instances."""
        assert change.table is not None
        copy = self._tables.find(change.table, change.source)
        if copy is None or len(change.keys) > bounds.EARLY_ENTRIES_MAX or copy.wrong(change.data):
            return
        now_ms, by = self._now_ms(), self._peers.find(change.writer)
        ages_ms = repeat(change.ages_ms) if isinstance(change.ages_ms, int) else change.ages_ms
        entries = zip(change.keys, change.data, ages_ms, strict=False)
        self._teach_early(
            copy, {key: (data, now_ms - age, 0, by) for key, data, age in entries if copy.knows(key, change.stamp)}
        )

    def pushed(self, copy: TableCopy, part: Part) -> None:
        """Forwards the entries that one HAProxy has pushed to the other HAProxy instances of this agent. Must be called
        before the entries are written."""
        if len(part.entries) <= bounds.EARLY_ENTRIES_MAX and not part.left_ms:
            now_ms = self._now_ms()
            entries = part.entries.items()
            self._teach_early(
                copy, {key: (data, now_ms, 0, part.peer) for key, data in entries if key not in part.crossed}
            )

    def _teach_early(self, copy: TableCopy, entries: dict[bytes, Entry]) -> None:
        if copy.source or copy.table.name in self._tables.sums:
            return
        writer = self._writers.of(copy)
        if writer.waiting > bounds.EARLY_ENTRIES_MAX:
            return
        for key in writer.under_way(entries):
            del entries[key]
        if not entries:
            return
        taught = [session.teach_early(copy, entries) for session in self._sessions]
        if any(taught):
            copy.early.update(dict.fromkeys(entries, self._now_ms()))

    def correct_early(self) -> None:
        """Resends the cluster's entries to HAProxy for forwarded writes that were not committed in time."""
        now_ms = self._now_ms()
        for copy in self._tables:
            late = {key for key, told_ms in copy.early.items() if told_ms + bounds.EARLY_MS < now_ms}
            if late and (late := late - self._writers.of(copy).under_way(late)):
                copy.correct(list(late), now_ms)
                self._schedule_updates()
