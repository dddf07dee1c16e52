r"""The file format of a saved snapshot: a header followed by content that can be verified without a cluster.

    header    4096 bytes: "ROCINANTE-SNAPSHOT 1\n", a JSON object, spaces, "\n" (view it with `head -c 4096 FILE`)
    content   a node's snapshot: the members, then the state (docs/internals/storage.md)

The JSON object has `cluster`, `datacenter`, `lineage`, `index`, `term`, `taken_ms` (Unix time), and the `bytes` and
`digest` (BLAKE2b-256, hex) of the content. An incomplete file has no header, because the header is written last, and
the file gets its final name only after that. A writer locks its temporary file, so the next writer in the same
directory can recognize and delete the file of one that was killed."""

import fcntl
import json
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import blake2b
from pathlib import Path
from typing import Final

from rocinante.errors import FailedPrecondition
from rocinante.files import sync_directory
from rocinante.limits import SNAPSHOT_CHUNK_BYTES

MAGIC: Final = b"ROCINANTE-SNAPSHOT 1\n"
HEADER_BYTES: Final = 4096
_TEMPORARY_PREFIX: Final = ".rocinante-snapshot-"
_TEMPORARY_SUFFIX: Final = ".part"


@dataclass(frozen=True, slots=True)
class SavedSnapshot:
    """The header of a snapshot file."""

    cluster: str
    datacenter: str
    index: int
    term: int
    bytes: int
    digest: str
    lineage: str = ""
    """The lineage under which the source cluster was restored, or "" if that cluster started empty."""
    taken_ms: int = 0
    """When the snapshot was saved, on the clock of the host that wrote it, or 0 if unknown."""


def encode_header(saved: SavedSnapshot) -> bytes:
    """Encodes a snapshot header as the first `HEADER_BYTES` of the file."""
    text = MAGIC + json.dumps(asdict(saved), ensure_ascii=True).encode()
    return text.ljust(HEADER_BYTES - 1) + b"\n"


class SnapshotWriter:
    """Writes a snapshot to a temporary file in the directory of `path`, and gives it that name in `finish`. Use it as a
    context manager: the file is discarded unless `finish` is called. Only its owner can read it."""

    def __init__(self, path: Path, *, replace: bool = False) -> None:
        """Opens the temporary file. Raises FailedPrecondition if `path` exists and `replace` is false, and OSError on
        I/O errors."""
        if not replace and os.path.lexists(path):
            raise _file_exists_error(path)
        self._path, self._replace = path, replace
        remove_abandoned_files(path.parent)
        try:
            descriptor, name = tempfile.mkstemp(_TEMPORARY_SUFFIX, _TEMPORARY_PREFIX, path.parent)
        except OSError as error:
            raise OSError(error.errno, error.strerror, os.fspath(path.parent)) from None
        self._temporary = Path(name)
        self._file = os.fdopen(descriptor, "w+b")
        with suppress(OSError):  # on a file system without locks, no other writer can lock and delete the file either
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        self._digest = blake2b(digest_size=32)
        self.size_bytes = 0
        try:
            self._file.write(bytes(HEADER_BYTES))
            self._file.flush()
        except OSError:
            self.__exit__()
            raise

    def __enter__(self) -> SnapshotWriter:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):  # unwritten data is no longer needed
            self._file.close()
        self._temporary.unlink(missing_ok=True)

    def write(self, chunk: bytes) -> None:
        self._file.write(chunk)
        self._digest.update(chunk)
        self.size_bytes += len(chunk)

    def read_back(self) -> Iterator[bytes]:
        """Reads back the content written so far, in chunks."""
        self._file.flush()
        offset = HEADER_BYTES
        while chunk := os.pread(self._file.fileno(), SNAPSHOT_CHUNK_BYTES, offset):
            offset += len(chunk)
            yield chunk

    def finish(self, cluster: str, datacenter: str, index: int, term: int, lineage: str = "") -> SavedSnapshot:
        """Writes the header, syncs the file to disk and gives it its final name. Raises FailedPrecondition if another
        process has created that file since the writer was opened, and OSError on I/O errors."""
        digest, now_ms = self._digest.hexdigest(), time.time_ns() // 1_000_000
        saved = SavedSnapshot(cluster, datacenter, index, term, self.size_bytes, digest, lineage, now_ms)
        self._file.seek(0)
        self._file.write(encode_header(saved))
        self._file.flush()
        os.fsync(self._file.fileno())
        try:
            (os.replace if self._replace else os.link)(self._temporary, self._path)
        except FileExistsError:
            raise _file_exists_error(self._path) from None
        self._temporary.unlink(missing_ok=True)
        sync_directory(self._path.parent)
        return saved


def remove_abandoned_files(directory: Path) -> None:
    """Deletes the temporary files of killed writers, as far as the permissions allow."""
    for path in directory.glob(f"{_TEMPORARY_PREFIX}*{_TEMPORARY_SUFFIX}"):
        with suppress(OSError), path.open("r+b") as file:
            if os.fstat(file.fileno()).st_size:  # the writer of an empty file may be about to lock it
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                path.unlink()


def _file_exists_error(path: Path) -> FailedPrecondition:
    return FailedPrecondition(f"{path} already exists: choose another name, or use --force")


def read_header(path: Path) -> SavedSnapshot:
    """Reads and validates the header of a snapshot file. Raises FailedPrecondition if the file is not a complete
    snapshot, and OSError on I/O errors."""
    with path.open("rb") as source:
        header = source.read(HEADER_BYTES)
        size = os.fstat(source.fileno()).st_size
    if len(header) < HEADER_BYTES or not header.startswith(MAGIC):
        raise FailedPrecondition(f"{path} is not a complete snapshot written by `rocinante snapshot save`")
    try:
        saved = SavedSnapshot(**json.loads(header[len(MAGIC) :]))
        numbers, texts = (saved.index, saved.term, saved.bytes), (saved.cluster, saved.datacenter, saved.lineage)
        well_formed = all(isinstance(n, int) and n > 0 for n in numbers) and isinstance(saved.taken_ms, int)
        well_formed = well_formed and all(isinstance(text, str) for text in (*texts, saved.digest))
    except ValueError, TypeError:
        well_formed = False
    if not well_formed:
        raise FailedPrecondition(f"{path}: the header is corrupt; use another copy")
    if size != HEADER_BYTES + saved.bytes:
        raise FailedPrecondition(f"{path} has {size} bytes, expected {HEADER_BYTES + saved.bytes}; use another copy")
    return saved


def read_content(path: Path, saved: SavedSnapshot) -> Iterator[bytes]:
    """Yields the content of a snapshot file in chunks. Raises FailedPrecondition after the last chunk if the digest
    does not match, and OSError on I/O errors."""
    digest = blake2b(digest_size=32)
    with path.open("rb") as source:
        source.seek(HEADER_BYTES)
        while chunk := source.read(SNAPSHOT_CHUNK_BYTES):
            digest.update(chunk)
            yield chunk
    if digest.hexdigest() != saved.digest:
        raise FailedPrecondition(f"{path}: the content is corrupt (digest mismatch); use another copy")
