"""The content of snapshots as nodes exchange them: the members of the cluster, and the state with all keys.

Raft needs only the ids of the members. Their names and addresses are in the context of membership changes, and at the
beginning of every snapshot. So all nodes know a node that was added later, even after a restart with an older YAML.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import Final

from rocinante import limits
from rocinante.errors import StorageError, Unavailable
from rocinante.identity import server_id
from rocinante.raft.types import Config
from rocinante.server.interfaces import Member, SnapshotInfo
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import whole_content
from rocinante.state.snapshot.format import FrameCheck, SnapshotError, rechunk
from rocinante.storage.engine import SnapshotStore
from rocinante.storage.types import SnapshotFile

_LENGTH: Final = struct.Struct(">I")
_HEAD_BYTES_MAX: Final = 1024 * 1024


def encode_members(members: Iterable[Member]) -> bytes:
    """Encodes members, sorted by id, so that equal members give equal bytes."""
    rows = [
        {"name": member.name, "address": member.address, "port": member.port, "rest": member.rest}
        for member in sorted(members, key=lambda member: member.id)
    ]
    return json.dumps(rows, sort_keys=True, separators=(",", ":")).encode()


def decode_members(data: bytes) -> dict[int, Member]:
    """Decodes members. Raises ValueError for anything that `encode_members` never writes."""
    try:
        rows = json.loads(data)
    except RecursionError:
        raise ValueError("nested too deep") from None
    if not isinstance(rows, list):
        raise ValueError("not a list")  # noqa: TRY004  (the content is wrong, not the caller)
    members: dict[int, Member] = {}
    for row in rows:
        member = _decode_member(row)
        members[member.id] = member
    return members


def _decode_member(row: object) -> Member:
    if not isinstance(row, dict) or set(row) != {"name", "address", "port", "rest"}:
        raise ValueError("a member has a name, an address, a port and a rest port, and nothing else")
    name, address, port, rest = row["name"], row["address"], row["port"], row["rest"]
    if not isinstance(name, str) or not isinstance(address, str):
        raise ValueError(f"name, address: {name!r:.80}, {address!r:.80} are not text")  # noqa: TRY004  (the same)
    name.encode()  # JSON can contain half of a surrogate pair, which could not be shown anywhere
    for number in (port, rest):
        if type(number) is not int or not 0 <= number <= 65535:
            raise ValueError(f"port, rest: {number!r:.80} is not a port")
    return Member(server_id(address, port), name, address, port, rest)


def snapshot_head(members: dict[int, Member], config: Config) -> bytes:
    """The beginning of a snapshot, before the state: the descriptions of all members of `config`."""
    data = encode_members(member for member in members.values() if member.id in config.members)
    return _LENGTH.pack(len(data)) + data


def split_snapshot(chunks: Iterable[bytes]) -> tuple[dict[int, Member], Iterator[bytes]]:
    """Returns the members at the beginning of a snapshot, and the rest of it, which is the state. Raises
    StorageError."""
    head, rest = cut_head(chunks)
    return decode_members(head[_LENGTH.size :]), rest


def cut_head(chunks: Iterable[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Does the same as `split_snapshot`, but returns the encoded members. Raises StorageError."""
    source = iter(chunks)
    head = b""
    for chunk in source:
        head += chunk
        try:
            found = _split_head(head)
        except ValueError as error:
            raise StorageError(str(error)) from error
        if found is not None:
            break
    else:
        raise StorageError("a snapshot ends within its list of members")
    first = found[1]

    def rest() -> Iterator[bytes]:
        if first:
            yield first
        yield from source

    return head[: len(head) - len(first)], rest()


def _split_head(head: bytes) -> tuple[dict[int, Member], bytes] | None:
    """Returns the members, and the bytes after them in `head`; None if `head` is too short. Raises ValueError."""
    if len(head) < _LENGTH.size:
        return None
    end = _LENGTH.size + int(_LENGTH.unpack_from(head)[0])
    if end > _HEAD_BYTES_MAX:
        raise ValueError(f"a snapshot's list of members has {end} bytes, which cannot be")
    if len(head) < end:
        return None
    try:
        return decode_members(head[_LENGTH.size : end]), head[end:]
    except ValueError as error:
        raise ValueError(f"a snapshot's list of members cannot be read: {error}") from error


def file_at(snapshots: SnapshotStore, index: int) -> SnapshotFile | None:
    """The snapshot of this index; None if there is none."""
    return next((file for file in reversed(snapshots.list()) if file.meta.index == index), None)


def info_of(file: SnapshotFile) -> SnapshotInfo:
    return SnapshotInfo(file.meta.index, file.meta.term, file.size_bytes, file.digest)


class ContentCheck:
    """Checks that this software can read a snapshot that a peer sends: the list of members, and the state's sections
    with their checksums.

    The check comes before the snapshot replaces the log. The digest proves only that everything arrived as it was sent.
    If the node could not read the snapshot and had nothing else, it would not start again.
    """

    def __init__(self) -> None:
        self._head: bytes | None = b""
        self._frames = FrameCheck()

    def feed(self, chunk: bytes) -> None:
        """Checks the next part. Raises ValueError, which says what is wrong."""
        if self._head is None:
            self._frames.feed(chunk)
            return
        self._head += chunk
        if (found := _split_head(self._head)) is not None:
            self._head = None
            self._frames.feed(found[1])

    def end(self) -> None:
        """Checks that the snapshot is complete. Raises ValueError."""
        if self._head is not None:
            raise ValueError("a snapshot ends within its list of members")
        self._frames.end()


class FullSnapshots:
    """A node's snapshots as other nodes and backups get them. If the node's own snapshots only refer to the keys on its
    disk, the keys are added here as they were at the snapshot. The node goes on serving meanwhile.

    Implements `SnapshotReader`, for one reader. Until `close`, no later compaction removes keys that the snapshots
    need.
    """

    def __init__(
        self, snapshots: SnapshotStore, state: StateMachine, is_over: Callable[[], bool] = lambda: False
    ) -> None:
        """`is_over` says that the node stops. The process would not end before `digested` does."""
        self._is_over = is_over
        self._snapshots, self._state = snapshots, state
        self._keys = state.stored_keys
        self._release: Callable[[], None] | None = None if self._keys is None else state.pin_keys()
        self._opened: dict[int, Iterator[bytes]] = {}
        """The open file of a snapshot for the next `read`, by its index."""

    def close(self) -> None:
        self._opened = {}
        release, self._release = self._release, None
        if release is not None:
            release()

    def read(self, snapshot: SnapshotFile, chunk_bytes: int) -> Iterator[bytes]:
        if self._keys is None:
            return self._snapshots.read(snapshot, chunk_bytes)
        return rechunk(self._parts(snapshot), chunk_bytes)

    def _parts(self, snapshot: SnapshotFile) -> Iterator[bytes]:
        assert self._keys is not None
        index = snapshot.meta.index
        head, content = cut_head(self._opened.pop(index) if index in self._opened else self._open(snapshot))
        yield head
        try:
            yield from whole_content(content, self._keys, self._state.lock)
        except SnapshotError as error:
            raise StorageError(str(error)) from error

    def _open(self, snapshot: SnapshotFile) -> Iterator[bytes]:
        """Opens the file of a snapshot at once. It can then be read even if later snapshots have replaced it."""
        # `snapshot` may have the size and digest of the complete content. The file has others.
        own = file_at(self._snapshots, snapshot.meta.index) or snapshot
        chunks = self._snapshots.read(own, limits.SNAPSHOT_CHUNK_BYTES)
        return chain([next(chunks, b"")], chunks)

    def digested(self, snapshot: SnapshotFile) -> SnapshotFile:
        """Returns the snapshot with the size and the digest of its complete content, all of which it reads.
        Raises StorageError, and Unavailable when the node stops."""
        if self._keys is None:
            return self._snapshots.digested(snapshot)
        # To read a large table takes minutes, in which the node may take several snapshots.
        later = self._open(snapshot)
        digest, size = blake2b(digest_size=32), 0
        for chunk in self.read(snapshot, limits.SNAPSHOT_CHUNK_BYTES):
            if self._is_over():
                raise Unavailable("the node stops")
            digest.update(chunk)
            size += len(chunk)
        self._opened[snapshot.meta.index] = later
        return snapshot._replace(size_bytes=size, digest=digest.digest())


class HeldChunks:
    """The content of a snapshot, for a reader that may stop early. It closes the snapshots at the end."""

    def __init__(self, snapshots: FullSnapshots, chunks: Iterator[bytes]) -> None:
        self._snapshots, self._chunks = snapshots, chunks

    def __iter__(self) -> HeldChunks:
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
