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

from rocinante.agents.haproxy import constants
from rocinante.sticks import Column, Shape, StickError, StickTable, encode_data
from rocinante.sticks.table import SERVER_COLUMNS, TAG_COLUMNS
from rocinante.sticks.varint import SINGLE_BYTE_LIMIT, read_varint, varint

_LONG_VARINT_TAIL: Final = b"|".join(
    (
        rb"[\x80-\xff]{8}[\x00-\x0d]",
        *(rb"[\x80-\xff]{%d}[\x80-\xfd]\xfe{%d}\x0e" % (7 - run_length, run_length) for run_length in range(7)),
        rb"[\x80-\xf0]\xfe{7}\x0e",
    )
)
"""Pattern for the bytes that follow the first byte in the longest varints, up to 2**64 - 1."""
_VARINT_PATTERN: Final = (
    rb"(?:[\x00-\xef]|[\xf0-\xff][\x80-\xff]{0,7}+[\x00-\x7f]|[\xf0-\xff](?:" + _LONG_VARINT_TAIL + rb"))"
)
_UNROLLED_VARINTS_MAX: Final = 60
"""Maximum number of varints for which a regular expression that repeats the pattern literally is faster than one with a
repeat count."""
_RATE_AGING_DIVISOR: Final = 100
"""Rates are adjusted for age once an entry is older than their period divided by this number."""

Matcher = Callable[[bytes], re.Match[bytes] | None]


def _build_varint_pattern(columns: Iterable[Column]) -> bytes:
    """Returns a regular expression that matches the varints of the given columns."""
    count = sum(column.numbers for column in columns)
    return _VARINT_PATTERN * count if count <= _UNROLLED_VARINTS_MAX else _VARINT_PATTERN + b"{%d}+" % count


class EntryLayout:
    """Binary layout of the entry data of one table: a sequence of varints with at most one string (`server_key`) among
    them."""

    def __init__(self, table: StickTable) -> None:
        text_indexes = [
            text_index for text_index, column in enumerate(table.columns) if column.type.shape is Shape.TEXT
        ]
        text_index = text_indexes[0] if text_indexes else len(table.columns)
        self.has_server_name = bool(text_indexes)
        self.is_cacheable = all(column.type.name in SERVER_COLUMNS | TAG_COLUMNS for column in table.columns)
        """Whether the same data values recur often enough for their translations to be cached."""
        match_prefix, match_suffix = (
            re.compile(_build_varint_pattern(table.columns[:text_index])),
            re.compile(_build_varint_pattern(table.columns[text_index + 1 :])),
        )
        self.match_prefix: Matcher = match_prefix.match
        """Matches the columns before the string column, or all columns if the table has no string column."""
        self.match_complete: Matcher = match_prefix.fullmatch
        """Matches complete, valid entry data of a table that has no string column."""
        self.has_suffix = bool(table.columns[text_index + 1 :])
        """Whether any columns follow the string column."""
        self.match_suffix: Matcher = match_suffix.match
        self._columns = table.columns
        self.empty_data = encode_data(table, {})
        """Encoded data of a cleared or new entry."""
        names = [column.type.name for column in table.columns]
        self.has_only_servers = bool(names) and SERVER_COLUMNS.issuperset(names)
        self._conn_cur_prefix = (
            re.compile(_build_varint_pattern(table.columns[: names.index("conn_cur")])) if "conn_cur" in names else None
        )
        periods = [column.period_ms for column in table.columns if column.type.shape is Shape.RATE]
        self.rate_aging_threshold_ms = min(periods) // _RATE_AGING_DIVISOR + 1 if periods else None
        """Entry age at which its rates must be adjusted, or None if the table has no rate columns."""

    def find_server_offset(self, data: bytes) -> int:
        """Returns the offset of the length-prefixed string column, or the end of the data if the table has none. Raises
        StickError if the data is truncated."""
        if (prefix := self.match_prefix(data)) is None:
            raise StickError("data", "is truncated")
        return prefix.end()

    def read_server_name(self, data: bytes) -> bytes:
        """Returns the server name in valid entry data, or empty bytes if there is none."""
        if not self.has_server_name:
            return b""
        length, start = read_varint(data, self.find_server_offset(data))
        return data[start : start + length]

    def measure_trailing_columns(self, rest: bytes) -> int:
        """Returns the length in bytes of the known columns that follow the string column. Raises StickError if they are
        truncated."""
        if (suffix := self.match_suffix(rest)) is None:
            raise StickError("data", "is truncated")
        return suffix.end()

    def read_connection_count(self, data: bytes) -> int:
        """Returns the number of open connections (`conn_cur`) in valid entry data, or 0 if the table has no such
        column."""
        prefix = self._conn_cur_prefix.match(data) if self._conn_cur_prefix is not None else None
        return 0 if prefix is None else read_varint(data, prefix.end())[0]

    def validate(self, data: bytes) -> None:
        """Raises StickError unless the data matches the table definition and contains the server name itself instead of
        its ID."""
        if self.has_server_name:
            length, start = read_varint(data, self.find_server_offset(data))
            rest = data[start + length :]
            if start + length <= len(data) and self.measure_trailing_columns(rest) == len(rest):
                return
        elif self.match_complete(data):
            return
        raise StickError("data", "does not match the table definition")

    def age_rate_counters(self, data: bytes, age_ms: int) -> bytes:
        """Returns the entry data as of `age_ms` after it was written, by adding that time to the elapsed time of each
        rate period."""
        chunks, offset = [], 0
        for column in self._columns:
            for _ in range(column.items):
                start = offset
                value, offset = read_varint(data, offset)
                if column.type.shape is Shape.TEXT:
                    offset += value
                elif column.type.shape is Shape.RATE:
                    counts_offset = offset
                    _, offset = read_varint(data, offset)
                    _, offset = read_varint(data, offset)
                    chunks += [varint((value + age_ms) & _U32), data[counts_offset:offset]]
                    continue
                chunks.append(data[start:offset])
        return b"".join(chunks)


_U32: Final = 0xFFFF_FFFF


@cache
def get_entry_layout(table: StickTable) -> EntryLayout:
    return EntryLayout(table)


_NO_SERVER: Final = b"\x00"
_TranslationCache = dict[EntryLayout, dict[bytes, bytes]]


def _cache_translation(cache: _TranslationCache, layout: EntryLayout, data: bytes, translated: bytes) -> None:
    if layout.is_cacheable:
        translations = cache.setdefault(layout, {})
        if len(translations) >= constants.CACHED_TRANSLATIONS_MAX:
            translations.clear()
        translations[data] = translated


def _clear_translation_cache(cache: _TranslationCache) -> None:
    for translations in cache.values():
        translations.clear()


class ServerNameDecoder:
    """Translates entry data from one HAProxy to the cluster's format by replacing connection-local server IDs with
    server names."""

    def __init__(self) -> None:
        self._names: dict[int, bytes] = {}
        """Maps a server ID to its length-prefixed name."""
        self._cache: _TranslationCache = {}

    def get_cache(self, layout: EntryLayout) -> dict[bytes, bytes]:
        """Returns the translation cache of a table layout, which maps data from HAProxy to data in the cluster's
        format."""
        return self._cache.setdefault(layout, {})

    def decode(self, layout: EntryLayout, data: bytes) -> bytes:
        """Translates entry data from HAProxy to the cluster's format and drops unknown trailing columns. Raises
        StickError if the data is invalid."""
        offset = layout.find_server_offset(data)
        if not layout.has_server_name:
            return data[:offset]
        length, start = read_varint(data, offset)
        end = start + length
        if end > len(data):
            raise StickError("server_key", "is truncated")
        name = self._resolve_server_name(data[start:end]) if length else _NO_SERVER
        rest = data[end:]
        if rest:
            rest = rest[: layout.measure_trailing_columns(rest)]
        elif layout.has_suffix:
            raise StickError("data", "is truncated")
        translated = data[:offset] + name + rest
        _cache_translation(self._cache, layout, data, translated)
        return translated

    def _resolve_server_name(self, encoded: bytes) -> bytes:
        """Returns the server name for an encoded server ID, and records the name if it accompanies the ID. Raises
        StickError if the field is invalid."""
        server_id = encoded[0]
        if len(encoded) == 1 and server_id < SINGLE_BYTE_LIMIT:
            return self._names.get(server_id, _NO_SERVER)
        server_id, offset = read_varint(encoded, 0)
        length, offset = read_varint(encoded, offset)
        name = encoded[offset : offset + length]
        if len(name) != length:
            raise StickError("server_key", "is truncated")
        if not 0 < server_id <= constants.CACHED_SERVER_NAMES_MAX:
            raise StickError("server_key", f"has the ID {server_id}, expected 1 to {constants.CACHED_SERVER_NAMES_MAX}")
        name = varint(length) + name
        if self._names.get(server_id) != name:
            self._names[server_id] = name
            _clear_translation_cache(self._cache)
        return name


class ServerNameEncoder:
    """Translates entry data for one HAProxy by replacing server names with connection-local IDs."""

    def __init__(self) -> None:
        self._encoded_ids: dict[bytes, bytes] = {}
        """Maps a server name to its current ID, in encoded form."""
        self._names_by_id: list[bytes] = []
        self._next_index = 0
        self._cache: _TranslationCache = {}

    def get_cache(self, layout: EntryLayout) -> dict[bytes, bytes]:
        """Returns the translation cache of a table layout, which maps data in the cluster's format to data for this
        HAProxy."""
        return self._cache.setdefault(layout, {})

    def encode(self, layout: EntryLayout, data: bytes) -> bytes:
        """Translates valid entry data from the cluster's format to the wire format of this connection."""
        offset = layout.find_server_offset(data)
        length, start = read_varint(data, offset)
        if not length:
            return data
        end = start + length
        name = data[start:end]
        if (encoded_id := self._encoded_ids.get(name)) is None:
            return data[:offset] + self._assign_server_id(name) + data[end:]
        translated = data[:offset] + encoded_id + data[end:]
        _cache_translation(self._cache, layout, data, translated)
        return translated

    def encode_without_server(self, layout: EntryLayout, data: bytes) -> bytes:
        """Encodes entry data that has no server so that HAProxy clears the server it has stored. An empty name is sent,
        because HAProxy keeps its server if the name is omitted."""
        offset = layout.find_server_offset(data)
        return data[:offset] + self._assign_server_id(b"") + data[offset + 1 :]

    def _assign_server_id(self, name: bytes) -> bytes:
        """Assigns an ID to a server name and returns the encoded ID and name. Reuses the oldest ID if all are taken."""
        if name in self._encoded_ids:
            server_id = varint(self._names_by_id.index(name) + 1)
        else:
            if len(self._names_by_id) < constants.CACHED_SERVER_NAMES_MAX:
                self._names_by_id.append(name)
            else:
                del self._encoded_ids[self._names_by_id[self._next_index]]
                self._names_by_id[self._next_index] = name
                _clear_translation_cache(self._cache)
            server_id = varint(self._next_index + 1)
            self._next_index = (self._next_index + 1) % constants.CACHED_SERVER_NAMES_MAX
            self._encoded_ids[name] = varint(len(server_id)) + server_id
        encoded = server_id + varint(len(name)) + name
        return varint(len(encoded)) + encoded
