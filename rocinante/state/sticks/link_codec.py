"""Encodes and merges the stick table changes exchanged between datacenters.

The payload of a change of kind STICKS (`state/links/commands.py`) is, in big endian:

    u64 stamp | definition | source | writer | batch

Names are encoded as in `commands.py`. A missing batch means that the table was cleared.

The timestamp determines the last write of an entry, so it is safe for a change to arrive twice or late, and for a full
sync to be repeated."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument, ResourceExhausted, RocinanteError
from rocinante.state.sticks import bounds
from rocinante.state.sticks.commands import StickChange, read_name, table_of
from rocinante.state.sticks.rows import padded_keys
from rocinante.state.sticks.tables import StickStore, StickTables, joined, read_stamped
from rocinante.sticks.batch import batch_count
from rocinante.tables.flow_commands import read_text, write_text
from rocinante.tables.mmap_array import I64, U64, changed_since
from rocinante.tables.rows import Raw, last_of

_STAMP: Final = struct.Struct(">Q")
_FIRST_STAMP: Final = slice(5, 13)
"""Location of the first timestamp in a batch that has timestamps."""
_LATE_MS: Final = 1_000
"""A change younger than this is sent exactly as it was written."""
PIECE_ROWS: Final = 8_192
"""Number of table rows sent in one chunk. The receiver takes about 20 ms to determine that it already has all of
them."""


def encode_change(change: StickChange) -> bytes:
    names = [write_text(name) for name in (change.definition, change.source.encode(), change.writer.encode())]
    return b"".join((_STAMP.pack(change.stamp), *names, change.batch))


def read_change(content: memoryview, origin: str) -> StickChange:
    """Decodes a stick table change without decoding its batch. Raises InvalidArgument if it is malformed."""
    if len(content) < _STAMP.size:
        raise InvalidArgument("stamp", "is cut off")
    definition, at = read_text(content, _STAMP.size)
    source, at = read_name(content, at, "source")
    writer, at = read_name(content, at, "writer")
    (stamp,) = _STAMP.unpack_from(content)
    if stamp > bounds.STAMP_MAX:
        raise InvalidArgument("stamp", f"{stamp} is of no time")
    return StickChange(table_of(definition), definition, source, content[at:], stamp, writer, origin)


def check_room(tables: StickTables, changes: Iterable[StickChange]) -> None:
    """Raises ResourceExhausted if applying `changes` could exceed the entry limit."""
    more = sum(batch_count(change.batch) for change in changes if len(change.batch) >= 5)
    if tables.count() + more > bounds.ENTRIES_MAX:
        raise ResourceExhausted(f"sticks: the stick tables hold at most {bounds.ENTRIES_MAX} entries")


def take(tables: StickTables, changes: Iterable[StickChange], now_ms: int) -> tuple[int, list[StickChange]]:
    """Merges stick table changes from another datacenter. Returns the number of rejected changes and the changes that
    took effect."""
    refused, taken = 0, []
    for change in changes:
        try:
            told = tables.merge(change, now_ms)
        except RocinanteError:
            refused += 1
            continue
        if told is not None:
            taken.append(told)
    return refused, taken


def table_piece(
    tables: StickTables, place: tuple[bytes, str, int] | None, now_ms: int, since: int = 0, index: int = 0
) -> tuple[list[StickChange], tuple[bytes, str, int] | None]:
    """Returns the next chunk of a full sync, including cleared entries, and the position to continue from (None at the
    end).

    With `since`, includes only entries changed after that log index. `index` is the last applied log index."""
    after, row = ((b"", ""), 0) if place is None else (place[:2], place[2])
    for store in tables.named(""):
        name = (store.definition, store.source)
        if name < after:
            continue
        first = row if name == after else 0
        made: list[StickChange] = []
        if not first and store.cleared:
            made.append(store.change(stamp=store.cleared))
        made += _rows(store, first, now_ms, since, index)
        stop = first + PIECE_ROWS
        if stop < store.rows.used:
            return made, (*name, stop)
        if made:
            return made, (store.definition, store.source + "\0", 0)
    return [], None


def is_late(change: StickChange, now_ms: int) -> bool:
    """Returns whether a change is old enough that its entries may have noticeably less time to live than it states.

    After a recent clear, the timestamp does not reflect the time of the write (`rows.py`), so such a change also counts
    as late."""
    stamp = change.stamp or int.from_bytes(change.batch[_FIRST_STAMP])
    return bool(change.batch) and abs(now_ms - stamp // 1000) > _LATE_MS


class Written(NamedTuple):
    """The distinct keys written by the late changes of one table, with the last write of each."""

    keys: Raw
    """The keys, padded as in the table's rows."""
    stamps: U64
    numbers: I64
    """For each key, the index of the change that last wrote it."""

    def piece(self, first: int) -> Written:
        """Returns up to `SYNC_CHUNK_ROWS` keys, starting at index `first`."""
        some = slice(first, first + PIECE_ROWS)
        return Written(self.keys[some], self.stamps[some], self.numbers[some])


def last_written(changes: Sequence[StickChange]) -> Written:
    """Returns the distinct keys in `changes` with the last write of each. All changes must belong to the same table."""
    parts = [read_stamped(change) for change in changes]
    entries = joined(parts)
    assert entries.stamps is not None
    keys = padded_keys(changes[0].table, entries)
    last = last_of(keys)
    numbers = np.repeat(np.arange(len(parts)), [part.size for part in parts])
    return Written(keys[last], entries.stamps[last], numbers[last])


class Late(NamedTuple):
    """The current entries for the keys of late changes."""

    same: list[StickChange]
    """Entries that are unchanged since a late change wrote them. They carry the name of that change's writer."""
    since: list[StickChange]
    """Entries that have been rewritten since. They are sent after the unchanged ones, which carry the writer names."""


def as_now(tables: StickTables, changes: Sequence[StickChange], written: Written, now_ms: int) -> Late:
    """Returns the current entries for the keys of late changes.

    Omits entries that have since expired, because the receiver may no longer know that they were cleared or
    rewritten."""
    store = tables.stores.get((changes[0].definition, changes[0].source))
    if store is None:
        return Late([], [])
    found = store.rows.find(written.keys)
    there = np.flatnonzero(found >= 0)
    there = there[np.isin(found[there], store.rows.told(found[there], now_ms))]
    is_same = store.rows.updated_ms(found[there]).astype(np.uint64) == written.stamps[there]
    by_writer: dict[str, list[int]] = {}
    for row, number in zip(found[there[is_same]].tolist(), written.numbers[there[is_same]].tolist(), strict=True):
        by_writer.setdefault(changes[number].writer, []).append(row)
    same = [
        each._replace(writer=writer)
        for writer, rows in by_writer.items()
        for each in store.entries(np.array(rows, np.int64), now_ms)
    ]
    return Late(same, store.entries(found[there[~is_same]], now_ms))


def _rows(store: StickStore, first: int, now_ms: int, since: int, index: int) -> list[StickChange]:
    there = store.rows.kept(first, first + PIECE_ROWS, now_ms)
    if since:
        there = there[changed_since(store.rows.changed[there], since, index)]
    return store.entries(there, now_ms)
