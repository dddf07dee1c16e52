"""The flow table of a mirror, and the entry types that its lookups return.

The mirror uses the same tables as the cluster's state machine, plus a dict of the same flows. A single lookup in the
dict takes under a microsecond and needs no lock, because the values are immutable bytes. Bulk reads use the tables
under their lock, as on a node (`tables/flow_reads.py`).

Records are decoded lazily, because decoding costs more than the lookup and most callers need only the backend."""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.client.bounds import SINGLE_BYTES
from rocinante.client.key_types import EventKind
from rocinante.client.types import FlowChange, FlowEntry
from rocinante.errors import InvalidArgument
from rocinante.flows import (
    PAIRS,
    Backend,
    FlowColumns,
    FlowFilter,
    FlowRecord,
    iter_pairs,
    payload,
    unpack_record,
    validate_batch,
)
from rocinante.flows.batch import BatchInfo, BatchKind, split, values_of
from rocinante.flows.filter import backend_of
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES, plain_address
from rocinante.flows.matching import matches, select_batch
from rocinante.flows.record import FlowFlag
from rocinante.flows.value import BACKEND_OFFSET, FLAGS_OFFSET, NARROW_BYTES, times_ms
from rocinante.limits import FLOW_BATCH_RECORDS_MAX, FLOW_LOOKUP_KEYS_MAX, GRPC_MESSAGE_BYTES_MAX
from rocinante.tables.events import FlowChange as RowChange
from rocinante.tables.flow_reads import FlowReads, Position
from rocinante.tables.flow_rows import FlowRows, ReadBatch, by_width
from rocinante.tables.flows import FlowTables

_NARROW_BACKEND: Final = struct.Struct(">4sH")
_LOW_FLAGS_OFFSET: Final = FLAGS_OFFSET + 1
_HAS_BACKEND: Final = int(FlowFlag.HAS_BACKEND)


class MirroredFlow(FlowEntry):
    """A lazily decoded `FlowEntry` returned by a mirror lookup. Later changes to the flow do not affect it."""

    __slots__ = ("_key", "_record", "_value")

    if TYPE_CHECKING:  # type checkers see a plain attribute, as in FlowEntry

        def __init__(self, key: bytes, value: bytes, origin: str) -> None: ...

    else:
        # Setting attributes of a frozen dataclass is three times slower. CPython's fast path requires both methods.
        __setattr__, __delattr__ = object.__setattr__, object.__delattr__

        def __init__(self, key: bytes, value: bytes, origin: str) -> None:
            self._key, self._value = key, value  # assigning four attributes at once would build a tuple
            self.origin, self._record = origin, None

        @property
        def record(self) -> FlowRecord:
            if self._record is None:
                self._record = unpack_record(self._key, self._value)
            return self._record

        @property
        def id(self) -> str:
            return self._key.hex()

    @property
    def backend(self) -> Backend | None:
        """The flow's backend, read without decoding the full record."""
        value: bytes = self._value  # type: ignore[attr-defined]
        if len(value) == NARROW_BYTES and value[_LOW_FLAGS_OFFSET] & _HAS_BACKEND:
            return Backend._make(_NARROW_BACKEND.unpack_from(value, BACKEND_OFFSET))
        found = backend_of(value)
        return None if found is None else Backend(plain_address(found[0]), found[1])

    @property
    def deadline_ms(self) -> int:
        """The flow's expiry time, read without decoding the full record."""
        return times_ms(self._value)[0]  # type: ignore[attr-defined]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, FlowEntry):
            return NotImplemented
        return (self.record, self.origin) == (other.record, other.origin)

    def __hash__(self) -> int:
        return hash((self.id, self.origin))

    def __repr__(self) -> str:
        return f"MirroredFlow({self.record!r}, origin={self.origin!r})"


class WrittenBatch(FlowChange):
    """A `FlowChange` for a written batch whose flows are decoded lazily."""

    __slots__ = ("_flows",)

    if TYPE_CHECKING:

        def __init__(self, index: int, origin: str, batch: bytes) -> None: ...

    else:
        __setattr__, __delattr__ = object.__setattr__, object.__delattr__

        def __init__(self, index: int, origin: str, batch: bytes) -> None:
            self.kind, self.index, self.origin, self.batch, self.keys = EventKind.PUT, index, origin, batch, ()
            self._flows = None

        @property
        def flows(self) -> tuple[FlowEntry, ...]:
            if self._flows is None:
                bounds = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": GRPC_MESSAGE_BYTES_MAX}
                pairs = iter_pairs(self.batch, validate_batch(self.batch, **bounds))
                self._flows = tuple(MirroredFlow(key, value, self.origin) for key, value in pairs)
            return self._flows


Raw = NDArray[Any]
Singles = tuple[tuple[str, dict[bytes, bytes]], ...]
Pairs = Sequence[tuple[bytes, bytes]]


_PIECE_KEYS: Final = 8192
"""Number of keys looked up per chunk. Their rows fit in the CPU cache, and the updating thread is blocked for less than
a millisecond."""
_COLUMNS: Final = (
    "deadline_ms", "updated_ms", "mark", "tcp_state", "packets_original", "bytes_original", "packets_reply",
    "bytes_reply", "backend", "backend_port",
)  # fmt: skip


def check_columns(only: Sequence[str]) -> None:
    """Raises InvalidArgument if a column is not supported by the `only` argument."""
    for name in only:
        if name not in _COLUMNS:
            raise InvalidArgument("only", f"{name!r} is not one of {', '.join(_COLUMNS)}")


class TableReads(FlowReads):
    """Read methods common to process-local and shared mirror tables."""

    def find_newest(self, key: bytes) -> MirroredFlow | None:
        """Returns the newest record for a flow key from the row tables, bypassing the lookup dicts."""
        (found,) = self.flows_get([key], 0)
        return None if found is None else MirroredFlow(found.key, found.value, found.origin)

    def find_columns(self, packed_keys: bytes, only: Sequence[str]) -> tuple[NDArray[np.intp], FlowColumns] | None:
        """Returns the positions of the keys that were found and their requested columns, without reading the other
        columns.

        Returns None if this fast path does not apply: with multiple origins, IPv6 flows, backend names or application
        data."""
        if not packed_keys or len(packed_keys) % KEY_V4_BYTES:
            return None
        keys = np.frombuffer(packed_keys, f"V{KEY_V4_BYTES}")
        if len(keys) > FLOW_LOOKUP_KEYS_MAX:  # the caller rejects oversized lookups
            return None
        numbers: list[NDArray[np.intp]] = []
        parts: list[tuple[Raw, ...]] = []
        for first in range(0, len(keys), _PIECE_KEYS):
            some = self._piece(_slots_of, keys[first : first + _PIECE_KEYS])
            if some is None:
                return None
            there, slots = some
            values = values_of(slots)
            parts.append(tuple(values[name].astype(values[name].dtype.newbyteorder("=")) for name in only))
            numbers.append(there + first)
        found = {name: _one(some) for name, some in zip(only, zip(*parts, strict=True), strict=True)}
        return _one(numbers), FlowColumns(source=0, destination=0, protocol=0, **found)


def _slots_of(tables: FlowTables, keys: Raw) -> tuple[NDArray[np.intp], Raw] | None:
    """Returns the positions of the IPv4 keys that exist, and their slots. Returns None unless the table holds only
    inline IPv4 values of one origin."""
    if len(tables.tables) != 1:
        return None
    (stores,) = [table.stores for table in tables.tables.values()]
    if stores.keys() != {KEY_V4_BYTES} or stores[KEY_V4_BYTES].outside:
        return None
    rows = stores[KEY_V4_BYTES].find(keys)
    there = np.flatnonzero(rows >= 0)
    return there, stores[KEY_V4_BYTES].slots.take(rows[there])


class MirrorTable(TableReads):
    """In-memory flow table of a mirror. Implements `WritableFlowTable`, and may be read from any thread."""

    def __init__(self, asked: FlowFilter, *, columns_only: bool, rows: Callable[[int], FlowRows] = FlowRows) -> None:
        """Creates an empty table. Flows whose values stop matching `flow_filter` are removed. `row_store_factory`
        creates the row store for a key length."""
        self.lock = threading.Lock()
        self._tables = FlowTables(rows)
        self._position = Position(0, 0)
        self._asked = replace(asked, origin="")
        self.looks_at_values = bool(asked.states or asked.backend)
        self._columns_only = columns_only
        self._by_origin: dict[str, dict[bytes, bytes]] = {}
        self.has_wide_keys = False
        """Whether the table has ever contained IPv6 keys."""
        self.singles: Singles | None = None if columns_only else ()
        """The lookup dict of each origin, sorted by origin name. None if the table has no lookup dicts."""
        self.single: tuple[str, Callable[[bytes], bytes | None]] | None = None
        """The origin and its dict's `get` method if there is exactly one origin, which is the common case."""

    def after_fork(self) -> None:
        """Replaces the lock in a forked child, because another thread of the parent may have held it."""
        self.lock = threading.Lock()

    @property
    def index(self) -> int:
        return self._position.index

    def settle(self, index: int) -> None:
        self._position = Position(index, 0)

    @property
    def size_bytes(self) -> int:
        tables = self._tables
        if self._columns_only:
            return tables.size_bytes()
        outside = sum(store.outside_bytes for store in tables.stores())
        return tables.size_bytes() + tables.count() * SINGLE_BYTES + outside

    # --- updates

    def meant(self, batch: bytes) -> bytes:
        if not self.looks_at_values:
            return batch
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
        return select_batch(batch, info, self._asked)

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
        pairs = list(iter_pairs(batch, info)) if info.kind is BatchKind.VARIABLE else None
        others = self._others(batch, info, pairs) if self.looks_at_values else {}
        known = {key: self._has(origin, key) for some in others.values() for key in some}
        self.has_wide_keys |= info.kind is not BatchKind.V4
        self._tables.write(origin, ReadBatch(batch, info, None, pairs))
        if not self._columns_only:
            singles = self._by_origin.get(origin)
            if singles is None:
                singles = self._by_origin[origin] = {}
                self._name_origins()
            singles.update(pairs or PAIRS[info.kind].iter_unpack(payload(batch)))
        for key_bytes, keys in others.items():
            self.delete(origin, b"".join(keys), key_bytes)
        return [key for key, was_there in known.items() if was_there]

    def _others(self, batch: bytes, info: BatchInfo, pairs: Pairs | None) -> dict[int, dict[bytes, bytes]]:
        """Returns the flows whose last record in the batch does not match the filter, grouped by key length."""
        if pairs is None:
            key_bytes = KEY_V4_BYTES if info.kind is BatchKind.V4 else KEY_V6_BYTES
            keys, values = split(payload(batch), key_bytes)
            if matches(self._asked, keys, values).all():
                return {}
        last = dict(pairs or PAIRS[info.kind].iter_unpack(payload(batch)))
        return by_width({key: value for key, value in last.items() if not self._asked.matches(key, value, "")})

    def _has(self, origin: str, key: bytes) -> bool:
        table = self._tables.tables.get(origin)
        return table is not None and table.entry(key) is not None

    def delete(self, origin: str, packed_keys: bytes, key_bytes: int) -> None:
        table = self._tables.tables.get(origin)
        store = None if table is None else table.stores.get(key_bytes)
        if table is None or store is None or not packed_keys:
            return
        rows = np.unique(store.find(np.frombuffer(packed_keys, store.keys.dtype)))
        rows = rows[rows >= 0]
        if not rows.size:
            return
        if not self._columns_only:
            singles = self._by_origin[origin]
            for key in store.keys[rows].tolist():
                singles.pop(key, None)
            if not singles:
                del self._by_origin[origin]
                self._name_origins()
        self._tables.drop(table.origin, store, rows, RowChange.DELETE, [])
        self._emptied()

    def _emptied(self) -> None:
        """Releases the row stores that have become empty."""
        self._tables.dropped.clear()

    def _name_origins(self) -> None:
        self.singles = tuple(sorted(self._by_origin.items()))
        self.single = (self.singles[0][0], self.singles[0][1].get) if len(self.singles) == 1 else None


def _one(parts: Sequence[Raw]) -> Raw:
    return parts[0] if len(parts) == 1 else np.concatenate(parts)
