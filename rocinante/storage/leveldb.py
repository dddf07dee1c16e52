"""LevelDB implementation of the on-disk key store. `state/kv/disk_layout.py` describes the record layout.

Writes are atomic but not synced. `sync` makes them durable, and the WAL is compacted only after that. A power failure
may lose any later write, but never part of one, and the WAL still contains all of them.

Each store has its own directory under `keys/`, so a new store can be populated while the current one serves reads.

A store consists of two databases. Items with the key prefix "r" are the values. They are written in key order, so
LevelDB never needs to compact them. In a shared database, compactions would rewrite them repeatedly."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from time import monotonic
from typing import Any, Final, NamedTuple, TypeAlias
from weakref import WeakSet

import plyvel

from rocinante import native
from rocinante.errors import DataDirectoryError, StorageError
from rocinante.files import sync_directory
from rocinante.native.ordered_store import BulkScanner, Item, OrderedKeyValueStore, T
from rocinante.storage import constants
from rocinante.storage.directory import CORRUPTION_ADVICE, check_in_place, format_os_error
from rocinante.storage.mmap_prefetch import SstablePrefetcher
from rocinante.storage.types import KeyStoreError

DATABASE_ERRORS: Final = (plyvel.Error, OSError)
"""Exception types that a database operation may raise."""
_EMPTY_RANGE: Final = (b"\xff\xfe", b"\xff\xff")
"""A key range that is always empty."""
_FULL_RANGE: Final = (b"", b"\xff\xff\xff")
"""A key range that covers all keys."""
_VALUES_NAME: Final = "values"
_FLUSH_FILES_MAX: Final = 4
"""Maximum number of new files that LevelDB has open during a memtable flush."""
_VALUE_PREFIX: Final = ord("r")
_LATENCY_WINDOW_S: Final = 1.0
"""How long the latency of a lookup is used to predict that of later lookups."""
_INITIAL_SCAN_ITEMS: Final = 16
"""Number of items in the first batch of a scan, which is read before the item sizes are known."""
_SLOW_LOOKUP_S: Final = 0.0003
"""Latency above which a lookup is assumed to have waited for disk I/O."""
Database: TypeAlias = "native.compiled.NativeLevelDb | PlyvelDatabase"
"""A LevelDB database, usable from any thread until `close`. Every method may raise one of `DATABASE_ERRORS`."""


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

    def create_store(self) -> OrderedKeyValueStore:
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

    def open_store(self, name: str) -> OrderedKeyValueStore:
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
    """A `OrderedKeyValueStore` backed by two LevelDB databases: one for the values and one for all other records."""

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
        last_lookup_s, last_io_wait_s = self._get_lookup_times()
        now_s = monotonic()
        return now_s - last_lookup_s < _LATENCY_WINDOW_S <= now_s - last_io_wait_s

    def _get_lookup_times(self) -> tuple[float, float]:
        """Returns the times of the last lookup and of the last lookup that waited for disk I/O, across both
        databases."""
        db, values = self._db.lookup_times(), self._values.lookup_times()
        return max(db[0], values[0]), max(db[1], values[1])

    def _maybe_prefetch(self) -> None:
        self._prefetcher.maybe_prefetch(self._get_lookup_times()[1])

    def _read(self, read: Callable[..., T], *arguments: object) -> T:
        try:
            result = read(*arguments)
        except DATABASE_ERRORS as error:
            raise self._report_error("read", error) from error
        self._maybe_prefetch()
        return result

    def get(self, key: bytes) -> bytes | None:
        return self._read(self._select_database(key).get, key)

    def get_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._read(self._select_database(keys[0]).get_all, keys) if keys else []

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes]) -> list[Item | None]:
        return self._read(self._select_database(starts[0]).seek_all, starts, stops) if starts else []

    def scan(self, start: bytes, stop: bytes, items_max: int) -> tuple[list[Item], bool]:
        return self._read(self._select_database(start).scan, start, stop, items_max, constants.KEYS_SCAN_BYTES)

    @property
    def bulk_scanner(self) -> BulkScanner | None:
        if isinstance(self._db, PlyvelDatabase) or isinstance(self._values, PlyvelDatabase):
            return None
        return BulkScanner(self._db, self._values, self._wrap_scan_iterator)

    def _wrap_scan_iterator(self, iterator: Iterator[T]) -> Iterator[T]:
        try:
            for part in iterator:
                self._maybe_prefetch()
                yield part
        except DATABASE_ERRORS as error:
            raise self._report_error("read", error) from error

    def write(self, items: list[Item], removed: list[bytes] | None = None) -> None:
        try:
            for db, is_values_db in ((self._values, True), (self._db, False)):
                puts = [item for item in items if (item[0][0] == _VALUE_PREFIX) == is_values_db]
                deletes = [key for key in removed if (key[0] == _VALUE_PREFIX) == is_values_db] if removed else []
                if puts or deletes:
                    db.write(puts, deletes, False)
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
                db.write([mark for mark in marks if self._select_database(mark[0]) is db], [], False)
                _flush_memtable(db, path)
        except DATABASE_ERRORS as error:
            raise self._report_error("sync", error) from error

    def corruption_error(self, detail: str) -> StorageError:
        return self._report_error("use", OSError(detail))

    def reclaim_space(self, start: bytes, stop: bytes) -> None:
        try:
            # LevelDB would flush its memtable even for an empty range.
            if self._select_database(start).size(start, stop):
                self._select_database(start).compact(start, stop)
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


def _flush_memtable(db: Database, path: Path) -> None:
    """Flushes LevelDB's memtable to synced SSTables. Raises one of `DATABASE_ERRORS`.

    `compact` triggers the flush but does not report failures. If LevelDB cannot create its next log file, it silently
    skips the flush and continues with the current log. Success is therefore verified from the files: LevelDB deletes
    the old logs once the SSTables that replace them are durable.

    If LevelDB cannot create any other file, it records the error and rejects all further writes. This function
    therefore checks first that files can be created. If that check fails, nothing has changed and the call can be
    retried."""
    with ExitStack() as stack:
        for _ in range(_FLUSH_FILES_MAX):
            stack.enter_context(TemporaryFile(dir=path))
    logs_before = set(path.glob("*.log"))
    db.compact(*_EMPTY_RANGE)
    logs_after = set(path.glob("*.log"))
    if not logs_after or logs_after & logs_before:
        db.write([], [], True)  # raises LevelDB's background error, if any
        raise OSError(errno.EAGAIN, "LevelDB could not create a file", str(path))


def _resolve_symbol(name: str) -> int:
    """Returns the address of a function in the LevelDB library that plyvel is linked against. Raises AttributeError."""
    library = ctypes.CDLL(str(sys.modules["plyvel._plyvel"].__file__))
    return ctypes.cast(getattr(library, name), ctypes.c_void_p).value or 0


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
        db.compact(*_EMPTY_RANGE)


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
    expected_bytes = db.size(*_FULL_RANGE)
    actual_bytes = 0
    for table in path.glob("*.ldb"):
        with suppress(FileNotFoundError):  # removed by a concurrent compaction
            actual_bytes += table.stat().st_size
    if actual_bytes < expected_bytes == db.size(*_FULL_RANGE):
        raise OSError(
            f"the SSTables in {path} are truncated: they have {actual_bytes} bytes instead of {expected_bytes}"
        )


def _open_leveldb(path: Path, cache_bytes: int, options: SstableOptions, *, create: bool) -> Database:
    try:
        return native.compiled.NativeLevelDb(
            _resolve_symbol,
            os.fsencode(path),
            create,
            cache_bytes=cache_bytes,
            write_buffer_bytes=constants.KEYS_WRITE_BUFFER_BYTES,
            **options._asdict(),
        )
    # The C extension is not built, or this plyvel links LevelDB statically and hides its symbols.
    except AttributeError:
        return PlyvelDatabase(path, cache_bytes, options, create=create)


class PlyvelDatabase:
    """A plyvel-based fallback with the interface of `native.compiled.NativeLevelDb`. It may also raise plyvel.Error.

    plyvel releases the GIL for each item. In a busy process every release causes a thread switch, so a batch of a
    thousand items takes longer than the requests that produced it. The C extension calls the same library without this
    overhead."""

    def __init__(self, path: Path, cache_bytes: int, options: SstableOptions, *, create: bool) -> None:
        self._db: Any = plyvel.DB(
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
        self._last_lookup_s = self._last_io_wait_s = 0.0

    def lookup_times(self) -> tuple[float, float]:
        return self._last_lookup_s, self._last_io_wait_s

    def _record_latency(self, started_s: float) -> None:
        self._last_lookup_s = monotonic()
        if self._last_lookup_s - started_s > _SLOW_LOOKUP_S:
            self._last_io_wait_s = self._last_lookup_s

    def close(self) -> None:
        self._db.close()

    def get(self, key: bytes, /) -> bytes | None:
        started_s = monotonic()
        value: bytes | None = self._db.get(key, verify_checksums=True)
        self._record_latency(started_s)
        return value

    def get_all(self, keys: Sequence[bytes], /) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes], /) -> list[Item | None]:
        return [next(iter(self.scan(start, stop, 1, 0)[0]), None) for start, stop in zip(starts, stops, strict=True)]

    def scan(self, start: bytes, stop: bytes, items_max: int, bytes_max: int, /) -> tuple[list[Item], bool]:
        items: list[Item] = []
        batch_size, started_s = _INITIAL_SCAN_ITEMS, monotonic()
        with self._db.iterator(start=start, stop=stop, verify_checksums=True) as iterator:
            while len(items) < items_max:
                batch_size = min(batch_size, items_max - len(items))
                batch = list(islice(iterator, batch_size))
                if not items:
                    self._record_latency(started_s)
                items += batch
                if len(batch) < batch_size:
                    return items, True
                if sum([len(value) for _, value in batch]) > bytes_max:
                    break
                batch_size *= 4
        return items, False

    def write(self, items: list[Item], removed: list[bytes], synced: bool, /) -> None:
        with self._db.write_batch(transaction=True, sync=synced) as batch:
            for key, value in items:
                batch.put(key, value)
            for key in removed:
                batch.delete(key)

    def size(self, start: bytes, stop: bytes, /) -> int:
        size_bytes: int = self._db.approximate_size(start, stop)
        return size_bytes

    def compact(self, start: bytes, stop: bytes, /) -> None:
        self._db.compact_range(start=start, stop=stop)
