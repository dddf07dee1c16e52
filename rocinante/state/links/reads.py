"""State machine queries that export data to linked datacenters, and coalescing of the flow changes sent to them.

An origin's changes are coalesced so that only the last change of each flow remains. A lagging datacenter does not need
the intermediate states, and one large batch costs the subscriber much less than many small ones. Nothing is lost,
because the source's table also holds only the last state of each flow. An intermediate deletion is kept, because it
also ends older records of the flow in other origins. Large packed batches in which few flows can repeat are left
unchanged, because coalescing them would cost more than all other processing of them."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument, NotFound, OutOfRange
from rocinante.flows import packed, payload
from rocinante.flows.batch import HEADER, SLOT_BYTES, BatchKind, fixed_batch, split
from rocinante.flows.columnar import is_packed
from rocinante.native.fallback.layout import FIXED_KINDS, PACKED_KINDS
from rocinante.state.links.commands import (
    UPDATED_BYTES,
    ExportPiece,
    encode_changes,
    encode_keys,
    encode_over,
    encode_sticks,
)
from rocinante.state.replicated_keys.export import KeyPiece, KeyTable, Seen, seen_frames
from rocinante.state.replicated_keys.keys import Conflict
from rocinante.state.state import State
from rocinante.state.sticks.commands import StickChange
from rocinante.state.sticks.link_codec import PIECE_ROWS, as_now, is_late, last_written, table_piece
from rocinante.tables.events import FlowChange, FlowChanges, PackedKeys
from rocinante.tables.flow_commands import WIDTHS, Rows
from rocinante.tables.flow_reads import DuePage
from rocinante.tables.flow_rows import are_held
from rocinante.tables.flows import FlowTables
from rocinante.tables.link_history import Copy
from rocinante.tables.links import Imported, LinkPlace, Links
from rocinante.tables.mmap_array import I64, changed_since
from rocinante.tables.rows import OUTSIDE, OVER, Raw, RowStore, last_of


class StickPiece(NamedTuple):
    """One exported chunk of the stick tables, with the position at which to continue (None after the last chunk)."""

    changes: bytes
    place: tuple[bytes, str, int] | None


_OVER: Final = b"\xff"
"""First byte of an export cursor that reads the `OVER` rows, which are sent last. A cursor within a table starts with
its format version instead."""
_TRACES: Final = b"\xfe"
"""First byte of an export cursor that has finished the origin's table and reads the tombstones of removed flows."""
_TRACES_PLACE: Final = struct.Struct(">BQ")
"""Layout of a tombstone cursor: the index of the key width in `WIDTHS`, and the chunk number in the tombstone log."""
_LOOKED_AT: Final = 32
"""Factor by which an incremental export scans more rows per chunk than a full sync (about 1 ms)."""
EXPORT_OUTSIDE_BYTES: Final = 1024 * 1024
"""Approximate limit on the size of names and application data in one exported chunk. `FLOW_BATCH_ROWS` limits the
number of records."""


class LinkReads:
    """Mixin that provides the `StateMachine` queries for replicating flows, keys and stick tables to other
    datacenters."""

    lock: AbstractContextManager[object]
    keys_may_wait: Callable[[], bool]
    _state: State

    @property
    def incarnation(self) -> int:
        """The ID by which other datacenters identify this cluster, or 0 if none has been assigned yet."""
        return self._state.tables.links.incarnation

    @property
    def imports(self) -> Mapping[str, Imported]:
        """The current state of each linked origin, as an immutable mapping. Does not take the lock."""
        return self._state.tables.links.imports

    @property
    def links(self) -> Links:
        """The state of all links, including this node's local settings."""
        return self._state.tables.links

    def link_place(self, origin: str) -> tuple[int, LinkPlace]:
        """Returns this cluster's applied log index, and the position up to which a linked origin's changes have been
        imported."""
        with self.lock:
            return self._state.index, self.imports.get(origin, Imported()).place

    def copy_of_origin(self, origin: str) -> Copy:
        """Describes this cluster's replica of an origin. A replica received through a hub has no position in the
        origin's log."""
        imported = self.imports.get(origin)
        return imported.copy if imported is not None and imported.source == origin else Copy()

    def covers(self, copy: Copy) -> bool:
        """Returns whether this cluster's local flows include every change in another datacenter's replica of them."""
        with self.lock:
            links, index = self._state.tables.links, self._state.index
            positions = (*copy.history[-1:], *copy.recovered_as[-1:])
            return not positions or any(links.history.covers(each, links.incarnation, index) for each in positions)

    # --- Replicated keys

    @property
    def linked_prefixes(self) -> tuple[bytes, ...]:
        """The prefixes of the replicated keys. Keys are shared with the datacenters that configure the same
        prefixes."""
        return self._state.keys.prefixes

    @property
    def key_bytes(self) -> int:
        """The approximate size of all keys, including their history."""
        return self._state.store.keys.size_bytes

    @property
    def keys_since(self) -> int:
        """The log index at which the replicated prefixes last changed."""
        return self._state.keys.since

    @property
    def keys_changed(self) -> int:
        """The log index at which replicated keys or their replication metadata last changed. It may be too high, but is
        never too low."""
        return self._state.tables.links.keys_changed

    @property
    def key_writers(self) -> Mapping[int, str]:
        """The datacenter name of every cluster that has written replicated keys. Entries are never removed."""
        return self._state.keys.names

    @property
    def key_conflict_counts(self) -> Mapping[str, int]:
        """The number of write conflicts with each other datacenter. Two writes conflict if neither writer had seen the
        other's write."""
        return self._state.keys.conflict_counts

    def key_conflicts(self) -> tuple[Conflict, ...]:
        """Returns the most recent write conflicts on replicated keys (at most `LINK_CONFLICTS_MAX`), newest first."""
        with self.lock:
            return tuple(reversed(self._state.keys.conflicts))

    def key_table(self, prefix: bytes) -> KeyTable:
        """Starts exporting all keys under a replicated prefix, to be read with `next_key_chunk`. Raises NotFound if the
        prefix is not replicated."""
        while self._state.store.delete_some():  # the export must include the stamps of all earlier deletions
            pass
        with self.lock:
            state = self._state
            if prefix not in state.keys.regions:
                raise NotFound(f"keys: prefix {prefix!r:.80} is no longer replicated")
            return KeyTable(state.store, state.keys, prefix)

    def key_piece(self, table: KeyTable) -> KeyPiece | None:
        """Returns the next chunk of a key export, or None when the export is complete."""
        if self.keys_may_wait():
            table.read_ahead(self.lock)
        with self.lock:
            return table.piece(self._state.index)

    def encode_seen(self, seen: Seen) -> bytes:
        """Encodes, for each writer, the last key write that the receiving datacenter has once it has applied all
        preceding changes."""
        return encode_keys(seen_frames(seen, self._state.keys))

    # --- Flows

    def origin_now_ms(self, origin: str, now_ms: int) -> int:
        """Returns the time against which an origin's flow deadlines are checked. `now_ms` is the local cluster time."""
        return self._state.tables.links.now_ms(origin, now_ms)

    def has_time_of(self, origin: str) -> bool:
        """Returns whether a linked origin has reported its time, which `origin_now_ms` then uses."""
        return self.imports.get(origin, Imported()).source_ms != 0

    def index_to_have(self, origin: str, index: int) -> int:
        """Returns the log index that a link must have imported to contain an origin's changes as of `index`.

        A link reports its progress with each change, but otherwise only periodically. If nothing has changed recently,
        the result is therefore the index of the last change."""
        is_here = self._state.index >= index  # read first, so that all changes up to the index are included
        links = self._state.tables.links
        changed = max(links.changed.get(origin, 0), links.over_changed, links.sticks_changed)
        return min(index, changed) if is_here and changed else index

    def flows_marked(self, origin: str, cursor: bytes = b"") -> DuePage:
        """Returns the next row range with marked rows for a LINK_SWEEP command, while `Imported.sweeping` is set. The
        range is None if no marked rows remain. Raises InvalidArgument for an invalid cursor."""
        with self.lock:
            tables = self._state.tables
            if origin not in tables.links.imports or not tables.links.imports[origin].sweeping:
                return DuePage(None, 0, b"")
            return DuePage(*tables.marked_piece(cursor, origin, limits.EXPIRE_ROWS))

    def knows_changes(self, origin: str, place: int) -> bool:
        """Returns whether `export_flow_chunk` and `export_stick_chunk` can provide an origin's changes since this log
        index."""
        with self.lock:
            state = self._state
            return place <= state.index and state.tables.traces.reach(origin, place, state.index)

    def export_piece(self, origin: str, cursor: bytes = b"", now_ms: int = 0, since: int = 0) -> ExportPiece:
        """Exports the next chunk of an origin's flows as encoded changes, with at most `FLOW_BATCH_ROWS` records and
        about 1 MiB.

        `now_ms` is the local cluster time, or 0 for the time of the last CLOCK command. With `since`, only flows that
        changed after that log index are exported, followed by the flows removed since then.

        Raises InvalidArgument for an invalid cursor or an empty origin. Raises OutOfRange if the tombstones no longer
        reach back to `since`."""
        if not origin:
            raise InvalidArgument("origin", "is empty")
        with self.lock:
            tables, index = self._state.tables, self._state.index
            now_ms = tables.links.now_ms(origin, now_ms or self._state.now_ms)
            if since and not tables.traces.reach(origin, since, index):
                raise OutOfRange(f"since: the deletions of origin {origin} since index {since} are no longer available")
            # Send deletions before `OVER` rows. Otherwise, ending a newer record would expose an older, deleted one.
            last = _OVER if tables.count_over() else b""
            if cursor.startswith(_TRACES):
                changes, records, cursor = _gone_piece(tables, origin, since, index, cursor)
                return ExportPiece(index, now_ms, changes, records, cursor or last)
            if cursor.startswith(_OVER):
                return ExportPiece(index, now_ms, *_over_piece(tables, origin, cursor[1:], since, index))
            # A full sync also includes tombstones, because a record that is merely missing does not end older records.
            has_traces = since or (self._state.rules.causal_links and tables.traces.has(origin))
            rows_max = limits.FLOW_BATCH_ROWS * (_LOOKED_AT if since else 1)
            place, batches = tables.resume(cursor, origin, rows_max), list[bytes]()
            cursor = b""
            if place is not None:
                store = tables.tables[origin].stores[place.key_bytes]
                rows = store.held(place.first, place.stop)
                if since:
                    rows = rows[changed_since(store.changed[rows], since, index)]
                rows, stop = _bounded(store, rows, place.stop)
                batches = store.batches(rows)
                cursor = tables.after(place._replace(stop=stop), origin)
        puts = (FlowChanges(FlowChange.PUT, origin, packed(batch)) for batch in batches)
        return ExportPiece(index, now_ms, *encode_changes(puts), cursor or (_TRACES if has_traces else last))

    def encode_ended(self, origin: str, change: FlowChanges) -> tuple[bytes, int]:
        """Encodes the flows of a change that have ended in all datacenters. Returns (data, number of records)."""
        keys = np.frombuffer(change.keys.packed, f"V{change.keys.key_bytes}")
        with self.lock:
            return _encode_ended(self._state.tables, origin, keys, np.frombuffer(change.over, ">u8"))

    def new_flows_piece(self, origin: str, cursor: bytes, since: int) -> ExportPiece:
        """Exports the next chunk of local flows that were written after the log index `since` (0 for all). Flows
        restored from a backup or replica are omitted, as are deletions."""
        with self.lock:
            tables, index = self._state.tables, self._state.index
            place = tables.resume(cursor, origin, limits.FLOW_BATCH_ROWS)
            if place is None:
                return ExportPiece(index, self._state.now_ms, b"", 0, b"")
            store = tables.tables[origin].stores[place.key_bytes]
            rows = store.held(place.first, place.stop)
            rows = rows[~store.are_marked(rows)]
            if since:
                rows = rows[changed_since(store.changed[rows], since, index)]
            rows, stop = _bounded(store, rows, place.stop)
            batches, cursor = store.batches(rows), tables.after(place._replace(stop=stop), origin)
        puts = (FlowChanges(FlowChange.PUT, origin, packed(batch)) for batch in batches)
        return ExportPiece(index, self._state.now_ms, *encode_changes(puts), cursor)

    def flows_ranges(self, origin: str) -> list[Rows]:
        """Splits an origin's rows into ranges that are small enough for one command each."""
        with self.lock:
            sizes = [(store.key_bytes, store.used) for store in self._state.tables.stores(origin)]
        step = limits.EXPIRE_ROWS
        return [Rows(origin, width, first, first + step) for width, used in sizes for first in range(0, used, step)]

    def stick_piece(self, place: tuple[bytes, str, int] | None, now_ms: int, since: int = 0) -> StickPiece:
        """Exports the next chunk of the stick tables as encoded changes. With `since`, only entries that changed after
        that log index are included."""
        with self.lock:
            changes, place = table_piece(self._state.sticks, place, now_ms, since, self._state.index)
        return StickPiece(encode_sticks(changes), place)

    def encode_sticks(self, changes: Iterable[StickChange], now_ms: int) -> bytes:
        """Encodes stick table changes for another datacenter, giving each entry its current remaining lifetime."""
        told, since = list[StickChange](), list[StickChange]()
        late: dict[tuple[bytes, str], list[StickChange]] = {}
        for change in changes:
            if is_late(change, now_ms + self.links.ahead_ms):
                late.setdefault((change.definition, change.source), []).append(change)
            else:
                told.append(change)
        for some in late.values():  # look up and send each entry once, however often it was written
            written = last_written(some)
            for at in range(0, len(written.keys), PIECE_ROWS):
                piece = written.piece(at)
                with self.lock:
                    found = as_now(self._state.sticks, some, piece, now_ms)
                told += found.same
                since += found.since
        return encode_sticks([*told, *since])


def _encode_ended(tables: FlowTables, origin: str, keys: Raw, ended_ms: Raw) -> tuple[bytes, int]:
    """Encodes an OVER change for an origin's stream. Flows that are still live in another origin are left to that
    origin's stream, so that no subscriber ends a record before it has the replacement."""
    others = [store for table in tables.of("") if table.origin != origin for store in table.stores.values()]
    wanted = ~are_held(others, keys)
    if not wanted.any():
        return b"", 0
    return encode_over(keys.dtype.itemsize, keys[wanted].tobytes(), ended_ms[wanted].tobytes()), int(wanted.sum())


def _over_piece(tables: FlowTables, origin: str, cursor: bytes, since: int, index: int) -> tuple[bytes, int, bytes]:
    """Exports the next chunk of `OVER` rows (ended flows) of all origins, from at most `FLOW_BATCH_ROWS` rows. Returns
    (changes, number of records, cursor)."""
    while (place := tables.resume(cursor, "", limits.FLOW_BATCH_ROWS)) is not None:
        store = tables.tables[place.origin].stores[place.key_bytes]
        rows = store.ended_over(place.first, place.stop) if store.over else np.zeros(0, np.int64)
        if since:
            rows = rows[changed_since(store.changed[rows], since, index)]
        cursor = tables.after(place if store.over else place._replace(stop=store.used), "")
        if rows.size:
            return *_encode_ended(
                tables, origin, store.keys[rows], store.updated_ms(rows)
            ), _OVER + cursor if cursor else b""
        if not cursor:
            break
    return b"", 0, b""


def _gone_piece(tables: FlowTables, origin: str, since: int, index: int, cursor: bytes) -> tuple[bytes, int, bytes]:
    """Exports the next chunk of flows that were removed locally but may still be in a replica as of `since`. Returns
    (changes, number of records, cursor)."""
    width, number = _TRACES_PLACE.unpack_from(cursor, 1) if len(cursor) > 1 else (0, 0)
    for following in range(width, len(WIDTHS)):
        key_bytes = WIDTHS[following]
        page = tables.traces.page((origin, key_bytes), since, index, number)
        keys, updated_ms = page.keys, page.updated_ms
        store = tables.store(origin, key_bytes)
        if store is not None and len(keys):
            rows = store.find(keys)
            is_gone = (rows < 0) | (store.states[rows] == OVER)
            keys, updated_ms = keys[is_gone], updated_ms[is_gone]
        number = page.following
        behind = (following, number) if number else (following + 1, 0)
        if len(keys) or number:
            cursor = _TRACES + _TRACES_PLACE.pack(*behind) if behind[0] < len(WIDTHS) else b""
            return *encode_changes(_gone(origin, key_bytes, keys, updated_ms)), cursor
    return b"", 0, b""


def _gone(origin: str, key_bytes: int, keys: Raw, updated_ms: Raw) -> Iterator[FlowChanges]:
    for at in range(0, len(keys), BATCH_RECORDS):
        some = slice(at, at + BATCH_RECORDS)
        packed_keys = PackedKeys(keys[some].tobytes(), key_bytes)
        yield FlowChanges(FlowChange.DELETE, origin, keys=packed_keys, updated=updated_ms[some].tobytes())


def _bounded(store: RowStore, rows: I64, stop: int) -> tuple[I64, int]:
    """Truncates `rows` to one export chunk, and returns them with the row at which to continue. A chunk has at most
    `FLOW_BATCH_ROWS` rows and about `EXPORT_OVERFLOW_BYTES` of values stored outside the slots."""
    if len(rows) > limits.FLOW_BATCH_ROWS:
        rows = rows[: limits.FLOW_BATCH_ROWS]
        stop = int(rows[-1]) + 1
    if store.outside:
        size = 0
        for number in np.flatnonzero(store.states[rows] == OUTSIDE).tolist():
            size += len(store.outside[int(rows[number])])
            if size >= EXPORT_OUTSIDE_BYTES:
                return rows[: number + 1], int(rows[number]) + 1
    return rows, stop


_WIDTHS: Final = FIXED_KINDS | PACKED_KINDS
"""Key width in bytes for each batch kind."""
BATCH_RECORDS: Final = 32_768
"""Maximum number of records in one change. Twice as many IPv6 records would exceed `FLOW_BATCH_BYTES_MAX`."""

LARGE_RECORDS: Final = 512
"""Average number of records per batch from which applying an extra batch is cheaper than coalescing it."""
REPEATED_SHARE: Final = 4
"""If at most 1/N of an origin's flows have changed, few of them are assumed to have changed twice. This is N."""


def merged(changes: Sequence[FlowChanges], flows: int = 0) -> Sequence[FlowChanges]:
    """Coalesces flow changes into fewer changes with the same effect.

    `changes` must belong to one origin and be in the order applied. `flows` is the origin's approximate flow count.
    Batches with names or application data are left unchanged, and the changes before and after them are coalesced
    separately."""
    records = sum(map(_records, changes))
    is_large = records >= LARGE_RECORDS * len(changes) and records * REPEATED_SHARE <= flows
    if is_large and all(is_packed(change.written) for change in changes if change.written):
        return changes
    made: list[FlowChanges] = []
    some: list[FlowChanges] = []
    for change in changes:
        if change.written and _kind(change) == BatchKind.VARIABLE:
            made += (*_merged(some), change)
            some = []
        elif change.kind is not FlowChange.EXPIRE:
            some.append(change)
    return [*made, *_merged(some)]


def _records(change: FlowChanges) -> int:
    return int(HEADER.unpack_from(change.written)[-1]) if change.written else len(change.keys)


def _merged(changes: Sequence[FlowChanges]) -> Sequence[FlowChanges]:
    if len(changes) < 2:
        return changes
    gone: list[FlowChanges] = []
    put: list[FlowChanges] = []
    for key_bytes in WIDTHS:
        mine = [change for change in changes if _width(change) == key_bytes]
        if len(mine) < 2:
            (put if mine and mine[0].kind is FlowChange.PUT else gone).extend(mine)
            continue
        for change in _last(mine, key_bytes):
            (put if change.kind is FlowChange.PUT else gone).append(change)
    return [*gone, *put]


def _kind(change: FlowChanges) -> int:
    kind: int = HEADER.unpack_from(change.written)[2]
    return kind


def _width(change: FlowChanges) -> int:
    if change.kind is not FlowChange.PUT:
        return change.keys.key_bytes
    return _WIDTHS[_kind(change)]


def _last(changes: Sequence[FlowChanges], key_bytes: int) -> Iterator[FlowChanges]:
    """Yields the last deletion of each deleted flow, then the last write of each flow that was not deleted
    afterward."""
    origin = changes[0].origin
    slot_bytes = SLOT_BYTES[key_bytes]
    keys, values, is_put = [], [], []
    for change in changes:
        if change.kind is FlowChange.PUT:
            some, slots = split(payload(change.batch), key_bytes)
        else:
            some = np.frombuffer(change.keys.packed, f"V{key_bytes}")
            # For a deletion, the slot holds the timestamp of the removed record instead of a value.
            slots = np.zeros((len(some), slot_bytes), np.uint8)
            if change.updated:
                slots[:, :UPDATED_BYTES] = np.frombuffer(change.updated, np.uint8).reshape(-1, UPDATED_BYTES)
            slots = slots.reshape(-1).view(f"V{slot_bytes}")
        keys.append(some)
        values.append(slots)
        is_put.append(np.full(len(some), change.kind is FlowChange.PUT))
    all_keys, all_values, put = np.concatenate(keys), np.concatenate(values), np.concatenate(is_put)
    last, gone = last_of(all_keys), np.flatnonzero(~put)
    ended = gone[last_of(all_keys[gone])]
    times = all_values[ended].view(np.uint8).reshape(-1, slot_bytes)[:, :UPDATED_BYTES]
    yield from _gone(origin, key_bytes, all_keys[ended], times)
    written = last[put[last]]
    for at in range(0, len(written), BATCH_RECORDS):
        rows = written[at : at + BATCH_RECORDS]
        yield FlowChanges(FlowChange.PUT, origin, packed(fixed_batch(all_keys[rows], all_values[rows])))
