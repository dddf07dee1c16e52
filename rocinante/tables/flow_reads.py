"""Flow read methods shared by `StateMachine` and the client's mirror.

Each method holds the state machine's lock for a bounded time. Methods that scan many flows work in chunks."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Concatenate, Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowFilter
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.flows.key import alternate_key, unmap_key
from rocinante.flows.layout import KEY_V6_BYTES
from rocinante.tables import constants
from rocinante.tables.aggregation import (
    ORDERS,
    FlowGroup,
    FlowSample,
    RankedFlow,
    count_by_group,
    count_matching,
    find_latest_deadline,
    find_top_flows,
    get_sample_stratum_rows,
    plan_sample_chunks,
    sample_chunk,
)
from rocinante.tables.backend_flows import BackendFlowGroup, BackendSelection, count_backend_flows
from rocinante.tables.flow_commands import RowRange
from rocinante.tables.flow_lookup import BulkFlowLookup, BulkLookupResult, parse_packed_keys
from rocinante.tables.flow_rows import StoredFlow, can_use_key_search, group_by_key_length, parse_batch
from rocinante.tables.flows import FlowTables, encode_cursor_after
from rocinante.tables.rows import ROW_OVERHEAD_BYTES, RawArray
from rocinante.tables.service_sizes import count_new_by_label, estimate_service_sizes
from rocinante.tables.status_records import count_status_records, split_at_status_rows

_BULK_LOOKUP_KEYS_MIN: Final = 8
"""Minimum number of keys for a vectorized lookup. Fewer keys are faster to look up individually."""


def _lookup_chunk(tables: FlowTables, lookup: BulkFlowLookup, origin: str, first: int) -> None:
    lookup.lookup_chunk(tables.select_tables(origin), first, first + constants.FLOW_CHUNK_RECORDS)


def _select_top_flows(candidates: list[RankedFlow], limit: int) -> list[RankedFlow]:
    return sorted(candidates, key=lambda candidate: candidate.sort_value, reverse=True)[:limit]


class AppliedPosition(NamedTuple):
    """Index and term of the last applied log entry."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    term: int


class StoredFlowPage(NamedTuple):
    """One page of a flow listing. An empty `cursor` marks the last page. Otherwise continue with the cursor, even if
    the page is short or empty."""

    flows: list[StoredFlow]
    cursor: bytes
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    """The applied log index when the scan for this page started."""


class RemovalScanPage(NamedTuple):
    """Result of one step of a scan for flows to remove: the scanned row range (None if no rows remain) and the number
    of flows to remove from it. An empty `cursor` means that all tables have been scanned."""

    rows: RowRange | None
    flow_count: int
    cursor: bytes


class FlowReadMixin:
    """Mixin that provides flow lookups, listings, counts and samples over `FlowTables`."""

    lock: AbstractContextManager[object]
    _tables: FlowTables
    _position: AppliedPosition

    def _call_locked[**P, T](
        self, func: Callable[Concatenate[FlowTables, P], T], *args: P.args, **options: P.kwargs
    ) -> T:
        """Calls `func` with the flow tables while holding the state machine's lock."""
        with self.lock:
            return func(self._tables, *args, **options)

    def get_flows(self, keys: Iterable[bytes], now_ms: int, origin: str = "") -> list[StoredFlow | None]:
        """Returns each key's newest flow record across all datacenters, or its record in the datacenter `origin`; None
        if it is missing or expired. Also finds IPv4 flows that were stored with IPv4-mapped addresses."""
        plain_keys = [unmap_key(key) for key in keys]
        entries = self._get_flows(plain_keys, now_ms, origin)
        alternates = {
            position: alternate_key(plain_keys[position]) for position, entry in enumerate(entries) if entry is None
        }
        alternates = {position: key for position, key in alternates.items() if key}
        if alternates:
            for position, entry in zip(
                alternates, self._get_flows(list(alternates.values()), now_ms, origin), strict=True
            ):
                entries[position] = entry
        return entries

    def has_flows_of_others(self, origin: str) -> bool:
        """Returns whether any flow has another origin. It takes no lock."""
        tables = self._tables.tables
        return len(tables) > (origin in tables)

    def has_ipv6_flows(self) -> bool:
        """Returns whether any flow has an IPv6 key, which may be IPv4-mapped. Takes no lock."""
        return any(store.key_bytes == KEY_V6_BYTES for store in self._tables.get_stores())

    def resolve_stored_flow_keys(self, keys: Iterable[bytes], origin: str = "") -> list[bytes]:
        """Returns the keys needed to delete these flows, including the IPv4-mapped key of any flow that was stored
        under one."""
        plain = [unmap_key(key) for key in keys]
        alternates = [key for key in map(alternate_key, plain) if key]
        stored = self._get_flows(alternates, 0, origin) if alternates else []
        return plain + [entry.key for entry in stored if entry is not None]

    def _get_flows(self, plain_keys: Sequence[bytes], now_ms: int, origin: str) -> list[StoredFlow | None]:
        if len(plain_keys) < _BULK_LOOKUP_KEYS_MIN:
            return self._call_locked(lambda tables: [tables.get(key, now_ms, origin) for key in plain_keys])
        by_key: dict[bytes, StoredFlow] = {}
        for key_bytes, keys in group_by_key_length(dict.fromkeys(plain_keys)).items():
            packed = np.frombuffer(b"".join(keys), f"V{key_bytes}")
            by_key.update(self._run_bulk_lookup(packed, now_ms, origin, enforce_size_limit=False).iter_flows())
        return list(map(by_key.get, plain_keys))

    def lookup_packed_flows(self, packed_keys: bytes, now_ms: int, origin: str = "") -> BulkLookupResult:
        """Looks up flows like `get_flows`, but for concatenated keys of one address family (all 16 or all 40 bytes
        long).

        Raises InvalidArgument that identifies the invalid key, or ResourceExhausted if the variable-length records
        exceed `FLOW_LOOKUP_VARIABLE_BYTES_MAX`."""
        lookup = self._run_bulk_lookup(parse_packed_keys(packed_keys), now_ms, origin)
        alternates = self._call_locked(lambda tables: lookup.get_alternate_keys(tables.select_tables(origin)))
        if alternates is not None:
            positions, keys = alternates
            lookup.merge_alternate_results(self._run_bulk_lookup(keys, now_ms, origin), positions)
            lookup.check_response_size()
        return lookup.build_result()

    def _run_bulk_lookup(
        self, keys: RawArray, now_ms: int, origin: str, *, enforce_size_limit: bool = True
    ) -> BulkFlowLookup:
        """Runs a bulk lookup in chunks. With `enforce_size_limit`, the records must fit in one response."""
        lookup = BulkFlowLookup(keys, now_ms, self._tables.links)
        for first in range(0, len(keys), constants.FLOW_CHUNK_RECORDS):
            self._call_locked(_lookup_chunk, lookup, origin, first)
            if enforce_size_limit:
                lookup.check_response_size()
        return lookup

    def list_flows(self, flow_filter: FlowFilter, limit: int, cursor: bytes, now_ms: int) -> StoredFlowPage:
        """Returns a page of flows, ordered by origin and row. `flows.py` describes the consistency guarantees.

        Raises InvalidArgument if the cursor is invalid or `limit` is not between 1 and `FLOW_LIST_RECORDS_MAX`."""
        if not 1 <= limit <= limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"{limit} is not in 1 to {limits.FLOW_LIST_RECORDS_MAX}")
        flows: list[StoredFlow] = []
        scanned = 0
        index = self._position.index
        while True:
            chunk, cursor, count = self._call_locked(
                FlowTables.list_chunk, flow_filter, limit - len(flows), cursor, now_ms
            )
            flows += chunk
            scanned += count
            if not cursor or len(flows) >= limit or scanned >= constants.FLOW_SCAN_RECORDS_MAX:
                return StoredFlowPage(flows, cursor, index)

    def scan_expired_flows(
        self, now_ms: int, cursor: bytes = b"", *, rows_max: int = constants.FLOW_EXPIRE_ROWS_MAX, origin: str = ""
    ) -> RemovalScanPage:
        """Scans up to `rows_max` rows for expired flows, to prepare a FLOW_EXPIRE command.

        An empty `origin` scans all origins in turn. Raises InvalidArgument."""
        if not 1 <= rows_max <= constants.FLOW_EXPIRE_ROWS_MAX:
            raise InvalidArgument("rows_max", f"{rows_max} is not in 1 to {constants.FLOW_EXPIRE_ROWS_MAX}")
        return RemovalScanPage(*self._call_locked(FlowTables.scan_expired_chunk, now_ms, cursor, origin, rows_max))

    def scan_matching_flows(
        self, flow_filter: FlowFilter, cursor: bytes = b"", extra_origins: Collection[str] = ()
    ) -> RemovalScanPage:
        """Scans up to `FLOW_EXPIRE_ROWS_MAX` rows for flows that match a filter, to prepare a FLOW_DELETE_WHERE
        command. Raises InvalidArgument if the cursor is invalid."""
        return RemovalScanPage(
            *self._call_locked(
                FlowTables.scan_matching_chunk, flow_filter, cursor, constants.FLOW_EXPIRE_ROWS_MAX, extra_origins
            )
        )

    def split_at_status_records(self, flow_filter: FlowFilter, rows: RowRange) -> list[RowRange]:
        """Returns the parts of a row range that contain all matches of a filter except for the status records."""
        with self.lock:
            store = self._tables.get_store(rows.origin, rows.key_bytes)
            return [] if store is None else split_at_status_rows(store, rows, flow_filter)

    def count_flow_groups_in_range(
        self, flow_filter: FlowFilter, rows: RowRange, now_ms: int = 0, *, with_listings: bool = False
    ) -> Counter[FlowGroup]:
        """Counts the matching flows in a row range by backend and TCP state."""
        return self._call_locked(count_by_group, rows, flow_filter, now_ms, with_listings=with_listings)

    def count_flows_by_group(self, flow_filter: FlowFilter, now_ms: int) -> Counter[FlowGroup]:
        """Counts all matching flows by backend and TCP state. A flow stored under several linked origins counts
        once."""
        return sum(self.count_flow_groups_by_origin(flow_filter, now_ms).values(), Counter())

    def count_flow_groups_by_origin(self, flow_filter: FlowFilter, now_ms: int) -> dict[str, Counter[FlowGroup]]:
        """Like `count_flows_by_group`, but apart for each datacenter that has the newest record of a flow."""
        counts: dict[str, Counter[FlowGroup]] = {}
        for row_range in self._iter_row_ranges(flow_filter):
            found = self.count_flow_groups_in_range(flow_filter, row_range, now_ms)
            counts.setdefault(row_range.origin, Counter()).update(found)
        return counts

    def count_backend_flows(self, backends: Collection[Backend], now_ms: int) -> Iterator[BackendFlowGroup]:
        """Yields the open flows of these backends, apart from sessions, in groups that can repeat. Groups of other
        backends can occur too. A flow stored under several linked origins counts once."""
        selection = BackendSelection(backends)
        for rows in self._iter_row_ranges(FlowFilter()):
            yield from self._call_locked(count_backend_flows, rows, selection, now_ms)

    def find_latest_flow_deadline(self, flow_filter: FlowFilter, now_ms: int) -> int:
        """Returns the latest time at which a matching flow expires, or 0 if none does."""
        ranges = self._iter_row_ranges(flow_filter)
        return max((self._call_locked(find_latest_deadline, rows, flow_filter, now_ms) for rows in ranges), default=0)

    def get_top_flows(self, flow_filter: FlowFilter, order: str, limit: int, now_ms: int) -> list[StoredFlow]:
        """Returns the top `limit` matching flows (at most `FLOW_LIST_RECORDS_MAX`), sorted by one of `ORDERS`. Raises
        InvalidArgument."""
        if order not in ORDERS:
            raise InvalidArgument("order", f"{order!r} is not one of {', '.join(ORDERS)}")
        if not 1 <= limit <= limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"{limit} is not in 1 to {limits.FLOW_LIST_RECORDS_MAX}")
        ranks = limit
        while True:
            candidates = self._rank_records(flow_filter, order, ranks, now_ms)
            entries = self._get_flows([candidate.key for candidate in candidates], now_ms, flow_filter.origin)
            # As in a listing, omit a record if another origin has a newer one.
            top_flows = [
                entry
                for candidate, entry in zip(candidates, entries, strict=True)
                if entry and entry.origin == candidate.origin
            ]
            if len(top_flows) >= limit or len(candidates) < ranks:
                return top_flows[:limit]
            ranks *= 2

    def _rank_records(self, flow_filter: FlowFilter, order: str, limit: int, now_ms: int) -> list[RankedFlow]:
        """Returns the top `limit` matching records. A flow can have one for each origin."""
        candidates: list[RankedFlow] = []
        threshold = -math.inf
        for row_range in self._iter_row_ranges(flow_filter):
            candidates += self._call_locked(
                find_top_flows, row_range, flow_filter, now_ms, order, threshold=threshold, limit=limit
            )
            if len(candidates) >= 2 * limit:
                candidates = _select_top_flows(candidates, limit)
                threshold = candidates[-1].sort_value
        return _select_top_flows(candidates, limit)

    def count_matching_flows(self, flow_filter: FlowFilter, now_ms: int) -> int:
        """Counts the flows that match a filter. A flow stored under several linked origins counts once."""
        return sum(
            self._call_locked(count_matching, rows, flow_filter, now_ms) for rows in self._iter_row_ranges(flow_filter)
        )

    def sample_flows(self, size_max: int, now_ms: int) -> tuple[int, list[FlowSample]]:
        """Samples at most `size_max` flows. Returns the number of table rows that each sampled row represents, and the
        samples."""
        stratum_rows = self._call_locked(get_sample_stratum_rows, size_max)
        samples = [
            self._call_locked(sample_chunk, chunk, stratum_rows, now_ms)
            for chunk in self._call_locked(plan_sample_chunks, stratum_rows)
        ]
        return stratum_rows, [sample for sample in samples if sample is not None and len(sample.rows)]

    def _iter_row_ranges(self, flow_filter: FlowFilter) -> Iterator[RowRange]:
        """Yields the row ranges that may contain matching flows, sized to take about a millisecond each."""
        rows_max = constants.FLOW_SEARCH_ROWS if can_use_key_search(flow_filter) else limits.FLOW_BATCH_ROWS
        cursor = b""
        while (rows := self._call_locked(FlowTables.get_next_range, cursor, flow_filter.origin, rows_max)) is not None:
            yield rows
            cursor = encode_cursor_after(rows)

    def export_flow_batches(
        self, flow_filter: FlowFilter, cursor: bytes, now_ms: int
    ) -> tuple[str, list[bytes], bytes]:
        """Returns (origin, batches, next cursor) for the matching flows in up to `FLOW_BATCH_ROWS` rows of one origin.

        An empty cursor marks the end. Unlike a listing, the export includes every origin's record of a flow. Raises
        InvalidArgument if the cursor is invalid."""
        return self._call_locked(FlowTables.export_chunk, flow_filter, cursor, now_ms, limits.FLOW_BATCH_ROWS)

    def count_flow_rows(self, origin: str = "") -> int:
        """Returns the number of rows that a full scan of one datacenter's flows reads. An empty `origin` means all
        datacenters."""
        return self._tables.count_used_rows(origin)

    def count_new_flows(self, batch: bytes) -> int:
        """Returns the number of flows that writing a valid batch would add."""
        with self.lock:
            return self._tables.count_new(batch)

    def fits_status_reserve(self, origin: str, batch: bytes) -> bool:
        """Returns whether a full table accepts a batch because it has only status records. Raises FlowError."""
        parsed = parse_batch(batch)
        with self.lock:
            return self._tables.get_status_reserve(origin).admit_batches([parsed])

    def count_new_flows_by_label(self, key_arrays: Iterable[RawArray]) -> Counter[bytes]:
        """Returns the number of sessions and listings that writing these keys would add (`service_sizes.py`)."""
        with self.lock:
            return count_new_by_label(self._tables.get_stores(), key_arrays)

    def estimate_service_sizes(self) -> Counter[bytes]:
        """Returns the approximate number of each service's sessions, and of all listings (`service_sizes.py`)."""
        with self.lock:
            return estimate_service_sizes(self._tables.get_stores())

    def get_flow_usage(self) -> tuple[int, int]:
        """Returns the flow count and size that count toward `flows.max` and `flows.maxBytes`. Excludes superseded and
        duplicate records. Takes no lock."""
        tables = self._tables
        excluded = [(store.key_bytes, store.superseded_count) for store in tables.get_stores()]
        excluded += tables.duplicates.by_key_bytes.items() if tables.duplicates else ()
        excluded_bytes = sum(records * (width + SLOT_BYTES[width] + ROW_OVERHEAD_BYTES) for width, records in excluded)
        return tables.count_distinct(), tables.size_bytes() - excluded_bytes

    def count_duplicate_flows(self) -> int:
        """Returns the number of duplicate records (all but one per flow). Takes no lock."""
        return self._tables.duplicates.count if self._tables.duplicates else 0

    def count_flow_records(self) -> int:
        """Returns the number of records across all origins, including expired ones. Takes no lock."""
        return self._tables.count()

    def count_visible_flows(self) -> int:
        """Returns the number of records, excluding those that ended or were superseded in another datacenter. Count
        queries return this number minus the expired records. Takes no lock."""
        return self._tables.count_distinct() if self._tables.links.imports else self._tables.count()

    def count_status_records(self, rows: RowRange | None = None) -> int:
        """Returns how many of `count_visible_flows`, or of the records in a row range, are status records."""
        with self.lock:
            if rows is None:
                return count_status_records(self._tables.get_stores(), distinct=bool(self._tables.links.imports))
            store = self._tables.get_store(rows.origin, rows.key_bytes)
            found = np.zeros(0) if store is None else store.find_status_rows()
            return int(np.count_nonzero((found >= rows.first) & (found < rows.stop)))

    def get_flow_size_bytes(self) -> int:
        """Returns the total size of all flows, as defined in docs/internals/flow-format.md. Takes no lock."""
        return self._tables.size_bytes()

    def count_flows_by_origin(self, *, with_status: bool = True) -> dict[str, int]:
        """Returns the number of flow records per origin (owning datacenter), excluding flows known to have ended in
        another datacenter."""
        with self.lock:
            tables = self._tables
            return {
                name: sum([store.live - store.superseded_count for store in tables.get_stores(name)])
                - (0 if with_status else count_status_records(tables.get_stores(name)))
                for name in sorted(tables.tables)
            }
