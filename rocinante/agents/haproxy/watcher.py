"""Keeps the agent's copy of the stick tables up to date with the cluster, and updates the sums. Runs on the agent's
loop.

Changes arrive on a thread of the cluster's client (`Following.coming`), which waits while the loop is busy.

The agent sends some entries to the HAProxys before the cluster has committed them, because a commit takes longer than
the rest of the way. Such an entry is not stored in the agent's copy of a table. The committed change follows, and
replaces it. The agent waits for the commit in these cases:

- if the writer had not received a clear, because the cleared entry would return;
- if a HAProxy of this agent writes the same entry, because the order of the log decides which write wins;
- if the agent is busy: larger batches are sent once, when they are committed.

A write may never be committed, because its agent and its HAProxy have died. After `EARLY_MS` the agent sends the
cluster's state to the HAProxys again."""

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
    """Applies the cluster's changes to the tables of an exchange."""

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
        """`sessions` is a live view of the open sessions, which the caller maintains."""
        self._tables, self._writers, self._peers, self._sessions = tables, writers, peers, sessions
        self._notices, self._now_s, self._schedule_updates = notices, clock, schedule_updates
        self.elsewhere_s: dict[str, float] = {}
        """Name of a HAProxy → when a HAProxy of that name last wrote its own counts through another agent."""
        self._loop = asyncio.get_running_loop()
        self._cluster: Cluster | None = None
        self._room = threading.BoundedSemaphore(bounds.COMING_MAX)
        self._is_stopped = self._is_summing = False
        self._summed_s = 0.0
        self.is_whole = False
        """Whether the agent has all of the cluster's tables. It keeps them when the watch is lost."""
        self.problem = "the cluster has not answered yet"
        """The reason why the cluster's changes do not arrive; "": they arrive, and the agent has all tables."""

    def follow(self, cluster: Cluster) -> None:
        """Follows this cluster, instead of the previous one."""
        self._cluster = cluster
        cluster.follow(lambda change: self.coming(cluster, change))

    def close(self) -> None:
        self._is_stopped = True

    def _now_ms(self) -> int:
        return int(self._now_s() * 1000)

    def coming(self, cluster: Cluster, change: Change) -> None:
        """Passes a change to the loop. Runs on the cluster's thread."""
        while not self._room.acquire(timeout=bounds.TICK_S):
            if self._is_stopped:
                return
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._came, cluster, change)

    def _came(self, cluster: Cluster, change: Change) -> None:
        self._room.release()
        if cluster is not self._cluster:  # a replaced connection, whose changes may be older than the copy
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
                log.warning("lost the watch of the cluster; HAProxy keeps its entries: %s", change.problem)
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
            writer.changed_by_others(early)  # a write in flight may win over the clear
            self._sum_soon(copy, cleared)

    def _apply_write(self, change: Change, now_ms: int) -> None:
        assert change.table is not None
        copy = self._tables.get(change.table, change.source)
        if copy is None:
            self._notices.say(f"{change.table.name} is not shared: there are {bounds.TABLES_MAX} tables already")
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
            self._notices.say(f"entries of {change.table.name} do not fit its definition, and are not sent to HAProxy")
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

    # --- entries that are not committed yet

    def _forward_early(self, change: Change) -> None:
        """Sends entries of another agent to the HAProxys, before their commit."""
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
        """Sends the entries that one HAProxy of this agent has pushed to the other HAProxys of this agent. Call it
        before they are written."""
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
        """Sends the cluster's entries to the HAProxys again if a write was not committed in time."""
        now_ms = self._now_ms()
        for copy in self._tables:
            late = {key for key, told_ms in copy.early.items() if told_ms + bounds.EARLY_MS < now_ms}
            if late and (late := late - self._writers.of(copy).under_way(late)):
                copy.correct(list(late), now_ms)
                self._schedule_updates()
