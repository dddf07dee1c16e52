"""Ordered stores of keys and values, which are sequences of bytes. The nodes' stores are in LevelDB
(`storage/leveldb.py`)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante import native
from rocinante.errors import StorageError

Item = tuple[bytes, bytes]
T = TypeVar("T")


class KeyStore(Protocol):
    """An ordered store. Any thread may call it. Each method raises StorageError if the disk fails, or if the data is
    damaged.

    The items whose key begins with "r" are the values, and are stored apart from all others."""

    @property
    def name(self) -> str:
        """The name by which the store can be opened again."""

    @property
    def is_quick(self) -> bool:
        """Whether reads need not wait for the disk, as it seems."""

    def get(self, key: bytes) -> bytes | None: ...

    def get_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of these keys, which begin with the same letter."""

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes]) -> list[Item | None]:
        """For each start, the first item from there on, before the stop at the same place."""

    def scan(self, start: bytes, stop: bytes, items_max: int) -> tuple[list[Item], bool]:
        """The first items from `start` on, before `stop`, and whether these are all. Returns fewer than `items_max`
        where they are large."""

    @property
    def walks(self) -> Walks | None:
        """Walks over all keys that hold up nobody. None: only the compiled module can make them."""

    def write(self, items: list[Item], removed: list[bytes] | None = None) -> None:
        """Writes first the items and removals of "r", then the others. A crash may leave only the first of these two
        parts, but neither in pieces. It does not sync."""

    def settle(self, marks: list[Item]) -> None:
        """Returns when everything that was written is synced, and then the marks: those of "r", then the others. A mark
        is found only together with everything that was written before it to the same part of the store."""

    def damaged(self, what: str) -> StorageError:
        """The error to raise when the content of the store contradicts itself."""

    def reclaim(self, start: bytes, stop: bytes) -> None:
        """Frees the disk space of removed items in this range, while other threads go on."""

    def close(self) -> None:
        """Call it once nobody reads the store any more."""


class Guard(Protocol):
    def __call__(self, found: Iterator[T], /) -> Iterator[T]:
        """The same items. Handles the errors of the database."""


class Walks:
    """Walks over all keys on the disk. The compiled module makes them without the interpreter's lock, so that they hold
    up nobody, although they may take minutes. `_compiled.pyi` says what each walk yields."""

    def __init__(
        self, keys: native.compiled.NativeLevelDb, values: native.compiled.NativeLevelDb, guard: Guard
    ) -> None:
        self._databases, self._values, self._guard = (keys, values), values, guard

    def sections(self, compacted: int, revision: int, section_bytes: int) -> Iterator[tuple[bytes, int]]:
        """The versions of all keys, as a snapshot has them."""
        found = native.compiled.SnapshotScanner(
            *self._databases, compacted=compacted, revision=revision, limit=section_bytes
        )
        return self._guard(found)

    def places(self, compacted: int, revision: int, places_most: int) -> Iterator[tuple[bytes, bytes, bytes]]:
        """The places of the same versions."""
        found = native.compiled.PositionScanner(
            *self._databases, compacted=compacted, revision=revision, limit=places_most
        )
        return self._guard(found)

    def written(
        self, mains: NDArray[np.int64], subs: NDArray[np.uint32], piece_bytes: int
    ) -> Iterator[tuple[bytes, bytes]]:
        """The versions at some places, as etcd's database has them."""
        return self._guard(native.compiled.RevisionScanner(self._values, mains, subs, chunk_bytes=piece_bytes))
