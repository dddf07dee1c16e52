"""HAProxy's peers protocol: frames, and the tables and entries that a HAProxy sends in them. PURE.

A frame is `class | type`. From type 128 on, the length of a body and the body follow. Numbers of variable length are
those of `rocinante.sticks`.

One read may have thousands of updates, which are handled in one loop. Only the key and the data are copied from each
update. Translations of repeated data are cached."""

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
"""The class of frames about stick tables. Other frames have the class CONTROL or ERROR."""
RESYNC: Final = b"\x00\x00"
"""Requests a full resync from the other side."""
FINISHED: Final = b"\x00\x01"
"""Ends a complete full resync."""
PARTIAL: Final = b"\x00\x02"
"""Ends the full resync of a HAProxy that does not have all entries itself."""
CONFIRM: Final = b"\x00\x03"
HEARTBEAT: Final = b"\x00\x04"
WITH_BODY: Final = 0x80
U32: Final = 0xFFFF_FFFF
"""The greatest number of an update. 0 follows it."""
_HALF: Final = 0x8000_0000
_LENGTH_BYTES_MAX: Final = 4
"""The bytes that the length of the longest frame takes."""


class Stick(IntEnum):
    """The types of frames about stick tables."""

    UPDATE = 0x80
    NEXT_UPDATE = 0x81
    """An update without a number. Its number is that of the last update plus one."""
    DEFINE = 0x82
    SWITCH = 0x83
    ACK = 0x84
    TIMED_UPDATE = 0x85
    NEXT_TIMED_UPDATE = 0x86


class FrameError(ValueError):
    """The bytes are not a valid frame of this protocol."""


def body_of(data: bytes, at: int) -> tuple[int, int] | None:
    """Returns the offsets at which the body of the frame at `at` begins and ends. None: its length has not arrived
    completely. Raises FrameError."""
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
        raise FrameError(f"a frame of more than {bounds.FRAME_BYTES_MAX} bytes")
    length, begins = read_varint(data, at)
    if length > bounds.FRAME_BYTES_MAX:
        raise FrameError(f"a frame of {length} bytes, {bounds.FRAME_BYTES_MAX} at most are expected")
    return begins, begins + length


def is_from(update: int, first: int) -> bool:
    """Whether `update` is the update `first` or a later one."""
    return (update - first) & U32 < _HALF


def frame(kind: Stick, body: bytes) -> bytes:
    return bytes((STICK, kind)) + varint(len(body)) + body


def define(number: int, definition: bytes) -> bytes:
    """Returns a frame that announces a table. `definition` comes from `rocinante.sticks.table_bytes`."""
    return frame(Stick.DEFINE, varint(number) + definition)


def ack(table: int, update: int) -> bytes:
    """Returns the frame of an acknowledgement. `table` is the number that the sender of the update gave to the
    table."""
    return frame(Stick.ACK, varint(table) + update.to_bytes(4))


def read_ack(body: bytes) -> tuple[int, int]:
    """Decodes an acknowledgement into the numbers of the table and of the update. Raises FrameError."""
    table, at = read_varint(body, 0)
    if len(body) < at + 4:
        raise FrameError("an acknowledgement that is cut off")
    return table, int.from_bytes(body[at : at + 4])


@dataclass(slots=True, eq=False)
class HeardTable:
    """A table as this HAProxy announced it."""

    number: int
    table: StickTable
    layout: Layout
    update: int = 0
    """The number of the last update of this table."""
    first: int | None = None
    """The number of the first update on this connection."""
    body: bytes = b""
    """The announcement's bytes. HAProxy repeats it whenever it switches to another table."""


@dataclass(slots=True)
class Pushed:
    """Updates of one table, with the last state of each entry."""

    table: HeardTable
    update: int = 0
    entries: dict[bytes, bytes] = field(default_factory=dict)
    left_ms: dict[bytes, int] = field(default_factory=dict)
    """Key → the remaining life, for updates that contain it."""


@dataclass(slots=True, frozen=True)
class Announced:
    table: HeardTable


@dataclass(slots=True, frozen=True)
class Control:
    frame: bytes


@dataclass(slots=True, frozen=True)
class Ack:
    table: int
    """The agent's number for the table."""
    update: int


Event = Pushed | Announced | Control | Ack


class Receiver:
    """Decodes one connection. After an error the connection cannot be used any more."""

    def __init__(self) -> None:
        self._rest = b""
        self.tables: dict[int, HeardTable] = {}
        """HAProxy's number of a table → the table."""
        self._refused: dict[int, str] = {}
        """Number of a rejected table → the reason: it is invalid, or there are too many."""
        self._current: HeardTable | None = None
        self._heard = Heard()
        self._unknown: set[tuple[int, int]] = set()
        """Unknown types of frames that were already logged."""
        self.problems: list[str] = []
        """Reasons for skipped frames. The session logs them and empties the list."""

    def feed(self, data: bytes) -> Iterator[Event]:
        """Decodes the bytes, and yields the events that are complete. Raises FrameError, StickError."""
        if self._rest:
            data = self._rest + data
        at, end = 0, len(data)
        while end - at >= 2:
            kind = data[at + 1]
            if kind < WITH_BODY:
                if data[at] == ERROR:
                    raise FrameError("HAProxy says that the protocol was broken")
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
        """Decodes consecutive updates. Returns the offset at which it stopped."""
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
                raise FrameError(f"an update of {table.table.name} that is cut off")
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
            raise FrameError(f"an invalid key of {table.table.name}: {key[:64]!r}")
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
        elif kind not in _UPDATES:  # else they are of a refused table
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
                raise StickError(table.name, f"it has {bounds.TABLES_HEARD_MAX} others")
        except StickError as error:
            if self._refused.get(number) != str(error):
                self._refused[number] = str(error)
                self._say(f"a table is left out: {error}")
            return None
        if before is not None and before.table == table:
            self._current, before.body = before, body
            return None
        made = HeardTable(number, table, layout_of(table), body=body)
        self.tables[number] = self._current = made
        if unknown:
            self._say(f"data of {table.name} is left out, its types are not known: {', '.join(map(str, unknown))}")
        return Announced(made)

    def _skip(self, cls: int, kind: int) -> None:
        if (cls, kind) not in self._unknown:
            self._unknown.add((cls, kind))
            self._say(f"messages of the unknown type {cls}/{kind} are skipped")

    def _say(self, problem: str) -> None:
        if len(self.problems) < bounds.TABLES_HEARD_MAX:
            self.problems.append(problem)


_NUMBERED: Final = frozenset((int(Stick.UPDATE), int(Stick.TIMED_UPDATE)))
_FOLLOWING: Final = frozenset((int(Stick.NEXT_UPDATE), int(Stick.NEXT_TIMED_UPDATE)))
_UPDATES: Final = _NUMBERED | _FOLLOWING
