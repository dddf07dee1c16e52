"""Converts between conntrack entries and flow records (docs/internals/flow-format.md). Performs no I/O. Compiled with
Cython.

A record contains everything that another gateway needs to continue the connection. It always includes the reply tuple,
even without NAT, which distinguishes gateway records from those of a sniffer or load balancer. The few entries that
have extensions use the variable layout.

The backend of an open connection with DNAT is the source of its reply tuple. It is stored for queries such as
`flow cut --backend`, and says nothing new to a gateway. The agent adds it to the records that it writes and removes it
from those that it reads, so its rules never see the field."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from rocinante.agents.conntrack import layout as kernel
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.flows import layout
from rocinante.flows.batch import BatchKind, build_batch, build_variable_length_batch
from rocinante.flows.extensions import pack_extensions, read_extensions
from rocinante.flows.value import append_variable_fields

_TIMEOUT_S_MAX: Final = 0x7FFF_FFFF // 1000
"""Longest timeout that the kernel accepts, because it stores timeouts in jiffies."""
_new_tuple: Final = tuple.__new__


def _load(data: bytes, start: int, size: int) -> int:
    number = 0
    for index in range(size):
        byte = data[start + index]
        number = number << 8 | byte
    return number


def _store(out: bytearray, start: int, size: int, number: int) -> None:
    for index in range(size):
        out[start + index] = number >> 8 * (size - 1 - index) & 0xFF


def _copy(out: bytearray, to: int, data: bytes, start: int, size: int) -> None:
    for index in range(size):
        out[to + index] = data[start + index]


def _store_tuple(out: bytearray, start: int, width: int, first: bytes, second: bytes, ports: int) -> None:
    """Stores two addresses in fields of `width` bytes, and then both ports."""
    _copy(out, start, first, 0, min(len(first), width))
    _copy(out, start + width, second, 0, min(len(second), width))
    _store(out, start + 2 * width, 4, ports)


def entry_to_record(entry: ConntrackEntry, now_ms: int, grace_ms: int) -> tuple[bytes, bytes]:
    """Encodes a conntrack entry, observed at `now_ms`, as a record key and value.

    The record's deadline is `grace_ms` later than the entry's. If the entry has no TCP state, the value contains
    `NO_STATE`, which `inherit_omitted_fields` replaces."""
    (
        source, destination, source_port, destination_port, reply_source, reply_destination, reply_source_port,
        reply_destination_port, protocol, zone, status, timeout_s, mark, tcp_state, packets_original, bytes_original,
        packets_reply, bytes_reply, _, _, extras, _,
    ) = entry  # fmt: skip
    if protocol in (kernel.ICMP, kernel.ICMPV6):
        destination_port, reply_destination_port = source_port, reply_source_port
    is_ipv4 = len(source) == 4
    flags = status & (layout.SEEN_REPLY | layout.ASSURED) | status >> 1 & (layout.NAT_SRC | layout.NAT_DST)
    flags |= layout.HAS_REPLY | (layout.REPLY_V4 if is_ipv4 and len(extras) else 0)

    key = bytearray(layout.KEY_V4_BYTES if is_ipv4 else layout.KEY_V6_BYTES)
    _store(key, 0, 2, zone)
    key[layout.FAMILY_OFFSET] = layout.FAMILY_V4 if is_ipv4 else layout.FAMILY_V6
    key[layout.PROTOCOL_OFFSET] = protocol
    width = 4 if is_ipv4 else 16
    if source_port <= destination_port if source == destination else source < destination:
        _store_tuple(key, layout.ADDRESS_OFFSET, width, source, destination, source_port << 16 | destination_port)
    else:
        flags |= layout.REVERSED
        _store_tuple(key, layout.ADDRESS_OFFSET, width, destination, source, destination_port << 16 | source_port)

    width = 16 if len(extras) else width
    value = bytearray(layout.NARROW_BYTES if width == 4 else layout.WIDE_BYTES)
    _store(value, 0, 8, now_ms + 1000 * timeout_s + grace_ms)
    _store(value, layout.UPDATED_OFFSET, 8, now_ms)
    _store(value, layout.MARK_OFFSET, 4, mark)
    _store(value, layout.FLAGS_OFFSET, 2, flags)
    value[layout.STATE_OFFSET] = tcp_state if protocol == kernel.TCP else 0
    _store(value, layout.COUNTERS_OFFSET, 8, packets_original)
    _store(value, layout.COUNTERS_OFFSET + 8, 8, bytes_original)
    _store(value, layout.COUNTERS_OFFSET + 16, 8, packets_reply)
    _store(value, layout.COUNTERS_OFFSET + 24, 8, bytes_reply)
    reply_ports = reply_source_port << 16 | reply_destination_port
    _store_tuple(value, layout.BACKEND_OFFSET + width + 2, width, reply_source, reply_destination, reply_ports)
    return bytes(key), append_variable_fields(bytes(value), b"", extras) if len(extras) else bytes(value)


def record_to_entry(key: bytes, value: bytes, now_ms: int) -> ConntrackEntry | None:
    """Decodes another gateway's record into a conntrack entry. Returns None if the record has expired or was not
    written by a gateway."""
    deadline_ms = _load(value, 0, 8)
    flags = _load(value, layout.FLAGS_OFFSET, 2)
    width = 4 if len(value) == layout.NARROW_BYTES else 16
    size = 4 if len(key) == layout.KEY_V4_BYTES else 16
    if deadline_ms < now_ms + 1000 or not flags & layout.HAS_REPLY or size != (4 if flags & layout.REPLY_V4 else width):
        return None
    is_reversed = 1 if flags & layout.REVERSED else 0
    source = layout.ADDRESS_OFFSET + size * is_reversed
    destination = layout.ADDRESS_OFFSET + size * (1 - is_reversed)
    ports = layout.ADDRESS_OFFSET + 2 * size
    reply = layout.BACKEND_OFFSET + width + 2
    protocol = key[layout.PROTOCOL_OFFSET]
    fields = (
        key[source : source + size],
        key[destination : destination + size],
        _load(key, ports + 2 * is_reversed, 2),
        _load(key, ports + 2 * (1 - is_reversed), 2),
        value[reply : reply + size],
        value[reply + width : reply + width + size],
        _load(value, reply + 2 * width, 2),
        _load(value, reply + 2 * width + 2, 2),
        protocol,
        _load(key, 0, 2),
        flags & (layout.SEEN_REPLY | layout.ASSURED) | (flags & (layout.NAT_SRC | layout.NAT_DST)) << 1,
        min((deadline_ms - now_ms) // 1000, _TIMEOUT_S_MAX),
        _load(value, layout.MARK_OFFSET, 4),
        value[layout.STATE_OFFSET],
        _load(value, layout.COUNTERS_OFFSET, 8),
        _load(value, layout.COUNTERS_OFFSET + 8, 8),
        _load(value, layout.COUNTERS_OFFSET + 16, 8),
        _load(value, layout.COUNTERS_OFFSET + 24, 8),
        kernel.ICMP_ECHO if protocol == kernel.ICMP else kernel.ICMPV6_ECHO if protocol == kernel.ICMPV6 else 0,
        0,
        pack_extensions(read_extensions(value)) if len(value) > layout.WIDE_BYTES else b"",
        False,
    )
    return _new_tuple(ConntrackEntry, fields)  # several times faster than the constructor


def _get_backend_flags(value: bytes) -> int:
    flags = value[layout.LOW_FLAGS_OFFSET]
    return flags & (layout.NAT_DST | layout.HAS_REPLY | layout.HAS_BACKEND)


def add_backend(key: bytes, value: bytes) -> bytes:
    """Returns the value of an open connection with DNAT with the source of its reply tuple as its backend, and any
    other value as it is."""
    state = value[layout.STATE_OFFSET]
    is_final = _load(value, 0, 8) <= _load(value, layout.UPDATED_OFFSET, 8)
    is_open = not is_final and state not in (kernel.TIME_WAIT, kernel.CLOSE)
    if not is_open or _get_backend_flags(value) != layout.NAT_DST | layout.HAS_REPLY:
        return value
    width = 4 if len(value) == layout.NARROW_BYTES else 16
    reply = layout.BACKEND_OFFSET + width + 2
    flags = _load(value, layout.FLAGS_OFFSET, 2)
    flags |= layout.HAS_BACKEND | (layout.BACKEND_V4 if flags & layout.REPLY_V4 else 0)
    result = bytearray(value)
    _store(result, layout.FLAGS_OFFSET, 2, flags)
    _copy(result, layout.BACKEND_OFFSET, value, reply, width)
    protocol = key[layout.PROTOCOL_OFFSET]
    if protocol not in (kernel.ICMP, kernel.ICMPV6):  # whose ports hold the identifier of a query
        _copy(result, layout.BACKEND_OFFSET + width, value, reply + 2 * width, 2)
    return bytes(result)


def strip_backend(value: bytes) -> bytes:
    """Returns the value without its backend, if that describes the DNAT of a gateway."""
    if _get_backend_flags(value) != layout.NAT_DST | layout.HAS_REPLY | layout.HAS_BACKEND:
        return value
    width = 4 if len(value) == layout.NARROW_BYTES else 16
    flags = _load(value, layout.FLAGS_OFFSET, 2)
    result = bytearray(value)
    _store(result, layout.FLAGS_OFFSET, 2, flags & ~(layout.HAS_BACKEND | layout.BACKEND_V4))
    for index in range(width + 2):
        result[layout.BACKEND_OFFSET + index] = 0
    return bytes(result)


def get_batch_kind(key: bytes, value: bytes) -> BatchKind:
    """Returns the format of the batches that can hold a record."""
    if len(value) == layout.NARROW_BYTES:
        return BatchKind.V4
    return BatchKind.V6 if len(value) == layout.WIDE_BYTES and len(key) == layout.KEY_V6_BYTES else BatchKind.VARIABLE


def encode_batches(records: Iterable[tuple[Any, bytes, bytes]]) -> list[tuple[list[Any], bytes]]:
    """Takes flows with their key and value, and groups them by format. Returns each group with its encoded batch, in
    which the records name their backend."""
    groups: dict[BatchKind, tuple[list[Any], list[tuple[bytes, bytes]]]] = {}
    for flow, key, value in records:
        kind = get_batch_kind(key, value)
        if kind not in groups:
            groups[kind] = [], []
        flows, pairs = groups[kind]
        flows.append(flow)
        pairs.append((key, add_backend(key, value)))
    return [(flows, encode_records(kind, pairs)) for kind, (flows, pairs) in groups.items()]


def encode_records(kind: BatchKind, records: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encodes (key, value) pairs as a batch of the given kind."""
    if kind is BatchKind.VARIABLE:
        return build_variable_length_batch(records)
    return build_batch(kind, len(records), [part for record in records for part in record])
