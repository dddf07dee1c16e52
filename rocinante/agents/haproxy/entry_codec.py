"""Locates the fields in the encoded data of a stick table entry and translates server names. Performs no I/O.

The agent forwards entry data without decoding it. It only validates the data against the table definition, because
HAProxy closes the connection on invalid data.

On a peer connection, a server name is sent once and then referred to by a connection-local ID: `varint length | varint
ID [| varint length | name]`. The cluster stores the name itself: `varint length | name`. `ServerNameDecoder` translates
data received from HAProxy, and `ServerNameEncoder` translates data sent to it. Both cache frequent values, because a
table that stores a server but no counters has few distinct ones."""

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
"""Pattern for the bytes that follow the first byte in the longest varints, up to 2**64 - 1."""
_NUMBER: Final = rb"(?:[\x00-\xef]|[\xf0-\xff][\x80-\xff]{0,7}+[\x00-\x7f]|[\xf0-\xff](?:" + _LONG + rb"))"
_NUMBERS_WRITTEN_OUT: Final = 60
"""Maximum number of varints for which a regular expression that repeats the pattern literally is faster than one with a
repeat count."""
_AGED_SHARE: Final = 100
"""Rates are adjusted for age once an entry is older than their period divided by this number."""

Match = Callable[[bytes], re.Match[bytes] | None]


def _numbers(columns: Iterable[Column]) -> bytes:
    """Returns a regular expression that matches the varints of the given columns."""
    count = sum(column.numbers for column in columns)
    return _NUMBER * count if count <= _NUMBERS_WRITTEN_OUT else _NUMBER + b"{%d}+" % count


class Layout:
    """Binary layout of the entry data of one table: a sequence of varints with at most one string (`server_key`) among
    them."""

    def __init__(self, table: StickTable) -> None:
        texts = [at for at, column in enumerate(table.columns) if column.type.shape is Shape.TEXT]
        at = texts[0] if texts else len(table.columns)
        self.has_text = bool(texts)
        self.repeats = all(column.type.name in SERVERS | MARKS for column in table.columns)
        """Whether the same data values recur often enough for their translations to be cached."""
        before, behind = re.compile(_numbers(table.columns[:at])), re.compile(_numbers(table.columns[at + 1 :]))
        self.before: Match = before.match
        """Matches the columns before the string column, or all columns if the table has no string column."""
        self.is_whole: Match = before.fullmatch
        """Matches complete, valid entry data of a table that has no string column."""
        self.has_more = bool(table.columns[at + 1 :])
        """Whether any columns follow the string column."""
        self.behind: Match = behind.match
        self._columns = table.columns
        self.empty = encode_data(table, {})
        """Encoded data of a cleared or new entry."""
        names = [column.type.name for column in table.columns]
        self.has_only_servers = bool(names) and SERVERS.issuperset(names)
        self._to_connections = (
            re.compile(_numbers(table.columns[: names.index("conn_cur")])) if "conn_cur" in names else None
        )
        periods = [column.period_ms for column in table.columns if column.type.shape is Shape.RATE]
        self.ages_from_ms = min(periods) // _AGED_SHARE + 1 if periods else None
        """Entry age at which its rates must be adjusted, or None if the table has no rate columns."""

    def text_at(self, data: bytes) -> int:
        """Returns the offset of the length-prefixed string column, or the end of the data if the table has none. Raises
        StickError if the data is truncated."""
        if (before := self.before(data)) is None:
            raise StickError("data", "is truncated")
        return before.end()

    def server(self, data: bytes) -> bytes:
        """Returns the server name in valid entry data, or empty bytes if there is none."""
        if not self.has_text:
            return b""
        length, begins = read_varint(data, self.text_at(data))
        return data[begins : begins + length]

    def end_of(self, rest: bytes) -> int:
        """Returns the length in bytes of the known columns that follow the string column. Raises StickError if they are
        truncated."""
        if (behind := self.behind(rest)) is None:
            raise StickError("data", "is truncated")
        return behind.end()

    def connections(self, data: bytes) -> int:
        """Returns the number of open connections (`conn_cur`) in valid entry data, or 0 if the table has no such
        column."""
        before = self._to_connections.match(data) if self._to_connections is not None else None
        return 0 if before is None else read_varint(data, before.end())[0]

    def check(self, data: bytes) -> None:
        """Raises StickError unless the data matches the table definition and contains the server name itself instead of
        its ID."""
        if self.has_text:
            length, begins = read_varint(data, self.text_at(data))
            rest = data[begins + length :]
            if begins + length <= len(data) and self.end_of(rest) == len(rest):
                return
        elif self.is_whole(data):
            return
        raise StickError("data", "does not match the table definition")

    def aged(self, data: bytes, later_ms: int) -> bytes:
        """Returns the entry data as of `age_ms` after it was written, by adding that time to the elapsed time of each
        rate period."""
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
    """Translates entry data from one HAProxy to the cluster's format by replacing connection-local server IDs with
    server names."""

    def __init__(self) -> None:
        self._names: dict[int, bytes] = {}
        """Maps a server ID to its length-prefixed name."""
        self._known: _Known = {}

    def known(self, layout: Layout) -> dict[bytes, bytes]:
        """Returns the translation cache of a table layout, which maps data from HAProxy to data in the cluster's
        format."""
        return self._known.setdefault(layout, {})

    def stored(self, layout: Layout, data: bytes) -> bytes:
        """Translates entry data from HAProxy to the cluster's format and drops unknown trailing columns. Raises
        StickError if the data is invalid."""
        at = layout.text_at(data)
        if not layout.has_text:
            return data[:at]
        length, begins = read_varint(data, at)
        stop = begins + length
        if stop > len(data):
            raise StickError("server_key", "is truncated")
        name = self._name(data[begins:stop]) if length else _NONE
        rest = data[stop:]
        if rest:
            rest = rest[: layout.end_of(rest)]
        elif layout.has_more:
            raise StickError("data", "is truncated")
        made = data[:at] + name + rest
        _remember(self._known, layout, data, made)
        return made

    def _name(self, said: bytes) -> bytes:
        """Returns the server name for an encoded server ID, and records the name if it accompanies the ID. Raises
        StickError if the field is invalid."""
        number = said[0]
        if len(said) == 1 and number < ONE_BYTE:
            return self._names.get(number, _NONE)
        number, at = read_varint(said, 0)
        length, at = read_varint(said, at)
        name = said[at : at + length]
        if len(name) != length:
            raise StickError("server_key", "is truncated")
        if not 0 < number <= bounds.SERVERS_TOLD_MAX:
            raise StickError("server_key", f"has the ID {number}, expected 1 to {bounds.SERVERS_TOLD_MAX}")
        name = varint(length) + name
        if self._names.get(number) != name:
            self._names[number] = name
            _forget(self._known)
        return name


class Told:
    """Translates entry data for one HAProxy by replacing server names with connection-local IDs."""

    def __init__(self) -> None:
        self._said: dict[bytes, bytes] = {}
        """Maps a server name to its current ID, in encoded form."""
        self._order: list[bytes] = []
        self._next = 0
        self._known: _Known = {}

    def known(self, layout: Layout) -> dict[bytes, bytes]:
        """Returns the translation cache of a table layout, which maps data in the cluster's format to data for this
        HAProxy."""
        return self._known.setdefault(layout, {})

    def said(self, layout: Layout, data: bytes) -> bytes:
        """Translates valid entry data from the cluster's format to the wire format of this connection."""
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
        """Encodes entry data that has no server so that HAProxy clears the server it has stored. An empty name is sent,
        because HAProxy keeps its server if the name is omitted."""
        at = layout.text_at(data)
        return data[:at] + self._introduce(b"") + data[at + 1 :]

    def _introduce(self, name: bytes) -> bytes:
        """Assigns an ID to a server name and returns the encoded ID and name. Reuses the oldest ID if all are taken."""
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
