"""The traffic of the benchmarks: seeded random flows as a load balancer sees them.

Contract. Flow number n (below BENCH_FLOWS_MAX) of an address family always has the same key, all keys differ, and
`numbers_of` computes n from a key. There are ROWS sample flows: flow n is like sample n % ROWS, but its client has
another port, or another of sixteen addresses, for each n // ROWS. The values of a record are those of that sample, or,
for a later write of the flow, those of another sample with the same service. So records differ in every field that
differs in real traffic, and are made by copying arrays.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState, encode_batch
from rocinante.flows.batch import HEADER_BYTES, KEY_FIELDS
from rocinante.flows.key import KEY_V4_BYTES
from rocinante.tools.bench.bounds import BENCH_FLOWS_MAX

SEED: Final = 20_261
SLOTS: Final = 1_024
"""A service (protocol, server, port) repeats every SLOTS numbers."""
_ROW_BITS: Final = 12
ROWS: Final = 1 << _ROW_BITS
AGE_MS_MAX: Final = 5_000
"""The greatest age of a record when its batch is written, as if it had changed since the writer last looked."""
_TCP, _UDP, _ICMP, _ICMPV6 = 6, 17, 1, 58
SERVICES: Final = (
    # (percent of the flows, protocol, port, behind the balancer; otherwise a server in the same network)
    (45, _TCP, 443, True),
    (10, _TCP, 80, True),
    (2, _TCP, 25, True),
    (13, _UDP, 443, True),
    (8, _TCP, 8443, False),
    (5, _TCP, 5432, False),
    (3, _TCP, 22, False),
    (12, _UDP, 53, False),
    (2, _ICMP, 0, False),
)
TCP_STATES: Final = {
    TcpState.ESTABLISHED: (62, 432_000), TcpState.TIME_WAIT: (20, 120), TcpState.SYN_SENT: (5, 120),
    TcpState.FIN_WAIT: (4, 120), TcpState.CLOSE: (4, 10), TcpState.CLOSE_WAIT: (3, 60),
    TcpState.SYN_RECV: (1, 60), TcpState.LAST_ACK: (1, 30),
}  # fmt: skip
"""Percent of the TCP flows, and the seconds that such a flow lives without an update (docs/flows.md)."""
UDP_S, UDP_STREAM_S, ICMP_S = 30, 120, 30
SERVERS: Final = range(1, 65)
"""Servers behind each service. The busiest one has about a fifth of its flows (1/rank)."""
_ADDRESS_BITS: Final = 4
_ADDRESSES: Final = 1 << _ADDRESS_BITS
"""Addresses of a sample's client, which differ in their last bits."""
_PORTS_FROM, _PORTS = 32_768, BENCH_FLOWS_MAX // ROWS // _ADDRESSES
_SCATTER: Final = 40_503
"""Neighbouring flows have ports that are far apart."""
FRAME_BYTES: Final = 3
"""Bytes before the key in a record of the variable kind."""
_OUTSIDE_V4, _INSIDE_V4 = 0xCB00_7100, 0x0A00_0000
"""The servers' networks. A key has the lower address first: a server outside (203.0.113.0/24) is above all clients, one
inside (10.0.0.0/24) below them, so the key shows which end is the client."""
_OUTSIDE_V6, _INSIDE_V6 = 0x2001_0DB8_FFFF_0000, 0x2001_0DB8_0000_0000
_PREFIXES: Final = Random(SEED).sample(
    [*range(0x0A_0100, 0x0A_FEE8), *range(0x64_4000, 0x64_8000), *range(0xAC_1000, 0xAC_2000)], ROWS // 4
)
"""The clients' networks (10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12), /24 each. Each has four samples."""

Array = NDArray[Any]


class Traffic:
    """The flows of one kind. `is_named`: with the names of their backends, which makes batches of the variable kind."""

    def __init__(self, key_bytes: int, *, is_named: bool = False) -> None:
        is_ipv4 = key_bytes == KEY_V4_BYTES
        samples = [_sample(row, is_ipv4=is_ipv4, is_named=is_named) for row in range(ROWS)]
        self._keys = np.frombuffer(b"".join(each.key for each in samples), KEY_FIELDS[key_bytes])
        self._client = np.array([int.from_bytes(each.original.source[-8:]) for each in samples], np.uint64)
        """The lower part of the clients' addresses."""
        self._ends = ("a", "b") if is_ipv4 else ("a_low", "b_low")
        self._is_first = self._keys[self._ends[0]] == self._client
        """Whether the client is the first end of the key."""
        self._order = np.argsort(self._client)
        (batch,) = encode_batch(samples)
        head = [("frame", f"V{FRAME_BYTES}")] if is_named else []
        fields = [*head, ("key", f"V{key_bytes}"), ("deadline", ">u8"), ("updated", ">u8"), ("mark", ">u4")]
        rest = (len(batch) - HEADER_BYTES) // ROWS - np.dtype(fields).itemsize
        self.records = np.frombuffer(bytes(batch), [*fields, ("rest", f"V{rest}")], offset=HEADER_BYTES)
        """The encoded samples, as if the latest was updated AGE_MS_MAX after 1970."""

    def take(self, rows: Array) -> Array:
        """Copies of these samples."""
        copied = self.records.view(f"V{self.records.itemsize}")[rows]  # not field by field
        found: Array = copied.view(self.records.dtype)
        return found

    def rows_of(self, numbers: Array, written: Array) -> Array:
        """The sample for each record: another one of its service for each further write."""
        rows: Array = numbers & SLOTS - 1 | written & ROWS - SLOTS
        return rows

    def keys_of(self, numbers: Array, zone: int) -> Array:
        """The packed keys of these flows."""
        row, copy = numbers & ROWS - 1, numbers >> _ROW_BITS
        keys, is_first = self._keys[row], self._is_first[row]
        address = self._client[row] | (copy & _ADDRESSES - 1).astype(np.uint64)
        port = _PORTS_FROM | _SCATTER * row + (copy >> _ADDRESS_BITS) & _PORTS - 1
        is_lone = keys["a_port"] == keys["b_port"]  # ICMP has one identifier
        keys["zone"] = zone
        for end, field, is_client in zip("ab", self._ends, (is_first, ~is_first), strict=True):
            keys[field] = np.where(is_client, address, keys[field])
            keys[f"{end}_port"] = np.where(is_client | is_lone, port, keys[f"{end}_port"])
        packed: Array = keys.view(f"V{keys.itemsize}")
        return packed

    def numbers_of(self, packed: Array) -> Array:
        """The numbers of the flows with these keys: the inverse of `keys_of`."""
        keys = np.ascontiguousarray(packed).view(self._keys.dtype)
        is_second = keys["a"] < _INSIDE_V4 + 256 if self._ends[0] == "a" else keys["a"] == _INSIDE_V6
        address = np.where(is_second, keys[self._ends[1]], keys[self._ends[0]]).astype(np.uint64)
        port = np.where(is_second, keys["b_port"], keys["a_port"]).astype(np.int64)
        among = (address % _ADDRESSES).astype(np.int64)
        row = self._order[np.searchsorted(self._client, address - address % _ADDRESSES, sorter=self._order)]
        copy = (port - _PORTS_FROM - _SCATTER * row) % _PORTS * _ADDRESSES + among
        numbers: Array = row + ROWS * copy
        return numbers


def _sample(row: int, *, is_ipv4: bool, is_named: bool) -> FlowRecord:
    """A flow as a balancer reports it. All samples of a slot belong to one service."""
    slot, draw = Random(row % SLOTS), Random(SEED + row)
    ((_, protocol, port, is_balanced),) = slot.choices(SERVICES, [share for share, *_ in SERVICES])
    (server,) = slot.choices(SERVERS, [1 / rank for rank in SERVERS])
    state, life_s, has_answers = TcpState.NONE, ICMP_S, draw.random() < 0.6
    if protocol == _TCP:
        (state,) = draw.choices([*TCP_STATES], [share for share, _ in TCP_STATES.values()])
        life_s, has_answers = TCP_STATES[state][1], state is not TcpState.SYN_SENT
    elif protocol == _UDP:
        life_s = UDP_STREAM_S if has_answers else UDP_S
    is_assured = state is not TcpState.SYN_RECV if protocol == _TCP else draw.random() < 0.5
    prefix, host = _PREFIXES[row % len(_PREFIXES)], 64 + _ADDRESSES * (row // len(_PREFIXES))
    if is_ipv4:
        ends = [(prefix << 8) + host, (_OUTSIDE_V4 if is_balanced else _INSIDE_V4) + server]
    else:
        protocol = _ICMPV6 if protocol == _ICMP else protocol
        interface = draw.getrandbits(60) << _ADDRESS_BITS
        ends = [(_INSIDE_V6 + prefix) << 64 | interface, (_OUTSIDE_V6 if is_balanced else _INSIDE_V6) << 64 | server]
    source, destination = (end.to_bytes(4 if is_ipv4 else 16) for end in ends)
    client_port = _PORTS_FROM + _SCATTER * row % _PORTS
    packets = 1 if state is TcpState.SYN_SENT else int(4 * draw.paretovariate(1.2))  # a few flows have most of them
    answers = int(packets * draw.uniform(0.5, 2.5)) if has_answers else 0
    updated_ms = AGE_MS_MAX - draw.randrange(AGE_MS_MAX)
    web = (server * 7 + draw.randrange(4)) % 32
    has_backend = is_balanced or is_named
    return FlowRecord(
        FlowTuple(0, protocol, source, client_port, destination, port or client_port),
        tcp_state=state,
        flags=FlowFlag(FlowFlag.SEEN_REPLY * has_answers | FlowFlag.ASSURED * (has_answers and is_assured)),
        deadline_ms=updated_ms + 1_000 * life_s,
        updated_ms=updated_ms,
        backend=Backend(bytes((10, 0, 100, 1 + web)), 8_000 + port % 1_000) if has_backend else None,
        backend_name=f"pool-{web % 4}/web-{web % 10}.example.net" if is_named else "",
        packets_original=packets,
        bytes_original=packets * draw.randrange(52, 700),
        packets_reply=answers,
        bytes_reply=answers * draw.randrange(52, 1_460),
    )
