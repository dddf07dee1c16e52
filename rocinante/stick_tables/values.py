"""Encodes and decodes the column values of stick table entries, and filters entries by server or by threshold.

Several load balancers may have an entry for the same key, each counting only its own traffic. `aggregate_entries` sums
them. The agents write these sums to their HAProxy instances, and the cluster displays them."""

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.stick_tables import constants
from rocinante.stick_tables.errors import StickError
from rocinante.stick_tables.keys import KeyType, parse_key_candidates
from rocinante.stick_tables.table import SERVER_COLUMNS, TAG_COLUMNS, TYPES, Column, Shape, StickTable
from rocinante.stick_tables.varints import read_varint, varint

_U32: Final = 1 << 32
_U64: Final = 1 << 64


class Rate(NamedTuple):
    """An HAProxy frequency counter, which holds the event counts of the current and the previous period."""

    age_ms: int
    """Time since the current period started."""
    current: int
    previous: int

    def passed_ms(self, later_ms: int = 0) -> int:
        """Returns the time since the current period started, as of `later_ms` after HAProxy wrote this value. Handles
        HAProxy's 32-bit wraparound, where a new period may start a millisecond in the future."""
        wraparound = _U32 if self.age_ms > _U32 // 2 else 0
        return max(self.age_ms - wraparound + later_ms, 0)

    def per_period(self, period_ms: int, later_ms: int = 0) -> int:
        """Returns the rate per period that HAProxy would report `later_ms` after it wrote this value."""
        age = self.passed_ms(later_ms)
        current, previous = self.current, self.previous
        if age >= period_ms:
            age -= period_ms
            previous = current
            current = 0
        if age >= period_ms:
            return 0
        return current + previous * (period_ms - age) // period_ms


ScalarValue = int | Rate | str
Value = ScalarValue | tuple[ScalarValue, ...]
_DEFAULT_VALUES: Final[dict[Shape, ScalarValue]] = {Shape.NUMBER: 0, Shape.RATE: Rate(0, 0, 0), Shape.TEXT: ""}


def decode_data(table: StickTable, data: bytes | memoryview) -> dict[str, Value]:
    """Decodes an entry's data into a dict of values by column name. Raises StickError."""
    values: dict[str, Value] = {}
    offset = 0
    for column in table.columns:
        if column.type.is_array:
            items: list[ScalarValue] = []
            for _ in range(column.items):
                item, offset = _decode_column_element(column, data, offset)
                items.append(item)
            values[column.type.name] = tuple(items)
        else:
            values[column.type.name], offset = _decode_column_element(column, data, offset)
    if offset != len(data):
        raise StickError("data", f"{len(data) - offset} unexpected bytes after the last column")
    return values


def _decode_column_element(column: Column, data: bytes | memoryview, offset: int) -> tuple[ScalarValue, int]:
    first, offset = read_varint(data, offset)
    if column.type.shape is Shape.NUMBER:
        return first, offset
    if column.type.shape is Shape.TEXT:
        if offset + first > len(data):
            raise StickError(column.type.name, "is truncated")
        return bytes(data[offset : offset + first]).decode(errors="surrogateescape"), offset + first
    current, offset = read_varint(data, offset)
    previous, offset = read_varint(data, offset)
    return Rate(first, current, previous), offset


def encode_data(table: StickTable, values: Mapping[str, Value]) -> bytes:
    """Encodes values, given by column name, as an entry's data. Missing columns default to zero or empty. Raises
    StickError."""
    unknown = set(values) - {column.type.name for column in table.columns}
    if unknown:
        raise StickError(min(unknown), f"is not a column of the table {table.name}")
    parts = []
    for column in table.columns:
        value = values.get(column.type.name, _get_default_value(column))
        items = value if column.type.is_array and isinstance(value, tuple) else (value,)
        if len(items) != column.items:
            raise StickError(column.type.name, f"has {len(items)} items, {column.items} are expected")
        parts += [_encode_column_element(column, item) for item in items]
    data = b"".join(parts)
    if len(data) > constants.DATA_BYTES_MAX:
        raise StickError("data", f"has {len(data)} bytes, more than {constants.DATA_BYTES_MAX}")
    return data


def _get_default_value(column: Column) -> Value:
    default = _DEFAULT_VALUES[column.type.shape]
    return (default,) * column.items if column.type.is_array else default


def _encode_column_element(column: Column, item: object) -> bytes:
    if column.type.shape is Shape.TEXT and isinstance(item, str):
        text = item.encode(errors="surrogateescape")
        return varint(len(text)) + text
    numbers = item if column.type.shape is Shape.RATE and isinstance(item, Rate) else (item,)
    if len(numbers) != (3 if column.type.shape is Shape.RATE else 1) or column.type.shape is Shape.TEXT:
        raise StickError(column.type.name, f"{item!r}: expected a {column.type.shape.value}")
    encoded = b""
    for number in numbers:
        if not isinstance(number, int) or not 0 <= number < _U64:
            raise StickError(column.type.name, f"{number!r}: expected a number from 0 to 2**64 - 1")
        encoded += varint(number)
    return encoded


_COLUMN_NAMES: Final = frozenset(data_type.name for data_type in TYPES.values())
_DIGITS_MAX: Final = 20


class ServerMatcher(NamedTuple):
    """Matches stick table entries against a server that the user specified by name or ID."""

    names: tuple[bytes, ...]
    """All server names that would be displayed as the given text (`stick_tables/keys.py`)."""
    server_id: int | None
    """The server ID from the `#2` syntax, used for entries that have no server name."""

    def matches(self, values: Mapping[str, Value]) -> bool:
        """Returns whether an entry with these values sticks to this server."""
        name = values.get("server_key")
        if name or self.server_id is None:
            return isinstance(name, str) and name.encode(errors="surrogateescape") in self.names
        return values.get("server_id") == self.server_id


@lru_cache(maxsize=64)
def parse_server(text: str) -> ServerMatcher:
    """Parses a server name, or `#` followed by a server ID. Raises StickError."""
    try:
        names = parse_key_candidates(KeyType.STRING, text)
    except ValueError:
        raise StickError("server", f"{text!r:.80} is not a valid server name") from None
    number = text[1:] if text.startswith("#") else ""
    is_number = number.isascii() and number.isdigit() and len(number) <= _DIGITS_MAX
    return ServerMatcher(tuple(names), int(number) if is_number else None)


class StickEntryFilter(NamedTuple):
    """A filter on stick table entries. An entry matches if it meets all conditions."""

    server: str | None = None
    above: Mapping[str, int] = {}
    """Maps a column name to a threshold that its value must exceed. A rate is compared by its events per period, and an
    array by its largest item."""

    def matches(self, table: StickTable, data: bytes, age_ms: int) -> bool:
        """Returns whether an entry that was written `age_ms` ago matches the filter. Undecodable data matches only an
        empty filter."""
        if self.server is None and not self.above:
            return True
        try:
            return self.matches_values(table, decode_data(table, data), age_ms)
        except StickError:
            return False

    def matches_values(self, table: StickTable, values: Mapping[str, Value], age_ms: int) -> bool:
        if self.server is not None and not parse_server(self.server).matches(values):
            return False
        periods = {column.type.name: column.period_ms for column in table.columns}
        column_values = {
            name: _get_comparable_value(values.get(name), periods.get(name, 0), age_ms) for name in self.above
        }
        return all(column_values[name] > threshold for name, threshold in self.above.items())


def parse_thresholds(texts: Iterable[str]) -> dict[str, int]:
    """Parses threshold conditions such as `http_req_rate:100`. Raises StickError."""
    thresholds: dict[str, int] = {}
    for text in texts:
        name, _, number = text.rpartition(":")
        if name not in _COLUMN_NAMES or not number.isascii() or not number.isdigit() or len(number) > _DIGITS_MAX:
            raise StickError("above", f"{text[:80]!r}: expected a column and a number, such as http_req_rate:100")
        thresholds[name] = int(number)
    return thresholds


def _get_comparable_value(value: Value | None, period_ms: int, age_ms: int) -> int:
    """Returns the number that is compared with a column's threshold, or -1 if the value is not numeric."""
    if isinstance(value, Rate):
        return value.per_period(period_ms, age_ms)
    if isinstance(value, tuple):
        return max((_get_comparable_value(item, period_ms, age_ms) for item in value), default=-1)
    return value if isinstance(value, int) else -1


_U32_MAX: Final = (1 << 32) - 1
_U64_MAX: Final = (1 << 64) - 1
_64_BIT_COUNTERS: Final = frozenset(("bytes_in_cnt", "bytes_out_cnt"))
"""Counters that HAProxy stores in 64 bits. All others use 32 bits."""


class SourceValues(NamedTuple):
    """The column values that one load balancer holds for a key, and their age."""

    values: Mapping[str, Value]
    age_ms: int
    """Time since the entry was written."""


def aggregate_entries(
    table: StickTable, sources: Iterable[SourceValues], *, for_haproxy: bool = False
) -> dict[str, Value]:
    """Aggregates the entries of several load balancers into the values of one entry of this table.

    Counters are summed, server columns take the latest value, and tags take the largest. An entry from a table with a
    different definition contributes only the columns that both tables have. If `for_haproxy` is set, counters are
    capped at HAProxy's maximum."""
    latest_first = sorted(sources, key=lambda source: source.age_ms)
    counter_max = _U32_MAX if for_haproxy else _U64_MAX
    return {column.type.name: _aggregate_column(column, latest_first, counter_max) for column in table.columns}


def _aggregate_column(column: Column, latest_first: Sequence[SourceValues], counter_max: int) -> Value:
    name = column.type.name
    aged_values = [(value, source.age_ms) for source in latest_first if (value := source.values.get(name)) is not None]
    if not column.type.is_array:
        return _aggregate_column_element(column, aged_values, counter_max)
    arrays = [(value, age_ms) for value, age_ms in aged_values if isinstance(value, tuple)]
    return tuple(
        _aggregate_column_element(
            column, [(value[item_index], age_ms) for value, age_ms in arrays if item_index < len(value)], counter_max
        )
        for item_index in range(column.items)
    )


def _aggregate_column_element(
    column: Column, aged_values: Sequence[tuple[Value, int]], counter_max: int
) -> ScalarValue:
    name = column.type.name
    if column.type.shape is Shape.RATE:
        return sum_rates(
            [(value, age_ms) for value, age_ms in aged_values if isinstance(value, Rate)], column.period_ms
        )
    if name in SERVER_COLUMNS:
        default = "" if column.type.shape is Shape.TEXT else 0
        return next((value for value, _ in aged_values if isinstance(value, int | str)), default)
    numbers = [value for value, _ in aged_values if isinstance(value, int)]
    if name in TAG_COLUMNS:
        return max(numbers, default=0)
    return min(sum(numbers), _U64_MAX if name in _64_BIT_COUNTERS else counter_max)


def sum_rates(rates: Iterable[tuple[Rate, int]], period_ms: int) -> Rate:
    """Sums rates, each paired with the time since it was written, into one rate that equals the sum now and decays
    approximately as the sum would.

    Periods start at different times on each load balancer, so this adds the current rates rather than the raw
    counts."""
    total = current = weighted_ms = 0.0
    for rate, later_ms in rates:
        age_ms = rate.passed_ms(later_ms)
        current_count = rate.current
        previous_count = rate.previous
        if age_ms >= period_ms:
            age_ms -= period_ms
            previous_count = current_count
            current_count = 0
        if age_ms >= period_ms:
            continue
        total += current_count + previous_count * (period_ms - age_ms) / period_ms
        current += current_count
        weighted_ms += current_count * age_ms
    if not total:
        return Rate(0, 0, 0)
    age = int(weighted_ms / current) if current else 0
    previous = (total - current) * period_ms / (period_ms - age)
    return Rate(age, min(int(current), _U32_MAX), min(round(previous), _U32_MAX))
