"""The interface of an ordered store of byte-string keys and values. `storage/leveldb.py` implements it with LevelDB."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante import native
from rocinante.errors import StorageError

Item = tuple[bytes, bytes]
T = TypeVar("T")


class OrderedKeyValueStore(Protocol):
    """An ordered, thread-safe key-value store. Methods raise StorageError on disk failure or data corruption.

    Items with the key prefix "r" hold the values, and are stored in a separate partition from all other items."""

    @property
    def name(self) -> str:
        """The name under which the store can be reopened."""

    @property
    def has_fast_reads(self) -> bool:
        """Whether reads are currently expected to complete without waiting for disk I/O."""

    def get(self, key: bytes) -> bytes | None: ...

    def get_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Returns the value of each key. All keys must start with the same byte."""

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes]) -> list[Item | None]:
        """Returns the first item in each range [start, stop), or None where the range is empty."""

    def scan(self, start: bytes, stop: bytes, items_max: int) -> tuple[list[Item], bool]:
        """Returns the first items in [start, stop), and whether these are all. May return fewer than `items_max` if the
        items are large."""

    @property
    def bulk_scanner(self) -> BulkScanner | None:
        """A scanner for full scans that do not hold the GIL, or None if the store does not use the C extension."""

    def write(self, items: list[Item], removed: list[bytes] | None = None) -> None:
        """Writes `items` and deletes the `removed` keys, without syncing.

        The "r" partition is written first, then the other. Each partition is written atomically, but a crash may leave
        only the first write."""

    def sync(self, marks: list[Item]) -> None:
        """Makes all previous writes durable, then writes and syncs the marker items `marks`, starting with those in the
        "r" key partition.

        If a marker survives a crash, so does everything that was written to the same partition before it."""

    def corruption_error(self, detail: str) -> StorageError:
        """Returns the error to raise when the contents of the store are inconsistent."""

    def reclaim_space(self, start: bytes, stop: bytes) -> None:
        """Frees the disk space of the deleted items in a range, without blocking other threads."""

    def close(self) -> None:
        """Closes the store. No thread may still be reading from it."""


class ScanErrorHandler(Protocol):
    """A wrapper that adds database error handling to a scan iterator."""

    def __call__(self, items: Iterator[T], /) -> Iterator[T]:
        """Yields the items of a scan and handles any database error that it raises."""


class BulkScanner:
    """Scans all on-disk key versions using the C extension.

    A scan may take minutes, but it releases the GIL and so does not block other threads. `_compiled.pyi` describes what
    each scan yields."""

    def __init__(
        self, keys: native.compiled.NativeLevelDb, values: native.compiled.NativeLevelDb, guard: ScanErrorHandler
    ) -> None:
        self._databases = (keys, values)
        self._values = values
        self._guard = guard

    def scan_snapshot_sections(self, compacted: int, revision: int, section_bytes: int) -> Iterator[tuple[bytes, int]]:
        """Iterates over the versions of all keys, encoded as snapshot sections."""
        scanner = native.compiled.SnapshotScanner(
            *self._databases, compacted=compacted, revision=revision, limit=section_bytes
        )
        return self._guard(scanner)

    def scan_positions(self, compacted: int, revision: int, positions_max: int) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Iterates over the positions (main and sub revision) of the versions that `scan_snapshot_sections` yields."""
        scanner = native.compiled.PositionScanner(
            *self._databases, compacted=compacted, revision=revision, limit=positions_max
        )
        return self._guard(scanner)

    def scan_revisions(
        self, main_revs: NDArray[np.int64], sub_revs: NDArray[np.uint32], chunk_bytes: int
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterates over the key versions at the given positions, encoded as in etcd's database."""
        return self._guard(native.compiled.RevisionScanner(self._values, main_revs, sub_revs, chunk_bytes=chunk_bytes))
