"""The flow table of a mirror, and the entry types that its lookups return.

The mirror uses the same tables as the cluster's state machine, plus a dict of the same flows. A single lookup in the
dict takes under a microsecond and needs no lock, because the values are immutable bytes. Bulk reads use the tables
under their lock, as on a node (`tables/flow_reads.py`).

Records are decoded lazily, because decoding costs more than the lookup and most callers need only the backend."""

import struct
import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.client.constants import FLOW_DICT_ENTRY_BYTES
from rocinante.client.key_events import EventKind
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
from rocinante.flows.batch import BatchInfo, BatchKind, split_payload, view_value_fields
from rocinante.flows.filter import unpack_backend
from rocinante.flows.key import unmap_address
from rocinante.flows.layout import (
    BACKEND_OFFSET,
    KEY_V4_BYTES,
    KEY_V6_BYTES,
    LOW_FLAGS_OFFSET,
    NARROW_BYTES,
)
from rocinante.flows.matching import filter_batch, match_records
from rocinante.flows.record import FlowFlag
from rocinante.flows.value import times_ms
from rocinante.limits import FLOW_BATCH_RECORDS_MAX, FLOW_LOOKUP_KEYS_MAX, GRPC_MESSAGE_BYTES_MAX
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_reads import AppliedPosition, FlowReadMixin
from rocinante.tables.flow_rows import FlowRowStore, ParsedFlowBatch, group_by_key_length
from rocinante.tables.flows import FlowTables

_IPV4_BACKEND_STRUCT: Final = struct.Struct(">4sH")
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
        if len(value) == NARROW_BYTES and value[LOW_FLAGS_OFFSET] & _HAS_BACKEND:
            return Backend._make(_IPV4_BACKEND_STRUCT.unpack_from(value, BACKEND_OFFSET))
        endpoint = unpack_backend(value)
        return None if endpoint is None else Backend(unmap_address(endpoint[0]), endpoint[1])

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


class LazyBatchChange(FlowChange):
    """A `FlowChange` for a written batch whose flows are decoded lazily."""

    __slots__ = ("_flows",)

    if TYPE_CHECKING:

        def __init__(self, index: int, origin: str, batch: bytes) -> None: ...

    else:
        __setattr__, __delattr__ = object.__setattr__, object.__delattr__

        def __init__(self, index: int, origin: str, batch: bytes) -> None:
            self.kind = EventKind.PUT
            self.index = index
            self.origin = origin
            self.batch = batch
            self.keys = ()
            self.is_uncommitted = self.is_expired = False
            self._flows = None

        @property
        def flows(self) -> tuple[FlowEntry, ...]:
            if self._flows is None:
                limits = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": GRPC_MESSAGE_BYTES_MAX}
                pairs = iter_pairs(self.batch, validate_batch(self.batch, **limits))
                self._flows = tuple(MirroredFlow(key, value, self.origin) for key, value in pairs)
            return self._flows


RawArray = NDArray[Any]
OriginDicts = tuple[tuple[str, dict[bytes, bytes]], ...]
KeyValuePairs = Sequence[tuple[bytes, bytes]]


_LOOKUP_CHUNK_KEYS: Final = 8192
"""Number of keys looked up per chunk. Their rows fit in the CPU cache, and the updating thread is blocked for less than
a millisecond."""
_SELECTABLE_COLUMNS: Final = (
    "deadline_ms", "updated_ms", "mark", "tcp_state", "packets_original", "bytes_original", "packets_reply",
    "bytes_reply", "backend", "backend_port",
)  # fmt: skip


def check_columns(only: Sequence[str]) -> None:
    """Raises InvalidArgument if a column is not supported by the `only` argument."""
    for name in only:
        if name not in _SELECTABLE_COLUMNS:
            raise InvalidArgument("only", f"{name!r} is not one of {', '.join(_SELECTABLE_COLUMNS)}")


class MirrorReadMixin(FlowReadMixin):
    """Read methods common to process-local and shared mirror tables."""

    @property
    def index(self) -> int:
        """The log index up to which all changes have been applied."""
        raise NotImplementedError

    def find_newest_record(self, key: bytes) -> MirroredFlow | None:
        """Returns the newest record for a flow key across all datacenters. It reads the table's row storage directly,
        bypassing the per-datacenter lookup dicts."""
        (entry,) = self.get_flows([key], 0)
        return None if entry is None else MirroredFlow(entry.key, entry.value, entry.origin)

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
        positions: list[NDArray[np.intp]] = []
        column_chunks: list[tuple[RawArray, ...]] = []
        for start in range(0, len(keys), _LOOKUP_CHUNK_KEYS):
            chunk = self._call_locked(_find_ipv4_slots, keys[start : start + _LOOKUP_CHUNK_KEYS])
            if chunk is None:
                return None
            found_positions, slots = chunk
            values = view_value_fields(slots)
            column_chunks.append(tuple(values[name].astype(values[name].dtype.newbyteorder("=")) for name in only))
            positions.append(found_positions + start)
        columns = {
            name: _concatenate_arrays(chunk) for name, chunk in zip(only, zip(*column_chunks, strict=True), strict=True)
        }
        return _concatenate_arrays(positions), FlowColumns(source=0, destination=0, protocol=0, **columns)


def _find_ipv4_slots(tables: FlowTables, keys: RawArray) -> tuple[NDArray[np.intp], RawArray] | None:
    """Returns the positions of the IPv4 flow keys that exist, and the fixed-width slots that hold their values. Returns
    None unless the table holds only IPv4 flows of one datacenter whose values fit in their slots."""
    if len(tables.tables) != 1:
        return None
    (stores,) = [table.stores for table in tables.tables.values()]
    if stores.keys() != {KEY_V4_BYTES} or stores[KEY_V4_BYTES].overflow:
        return None
    rows = stores[KEY_V4_BYTES].find(keys)
    found_positions = np.flatnonzero(rows >= 0)
    return found_positions, stores[KEY_V4_BYTES].slots.take(rows[found_positions])


class MirrorTable(MirrorReadMixin):
    """In-memory flow table of a mirror. Implements `WritableFlowTable`, and may be read from any thread."""

    def __init__(
        self,
        flow_filter: FlowFilter,
        *,
        columns_only: bool,
        row_store_factory: Callable[[int], FlowRowStore] = FlowRowStore,
    ) -> None:
        """Creates an empty table. Flows whose values stop matching `flow_filter` are removed. `row_store_factory`
        creates the row store for a key length."""
        self.lock = threading.Lock()
        self._tables = FlowTables(row_store_factory)
        self._position = AppliedPosition(0, 0)
        self._flow_filter = replace(flow_filter, origin="")
        self.has_value_filter = bool(flow_filter.states or flow_filter.backend)
        self._columns_only = columns_only
        self._dicts_by_origin: dict[str, dict[bytes, bytes]] = {}
        self.has_ipv6_keys = False
        """Whether the table has ever contained IPv6 keys."""
        self.origin_dicts: OriginDicts | None = None if columns_only else ()
        """The lookup dict of each origin, sorted by origin name. None if the table has no lookup dicts."""
        self.sole_origin: tuple[str, Callable[[bytes], bytes | None]] | None = None
        """The origin and its dict's `get` method if there is exactly one origin, which is the common case."""

    def after_fork(self) -> None:
        """Replaces the lock in a forked child process, because another thread may have held it at the time of the
        fork."""
        self.lock = threading.Lock()

    @property
    def index(self) -> int:
        return self._position.index

    def commit_changes(self, index: int) -> None:
        self._position = AppliedPosition(index, 0)

    @property
    def size_bytes(self) -> int:
        tables = self._tables
        if self._columns_only:
            return tables.size_bytes()
        overflow_bytes = sum(store.overflow_bytes for store in tables.get_stores())
        return tables.size_bytes() + tables.count() * FLOW_DICT_ENTRY_BYTES + overflow_bytes

    # --- updates

    def filter_batch(self, batch: bytes) -> bytes:
        if not self.has_value_filter:
            return batch
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
        return filter_batch(batch, info, self._flow_filter)

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
        pairs = list(iter_pairs(batch, info)) if info.kind is BatchKind.VARIABLE else None
        nonmatching = self._find_nonmatching_flows(batch, info, pairs) if self.has_value_filter else {}
        existed = {key: self._has_flow(origin, key) for flows in nonmatching.values() for key in flows}
        self.has_ipv6_keys |= info.kind is not BatchKind.V4
        self._tables.write(origin, ParsedFlowBatch(batch, info, None, pairs))
        if not self._columns_only:
            origin_dict = self._dicts_by_origin.get(origin)
            if origin_dict is None:
                origin_dict = self._dicts_by_origin[origin] = {}
                self._rebuild_datacenter_lookups()
            self._update_values(origin_dict, pairs or PAIRS[info.kind].iter_unpack(payload(batch)))
        for key_bytes, keys in nonmatching.items():
            self.delete(origin, b"".join(keys), key_bytes)
        return [key for key, did_exist in existed.items() if did_exist]

    def _find_nonmatching_flows(
        self, batch: bytes, info: BatchInfo, pairs: KeyValuePairs | None
    ) -> dict[int, dict[bytes, bytes]]:
        """Returns the flows whose last record in the batch does not match the filter, grouped by key length."""
        if pairs is None:
            key_bytes = KEY_V4_BYTES if info.kind is BatchKind.V4 else KEY_V6_BYTES
            keys, values = split_payload(payload(batch), key_bytes)
            if match_records(self._flow_filter, keys, values).all():
                return {}
        last_values = dict(pairs or PAIRS[info.kind].iter_unpack(payload(batch)))
        return group_by_key_length(
            {key: value for key, value in last_values.items() if not self._flow_filter.matches(key, value, "")}
        )

    def _has_flow(self, origin: str, key: bytes) -> bool:
        table = self._tables.tables.get(origin)
        return table is not None and table.get_flow(key) is not None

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
            origin_dict = self._dicts_by_origin[origin]
            self._remove_values(origin_dict, store.keys[rows].tolist())
            if not origin_dict:
                del self._dicts_by_origin[origin]
                self._rebuild_datacenter_lookups()
        self._tables.delete_rows(table.origin, store, rows, FlowChangeKind.DELETE, [])
        self._release_empty_stores()

    def _update_values(self, values: dict[bytes, bytes], pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Writes records into the lookup dict of an origin."""
        values.update(pairs)

    def _remove_values(self, values: dict[bytes, bytes], keys: Collection[bytes]) -> None:
        for key in keys:
            values.pop(key, None)

    def _release_empty_stores(self) -> None:
        """Releases the row stores that have become empty."""
        self._tables.retired_stores.clear()

    def _rebuild_datacenter_lookups(self) -> None:
        """Rebuilds the cached list of per-datacenter lookup dicts that readers use."""
        self.origin_dicts = tuple(sorted(self._dicts_by_origin.items()))
        self.sole_origin = (
            (self.origin_dicts[0][0], self.origin_dicts[0][1].get) if len(self.origin_dicts) == 1 else None
        )


def _concatenate_arrays(parts: Sequence[RawArray]) -> RawArray:
    return parts[0] if len(parts) == 1 else np.concatenate(parts)
