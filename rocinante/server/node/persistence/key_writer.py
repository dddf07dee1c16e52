"""The keys on this node's disk: their stores, and the thread `keys`, which writes them.

It writes changes of keys to the disk after the log has them, and removes versions there that a compaction allows to
remove. After a start, it reads the keys of a small table back into memory, and where those of a large one are.

Only three things wait for it: a snapshot that refers to the keys on the disk instead of containing them (`settle`), a
walk over all keys (`write`), and new entries while too much is unwritten (`wait_for_room`). If the keys are only in
memory, it only carries out large deletions (`state/kv/lazy_delete.py`).

If there is no room or no file descriptor for them, the changes wait in memory. The log has them.
"""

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
"""The pause after a piece of work. In between, it is as long as the work was. Otherwise three nodes of one machine,
which all begin the same deletion at the same moment, would leave no processor to the requests."""
_LEISURE: Final = 4
"""The pause is so many times as long if the work was to remove old versions, for which nothing waits."""
_HURRY_BYTES: Final = 8 * MIB
"""There are no pauses while this much waits to be written."""
_QUIET_S: Final = 1.0
"""A node recalls where its keys are only once no large entries were applied for so long. At a start, the thread that
applies the log should not have to wait for that."""
_STEP_S: Final = 0.005
_PACE_BYTES: Final = 32 * MIB
"""While much is unwritten, entries of this many bytes are applied in a second."""


class KeyWriter:
    """See the module."""

    def __init__(self, state: StateMachine, source: DiskSource | None) -> None:
        self._state, self._source = state, source
        self._work = threading.Event()
        self._stopped = threading.Event()
        self._writing = threading.Lock()
        """Held while the disk is written."""
        self.write_seconds = Histogram(BUCKETS_S)
        self._owed_s = 0.0
        """The time by which the entries since the last pause are to be delayed."""
        self._pause_times = 1
        """The pause after the last piece of work takes so many times as long as the work."""
        self._applied_s = 0.0
        """When the last large entry was applied."""
        self._puts_off = False
        """Whether keys are to be recalled later."""
        self._has_failed = False
        """Whether the last write was not possible for want of room or file descriptors."""
        self._is_reclaiming = False
        self._reclaiming: threading.Thread | None = None
        self._thread = threading.Thread(target=or_die(self._run, "the thread of the keys"), name="keys", daemon=True)
        state.on_deferred = self._work.set
        state.write_keys = self.write
        if source is not None:
            source.wake = self._work.set

    def start(self) -> None:
        """Starts the thread. From now on, a failure of the disk ends the node, whichever thread meets it. A call that
        only lacked room or a file descriptor just fails."""
        if self._source is not None:
            self._source.stores.on_failure = lambda error: None if is_passing(error) else die(error)
        self._work.set()
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Stops the thread. The log has the changes that are not written yet."""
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
        """Does some of the outstanding work. Returns whether there was any."""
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
        """Writes some changes. Returns whether there were any. Raises StorageError."""
        began = REAL.monotonic()
        had_some = keys.backlog.write_some()
        if had_some:
            self.write_seconds.observe(REAL.monotonic() - began)
        self._has_failed = False
        return had_some

    def _put_off(self, error: StorageError) -> None:
        """Leaves a write for later. After some failures, LevelDB refuses everything until it is opened again. If it
        still does so when files can be made again, the node ends, to be started again."""
        if not is_passing(error) or (
            self._has_failed and self._source is not None and self._source.stores.takes_files()
        ):
            die(error)
        if not self._has_failed:
            logger.error("the keys cannot be written now, and wait in memory: %s", error)
        self._has_failed = True

    def _rest(self, began: float, times: int = 1) -> float:
        """Pauses after work that began at this time, `times` as long as that took, unless the work is urgent.
        Returns the time at which the next begins."""
        keys = self._state.stored_keys
        if self._state.deletions <= 1 and (keys is None or keys.backlog.waiting_bytes < _HURRY_BYTES):
            self._stopped.wait(min(max(_REST_MIN_S, times * (REAL.monotonic() - began)), _REST_MAX_S))
        return REAL.monotonic()

    def _aside(self, keys: DiskKeys) -> None:
        work = or_die(lambda: self._reclaim(keys), "the compaction of the keys")
        self._reclaiming = threading.Thread(target=work, name="keys-reclaim", daemon=True)
        try:
            self._reclaiming.start()
        except RuntimeError:  # at the thread limit: a later turn tries again
            self._is_reclaiming = False

    def _reclaim(self, keys: DiskKeys) -> None:
        for _ in keys.reclaim():
            if self._stopped.is_set():
                return
        self._is_reclaiming = False

    def write(self, revision: int) -> DiskKeys | None:
        """Returns the keys on the disk when they have all changes up to this revision. Raises StorageError."""
        keys, began = self._state.stored_keys, REAL.monotonic()
        while keys is not None:
            with self._writing:
                if not keys.backlog.awaits(revision):
                    break
                self._write_some(keys)
            began = self._rest(began)
        return keys

    def settle(self, revision: int) -> None:
        """Returns when all changes up to this revision are synced. Raises StorageError."""
        try:
            if (keys := self.write(revision)) is not None:
                keys.settle(revision)  # nothing is left to write: it only syncs, for which nobody has to wait
        except StorageError as error:
            self._put_off(error)
            raise
        self._has_failed = False

    # --- backpressure (on the thread that applies entries)

    @property
    def is_behind(self) -> bool:
        keys = self._state.stored_keys
        return keys is not None and keys.backlog.waiting_bytes > bounds.KV_UNWRITTEN_BYTES_MAX // 2

    def wait_for_room(self, size_bytes: int) -> None:
        """Called before an entry of this size is applied. Waits while too much is unwritten. From half of that on, it
        delays entries in proportion to their size, so that writers slow down before they stop."""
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
    """Makes the key stores of a node's state machine. They are ordered stores on the node's disk
    (`storage/leveldb.py`). Implements `KeySource`."""

    def __init__(self, stores: OrderedStores, near_bytes_max: int) -> None:
        """`near_bytes_max` limits the size of the keys in memory (`DiskKeys`)."""
        self.stores = stores
        self._near_bytes_max = near_bytes_max
        self._is_starting = True
        self.wake: Callable[[], None] = lambda: None
        """Called when there is something to write. The writer's thread sets it."""

    def fresh(self) -> Keys:
        if self._is_starting:  # nobody reads the old stores, and there may be no space for both
            self.stores.keep_only("")
        return self._keys(self.stores.make())

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:
        """Raises DataDirectoryError if the store does not have all of these keys."""
        keys = self._keys(self.stores.find(stored.name))
        try:
            keys.recover(stored, revision, compacted)
        except ValueError as error:
            raise DataDirectoryError(f"damaged data directory: {error}; {ADVICE}") from error
        return keys

    def clear_up(self, keys: DiskKeys | None) -> None:
        """Called at the end of a start. Removes all other stores, which a snapshot of the leader replaced, or which are
        incomplete."""
        self._is_starting = False
        if keys is not None:
            self.stores.keep_only(keys.name)

    def _keys(self, store: KeyStore) -> DiskKeys:
        return DiskKeys(store, self._near_bytes_max, lambda: self.wake())  # noqa: PLW0108  (it is set later)

    def forget(self, keys: Keys) -> None:
        """Removes a store when nobody reads it any more. A snapshot may still need it now."""
        if isinstance(keys, DiskKeys):
            removal = weakref.finalize(keys, self.stores.remove, keys.name)
            removal.atexit = False  # threads may still read it then; the next start removes it
