"""Encodes the stick table changes exchanged between datacenters.

The payload of a change of kind STICKS (`state/datacenter_links/commands.py`) is, in big endian:

    u64 stamp | definition | source | writer | batch

Names are encoded as in `commands.py`. A missing batch means that the table was cleared.

The timestamp determines the last write of an entry, so it is safe for a change to arrive twice or late, and for a full
sync to be repeated."""

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.state.stick_tables import constants
from rocinante.state.stick_tables.commands import StickTableChange, decode_table_definition, read_name
from rocinante.state.stick_tables.rows import pad_keys
from rocinante.state.stick_tables.store import StickTables, StickTableStore, concat_entries, decode_stamped_entries
from rocinante.stick_tables.batch import get_batch_entry_count
from rocinante.tables.flow_commands import decode_prefixed_bytes, encode_prefixed_bytes
from rocinante.tables.mmap_array import I64, U64, changed_since
from rocinante.tables.rows import RawArray, find_last_occurrences

_STAMP: Final = struct.Struct(">Q")
_FIRST_STAMP: Final = slice(5, 13)
"""Location of the first timestamp in a batch that has timestamps."""
_LATE_MS: Final = 1_000
"""A change younger than this is sent exactly as it was written."""
SYNC_CHUNK_ROWS: Final = 8_192
"""Number of table rows sent in one chunk. The receiver takes about 20 ms to determine that it already has all of
them."""


def encode_change(change: StickTableChange) -> bytes:
    names = [
        encode_prefixed_bytes(name) for name in (change.definition, change.source.encode(), change.writer.encode())
    ]
    return b"".join((_STAMP.pack(change.stamp), *names, change.batch))


def decode_change(content: memoryview, origin: str) -> StickTableChange:
    """Decodes a stick table change without decoding its batch. Raises InvalidArgument if it is malformed."""
    if len(content) < _STAMP.size:
        raise InvalidArgument("stamp", "is truncated")
    definition, offset = decode_prefixed_bytes(content, _STAMP.size)
    source, offset = read_name(content, offset, "source")
    writer, offset = read_name(content, offset, "writer")
    (stamp,) = _STAMP.unpack_from(content)
    if stamp > constants.STAMP_MAX:
        raise InvalidArgument("stamp", f"{stamp} is not a valid timestamp")
    return StickTableChange(
        decode_table_definition(definition), definition, source, content[offset:], stamp, writer, origin
    )


def check_capacity(tables: StickTables, changes: Iterable[StickTableChange]) -> None:
    """Raises ResourceExhausted if applying `changes` could exceed the entry limit. Used before cluster version 6."""
    new_entries = sum(get_batch_entry_count(change.batch) for change in changes if len(change.batch) >= 5)
    if tables.count() + new_entries > constants.ENTRIES_MAX:
        raise ResourceExhausted(f"sticks: the stick tables hold at most {constants.ENTRIES_MAX} entries")


def read_sync_chunk(
    tables: StickTables, position: tuple[bytes, str, int] | None, now_ms: int, since: int = 0, index: int = 0
) -> tuple[list[StickTableChange], tuple[bytes, str, int] | None]:
    """Returns the next chunk of a full sync, including cleared entries, and the position to continue from (None at the
    end).

    With `since`, includes only entries changed after that log index. `index` is the last applied log index."""
    resume_at, row = ((b"", ""), 0) if position is None else (position[:2], position[2])
    for store in tables.find_by_name(""):
        table_id = (store.definition, store.source)
        if table_id < resume_at:
            continue
        first = row if table_id == resume_at else 0
        changes: list[StickTableChange] = []
        if not first and store.clear_stamp:
            changes.append(store.make_change(stamp=store.clear_stamp))
        changes += _export_rows(store, first, now_ms, since, index)
        stop = first + SYNC_CHUNK_ROWS
        if stop < store.rows.used:
            return changes, (*table_id, stop)
        if changes:
            return changes, (store.definition, store.source + "\0", 0)
    return [], None


def is_delayed_change(change: StickTableChange, now_ms: int) -> bool:
    """Returns whether a change is old enough that its entries may have noticeably less time to live than it states.

    After a recent clear, the timestamp does not reflect the time of the write (`rows.py`), so such a change also counts
    as late."""
    stamp = change.stamp or int.from_bytes(change.batch[_FIRST_STAMP])
    return bool(change.batch) and abs(now_ms - stamp // 1000) > _LATE_MS


class LastStickWrites(NamedTuple):
    """The distinct keys written by the changes to one stick table that are sent to another datacenter after a delay,
    with the last write of each."""

    keys: RawArray
    """The keys, padded as in the table's rows."""
    stamps: U64
    change_indexes: I64
    """For each key, the index of the change that last wrote it."""

    def get_chunk(self, first: int) -> LastStickWrites:
        """Returns up to `SYNC_CHUNK_ROWS` keys, starting at index `first`."""
        chunk = slice(first, first + SYNC_CHUNK_ROWS)
        return LastStickWrites(self.keys[chunk], self.stamps[chunk], self.change_indexes[chunk])


def find_last_writes(changes: Sequence[StickTableChange]) -> LastStickWrites:
    """Returns the distinct keys in `changes` with the last write of each. All changes must belong to the same table."""
    parts = [decode_stamped_entries(change) for change in changes]
    entries = concat_entries(parts)
    assert entries.stamps is not None
    keys = pad_keys(changes[0].table, entries)
    last = find_last_occurrences(keys)
    change_indexes = np.repeat(np.arange(len(parts)), [part.size for part in parts])
    return LastStickWrites(keys[last], entries.stamps[last], change_indexes[last])


class RefreshedStickEntries(NamedTuple):
    """The current stick table entries that replace delayed changes, whose times to live are out of date."""

    unchanged: list[StickTableChange]
    """Entries that are unchanged since a late change wrote them. They carry the name of that change's writer."""
    rewritten: list[StickTableChange]
    """Entries that have been rewritten since. They are sent after the unchanged ones, which carry the writer names."""


def refresh_entries(
    tables: StickTables, changes: Sequence[StickTableChange], last_writes: LastStickWrites, now_ms: int
) -> RefreshedStickEntries:
    """Returns the current stick table entries to send in place of delayed changes, whose times to live are out of date.

    Omits entries that have since expired, because the receiver may no longer know that they were cleared or
    rewritten."""
    store = tables.stores.get((changes[0].definition, changes[0].source))
    if store is None:
        return RefreshedStickEntries([], [])
    rows = store.rows.find(last_writes.keys)
    present = np.flatnonzero(rows >= 0)
    present = present[np.isin(rows[present], store.rows.filter_exportable(rows[present], now_ms))]
    is_same = store.rows.get_updated_ms(rows[present]).astype(np.uint64) == last_writes.stamps[present]
    by_writer: dict[str, list[int]] = {}
    for row, change_index in zip(
        rows[present[is_same]].tolist(), last_writes.change_indexes[present[is_same]].tolist(), strict=True
    ):
        by_writer.setdefault(changes[change_index].writer, []).append(row)
    unchanged = [
        change._replace(writer=writer)
        for writer, writer_rows in by_writer.items()
        for change in store.export_entries(np.array(writer_rows, np.int64), now_ms)
    ]
    return RefreshedStickEntries(unchanged, store.export_entries(rows[present[~is_same]], now_ms))


def _export_rows(store: StickTableStore, first: int, now_ms: int, since: int, index: int) -> list[StickTableChange]:
    rows = store.rows.exportable_in_range(first, first + SYNC_CHUNK_ROWS, now_ms)
    if since:
        rows = rows[changed_since(store.rows.change_indexes[rows], since, index)]
    return store.export_entries(rows, now_ms)
