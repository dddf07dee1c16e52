"""On-disk format of a WAL segment. Performs no I/O. Integers are big-endian.

    4096 bytes      header: identifies the part of the log that the file currently stores
    frames          one per write, stored consecutively
    remainder       may contain stale data from a torn write or from before the file was recycled

    header = u32 crc | "ROCISEGM" | u32 format | u64 number | u64 salt | u64 sequence | u16 length | identity | zeros
    frame  = u32 crc | "FRAM" | u64 salt | u64 sequence | u64 length | u32 crc of the body | body
    body   = u32 format | u64 oldest | u64 first | u64 last | u64 term | u64 vote | u64 commit
             | u32 length | snapshot metadata | u32 count | count x (u64 term | u8 kind | u64 length) | payloads

record_format.py defines the identity and the snapshot metadata. Each crc is zlib's CRC-32 of the bytes that follow
it. A frame's first crc covers only the next 32 bytes, up to and including the body's crc.

- `number` counts segments, and `sequence` counts writes to the log. A header stores the sequence number of the
  segment's first write.
- `salt` is chosen at random whenever a file is recycled, so that stale frames are never mistaken for new ones.
- Each frame stores the complete log state after its write, apart from earlier entries. The log must contain entries
  `first` to `last`, and `oldest` is the first segment that contains any of them. The last frame therefore defines what
  recovery must find, and old segments can be dropped without copying data.
- A frame's entries are the last `count` entries of the log. They replace all earlier entries with the same or a higher
  index.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from rocinante.raft.types import EntryKind, HardState, RaftEntry, SnapshotMeta
from rocinante.storage import constants
from rocinante.storage.record_format import CorruptionError, decode_identity, decode_snapshot_meta, encode_identity
from rocinante.storage.types import NodeIdentity

HEADER_BYTES: Final = 4096
_CRC: Final = struct.Struct(">I")
_MAGIC: Final = b"ROCISEGM"
_HEADER: Final = struct.Struct(">8sIQQQH")
_FRAME_MAGIC: Final = b"FRAM"
_FRAME: Final = struct.Struct(">4sQQQI")
_SALT: Final = struct.Struct(">Q")
_STATE: Final = struct.Struct(">IQQQQQQI")
_COUNT: Final = struct.Struct(">I")
_ENTRY: Final = struct.Struct(">QBQ")
_KINDS: Final = {int(kind): kind for kind in EntryKind}
_BODY_OFFSET: Final = _CRC.size + _FRAME.size


class SegmentHeader(NamedTuple):
    """Header of a WAL segment: its position in the log and the identity of the node that owns it."""

    format: int
    number: int
    salt: int
    sequence: int
    identity: NodeIdentity


class WalState(NamedTuple):
    """State of the log after a write, excluding the entries."""

    format: int
    oldest_segment: int = 1
    first: int = 1
    last: int = 0
    hard_state: HardState = HardState()
    snapshot: SnapshotMeta = SnapshotMeta()


class WalFrame(NamedTuple):
    """A decoded WAL frame whose checksums are valid."""

    state: WalState
    entry_count: int
    entries_offset: int
    end: int


def encode_header(header: SegmentHeader) -> bytes:
    identity = encode_identity(header.identity)
    head = _HEADER.pack(_MAGIC, header.format, header.number, header.salt, header.sequence, len(identity)) + identity
    return (_CRC.pack(crc32(head)) + head).ljust(HEADER_BYTES, b"\0")


def decode_header(content: bytes) -> SegmentHeader:
    """Decodes a segment header. Raises CorruptionError if the header is corrupt or has not been written yet."""
    if len(content) < HEADER_BYTES:
        raise CorruptionError(f"the segment header is truncated to {len(content)} bytes")
    magic, data_format, number, salt, sequence, length = _HEADER.unpack_from(content, _CRC.size)
    offset = _CRC.size + _HEADER.size
    if magic != _MAGIC or _CRC.unpack_from(content)[0] != crc32(content[_CRC.size : offset + length]):
        raise CorruptionError("the segment header is corrupt")
    return SegmentHeader(data_format, number, salt, sequence, decode_identity(content[offset : offset + length]))


def get_frame_size(meta: bytes, entries: Sequence[RaftEntry]) -> int:
    """Returns the encoded size of a frame that contains the entries."""
    fixed = _BODY_OFFSET + _STATE.size + len(meta) + _COUNT.size
    return fixed + _ENTRY.size * len(entries) + sum([len(entry.data) for entry in entries])


def encode_frame(salt: int, sequence: int, state: WalState, meta: bytes, entries: Sequence[RaftEntry]) -> list[bytes]:
    """Encodes a frame as a list of buffers, to avoid copying large payloads. `meta` is the encoded snapshot metadata of
    `state`."""
    head = [
        _STATE.pack(state.format, state.oldest_segment, state.first, state.last, *state.hard_state, len(meta)),
        meta,
        _COUNT.pack(len(entries)),
    ]
    head += [_ENTRY.pack(entry.term, entry.kind, len(entry.data)) for entry in entries]
    buffers = list(_coalesce_buffers([b"".join(head), *[entry.data for entry in entries]]))
    length = crc = 0
    for buffer in buffers:
        length += len(buffer)
        crc = crc32(buffer, crc)
    header_fields = _FRAME.pack(_FRAME_MAGIC, salt, sequence, length, crc)
    frame_header = _CRC.pack(crc32(header_fields)) + header_fields
    if len(buffers[0]) < constants.LOG_COALESCE_BYTES:
        buffers[0] = frame_header + buffers[0]
        return buffers
    return [frame_header, *buffers]


def _coalesce_buffers(buffers: Sequence[bytes]) -> Iterator[bytes]:
    """Coalesces adjacent small buffers, because copying them is cheaper than one system call each."""
    pending: list[bytes] = []
    for buffer in buffers:
        if len(buffer) < constants.LOG_COALESCE_BYTES:
            pending.append(buffer)
            continue
        if pending:
            yield b"".join(pending)
            pending = []
        yield buffer
    if pending:
        yield b"".join(pending)


def decode_frame(content: bytes, offset: int, salt: int, sequence: int) -> WalFrame | None:
    """Decodes the frame at `offset` with the expected salt and sequence number. Returns None if it is missing or torn.
    Raises CorruptionError if its checksum is valid but its content is malformed."""
    frame_header = _decode_frame_header(content, offset)
    if frame_header is None or frame_header[:2] != (salt, sequence):
        return None
    length, crc = frame_header[2:]
    body_offset, end = offset + _BODY_OFFSET, offset + _BODY_OFFSET + length
    if end > len(content) or crc32(memoryview(content)[body_offset:end]) != crc:
        return None
    try:
        data_format, oldest_segment, first, last, term, vote, commit, meta_bytes = _STATE.unpack_from(
            content, body_offset
        )
        meta_offset = body_offset + _STATE.size
        (count,) = _COUNT.unpack_from(content, meta_offset + meta_bytes)
    except struct.error:
        raise CorruptionError(f"the frame of write {sequence} is truncated") from None
    meta = decode_snapshot_meta(content[meta_offset : meta_offset + meta_bytes])
    entries_offset = meta_offset + meta_bytes + _COUNT.size
    if not 1 <= first <= last + 1 or count > last or entries_offset + count * _ENTRY.size > end:
        raise CorruptionError(
            f"write {sequence} has invalid log bounds: entries {first} to {last}, with {count} entries in the frame"
        )
    state = WalState(data_format, oldest_segment, first, last, HardState(term, vote, commit), meta)
    return WalFrame(state, count, entries_offset, end)


def _decode_frame_header(content: bytes, offset: int) -> tuple[int, int, int, int] | None:
    """Returns (salt, sequence, length, crc) from the frame header at `offset`, or None if there is no valid header."""
    if offset + _BODY_OFFSET > len(content):
        return None
    magic, salt, sequence, length, crc = _FRAME.unpack_from(content, offset + _CRC.size)
    if magic != _FRAME_MAGIC or _CRC.unpack_from(content, offset)[0] != crc32(
        content[offset + _CRC.size : offset + _BODY_OFFSET]
    ):
        return None
    return salt, sequence, length, crc


def decode_entries(content: bytes, frame: WalFrame) -> Iterator[RaftEntry]:
    """Yields the log entries in a frame. Raises CorruptionError."""
    offset = frame.entries_offset + frame.entry_count * _ENTRY.size
    table = memoryview(content)[frame.entries_offset : offset]
    for index, (term, kind, length) in enumerate(_ENTRY.iter_unpack(table), frame.state.last - frame.entry_count + 1):
        if kind not in _KINDS:
            raise CorruptionError(f"entry {index} has unknown kind {kind}")
        end = offset + length
        if end > frame.end:
            raise CorruptionError(f"entry {index} is truncated")
        yield RaftEntry(index, term, _KINDS[kind], content[offset:end])
        offset = end


def find_later_frame(content: bytes, offset: int, sequence: int, salt: int | None = None) -> int | None:
    """Searches after `offset` for a frame header with a sequence number of at least `sequence`. Returns that number, or
    None. If `salt` is set, only frames with that salt match."""
    marker = _FRAME_MAGIC + (b"" if salt is None else _SALT.pack(salt))
    match_offset = content.find(marker, offset + _CRC.size + 1)
    while match_offset >= 0:
        frame_header = _decode_frame_header(content, match_offset - _CRC.size)
        if frame_header is not None and frame_header[1] >= sequence:
            return frame_header[1]
        match_offset = content.find(marker, match_offset + 1)
    return None
