"""File access for the WAL. Log files are written in place and synced, never renamed. Simulations substitute subclasses
of `SegmentFile`, `WalDirectory` and `WalHighWaterMark`."""

import errno
import os
import shutil
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from rocinante.files import sync_directory
from rocinante.storage.directory import LOCK_FILE, MARK_FILE, OLD_CONTENTS_PREFIX, check_in_place, lock_shared
from rocinante.storage.record_format import CorruptionError
from rocinante.storage.snapshots import get_directory_size

_UNSUPPORTED_ERRNOS: Final = {errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL}
"""Errors returned by file systems that do not support preallocation."""


class SegmentFile:
    """A WAL segment file that is open for writing. Every method may raise OSError."""

    def __init__(self, path: Path, *, create: bool) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        self.descriptor = os.open(path, flags, 0o600)
        self.path = path
        self.opened = os.fstat(self.descriptor)
        self.size_bytes = self.opened.st_size
        """File size, including preallocated space."""

    def preallocate(self, size_bytes: int) -> None:
        """Preallocates the file up to `size_bytes`, so that later syncs need not wait for block allocation or a file
        size update."""
        if size_bytes <= self.size_bytes:
            return
        try:
            os.posix_fallocate(self.descriptor, self.size_bytes, size_bytes - self.size_bytes)
        except OSError as error:
            if error.errno in _UNSUPPORTED_ERRNOS:
                return
            raise
        self.size_bytes = size_bytes

    def write(self, buffers: Iterable[bytes], offset: int) -> None:
        for buffer in buffers:
            written = os.pwrite(self.descriptor, buffer, offset)
            offset += written
            while written < len(buffer):  # short write, probably a full disk; the next write then raises the error
                count = os.pwrite(self.descriptor, memoryview(buffer)[written:], offset)
                written += count
                offset += count
        self.size_bytes = max(self.size_bytes, offset)

    def sync(self) -> None:
        os.fdatasync(self.descriptor)

    def close(self) -> None:
        # The segment is rarely read again before the next startup. Without this hint, the kernel would cache gigabytes
        # of log for a large table and allocate new memory for every page.
        with suppress(OSError):
            os.posix_fadvise(self.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(self.descriptor)


class WalDirectory:
    """The directory that contains the WAL segments. Every method may raise an OSError that includes the file name."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def list_files(self) -> Sequence[str]:
        return sorted(path.name for path in self.path.iterdir())

    def read(self, name: str, bytes_max: int = -1, offset: int = 0) -> bytes:
        path = self.path / name
        try:
            with path.open("rb", buffering=0) as file:
                file.seek(offset)
                return file.read(bytes_max) or b""
        except OSError as error:
            error.filename = error.filename or str(path)
            raise

    def open(self, name: str, *, create: bool = False) -> SegmentFile:
        replace_symlink_with_copy(self.path / name)
        return SegmentFile(self.path / name, create=create)

    def remove(self, name: str) -> None:
        (self.path / name).unlink(missing_ok=True)

    def sync(self) -> None:
        """Syncs the directory so that file creations and deletions are durable."""
        sync_directory(self.path)

    def size_bytes(self) -> int:
        return get_directory_size(self.path)


SLOT_BYTES: Final = 512
_MAGIC: Final = b"ROCIMARK"
_BODY: Final = struct.Struct(">8sQ")
_SLOT: Final = struct.Struct(">8sQI")
_CRC: Final = struct.Struct(">I")


class WalHighWaterMark:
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
        body = _BODY.pack(_MAGIC, sequence)
        os.pwrite(self.descriptor, body + _CRC.pack(crc32(body)), SLOT_BYTES * (sequence & 1))

    def read(self) -> int:
        """Returns the highest acknowledged sequence number in the file. Raises CorruptionError if both slots are
        corrupt or the file size has changed."""
        size = os.fstat(self.descriptor).st_size
        if size != 2 * SLOT_BYTES:
            # The entire file was synced at creation, so a power failure cannot truncate it.
            raise CorruptionError(f"the high-water mark file has {size} bytes, expected {2 * SLOT_BYTES}")
        sequences = []
        for slot in range(2):
            try:
                content = os.pread(self.descriptor, _SLOT.size, SLOT_BYTES * slot)
            except OSError as error:
                error.filename = str(self._path)
                raise
            magic, sequence, crc = _SLOT.unpack(content)
            if magic == _MAGIC and crc == crc32(content[: _BODY.size]):
                sequences.append(sequence)
        if not sequences:
            raise CorruptionError("the high-water mark file is corrupt")
        return int(max(sequences))

    def check_file(self) -> None:
        """Raises StorageError if the file was deleted or replaced."""
        check_in_place(self._path, os.fstat(self.descriptor))

    def close(self) -> None:
        os.close(self.descriptor)


_SHADOW_IGNORE: Final = shutil.ignore_patterns(
    LOCK_FILE, "LOG", "LOG.old", "monitoring", "lost+found", f"{OLD_CONTENTS_PREFIX}*"
)
"""Files omitted from a shadow directory, because opening it recreates them or does not need them."""


@contextmanager
def temporary_writable_view(directory: Path, shadow_path: Path) -> Iterator[None]:
    """Context manager that creates a temporary, writable view (links and copies) of a data directory at `shadow_path`.

    No node can use `directory` until the block exits. Raises DirectoryUnavailableError if a node is using it, or
    OSError.

    Opening a WAL or a LevelDB store writes new files, the tail of the log and marks. These would be owned by the
    caller, and the disk may be read-only, so the shadow consists of symlinks to the original files. LevelDB never
    modifies existing files. The WAL does, so it gets copies of the files that it writes."""
    with lock_shared(directory):
        try:
            shutil.rmtree(shadow_path, ignore_errors=True)  # left over from a killed process
            shutil.copytree(directory.resolve(), shadow_path, ignore=_SHADOW_IGNORE, copy_function=_link_or_copy)
            yield
        finally:
            shutil.rmtree(shadow_path, ignore_errors=True)


def _link_or_copy(file: str, link: str) -> None:
    if Path(file).name == MARK_FILE:
        shutil.copyfile(file, link)
    else:
        Path(link).symlink_to(file)


def replace_symlink_with_copy(path: Path) -> None:
    """Replaces a symlink with a copy of its target, so that writes do not modify the original. Raises OSError."""
    if path.is_symlink():
        target = path.resolve()
        path.unlink()
        shutil.copyfile(target, path)
