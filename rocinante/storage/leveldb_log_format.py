"""On-disk format of the legacy LevelDB log. Performs no I/O. Integers are big-endian, so keys sort by index.

    key  "e" | u64 index      value  u32 crc | u64 index | u64 term | u8 kind | data          one entry
    key  "m/format"           value  u32 crc | u32 format
    key  "m/identity"         value  u32 crc | u64 cluster | u64 node | datacenter (UTF-8)
    key  "m/bounds"           value  u32 crc | u64 first | u64 last | u64 sequence
    key  "m/hard"             value  u32 crc | u64 term | u64 vote | u64 commit
    key  "m/snapshot"         value  u32 crc | snapshot metadata

    snapshot metadata = u64 index | u64 term | u8 auto_leave | 4 x (u32 count | u64 id ...)    IDs ascending

Each crc is zlib's CRC-32 of all following bytes. Every batch updates "m/bounds": entries `first` to `last` must exist
(none if last = first - 1), and `sequence` counts the batches.

The "m/..." keys sort after all entries, and every batch writes some of them. Consecutive SSTables therefore overlap,
and compactions rewrite the entries. Monotonically increasing keys would avoid this but would require a different data
format."""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final, NamedTuple
from zlib import crc32

from rocinante.raft.types import EntryKind, HardState, MembershipConfig, RaftEntry, SnapshotMeta
from rocinante.storage.types import NodeIdentity

KEY_FORMAT: Final = b"m/format"
KEY_IDENTITY: Final = b"m/identity"
KEY_BOUNDS: Final = b"m/bounds"
KEY_HARD_STATE: Final = b"m/hard"
KEY_SNAPSHOT: Final = b"m/snapshot"
ENTRY_PREFIX: Final = b"e"
ENTRY_KEY_END: Final = b"f"
"""Exclusive upper bound of the entry keys."""

_CRC: Final = struct.Struct(">I")
_KEY: Final = struct.Struct(">cQ")
_ENTRY: Final = struct.Struct(">QQB")
_ENTRY_START: Final = _CRC.size + _ENTRY.size
_FORMAT: Final = struct.Struct(">I")
_IDENTITY: Final = struct.Struct(">QQ")
_THREE_U64: Final = struct.Struct(">QQQ")
_META: Final = struct.Struct(">QQ?")
_COUNT: Final = struct.Struct(">I")
_KINDS: Final = {int(kind): kind for kind in EntryKind}


class CorruptionError(ValueError):
    """Data read from disk is corrupt."""


class LegacyLogBounds(NamedTuple):
    """The first and last entry index that the legacy log must contain, and the number of batches written."""

    first: int = 1
    last: int = 0
    sequence: int = 0


def encode_entry_key(index: int) -> bytes:
    return _KEY.pack(ENTRY_PREFIX, index)


def decode_entry_key(key: bytes) -> int:
    """Returns the log index encoded in an entry key. Raises CorruptionError."""
    if len(key) != _KEY.size:
        raise CorruptionError(f"an entry key has the invalid length of {len(key)} bytes")
    index: int = _KEY.unpack(key)[1]
    return index


def decode_entry(value: bytes) -> RaftEntry:
    """Decodes a log entry and verifies its checksum. Raises CorruptionError."""
    if len(value) < _ENTRY_START:
        raise CorruptionError(f"the entry is truncated to {len(value)} bytes")
    if _CRC.unpack_from(value)[0] != crc32(memoryview(value)[_CRC.size :]):
        raise CorruptionError("entry checksum mismatch")
    index, term, kind = _ENTRY.unpack_from(value, _CRC.size)
    if kind not in _KINDS:
        raise CorruptionError(f"unknown entry kind {kind}")
    return RaftEntry(index, term, _KINDS[kind], value[_ENTRY_START:])


def add_checksum(content: bytes) -> bytes:
    """Returns `content` prefixed with its CRC-32."""
    return _CRC.pack(crc32(content)) + content


def verify_checksum(value: bytes) -> bytes:
    """Verifies a value's CRC-32 prefix and returns the content after it. Raises CorruptionError."""
    if len(value) < _CRC.size or _CRC.unpack_from(value)[0] != crc32(memoryview(value)[_CRC.size :]):
        raise CorruptionError("record checksum mismatch")
    return value[_CRC.size :]


def _unpack_record(layout: struct.Struct, value: bytes) -> tuple[int, ...]:
    content = verify_checksum(value)
    if len(content) != layout.size:
        raise CorruptionError(f"a metadata record has {len(content)} bytes, expected {layout.size}")
    return layout.unpack(content)


def decode_format_version(value: bytes) -> int:
    return _unpack_record(_FORMAT, value)[0]


def encode_identity(identity: NodeIdentity) -> bytes:
    return add_checksum(_IDENTITY.pack(identity.cluster_id, identity.node_id) + identity.datacenter.encode())


def decode_identity(value: bytes) -> NodeIdentity:
    content = verify_checksum(value)
    if len(content) < _IDENTITY.size:
        raise CorruptionError(f"the identity record is truncated to {len(content)} bytes")
    cluster, node = _IDENTITY.unpack_from(content)
    try:
        return NodeIdentity(cluster, node, content[_IDENTITY.size :].decode())
    except UnicodeDecodeError:
        raise CorruptionError("the datacenter name is not valid UTF-8") from None


def decode_log_bounds(value: bytes) -> LegacyLogBounds:
    bounds = LegacyLogBounds(*_unpack_record(_THREE_U64, value))
    if bounds.first < 1 or bounds.last < bounds.first - 1:
        raise CorruptionError(f"invalid log bounds {bounds.first} to {bounds.last}")
    return bounds


def decode_hard_state(value: bytes) -> HardState:
    return HardState(*_unpack_record(_THREE_U64, value))


def encode_snapshot_meta(meta: SnapshotMeta) -> bytes:
    """Encodes snapshot metadata, including the cluster configuration. Adds no CRC, because snapshot file headers embed
    the same encoding."""
    config = meta.config
    head = _META.pack(meta.index, meta.term, config.auto_leave)
    id_sets = (config.voters, config.voters_outgoing, config.learners, config.learners_next)
    return head + b"".join(struct.pack(f">I{len(ids)}Q", len(ids), *sorted(ids)) for ids in id_sets)


@lru_cache(maxsize=16)
def decode_snapshot_meta(content: bytes) -> SnapshotMeta:
    """Decodes snapshot metadata. Results are cached, because every WAL frame repeats the metadata. Raises
    CorruptionError."""
    try:
        index, term, auto_leave = _META.unpack_from(content)
        offset = _META.size
        id_sets = []
        for _ in range(4):
            (count,) = _COUNT.unpack_from(content, offset)
            offset += _COUNT.size
            if count * 8 > len(content) - offset:
                raise CorruptionError(f"snapshot metadata is too short for {count} node IDs")
            id_sets.append(frozenset(struct.unpack_from(f">{count}Q", content, offset)))
            offset += 8 * count
    except struct.error:
        raise CorruptionError("snapshot metadata is truncated") from None
    if offset != len(content):
        raise CorruptionError(f"snapshot metadata has {len(content) - offset} trailing bytes")
    return SnapshotMeta(index, term, MembershipConfig(id_sets[0], id_sets[1], id_sets[2], id_sets[3], auto_leave))
