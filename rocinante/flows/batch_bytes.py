"""The loops over the bytes of flow batches (docs/internals/flow-format.md): validation, default times and packing.
Compiled with Cython.

Every access is bounds-checked. `_load`, `_store`, `_gather` and `_scatter` check their whole range once, so that the
compiler can move whole words."""

from array import array
from collections.abc import Sequence
from typing import Any, Final

from rocinante.flows import layout, unchecked
from rocinante.flows.errors import FlowError

BLOCK_RECORDS: Final = 128
"""The columns of this many records are processed together, while the records are in the CPU's first cache."""


# --- big-endian integers of 1, 2, 4 or 8 bytes


def _fail_out_of_range() -> int:
    raise IndexError("out of range")


def _load(data: memoryview, start: int, size: int) -> int:
    return unchecked.load(data, start, size) if 0 <= start <= len(data) - size else _fail_out_of_range()


def _store(data: memoryview, start: int, size: int, number: int) -> None:
    if not 0 <= start <= len(data) - size:
        _fail_out_of_range()
    unchecked.store(data, start, size, number)


def _gather(data: memoryview, start: int, step: int, size: int, numbers: memoryview) -> None:
    """Loads integers that are `step` bytes apart. Each size has a loop of its own, which needs no branch."""
    count = len(numbers)
    if min(start, step) < 0 or start + (count - 1) * step + size > len(data):
        _fail_out_of_range()
    for i in range(count if size == 1 else 0):
        numbers[i] = unchecked.load(data, start + i * step, 1)
    for i in range(count if size == 2 else 0):
        numbers[i] = unchecked.load(data, start + i * step, 2)
    for i in range(count if size == 4 else 0):
        numbers[i] = unchecked.load(data, start + i * step, 4)
    for i in range(count if size == 8 else 0):
        numbers[i] = unchecked.load(data, start + i * step, 8)


def _scatter(data: memoryview, start: int, step: int, size: int, numbers: memoryview, addend: int) -> None:
    """Stores integers `step` bytes apart, after adding `addend` to each, modulo 2^64."""
    count = len(numbers)
    if min(start, step) < 0 or start + (count - 1) * step + size > len(data):
        _fail_out_of_range()
    for i in range(count if size == 1 else 0):
        unchecked.store(data, start + i * step, 1, numbers[i] + addend)
    for i in range(count if size == 2 else 0):
        unchecked.store(data, start + i * step, 2, numbers[i] + addend)
    for i in range(count if size == 4 else 0):
        unchecked.store(data, start + i * step, 4, numbers[i] + addend)
    for i in range(count if size == 8 else 0):
        unchecked.store(data, start + i * step, 8, numbers[i] + addend)


def _find_range(numbers: memoryview) -> tuple[int, int]:
    low = layout.U64_MAX
    high = 0
    for i in range(len(numbers)):
        low, high = min(low, numbers[i]), max(high, numbers[i])
    return low, high


# --- validation


def check_key(key: bytes) -> None:
    """Raises FlowError unless `key` is canonical: a valid length and family, sorted endpoints, and equal ports for
    ICMP."""
    if len(key) not in (layout.KEY_V4_BYTES, layout.KEY_V6_BYTES):
        problem = f"{len(key)} bytes; a key has {layout.KEY_V4_BYTES} (IPv4) or {layout.KEY_V6_BYTES} (IPv6)"
        raise FlowError("key", problem)
    _check_key(memoryview(key), 0, len(key))


def check_keys(keys: memoryview, key_bytes: int) -> None:
    """Validates concatenated keys of one valid length. Raises FlowError with the index of the first invalid one."""
    i = 0
    try:
        for i in range(len(keys) // key_bytes):
            _check_key(keys, i * key_bytes, key_bytes)
    except FlowError as error:
        raise error.at(i) from None


def check_record(key: bytes, value: bytes) -> None:
    """Raises FlowError unless a key is canonical, and its value has a correct layout, only known flags, and zero in
    absent fields. Does not read the backend name and the application data."""
    check_key(key)
    if (
        len(value) not in (layout.NARROW_BYTES, layout.WIDE_BYTES)
        and len(value) < layout.WIDE_BYTES + layout.TAIL_BYTES_MIN
    ):
        problem = f"{len(value)} bytes is not a valid size: expected {layout.NARROW_BYTES}, {layout.WIDE_BYTES} or more"
        raise FlowError("value", problem)
    if len(value) == layout.NARROW_BYTES and len(key) != layout.KEY_V4_BYTES:
        raise FlowError("value", "the compact IPv4 layout requires an IPv4 key")
    _check_record(memoryview(key + value), 0, len(key), 4 if len(value) == layout.NARROW_BYTES else 16)


def check_fixed_records(batch: memoryview) -> None:
    """Validates the records of a batch of a fixed kind, whose header and size must be valid. Raises FlowError with the
    index of the first invalid one."""
    is_ipv4 = batch[layout.KIND_OFFSET] == layout.KIND_V4
    count = _load(batch, layout.COUNT_OFFSET, 4)
    i = 0
    try:
        for i in range(count):
            if is_ipv4:
                key = layout.HEADER_BYTES + i * (layout.KEY_V4_BYTES + layout.NARROW_BYTES)
                _check_record(batch, key, layout.KEY_V4_BYTES, 4)
            else:
                key = layout.HEADER_BYTES + i * (layout.KEY_V6_BYTES + layout.WIDE_BYTES)
                _check_record(batch, key, layout.KEY_V6_BYTES, 16)
    except FlowError as error:
        raise error.at(i) from None


def _check_key(data: memoryview, key: int, key_bytes: int) -> bool:
    """Validates the key at an offset. Returns whether its two endpoints are equal."""
    family = layout.FAMILY_V4 if key_bytes == layout.KEY_V4_BYTES else layout.FAMILY_V6
    stored_family = data[key + layout.FAMILY_OFFSET]
    if stored_family != family:
        raise FlowError("key", f"family {stored_family}; a key of {key_bytes} bytes has family {family}")
    address = key + layout.ADDRESS_OFFSET
    if key_bytes == layout.KEY_V4_BYTES:
        first, second = _load(data, address, 4), _load(data, address + 4, 4)
    else:
        half = 8 if _load(data, address, 8) == _load(data, address + 16, 8) else 0
        first, second = _load(data, address + half, 8), _load(data, address + 16 + half, 8)
    first_port, second_port = _load(data, key + key_bytes - 4, 2), _load(data, key + key_bytes - 2, 2)
    if first > second or (first == second and first_port > second_port):
        raise FlowError("key", "the endpoints are not in canonical order (address bytes, then port)")
    if data[key + layout.PROTOCOL_OFFSET] in (1, 58) and first_port != second_port:
        raise FlowError("key", "for ICMP both ports hold the identifier, so they are the same")
    return first == second and first_port == second_port


def _check_record(data: memoryview, key: int, key_bytes: int, address_bytes: int) -> None:
    """Validates a key and the value that follows it. `address_bytes` is that of the value's layout."""
    is_symmetric = _check_key(data, key, key_bytes)
    value = key + key_bytes
    flags = _load(data, value + layout.FLAGS_OFFSET, 2)
    if flags > layout.KNOWN_FLAGS:
        raise FlowError("flags", f"0x{flags:x} has unknown bits; known are 0x{layout.KNOWN_FLAGS:x}")
    state = data[value + layout.STATE_OFFSET]
    if state >= layout.STATE_COUNT:
        raise FlowError("tcp_state", f"{state} is not in 0 to {layout.STATE_COUNT - 1}")
    if data[value + layout.STATE_OFFSET + 1]:
        raise FlowError("reserved", f"byte 23 is {data[value + layout.STATE_OFFSET + 1]}; it must be zero")
    if is_symmetric and flags & layout.REVERSED:
        raise FlowError("flags", "REVERSED is set, and both endpoints are the same")
    backend = value + layout.BACKEND_OFFSET
    reply = backend + address_bytes + 2
    if not flags & layout.HAS_BACKEND and _is_used(data, backend, address_bytes + 2):
        raise FlowError("backend", "its bytes are not zero, and the flag HAS_BACKEND is not set")
    if not flags & layout.HAS_REPLY and _is_used(data, reply, 2 * address_bytes + 4):
        raise FlowError("reply", "its bytes are not zero, and the flag HAS_REPLY is not set")
    if flags & layout.BACKEND_V4:
        _check_padding("backend", data, backend, 1, address_bytes == 16 and flags & layout.HAS_BACKEND != 0)
    if flags & layout.REPLY_V4:
        _check_padding("reply", data, reply, 2, address_bytes == 16 and flags & layout.HAS_REPLY != 0)


def _check_padding(field: str, data: memoryview, start: int, count: int, is_wide: bool) -> None:
    """Checks the `count` addresses of a field that is flagged as IPv4."""
    if not is_wide:
        raise FlowError("flags", f"{field.upper()}_V4 is set without an IPv6-sized {field}")
    for i in range(count):
        if _is_used(data, start + 16 * i + 4, 12):
            raise FlowError(field, f"{field.upper()}_V4 is set, and the last 12 bytes of its address are not zero")


def _is_used(data: memoryview, start: int, size: int) -> bool:
    """Returns whether any of at least four bytes is not zero."""
    bits = _load(data, start + size - 4, 4)
    for i in range(size >> 2):
        bits |= _load(data, start + 4 * i, 4)
    return bits != 0


# --- times


class _Cursor:
    """Steps through the records of a valid batch that is not packed."""

    batch: memoryview
    key: int
    value: int
    end: int

    def advance(self) -> bool:
        """Moves to the next record. Returns False if there is none."""
        if self.end >= len(self.batch):
            return False
        kind = self.batch[layout.KIND_OFFSET]
        if kind == layout.KIND_VARIABLE:
            self.key = self.end + layout.FRAME_HEADER_BYTES
            self.value = self.key + self.batch[self.end]
            self.end = self.value + _load(self.batch, self.end + 1, 2)
        else:
            self.key = self.end
            self.value = self.key + (layout.KEY_V4_BYTES if kind == layout.KIND_V4 else layout.KEY_V6_BYTES)
            self.end = self.value + (layout.NARROW_BYTES if kind == layout.KIND_V4 else layout.WIDE_BYTES)
        return True


def _open_cursor(batch: Any) -> _Cursor:
    cursor = _Cursor.__new__(_Cursor)
    cursor.batch, cursor.end = batch, layout.HEADER_BYTES
    return cursor


def mark_deadlines(batch: Any, until_ms: int = layout.U64_MAX) -> bytes:
    """Returns a byte for each record of a valid batch that is not packed: 1 if it has a deadline up to `until_ms`."""
    cursor = _open_cursor(batch)
    result = bytearray(_load(cursor.batch, layout.COUNT_OFFSET, 4))
    marks = memoryview(result)
    for i in range(len(marks)):
        cursor.advance()
        marks[i] = 0 < _load(cursor.batch, cursor.value, 8) <= until_ms
    return bytes(result)


class TimeFiller:
    """Fills in the missing times of records, as `timeouts.py` describes."""

    _timeouts_ms: memoryview
    _zone_offsets: memoryview

    def __init__(self, timeouts_ms: bytes = b"", zone_offsets: bytes = b"") -> None:
        """Both arguments are uint64 arrays. A flow's timeout is at the offset of its zone, plus (protocol × states +
        state) × 2 + seen reply. Without timeouts, no deadlines are set."""
        self._timeouts_ms, self._zone_offsets = memoryview(timeouts_ms).cast("Q"), memoryview(zone_offsets).cast("Q")

    def fill(self, batch: bytes | memoryview, now_ms: int, updated_ms: int) -> bytes | memoryview:
        """Returns a valid batch that is not packed with its times filled in, or the batch itself if none is missing."""
        cursor = _open_cursor(batch)
        sets_deadlines = len(self._timeouts_ms) > 0
        result = None
        while cursor.advance():
            own_ms = _load(cursor.batch, cursor.value + layout.UPDATED_OFFSET, 8)
            lacks_deadline = sets_deadlines and not _load(cursor.batch, cursor.value, 8)
            if own_ms and not lacks_deadline:
                continue
            if result is None:
                result = bytearray(batch)
                out = memoryview(result)
            _store(out, cursor.value + layout.UPDATED_OFFSET, 8, own_ms or updated_ms)
            if lacks_deadline:
                timeout_ms = self._get_timeout_ms(cursor)
                is_recent = 0 < own_ms <= now_ms and own_ms + timeout_ms > now_ms
                _store(out, cursor.value, 8, (own_ms if is_recent else now_ms) + timeout_ms)
        return batch if result is None else bytes(result)

    def _get_timeout_ms(self, cursor: _Cursor) -> int:
        protocol = cursor.batch[cursor.key + layout.PROTOCOL_OFFSET]
        state = cursor.batch[cursor.value + layout.STATE_OFFSET]
        seen_reply = cursor.batch[cursor.value + layout.LOW_FLAGS_OFFSET] & layout.SEEN_REPLY != 0
        zone_offset = self._zone_offsets[_load(cursor.batch, cursor.key, 2)]
        return self._timeouts_ms[zone_offset + (protocol * layout.STATE_COUNT + state) * 2 + seen_reply]


# --- packed batches. A column is `u8 width | base | deltas`.


def _choose_width(span: int) -> int:
    return 0 if not span else 1 if not span >> 8 else 2 if not span >> 16 else 4 if not span >> 32 else 8


def pack_columns(batch: memoryview, sizes: memoryview) -> bytes:
    """Returns the columns for the records of a valid batch of a fixed kind, whose fields have these sizes."""
    count = _load(batch, layout.COUNT_OFFSET, 4)
    stride = (len(batch) - layout.HEADER_BYTES) // count
    result = bytearray(len(batch) + stride + len(sizes))
    out = memoryview(result)
    numbers = memoryview(bytearray(8 * count)).cast("Q")
    column = 0
    offset = layout.HEADER_BYTES
    for field in range(len(sizes)):
        size = sizes[field]
        _gather(batch, offset, stride, size, numbers)
        low, high = _find_range(numbers)
        width = _choose_width(high - low)
        out[column] = width
        _store(out, column + 1, size, low)
        _scatter(out, column + 1 + size, width, width, numbers, layout.U64_MAX - low + 1)
        column += 1 + size + width * count
        offset += size
    return bytes(memoryview(result)[:column])


class PackedColumns:
    """The columns of a packed batch. They are numbered in the order of the fields."""

    _batch: memoryview
    _count: int
    _names: Sequence[str]
    _sizes: memoryview
    _starts: memoryview

    def __init__(self, batch: memoryview, names: Sequence[str], sizes: memoryview) -> None:
        """Locates the columns of the fields with these names and sizes. Raises FlowError if they do not fill the
        batch."""
        self._batch = batch
        self._count = _load(self._batch, layout.COUNT_OFFSET, 4)
        self._names = names
        self._sizes = sizes
        self._starts = memoryview(array("Q", bytes(8 * len(sizes))))
        self._locate_columns(self._batch, names, self._sizes)

    def _locate_columns(self, batch: memoryview, names: Sequence[str], sizes: memoryview) -> None:
        start = layout.HEADER_BYTES
        for field in range(len(sizes)):
            if start + 1 + sizes[field] > len(batch):
                raise FlowError("batch", f"ends within the column {names[field]}")
            width = batch[start]
            if width > sizes[field] or width & (width - 1):
                raise FlowError("batch", f"the column {names[field]} says a width of {width}")
            self._starts[field] = start
            start += 1 + sizes[field] + width * self._count
        if start != len(batch):
            raise FlowError("batch", f"{len(batch)} bytes; its columns have {start}")

    def get_column(self, name: str) -> tuple[int, int, int]:
        """Returns the width of a field's deltas, its base, and the offset of that base in the batch."""
        field = self._names.index(name)
        start = self._starts[field]
        return self._batch[start], _load(self._batch, start + 1, self._sizes[field]), start + 1

    def check_canonical(self) -> None:
        """Raises FlowError unless the columns are exactly those that `pack_columns` produces."""
        batch = self._batch
        deltas = memoryview(bytearray(8 * self._count)).cast("Q")
        for field in range(len(self._sizes)):
            start = self._starts[field]
            size = self._sizes[field]
            width = batch[start]
            if not width:
                continue
            _gather(batch, start + 1 + size, width, width, deltas)
            low, high = _find_range(deltas)
            if low or _choose_width(high) != width:
                raise FlowError("batch", f"the column {self._names[field]} is not packed as it should be")
            if high > (layout.U64_MAX >> 64 - 8 * size) - _load(batch, start + 1, size):
                raise FlowError("batch", f"the column {self._names[field]} is beyond what the field holds")

    def unpack(self, first_field: int, stop_field: int) -> bytearray:
        """Returns a range of the fields of each record, record by record."""
        batch = self._batch
        stride = 0
        for field in range(first_field, stop_field):
            stride += self._sizes[field]
        bases = bytearray(stride)
        out = memoryview(bases)
        offset = 0
        for field in range(first_field, stop_field):
            size = self._sizes[field]
            _store(out, offset, size, _load(batch, self._starts[field] + 1, size))
            offset += size
        result = bases * self._count  # that completes the constant columns
        out = memoryview(result)
        block = memoryview(bytearray(8 * BLOCK_RECORDS)).cast("Q")
        first = 0
        while first < self._count:
            deltas = block[: min(BLOCK_RECORDS, self._count - first)]
            offset = first * stride
            for field in range(first_field, stop_field):
                start = self._starts[field]
                size = self._sizes[field]
                if width := batch[start]:
                    _gather(batch, start + 1 + size + first * width, width, width, deltas)
                    _scatter(out, offset, stride, size, deltas, _load(batch, start + 1, size))
                offset += size
            first += BLOCK_RECORDS
        return result
