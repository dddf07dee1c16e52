"""Schedules snapshots and writes them without pausing the node.

A snapshot is due when enough entries or bytes have been applied since the previous one. For a large state, the log must
also be large relative to the state. The apply thread then freezes the state, which is instantaneous, and the `snapshot`
thread writes it. Once the file is durable, the WAL writer and the Raft core discard the log that it covers, except for
the most recent entries, which a slow follower may need.

If a snapshot fails for lack of disk space or file descriptors, the log is kept, the node raises an alarm and continues
to serve. It retries after `SNAPSHOT_RETRY_S`."""

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import Empty, SimpleQueue
from typing import NamedTuple

from rocinante.config import StorageOptions
from rocinante.error_fragments import Alarm
from rocinante.errors import ResourceExhausted, RocinanteError, StorageError, Unavailable
from rocinante.raft.types import SnapshotMeta
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import SnapshotInfo
from rocinante.server.node import constants
from rocinante.server.node.fatal import abort_on_error
from rocinante.server.node.persistence.apply import ApplyCallback, ApplyWorker
from rocinante.server.node.persistence.snapshot_stream import (
    FullSnapshotReader,
    encode_snapshot_header,
    find_snapshot_file,
    to_snapshot_info,
)
from rocinante.server.node.requests.admission import AdmissionControl, LightweightFuture, fail_future
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.snapshot.encode import FrozenState
from rocinante.storage import is_transient_error
from rocinante.storage.engine import SnapshotStore
from rocinante.storage.types import SnapshotFile

logger = logging.getLogger(__name__)


class _SnapshotRequest:
    """A pending snapshot that was requested by a caller or has become due."""

    def __init__(self) -> None:
        self.written: Future[SnapshotFile] = LightweightFuture()
        self.compacted: Future[SnapshotFile] = LightweightFuture()
        """Resolved when the log covered by the snapshot has been discarded, so that a restart loads this snapshot."""

    def fail(self, error: RocinanteError) -> None:
        for future in (self.written, self.compacted):
            fail_future(future, error)


class _SnapshotJob(NamedTuple):
    frozen: FrozenState
    meta: SnapshotMeta
    header: bytes
    needs_digest: bool


class Snapshotter:
    """Takes snapshots of the state machine in the background, one at a time.

    A caller that requests a snapshot while one is being written gets the next one, because writes acknowledged to that
    caller may have been applied after the state was frozen."""

    def __init__(
        self,
        apply_worker: ApplyWorker,
        store: SnapshotStore,
        admission: AdmissionControl,
        *,
        max_log_ratio: Callable[[int], float],
        on_snapshot: Callable[[SnapshotFile, Callable[[bool], None]], None],
        sync_keys: Callable[[int], None] = lambda _revision: None,
        head_start: float = 0.0,
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        """Creates the snapshotter. `head_start`, from 0 to 1, is the initial progress toward the first snapshot. A
        different value on each member staggers their snapshots, so that the others are free to serve requests."""
        self._apply_worker = apply_worker
        self._store = store
        self._admission = admission
        self._max_log_ratio = max_log_ratio
        """Returns the maximum ratio of log size to state size, given the state size in bytes
        (`QuotaManager.max_log_to_state_ratio`)."""
        self._on_snapshot = on_snapshot
        """Discards the log covered by a snapshot, then reports whether a restart would load that snapshot."""
        self._sync_keys = sync_keys
        """Syncs the keys up to a revision to disk, so that a snapshot can reference them instead of containing them."""
        self._env = env
        self._lock = threading.Lock()
        self._request: _SnapshotRequest | None = None
        """The next snapshot, whose state has not been frozen yet."""
        self._needs_digest = False
        """Whether a caller has requested a snapshot since the last one started. Such a caller needs the digest."""
        self._active_request: _SnapshotRequest | None = None
        self._awaiting_compaction: list[tuple[SnapshotFile, _SnapshotRequest]] = []
        """Written snapshots whose log has not been discarded yet."""
        self._referenced_store = ""
        """Name of the key store that the last written snapshot references."""
        self._stopping = False
        self._stopped = threading.Event()
        self._jobs: SimpleQueue[_SnapshotJob | None] = SimpleQueue()
        self._thread = threading.Thread(
            target=abort_on_error(self._run, "snapshot thread"), name="snapshot", daemon=True
        )
        self._entries_since_snapshot = int(head_start * self._storage_options.compact_entries)
        self._bytes_since_snapshot = int(head_start * self._storage_options.compact_bytes)
        self._key_bytes_at_snapshot = self._revision_at_snapshot = 0
        """Cumulative bytes of key writes, and the key revision, at the time of the last snapshot."""
        self._record_key_write_baseline()
        self._head_start_bytes = int(head_start * constants.SNAPSHOT_AFTER_KEY_BYTES)
        """Key bytes that count as already written toward the first snapshot."""
        self._last_snapshot_bytes = max((file.size_bytes for file in store.list()[-1:]), default=0)
        """Size of the last snapshot, whether taken by this node or by the leader."""
        self.alarm = ""
        """Reason why snapshots cannot be written, or "" if the last one succeeded."""
        self.snapshots_taken = 0
        self.last_duration_s = 0.0
        apply_worker.on_entries = self._on_entries_applied

    @property
    def _storage_options(self) -> StorageOptions:
        return self._admission.config.storage

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        with self._lock:
            self._stopping = True
        self._stopped.set()
        self._jobs.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        with self._lock:
            waiting = [self._active_request, self._request, *[request for _, request in self._awaiting_compaction]]
            self._active_request = None
            self._request = None
            self._awaiting_compaction = []
        for request in filter(None, waiting):  # unresolved requests would block process exit
            request.fail(Unavailable("the node is stopping"))

    def take_snapshot(self) -> Future[SnapshotInfo]:
        """Takes a snapshot of the current or a later state. The returned future resolves when the log that it covers
        has been discarded."""
        result: Future[SnapshotInfo] = LightweightFuture()

        def on_compacted(file: Future[SnapshotFile]) -> None:
            if error := file.exception():
                result.set_exception(error)
            elif file.result().digest:
                result.set_result(to_snapshot_info(file.result()))
            else:
                self._compute_digest_async(file.result(), result)

        self._request_snapshot().compacted.add_done_callback(on_compacted)
        return result

    def take_snapshot_file(self) -> Future[SnapshotFile]:
        """Takes a snapshot and resolves the future as soon as its file is written, without waiting for log compaction.
        A snapshot that only references its on-disk keys has no digest (see `FullSnapshotReader`)."""
        return self._request_snapshot().written

    def take_shutdown_snapshot(self, timeout_s: float) -> None:
        """Takes a snapshot before shutdown if that speeds up the next startup, which would otherwise replay many
        entries or look up many keys on disk. Blocks until a restart would load the snapshot."""
        try:
            if self._is_final_snapshot_due():
                self._request_snapshot().compacted.result(timeout_s)
        except (RocinanteError, StorageError, TimeoutError) as error:
            logger.info("final snapshot failed, so the next startup will take longer: %s", str(error) or "timed out")

    def _is_final_snapshot_due(self) -> bool:
        """Returns whether a snapshot at shutdown would speed up the next startup. Raises `StorageError`."""
        keys = self._apply_worker.state.disk_keys
        if keys is None:
            return False
        size, latest_files = self._min_snapshot_bytes(), self._store.list()[-1:]
        entries = self._apply_worker.applied - sum(file.meta.index for file in latest_files)
        has_many_entries = (
            entries >= constants.FINAL_SNAPSHOT_ENTRIES_MIN and entries * constants.ENTRY_REPLAY_COST_BYTES >= size
        )
        has_many_key_lookups = (
            not keys.is_fully_in_memory
            and self._key_bytes_since_snapshot(keys) >= constants.FINAL_SNAPSHOT_KEY_BYTES_MIN
        )
        return has_many_entries or (has_many_key_lookups and size <= constants.SNAPSHOT_SMALL_STATE_BYTES)

    def _compute_digest_async(self, snapshot: SnapshotFile, result: Future[SnapshotInfo]) -> None:
        """Computes the snapshot's digest on a separate thread, because it includes the on-disk keys and may take
        minutes."""

        def compute_digest() -> None:
            reader = FullSnapshotReader(self._store, self._apply_worker.state)
            try:
                result.set_result(to_snapshot_info(reader.ensure_digest(snapshot)))
            except RocinanteError as error:
                result.set_exception(error)
            except StorageError as error:
                result.set_exception(Unavailable(f"the snapshot was written but cannot be read at the moment: {error}"))
            finally:
                reader.close()

        try:
            threading.Thread(
                target=abort_on_error(compute_digest, "digest computation"), name="digest", daemon=True
            ).start()
        except RuntimeError:
            result.set_exception(
                Unavailable(
                    "the snapshot was written, but its digest cannot be computed: the process is at its thread limit"
                )
            )

    def schedule_snapshot(self) -> None:
        """Schedules a snapshot that is not due yet because other work depends on one. Does not wait for the result."""
        if self._try_register_request():
            self._apply_worker.enqueue(ApplyCallback(self._freeze_state))

    def _try_register_request(self) -> bool:
        """Registers a new snapshot request. Returns False if one is already pending or being written, or the node is
        stopping."""
        with self._lock:
            if self._stopping or self._request is not None or self._active_request is not None:
                return False
            self._request = _SnapshotRequest()
            return True

    def _request_snapshot(self) -> _SnapshotRequest:
        with self._lock:
            if self._stopping:
                raise Unavailable("the node is stopping")
            should_start = self._request is None and self._active_request is None
            request = self._request = self._request or _SnapshotRequest()
            self._needs_digest = True
        if should_start:
            self._apply_worker.enqueue(ApplyCallback(self._freeze_state))
        return request

    def _on_entries_applied(self, entries: int, size_bytes: int) -> None:
        """Counts applied entries and starts a snapshot if one is due. Runs on the apply thread after each batch."""
        self._entries_since_snapshot += entries
        self._bytes_since_snapshot += size_bytes
        if self._is_snapshot_due() and self._try_register_request():
            self._freeze_state()

    def _is_snapshot_due(self) -> bool:
        if self.alarm:  # `_next_job` schedules the retry
            return False
        keys = self._apply_worker.state.disk_keys
        if keys is not None and not keys.is_in_snapshot and keys.name != self._referenced_store:
            return True
        is_over_threshold = (
            self._entries_since_snapshot >= self._storage_options.compact_entries
            or self._bytes_since_snapshot >= self._storage_options.compact_bytes
        )
        if not is_over_threshold and (
            keys is None
            or self._key_bytes_since_snapshot(keys) + self._head_start_bytes < constants.SNAPSHOT_AFTER_KEY_BYTES
        ):
            return False
        log_cost_bytes = self._bytes_since_snapshot + self._entries_since_snapshot * constants.ENTRY_REPLAY_COST_BYTES
        size = self._min_snapshot_bytes()
        return (
            is_over_threshold and size <= constants.SNAPSHOT_SMALL_STATE_BYTES
        ) or log_cost_bytes >= self._max_log_ratio(size) * size

    def _record_key_write_baseline(self) -> None:
        if (keys := self._apply_worker.state.disk_keys) is not None:
            self._key_bytes_at_snapshot = keys.flush_queue.added_bytes
            self._revision_at_snapshot = self._apply_worker.state.revision

    def _key_bytes_since_snapshot(self, keys: DiskBackend) -> int:
        """Returns the bytes of key writes since the last snapshot, plus a cost for each change whose key a restart
        would have to look up on disk."""
        changes = 0 if keys.is_fully_in_memory else self._apply_worker.state.revision - self._revision_at_snapshot
        return keys.flush_queue.added_bytes - self._key_bytes_at_snapshot + changes * constants.KEY_REPLAY_COST_BYTES

    def _min_snapshot_bytes(self) -> int:
        """Returns a lower bound for the size of the next snapshot. It exceeds the size of the last one if the flow
        table has grown."""
        return max(self._last_snapshot_bytes, self._apply_worker.state.get_flow_size_bytes())

    def _freeze_state(self) -> None:
        """Freezes the state for all pending snapshot requests. Runs on the apply thread, between two entries.

        A large deletion must complete first. Entries continue to be applied during that time, unless too many have
        accumulated since the last snapshot."""
        state = self._apply_worker.state
        if (
            self._request is not None
            and state.is_deleting
            and self._entries_since_snapshot < 2 * self._storage_options.compact_entries
        ):
            state.run_deletion_step()
            self._apply_worker.enqueue(ApplyCallback(self._freeze_state))
            return
        with self._lock:
            if self._request is None or self._active_request is not None or self._stopping:
                return  # a scheduled snapshot already served the request, or it will follow the current one
            self._active_request, self._request = self._request, None
            needs_digest, self._needs_digest = self._needs_digest, False
        apply_worker = self._apply_worker
        try:
            frozen = apply_worker.state.freeze()
        except ResourceExhausted as error:
            self._finish_request(error)  # backups and digests hold all available frozen states; the next entry retries
            return
        self._entries_since_snapshot = self._bytes_since_snapshot = self._head_start_bytes = 0
        self._record_key_write_baseline()
        meta = SnapshotMeta(apply_worker.applied, apply_worker.applied_term, apply_worker.config)
        self._jobs.put(
            _SnapshotJob(frozen, meta, encode_snapshot_header(apply_worker.members, apply_worker.config), needs_digest)
        )

    def _run(self) -> None:
        while (job := self._next_job()) is not None:
            try:
                with job.frozen:
                    self._write_snapshot(job)
                del job  # the reference would keep a replaced key store alive until the next snapshot
            except StorageError as error:
                if not is_transient_error(error):
                    raise
                self._handle_write_error(error)

    def _next_job(self) -> _SnapshotJob | None:
        while self.alarm:
            try:
                return self._jobs.get(timeout=constants.SNAPSHOT_RETRY_S)
            except Empty:
                self.schedule_snapshot()
        return self._jobs.get()

    def _handle_write_error(self, error: Exception) -> None:
        """Raises the snapshot alarm and fails the current request. The log is kept until a later snapshot succeeds."""
        alarm = Alarm.NO_SNAPSHOT.describe(f", so the log keeps growing: {error}")
        if not self.alarm:
            logger.error("ALARM: %s", alarm)
        self.alarm = alarm
        self._finish_request(ResourceExhausted(alarm))

    def _write_snapshot(self, job: _SnapshotJob) -> None:
        started_at, meta = self._env.monotonic(), job.meta
        keys_name, compacted = job.frozen.key_store_name, job.frozen.compacted
        needs_digest = job.needs_digest and not keys_name
        if keys_name:
            self._sync_keys(job.frozen.revision)
        # The store may hold a newer file from the leader that is not part of the log yet and is ahead of the applied
        # state.
        file = find_snapshot_file(self._store, meta.index)
        if file is None:
            sink = self._store.create(meta, compute_digest=needs_digest)
            sink.write(job.header)
            slice_started_at = self._env.monotonic()
            for part in job.frozen.drain():
                sink.write(part)
                slice_started_at = self._throttle(slice_started_at)
            file = sink.finish()
            self._referenced_store = keys_name
        references_store = keys_name == self._referenced_store  # False if the file is a snapshot from the leader
        if needs_digest:
            file = self._store.ensure_digest(file)
        self._last_snapshot_bytes = file.size_bytes
        self._store.prune(constants.SNAPSHOTS_RETAINED)
        self.snapshots_taken += 1
        self.last_duration_s = self._env.monotonic() - started_at
        logger.info("saved snapshot at index %d: %d bytes in %.2f s", meta.index, file.size_bytes, self.last_duration_s)
        if self.alarm:
            logger.warning("alarm cleared: snapshots can be written again")
            self.alarm = ""
        self._finish_request(file._replace(digest=b"") if keys_name else file)

        def on_compacted(is_recorded: bool) -> None:
            if is_recorded:  # otherwise a restart may still need keys that were compacted since an older snapshot
                self._apply_worker.state.mark_keys_saved(keys_name, compacted, is_referenced=references_store)
            self._resolve_compacted_requests(file.meta.index)

        self._on_snapshot(file, on_compacted)

    def _throttle(self, slice_started_at: float) -> float:
        """Pauses after a time slice of work to leave CPU and disk bandwidth for writes. Returns the start time of the
        current slice."""
        worked_s = self._env.monotonic() - slice_started_at
        if worked_s < constants.SNAPSHOT_TIME_SLICE_S:
            return slice_started_at
        self._stopped.wait(min(worked_s, constants.SNAPSHOT_PAUSE_MAX_S))
        return self._env.monotonic()

    def _resolve_compacted_requests(self, index: int) -> None:
        """Resolves the requests for all snapshots up to `index`, whose log has been discarded. Runs on the WAL writer
        thread."""
        with self._lock:
            done = [(file, request) for file, request in self._awaiting_compaction if file.meta.index <= index]
            self._awaiting_compaction = [
                (file, request) for file, request in self._awaiting_compaction if file.meta.index > index
            ]
        for file, request in done:
            request.compacted.set_result(file)

    def _finish_request(self, outcome: SnapshotFile | RocinanteError) -> None:
        with self._lock:
            request, self._active_request = self._active_request, None
            has_next_request = self._request is not None and not self._stopping
            if request is not None and isinstance(outcome, SnapshotFile):
                self._awaiting_compaction.append((outcome, request))
        if has_next_request:
            self._apply_worker.enqueue(ApplyCallback(self._freeze_state))
        if request is None:
            return
        if isinstance(outcome, SnapshotFile):
            request.written.set_result(outcome)
        else:
            request.fail(outcome)
