"""Top talkers: finds the busiest backends and services, and their busiest clients, from a sample of the flow table.

Tables of up to `EXACT_FLOWS_MAX` flows are counted exactly. For larger tables the numbers are estimates, accurate to a
few tenths of a percent of all flows. Current byte rates are computed from the counters of two samples."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.flows import FlowRecord, TcpState, format_endpoint, unpack_record
from rocinante.flows.dtypes import KEY_DTYPES, VALUE_DTYPES
from rocinante.flows.key import PROTOCOL_NAMES, format_address
from rocinante.flows.layout import WIDE_BYTES
from rocinante.flows.record import FlowFlag
from rocinante.flows.session import SESSION_PROTOCOL, label_session
from rocinante.flows.value import unpack_variable_fields
from rocinante.formats.traffic import ClientTraffic, TopTalker, TrafficSummary
from rocinante.state.machine import StateMachine
from rocinante.tables.aggregation import FlowSample

EXACT_FLOWS_MAX: Final = 131_072
SAMPLE_FLOWS: Final = 65_536
_CACHE_TTL_S: Final = 2.0
"""How long a computed traffic view is cached."""
_RATE_WINDOW_S: Final = 10.0
"""Minimum window over which byte rates are averaged, once samples reach back that far. Agents report the counters of a
flow only every few seconds."""
COMPARED_GROUPS_MAX: Final = 100
"""Maximum number of backends, of services and of clients that are compared with the previous hour."""
_TOP_TALKERS_MAX: Final = 100
_CLIENTS_MAX: Final = 3
_CLIENT_SAMPLES_MIN: Final = 4
"""Clients with fewer flows in the sample are omitted, because they may have been sampled by chance."""
_TCP_STATE_COUNT: Final = max(TcpState) + 1
_ROW_BITS: Final = 40
"""Number of low bits of a flow's position that hold its row. The higher bits identify its table."""
_BUCKET_BITS: Final = 20
_UINT16_GROUPS_MAX: Final = 1 << 16
"""Up to this many groups can be numbered with 16 bits, which sorts much faster."""
_HASH_MULTIPLIER: Final = np.uint64(0x9E37_79B9_7F4A_7C15)
_HAS_BACKEND: Final = int(FlowFlag.HAS_BACKEND)
_BACKEND_V4: Final = int(FlowFlag.BACKEND_V4)
_REVERSED: Final = int(FlowFlag.REVERSED)
U64 = NDArray[np.uint64]
F64 = NDArray[np.float64]


class _ColumnarFlowSample:
    """A sample of flows in columnar form. Backends, services and clients are represented by numeric IDs, and their
    names are read from one of their flows when needed."""

    def __init__(
        self, at_s: float, stratum_rows: int, chunks: Sequence[FlowSample], table_ids: dict[tuple[str, int], int]
    ) -> None:
        """Builds the columns from sampled flows. `table_ids` assigns a number to each table and is extended with new
        ones. This keeps positions sorted, so that two samples can be compared in a single pass."""
        self.at_s, self.stratum_rows = at_s, stratum_rows
        self._chunks = chunks
        self._chunk_ends = np.cumsum([len(chunk.rows) for chunk in chunks])
        chunk_table_ids = [
            table_ids.setdefault((chunk.origin, chunk.keys.dtype.itemsize), len(table_ids)) for chunk in chunks
        ]
        parts = [
            _extract_columns(chunk) | {"place": _compute_row_positions(chunk, table)}
            for chunk, table in zip(chunks, chunk_table_ids, strict=True)
        ]
        names = ("place", "flow", "carried", "state", "backend", "service", "client", "has_client")
        columns = {name: np.concatenate([part[name] for part in parts] or [np.empty(0, np.uint64)]) for name in names}
        self.position, self.flow, self.total_bytes = (columns[name] for name in names[:3])
        self.state = columns["state"].astype(np.int64)
        self.columns = columns
        self.is_client_candidate = columns["has_client"].astype(bool)
        """For each flow, whether it has a client address, unlike a session, and in a large table, whether that client
        may have enough sampled flows to be listed."""
        if stratum_rows > 1:
            bucket = (_combine_hashes(columns["client"], np.uint64(0)) >> np.uint64(64 - _BUCKET_BITS)).astype(np.int64)
            self.is_client_candidate &= np.bincount(bucket, minlength=1 << _BUCKET_BITS)[bucket] >= _CLIENT_SAMPLES_MIN

    def __len__(self) -> int:
        return len(self.flow)

    def get_record(self, index: int) -> FlowRecord:
        chunk_index = int(np.searchsorted(self._chunk_ends, index, side="right"))
        chunk = self._chunks[chunk_index]
        offset = index - (int(self._chunk_ends[chunk_index - 1]) if chunk_index else 0)
        value = chunk.values.get(offset)
        return unpack_record(chunk.keys[offset].tobytes(), chunk.slots[offset].tobytes() if value is None else value)


def _compute_row_positions(chunk: FlowSample, table: int) -> U64:
    return chunk.rows.astype(np.uint64) | np.uint64(table << _ROW_BITS)


def _extract_columns(chunk: FlowSample) -> dict[str, U64]:
    key_bytes = chunk.keys.dtype.itemsize
    keys, values = chunk.keys.view(KEY_DTYPES[key_bytes]), chunk.slots.view(VALUE_DTYPES[chunk.slots.dtype.itemsize])
    is_reversed = (values["flags"] & _REVERSED) != 0
    address_a, address_b = (_address_column(keys, name) for name in "ab")
    ports = keys["a_port"].astype(np.uint64), keys["b_port"].astype(np.uint64)
    protocol = keys["protocol"].astype(np.uint64)
    columns = _extract_value_columns(values)
    if chunk.values:
        wide_indexes = list(chunk.values)
        wide = np.frombuffer(b"".join(value[:WIDE_BYTES] for value in chunk.values.values()), VALUE_DTYPES[WIDE_BYTES])
        name_hashes = np.array(
            [_hash_name(unpack_variable_fields(value)[0]) for value in chunk.values.values()], np.uint64
        )
        for name, column in _extract_value_columns(wide).items():
            columns[name][wide_indexes] = column
        columns["backend"][wide_indexes] ^= name_hashes
        is_reversed[wide_indexes] = (wide["flags"] & _REVERSED) != 0
    return columns | {
        "flow": _combine_hashes(_combine_hashes(address_a, address_b), _combine_hashes(ports[0], ports[1])),
        "service": _combine_hashes(
            np.where(is_reversed, address_a, address_b), np.where(is_reversed, *ports) << np.uint64(8) | protocol
        ),
        "client": np.where(is_reversed, address_b, address_a),
        "has_client": (protocol != SESSION_PROTOCOL).astype(np.uint64),
    }


def _extract_value_columns(values: Any) -> dict[str, U64]:
    flags = values["flags"]
    address = _address_column(values, "backend")
    if "backend_low" in values.dtype.names:  # give an IPv4 backend the same ID when it appears in an IPv6 flow
        address = np.where((flags & _BACKEND_V4) != 0, values["backend"].astype(np.uint64) >> np.uint64(32), address)
    backend = _combine_hashes(address, values["backend_port"].astype(np.uint64))
    backend[(flags & _HAS_BACKEND) == 0] = 0
    total_bytes = values["bytes_original"].astype(np.uint64) + values["bytes_reply"]
    return {"backend": backend, "carried": total_bytes, "state": values["tcp_state"].astype(np.uint64)}


def _hash_name(name: object) -> int:
    """Hashes a backend name to a 64-bit number. Returns 0 for an empty name."""
    return hash(name) & (1 << 64) - 1 if name else 0


def _address_column(fields: Any, name: str) -> U64:
    """Converts a column of addresses to numbers. IPv4 addresses are used as they are, and IPv6 addresses are hashed."""
    high: U64 = fields[name].astype(np.uint64)
    low = f"{name}_low"
    return _combine_hashes(high, fields[low].astype(np.uint64)) if low in fields.dtype.names else high


def _combine_hashes(left: U64, right: U64 | np.uint64) -> U64:
    mixed: U64 = (left ^ (left >> np.uint64(29))) * _HASH_MULTIPLIER + right
    return (mixed ^ (mixed >> np.uint64(32))) * _HASH_MULTIPLIER


def _byte_deltas(current: _ColumnarFlowSample, previous: _ColumnarFlowSample | None) -> F64 | None:
    """Returns the byte rate of each flow since the previous sample, or None if there is no comparable sample. All bytes
    of a new flow count toward its rate."""
    if previous is None or previous.stratum_rows != current.stratum_rows or current.at_s <= previous.at_s:
        return None
    order = np.argsort(previous.position, kind="stable")  # fast, because the positions are almost always sorted already
    insert_at = np.searchsorted(previous.position, current.position, sorter=order)
    match_index = order[np.minimum(insert_at, len(order) - 1)] if len(order) else np.zeros(len(current), np.int64)
    is_same = np.zeros(len(current), bool)
    byte_deltas = current.total_bytes.astype(np.float64)
    if len(order):
        is_same = (previous.position[match_index] == current.position) & (previous.flow[match_index] == current.flow)
        byte_deltas[is_same] -= previous.total_bytes[match_index][is_same]
    return np.maximum(byte_deltas, 0) / (current.at_s - previous.at_s)


def _describe_backend(record: FlowRecord) -> dict[str, Any]:
    address = format_endpoint(*record.backend) if record.backend is not None else ""
    return {"name": record.backend_name or address, "address": address}


def _describe_service(record: FlowRecord) -> dict[str, Any]:
    original = record.original
    protocol = PROTOCOL_NAMES.get(original.protocol, str(original.protocol))
    endpoint = format_endpoint(original.destination, original.destination_port)
    if (session := label_session(original)) is not None:
        return {"name": f"sessions of {session.destination}", "address": endpoint}
    return {"name": f"{protocol} {endpoint}", "address": endpoint}


def _describe_client(record: FlowRecord) -> dict[str, Any]:
    return {"name": format_address(record.original.source)}


_DESCRIBERS: Final[dict[str, Callable[[FlowRecord], dict[str, Any]]]] = {
    "backend": _describe_backend,
    "service": _describe_service,
    "client": _describe_client,
}


class SampledFlowCounter:
    """Estimates the number of flows per backend, service and client from a small sample."""

    def __init__(self, sample: _ColumnarFlowSample, flows: int, name_cache: dict[str, dict[int, str]]) -> None:
        """Creates a counter for `sample`. `name_cache` holds the names from the previous count by ID and is updated in
        place. Most names stay the same, and reading them from flows is the most expensive step."""
        self._sample, self._name_cache = sample, name_cache
        self.scale = 1.0 if sample.stratum_rows == 1 else flows / max(1, len(sample))
        """The number of flows in the table that each sampled flow represents."""
        self._ids_by_name: dict[tuple[str, str], list[int]] = {}
        """The IDs for each name. Several backends may share a name."""

    def count(self, by: str) -> Counter[str]:
        """Returns the estimated flow counts of the largest groups. `by` is "backend", "service" or "client"."""
        flow_counts: Counter[str] = Counter()
        names = {}
        for name, group_id, flows in self._iter_top_groups(by, self._sample.columns[by], np.arange(len(self._sample))):
            flow_counts[name] += flows
            names[group_id] = name
            self._ids_by_name.setdefault((by, name), []).append(group_id)
        self._name_cache[by] = names
        return flow_counts

    def count_breakdown(self, by: str, name: str, breakdown_by: str) -> Counter[str]:
        """Returns the flow counts of one backend, service or client that `count` has found, broken down by another
        column."""
        members = self._find_group_flow_indexes(by, name)
        flow_counts: Counter[str] = Counter()
        for part, _, flows in self._iter_top_groups(breakdown_by, self._sample.columns[breakdown_by][members], members):
            flow_counts[part] += flows
        return flow_counts

    def syn_sent_fraction(self, by: str, name: str) -> float:
        """Returns the fraction of the flows of one backend, service or client that are TCP connections in state
        SYN_SENT."""
        members = self._find_group_flow_indexes(by, name)
        return float((self._sample.state[members] == TcpState.SYN_SENT).mean()) if len(members) else 0.0

    def _find_group_flow_indexes(self, by: str, name: str) -> NDArray[np.int64]:
        return np.flatnonzero(
            np.isin(self._sample.columns[by], np.array(self._ids_by_name.get((by, name), []), np.uint64))
        )

    def _iter_top_groups(self, by: str, column: U64, indexes: NDArray[np.int64]) -> Iterator[tuple[str, int, int]]:
        """Yields the name, ID and estimated flow count of the hundred largest groups in a column. `indexes` are the
        positions of the column's flows in the sample."""
        group_ids, first, counts = np.unique(column, return_index=True, return_counts=True)
        cached_names = self._name_cache.get(by, {})
        for group in np.argsort(-counts, kind="stable")[:COMPARED_GROUPS_MAX].tolist():
            group_id = int(group_ids[group])
            if by == "client" and counts[group] < _CLIENT_SAMPLES_MIN:
                return
            if group_id or by != "backend":
                name = (
                    cached_names.get(group_id)
                    or _DESCRIBERS[by](self._sample.get_record(int(indexes[first[group]])))["name"]
                )
                yield name, group_id, round(int(counts[group]) * self.scale)


class TrafficSampler:
    """Samples the flow table to find the busiest backends, services and clients. Thread-safe: one thread takes the
    sample while the others wait for the result."""

    def __init__(self, state: StateMachine, now_ms: Callable[[], int], monotonic: Callable[[], float]) -> None:
        self._state = state
        self._now_ms = now_ms
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._samples: list[_ColumnarFlowSample] = []
        """The latest sample, and one or two older ones for computing rates."""
        self._views: dict[str, TrafficSummary] = {}
        self._table_ids: dict[tuple[str, int], int] = {}
        self._name_cache: dict[str, dict[int, str]] = {}
        """The names from the last flow count, by column and ID."""

    def get_top_talkers(self, by: str) -> TrafficSummary:
        """Returns the busiest backends or services. `by` is "backend" or "service"."""
        with self._lock:
            now_s = self._monotonic()
            if not self._samples or now_s - self._samples[-1].at_s > _CACHE_TTL_S:
                is_small = self._state.count_flow_rows() <= EXACT_FLOWS_MAX
                self._samples.append(self._take_sample(EXACT_FLOWS_MAX if is_small else SAMPLE_FLOWS))
                self._views.clear()
                while len(self._samples) > 2 and now_s - self._samples[1].at_s > _RATE_WINDOW_S:
                    del self._samples[0]
                if len(self._samples) > 3:
                    del self._samples[-2]
            if by not in self._views:
                previous = self._samples[0] if len(self._samples) > 1 else None
                self._views[by] = _build_traffic_view(self._samples[-1], previous, by, self._count_records())
            return self._views[by]

    def evict_idle_samples(self) -> None:
        """Frees the cached samples if there has been no query for a while."""
        with self._lock:
            if self._samples and self._monotonic() - self._samples[-1].at_s > 6 * _RATE_WINDOW_S:
                self._samples.clear()
                self._views.clear()

    def count_flows(self, size_max: int) -> SampledFlowCounter:
        """Returns a counter of the flows per backend, service and client, based on a sample of at most `size_max`
        flows."""
        return SampledFlowCounter(self._take_sample(size_max), self._count_records(), self._name_cache)

    def _count_records(self) -> int:
        return max(0, self._state.count_flow_records() - self._state.count_status_records())

    def _take_sample(self, size_max: int) -> _ColumnarFlowSample:
        at_s = self._monotonic()
        return _ColumnarFlowSample(at_s, *self._state.sample_flows(size_max, self._now_ms()), self._table_ids)


def _build_traffic_view(
    current: _ColumnarFlowSample, previous: _ColumnarFlowSample | None, by: str, flows: int
) -> TrafficSummary:
    flow_rates = _byte_deltas(current, previous)
    group_ids, first, groups, counts = np.unique(
        current.columns[by], return_index=True, return_inverse=True, return_counts=True
    )
    is_exact = current.stratum_rows == 1
    flows = len(current) if is_exact else flows
    scale = 1.0 if is_exact else flows / max(1, len(current))
    rates = np.bincount(groups, flow_rates, len(group_ids)) * scale if flow_rates is not None else None
    states = np.bincount(
        groups * _TCP_STATE_COUNT + current.state, minlength=len(group_ids) * _TCP_STATE_COUNT
    ).reshape(-1, _TCP_STATE_COUNT)
    talkers = []
    order = np.argsort(groups.astype(np.uint16) if len(group_ids) <= _UINT16_GROUPS_MAX else groups, kind="stable")
    starts = np.concatenate([[0], np.cumsum(counts)])
    top_groups = np.argsort(-counts, kind="stable")[:_TOP_TALKERS_MAX].tolist()
    for group in (candidate for candidate in top_groups if by != "backend" or group_ids[candidate]):
        time.sleep(0)  # yield to the driver thread, which would otherwise wait 5 ms for the GIL
        members = order[starts[group] : starts[group + 1]]
        talkers.append(
            TopTalker(
                **_DESCRIBERS[by](current.get_record(int(first[group]))),
                flows=round(int(counts[group]) * scale),
                share=int(counts[group]) / len(current),
                bytes_per_second=None if rates is None else float(rates[group]),
                states={
                    TcpState(state).name: round(int(number) * scale)
                    for state, number in enumerate(states[group].tolist())
                    if number
                },
                clients=_find_top_clients(current, members, flow_rates, scale),
            )
        )
    total = None if flow_rates is None else float(flow_rates.sum() * scale)
    return TrafficSummary(flows, is_exact, total, len(group_ids), tuple(talkers))


def _find_top_clients(
    current: _ColumnarFlowSample, members: NDArray[np.int64], flow_rates: F64 | None, scale: float
) -> tuple[ClientTraffic, ...]:
    """Returns the busiest clients of one backend or service, ranked by byte rate, or by flow count if rates are
    unknown."""
    members = members[current.is_client_candidate[members]]
    if not len(members):
        return ()
    _, first, groups, counts = np.unique(
        current.columns["client"][members], return_index=True, return_inverse=True, return_counts=True
    )
    rates = None if flow_rates is None else np.bincount(groups, flow_rates[members], len(first)) * scale
    order = np.lexsort((-counts,) if rates is None else (-counts, -rates))
    order = order[counts[order] >= (1 if current.stratum_rows == 1 else _CLIENT_SAMPLES_MIN)][:_CLIENTS_MAX]
    return tuple(
        ClientTraffic(
            format_address(current.get_record(int(members[first[group]])).original.source),
            round(int(counts[group]) * scale),
            None if rates is None else float(rates[group]),
        )
        for group in order.tolist()
    )
