"""Encodes the records that WAL segments and snapshot files share. Performs no I/O. Integers are big-endian.

    identity          = u32 crc | u64 cluster | u64 node | datacenter (UTF-8)
    snapshot metadata = u64 index | u64 term | u8 auto_leave | 4 x (u32 count | u64 id ...)    IDs ascending

The crc is zlib's CRC-32 of all following bytes."""

import struct
from functools import lru_cache
from typing import Final
from zlib import crc32

from rocinante.raft.types import MembershipConfig, SnapshotMeta
from rocinante.storage.types import NodeIdentity

_CRC: Final = struct.Struct(">I")
_IDENTITY: Final = struct.Struct(">QQ")
_META: Final = struct.Struct(">QQ?")
_COUNT: Final = struct.Struct(">I")


class CorruptionError(ValueError):
    """Data read from disk is corrupt."""


def add_checksum(content: bytes) -> bytes:
    """Returns `content` prefixed with its CRC-32."""
    return _CRC.pack(crc32(content)) + content


def verify_checksum(value: bytes) -> bytes:
    """Verifies a value's CRC-32 prefix and returns the content after it. Raises CorruptionError."""
    if len(value) < _CRC.size or _CRC.unpack_from(value)[0] != crc32(memoryview(value)[_CRC.size :]):
        raise CorruptionError("record checksum mismatch")
    return value[_CRC.size :]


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
