"""The methods of `StateMachine` that serve links to other datacenters.

The changes of one origin are merged, so that only the last one of each flow is left. A datacenter that is behind does
not need every step, and one large batch costs the reader a fraction of many small
ones. Nothing is lost by that, because only the last state of a flow is in the source's table. If a flow was deleted in
between, the deletion stays as well: it also ends the older records of the flow under other origins. Large packed
batches in which few flows can occur twice stay as they are, because merging them would cost more than all other work on
them.
"""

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
    """A part of the stick tables, and the place with which to continue. None: nothing follows."""

    changes: bytes
    place: tuple[bytes, str, int] | None


_OVER: Final = b"\xff"
"""First byte of a cursor that reads the OVER rows, which come last. Cursors within tables begin
with their version."""
_TRACES: Final = b"\xfe"
"""First byte of a cursor that has passed the origin's table, and reads the traces of removed flows."""
_TRACES_PLACE: Final = struct.Struct(">BQ")
"""The position of the key length in WIDTHS, and the number of the piece of the trail."""
_LOOKED_AT: Final = 32
"""A request for changes looks at this many times more rows in one piece (about 1 ms)."""
EXPORT_OUTSIDE_BYTES: Final = 1024 * 1024
"""The approximate size of names and application data in one piece of an exported table. FLOW_BATCH_ROWS bounds the
number of its records."""


class LinkReads:
    """See the module."""

    lock: AbstractContextManager[object]
    keys_may_wait: Callable[[], bool]
    _state: State

    @property
    def incarnation(self) -> int:
        """The number by which other datacenters know this cluster; 0: it has none yet."""
        return self._state.tables.links.incarnation

    @property
    def imports(self) -> Mapping[str, Imported]:
        """All linked origins at this moment, in a mapping that does not change any more. Takes no lock."""
        return self._state.tables.links.imports

    @property
    def links(self) -> Links:
        """The state of all links, with this node's own settings."""
        return self._state.tables.links

    def link_place(self, origin: str) -> tuple[int, LinkPlace]:
        """Returns the applied log index of this cluster, and the place up to which the changes of a linked origin were
        taken over."""
        with self.lock:
            return self._state.index, self.imports.get(origin, Imported()).place

    def copy_of_origin(self, origin: str) -> Copy:
        """Describes this cluster's copy of an origin. A copy that came through a hub has no position in its log."""
        imported = self.imports.get(origin)
        return imported.copy if imported is not None and imported.source == origin else Copy()

    def covers(self, copy: Copy) -> bool:
        """Checks whether this cluster's own flows have every change that another datacenter's copy has."""
        with self.lock:
            links, index = self._state.tables.links, self._state.index
            positions = (*copy.history[-1:], *copy.recovered_as[-1:])
            return not positions or any(links.history.covers(each, links.incarnation, index) for each in positions)

    # --- linked keys

    @property
    def linked_prefixes(self) -> tuple[bytes, ...]:
        """The prefixes of the linked keys. Keys are shared with the datacenters that name the same prefixes."""
        return self._state.keys.prefixes

    @property
    def key_bytes(self) -> int:
        """The approximate size of all keys with their history."""
        return self._state.store.keys.size_bytes

    @property
    def keys_since(self) -> int:
        """The log index of the last change of the prefixes."""
        return self._state.keys.since

    @property
    def keys_changed(self) -> int:
        """The log index at which linked keys, or what is known of them, changed last. It may be too high, but never too
        low."""
        return self._state.tables.links.keys_changed

    @property
    def key_writers(self) -> Mapping[int, str]:
        """The datacenter of each cluster that ever wrote linked keys. Entries are only added."""
        return self._state.keys.names

    @property
    def key_conflict_counts(self) -> Mapping[str, int]:
        """For each other datacenter, the number of its writes that conflicted with one here: neither writer knew of the
        other write."""
        return self._state.keys.conflict_counts

    def key_conflicts(self) -> tuple[Conflict, ...]:
        """The last LINK_CONFLICTS_MAX conflicts, the newest first."""
        with self.lock:
            return tuple(reversed(self._state.keys.conflicts))

    def key_table(self, prefix: bytes) -> KeyTable:
        """Begins to read all keys under a linked prefix, for `key_piece`. Raises NotFound if the prefix is not
        linked."""
        while self._state.store.delete_some():  # the table has the stamps of all deletions before it
            pass
        with self.lock:
            state = self._state
            if prefix not in state.keys.regions:
                raise NotFound(f"keys: {prefix!r:.80} do not travel any more")
            return KeyTable(state.store, state.keys, prefix)

    def key_piece(self, table: KeyTable) -> KeyPiece | None:
        """The next keys of a table. None: nothing follows."""
        if self.keys_may_wait():
            table.read_ahead(self.lock)
        with self.lock:
            return table.piece(self._state.index)

    def encode_seen(self, seen: Seen) -> bytes:
        """Encodes up to where another datacenter knows each writer's writes, after it has received everything
        before."""
        return encode_keys(seen_frames(seen, self._state.keys))

    # --- flows

    def origin_now_ms(self, origin: str, now_ms: int) -> int:
        """The time by which the flows of an origin expire. `now_ms` is this cluster's time."""
        return self._state.tables.links.now_ms(origin, now_ms)

    def has_time_of(self, origin: str) -> bool:
        """Whether `origin_now_ms` returns the own time of a linked origin."""
        return self.imports.get(origin, Imported()).source_ms != 0

    def index_to_have(self, origin: str, index: int) -> int:
        """The log index that a link must have taken over to have the changes of an origin as of `index`. A link
        reports its progress with the next change, and otherwise only now and then. So if nothing has changed since,
        this is the index of the last change."""
        is_here = self._state.index >= index  # read first, so that all changes up to the index are included
        links = self._state.tables.links
        changed = max(links.changed.get(origin, 0), links.over_changed, links.sticks_changed)
        return min(index, changed) if is_here and changed else index

    def flows_marked(self, origin: str, cursor: bytes = b"") -> DuePage:
        """The next rows with marked ones, for LINK_SWEEP, while `Imported.sweeping` is set. The rows are None if there
        are none left. Raises InvalidArgument for an invalid cursor."""
        with self.lock:
            tables = self._state.tables
            if origin not in tables.links.imports or not tables.links.imports[origin].sweeping:
                return DuePage(None, 0, b"")
            return DuePage(*tables.marked_piece(cursor, origin, limits.EXPIRE_ROWS))

    def knows_changes(self, origin: str, place: int) -> bool:
        """Whether `export_piece` and `stick_piece` can tell the changes of an origin since this log index."""
        with self.lock:
            state = self._state
            return place <= state.index and state.tables.traces.reach(origin, place, state.index)

    def export_piece(self, origin: str, cursor: bytes = b"", now_ms: int = 0, since: int = 0) -> ExportPiece:
        """The flows in the next rows of an origin, as changes: at most FLOW_BATCH_ROWS records, and about 1 MiB.
        `now_ms` is this cluster's time; 0 stands for the time of the last CLOCK. With `since`, it returns only flows
        that changed after that log index, and in the end those that were removed since.

        Raises InvalidArgument for an invalid cursor or an empty origin. Raises OutOfRange if the removed flows are no
        longer known back to `since`.
        """
        if not origin:
            raise InvalidArgument("origin", "is empty")
        with self.lock:
            tables, index = self._state.tables, self._state.index
            now_ms = tables.links.now_ms(origin, now_ms or self._state.now_ms)
            if since and not tables.traces.reach(origin, since, index):
                raise OutOfRange(f"since: it is not known any more what is gone of {origin} since {since}")
            # Deletions come before OVER rows. Otherwise the end of a newer record would expose a deleted older one.
            last = _OVER if tables.count_over() else b""
            if cursor.startswith(_TRACES):
                changes, records, cursor = _gone_piece(tables, origin, since, index, cursor)
                return ExportPiece(index, now_ms, changes, records, cursor or last)
            if cursor.startswith(_OVER):
                return ExportPiece(index, now_ms, *_over_piece(tables, origin, cursor[1:], since, index))
            # A whole table has tombstones too, because a record that is only missing ends no older one.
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
        """Encodes the flows of a change that have ended in all datacenters. Returns (bytes, records)."""
        keys = np.frombuffer(change.keys.packed, f"V{change.keys.key_bytes}")
        with self.lock:
            return _encode_ended(self._state.tables, origin, keys, np.frombuffer(change.over, ">u8"))

    def new_flows_piece(self, origin: str, cursor: bytes, since: int) -> ExportPiece:
        """Returns the own flows in the next rows that were written after a log index (0: at any time). Flows from a
        backup or a copy are left out, and so are deletions."""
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
        """Divides all rows of an origin into ranges that one command can handle."""
        with self.lock:
            sizes = [(store.key_bytes, store.used) for store in self._state.tables.stores(origin)]
        step = limits.EXPIRE_ROWS
        return [Rows(origin, width, first, first + step) for width, used in sizes for first in range(0, used, step)]

    def stick_piece(self, place: tuple[bytes, str, int] | None, now_ms: int, since: int = 0) -> StickPiece:
        """The next part of all stick tables, as changes. With `since`, it has only entries that changed after that log
        index."""
        with self.lock:
            changes, place = table_piece(self._state.sticks, place, now_ms, since, self._state.index)
        return StickPiece(encode_sticks(changes), place)

    def encode_sticks(self, changes: Iterable[StickChange], now_ms: int) -> bytes:
        """Encodes changes of stick tables for another datacenter. Each entry gets the time that it has left now."""
        told, since = list[StickChange](), list[StickChange]()
        late: dict[tuple[bytes, str], list[StickChange]] = {}
        for change in changes:
            if is_late(change, now_ms + self.links.ahead_ms):
                late.setdefault((change.definition, change.source), []).append(change)
            else:
                told.append(change)
        for some in late.values():  # each entry is looked up and sent once, however often it was written
            written = last_written(some)
            for at in range(0, len(written.keys), PIECE_ROWS):
                piece = written.piece(at)
                with self.lock:
                    found = as_now(self._state.sticks, some, piece, now_ms)
                told += found.same
                since += found.since
        return encode_sticks([*told, *since])


def _encode_ended(tables: FlowTables, origin: str, keys: Raw, ended_ms: Raw) -> tuple[bytes, int]:
    """Encodes an OVER change for the stream of an origin. Flows that live on under another origin are left to that
    one's stream, so that no reader ends a record before it has the replacement."""
    others = [store for table in tables.of("") if table.origin != origin for store in table.stores.values()]
    wanted = ~are_held(others, keys)
    if not wanted.any():
        return b"", 0
    return encode_over(keys.dtype.itemsize, keys[wanted].tobytes(), ended_ms[wanted].tobytes()), int(wanted.sum())


def _over_piece(tables: FlowTables, origin: str, cursor: bytes, since: int, index: int) -> tuple[bytes, int, bytes]:
    """Returns (changes, records, cursor) with the OVER rows of all origins, from up to FLOW_BATCH_ROWS rows."""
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
    """Returns (changes, records, cursor) with flows that were removed here, but may be in a copy as of `since`."""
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
    """Returns the first of these rows, and the row with which to continue. They are no more than FLOW_BATCH_ROWS, and
    their values outside the slots take about EXPORT_OUTSIDE_BYTES at most."""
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
"""The length of the keys, by the kind of the batch."""
BATCH_RECORDS: Final = 32_768
"""The most records in one change. Twice as many IPv6 records would pass FLOW_BATCH_BYTES_MAX."""

LARGE_RECORDS: Final = 512
"""From this many records in a batch on average, applying a further batch costs less than merging it."""
REPEATED_SHARE: Final = 4
"""If at most this part of an origin's flows has changed, only few of them changed twice."""


def merged(changes: Sequence[FlowChanges], flows: int = 0) -> Sequence[FlowChanges]:
    """Returns fewer changes with the same result. `changes` are those of one origin, in the order in which they were
    applied; the origin has about `flows` flows. Batches with names or application data stay as they are, and the
    changes before and after them are merged separately."""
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
    """Yields the deletions, and then the last write of each flow that was written after its last deletion."""
    origin = changes[0].origin
    slot_bytes = SLOT_BYTES[key_bytes]
    keys, values, is_put = [], [], []
    for change in changes:
        if change.kind is FlowChange.PUT:
            some, slots = split(payload(change.batch), key_bytes)
        else:
            some = np.frombuffer(change.keys.packed, f"V{key_bytes}")
            # A deletion has the time of the removed record in place of a value.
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
