"""The interface of an ordered store of byte-string keys and values. `storage/leveldb.py` implements it with LevelDB."""

from collections.abc import Sequence
from typing import Protocol

from rocinante.errors import StorageError

Item = tuple[bytes, bytes]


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
