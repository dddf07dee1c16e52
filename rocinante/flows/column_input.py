"""Conversion of caller-supplied columns to numpy arrays of integers, booleans or addresses.

A column is anything that numpy accepts (an array, `array.array`, memoryview, list or pandas Series), or a scalar that
applies to every row. The parsers validate every row and raise FlowError with the column name and the index of the first
invalid row."""

from collections.abc import Callable, Sequence
from itertools import repeat
from socket import AF_INET, inet_pton
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.flows.errors import FlowError
from rocinante.flows.key import parse_address, parse_endpoint, parse_protocol
from rocinante.flows.record import parse_tcp_state

Array = NDArray[Any]
Mask = NDArray[np.bool_]
Bytes = NDArray[np.uint8]
U64 = NDArray[np.uint64]

NO_PORT: Final = -1
_EMPTY_MESSAGE: Final = "is empty"
_V4_MAX: Final = 0xFFFFFFFF
_HALF_WORD_BITS: Final = np.uint64(32)
_MAPPED_MARKER: Final = np.uint64(0xFFFF)
"""Bytes 8 to 11 of an IPv4-mapped address. The preceding bytes are zero."""
_NAME_PARSERS: Final[dict[str, Callable[[str, str], int]]] = {"protocol": parse_protocol, "tcp_state": parse_tcp_state}
"""Parsers for the integer columns that also accept symbolic names."""
_FLOAT_MAX: Final = 2.0**63
_NULLABLE_COLUMNS: Final = frozenset({"backend_port", "reply_source_port", "reply_destination_port"})
"""Integer columns that allow missing values, which are read as 0."""
_DTYPE_BY_MAX: Final = {(1 << bits) - 1: np.dtype(f"u{bits // 8}") for bits in (8, 16, 32, 64)}


def parse_int_column(column: str, data: Any, rows: int, maximum: int) -> Array:
    """Converts a column to integers in the range 0 to `maximum`, which must be the maximum of an unsigned dtype.

    Also accepts strings, floats, protocol and state names, and datetimes for timestamps (naive ones are UTC). Returns
    an array of that dtype with `rows` elements, or a zero-dimensional array for a scalar."""
    array = _to_array(column, data, rows)
    if array.dtype.kind == "M" and column.endswith("_ms"):
        array = array.astype("M8[ms]").astype(np.int64)
    elif array.dtype.kind == "f" and not isinstance(data, list | tuple):
        array = _floats_to_ints(column, array)
    elif array.dtype.kind not in "iu":
        array = _parse_int_elements(column, data, array)
    if array.size and (
        (array.dtype.kind == "i" and array.min() < 0) or (_dtype_max(array) > maximum and int(array.max()) > maximum)
    ):
        invalid = np.atleast_1d((array < 0) | (array > maximum) if array.dtype.kind == "i" else array > maximum)
        row = int(invalid.argmax())
        raise FlowError(column, f"{int(np.atleast_1d(array)[row])} is not in 0 to {maximum}", row)
    return array.astype(_DTYPE_BY_MAX[maximum], copy=False)


def _dtype_max(array: Array) -> int:
    return int(np.iinfo(array.dtype).max)


def _to_array(column: str, data: Any, rows: int) -> Array:
    try:
        array = np.asarray(data)
    except (ValueError, TypeError, OverflowError) as error:
        raise FlowError(column, f"is not a numeric column ({error})") from None
    if array.ndim and array.shape != (rows,):
        raise FlowError(column, f"has shape {array.shape}; expected a scalar, or {rows} rows like the other columns")
    return array


def _floats_to_ints(column: str, array: Array) -> Array:
    """Converts a float column to integers. pandas uses floats for every integer column that has missing values."""
    if column in _NULLABLE_COLUMNS:
        array = np.where(np.isnan(array), 0.0, array)
    invalid = np.atleast_1d(~(np.abs(array) < _FLOAT_MAX) | (array % 1 != 0))
    if invalid.any():
        row = int(invalid.argmax())
        value = float(np.atleast_1d(array)[row])
        raise FlowError(column, _EMPTY_MESSAGE if _is_missing(value) else f"{value} is not a whole number", row)
    return array.astype(np.int64)


def _parse_int_elements(column: str, data: Any, array: Array) -> Array:
    """Converts a column to integers element by element. This slow path handles values that need all 64 bits, symbolic
    names and non-numeric values."""
    values = np.atleast_1d(np.array(data, dtype=object)).tolist()
    parse, cache = _NAME_PARSERS.get(column, _parse_number), dict[str, int]()
    for row, raw_value in enumerate(values):
        value = raw_value
        if isinstance(value, str):
            if value not in cache:
                try:
                    cache[value] = parse(value, column)
                except FlowError as error:
                    raise error.at(row) from None
            value = values[row] = cache[value]
        elif getattr(value, "tzinfo", None) is not None and column.endswith("_ms"):  # a timezone-aware `datetime`
            value = values[row] = round(value.timestamp() * 1000)
        elif column in _NULLABLE_COLUMNS and _is_missing(value):
            value = values[row] = 0
        elif isinstance(value, float) and value.is_integer():
            value = values[row] = int(value)
        if isinstance(value, bool | np.bool_) or not isinstance(value, int | np.integer):
            raise FlowError(column, _EMPTY_MESSAGE if _is_missing(value) else f"{value!r} is not a whole number", row)
        if not 0 <= value < 1 << 64:
            raise FlowError(column, f"{value} is not in 0 to {(1 << 64) - 1}", row)
    integers = np.array([int(value) for value in values], np.uint64)
    return integers if array.ndim else integers.reshape(())


def _parse_number(text: str, column: str) -> int:
    if not (digits := text.strip().removesuffix(".0")).isdecimal():
        raise FlowError(column, f"{text!r} is not a whole number")
    return int(digits.lstrip("0")[:21] or 0)  # Truncated because `int` rejects strings with thousands of digits.


def parse_bool_column(column: str, data: Any, rows: int) -> Mask:
    """Converts a column to a boolean array with one element per row."""
    array = _to_array(column, data, rows)
    if array.dtype.kind == "O" or array.dtype.kind not in "biu" or (array.size and array.max() > 1):
        raise FlowError(column, "is not a boolean column")
    return np.broadcast_to(array.astype(np.bool_), (rows,))


def fill_missing_addresses(data: Any) -> tuple[Any, Mask | None]:
    """Replaces the missing values in a column of optional addresses with a placeholder address.

    Returns the column and a mask of the rows that had an address. The mask is None if all rows did."""
    if data is None or isinstance(data, str):
        return data, None
    if not isinstance(data, list | tuple):
        array = np.asarray(data)
        if array.ndim != 1 or array.dtype.kind not in "Of":  # only object and float arrays can have missing values
            return data, None
        data = array.tolist()
    if _ADDRESS_TYPES.issuperset(map(type, data)) and "" not in data:
        return data, None
    present = [not _is_missing(item) for item in data]
    filled = [item if is_present else _PLACEHOLDER_ADDRESS for item, is_present in zip(data, present, strict=True)]
    return filled, np.array(present, np.bool_)


_ADDRESS_TYPES: Final = frozenset({str, bytes, int})
_PLACEHOLDER_ADDRESS: Final = "0.0.0.0"


def _is_missing(value: object) -> bool:
    """Returns whether a value is missing: None, a blank string, NaN or `pandas.NA`."""
    if isinstance(value, str):
        return not value.strip()
    return value is None or (isinstance(value, float) and value != value) or type(value).__name__ == "NAType"


class AddressColumn(NamedTuple):
    """A column of IP addresses, stored as the upper and lower 64 bits of each.

    An IPv4 address occupies the first 32 bits, with the rest zero, and is flagged in `is_v4`."""

    high: U64
    low: U64
    is_v4: Mask
    port: Array | None = None
    """The ports, if any address was a string with a port, such as `10.0.0.5:8443`. Rows without one have `NO_PORT`."""

    def select_rows(self, rows: Array) -> AddressColumn:
        port = None if self.port is None else self.port[rows]
        return AddressColumn(self.high[rows], self.low[rows], self.is_v4[rows], port)

    def find_mapped(self) -> Mask:
        """Returns a mask of the rows that have an IPv4-mapped IPv6 address, such as `::ffff:192.0.2.1`."""
        is_mapped: Mask = (self.high == 0) & (self.low >> _HALF_WORD_BITS == _MAPPED_MARKER) & ~self.is_v4
        return is_mapped

    def unmap_to_ipv4(self, rows: Mask) -> AddressColumn:
        """Returns a copy of the column in which the IPv4-mapped addresses in `rows` are converted to IPv4."""
        low = np.where(rows, np.uint64(0), self.low)
        return AddressColumn(np.where(rows, self.low << _HALF_WORD_BITS, self.high), low, self.is_v4 | rows)


def _column_from_ipv4_ints(numbers: Array) -> AddressColumn:
    return AddressColumn(
        numbers.astype(np.uint64) << _HALF_WORD_BITS, np.zeros(len(numbers), np.uint64), np.ones(len(numbers), np.bool_)
    )


def _column_from_16_byte_rows(rows: Bytes, is_v4: Mask) -> AddressColumn:
    """Builds an address column from an array with 16 bytes per row."""
    halves = np.ascontiguousarray(rows).view(">u8").astype(np.uint64)
    return AddressColumn(halves[:, 0], halves[:, 1], is_v4)


def parse_address_column(column: str, data: Any, rows: int, is_v4: Any = None) -> AddressColumn:
    """Converts a column to IP addresses.

    Accepts 32-bit integers (IPv4), rows of 4 or 16 bytes, or strings and packed addresses of either family. A string
    may include a port. A single string or integer applies to every row. `is_v4` flags the 16-byte rows that hold an
    IPv4 address in their first 4 bytes."""
    if isinstance(data, str):
        data = [data]
    elif not isinstance(data, list | tuple) and (array := np.asarray(data)).ndim == 1 and array.dtype.kind in "OUT":
        data = array.tolist()
    if isinstance(data, list | tuple) and any(isinstance(item, str | bytes) for item in data):
        parsed = _parse_address_list(column, data)
    else:
        parsed = _parse_address_array(column, data, rows)
    if len(parsed.is_v4) == 1 != rows and (isinstance(data, int) or len(data) == 1):
        parsed = parsed.select_rows(np.zeros(rows, np.intp))
    if len(parsed.is_v4) != rows:
        raise FlowError(column, f"has {len(parsed.is_v4)} addresses; the other columns have {rows} rows")
    if is_v4 is None or parsed.is_v4.all():
        return parsed
    declared_v4 = parse_bool_column(f"{column}_is_v4", is_v4, rows)
    invalid = declared_v4 & (((parsed.high << _HALF_WORD_BITS) | parsed.low) != 0)
    if invalid.any():
        raise FlowError(column, "is flagged as IPv4, but its last 12 bytes are not zero", int(invalid.argmax()))
    return parsed._replace(is_v4=parsed.is_v4 | declared_v4)


def _parse_address_array(column: str, data: Any, rows: int) -> AddressColumn:
    array = np.asarray(data)
    if array.dtype.kind == "V" and array.dtype.names is None and array.ndim == 1 and array.dtype.itemsize in (4, 16):
        array = np.ascontiguousarray(array).view(np.uint8).reshape(len(array), -1)
    if array.ndim == 2 and array.dtype == np.uint8 and array.shape[1] in (4, 16):
        if array.shape[1] == 4:
            return _column_from_ipv4_ints(np.ascontiguousarray(array).view(">u4")[:, 0])
        return _column_from_16_byte_rows(array, np.zeros(len(array), np.bool_))
    if array.ndim == 2:
        raise FlowError(column, f"has shape {array.shape} and dtype {array.dtype}; expected rows of 4 or 16 uint8")
    return _column_from_ipv4_ints(np.atleast_1d(parse_int_column(column, data, rows, _V4_MAX)))


def _parse_address_list(column: str, data: Sequence[Any]) -> AddressColumn:
    """Parses a sequence of address strings and packed addresses. Each distinct string is parsed only once."""
    try:
        return _column_from_ipv4_ints(np.frombuffer(b"".join(map(inet_pton, repeat(AF_INET), data)), ">u4"))
    except TypeError, ValueError, OSError:
        pass  # not all are IPv4 strings, so use the general path
    packed: list[bytes] = []
    ports: list[int] = []
    cache: dict[str, tuple[bytes, int]] = {}
    for row, item in enumerate(data):
        if isinstance(item, str):
            endpoint = cache.get(item)
            if endpoint is None:
                try:
                    endpoint = cache[item] = _parse_address_or_endpoint(item, column)
                except FlowError as error:
                    raise error.at(row) from None
        elif isinstance(item, bytes) and len(item) in (4, 16):
            endpoint = item, NO_PORT
        else:
            raise FlowError(
                column, _EMPTY_MESSAGE if _is_missing(item) else f"{item!r} is neither a string nor 4 or 16 bytes", row
            )
        packed.append(endpoint[0])
        ports.append(endpoint[1])
    is_v4 = np.fromiter((len(item) == 4 for item in packed), np.bool_, len(packed))
    wide = np.frombuffer(b"".join(item.ljust(16, b"\0") for item in packed), np.uint8).reshape(len(packed), 16)
    return _column_from_16_byte_rows(wide, is_v4)._replace(port=None if max(ports) == NO_PORT else np.array(ports))


def _parse_address_or_endpoint(text: str, column: str) -> tuple[bytes, int]:
    """Parses an address with an optional port. The port is `NO_PORT` if the string has none."""
    try:
        return parse_address(text, column), NO_PORT
    except FlowError:
        return parse_endpoint(text, column)
