"""Encoding and decoding of HAProxy's peers protocol: frames, table definitions and entry updates. Performs no I/O.

A frame starts with `class | type`. Types from 128 up are followed by a body length and a body. Variable-length integers
use the encoding in `rocinante.sticks`.

A single read can contain thousands of updates, so they are decoded in one loop that copies only the key and the data of
each. Translations of recurring data are cached."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.entry_codec import Heard, Layout, layout_of
from rocinante.sticks import KeyType, StickError, StickTable, read_table
from rocinante.sticks.varint import ONE_BYTE, read_varint, varint

CONTROL: Final = 0
ERROR: Final = 1
STICK: Final = 10
"""Frame class of stick table messages. The other classes are `CLASS_CONTROL` and `CLASS_ERROR`."""
RESYNC: Final = b"\x00\x00"
"""Control frame that requests a full resync from the peer."""
FINISHED: Final = b"\x00\x01"
"""Control frame that ends a complete full resync."""
PARTIAL: Final = b"\x00\x02"
"""Control frame that ends the full resync of a HAProxy that does not have all entries itself."""
CONFIRM: Final = b"\x00\x03"
HEARTBEAT: Final = b"\x00\x04"
WITH_BODY: Final = 0x80
U32: Final = 0xFFFF_FFFF
"""Highest update ID. IDs wrap around to 0 after it."""
_HALF: Final = 0x8000_0000
_LENGTH_BYTES_MAX: Final = 4
"""Number of bytes that the length field of the largest frame occupies."""


class Stick(IntEnum):
    """Frame types of the stick table class."""

    UPDATE = 0x80
    NEXT_UPDATE = 0x81
    """An update without an explicit ID. Its ID is that of the previous update plus one."""
    DEFINE = 0x82
    SWITCH = 0x83
    ACK = 0x84
    TIMED_UPDATE = 0x85
    NEXT_TIMED_UPDATE = 0x86


class FrameError(ValueError):
    """Raised when received bytes violate the peers protocol."""


def body_of(data: bytes, at: int) -> tuple[int, int] | None:
    """Returns the start and end offsets of the body of the frame at `offset`, or None if its length field is
    incomplete. Raises PeersProtocolError if the frame is too large."""
    at += 2
    if at >= len(data):
        return None
    length = data[at]
    if length < ONE_BYTE:
        return at + 1, at + 1 + length
    some = data[at : at + _LENGTH_BYTES_MAX]
    if not any(byte < WITH_BODY for byte in some[1:]):
        if len(some) < _LENGTH_BYTES_MAX:
            return None
        raise FrameError(f"frame exceeds the limit of {bounds.FRAME_BYTES_MAX} bytes")
    length, begins = read_varint(data, at)
    if length > bounds.FRAME_BYTES_MAX:
        raise FrameError(f"frame of {length} bytes exceeds the limit of {bounds.FRAME_BYTES_MAX} bytes")
    return begins, begins + length


def is_from(update: int, first: int) -> bool:
    """Returns whether `update_id` is equal to or later than `first_id`, allowing for wraparound."""
    return (update - first) & U32 < _HALF


def frame(kind: Stick, body: bytes) -> bytes:
    return bytes((STICK, kind)) + varint(len(body)) + body


def define(number: int, definition: bytes) -> bytes:
    """Encodes a frame that announces a table. `definition` comes from `rocinante.sticks.table_bytes`."""
    return frame(Stick.DEFINE, varint(number) + definition)


def ack(table: int, update: int) -> bytes:
    """Encodes an acknowledgement frame. `table_id` is the ID that the sender of the update assigned to the table."""
    return frame(Stick.ACK, varint(table) + update.to_bytes(4))


def read_ack(body: bytes) -> tuple[int, int]:
    """Decodes an acknowledgement into its table ID and update ID. Raises PeersProtocolError if it is truncated."""
    table, at = read_varint(body, 0)
    if len(body) < at + 4:
        raise FrameError("truncated acknowledgement")
    return table, int.from_bytes(body[at : at + 4])


@dataclass(slots=True, eq=False)
class HeardTable:
    """A stick table as announced by HAProxy on one connection."""

    number: int
    table: StickTable
    layout: Layout
    update: int = 0
    """ID of the last update received for this table."""
    first: int | None = None
    """ID of the first update received for this table on this connection."""
    body: bytes = b""
    """Body of the definition frame, which HAProxy repeats whenever it switches tables."""


@dataclass(slots=True)
class Pushed:
    """Consecutive updates that HAProxy pushed for one table, reduced to the latest state of each entry."""

    table: HeardTable
    update: int = 0
    entries: dict[bytes, bytes] = field(default_factory=dict)
    left_ms: dict[bytes, int] = field(default_factory=dict)
    """Maps a key to its remaining TTL, for updates that include one."""


@dataclass(slots=True, frozen=True)
class Announced:
    """Event for a new or changed table definition."""
    table: HeardTable


@dataclass(slots=True, frozen=True)
class Control:
    """Event for a control frame, such as a resync request or a heartbeat."""
    frame: bytes


@dataclass(slots=True, frozen=True)
class Ack:
    """Event for HAProxy's acknowledgement of an update."""
    table: int
    """ID that the agent assigned to the table."""
    update: int


Event = Pushed | Announced | Control | Ack


class Receiver:
    """Decodes the byte stream of one peer connection into events. The connection is unusable after an error."""

    def __init__(self) -> None:
        self._rest = b""
        self.tables: dict[int, HeardTable] = {}
        """Maps HAProxy's table ID to the announced table."""
        self._refused: dict[int, str] = {}
        """Maps the ID of a rejected table to the reason: the definition is invalid, or there are too many tables."""
        self._current: HeardTable | None = None
        self._heard = Heard()
        self._unknown: set[tuple[int, int]] = set()
        """Unknown (class, type) pairs of frames that have already been logged."""
        self.problems: list[str] = []
        """Warnings about skipped frames. The session logs them and clears the list."""

    def feed(self, data: bytes) -> Iterator[Event]:
        """Decodes received bytes and yields the complete events. Raises PeersProtocolError or StickError on invalid
        input."""
        if self._rest:
            data = self._rest + data
        at, end = 0, len(data)
        while end - at >= 2:
            kind = data[at + 1]
            if kind < WITH_BODY:
                if data[at] == ERROR:
                    raise FrameError("HAProxy reported a protocol error")
                if data[at] == CONTROL:
                    yield Control(data[at : at + 2])
                else:
                    self._skip(data[at], kind)
                at += 2
                continue
            if self._current is not None and data[at] == STICK and kind in _UPDATES:
                pushed = Pushed(self._current)
                stop = self._updates(data, at, pushed)
                if pushed.entries:
                    yield pushed
                if stop == at:
                    break
                at = stop
                continue
            found = body_of(data, at)
            if found is None or found[1] > end:
                break
            event = self._other(data[at], kind, data[found[0] : found[1]])
            if event is not None:
                yield event
            at = found[1]
        self._rest = data[at:]

    def _updates(self, data: bytes, at: int, pushed: Pushed) -> int:
        """Decodes consecutive update frames into `pushed` and returns the offset at which decoding stopped."""
        table, end = pushed.table, len(data)
        update, entries, left_ms = table.update, pushed.entries, pushed.left_ms
        key_bytes = 0 if table.table.key_type is KeyType.STRING else table.table.key_bytes
        layout, translate = table.layout, self._heard.stored
        has_text, is_whole, known = layout.has_text, layout.is_whole, self._heard.known(layout).get
        numbered, following, timed = _NUMBERED, _FOLLOWING, Stick.TIMED_UPDATE.value
        while end - at > 2 and data[at] == STICK:
            kind, length, begins = data[at + 1], data[at + 2], at + 3
            stop = begins + length
            if length >= ONE_BYTE:
                if (found := body_of(data, at)) is None:
                    break
                begins, stop = found
            if stop > end:
                break
            if kind in numbered:
                update = int.from_bytes(data[begins : begins + 4])
                begins += 4
                if table.first is None:
                    table.first = update
            elif kind in following:
                update = (update + 1) & U32
            else:
                break
            left = None
            if kind >= timed:
                left = int.from_bytes(data[begins : begins + 4])
                begins += 4
            if key_bytes:
                key = data[begins : begins + key_bytes]
                begins += key_bytes
            else:
                key, begins = self._text(table, data, begins, stop)
            if begins > stop:
                raise FrameError(f"truncated update for table {table.table.name}")
            raw = data[begins:stop]
            if has_text:
                entries[key] = known(raw) or translate(layout, raw)
            else:
                entries[key] = raw if is_whole(raw) is not None else translate(layout, raw)
            if left is not None:
                left_ms[key] = left
            elif left_ms:
                left_ms.pop(key, None)
            at = stop
        pushed.update = table.update = update
        return at

    @staticmethod
    def _text(table: HeardTable, data: bytes, begins: int, stop: int) -> tuple[bytes, int]:
        length, begins = read_varint(data, begins)
        key = data[begins : begins + length]
        if length >= table.table.key_bytes or begins + length > stop or 0 in key:
            raise FrameError(f"invalid key in table {table.table.name}: {key[:64]!r}")
        return key, begins + length

    def _other(self, cls: int, kind: int, body: bytes) -> Event | None:
        if cls != STICK:
            self._skip(cls, kind)
        elif kind == Stick.ACK:
            return Ack(*read_ack(body))
        elif kind == Stick.DEFINE:
            return self._define(body)
        elif kind == Stick.SWITCH:
            self._current = self.tables.get(read_varint(body, 0)[0])
        elif kind not in _UPDATES:  # otherwise the update belongs to a rejected table
            self._skip(cls, kind)
        return None

    def _define(self, body: bytes) -> Announced | None:
        number, at = read_varint(body, 0)
        self._current, before = None, self.tables.get(number)
        if before is not None and before.body == body:
            self._current = before
            return None
        try:
            table, unknown = read_table(body, at)
            if before is None and len(self.tables) >= bounds.TABLES_HEARD_MAX:
                raise StickError(table.name, f"exceeds the limit of {bounds.TABLES_HEARD_MAX} tables per connection")
        except StickError as error:
            if self._refused.get(number) != str(error):
                self._refused[number] = str(error)
                self._say(f"ignoring a table: {error}")
            return None
        if before is not None and before.table == table:
            self._current, before.body = before, body
            return None
        made = HeardTable(number, table, layout_of(table), body=body)
        self.tables[number] = self._current = made
        if unknown:
            self._say(f"ignoring unknown data types in table {table.name}: {', '.join(map(str, unknown))}")
        return Announced(made)

    def _skip(self, cls: int, kind: int) -> None:
        if (cls, kind) not in self._unknown:
            self._unknown.add((cls, kind))
            self._say(f"skipping messages of unknown class/type {cls}/{kind}")

    def _say(self, problem: str) -> None:
        if len(self.problems) < bounds.TABLES_HEARD_MAX:
            self.problems.append(problem)


_NUMBERED: Final = frozenset((int(Stick.UPDATE), int(Stick.TIMED_UPDATE)))
_FOLLOWING: Final = frozenset((int(Stick.NEXT_UPDATE), int(Stick.NEXT_TIMED_UPDATE)))
_UPDATES: Final = _NUMBERED | _FOLLOWING
