"""Changes of stick tables for other datacenters. This is the content of a change of kind STICKS (`state/links/commands.py`), big
endian:

    u64 stamp | definition | source | writer | batch      names as in `commands.py`; no batch: the table was cleared

The stamp decides which write of an entry is the last one. So a change may arrive twice or late, and the whole table may
be sent again.
"""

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
"""The place of the first stamp in a batch with stamps."""
_LATE_MS: Final = 1_000
"""A change that is younger than this is sent as it was written."""
PIECE_ROWS: Final = 8_192
"""The rows of a table that are sent in one piece. The receiver takes some 20 ms to find that it knows all of them."""


def encode_change(change: StickChange) -> bytes:
    names = [write_text(name) for name in (change.definition, change.source.encode(), change.writer.encode())]
    return b"".join((_STAMP.pack(change.stamp), *names, change.batch))


def read_change(content: memoryview, origin: str) -> StickChange:
    """Decodes a change, but not its batch. Raises InvalidArgument."""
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
    """Raises ResourceExhausted if these changes might not fit."""
    more = sum(batch_count(change.batch) for change in changes if len(change.batch) >= 5)
    if tables.count() + more > bounds.ENTRIES_MAX:
        raise ResourceExhausted(f"sticks: the stick tables hold at most {bounds.ENTRIES_MAX} entries")


def take(tables: StickTables, changes: Iterable[StickChange], now_ms: int) -> tuple[int, list[StickChange]]:
    """Takes over changes. Returns (number of refused ones, changes that had an effect)."""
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
    """The entries in the next rows, including cleared ones, and the place with which to continue (None: nothing
    follows). With `since`, it has only entries that changed after that log index; `index` is the last applied one."""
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
    """Whether the entries may have noticeably less time left than the change says. After a recent clear, the stamp does
    not tell the time of a write, so the change counts as late (`rows.py`)."""
    stamp = change.stamp or int.from_bytes(change.batch[_FIRST_STAMP])
    return bool(change.batch) and abs(now_ms - stamp // 1000) > _LATE_MS


class Written(NamedTuple):
    """The keys that late changes of one table wrote, each once, with its last write."""

    keys: Raw
    """In the form that rows have."""
    stamps: U64
    numbers: I64
    """The position of each key's change among the changes."""

    def piece(self, first: int) -> Written:
        """PIECE_ROWS of the keys."""
        some = slice(first, first + PIECE_ROWS)
        return Written(self.keys[some], self.stamps[some], self.numbers[some])


def last_written(changes: Sequence[StickChange]) -> Written:
    """The keys of changes of the same table, with the last write of each."""
    parts = [read_stamped(change) for change in changes]
    entries = joined(parts)
    assert entries.stamps is not None
    keys = padded_keys(changes[0].table, entries)
    last = last_of(keys)
    numbers = np.repeat(np.arange(len(parts)), [part.size for part in parts])
    return Written(keys[last], entries.stamps[last], numbers[last])


class Late(NamedTuple):
    """The present entries for the keys of late changes."""

    same: list[StickChange]
    """The entries that are still as a change left them. They have the name of its writer."""
    since: list[StickChange]
    """The entries that were written again since. They come after the others, which have the names of the changes'
    writers."""


def as_now(tables: StickTables, changes: Sequence[StickChange], written: Written, now_ms: int) -> Late:
    """Leaves out entries that have expired since, because the receiver may have forgotten that they were cleared or
    written again."""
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
