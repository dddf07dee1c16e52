"""Vectorized conversion between columns of arrays and batches of fixed-width flow records
(docs/internals/flow-format.md).

No Python code runs per record. The encoder sorts the two endpoints of each key and sets the REVERSED flag exactly as
`FlowTuple.key` and `pack_value` do for objects, so the same flows produce the same bytes. IPv4-mapped addresses
(::ffff:192.0.2.1) are converted to IPv4.

Variable-kind batches are not supported and require `encode_batch` and `decode_batch`. That kind is needed for flows
with a backend name or application data, and for IPv4 flows whose backend or reply tuple has an IPv6 address."""

from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, fields
from typing import Any, Final

import numpy as np

from rocinante.flows.batch import (
    BYTES_MAX,
    RECORDS_MAX,
    BatchKind,
    build_batch,
    check_records,
    split_batch,
    validate_batch,
    view_key_fields,
    view_value_fields,
)
from rocinante.flows.column_input import (
    NO_PORT,
    AddressColumn,
    Array,
    Mask,
    fill_missing_addresses,
    parse_address_column,
    parse_bool_column,
    parse_int_column,
)
from rocinante.flows.dtypes import KEY_DTYPES, SLOT_BYTES, VALUE_DTYPES
from rocinante.flows.errors import FlowError
from rocinante.flows.key import PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOLS_WITH_PORTS
from rocinante.flows.layout import (
    BACKEND_V4,
    FAMILY_V4,
    FAMILY_V6,
    HAS_BACKEND,
    HAS_REPLY,
    HEADER_BYTES,
    KEY_V4_BYTES,
    KEY_V6_BYTES,
    KNOWN_FLAGS,
    REPLY_V4,
    REVERSED,
    U64_MAX,
)
from rocinante.flows.record import (
    APPLICATION_DATA_BYTES_MAX,
    BACKEND_NAME_BYTES_MAX,
    LAYOUT_FLAGS,
    U16_MAX,
    U32_MAX,
    TcpState,
)

U8_MAX: Final = 0xFF
_INT_COLUMN_MAX: Final = {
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
_VERBATIM_FIELDS: Final = (
    "deadline_ms", "updated_ms", "mark", "tcp_state", "packets_original", "bytes_original", "packets_reply",
    "bytes_reply",
)  # fmt: skip
_LAYOUT_BITS: Final = int(LAYOUT_FLAGS)
_ZERO: Final = np.uint64(0)
_ALL_ROWS, _NO_ROWS = np.ones((), np.bool_), np.zeros((), np.bool_)
"""Scalar masks that broadcast to every row."""
_RECORD_DTYPES: Final = {
    key_bytes: np.dtype([("key", KEY_DTYPES[key_bytes]), ("value", VALUE_DTYPES[SLOT_BYTES[key_bytes]])])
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
    `encode_columns` is called.

    Columns are accepted as pandas reads them from a file: numbers as strings or floats, times as dates (UTC unless they
    have a time zone), and empty cells for a missing backend. Backend names and application data have no columns."""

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
    """Unix time of expiry. 0 lets the node apply `flows.timeouts`."""
    updated_ms: Any = 0
    """Unix time of the update. 0 lets the node set it."""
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
    """Mask of the rows that have a reply tuple."""
    reply_is_v4: Any = None
    """Like `backend_is_v4`, for the reply addresses."""

    def __len__(self) -> int:
        """Returns the number of rows: the length of the first non-scalar column, or 1 if all are scalars. Raises
        FlowError if that column has no length."""
        for field in fields(self):
            data = getattr(self, field.name)
            if data is None or isinstance(data, str | int | np.generic):
                continue
            try:
                return len(data)
            except TypeError:
                raise FlowError(field.name, f"must be a column or a scalar, not {type(data).__name__}") from None
        return 1


def encode_columns(flows: FlowColumns, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX) -> list[bytes]:
    """Encodes columns of flows as batches, in row order. If both address families occur, the IPv4 batches come first.

    The bytes are the same as `encode_batch` produces for the equivalent records. Returns an empty list if there are no
    rows. Raises FlowError with the column name and the index of the first invalid row."""
    rows = len(flows)
    if not rows:
        return []
    validated = _ValidatedColumns(flows, rows)
    is_v4 = validated.address_columns["source"].is_v4
    batches: list[bytes] = []
    for kind, in_family in ((BatchKind.V4, is_v4), (BatchKind.V6, ~is_v4)):
        if in_family.any():
            subset = validated if in_family.all() else validated.select_rows(np.flatnonzero(in_family))
            batches += _split_into_batches(subset.to_records(kind), kind, records_max, bytes_max)
    return batches


def encode_keys(flows: FlowColumns) -> bytes:
    """Encodes the keys of the flows as concatenated packed keys. Only the tuple columns are required.

    All flows must have the same address family, but IPv4-mapped flows may be mixed with IPv6 flows. Raises FlowError
    with the column name and row index."""
    rows = len(flows)
    if not rows:
        return b""
    for unmap in (True, False):
        validated = _ValidatedColumns(flows, rows, unmap=unmap)
        is_v4 = validated.address_columns["source"].is_v4
        if is_v4.all() or not is_v4.any():
            packed: bytes = validated.to_records(BatchKind.V4 if is_v4[0] else BatchKind.V6)["key"].tobytes()
            return packed
    raise FlowError(
        "source", "contains both IPv4 and IPv6 addresses; look up one address family at a time", int(is_v4.argmin())
    )


def _split_into_batches(records: Array, kind: BatchKind, records_max: int, bytes_max: int) -> Iterator[bytes]:
    width = records.dtype.itemsize
    step = max(1, min(records_max, (bytes_max - HEADER_BYTES) // width))
    packed = records.view(np.uint8).data
    for first in range(0, len(records), step):
        count = min(step, len(records) - first)
        yield build_batch(kind, count, (packed[first * width : (first + count) * width],))


_OPTIONAL_ADDRESS_COLUMNS: Final = {"backend": "backend", "reply_source": "reply", "reply_destination": "reply"}
"""Maps each optional address column to the part of the flow that it belongs to."""


class _ValidatedColumns:
    """The columns of a `FlowColumns`, validated and converted to numpy arrays."""

    def __init__(self, flows: FlowColumns, count: int, *, unmap: bool = True) -> None:
        """Converts and validates the columns. If `unmap` is true, IPv4-mapped addresses are converted to IPv4."""
        self.count = count
        self.integers = {
            name: parse_int_column(name, getattr(flows, name), count, maximum)
            for name, maximum in _INT_COLUMN_MAX.items()
        }
        self.address_columns: dict[str, AddressColumn] = {}
        for name in ("source", "destination"):
            self._parse_address(name, getattr(flows, name), None)
        self.present: dict[str, Mask] = dict.fromkeys(self.address_columns, _ALL_ROWS)
        """For each address column, a mask of the rows that have an address. A mask may be a scalar."""
        for name, part in _OPTIONAL_ADDRESS_COLUMNS.items():
            self._parse_optional_address(name, part, flows)
        if unmap:
            self._unmap_addresses()
        self._validate()

    def _parse_address(self, name: str, data: Any, is_v4: Any) -> None:
        column = self.address_columns[name] = parse_address_column(name, data, self.count, is_v4)
        if column.port is not None:
            if self.integers[f"{name}_port"].any():
                raise FlowError(f"{name}_port", f"is specified twice: the addresses in {name} already include ports")
            if name not in _OPTIONAL_ADDRESS_COLUMNS:
                lacks_port = (column.port == NO_PORT) & np.isin(self.integers["protocol"], list(PROTOCOLS_WITH_PORTS))
                _raise_if_invalid_rows(name, "has no port, but other rows do", lacks_port)
            self.integers[f"{name}_port"] = np.maximum(column.port, 0).astype(np.uint16)

    def _parse_optional_address(self, name: str, part: str, flows: FlowColumns) -> None:
        data, has_column = getattr(flows, name), getattr(flows, f"has_{part}")
        data, is_present = fill_missing_addresses(data)
        row_mask = _ALL_ROWS if has_column is None else parse_bool_column(f"has_{part}", has_column, self.count)
        if data is not None:
            self._parse_address(name, data, getattr(flows, f"{part}_is_v4"))
            if is_present is not None:
                is_present = np.broadcast_to(is_present, (self.count,))
                if has_column is not None:
                    _raise_if_invalid_rows(name, f"is empty, but has_{part} is set", row_mask & ~is_present)
                row_mask = row_mask & is_present
            self.present[name] = row_mask
        elif has_column is not None and row_mask.any():
            raise FlowError(name, f"is missing, but has_{part} is set")
        elif part == "reply" and (flows.reply_source is None) != (flows.reply_destination is None):
            raise FlowError(name, "is missing: a reply tuple requires both a source and a destination address")

    def _unmap_addresses(self) -> None:
        """Converts flows between IPv4-mapped addresses to IPv4 flows, like `FlowRecord.plain`.

        A flow with an IPv6 backend or reply tuple is left unchanged, because a fixed-kind IPv4 record cannot represent
        it."""
        mapped = {name: column.find_mapped() for name, column in self.address_columns.items() if not column.is_v4.all()}
        convertible = mapped.get("source", _NO_ROWS) | mapped.get("destination", _NO_ROWS)
        if not convertible.any():
            return
        for name, row_mask in mapped.items():
            convertible = convertible & (self.address_columns[name].is_v4 | row_mask | ~self.present[name])
        for name, row_mask in mapped.items():
            self.address_columns[name] = self.address_columns[name].unmap_to_ipv4(convertible & row_mask)

    def _validate(self) -> None:
        state = np.atleast_1d(self.integers["tcp_state"])
        if state.max() > _STATE_MAX:
            raise FlowError("tcp_state", f"{state.max()} is not in 0 to {_STATE_MAX}", int(state.argmax()))
        unknown = np.atleast_1d((self.integers["flags"] & (U16_MAX ^ KNOWN_FLAGS)) != 0)
        if unknown.any():
            row = int(unknown.argmax())
            bits = int(np.atleast_1d(self.integers["flags"])[row])
            raise FlowError("flags", f"0x{bits:x} has unknown bits; known are 0x{KNOWN_FLAGS:x}", row)
        self._validate_endpoints("source", "destination")
        if "reply_source" in self.address_columns:
            self._validate_endpoints("reply_source", "reply_destination")
        is_v4 = self.address_columns["source"].is_v4
        for name in ("backend", "reply_source"):
            if name in self.address_columns:
                problem = "is IPv6 in an IPv4 flow, which columns do not support; use FlowRecord objects instead"
                _raise_if_invalid_rows(name, problem, is_v4 & ~self.address_columns[name].is_v4 & self.present[name])

    def _validate_endpoints(self, source: str, destination: str) -> None:
        """Validates that both endpoints of a tuple have the same address family and, for ICMP, the same port."""
        mismatch = self.address_columns[source].is_v4 != self.address_columns[destination].is_v4
        _raise_if_invalid_rows(
            destination, "must have the same address family as the source", mismatch & self.present[source]
        )
        protocol = self.integers["protocol"]
        is_icmp = (protocol == PROTOCOL_ICMP) | (protocol == PROTOCOL_ICMPV6)
        mismatch = self.integers[f"{source}_port"] != self.integers[f"{destination}_port"]
        problem = "for ICMP both ports hold the identifier, so they are the same"
        _raise_if_invalid_rows(f"{destination}_port", problem, is_icmp & mismatch & self.present[source])

    def select_rows(self, rows: Array) -> _ValidatedColumns:
        """Returns a copy of the columns with only the selected rows."""
        subset = copy(self)
        subset.count = len(rows)
        subset.integers = {name: column[rows] if column.ndim else column for name, column in self.integers.items()}
        subset.address_columns = {name: column.select_rows(rows) for name, column in self.address_columns.items()}
        subset.present = {
            name: row_mask[rows] if row_mask.ndim else row_mask for name, row_mask in self.present.items()
        }
        return subset

    def to_records(self, kind: BatchKind) -> Array:
        """Returns the flows as a structured array of batch records. All flows must have the same address family."""
        integers, is_wide = self.integers, kind is BatchKind.V6
        records = np.zeros(self.count, _RECORD_DTYPES[KEY_V6_BYTES if is_wide else KEY_V4_BYTES])
        key, value = records["key"], records["value"]
        source, destination = self.address_columns["source"], self.address_columns["destination"]
        swap = integers["source_port"] > integers["destination_port"]
        if is_wide:
            swap = (source.low > destination.low) | ((source.low == destination.low) & swap)
        swap = (source.high > destination.high) | ((source.high == destination.high) & swap)
        key["zone"], key["protocol"] = integers["zone"], integers["protocol"]
        key["family"] = FAMILY_V6 if is_wide else FAMILY_V4
        for name, endpoint, other in (("a", "source", "destination"), ("b", "destination", "source")):
            key[f"{name}_port"] = np.where(swap, integers[f"{other}_port"], integers[f"{endpoint}_port"])
            _write_address(
                key,
                name,
                *(
                    np.where(swap, *halves)
                    for halves in _zip_address_halves(self.address_columns[other], self.address_columns[endpoint])
                ),
            )
        for name in _VERBATIM_FIELDS:
            if integers[name].ndim or integers[name]:
                value[name] = integers[name]
        flags = swap.astype(np.uint16)  # REVERSED is bit 0
        flags |= integers["flags"] & np.uint16(U16_MAX ^ _LAYOUT_BITS)
        for name, part in _OPTIONAL_ADDRESS_COLUMNS.items():
            if name not in self.address_columns:
                continue
            column, row_mask = self.address_columns[name], self.present[name]
            _write_address(value, name, np.where(row_mask, column.high, _ZERO), np.where(row_mask, column.low, _ZERO))
            value[f"{name}_port"] = np.where(row_mask, integers[f"{name}_port"], np.uint16(0))
            present_flag, v4_flag = (HAS_BACKEND, BACKEND_V4) if part == "backend" else (HAS_REPLY, REPLY_V4)
            flags |= np.where(row_mask, np.uint16(present_flag), np.uint16(0))
            if is_wide:
                flags |= np.where(column.is_v4 & row_mask, np.uint16(v4_flag), np.uint16(0))
        value["flags"] = flags
        return records


def _raise_if_invalid_rows(column: str, problem: str, invalid: Mask) -> None:
    if invalid.any():
        raise FlowError(column, problem, int(np.atleast_1d(invalid).argmax()))


def _zip_address_halves(first: AddressColumn, second: AddressColumn) -> Iterator[tuple[Array, Array]]:
    return zip(first[:2], second[:2], strict=True)


def _write_address(array: Array, name: str, high: Array, low: Array) -> None:
    """Writes addresses to the field `name` of a structured array of keys or values."""
    if f"{name}_low" in (array.dtype.names or ()):
        array[name], array[f"{name}_low"] = high, low
    else:
        array[name] = high >> np.uint64(32)


def decode_columns(
    batch: bytes | memoryview, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX
) -> FlowColumns:
    """Decodes a batch of fixed-width flow records into columns that `encode_columns` converts back to the same bytes.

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
    return _build_columns(*split_batch(packed, info.kind))


def _build_columns(keys: Array, values: Array) -> FlowColumns:
    """Converts arrays of validated keys and values to `FlowColumns`."""
    key, value = view_key_fields(keys), view_value_fields(values)
    flags = value["flags"].astype(np.uint16)
    is_reversed = (flags & REVERSED) != 0
    wide = keys.dtype.itemsize == KEY_V6_BYTES
    a, b = _read_address(key, "a", wide), _read_address(key, "b", wide)
    a_port, b_port = _to_native_order(key["a_port"]), _to_native_order(key["b_port"])
    swap = is_reversed[:, None] if wide else is_reversed
    return FlowColumns(
        source=np.where(swap, b, a),
        destination=np.where(swap, a, b),
        protocol=_to_native_order(key["protocol"]),
        source_port=np.where(is_reversed, b_port, a_port),
        destination_port=np.where(is_reversed, a_port, b_port),
        zone=_to_native_order(key["zone"]),
        flags=flags & np.uint16(U16_MAX ^ _LAYOUT_BITS),
        **{name: _to_native_order(value[name]) for name in _VERBATIM_FIELDS},
        backend=_read_address(value, "backend", wide),
        backend_port=_to_native_order(value["backend_port"]),
        has_backend=(flags & HAS_BACKEND) != 0,
        backend_is_v4=(flags & BACKEND_V4) != 0 if wide else None,
        reply_source=_read_address(value, "reply_source", wide),
        reply_destination=_read_address(value, "reply_destination", wide),
        reply_source_port=_to_native_order(value["reply_source_port"]),
        reply_destination_port=_to_native_order(value["reply_destination_port"]),
        has_reply=(flags & HAS_REPLY) != 0,
        reply_is_v4=(flags & REPLY_V4) != 0 if wide else None,
    )


def _to_native_order(array: Array) -> Array:
    """Returns a copy of an array in native byte order."""
    return array.astype(array.dtype.newbyteorder("="))


def _read_address(array: Array, name: str, wide: bool) -> Array:
    """Reads an address field in the format of `FlowColumns`: 32-bit integers for IPv4, or rows of 16 bytes."""
    if not wide:
        return _to_native_order(array[name])
    halves = np.empty((len(array), 2), ">u8")
    halves[:, 0], halves[:, 1] = array[name], array[f"{name}_low"]
    return halves.view(np.uint8)
