"""The flow tables: one per origin (owning datacenter), each mapping binary flow keys to binary values.

A batch is applied with a few dozen NumPy operations (`rows.py`) and no per-record Python code, at a cost that is
independent of the table size. Each table has one row store per key length.

Reads hold the state machine's lock for chunks of `FLOW_CHUNK_RECORDS` rows, and writes may occur between chunks. A
listing returns a record exactly once if it exists from the first page to the last. A record that is added or removed
during the listing may or may not be returned."""

import struct
from collections.abc import Callable, Collection, Container, Sequence
from typing import Final

import numpy as np

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from rocinante.flows import BatchKind, FlowFilter, TcpState, times_ms
from rocinante.flows.batch import split_batch, view_value_fields
from rocinante.flows.layout import KEY_V6_BYTES
from rocinante.tables import constants
from rocinante.tables.datacenter_links import LinkRegistry, is_recovery_origin
from rocinante.tables.duplicate_flows import DuplicateFlowCounter
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import (
    KEY_LENGTHS,
    RowRange,
    decode_delete,
    decode_delete_where,
    decode_expire,
)
from rocinante.tables.flow_rows import (
    FlowRowStore,
    FlowTable,
    ParsedFlowBatch,
    StoredFlow,
    add_saturating,
    can_use_key_search,
    contains_keys,
    filter_rows,
    find_candidate_rows,
    find_live_rows,
    find_matching_rows,
    group_by_key_length,
    iter_batch_keys,
    parse_batch,
)
from rocinante.tables.holders import HolderMasks
from rocinante.tables.layout import SUPERSEDED
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, CurrentLogEntry
from rocinante.tables.record_copies import are_copies, mask_row_copies, read_deadline_ms
from rocinante.tables.rows import RawArray, RowStore
from rocinante.tables.status_records import StatusReserve
from rocinante.tables.tombstones import Tombstones

_CURSOR: Final = struct.Struct(">BBQ")
_CURSOR_VERSION: Final = 2


class FlowTables:
    """The flow tables of all origins (owning datacenters). Applies the bodies of the FLOW_* commands; invalid input
    raises an error and changes nothing."""

    def __init__(
        self, store_factory: Callable[[int], FlowRowStore] = FlowRowStore, entry: CurrentLogEntry = NO_ENTRY
    ) -> None:
        """Creates empty tables. `store_factory` creates the row store for a key length, and `entry` tracks the log
        entry being applied."""
        self._store_factory, self.entry = store_factory, entry
        self.tables: dict[str, FlowTable] = {}
        self.links = LinkRegistry()
        self.tombstones = Tombstones()
        self.causal_links = False
        """Value of `ClusterVersion.causal_links` (`state/cluster_versions.py`) for the entry being applied."""
        self.notes_expiries = False
        """Value of `ClusterVersion.expiry_notes`."""
        self.always_keeps_tombstones = False
        """Value of `ClusterVersion.universal_tombstones`."""
        self.unhides_releases = False
        """Value of `ClusterVersion.unhidden_releases`."""
        self.neutral_recovery_tables = False
        """Value of `ClusterVersion.neutral_recovery_tables`."""
        self.protects_status = False
        """Value of `ClusterVersion.protected_status` for the entry being applied."""
        self.now_ms = 0
        """The cluster time at the start of the entry being applied."""
        self.reassignment_kinds: frozenset[BatchKind] = frozenset()
        """The kinds of batches whose writes report the backends that they change (reassignments.py). Not replicated."""
        self.holders: HolderMasks | None = None
        """Set by `track_holders`. Not replicated."""
        self.duplicates: DuplicateFlowCounter | None = None
        """Counter of duplicate records. Set only on nodes, which need it to enforce quotas."""
        self.retired_stores: list[RowStore] = []
        """Emptied stores whose memory has not been released yet (`StateMachine.release_memory`)."""

    def add_table(self, origin: str) -> FlowTable:
        """Creates the flow table for a new origin (owning datacenter)."""
        table = self.tables[origin] = FlowTable(origin, self._store_factory)
        return table

    def track_holders(self) -> None:
        """Starts to keep the holders of flows (`holders.py`). Those of the existing flows are unknown."""
        holders = HolderMasks()
        for origin, table in self.tables.items():
            for store in table.stores.values():
                holders.mark_unknown(origin, store)
        self.holders = holders

    def get_store(self, origin: str, key_bytes: int) -> FlowRowStore | None:
        """Returns the row store for an origin and key length, or None if there are no such flows."""
        table = self.tables.get(origin)
        return None if table is None else table.stores.get(key_bytes)

    def get_stores(self, origin: str = "") -> list[FlowRowStore]:
        """Returns the row stores of an origin, or of all origins if `origin` is empty. Safe on any thread, because it
        copies each dict's values atomically."""
        tables = [table for table in list(self.tables.values()) if not origin or table.origin == origin]
        return [store for table in tables for store in list(table.stores.values())]

    # The following methods may also be called without the state machine's lock.

    def count(self) -> int:
        return sum([store.live for store in self.get_stores()])

    def count_superseded(self) -> int:
        """Returns the number of flows known to have ended in another datacenter (`SUPERSEDED`). `count` includes
        them."""
        return sum([store.superseded_count for store in self.get_stores()])

    def count_distinct(self) -> int:
        """Returns the number of flows that count toward `flows.max`. A flow counts once, regardless of how many origins
        have a record of it."""
        return self.count() - self.count_superseded() - (self.duplicates.count if self.duplicates else 0)

    def size_bytes(self) -> int:
        """Returns the total size of all flows, as defined in docs/internals/flow-format.md."""
        return sum([store.live_bytes for store in self.get_stores()])

    def count_used_rows(self, origin: str) -> int:
        """Returns the number of rows that a full scan of one datacenter's flows reads. An empty `origin` means all
        datacenters."""
        return sum([store.used for store in self.get_stores(origin)])

    def get_all_stores(self) -> list[RowStore]:
        return [*self.retired_stores, *self.get_stores()]

    # --- commands

    def check_origin_writable(self, origin: str) -> None:
        """Raises FailedPrecondition if the flows of `origin` are replicated from another datacenter, which alone may
        write them."""
        if origin in self.links.imports:
            raise FailedPrecondition(f"origin: the flows of {origin} are written in that datacenter alone")

    def check_capacity(self, origin: str, batches: Sequence[ParsedFlowBatch]) -> None:
        """Raises ResourceExhausted if writing the batches could exceed a table limit."""
        problem = self._find_exceeded_limit(batches)
        if problem and not (self.protects_status and self.get_status_reserve(origin).admit_batches(batches)):
            raise ResourceExhausted(problem)
        if batches and origin not in self.tables and len(self.tables) >= constants.FLOW_ORIGINS_MAX:
            raise ResourceExhausted(f"origin: there are flows of {constants.FLOW_ORIGINS_MAX} origins already")

    def get_status_reserve(self, origin: str) -> StatusReserve:
        """Returns the room that is left for status records of `origin` if the tables are full."""
        return StatusReserve(self.get_stores(), self.get_store(origin, KEY_V6_BYTES))

    def _find_exceeded_limit(self, batches: Sequence[ParsedFlowBatch]) -> str:
        if self.count() + sum(batch.info.count for batch in batches) > limits.FLOW_RECORDS_MAX:
            return f"batch: the tables hold at most {limits.FLOW_RECORDS_MAX} flows"
        overflow_bytes = sum(len(batch.raw_batch) for batch in batches if batch.pairs is not None)
        if (
            overflow_bytes
            and sum([store.overflow_bytes for store in self.get_stores()]) + overflow_bytes
            > constants.FLOW_OVERFLOW_BYTES_MAX
        ):
            return f"batch: names and application data of flows take at most {constants.FLOW_OVERFLOW_BYTES_MAX} bytes"
        return ""

    def write(self, origin: str, batch: ParsedFlowBatch, sources: bytes = b"") -> FlowChangeEvent:
        """Writes a batch that passed `check_capacity` and returns the change event. `sources` are those of its
        deadlines (`explicit_deadlines.py`)."""
        table = self.tables.get(origin)
        if table is None:
            table = self.add_table(origin)
        if self.duplicates is not None and len(self.tables) > 1:
            for keys in iter_batch_keys(batch):
                self.duplicates.add(keys, self.get_store(origin, keys.dtype.itemsize), self.get_stores())
        raw_batch, info, packed, pairs = batch
        if pairs is not None:
            table.put_variable_records(pairs, sources)
        else:
            keys, slots = (
                (packed.unpack_keys(), packed.unpack_values()) if packed else split_batch(raw_batch, info.kind)
            )
            store = table.get_or_create_store(keys.itemsize)
            store.explicit_deadlines.write(store.put(keys, slots), sources)
        for store in table.stores.values():
            if store.shortened_rows:
                if not (self.neutral_recovery_tables and is_recovery_origin(origin)):
                    self.tombstones.add_rows(origin, store, np.unique(store.shortened_rows), self.entry)
                store.shortened_rows = []
        return FlowChangeEvent(FlowChangeKind.PUT, origin, raw_batch)

    def delete(self, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
        """Applies a FLOW_DELETE body and returns (number of deleted records, change events). If the body names no
        origin, deletes the keys from every flow table that is not a replica of another datacenter's."""
        origin, requested_keys = decode_delete(body)
        keys = group_by_key_length(dict.fromkeys(requested_keys))
        self.check_origin_writable(origin)
        changes: list[FlowChangeEvent] = []
        deleted = 0
        may_have_copies = self.links.neutral_renewals and (self.links.imports or self.links.tracks_changes)
        for table in self.select_tables(origin):
            for key_bytes, key_group in keys.items() if table.origin not in self.links.imports else ():
                store = table.stores.get(key_bytes)
                if store is not None:
                    rows = store.find(np.frombuffer(b"".join(key_group), store.keys.dtype))
                    rows = rows[rows >= 0]
                    ended_ms = self._date_deletions(table.origin, store, rows, 0) if may_have_copies else None
                    deleted += self.end_flows(table.origin, store, rows, FlowChangeKind.DELETE, changes, ended_ms)
        return deleted, changes

    def expire(self, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
        """Applies a FLOW_EXPIRE body: deletes the flows in its row range that have expired at its timestamp. Returns
        (number of deleted records, change events)."""
        now_ms, rows, has_pending_links = decode_expire(body)
        store, changes = self.get_store(rows.origin, rows.key_bytes), list[FlowChangeEvent]()
        if store is None:
            return 0, changes
        expired = store.find_expired(rows.first, rows.stop, now_ms)
        if self.causal_links and (has_pending_links or self.links.may_receive_old_records(rows.origin, now_ms)):
            # Another datacenter may have an older record of a closed connection, with a much later deadline.
            states = view_value_fields(store.slots[expired])["tcp_state"]
            if (closed := expired[(states >= TcpState.FIN_WAIT) & (states <= TcpState.CLOSE)]).size:
                self._add_tombstones(rows.origin, store, closed)
        return self.end_flows(rows.origin, store, expired, FlowChangeKind.EXPIRE, changes), changes

    def delete_where(self, body: bytes, now_ms: int = 0) -> tuple[int, list[FlowChangeEvent]]:
        """Applies a FLOW_DELETE_WHERE body: deletes the flows in its row range that match its filter. Returns (number
        of deleted records, change events).

        For a linked origin that is paused and not taken over, only the local replica is deleted and the flows do not
        end. Otherwise they end in all datacenters, which requires cluster version 5. `now_ms` is the time of a
        FLOW_END_WHERE."""
        rows, flow_filter = decode_delete_where(body, may_hide_status=self.protects_status)
        import_state = self.links.imports.get(rows.origin)
        if import_state is not None and not import_state.paused and not self.causal_links:
            self.check_origin_writable(rows.origin)
        store, changes = self.get_store(rows.origin, rows.key_bytes), list[FlowChangeEvent]()
        if store is None:
            return 0, changes
        if import_state is not None and (import_state.taken_over or not import_state.paused):
            ended = find_matching_rows(store, rows.first, rows.stop, flow_filter, 0)
            if import_state.taken_over:  # a flow that was written again must not match, or count, by its old record
                ended = ended[~self._mask_replaced_rows(rows.origin, store, ended)]
            times = add_saturating(store.get_updated_ms(ended), 1)
            if now_ms:
                times = np.maximum(times, self._date_deletions(rows.origin, store, ended, now_ms))
            self.end_older_records("", store.keys[ended], times, changes)
            return len(ended), changes
        superseded = store.find_superseded(rows.first, rows.stop)  # only needed while the link exists
        target_rows = np.concatenate((find_matching_rows(store, rows.first, rows.stop, flow_filter, 0), superseded))
        remove = self.end_flows if import_state is None else self.delete_rows
        is_dated = now_ms and import_state is None
        ended_ms = self._date_deletions(rows.origin, store, target_rows, now_ms) if is_dated else None
        deleted = remove(rows.origin, store, target_rows, FlowChangeKind.DELETE, changes, ended_ms)
        if import_state is not None and deleted:  # a resumed link must do a full sync
            self.links.set(rows.origin, import_state.without_replica())
        return deleted, changes

    def count_new(self, batch: bytes) -> int:
        """Returns the number of flows in a valid batch that exist under no origin. A key that occurs twice in the batch
        may count twice."""
        return sum(
            int(np.count_nonzero(~contains_keys(self.get_stores(), keys)))
            for keys in iter_batch_keys(parse_batch(batch))
        )

    def select_tables(self, origin: str) -> list[FlowTable]:
        """Returns the table of `origin` as a list, or all tables sorted by origin if `origin` is empty."""
        if not origin:
            return [self.tables[name] for name in sorted(self.tables)]
        table = self.tables.get(origin)
        return [] if table is None else [table]

    def _date_deletions(self, origin: str, store: RowStore, rows: I64, now_ms: int) -> U64:
        """Returns the timestamps for deleting rows: late enough to end their copies and all writes before `now_ms`.

        A record that another origin has replaced keeps its own timestamp, because the deletion selected that record and
        not its successor."""
        updated_ms: U64 = store.get_updated_ms(rows).astype(np.uint64)
        # A concurrent takeover may rewrite the record one millisecond later.
        ended_ms = np.maximum(add_saturating(updated_ms, 2), np.uint64(now_ms))
        return np.where(self._mask_replaced_rows(origin, store, rows), updated_ms, ended_ms)

    def _mask_replaced_rows(self, origin: str, store: RowStore, rows: I64) -> RawArray:
        """Returns a mask of the rows that lose to another origin's record that is not their copy."""
        updated_ms = store.get_updated_ms(rows)
        is_replaced = np.zeros(len(rows), np.bool_)
        for table in self.tables.values():
            if table.origin != origin and (other := table.stores.get(store.key_bytes)) is not None:
                positions, other_rows = find_live_rows(other, store.keys[rows])
                is_newer = np.greater_equal if table.origin < origin else np.greater
                wins = is_newer(other.get_updated_ms(other_rows), updated_ms[positions])
                is_replaced[positions] |= wins & ~mask_row_copies(store, rows[positions], other, other_rows)
        return is_replaced

    def end_flows(
        self,
        origin: str,
        store: RowStore,
        rows: I64,
        kind: FlowChangeKind,
        changes: list[FlowChangeEvent],
        ended_ms: U64 | None = None,
    ) -> int:
        """Deletes ended flows and also ends their older records in the tables of other datacenters."""
        count = self.delete_rows(origin, store, rows, kind, changes, ended_ms)
        if count and self.links.imports:
            event = changes[-1]
            keys = np.frombuffer(event.keys.packed, store.keys.dtype)
            updated = np.frombuffer(event.removal_times, ">u8")
            self.end_older_records(origin, keys, updated.astype(np.uint64), changes)
        return count

    def end_older_records(self, origin: str, keys: RawArray, updated_ms: U64, changes: list[FlowChangeEvent]) -> None:
        """Ends the older records that other datacenters have for flows that ended in the datacenter `origin`.

        Such a flow had moved to or through that origin, so other origins may still have records from before
        `updated_ms`. Lookups must no longer return them.

        In a table owned by this cluster, the record is deleted and the deletion is replicated to other datacenters. In
        a linked origin's table, the row is marked `SUPERSEDED` and kept until that datacenter also deletes the record,
        because it may resend the record until then."""
        for table in self.select_tables(""):
            store = table.stores.get(keys.dtype.itemsize)
            if store is None or table.origin == origin:
                continue
            rows = store.find(keys)
            positions = np.flatnonzero(rows >= 0)
            positions = positions[store.get_updated_ms(rows[positions]) < updated_ms[positions]]
            rows, first_indexes = np.unique(rows[positions], return_index=True)
            if not rows.size:
                continue
            if table.origin in self.links.imports:
                self.supersede_rows(table.origin, store, rows, updated_ms[positions[first_indexes]], changes)
            else:
                self.delete_rows(
                    table.origin, store, rows, FlowChangeKind.DELETE, changes, updated_ms[positions[first_indexes]]
                )

    def supersede_rows(
        self, origin: str, store: RowStore, rows: I64, updated_ms: U64, changes: list[FlowChangeEvent]
    ) -> None:
        """Marks rows as `SUPERSEDED`, which hides them from lookups. `rows` must not contain duplicates."""
        is_live = store.states[rows] != SUPERSEDED
        if (live_rows := rows[is_live]).size:
            self._uncount_duplicates(store, live_rows)
            self._add_tombstones(origin, store, live_rows, updated_ms[is_live])
            event = self._make_removal_event(
                FlowChangeKind.DELETE, origin, store, live_rows, store.get_updated_ms(live_rows)
            )
            changes.append(event._replace(superseded_times=updated_ms[is_live].astype(">u8").tobytes()))
        store.mark_superseded(rows, updated_ms)

    def _add_tombstones(
        self, origin: str, store: RowStore, rows: I64, ended_ms: U64 | None = None, *, is_deletion: bool = False
    ) -> None:
        # Without links, only a delayed write reads tombstones, and an expiry must not prevent that write.
        if self.entry.change_index is None and not (is_deletion and self.always_keeps_tombstones):
            return
        if not self.causal_links:
            self.tombstones.add_rows(origin, store, rows, self.entry)
        elif not is_recovery_origin(origin):
            times = store.get_updated_ms(rows) if ended_ms is None else ended_ms
            self.tombstones.add_deletions(origin, store.keys[rows], times, self.entry, store.live)

    def _uncount_duplicates(self, store: RowStore, rows: I64) -> I64:
        """Updates the duplicate count for rows that are about to be removed. Returns the rows whose flow also exists
        under another origin."""
        if self.duplicates is None or len(self.tables) == 1:
            return rows[:0]
        return self.duplicates.remove(store, rows, self.get_stores())

    def mark_origin_for_sweep(self, origin: str) -> None:
        """Flags all flows of one datacenter as stale for mark-and-sweep (`RowStore.mark_all`)."""
        for store in self.get_stores(origin):
            store.mark_all()

    def has_stale_rows(self, origin: str) -> bool:
        """Returns whether any flow of a datacenter is still flagged as stale for mark-and-sweep."""
        return any(store.marks is not None and bool(store.marks.any()) for store in self.get_stores(origin))

    def clear_stale_flags(self, origin: str) -> None:
        for store in self.get_stores(origin):
            store.marks = None

    def delete_rows(
        self,
        origin: str,
        store: RowStore,
        rows: I64,
        kind: FlowChangeKind,
        changes: list[FlowChangeEvent],
        ended_ms: U64 | None = None,
    ) -> int:
        """Deletes rows and returns the number of flows that they contained. `rows` must not contain duplicates.

        Appends an event with their keys to `changes`. `ended_ms` contains the timestamp of each deletion and is used
        from cluster version 5 onward."""
        if not rows.size:
            return 0
        is_live = store.states[rows] != SUPERSEDED if store.superseded_count else slice(None)
        live_rows = rows[is_live]
        if live_rows.size:
            ended_ms = ended_ms[is_live] if ended_ms is not None and self.causal_links else None
            shared = self._uncount_duplicates(store, live_rows)
            if kind is FlowChangeKind.DELETE:
                self._add_tombstones(origin, store, live_rows, ended_ms, is_deletion=True)
            elif shared.size and self.causal_links:
                self._add_tombstones(origin, store, shared)  # a lagging datacenter still has the expired records
            needs_timestamps = kind is not FlowChangeKind.EXPIRE or bool(self.links.imports)
            times = store.get_updated_ms(live_rows) if needs_timestamps and ended_ms is None else ended_ms
            changes.append(self._make_removal_event(kind, origin, store, live_rows, times))
        store.delete(rows)
        if not store.live:
            self.retired_stores.append(self.tables[origin].stores.pop(store.key_bytes))
            if self.holders is not None:
                self.holders.discard(origin, store.key_bytes)
        if not self.tables[origin].stores:
            del self.tables[origin]
        return len(live_rows)

    def _make_removal_event(
        self, kind: FlowChangeKind, origin: str, store: RowStore, rows: I64, times: RawArray | None
    ) -> FlowChangeEvent:
        holders = b"" if self.holders is None else self.holders.take(origin, store, rows)
        return FlowChangeEvent(
            kind,
            origin,
            keys=FlowKeyBuffer(store.keys[rows].tobytes(), store.key_bytes),
            removal_times=b"" if times is None else times.astype(">u8").tobytes(),
            holders=holders if kind is FlowChangeKind.DELETE else b"",
        )

    # --- reads

    def get(self, key: bytes, now_ms: int, origin: str, links: LinkRegistry | None = None) -> StoredFlow | None:
        """Returns a flow's newest record across all origins, or its record in `origin`.

        Ties go to the origin whose name sorts first. `links` overrides this node's clocks for linked origins. If the
        newest record has expired, the flow has ended if datacenters are linked; otherwise an older record may be
        returned. Among copies of the newest record, the longest-lived is returned (`record_copies.py`)."""
        newest: StoredFlow | None = None
        newest_value = b""
        newest_ms = -1
        for table in self.tables.values() if len(self.tables) == 1 and not origin else self.select_tables(origin):
            entry = table.get_flow(key)
            if entry is None:
                continue
            deadline_ms, updated_ms = times_ms(entry.value)
            is_expired = 0 < deadline_ms <= (links or self.links).get_origin_time_ms(table.origin, now_ms)
            if is_expired and not self.links.imports:
                continue
            if updated_ms > newest_ms:
                newest_ms = updated_ms
                newest_value = entry.value
                newest = None if is_expired else entry
            elif self.links.neutral_renewals and not is_expired and are_copies(entry.value, newest_value):
                lives_longer = newest is None or read_deadline_ms(entry.value) > read_deadline_ms(newest.value)
                newest = entry if lives_longer else newest
        return newest

    def list_chunk(
        self, flow_filter: FlowFilter, limit: int, cursor: bytes, now_ms: int
    ) -> tuple[list[StoredFlow], bytes, int]:
        """Scans one chunk of a listing and returns (matching records, next cursor, rows scanned).

        Examines at most `FLOW_CHUNK_RECORDS` rows, although an address or port search may skip over more. If the filter
        has no origin, a record is omitted when another origin has a newer one, consistent with `get`."""
        uses_search = can_use_key_search(flow_filter)
        rows_max = constants.FLOW_SEARCH_ROWS if uses_search else constants.FLOW_CHUNK_RECORDS
        row_range = self.get_next_range(cursor, flow_filter.origin, rows_max)
        if row_range is None:
            return [], b"", 0
        origin, key_bytes, first, stop = row_range
        store = self.tables[origin].stores[key_bytes]
        rows = find_candidate_rows(store, first, stop, flow_filter)
        if len(rows) > constants.FLOW_CHUNK_RECORDS:
            rows = rows[: constants.FLOW_CHUNK_RECORDS]
            row_range = row_range._replace(stop=int(rows[-1]) + 1)
        scanned = len(rows) + (stop - first) // constants.FLOW_SEARCH_ROWS_PER_RECORD if uses_search else stop - first
        is_single_origin = len(self.tables) == 1 or bool(flow_filter.origin)
        flows: list[StoredFlow] = []
        for row in filter_rows(store, rows, flow_filter, self.links.get_origin_time_ms(origin, now_ms)).tolist():
            entry = StoredFlow(origin, store.keys[row].tobytes(), store.get_value(row))
            if is_single_origin or self.get(entry.key, now_ms, "") == entry:
                flows.append(entry)
                if len(flows) >= limit:
                    return flows, self.get_next_cursor(row_range._replace(stop=row + 1), flow_filter.origin), scanned
        return flows, self.get_next_cursor(row_range, flow_filter.origin), scanned

    def scan_expired_chunk(
        self, now_ms: int, cursor: bytes, origin: str, rows_max: int
    ) -> tuple[RowRange | None, int, bytes]:
        """Scans at most `rows_max` rows of one store for expired flows. Returns (row range, number of expired flows,
        next cursor). The range is None if no rows remain."""
        row_range = self.get_next_range(cursor, origin, rows_max)
        if row_range is None:
            return None, 0, b""
        store = self.tables[row_range.origin].stores[row_range.key_bytes]
        expired_count = len(
            store.find_expired(row_range.first, row_range.stop, self.links.get_origin_time_ms(row_range.origin, now_ms))
        )
        return row_range, expired_count, self.get_next_cursor(row_range, origin)

    def scan_stale_chunk(self, cursor: bytes, origin: str, rows_max: int) -> tuple[RowRange | None, int, bytes]:
        """Finds the next row that mark-and-sweep has flagged as stale, and returns (row range that starts there, number
        of stale rows in it, next cursor). The range is None if no stale rows remain."""
        while (row_range := self.get_next_range(cursor, origin, rows_max)) is not None:
            store = self.tables[row_range.origin].stores[row_range.key_bytes]
            if store.marks is not None and store.marks[row_range.first :].any():
                first = row_range.first + int(store.marks[row_range.first :].argmax())
                row_range = row_range._replace(first=first, stop=min(first + rows_max, store.used))
                return (
                    row_range,
                    len(store.find_stale_rows(first, row_range.stop)),
                    self.get_next_cursor(row_range, origin),
                )
            cursor = self.get_next_cursor(row_range._replace(stop=store.used), origin)
            if not cursor:
                break
        return None, 0, b""

    def scan_matching_chunk(
        self, flow_filter: FlowFilter, cursor: bytes, rows_max: int, extra_origins: Collection[str] = ()
    ) -> tuple[RowRange | None, int, bytes]:
        """Scans at most `rows_max` rows of one store for matching flows, including expired ones. Returns (row range,
        number of matches, next cursor).

        The range is None if no rows remain. Linked origins are skipped unless the filter or `extra_origins` names
        them."""
        origins = {flow_filter.origin} if flow_filter.origin else self.tables.keys() - self.links.imports.keys()
        excluded_origins = self.tables.keys() - origins.union(extra_origins)
        row_range = self.get_next_range(cursor, "", rows_max, excluded_origins)
        if row_range is None:
            return None, 0, b""
        store = self.tables[row_range.origin].stores[row_range.key_bytes]
        match_count = len(find_matching_rows(store, row_range.first, row_range.stop, flow_filter, 0))
        match_count += len(store.find_superseded(row_range.first, row_range.stop)) if store.superseded_count else 0
        return row_range, match_count, self.get_next_cursor(row_range, "", excluded_origins)

    def export_chunk(
        self, flow_filter: FlowFilter, cursor: bytes, now_ms: int, rows_max: int
    ) -> tuple[str, list[bytes], bytes]:
        """Encodes the matching flows in at most `rows_max` rows of one store. Returns (origin, batches, next
        cursor)."""
        row_range = self.get_next_range(cursor, flow_filter.origin, rows_max)
        if row_range is None:
            return "", [], b""
        store = self.tables[row_range.origin].stores[row_range.key_bytes]
        rows = find_matching_rows(
            store, row_range.first, row_range.stop, flow_filter, self.links.get_origin_time_ms(row_range.origin, now_ms)
        )
        return row_range.origin, store.encode_batches(rows), self.get_next_cursor(row_range, flow_filter.origin)

    def get_next_range(
        self, cursor: bytes, only_origin: str, rows_max: int, excluded_origins: Container[str] = ()
    ) -> RowRange | None:
        """Returns the next row range to scan from a cursor, or None if no rows remain. Tables are scanned in order of
        origin name, and a table deleted since the last chunk is skipped."""
        origin, key_bytes, row = decode_cursor(cursor)
        for name in sorted(self.tables):
            if name < origin or (only_origin and name != only_origin) or name in excluded_origins:
                continue
            for width in KEY_LENGTHS:
                store = self.tables[name].stores.get(width)
                first = row if (name, width) == (origin, key_bytes) else 0
                if store is None or (name == origin and width < key_bytes) or first >= store.used:
                    continue
                return RowRange(name, width, first, min(first + rows_max, store.used))
        return None

    def get_next_cursor(self, row_range: RowRange, only_origin: str, excluded_origins: Container[str] = ()) -> bytes:
        """Returns the cursor that follows a row range, or an empty cursor if no rows remain."""
        cursor = encode_cursor_after(row_range)
        return cursor if self.get_next_range(cursor, only_origin, 1, excluded_origins) is not None else b""


def encode_cursor_after(rows: RowRange) -> bytes:
    """Encodes the cursor that follows a row range, even if no rows remain."""
    return _CURSOR.pack(_CURSOR_VERSION, rows.key_bytes, rows.stop) + rows.origin.encode()


def decode_cursor(cursor: bytes) -> tuple[str, int, int]:
    """Decodes a cursor into (origin, key length, row)."""
    if not cursor:
        return "", 0, 0
    if len(cursor) < _CURSOR.size or cursor[0] != _CURSOR_VERSION:
        raise InvalidArgument("cursor", "is not a cursor returned by a previous list request")
    _, key_bytes, row = _CURSOR.unpack_from(cursor)
    try:
        return cursor[_CURSOR.size :].decode(), key_bytes, row
    except UnicodeDecodeError as error:
        raise InvalidArgument("cursor", "is not a cursor returned by a previous list request") from error
