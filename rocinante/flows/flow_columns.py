"""Vectorized conversion between columns of arrays and fixed-kind flow batches (docs/internals/flow-format.md).

No Python code runs per record. The encoder sorts the two endpoints of each key and sets the REVERSED flag exactly as
`FlowTuple.key` and `pack_value` do for objects, so the same flows produce the same bytes. IPv4-mapped addresses
(::ffff:192.0.2.1) are converted to IPv4.

Variable-kind batches are not supported and require `encode_batch` and `decode_batch`. That kind is needed for flows
with a backend name or application data, and for IPv4 flows whose backend or reply tuple has an IPv6 address."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, fields
from typing import Any, Final

import numpy as np

from rocinante.flows.batch import (
    BYTES_MAX,
    HEADER_BYTES,
    KEY_FIELDS,
    RECORDS_MAX,
    SLOT_BYTES,
    VALUE_FIELDS,
    BatchKind,
    check_records,
    joined,
    keys_of,
    parts_of,
    validate_batch,
    values_of,
)
from rocinante.flows.column_input import NO_PORT, Addresses, Array, Mask, addresses, mask, numbers, without_gaps
from rocinante.flows.errors import FlowError
from rocinante.flows.key import (
    FAMILY_V4,
    FAMILY_V6,
    KEY_V4_BYTES,
    KEY_V6_BYTES,
    PROTOCOL_ICMP,
    PROTOCOL_ICMPV6,
    WITH_PORTS,
)
from rocinante.flows.record import (
    APPLICATION_DATA_BYTES_MAX,
    BACKEND_NAME_BYTES_MAX,
    BACKEND_V4,
    HAS_BACKEND,
    HAS_REPLY,
    KNOWN_FLAGS,
    LAYOUT_FLAGS,
    REPLY_V4,
    REVERSED,
    U16_MAX,
    U32_MAX,
    U64_MAX,
    TcpState,
)

U8_MAX: Final = 0xFF
_NUMBERS: Final = {
    "zone": U16_MAX,
    "protocol": U8_MAX,
    "source_port": U16_MAX,
    "destination_port": U16_MAX,
    "tcp_state": U8_MAX,
    "flags": U16_MAX,
    "deadline_ms": U64_MAX,
    "updated_ms": U64_MAX,
    "mark": U32_MAX,
    "backend_port": U16_MAX,
    "reply_source_port": U16_MAX,
    "reply_destination_port": U16_MAX,
    "packets_original": U64_MAX,
    "bytes_original": U64_MAX,
    "packets_reply": U64_MAX,
    "bytes_reply": U64_MAX,
}
"""The maximum value of each integer column."""
_STATE_MAX: Final = int(max(TcpState))
_AS_IT_IS: Final = (
    "deadline_ms", "updated_ms", "mark", "tcp_state", "packets_original", "bytes_original", "packets_reply",
    "bytes_reply",
)  # fmt: skip
_LAYOUT: Final = int(LAYOUT_FLAGS)
_ZERO: Final = np.uint64(0)
_ALL, _NONE = np.ones((), np.bool_), np.zeros((), np.bool_)
"""Scalar masks that broadcast to every row."""
_RECORD: Final = {
    key_bytes: np.dtype([("key", KEY_FIELDS[key_bytes]), ("value", VALUE_FIELDS[SLOT_BYTES[key_bytes]])])
    for key_bytes in (KEY_V4_BYTES, KEY_V6_BYTES)
}


@dataclass(slots=True, eq=False, kw_only=True)
class FlowColumns:
    """Flows in columnar form, with one column per field and one row per flow. A scalar column applies to every row.

    Integer columns accept anything that numpy reads as integers. Protocols and TCP states may also be names, and
    timestamps may be datetimes.

    Address columns accept 32-bit integers (IPv4), a uint8 array of shape (rows, 4) or (rows, 16), or strings and packed
    addresses of either family. If the strings include ports (`10.0.0.5:8443`), omit the port column. `source` is the
    initiator's address.

    pandas columns can be passed directly. Units are the same as in `FlowRecord`. Nothing is validated until
    `encode_columns` is called."""

    source: Any
    destination: Any
    protocol: Any
    """IP protocol numbers or names."""
    source_port: Any = 0
    destination_port: Any = 0
    zone: Any = 0
    tcp_state: Any = 0
    flags: Any = 0
    """`FlowFlag` bits. The layout flags are computed by the encoder."""
    deadline_ms: Any = 0
    updated_ms: Any = 0
    mark: Any = 0
    packets_original: Any = 0
    bytes_original: Any = 0
    packets_reply: Any = 0
    bytes_reply: Any = 0
    backend: Any = None
    backend_port: Any = 0
    has_backend: Any = None
    """Mask of the rows that have a backend; `backend` is ignored in the others. None selects all rows in which
    `backend` has an address."""
    backend_is_v4: Any = None
    """Mask of the rows of a 16-byte `backend` column that hold an IPv4 address in their first 4 bytes."""
    reply_source: Any = None
    """Source address of the reply tuple, for flows with NAT. The reply tuple shares the flow's zone and protocol."""
    reply_destination: Any = None
    reply_source_port: Any = 0
    reply_destination_port: Any = 0
    has_reply: Any = None
    reply_is_v4: Any = None

    def __len__(self) -> int:
        """Returns the number of rows: the length of the first non-scalar column, or 1 if all are scalars. Raises
        FlowError if that column has no length."""
        for field in fields(self):
            given = getattr(self, field.name)
            if given is None or isinstance(given, str | int | np.generic):
                continue
            try:
                return len(given)
            except TypeError:
                raise FlowError(field.name, f"must be a column or a scalar, not {type(given).__name__}") from None
        return 1


def encode_columns(flows: FlowColumns, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX) -> list[bytes]:
    """Encodes columns of flows as batches, in row order. If both address families occur, the IPv4 batches come first.

    The bytes are the same as `encode_batch` produces for the equivalent records. Returns an empty list if there are no
    rows. Raises FlowError with the column name and the index of the first invalid row."""
    rows = len(flows)
    if not rows:
        return []
    taken = _Taken(flows, rows)
    is_v4 = taken.address["source"].is_v4
    made: list[bytes] = []
    for kind, mine in ((BatchKind.V4, is_v4), (BatchKind.V6, ~is_v4)):
        if mine.any():
            some = taken if mine.all() else taken.take(np.flatnonzero(mine))
            made += _cut(some.records(kind), kind, records_max, bytes_max)
    return made


def encode_keys(flows: FlowColumns) -> bytes:
    """Encodes the keys of the flows as concatenated packed keys. Only the tuple columns are required.

    All flows must have the same address family, but IPv4-mapped flows may be mixed with IPv6 flows. Raises FlowError
    with the column name and row index."""
    rows = len(flows)
    if not rows:
        return b""
    for plain in (True, False):
        taken = _Taken(flows, rows, plain=plain)
        is_v4 = taken.address["source"].is_v4
        if is_v4.all() or not is_v4.any():
            packed: bytes = taken.records(BatchKind.V4 if is_v4[0] else BatchKind.V6)["key"].tobytes()
            return packed
    raise FlowError("source", "contains both IPv4 and IPv6 addresses; look up one address family at a time", int(is_v4.argmin()))


def _cut(records: Array, kind: BatchKind, records_max: int, bytes_max: int) -> Iterator[bytes]:
    width = records.dtype.itemsize
    step = max(1, min(records_max, (bytes_max - HEADER_BYTES) // width))
    packed = records.view(np.uint8).data
    for first in range(0, len(records), step):
        count = min(step, len(records) - first)
        yield joined(kind, count, (packed[first * width : (first + count) * width],))


_PARTS: Final = {"backend": "backend", "reply_source": "reply", "reply_destination": "reply"}
"""Maps each optional address column to the part of the flow that it belongs to."""


class _Taken:
    """The columns of a `FlowColumns`, validated and converted to numpy arrays."""

    def __init__(self, flows: FlowColumns, count: int, *, plain: bool = True) -> None:
        """Converts and validates the columns. If `unmap` is true, IPv4-mapped addresses are converted to IPv4."""
        self.count = count
        self.number = {name: numbers(name, getattr(flows, name), count, most) for name, most in _NUMBERS.items()}
        self.address: dict[str, Addresses] = {}
        for name in ("source", "destination"):
            self._take_address(name, getattr(flows, name), None)
        self.has: dict[str, Mask] = dict.fromkeys(self.address, _ALL)
        """For each address column, a mask of the rows that have an address. A mask may be a scalar."""
        for name, part in _PARTS.items():
            self._take_optional(name, part, flows)
        if plain:
            self._unmap()
        self._check()

    def _take_address(self, name: str, given: Any, is_v4: Any) -> None:
        found = self.address[name] = addresses(name, given, self.count, is_v4)
        if found.port is not None:
            if self.number[f"{name}_port"].any():
                raise FlowError(f"{name}_port", f"is specified twice: the addresses in {name} already include ports")
            if name not in _PARTS:
                needs = (found.port == NO_PORT) & np.isin(self.number["protocol"], list(WITH_PORTS))
                _refuse(name, "has no port, but other rows do", needs)
            self.number[f"{name}_port"] = np.maximum(found.port, 0).astype(np.uint16)

    def _take_optional(self, name: str, part: str, flows: FlowColumns) -> None:
        given, has = getattr(flows, name), getattr(flows, f"has_{part}")
        given, is_there = without_gaps(given)
        which = _ALL if has is None else mask(f"has_{part}", has, self.count)
        if given is not None:
            self._take_address(name, given, getattr(flows, f"{part}_is_v4"))
            if is_there is not None:
                is_there = np.broadcast_to(is_there, (self.count,))
                if has is not None:
                    _refuse(name, f"is empty, but has_{part} is set", which & ~is_there)
                which = which & is_there
            self.has[name] = which
        elif has is not None and which.any():
            raise FlowError(name, f"is missing, but has_{part} is set")
        elif part == "reply" and (flows.reply_source is None) != (flows.reply_destination is None):
            raise FlowError(name, "is missing: a reply tuple requires both a source and a destination address")

    def _unmap(self) -> None:
        """Converts flows between IPv4-mapped addresses to IPv4 flows, like `FlowRecord.plain`.

        A flow with an IPv6 backend or reply tuple is left unchanged, because a fixed-kind IPv4 record cannot represent
        it."""
        mapped = {name: part.mapped() for name, part in self.address.items() if not part.is_v4.all()}
        found = mapped.get("source", _NONE) | mapped.get("destination", _NONE)
        if not found.any():
            return
        for name, which in mapped.items():
            found = found & (self.address[name].is_v4 | which | ~self.has[name])
        for name, which in mapped.items():
            self.address[name] = self.address[name].plain(found & which)

    def _check(self) -> None:
        state = np.atleast_1d(self.number["tcp_state"])
        if state.max() > _STATE_MAX:
            raise FlowError("tcp_state", f"{state.max()} is not in 0 to {_STATE_MAX}", int(state.argmax()))
        unknown = np.atleast_1d((self.number["flags"] & (U16_MAX ^ KNOWN_FLAGS)) != 0)
        if unknown.any():
            row = int(unknown.argmax())
            bits = int(np.atleast_1d(self.number["flags"])[row])
            raise FlowError("flags", f"0x{bits:x} has unknown bits; known are 0x{KNOWN_FLAGS:x}", row)
        self._check_ends("source", "destination")
        if "reply_source" in self.address:
            self._check_ends("reply_source", "reply_destination")
        is_v4 = self.address["source"].is_v4
        for name in ("backend", "reply_source"):
            if name in self.address:
                problem = "is IPv6 in an IPv4 flow, which columns do not support; use FlowRecord objects instead"
                _refuse(name, problem, is_v4 & ~self.address[name].is_v4 & self.has[name])

    def _check_ends(self, source: str, destination: str) -> None:
        """Validates that both endpoints of a tuple have the same address family and, for ICMP, the same port."""
        differ = self.address[source].is_v4 != self.address[destination].is_v4
        _refuse(destination, "must have the same address family as the source", differ & self.has[source])
        protocol = self.number["protocol"]
        is_icmp = (protocol == PROTOCOL_ICMP) | (protocol == PROTOCOL_ICMPV6)
        differ = self.number[f"{source}_port"] != self.number[f"{destination}_port"]
        problem = "for ICMP both ports hold the identifier, so they are the same"
        _refuse(f"{destination}_port", problem, is_icmp & differ & self.has[source])

    def take(self, rows: Array) -> _Taken:
        """Returns a copy of the columns with only the selected rows."""
        made = copy(self)
        made.count = len(rows)
        made.number = {name: found[rows] if found.ndim else found for name, found in self.number.items()}
        made.address = {name: part.take(rows) for name, part in self.address.items()}
        made.has = {name: which[rows] if which.ndim else which for name, which in self.has.items()}
        return made

    def records(self, kind: BatchKind) -> Array:
        """Returns the flows as a structured array of batch records. All flows must have the same address family."""
        number, is_wide = self.number, kind is BatchKind.V6
        records = np.zeros(self.count, _RECORD[KEY_V6_BYTES if is_wide else KEY_V4_BYTES])
        key, value = records["key"], records["value"]
        source, destination = self.address["source"], self.address["destination"]
        swap = number["source_port"] > number["destination_port"]
        if is_wide:
            swap = (source.low > destination.low) | ((source.low == destination.low) & swap)
        swap = (source.high > destination.high) | ((source.high == destination.high) & swap)
        key["zone"], key["protocol"] = number["zone"], number["protocol"]
        key["family"] = FAMILY_V6 if is_wide else FAMILY_V4
        for name, one, other in (("a", "source", "destination"), ("b", "destination", "source")):
            key[f"{name}_port"] = np.where(swap, number[f"{other}_port"], number[f"{one}_port"])
            _write(key, name, *(np.where(swap, *halves) for halves in _halves(self.address[other], self.address[one])))
        for name in _AS_IT_IS:
            if number[name].ndim or number[name]:
                value[name] = number[name]
        flags = swap.astype(np.uint16)  # REVERSED is bit 0
        flags |= number["flags"] & np.uint16(U16_MAX ^ _LAYOUT)
        for name, part in _PARTS.items():
            if name not in self.address:
                continue
            address, which = self.address[name], self.has[name]
            _write(value, name, np.where(which, address.high, _ZERO), np.where(which, address.low, _ZERO))
            value[f"{name}_port"] = np.where(which, number[f"{name}_port"], np.uint16(0))
            has, is_v4 = (HAS_BACKEND, BACKEND_V4) if part == "backend" else (HAS_REPLY, REPLY_V4)
            flags |= np.where(which, np.uint16(has), np.uint16(0))
            if is_wide:
                flags |= np.where(address.is_v4 & which, np.uint16(is_v4), np.uint16(0))
        value["flags"] = flags
        return records


def _refuse(column: str, problem: str, wrong: Mask) -> None:
    if wrong.any():
        raise FlowError(column, problem, int(np.atleast_1d(wrong).argmax()))


def _halves(one: Addresses, other: Addresses) -> Iterator[tuple[Array, Array]]:
    return zip(one[:2], other[:2], strict=True)


def _write(part: Array, name: str, high: Array, low: Array) -> None:
    """Writes addresses to the field `name` of a structured array of keys or values."""
    if f"{name}_low" in (part.dtype.names or ()):
        part[name], part[f"{name}_low"] = high, low
    else:
        part[name] = high >> np.uint64(32)


def decode_columns(
    batch: bytes | memoryview, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX
) -> FlowColumns:
    """Decodes a fixed-kind batch into columns that `encode_columns` converts back to the same bytes.

    Integers are in native byte order, addresses are 32-bit integers (IPv4) or rows of 16 bytes, and the `has_…` and
    `…_is_v4` columns are boolean masks.

    Validates every record like `decode_batch`, and raises FlowError with the record index and field. Also raises
    FlowError for a variable-kind batch, which requires `decode_batch`."""
    packed = bytes(batch)
    info = validate_batch(packed, records_max=records_max, bytes_max=bytes_max)
    if info.kind is BatchKind.VARIABLE:
        raise FlowError("batch.kind", "a variable-kind batch cannot be decoded as columns; use decode_batch")
    check_records(
        packed,
        info,
        backend_name_bytes_max=BACKEND_NAME_BYTES_MAX,
        application_data_bytes_max=APPLICATION_DATA_BYTES_MAX,
    )
    return _columns_of(*parts_of(packed, info.kind))


def _columns_of(keys: Array, values: Array) -> FlowColumns:
    """Converts arrays of validated keys and values to `FlowColumns`."""
    key, value = keys_of(keys), values_of(values)
    flags = value["flags"].astype(np.uint16)
    turned = (flags & REVERSED) != 0
    wide = keys.dtype.itemsize == KEY_V6_BYTES
    a, b = _read(key, "a", wide), _read(key, "b", wide)
    a_port, b_port = _plain(key["a_port"]), _plain(key["b_port"])
    pick = turned[:, None] if wide else turned
    return FlowColumns(
        source=np.where(pick, b, a),
        destination=np.where(pick, a, b),
        protocol=_plain(key["protocol"]),
        source_port=np.where(turned, b_port, a_port),
        destination_port=np.where(turned, a_port, b_port),
        zone=_plain(key["zone"]),
        flags=flags & np.uint16(U16_MAX ^ _LAYOUT),
        **{name: _plain(value[name]) for name in _AS_IT_IS},
        backend=_read(value, "backend", wide),
        backend_port=_plain(value["backend_port"]),
        has_backend=(flags & HAS_BACKEND) != 0,
        backend_is_v4=(flags & BACKEND_V4) != 0 if wide else None,
        reply_source=_read(value, "reply_source", wide),
        reply_destination=_read(value, "reply_destination", wide),
        reply_source_port=_plain(value["reply_source_port"]),
        reply_destination_port=_plain(value["reply_destination_port"]),
        has_reply=(flags & HAS_REPLY) != 0,
        reply_is_v4=(flags & REPLY_V4) != 0 if wide else None,
    )


def _plain(found: Array) -> Array:
    """Returns a copy of an array in native byte order."""
    return found.astype(found.dtype.newbyteorder("="))


def _read(fields_of: Array, name: str, wide: bool) -> Array:
    """Reads an address field in the format of `FlowColumns`: 32-bit integers for IPv4, or rows of 16 bytes."""
    if not wide:
        return _plain(fields_of[name])
    both = np.empty((len(fields_of), 2), ">u8")
    both[:, 0], both[:, 1] = fields_of[name], fields_of[f"{name}_low"]
    return both.view(np.uint8)
