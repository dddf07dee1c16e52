"""Writes of linked keys, as one datacenter sends them to another. Each has a stamp, which tells which of two writes of
a key is the later one, and whether the writer of one knew of the other.

A *writer* is a cluster, by its incarnation: the number that it got when it began or was restored. The *name* of a write
is (writer, number), since each writer counts its own writes.

This is the content of a change of kind KEYS (`state/links/commands.py`), big endian:

    u8 kind | u16 length | prefix | u16 length | first | u16 length | stop | u64 floor | u16 writers
    | (u64 writer | u64 seen | u8 length | datacenter)… | entries
    entry: u8 deleted | u16 key length | u8 stamp length | u32 value length | stamp | key | value

`seen` is 0 if the frame says nothing about that writer's progress."""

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
"""The most other writers that a stamp remembers. If more of them write one key in turns, a conflict may be reported
that was none."""
STAMP_MS_MAX: Final = 1 << 62
"""Writes with a greater time are refused, because every later write of the key would need a still greater one."""
Name = tuple[int, int]
"""(writer, number)."""
_FIXED: Final = struct.Struct(">QH")
_WRITER: Final = struct.Struct(">QQ")
_ENTRY: Final = struct.Struct(">BHBI")
ENTRY_BYTES_BESIDE: Final = 64
"""The approximate size of an entry beside its key and value."""
_NOTHING: Final[Mapping[int, int]] = {}


class Stamp(NamedTuple):
    ms: int
    """The cluster's time at the write; at least one more than the time of the replaced write."""
    writer: int
    number: int
    saw: tuple[Name, ...] = ()
    """For each other writer, its last write that this writer knew of for this key. After a deletion that was found by a
    missing key (`ended`), it may also have a later write of this writer."""
    again: Name | None = None
    """The write that this one repeats with a later stamp. A writer that knows the original write also knows this
    one."""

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
        """The same write after the other one has become known here. A later write that replaces it has seen both."""
        return self._replace(saw=_joined(self.name, self.saw, other.saw, (other.name,)))

    def ended(self, seen: Mapping[int, int]) -> Stamp:
        """The stamp of a deletion that was found because this write is missing at a datacenter that knew all writes up
        to `seen`. One of these writes deleted the key. So a later write of the key counts as having seen all of
        them."""
        return self._replace(saw=_joined(self.name, self.saw, seen.items()))

    def pack(self) -> bytes:
        names = self.saw if self.again is None else (self.again, *self.saw)
        return _STAMP.pack(*self[:3], self.again is not None) + b"".join([_STAMP_NAME.pack(*name) for name in names])


def over(before: Stamp, now_ms: int, writer: int, number: int) -> Stamp:
    """The stamp of a write that replaces another one."""
    return Stamp(max(now_ms, before.ms + 1), writer, number, _joined((writer, number), before.saw, (before.name,)))


def packed_over(before: bytes, now_ms: int, writer: int, number: int) -> bytes:
    """Does the same with packed stamps. It is quick if one writer wrote the key alone."""
    if len(before) == _STAMP.size:
        ms, other, earlier, _ = _STAMP.unpack(before)
        if other == writer and earlier <= number:
            return _STAMP.pack(max(now_ms, ms + 1), writer, number, False)
    return over(unpack(before), now_ms, writer, number).pack()


def again(said: Stamp, beyond: Stamp | None, ms: int, writer: int, number: int) -> Stamp:
    """The stamp of a write that repeats `said`, and has also seen `beyond`."""
    more = () if beyond is None else (*beyond.saw, beyond.name)
    return Stamp(ms, writer, number, _joined((writer, number), said.saw, more, (said.name,)), said.again or said.name)


def _joined(own: Name, *some: Iterable[Name]) -> tuple[Name, ...]:
    """Merges names. Leaves out earlier writes of the same writer, which a write has always seen."""
    known: dict[int, int] = {}
    for names in some:
        for other, number in names:
            known[other] = max(number, known.pop(other, 0))
    if known.get(own[0], 0) <= own[1]:
        known.pop(own[0], None)
    return tuple(known.items())[-SAW_MAX:]


def unpack(packed: bytes | memoryview) -> Stamp:
    """Decodes a stamp. Raises struct.error, ValueError."""
    ms, writer, number, is_again = _STAMP.unpack_from(packed)
    names: tuple[Name, ...] = tuple(_STAMP_NAME.iter_unpack(packed[_STAMP.size :]))
    if len(names) > SAW_MAX + is_again or len(names) < is_again:
        raise ValueError("a stamp has seen too many, or says nothing again")
    return Stamp(ms, writer, number, names[is_again:], names[0] if is_again else None)


def renamed(stamp: Stamp, old: int, new: int) -> Stamp:
    """Replaces the number of a writer in a stamp."""

    def name(writer: int, number: int) -> Name:
        return new if writer == old else writer, number

    said = None if stamp.again is None else name(*stamp.again)
    return Stamp(stamp.ms, *name(*stamp.name), tuple([name(*saw) for saw in stamp.saw]), said)


def order(stamp: Stamp, names: Mapping[int, str]) -> tuple[int, str, int, int]:
    """The order of two writes of which neither has seen the other: the greater one wins. The later time decides, and
    then the datacenter's name."""
    return stamp.ms, names.get(stamp.writer, ""), stamp.writer, stamp.number


class Told(IntEnum):
    WRITES = 0
    """The writes of one revision, in order."""
    LISTING = 1
    """All keys from `first` to before `stop`. `seen` and `floor` tell which missing keys were deleted."""
    SEEN = 2
    """After everything before this frame, all writes up to `seen` are known, and whether they still count."""


class KeyEntry(NamedTuple):
    key: bytes
    stamp: Stamp
    value: bytes | None
    """The value; None if the write deletes the key."""


class LateDeletions:
    """The deletions under one prefix, for other datacenters. A part of the stamps may be missing yet. For any
    thread."""

    def __init__(self, size_bytes: int, delete_some: Callable[[], bool]) -> None:
        self.size_bytes = size_bytes
        self.is_complete = False
        self.made: list[tuple[bytes, bytes]] = []
        """(key, stamp)."""
        self._delete_some = delete_some

    def parts(self, most: int) -> Iterator[list[KeyEntry]]:
        """All of them, in parts of up to `most`. It makes those that are missing. Raises OutOfRange if that is no
        longer possible, because this node has got another state from its leader."""
        at = 0
        while True:
            is_complete = self.is_complete  # read first: others may come meanwhile
            some = self.made[at : at + most]
            if len(some) == most or (some and is_complete):
                yield [KeyEntry(key, unpack(packed), None) for key, packed in some]
                at += len(some)
            elif is_complete:
                return
            elif not self._delete_some() and not self.is_complete:
                raise OutOfRange("the deletion belongs to a state that this node has no longer")


class KeyWrites(NamedTuple):
    """The writes of one datacenter under one prefix that an entry of the log applied, or the progress that it made
    known."""

    origin: str
    prefix: bytes
    entries: Sequence[KeyEntry] = ()
    seen: Mapping[int, int] = _NOTHING
    """For each writer, up to which of its writes all are known."""
    floor: int = 0
    late: LateDeletions | None = None
    """Further entries, whose stamps may be missing yet."""

    @property
    def size_bytes(self) -> int:
        late = 0 if self.late is None else self.late.size_bytes
        return late + sum(ENTRY_BYTES_BESIDE + len(entry.key) + len(entry.value or b"") for entry in self.entries)


class Frame(NamedTuple):
    """See the module."""

    kind: Told
    prefix: bytes
    entries: Sequence[KeyEntry] = ()
    names: Mapping[int, str] = {}
    """The datacenter of each writer in `entries` and `seen`."""
    seen: Mapping[int, int] = _NOTHING
    floor: int = 0
    """At the source, no deletion with a later time went off the record."""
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
    """Decodes a frame. Raises InvalidArgument if it is invalid in any way."""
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
            raise ValueError("a writer without a name")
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
            raise ValueError("a write that cannot be")
        entries.append(KeyEntry(key, stamp, None if is_dead else value))
    if floor > STAMP_MS_MAX:
        raise ValueError("a floor that cannot be")
    return Frame(kind, texts[0], entries, names, seen, floor, texts[1], texts[2])


def _piece(data: memoryview, at: int, length: int) -> bytes:
    if at + length > len(data):
        raise ValueError("cut off")
    return bytes(data[at : at + length])
