"""Snapshots as files. Each is written under a temporary name, synced and renamed. It is checked whenever it is read.

    <20-digit index>-<20-digit term>.snap =
        "ROCISNAP" | u32 version | u32 meta length | meta (leveldb_log_format.py) | u64 content length | u32 crc of all before
        content
        32 bytes BLAKE2b-256 of the content      in version 2 zeros if it was not computed
        u32 CRC-32 of the content and its digest    not in version 1

Big endian. The lengths are filled in at the end, before the sync, so a renamed file is always complete. The names of
temporary files begin with a dot, and the next open removes them.

The digest takes longer than all other work on a snapshot, and only sending or saving one needs it. So it is computed
later, from the file (`digested`). Files of version 1 are checked by their digest. Only version 0.1.0 wrote them."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import re
import struct
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from threading import Lock
from typing import BinaryIO, Final, NamedTuple

from rocinante.errors import StorageError
from rocinante.native import crc32
from rocinante.raft.types import SnapshotMeta
from rocinante.storage import bounds
from rocinante.storage.leveldb_log_format import DamagedError, decode_meta, encode_meta
from rocinante.storage.types import SnapshotFile

VERSION: Final = 2
VERSION_OLDEST: Final = 1
DIGEST_BYTES: Final = 32
_UNKNOWN: Final = bytes(DIGEST_BYTES)
_MAGIC: Final = b"ROCISNAP"
_START: Final = struct.Struct(">8sII")
_END: Final = struct.Struct(">QI")
_LENGTH: Final = struct.Struct(">Q")
_CRC: Final = struct.Struct(">I")
_NAME: Final = re.compile(r"(\d{20})-(\d{20})\.snap")
_TEMPORARY: Final = ".writing-"
_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_DSYNC


def sync_directory(directory: Path) -> None:
    """Makes new, renamed and deleted names in a directory durable. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_whole(path: Path, content: bytes) -> None:
    """Makes or replaces a small file, durably. A crash leaves the old file or the new one. Raises OSError."""
    temporary = path.with_name(f".{path.name}")
    try:
        with temporary.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def directory_bytes(directory: Path) -> int:
    """The size of all files in a directory, where files may come and go meanwhile; 0 if it cannot be read."""
    total = 0
    try:
        with os.scandir(directory) as entries:
            for entry in entries:
                try:
                    total += entry.stat(follow_symlinks=False).st_size
                except FileNotFoundError:
                    continue
    except OSError:
        return total
    return total


class BlockFile:
    """A file that is written from its beginning to its end in blocks, each synced by the call that writes it.

    Large files bypass the kernel's page cache where the file system allows that. Copying a gigabyte into the cache
    would take as long as all other work on the file, and would push other data out of it.

    For one thread. Errors are OSError."""

    def __init__(self, path: Path, block_bytes: int) -> None:
        self._file = os.open(path, _FLAGS, 0o666)
        self._block = mmap.mmap(-1, block_bytes)
        self._filled = 0
        """Bytes in the present block."""
        self._end = 0
        """The end of the written part of the file."""

    def put(self, part: bytes | memoryview) -> None:
        """Appends data."""
        left = memoryview(part)
        while left:
            some = left[: len(self._block) - self._filled]
            stop = self._filled + len(some)
            self._block[self._filled : stop] = some
            self._filled, left = stop, left[len(some) :]
            if stop == len(self._block):
                self._write_block()

    def finish(self, beginning: bytes) -> None:
        """Writes the last block, and `beginning` over the first bytes of the file. Then everything is durable."""
        if self._end:
            self._go_past_the_cache(False)
            self._write_block()
            os.pwrite(self._file, beginning, 0)
        else:
            self._block[: len(beginning)] = beginning  # a small file is written by one call
            self._write_block()
        os.ftruncate(self._file, self._end)  # the file may have been longer
        os.fsync(self._file)

    def close(self) -> None:
        with suppress(OSError):  # the data is synced already, so an error no longer matters
            os.close(self._file)

    def _write_block(self) -> None:
        if not self._end and self._filled == len(self._block):
            self._go_past_the_cache(True)
        with memoryview(self._block) as block:
            left = block[: self._filled]
            while left:
                written = self._write(left)
                self._end, left = self._end + written, left[written:]
                if left:  # most likely the disk is full; then the next call raises an error
                    self._go_past_the_cache(False)
            left.release()
        self._filled = 0

    def _write(self, part: memoryview) -> int:
        try:
            return os.write(self._file, part)
        except OSError as error:
            if error.errno != errno.EINVAL or not fcntl.fcntl(self._file, fcntl.F_GETFL) & _DIRECT:
                raise
            self._go_past_the_cache(False)  # some file systems refuse O_DIRECT only at the first write
            return os.write(self._file, part)

    def _go_past_the_cache(self, whether: bool) -> None:
        """Turns the bypass of the page cache (O_DIRECT) on or off. It works for whole blocks only, and not on every
        file system."""
        if not _DIRECT or len(self._block) % mmap.PAGESIZE:
            return
        with suppress(OSError):
            flags = fcntl.fcntl(self._file, fcntl.F_GETFL)
            fcntl.fcntl(self._file, fcntl.F_SETFL, flags | _DIRECT if whether else flags & ~_DIRECT)


class Spares:
    """Keeps the file of an old snapshot, so that the next snapshot can overwrite it. For any thread.

    Deleting a large file delays the syncs of its file system. ext4 frees all of its blocks at once, and also reports
    them to the device if it is mounted with `discard`, as cloud images are. With 300 MB that took 0.1 to 0.2 s. So an
    old file gets a temporary name instead, and is overwritten later. A file that is being read, or that has another
    hard link, is deleted."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._spare: Path | None = None
        self.size_bytes = 0
        """The size of the kept file; 0 without one."""
        self._read: Counter[Path] = Counter()
        """The number of present readers of each file."""

    @contextmanager
    def reading(self, path: Path) -> Iterator[BinaryIO]:
        """Opens a file for reading. Until the block ends, it is not overwritten. Raises OSError."""
        with self._lock:
            file = path.open("rb")
            self._read[path] += 1
        try:
            with file:
                yield file
        finally:
            with self._lock:
                self._read[path] -= 1
                self._read += Counter()  # drops the files without a reader

    def retire(self, path: Path, temporary: Path) -> None:
        """Deletes a file that is no longer needed, or keeps it under the name `temporary`. Raises OSError."""
        with self._lock:
            try:
                found = path.stat()
            except FileNotFoundError:
                return
            is_free = found.st_nlink == 1 and not self._read[path]
            if self._spare is None and is_free and found.st_size >= bounds.SNAPSHOT_SPARE_BYTES_MIN:
                path.rename(temporary)
                self._spare, self.size_bytes = temporary, found.st_size
            else:
                path.unlink()

    def take(self) -> Path | None:
        """Hands the kept file to the caller, who may overwrite it. None: there is none."""
        with self._lock:
            spare, self._spare, self.size_bytes = self._spare, None, 0
            return spare


def _header(meta: bytes, content_bytes: int) -> bytes:
    head = _START.pack(_MAGIC, VERSION, len(meta)) + meta + _LENGTH.pack(content_bytes)
    return head + _CRC.pack(crc32(head))


class _Found(NamedTuple):
    """The header and trailer of a snapshot file."""

    snapshot: SnapshotFile
    crc: int | None
    """The CRC-32 of the content and its digest; None in version 1, which is checked by its digest."""


def _trailer_bytes(version: int) -> int:
    return DIGEST_BYTES if version == VERSION_OLDEST else DIGEST_BYTES + _CRC.size


def _read_header(file: BinaryIO, path: Path) -> _Found:
    """Reads the header and trailer. Leaves the reading position at the beginning of the content. Raises DamagedError,
    OSError."""
    start = file.read(_START.size)
    if len(start) < _START.size:
        raise DamagedError(f"{path.name} is cut short in its header")
    magic, version, meta_bytes = _START.unpack(start)
    if magic != _MAGIC:
        raise DamagedError(f"{path.name} is not a snapshot")
    if not VERSION_OLDEST <= version <= VERSION:
        raise DamagedError(f"{path.name} is of format {version}, this software knows {VERSION}")
    if meta_bytes > bounds.SNAPSHOT_HEADER_BYTES_MAX:
        raise DamagedError(f"{path.name} has a damaged header")
    rest = file.read(meta_bytes + _END.size)
    if len(rest) < meta_bytes + _END.size:
        raise DamagedError(f"{path.name} is cut short in its header")
    content_bytes, crc = _END.unpack_from(rest, meta_bytes)
    if crc32(start + rest[: meta_bytes + _LENGTH.size]) != crc:
        raise DamagedError(f"{path.name} has a damaged header")
    expected = _START.size + len(rest) + content_bytes + _trailer_bytes(version)
    actual = os.fstat(file.fileno()).st_size
    if actual != expected:
        raise DamagedError(f"{path.name} has {actual} bytes, expected {expected}")
    position = file.tell()
    file.seek(position + content_bytes)
    trailer = file.read(_trailer_bytes(version))
    file.seek(position)
    digest = trailer[:DIGEST_BYTES]
    snapshot = SnapshotFile(decode_meta(rest[:meta_bytes]), content_bytes, b"" if digest == _UNKNOWN else digest)
    return _Found(snapshot, None if version == VERSION_OLDEST else _CRC.unpack_from(trailer, DIGEST_BYTES)[0])


class FileSink:
    """A snapshot that is being written. For one thread; it ends with `finish` or `abort`."""

    def __init__(
        self,
        directory: Path,
        meta: SnapshotMeta,
        *,
        digested: bool = True,
        spare: Path | None = None,
    ) -> None:
        """`spare` is an old file that is overwritten, and then renamed to the snapshot's name."""
        self._directory = directory
        self._meta = meta
        self._encoded = encode_meta(meta)
        self._digest = blake2b(digest_size=DIGEST_BYTES) if digested else None
        self._crc = 0
        self._content_bytes = 0
        self._temporary = spare or _temporary(directory)
        try:
            self._file: BlockFile | None = BlockFile(self._temporary, bounds.SNAPSHOT_SYNC_BYTES)
        except OSError as error:
            raise self._failed(error) from error
        self._put(_header(self._encoded, 0))

    def write(self, chunk: bytes) -> None:
        """Appends to the content. Raises StorageError."""
        self._put(chunk)
        if self._digest is not None:
            self._digest.update(chunk)
        self._crc = crc32(chunk, self._crc)
        self._content_bytes += len(chunk)

    def _put(self, part: bytes) -> None:
        """Appends to the file. Only little of a snapshot is ever unsynced, because a sync of the log waits for the
        device's other work, and with ext4's ordered data also for the growth of any file. One sync at the end of a
        large snapshot delayed the log by 0.3 s. Each block is written and synced by a single call, because after every
        call this thread may wait long for the interpreter."""
        if self._file is None:
            raise StorageError("the snapshot is already finished or given up")
        try:
            self._file.put(part)
        except OSError as error:
            self.abort()
            raise self._failed(error) from error

    def _failed(self, error: OSError) -> StorageError:
        return StorageError(f"cannot write the snapshot {self._temporary}: {error.strerror}")

    def finish(self, expected_digest: bytes | None = None) -> SnapshotFile:
        """Syncs, checks and renames the file, and syncs the directory. Raises StorageError, and ValueError if the
        digest is another one or was not computed."""
        if self._file is None:
            raise StorageError("the snapshot is already finished or given up")
        digest = b"" if self._digest is None else self._digest.digest()
        if expected_digest is not None and digest != expected_digest:
            self.abort()
            raise ValueError(
                f"snapshot of index {self._meta.index}: the content's digest is {digest.hex()}, "
                f"expected {expected_digest.hex()}"
            )
        try:
            trailer = digest or _UNKNOWN
            self._file.put(trailer + _CRC.pack(crc32(trailer, self._crc)))
            self._file.finish(_header(self._encoded, self._content_bytes))
            # If the name cannot be synced, the file is removed: nobody may take it for a durable one.
            self._temporary = self._temporary.rename(self._directory / file_name(self._meta))
            sync_directory(self._directory)
        except OSError as error:
            self.abort()
            raise self._failed(error) from error
        self._close()
        return SnapshotFile(self._meta, self._content_bytes, digest)

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def abort(self) -> None:
        """Leaves nothing behind. Does nothing after `finish`."""
        if self._file is None:
            return
        self._close()
        try:
            self._temporary.unlink(missing_ok=True)
        except OSError:
            pass  # The next open removes it.


def _temporary(directory: Path) -> Path:
    return directory / f"{_TEMPORARY}{os.urandom(8).hex()}"


def file_name(meta: SnapshotMeta) -> str:
    return f"{meta.index:020d}-{meta.term:020d}.snap"


class FileSnapshots:
    """The snapshots in one directory. Any thread may read. Only one at a time may call `create` or `prune`; the caller
    sees to that."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.recorded_index = 0
        """The index of the snapshot from which the log begins. The log's thread sets it."""
        self._spares = Spares()

    def remove_leftovers(self) -> None:
        """Deletes the incomplete files that a crash left behind. Raises OSError."""
        for path in self._directory.iterdir():
            if path.name.startswith(_TEMPORARY):
                path.unlink()

    def create(self, meta: SnapshotMeta, *, digested: bool = True) -> FileSink:
        """Begins a snapshot. Raises StorageError."""
        return FileSink(self._directory, meta, digested=digested, spare=self._spares.take())

    def _paths(self) -> list[tuple[int, int, Path]]:
        """(index, term, path) of each file, oldest first, taken from the names alone. Raises StorageError."""
        try:
            named = [(_NAME.fullmatch(path.name), path) for path in self._directory.iterdir()]
        except OSError as error:
            raise self._unreadable(error) from error
        return sorted((int(match[1]), int(match[2]), path) for match, path in named if match)

    def _unreadable(self, error: OSError) -> StorageError:
        return StorageError(f"cannot read {self._directory}: {error.strerror}")

    def list(self) -> Sequence[SnapshotFile]:
        """The snapshots with an intact header, oldest first. Raises StorageError."""
        found = []
        try:
            for _, _, path in self._paths():
                try:
                    with path.open("rb") as file:
                        found.append(_read_header(file, path).snapshot)
                except (DamagedError, FileNotFoundError):
                    continue  # A damaged one is useless, and a pruned one is gone.
        except OSError as error:
            raise self._unreadable(error) from error
        return found

    def problem(self, meta: SnapshotMeta) -> str | None:
        """Reads all of the snapshot with that index and term. Returns why it cannot be used, or None if it is intact.
        Raises OSError, StorageError if it cannot be read, which says nothing about its content."""
        path = self._directory / file_name(meta)
        try:
            with path.open("rb") as file:
                snapshot = _read_header(file, path).snapshot
            if file_name(snapshot.meta) != path.name:
                return f"{path.name}: its header is that of another snapshot"
            for _ in self.read(snapshot, bounds.SNAPSHOT_READ_BYTES):
                pass
        except FileNotFoundError as error:
            return f"{path.name}: {error.strerror}"
        except (DamagedError, StorageError) as error:
            if isinstance(error.__cause__, OSError):
                raise
            return str(error)
        return None

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        """The content in chunks of `chunk_bytes` (the last one shorter). Raises StorageError if it is not intact."""
        path = self._directory / file_name(snapshot.meta)
        try:
            with self._spares.reading(path) as file:
                found, expected = _read_header(file, path)
                left, crc, digest = found.size_bytes, 0, blake2b(digest_size=DIGEST_BYTES)
                while left and (chunk := file.read(min(chunk_bytes, left))):
                    left -= len(chunk)
                    if expected is None:
                        digest.update(chunk)
                    else:
                        crc = crc32(chunk, crc)
                    yield chunk
                stored = file.read(DIGEST_BYTES)
        except OSError as error:
            raise StorageError(f"cannot read the snapshot {path}: {error.strerror}") from error
        except DamagedError as error:
            raise StorageError(f"damaged snapshot in {self._directory}: {error}") from error
        whole = digest.digest() == stored if expected is None else crc32(stored, crc) == expected
        if left or not whole or (found.digest and snapshot.digest not in (b"", found.digest)):
            raise StorageError(f"damaged snapshot: the content of {path} does not have its checksum")

    def digested(self, snapshot: SnapshotFile) -> SnapshotFile:
        """Returns the snapshot with its digest. If that is not known yet, reads all of the file. Raises
        StorageError."""
        if snapshot.digest:
            return snapshot
        digest = blake2b(digest_size=DIGEST_BYTES)
        for chunk in self.read(snapshot, bounds.SNAPSHOT_READ_BYTES):
            digest.update(chunk)
        return snapshot._replace(digest=digest.digest())

    def prune(self, keep: int) -> None:
        """Deletes old snapshots, except for the newest `keep`. Raises StorageError.

        The snapshot that the log has recorded stays, and so do newer ones, which it may be about to record. Without it,
        a restart would not find the beginning of the log.
        """
        paths = self._paths()
        surplus = paths[: max(len(paths) - keep, 0)]
        self._remove([path for index, _, path in surplus if index < self.recorded_index])

    def remove_newer(self, index: int) -> None:
        """Deletes snapshots that the log does not know, because a crash came between the file and the log's record of
        it. Raises StorageError."""
        self._remove([path for at, _, path in self._paths() if at > index])

    def _remove(self, paths: Sequence[Path]) -> None:
        if not paths:
            return
        try:
            for path in paths:
                self._spares.retire(path, _temporary(self._directory))
            sync_directory(self._directory)
        except OSError as error:
            raise StorageError(f"cannot delete in {self._directory}: {error.strerror}") from error

    @property
    def spare_bytes(self) -> int:
        """The size of the old file that the next snapshot will overwrite."""
        return self._spares.size_bytes

    def size_bytes(self) -> int:
        """The size of all files together."""
        return directory_bytes(self._directory)
