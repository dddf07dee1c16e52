"""State machine queries that export data to linked datacenters, and coalescing of the flow changes sent to them.

An origin's changes are coalesced so that only the last change of each flow remains. A lagging datacenter does not need
the intermediate states, and one large batch costs the subscriber much less than many small ones. Nothing is lost,
because the source's table also holds only the last state of each flow. An intermediate deletion is kept, because it
also ends older records of the flow in other origins. Large packed batches in which few flows can repeat are left
unchanged, because coalescing them would cost more than all other processing of them."""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import islice
from typing import Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument, NotFound, OutOfRange
from rocinante.flows import packed, payload
from rocinante.flows.batch import BatchKind, Mask, build_fixed_width_batch, split_payload
from rocinante.flows.columnar import is_columnar
from rocinante.flows.dtypes import FIXED_KINDS, PACKED_KINDS, SLOT_BYTES
from rocinante.flows.layout import HEADER
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.state.constants import KV_CHUNK_KEYS
from rocinante.state.datacenter_links.commands import (
    UPDATED_BYTES,
    FlowExportChunk,
    encode_key_changes,
    encode_link_flow_changes,
    encode_stick_changes,
    insert_expiry_notes,
)
from rocinante.state.datacenter_links.ended_flows import encode_ended_flows, export_ended_flows
from rocinante.state.datacenter_links.shared_digest import SharedDataDigest
from rocinante.state.replicated_keys.export import KeySyncChunk, PrefixSyncReader, WriterProgress, build_progress_frames
from rocinante.state.replicated_keys.keys import WriteConflict
from rocinante.state.replicated_keys.writes import KeyLease, decode_version_stamp, has_lease
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.state.stick_tables.link_codec import (
    SYNC_CHUNK_ROWS,
    find_last_writes,
    is_delayed_change,
    read_sync_chunk,
    refresh_entries,
)
from rocinante.tables.datacenter_links import LinkImportState, LinkPosition, LinkRegistry
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import KEY_LENGTHS, RowRange
from rocinante.tables.flow_reads import RemovalScanPage
from rocinante.tables.flows import FlowTables
from rocinante.tables.layout import OVERFLOW, SUPERSEDED
from rocinante.tables.mmap_array import I64, changed_since
from rocinante.tables.replication_history import ReplicaInfo
from rocinante.tables.rows import RawArray, RowStore, find_last_occurrences


class StickTableExportChunk(NamedTuple):
    """One exported chunk of the stick tables, with the position at which to continue (None after the last chunk)."""

    changes: bytes
    position: tuple[bytes, str, int] | None


_OVER_CURSOR: Final = b"\xff"
"""First byte of an export cursor that reads the ended flows of all origins, which are sent last. A cursor within a
table starts with its format version instead."""
_TOMBSTONE_CURSOR: Final = b"\xfe"
"""First byte of an export cursor that has finished the origin's table and reads the tombstones of removed flows."""
_TOMBSTONE_CURSOR_LAYOUT: Final = struct.Struct(">BQ")
"""Layout of a tombstone cursor: the index of the key width in `KEY_LENGTHS`, and the chunk number in the tombstone
log."""
_INCREMENTAL_SCAN_FACTOR: Final = 32
"""Factor by which an incremental export scans more rows per chunk than a full sync (about 1 ms)."""
EXPORT_OVERFLOW_BYTES: Final = 1024 * 1024
"""Approximate limit on the size of names and application data in one exported chunk. `FLOW_BATCH_ROWS` limits the
number of records."""


class LinkExportReads:
    """Mixin that provides the `StateMachine` queries for replicating flows, keys and stick tables to other
    datacenters."""

    lock: AbstractContextManager[object]
    key_reads_may_block: Callable[[], bool]
    _state: ReplicatedState

    @property
    def incarnation(self) -> int:
        """The ID by which other datacenters identify this cluster, or 0 if none has been assigned yet."""
        return self._state.tables.links.incarnation

    @property
    def imports(self) -> Mapping[str, LinkImportState]:
        """The state of replication from each remote datacenter, as an immutable mapping. Does not take the lock."""
        return self._state.tables.links.imports

    @property
    def links(self) -> LinkRegistry:
        """The state of all replication links between datacenters, including this node's local settings."""
        return self._state.tables.links

    def link_position(self, origin: str) -> tuple[int, LinkPosition]:
        """Returns this cluster's applied log index, and the position up to which a remote datacenter's changes have
        been imported."""
        with self.lock:
            return self._state.index, self.imports.get(origin, LinkImportState()).link_position

    def describe_replica(self, origin: str) -> ReplicaInfo:
        """Describes this cluster's replica of another datacenter's flows. A replica relayed through a third datacenter
        has no position in the owning datacenter's log."""
        imported = self.imports.get(origin)
        return imported.replica_info if imported is not None and imported.source == origin else ReplicaInfo()

    def covers_replica(self, replica: ReplicaInfo) -> bool:
        """Returns whether this cluster's local flows include every change in another datacenter's replica of them."""
        with self.lock:
            links, index = self._state.tables.links, self._state.index
            if replica.sync_position is not None and not any(
                links.history.covers_position(position, links.incarnation, index)
                for position in (replica.sync_position, replica.mark_partial(replica.sync_position))
            ):
                return False
            positions = (*replica.history[-1:], *replica.recovered_positions[-1:])
            return not positions or any(
                links.history.covers_position(position, links.incarnation, index) for position in positions
            )

    # --- Replicated keys

    @property
    def replicated_prefixes(self) -> tuple[bytes, ...]:
        """The prefixes of the replicated keys. Keys are shared with the datacenters that configure the same
        prefixes."""
        return self._state.replicated_keys.prefixes

    @property
    def key_bytes(self) -> int:
        """The approximate size of all keys, including their history."""
        return self._state.store.keys.size_bytes

    @property
    def imported_key_bytes(self) -> int:
        """See `ReplicatedKeys.imported_bytes`."""
        return self._state.replicated_keys.imported_bytes

    @property
    def prefixes_changed_index(self) -> int:
        """The log index at which the replicated prefixes last changed."""
        return self._state.replicated_keys.prefixes_changed_index

    @property
    def keys_changed_index(self) -> int:
        """The log index at which replicated keys or their replication metadata last changed. It may be too high, but is
        never too low."""
        return self._state.tables.links.last_key_change_index

    @property
    def key_writers(self) -> Mapping[int, str]:
        """The datacenter name of every cluster that has written replicated keys. Entries are never removed."""
        return self._state.replicated_keys.writer_datacenters

    @property
    def key_conflict_counts(self) -> Mapping[str, int]:
        """The number of write conflicts with each other datacenter. Two writes conflict if neither writer had seen the
        other's write."""
        return self._state.replicated_keys.conflict_counts

    def key_conflicts(self) -> tuple[WriteConflict, ...]:
        """Returns the most recent write conflicts on replicated keys (at most `LINK_CONFLICTS_MAX`), newest first."""
        with self.lock:
            return tuple(reversed(self._state.replicated_keys.conflicts))

    def scan_leased_keys(self, datacenter: str) -> Iterator[dict[bytes, KeyLease]]:
        """Yields the replicated keys whose leases belong to `datacenter`, with those leases. Each step scans a
        bounded number of keys, and may find none."""
        keys = self._state.replicated_keys
        with self.lock:
            frozen = [prefix_state.live_stamps.freeze() for prefix_state in keys.prefix_states.values()]
        items = (item for live_stamps in frozen for item in live_stamps.items())
        while chunk := list(islice(items, KV_CHUNK_KEYS)):
            stamps = [(key, decode_version_stamp(encoded)) for key, encoded in chunk if has_lease(encoded)]
            yield {
                key: stamp.lease for key, stamp in stamps if stamp.lease and keys.get_lease_owner(stamp) == datacenter
            }

    def shared_digest(self, data_slice: pb.LinkSlice, now_ms: int) -> SharedDataDigest:
        """Returns an object that computes the digest of a slice of the replicated keys and stick entries."""
        return SharedDataDigest(self._state, self.lock, data_slice, now_ms)

    def start_key_export(self, prefix: bytes) -> PrefixSyncReader:
        """Starts exporting all keys under a replicated prefix, to be read with `next_key_chunk`. Raises NotFound if the
        prefix is not replicated."""
        while self._state.store.run_deletion_step():  # the export must include the stamps of all earlier deletions
            pass
        with self.lock:
            state = self._state
            if prefix not in state.replicated_keys.prefix_states:
                raise NotFound(f"keys: prefix {prefix!r:.80} is no longer replicated")
            return PrefixSyncReader(state.store, state.replicated_keys, prefix)

    def next_key_chunk(self, table: PrefixSyncReader) -> KeySyncChunk | None:
        """Returns the next chunk of a key export, or None when the export is complete."""
        if self.key_reads_may_block():
            table.prefetch_chunk(self.lock)
        with self.lock:
            return table.get_chunk(self._state.index)

    def encode_key_progress(self, seen: WriterProgress) -> bytes:
        """Encodes, for each writer, the last key write that the subscriber has once it has applied all
        preceding changes."""
        return encode_key_changes(build_progress_frames(seen, self._state.replicated_keys))

    # --- Flows

    def origin_now_ms(self, origin: str, now_ms: int) -> int:
        """Returns the time against which the deadlines of a datacenter's flows are checked. `now_ms` is the local
        cluster time."""
        return self._state.tables.links.get_origin_time_ms(origin, now_ms)

    def has_origin_time(self, origin: str) -> bool:
        """Returns whether a remote datacenter has reported its clock, which is then used to expire its flows
        (`origin_now_ms`)."""
        return self.imports.get(origin, LinkImportState()).source_ms != 0

    def required_import_index(self, origin: str, index: int) -> int:
        """Returns the log index up to which a replica must have been replicated to contain a datacenter's flow changes
        as of `index`.

        A link reports its progress with each change, but otherwise only periodically. If nothing has changed recently,
        the result is therefore the index of the last change."""
        is_applied = self._state.index >= index  # read first, so that all changes up to the index are included
        links = self._state.tables.links
        changed = max(
            links.last_change_indexes.get(origin, 0), links.last_superseded_index, links.last_stick_change_index
        )
        return min(index, changed) if is_applied and changed else index

    def next_stale_rows(self, origin: str, cursor: bytes = b"") -> RemovalScanPage:
        """Returns the next row range with stale flows, which the last full sync did not include, for deletion by a
        LINK_SWEEP command while `LinkImportState.sweeping` is set. The range is None if no stale rows remain. Raises
        InvalidArgument for an invalid cursor."""
        with self.lock:
            tables = self._state.tables
            if origin not in tables.links.imports or not tables.links.imports[origin].sweeping:
                return RemovalScanPage(None, 0, b"")
            return RemovalScanPage(*tables.scan_stale_chunk(cursor, origin, limits.EXPIRE_ROWS))

    def has_changes_since(self, origin: str, since: int) -> bool:
        """Returns whether a datacenter's changes since this log index can be exported incrementally by
        `export_flow_chunk` and `export_stick_chunk`."""
        with self.lock:
            state = self._state
            return since <= state.index and state.tables.tombstones.is_complete_since(origin, since, state.index)

    def export_flow_chunk(
        self, origin: str, cursor: bytes = b"", now_ms: int = 0, since: int = 0, subscriber: str = ""
    ) -> FlowExportChunk:
        """Exports the next chunk of one datacenter's flows as encoded changes, with at most `FLOW_BATCH_ROWS` records
        and about 1 MiB.

        `now_ms` is the local cluster time, or 0 for the time of the last CLOCK command. With `since`, only flows that
        changed after that log index are exported, followed by the flows removed since then. The tombstones of the
        `subscriber`'s own flows are left out.

        Raises InvalidArgument for an invalid cursor or an empty origin. Raises OutOfRange if the tombstones no longer
        reach back to `since`."""
        if not origin:
            raise InvalidArgument("origin", "is empty")
        with self.lock:
            tables, index = self._state.tables, self._state.index
            now_ms = tables.links.get_origin_time_ms(origin, now_ms or self._state.now_ms)
            if since and not tables.tombstones.is_complete_since(origin, since, index):
                raise OutOfRange(f"since: the deletions of origin {origin} since index {since} are no longer available")
            # Send deletions before `SUPERSEDED` rows. Otherwise, ending a newer record would expose an older, deleted
            # one.
            has_other_tombstones = any(name not in (origin, subscriber) for name, _ in tables.tombstones.list_logs())
            final_cursor = _OVER_CURSOR if tables.count_superseded() or has_other_tombstones else b""
            if cursor.startswith(_TOMBSTONE_CURSOR):
                changes, records, cursor = _export_tombstone_chunk(tables, origin, since, index, cursor)
                return FlowExportChunk(index, now_ms, changes, records, cursor or final_cursor)
            if cursor.startswith(_OVER_CURSOR):
                changes, records, cursor = export_ended_flows(tables, origin, subscriber, cursor[1:], since, index)
                return FlowExportChunk(index, now_ms, changes, records, cursor and _OVER_CURSOR + cursor)
            # A full sync also includes tombstones, because a record that is merely missing does not end older records.
            has_tombstones = since or (
                self._state.cluster_version.causal_links and tables.tombstones.has_origin(origin)
            )
            rows_max = limits.FLOW_BATCH_ROWS * (_INCREMENTAL_SCAN_FACTOR if since else 1)
            row_range, batches = tables.get_next_range(cursor, origin, rows_max), list[bytes]()
            cursor = b""
            if row_range is not None:
                store = tables.tables[origin].stores[row_range.key_bytes]
                rows = store.find_live(row_range.first, row_range.stop)
                if since:
                    rows = rows[changed_since(store.change_indexes[rows], since, index)]
                rows, stop = _truncate_to_chunk(store, rows, row_range.stop)
                batches = store.encode_batches(rows)
                cursor = tables.get_next_cursor(row_range._replace(stop=stop), origin)
        puts = (FlowChangeEvent(FlowChangeKind.PUT, origin, packed(batch)) for batch in batches)
        return FlowExportChunk(
            index,
            now_ms,
            *encode_link_flow_changes(puts),
            cursor or (_TOMBSTONE_CURSOR if has_tombstones else final_cursor),
        )

    def encode_ended_flows(self, origin: str, change: FlowChangeEvent) -> tuple[bytes, int]:
        """Encodes the flows of a change that have ended in all datacenters. Returns (data, number of records)."""
        keys = np.frombuffer(change.keys.packed, f"V{change.keys.key_bytes}")
        with self.lock:
            return encode_ended_flows(self._state.tables, origin, keys, np.frombuffer(change.superseded_times, ">u8"))

    def add_expiry_notes(self, changes: bytes) -> bytes:
        """Returns encoded changes with a note for each deletion that results from an expiry."""

        def mask_expiries(keys: RawArray, ended_ms: RawArray) -> Mask:
            with self.lock:
                return self._state.tables.tombstones.mask_expiries(keys, ended_ms)

        return insert_expiry_notes(changes, mask_expiries)

    def export_new_flows_chunk(self, origin: str, cursor: bytes, since: int) -> FlowExportChunk:
        """Exports the next chunk of local flows that were written after the log index `since` (0 for all). Flows
        restored from a backup or replica are omitted, as are deletions."""
        with self.lock:
            tables, index = self._state.tables, self._state.index
            row_range = tables.get_next_range(cursor, origin, limits.FLOW_BATCH_ROWS)
            if row_range is None:
                return FlowExportChunk(index, self._state.now_ms, b"", 0, b"")
            store = tables.tables[origin].stores[row_range.key_bytes]
            rows = store.find_live(row_range.first, row_range.stop)
            rows = rows[~store.are_stale(rows)]
            if since:
                rows = rows[changed_since(store.change_indexes[rows], since, index)]
            rows, stop = _truncate_to_chunk(store, rows, row_range.stop)
            batches, cursor = store.encode_batches(rows), tables.get_next_cursor(row_range._replace(stop=stop), origin)
        puts = (FlowChangeEvent(FlowChangeKind.PUT, origin, packed(batch)) for batch in batches)
        return FlowExportChunk(index, self._state.now_ms, *encode_link_flow_changes(puts), cursor)

    def flow_row_ranges(self, origin: str) -> list[RowRange]:
        """Splits the rows of one datacenter's flow table into ranges that are small enough for one command each."""
        with self.lock:
            sizes = [(store.key_bytes, store.used) for store in self._state.tables.get_stores(origin)]
        step = limits.EXPIRE_ROWS
        return [RowRange(origin, width, first, first + step) for width, used in sizes for first in range(0, used, step)]

    def export_stick_chunk(
        self, position: tuple[bytes, str, int] | None, now_ms: int, since: int = 0
    ) -> StickTableExportChunk:
        """Exports the next chunk of the stick tables as encoded changes. With `since`, only entries that changed after
        that log index are included."""
        with self.lock:
            changes, position = read_sync_chunk(self._state.sticks, position, now_ms, since, self._state.index)
        return StickTableExportChunk(encode_stick_changes(changes), position)

    def encode_stick_updates(self, changes: Iterable[StickTableChange], now_ms: int) -> bytes:
        """Encodes stick table changes for another datacenter, giving each entry its current remaining lifetime."""
        current, newer = list[StickTableChange](), list[StickTableChange]()
        late: dict[tuple[bytes, str], list[StickTableChange]] = {}
        for change in changes:
            if is_delayed_change(change, now_ms + self.links.max_skew_ms):
                late.setdefault((change.definition, change.source), []).append(change)
            else:
                current.append(change)
        for table_changes in late.values():  # look up and send each entry once, however often it was written
            written = find_last_writes(table_changes)
            for start in range(0, len(written.keys), SYNC_CHUNK_ROWS):
                chunk = written.get_chunk(start)
                with self.lock:
                    refreshed = refresh_entries(self._state.sticks, table_changes, chunk, now_ms)
                current += refreshed.unchanged
                newer += refreshed.rewritten
        return encode_stick_changes([*current, *newer])


def _export_tombstone_chunk(
    tables: FlowTables, origin: str, since: int, index: int, cursor: bytes
) -> tuple[bytes, int, bytes]:
    """Exports the next chunk of flows that were removed locally but may still be in a replica as of `since`. Returns
    (changes, number of records, cursor)."""
    first_width, page_number = _TOMBSTONE_CURSOR_LAYOUT.unpack_from(cursor, 1) if len(cursor) > 1 else (0, 0)
    for width_index in range(first_width, len(KEY_LENGTHS)):
        key_bytes = KEY_LENGTHS[width_index]
        page = tables.tombstones.read_page((origin, key_bytes), since, index, page_number)
        keys, updated_ms = page.keys, page.updated_ms
        store = tables.get_store(origin, key_bytes)
        if store is not None and len(keys):
            rows = store.find(keys)
            is_removed = (rows < 0) | (store.states[rows] == SUPERSEDED)
            keys, updated_ms = keys[is_removed], updated_ms[is_removed]
        page_number = page.next_chunk
        # A subscriber applies the first tombstone of a key, which may only record that its deadline was shortened.
        last = find_last_occurrences(keys)
        keys = keys[last]
        updated_ms = updated_ms[last]
        next_position = (width_index, page_number) if page_number else (width_index + 1, 0)
        if len(keys) or page_number:
            cursor = (
                _TOMBSTONE_CURSOR + _TOMBSTONE_CURSOR_LAYOUT.pack(*next_position)
                if next_position[0] < len(KEY_LENGTHS)
                else b""
            )
            return *encode_link_flow_changes(_build_delete_changes(origin, key_bytes, keys, updated_ms)), cursor
    return b"", 0, b""


def _build_delete_changes(
    origin: str, key_bytes: int, keys: RawArray, updated_ms: RawArray
) -> Iterator[FlowChangeEvent]:
    for start in range(0, len(keys), BATCH_RECORDS):
        batch_slice = slice(start, start + BATCH_RECORDS)
        packed_keys = FlowKeyBuffer(keys[batch_slice].tobytes(), key_bytes)
        yield FlowChangeEvent(
            FlowChangeKind.DELETE, origin, keys=packed_keys, removal_times=updated_ms[batch_slice].tobytes()
        )


def _truncate_to_chunk(store: RowStore, rows: I64, stop: int) -> tuple[I64, int]:
    """Truncates `rows` to one export chunk, and returns them with the row at which to continue. A chunk has at most
    `FLOW_BATCH_ROWS` rows and about `EXPORT_OVERFLOW_BYTES` of variable-length values."""
    if len(rows) > limits.FLOW_BATCH_ROWS:
        rows = rows[: limits.FLOW_BATCH_ROWS]
        stop = int(rows[-1]) + 1
    if store.overflow:
        size = 0
        for number in np.flatnonzero(store.states[rows] == OVERFLOW).tolist():
            size += len(store.overflow[int(rows[number])])
            if size >= EXPORT_OVERFLOW_BYTES:
                return rows[: number + 1], int(rows[number]) + 1
    return rows, stop


_KEY_BYTES_BY_KIND: Final = FIXED_KINDS | PACKED_KINDS
"""Key width in bytes for each batch kind."""
BATCH_RECORDS: Final = 32_768
"""Maximum number of records in one change. Twice as many IPv6 records would exceed `FLOW_BATCH_BYTES_MAX`."""

LARGE_BATCH_RECORDS: Final = 512
"""Average number of records per batch from which applying an extra batch is cheaper than coalescing it."""
SPARSE_CHANGE_DIVISOR: Final = 4
"""If at most 1/N of an origin's flows have changed, few of them are assumed to have changed twice. This is N."""


def coalesce_flow_changes(changes: Sequence[FlowChangeEvent], flows: int = 0) -> Sequence[FlowChangeEvent]:
    """Coalesces flow changes into fewer changes with the same effect.

    `changes` must belong to one origin and be in the order applied. `flows` is the origin's approximate flow count.
    Batches with names or application data are left unchanged, and the changes before and after them are coalesced
    separately."""
    records = sum(map(_count_records, changes))
    is_large = records >= LARGE_BATCH_RECORDS * len(changes) and records * SPARSE_CHANGE_DIVISOR <= flows
    if is_large and all(is_columnar(change.raw_batch) for change in changes if change.raw_batch):
        return changes
    result: list[FlowChangeEvent] = []
    pending: list[FlowChangeEvent] = []
    for change in changes:
        if change.raw_batch and _batch_kind(change) == BatchKind.VARIABLE:
            result += (*_coalesce_fixed_width(pending), change)
            pending = []
        elif change.kind is not FlowChangeKind.EXPIRE:
            pending.append(change)
    return [*result, *_coalesce_fixed_width(pending)]


def _count_records(change: FlowChangeEvent) -> int:
    return int(HEADER.unpack_from(change.raw_batch)[-1]) if change.raw_batch else len(change.keys)


def _coalesce_fixed_width(changes: Sequence[FlowChangeEvent]) -> Sequence[FlowChangeEvent]:
    if len(changes) < 2:
        return changes
    deletes: list[FlowChangeEvent] = []
    puts: list[FlowChangeEvent] = []
    for key_bytes in KEY_LENGTHS:
        same_width = [change for change in changes if _key_width(change) == key_bytes]
        if len(same_width) < 2:
            (puts if same_width and same_width[0].kind is FlowChangeKind.PUT else deletes).extend(same_width)
            continue
        for change in _keep_last_changes(same_width, key_bytes):
            (puts if change.kind is FlowChangeKind.PUT else deletes).append(change)
    return [*deletes, *puts]


def _batch_kind(change: FlowChangeEvent) -> int:
    kind: int = HEADER.unpack_from(change.raw_batch)[2]
    return kind


def _key_width(change: FlowChangeEvent) -> int:
    if change.kind is not FlowChangeKind.PUT:
        return change.keys.key_bytes
    return _KEY_BYTES_BY_KIND[_batch_kind(change)]


def _keep_last_changes(changes: Sequence[FlowChangeEvent], key_bytes: int) -> Iterator[FlowChangeEvent]:
    """Yields the last deletion of each deleted flow, then the last write of each flow that was not deleted
    afterward."""
    origin = changes[0].origin
    slot_bytes = SLOT_BYTES[key_bytes]
    keys = []
    values = []
    is_put = []
    for change in changes:
        if change.kind is FlowChangeKind.PUT:
            change_keys, slots = split_payload(payload(change.batch), key_bytes)
        else:
            change_keys = np.frombuffer(change.keys.packed, f"V{key_bytes}")
            # For a deletion, the slot holds the timestamp of the removed record instead of a value.
            slots = np.zeros((len(change_keys), slot_bytes), np.uint8)
            if change.removal_times:
                slots[:, :UPDATED_BYTES] = np.frombuffer(change.removal_times, np.uint8).reshape(-1, UPDATED_BYTES)
            slots = slots.reshape(-1).view(f"V{slot_bytes}")
        keys.append(change_keys)
        values.append(slots)
        is_put.append(np.full(len(change_keys), change.kind is FlowChangeKind.PUT))
    all_keys = np.concatenate(keys)
    all_values = np.concatenate(values)
    put_mask = np.concatenate(is_put)
    last, delete_indexes = find_last_occurrences(all_keys), np.flatnonzero(~put_mask)
    last_deletes = delete_indexes[find_last_occurrences(all_keys[delete_indexes])]
    times = all_values[last_deletes].view(np.uint8).reshape(-1, slot_bytes)[:, :UPDATED_BYTES]
    yield from _build_delete_changes(origin, key_bytes, all_keys[last_deletes], times)
    written = last[put_mask[last]]
    for start in range(0, len(written), BATCH_RECORDS):
        rows = written[start : start + BATCH_RECORDS]
        yield FlowChangeEvent(
            FlowChangeKind.PUT, origin, packed(build_fixed_width_batch(all_keys[rows], all_values[rows]))
        )
