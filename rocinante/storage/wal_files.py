"""The files of a log, which are written in place and synced, never renamed. A simulation replaces `File`, `Folder` and
`Mark` by subclasses."""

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
"""Errors of file systems that cannot reserve space in advance."""


class File:
    """A file that is open for writing. Every method may raise OSError."""

    def __init__(self, path: Path, *, create: bool) -> None:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        self.descriptor = os.open(path, flags, 0o600)
        self.size_bytes = os.fstat(self.descriptor).st_size
        """The size of the file, with the space reserved for later writes."""

    def reserve(self, size_bytes: int) -> None:
        """Reserves space up to this size. Later syncs then need not wait for the file system to find some, or to record
        that the file has grown."""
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
            while written < len(piece):  # most likely the disk is full; then the next call raises an error
                more = os.pwrite(self.descriptor, memoryview(piece)[written:], at)
                written += more
                at += more
        self.size_bytes = max(self.size_bytes, at)

    def sync(self) -> None:
        os.fdatasync(self.descriptor)

    def close(self) -> None:
        # The file is hardly ever read again before the next start. Without this, the kernel would cache gigabytes of a
        # large table's log, and take new memory for each page of it.
        with suppress(OSError):
            os.posix_fadvise(self.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(self.descriptor)


class Folder:
    """A directory of files. Every method may raise OSError, which names the file."""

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
        """Makes new and removed file names durable."""
        sync_directory(self.path)

    def size_bytes(self) -> int:
        return directory_bytes(self.path)


SLOT_BYTES: Final = 512
_MAGIC: Final = b"ROCIMARK"
_BODY: Final = struct.Struct(">8sQ")
_SLOT: Final = struct.Struct(">8sQI")
_CRC: Final = struct.Struct(">I")


class Mark:
    """The high-water mark: the number of acknowledged writes of the log, in a file beside it. Every method may raise
    OSError.

    A start ignores a torn write at the end of the log. That is right if the write was never synced, and fatal if it
    was. The log alone cannot tell the two apart when no later write follows. So after each synced write, its number is
    written here, without a sync of its own. If the process is killed, the number survives in the page cache; after a
    power cut, an older number may be there. Either way, every number found here was acknowledged, and the log must have
    that write.

        512 bytes per slot:  "ROCIMARK" | u64 sequence | u32 crc of both         big endian, two slots, used in turn

    The two slots lie a sector apart, so that a torn write can only lose the newer number."""

    def __init__(self, path: Path, *, create: bool) -> None:
        self._path = path
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        self.descriptor = os.open(path, flags, 0o600)
        if create:
            # The file is written and synced once in full. So later writes need no new block, and cannot fail on a full
            # disk.
            os.pwrite(self.descriptor, b"\0" * (2 * SLOT_BYTES), 0)
            self.advance(0)
            os.fsync(self.descriptor)

    def advance(self, sequence: int) -> None:
        """Records that the write `sequence` is durable."""
        at, slot = self.slot(sequence)
        os.pwrite(self.descriptor, slot, at)

    def slot(self, sequence: int) -> tuple[int, bytes]:
        """The place and the content of the slot for this write."""
        body = _BODY.pack(_MAGIC, sequence)
        return SLOT_BYTES * (sequence & 1), body + _CRC.pack(crc32(body))

    def read(self) -> int:
        """The last acknowledged number that is known here. Raises DamagedError if both slots are damaged, or if the
        file has another length than at its creation."""
        size = os.fstat(self.descriptor).st_size
        if size != 2 * SLOT_BYTES:
            # The file was synced in full when it was made, so a power cut cannot make it shorter.
            raise DamagedError(f"the high-water mark has {size} bytes, not {2 * SLOT_BYTES}")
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
            raise DamagedError("the high-water mark is damaged")
        return int(max(found))

    def close(self) -> None:
        os.close(self.descriptor)


_LEFT_OUT: Final = shutil.ignore_patterns(LOCK, "LOG", "LOG.old", "monitoring", "lost+found", f"{ASIDE_PREFIX}*")
"""Each open makes these files anew, or does not need them."""


@contextmanager
def linked(directory: Path, place: Path) -> Iterator[None]:
    """Makes the directory `place`, in which everything can be opened as in `directory`, and removes it at the end.
    Until then, no node can use `directory`. Raises OSError, and DirectoryUnavailableError if a node uses it.

    Opening a log or a store of LevelDB writes there: new files, the end of the log, marks. These would belong to the
    caller, and a disk may allow no writes at all. So `place` has links to the files. LevelDB never changes a file that
    exists. The log does, so it gets copies of the files that it writes to."""
    with unused(directory):
        try:
            shutil.rmtree(place, ignore_errors=True)  # left by a process that was killed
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
    """Replaces a link to a file by a copy of the file, before somebody writes to it. Raises OSError."""
    if path.is_symlink():
        target = path.resolve()
        path.unlink()
        shutil.copyfile(target, path)
