"""Background synchronization of rate limit counts (`client.limits`) between processes, through two stick tables in the
cluster.

The `limits` thread publishes changed counts one batch at a time, and each batch includes all changes since the previous
one. As a result, an older count never overtakes a newer one, and the load on the cluster does not grow with the request
rate. Urgent counts (see `LimitCounts`) are published immediately, and the others a few times per second.

`RateLimitCountWatcher` watches the counts of all processes, like a mirror. If one of this process's own entries differs
from the expected value, it is published again, regardless of the outcome of the earlier write."""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, Final

import numpy as np

from rocinante.client.blocking_primitives import run_blocking
from rocinante.client.connection import Connection
from rocinante.client.key_events import EventKind
from rocinante.client.log_watch import monitor_watch_lag
from rocinante.client.mirror.base import StreamingMirror
from rocinante.client.stick_tables import (
    STICK_INDEX_REQUEST,
    STICK_LIST,
    STICK_PUT,
    StickChange,
    StickTableClient,
    StickWatch,
)
from rocinante.errors import ResourceExhausted, RocinanteError, Unavailable
from rocinante.pb.v1 import stick_pb2
from rocinante.ratelimit import (
    COUNTS_TABLE,
    REJECTIONS_TABLE,
    LimitCounts,
    RejectionTracker,
    RemoteCounts,
    WindowClock,
    constants,
    get_window_end_ms,
    make_clear_entry,
)
from rocinante.ratelimit.counter_encoding import split_entry_key
from rocinante.ratelimit.counters import DirtyCounts, EncodedCountBatch, PublishedCount
from rocinante.stick_tables import table_bytes
from rocinante.stick_tables.batch import USE_TABLE_TTL, encode_pairs

logger = logging.getLogger(__name__)

PUBLISH_INTERVAL_S: Final = 0.005
"""Minimum interval between two batches. A shorter interval would add load to the cluster and barely speed up
propagation."""
NON_URGENT_PUBLISH_INTERVAL_S: Final = 0.25
"""Minimum interval between two batches of non-urgent counts."""
_BATCH_ENTRIES: Final = 8_192
_COUNTS_DEFINITION: Final = table_bytes(COUNTS_TABLE)
_VERIFY_CHUNK_ENTRIES: Final = 256
_PUT_TIMEOUT_S: Final = 5.0
"""Timeout of one batch, including retries. It is longer than a leader change takes."""
_RETRY_DELAY_S: Final = 0.25
"""Delay after a failed batch or watch."""
_CAPACITY_RETRY_S: Final = 10.0
"""Delay before new entries are retried while the cluster is out of capacity."""
_HOUSEKEEPING_DELAY_S_MAX: Final = 0.1
"""Maximum time for which rejection reports and other housekeeping requests yield to urgent counts."""
_TICK_S: Final = 1.0
_CLOSE_TIMEOUT_S: Final = 1.0
"""Time that an exiting process waits for its final counts to be published."""
_DAY_S: Final = 86_400.0
_LONG_WINDOW_KEY_PREFIX: Final = (constants.ENTRY_TTL_MS_MAX // 1000 + 1).to_bytes(4)
"""Keys that compare greater than this belong to windows that exceed the maximum lifetime of an entry."""


class CountPublishUrgency(IntEnum):
    """How soon this process must write its rate limit counts to the cluster: not at all, after
    `NON_URGENT_PUBLISH_INTERVAL_S`, or immediately."""

    NOTHING = 0
    SOON = 1
    NOW = 2


class RateLimitCountWatcher(StreamingMirror[None]):
    """Watches the rate limit counts that all processes publish, including this process's own entries."""

    def __init__(
        self,
        connection: Connection,
        counts: LimitCounts,
        clock: WindowClock,
        lock: threading.Lock,
        publish: Callable[[], None],
    ) -> None:
        """Creates the watcher. `publish` is called when the cluster is missing one of this process's counts."""
        self._counts = counts
        self._clock = clock
        self._lock = lock
        self._publish = publish
        self.watch: StickWatch | None = None
        self.seen = 0
        """The highest stamp of any cleared entry seen so far."""
        self._renewals: list[tuple[bytes, bytes]] = []
        """Entries that must be renewed because their window outlasts them, including those of exited processes."""
        self._is_healthy = True
        super().__init__(connection)

    @property
    def is_loaded(self) -> bool:
        """Whether the initial counts of all other processes have been loaded."""
        return self._is_loaded

    def close(self) -> None:
        """Stops the threads without waiting for them to exit."""
        self._closed_event.set()
        if self._stream is not None:
            self._stream.close()

    def pop_renewals(self) -> list[EncodedCountBatch]:
        """Removes and returns the queued rate limit counter entries whose TTL must be extended, grouped into
        batches."""
        entries, self._renewals = self._renewals, []
        batches = [entries[offset : offset + _BATCH_ENTRIES] for offset in range(0, len(entries), _BATCH_ENTRIES)]
        return [
            EncodedCountBatch(
                [key for key, _ in batch], [data for _, data in batch], [constants.ENTRY_TTL_MS_MAX] * len(batch)
            )
            for batch in batches
        ]

    def _on_status_change(self) -> None:
        if self._stream_error is not None and self._is_healthy and not self.closed:
            logger.warning("cannot read the rate limit counts of other processes: %s", self._stream_error.message)
        self._is_healthy = self._stream_error is None

    def _fetch_cluster_position(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        """Returns the cluster's current log index and synchronizes the window clock. Also moves the watch to the leader
        if possible, because the leader learns of commits first."""
        sent_ms = self._clock.monotonic_ms()
        response = self._connection.read(STICK_LIST, STICK_INDEX_REQUEST, timeout_s or _TICK_S, is_once=is_once)
        self._clock.observe_cluster_time(response.now_ms, sent_ms, self._clock.monotonic_ms())
        if self.watch is not None:
            self.watch.move_to_leader()
        return response.index

    def _consume_stream(self) -> None:
        """Applies counter changes until the watch ends or a day has passed. The snapshot of the next watch shows which
        entries need their TTL extended."""
        started_s, timeout_s = time.monotonic(), self._connection.caller.timeout_s
        with suppress(RocinanteError):
            self._fetch_cluster_position()  # the response identifies the leader
        self.watch = watch = StickTableClient(self._connection).watch(
            COUNTS_TABLE.name, snapshot=True, batches=True, cleared=True, uncommitted=True, timeout_s=timeout_s
        )
        monitor_watch_lag(watch)
        snapshot_counts: RemoteCounts | None = None
        own_counts: dict[tuple[int, bytes], int] = {}
        for changes in self._iter_messages(watch.stream, watch.iter_responses()):
            for change in changes:
                if change.kind is EventKind.RESET:
                    self._needs_full_load = True
                    snapshot_counts, own_counts = self._counts.create_remote_counts(), {}
                elif change.kind is EventKind.SYNCED and snapshot_counts is not None:
                    self._counts.replace_remote_counts(snapshot_counts)
                    snapshot_counts = None
                    self._verify_own_counts(self._counts.find_mismatches(own_counts))
                    self._needs_full_load = False
                    self._mark_loaded(watch.index, started_s)
                elif change.table == COUNTS_TABLE:  # a later version may define a different table with the same name
                    self._apply_change(change, snapshot_counts, own_counts)
            self._advance_position(watch.index)
            if time.monotonic() - started_s > _DAY_S and snapshot_counts is None:
                return

    def _apply_change(
        self, change: StickChange, snapshot_counts: RemoteCounts | None, own_counts: dict[tuple[int, bytes], int]
    ) -> None:
        """Applies one stick table change. While a snapshot is loading, other processes' counts go to `snapshot_counts`,
        and this process's own go to `own_counts`."""
        if change.kind is EventKind.DELETE:
            self._apply_clear(change, snapshot_counts or self._counts.remote_counts)
            return
        keys, data = _extract_key_data_pairs(change)
        if change.is_uncommitted:
            if snapshot_counts is None:
                self._counts.remote_counts.apply_uncommitted_entries(keys, data, self._clock.now_ms())
        elif snapshot_counts is None:
            if echoes := self._merge_remote_counts(self._counts.remote_counts, keys, data, change):
                self._verify_own_counts(echoes)
        else:
            self._queue_renewals(keys, data, change)
            own_counts |= {
                (window, digest): count
                for window, digest, count in self._merge_remote_counts(snapshot_counts, keys, data, change)
            }

    def _merge_remote_counts(
        self, others: RemoteCounts, keys: list[bytes], data: list[bytes], change: StickChange
    ) -> list[PublishedCount]:
        if change.datacenter:
            self._clock.observe_remote_timestamp(change.stamp)
        return others.apply_entries(keys, data, self._clock.now_ms())

    def _verify_own_counts(self, echoes: Sequence[PublishedCount]) -> None:
        for offset in range(0, max(1, len(echoes)), _VERIFY_CHUNK_ENTRIES):
            with self._lock:  # hold the lock only briefly, because decisions wait for it
                differs = self._counts.reconcile(echoes[offset : offset + _VERIFY_CHUNK_ENTRIES])
            if differs:
                self._publish()

    def _apply_clear(self, change: StickChange, others: RemoteCounts) -> None:
        """Removes the rate limit counts whose stick table entries were cleared. The same clear event may arrive again:
        a snapshot includes old ones, and the cluster resends one when it ignores a write that predates it."""
        is_live = others is self._counts.remote_counts
        with self._lock:
            is_new_clear = change.stamp > self.seen and (is_live or (self._is_loaded and not change.keys))
            self.seen = max(self.seen, change.stamp)
            if is_new_clear:
                self._counts.clear(change.keys or None)
        if not is_new_clear:
            if is_live and change.keys:
                others.clear(change.keys)  # they may have arrived before the cluster ignored them
            own_keys = [split_entry_key(key) for key in change.keys if is_live and key.endswith(self._counts.identity)]
            self._verify_own_counts([PublishedCount(window, digest, 0) for window, digest, _ in own_keys])
            return
        if change.keys:
            others.clear(change.keys)
        elif others is self._counts.remote_counts:
            # This frees the old counts incrementally.
            self._counts.replace_remote_counts(self._counts.create_remote_counts())
        else:
            others.windows.clear()

    def _queue_renewals(self, keys: list[bytes], data: list[bytes], change: StickChange) -> None:
        """Queues a TTL renewal for the counter entries that would expire before their rate limit window ends.

        A window of a year exceeds the maximum lifetime of an entry. Running processes therefore rewrite such entries
        before they expire, including those of exited processes. If the owner is still running, it corrects the
        entry."""
        if not any(key > _LONG_WINDOW_KEY_PREFIX for key in keys):
            return
        now_ms, ttls_ms = self._clock.now_ms(), _extract_ttls_ms(change)
        for position, key in enumerate(keys):
            is_expiring = key > _LONG_WINDOW_KEY_PREFIX and ttls_ms[position] < constants.RENEWAL_THRESHOLD_MS
            if is_expiring and get_window_end_ms(split_entry_key(key)[0]) - now_ms > constants.RENEWAL_THRESHOLD_MS:
                self._renewals.append((key, data[position]))


class RateLimitCountExchange:
    """Publishes this process's rate limit counts and receives those of all other processes. The background threads
    start on the first call to `schedule_publish` or `wait`."""

    def __init__(
        self,
        connection: Connection,
        counts: LimitCounts,
        rejections: RejectionTracker,
        clock: WindowClock,
        lock: threading.Lock,
    ) -> None:
        self._connection, self.sticks = connection, StickTableClient(connection)
        self.counts = counts
        self.clock = clock
        self._rejections = rejections
        self._lock = lock
        self.reader = RateLimitCountWatcher(connection, counts, clock, lock, self._publish_soon)
        self.due = CountPublishUrgency.NOTHING
        """How soon the `limits` thread must publish counts."""
        self._wakeup, self._urgent_wakeup = threading.Event(), threading.Event()
        self._start_lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._is_closing = self.is_closed = False
        self._put_error: RocinanteError | None = None
        self._capacity_error: RocinanteError | None = None
        self._full_until_s = 0.0
        self.lag_s = 0.0
        """Commit latency of the last batch."""
        self._last_maintenance_s = self._last_report_s = self._last_publish_s = self._last_full_publish_s = (
            self._last_housekeeping_s
        ) = 0.0

    @property
    def is_started(self) -> bool:
        return self._thread is not None

    @property
    def problem(self) -> RocinanteError | None:
        """The error that currently prevents publishing or receiving rate limit counts, or None."""
        return self._put_error or self._capacity_error or self.reader.problem

    def schedule_publish(self, due: CountPublishUrgency = CountPublishUrgency.NOW) -> None:
        """Wakes the publisher thread because counts may have changed. Never blocks."""
        if self._thread is None:
            self._start_threads()
        self.due = due
        self._wakeup.set()
        if due is CountPublishUrgency.NOW:
            self._urgent_wakeup.set()

    def _publish_soon(self) -> None:
        if self.due is CountPublishUrgency.NOTHING:
            self.schedule_publish(CountPublishUrgency.SOON)

    def _start_threads(self) -> None:
        with self._start_lock:
            if self._thread is None and not self._is_closing:
                self._thread = threading.Thread(target=self._run_publisher, name="limits", daemon=True)
                self._thread.start()
                self.reader._start_threads()

    def wait(self, timeout_s: float | None) -> None:
        """Waits until the counts of all other processes have been loaded. Raises Unavailable."""
        self._start_threads()
        try:
            self.reader._wait_for_position(0, timeout_s)
        except RocinanteError as error:
            raise Unavailable(f"the counts of other processes have not been loaded: {error.message}") from None

    def clear(self, window: int, digest: bytes, timeout_s: float | None) -> int:
        """Resets the count of a key in all processes and returns the number of units freed. Raises Unavailable."""
        with self._lock:
            used = self.counts.take(window, digest, constants.LIMIT_MAX, 0)[1]
        clears = self.counts.remote_counts.get_clear_count(window, digest)
        key, data, ttl_ms = make_clear_entry(window, digest, clears, self.clock.now_ms())
        self.sticks.put(COUNTS_TABLE, encode_pairs([key], [data], [ttl_ms]), timeout_s=timeout_s)
        return used

    def close(self) -> None:
        """Publishes the final counts, waiting at most one second, and stops the threads. Idempotent."""
        with self._start_lock:
            self._is_closing = True
        self._wakeup.set()
        self._urgent_wakeup.set()
        if (thread := self._thread) is not None:
            run_blocking(lambda: thread.join(_CLOSE_TIMEOUT_S))
        self.is_closed = True
        self.reader.close()

    # --- the publisher thread (`limits`)

    def _run_publisher(self) -> None:
        self._last_housekeeping_s = time.monotonic()
        self._last_maintenance_s = self._last_housekeeping_s - _TICK_S
        while not self.is_closed:
            self._wakeup.wait(_TICK_S)
            if not self._is_closing and (pause_s := self._last_publish_s + PUBLISH_INTERVAL_S - time.monotonic()) > 0:
                time.sleep(pause_s)
            next_full_publish_s = self._last_full_publish_s + NON_URGENT_PUBLISH_INTERVAL_S
            if self.due is CountPublishUrgency.SOON and (pause_s := next_full_publish_s - time.monotonic()) > 0:
                self._urgent_wakeup.wait(pause_s)
            self._wakeup.clear()
            self._urgent_wakeup.clear()
            due, self.due = self.due, CountPublishUrgency.NOTHING
            is_last, is_written = self._is_closing, False  # `close` sets `_is_closing` before `_wakeup`
            self._last_publish_s = time.monotonic()
            only_urgent = due is CountPublishUrgency.NOW and self._last_publish_s < next_full_publish_s and not is_last
            if not only_urgent:
                self._last_full_publish_s = self._last_publish_s
            try:
                is_written = self._publish_changed_counts(
                    only_urgent=only_urgent, uncommitted=due is CountPublishUrgency.NOW
                )
                self._run_housekeeping(time.monotonic())
                while self.counts.free_expired_shards() and self.due is CountPublishUrgency.NOTHING:
                    time.sleep(0)  # yield to other threads
            except Exception:
                logger.exception("failed to publish rate limit counts, will retry")
            if is_last:
                return
            if not is_written:
                time.sleep(_RETRY_DELAY_S)
            if (only_urgent or not is_written) and self.due is CountPublishUrgency.NOTHING:
                self.schedule_publish(CountPublishUrgency.SOON)

    def _publish_changed_counts(self, *, only_urgent: bool, uncommitted: bool) -> bool:
        """Publishes the changed counts and returns whether they were written.

        New entries that exceed the cluster's capacity do not count as a failure: they are postponed while the others
        are published. With `uncommitted`, other processes receive the counts before they are committed."""
        has_capacity = time.monotonic() >= self._full_until_s
        with self._lock:
            seen = self.reader.seen
            existing, new = self.counts.begin_publish(with_new=has_capacity, only_urgent=only_urgent)
        is_written = are_new_written = False
        try:
            is_written = self._write_count_batches(existing, seen, uncommitted=uncommitted)
            are_new_written = is_written and self._write_count_batches(new, seen, uncommitted=uncommitted)
        finally:
            with self._lock:
                self.counts.finish_publish(is_written=is_written, are_new_written=are_new_written)
        if is_written and isinstance(self._put_error, ResourceExhausted):
            self._capacity_error, self._put_error = self._put_error, None
            self._full_until_s = time.monotonic() + _CAPACITY_RETRY_S
            return True
        if new and are_new_written:
            self._capacity_error = None
        return are_new_written

    def _write_count_batches(self, changed: DirtyCounts, seen: int, *, uncommitted: bool) -> bool:
        batches = self.counts.encode_batches(changed, self.clock.now_ms(), _BATCH_ENTRIES)
        return all(self._write_count_batch(batch, seen, uncommitted=uncommitted) for batch in batches)

    def _write_count_batch(self, entries: EncodedCountBatch, seen: int, *, uncommitted: bool = False) -> bool:
        """Writes one batch of rate limit counts and returns whether it succeeded. The cluster ignores entries that were
        cleared after the timestamp `seen`."""
        started_s = time.monotonic()
        batch = encode_pairs(entries.keys, entries.data, entries.ttl_ms)
        request = stick_pb2.PutSticksRequest(
            batch=batch, definition=_COUNTS_DEFINITION, seen=max(1, seen), early=uncommitted
        )
        request.reader = self._connection.reader if uncommitted else ""
        try:
            self._connection.write(STICK_PUT, request, _CLOSE_TIMEOUT_S if self._is_closing else _PUT_TIMEOUT_S)
        except RocinanteError as error:
            if self._put_error is None and not self._is_closing:
                logger.warning("cannot publish rate limit counts, continuing with local decisions: %s", error.message)
            self._put_error = error
            return False
        self.lag_s = time.monotonic() - started_s
        self._put_error = None
        return True

    def _run_housekeeping(self, now_s: float) -> None:
        """Reports rejected requests and prunes and renews rate limit counts when these tasks are due.

        Both block on the cluster, so they yield to urgent counts: rejections start when a limit is reached, which is
        exactly when other processes most need the latest counts."""
        if self.due is CountPublishUrgency.NOW and now_s - self._last_housekeeping_s < _HOUSEKEEPING_DELAY_S_MAX:
            return
        self._last_housekeeping_s = now_s
        if len(self._rejections) and now_s - self._last_report_s >= _TICK_S:
            self._report_rejections(now_s)
        if now_s - self._last_maintenance_s >= _TICK_S:
            self._run_maintenance(now_s)

    def _run_maintenance(self, now_s: float) -> None:
        """Prunes old counts and renews long-lived entries. Runs about once per second."""
        self._last_maintenance_s = now_s
        self.counts.expire_windows(self.clock.now_ms())
        if self._is_closing:
            return
        for entries in self.reader.pop_renewals():
            if not self._write_count_batch(entries, self.reader.seen):
                return  # another process renews them, or this one does a day later

    def _report_rejections(self, now_s: float) -> None:
        """Publishes the keys that were rejected since the last report, for operators to see. The first rejections are
        reported immediately, and later ones within a second."""
        elapsed_s, self._last_report_s = now_s - self._last_report_s, now_s
        keys, data = self._rejections.collect_entries(
            self.clock.now_ms(), elapsed_s if elapsed_s < 2 * _TICK_S else _TICK_S
        )
        if not keys:
            return
        try:
            self.sticks.put(REJECTIONS_TABLE, encode_pairs(keys, data), timeout_s=_TICK_S)
        except RocinanteError as error:
            self._rejections.mark_publish_failed()
            logger.debug("failed to publish rate limit rejections: %s", error.message)


def _extract_key_data_pairs(change: StickChange) -> tuple[list[bytes], list[bytes]]:
    if change.batch is not None:
        return change.batch.pairs()
    return [entry.key for entry in change.entries], [entry.data for entry in change.entries]


def _extract_ttls_ms(change: StickChange) -> Any:
    """Returns the remaining lifetime of each entry in a change, in ms."""
    if change.batch is not None:
        return change.batch.ttl_ms
    return np.array([USE_TABLE_TTL if entry.ttl_ms is None else entry.ttl_ms for entry in change.entries], np.int64)
