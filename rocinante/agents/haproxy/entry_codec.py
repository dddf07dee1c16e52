"""Finds the parts of an entry's data in the bytes that HAProxy wrote, and translates the names of servers. PURE.

The agent does not decode the data that it passes on. It only checks that the data fits the table's definition, since
HAProxy would end the connection over anything else.

A connection sends the name of a server once, and then only its own number for the name. In the cluster an entry's data
has the name itself: `varint length | name`. On a connection it has `varint length | varint number [| varint length |
name]`. `Heard` translates data from HAProxy, `Told` data for HAProxy. Both cache data that occurs often: a table with
the server but without counters has few different values."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Final

from rocinante.agents.haproxy import bounds
from rocinante.sticks import Column, Shape, StickError, StickTable, encode_data
from rocinante.sticks.table import MARKS, SERVERS
from rocinante.sticks.varint import ONE_BYTE, read_varint, varint

_LONG: Final = b"|".join(
    (
        rb"[\x80-\xff]{8}[\x00-\x0d]",
        *(rb"[\x80-\xff]{%d}[\x80-\xfd]\xfe{%d}\x0e" % (7 - same, same) for same in range(7)),
        rb"[\x80-\xf0]\xfe{7}\x0e",
    )
)
"""A pattern for the bytes after the first one in the longest numbers, up to 2**64 - 1."""
_NUMBER: Final = rb"(?:[\x00-\xef]|[\xf0-\xff][\x80-\xff]{0,7}+[\x00-\x7f]|[\xf0-\xff](?:" + _LONG + rb"))"
_NUMBERS_WRITTEN_OUT: Final = 60
"""For up to this many columns, a regular expression with a pattern for each number is faster than one with a repeat
count."""
_AGED_SHARE: Final = 100
"""Rates are aged if the entry is older than this part of their period (1 in 100)."""

Match = Callable[[bytes], re.Match[bytes] | None]


def _numbers(columns: Iterable[Column]) -> bytes:
    """The pattern for the numbers of these columns."""
    count = sum(column.numbers for column in columns)
    return _NUMBER * count if count <= _NUMBERS_WRITTEN_OUT else _NUMBER + b"{%d}+" % count


class Layout:
    """The layout of one table's data: numbers, and perhaps one text among them (`server_key`)."""

    def __init__(self, table: StickTable) -> None:
        texts = [at for at, column in enumerate(table.columns) if column.type.shape is Shape.TEXT]
        at = texts[0] if texts else len(table.columns)
        self.has_text = bool(texts)
        self.repeats = all(column.type.name in SERVERS | MARKS for column in table.columns)
        """Whether the same data occurs often, so that its translation is cached."""
        before, behind = re.compile(_numbers(table.columns[:at])), re.compile(_numbers(table.columns[at + 1 :]))
        self.before: Match = before.match
        """Matches the columns before the text, or all columns if there is no text."""
        self.is_whole: Match = before.fullmatch
        """For tables without a text: matches valid data."""
        self.has_more = bool(table.columns[at + 1 :])
        """Whether there are columns after the text."""
        self.behind: Match = behind.match
        self._columns = table.columns
        self.empty = encode_data(table, {})
        """The data of a cleared or new entry."""
        names = [column.type.name for column in table.columns]
        self.has_only_servers = bool(names) and SERVERS.issuperset(names)
        self._to_connections = (
            re.compile(_numbers(table.columns[: names.index("conn_cur")])) if "conn_cur" in names else None
        )
        periods = [column.period_ms for column in table.columns if column.type.shape is Shape.RATE]
        self.ages_from_ms = min(periods) // _AGED_SHARE + 1 if periods else None
        """The age from which on the rates of an entry must be adjusted. None: the table has no rates."""

    def text_at(self, data: bytes) -> int:
        """Returns the offset of the text, which begins with its length. Without a text, it is the end of the data.
        Raises StickError."""
        if (before := self.before(data)) is None:
            raise StickError("data", "is cut off")
        return before.end()

    def server(self, data: bytes) -> bytes:
        """Returns the server's name in valid data, or empty bytes if it has none."""
        if not self.has_text:
            return b""
        length, begins = read_varint(data, self.text_at(data))
        return data[begins : begins + length]

    def end_of(self, rest: bytes) -> int:
        """Returns the length of the known columns after the text. Raises StickError."""
        if (behind := self.behind(rest)) is None:
            raise StickError("data", "is cut off")
        return behind.end()

    def connections(self, data: bytes) -> int:
        """Returns the number of open connections (`conn_cur`) in valid data. 0: the table does not count them."""
        before = self._to_connections.match(data) if self._to_connections is not None else None
        return 0 if before is None else read_varint(data, before.end())[0]

    def check(self, data: bytes) -> None:
        """Raises StickError unless the data fits the definition and has the text itself instead of its number."""
        if self.has_text:
            length, begins = read_varint(data, self.text_at(data))
            rest = data[begins + length :]
            if begins + length <= len(data) and self.end_of(rest) == len(rest):
                return
        elif self.is_whole(data):
            return
        raise StickError("data", "is not that of its table")

    def aged(self, data: bytes, later_ms: int) -> bytes:
        """Returns the data as it is `later_ms` after its write: each rate's period began that much longer ago."""
        made, at = [], 0
        for column in self._columns:
            for _ in range(column.items):
                begins = at
                first, at = read_varint(data, at)
                if column.type.shape is Shape.TEXT:
                    at += first
                elif column.type.shape is Shape.RATE:
                    numbers_at = at
                    _, at = read_varint(data, at)
                    _, at = read_varint(data, at)
                    made += [varint((first + later_ms) & _U32), data[numbers_at:at]]
                    continue
                made.append(data[begins:at])
        return b"".join(made)


_U32: Final = 0xFFFF_FFFF


@cache
def layout_of(table: StickTable) -> Layout:
    return Layout(table)


_NONE: Final = b"\x00"
_Known = dict[Layout, dict[bytes, bytes]]


def _remember(known: _Known, layout: Layout, data: bytes, other: bytes) -> None:
    if layout.repeats:
        there = known.setdefault(layout, {})
        if len(there) >= bounds.KNOWN_DATA_MAX:
            there.clear()
        there[data] = other


def _forget(known: _Known) -> None:
    for there in known.values():
        there.clear()


class Heard:
    """Translates the data from one HAProxy, which sends each server's name once and then only a number."""

    def __init__(self) -> None:
        self._names: dict[int, bytes] = {}
        """Number → name, with its length before it."""
        self._known: _Known = {}

    def known(self, layout: Layout) -> dict[bytes, bytes]:
        """Data of this table from HAProxy → its form in the cluster."""
        return self._known.setdefault(layout, {})

    def stored(self, layout: Layout, data: bytes) -> bytes:
        """Translates data from HAProxy into the cluster's form, without the columns after the known ones. Raises
        StickError."""
        at = layout.text_at(data)
        if not layout.has_text:
            return data[:at]
        length, begins = read_varint(data, at)
        stop = begins + length
        if stop > len(data):
            raise StickError("server_key", "is cut off")
        name = self._name(data[begins:stop]) if length else _NONE
        rest = data[stop:]
        if rest:
            rest = rest[: layout.end_of(rest)]
        elif layout.has_more:
            raise StickError("data", "is cut off")
        made = data[:at] + name + rest
        _remember(self._known, layout, data, made)
        return made

    def _name(self, said: bytes) -> bytes:
        """Returns the name for HAProxy's number, or stores the name that is sent with a new number. Raises
        StickError."""
        number = said[0]
        if len(said) == 1 and number < ONE_BYTE:
            return self._names.get(number, _NONE)
        number, at = read_varint(said, 0)
        length, at = read_varint(said, at)
        name = said[at : at + length]
        if len(name) != length:
            raise StickError("server_key", "is cut off")
        if not 0 < number <= bounds.SERVERS_TOLD_MAX:
            raise StickError("server_key", f"has the number {number}, 1 to {bounds.SERVERS_TOLD_MAX} are expected")
        name = varint(length) + name
        if self._names.get(number) != name:
            self._names[number] = name
            _forget(self._known)
        return name


class Told:
    """The numbers that the agent uses for names on one connection."""

    def __init__(self) -> None:
        self._said: dict[bytes, bytes] = {}
        """Name → its present number, encoded."""
        self._order: list[bytes] = []
        self._next = 0
        self._known: _Known = {}

    def known(self, layout: Layout) -> dict[bytes, bytes]:
        """Data in the cluster's form → its form for this HAProxy."""
        return self._known.setdefault(layout, {})

    def said(self, layout: Layout, data: bytes) -> bytes:
        """Translates valid data into the form for this HAProxy."""
        at = layout.text_at(data)
        length, begins = read_varint(data, at)
        if not length:
            return data
        stop = begins + length
        name = data[begins:stop]
        if (said := self._said.get(name)) is None:
            return data[:at] + self._introduce(name) + data[stop:]
        made = data[:at] + said + data[stop:]
        _remember(self._known, layout, data, made)
        return made

    def without_server(self, layout: Layout, data: bytes) -> bytes:
        """Translates data without a server so that HAProxy forgets the server that it has. If data had no name at all,
        HAProxy would keep its server, so an empty name is sent."""
        at = layout.text_at(data)
        return data[:at] + self._introduce(b"") + data[at + 1 :]

    def _introduce(self, name: bytes) -> bytes:
        """Gives a number to a name. If all are in use, the oldest one is reused."""
        if name in self._said:
            number = varint(self._order.index(name) + 1)
        else:
            if len(self._order) < bounds.SERVERS_TOLD_MAX:
                self._order.append(name)
            else:
                del self._said[self._order[self._next]]
                self._order[self._next] = name
                _forget(self._known)
            number = varint(self._next + 1)
            self._next = (self._next + 1) % bounds.SERVERS_TOLD_MAX
            self._said[name] = varint(len(number)) + number
        said = number + varint(len(name)) + name
        return varint(len(said)) + said
