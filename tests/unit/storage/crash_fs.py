"""An in-memory file system that can simulate a power loss at any call. Unsynced data is then lost, kept, or partly
kept.

The sectors of a write reach the disk in any order. As in the kernel, a failed sync marks the pages clean: they remain
readable until the power loss, but become durable only if they are written and synced again. Directory entries are
durable once their directory has been synced."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from random import Random
from typing import Final

from rocinante.storage.wal_files import SegmentFile, WalDirectory, WalHighWaterMark

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096
UndoRecord = tuple[int, bytes]
"""The offset of a write and the bytes that it replaced."""


class PowerLoss(BaseException):
    """Simulates the abrupt end of the process. It is not an `Exception`, so that error handlers do not catch it."""


def lose_writes(
    unsynced: Sequence[UndoRecord], write: Callable[[int, bytes], None], rng: Random, persisted_fraction: float
) -> None:
    """Undoes a random subset of the unsynced writes, sector by sector.

    `persisted_fraction` is the probability that a sector write reached the disk. Each sector ends up with content that
    it had at some point."""
    persisted_sectors: set[int] = set()
    for offset, before in reversed(unsynced):
        for sector in range(offset // SECTOR_BYTES, (offset + len(before) - 1) // SECTOR_BYTES + 1):
            if sector in persisted_sectors:
                continue
            if rng.random() < persisted_fraction:
                persisted_sectors.add(sector)
                continue
            start = max(offset, sector * SECTOR_BYTES)
            write(start, before[start - offset : (sector + 1) * SECTOR_BYTES - offset])


class Inode:
    def __init__(self) -> None:
        self.data = bytearray()
        self.unsynced: list[UndoRecord] = []
        self.stale_disk_pages: dict[int, bytes] = {}
        """The on-disk content of pages that differ from the page cache after a failed sync, by page number."""

    def write(self, chunk: bytes, offset: int) -> None:
        self.grow(offset + len(chunk))
        self.unsynced.append((offset, bytes(self.data[offset : offset + len(chunk)])))
        self.data[offset : offset + len(chunk)] = chunk

    def grow(self, size_bytes: int) -> None:
        if size_bytes > len(self.data):
            self.data.extend(bytes(size_bytes - len(self.data)))

    def _dirty_pages(self) -> set[int]:
        return {
            page
            for offset, before in self.unsynced
            for page in range(offset // PAGE_BYTES, (offset + len(before) - 1) // PAGE_BYTES + 1)
        }

    def mark_synced(self) -> None:
        if self.stale_disk_pages:
            for page in self._dirty_pages():
                self.stale_disk_pages.pop(page, None)
        self.unsynced.clear()

    def mark_sync_failed(self) -> None:
        disk = bytearray(self.data)
        for offset, before in reversed(self.unsynced):
            disk[offset : offset + len(before)] = before
        for page in self._dirty_pages():
            self.stale_disk_pages.setdefault(page, bytes(disk[page * PAGE_BYTES : (page + 1) * PAGE_BYTES]))
        self.unsynced.clear()

    def lose_power(self, rng: Random, persisted_fraction: float) -> None:
        def restore(offset: int, before: bytes) -> None:
            self.data[offset : offset + len(before)] = before

        lose_writes(self.unsynced, restore, rng, persisted_fraction)
        for page, content in self.stale_disk_pages.items():
            restore(page * PAGE_BYTES, content)
        self.unsynced.clear()
        self.stale_disk_pages.clear()


class MemoryFile(SegmentFile):
    def __init__(self, directory: MemoryDirectory, inode: Inode) -> None:
        self._directory, self._inode = directory, inode
        self.descriptor, self.size_bytes = -1, len(inode.data)

    def preallocate(self, size_bytes: int) -> None:
        self._inode.grow(size_bytes)
        self.size_bytes = len(self._inode.data)

    def write(self, buffers: Iterable[bytes], offset: int) -> None:
        for chunk in buffers:
            self._directory.before_io("write")
            self._inode.write(chunk, offset)
            offset += len(chunk)
        self.size_bytes = len(self._inode.data)

    def sync(self) -> None:
        try:
            self._directory.before_io("sync")
        except OSError:
            self._inode.mark_sync_failed()
            raise
        self._inode.mark_synced()

    def close(self) -> None:
        return


class MemoryDirectory(WalDirectory):
    """An in-memory WAL directory. `before_io` is called before each change to the disk and may raise an exception."""

    path = Path("/memory")

    def __init__(self, before_io: Callable[[str], None] = lambda _: None) -> None:
        self.before_io = before_io
        self.files: dict[str, Inode] = {}
        self._durable: dict[str, Inode] = {}
        """The directory entries that have been synced."""

    def list_files(self) -> Sequence[str]:
        return sorted(self.files)

    def read(self, name: str, bytes_max: int = -1, offset: int = 0) -> bytes:
        data = self.files[name].data
        return bytes(data[offset:] if bytes_max < 0 else data[offset : offset + bytes_max])

    def open(self, name: str, *, create: bool = False) -> SegmentFile:
        if create:
            self.before_io("create")
            assert name not in self.files
            self.files[name] = Inode()
        return MemoryFile(self, self.files[name])

    def remove(self, name: str) -> None:
        self.before_io("remove")
        del self.files[name]

    def sync(self) -> None:
        self.before_io("sync names")
        self._durable = dict(self.files)

    def size_bytes(self) -> int:
        return sum(len(inode.data) for inode in self.files.values())

    def lose_power(self, rng: Random, persisted_fraction: float) -> None:
        """Simulates a power loss. `persisted_fraction` is the fraction of unsynced changes that reached the disk."""
        for name in {*self.files, *self._durable}:
            if name not in self._durable and rng.random() >= persisted_fraction:
                del self.files[name]
            elif name not in self.files and rng.random() >= persisted_fraction:
                self.files[name] = self._durable[name]
        for inode in self.files.values():
            inode.lose_power(rng, persisted_fraction)
        self._durable = dict(self.files)


class MemoryHighWaterMark(WalHighWaterMark):
    """An in-memory high-water mark. Like the real one, it is never synced."""

    def __init__(self) -> None:
        self.descriptor, self.sequence = -1, 0

    def advance(self, sequence: int) -> None:
        self.sequence = sequence

    def read(self) -> int:
        return self.sequence

    def close(self) -> None:
        return

    def lose_power(self, rng: Random, persisted_fraction: float) -> None:
        """Simulates a power loss, after which the mark may contain any earlier sequence number."""
        if rng.random() >= persisted_fraction:
            self.sequence = rng.randint(0, self.sequence)
