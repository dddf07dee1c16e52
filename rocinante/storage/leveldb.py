"""The ordered stores of the keys on the disk, in LevelDB. `state/kv/records.py` describes their content.

Writes are atomic but not synced. `settle` makes all of them durable, and the log is compacted only after that. Of later
writes, a power cut may lose any; each is there as a whole or not at all. The log still has all of them.

Each store has a directory of its own below `keys/`, so that the next one can be filled while the present one is read.

A store is two databases. The items with the letter "r" are the values, written in order of their keys, so LevelDB never
has to merge them. Together with the others it would read and write all of them again and again."""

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
"""The errors of a database."""
_BEHIND_ALL: Final = (b"\xff\xfe", b"\xff\xff")
"""A range that never has any item."""
_EVERYTHING: Final = (b"", b"\xff\xff\xff")
"""A range that has all keys."""
_VALUES_NAME: Final = "values"
_FILES_TOGETHER: Final = 4
"""LevelDB has no more new files than this open while it writes its memory into a table."""
_IN_ORDER: Final = ord("r")
_TRUST_S: Final = 1.0
"""How long a look-up tells something about the next ones."""
_FIRST_ITEMS: Final = 16
"""The first items of a scan, which are read before their size is known."""
_WAIT_S: Final = 0.0003
"""A look-up takes less than this unless it has to wait for the disk."""
Database: TypeAlias = "native.compiled.NativeLevelDb | ByPlyvel"
"""A database of LevelDB. Any thread may use it until `close`. Each method raises one of FAILURES."""


class Tables(NamedTuple):
    """How LevelDB stores a database; `bounds.py` has the reasons."""

    file_bytes: int
    files_open: int
    bloom_bits: int
    """0: the tables get no filter."""


_KEYS: Final = Tables(bounds.KEYS_FILE_BYTES, bounds.KEYS_FILES_OPEN, bounds.KEYS_BLOOM_BITS)
_VALUES: Final = Tables(bounds.VALUES_FILE_BYTES, bounds.VALUES_FILES_OPEN, bloom_bits=0)


class OrderedStores:
    """The directory `keys/` of a node, with its stores."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.on_failure: Callable[[StorageError], None] = lambda _error: None
        """Called with each error, whichever thread met it."""
        self._opened: WeakSet[OrderedStore] = WeakSet()
        self.cache_bytes = bounds.KEYS_CACHE_BYTES
        """The most that a store's read cache may take in memory."""

    def make(self) -> KeyStore:
        """Makes an empty store, under a name that was never used. Raises StorageError."""
        try:
            self.path.mkdir(mode=0o700, exist_ok=True)
            last = max((int(name) for name in self._names() if name.isdecimal()), default=0)
            path = self.path / str(last + 1)
            (path / _VALUES_NAME).mkdir(mode=0o700, parents=True)  # LevelDB would not say why it cannot make them
            store = self._open(path, create=True)
            sync_directory(self.path)
            sync_directory(self.path.parent)
        except OSError as error:
            raise KeysError(f"cannot make a store for keys in {self.path}: {reason(error)}") from error
        return store

    def find(self, name: str) -> KeyStore:
        """Opens a store by its name. Raises DataDirectoryError if it does not exist, and StorageError."""
        path = self.path / name
        if not path.is_dir():
            raise DataDirectoryError(f"damaged data directory: {path} is missing; {ADVICE}")
        return self._open(path, create=False)

    def _tell(self, error: StorageError) -> None:
        self.on_failure(error)  # looked up at each call, because it is set later

    def _open(self, path: Path, *, create: bool) -> OrderedStore:
        store = OrderedStore(path, self.cache_bytes, create=create, on_failure=self._tell)
        self._opened.add(store)
        return store

    def remove(self, name: str) -> None:
        """Removes a store. The next start removes files that cannot be removed now."""
        shutil.rmtree(self.path / name, ignore_errors=True)

    def keep_only(self, name: str) -> None:
        """Removes all other stores. They are left over from a replaced snapshot, or from one that did not arrive in
        full."""
        for each in self._names():
            if each != name:
                self.remove(each)

    def takes_files(self) -> bool:
        """Whether new files can be made where the stores are."""
        trial = self.path / "trial"
        try:
            trial.touch(0o600)
            trial.unlink()
        except OSError:
            return False
        return True

    def leave_open(self) -> None:
        """Called when the process ends. Threads may still read any store, also one that a snapshot of the leader has
        replaced. If `close` or the interpreter closed LevelDB meanwhile, the process would crash. So nobody closes it.
        Nothing is lost, since the log has every write."""
        for store in self._opened:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(store))
        self._opened.clear()

    def close(self) -> None:
        for store in self._opened:
            store.close()

    def _names(self) -> list[str]:
        return [path.name for path in self.path.iterdir()] if self.path.exists() else []


class OrderedStore:
    """Implements `KeyStore`."""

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
        """Removes LevelDB's own log. Everything that was settled is in tables, and the node's log has the rest. After a
        power cut, there may be holes in LevelDB's log, with which it would refuse to open. The log may also belong to
        root, who has saved a snapshot from the stopped node. Raises OSError."""
        for path in self._path.rglob("*.log"):
            path.unlink()

    def _of(self, key: bytes) -> Database:
        return self._values if key[0] == _IN_ORDER else self._db

    @property
    def name(self) -> str:
        return self._path.name

    @property
    def is_quick(self) -> bool:
        """Whether there was a read just now, and none has waited for the disk lately."""
        looked_s, waited_s = self._pace()
        now_s = monotonic()
        return now_s - looked_s < _TRUST_S <= now_s - waited_s

    def _pace(self) -> tuple[float, float]:
        """See `Database.lookup_times`."""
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
        """Has everything that was written put into synced tables, and then the marks.

        A synced write to LevelDB's own log would not be enough, because a power cut may take earlier writes out of the
        middle of that log.
        """
        try:
            # The marks get a table of their own. If they were in one with the values, its range of keys would reach
            # over all later values, and LevelDB would merge them.
            _flush(self._values, self._path / _VALUES_NAME)
            for db, path in ((self._values, self._path / _VALUES_NAME), (self._db, self._path)):
                db.write([mark for mark in marks if self._of(mark[0]) is db], [], False)
                _flush(db, path)
        except FAILURES as error:
            raise self._failed("sync", error) from error

    def damaged(self, what: str) -> StorageError:
        return self._failed("trust", OSError(what))

    def reclaim(self, start: bytes, stop: bytes) -> None:
        try:
            if self._of(start).size(start, stop):  # LevelDB would write and sync its memory for an empty range, too
                self._of(start).compact(start, stop)
        except FAILURES as error:
            raise self._failed("merge", error) from error

    def close(self) -> None:
        self._db.close()
        self._values.close()

    def _failed(self, what: str, error: Exception) -> KeysError:
        failure = KeysError(f"cannot {what} the keys in {self._path}: {reason(error)}")
        failure.__cause__ = error
        self._on_failure(failure)
        return failure


def _flush(db: Database, path: Path) -> None:
    """Has LevelDB write everything in its memory into tables, and sync them. Raises one of FAILURES.

    `compact` does that, but reports no failure. If LevelDB cannot make its next log, it writes no table, remembers no
    error, and goes on with the present log. So only the files prove what was done: once the new tables are durable,
    LevelDB deletes the logs that they replace.

    If it cannot make another file, it remembers the error and takes no more writes. So this function first finds out
    whether there can be new files. If not, nothing has changed, and a later call may succeed.
    """
    with ExitStack() as opened:
        for _ in range(_FILES_TOGETHER):
            opened.enter_context(TemporaryFile(dir=path))
    before = set(path.glob("*.log"))
    db.compact(*_BEHIND_ALL)
    now = set(path.glob("*.log"))
    if not now or now & before:
        db.write([], [], True)  # raises the error that LevelDB has remembered
        raise OSError(errno.EAGAIN, "LevelDB could not make a file", str(path))


def _address_of(name: str) -> int:
    """The address of a function of the library that plyvel was linked with. Raises AttributeError."""
    library = ctypes.CDLL(str(sys.modules["plyvel._plyvel"].__file__))
    return ctypes.cast(getattr(library, name), ctypes.c_void_p).value or 0


def open_database(path: Path, cache_bytes: int, tables: Tables, *, create: bool) -> Database:
    """Opens a database, or makes it. Raises one of FAILURES, also if a table is shorter than LevelDB has written it."""
    _keep_quiet(path)
    db = _opened(path, cache_bytes, tables, create=create)
    try:
        _check_tables(db, path)
    except BaseException:
        db.close()
        raise
    return db


def start_background_thread() -> None:
    """Makes LevelDB start its only thread, by a compaction of a scratch database.

    LevelDB otherwise starts it at the first snapshot, and aborts the process if that is at its thread limit by then.
    Without a writable temporary directory this does nothing."""
    with (
        suppress(*FAILURES),
        TemporaryDirectory(prefix="rocinante-") as directory,
        closing(_opened(Path(directory), bounds.KEYS_BUFFER_BYTES, _VALUES, create=True)) as db,
    ):
        db.compact(*_BEHIND_ALL)


def _keep_quiet(path: Path) -> None:
    """LevelDB describes each of its steps in a file `LOG`, which grows as long as the process lives. It does without
    that file if it can neither rename nor open it, as here: `LOG` is a directory, and `LOG.old` a file."""
    path.mkdir(mode=0o700, exist_ok=True)
    text = path / "LOG"
    if text.is_file():
        text.replace(path / "LOG.old")
    (path / "LOG.old").touch(0o600)
    text.mkdir(mode=0o700, exist_ok=True)


def _check_tables(db: Database, path: Path) -> None:
    """Raises OSError if tables are shorter than LevelDB has written them. A copy may have them so that was made while
    the node ran. LevelDB itself would report that only when it reads the missing part."""
    written = db.size(*_EVERYTHING)
    found = 0
    for table in path.glob("*.ldb"):
        with suppress(FileNotFoundError):  # replaced meanwhile by a merged one
            found += table.stat().st_size
    if found < written == db.size(*_EVERYTHING):
        raise OSError(f"the tables in {path} have {found} bytes instead of {written}")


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
    except AttributeError:  # the module is not compiled, or this plyvel has LevelDB in itself, where nobody can call it
        return ByPlyvel(path, cache_bytes, tables, create=create)


class ByPlyvel:
    """Answers as `native.compiled.NativeLevelDb` does, and raises plyvel.Error, too.

    plyvel releases the interpreter's lock for each item. In a busy process each release is a switch of threads, so that
    a batch of a thousand items takes longer than the requests that wrote them. The compiled module uses the same
    library without that."""

    def __init__(self, path: Path, cache_bytes: int, tables: Tables, *, create: bool) -> None:
        self._db: Any = plyvel.DB(
            str(path),
            create_if_missing=create,
            error_if_exists=create,
            paranoid_checks=True,  # otherwise a merge of tables gives damaged values a valid checksum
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
