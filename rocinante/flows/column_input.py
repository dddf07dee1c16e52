"""Conversion of caller-supplied columns to numpy arrays of integers, booleans or addresses.

A column is anything that numpy accepts (an array, `array.array`, memoryview, list or pandas Series), or a scalar that
applies to every row. The parsers validate every row and raise FlowError with the column name and the index of the first
invalid row."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import repeat
from socket import AF_INET, inet_pton
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.flows.errors import FlowError
from rocinante.flows.key import parse_address, parse_endpoint, parse_protocol
from rocinante.flows.record import parse_state

Array = NDArray[Any]
Mask = NDArray[np.bool_]
Bytes = NDArray[np.uint8]
U64 = NDArray[np.uint64]

NO_PORT: Final = -1
_EMPTY: Final = "is empty"
_V4_MAX: Final = 0xFFFFFFFF
_HALF: Final = np.uint64(32)
_MAPPED_LOW: Final = np.uint64(0xFFFF)
"""Bytes 8 to 11 of an IPv4-mapped address. The preceding bytes are zero."""
_OF_TEXT: Final[dict[str, Callable[[str, str], int]]] = {"protocol": parse_protocol, "tcp_state": parse_state}
"""Parsers for the integer columns that also accept symbolic names."""
_FLOAT_MAX: Final = 2.0**63
_MAY_BE_EMPTY: Final = frozenset({"backend_port", "reply_source_port", "reply_destination_port"})
"""Integer columns that allow missing values, which are read as 0."""
_TYPES: Final = {(1 << bits) - 1: np.dtype(f"u{bits // 8}") for bits in (8, 16, 32, 64)}


def numbers(column: str, given: Any, rows: int, most: int) -> Array:
    """Converts a column to integers in the range 0 to `maximum`, which must be the maximum of an unsigned dtype.

    Also accepts strings, floats, protocol and state names, and datetimes for timestamps (naive ones are UTC). Returns
    an array of that dtype with `rows` elements, or a zero-dimensional array for a scalar."""
    found = _array(column, given, rows)
    if found.dtype.kind == "M" and column.endswith("_ms"):
        found = found.astype("M8[ms]").astype(np.int64)
    elif found.dtype.kind == "f" and not isinstance(given, list | tuple):
        found = _whole(column, found)
    elif found.dtype.kind not in "iu":
        found = _exact(column, given, found)
    if found.size and (
        (found.dtype.kind == "i" and found.min() < 0) or (_greatest(found) > most and int(found.max()) > most)
    ):
        wrong = np.atleast_1d((found < 0) | (found > most) if found.dtype.kind == "i" else found > most)
        row = int(wrong.argmax())
        raise FlowError(column, f"{int(np.atleast_1d(found)[row])} is not in 0 to {most}", row)
    return found.astype(_TYPES[most], copy=False)


def _greatest(found: Array) -> int:
    return int(np.iinfo(found.dtype).max)


def _array(column: str, given: Any, rows: int) -> Array:
    try:
        found = np.asarray(given)
    except (ValueError, TypeError, OverflowError) as error:
        raise FlowError(column, f"is not a numeric column ({error})") from None
    if found.ndim and found.shape != (rows,):
        raise FlowError(column, f"has shape {found.shape}; expected a scalar, or {rows} rows like the other columns")
    return found


def _whole(column: str, found: Array) -> Array:
    """Converts a float column to integers. pandas uses floats for every integer column that has missing values."""
    if column in _MAY_BE_EMPTY:
        found = np.where(np.isnan(found), 0.0, found)
    wrong = np.atleast_1d(~(np.abs(found) < _FLOAT_MAX) | (found % 1 != 0))
    if wrong.any():
        row = int(wrong.argmax())
        value = float(np.atleast_1d(found)[row])
        raise FlowError(column, _EMPTY if _is_gap(value) else f"{value} is not a whole number", row)
    return found.astype(np.int64)


def _exact(column: str, given: Any, found: Array) -> Array:
    """Converts a column to integers element by element. This slow path handles values that need all 64 bits, symbolic
    names and non-numeric values."""
    values = np.atleast_1d(np.array(given, dtype=object)).tolist()
    parse, known = _OF_TEXT.get(column, _parse_number), dict[str, int]()
    for row, given_value in enumerate(values):
        value = given_value
        if isinstance(value, str):
            if value not in known:
                try:
                    known[value] = parse(value, column)
                except FlowError as error:
                    raise error.at(row) from None
            value = values[row] = known[value]
        elif getattr(value, "tzinfo", None) is not None and column.endswith("_ms"):  # a timezone-aware `datetime`
            value = values[row] = round(value.timestamp() * 1000)
        elif column in _MAY_BE_EMPTY and _is_gap(value):
            value = values[row] = 0
        elif isinstance(value, float) and value.is_integer():
            value = values[row] = int(value)
        if isinstance(value, bool | np.bool_) or not isinstance(value, int | np.integer):
            raise FlowError(column, _EMPTY if _is_gap(value) else f"{value!r} is not a whole number", row)
        if not 0 <= value < 1 << 64:
            raise FlowError(column, f"{value} is not in 0 to {(1 << 64) - 1}", row)
    exact = np.array([int(value) for value in values], np.uint64)
    return exact if found.ndim else exact.reshape(())


def _parse_number(text: str, column: str) -> int:
    if not (digits := text.strip().removesuffix(".0")).isdecimal():
        raise FlowError(column, f"{text!r} is not a whole number")
    return int(digits.lstrip("0")[:21] or 0)  # Truncated because `int` rejects strings with thousands of digits.


def mask(column: str, given: Any, rows: int) -> Mask:
    """Converts a column to a boolean array with one element per row."""
    found = _array(column, given, rows)
    if found.dtype.kind == "O" or found.dtype.kind not in "biu" or (found.size and found.max() > 1):
        raise FlowError(column, "is not a boolean column")
    return np.broadcast_to(found.astype(np.bool_), (rows,))


def without_gaps(given: Any) -> tuple[Any, Mask | None]:
    """Replaces the missing values in a column of optional addresses with a placeholder address.

    Returns the column and a mask of the rows that had an address. The mask is None if all rows did."""
    if given is None or isinstance(given, str):
        return given, None
    if not isinstance(given, list | tuple):
        found = np.asarray(given)
        if found.ndim != 1 or found.dtype.kind not in "Of":  # only object and float arrays can have missing values
            return given, None
        given = found.tolist()
    if _ADDRESS_TYPES.issuperset(map(type, given)) and "" not in given:
        return given, None
    has = [not _is_gap(one) for one in given]
    filled = [one if is_there else _SOME_ADDRESS for one, is_there in zip(given, has, strict=True)]
    return filled, np.array(has, np.bool_)


_ADDRESS_TYPES: Final = frozenset({str, bytes, int})
_SOME_ADDRESS: Final = "0.0.0.0"


def _is_gap(value: object) -> bool:
    """Returns whether a value is missing: None, a blank string, NaN or `pandas.NA`."""
    if isinstance(value, str):
        return not value.strip()
    return value is None or (isinstance(value, float) and value != value) or type(value).__name__ == "NAType"


class Addresses(NamedTuple):
    """A column of IP addresses, stored as the upper and lower 64 bits of each.

    An IPv4 address occupies the first 32 bits, with the rest zero, and is flagged in `is_v4`."""

    high: U64
    low: U64
    is_v4: Mask
    port: Array | None = None
    """The ports, if any address was a string with a port, such as `10.0.0.5:8443`. Rows without one have `NO_PORT`."""

    def take(self, rows: Array) -> Addresses:
        port = None if self.port is None else self.port[rows]
        return Addresses(self.high[rows], self.low[rows], self.is_v4[rows], port)

    def mapped(self) -> Mask:
        """Returns a mask of the rows that have an IPv4-mapped IPv6 address, such as `::ffff:192.0.2.1`."""
        found: Mask = (self.high == 0) & (self.low >> _HALF == _MAPPED_LOW) & ~self.is_v4
        return found

    def plain(self, rows: Mask) -> Addresses:
        """Returns a copy of the column in which the IPv4-mapped addresses in `rows` are converted to IPv4."""
        low = np.where(rows, np.uint64(0), self.low)
        return Addresses(np.where(rows, self.low << _HALF, self.high), low, self.is_v4 | rows)


def _of_v4(numbers: Array) -> Addresses:
    return Addresses(
        numbers.astype(np.uint64) << _HALF, np.zeros(len(numbers), np.uint64), np.ones(len(numbers), np.bool_)
    )


def _of_wide(rows: Bytes, is_v4: Mask) -> Addresses:
    """Builds an address column from an array with 16 bytes per row."""
    halves = np.ascontiguousarray(rows).view(">u8").astype(np.uint64)
    return Addresses(halves[:, 0], halves[:, 1], is_v4)


def addresses(column: str, given: Any, rows: int, is_v4: Any = None) -> Addresses:
    """Converts a column to IP addresses.

    Accepts 32-bit integers (IPv4), rows of 4 or 16 bytes, or strings and packed addresses of either family. A string
    may include a port. A single string or integer applies to every row. `is_v4` flags the 16-byte rows that hold an
    IPv4 address in their first 4 bytes."""
    if isinstance(given, str):
        given = [given]
    elif not isinstance(given, list | tuple) and (array := np.asarray(given)).ndim == 1 and array.dtype.kind in "OUT":
        given = array.tolist()
    if isinstance(given, list | tuple) and any(isinstance(one, str | bytes) for one in given):
        found = _listed(column, given)
    else:
        found = _arrayed(column, given, rows)
    if len(found.is_v4) == 1 != rows and (isinstance(given, int) or len(given) == 1):
        found = found.take(np.zeros(rows, np.intp))
    if len(found.is_v4) != rows:
        raise FlowError(column, f"has {len(found.is_v4)} addresses; the other columns have {rows} rows")
    if is_v4 is None or found.is_v4.all():
        return found
    said = mask(f"{column}_is_v4", is_v4, rows)
    wrong = said & (((found.high << _HALF) | found.low) != 0)
    if wrong.any():
        raise FlowError(column, "is flagged as IPv4, but its last 12 bytes are not zero", int(wrong.argmax()))
    return found._replace(is_v4=found.is_v4 | said)


def _arrayed(column: str, given: Any, rows: int) -> Addresses:
    found = np.asarray(given)
    if found.dtype.kind == "V" and found.dtype.names is None and found.ndim == 1 and found.dtype.itemsize in (4, 16):
        found = np.ascontiguousarray(found).view(np.uint8).reshape(len(found), -1)
    if found.ndim == 2 and found.dtype == np.uint8 and found.shape[1] in (4, 16):
        if found.shape[1] == 4:
            return _of_v4(np.ascontiguousarray(found).view(">u4")[:, 0])
        return _of_wide(found, np.zeros(len(found), np.bool_))
    if found.ndim == 2:
        raise FlowError(column, f"has shape {found.shape} and dtype {found.dtype}; expected rows of 4 or 16 uint8")
    return _of_v4(np.atleast_1d(numbers(column, given, rows, _V4_MAX)))


def _listed(column: str, given: Sequence[Any]) -> Addresses:
    """Parses a sequence of address strings and packed addresses. Each distinct string is parsed only once."""
    try:
        return _of_v4(np.frombuffer(b"".join(map(inet_pton, repeat(AF_INET), given)), ">u4"))
    except (TypeError, ValueError, OSError):
        pass  # not all are IPv4 strings, so use the general path
    packed: list[bytes] = []
    ports: list[int] = []
    known: dict[str, tuple[bytes, int]] = {}
    for row, one in enumerate(given):
        if isinstance(one, str):
            found = known.get(one)
            if found is None:
                try:
                    found = known[one] = _end(one, column)
                except FlowError as error:
                    raise error.at(row) from None
        elif isinstance(one, bytes) and len(one) in (4, 16):
            found = one, NO_PORT
        else:
            raise FlowError(column, _EMPTY if _is_gap(one) else f"{one!r} is neither a string nor 4 or 16 bytes", row)
        packed.append(found[0])
        ports.append(found[1])
    is_v4 = np.fromiter((len(one) == 4 for one in packed), np.bool_, len(packed))
    wide = np.frombuffer(b"".join(one.ljust(16, b"\0") for one in packed), np.uint8).reshape(len(packed), 16)
    return _of_wide(wide, is_v4)._replace(port=None if max(ports) == NO_PORT else np.array(ports))


def _end(text: str, column: str) -> tuple[bytes, int]:
    """Parses an address with an optional port. The port is `NO_PORT` if the string has none."""
    try:
        return parse_address(text, column), NO_PORT
    except FlowError:
        return parse_endpoint(text, column)
