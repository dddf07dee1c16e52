"""LevelDB implementation of the on-disk key store. `state/kv/records.py` describes the record layout.

Writes are atomic but not synced. `settle` makes them durable, and the WAL is compacted only after that. A power failure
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
from rocinante.native.ordered_store import Item, KeyStore, T, Walks
from rocinante.storage import bounds
from rocinante.storage.directory import ADVICE, reason
from rocinante.storage.mmap_prefetch import MappedFiles
from rocinante.storage.snapshots import sync_directory
from rocinante.storage.types import KeysError

FAILURES: Final = (plyvel.Error, OSError)
"""Exception types that a database operation may raise."""
_BEHIND_ALL: Final = (b"\xff\xfe", b"\xff\xff")
"""A key range that is always empty."""
_EVERYTHING: Final = (b"", b"\xff\xff\xff")
"""A key range that covers all keys."""
_VALUES_NAME: Final = "values"
_FILES_TOGETHER: Final = 4
"""Maximum number of new files that LevelDB has open during a memtable flush."""
_IN_ORDER: Final = ord("r")
_TRUST_S: Final = 1.0
"""How long the latency of a lookup is used to predict that of later lookups."""
_FIRST_ITEMS: Final = 16
"""Number of items in the first batch of a scan, which is read before the item sizes are known."""
_WAIT_S: Final = 0.0003
"""Latency above which a lookup is assumed to have waited for disk I/O."""
Database: TypeAlias = "native.compiled.NativeLevelDb | ByPlyvel"
"""A LevelDB database, usable from any thread until `close`. Every method may raise one of `DATABASE_ERRORS`."""


class Tables(NamedTuple):
    """SSTable settings of a LevelDB database. `bounds.py` explains the values."""

    file_bytes: int
    files_open: int
    bloom_bits: int
    """Bloom filter bits per key, or 0 for no filter."""


_KEYS: Final = Tables(bounds.KEYS_FILE_BYTES, bounds.KEYS_FILES_OPEN, bounds.KEYS_BLOOM_BITS)
_VALUES: Final = Tables(bounds.VALUES_FILE_BYTES, bounds.VALUES_FILES_OPEN, bloom_bits=0)


class OrderedStores:
    """Creates, opens and removes the key stores in a node's `keys/` directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.on_failure: Callable[[StorageError], None] = lambda _error: None
        """Callback for every key store error. It runs on the thread that hit the error."""
        self._opened: WeakSet[OrderedStore] = WeakSet()
        self.cache_bytes = bounds.KEYS_CACHE_BYTES
        """Maximum size of each store's read cache."""

    def make(self) -> KeyStore:
        """Creates an empty store with a previously unused name. Raises StorageError."""
        try:
            self.path.mkdir(mode=0o700, exist_ok=True)
            last = max((int(name) for name in self._names() if name.isdecimal()), default=0)
            path = self.path / str(last + 1)
            (path / _VALUES_NAME).mkdir(mode=0o700, parents=True)  # LevelDB would not report why mkdir failed
            store = self._open(path, create=True)
            sync_directory(self.path)
            sync_directory(self.path.parent)
        except OSError as error:
            raise KeysError(f"cannot create a key store in {self.path}: {reason(error)}") from error
        return store

    def find(self, name: str) -> KeyStore:
        """Opens an existing store by name. Raises DataDirectoryError if it does not exist, or StorageError."""
        path = self.path / name
        if not path.is_dir():
            raise DataDirectoryError(f"damaged data directory: {path} is missing; {ADVICE}")
        return self._open(path, create=False)

    def _tell(self, error: StorageError) -> None:
        self.on_failure(error)  # resolved on each call, because the callback is assigned later

    def _open(self, path: Path, *, create: bool) -> OrderedStore:
        store = OrderedStore(path, self.cache_bytes, create=create, on_failure=self._tell)
        self._opened.add(store)
        return store

    def remove(self, name: str) -> None:
        """Removes a store. Files that cannot be deleted now are deleted at the next startup."""
        shutil.rmtree(self.path / name, ignore_errors=True)

    def keep_only(self, name: str) -> None:
        """Removes all stores except `name`. The others are left over from superseded or partially received
        snapshots."""
        for each in self._names():
            if each != name:
                self.remove(each)

    def takes_files(self) -> bool:
        """Returns whether a file can be created in the `keys/` directory."""
        trial = self.path / "trial"
        try:
            trial.touch(0o600)
            trial.unlink()
        except OSError:
            return False
        return True

    def leave_open(self) -> None:
        """Leaks the open stores at process exit, so that neither `close` nor the interpreter closes them.

        Other threads may still be reading any store, including one that a snapshot from the leader has replaced, and
        closing LevelDB during a read would crash the process. No data is lost, because the WAL contains every write."""
        for store in self._opened:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(store))
        self._opened.clear()

    def close(self) -> None:
        for store in self._opened:
            store.close()

    def _names(self) -> list[str]:
        return [path.name for path in self.path.iterdir()] if self.path.exists() else []


class OrderedStore:
    """A `KeyStore` backed by two LevelDB databases: one for the values and one for all other records."""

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
                self._drop_unsettled()
            self._db = open_database(path, cache_bytes // 2, _KEYS, create=create)
            self._values = open_database(path / _VALUES_NAME, cache_bytes // 2, _VALUES, create=create)
        except FAILURES as error:
            raise self._failed("open", error) from error
        self._files = MappedFiles(path)

    def _drop_unsettled(self) -> None:
        """Deletes LevelDB's own log files. Raises OSError.

        Everything that `settle` flushed is in SSTables, and the node's WAL contains the rest. After a power failure,
        LevelDB's log may have holes that prevent the database from opening. It may also be owned by root, if root saved
        a snapshot from the stopped node."""
        for path in self._path.rglob("*.log"):
            path.unlink()

    def _of(self, key: bytes) -> Database:
        return self._values if key[0] == _IN_ORDER else self._db

    @property
    def name(self) -> str:
        return self._path.name

    @property
    def is_quick(self) -> bool:
        """Whether the store was read recently and no recent read waited for disk I/O."""
        looked_s, waited_s = self._pace()
        now_s = monotonic()
        return now_s - looked_s < _TRUST_S <= now_s - waited_s

    def _pace(self) -> tuple[float, float]:
        """Returns the times of the last lookup and of the last lookup that waited for disk I/O, across both
        databases."""
        db, values = self._db.lookup_times(), self._values.lookup_times()
        return max(db[0], values[0]), max(db[1], values[1])

    def _has_read(self) -> None:
        self._files.has_read(self._pace()[1])

    def _read(self, read: Callable[..., T], *arguments: object) -> T:
        try:
            found = read(*arguments)
        except FAILURES as error:
            raise self._failed("read", error) from error
        self._has_read()
        return found

    def get(self, key: bytes) -> bytes | None:
        return self._read(self._of(key).get, key)

    def get_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._read(self._of(keys[0]).get_all, keys) if keys else []

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes]) -> list[Item | None]:
        return self._read(self._of(starts[0]).seek_all, starts, stops) if starts else []

    def scan(self, start: bytes, stop: bytes, items_max: int) -> tuple[list[Item], bool]:
        return self._read(self._of(start).scan, start, stop, items_max, bounds.KEYS_SCAN_BYTES)

    @property
    def walks(self) -> Walks | None:
        if isinstance(self._db, ByPlyvel) or isinstance(self._values, ByPlyvel):
            return None
        return Walks(self._db, self._values, self._guarded)

    def _guarded(self, found: Iterator[T]) -> Iterator[T]:
        try:
            for part in found:
                self._has_read()
                yield part
        except FAILURES as error:
            raise self._failed("read", error) from error

    def write(self, items: list[Item], removed: list[bytes] | None = None) -> None:
        try:
            for db, is_in_order in ((self._values, True), (self._db, False)):
                some = [item for item in items if (item[0][0] == _IN_ORDER) == is_in_order]
                gone = [key for key in removed if (key[0] == _IN_ORDER) == is_in_order] if removed else []
                if some or gone:
                    db.write(some, gone, False)
        except FAILURES as error:
            raise self._failed("write", error) from error

    def settle(self, marks: list[Item]) -> None:
        """Flushes all previous writes to synced SSTables, then writes and flushes the marks.

        A synced write to LevelDB's own log is not sufficient, because a power failure may drop earlier writes from the
        middle of that log."""
        try:
            # Flush the values first so that the marks get their own SSTable. A shared SSTable's key range would overlap
            # all later values and trigger compactions.
            _flush(self._values, self._path / _VALUES_NAME)
            for db, path in ((self._values, self._path / _VALUES_NAME), (self._db, self._path)):
                db.write([mark for mark in marks if self._of(mark[0]) is db], [], False)
                _flush(db, path)
        except FAILURES as error:
            raise self._failed("sync", error) from error

    def damaged(self, what: str) -> StorageError:
        return self._failed("use", OSError(what))

    def reclaim(self, start: bytes, stop: bytes) -> None:
        try:
            if self._of(start).size(start, stop):  # LevelDB would flush its memtable even for an empty range
                self._of(start).compact(start, stop)
        except FAILURES as error:
            raise self._failed("compact", error) from error

    def close(self) -> None:
        self._db.close()
        self._values.close()

    def _failed(self, what: str, error: Exception) -> KeysError:
        failure = KeysError(f"cannot {what} the keys in {self._path}: {reason(error)}")
        failure.__cause__ = error
        self._on_failure(failure)
        return failure


def _flush(db: Database, path: Path) -> None:
    """Flushes LevelDB's memtable to synced SSTables. Raises one of `DATABASE_ERRORS`.

    `compact` triggers the flush but does not report failures. If LevelDB cannot create its next log file, it silently
    skips the flush and continues with the current log. Success is therefore verified from the files: LevelDB deletes
    the old logs once the SSTables that replace them are durable.

    If LevelDB cannot create any other file, it records the error and rejects all further writes. This function
    therefore checks first that files can be created. If that check fails, nothing has changed and the call can be
    retried."""
    with ExitStack() as opened:
        for _ in range(_FILES_TOGETHER):
            opened.enter_context(TemporaryFile(dir=path))
    before = set(path.glob("*.log"))
    db.compact(*_BEHIND_ALL)
    now = set(path.glob("*.log"))
    if not now or now & before:
        db.write([], [], True)  # raises LevelDB's background error, if any
        raise OSError(errno.EAGAIN, "LevelDB could not create a file", str(path))


def _address_of(name: str) -> int:
    """Returns the address of a function in the LevelDB library that plyvel is linked against. Raises AttributeError."""
    library = ctypes.CDLL(str(sys.modules["plyvel._plyvel"].__file__))
    return ctypes.cast(getattr(library, name), ctypes.c_void_p).value or 0


def open_database(path: Path, cache_bytes: int, tables: Tables, *, create: bool) -> Database:
    """Opens or creates a LevelDB database. Raises one of `DATABASE_ERRORS` on failure, including a truncated
    SSTable."""
    _keep_quiet(path)
    db = _opened(path, cache_bytes, tables, create=create)
    try:
        _check_tables(db, path)
    except BaseException:
        db.close()
        raise
    return db


def start_background_thread() -> None:
    """Starts LevelDB's single background thread by compacting a scratch database.

    Otherwise LevelDB starts the thread at the first snapshot, and aborts the process if it has reached its thread limit
    by then. Does nothing if there is no writable temporary directory."""
    with (
        suppress(*FAILURES),
        TemporaryDirectory(prefix="rocinante-") as directory,
        closing(_opened(Path(directory), bounds.KEYS_BUFFER_BYTES, _VALUES, create=True)) as db,
    ):
        db.compact(*_BEHIND_ALL)


def _keep_quiet(path: Path) -> None:
    """Disables LevelDB's info log, the file `LOG`, which would grow for the lifetime of the process.

    LevelDB runs without that file if it can neither rename nor open it, so `LOG` is created as a directory and
    `LOG.old` as a file."""
    path.mkdir(mode=0o700, exist_ok=True)
    text = path / "LOG"
    if text.is_file():
        text.replace(path / "LOG.old")
    (path / "LOG.old").touch(0o600)
    text.mkdir(mode=0o700, exist_ok=True)


def _check_tables(db: Database, path: Path) -> None:
    """Raises OSError if any SSTable is truncated, as can happen in a copy taken while the node was running. LevelDB
    itself would detect this only on reading the missing part."""
    written = db.size(*_EVERYTHING)
    found = 0
    for table in path.glob("*.ldb"):
        with suppress(FileNotFoundError):  # removed by a concurrent compaction
            found += table.stat().st_size
    if found < written == db.size(*_EVERYTHING):
        raise OSError(f"the SSTables in {path} are truncated: they have {found} bytes instead of {written}")


def _opened(path: Path, cache_bytes: int, tables: Tables, *, create: bool) -> Database:
    try:
        return native.compiled.NativeLevelDb(
            _address_of,
            os.fsencode(path),
            create,
            cache_bytes=cache_bytes,
            write_buffer_bytes=bounds.KEYS_BUFFER_BYTES,
            **tables._asdict(),
        )
    except AttributeError:  # the C extension is not built, or this plyvel links LevelDB statically and hides its symbols
        return ByPlyvel(path, cache_bytes, tables, create=create)


class ByPlyvel:
    """A plyvel-based fallback with the interface of `native.compiled.NativeLevelDb`. It may also raise plyvel.Error.

    plyvel releases the GIL for each item. In a busy process every release causes a thread switch, so a batch of a
    thousand items takes longer than the requests that produced it. The C extension calls the same library without this
    overhead."""

    def __init__(self, path: Path, cache_bytes: int, tables: Tables, *, create: bool) -> None:
        self._db: Any = plyvel.DB(
            str(path),
            create_if_missing=create,
            error_if_exists=create,
            paranoid_checks=True,  # otherwise a compaction gives corrupt values a valid checksum
            write_buffer_size=bounds.KEYS_BUFFER_BYTES,
            max_file_size=tables.file_bytes,
            max_open_files=tables.files_open,
            lru_cache_size=cache_bytes,
            bloom_filter_bits=tables.bloom_bits,
        )
        self._looked_s = self._waited_s = 0.0

    def lookup_times(self) -> tuple[float, float]:
        return self._looked_s, self._waited_s

    def _note_pace(self, began_s: float) -> None:
        self._looked_s = monotonic()
        if self._looked_s - began_s > _WAIT_S:
            self._waited_s = self._looked_s

    def close(self) -> None:
        self._db.close()

    def get(self, key: bytes, /) -> bytes | None:
        began_s = monotonic()
        found: bytes | None = self._db.get(key, verify_checksums=True)
        self._note_pace(began_s)
        return found

    def get_all(self, keys: Sequence[bytes], /) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes], /) -> list[Item | None]:
        return [next(iter(self.scan(start, stop, 1, 0)[0]), None) for start, stop in zip(starts, stops, strict=True)]

    def scan(self, start: bytes, stop: bytes, items_max: int, bytes_max: int, /) -> tuple[list[Item], bool]:
        items: list[Item] = []
        wanted, began_s = _FIRST_ITEMS, monotonic()
        with self._db.iterator(start=start, stop=stop, verify_checksums=True) as found:
            while len(items) < items_max:
                wanted = min(wanted, items_max - len(items))
                some = list(islice(found, wanted))
                if not items:
                    self._note_pace(began_s)
                items += some
                if len(some) < wanted:
                    return items, True
                if sum([len(value) for _, value in some]) > bytes_max:
                    break
                wanted *= 4
        return items, False

    def write(self, items: list[Item], removed: list[bytes], synced: bool, /) -> None:
        with self._db.write_batch(transaction=True, sync=synced) as batch:
            for key, value in items:
                batch.put(key, value)
            for key in removed:
                batch.delete(key)

    def size(self, start: bytes, stop: bytes, /) -> int:
        found: int = self._db.approximate_size(start, stop)
        return found

    def compact(self, start: bytes, stop: bytes, /) -> None:
        self._db.compact_range(start=start, stop=stop)
