"""File access for the WAL. Log files are written in place and synced, never renamed. Simulations substitute subclasses
of `SegmentFile`, `WalDirectory` and `HighWaterMark`."""

from __future__ import annotations

import errno
import os
import shutil
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from rocinante.storage.directory import ASIDE_PREFIX, LOCK, MARK, unused
from rocinante.storage.leveldb_log_format import DamagedError
from rocinante.storage.snapshots import directory_bytes, sync_directory

_NO_SUCH_CALL: Final = {errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL}
"""Errors returned by file systems that do not support preallocation."""


class File:
    """A WAL segment file that is open for writing. Every method may raise OSError."""

    def __init__(self, path: Path, *, create: bool) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        self.descriptor = os.open(path, flags, 0o600)
        self.size_bytes = os.fstat(self.descriptor).st_size
        """File size, including preallocated space."""

    def reserve(self, size_bytes: int) -> None:
        """Preallocates the file up to `size_bytes`, so that later syncs need not wait for block allocation or a file
        size update."""
        if size_bytes <= self.size_bytes:
            return
        try:
            os.posix_fallocate(self.descriptor, self.size_bytes, size_bytes - self.size_bytes)
        except OSError as error:
            if error.errno in _NO_SUCH_CALL:
                return
            raise
        self.size_bytes = size_bytes

    def write(self, pieces: Iterable[bytes], at: int) -> None:
        for piece in pieces:
            written = os.pwrite(self.descriptor, piece, at)
            at += written
            while written < len(piece):  # short write, probably a full disk; the next write then raises the error
                more = os.pwrite(self.descriptor, memoryview(piece)[written:], at)
                written += more
                at += more
        self.size_bytes = max(self.size_bytes, at)

    def sync(self) -> None:
        os.fdatasync(self.descriptor)

    def close(self) -> None:
        # The segment is rarely read again before the next startup. Without this hint, the kernel would cache gigabytes
        # of log for a large table and allocate new memory for every page.
        with suppress(OSError):
            os.posix_fadvise(self.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(self.descriptor)


class Folder:
    """The directory that contains the WAL segments. Every method may raise an OSError that includes the file name."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def names(self) -> Sequence[str]:
        return sorted(path.name for path in self.path.iterdir())

    def read(self, name: str, bytes_max: int = -1, at: int = 0) -> bytes:
        path = self.path / name
        try:
            with path.open("rb", buffering=0) as file:
                file.seek(at)
                return file.read(bytes_max) or b""
        except OSError as error:
            error.filename = error.filename or str(path)
            raise

    def open(self, name: str, *, create: bool = False) -> File:
        make_own(self.path / name)
        return File(self.path / name, create=create)

    def remove(self, name: str) -> None:
        (self.path / name).unlink(missing_ok=True)

    def sync(self) -> None:
        """Syncs the directory so that file creations and deletions are durable."""
        sync_directory(self.path)

    def size_bytes(self) -> int:
        return directory_bytes(self.path)


SLOT_BYTES: Final = 512
_MAGIC: Final = b"ROCIMARK"
_BODY: Final = struct.Struct(">8sQ")
_SLOT: Final = struct.Struct(">8sQI")
_CRC: Final = struct.Struct(">I")


class Mark:
    """A file next to the WAL segments that stores the sequence number of the last acknowledged write. Every method may
    raise OSError.

    Recovery ignores a torn write at the end of the log. That is correct if the write was never synced, but loses data
    if it was, and the log alone cannot distinguish the two cases unless a later write follows. So after each synced
    write, its sequence number is written to this file without an additional sync. The number survives a process crash
    in the page cache; after a power failure, the file may contain an older number. In both cases the stored number was
    acknowledged, so the log must contain that write.

        512 bytes per slot:  "ROCIMARK" | u64 sequence | u32 crc of both         big-endian, two alternating slots

    The slots are in different sectors, so a torn write can lose only the newer number."""

    def __init__(self, path: Path, *, create: bool) -> None:
        self._path = path
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        self.descriptor = os.open(path, flags, 0o600)
        if create:
            # Write and sync the entire file once, so that later updates allocate no blocks and cannot fail on a full
            # disk.
            os.pwrite(self.descriptor, b"\0" * (2 * SLOT_BYTES), 0)
            self.advance(0)
            os.fsync(self.descriptor)

    def advance(self, sequence: int) -> None:
        """Records that the write with this sequence number is durable."""
        at, slot = self.slot(sequence)
        os.pwrite(self.descriptor, slot, at)

    def slot(self, sequence: int) -> tuple[int, bytes]:
        """Returns the file offset and the encoded slot for a sequence number."""
        body = _BODY.pack(_MAGIC, sequence)
        return SLOT_BYTES * (sequence & 1), body + _CRC.pack(crc32(body))

    def read(self) -> int:
        """Returns the highest acknowledged sequence number in the file. Raises CorruptionError if both slots are
        corrupt or the file size has changed."""
        size = os.fstat(self.descriptor).st_size
        if size != 2 * SLOT_BYTES:
            # The entire file was synced at creation, so a power failure cannot truncate it.
            raise DamagedError(f"the high-water mark file has {size} bytes, expected {2 * SLOT_BYTES}")
        found = []
        for slot in range(2):
            try:
                content = os.pread(self.descriptor, _SLOT.size, SLOT_BYTES * slot)
            except OSError as error:
                error.filename = str(self._path)
                raise
            magic, sequence, crc = _SLOT.unpack(content)
            if magic == _MAGIC and crc == crc32(content[: _BODY.size]):
                found.append(sequence)
        if not found:
            raise DamagedError("the high-water mark file is corrupt")
        return int(max(found))

    def close(self) -> None:
        os.close(self.descriptor)


_LEFT_OUT: Final = shutil.ignore_patterns(LOCK, "LOG", "LOG.old", "monitoring", "lost+found", f"{ASIDE_PREFIX}*")
"""Files omitted from a shadow directory, because opening it recreates them or does not need them."""


@contextmanager
def linked(directory: Path, place: Path) -> Iterator[None]:
    """Context manager that creates a temporary, writable shadow of a data directory at `shadow_path`.

    No node can use `directory` until the block exits. Raises DirectoryUnavailableError if a node is using it, or
    OSError.

    Opening a WAL or a LevelDB store writes new files, the tail of the log and marks. These would be owned by the
    caller, and the disk may be read-only, so the shadow consists of symlinks to the original files. LevelDB never
    modifies existing files. The WAL does, so it gets copies of the files that it writes."""
    with unused(directory):
        try:
            shutil.rmtree(place, ignore_errors=True)  # left over from a killed process
            shutil.copytree(directory.resolve(), place, ignore=_LEFT_OUT, copy_function=_link)
            yield
        finally:
            shutil.rmtree(place, ignore_errors=True)


def _link(file: str, link: str) -> None:
    if Path(file).name == MARK:
        shutil.copyfile(file, link)
    else:
        Path(link).symlink_to(file)


def make_own(path: Path) -> None:
    """Replaces a symlink with a copy of its target, so that writes do not modify the original. Raises OSError."""
    if path.is_symlink():
        target = path.resolve()
        path.unlink()
        shutil.copyfile(target, path)
