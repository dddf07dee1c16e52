"""Top talkers: finds the busiest backends and services, and their busiest clients, from a sample of the flow table.

Tables of up to `EXACT_FLOWS_MAX` flows are counted exactly. For larger tables the numbers are estimates, accurate to a
few tenths of a percent of all flows. Current byte rates are computed from the counters of two samples."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.flows import FlowRecord, TcpState, format_endpoint, unpack_record
from rocinante.flows.batch import KEY_FIELDS, VALUE_FIELDS
from rocinante.flows.key import PROTOCOL_NAMES, format_address
from rocinante.flows.record import FlowFlag
from rocinante.flows.value import WIDE_BYTES, unpack_tail
from rocinante.formats.health import Carrier, Client, TrafficView
from rocinante.state.machine import StateMachine
from rocinante.tables.aggregation import Drawn

EXACT_FLOWS: Final = 131_072
SAMPLE_FLOWS: Final = 65_536
_KEPT_S: Final = 2.0
"""How long a computed traffic view is cached."""
_SPAN_S: Final = 10.0
"""Minimum window over which byte rates are averaged, once samples reach back that far. Agents report the counters of a
flow only every few seconds."""
COMPARED_MAX: Final = 100
"""Maximum number of backends, of services and of clients that are compared with the previous hour."""
_CARRIERS_MAX: Final = 100
_CLIENTS_MAX: Final = 3
_SEEN_LEAST: Final = 4
"""Clients with fewer flows in the sample are omitted, because they may have been sampled by chance."""
_STATES: Final = max(TcpState) + 1
_ROW_BITS: Final = 40
"""Number of low bits of a flow's position that hold its row. The higher bits identify its table."""
_BUCKET_BITS: Final = 20
_FEW: Final = 1 << 16
"""Up to this many groups can be numbered with 16 bits, which sorts much faster."""
_MIX: Final = np.uint64(0x9E37_79B9_7F4A_7C15)
_HAS_BACKEND: Final = int(FlowFlag.HAS_BACKEND)
_BACKEND_V4: Final = int(FlowFlag.BACKEND_V4)
_REVERSED: Final = int(FlowFlag.REVERSED)
U64 = NDArray[np.uint64]
F64 = NDArray[np.float64]


class _Sample:
    """A sample of flows in columnar form. Backends, services and clients are represented by numeric IDs, and their
    names are read from one of their flows when needed."""

    def __init__(self, at_s: float, length: int, drawn: Sequence[Drawn], tables: dict[tuple[str, int], int]) -> None:
        """Builds the columns from sampled flows. `table_ids` assigns a number to each table and is extended with new
        ones. This keeps positions sorted, so that two samples can be compared in a single pass."""
        self.at_s, self.length = at_s, length
        self._drawn = drawn
        self._ends = np.cumsum([len(each.rows) for each in drawn])
        numbers = [tables.setdefault((each.origin, each.keys.dtype.itemsize), len(tables)) for each in drawn]
        parts = [_columns(each) | {"place": _places(each, table)} for each, table in zip(drawn, numbers, strict=True)]
        names = ("place", "flow", "carried", "state", "backend", "service", "client")
        columns = {name: np.concatenate([part[name] for part in parts] or [np.empty(0, np.uint64)]) for name in names}
        self.place, self.flow, self.carried = (columns[name] for name in names[:3])
        self.state = columns["state"].astype(np.int64)
        self.columns = columns
        self.may_name_client = np.ones(len(self.flow), bool)
        """For each flow, whether its client may have enough sampled flows to be listed. Only filters samples of large
        tables."""
        if length > 1:
            bucket = (_mixed(columns["client"], np.uint64(0)) >> np.uint64(64 - _BUCKET_BITS)).astype(np.int64)
            self.may_name_client = np.bincount(bucket, minlength=1 << _BUCKET_BITS)[bucket] >= _SEEN_LEAST

    def __len__(self) -> int:
        return len(self.flow)

    def record(self, number: int) -> FlowRecord:
        part = int(np.searchsorted(self._ends, number, side="right"))
        drawn = self._drawn[part]
        place = number - (int(self._ends[part - 1]) if part else 0)
        value = drawn.values.get(place)
        return unpack_record(drawn.keys[place].tobytes(), drawn.slots[place].tobytes() if value is None else value)


def _places(drawn: Drawn, table: int) -> U64:
    return drawn.rows.astype(np.uint64) | np.uint64(table << _ROW_BITS)


def _columns(drawn: Drawn) -> dict[str, U64]:
    key_bytes = drawn.keys.dtype.itemsize
    keys, values = drawn.keys.view(KEY_FIELDS[key_bytes]), drawn.slots.view(VALUE_FIELDS[drawn.slots.dtype.itemsize])
    is_reversed = (values["flags"] & _REVERSED) != 0
    one, other = (_address(keys, name) for name in "ab")
    ports = keys["a_port"].astype(np.uint64), keys["b_port"].astype(np.uint64)
    protocol = keys["protocol"].astype(np.uint64)
    columns = _of_values(values)
    if drawn.values:
        places = list(drawn.values)
        wide = np.frombuffer(b"".join(value[:WIDE_BYTES] for value in drawn.values.values()), VALUE_FIELDS[WIDE_BYTES])
        names = np.array([_number(unpack_tail(value)[0]) for value in drawn.values.values()], np.uint64)
        for name, column in _of_values(wide).items():
            columns[name][places] = column
        columns["backend"][places] ^= names
        is_reversed[places] = (wide["flags"] & _REVERSED) != 0
    return columns | {
        "flow": _mixed(_mixed(one, other), _mixed(ports[0], ports[1])),
        "service": _mixed(np.where(is_reversed, one, other), np.where(is_reversed, *ports) << np.uint64(8) | protocol),
        "client": np.where(is_reversed, other, one),
    }


def _of_values(values: Any) -> dict[str, U64]:
    flags = values["flags"]
    address = _address(values, "backend")
    if "backend_low" in values.dtype.names:  # give an IPv4 backend the same ID when it appears in an IPv6 flow
        address = np.where((flags & _BACKEND_V4) != 0, values["backend"].astype(np.uint64) >> np.uint64(32), address)
    backend = _mixed(address, values["backend_port"].astype(np.uint64))
    backend[(flags & _HAS_BACKEND) == 0] = 0
    carried = values["bytes_original"].astype(np.uint64) + values["bytes_reply"]
    return {"backend": backend, "carried": carried, "state": values["tcp_state"].astype(np.uint64)}


def _number(name: object) -> int:
    """Hashes a backend name to a 64-bit number. Returns 0 for an empty name."""
    return hash(name) & (1 << 64) - 1 if name else 0


def _address(fields: Any, name: str) -> U64:
    """Converts a column of addresses to numbers. IPv4 addresses are used as they are, and IPv6 addresses are hashed."""
    high: U64 = fields[name].astype(np.uint64)
    low = f"{name}_low"
    return _mixed(high, fields[low].astype(np.uint64)) if low in fields.dtype.names else high


def _mixed(one: U64, other: U64 | np.uint64) -> U64:
    mixed: U64 = (one ^ (one >> np.uint64(29))) * _MIX + other
    return (mixed ^ (mixed >> np.uint64(32))) * _MIX


def _passed(now: _Sample, before: _Sample | None) -> F64 | None:
    """Returns the byte rate of each flow since the previous sample, or None if there is no comparable sample. All bytes
    of a new flow count toward its rate."""
    if before is None or before.length != now.length or now.at_s <= before.at_s:
        return None
    order = np.argsort(before.place, kind="stable")  # fast, because the positions are almost always sorted already
    places = np.searchsorted(before.place, now.place, sorter=order)
    known = order[np.minimum(places, len(order) - 1)] if len(order) else np.zeros(len(now), np.int64)
    is_same = np.zeros(len(now), bool)
    passed = now.carried.astype(np.float64)
    if len(order):
        is_same = (before.place[known] == now.place) & (before.flow[known] == now.flow)
        passed[is_same] -= before.carried[known][is_same]
    return np.maximum(passed, 0) / (now.at_s - before.at_s)


def _backend(record: FlowRecord) -> dict[str, Any]:
    address = format_endpoint(*record.backend) if record.backend is not None else ""
    return {"name": record.backend_name or address, "address": address}


def _service(record: FlowRecord) -> dict[str, Any]:
    original = record.original
    protocol = PROTOCOL_NAMES.get(original.protocol, str(original.protocol))
    endpoint = format_endpoint(original.destination, original.destination_port)
    return {"name": f"{protocol} {endpoint}", "address": endpoint}


def _client(record: FlowRecord) -> dict[str, Any]:
    return {"name": format_address(record.original.source)}


_DESCRIBE: Final[dict[str, Callable[[FlowRecord], dict[str, Any]]]] = {
    "backend": _backend,
    "service": _service,
    "client": _client,
}


class Tally:
    """Estimates the number of flows per backend, service and client from a small sample."""

    def __init__(self, sample: _Sample, flows: int, names: dict[str, dict[int, str]]) -> None:
        """Creates a counter for `sample`. `name_cache` holds the names from the previous count by ID and is updated in
        place. Most names stay the same, and reading them from flows is the most expensive step."""
        self._sample, self._names = sample, names
        self.scale = 1.0 if sample.length == 1 else flows / max(1, len(sample))
        """The number of flows in the table that each sampled flow represents."""
        self._numbers: dict[tuple[str, str], list[int]] = {}
        """The IDs for each name. Several backends may share a name."""

    def count(self, by: str) -> Counter[str]:
        """Returns the estimated flow counts of the largest groups. `by` is "backend", "service" or "client"."""
        found: Counter[str] = Counter()
        names = {}
        for name, number, flows in self._named(by, self._sample.columns[by], np.arange(len(self._sample))):
            found[name] += flows
            names[number] = name
            self._numbers.setdefault((by, name), []).append(number)
        self._names[by] = names
        return found

    def parts(self, by: str, name: str, of: str) -> Counter[str]:
        """Returns the flow counts of one group that `count` has found, broken down by another column."""
        members = self._members(by, name)
        found: Counter[str] = Counter()
        for part, _, flows in self._named(of, self._sample.columns[of][members], members):
            found[part] += flows
        return found

    def unanswered(self, by: str, name: str) -> float:
        """Returns the fraction of a group's flows that are TCP connections whose first packet has not been answered."""
        members = self._members(by, name)
        return float((self._sample.state[members] == TcpState.SYN_SENT).mean()) if len(members) else 0.0

    def _members(self, by: str, name: str) -> NDArray[np.int64]:
        return np.flatnonzero(np.isin(self._sample.columns[by], np.array(self._numbers.get((by, name), []), np.uint64)))

    def _named(self, by: str, column: U64, places: NDArray[np.int64]) -> Iterator[tuple[str, int, int]]:
        """Yields the name, ID and estimated flow count of the hundred largest groups in a column. `indexes` are the
        positions of the column's flows in the sample."""
        numbers, first, counts = np.unique(column, return_index=True, return_counts=True)
        known = self._names.get(by, {})
        for place in np.argsort(-counts, kind="stable")[:COMPARED_MAX].tolist():
            number = int(numbers[place])
            if by == "client" and counts[place] < _SEEN_LEAST:
                return
            if number or by != "backend":
                name = known.get(number) or _DESCRIBE[by](self._sample.record(int(places[first[place]])))["name"]
                yield name, number, round(int(counts[place]) * self.scale)


class Traffic:
    """Samples the flow table to find the busiest backends, services and clients. Thread-safe: one thread takes the
    sample while the others wait for the result."""

    def __init__(self, state: StateMachine, now_ms: Callable[[], int], monotonic: Callable[[], float]) -> None:
        self._state, self._now_ms, self._monotonic = state, now_ms, monotonic
        self._lock = threading.Lock()
        self._samples: list[_Sample] = []
        """The latest sample, and one or two older ones for computing rates."""
        self._views: dict[str, TrafficView] = {}
        self._tables: dict[tuple[str, int], int] = {}
        self._names: dict[str, dict[int, str]] = {}
        """The names from the last flow count, by column and ID."""

    def view(self, by: str) -> TrafficView:
        """Returns the busiest backends or services. `by` is "backend" or "service"."""
        with self._lock:
            now_s = self._monotonic()
            if not self._samples or now_s - self._samples[-1].at_s > _KEPT_S:
                is_small = self._state.flows_rows() <= EXACT_FLOWS
                self._samples.append(self._draw(EXACT_FLOWS if is_small else SAMPLE_FLOWS))
                self._views.clear()
                while len(self._samples) > 2 and now_s - self._samples[1].at_s > _SPAN_S:
                    del self._samples[0]
                if len(self._samples) > 3:
                    del self._samples[-2]
            if by not in self._views:
                before = self._samples[0] if len(self._samples) > 1 else None
                self._views[by] = _summed(self._samples[-1], before, by, self._state.flows_count())
            return self._views[by]

    def forget(self) -> None:
        """Frees the cached samples if there has been no query for a while."""
        with self._lock:
            if self._samples and self._monotonic() - self._samples[-1].at_s > 6 * _SPAN_S:
                self._samples.clear()
                self._views.clear()

    def tally(self, most: int) -> Tally:
        """Returns a counter of the flows per backend, service and client, based on a sample of at most `size_max`
        flows."""
        return Tally(self._draw(most), self._state.flows_count(), self._names)

    def _draw(self, most: int) -> _Sample:
        at_s = self._monotonic()
        return _Sample(at_s, *self._state.flows_sample(most, self._now_ms()), self._tables)


def _summed(now: _Sample, before: _Sample | None, by: str, flows: int) -> TrafficView:
    passed = _passed(now, before)
    numbers, first, groups, counts = np.unique(
        now.columns[by], return_index=True, return_inverse=True, return_counts=True
    )
    is_exact = now.length == 1
    scale = 1.0 if is_exact else flows / max(1, len(now))
    rates = np.bincount(groups, passed, len(numbers)) * scale if passed is not None else None
    states = np.bincount(groups * _STATES + now.state, minlength=len(numbers) * _STATES).reshape(-1, _STATES)
    carriers = []
    order = np.argsort(groups.astype(np.uint16) if len(numbers) <= _FEW else groups, kind="stable")
    starts = np.concatenate([[0], np.cumsum(counts)])
    chosen = np.argsort(-counts, kind="stable")[:_CARRIERS_MAX].tolist()
    for group in (each for each in chosen if by != "backend" or numbers[each]):
        time.sleep(0)  # yield to the driver thread, which would otherwise wait 5 ms for the GIL
        members = order[starts[group] : starts[group + 1]]
        carriers.append(
            Carrier(
                **_DESCRIBE[by](now.record(int(first[group]))),
                flows=round(int(counts[group]) * scale),
                share=int(counts[group]) / len(now),
                bytes_per_second=None if rates is None else float(rates[group]),
                states={
                    TcpState(state).name: round(int(number) * scale)
                    for state, number in enumerate(states[group].tolist())
                    if number
                },
                clients=_clients(now, members, passed, scale),
            )
        )
    total = None if passed is None else float(passed.sum() * scale)
    return TrafficView(flows, is_exact, total, len(numbers), tuple(carriers))


def _clients(now: _Sample, members: NDArray[np.int64], passed: F64 | None, scale: float) -> tuple[Client, ...]:
    """Returns the busiest clients of a group, ranked by byte rate, or by flow count if rates are unknown."""
    members = members[now.may_name_client[members]]
    if not len(members):
        return ()
    _, first, groups, counts = np.unique(
        now.columns["client"][members], return_index=True, return_inverse=True, return_counts=True
    )
    rates = None if passed is None else np.bincount(groups, passed[members], len(first)) * scale
    order = np.lexsort((-counts,) if rates is None else (-counts, -rates))
    order = order[counts[order] >= (1 if now.length == 1 else _SEEN_LEAST)][:_CLIENTS_MAX]
    return tuple(
        Client(
            format_address(now.record(int(members[first[place]])).original.source),
            round(int(counts[place]) * scale),
            None if rates is None else float(rates[place]),
        )
        for place in order.tolist()
    )
