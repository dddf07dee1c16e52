"""Flow read methods shared by `StateMachine` and the client's mirror.

Each method holds the state machine's lock for a bounded time. Methods that scan many flows work in chunks."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Concatenate, Final, NamedTuple, ParamSpec, TypeVar

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import FlowFilter
from rocinante.flows.batch import SLOT_BYTES
from rocinante.flows.key import plain_key, twin
from rocinante.tables import bounds
from rocinante.tables.aggregation import ORDERS, Drawn, Group, Ranked, count, draw, places, ranked, stretch, tally
from rocinante.tables.flow_commands import Rows
from rocinante.tables.flow_lookup import LookUp, PackedFlows, packed_keys_array
from rocinante.tables.flow_rows import FlowEntry, by_width, is_search
from rocinante.tables.flows import FlowTables, place_behind
from rocinante.tables.rows import ROW_BYTES_BESIDE, Raw

P = ParamSpec("P")
T = TypeVar("T")
_TOGETHER_MIN: Final = 8
"""Minimum number of keys for a vectorized lookup. Fewer keys are faster to look up individually."""


FLOW_GROUPS_MAX: Final = 10_000
"""Maximum number of distinct (backend, TCP state) groups in one flow aggregation."""


def _look_up(tables: FlowTables, asked: LookUp, origin: str, first: int) -> None:
    asked.piece(tables.of(origin), first, first + bounds.FLOW_PIECE_RECORDS)


def _first(found: list[Ranked], limit: int) -> list[Ranked]:
    return sorted(found, key=lambda one: one.figure, reverse=True)[:limit]


class Position(NamedTuple):
    """Index and term of the last applied log entry."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    term: int


class FlowPage(NamedTuple):
    """One page of a flow listing. An empty `cursor` marks the last page. Otherwise continue with the cursor, even if
    the page is short or empty."""

    flows: list[FlowEntry]
    cursor: bytes
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    """The applied log index when the scan for this page started."""


class DuePage(NamedTuple):
    """Result of one step of a scan for flows to remove: the scanned row range (None if no rows remain) and the number
    of flows to remove from it. An empty `cursor` means that all tables have been scanned."""

    rows: Rows | None
    due: int
    cursor: bytes


class FlowReads:
    """Mixin that provides flow lookups, listings, counts and samples over `FlowTables`."""

    lock: AbstractContextManager[object]
    _tables: FlowTables
    _position: Position

    def _piece(self, look: Callable[Concatenate[FlowTables, P], T], *args: P.args, **options: P.kwargs) -> T:
        """Calls `func` with the flow tables while holding the state machine's lock."""
        with self.lock:
            return look(self._tables, *args, **options)

    def flows_get(self, keys: Iterable[bytes], now_ms: int, origin: str = "") -> list[FlowEntry | None]:
        """Returns each key's newest record across all origins, or its record in `origin`; None if it is missing or
        expired. Also finds IPv4 flows that were stored with IPv4-mapped addresses."""
        wanted = [plain_key(key) for key in keys]
        found = self._flows_get(wanted, now_ms, origin)
        twins = {number: twin(wanted[number]) for number, entry in enumerate(found) if entry is None}
        twins = {number: key for number, key in twins.items() if key}
        if twins:
            for number, entry in zip(twins, self._flows_get(list(twins.values()), now_ms, origin), strict=True):
                found[number] = entry
        return found

    def flows_stored(self, keys: Iterable[bytes], origin: str = "") -> list[bytes]:
        """Returns the keys needed to delete these flows, including the IPv4-mapped key of any flow that was stored
        under one."""
        plain = [plain_key(key) for key in keys]
        twins = [key for key in map(twin, plain) if key]
        return plain + [entry.key for entry in self._flows_get(twins, 0, origin) if entry is not None]

    def _flows_get(self, wanted: Sequence[bytes], now_ms: int, origin: str) -> list[FlowEntry | None]:
        if len(wanted) < _TOGETHER_MIN:
            return self._piece(lambda tables: [tables.get(key, now_ms, origin) for key in wanted])
        found: dict[bytes, FlowEntry] = {}
        for key_bytes, keys in by_width(dict.fromkeys(wanted)).items():
            packed = np.frombuffer(b"".join(keys), f"V{key_bytes}")
            found.update(self._look_up(packed, now_ms, origin, is_answer=False).entries())
        return list(map(found.get, wanted))

    def flows_lookup(self, packed_keys: bytes, now_ms: int, origin: str = "") -> PackedFlows:
        """Looks up flows like `get_flows`, but for concatenated keys of one address family (all 16 or all 40 bytes
        long).

        Raises InvalidArgument that identifies the invalid key, or ResourceExhausted if the variable-length records
        exceed `FLOW_LOOKUP_VARIABLE_BYTES_MAX`."""
        asked = self._look_up(packed_keys_array(packed_keys), now_ms, origin)
        twins = self._piece(lambda tables: asked.twins(tables.of(origin)))
        if twins is not None:
            places, keys = twins
            asked.adopt(self._look_up(keys, now_ms, origin), places)
            asked.check_size()
        return asked.answer()

    def _look_up(self, keys: Raw, now_ms: int, origin: str, *, is_answer: bool = True) -> LookUp:
        """Runs a bulk lookup in chunks. With `enforce_size_limit`, the records must fit in one response."""
        asked = LookUp(keys, now_ms, self._tables.links)
        for first in range(0, len(keys), bounds.FLOW_PIECE_RECORDS):
            self._piece(_look_up, asked, origin, first)
            if is_answer:
                asked.check_size()
        return asked

    def flows_list(self, flow_filter: FlowFilter, limit: int, cursor: bytes, now_ms: int) -> FlowPage:
        """Returns a page of flows, ordered by origin and row. `flows.py` describes the consistency guarantees.

        Raises InvalidArgument if the cursor is invalid or `limit` is not between 1 and `FLOW_LIST_RECORDS_MAX`."""
        if not 1 <= limit <= limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"{limit} is not in 1 to {limits.FLOW_LIST_RECORDS_MAX}")
        found: list[FlowEntry] = []
        looked_at = 0
        index = self._position.index
        while True:
            some, cursor, count = self._piece(FlowTables.list_piece, flow_filter, limit - len(found), cursor, now_ms)
            found += some
            looked_at += count
            if not cursor or len(found) >= limit or looked_at >= bounds.FLOW_SCAN_RECORDS_MAX:
                return FlowPage(found, cursor, index)

    def flows_due(
        self, now_ms: int, cursor: bytes = b"", *, rows_max: int = bounds.FLOW_EXPIRE_ROWS_MAX, origin: str = ""
    ) -> DuePage:
        """Scans up to `rows_max` rows for expired flows, to prepare a FLOW_EXPIRE command.

        An empty `origin` scans all origins in turn. Raises InvalidArgument."""
        if not 1 <= rows_max <= bounds.FLOW_EXPIRE_ROWS_MAX:
            raise InvalidArgument("rows_max", f"{rows_max} is not in 1 to {bounds.FLOW_EXPIRE_ROWS_MAX}")
        return DuePage(*self._piece(FlowTables.due_piece, now_ms, cursor, origin, rows_max))

    def flows_matching(self, asked: FlowFilter, cursor: bytes = b"") -> DuePage:
        """Scans up to `FLOW_EXPIRE_ROWS_MAX` rows for flows that match a filter, to prepare a FLOW_DELETE_WHERE
        command. Raises InvalidArgument if the cursor is invalid."""
        return DuePage(*self._piece(FlowTables.matching_piece, asked, cursor, bounds.FLOW_EXPIRE_ROWS_MAX))

    def flows_tally(self, asked: FlowFilter, rows: Rows, now_ms: int = 0) -> Counter[Group]:
        """Counts the matching flows in a row range by backend and TCP state."""
        return self._piece(tally, rows, asked, now_ms)

    def flows_survey(self, asked: FlowFilter, now_ms: int) -> Counter[Group]:
        """Counts all matching flows by backend and TCP state. A flow stored under several linked origins counts once.
        Raises ResourceExhausted if there are more than `FLOW_GROUPS_MAX` groups."""
        found: Counter[Group] = Counter()
        for place in self._places(asked):
            found.update(self.flows_tally(asked, place, now_ms))
            if len(found) > FLOW_GROUPS_MAX:
                raise ResourceExhausted(f"filter: the matching flows have more than {FLOW_GROUPS_MAX} distinct combinations of backend and TCP state")
        return found

    def flows_first(self, asked: FlowFilter, order: str, limit: int, now_ms: int) -> list[FlowEntry]:
        """Returns the top `limit` matching flows (at most `FLOW_LIST_RECORDS_MAX`), sorted by one of `ORDERS`. Raises
        InvalidArgument."""
        if order not in ORDERS:
            raise InvalidArgument("order", f"{order!r} is not one of {', '.join(ORDERS)}")
        if not 1 <= limit <= limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"{limit} is not in 1 to {limits.FLOW_LIST_RECORDS_MAX}")
        found: list[Ranked] = []
        above = -math.inf
        for place in self._places(asked):
            found += self._piece(ranked, place, asked, now_ms, order, above=above, most=limit)
            if len(found) >= 2 * limit:
                found = _first(found, limit)
                above = found[-1].figure
        found = _first(found, limit)
        entries = self._flows_get([one.key for one in found], now_ms, asked.origin)
        # As in a listing, omit a record if another origin has a newer one.
        return [entry for one, entry in zip(found, entries, strict=True) if entry and entry.origin == one.origin]

    def flows_number(self, asked: FlowFilter, now_ms: int) -> int:
        """Counts the flows that match a filter. A flow stored under several linked origins counts once."""
        return sum(self._piece(count, rows, asked, now_ms) for rows in self._places(asked))

    def flows_sample(self, most: int, now_ms: int) -> tuple[int, list[Drawn]]:
        """Samples at most `size_max` flows. Returns the number of table rows that each sampled row represents, and the
        samples."""
        length = self._piece(stretch, most)
        drawn = [self._piece(draw, place, length, now_ms) for place in self._piece(places, length)]
        return length, [each for each in drawn if each is not None and len(each.rows)]

    def _places(self, asked: FlowFilter) -> Iterator[Rows]:
        """Yields the row ranges that may contain matching flows, sized to take about a millisecond each."""
        rows_max = bounds.FLOW_SEARCH_ROWS if is_search(asked) else limits.FLOW_BATCH_ROWS
        cursor = b""
        while (rows := self._piece(FlowTables.resume, cursor, asked.origin, rows_max)) is not None:
            yield rows
            cursor = place_behind(rows)

    def flows_batches(self, asked: FlowFilter, cursor: bytes, now_ms: int) -> tuple[str, list[bytes], bytes]:
        """Returns (origin, batches, next cursor) for the matching flows in up to `FLOW_BATCH_ROWS` rows of one origin.

        An empty cursor marks the end. Unlike a listing, the export includes every origin's record of a flow. Raises
        InvalidArgument if the cursor is invalid."""
        return self._piece(FlowTables.batch_piece, asked, cursor, now_ms, limits.FLOW_BATCH_ROWS)

    def flows_rows(self, origin: str = "") -> int:
        """Returns the number of rows that a full scan of an origin reads. An empty `origin` means all origins."""
        return self._tables.rows_used(origin)

    def flows_new(self, batch: bytes) -> int:
        """Returns the number of flows that writing a valid batch would add."""
        with self.lock:
            return self._tables.count_new(batch)

    def flows_usage(self) -> tuple[int, int]:
        """Returns the flow count and size that count toward `flows.max` and `flows.maxBytes`. Excludes superseded and
        duplicate records. Takes no lock."""
        tables = self._tables
        spare = [(store.key_bytes, store.over) for store in tables.stores()]
        spare += tables.duplicates.by_width.items() if tables.duplicates else ()
        spare_bytes = sum(records * (width + SLOT_BYTES[width] + ROW_BYTES_BESIDE) for width, records in spare)
        return tables.count_distinct(), tables.size_bytes() - spare_bytes

    def flows_duplicates(self) -> int:
        """Returns the number of duplicate records (all but one per flow). Takes no lock."""
        return self._tables.duplicates.count if self._tables.duplicates else 0

    def flows_count(self) -> int:
        """Returns the number of records across all origins, including expired ones. Takes no lock."""
        return self._tables.count()

    def flows_shown(self) -> int:
        """Returns the number of records, excluding those that ended or were superseded in another datacenter. Count
        queries return this number minus the expired records. Takes no lock."""
        return self._tables.count_distinct() if self._tables.links.imports else self._tables.count()

    def flows_bytes(self) -> int:
        """Returns the total size of all flows, as defined in docs/internals/flow-format.md. Takes no lock."""
        return self._tables.size_bytes()

    def flows_counts(self) -> dict[str, int]:
        """Returns the number of records per origin, excluding flows known to have ended in another datacenter."""
        with self.lock:
            tables = self._tables
            return {
                name: sum([store.live - store.over for store in tables.stores(name)]) for name in sorted(tables.tables)
            }
