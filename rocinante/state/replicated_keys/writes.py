"""Version stamps and wire format for the replicated key writes that datacenters exchange. A version stamp is a
timestamp and a version vector. It determines which of two writes to a key is later, and whether they were concurrent.

A *writer* is a cluster, identified by its incarnation: the number that it was assigned when it was created or restored.
Each writer numbers its own writes, so a *write ID* is the pair (writer, sequence number).

The payload of a change of kind KEYS (`state/datacenter_links/commands.py`) is one frame, big endian:

    u8 kind | u16 length | prefix | u16 length | first | u16 length | stop | u64 floor | u16 writers
    | (u64 writer | u64 seen | u8 length | datacenter)… | entries
    entry: u8 deleted | u16 key length | u8 stamp length | u32 value length | stamp | key | value
    stamp: u64 ms | u64 writer | u64 sequence | u8 is_reissue | (u64 writer | u64 sequence)… | [i64 lease | u32 TTL (s)]

`seen` is 0 if the frame has no progress information for that writer. The lease is sent only to subscribers that ask
for it (cluster version 6)."""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument, OutOfRange
from rocinante.tables.flow_commands import decode_origin, decode_prefixed_bytes, encode_origin, encode_prefixed_bytes

_STAMP: Final = struct.Struct(">QQQ?")
_WRITE_ID: Final = struct.Struct(">QQ")
_LEASE: Final = struct.Struct(">qI")
LEASE_TTL_S_MAX: Final = 0xFFFF_FFFF
"""A longer TTL (136 years) is replicated as this one."""
SEEN_WRITES_MAX: Final = 8
"""Maximum number of other writers that a stamp tracks. If more writers take turns writing one key, a false conflict may
be reported."""
STAMP_MS_MAX: Final = 1 << 62
"""Writes with a later time are rejected, because every subsequent write to the key would need an even later one."""
WriteId = tuple[int, int]
"""Identifies a write as (writer, sequence number)."""
_FRAME_HEADER: Final = struct.Struct(">QH")
_WRITER: Final = struct.Struct(">QQ")
_ENTRY_HEADER: Final = struct.Struct(">BHBI")
ENTRY_OVERHEAD_BYTES: Final = 64
"""Approximate size of an entry, excluding its key and value."""
_NO_PROGRESS: Final[Mapping[int, int]] = {}


class KeyLease(NamedTuple):
    """The lease to which a replicated key is attached in the datacenter that wrote it."""

    id: int
    ttl_s: int


class VersionStamp(NamedTuple):
    """Timestamp, ID and version vector of one write to a replicated key."""

    ms: int
    """Cluster time of the write, at least 1 ms after the write that it replaces."""
    writer: int
    sequence: int
    seen_writes: tuple[WriteId, ...] = ()
    """For each other writer, its last write to this key that this writer had seen. For a deletion inferred from a
    missing key (`as_inferred_deletion`), it may also contain a later write of this writer."""
    reissue_of: WriteId | None = None
    """The write that this one reissues with a later stamp. A writer that has seen the original also counts as having
    seen this one."""
    lease: KeyLease | None = None
    """The lease of the original write. A deletion has one only if another datacenter has expired the key."""

    @property
    def original_id(self) -> WriteId:
        return self.reissue_of or self.write_id

    @property
    def named_writers(self) -> tuple[int, ...]:
        """The writers whose datacenters a frame with this stamp must name: its own, and the owner of its lease."""
        return (self.writer,) if self.lease is None else (self.writer, self.original_id[0])

    @property
    def write_id(self) -> WriteId:
        return self.writer, self.sequence

    def has_seen(self, other: VersionStamp) -> bool:
        return self._has_seen_id(other.write_id) or (
            other.reissue_of is not None and self._has_seen_id(other.reissue_of)
        )

    def _has_seen_id(self, write_id: WriteId) -> bool:
        writer, sequence = write_id
        if writer == self.writer and sequence <= self.sequence:
            return True
        return bool(self.seen_writes) and any(
            writer == other_writer and sequence <= last_seen for other_writer, last_seen in self.seen_writes
        )

    def with_concurrent_write(self, other: VersionStamp) -> VersionStamp:
        """Returns a copy with the concurrent write `other` added to the version vector, so that a later write that
        replaces this one supersedes both."""
        return self._replace(
            seen_writes=_merge_write_ids(self.write_id, self.seen_writes, other.seen_writes, (other.write_id,))
        )

    def as_inferred_deletion(self, seen: Mapping[int, int]) -> VersionStamp:
        """Returns the timestamp and version vector for a deletion that is inferred from this write being missing at a
        datacenter that had all writes up to `seen`.

        One of those writes deleted the key, so a later write to the key counts as having seen all of them."""
        return self._replace(seen_writes=_merge_write_ids(self.write_id, self.seen_writes, seen.items()), lease=None)

    def pack(self) -> bytes:
        write_ids = self.seen_writes if self.reissue_of is None else (self.reissue_of, *self.seen_writes)
        packed = _STAMP.pack(self.ms, self.writer, self.sequence, self.reissue_of is not None) + b"".join(
            [_WRITE_ID.pack(*write_id) for write_id in write_ids]
        )
        return packed if self.lease is None else packed + _LEASE.pack(*self.lease)


def has_lease(packed: bytes | memoryview) -> bool:
    """Returns whether an encoded stamp ends with a lease."""
    return (len(packed) - _STAMP.size) % _WRITE_ID.size == _LEASE.size


def next_version_stamp(previous: VersionStamp, now_ms: int, writer: int, sequence: int) -> VersionStamp:
    """Returns the timestamp and version vector for a write that overwrites the write described by `previous`."""
    return VersionStamp(
        max(now_ms, previous.ms + 1),
        writer,
        sequence,
        _merge_write_ids((writer, sequence), previous.seen_writes, (previous.write_id,)),
    )


def next_encoded_version_stamp(previous: bytes, now_ms: int, writer: int, sequence: int) -> bytes:
    """Returns the encoded timestamp and version vector for a write that overwrites the one encoded in `previous`. Has a
    fast path for keys that only one cluster writes."""
    if len(previous) == _STAMP.size:
        ms, previous_writer, previous_sequence, _ = _STAMP.unpack(previous)
        if previous_writer == writer and previous_sequence <= sequence:
            return _STAMP.pack(max(now_ms, ms + 1), writer, sequence, False)
    return next_version_stamp(decode_version_stamp(previous), now_ms, writer, sequence).pack()


def reissued_version_stamp(
    original: VersionStamp, superseded: VersionStamp | None, ms: int, writer: int, sequence: int
) -> VersionStamp:
    """Returns the timestamp and version vector for a write that repeats `original` and causally follows
    `superseded`."""
    superseded_ids = () if superseded is None else (*superseded.seen_writes, superseded.write_id)
    return VersionStamp(
        ms,
        writer,
        sequence,
        _merge_write_ids((writer, sequence), original.seen_writes, superseded_ids, (original.write_id,)),
        original.original_id,
        original.lease,
    )


def _merge_write_ids(own_id: WriteId, *groups: Iterable[WriteId]) -> tuple[WriteId, ...]:
    """Merges write IDs into a version vector, keeping the latest for each writing cluster. Omits earlier writes by the
    cluster of `own_id`, which a write always causally follows."""
    latest: dict[int, int] = {}
    for write_ids in groups:
        for writer, sequence in write_ids:
            latest[writer] = max(sequence, latest.pop(writer, 0))
    if latest.get(own_id[0], 0) <= own_id[1]:
        latest.pop(own_id[0], None)
    return tuple(latest.items())[-SEEN_WRITES_MAX:]


def decode_version_stamp(packed: bytes | memoryview) -> VersionStamp:
    """Decodes the timestamp and version vector of a write. Raises struct.error or ValueError if they are malformed."""
    ms, writer, sequence, is_reissue = _STAMP.unpack_from(packed)
    lease = None
    if has_lease(packed):
        lease = KeyLease._make(_LEASE.unpack(packed[-_LEASE.size :]))
        packed = packed[: -_LEASE.size]
    write_ids: tuple[WriteId, ...] = tuple(_WRITE_ID.iter_unpack(packed[_STAMP.size :]))
    if len(write_ids) > SEEN_WRITES_MAX + is_reissue or len(write_ids) < is_reissue:
        raise ValueError("stamp lists too many seen writes, or lacks the ID of the write that it reissues")
    return VersionStamp(ms, writer, sequence, write_ids[is_reissue:], write_ids[0] if is_reissue else None, lease)


def replace_writer_id(stamp: VersionStamp, old: int, new: int) -> VersionStamp:
    """Returns a write's version stamp with the cluster ID `old` replaced by `new` in its write ID and version
    vector."""

    def map_write_id(writer: int, sequence: int) -> WriteId:
        return new if writer == old else writer, sequence

    reissue_of = None if stamp.reissue_of is None else map_write_id(*stamp.reissue_of)
    return VersionStamp(
        stamp.ms,
        *map_write_id(*stamp.write_id),
        tuple([map_write_id(*write_id) for write_id in stamp.seen_writes]),
        reissue_of,
        stamp.lease,
    )


def last_writer_wins_key(stamp: VersionStamp, names: Mapping[int, str]) -> tuple[int, str, int, int]:
    """Returns the sort key that decides between two concurrent writes: the greater key wins. Compares the time first,
    then the datacenter name."""
    return stamp.ms, names.get(stamp.writer, ""), stamp.writer, stamp.sequence


class ReplicatedKeyFrameKind(IntEnum):
    """The type of a frame of replicated keys."""

    WRITES = 0
    """The writes of one revision, in order."""
    LISTING = 1
    """All keys from `first` up to, but not including, `stop`. `seen` and `floor` determine which missing keys were
    deleted."""
    SEEN = 2
    """Progress marker: once all earlier frames are applied, the receiver knows every write up to `seen` and whether it
    is still current."""


class ReplicatedKeyEntry(NamedTuple):
    key: bytes
    stamp: VersionStamp
    value: bytes | None
    """The value, or None if the write deletes the key."""


class DeferredTombstones:
    """The tombstones of a large, incrementally applied deletion under one prefix, for export to other datacenters. Some
    of their version vectors may not have been generated yet. Usable from any thread."""

    def __init__(self, size_bytes: int, run_deletion_step: Callable[[], bool]) -> None:
        self.size_bytes = size_bytes
        self.is_complete = False
        self.stamps: list[tuple[bytes, bytes]] = []
        """The (key, packed stamp) pairs generated so far."""
        self._run_deletion_step = run_deletion_step

    def iter_batches(self, batch_size: int) -> Iterator[list[ReplicatedKeyEntry]]:
        """Yields all tombstones in batches of up to `batch_size`, generating missing timestamps and version vectors as
        needed.

        Raises OutOfRange if that is no longer possible because a snapshot from the leader has replaced this node's
        state."""
        offset = 0
        while True:
            is_complete = self.is_complete  # read first: stamps may be added concurrently
            batch = self.stamps[offset : offset + batch_size]
            if len(batch) == batch_size or (batch and is_complete):
                yield [ReplicatedKeyEntry(key, decode_version_stamp(packed), None) for key, packed in batch]
                offset += len(batch)
            elif is_complete:
                return
            elif not self._run_deletion_step() and not self.is_complete:
                raise OutOfRange("cannot export the deletion: this node's state was replaced by a snapshot")


class ReplicatedKeyWrites(NamedTuple):
    """The writes that one log entry applied for one datacenter and prefix, or the replication progress that it
    recorded."""

    origin: str
    prefix: bytes
    entries: Sequence[ReplicatedKeyEntry] = ()
    seen: Mapping[int, int] = _NO_PROGRESS
    """For each writer, the sequence number up to which all of its writes are known."""
    floor: int = 0
    deferred: DeferredTombstones | None = None
    """Additional deletions, whose stamps may not have been generated yet."""

    @property
    def size_bytes(self) -> int:
        deferred = 0 if self.deferred is None else self.deferred.size_bytes
        return deferred + sum(ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.value or b"") for entry in self.entries)


class ReplicatedKeyFrame(NamedTuple):
    """A message between datacenters with writes, a key listing or replication progress for one prefix."""

    kind: ReplicatedKeyFrameKind
    prefix: bytes
    entries: Sequence[ReplicatedKeyEntry] = ()
    names: Mapping[int, str] = {}
    """The datacenter of each writer in `entries` and `seen`."""
    seen: Mapping[int, int] = _NO_PROGRESS
    floor: int = 0
    """The latest stamp time of any tombstone that the source has discarded."""
    first: bytes = b""
    stop: bytes = b""


def encode_key_frame(frame: ReplicatedKeyFrame) -> bytes:
    parts = [bytes((frame.kind,))]
    parts += map(encode_prefixed_bytes, (frame.prefix, frame.first, frame.stop))
    parts.append(_FRAME_HEADER.pack(frame.floor, len(frame.names)))
    for writer, name in frame.names.items():
        parts += (_WRITER.pack(writer, frame.seen.get(writer, 0)), encode_origin(name))
    for key, stamp, value in frame.entries:
        packed = stamp.pack()
        content = value or b""
        parts += (_ENTRY_HEADER.pack(value is None, len(key), len(packed), len(content)), packed, key, content)
    return b"".join(parts)


def decode_key_frame(data: memoryview) -> ReplicatedKeyFrame:
    """Decodes a frame of replicated keys. Raises InvalidArgument if it is malformed in any way."""
    try:
        return _decode_key_frame(data)
    except (struct.error, ValueError, IndexError, InvalidArgument) as error:
        raise InvalidArgument("keys", "are damaged") from error


def _decode_key_frame(data: memoryview) -> ReplicatedKeyFrame:
    kind, offset = ReplicatedKeyFrameKind(data[0]), 1
    key_fields: list[bytes] = []
    for _ in range(3):
        key_field, offset = decode_prefixed_bytes(data, offset)
        key_fields.append(key_field)
    floor, count = _FRAME_HEADER.unpack_from(data, offset)
    offset += _FRAME_HEADER.size
    names: dict[int, str] = {}
    seen: dict[int, int] = {}
    for _ in range(count):
        writer, sequence = _WRITER.unpack_from(data, offset)
        name, offset = decode_origin(data, offset + _WRITER.size)
        if not writer or not name or writer in names:
            raise ValueError("writer ID is zero or duplicated, or has no datacenter name")
        names[writer] = name
        if sequence:
            seen[writer] = sequence
    entries: list[ReplicatedKeyEntry] = []
    while offset < len(data):
        is_deletion, key_bytes, stamp_bytes, value_bytes = _ENTRY_HEADER.unpack_from(data, offset)
        offset += _ENTRY_HEADER.size
        stamp = decode_version_stamp(_read_bytes(data, offset, stamp_bytes))
        key = _read_bytes(data, offset := offset + stamp_bytes, key_bytes)
        value = _read_bytes(data, offset := offset + key_bytes, value_bytes)
        offset += value_bytes
        if stamp.writer not in names or stamp.ms > STAMP_MS_MAX or is_deletion > bool(not value):
            raise ValueError("entry has an unknown writer, an out-of-range time or an invalid deletion flag")
        if stamp.lease is not None and (not stamp.lease.id or stamp.original_id[0] not in names):
            raise ValueError("entry has a lease without an ID or an owner")
        entries.append(ReplicatedKeyEntry(key, stamp, None if is_deletion else value))
    if floor > STAMP_MS_MAX:
        raise ValueError("tombstone floor is out of range")
    return ReplicatedKeyFrame(kind, key_fields[0], entries, names, seen, floor, key_fields[1], key_fields[2])


def _read_bytes(data: memoryview, offset: int, length: int) -> bytes:
    if offset + length > len(data):
        raise ValueError("frame is truncated")
    return bytes(data[offset : offset + length])
