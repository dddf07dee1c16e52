"""Writes HAProxy's updates to the cluster, one batch per table at a time, and acknowledges them once they are
committed. Runs on the agent's event loop.

While a batch is in flight, the next one collects the latest state of each entry. Batches therefore grow with the load,
and an older state of an entry never overtakes a newer one. A batch that the cluster does not accept is kept and
retried. HAProxy receives no acknowledgement until the commit, so it retains the updates as well.

The cluster stamps an entry when it commits, so a *delayed* batch would override what other load balancers wrote during
an outage. Its entries are therefore first compared with the cluster's, and written with the rest of their TTL.

A batch contains the entries of a single HAProxy. The agent also receives every change from the cluster's watch and
sends it to all HAProxy instances except the one that wrote it (see `StickTableWriter.identify_change_author`)."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf
from secrets import token_hex
from typing import Final

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.cluster import AgedEntry, StickTableCluster, StickWriteBatch
from rocinante.agents.haproxy.metrics import DeduplicatingLogger
from rocinante.agents.haproxy.packed_entries import merge_entries, pack_entries
from rocinante.agents.haproxy.peer import HaproxyPeer, UpdateAckSender, build_writer_name
from rocinante.agents.haproxy.resync_conflicts import NEWER_THRESHOLD_MS
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.agents.writer import WriteTotals
from rocinante.client.denials import describe_denial
from rocinante.errors import InvalidArgument, OutcomeUnknown, Reason, ResourceExhausted, RocinanteError, Unavailable
from rocinante.stick_tables import StickTable
from rocinante.stick_tables.packed_bytes import PackedBytes

log = logging.getLogger(__name__)
_REPLACED_MESSAGE: Final = "the cluster connection was replaced"
_PUSH_TIME_TOLERANCE_S: Final = 0.25
_WATCH_DELAY_MAX_S: Final = constants.COMMIT_TIMEOUT_MS / 1000
"""Time after a write's response within which the watch reports its change, if it ever does. If the table is reloaded in
between, the reload contains the change instead."""


@dataclass(slots=True, eq=False)
class PendingUpdateBatch:
    """Entries that one HAProxy has pushed and that are written to the cluster together."""

    peer: HaproxyPeer
    entries: Mapping[bytes, bytes]
    ttls_ms: dict[bytes, int] = field(default_factory=dict)
    concurrent_keys: set[bytes] = field(default_factory=set)
    """Keys for which the HAProxy received another state after pushing them, so it must also be sent the result of this
    write."""
    table_id: int = 0
    """HAProxy's ID for the table, which is the same on all of its connections to this agent."""
    update_id: int = 0
    """ID of the update to acknowledge, or 0 if there is none."""
    connection: UpdateAckSender | None = None
    """Connection on which the update arrived and must be acknowledged. A later connection may belong to a new process
    with the same name and process ID, which reuses the same update IDs."""
    seen_stamp: int = 0
    """Highest version stamp that the HAProxy can have received, from entries or from a clear of the table."""
    clear_stamp: int = 0
    """Version stamp of the last clear of the table or of these keys that the HAProxy had received, or 0 if there is
    none."""
    pushed_s: float = 0.0
    """Time at which the batch was queued."""
    later_pushes_s: dict[bytes, float] = field(default_factory=dict)
    """The times of the entries that were merged into the batch noticeably later."""
    size_bytes: int = field(init=False)
    """Size of the batch's entries in bytes."""

    def __post_init__(self) -> None:
        keys, data = pack_entries(self.entries)
        self.size_bytes = len(keys.joined) + len(data.joined) + _ENTRY_OVERHEAD_BYTES * len(keys)

    def try_merge(self, later: PendingUpdateBatch) -> bool:
        """Merges a later batch from the same HAProxy into this one, replacing earlier entries with the same key.

        Returns False if the entries do not fit in one batch, or if the HAProxy received a clear in between, because all
        entries of a batch share one version stamp."""
        if (
            (self.connection, bool(self.update_id), self.clear_stamp)
            != (later.connection, bool(later.update_id), later.clear_stamp)
            or self.seen_stamp // _STAMP_SPREAD_MAX_US != later.seen_stamp // _STAMP_SPREAD_MAX_US
            or len(self.entries) + len(later.entries) > constants.BATCH_ENTRIES_MAX
            or self.size_bytes + later.size_bytes > constants.BATCH_BYTES_MAX
        ):
            return False
        self.entries = merge_entries(self.entries, later.entries)
        if self.ttls_ms or later.ttls_ms:
            for key in later.entries:
                self.ttls_ms.pop(key, None)
            self.ttls_ms.update(later.ttls_ms)
        if later.pushed_s - self.pushed_s > _PUSH_TIME_TOLERANCE_S:
            self.later_pushes_s.update(dict.fromkeys(later.entries, later.pushed_s))
        if self.concurrent_keys or later.concurrent_keys:
            self.concurrent_keys = self.concurrent_keys - later.entries.keys() | later.concurrent_keys
        self.update_id, self.size_bytes = later.update_id, self.size_bytes + later.size_bytes
        return True

    def get_age_ms(self, key: bytes, now_s: float) -> int:
        """Returns the time since an entry was pushed."""
        return int((now_s - self.later_pushes_s.get(key, self.pushed_s)) * 1000)

    def split(self, keys: Set[bytes], seen_stamp: int) -> tuple[PendingUpdateBatch, PendingUpdateBatch]:
        """Splits the batch in two: the entries that are not in `keys`, and those that are.

        The second batch records that its writer had received the clear with `seen_stamp`. It also carries the update to
        acknowledge."""
        remaining, selected = (
            replace(
                self,
                later_pushes_s=dict(self.later_pushes_s),
                entries={key: data for key, data in self.entries.items() if (key in keys) == is_selected},
                ttls_ms={key: ttl_ms for key, ttl_ms in self.ttls_ms.items() if (key in keys) == is_selected},
                concurrent_keys={key for key in self.concurrent_keys if (key in keys) == is_selected},
            )
            for is_selected in (False, True)
        )
        remaining.update_id = 0
        selected.seen_stamp = seen_stamp
        selected.clear_stamp = seen_stamp
        return remaining, selected


class StickWriterGroup:
    """Manages the writers of all tables and applies backpressure.

    It calls `set_reading(False)` to stop reading from HAProxy when too many entries are pending, and
    `set_reading(True)` when there is capacity again."""

    def __init__(
        self,
        cluster: StickTableCluster,
        warning_log: DeduplicatingLogger,
        now_s: Callable[[], float],
        set_reading: Callable[[bool], None],
    ) -> None:
        self.cluster = cluster
        self.warning_log = warning_log
        self.now_s = now_s
        self.set_reading = set_reading
        self.totals = WriteTotals()
        self.is_cluster_unavailable = False
        """Whether the last batch write failed because the cluster was unavailable."""
        self.denial = ""
        """The permission for which the last batch write failed, or ""."""
        self._unavailable_since_s = 0.0
        self._writers: dict[tuple[StickTable, str], StickTableWriter] = {}
        """Maps a table and the source of its entries to their writer."""
        self.pending_count = 0
        """Number of entries that are not yet committed."""
        self._quota_retry_at_s = 0.0
        """Time until which tables that exceeded the cluster's quota are not written. After that only one of them is
        tried, because the client retries each attempt, which is slow."""

    @property
    def lag_s(self) -> float:
        """How far the cluster lags behind HAProxy, in seconds."""
        return self.now_s() - self._unavailable_since_s if self.is_cluster_unavailable else self.totals.last_s

    def get_writer(self, replica: TableReplica) -> StickTableWriter:
        """Returns the writer for a table replica, creating it if necessary."""
        table_key = replica.table, replica.source
        if (writer := self._writers.get(table_key)) is None:
            writer = self._writers[table_key] = StickTableWriter(*table_key, self)
        return writer

    def write(self, replica: TableReplica, batch: PendingUpdateBatch) -> None:
        self.get_writer(replica).add(batch)
        if self.pending_count > constants.PENDING_ENTRIES_MAX:
            self.set_reading(False)

    def should_attempt_write(self, writer: StickTableWriter) -> bool:
        """Returns whether a write to this table should be attempted, given recent quota errors."""
        if writer.is_within_quota or not self._quota_retry_at_s:
            return True
        if (now_s := self.now_s()) < self._quota_retry_at_s:
            return False
        self._quota_retry_at_s = now_s + constants.QUOTA_RETRY_DELAY_S
        return True

    def record_quota_result(self, writer: StickTableWriter, *, is_within_quota: bool) -> None:
        """Records whether a batch for this table fit within the cluster's quota."""
        if not is_within_quota:
            self.warning_log.warn(
                f"table {writer.table.name} is not shared: the cluster's stick table quota is exceeded"
            )
            self._quota_retry_at_s = self.now_s() + constants.QUOTA_RETRY_DELAY_S
        elif not writer.is_within_quota:
            self._quota_retry_at_s = 0.0
        writer.is_within_quota = is_within_quota

    def record_response(self, problem: str = "") -> None:
        """Records the outcome of a batch write. `problem` is the reason why the cluster did not accept the batch, or ""
        if it responded."""
        if problem:
            self.totals.failures += 1
            if not self.is_cluster_unavailable:
                log.warning("the cluster is not accepting stick table entries; HAProxy retains them: %s", problem)
                self._unavailable_since_s = self.now_s()
        elif self.is_cluster_unavailable:
            log.warning("the cluster is accepting stick table entries again")
        self.is_cluster_unavailable = bool(problem)

    def drop_peer_updates(self, peer: HaproxyPeer) -> None:
        """Drops the pending updates of a HAProxy that has reconnected, because it resends all unacknowledged
        updates."""
        for writer in self._writers.values():
            writer.drop_peer_updates(peer)

    def remove_table(self, table_key: tuple[StickTable, str]) -> None:
        if (writer := self._writers.get(table_key)) is not None and not writer.pending_count:
            del self._writers[table_key]


@dataclass(slots=True, eq=False)
class _WriteAwaitingWatch:
    """A write of all or part of a batch, whose change the watch is expected to report."""

    batch: PendingUpdateBatch
    writer: str
    keys: PackedBytes
    data: PackedBytes
    sent_s: float
    result: asyncio.Future[BaseException | None]
    """Resolves to the write's error, or to None once the response or the watch shows that it is committed."""
    expires_at_s: float = inf
    """Time until which the watch is expected to report the change. Infinite while the write is in flight."""
    is_seen_by_watch: bool = False
    """Whether the watch has reported the change. If so, the write is committed even if its response is lost."""

    def matches(self, keys: Sequence[bytes], data: Sequence[bytes], writer: str) -> bool:
        """Returns whether a change reported by the watch belongs to this write.

        The change can have fewer entries than the write, because the cluster skips entries that were cleared in
        between. An unrecognized change could be confused with a later, uncommitted write of the same state."""
        if writer != self.writer or not 0 < len(keys) <= len(self.keys):
            return False
        if len(keys) == len(self.keys):
            return PackedBytes.pack(keys) == self.keys and PackedBytes.pack(data) == self.data
        return all(self.batch.entries.get(key) == entry_data for key, entry_data in zip(keys, data, strict=True))

    def resolve(self, error: BaseException | None) -> None:
        if not self.result.done():
            self.result.set_result(error)


class StickTableWriter:
    """Writes the pending batches of one stick table to the cluster, one at a time."""

    def __init__(self, table: StickTable, source: str, writers: StickWriterGroup) -> None:
        self.table = table
        self._source = source
        self._writers = writers
        self.is_within_quota: bool | None = None
        """Whether the last batch fit within the cluster's quota, or None if nothing has been written yet."""
        self.pending_count = 0
        """Number of uncommitted entries. An entry that is pushed again while it is being written counts twice."""
        self._queue: list[PendingUpdateBatch] = []
        """Batches waiting to be written."""
        self._in_flight: PendingUpdateBatch | None = None
        """Batch that is currently being written."""
        self._cleared_keys: set[bytes] = set()
        """Keys that were cleared since the in-flight batch started. They are omitted from retries."""
        self._expected_writes: list[_WriteAwaitingWatch] = []
        self._writer_id = token_hex(4)
        """Random ID in the writer name of every batch. It is unique among agents, so that this agent can recognize its
        own changes."""
        self._logged_rejections: set[str] = set()
        """Rejection reasons that have already been logged."""
        self._stalled_until_s = -inf
        """The end of the last request that failed or was slow. A batch that was queued before it can be delayed."""
        self._stalled_entries: dict[bytes, bytes] = {}
        """The entries of such writes. They may have committed late, which does not make them newer than the queue."""
        self._task: asyncio.Task[None] | None = None

    def add(self, batch: PendingUpdateBatch) -> None:
        """Merges a batch into a queued batch from the same HAProxy, or appends it to the queue. Entries can overtake
        those of other HAProxy instances, but an older state of an entry never overtakes a newer one."""
        batch.pushed_s = self._writers.now_s()
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._drain_queue())
        for queued in reversed(self._queue):
            if queued.peer is batch.peer:
                previous_count = len(queued.entries)
                if queued.try_merge(batch):
                    self._adjust_pending_count(len(queued.entries) - previous_count)
                    return
                break
            if not queued.entries.keys().isdisjoint(batch.entries):
                break
        self._queue.append(batch)
        self._adjust_pending_count(len(batch.entries))

    def _adjust_pending_count(self, delta: int) -> None:
        self.pending_count += delta
        self._writers.pending_count += delta

    async def _drain_queue(self) -> None:
        """Writes the queued batches in order and acknowledges each one after its commit."""
        while self._queue:
            batch = self._in_flight = self._queue.pop(0)
            self._cleared_keys.clear()
            if batch.pushed_s > self._stalled_until_s:
                self._stalled_entries.clear()
            await self._write_batch(batch)
            self._in_flight = None
            self._adjust_pending_count(-len(batch.entries))
            if batch.connection is not None and batch.update_id:
                batch.connection.acknowledge(batch.table_id, batch.update_id)
            # Resume reading immediately, because HAProxy closes a connection that stalls for 5 s.
            if self._writers.pending_count <= constants.PENDING_ENTRIES_MAX:
                self._writers.set_reading(True)
        self._stalled_entries.clear()
        self._task = None

    async def _write_batch(self, batch: PendingUpdateBatch) -> None:
        """Writes a batch, retrying until it is committed or rejected. If the cluster rejects an entry, the batch is
        bisected to isolate it."""
        writers, totals = self._writers, self._writers.totals
        chunks = [batch.entries]
        while chunks:
            entries = chunks.pop()
            if entries and self._is_delayed(batch):
                entries = await self._drop_outdated_entries(batch, entries)
            if self._cleared_keys:
                entries = {key: data for key, data in entries.items() if key not in self._cleared_keys}
            if not entries:  # the batch may exist only to acknowledge an update in order
                continue
            if not writers.should_attempt_write(self):
                totals.rejected += len(entries)
                continue
            write = self._submit_write(batch, entries)
            error = await write.result
            writers.denial = describe_denial(error)
            write.expires_at_s = writers.now_s() + _WATCH_DELAY_MAX_S
            if self._note_stall(write.sent_s, error):
                self._stalled_entries.update(entries)
            if (
                isinstance(error, RocinanteError)
                and not isinstance(error, InvalidArgument)
                and not _is_quota_error(error)
            ):
                writers.record_response(error.message)
                await asyncio.sleep(constants.WRITE_RETRY_DELAY_S)
                if not write.is_seen_by_watch:
                    chunks.append(entries)
                    continue
            writers.record_response()
            if write.is_seen_by_watch or error is None:
                totals.batches += 1
                totals.records += len(entries)
                totals.last_s = writers.now_s() - write.sent_s
                writers.record_quota_result(self, is_within_quota=True)
            elif _is_quota_error(error):
                totals.rejected += len(entries)
                writers.record_quota_result(self, is_within_quota=False)
            elif not isinstance(error, InvalidArgument):
                raise error
            elif len(entries) > 1:
                items, half = list(entries.items()), len(entries) // 2
                chunks += [dict(items[half:]), dict(items[:half])]
            else:
                totals.rejected += 1
                self._log_rejection(error.message)

    def _is_delayed(self, batch: PendingUpdateBatch) -> bool:
        """Returns whether an outage has held back a batch of a table that other load balancers also write."""
        is_old = self._writers.now_s() - batch.pushed_s > constants.DELAYED_WRITE_S
        return is_old and batch.pushed_s <= self._stalled_until_s and not self._source

    async def _drop_outdated_entries(
        self, batch: PendingUpdateBatch, entries: Mapping[bytes, bytes]
    ) -> Mapping[bytes, bytes]:
        """Returns the entries that no other writer has replaced since they were pushed. The watch sends HAProxy the
        replacements of the others."""
        stored = await self._read_entries(list(entries))
        now_s = self._writers.now_s()
        outdated_keys = {
            key
            for key, (data, age_ms) in stored.items()
            if age_ms + NEWER_THRESHOLD_MS < batch.get_age_ms(key, now_s) and data != self._stalled_entries.get(key)
        }
        return {key: data for key, data in entries.items() if key not in outdated_keys}

    async def _read_entries(self, keys: list[bytes]) -> dict[bytes, AgedEntry]:
        """Reads entries from the cluster, retrying until it responds."""
        writers = self._writers
        while True:
            sent_s = writers.now_s()
            read = asyncio.wrap_future(writers.cluster.read_entries(self.table, keys))
            await asyncio.wait([read])
            error = Unavailable(_REPLACED_MESSAGE) if read.cancelled() else read.exception()
            self._note_stall(sent_s, error)
            if not isinstance(error, RocinanteError):
                writers.record_response()
                return read.result()
            writers.record_response(error.message)
            await asyncio.sleep(constants.WRITE_RETRY_DELAY_S)

    def _note_stall(self, sent_s: float, error: BaseException | None) -> bool:
        """Records the end of a request, and returns whether it has failed or was slow."""
        now_s = self._writers.now_s()
        has_stalled = isinstance(error, Unavailable | OutcomeUnknown) or now_s - sent_s > constants.DELAYED_WRITE_S
        if has_stalled:
            self._stalled_until_s = now_s
        return has_stalled

    def _list_ttls_ms(self, batch: PendingUpdateBatch, keys: Sequence[bytes]) -> Sequence[int | None] | None:
        full_ms = self.table.expire_ms or constants.FALLBACK_TTL_MS
        if self._is_delayed(batch):
            now_s = self._writers.now_s()
            return [max(batch.ttls_ms.get(key, full_ms) - batch.get_age_ms(key, now_s), 1) for key in keys]
        if not self.table.expire_ms:
            return [full_ms] * len(keys)
        return list(map(batch.ttls_ms.get, keys)) if batch.ttls_ms else None

    def _submit_write(self, batch: PendingUpdateBatch, entries: Mapping[bytes, bytes]) -> _WriteAwaitingWatch:
        loop, now_s = asyncio.get_running_loop(), self._writers.now_s()
        keys, data = pack_entries(entries)
        writer = build_writer_name(batch.peer.writer_name, self._writer_id, batch.peer.route_id)
        self._expire_expected_writes(now_s)
        write = next(
            (expected for expected in self._expected_writes if expected.batch is batch and expected.keys == keys), None
        )
        if write is None:
            write = _WriteAwaitingWatch(batch, writer, keys, data, now_s, loop.create_future())
            self._expected_writes.append(write)
        else:  # this is a retry
            write.sent_s = now_s
            write.result = loop.create_future()
            write.expires_at_s = inf
        ttls_ms = self._list_ttls_ms(batch, keys)

        def on_write_done(future: Future[None]) -> None:  # may run on any thread
            error = Unavailable(_REPLACED_MESSAGE) if future.cancelled() else future.exception()
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(write.resolve, error)

        request = StickWriteBatch(self.table, self._source, keys, data, ttls_ms, writer, batch.seen_stamp)
        self._writers.cluster.put(request).add_done_callback(on_write_done)
        return write

    def _log_rejection(self, reason: str) -> None:
        if reason not in self._logged_rejections and len(self._logged_rejections) < constants.LOGGED_REJECTIONS_MAX:
            self._logged_rejections.add(reason)
            log.warning("the cluster rejected entries of table %s: %s", self.table.name, reason)

    def identify_change_author(
        self, keys: Sequence[bytes], data: Sequence[bytes], writer: str, local_peer: HaproxyPeer | None = None
    ) -> tuple[HaproxyPeer | None, Set[bytes]]:
        """Returns the peer that wrote a change and therefore already has it, and the keys that must be sent to that
        peer anyway.

        `local_peer` is this agent's peer with the writer's name. If this agent did not write the change, that peer
        wrote it through another agent."""
        for index, expected in enumerate(self._expected_writes):
            if expected.matches(keys, data, writer):
                del self._expected_writes[index]
                expected.is_seen_by_watch = True
                expected.resolve(None)
                return expected.batch.peer, self._handle_repushed_keys(expected.batch, index)
        self.on_external_change(keys, local_peer)
        return local_peer, frozenset()

    def _handle_repushed_keys(self, batch: PendingUpdateBatch, start_index: int) -> set[bytes]:
        """Handles keys of a committed batch that were pushed to this agent again while it was in flight. Returns the
        keys that the batch's HAProxy must receive. `start_index` is the position of the next write in
        `_expected_writes`.

        A different HAProxy receives the batch's entry and later the result of its own push. The same HAProxy receives
        only the result, because the batch's older entry would erase the requests that it has counted since."""
        pushed_again: set[bytes] = set()
        for later in self._get_unreported_batches(start_index):
            if later.peer is not batch.peer:
                later.concurrent_keys |= later.entries.keys() & batch.entries.keys()
            elif later is not batch and batch.concurrent_keys:
                repeated_keys = later.entries.keys() & batch.concurrent_keys
                later.concurrent_keys |= repeated_keys
                pushed_again |= repeated_keys
        return batch.concurrent_keys - pushed_again

    def _get_unreported_batches(self, start_index: int = 0) -> list[PendingUpdateBatch]:
        """Returns the batches whose changes the watch has not reported yet, skipping the first `start_index` expected
        writes. A batch may appear twice."""
        in_flight = [self._in_flight] if self._in_flight is not None else []
        return [expected.batch for expected in self._expected_writes[start_index:]] + in_flight + self._queue

    def find_pending_keys(self, keys: Iterable[bytes], ignored_peer: HaproxyPeer | None = None) -> set[bytes]:
        """Returns the subset of `keys` that are queued or being written."""
        self._expire_expected_writes(self._writers.now_s())
        keys = set(keys)
        batches = (batch for batch in self._get_unreported_batches() if batch.peer is not ignored_peer)
        return set().union(*(keys & batch.entries.keys() for batch in batches))

    def on_external_change(self, keys: Iterable[bytes], local_peer: HaproxyPeer | None = None) -> None:
        """Handles keys that another writer has written or cleared.

        A HAProxy with its own write of these keys in progress receives this change first and the result of its write
        later. This is unnecessary if it made the change itself through another agent (`local_peer`)."""
        self._expire_expected_writes(self._writers.now_s())
        if batches := [batch for batch in self._get_unreported_batches() if batch.peer is not local_peer]:
            keys = set(keys)
            for batch in batches:
                batch.concurrent_keys |= batch.entries.keys() & keys

    def on_external_clear(self, keys: list[bytes], stamp: int) -> None:
        """Drops queued entries for keys that were cleared at `stamp`, unless their HAProxy had already received that
        clear. The cluster itself ignores such entries in batches that are in flight."""
        self.on_external_change(keys)
        cleared_keys = set(keys)
        for batch in self._queue:
            if batch.seen_stamp >= stamp > 0:
                continue
            if dropped_keys := batch.entries.keys() & cleared_keys:
                batch.entries = {key: data for key, data in batch.entries.items() if key not in dropped_keys}
                self._adjust_pending_count(-len(dropped_keys))
        if self._in_flight is not None and not self._in_flight.seen_stamp >= stamp > 0:
            self._cleared_keys |= self._in_flight.entries.keys() & cleared_keys

    def _expire_expected_writes(self, now_s: float) -> None:
        """Drops the expected writes whose changes the watch did not report in time."""
        self._expected_writes = [expected for expected in self._expected_writes if now_s < expected.expires_at_s]

    def drop_peer_updates(self, peer: HaproxyPeer) -> None:
        """Drops the pending updates of a HAProxy that has reconnected, because it resends all unacknowledged
        updates."""
        dropped = [batch for batch in self._queue if batch.peer is peer and batch.update_id]
        self._queue = [batch for batch in self._queue if batch not in dropped]
        self._adjust_pending_count(-sum(len(batch.entries) for batch in dropped))


def _is_quota_error(error: BaseException) -> bool:
    """Returns whether an error means that the cluster's stick table quota is exceeded. Other resource errors are
    transient and only mean that the cluster is busy."""
    return isinstance(error, ResourceExhausted) and error.reason == Reason.STICK_QUOTA


_STAMP_SPREAD_MAX_US: Final = 10_000_000
"""Maximum spread of the version stamps in one batch. The stamp of a clear is further ahead than this."""
_ENTRY_OVERHEAD_BYTES: Final = 16
"""Size of an entry in a batch, excluding its key and data."""
