"""Counts the open flows of given backends in one vectorized pass, apart by the kind of balancer that wrote them
(docs/internals/flow-format.md). Sessions are left out, because they are found faster by their service's address."""

from collections.abc import Collection, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np

from rocinante.flows import Backend, FlowFlag, TcpState
from rocinante.flows.batch import Mask, view_key_fields, view_value_fields
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.key import GROUP_ZONES, unmap_address
from rocinante.flows.layout import BACKEND_V4, HAS_BACKEND, HAS_REPLY, NARROW_BYTES, REPLY_V4, REVERSED, WIDE_BYTES
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.session import SESSION_PROTOCOL
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.tables.aggregation import drop_superseded_rows
from rocinante.tables.flow_commands import RowRange
from rocinante.tables.flow_rows import FlowRowStore
from rocinante.tables.flows import FlowTables
from rocinante.tables.layout import INLINE, OVERFLOW
from rocinante.tables.mmap_array import I64, U64
from rocinante.tables.rows import RawArray

_NAT_DST: Final = int(FlowFlag.NAT_DST)
_HAS_DNAT: Final = _NAT_DST | HAS_REPLY
_MAPPED_PREFIX: Final = 0xFFFF << 32
_PORTS: Final = 1 << 16


class FlowRole(IntEnum):
    """What a flow means for its backend."""

    CONNECTION = 0
    """A conntrack gateway or an IPVS director forwards it."""
    TEMPLATE = 1
    """An IPVS director sends a client's next connections there. With the port 0, that applies to every port."""
    ASSIGNMENT = 2
    """Another program, such as a Python balancer, has chosen the backend."""


class BackendFlowGroup(NamedTuple):
    backend: Backend
    role: FlowRole
    origin: str
    flows: int
    latest_deadline_ms: int
    """0 if none of the flows expires."""


class BackendSelection:
    """The parts of some backends' addresses, as sorted arrays. IPv4 addresses are IPv4-mapped.

    A flow is selected if each part occurs in some backend, so the result can include other combinations of them."""

    def __init__(self, backends: Collection[Backend]) -> None:
        numbers = [
            int.from_bytes(item.address) | (_MAPPED_PREFIX if len(item.address) == 4 else 0) for item in backends
        ]
        self._highs: U64 = np.unique(np.array([number >> 64 for number in numbers], np.uint64))
        self._lows: U64 = np.unique(np.array([number % 2**64 for number in numbers], np.uint64))
        self._ports = np.array(sorted({0, *(item.port for item in backends)}), np.uint16)

    def find(self, values: RawArray, is_candidate: Mask) -> tuple[I64, I64]:
        """Returns the positions of the candidates that have a selected backend, and an ID of the backend of each."""
        high, low, port = _read_backends(values)
        found = np.flatnonzero(is_candidate & np.isin(low, self._lows))
        found = found[np.isin(high[found], self._highs) & np.isin(port[found], self._ports)]
        hosts = np.searchsorted(self._highs, high[found]) * len(self._lows) + np.searchsorted(self._lows, low[found])
        return found, hosts * _PORTS + port[found]

    def get_backend(self, backend_id: int) -> Backend:
        host, port = divmod(backend_id, _PORTS)
        high, low = divmod(host, len(self._lows))
        return Backend(unmap_address(int(self._highs[high]).to_bytes(8) + int(self._lows[low]).to_bytes(8)), port)


def count_backend_flows(
    tables: FlowTables, row_range: RowRange, selection: BackendSelection, now_ms: int
) -> list[BackendFlowGroup]:
    """Counts the open flows of the selected backends in a row range. The caller must hold the state machine's lock."""
    store = tables.get_store(row_range.origin, row_range.key_bytes)
    if store is None:
        return []
    origin_ms = tables.links.get_origin_time_ms(row_range.origin, now_ms)
    groups = []
    for rows, backend_ids in _iter_selected_rows(store, row_range, selection):
        roles, is_open = _classify(view_key_fields(store.keys.take(rows)), view_value_fields(store.slots.take(rows)))
        is_live = is_open & (store.get_deadlines(rows) > np.uint64(origin_ms))
        newest = drop_superseded_rows(tables, store, row_range.origin, rows[is_live], now_ms)
        group_ids = (backend_ids * len(FlowRole) + roles)[np.searchsorted(rows, newest)]
        for group_id, count, deadline_ms in _summarize(group_ids, store.get_deadlines(newest)):
            backend_id, role = divmod(group_id, len(FlowRole))
            backend = selection.get_backend(backend_id)
            groups.append(BackendFlowGroup(backend, FlowRole(role), row_range.origin, count, deadline_ms))
    return groups


def _iter_selected_rows(
    store: FlowRowStore, row_range: RowRange, selection: BackendSelection
) -> Iterator[tuple[I64, I64]]:
    """Yields the rows whose flow has a selected backend and is neither closed nor cut, with the IDs of the backends."""
    span = slice(row_range.first, min(row_range.stop, store.used))
    values = view_value_fields(store.slots[span])
    flags = values["flags"].astype(np.uint16)
    is_candidate: Mask = (flags & HAS_BACKEND != 0) | (flags & _HAS_DNAT == _HAS_DNAT)
    is_candidate &= view_key_fields(store.keys[span])["protocol"] != SESSION_PROTOCOL
    if not is_candidate.any():
        return
    tcp_states = values["tcp_state"].copy()
    for state in CLOSED_STATES:
        is_candidate &= tcp_states != state
    found, backend_ids = selection.find(values, is_candidate & (store.states[span] == INLINE))
    if found.size:
        yield found + span.start, backend_ids
    rows = np.flatnonzero(is_candidate & (store.states[span] == OVERFLOW)) + span.start
    if rows.size:
        stored = [store.overflow[row] for row in rows.tolist()]
        values = view_value_fields(np.frombuffer(b"".join([value[:WIDE_BYTES] for value in stored]), f"V{WIDE_BYTES}"))
        found, backend_ids = selection.find(values, np.ones(len(rows), np.bool_))
        is_uncut = np.array([read_cut_time_ms(stored[position]) is None for position in found.tolist()], np.bool_)
        yield rows[found[is_uncut]], backend_ids[is_uncut]


def _read_backends(values: RawArray) -> tuple[U64, U64, RawArray]:
    """Returns both halves of the address of each value's backend, and its port. A gateway of 0.7.0 names no backend, so
    the source of the reply tuple takes its place."""
    flags = values["flags"].astype(np.uint16)
    is_named = flags & HAS_BACKEND != 0
    needs_reply = bool((flags & (_HAS_DNAT | HAS_BACKEND) == _HAS_DNAT).any())

    def read(suffix: str) -> RawArray:
        named: RawArray = values[f"backend{suffix}"]
        return np.where(is_named, named, values[f"reply_source{suffix}"]) if needs_reply else named

    first = read("").astype(np.uint64)
    if values.dtype.itemsize == NARROW_BYTES:
        return np.zeros(len(values), np.uint64), first | np.uint64(_MAPPED_PREFIX), read("_port")
    is_v4 = np.where(is_named, flags & BACKEND_V4, flags & REPLY_V4) != 0
    low = np.where(is_v4, first >> np.uint64(32) | np.uint64(_MAPPED_PREFIX), read("_low"))
    return np.where(is_v4, np.uint64(0), first), low, read("_port")


def _classify(keys: RawArray, values: RawArray) -> tuple[I64, Mask]:
    """Returns the role of each flow, and whether it is open. Reads only the fields that all layouts share."""
    flags = values["flags"]
    is_director = (flags & HAS_REPLY == 0) & (keys["zone"] >= GROUP_ZONES.start) & (keys["zone"] < GROUP_ZONES.stop)
    roles = np.full(len(keys), int(FlowRole.ASSIGNMENT), np.int64)
    roles[is_director | (flags & _HAS_DNAT == _HAS_DNAT)] = FlowRole.CONNECTION
    roles[is_director & (np.where(flags & REVERSED, keys["b_port"], keys["a_port"]) == 0)] = FlowRole.TEMPLATE
    # Without NAT, a director sees only the client's packets, so FIN_WAIT is the last state of a connection.
    return roles, ~(is_director & (flags & _NAT_DST == 0) & (values["tcp_state"] == int(TcpState.FIN_WAIT)))


def _summarize(group_ids: I64, deadlines_ms: U64) -> Iterator[tuple[int, int, int]]:
    """Yields the ID, the size and the latest deadline of each group."""
    if not group_ids.size:
        return
    order = np.argsort(group_ids, kind="stable")
    unique_ids, starts, counts = np.unique(group_ids[order], return_index=True, return_counts=True)
    latest_ms = np.maximum.reduceat(np.where(deadlines_ms < NO_DEADLINE, deadlines_ms, np.uint64(0))[order], starts)
    yield from zip(unique_ids.tolist(), counts.tolist(), latest_ms.tolist(), strict=True)
