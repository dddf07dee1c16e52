"""Decodes the LevelDB log of data formats 2 and 3. Performs no I/O. Integers are big-endian, so keys sort by index.

    key  "e" | u64 index      value  u32 crc | u64 index | u64 term | u8 kind | data          one entry
    key  "m/format"           value  u32 crc | u32 format
    key  "m/identity"         value  identity
    key  "m/bounds"           value  u32 crc | u64 first | u64 last | u64 sequence
    key  "m/hard"             value  u32 crc | u64 term | u64 vote | u64 commit
    key  "m/snapshot"         value  u32 crc | snapshot metadata

Each crc is zlib's CRC-32 of all following bytes. Every batch updates "m/bounds": entries `first` to `last` must exist
(none if last = first - 1), and `sequence` counts the batches.

`record_format.py` defines the identity and the snapshot metadata."""

import struct
from typing import Final, NamedTuple
from zlib import crc32

from rocinante.raft.types import EntryKind, HardState, RaftEntry
from rocinante.storage.record_format import CorruptionError, verify_checksum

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
_THREE_U64: Final = struct.Struct(">QQQ")
_KINDS: Final = {int(kind): kind for kind in EntryKind}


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


def _unpack_record(layout: struct.Struct, value: bytes) -> tuple[int, ...]:
    content = verify_checksum(value)
    if len(content) != layout.size:
        raise CorruptionError(f"a metadata record has {len(content)} bytes, expected {layout.size}")
    return layout.unpack(content)


def decode_format_version(value: bytes) -> int:
    return _unpack_record(_FORMAT, value)[0]


def decode_log_bounds(value: bytes) -> LegacyLogBounds:
    bounds = LegacyLogBounds(*_unpack_record(_THREE_U64, value))
    if bounds.first < 1 or bounds.last < bounds.first - 1:
        raise CorruptionError(f"invalid log bounds {bounds.first} to {bounds.last}")
    return bounds


def decode_hard_state(value: bytes) -> HardState:
    return HardState(*_unpack_record(_THREE_U64, value))
