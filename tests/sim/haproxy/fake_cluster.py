"""An idealized cluster of one datacenter, as the HAProxy agent sees it: an ordered history of stick table changes, with
links to other datacenters.

If two datacenters write the same entry, the greater stamp wins in both. Clears are stamped in the future, as in
`rocinante/state/stick_tables/rows.py`."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from rocinante.agents.haproxy.cluster import AgedEntry, ChangeListener, StickWriteBatch, WatchedTableChange
from rocinante.agents.haproxy.constants import FALLBACK_TTL_MS, WATCH_RETRY_DELAY_S
from rocinante.client import EventKind
from rocinante.errors import Unavailable
from rocinante.state.stick_tables.rows import CLEAR_STAMP_STEP_US, future_stamp_threshold, next_clear_stamp
from rocinante.stick_tables import StickTable, decode_data
from rocinante.stick_tables.constants import CLEAR_AHEAD_MS
from tests.sim.scheduler import Scheduler

from .processes import ProcessHost

TableSource = tuple[StickTable, str]
"""A stick table and the source of its entries."""
TIMEOUT_S: Final = 10.0
DELIVERY_INTERVAL_S: Final = 0.0002
"""Interval between two changes that are delivered to an agent."""
EPOCH_MS: Final = 1_700_000_000_000
TOMBSTONE_TTL_S: Final = 3_600.0
"""Time for which the tombstone of a cleared entry is kept."""
LEADER_WATCH_PROBABILITY: Final = 0.8
"""Fraction of agents that watch the leader and therefore receive uncommitted writes."""
REORDER_PROBABILITY: Final = 0.1
"""Fraction of uncommitted writes that overtake older changes because the agent is lagging."""
RETRY_PROBABILITY: Final = 0.02
"""Fraction of uncommitted writes that fail and are retried later."""
AGE_THRESHOLD_MS: Final = 1_000
"""Changes that are older than this are delivered with their age."""


class StickRow(NamedTuple):
    data: bytes | None
    """The encoded values, or None for a tombstone."""
    stamp: int
    expires_s: float
    writer: str = ""

    @property
    def clear_stamp(self) -> int:
        """The stamp of the clear that preceded this write, if there was one."""
        return self.stamp - self.stamp % CLEAR_STAMP_STEP_US

    def wins_over(self, other: StickRow) -> bool:
        """Returns whether this row replaces `other`. Two datacenters can write equal stamps just after a clear, in
        which case the greater data wins."""
        if self.stamp != other.stamp or other.data is None:
            return self.stamp > other.stamp
        return self.data is None or self.data > other.data


@dataclass(slots=True)
class HistoryEntry:
    """One write or clear in the cluster's history."""

    table_source: TableSource
    rows: dict[bytes, StickRow]
    cleared_stamp: int = 0
    """Stamp up to which the entire table was cleared, or 0."""
    removed_keys: list[bytes] | None = None
    """The keys that the clear removed, or None if it removed all."""


@dataclass(eq=False)
class UncommittedWrite:
    """A write that has reached the leader but is not committed yet."""

    change: WatchedTableChange
    proposed_position: int
    """Length of the history when the leader received the write."""
    committed_position: int | None = None
    """Position of the write in the history, once it is committed."""


@dataclass(eq=False)
class FakeStickCluster:
    scheduler: Scheduler
    name: str
    delay_s: float
    clock_skew_s: float = 0.0
    """Error of the cluster's clock."""
    response_loss_rate: float = 0.0
    """Fraction of writes whose response is lost."""
    is_unavailable: bool = False
    """Whether the cluster has lost its quorum. It then accepts no writes and delivers no changes."""
    tables: dict[TableSource, dict[bytes, StickRow]] = field(default_factory=dict)
    log: list[HistoryEntry] = field(default_factory=list)
    linked_sites: list[FakeStickCluster] = field(default_factory=list)
    is_partitioned: bool = False
    """Whether the links to other datacenters are down."""
    table_clear_stamps: dict[TableSource, int] = field(default_factory=dict)
    """Table → stamp of its last full clear, which covers all entries that are not newer."""
    written_s: dict[tuple[str, bytes], float] = field(default_factory=dict)
    """Table name and key → time of the last write by an agent."""
    replaced_s: dict[tuple[str, bytes], float] = field(default_factory=dict)
    """Table name and key → time at which a write last replaced the entry's data with other data."""
    cleared_s: dict[tuple[str, bytes], float] = field(default_factory=dict)
    """Table name and key → time of the last clear."""
    delivered_clears: dict[tuple[ProcessHost, int, str, bytes], tuple[int, float]] = field(default_factory=dict)
    """(agent host, generation, table name, key) → stamp of the last clear that this agent process knows, and the time
    at which it first received it. The key b"" stands for the entire table."""
    subscribers: list[FakeStickBackend] = field(default_factory=list)
    _unsent: list[tuple[FakeStickCluster, HistoryEntry]] = field(default_factory=list)
    _stamp: int = 0

    @property
    def now_ms(self) -> int:
        """The current time on the cluster's clock."""
        return EPOCH_MS + int((self.scheduler.now + self.clock_skew_s) * 1_000)

    def write(
        self,
        table_source: TableSource,
        entries: dict[bytes, bytes],
        ttls_ms: dict[bytes, int],
        writer: str,
        seen_stamp: int = 0,
    ) -> None:
        now_s, table_ttl_ms = self.scheduler.now, table_source[0].expire_ms or FALLBACK_TTL_MS
        self._stamp = stamp = max(self._stamp + 1, self.now_ms * 1_000)
        stored, cleared_stamp = self.tables.setdefault(table_source, {}), self.table_clear_stamps.get(table_source, 0)
        rows, corrections = {}, {}
        for key, data in entries.items():
            previous = stored.get(key) or StickRow(None, cleared_stamp, 0.0)
            newest = max(previous.stamp, cleared_stamp)
            if newest >= stamp and seen_stamp and newest - newest % CLEAR_STAMP_STEP_US > seen_stamp:
                corrections[key] = previous._replace(writer="")  # delivered to the writer as a correction
            else:
                expires_s = now_s + min(ttls_ms.get(key, table_ttl_ms), table_ttl_ms) / 1_000
                rows[key] = StickRow(data, max(newest + 1, stamp), expires_s, writer)
                if previous.data not in (None, data):
                    self.replaced_s[table_source[0].name, key] = now_s
        stored.update(rows)
        for selected in (rows, corrections):
            if selected:
                self._publish(HistoryEntry(table_source, selected))

    def clear(self, name: str, keys: Sequence[bytes] = ()) -> bool:
        """Clears all tables with this name, as `rocinante stick clear` does. Returns False if the cluster is
        unavailable."""
        if self.is_unavailable:
            return False
        for table_source in list(self.tables):
            if table_source[0].name != name:
                continue
            stored, cleared_stamp = self.tables[table_source], self.table_clear_stamps.get(table_source, 0)
            selected = {key: stored[key].stamp if key in stored else 0 for key in keys or stored}
            stamp = next_clear_stamp(self.now_ms, max(cleared_stamp, *selected.values(), 0))
            self.cleared_s.update(dict.fromkeys(((name, key) for key in selected), self.scheduler.now))
            if keys:
                rows = dict.fromkeys(keys, StickRow(None, stamp, self.scheduler.now + TOMBSTONE_TTL_S))
                stored.update(rows)
                self._publish(HistoryEntry(table_source, rows))
            else:
                stored.clear()
                self.table_clear_stamps[table_source] = stamp
                self._publish(HistoryEntry(table_source, {}, stamp))
        return True

    def _publish(self, history_entry: HistoryEntry) -> None:
        self._append(history_entry)
        self._unsent += [(other, history_entry) for other in self.linked_sites]
        self._flush_links()

    def _append(self, history_entry: HistoryEntry) -> None:
        self.log.append(history_entry)
        for each in self.subscribers:
            each.notify_changed()

    def _flush_links(self) -> None:
        if self.is_partitioned:
            return
        unsent, self._unsent = self._unsent, []
        for other, history_entry in unsent:
            self.scheduler.schedule(
                0.02 + self.delay_s, None, "link", lambda o=other, w=history_entry: o.apply_remote(w)
            )  # type: ignore[misc]

    def apply_remote(self, history_entry: HistoryEntry) -> None:
        """Applies the entries and clears of another datacenter that are newer than the local ones."""
        table_source, name = history_entry.table_source, history_entry.table_source[0].name
        stored, cleared_stamp = self.tables.setdefault(table_source, {}), self.table_clear_stamps.get(table_source, 0)
        future_threshold = future_stamp_threshold(self.now_ms)
        if history_entry.cleared_stamp > cleared_stamp:
            self.table_clear_stamps[table_source] = history_entry.cleared_stamp
            old = [key for key, row in stored.items() if row.stamp <= history_entry.cleared_stamp]
            removed_keys = [stored.pop(key) and key for key in old]
            self.cleared_s.update(dict.fromkeys(((name, key) for key in removed_keys), self.scheduler.now))
            self._append(HistoryEntry(table_source, {}, history_entry.cleared_stamp, removed_keys if stored else None))
        newer = {
            key: row
            for key, row in history_entry.rows.items()
            if row.stamp > cleared_stamp and (key not in stored or row.wins_over(stored[key]))
        }
        if newer:
            self._stamp = max(self._stamp, *(row.stamp for row in newer.values() if row.stamp <= future_threshold), 0)
            stored.update(newer)
            removed_keys = [key for key, row in newer.items() if row.data is None]
            self.cleared_s.update(dict.fromkeys(((name, key) for key in removed_keys), self.scheduler.now))
            self._append(HistoryEntry(table_source, newer))

    def set_partitioned(self, *, is_partitioned: bool) -> None:
        self.is_partitioned = is_partitioned
        self._flush_links()

    def has_key(self, name: str, key: bytes) -> bool:
        """Returns whether the cluster has an entry or a tombstone for `key`."""
        return any(table_source[0].name == name and key in rows for table_source, rows in self.tables.items())

    def get_value(self, name: str, key: bytes, column: str, source: str = "") -> int | str:
        """Returns the value of `column` in the most recently written entry for `key`, or 0 if there is none."""
        matches = [
            (rows[key].stamp, table_source, rows[key])
            for table_source, rows in self.tables.items()
            if (table_source[0].name, table_source[1]) == (name, source) and key in rows
        ]
        if not matches:
            return 0
        _, (table, _), row = max(matches, key=lambda each: each[0])
        if row.data is None or row.expires_s <= self.scheduler.now:
            return 0
        get_value = decode_data(table, row.data)[column]
        assert isinstance(get_value, int | str)
        return get_value or 0


class FakeStickBackend:
    """A fake `StickTableCluster` that connects one agent process to a `FakeStickCluster`."""

    def __init__(self, scheduler: Scheduler, site: FakeStickCluster, host: ProcessHost) -> None:
        self._scheduler, self._site, self._host = scheduler, site, host
        self._generation = host.generation
        self._listener: ChangeListener | None = None
        self._position: int | None = None
        """The agent's position in the history, or None if it needs a full sync."""
        self._queued_changes: list[WatchedTableChange] = []
        self._delivery_scheduled = self._was_disconnected = self._is_closed = False
        self._uncommitted: list[UncommittedWrite] = []
        """Uncommitted writes that have not been delivered to this agent yet."""
        self._is_from_leader = scheduler.random_float() < LEADER_WATCH_PROBABILITY
        self.is_partitioned = False
        """Whether the agent cannot reach the cluster."""

    @property
    def is_behind(self) -> bool:
        """Whether any changes have not been delivered to the agent yet."""
        return (
            bool(self._queued_changes or self._uncommitted)
            or self._position is None
            or self._position < len(self._site.log)
        )

    def put(self, batch: StickWriteBatch) -> Future[None]:
        future, seen_stamp, started_s = Future[None](), max(batch.seen_stamp, 1), self._scheduler.now
        keys, data, ttls_ms = list(batch.keys), list(batch.data), batch.ttls_ms or ()
        ttl_by_key = {key: ttl_ms for key, ttl_ms in zip(keys, ttls_ms, strict=False) if ttl_ms is not None}
        change = WatchedTableChange(
            EventKind.PUT, batch.table, batch.source, keys, data, writer=batch.writer, stamp=seen_stamp
        )
        change.is_uncommitted = True

        def write(uncommitted: UncommittedWrite | None) -> None:
            if uncommitted is not None:
                uncommitted.committed_position = len(self._site.log)
            entries = dict(zip(keys, data, strict=True))
            self._site.write((batch.table, batch.source), entries, ttl_by_key, batch.writer, seen_stamp)
            self._site.written_s.update(((batch.table.name, key), self._scheduler.now) for key in keys)

        self._schedule(
            self._pick_delay_s(),
            lambda: self._propose(future, write, started_s, change if batch.is_forwarded_uncommitted else None),
        )
        return future

    def read_entries(self, table: StickTable, keys: Sequence[bytes]) -> Future[dict[bytes, AgedEntry]]:
        future: Future[dict[bytes, AgedEntry]] = Future()

        def read() -> None:
            if self._is_closed or self._site.is_unavailable or self.is_partitioned:
                future.set_exception(Unavailable("no node responded"))
                return
            rows = self._site.tables.get((table, ""), {})
            now_s = self._scheduler.now
            ttl_ms = table.expire_ms or FALLBACK_TTL_MS
            future.set_result(
                {
                    key: AgedEntry(row.data, ttl_ms - int((row.expires_s - now_s) * 1_000))
                    for key in keys
                    if (row := rows.get(key)) and row.data is not None and row.expires_s > now_s
                }
            )

        self._schedule(self._pick_delay_s(), read)
        return future

    def _propose(
        self,
        future: Future[None],
        write: Callable[[UncommittedWrite | None], None],
        since_s: float,
        change: WatchedTableChange | None,
    ) -> None:
        """Receives a write at the leader, forwards it to the subscribers and starts to commit it."""
        uncommitted = None
        if change is not None and not self.is_partitioned:
            uncommitted = UncommittedWrite(change, len(self._site.log))
            for each in self._site.subscribers:
                each.notify_uncommitted(uncommitted)
        if uncommitted is not None and self._scheduler.random_float() < RETRY_PROBABILITY:
            self._schedule(0.2, lambda: self._propose(future, write, since_s, change))
        else:
            self._schedule(self._pick_delay_s(), lambda: self._commit(future, partial(write, uncommitted), since_s))

    def notify_uncommitted(self, uncommitted: UncommittedWrite) -> None:
        if self._is_from_leader and not self._is_closed:
            self._uncommitted.append(uncommitted)
            self.notify_changed()

    def _commit(self, future: Future[None], write: Callable[[], None], since_s: float) -> None:
        if self._is_closed:
            future.cancel()
        elif not self._site.is_unavailable and not self.is_partitioned:
            write()
            if self._scheduler.random_float() < self._site.response_loss_rate:
                self._schedule(TIMEOUT_S, lambda: future.set_exception(Unavailable("no node responded")))
            else:
                self._schedule(self._pick_delay_s(), lambda: future.set_result(None))
        elif self._scheduler.now - since_s > TIMEOUT_S:
            future.set_exception(Unavailable("no node responded"))
        else:
            self._schedule(0.2, lambda: self._commit(future, write, since_s))

    @property
    def watch_problem(self) -> str:
        return ""

    def start_watch(self, listener: ChangeListener) -> None:
        self._listener = listener
        self._site.subscribers.append(self)
        self.notify_changed()

    def close(self) -> None:
        self._is_closed = True
        if self in self._site.subscribers:
            self._site.subscribers.remove(self)

    def force_full_sync(self) -> None:
        """Forces a full sync, as if the cluster had discarded changes that this agent has not received."""
        self._position = None
        self._queued_changes.clear()
        self._uncommitted.clear()
        self.notify_changed()

    def notify_changed(self) -> None:
        """Schedules the delivery of new changes."""
        if not self._delivery_scheduled and not self._is_closed:
            self._delivery_scheduled = True
            self._schedule(self._pick_delay_s(), self._deliver_next)

    def _deliver_next(self) -> None:
        """Delivers the next change, in history order."""
        if self._is_closed:
            return
        assert self._listener is not None
        if self._site.is_unavailable or self.is_partitioned:
            if not self._was_disconnected:
                self._was_disconnected = True
                self._schedule(TIMEOUT_S, self._report_disconnect)
            self._schedule(WATCH_RETRY_DELAY_S, self._deliver_next)
            return
        self._was_disconnected = False
        if (
            not self._queued_changes
            and self._position is not None
            and (uncommitted := self._pop_uncommitted(self._position)) is not None
        ):
            self._listener(uncommitted.change)
            self._schedule(DELIVERY_INTERVAL_S, self._deliver_next)
            return
        if self._position is None:
            self._position = len(self._site.log)
            self._queued_changes = [
                WatchedTableChange(EventKind.RESET),
                *self._build_full_sync(),
                WatchedTableChange(EventKind.SYNCED),
            ]
        if not self._queued_changes and self._position < len(self._site.log):
            self._queued_changes = self._convert_to_changes(self._site.log[self._position])
            self._position += 1
        if self._queued_changes:
            change = self._queued_changes.pop(0)
            change.clear_age_ms = max(self._site.now_ms - (change.stamp // 1_000 - CLEAR_AHEAD_MS), 0)
            self._record_clear(change)
            self._listener(change)
        self._delivery_scheduled = self.is_behind
        if self._delivery_scheduled:
            self._schedule(DELIVERY_INTERVAL_S, self._deliver_next)

    def _pop_uncommitted(self, position: int) -> UncommittedWrite | None:
        """Returns the next uncommitted write to deliver, or None. A write is never delivered after its committed
        change."""
        self._uncommitted = [
            each for each in self._uncommitted if each.committed_position is None or each.committed_position >= position
        ]
        for each in self._uncommitted:
            if each.proposed_position <= position or self._scheduler.random_float() < REORDER_PROBABILITY:
                self._uncommitted.remove(each)
                return each
        return None

    def _record_clear(self, change: WatchedTableChange) -> None:
        if change.kind is not EventKind.DELETE or change.table is None:
            return
        delivered = self._site.delivered_clears
        for key in change.keys or (b"",):
            process = self._host, self._generation, change.table.name, key
            if process not in delivered or delivered[process][0] < change.stamp:
                delivered[process] = change.stamp, self._scheduler.now

    def _report_disconnect(self) -> None:
        if self._was_disconnected and not self._is_closed and self._listener is not None:
            self._position = None
            self._queued_changes.clear()
            self._uncommitted.clear()
            self._listener(WatchedTableChange(None, problem="no node responded"))

    def _build_full_sync(self) -> list[WatchedTableChange]:
        """Returns the changes of a full sync: all entries, and the clears of entries that HAProxy may still have."""
        site = self._site
        changes = [
            WatchedTableChange(EventKind.DELETE, *table_source, stamp=stamp)
            for table_source, stamp in site.table_clear_stamps.items()
        ]
        for table_source, rows in site.tables.items():
            stored = {key: row for key, row in rows.items() if row.expires_s > self._scheduler.now}
            future_threshold = future_stamp_threshold(site.now_ms)
            changes += [
                WatchedTableChange(EventKind.DELETE, *table_source, [key], stamp=row.clear_stamp)
                for key, row in stored.items()
                if row.data is None or row.stamp > future_threshold
            ]
            if live_rows := {key: row for key, row in stored.items() if row.data is not None}:
                changes.append(self._build_put(table_source, live_rows, ""))
        return changes

    def _convert_to_changes(self, history_entry: HistoryEntry) -> list[WatchedTableChange]:
        """Converts a history entry to changes. As in the real client, clears and writes are separate changes."""
        if history_entry.cleared_stamp:
            is_partial = history_entry.removed_keys is not None
            change = WatchedTableChange(
                EventKind.DELETE,
                *history_entry.table_source,
                history_entry.removed_keys or [],
                stamp=history_entry.cleared_stamp,
            )
            return [change] if history_entry.removed_keys or not is_partial else []
        tombstones = {key: row for key, row in history_entry.rows.items() if row.data is None}
        live_rows = {key: row for key, row in history_entry.rows.items() if row.data is not None}
        changes = []
        if tombstones:
            stamp = max(row.stamp for row in tombstones.values())
            changes.append(
                WatchedTableChange(EventKind.DELETE, *history_entry.table_source, list(tombstones), stamp=stamp)
            )
        if live_rows:
            changes.append(
                self._build_put(history_entry.table_source, live_rows, next(iter(live_rows.values())).writer)
            )
        return changes

    def _build_put(self, table_source: TableSource, rows: dict[bytes, StickRow], writer: str) -> WatchedTableChange:
        table, source = table_source
        change = WatchedTableChange(
            EventKind.PUT, table, source, list(rows), [row.data or b"" for row in rows.values()], writer=writer
        )
        change.stamp = max(row.stamp for row in rows.values())
        table_ttl_s = (table.expire_ms or FALLBACK_TTL_MS) / 1_000
        ages_ms = [max(int((table_ttl_s - (row.expires_s - self._scheduler.now)) * 1_000), 0) for row in rows.values()]
        if any(age > AGE_THRESHOLD_MS for age in ages_ms):
            change.ages_ms = ages_ms
        return change

    def _pick_delay_s(self) -> float:
        return self._site.delay_s * (0.5 + self._scheduler.random_float())

    def _schedule(self, delay_s: float, callback: object) -> None:
        if self._host.generation == self._generation:
            self._scheduler.schedule(delay_s, self._host, "cluster", callback)  # type: ignore[arg-type]
