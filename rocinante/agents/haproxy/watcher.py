"""Applies the cluster's changes to the agent's stick table replicas and updates the counters summed across load
balancers. Runs on the agent's event loop.

Changes arrive on a client thread (see `StickTableWatcher.enqueue_change`), which blocks while the event loop is busy.

The agent forwards some entries to HAProxy before the cluster has committed them, because the commit takes longer than
the rest of the path. Such an entry is not stored in the replica. The committed change follows and supersedes it. The
agent waits for the commit in these cases:

- The writer had not received a clear, so the cleared entry would reappear.
- A HAProxy served by this agent is writing the same entry, so the log order decides which write wins.
- The agent is busy. Larger batches are sent only once, when they are committed.

A write may never commit because its agent and its HAProxy have died. After `COMMIT_TIMEOUT_MS`, the agent resends the
cluster's state to HAProxy."""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress
from itertools import repeat

import numpy as np

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.cluster import StickTableCluster, WatchedTableChange
from rocinante.agents.haproxy.entry_store import NO_AUTHOR, ReplicaEntry
from rocinante.agents.haproxy.metrics import DeduplicatingLogger
from rocinante.agents.haproxy.peer import HaproxyPeer, HaproxyPeerRegistry, parse_route_id
from rocinante.agents.haproxy.session import HaproxySession
from rocinante.agents.haproxy.tables import TableReplica, TableReplicaRegistry
from rocinante.agents.haproxy.update_codec import find_invalid_data
from rocinante.agents.haproxy.writer import PendingUpdateBatch, StickWriterGroup
from rocinante.client import EventKind
from rocinante.stick_tables.packed_bytes import PackedBytes

log = logging.getLogger(__name__)


class StickTableWatcher:
    """Watches the cluster and applies its stick table changes to the agent's replicas."""

    def __init__(
        self,
        tables: TableReplicaRegistry,
        writers: StickWriterGroup,
        *,
        peers: HaproxyPeerRegistry,
        sessions: Iterable[HaproxySession],
        warning_log: DeduplicatingLogger,
        clock: Callable[[], float],
        schedule_updates: Callable[[], None],
        restore_overwritten: Callable[[TableReplica, HaproxyPeer | None, Set[bytes]], Set[bytes]],
    ) -> None:
        """Creates the watcher. `sessions` is a live view of the open sessions, which the caller maintains."""
        self._tables = tables
        self._writers = writers
        self._peers = peers
        self._sessions = sessions
        self._warning_log = warning_log
        self._now_s = clock
        self._schedule_updates = schedule_updates
        self._restore_overwritten = restore_overwritten
        self.remote_write_times_s: dict[str, float] = {}
        """Maps a peer name to the time at which a HAProxy with that name last wrote its own counters through another
        agent."""
        self._loop = asyncio.get_running_loop()
        self._cluster: StickTableCluster | None = None
        self._queue_slots = threading.BoundedSemaphore(constants.QUEUED_CHANGES_MAX)
        self._is_stopped = self._is_sum_scheduled = False
        self._last_sum_s = 0.0
        self.has_all_tables = False
        """Whether the agent has loaded all of the cluster's tables. It keeps them if the watch is lost."""
        self._watch_error = ""

    @property
    def problem(self) -> str:
        """Reason why the agent is not receiving the cluster's changes, or "" if it is receiving them and has all
        tables."""
        if self._cluster is None or not self.has_all_tables:
            return self._watch_error or "the cluster has not responded yet"
        return self._watch_error or self._cluster.watch_problem

    def start_watch(self, cluster: StickTableCluster) -> None:
        """Starts watching `cluster` in place of the previous connection."""
        self._cluster = cluster
        cluster.start_watch(lambda change: self.enqueue_change(cluster, change))

    def close(self) -> None:
        self._is_stopped = True

    def _now_ms(self) -> int:
        return int(self._now_s() * 1000)

    def enqueue_change(self, cluster: StickTableCluster, change: WatchedTableChange) -> None:
        """Queues a change for the event loop, blocking while the queue is full. Runs on the watch thread."""
        while not self._queue_slots.acquire(timeout=constants.TICK_S):
            if self._is_stopped:
                return
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._apply_change, cluster, change)

    def _apply_change(self, cluster: StickTableCluster, change: WatchedTableChange) -> None:
        self._queue_slots.release()
        if cluster is not self._cluster:  # changes from a replaced connection may be older than the replica
            return
        now_ms = self._now_ms()
        if change.is_uncommitted:
            self._forward_remote_uncommitted(change)
            return
        if change.kind is EventKind.PUT:
            self._apply_write(change, now_ms)
        elif change.kind is EventKind.DELETE:
            self._apply_table_clear(change, now_ms)
        elif change.kind is None:
            if not self._watch_error:
                log.warning("cannot watch the cluster; HAProxy keeps its entries: %s", change.problem)
            self._watch_error = change.problem
            return
        elif change.kind is EventKind.RESET:
            for replica in self._tables:
                replica.start_reload()
        else:
            for replica in self._tables:
                replica.finish_reload(now_ms)
            self.has_all_tables, self._watch_error = True, ""
            self._warning_log.reset()
        self._schedule_updates()

    def _apply_table_clear(self, change: WatchedTableChange, now_ms: int) -> None:
        assert change.table is not None
        replica = self._tables.get_or_create(change.table, change.source)
        if replica is not None and not replica.has_applied_clear(change.keys, change.stamp):
            uncommitted_keys = (
                replica.uncommitted_keys.keys() & change.keys if change.keys else set(replica.uncommitted_keys)
            )
            cleared = replica.clear(change.keys, now_ms)
            replica.record_clear(change.keys, change.stamp, now_ms, change.clear_age_ms)
            writer = self._writers.get_writer(replica)
            writer.on_external_clear(cleared, change.stamp)
            writer.on_external_change(uncommitted_keys)  # a write in flight may override the clear
            self._schedule_sum_table_update(replica, cleared)

    def _apply_write(self, change: WatchedTableChange, now_ms: int) -> None:
        assert change.table is not None
        replica = self._tables.get_or_create(change.table, change.source)
        if replica is None:
            self._warning_log.warn(
                f"table {change.table.name} is not shared: the limit of {constants.TABLES_MAX} tables is reached"
            )
            return
        keys, data = PackedBytes.pack(change.keys), PackedBytes.pack(change.data)
        replica.record_write_stamp(keys, change.stamp)
        local_peer = self._peers.find_by_writer(change.writer) if change.writer else None
        if (
            local_peer is not None
            and local_peer.expected_push is None
            and keys
            and parse_route_id(change.writer) != local_peer.route_id
        ):
            is_new = keys[0] not in replica.entries and not self._writers.get_writer(replica).find_pending_keys(
                keys[:1]
            )
            local_peer.expected_push = (replica, keys[0], self._now_s()) if is_new else None
        author, resend_keys = self._writers.get_writer(replica).identify_change_author(
            keys, data, change.writer, local_peer
        )
        has_source_name = bool(replica.source) and change.writer.startswith(f"{replica.source} ")
        if author is None and has_source_name and not self._peers.serves_writer(change.writer):
            self.remote_write_times_s[replica.source] = self._now_s()
        written_ms = now_ms - np.asarray(change.ages_ms, np.int64)
        if skipped_indexes := find_invalid_data(data, replica.layout.format):
            self._warning_log.warn(
                f"entries of table {change.table.name} do not match its definition and are not sent to HAProxy"
            )
        if restored_keys := self._restore_overwritten(replica, author, resend_keys):
            skipped_indexes += [index for index, key in enumerate(keys) if key in restored_keys]
        if skipped_indexes:
            valid_indexes = np.delete(np.arange(len(keys)), skipped_indexes).tolist()
            keys, data = (PackedBytes.pack([items[index] for index in valid_indexes]) for items in (keys, data))
            written_ms = np.broadcast_to(written_ms, len(change.keys))[valid_indexes]
        replica.put(keys, data, written_ms, author, resend_keys)
        self._schedule_sum_table_update(replica, keys)

    def _schedule_sum_table_update(self, replica: TableReplica, keys: Sequence[bytes]) -> None:
        if self._tables.invalidate_sums(replica, keys) and not self._is_sum_scheduled:
            self._is_sum_scheduled = True
            self._loop.call_later(
                max(self._last_sum_s + constants.SUM_INTERVAL_S - self._now_s(), 0.0), self._recompute_sum_tables
            )

    def _recompute_sum_tables(self) -> None:
        self._last_sum_s = self._now_s()
        self._is_sum_scheduled = False
        if self._tables.recompute_sums(self._now_ms()):
            self._is_sum_scheduled = True
            self._loop.call_soon(self._recompute_sum_tables)
        self._schedule_updates()

    # --- uncommitted entries

    def _forward_remote_uncommitted(self, change: WatchedTableChange) -> None:
        """Forwards another agent's uncommitted entries to the connected HAProxy instances."""
        assert change.table is not None
        replica = self._tables.find(change.table, change.source)
        if (
            replica is None
            or len(change.keys) > constants.UNCOMMITTED_ENTRIES_MAX
            or find_invalid_data(PackedBytes.pack(change.data), replica.layout.format)
        ):
            return
        now_ms, peer = self._now_ms(), self._peers.find_by_writer(change.writer)
        author = NO_AUTHOR if peer is None else peer.author_id
        ages_ms = repeat(change.ages_ms) if isinstance(change.ages_ms, int) else change.ages_ms
        entries = zip(change.keys, change.data, ages_ms, strict=False)
        self._send_uncommitted(
            replica,
            {
                key: (data, now_ms - int(age), 0, author)
                for key, data, age in entries
                if replica.has_seen_clear(key, change.stamp)
            },
        )

    def forward_local_push(self, replica: TableReplica, batch: PendingUpdateBatch) -> None:
        """Forwards the entries that one HAProxy has pushed to the other HAProxy instances of this agent. Must be called
        before the entries are written."""
        if len(batch.entries) <= constants.UNCOMMITTED_ENTRIES_MAX and not batch.ttls_ms:
            now_ms = self._now_ms()
            entries = batch.entries.items()
            self._send_uncommitted(
                replica,
                {
                    key: (data, now_ms, 0, batch.peer.author_id)
                    for key, data in entries
                    if key not in batch.concurrent_keys
                },
            )

    def _send_uncommitted(self, replica: TableReplica, entries: dict[bytes, ReplicaEntry]) -> None:
        if replica.source or replica.table.name in self._tables.sums:
            return
        writer = self._writers.get_writer(replica)
        if writer.pending_count > constants.UNCOMMITTED_ENTRIES_MAX:
            return
        for key in writer.find_pending_keys(entries):
            del entries[key]
        if not entries:
            return
        was_sent = [session.send_uncommitted(replica, entries) for session in self._sessions]
        if any(was_sent):
            replica.uncommitted_keys.update(dict.fromkeys(entries, self._now_ms()))

    def revert_expired_uncommitted(self) -> None:
        """Resends the cluster's entries to HAProxy for forwarded writes that were not committed in time."""
        now_ms = self._now_ms()
        for replica in self._tables:
            overdue_keys = {
                key
                for key, sent_ms in replica.uncommitted_keys.items()
                if sent_ms + constants.COMMIT_TIMEOUT_MS < now_ms
            }
            if overdue_keys and (
                overdue_keys := overdue_keys - self._writers.get_writer(replica).find_pending_keys(overdue_keys)
            ):
                replica.mark_for_resend(list(overdue_keys), now_ms)
                self._schedule_updates()
