"""A node's on-disk key stores and the `keys` thread that writes them.

The thread writes key changes to disk after they are in the log, and removes versions that a compaction has made
obsolete. After startup, it loads the keys of a small table back into memory, or the key positions of a large one.

Only three things wait for it: a snapshot that references the on-disk keys instead of containing them (`sync`), a scan
of all keys (`flush`), and new entries while the write backlog is too large (`apply_backpressure`). If keys are kept
only in memory, the thread only executes large deletions (`state/kv/lazy_delete.py`).

If disk space or file descriptors run out, the changes stay in memory. They are still durable in the log."""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Callable
from typing import Final

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.formats.histogram import Histogram
from rocinante.limits import MIB
from rocinante.native.ordered_store import KeyStore
from rocinante.runtime_env import REAL
from rocinante.server.node.fatal import die, or_die
from rocinante.server.node.persistence.wal_writer import BUCKETS_S
from rocinante.state import bounds
from rocinante.state.kv.backend import Keys, Recoverable
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.machine import StateMachine
from rocinante.storage import is_passing
from rocinante.storage.directory import ADVICE
from rocinante.storage.leveldb import OrderedStores

logger = logging.getLogger(__name__)

_REST_MIN_S: Final = 0.002
_REST_MAX_S: Final = 0.02
"""Bounds of the pause after each unit of work, which otherwise lasts as long as the work did. Without the pause, three
nodes on one host that all start the same deletion simultaneously would leave no CPU for requests."""
_LEISURE: Final = 4
"""Multiplier for the pause after removing old versions, which is work that nothing waits for."""
_HURRY_BYTES: Final = 8 * MIB
"""The key writer does not pause while its backlog is at least this large."""
_QUIET_S: Final = 1.0
"""Key positions are loaded only after no large entry has been applied for this long, so that loading them does not
delay log replay at startup."""
_STEP_S: Final = 0.005
_PACE_BYTES: Final = 32 * MIB
"""Rate in bytes per second to which applying entries is throttled while the write backlog is large."""


class KeyWriter:
    """Writes key changes to the on-disk store and runs its maintenance on a background thread."""

    def __init__(self, state: StateMachine, source: DiskSource | None) -> None:
        self._state, self._source = state, source
        self._work = threading.Event()
        self._stopped = threading.Event()
        self._writing = threading.Lock()
        """Held while writing to the key store."""
        self.write_seconds = Histogram(BUCKETS_S)
        self._owed_s = 0.0
        """Accumulated throttling delay for the entries since the last pause."""
        self._pause_times = 1
        """Ratio of the next pause to the duration of the last unit of work."""
        self._applied_s = 0.0
        """Monotonic time at which the last large entry was applied."""
        self._puts_off = False
        """Whether loading the key positions has been postponed."""
        self._has_failed = False
        """Whether the last write failed for lack of disk space or file descriptors."""
        self._is_reclaiming = False
        self._reclaiming: threading.Thread | None = None
        self._thread = threading.Thread(target=or_die(self._run, "key writer thread"), name="keys", daemon=True)
        state.on_deferred = self._work.set
        state.write_keys = self.write
        if source is not None:
            source.wake = self._work.set

    def start(self) -> None:
        """Starts the key writer thread. From then on, a disk failure on any thread terminates the node. A call that
        only lacks disk space or a file descriptor fails without terminating it."""
        if self._source is not None:
            self._source.stores.on_failure = lambda error: None if is_passing(error) else die(error)
        self._work.set()
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Stops the key writer thread. Changes that are not written yet remain in the log."""
        self._stopped.set()
        self._work.set()
        for thread in (self._thread, self._reclaiming):
            if thread is not None and thread.is_alive():
                thread.join(timeout_s)
        if self._source is not None:
            self._source.stores.leave_open()

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._work.wait(_QUIET_S if self._puts_off or self._has_failed else None)
            self._work.clear()
            began = REAL.monotonic()
            while not self._stopped.is_set() and self.turn():
                began = self._rest(began, self._pause_times)

    def turn(self) -> bool:
        """Performs one unit of pending work. Returns whether there was any."""
        worked, self._pause_times = self._state.delete_some(), 1
        keys = self._state.stored_keys
        if keys is not None:
            with self._writing:
                try:
                    if keys.is_write_due and self._write_some(keys):
                        return True
                    swept = keys.sweep_some()
                except StorageError as error:
                    self._put_off(error)
                    return False
                if swept and not worked and not keys.sweeper.is_behind:
                    self._pause_times = _LEISURE
            if not swept and keys.sweeper.is_reclaimable(keys.size_bytes) and not self._is_reclaiming:
                self._is_reclaiming = True
                self._aside(keys)
            worked = worked or swept or keys.refill_some()
            if keys.is_refilled:
                self._state.keys_refilled()
        if worked or self._state.look_up_leased():
            return True
        self._puts_off = REAL.monotonic() < self._applied_s + _QUIET_S
        return not self._puts_off and self._state.recall_keys()

    def _write_some(self, keys: DiskKeys) -> bool:
        """Writes one batch of key changes. Returns whether there were any. Raises `StorageError`."""
        began = REAL.monotonic()
        had_some = keys.backlog.write_some()
        if had_some:
            self.write_seconds.observe(REAL.monotonic() - began)
        self._has_failed = False
        return had_some

    def _put_off(self, error: StorageError) -> None:
        """Defers a failed write if the error is transient, and otherwise terminates the node.

        After some failures, LevelDB rejects all operations until it is reopened. If writes still fail once files can be
        created again, the node exits so that it can be restarted."""
        if not is_passing(error) or (
            self._has_failed and self._source is not None and self._source.stores.takes_files()
        ):
            die(error)
        if not self._has_failed:
            logger.error("cannot write keys to disk, keeping the changes in memory: %s", error)
        self._has_failed = True

    def _rest(self, began: float, times: int = 1) -> float:
        """Pauses for `factor` times the duration of the work since `started_at`, unless the remaining work is urgent.
        Returns the start time of the next unit of work."""
        keys = self._state.stored_keys
        if self._state.deletions <= 1 and (keys is None or keys.backlog.waiting_bytes < _HURRY_BYTES):
            self._stopped.wait(min(max(_REST_MIN_S, times * (REAL.monotonic() - began)), _REST_MAX_S))
        return REAL.monotonic()

    def _aside(self, keys: DiskKeys) -> None:
        work = or_die(lambda: self._reclaim(keys), "key store compaction")
        self._reclaiming = threading.Thread(target=work, name="keys-reclaim", daemon=True)
        try:
            self._reclaiming.start()
        except RuntimeError:  # thread limit reached; a later iteration retries
            self._is_reclaiming = False

    def _reclaim(self, keys: DiskKeys) -> None:
        for _ in keys.reclaim():
            if self._stopped.is_set():
                return
        self._is_reclaiming = False

    def write(self, revision: int) -> DiskKeys | None:
        """Writes all key changes up to `revision` and returns the on-disk keys. Raises `StorageError`."""
        keys, began = self._state.stored_keys, REAL.monotonic()
        while keys is not None:
            with self._writing:
                if not keys.backlog.awaits(revision):
                    break
                self._write_some(keys)
            began = self._rest(began)
        return keys

    def settle(self, revision: int) -> None:
        """Writes and syncs all key changes up to `revision`. Raises `StorageError`."""
        try:
            if (keys := self.write(revision)) is not None:
                keys.settle(revision)  # everything is written, so this only syncs and need not block other writers
        except StorageError as error:
            self._put_off(error)
            raise
        self._has_failed = False

    # --- backpressure (runs on the thread that applies entries)

    @property
    def is_behind(self) -> bool:
        keys = self._state.stored_keys
        return keys is not None and keys.backlog.waiting_bytes > bounds.KV_UNWRITTEN_BYTES_MAX // 2

    def wait_for_room(self, size_bytes: int) -> None:
        """Blocks while the write backlog is over its limit. Call it before applying an entry of `size_bytes`.

        Above half of the limit, it delays entries in proportion to their size, so that writers slow down before they
        are blocked."""
        self._applied_s = REAL.monotonic()
        self._owed_s = self._owed_s + size_bytes / _PACE_BYTES if self.is_behind else 0.0
        if self._owed_s >= _STEP_S:
            self._stopped.wait(self._owed_s)
            self._owed_s = 0.0
        while (
            (keys := self._state.stored_keys) is not None
            and keys.backlog.waiting_bytes > bounds.KV_UNWRITTEN_BYTES_MAX
            and not self._stopped.is_set()
        ):
            self._stopped.wait(_STEP_S)


class DiskSource:
    """Creates the on-disk key stores of a node's state machine (see `storage/leveldb.py`). Implements `KeySource`."""

    def __init__(self, stores: OrderedStores, near_bytes_max: int) -> None:
        """Creates the key source. `cache_bytes_max` limits the size of the keys that `DiskKeys` holds in memory."""
        self.stores = stores
        self._near_bytes_max = near_bytes_max
        self._is_starting = True
        self.wake: Callable[[], None] = lambda: None
        """Callback invoked when there are changes to write. Set by `KeyWriter`."""

    def fresh(self) -> Keys:
        if self._is_starting:  # the old stores have no readers, and there may not be space for both
            self.stores.keep_only("")
        return self._keys(self.stores.make())

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:
        """Opens the key store that a snapshot references. Raises `DataDirectoryError` if the store lacks any of its
        keys."""
        keys = self._keys(self.stores.find(stored.name))
        try:
            keys.recover(stored, revision, compacted)
        except ValueError as error:
            raise DataDirectoryError(f"corrupt data directory: {error}; {ADVICE}") from error
        return keys

    def clear_up(self, keys: DiskKeys | None) -> None:
        """Removes all key stores except the current one at the end of startup. The others are incomplete or were
        replaced by a snapshot from the leader."""
        self._is_starting = False
        if keys is not None:
            self.stores.keep_only(keys.name)

    def _keys(self, store: KeyStore) -> DiskKeys:
        return DiskKeys(store, self._near_bytes_max, lambda: self.wake())  # noqa: PLW0108  # `wake` is assigned later

    def forget(self, keys: Keys) -> None:
        """Schedules a key store for removal once it is no longer referenced. A snapshot may still be reading it."""
        if isinstance(keys, DiskKeys):
            removal = weakref.finalize(keys, self.stores.remove, keys.name)
            removal.atexit = False  # threads may still be reading it at exit; the next startup removes it
