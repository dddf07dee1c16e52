"""The loops over the bytes of flow batches (docs/internals/flow-format.md): validation, default times and packing.
Compiled with Cython.

Every access is bounds-checked. `_load`, `_store`, `_gather` and `_scatter` check their whole range once, so that the
compiler can move whole words."""

from array import array
from collections.abc import Sequence
from typing import Any

import cython

from rocinante.flows.errors import FlowError

if cython.compiled:
    Bytes = cython.typedef(cython.const[cython.uchar][::1])
    OutBytes = cython.typedef(cython.uchar[::1])
    Words = cython.typedef(cython.const[cython.ulonglong][::1])
    OutWords = cython.typedef(cython.ulonglong[::1])
else:
    Bytes = memoryview
    OutBytes = memoryview
    Words = memoryview
    OutWords = memoryview

HEADER_BYTES = cython.declare(cython.const[cython.int], 12)
KIND_OFFSET = cython.declare(cython.const[cython.int], 5)
COUNT_OFFSET = cython.declare(cython.const[cython.int], 8)
KIND_V4 = cython.declare(cython.const[cython.int], 1)
KIND_VARIABLE = cython.declare(cython.const[cython.int], 3)
KEY_V4_BYTES = cython.declare(cython.const[cython.int], 16)
KEY_V6_BYTES = cython.declare(cython.const[cython.int], 40)
NARROW_BYTES = cython.declare(cython.const[cython.int], 74)
WIDE_BYTES = cython.declare(cython.const[cython.int], 110)
TAIL_BYTES_MIN = cython.declare(cython.const[cython.int], 3)
UPDATED_OFFSET = cython.declare(cython.const[cython.int], 8)
FLAGS_OFFSET = cython.declare(cython.const[cython.int], 20)
STATE_OFFSET = cython.declare(cython.const[cython.int], 22)
BACKEND_OFFSET = cython.declare(cython.const[cython.int], 56)
STATE_COUNT = cython.declare(cython.const[cython.int], 10)
REVERSED = cython.declare(cython.const[cython.int], 0x1)
SEEN_REPLY = cython.declare(cython.const[cython.int], 0x2)
HAS_BACKEND = cython.declare(cython.const[cython.int], 0x20)
HAS_REPLY = cython.declare(cython.const[cython.int], 0x40)
BACKEND_V4 = cython.declare(cython.const[cython.int], 0x80)
REPLY_V4 = cython.declare(cython.const[cython.int], 0x100)
KNOWN_FLAGS = cython.declare(cython.const[cython.int], 0x1FF)
# The columns of this many records are processed together, while the records are in the CPU's first cache.
BLOCK_RECORDS = cython.declare(cython.const[cython.int], 128)
U64_MAX = cython.declare(cython.ulonglong, 2**64 - 1)


# --- big-endian integers of 1, 2, 4 or 8 bytes


@cython.cfunc
@cython.inline
@cython.boundscheck(False)
@cython.exceptval(check=False)
def _load_unchecked(data: Bytes, start: cython.longlong, size: cython.int) -> cython.ulonglong:
    number: cython.ulonglong = 0
    for i in range(size):
        number = number << 8 | data[start + i]
    return number


@cython.cfunc
@cython.inline
@cython.boundscheck(False)
@cython.exceptval(check=False)
def _store_unchecked(data: OutBytes, start: cython.longlong, size: cython.int, number: cython.ulonglong) -> cython.void:
    for i in range(size):
        data[start + i] = number >> 8 * (size - 1 - i) & 0xFF


@cython.cfunc
def _fail_out_of_range() -> cython.int:
    raise IndexError("out of range")


@cython.cfunc
@cython.inline
def _load(data: Bytes, start: cython.longlong, size: cython.int) -> cython.ulonglong:
    return _load_unchecked(data, start, size) if 0 <= start <= len(data) - size else _fail_out_of_range()


@cython.cfunc
@cython.inline
def _store(data: OutBytes, start: cython.longlong, size: cython.int, number: cython.ulonglong) -> cython.void:
    if not 0 <= start <= len(data) - size:
        _fail_out_of_range()
    _store_unchecked(data, start, size, number)


@cython.cfunc
@cython.boundscheck(False)
def _gather(data: Bytes, start: cython.longlong, step: cython.int, size: cython.int, numbers: OutWords) -> cython.void:
    """Loads integers that are `step` bytes apart. Each size has a loop of its own, which needs no branch."""
    count: cython.longlong = len(numbers)
    if min(start, step) < 0 or start + (count - 1) * step + size > len(data):
        _fail_out_of_range()
    for i in range(count if size == 1 else 0):
        numbers[i] = _load_unchecked(data, start + i * step, 1)
    for i in range(count if size == 2 else 0):
        numbers[i] = _load_unchecked(data, start + i * step, 2)
    for i in range(count if size == 4 else 0):
        numbers[i] = _load_unchecked(data, start + i * step, 4)
    for i in range(count if size == 8 else 0):
        numbers[i] = _load_unchecked(data, start + i * step, 8)


@cython.cfunc
@cython.boundscheck(False)
def _scatter(
    data: OutBytes, start: cython.longlong, step: cython.int, size: cython.int, numbers: Words, addend: cython.ulonglong
) -> cython.void:
    """Stores integers `step` bytes apart, after adding `addend` to each, modulo 2^64."""
    count: cython.longlong = len(numbers)
    if min(start, step) < 0 or start + (count - 1) * step + size > len(data):
        _fail_out_of_range()
    for i in range(count if size == 1 else 0):
        _store_unchecked(data, start + i * step, 1, numbers[i] + addend)
    for i in range(count if size == 2 else 0):
        _store_unchecked(data, start + i * step, 2, numbers[i] + addend)
    for i in range(count if size == 4 else 0):
        _store_unchecked(data, start + i * step, 4, numbers[i] + addend)
    for i in range(count if size == 8 else 0):
        _store_unchecked(data, start + i * step, 8, numbers[i] + addend)


@cython.cfunc
def _find_range(numbers: Words) -> tuple[cython.ulonglong, cython.ulonglong]:
    low: cython.ulonglong = U64_MAX
    high: cython.ulonglong = 0
    for i in range(len(numbers)):
        low, high = min(low, numbers[i]), max(high, numbers[i])
    return low, high


# --- validation


def check_key(key: bytes) -> None:
    """Raises FlowError unless `key` is canonical: a valid length and family, sorted endpoints, and equal ports for
    ICMP."""
    if len(key) not in (KEY_V4_BYTES, KEY_V6_BYTES):
        raise FlowError("key", f"{len(key)} bytes; a key has {KEY_V4_BYTES} (IPv4) or {KEY_V6_BYTES} (IPv6)")
    _check_key(memoryview(key), 0, len(key))


def check_keys(keys: Bytes, key_bytes: cython.int) -> None:
    """Validates concatenated keys of one valid length. Raises FlowError with the index of the first invalid one."""
    i: cython.longlong = 0
    try:
        for i in range(len(keys) // key_bytes):
            _check_key(keys, i * key_bytes, key_bytes)
    except FlowError as error:
        raise error.at(i) from None


def check_record(key: bytes, value: bytes) -> None:
    """Raises FlowError unless a key is canonical, and its value has a correct layout, only known flags, and zero in
    absent fields. Does not read the backend name and the application data."""
    check_key(key)
    if len(value) not in (NARROW_BYTES, WIDE_BYTES) and len(value) < WIDE_BYTES + TAIL_BYTES_MIN:
        raise FlowError(
            "value", f"{len(value)} bytes is not a valid size: expected {NARROW_BYTES}, {WIDE_BYTES} or more"
        )
    if len(value) == NARROW_BYTES and len(key) != KEY_V4_BYTES:
        raise FlowError("value", "the compact IPv4 layout requires an IPv4 key")
    _check_record(memoryview(key + value), 0, len(key), 4 if len(value) == NARROW_BYTES else 16)


def check_fixed_records(batch: Bytes) -> None:
    """Validates the records of a batch of a fixed kind, whose header and size must be valid. Raises FlowError with the
    index of the first invalid one."""
    is_ipv4: cython.bint = batch[KIND_OFFSET] == KIND_V4
    count: cython.longlong = _load(batch, COUNT_OFFSET, 4)
    i: cython.longlong = 0
    try:
        for i in range(count):
            if is_ipv4:
                _check_record(batch, HEADER_BYTES + i * (KEY_V4_BYTES + NARROW_BYTES), KEY_V4_BYTES, 4)
            else:
                _check_record(batch, HEADER_BYTES + i * (KEY_V6_BYTES + WIDE_BYTES), KEY_V6_BYTES, 16)
    except FlowError as error:
        raise error.at(i) from None


@cython.cfunc
@cython.inline
def _check_key(data: Bytes, key: cython.longlong, key_bytes: cython.int) -> cython.bint:
    """Validates the key at an offset. Returns whether its two endpoints are equal."""
    family: cython.int = 4 if key_bytes == KEY_V4_BYTES else 6
    if data[key + 2] != family:
        raise FlowError("key", f"family {data[key + 2]}; a key of {key_bytes} bytes has family {family}")
    if key_bytes == KEY_V4_BYTES:
        first, second = _load(data, key + 4, 4), _load(data, key + 8, 4)
    else:
        half: cython.int = 8 if _load(data, key + 4, 8) == _load(data, key + 20, 8) else 0
        first, second = _load(data, key + 4 + half, 8), _load(data, key + 20 + half, 8)
    first_port, second_port = _load(data, key + key_bytes - 4, 2), _load(data, key + key_bytes - 2, 2)
    if first > second or (first == second and first_port > second_port):
        raise FlowError("key", "the endpoints are not in canonical order (address bytes, then port)")
    if data[key + 3] in (1, 58) and first_port != second_port:
        raise FlowError("key", "for ICMP both ports hold the identifier, so they are the same")
    return first == second and first_port == second_port


@cython.cfunc
@cython.inline
def _check_record(data: Bytes, key: cython.longlong, key_bytes: cython.int, address_bytes: cython.int) -> cython.bint:
    """Validates a key and the value that follows it. `address_bytes` is that of the value's layout."""
    is_symmetric = _check_key(data, key, key_bytes)
    value = key + key_bytes
    flags: cython.int = _load(data, value + FLAGS_OFFSET, 2)
    if flags > KNOWN_FLAGS:
        raise FlowError("flags", f"0x{flags:x} has unknown bits; known are 0x{KNOWN_FLAGS:x}")
    if data[value + STATE_OFFSET] >= STATE_COUNT:
        raise FlowError("tcp_state", f"{data[value + STATE_OFFSET]} is not in 0 to {STATE_COUNT - 1}")
    if data[value + STATE_OFFSET + 1]:
        raise FlowError("reserved", f"byte 23 is {data[value + STATE_OFFSET + 1]}; it must be zero")
    if is_symmetric and flags & REVERSED:
        raise FlowError("flags", "REVERSED is set, and both endpoints are the same")
    backend = value + BACKEND_OFFSET
    reply = backend + address_bytes + 2
    if not flags & HAS_BACKEND and _is_used(data, backend, address_bytes + 2):
        raise FlowError("backend", "its bytes are not zero, and the flag HAS_BACKEND is not set")
    if not flags & HAS_REPLY and _is_used(data, reply, 2 * address_bytes + 4):
        raise FlowError("reply", "its bytes are not zero, and the flag HAS_REPLY is not set")
    if flags & BACKEND_V4:
        _check_padding("backend", data, backend, 1, address_bytes == 16 and flags & HAS_BACKEND != 0)
    if flags & REPLY_V4:
        _check_padding("reply", data, reply, 2, address_bytes == 16 and flags & HAS_REPLY != 0)
    return True


@cython.cfunc
def _check_padding(
    field: str, data: Bytes, start: cython.longlong, count: cython.int, is_wide: cython.bint
) -> cython.void:
    """Checks the `count` addresses of a field that is flagged as IPv4."""
    if not is_wide:
        raise FlowError("flags", f"{field.upper()}_V4 is set without an IPv6-sized {field}")
    for i in range(count):
        if _is_used(data, start + 16 * i + 4, 12):
            raise FlowError(field, f"{field.upper()}_V4 is set, and the last 12 bytes of its address are not zero")


@cython.cfunc
@cython.inline
def _is_used(data: Bytes, start: cython.longlong, size: cython.int) -> cython.bint:
    """Returns whether any of at least four bytes is not zero."""
    bits = _load(data, start + size - 4, 4)
    for i in range(size >> 2):
        bits |= _load(data, start + 4 * i, 4)
    return bits != 0


# --- times


@cython.final
@cython.cclass
class _Cursor:
    """Steps through the records of a valid batch that is not packed."""

    batch: Bytes
    key: cython.longlong
    value: cython.longlong
    end: cython.longlong

    @cython.cfunc
    @cython.inline
    def advance(self) -> cython.bint:
        """Moves to the next record. Returns False if there is none."""
        if self.end >= len(self.batch):
            return False
        kind = self.batch[KIND_OFFSET]
        if kind == KIND_VARIABLE:
            self.key = self.end + 3
            self.value = self.key + self.batch[self.end]
            self.end = self.value + _load(self.batch, self.end + 1, 2)
        else:
            self.key = self.end
            self.value = self.key + (KEY_V4_BYTES if kind == KIND_V4 else KEY_V6_BYTES)
            self.end = self.value + (NARROW_BYTES if kind == KIND_V4 else WIDE_BYTES)
        return True


@cython.cfunc
def _open_cursor(batch: Any) -> _Cursor:
    cursor: _Cursor = _Cursor.__new__(_Cursor)
    cursor.batch, cursor.end = batch, HEADER_BYTES
    return cursor


def mark_deadlines(batch: Any, until_ms: cython.ulonglong = U64_MAX) -> bytes:
    """Returns a byte for each record of a valid batch that is not packed: 1 if it has a deadline up to `until_ms`."""
    cursor: _Cursor = _open_cursor(batch)
    result = bytearray(_load(cursor.batch, COUNT_OFFSET, 4))
    marks: OutBytes = memoryview(result)
    for i in range(len(marks)):
        cursor.advance()
        marks[i] = 0 < _load(cursor.batch, cursor.value, 8) <= until_ms
    return bytes(result)


@cython.final
@cython.cclass
class TimeFiller:
    """Fills in the missing times of records, as `timeouts.py` describes."""

    _timeouts_ms: Words
    _zone_offsets: Words

    def __init__(self, timeouts_ms: bytes = b"", zone_offsets: bytes = b"") -> None:
        """Both arguments are uint64 arrays. A flow's timeout is at the offset of its zone, plus (protocol × states +
        state) × 2 + seen reply. Without timeouts, no deadlines are set."""
        self._timeouts_ms, self._zone_offsets = memoryview(timeouts_ms).cast("Q"), memoryview(zone_offsets).cast("Q")

    def fill(
        self, batch: bytes | memoryview, now_ms: cython.ulonglong, updated_ms: cython.ulonglong
    ) -> bytes | memoryview:
        """Returns a valid batch that is not packed with its times filled in, or the batch itself if none is missing."""
        cursor: _Cursor = _open_cursor(batch)
        sets_deadlines: cython.bint = len(self._timeouts_ms) > 0
        result = None
        out: OutBytes
        while cursor.advance():
            own_ms = _load(cursor.batch, cursor.value + UPDATED_OFFSET, 8)
            lacks_deadline: cython.bint = sets_deadlines and not _load(cursor.batch, cursor.value, 8)
            if own_ms and not lacks_deadline:
                continue
            if result is None:
                result = bytearray(batch)
                out = memoryview(result)
            _store(out, cursor.value + UPDATED_OFFSET, 8, own_ms or updated_ms)
            if lacks_deadline:
                timeout_ms = self._get_timeout_ms(cursor)
                is_recent: cython.bint = 0 < own_ms <= now_ms and own_ms + timeout_ms > now_ms
                _store(out, cursor.value, 8, (own_ms if is_recent else now_ms) + timeout_ms)
        return batch if result is None else bytes(result)

    @cython.cfunc
    def _get_timeout_ms(self, cursor: _Cursor) -> cython.ulonglong:
        protocol: cython.int = cursor.batch[cursor.key + 3]
        state: cython.int = cursor.batch[cursor.value + STATE_OFFSET]
        seen_reply: cython.bint = cursor.batch[cursor.value + FLAGS_OFFSET + 1] & SEEN_REPLY != 0
        zone_offset = self._zone_offsets[_load(cursor.batch, cursor.key, 2)]
        return self._timeouts_ms[zone_offset + (protocol * STATE_COUNT + state) * 2 + seen_reply]


# --- packed batches. A column is `u8 width | base | deltas`.


@cython.cfunc
@cython.inline
def _choose_width(span: cython.ulonglong) -> cython.int:
    return 0 if not span else 1 if not span >> 8 else 2 if not span >> 16 else 4 if not span >> 32 else 8


def pack_columns(batch: Bytes, sizes: Bytes) -> bytes:
    """Returns the columns for the records of a valid batch of a fixed kind, whose fields have these sizes."""
    count: cython.longlong = _load(batch, COUNT_OFFSET, 4)
    stride: cython.longlong = (len(batch) - HEADER_BYTES) // count
    result = bytearray(len(batch) + stride + len(sizes))
    out: OutBytes = memoryview(result)
    numbers: OutWords = memoryview(bytearray(8 * count)).cast("Q")
    column: cython.longlong = 0
    offset: cython.longlong = HEADER_BYTES
    for field in range(len(sizes)):
        size: cython.int = sizes[field]
        _gather(batch, offset, stride, size, numbers)
        low, high = _find_range(numbers)
        width = _choose_width(high - low)
        out[column] = width
        _store(out, column + 1, size, low)
        _scatter(out, column + 1 + size, width, width, numbers, U64_MAX - low + 1)
        column += 1 + size + width * count
        offset += size
    return bytes(memoryview(result)[:column])


@cython.final
@cython.cclass
class PackedColumns:
    """The columns of a packed batch. They are numbered in the order of the fields."""

    _batch: Bytes
    _count: cython.longlong
    _names: Sequence[str]
    _sizes: Bytes
    _starts: OutWords

    def __init__(self, batch: Bytes, names: Sequence[str], sizes: Bytes) -> None:
        """Locates the columns of the fields with these names and sizes. Raises FlowError if they do not fill the
        batch."""
        self._batch = batch
        self._count = _load(batch, COUNT_OFFSET, 4)
        self._names = names
        self._sizes = sizes
        self._starts = memoryview(array("Q", bytes(8 * len(sizes))))
        start: cython.longlong = HEADER_BYTES
        for field in range(len(sizes)):
            if start + 1 + sizes[field] > len(batch):
                raise FlowError("batch", f"ends within the column {names[field]}")
            width: cython.int = batch[start]
            if width > sizes[field] or width & (width - 1):
                raise FlowError("batch", f"the column {names[field]} says a width of {width}")
            self._starts[field] = start
            start += 1 + sizes[field] + width * self._count
        if start != len(batch):
            raise FlowError("batch", f"{len(batch)} bytes; its columns have {start}")

    def get_column(self, name: str) -> tuple[int, int, int]:
        """Returns the width of a field's deltas, its base, and the offset of that base in the batch."""
        field: cython.longlong = self._names.index(name)
        start: cython.longlong = self._starts[field]
        return self._batch[start], _load(self._batch, start + 1, self._sizes[field]), start + 1

    def check_canonical(self) -> None:
        """Raises FlowError unless the columns are exactly those that `pack_columns` produces."""
        batch: Bytes = self._batch
        deltas: OutWords = memoryview(bytearray(8 * self._count)).cast("Q")
        for field in range(len(self._sizes)):
            start: cython.longlong = self._starts[field]
            size: cython.int = self._sizes[field]
            width: cython.int = batch[start]
            if not width:
                continue
            _gather(batch, start + 1 + size, width, width, deltas)
            low, high = _find_range(deltas)
            if low or _choose_width(high) != width:
                raise FlowError("batch", f"the column {self._names[field]} is not packed as it should be")
            if high > (U64_MAX >> 64 - 8 * size) - _load(batch, start + 1, size):
                raise FlowError("batch", f"the column {self._names[field]} is beyond what the field holds")

    def unpack(self, first_field: cython.int, stop_field: cython.int) -> bytearray:
        """Returns a range of the fields of each record, record by record."""
        batch: Bytes = self._batch
        stride: cython.longlong = 0
        for field in range(first_field, stop_field):
            stride += self._sizes[field]
        bases = bytearray(stride)
        out: OutBytes = memoryview(bases)
        offset: cython.longlong = 0
        for field in range(first_field, stop_field):
            size: cython.int = self._sizes[field]
            _store(out, offset, size, _load(batch, self._starts[field] + 1, size))
            offset += size
        result = bases * self._count  # that completes the constant columns
        out = memoryview(result)
        block: OutWords = memoryview(bytearray(8 * BLOCK_RECORDS)).cast("Q")
        first: cython.longlong = 0
        while first < self._count:
            deltas: OutWords = block[: min(BLOCK_RECORDS, self._count - first)]
            offset = first * stride
            for field in range(first_field, stop_field):
                start: cython.longlong = self._starts[field]
                size = self._sizes[field]
                if width := batch[start]:
                    _gather(batch, start + 1 + size + first * width, width, width, deltas)
                    _scatter(out, offset, stride, size, deltas, _load(batch, start + 1, size))
                offset += size
            first += BLOCK_RECORDS
        return result
