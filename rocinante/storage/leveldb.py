"""LevelDB implementation of the on-disk key store. `state/kv/disk_layout.py` describes the record layout.

Writes are atomic but not synced. `sync` makes them durable, and the WAL is compacted only after that. A power failure
may lose any later write, but never part of one, and the WAL still contains all of them.

Each store has its own directory under `keys/`, so a new store can be populated while the current one serves reads.

A store consists of two databases. Items with the key prefix "r" are the values. They are written in key order, so
LevelDB never needs to compact them. In a shared database, compactions would rewrite them repeatedly."""

import ctypes
import errno
import resource
import shutil
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from time import monotonic
from typing import Any, Final, NamedTuple
from weakref import WeakSet

import plyvel

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.files import sync_directory
from rocinante.storage import constants
from rocinante.storage.directory import CORRUPTION_ADVICE, check_in_place, format_os_error
from rocinante.storage.mmap_prefetch import SstablePrefetcher
from rocinante.storage.types import KeyStoreError

DATABASE_ERRORS: Final = (plyvel.Error, OSError)
"""Exception types that a database operation may raise."""
_EMPTY_RANGE: Final = {"start": b"\xff\xfe", "stop": b"\xff\xff"}
"""A key range that is always empty."""
_FULL_RANGE: Final = (b"", b"\xff\xff\xff")
"""A key range that covers all keys."""
_VALUES_NAME: Final = "values"
_FLUSH_FILES_MAX: Final = 4
"""Maximum number of new files that LevelDB has open during a memtable flush."""
_VALUE_PREFIX: Final = ord("r")
_LATENCY_WINDOW_S: Final = 1.0
"""How long the latency of a lookup is used to predict that of later lookups."""
_SLOW_LOOKUP_S: Final = 0.0003
"""Latency below which a lookup has not waited long enough for the disk to matter."""
_RUSAGE_SCOPE: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)
type Database = Any
"""A `plyvel.DB`, usable from any thread until `close`. Every method may raise one of `DATABASE_ERRORS`."""
type Item = tuple[bytes, bytes]


class SstableOptions(NamedTuple):
    """SSTable settings of a LevelDB database. `constants.py` explains the values."""

    file_bytes: int
    files_open: int
    bloom_bits: int
    """Bloom filter bits per key, or 0 for no filter."""


_KEYS_OPTIONS: Final = SstableOptions(
    constants.KEYS_FILE_BYTES, constants.KEYS_OPEN_FILES_MAX, constants.KEYS_BLOOM_BITS
)
_VALUES_OPTIONS: Final = SstableOptions(constants.VALUES_FILE_BYTES, constants.VALUES_OPEN_FILES_MAX, bloom_bits=0)


class KeyStoreManager:
    """Creates, opens and removes the key stores in a node's `keys/` directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.on_failure: Callable[[StorageError], None] = lambda _error: None
        """Callback for every key store error. It runs on the thread that hit the error."""
        self._open_stores: WeakSet[LevelDbKeyStore] = WeakSet()
        self.cache_bytes = constants.KEYS_CACHE_BYTES
        """Maximum size of each store's read cache."""

    def create_store(self) -> LevelDbKeyStore:
        """Creates an empty store with a previously unused name. Raises StorageError."""
        try:
            self.path.mkdir(mode=0o700, exist_ok=True)
            last = max((int(name) for name in self._list_store_names() if name.isdecimal()), default=0)
            path = self.path / str(last + 1)
            (path / _VALUES_NAME).mkdir(mode=0o700, parents=True)  # LevelDB would not report why mkdir failed
            store = self._open(path, create=True)
            sync_directory(self.path)
            sync_directory(self.path.parent)
        except OSError as error:
            raise KeyStoreError(f"cannot create a key store in {self.path}: {format_os_error(error)}") from error
        return store

    def open_store(self, name: str) -> LevelDbKeyStore:
        """Opens an existing store by name. Raises DataDirectoryError if it does not exist, or StorageError."""
        path = self.path / name
        if not path.is_dir():
            raise DataDirectoryError(f"damaged data directory: {path} is missing; {CORRUPTION_ADVICE}")
        return self._open(path, create=False)

    def _report_failure(self, error: StorageError) -> None:
        self.on_failure(error)  # resolved on each call, because the callback is assigned later

    def _open(self, path: Path, *, create: bool) -> LevelDbKeyStore:
        store = LevelDbKeyStore(path, self.cache_bytes, create=create, on_failure=self._report_failure)
        self._open_stores.add(store)
        return store

    def remove(self, name: str) -> None:
        """Removes a store. Files that cannot be deleted now are deleted at the next startup."""
        shutil.rmtree(self.path / name, ignore_errors=True)

    def remove_all_except(self, name: str) -> None:
        """Removes all stores except `name`. The others are left over from superseded or partially received
        snapshots."""
        for store_name in self._list_store_names():
            if store_name != name:
                self.remove(store_name)

    def check_files(self) -> None:
        """Raises StorageError if the `keys/` directory was deleted while a store is open."""
        if self._open_stores:
            check_in_place(self.path)

    def can_create_files(self) -> bool:
        """Returns whether a file can be created in the `keys/` directory."""
        probe_file = self.path / "trial"
        try:
            probe_file.touch(0o600)
            probe_file.unlink()
        except OSError:
            return False
        return True

    def leak_open_stores(self) -> None:
        """Leaks the open stores at process exit, so that neither `close` nor the interpreter closes them.

        Other threads may still be reading any store, including one that a snapshot from the leader has replaced, and
        closing LevelDB during a read would crash the process. No data is lost, because the WAL contains every write."""
        for store in self._open_stores:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(store))
        self._open_stores.clear()

    def close(self) -> None:
        for store in self._open_stores:
            store.close()

    def _list_store_names(self) -> list[str]:
        return [path.name for path in self.path.iterdir()] if self.path.exists() else []


class LevelDbKeyStore:
    """Implements `state/kv/ordered_store.py` with two LevelDB databases: one for the values and one for all other
    records."""

    def __init__(
        self,
        path: Path,
        cache_bytes: int,
        *,
        create: bool,
        on_failure: Callable[[StorageError], None] = lambda _error: None,
    ) -> None:
        self._path = path
        self._on_failure = on_failure
        self._last_lookup_s = self._last_io_wait_s = 0.0
        try:
            if not create:
                self._delete_leveldb_logs()
            self._db = open_database(path, cache_bytes // 2, _KEYS_OPTIONS, create=create)
            self._values = open_database(path / _VALUES_NAME, cache_bytes // 2, _VALUES_OPTIONS, create=create)
        except DATABASE_ERRORS as error:
            raise self._report_error("open", error) from error
        self._prefetcher = SstablePrefetcher(path)

    def _delete_leveldb_logs(self) -> None:
        """Deletes LevelDB's own log files. Raises OSError.

        Everything that `sync` flushed is in SSTables, and the node's WAL contains the rest. After a power failure,
        LevelDB's log may have holes that prevent the database from opening. It may also be owned by root, if root saved
        a snapshot from the stopped node."""
        for path in self._path.rglob("*.log"):
            path.unlink()

    def _select_database(self, key: bytes) -> Database:
        return self._values if key[0] == _VALUE_PREFIX else self._db

    @property
    def name(self) -> str:
        return self._path.name

    @property
    def has_fast_reads(self) -> bool:
        """Whether the store was read recently and no recent read waited for disk I/O."""
        now_s = monotonic()
        return now_s - self._last_lookup_s < _LATENCY_WINDOW_S <= now_s - self._last_io_wait_s

    def _read[T](self, read: Callable[..., T], first_key: bytes, *arguments: object) -> T:
        """Calls `read` with the database of `first_key`, and records whether it waited for disk I/O.

        The latency alone does not tell, because plyvel releases the GIL, and a busy node is slow to return it."""
        disk_reads, started_s = _count_disk_reads(), monotonic()
        try:
            result = read(self._select_database(first_key), *arguments)
        except DATABASE_ERRORS as error:
            raise self._report_error("read", error) from error
        self._last_lookup_s = now_s = monotonic()
        if now_s - started_s > _SLOW_LOOKUP_S and _count_disk_reads() > disk_reads:
            self._last_io_wait_s = now_s
            self._prefetcher.maybe_prefetch(now_s)
        return result

    def get(self, key: bytes) -> bytes | None:
        return self.get_all([key])[0]

    def get_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._read(_get_all, keys[0], keys) if keys else []

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes]) -> list[Item | None]:
        return self._read(_seek_all, starts[0], starts, stops) if starts else []

    def scan(self, start: bytes, stop: bytes, items_max: int) -> tuple[list[Item], bool]:
        return self._read(_scan, start, start, stop, items_max)

    def write(self, items: list[Item], removed: list[bytes] | None = None) -> None:
        try:
            for db, is_values_db in ((self._values, True), (self._db, False)):
                puts = [item for item in items if (item[0][0] == _VALUE_PREFIX) == is_values_db]
                deletes = [key for key in removed if (key[0] == _VALUE_PREFIX) == is_values_db] if removed else []
                if puts or deletes:
                    _write(db, puts, deletes)
        except DATABASE_ERRORS as error:
            raise self._report_error("write", error) from error

    def sync(self, marks: list[Item]) -> None:
        """Flushes all previous writes to synced SSTables, then writes and flushes the records that store the synced
        revision (`marks`).

        A synced write to LevelDB's own log is not sufficient, because a power failure may drop earlier writes from the
        middle of that log."""
        try:
            # Flush the values first so that the marks get their own SSTable. A shared SSTable's key range would overlap
            # all later values and trigger compactions.
            _flush_memtable(self._values, self._path / _VALUES_NAME)
            for db, path in ((self._values, self._path / _VALUES_NAME), (self._db, self._path)):
                _write(db, [mark for mark in marks if self._select_database(mark[0]) is db])
                _flush_memtable(db, path)
        except DATABASE_ERRORS as error:
            raise self._report_error("sync", error) from error

    def corruption_error(self, detail: str) -> StorageError:
        return self._report_error("use", OSError(detail))

    def reclaim_space(self, start: bytes, stop: bytes) -> None:
        try:
            # LevelDB would flush its memtable even for an empty range.
            if self._select_database(start).approximate_size(start, stop):
                self._select_database(start).compact_range(start=start, stop=stop)
        except DATABASE_ERRORS as error:
            raise self._report_error("compact", error) from error

    def close(self) -> None:
        self._db.close()
        self._values.close()

    def _report_error(self, operation: str, error: Exception) -> KeyStoreError:
        failure = KeyStoreError(f"cannot {operation} the keys in {self._path}: {format_os_error(error)}")
        failure.__cause__ = error
        self._on_failure(failure)
        return failure


def _count_disk_reads() -> int:
    """Returns a number that grows whenever this thread reads from a disk, through a mapped file or a system call."""
    usage = resource.getrusage(_RUSAGE_SCOPE)
    return usage.ru_majflt + usage.ru_inblock


def _get_all(db: Database, keys: Sequence[bytes]) -> list[bytes | None]:
    return [db.get(key, verify_checksums=True) for key in keys]


# These functions use raw iterators. plyvel's other iterator ends without an error if the last block is unreadable.


def _seek_all(db: Database, starts: Sequence[bytes], stops: Sequence[bytes]) -> list[Item | None]:
    items: list[Item | None] = []
    with db.raw_iterator(verify_checksums=True) as iterator:
        for start, stop in zip(starts, stops, strict=True):
            iterator.seek(start)
            items.append((key, iterator.value()) if iterator.valid() and (key := iterator.key()) < stop else None)
    return items


def _scan(db: Database, start: bytes, stop: bytes, items_max: int) -> tuple[list[Item], bool]:
    items: list[Item] = []
    remaining_bytes = constants.KEYS_SCAN_BYTES
    with db.raw_iterator(verify_checksums=True) as iterator:
        iterator.seek(start)
        while iterator.valid() and (key := iterator.key()) < stop:
            if len(items) == items_max or remaining_bytes < 0:
                return items, False
            value = iterator.value()
            items.append((key, value))
            remaining_bytes -= len(value)
            iterator.next()
    return items, True


def _write(db: Database, items: Iterable[Item], removed: Iterable[bytes] = ()) -> None:
    batch = db.write_batch()
    for key, value in items:
        batch.put(key, value)
    for key in removed:
        batch.delete(key)
    batch.write()


def _flush_memtable(db: Database, path: Path) -> None:
    """Flushes LevelDB's memtable to synced SSTables. Raises one of `DATABASE_ERRORS`.

    `compact_range` triggers the flush but does not report failures. If LevelDB cannot create its next log file, it
    silently skips the flush and continues with the current log. Success is therefore verified from the files: LevelDB
    deletes the old logs once the SSTables that replace them are durable.

    If LevelDB cannot create any other file, it records the error and rejects all further writes. This function
    therefore checks first that files can be created. If that check fails, nothing has changed and the call can be
    retried."""
    with ExitStack() as stack:
        for _ in range(_FLUSH_FILES_MAX):
            stack.enter_context(TemporaryFile(dir=path))
    logs_before = set(path.glob("*.log"))
    db.compact_range(**_EMPTY_RANGE)
    logs_after = set(path.glob("*.log"))
    if not logs_after or logs_after & logs_before:
        db.write_batch(sync=True).write()  # raises LevelDB's background error, if any
        raise OSError(errno.EAGAIN, "LevelDB could not create a file", str(path))


def open_database(path: Path, cache_bytes: int, options: SstableOptions, *, create: bool) -> Database:
    """Opens or creates a LevelDB database. Raises one of `DATABASE_ERRORS` on failure, including a truncated
    SSTable."""
    _disable_info_log(path)
    db = _open_leveldb(path, cache_bytes, options, create=create)
    try:
        _check_sstable_sizes(db, path)
    except BaseException:
        db.close()
        raise
    return db


def start_background_thread() -> None:
    """Starts LevelDB's single background thread by compacting a scratch database.

    Otherwise LevelDB starts the thread at the first snapshot, and aborts the process if it has reached its thread limit
    by then. Does nothing if there is no writable temporary directory."""
    with (
        suppress(*DATABASE_ERRORS),
        TemporaryDirectory(prefix="rocinante-") as directory,
        closing(_open_leveldb(Path(directory), constants.KEYS_WRITE_BUFFER_BYTES, _VALUES_OPTIONS, create=True)) as db,
    ):
        db.compact_range(**_EMPTY_RANGE)


def _disable_info_log(path: Path) -> None:
    """Disables LevelDB's info log, the file `LOG`, which would grow for the lifetime of the process.

    LevelDB runs without that file if it can neither rename nor open it, so `LOG` is created as a directory and
    `LOG.old` as a file."""
    path.mkdir(mode=0o700, exist_ok=True)
    info_log = path / "LOG"
    if info_log.is_file():
        info_log.replace(path / "LOG.old")
    (path / "LOG.old").touch(0o600)
    info_log.mkdir(mode=0o700, exist_ok=True)


def _check_sstable_sizes(db: Database, path: Path) -> None:
    """Raises OSError if any SSTable is truncated, as can happen in a copy taken while the node was running. LevelDB
    itself would detect this only on reading the missing part."""
    expected_bytes = db.approximate_size(*_FULL_RANGE)
    actual_bytes = 0
    for table in path.glob("*.ldb"):
        with suppress(FileNotFoundError):  # removed by a concurrent compaction
            actual_bytes += table.stat().st_size
    if actual_bytes < expected_bytes == db.approximate_size(*_FULL_RANGE):
        raise OSError(
            f"the SSTables in {path} are truncated: they have {actual_bytes} bytes instead of {expected_bytes}"
        )


def _open_leveldb(path: Path, cache_bytes: int, options: SstableOptions, *, create: bool) -> Database:
    return plyvel.DB(
        str(path),
        create_if_missing=create,
        error_if_exists=create,
        paranoid_checks=True,  # otherwise a compaction gives corrupt values a valid checksum
        write_buffer_size=constants.KEYS_WRITE_BUFFER_BYTES,
        max_file_size=options.file_bytes,
        max_open_files=options.files_open,
        lru_cache_size=cache_bytes,
        bloom_filter_bits=options.bloom_bits,
    )
