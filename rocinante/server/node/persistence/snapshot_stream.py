"""The snapshot format that nodes exchange: the cluster's member list, followed by the state with all keys.

Raft needs only the member IDs. Names and addresses are stored in the context of membership changes and in the header of
every snapshot. All nodes therefore know a member that was added later, even after a restart with an outdated YAML."""

import json
import struct
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import Final

from rocinante import limits
from rocinante.errors import StorageError, Unavailable
from rocinante.identity import server_id
from rocinante.raft.types import MembershipConfig
from rocinante.server.interfaces import ClusterMember, SnapshotInfo
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import inline_key_versions
from rocinante.state.snapshot.format import SnapshotError, SnapshotSectionParser, rechunk
from rocinante.storage.engine import SnapshotStore
from rocinante.storage.types import SnapshotFile

_LENGTH_PREFIX: Final = struct.Struct(">I")
_HEADER_BYTES_MAX: Final = 1024 * 1024


def encode_members(members: Iterable[ClusterMember]) -> bytes:
    """Encodes members as JSON, sorted by ID so that the encoding is deterministic."""
    rows = [
        {"name": member.name, "address": member.address, "port": member.port, "rest": member.rest}
        for member in sorted(members, key=lambda member: member.id)
    ]
    return json.dumps(rows, sort_keys=True, separators=(",", ":")).encode()


def decode_members(data: bytes) -> dict[int, ClusterMember]:
    """Decodes a member list. Raises `ValueError` for any input that `encode_members` could not have produced."""
    try:
        rows = json.loads(data)
    except RecursionError:
        raise ValueError("JSON is nested too deeply") from None
    if not isinstance(rows, list):
        raise ValueError("expected a JSON list of members")  # noqa: TRY004  # invalid data, not a caller error
    members: dict[int, ClusterMember] = {}
    for row in rows:
        member = _decode_member(row)
        members[member.id] = member
    return members


def _decode_member(row: object) -> ClusterMember:
    if not isinstance(row, dict) or set(row) != {"name", "address", "port", "rest"}:
        raise ValueError("a member must have exactly the fields name, address, port and rest")
    name = row["name"]
    address = row["address"]
    port = row["port"]
    rest = row["rest"]
    if not isinstance(name, str) or not isinstance(address, str):
        # Invalid data.
        raise ValueError(f"name, address: expected strings, got {name!r:.80}, {address!r:.80}")  # noqa: TRY004
    name.encode()  # rejects lone surrogates, which JSON allows but which cannot be displayed
    for port_number in (port, rest):
        if type(port_number) is not int or not 0 <= port_number <= 65535:
            raise ValueError(f"port, rest: {port_number!r:.80} is not a valid port number")
    return ClusterMember(server_id(address, port), name, address, port, rest)


def encode_snapshot_header(members: dict[int, ClusterMember], config: MembershipConfig) -> bytes:
    """Encodes the snapshot header, which precedes the state and lists all members of `config`."""
    data = encode_members(member for member in members.values() if member.id in config.members)
    return _LENGTH_PREFIX.pack(len(data)) + data


def split_snapshot(chunks: Iterable[bytes]) -> tuple[dict[int, ClusterMember], Iterator[bytes]]:
    """Splits a snapshot into its decoded member list and the remaining chunks, which contain the state. Raises
    `StorageError`."""
    header, rest = split_raw_header(chunks)
    return decode_members(header[_LENGTH_PREFIX.size :]), rest


def split_raw_header(chunks: Iterable[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Splits a snapshot into its encoded header and the remaining chunks, which contain the state. Raises
    `StorageError`."""
    source = iter(chunks)
    header = b""
    for chunk in source:
        header += chunk
        try:
            parsed = _parse_header(header)
        except ValueError as error:
            raise StorageError(str(error)) from error
        if parsed is not None:
            break
    else:
        raise StorageError("snapshot is truncated within its member list")
    leftover = parsed[1]

    def remaining_chunks() -> Iterator[bytes]:
        if leftover:
            yield leftover
        yield from source

    return header[: len(header) - len(leftover)], remaining_chunks()


def _parse_header(header: bytes) -> tuple[dict[int, ClusterMember], bytes] | None:
    """Parses the snapshot header and returns the members and the bytes that follow, or None if `header` is incomplete.
    Raises `ValueError`."""
    if len(header) < _LENGTH_PREFIX.size:
        return None
    end = _LENGTH_PREFIX.size + int(_LENGTH_PREFIX.unpack_from(header)[0])
    if end > _HEADER_BYTES_MAX:
        raise ValueError(f"snapshot member list is too large: {end} bytes")
    if len(header) < end:
        return None
    try:
        return decode_members(header[_LENGTH_PREFIX.size : end]), header[end:]
    except ValueError as error:
        raise ValueError(f"cannot parse the snapshot member list: {error}") from error


def find_snapshot_file(snapshots: SnapshotStore, index: int) -> SnapshotFile | None:
    """Returns the snapshot file at log index `index`, or None if there is none."""
    return next((file for file in reversed(snapshots.list()) if file.meta.index == index), None)


def to_snapshot_info(file: SnapshotFile) -> SnapshotInfo:
    return SnapshotInfo(file.meta.index, file.meta.term, file.size_bytes, file.digest)


class SnapshotValidator:
    """Validates that this release can read a snapshot received from a peer: its member list, and the state sections
    with their checksums.

    Validation happens before the snapshot replaces the log. The digest proves only that the transfer was intact. A node
    left with nothing but an unreadable snapshot could not restart."""

    def __init__(self) -> None:
        self._header: bytes | None = b""
        self._frames = SnapshotSectionParser()

    def feed(self, chunk: bytes) -> None:
        """Validates the next chunk of the snapshot. Raises `ValueError` with a description of the problem."""
        if self._header is None:
            self._frames.feed(chunk)
            return
        self._header += chunk
        if (parsed := _parse_header(self._header)) is not None:
            self._header = None
            self._frames.feed(parsed[1])

    def finish(self) -> None:
        """Verifies that the snapshot is complete. Raises `ValueError` if it is truncated."""
        if self._header is not None:
            raise ValueError("snapshot is truncated within its member list")
        self._frames.finish()


class FullSnapshotReader:
    """Reads a node's snapshots in self-contained form, for peers and backups. If a local snapshot only references the
    on-disk keys, the keys are inserted as of that snapshot. The node keeps serving requests during the read.

    Implements `SnapshotReader` for a single reader. Until `close`, compactions do not remove keys that the snapshots
    need."""

    def __init__(
        self, snapshots: SnapshotStore, state: StateMachine, is_stopping: Callable[[], bool] = lambda: False
    ) -> None:
        """Creates the reader and pins the on-disk keys. `is_stopping` reports that the node is shutting down; without
        it, a running `ensure_digest` call would delay the exit."""
        self._is_stopping = is_stopping
        self._snapshots, self._state = snapshots, state
        self._keys = state.disk_keys
        self._release: Callable[[], None] | None = None if self._keys is None else state.pin_keys()
        self._open_files: dict[int, Iterator[bytes]] = {}
        """Open snapshot files reserved for the next `read`, keyed by snapshot index."""

    def close(self) -> None:
        self._open_files = {}
        release, self._release = self._release, None
        if release is not None:
            release()

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        if self._keys is None:
            return self._snapshots.read(snapshot, chunk_bytes)
        return rechunk(self._iter_full_content(snapshot), chunk_bytes)

    def _iter_full_content(self, snapshot: SnapshotFile) -> Iterator[bytes]:
        assert self._keys is not None
        index = snapshot.meta.index
        header, content = split_raw_header(
            self._open_files.pop(index) if index in self._open_files else self._open_file(snapshot)
        )
        yield header
        try:
            yield from inline_key_versions(content, self._keys, self._state.lock)
        except SnapshotError as error:
            raise StorageError(str(error)) from error

    def _open_file(self, snapshot: SnapshotFile) -> Iterator[bytes]:
        """Opens a snapshot file eagerly, so that it stays readable even after later snapshots replace it."""
        # `snapshot` may carry the size and digest of the full content, which differ from those of the file.
        local_file = find_snapshot_file(self._snapshots, snapshot.meta.index) or snapshot
        chunks = self._snapshots.read(local_file, limits.SNAPSHOT_CHUNK_BYTES)
        return chain([next(chunks, b"")], chunks)

    def ensure_digest(self, snapshot: SnapshotFile) -> SnapshotFile:
        """Reads the snapshot's full content and returns the snapshot with the size and digest of that content. Raises
        `StorageError`, or `Unavailable` if the node is stopping."""
        if self._keys is None:
            return self._snapshots.ensure_digest(snapshot)
        # Reading a large table takes minutes, during which the node may take several more snapshots.
        reserved_file = self._open_file(snapshot)
        digest, size = blake2b(digest_size=32), 0
        for chunk in self.read(snapshot, limits.SNAPSHOT_CHUNK_BYTES):
            if self._is_stopping():
                raise Unavailable("the node is stopping")
            digest.update(chunk)
            size += len(chunk)
        self._open_files[snapshot.meta.index] = reserved_file
        return snapshot._replace(size_bytes=size, digest=digest.digest())


class SnapshotChunkIterator:
    """An iterator over snapshot chunks that closes its reader when it is exhausted, fails or is abandoned."""

    def __init__(self, snapshots: FullSnapshotReader, chunks: Iterator[bytes]) -> None:
        self._snapshots, self._chunks = snapshots, chunks

    def __iter__(self) -> SnapshotChunkIterator:
        return self

    def __next__(self) -> bytes:
        try:
            return next(self._chunks)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._snapshots.close()

    def __del__(self) -> None:
        self.close()
