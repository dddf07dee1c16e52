"""Snapshot files. Each is written under a temporary name, synced and renamed, and is verified on every read.

    <20-digit index>-<20-digit term>.snap =
        "ROCISNAP" | u32 version | u32 meta length | meta | u64 content length | u32 crc of the preceding bytes
        content
        32 bytes BLAKE2b-256 of the content         version 2: zeros if not computed
        u32 CRC-32 of the content and its digest    absent in version 1

Integers are big-endian, and record_format.py defines the metadata. The lengths are filled in last, before the
sync, so a renamed file is always complete. Temporary file names start with a dot, and the next open removes those
files.

Computing the digest takes longer than all other work on a snapshot and is needed only to send or export it, so it is
computed on demand from the file (`ensure_digest`). Version 1 files, written only by release 0.1.0, are verified by
their digest."""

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

from zlib_ng.zlib_ng import crc32

from rocinante.errors import StorageError
from rocinante.files import sync_directory
from rocinante.raft.types import SnapshotMeta
from rocinante.storage import constants
from rocinante.storage.directory import is_transient_error
from rocinante.storage.record_format import CorruptionError, decode_snapshot_meta, encode_snapshot_meta
from rocinante.storage.types import SnapshotFile

VERSION: Final = 2
VERSION_OLDEST: Final = 1
DIGEST_BYTES: Final = 32
_NO_DIGEST: Final = bytes(DIGEST_BYTES)
_MAGIC: Final = b"ROCISNAP"
_HEADER_PREFIX: Final = struct.Struct(">8sII")
_HEADER_SUFFIX: Final = struct.Struct(">QI")
_LENGTH: Final = struct.Struct(">Q")
_CRC: Final = struct.Struct(">I")
_FILE_NAME_PATTERN: Final = re.compile(r"(\d{20})-(\d{20})\.snap")
_TEMP_PREFIX: Final = ".writing-"
_OPEN_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_DSYNC


def get_directory_size(directory: Path) -> int:
    """Returns the total size of the files in a directory, or 0 if it cannot be read. Tolerates concurrent file creation
    and deletion."""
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


class SyncedBlockWriter:
    """Sequential file writer that writes and syncs one block per system call.

    Large files bypass the page cache if the file system supports it. Copying a gigabyte into the cache would take as
    long as all other work on the file and would evict other data.

    Not thread-safe. Methods raise OSError."""

    def __init__(self, path: Path, block_bytes: int) -> None:
        self._fd = os.open(path, _OPEN_FLAGS, 0o666)
        self._block = mmap.mmap(-1, block_bytes)
        self._buffered_bytes = 0
        """Number of bytes buffered in the current block."""
        self._written_bytes = 0
        """Number of bytes written to the file so far."""

    def append(self, part: bytes | memoryview) -> None:
        """Appends data to the file, writing each block as it fills up."""
        remaining = memoryview(part)
        while remaining:
            chunk = remaining[: len(self._block) - self._buffered_bytes]
            stop = self._buffered_bytes + len(chunk)
            self._block[self._buffered_bytes : stop] = chunk
            self._buffered_bytes, remaining = stop, remaining[len(chunk) :]
            if stop == len(self._block):
                self._write_block()

    def finish(self, header: bytes) -> None:
        """Writes the last block, overwrites the start of the file with `header`, and syncs the file."""
        if self._written_bytes:
            self._set_direct_io(False)
            self._write_block()
            os.pwrite(self._fd, header, 0)
        else:
            self._block[: len(header)] = header  # a small file needs only one write
            self._write_block()
        os.ftruncate(self._fd, self._written_bytes)  # a recycled file may be longer
        os.fsync(self._fd)

    def close(self) -> None:
        with suppress(OSError):  # the data is already synced, so errors are irrelevant
            os.close(self._fd)

    def _write_block(self) -> None:
        if not self._written_bytes and self._buffered_bytes == len(self._block):
            self._set_direct_io(True)
        with memoryview(self._block) as block:
            remaining = block[: self._buffered_bytes]
            while remaining:
                written = self._write(remaining)
                self._written_bytes, remaining = self._written_bytes + written, remaining[written:]
                if remaining:  # short write, probably a full disk; the next write then raises the error
                    self._set_direct_io(False)
            remaining.release()
        self._buffered_bytes = 0

    def _write(self, part: memoryview) -> int:
        try:
            return os.write(self._fd, part)
        except OSError as error:
            if error.errno != errno.EINVAL or not fcntl.fcntl(self._fd, fcntl.F_GETFL) & os.O_DIRECT:
                raise
            self._set_direct_io(False)  # some file systems reject O_DIRECT only on the first write
            return os.write(self._fd, part)

    def _set_direct_io(self, enabled: bool) -> None:
        """Enables or disables direct I/O (O_DIRECT), which bypasses the page cache. It works only for full blocks and
        not on every file system."""
        if len(self._block) % mmap.PAGESIZE:
            return
        with suppress(OSError):
            flags = fcntl.fcntl(self._fd, fcntl.F_GETFL)
            fcntl.fcntl(self._fd, fcntl.F_SETFL, flags | os.O_DIRECT if enabled else flags & ~os.O_DIRECT)


class SnapshotRecycler:
    """Retains one obsolete snapshot file for the next snapshot to overwrite. Thread-safe.

    Deleting a large file delays other syncs on the file system: ext4 frees all its blocks at once, and also discards
    them on the device if mounted with `discard`, as in cloud images. For 300 MB this took 0.1 to 0.2 s. An obsolete
    file is therefore given a temporary name and overwritten later. A file that is being read or has another hard link
    is deleted instead."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._recycled_path: Path | None = None
        self.size_bytes = 0
        """Size of the file retained for recycling, or 0 if there is none."""
        self._readers: Counter[Path] = Counter()
        """Number of active readers of each file."""

    @contextmanager
    def open_for_reading(self, path: Path) -> Iterator[BinaryIO]:
        """Context manager that opens a file for reading and prevents it from being recycled while it is open. Raises
        OSError."""
        with self._lock:
            file = path.open("rb")
            self._readers[path] += 1
        try:
            with file:
                yield file
        finally:
            with self._lock:
                self._readers[path] -= 1
                self._readers += Counter()  # drops files that have no readers

    def recycle_or_delete(self, path: Path, temporary: Path) -> None:
        """Renames an obsolete snapshot file to `temporary` for recycling, or deletes it. Raises OSError."""
        with self._lock:
            try:
                file_stat = path.stat()
            except FileNotFoundError:
                return
            is_free = file_stat.st_nlink == 1 and not self._readers[path]
            if self._recycled_path is None and is_free and file_stat.st_size >= constants.SNAPSHOT_RECYCLE_BYTES_MIN:
                path.rename(temporary)
                self._recycled_path, self.size_bytes = temporary, file_stat.st_size
            else:
                path.unlink()

    def take_recycled_file(self) -> Path | None:
        """Returns the retained file for the caller to overwrite, or None if there is none."""
        with self._lock:
            recycled_path = self._recycled_path
            self._recycled_path = None
            self.size_bytes = 0
            return recycled_path


def _encode_header(meta: bytes, content_bytes: int) -> bytes:
    head = _HEADER_PREFIX.pack(_MAGIC, VERSION, len(meta)) + meta + _LENGTH.pack(content_bytes)
    return head + _CRC.pack(crc32(head))


class _SnapshotHeader(NamedTuple):
    """The decoded header and trailer of a snapshot file."""

    snapshot: SnapshotFile
    crc: int | None
    """CRC-32 of the content and its digest. None for version 1 files, which are verified by their digest."""


def _trailer_bytes(version: int) -> int:
    return DIGEST_BYTES if version == VERSION_OLDEST else DIGEST_BYTES + _CRC.size


def _read_header(file: BinaryIO, path: Path) -> _SnapshotHeader:
    """Reads a snapshot file's header and trailer and positions the file at the start of the content. Raises
    CorruptionError or OSError."""
    start = file.read(_HEADER_PREFIX.size)
    if len(start) < _HEADER_PREFIX.size:
        raise CorruptionError(f"{path.name} has a truncated header")
    magic, version, meta_bytes = _HEADER_PREFIX.unpack(start)
    if magic != _MAGIC:
        raise CorruptionError(f"{path.name} is not a snapshot file")
    if not VERSION_OLDEST <= version <= VERSION:
        raise CorruptionError(
            f"{path.name} has snapshot format {version}, but this version supports only formats up to {VERSION}"
        )
    if meta_bytes > constants.SNAPSHOT_HEADER_BYTES_MAX:
        raise CorruptionError(f"{path.name} has a corrupt header")
    rest = file.read(meta_bytes + _HEADER_SUFFIX.size)
    if len(rest) < meta_bytes + _HEADER_SUFFIX.size:
        raise CorruptionError(f"{path.name} has a truncated header")
    content_bytes, crc = _HEADER_SUFFIX.unpack_from(rest, meta_bytes)
    if crc32(start + rest[: meta_bytes + _LENGTH.size]) != crc:
        raise CorruptionError(f"{path.name} has a corrupt header")
    expected = _HEADER_PREFIX.size + len(rest) + content_bytes + _trailer_bytes(version)
    actual = os.fstat(file.fileno()).st_size
    if actual != expected:
        raise CorruptionError(f"{path.name} has {actual} bytes, expected {expected}")
    position = file.tell()
    file.seek(position + content_bytes)
    trailer = file.read(_trailer_bytes(version))
    file.seek(position)
    digest = trailer[:DIGEST_BYTES]
    snapshot = SnapshotFile(
        decode_snapshot_meta(rest[:meta_bytes]), content_bytes, b"" if digest == _NO_DIGEST else digest
    )
    return _SnapshotHeader(snapshot, None if version == VERSION_OLDEST else _CRC.unpack_from(trailer, DIGEST_BYTES)[0])


class FileSnapshotWriter:
    """Writer for a snapshot file. Not thread-safe. Call `finish` or `abort` when done."""

    def __init__(
        self,
        directory: Path,
        meta: SnapshotMeta,
        *,
        compute_digest: bool = True,
        recycled_path: Path | None = None,
    ) -> None:
        """Opens a temporary file and writes the header. If `recycled_path` is set, overwrites that file instead of
        creating one."""
        self._directory = directory
        self._meta = meta
        self._encoded_meta = encode_snapshot_meta(meta)
        self._digest = blake2b(digest_size=DIGEST_BYTES) if compute_digest else None
        self._crc = 0
        self._content_bytes = 0
        self._temporary = recycled_path or _make_temp_path(directory)
        try:
            self._file: SyncedBlockWriter | None = SyncedBlockWriter(self._temporary, constants.SNAPSHOT_SYNC_BYTES)
        except OSError as error:
            raise self._make_write_error(error) from error
        self._append(_encode_header(self._encoded_meta, 0))

    def write(self, chunk: bytes) -> None:
        """Appends a chunk to the snapshot's content. Raises StorageError."""
        self._append(chunk)
        if self._digest is not None:
            self._digest.update(chunk)
        self._crc = crc32(chunk, self._crc)
        self._content_bytes += len(chunk)

    def _append(self, part: bytes) -> None:
        """Appends bytes to the snapshot file, syncing each full block.

        Unsynced data is kept small because a WAL sync waits for other I/O on the device and, in ext4's ordered mode,
        for appends to any file. A single sync at the end of a large snapshot delayed the WAL by 0.3 s. Each block is
        written and synced in one system call, because this thread may wait a long time for the GIL after every call."""
        if self._file is None:
            raise StorageError("the snapshot is already finished or aborted")
        try:
            self._file.append(part)
        except OSError as error:
            self.abort()
            raise self._make_write_error(error) from error

    def _make_write_error(self, error: OSError) -> StorageError:
        return StorageError(f"cannot write the snapshot {self._temporary}: {error.strerror}")

    def finish(self, expected_digest: bytes | None = None) -> SnapshotFile:
        """Verifies, syncs and renames the snapshot file, then syncs the directory. Raises StorageError, or ValueError
        if `expected_digest` is set and the digest differs or was not computed."""
        if self._file is None:
            raise StorageError("the snapshot is already finished or aborted")
        digest = b"" if self._digest is None else self._digest.digest()
        if expected_digest is not None and digest != expected_digest:
            self.abort()
            raise ValueError(
                f"snapshot of index {self._meta.index}: the content's digest is {digest.hex()}, "
                f"expected {expected_digest.hex()}"
            )
        try:
            trailer = digest or _NO_DIGEST
            self._file.append(trailer + _CRC.pack(crc32(trailer, self._crc)))
            self._file.finish(_encode_header(self._encoded_meta, self._content_bytes))
            # If the directory sync fails, `abort` removes the renamed file so that it is not mistaken for a durable
            # one.
            self._temporary = self._temporary.rename(self._directory / format_file_name(self._meta))
            sync_directory(self._directory)
        except OSError as error:
            self.abort()
            raise self._make_write_error(error) from error
        self._close()
        return SnapshotFile(self._meta, self._content_bytes, digest)

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def abort(self) -> None:
        """Closes and deletes the partial snapshot file. Does nothing after `finish`."""
        if self._file is None:
            return
        self._close()
        try:
            self._temporary.unlink(missing_ok=True)
        except OSError:
            pass  # The next open removes it.


def _make_temp_path(directory: Path) -> Path:
    return directory / f"{_TEMP_PREFIX}{os.urandom(8).hex()}"


def format_file_name(meta: SnapshotMeta) -> str:
    return f"{meta.index:020d}-{meta.term:020d}.snap"


class FileSnapshotStore:
    """The snapshot files in a directory. Any thread may read them, but the caller must serialize calls to `create` and
    `prune`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.recorded_index = 0
        """Index of the snapshot at which the log starts. Set by the thread that writes the log."""
        self._recycler = SnapshotRecycler()

    def remove_temp_files(self) -> None:
        """Deletes temporary snapshot files left behind by a crash. Raises OSError."""
        for path in self._directory.iterdir():
            if path.name.startswith(_TEMP_PREFIX):
                path.unlink()

    def create(self, meta: SnapshotMeta, *, compute_digest: bool = True) -> FileSnapshotWriter:
        """Returns a writer for a new snapshot. Raises StorageError."""
        return FileSnapshotWriter(
            self._directory, meta, compute_digest=compute_digest, recycled_path=self._recycler.take_recycled_file()
        )

    def _list_files(self) -> list[tuple[int, int, Path]]:
        """Returns (index, term, path) for each snapshot file, oldest first, based only on the file names. Raises
        StorageError."""
        try:
            matches = [(_FILE_NAME_PATTERN.fullmatch(path.name), path) for path in self._directory.iterdir()]
        except OSError as error:
            raise self._make_read_error(error) from error
        return sorted((int(match[1]), int(match[2]), path) for match, path in matches if match)

    def check_files(self) -> None:
        """Raises StorageError if the snapshot at which the log starts was deleted."""
        index = self.recorded_index
        try:
            indexes = {0, *(file_index for file_index, _, _ in self._list_files())}
        except StorageError as error:
            if is_transient_error(error):
                return
            raise
        if index not in indexes and index == self.recorded_index:  # a newer snapshot may have replaced it meanwhile
            raise StorageError(f"snapshot {index} in {self._directory} was deleted while the node was running")

    def _make_read_error(self, error: OSError) -> StorageError:
        return StorageError(f"cannot read the snapshot directory {self._directory}: {error.strerror}")

    def list(self) -> Sequence[SnapshotFile]:
        """Returns the snapshots that have a valid header, oldest first. Raises StorageError."""
        snapshots = []
        try:
            for _, _, path in self._list_files():
                try:
                    with path.open("rb") as file:
                        snapshots.append(_read_header(file, path).snapshot)
                except CorruptionError, FileNotFoundError:
                    continue  # Skip corrupt files and files that were pruned concurrently.
        except OSError as error:
            raise self._make_read_error(error) from error
        return snapshots

    def check_integrity(self, meta: SnapshotMeta) -> str | None:
        """Reads the entire snapshot with the given index and term, and returns why it is unusable, or None if it is
        intact. Raises OSError or StorageError on a read error, which does not imply corruption."""
        path = self._directory / format_file_name(meta)
        try:
            with path.open("rb") as file:
                snapshot = _read_header(file, path).snapshot
            if format_file_name(snapshot.meta) != path.name:
                return f"{path.name}: the header belongs to a different snapshot"
            for _ in self.read(snapshot, constants.SNAPSHOT_READ_BYTES):
                pass
        except FileNotFoundError as error:
            return f"{path.name}: {error.strerror}"
        except (CorruptionError, StorageError) as error:
            if isinstance(error.__cause__, OSError):
                raise
            return str(error)
        return None

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        """Yields the snapshot's content in chunks of `chunk_bytes`; the last may be shorter. Raises StorageError if the
        file is corrupt."""
        path = self._directory / format_file_name(snapshot.meta)
        try:
            with self._recycler.open_for_reading(path) as file:
                stored_snapshot, expected_crc = _read_header(file, path)
                remaining = stored_snapshot.size_bytes
                crc = 0
                digest = blake2b(digest_size=DIGEST_BYTES)
                while remaining and (chunk := file.read(min(chunk_bytes, remaining))):
                    remaining -= len(chunk)
                    if expected_crc is None:
                        digest.update(chunk)
                    else:
                        crc = crc32(chunk, crc)
                    yield chunk
                stored_digest = file.read(DIGEST_BYTES)
        except OSError as error:
            raise StorageError(f"cannot read the snapshot {path}: {error.strerror}") from error
        except CorruptionError as error:
            raise StorageError(f"damaged snapshot in {self._directory}: {error}") from error
        is_intact = (
            digest.digest() == stored_digest if expected_crc is None else crc32(stored_digest, crc) == expected_crc
        )
        if (
            remaining
            or not is_intact
            or (stored_snapshot.digest and snapshot.digest not in (b"", stored_snapshot.digest))
        ):
            raise StorageError(f"damaged snapshot: checksum mismatch in {path}")

    def ensure_digest(self, snapshot: SnapshotFile) -> SnapshotFile:
        """Returns the snapshot with its digest set, reading the entire file if the digest is not known yet. Raises
        StorageError."""
        if snapshot.digest:
            return snapshot
        digest = blake2b(digest_size=DIGEST_BYTES)
        for chunk in self.read(snapshot, constants.SNAPSHOT_READ_BYTES):
            digest.update(chunk)
        return snapshot._replace(digest=digest.digest())

    def prune(self, keep: int) -> None:
        """Deletes all but the newest `keep` snapshots. Raises StorageError.

        The snapshot recorded in the log is always retained, because a restart needs it as the start of the log. So are
        newer snapshots, which the log may be about to record."""
        paths = self._list_files()
        surplus = paths[: max(len(paths) - keep, 0)]
        self._remove([path for index, _, path in surplus if index < self.recorded_index])

    def remove_newer(self, index: int) -> None:
        """Deletes the snapshots newer than `index`. They exist if the node crashed after writing a snapshot file but
        before recording it in the log. Raises StorageError."""
        self._remove([path for file_index, _, path in self._list_files() if file_index > index])

    def _remove(self, paths: Sequence[Path]) -> None:
        if not paths:
            return
        try:
            for path in paths:
                self._recycler.recycle_or_delete(path, _make_temp_path(self._directory))
            sync_directory(self._directory)
        except OSError as error:
            raise StorageError(f"cannot delete old snapshots in {self._directory}: {error.strerror}") from error

    @property
    def recyclable_bytes(self) -> int:
        """Size of the file retained for the next snapshot to overwrite."""
        return self._recycler.size_bytes

    def size_bytes(self) -> int:
        """Returns the total size of the files in the snapshot directory."""
        return get_directory_size(self._directory)
