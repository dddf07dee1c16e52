"""Stamps and wire format for the replicated key writes that datacenters exchange. A write's stamp determines which of
two writes to a key is later, and whether the writer of one had seen the other.

A *writer* is a cluster, identified by its incarnation: the number that it was assigned when it was created or restored.
Each writer numbers its own writes, so a *write ID* is the pair (writer, sequence number).

The payload of a change of kind KEYS (`state/links/commands.py`) is one frame, big endian:

    u8 kind | u16 length | prefix | u16 length | first | u16 length | stop | u64 floor | u16 writers
    | (u64 writer | u64 seen | u8 length | datacenter)… | entries
    entry: u8 deleted | u16 key length | u8 stamp length | u32 value length | stamp | key | value

`seen` is 0 if the frame has no progress information for that writer."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument, OutOfRange
from rocinante.tables.flow_commands import read_origin, read_text, write_origin, write_text

_STAMP: Final = struct.Struct(">QQQ?")
_STAMP_NAME: Final = struct.Struct(">QQ")
SAW_MAX: Final = 8
"""Maximum number of other writers that a stamp tracks. If more writers take turns writing one key, a false conflict may
be reported."""
STAMP_MS_MAX: Final = 1 << 62
"""Writes with a later time are rejected, because every subsequent write to the key would need an even later one."""
Name = tuple[int, int]
"""Identifies a write as (writer, sequence number)."""
_FIXED: Final = struct.Struct(">QH")
_WRITER: Final = struct.Struct(">QQ")
_ENTRY: Final = struct.Struct(">BHBI")
ENTRY_BYTES_BESIDE: Final = 64
"""Approximate size of an entry, excluding its key and value."""
_NOTHING: Final[Mapping[int, int]] = {}


class Stamp(NamedTuple):
    """Timestamp, ID and causal history of one write to a replicated key."""
    ms: int
    """Cluster time of the write, at least 1 ms after the write that it replaces."""
    writer: int
    number: int
    saw: tuple[Name, ...] = ()
    """For each other writer, its last write to this key that this writer had seen. For a deletion inferred from a
    missing key (`as_inferred_deletion`), it may also contain a later write of this writer."""
    again: Name | None = None
    """The write that this one reissues with a later stamp. A writer that has seen the original also counts as having
    seen this one."""

    @property
    def name(self) -> Name:
        return self.writer, self.number

    def has_seen(self, other: Stamp) -> bool:
        return self._knows(other.name) or (other.again is not None and self._knows(other.again))

    def _knows(self, name: Name) -> bool:
        writer, number = name
        if writer == self.writer and number <= self.number:
            return True
        return bool(self.saw) and any(writer == other and number <= up_to for other, up_to in self.saw)

    def beside(self, other: Stamp) -> Stamp:
        """Returns this stamp with the concurrent write `other` added to its history, so that a later write that
        replaces it has seen both."""
        return self._replace(saw=_joined(self.name, self.saw, other.saw, (other.name,)))

    def ended(self, seen: Mapping[int, int]) -> Stamp:
        """Returns the stamp for a deletion inferred from this write being missing at a datacenter that had all writes
        up to `seen`.

        One of those writes deleted the key, so a later write to the key counts as having seen all of them."""
        return self._replace(saw=_joined(self.name, self.saw, seen.items()))

    def pack(self) -> bytes:
        names = self.saw if self.again is None else (self.again, *self.saw)
        return _STAMP.pack(*self[:3], self.again is not None) + b"".join([_STAMP_NAME.pack(*name) for name in names])


def over(before: Stamp, now_ms: int, writer: int, number: int) -> Stamp:
    """Returns the stamp for a write that replaces the write stamped `previous`."""
    return Stamp(max(now_ms, before.ms + 1), writer, number, _joined((writer, number), before.saw, (before.name,)))


def packed_over(before: bytes, now_ms: int, writer: int, number: int) -> bytes:
    """Returns the packed stamp for a write that replaces the packed stamp `previous`. Has a fast path for keys with a
    single writer."""
    if len(before) == _STAMP.size:
        ms, other, earlier, _ = _STAMP.unpack(before)
        if other == writer and earlier <= number:
            return _STAMP.pack(max(now_ms, ms + 1), writer, number, False)
    return over(unpack(before), now_ms, writer, number).pack()


def again(said: Stamp, beyond: Stamp | None, ms: int, writer: int, number: int) -> Stamp:
    """Returns the stamp for a write that reissues `original` and has also seen `superseded`."""
    more = () if beyond is None else (*beyond.saw, beyond.name)
    return Stamp(ms, writer, number, _joined((writer, number), said.saw, more, (said.name,)), said.again or said.name)


def _joined(own: Name, *some: Iterable[Name]) -> tuple[Name, ...]:
    """Merges write IDs, keeping the latest for each writer. Omits earlier writes by the writer of `own_id`, which a
    write has always seen."""
    known: dict[int, int] = {}
    for names in some:
        for other, number in names:
            known[other] = max(number, known.pop(other, 0))
    if known.get(own[0], 0) <= own[1]:
        known.pop(own[0], None)
    return tuple(known.items())[-SAW_MAX:]


def unpack(packed: bytes | memoryview) -> Stamp:
    """Decodes a packed stamp. Raises struct.error or ValueError if it is malformed."""
    ms, writer, number, is_again = _STAMP.unpack_from(packed)
    names: tuple[Name, ...] = tuple(_STAMP_NAME.iter_unpack(packed[_STAMP.size :]))
    if len(names) > SAW_MAX + is_again or len(names) < is_again:
        raise ValueError("stamp lists too many seen writes, or lacks the ID of the write that it reissues")
    return Stamp(ms, writer, number, names[is_again:], names[0] if is_again else None)


def renamed(stamp: Stamp, old: int, new: int) -> Stamp:
    """Returns `stamp` with writer ID `old` replaced by `new`."""

    def name(writer: int, number: int) -> Name:
        return new if writer == old else writer, number

    said = None if stamp.again is None else name(*stamp.again)
    return Stamp(stamp.ms, *name(*stamp.name), tuple([name(*saw) for saw in stamp.saw]), said)


def order(stamp: Stamp, names: Mapping[int, str]) -> tuple[int, str, int, int]:
    """Returns the sort key that decides between two concurrent writes: the greater key wins. Compares the time first,
    then the datacenter name."""
    return stamp.ms, names.get(stamp.writer, ""), stamp.writer, stamp.number


class Told(IntEnum):
    """The type of a frame of replicated keys."""
    WRITES = 0
    """The writes of one revision, in order."""
    LISTING = 1
    """All keys from `first` up to, but not including, `stop`. `seen` and `floor` determine which missing keys were
    deleted."""
    SEEN = 2
    """Progress marker: once all earlier frames are applied, the receiver knows every write up to `seen` and whether it
    is still current."""


class KeyEntry(NamedTuple):
    key: bytes
    stamp: Stamp
    value: bytes | None
    """The value, or None if the write deletes the key."""


class LateDeletions:
    """The tombstones of a deferred deletion under one prefix, for export to other datacenters. Some stamps may not have
    been generated yet. Usable from any thread."""

    def __init__(self, size_bytes: int, delete_some: Callable[[], bool]) -> None:
        self.size_bytes = size_bytes
        self.is_complete = False
        self.made: list[tuple[bytes, bytes]] = []
        """The (key, packed stamp) pairs generated so far."""
        self._delete_some = delete_some

    def parts(self, most: int) -> Iterator[list[KeyEntry]]:
        """Yields all tombstones in batches of up to `batch_size`, generating missing stamps as needed.

        Raises OutOfRange if that is no longer possible because a snapshot from the leader has replaced this node's
        state."""
        at = 0
        while True:
            is_complete = self.is_complete  # read first: stamps may be added concurrently
            some = self.made[at : at + most]
            if len(some) == most or (some and is_complete):
                yield [KeyEntry(key, unpack(packed), None) for key, packed in some]
                at += len(some)
            elif is_complete:
                return
            elif not self._delete_some() and not self.is_complete:
                raise OutOfRange("cannot export the deletion: this node's state was replaced by a snapshot")


class KeyWrites(NamedTuple):
    """The writes that one log entry applied for one datacenter and prefix, or the replication progress that it
    recorded."""

    origin: str
    prefix: bytes
    entries: Sequence[KeyEntry] = ()
    seen: Mapping[int, int] = _NOTHING
    """For each writer, the sequence number up to which all of its writes are known."""
    floor: int = 0
    late: LateDeletions | None = None
    """Additional deletions, whose stamps may not have been generated yet."""

    @property
    def size_bytes(self) -> int:
        late = 0 if self.late is None else self.late.size_bytes
        return late + sum(ENTRY_BYTES_BESIDE + len(entry.key) + len(entry.value or b"") for entry in self.entries)


class Frame(NamedTuple):
    """A message between datacenters with writes, a key listing or replication progress for one prefix."""

    kind: Told
    prefix: bytes
    entries: Sequence[KeyEntry] = ()
    names: Mapping[int, str] = {}
    """The datacenter of each writer in `entries` and `seen`."""
    seen: Mapping[int, int] = _NOTHING
    floor: int = 0
    """The latest stamp time of any tombstone that the source has discarded."""
    first: bytes = b""
    stop: bytes = b""


def encode_frame(frame: Frame) -> bytes:
    parts = [bytes((frame.kind,))]
    parts += map(write_text, (frame.prefix, frame.first, frame.stop))
    parts.append(_FIXED.pack(frame.floor, len(frame.names)))
    for writer, name in frame.names.items():
        parts += (_WRITER.pack(writer, frame.seen.get(writer, 0)), write_origin(name))
    for key, stamp, value in frame.entries:
        packed, content = stamp.pack(), value or b""
        parts += (_ENTRY.pack(value is None, len(key), len(packed), len(content)), packed, key, content)
    return b"".join(parts)


def read_frame(data: memoryview) -> Frame:
    """Decodes a frame of replicated keys. Raises InvalidArgument if it is malformed in any way."""
    try:
        return _read(data)
    except (struct.error, ValueError, IndexError, InvalidArgument) as error:
        raise InvalidArgument("keys", "are damaged") from error


def _read(data: memoryview) -> Frame:
    kind, at = Told(data[0]), 1
    texts: list[bytes] = []
    for _ in range(3):
        text, at = read_text(data, at)
        texts.append(text)
    floor, count = _FIXED.unpack_from(data, at)
    at += _FIXED.size
    names: dict[int, str] = {}
    seen: dict[int, int] = {}
    for _ in range(count):
        writer, index = _WRITER.unpack_from(data, at)
        name, at = read_origin(data, at + _WRITER.size)
        if not writer or not name or writer in names:
            raise ValueError("writer ID is zero or duplicated, or has no datacenter name")
        names[writer] = name
        if index:
            seen[writer] = index
    entries: list[KeyEntry] = []
    while at < len(data):
        is_dead, key_bytes, stamp_bytes, value_bytes = _ENTRY.unpack_from(data, at)
        at += _ENTRY.size
        stamp = unpack(_piece(data, at, stamp_bytes))
        key = _piece(data, at := at + stamp_bytes, key_bytes)
        value = _piece(data, at := at + key_bytes, value_bytes)
        at += value_bytes
        if stamp.writer not in names or stamp.ms > STAMP_MS_MAX or is_dead > bool(not value):
            raise ValueError("entry has an unknown writer, an out-of-range time or an invalid deletion flag")
        entries.append(KeyEntry(key, stamp, None if is_dead else value))
    if floor > STAMP_MS_MAX:
        raise ValueError("tombstone floor is out of range")
    return Frame(kind, texts[0], entries, names, seen, floor, texts[1], texts[2])


def _piece(data: memoryview, at: int, length: int) -> bytes:
    if at + length > len(data):
        raise ValueError("frame is truncated")
    return bytes(data[at : at + length])
