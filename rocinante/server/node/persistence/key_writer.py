"""A node's on-disk key stores and the `keys` thread that writes them.

The thread writes key changes to disk after they are in the log, and removes versions that a compaction has made
obsolete. After startup, it loads the keys of a small table back into memory.

Only three things wait for it: a snapshot that references the on-disk keys instead of containing them (`sync`), a scan
of all keys (`flush`), and new entries while the write backlog is too large (`apply_backpressure`). If keys are kept
only in memory, the thread only executes large deletions (`state/kv/lazy_delete.py`).

If disk space or file descriptors run out, the changes stay in memory. They are still durable in the log."""

import logging
import threading
import weakref
from collections.abc import Callable
from typing import Final

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.formats.histogram import Histogram
from rocinante.limits import MIB
from rocinante.runtime_env import SYSTEM_ENV
from rocinante.server.node.fatal import abort_on_error, abort_process
from rocinante.server.node.persistence.wal_writer import LATENCY_BUCKETS_S
from rocinante.state import constants
from rocinante.state.kv.backend import DiskReference, KeyBackend
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.kv.ordered_store import OrderedKeyValueStore
from rocinante.state.machine import StateMachine
from rocinante.storage import is_transient_error
from rocinante.storage.directory import CORRUPTION_ADVICE
from rocinante.storage.leveldb import KeyStoreManager

logger = logging.getLogger(__name__)

_PAUSE_MIN_S: Final = 0.002
_PAUSE_MAX_S: Final = 0.02
"""Bounds of the pause after each unit of work, which otherwise lasts as long as the work did. Without the pause, three
nodes on one host that all start the same deletion simultaneously would leave no CPU for requests."""
_SWEEP_PAUSE_FACTOR: Final = 4
"""Multiplier for the pause after removing old versions, which is work that nothing waits for."""
_URGENT_BACKLOG_BYTES: Final = 8 * MIB
"""The key writer does not pause while its backlog is at least this large."""
_RETRY_DELAY_S: Final = 1.0
"""Delay before a write that failed for lack of disk space or file descriptors is retried."""
_THROTTLE_STEP_S: Final = 0.005
_THROTTLE_BYTES_PER_S: Final = 32 * MIB
"""Rate in bytes per second to which applying entries is throttled while the write backlog is large."""


class KeyStoreWriter:
    """Writes key changes to the on-disk store and runs its maintenance on a background thread."""

    def __init__(self, state: StateMachine, source: DiskKeyStoreFactory | None) -> None:
        self._state, self._source = state, source
        self._work_available = threading.Event()
        self._stopped = threading.Event()
        self._write_lock = threading.Lock()
        """Held while writing to the key store."""
        self.write_seconds = Histogram(LATENCY_BUCKETS_S)
        self._pending_delay_s = 0.0
        """Accumulated throttling delay for the entries since the last pause."""
        self._pause_factor = 1
        """Ratio of the next pause to the duration of the last unit of work."""
        self._has_failed = False
        """Whether the last write failed for lack of disk space or file descriptors."""
        self._is_reclaiming = False
        self._reclaim_thread: threading.Thread | None = None
        self._thread = threading.Thread(target=abort_on_error(self._run, "key writer thread"), name="keys", daemon=True)
        state.on_deferred_deletion = self._work_available.set
        state.flush_keys = self.flush
        if source is not None:
            source.wake = self._work_available.set

    def start(self) -> None:
        """Starts the key writer thread. From then on, a disk failure on any thread terminates the node. A call that
        only lacks disk space or a file descriptor fails without terminating it."""
        if self._source is not None:
            self._source.stores.on_failure = lambda error: None if is_transient_error(error) else abort_process(error)
        self._work_available.set()
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Stops the key writer thread. Changes that are not written yet remain in the log."""
        self._stopped.set()
        self._work_available.set()
        for thread in (self._thread, self._reclaim_thread):
            if thread is not None and thread.is_alive():
                thread.join(timeout_s)
        if self._source is not None:
            self._source.stores.leak_open_stores()

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._work_available.wait(_RETRY_DELAY_S if self._has_failed else None)
            self._work_available.clear()
            started_at = SYSTEM_ENV.monotonic()
            while not self._stopped.is_set() and self.run_once():
                started_at = self._pause_after_work(started_at, self._pause_factor)

    def run_once(self) -> bool:
        """Performs one unit of pending work. Returns whether there was any."""
        did_work, self._pause_factor = self._state.run_deletion_step(), 1
        keys = self._state.disk_keys
        if keys is not None:
            with self._write_lock:
                try:
                    if keys.is_flush_due and self._write_batch(keys):
                        return True
                    swept = keys.compact_step()
                except StorageError as error:
                    self._handle_write_error(error)
                    return False
                if swept and not did_work and not keys.compactor.is_behind:
                    self._pause_factor = _SWEEP_PAUSE_FACTOR
            if not swept and keys.compactor.should_reclaim(keys.size_bytes) and not self._is_reclaiming:
                self._is_reclaiming = True
                self._start_reclaim_thread(keys)
            did_work = did_work or swept or keys.run_key_reload_step()
            if keys.is_reload_ready:
                self._state.finish_key_preload()
        return did_work or self._state.verify_lease_keys()

    def _write_batch(self, keys: DiskBackend) -> bool:
        """Writes one batch of key changes. Returns whether there were any. Raises `StorageError`."""
        started_at = SYSTEM_ENV.monotonic()
        wrote_changes = keys.flush_queue.flush_step()
        if wrote_changes:
            self.write_seconds.observe(SYSTEM_ENV.monotonic() - started_at)
        self._has_failed = False
        return wrote_changes

    def _handle_write_error(self, error: StorageError) -> None:
        """Defers a failed write if the error is transient, and otherwise terminates the node.

        After some failures, LevelDB rejects all operations until it is reopened. If writes still fail once files can be
        created again, the node exits so that it can be restarted."""
        if not is_transient_error(error) or (
            self._has_failed and self._source is not None and self._source.stores.can_create_files()
        ):
            abort_process(error)
        if not self._has_failed:
            logger.error("cannot write keys to disk, keeping the changes in memory: %s", error)
        self._has_failed = True

    def _pause_after_work(self, started_at: float, factor: int = 1) -> float:
        """Pauses for `factor` times the duration of the work since `started_at`, unless the remaining work is urgent.
        Returns the start time of the next unit of work."""
        keys = self._state.disk_keys
        if self._state.pending_deletions <= 1 and (
            keys is None or keys.flush_queue.queued_bytes < _URGENT_BACKLOG_BYTES
        ):
            self._stopped.wait(min(max(_PAUSE_MIN_S, factor * (SYSTEM_ENV.monotonic() - started_at)), _PAUSE_MAX_S))
        return SYSTEM_ENV.monotonic()

    def _start_reclaim_thread(self, keys: DiskBackend) -> None:
        target = abort_on_error(lambda: self._reclaim_disk_space(keys), "key store compaction")
        self._reclaim_thread = threading.Thread(target=target, name="keys-reclaim", daemon=True)
        try:
            self._reclaim_thread.start()
        except RuntimeError:  # thread limit reached; a later iteration retries
            self._is_reclaiming = False

    def _reclaim_disk_space(self, keys: DiskBackend) -> None:
        for _ in keys.reclaim_space():
            if self._stopped.is_set():
                return
        self._is_reclaiming = False

    def flush(self, revision: int) -> DiskBackend | None:
        """Writes all key changes up to `revision` and returns the on-disk keys. Raises `StorageError`."""
        keys, started_at = self._state.disk_keys, SYSTEM_ENV.monotonic()
        while keys is not None:
            with self._write_lock:
                if not keys.flush_queue.has_unflushed(revision):
                    break
                self._write_batch(keys)
            started_at = self._pause_after_work(started_at)
        return keys

    def sync(self, revision: int) -> None:
        """Writes and syncs all key changes up to `revision`. Raises `StorageError`."""
        try:
            if (keys := self.flush(revision)) is not None:
                # Everything is written, so this only syncs and need not block other writers.
                keys.sync_to_disk(revision)
        except StorageError as error:
            self._handle_write_error(error)
            raise
        self._has_failed = False

    # --- backpressure (runs on the thread that applies entries)

    @property
    def is_backlogged(self) -> bool:
        keys = self._state.disk_keys
        return keys is not None and keys.flush_queue.queued_bytes > constants.KV_UNWRITTEN_BYTES_MAX // 2

    def apply_backpressure(self, size_bytes: int) -> None:
        """Blocks while the write backlog is over its limit. Call it before applying an entry of `size_bytes`.

        Above half of the limit, it delays entries in proportion to their size, so that writers slow down before they
        are blocked."""
        self._pending_delay_s = (
            self._pending_delay_s + size_bytes / _THROTTLE_BYTES_PER_S if self.is_backlogged else 0.0
        )
        if self._pending_delay_s >= _THROTTLE_STEP_S:
            self._stopped.wait(self._pending_delay_s)
            self._pending_delay_s = 0.0
        while (
            (keys := self._state.disk_keys) is not None
            and keys.flush_queue.queued_bytes > constants.KV_UNWRITTEN_BYTES_MAX
            and not self._stopped.is_set()
        ):
            self._stopped.wait(_THROTTLE_STEP_S)


class DiskKeyStoreFactory:
    """Creates the on-disk key stores of a node's state machine (see `storage/leveldb.py`). Implements
    `BackendFactory`."""

    def __init__(self, stores: KeyStoreManager, cache_bytes_max: int) -> None:
        """Creates the factory. `cache_bytes_max` limits the size of the keys that `DiskBackend` holds in memory."""
        self.stores = stores
        self._cache_bytes_max = cache_bytes_max
        self._is_starting = True
        self.wake: Callable[[], None] = lambda: None
        """Callback invoked when there are changes to write. Set by `KeyStoreWriter`."""

    def create_empty(self) -> KeyBackend:
        if self._is_starting:  # the old stores have no readers, and there may not be space for both
            self.stores.remove_all_except("")
        return self._create_disk_backend(self.stores.create_store())

    def open_existing(self, reference: DiskReference, revision: int, compacted: int) -> KeyBackend:
        """Opens the key store that a snapshot references. Raises `DataDirectoryError` if the store lacks any of its
        keys."""
        keys = self._create_disk_backend(self.stores.open_store(reference.name))
        try:
            keys.recover(reference, revision, compacted)
        except ValueError as error:
            raise DataDirectoryError(f"corrupt data directory: {error}; {CORRUPTION_ADVICE}") from error
        return keys

    def remove_stale_stores(self, keys: DiskBackend | None) -> None:
        """Removes all key stores except the current one at the end of startup. The others are incomplete or were
        replaced by a snapshot from the leader."""
        self._is_starting = False
        if keys is not None:
            self.stores.remove_all_except(keys.name)

    def _create_disk_backend(self, store: OrderedKeyValueStore) -> DiskBackend:
        # `wake` is assigned later.
        return DiskBackend(store, self._cache_bytes_max, lambda: self.wake())  # noqa: PLW0108

    def release(self, backend: KeyBackend) -> None:
        """Schedules a key store for removal once it is no longer referenced. A snapshot may still be reading it."""
        if isinstance(backend, DiskBackend):
            finalizer = weakref.finalize(backend, self.stores.remove, backend.name)
            finalizer.atexit = False  # threads may still be reading it at exit; the next startup removes it
