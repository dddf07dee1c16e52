"""An in-memory file system that can simulate a power loss at any call. Unsynced data is then lost, kept, or partly
kept.

The sectors of a write reach the disk in any order. As in the kernel, a failed sync marks the pages clean: they remain
readable until the power loss, but become durable only if they are written and synced again. Directory entries are
durable once their directory has been synced."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from random import Random
from typing import Final

from rocinante.storage.wal_files import File, Folder, Mark

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096
Undo = tuple[int, bytes]
"""The offset of a write and the bytes that it replaced."""


class PowerCut(BaseException):
    """Simulates the abrupt end of the process. It is not an `Exception`, so that error handlers do not catch it."""


def lose_writes(unsynced: Sequence[Undo], write: Callable[[int, bytes], None], random: Random, share: float) -> None:
    """Undoes a random subset of the unsynced writes, sector by sector.

    `persisted_fraction` is the probability that a sector write reached the disk. Each sector ends up with content that
    it had at some point."""
    done: set[int] = set()
    for at, before in reversed(unsynced):
        for sector in range(at // SECTOR_BYTES, (at + len(before) - 1) // SECTOR_BYTES + 1):
            if sector in done:
                continue
            if random.random() < share:
                done.add(sector)
                continue
            start = max(at, sector * SECTOR_BYTES)
            write(start, before[start - at : (sector + 1) * SECTOR_BYTES - at])


class Inode:
    def __init__(self) -> None:
        self.data = bytearray()
        self.unsynced: list[Undo] = []
        self.only_cached: dict[int, bytes] = {}
        """The on-disk content of pages that differ from the page cache after a failed sync, by page number."""

    def write(self, piece: bytes, at: int) -> None:
        self.grow(at + len(piece))
        self.unsynced.append((at, bytes(self.data[at : at + len(piece)])))
        self.data[at : at + len(piece)] = piece

    def grow(self, size_bytes: int) -> None:
        if size_bytes > len(self.data):
            self.data.extend(bytes(size_bytes - len(self.data)))

    def _pages(self) -> set[int]:
        return {
            page
            for at, before in self.unsynced
            for page in range(at // PAGE_BYTES, (at + len(before) - 1) // PAGE_BYTES + 1)
        }

    def synced(self) -> None:
        if self.only_cached:
            for page in self._pages():
                self.only_cached.pop(page, None)
        self.unsynced.clear()

    def sync_failed(self) -> None:
        disk = bytearray(self.data)
        for at, before in reversed(self.unsynced):
            disk[at : at + len(before)] = before
        for page in self._pages():
            self.only_cached.setdefault(page, bytes(disk[page * PAGE_BYTES : (page + 1) * PAGE_BYTES]))
        self.unsynced.clear()

    def power_cut(self, random: Random, share: float) -> None:
        def put_back(at: int, before: bytes) -> None:
            self.data[at : at + len(before)] = before

        lose_writes(self.unsynced, put_back, random, share)
        for page, content in self.only_cached.items():
            put_back(page * PAGE_BYTES, content)
        self.unsynced.clear()
        self.only_cached.clear()


class MemoryFile(File):
    def __init__(self, folder: MemoryFolder, inode: Inode) -> None:
        self._folder, self._inode = folder, inode
        self.descriptor, self.size_bytes = -1, len(inode.data)

    def reserve(self, size_bytes: int) -> None:
        self._inode.grow(size_bytes)
        self.size_bytes = len(self._inode.data)

    def write(self, pieces: Iterable[bytes], at: int) -> None:
        for piece in pieces:
            self._folder.call("write")
            self._inode.write(piece, at)
            at += len(piece)
        self.size_bytes = len(self._inode.data)

    def sync(self) -> None:
        try:
            self._folder.call("sync")
        except OSError:
            self._inode.sync_failed()
            raise
        self._inode.synced()

    def close(self) -> None:
        return


class MemoryFolder(Folder):
    """An in-memory WAL directory. `before_io` is called before each change to the disk and may raise an exception."""

    path = Path("/memory")

    def __init__(self, call: Callable[[str], None] = lambda _: None) -> None:
        self.call = call
        self.files: dict[str, Inode] = {}
        self._durable: dict[str, Inode] = {}
        """The directory entries that have been synced."""

    def names(self) -> Sequence[str]:
        return sorted(self.files)

    def read(self, name: str, bytes_max: int = -1, at: int = 0) -> bytes:
        data = self.files[name].data
        return bytes(data[at:] if bytes_max < 0 else data[at : at + bytes_max])

    def open(self, name: str, *, create: bool = False) -> File:
        if create:
            self.call("create")
            assert name not in self.files
            self.files[name] = Inode()
        return MemoryFile(self, self.files[name])

    def remove(self, name: str) -> None:
        self.call("remove")
        del self.files[name]

    def sync(self) -> None:
        self.call("sync names")
        self._durable = dict(self.files)

    def size_bytes(self) -> int:
        return sum(len(inode.data) for inode in self.files.values())

    def power_cut(self, random: Random, share: float) -> None:
        """Simulates a power loss. `persisted_fraction` is the fraction of unsynced changes that reached the disk."""
        for name in {*self.files, *self._durable}:
            if name not in self._durable and random.random() >= share:
                del self.files[name]
            elif name not in self.files and random.random() >= share:
                self.files[name] = self._durable[name]
        for inode in self.files.values():
            inode.power_cut(random, share)
        self._durable = dict(self.files)


class MemoryMark(Mark):
    """An in-memory high-water mark. Like the real one, it is never synced."""

    def __init__(self) -> None:
        self.descriptor, self.sequence = -1, 0

    def slot(self, sequence: int) -> tuple[int, bytes]:
        return 0, sequence.to_bytes(8, "big")

    def advance(self, sequence: int) -> None:
        self.sequence = sequence

    def read(self) -> int:
        return self.sequence

    def close(self) -> None:
        return

    def power_cut(self, random: Random, share: float) -> None:
        """Simulates a power loss, after which the mark may contain any earlier sequence number."""
        if random.random() >= share:
            self.sequence = random.randint(0, self.sequence)
