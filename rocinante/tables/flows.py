"""The flow tables: one per origin, each mapping packed keys to packed values.

A batch is applied with a few dozen NumPy operations (`rows.py`) and no per-record Python code, at a cost that is
independent of the table size. Each table has one row store per key length.

Reads hold the state machine's lock for chunks of `FLOW_CHUNK_RECORDS` rows, and writes may occur between chunks. A
listing returns a record exactly once if it exists from the first page to the last. A record that is added or removed
during the listing may or may not be returned."""

from __future__ import annotations

import struct
from collections.abc import Callable, Container, Sequence
from typing import Final

import numpy as np

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from rocinante.flows import FlowError, FlowFilter, TcpState, iter_pairs, payload, times_ms
from rocinante.flows.batch import split, values_of
from rocinante.native.fallback.layout import FIXED_KINDS
from rocinante.tables import bounds
from rocinante.tables.duplicates import Duplicates
from rocinante.tables.events import FlowChange, FlowChanges, PackedKeys
from rocinante.tables.flow_commands import WIDTHS, Rows, read_delete, read_delete_where, read_expire, read_put
from rocinante.tables.flow_rows import (
    FlowEntry,
    FlowRows,
    FlowTable,
    ReadBatch,
    are_held,
    by_width,
    candidates,
    is_search,
    keys_in,
    later,
    matching,
    meant,
    read_batch,
)
from rocinante.tables.links import Links, is_copy
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, Entry
from rocinante.tables.rows import OVER, Raw, RowStore
from rocinante.tables.tombstones import Traces

_CURSOR: Final = struct.Struct(">BBQ")
_CURSOR_VERSION: Final = 2


class FlowTables:
    """The flow tables of all origins. Applies the bodies of the FLOW_* commands; invalid input raises an error and
    changes nothing."""

    def __init__(self, rows: Callable[[int], FlowRows] = FlowRows, entry: Entry = NO_ENTRY) -> None:
        """Creates empty tables. `store_factory` creates the row store for a key length, and `entry` tracks the log
        entry being applied."""
        self._rows, self.entry = rows, entry
        self.tables: dict[str, FlowTable] = {}
        self.links = Links()
        self.traces = Traces()
        self.causal_links = False
        """Value of `ClusterVersion.causal_links` (`state/versions.py`) for the entry being applied."""
        self.duplicates: Duplicates | None = None
        """Counter of duplicate records. Set only on nodes, which need it to enforce quotas."""
        self.dropped: list[RowStore] = []
        """Emptied stores whose memory has not been released yet (`StateMachine.release_memory`)."""

    def add(self, origin: str) -> FlowTable:
        """Creates the flow table for a new origin."""
        table = self.tables[origin] = FlowTable(origin, self._rows)
        return table

    def store(self, origin: str, key_bytes: int) -> FlowRows | None:
        """Returns the row store for an origin and key length, or None if there are no such flows."""
        table = self.tables.get(origin)
        return None if table is None else table.stores.get(key_bytes)

    def stores(self, origin: str = "") -> list[FlowRows]:
        """Returns the row stores of an origin, or of all origins if `origin` is empty. Safe on any thread, because it
        copies each dict's values atomically."""
        tables = [table for table in list(self.tables.values()) if not origin or table.origin == origin]
        return [store for table in tables for store in list(table.stores.values())]

    # The following methods may also be called without the state machine's lock.

    def count(self) -> int:
        return sum([store.live for store in self.stores()])

    def count_over(self) -> int:
        """Returns the number of flows known to have ended in another datacenter (`SUPERSEDED`). `count` includes
        them."""
        return sum([store.over for store in self.stores()])

    def count_distinct(self) -> int:
        """Returns the number of flows that count toward `flows.max`. A flow counts once, regardless of how many origins
        have a record of it."""
        return self.count() - self.count_over() - (self.duplicates.count if self.duplicates else 0)

    def size_bytes(self) -> int:
        """Returns the total size of all flows, as defined in docs/internals/flow-format.md."""
        return sum([store.live_bytes for store in self.stores()])

    def rows_used(self, origin: str) -> int:
        """Returns the number of rows that a full scan of an origin reads. An empty `origin` means all origins."""
        return sum([store.used for store in self.stores(origin)])

    def all_rows(self) -> list[RowStore]:
        return [*self.dropped, *self.stores()]

    # --- commands

    def checked(self, body: bytes | memoryview) -> tuple[str, ReadBatch]:
        """Decodes and validates a FLOW_PUT body for `write`. Raises InvalidArgument, ResourceExhausted (too many
        origins or flows) or FailedPrecondition (linked origin)."""
        origin, written = read_put(body)
        if not origin:
            raise InvalidArgument("origin", "is empty")
        try:
            batch = read_batch(written)
        except FlowError as error:
            raise InvalidArgument("batch", str(error)) from error
        self.check_own(origin)
        self.check_room(origin, [batch])
        return origin, batch

    def check_own(self, origin: str) -> None:
        """Raises FailedPrecondition for a linked origin, whose flows only its own datacenter may write."""
        if origin in self.links.imports:
            raise FailedPrecondition(f"origin: the flows of {origin} are written in that datacenter alone")

    def check_room(self, origin: str, batches: Sequence[ReadBatch]) -> None:
        """Raises ResourceExhausted if writing the batches could exceed a table limit."""
        if self.count() + sum(batch.info.count for batch in batches) > limits.FLOW_RECORDS_MAX:
            raise ResourceExhausted(f"batch: the tables hold at most {limits.FLOW_RECORDS_MAX} flows")
        outside = sum(len(batch.written) for batch in batches if batch.pairs is not None)
        if outside and sum([store.outside_bytes for store in self.stores()]) + outside > bounds.FLOW_OUTSIDE_BYTES_MAX:
            raise ResourceExhausted(
                f"batch: names and application data of flows take at most {bounds.FLOW_OUTSIDE_BYTES_MAX} bytes"
            )
        if batches and origin not in self.tables and len(self.tables) >= bounds.FLOW_ORIGINS_MAX:
            raise ResourceExhausted(f"origin: there are flows of {bounds.FLOW_ORIGINS_MAX} origins already")

    def write(self, origin: str, batch: ReadBatch) -> FlowChanges:
        """Writes a batch that passed `check_capacity` and returns the change event."""
        table = self.tables.get(origin)
        if table is None:
            table = self.add(origin)
        if self.duplicates is not None and len(self.tables) > 1:
            for keys in keys_in(batch):
                self.duplicates.add(keys, self.store(origin, keys.dtype.itemsize), self.stores())
        written, info, packed, pairs = batch
        if pairs is not None:
            table.put_variable(pairs)
        elif packed is not None:
            table.store(packed.key_bytes).put_columns(packed)
        elif info.count == 1:
            ((key, slot),) = iter_pairs(written, info)
            table.store(len(key)).put_one(key, slot, times_ms(slot)[0])
        else:
            key_bytes = FIXED_KINDS[info.kind]
            keys, slots = split(payload(written), key_bytes)
            table.store(key_bytes).put(keys, slots)
        for store in table.stores.values():
            if store.sooner:
                self.traces.add(origin, store, np.unique(np.concatenate(store.sooner)), self.entry)
                store.sooner = []
        return FlowChanges(FlowChange.PUT, origin, written)

    def delete(self, body: bytes) -> tuple[int, list[FlowChanges]]:
        """Applies a FLOW_DELETE body and returns (number of deleted records, change events). If the body has no origin,
        deletes the keys from every origin that is not linked."""
        origin, given = read_delete(body)
        keys = by_width(dict.fromkeys(given))
        self.check_own(origin)
        changes: list[FlowChanges] = []
        deleted = 0
        for table in self.of(origin):
            for key_bytes, some in keys.items() if table.origin not in self.links.imports else ():
                store = table.stores.get(key_bytes)
                if store is not None:
                    rows = store.find(np.frombuffer(b"".join(some), store.keys.dtype))
                    deleted += self._end(table.origin, store, rows[rows >= 0], FlowChange.DELETE, changes)
        return deleted, changes

    def expire(self, body: bytes) -> tuple[int, list[FlowChanges]]:
        """Applies a FLOW_EXPIRE body: deletes the flows in its row range that have expired at its timestamp. Returns
        (number of deleted records, change events)."""
        now_ms, rows = read_expire(body)
        store, changes = self.store(rows.origin, rows.key_bytes), list[FlowChanges]()
        if store is None:
            return 0, changes
        due = store.due(rows.first, rows.stop, now_ms)
        if self.causal_links and self.links.may_lack_old_records(rows.origin, now_ms):
            # Another datacenter may have an older record of a closed connection, with a much later deadline.
            states = values_of(store.slots[due])["tcp_state"]
            if (closed := due[(states >= TcpState.FIN_WAIT) & (states <= TcpState.CLOSE)]).size:
                self._trace(rows.origin, store, closed)
        return self._end(rows.origin, store, due, FlowChange.EXPIRE, changes), changes

    def delete_where(self, body: bytes) -> tuple[int, list[FlowChanges]]:
        """Applies a FLOW_DELETE_WHERE body: deletes the flows in its row range that match its filter. Returns (number
        of deleted records, change events).

        For a linked origin whose link is paused, only the local replica is deleted and the flows do not end. Otherwise
        they end in all datacenters, which requires cluster version 5."""
        rows, asked = read_delete_where(body)
        imported = self.links.imports.get(rows.origin)
        if imported is not None and not imported.paused and not self.causal_links:
            self.check_own(rows.origin)
        store, changes = self.store(rows.origin, rows.key_bytes), list[FlowChanges]()
        if store is None:
            return 0, changes
        if imported is not None and not imported.paused:
            ended = matching(store, rows.first, rows.stop, asked, 0)
            self.end_older("", store.keys[ended], later(store.updated_ms(ended), 1), changes)
            return len(ended), changes
        over = store.ended_over(rows.first, rows.stop)  # only needed while the link exists
        wanted = np.concatenate((matching(store, rows.first, rows.stop, asked, 0), over))
        end = self._end if imported is None else self.drop
        deleted = end(rows.origin, store, wanted, FlowChange.DELETE, changes)
        if imported is not None and deleted:  # a resumed link must do a full sync
            self.links.set(rows.origin, imported.discarded())
        return deleted, changes

    def count_new(self, batch: bytes) -> int:
        """Returns the number of flows in a valid batch that exist under no origin. A key that occurs twice in the batch
        may count twice."""
        return sum(int(np.count_nonzero(~are_held(self.stores(), keys))) for keys in keys_in(read_batch(batch)))

    def of(self, origin: str) -> list[FlowTable]:
        """Returns the table of `origin` as a list, or all tables sorted by origin if `origin` is empty."""
        if not origin:
            return [self.tables[name] for name in sorted(self.tables)]
        table = self.tables.get(origin)
        return [] if table is None else [table]

    def _end(self, origin: str, store: RowStore, rows: I64, kind: FlowChange, changes: list[FlowChanges]) -> int:
        """Deletes ended flows and also ends their older records under other origins."""
        count = self.drop(origin, store, rows, kind, changes)
        if count and self.links.imports:
            gone = changes[-1]
            keys, updated = np.frombuffer(gone.keys.packed, store.keys.dtype), np.frombuffer(gone.updated, ">u8")
            self.end_older(origin, keys, updated.astype(np.uint64), changes)
        return count

    def end_older(self, origin: str, keys: Raw, updated_ms: U64, changes: list[FlowChanges]) -> None:
        """Ends the older records that other origins have for flows that ended under `origin`.

        Such a flow had moved to or through that origin, so other origins may still have records from before
        `updated_ms`. Lookups must no longer return them.

        In a table owned by this cluster, the record is deleted and the deletion is replicated to other datacenters. In
        a linked origin's table, the row is marked `SUPERSEDED` and kept until that datacenter also deletes the record,
        because it may resend the record until then."""
        for table in self.of(""):
            store = table.stores.get(keys.dtype.itemsize)
            if store is None or table.origin == origin:
                continue
            rows = store.find(keys)
            there = np.flatnonzero(rows >= 0)
            there = there[store.updated_ms(rows[there]) < updated_ms[there]]
            rows, numbers = np.unique(rows[there], return_index=True)
            if not rows.size:
                continue
            if table.origin in self.links.imports:
                self.end_over(table.origin, store, rows, updated_ms[there[numbers]], changes)
            else:
                self.drop(table.origin, store, rows, FlowChange.DELETE, changes, updated_ms[there[numbers]])

    def end_over(self, origin: str, store: RowStore, rows: I64, updated_ms: U64, changes: list[FlowChanges]) -> None:
        """Marks rows as `SUPERSEDED`, which hides them from lookups. `rows` must not contain duplicates."""
        is_found = store.states[rows] != OVER
        if (there := rows[is_found]).size:
            self._release(store, there)
            self._trace(origin, store, there, updated_ms[is_found])
            gone = _gone(FlowChange.DELETE, origin, store, there, store.updated_ms(there))
            changes.append(gone._replace(over=updated_ms[is_found].astype(">u8").tobytes()))
        store.end_over(rows, updated_ms)

    def _trace(self, origin: str, store: RowStore, rows: I64, ended_ms: U64 | None = None) -> None:
        if self.entry.change is None:
            return
        if not self.causal_links:
            self.traces.add(origin, store, rows, self.entry)
        elif not is_copy(origin):
            times = store.updated_ms(rows) if ended_ms is None else ended_ms
            self.traces.add_tombstones(origin, store.keys[rows], times, self.entry, store.live)

    def _release(self, store: RowStore, rows: I64) -> I64:
        """Updates the duplicate count for rows that are about to be removed. Returns the rows whose flow also exists
        under another origin."""
        if self.duplicates is None or len(self.tables) == 1:
            return rows[:0]
        return self.duplicates.remove(store, rows, self.stores())

    def mark(self, origin: str) -> None:
        """Marks all rows of an origin for mark-and-sweep (`RowStore.mark_all`)."""
        for store in self.stores(origin):
            store.mark()

    def is_marked(self, origin: str) -> bool:
        """Returns whether any row of an origin is still marked."""
        return any(store.marks is not None and bool(store.marks.any()) for store in self.stores(origin))

    def forget_marks(self, origin: str) -> None:
        for store in self.stores(origin):
            store.marks = None

    def drop(
        self,
        origin: str,
        store: RowStore,
        rows: I64,
        kind: FlowChange,
        changes: list[FlowChanges],
        ended_ms: U64 | None = None,
    ) -> int:
        """Deletes rows and returns the number of flows that they contained. `rows` must not contain duplicates.

        Appends an event with their keys to `changes`. `ended_ms` contains the timestamp of each deletion and is used
        from cluster version 5 onward."""
        if not rows.size:
            return 0
        is_found = store.states[rows] != OVER if store.over else slice(None)
        there = rows[is_found]
        if there.size:
            ended_ms = ended_ms[is_found] if ended_ms is not None and self.causal_links else None
            shared = self._release(store, there)
            if kind is FlowChange.DELETE:
                self._trace(origin, store, there, ended_ms)
            elif shared.size and self.causal_links:
                self._trace(origin, store, shared)  # a lagging datacenter still has the expired records
            is_timed = kind is not FlowChange.EXPIRE or bool(self.links.imports)
            times = store.updated_ms(there) if is_timed and ended_ms is None else ended_ms
            changes.append(_gone(kind, origin, store, there, times))
        store.delete(rows)
        if not store.live:
            self.dropped.append(self.tables[origin].stores.pop(store.key_bytes))
        if not self.tables[origin].stores:
            del self.tables[origin]
        return len(there)

    # --- reads

    def get(self, key: bytes, now_ms: int, origin: str, links: Links | None = None) -> FlowEntry | None:
        """Returns a flow's newest record across all origins, or its record in `origin`.

        Ties go to the origin whose name sorts first. `links` overrides this node's clocks for linked origins. If the
        newest record has expired, the flow has ended if datacenters are linked; otherwise an older record may be
        returned."""
        found: FlowEntry | None = None
        newest_ms = -1
        for table in self.of(origin):
            entry = table.entry(key)
            if entry is None:
                continue
            deadline_ms, updated_ms = times_ms(entry.value)
            is_past = 0 < deadline_ms <= (links or self.links).now_ms(table.origin, now_ms)
            if updated_ms <= newest_ms or (is_past and not self.links.imports):
                continue
            newest_ms, found = updated_ms, None if is_past else entry
        return found

    def list_piece(
        self, flow_filter: FlowFilter, limit: int, cursor: bytes, now_ms: int
    ) -> tuple[list[FlowEntry], bytes, int]:
        """Scans one chunk of a listing and returns (matching records, next cursor, rows scanned).

        Examines at most `FLOW_CHUNK_RECORDS` rows, although an address or port search may skip over more. If the filter
        has no origin, a record is omitted when another origin has a newer one, consistent with `get`."""
        quick = is_search(flow_filter)
        rows_max = bounds.FLOW_SEARCH_ROWS if quick else bounds.FLOW_PIECE_RECORDS
        place = self.resume(cursor, flow_filter.origin, rows_max)
        if place is None:
            return [], b"", 0
        origin, key_bytes, first, stop = place
        store = self.tables[origin].stores[key_bytes]
        rows = candidates(store, first, stop, flow_filter)
        if len(rows) > bounds.FLOW_PIECE_RECORDS:
            rows = rows[: bounds.FLOW_PIECE_RECORDS]
            place = place._replace(stop=int(rows[-1]) + 1)
        looked_at = len(rows) + (stop - first) // bounds.FLOW_SEARCH_SHARE if quick else stop - first
        alone = len(self.tables) == 1 or bool(flow_filter.origin)
        found: list[FlowEntry] = []
        for row in meant(store, rows, flow_filter, self.links.now_ms(origin, now_ms)).tolist():
            entry = FlowEntry(origin, store.keys[row].tobytes(), store.value(row))
            if alone or self.get(entry.key, now_ms, "") == entry:
                found.append(entry)
                if len(found) >= limit:
                    return found, self.after(place._replace(stop=row + 1), flow_filter.origin), looked_at
        return found, self.after(place, flow_filter.origin), looked_at

    def due_piece(self, now_ms: int, cursor: bytes, origin: str, rows_max: int) -> tuple[Rows | None, int, bytes]:
        """Scans at most `rows_max` rows of one store for expired flows. Returns (row range, number of expired flows,
        next cursor). The range is None if no rows remain."""
        place = self.resume(cursor, origin, rows_max)
        if place is None:
            return None, 0, b""
        store = self.tables[place.origin].stores[place.key_bytes]
        due = len(store.due(place.first, place.stop, self.links.now_ms(place.origin, now_ms)))
        return place, due, self.after(place, origin)

    def marked_piece(self, cursor: bytes, origin: str, rows_max: int) -> tuple[Rows | None, int, bytes]:
        """Finds the next marked row and returns (row range that starts there, number of marked rows in it, next
        cursor). The range is None if no marked rows remain."""
        while (place := self.resume(cursor, origin, rows_max)) is not None:
            store = self.tables[place.origin].stores[place.key_bytes]
            if store.marks is not None and store.marks[place.first :].any():
                first = place.first + int(store.marks[place.first :].argmax())
                place = place._replace(first=first, stop=min(first + rows_max, store.used))
                return place, len(store.marked(first, place.stop)), self.after(place, origin)
            cursor = self.after(place._replace(stop=store.used), origin)
            if not cursor:
                break
        return None, 0, b""

    def matching_piece(self, asked: FlowFilter, cursor: bytes, rows_max: int) -> tuple[Rows | None, int, bytes]:
        """Scans at most `rows_max` rows of one store for matching flows, including expired ones. Returns (row range,
        number of matches, next cursor).

        The range is None if no rows remain. Linked origins are skipped unless the filter specifies one."""
        without = () if asked.origin else self.links.imports
        place = self.resume(cursor, asked.origin, rows_max, without)
        if place is None:
            return None, 0, b""
        store = self.tables[place.origin].stores[place.key_bytes]
        wanted = len(matching(store, place.first, place.stop, asked, 0))
        wanted += len(store.ended_over(place.first, place.stop)) if store.over else 0
        return place, wanted, self.after(place, asked.origin, without)

    def batch_piece(
        self, asked: FlowFilter, cursor: bytes, now_ms: int, rows_max: int
    ) -> tuple[str, list[bytes], bytes]:
        """Encodes the matching flows in at most `rows_max` rows of one store. Returns (origin, batches, next
        cursor)."""
        place = self.resume(cursor, asked.origin, rows_max)
        if place is None:
            return "", [], b""
        store = self.tables[place.origin].stores[place.key_bytes]
        rows = matching(store, place.first, place.stop, asked, self.links.now_ms(place.origin, now_ms))
        return place.origin, store.batches(rows), self.after(place, asked.origin)

    def resume(self, cursor: bytes, only: str, rows_max: int, without: Container[str] = ()) -> Rows | None:
        """Returns the next row range to scan from a cursor, or None if no rows remain. Tables are scanned in order of
        origin name, and a table deleted since the last chunk is skipped."""
        origin, key_bytes, row = _read_cursor(cursor)
        for name in sorted(self.tables):
            if name < origin or (only and name != only) or name in without:
                continue
            for width in WIDTHS:
                store = self.tables[name].stores.get(width)
                first = row if (name, width) == (origin, key_bytes) else 0
                if store is None or (name == origin and width < key_bytes) or first >= store.used:
                    continue
                return Rows(name, width, first, min(first + rows_max, store.used))
        return None

    def after(self, place: Rows, only: str, without: Container[str] = ()) -> bytes:
        """Returns the cursor that follows a row range, or an empty cursor if no rows remain."""
        cursor = place_behind(place)
        return cursor if self.resume(cursor, only, 1, without) is not None else b""


def _gone(kind: FlowChange, origin: str, store: RowStore, rows: I64, times: Raw | None) -> FlowChanges:
    keys = PackedKeys(store.keys[rows].tobytes(), store.key_bytes)
    return FlowChanges(kind, origin, keys=keys, updated=b"" if times is None else times.astype(">u8").tobytes())


def place_behind(rows: Rows) -> bytes:
    """Encodes the cursor that follows a row range, even if no rows remain."""
    return _CURSOR.pack(_CURSOR_VERSION, rows.key_bytes, rows.stop) + rows.origin.encode()


def _read_cursor(cursor: bytes) -> tuple[str, int, int]:
    """Decodes a cursor into (origin, key length, row)."""
    if not cursor:
        return "", 0, 0
    if len(cursor) < _CURSOR.size or cursor[0] != _CURSOR_VERSION:
        raise InvalidArgument("cursor", "is not one that a list has given")
    _, key_bytes, row = _CURSOR.unpack_from(cursor)
    try:
        return cursor[_CURSOR.size :].decode(), key_bytes, row
    except UnicodeDecodeError as error:
        raise InvalidArgument("cursor", "is not one that a list has given") from error
