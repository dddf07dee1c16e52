"""On-disk format of a WAL segment. Performs no I/O. Integers are big-endian.

    4096 bytes      header: identifies the part of the log that the file currently stores
    frames          one per write, stored consecutively
    remainder       may contain stale data from a torn write or from before the file was recycled

    header = u32 crc | "ROCISEGM" | u32 format | u64 number | u64 salt | u64 sequence | u16 length | identity | zeros
    frame  = u32 crc | "FRAM" | u64 salt | u64 sequence | u64 length | u32 crc of the body | body
    body   = u32 format | u64 oldest | u64 first | u64 last | u64 term | u64 vote | u64 commit
             | u32 length | snapshot metadata | u32 count | count x (u64 term | u8 kind | u64 length) | payloads

leveldb_log_format.py defines the identity and the snapshot metadata. Each crc is zlib's CRC-32 of the bytes that follow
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

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from rocinante import native
from rocinante.native import crc32
from rocinante.raft.types import Entry, EntryKind, HardState, SnapshotMeta
from rocinante.storage import bounds
from rocinante.storage.leveldb_log_format import DamagedError, decode_identity, decode_meta, encode_identity
from rocinante.storage.types import Identity

HEADER_BYTES: Final = 4096
_CRC: Final = struct.Struct(">I")
_MAGIC: Final = b"ROCISEGM"
_HEADER: Final = struct.Struct(">8sIQQQH")
_FRAME_MAGIC: Final = b"FRAM"
_FRAME: Final = struct.Struct(">4sQQQI")
_USE: Final = struct.Struct(">Q")
_STATE: Final = struct.Struct(">IQQQQQQI")
_COUNT: Final = struct.Struct(">I")
_ENTRY: Final = struct.Struct(">QBQ")
_KINDS: Final = {int(kind): kind for kind in EntryKind}
_BODY_AT: Final = _CRC.size + _FRAME.size


class Header(NamedTuple):
    """Header of a WAL segment: its position in the log and the identity of the node that owns it."""

    format: int
    number: int
    use: int
    sequence: int
    identity: Identity


class State(NamedTuple):
    """State of the log after a write, excluding the entries."""

    format: int
    oldest: int = 1
    first: int = 1
    last: int = 0
    hard: HardState = HardState()
    snapshot: SnapshotMeta = SnapshotMeta()


class Frame(NamedTuple):
    """A decoded WAL frame whose checksums are valid."""

    state: State
    entry_count: int
    entries_at: int
    end: int


def encode_header(header: Header) -> bytes:
    identity = encode_identity(header.identity)
    head = _HEADER.pack(_MAGIC, header.format, header.number, header.use, header.sequence, len(identity)) + identity
    return (_CRC.pack(crc32(head)) + head).ljust(HEADER_BYTES, b"\0")


def decode_header(content: bytes) -> Header:
    """Decodes a segment header. Raises CorruptionError if the header is corrupt or has not been written yet."""
    if len(content) < HEADER_BYTES:
        raise DamagedError(f"the segment header is truncated to {len(content)} bytes")
    magic, form, number, use, sequence, length = _HEADER.unpack_from(content, _CRC.size)
    at = _CRC.size + _HEADER.size
    if magic != _MAGIC or _CRC.unpack_from(content)[0] != crc32(content[_CRC.size : at + length]):
        raise DamagedError("the segment header is corrupt")
    return Header(form, number, use, sequence, decode_identity(content[at : at + length]))


def frame_bytes(meta: bytes, entries: Sequence[Entry]) -> int:
    """Returns the encoded size of a frame that contains the entries."""
    fixed = _BODY_AT + _STATE.size + len(meta) + _COUNT.size
    return fixed + _ENTRY.size * len(entries) + sum([len(entry.data) for entry in entries])


def encode_frame(use: int, sequence: int, state: State, meta: bytes, entries: tuple[Entry, ...]) -> list[bytes]:
    """Encodes a frame as a list of buffers, to avoid copying large payloads. `meta` is the encoded snapshot metadata of
    `state`."""
    if (whole := native.compiled.encode_frame(use, sequence, state, meta, entries)) is not None:
        return [whole]
    head = [
        _STATE.pack(state.format, state.oldest, state.first, state.last, *state.hard, len(meta)),
        meta,
        _COUNT.pack(len(entries)),
    ]
    head += [_ENTRY.pack(entry.term, entry.kind, len(entry.data)) for entry in entries]
    pieces = list(_joined([b"".join(head), *[entry.data for entry in entries]]))
    length = crc = 0
    for piece in pieces:
        length += len(piece)
        crc = crc32(piece, crc)
    fixed = _FRAME.pack(_FRAME_MAGIC, use, sequence, length, crc)
    start = _CRC.pack(crc32(fixed)) + fixed
    if len(pieces[0]) < bounds.LOG_PIECE_BYTES:
        pieces[0] = start + pieces[0]
        return pieces
    return [start, *pieces]


def _joined(pieces: Sequence[bytes]) -> Iterator[bytes]:
    """Coalesces adjacent small buffers, because copying them is cheaper than one system call each."""
    held: list[bytes] = []
    for piece in pieces:
        if len(piece) < bounds.LOG_PIECE_BYTES:
            held.append(piece)
            continue
        if held:
            yield b"".join(held)
            held = []
        yield piece
    if held:
        yield b"".join(held)


def frame_at(content: bytes, at: int, use: int, sequence: int) -> Frame | None:
    """Decodes the frame at `offset` with the expected salt and sequence number. Returns None if it is missing or torn.
    Raises CorruptionError if its checksum is valid but its content is malformed."""
    found = _begun(content, at)
    if found is None or found[:2] != (use, sequence):
        return None
    length, crc = found[2:]
    body, end = at + _BODY_AT, at + _BODY_AT + length
    if end > len(content) or crc32(memoryview(content)[body:end]) != crc:
        return None
    try:
        form, oldest, first, last, term, vote, commit, meta_bytes = _STATE.unpack_from(content, body)
        meta_at = body + _STATE.size
        (count,) = _COUNT.unpack_from(content, meta_at + meta_bytes)
    except struct.error:
        raise DamagedError(f"the frame of write {sequence} is truncated") from None
    meta = decode_meta(content[meta_at : meta_at + meta_bytes])
    entries_at = meta_at + meta_bytes + _COUNT.size
    if not 1 <= first <= last + 1 or count > last or entries_at + count * _ENTRY.size > end:
        raise DamagedError(f"write {sequence} has invalid log bounds: entries {first} to {last}, with {count} entries in the frame")
    state = State(form, oldest, first, last, HardState(term, vote, commit), meta)
    return Frame(state, count, entries_at, end)


def _begun(content: bytes, at: int) -> tuple[int, int, int, int] | None:
    """Returns (salt, sequence, length, crc) from the frame header at `offset`, or None if there is no valid header."""
    if at + _BODY_AT > len(content):
        return None
    magic, use, sequence, length, crc = _FRAME.unpack_from(content, at + _CRC.size)
    if magic != _FRAME_MAGIC or _CRC.unpack_from(content, at)[0] != crc32(content[at + _CRC.size : at + _BODY_AT]):
        return None
    return use, sequence, length, crc


def entries_of(content: bytes, frame: Frame) -> Iterator[Entry]:
    """Yields the log entries in a frame. Raises CorruptionError."""
    at = frame.entries_at + frame.entry_count * _ENTRY.size
    table = memoryview(content)[frame.entries_at : at]
    for index, (term, kind, length) in enumerate(_ENTRY.iter_unpack(table), frame.state.last - frame.entry_count + 1):
        if kind not in _KINDS:
            raise DamagedError(f"entry {index} has unknown kind {kind}")
        end = at + length
        if end > frame.end:
            raise DamagedError(f"entry {index} is truncated")
        yield Entry(index, term, _KINDS[kind], content[at:end])
        at = end


def begun_behind(content: bytes, at: int, sequence: int, use: int | None = None) -> int | None:
    """Searches after `offset` for a frame header with a sequence number of at least `sequence`. Returns that number, or
    None. If `salt` is set, only frames with that salt match."""
    wanted = _FRAME_MAGIC + (b"" if use is None else _USE.pack(use))
    found = content.find(wanted, at + _CRC.size + 1)
    while found >= 0:
        begun = _begun(content, found - _CRC.size)
        if begun is not None and begun[1] >= sequence:
            return begun[1]
        found = content.find(wanted, found + 1)
    return None
