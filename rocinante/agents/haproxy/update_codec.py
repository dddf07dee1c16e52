"""Decodes and encodes the entry updates of HAProxy's peers protocol, thousands per call. Compiled with Cython.

    update = u8 class | u8 type | varint length | [u32 ID] | [u32 TTL] | key | data

The type says whether the update has an ID and a TTL. A string key is preceded by its length. The data is a sequence of
varints, of which one may be the length of a server field that follows it (`entry_codec.py`)."""

import struct
from collections.abc import Mapping

import cython

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.entry_codec import StickEntryFormat
from rocinante.agents.haproxy.packed_entries import DecodedUpdates
from rocinante.stick_tables.packed_bytes import PackedBytes

if cython.compiled:
    Bytes = cython.typedef(cython.const[cython.uchar][::1])
    WritableBytes = cython.typedef(cython.uchar[::1])
    Lengths = cython.typedef(cython.const[cython.ushort][::1])
else:
    Bytes = memoryview
    WritableBytes = memoryview
    Lengths = memoryview

_CLASS_STICK_TABLE = cython.declare(cython.const[cython.int], 10)
_UPDATE = cython.declare(cython.const[cython.int], 0x80)
_INCREMENTAL_UPDATE = cython.declare(cython.const[cython.int], 0x81)
_TIMED_UPDATE = cython.declare(cython.const[cython.int], 0x85)
_INCREMENTAL_TIMED_UPDATE = cython.declare(cython.const[cython.int], 0x86)
_SINGLE_BYTE_LIMIT = cython.declare(cython.const[cython.uint], 0xF0)
_FIELD_RATE_AGE = cython.declare(cython.const[cython.int], ord("r"))
_FIELD_SERVER = cython.declare(cython.const[cython.int], ord("s"))
_CLEARED_LENGTH = cython.declare(cython.const[cython.int], 0xFFFF)
_U32_MAX = cython.declare(cython.const[cython.ulonglong], 0xFFFF_FFFF)


@cython.final
@cython.cclass
class _Reader:
    """Reads `source[at:stop]` from left to right. Reading beyond `stop` raises ValueError."""

    source: bytes
    view: Bytes
    at: cython.longlong
    stop: cython.longlong

    def __init__(self, source: bytes) -> None:
        self.source, self.view = source, memoryview(source)
        self.at, self.stop = 0, len(source)

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1, check=True)
    def skip(self, size: cython.ulonglong) -> cython.longlong:
        """Consumes `size` bytes and returns their offset."""
        if size > cython.cast(cython.ulonglong, self.stop - self.at):
            raise ValueError("truncated update")
        self.at += size
        return self.at - size

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1, check=True)
    def read_integer(self, size: cython.int) -> cython.ulonglong:
        number: cython.ulonglong = 0
        start = self.skip(size)
        for i in range(start, self.at):
            number = number << 8 | self.view[i]
        return number

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1, check=True)
    def read_varint(self) -> cython.ulonglong:
        number = self.read_integer(1)
        if number < _SINGLE_BYTE_LIMIT:
            return number
        for shift in range(4, 64, 7):
            byte = self.read_integer(1)
            if (byte + (number >> shift)) >> (64 - shift):  # the sum would overflow
                break
            number += byte << shift
            if byte < 0x80:
                return number
        raise ValueError("number has more than 64 bits")


@cython.final
@cython.cclass
class _Writer:
    buffer: bytearray
    view: WritableBytes
    size: cython.longlong

    def __init__(self) -> None:
        self.buffer = bytearray(256)
        self.view, self.size = memoryview(self.buffer), 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1, check=True)
    def extend(self, size: cython.longlong) -> cython.longlong:
        """Appends space for `size` bytes and returns its offset."""
        self.size += size
        if self.size > len(self.view):
            self.buffer = self.buffer + bytes(self.size)
            self.view = memoryview(self.buffer)
        return self.size - size

    @cython.cfunc
    @cython.inline
    def write_integer(self, number: cython.ulonglong, size: cython.int) -> None:
        """Appends the lowest `size` bytes of the number."""
        start = self.extend(size)
        for i in range(size):
            self.view[start + i] = number >> 8 * (size - 1 - i) & 0xFF

    @cython.cfunc
    def write_varint(self, number: cython.ulonglong) -> None:
        if number >= _SINGLE_BYTE_LIMIT:
            self.write_integer(number | _SINGLE_BYTE_LIMIT, 1)
            number = (number - _SINGLE_BYTE_LIMIT) >> 4
            while number >= 0x80:
                self.write_integer(number | 0x80, 1)
                number = (number - 0x80) >> 7
        self.write_integer(number, 1)

    @cython.cfunc
    @cython.inline
    def write_range(self, view: Bytes, start: cython.longlong, stop: cython.longlong) -> None:
        shift = self.extend(stop - start) - start
        for i in range(start, stop):
            self.view[i + shift] = view[i]

    @cython.cfunc
    def write_bytes(self, data: bytes) -> None:
        start = self.extend(len(data))
        for i in range(len(data)):
            self.view[start + i] = data[i]

    def pack(self, lengths: list[int]) -> PackedBytes:
        return PackedBytes.from_column(struct.pack(f"{len(lengths)}H", *lengths), bytes(self.buffer[: self.size]))


@cython.cfunc
def _copy_data(
    reader: _Reader, writer: _Writer, fields: Bytes, servers: Mapping[bytes, bytes], age_ms: cython.ulonglong
) -> None:
    """Copies the known fields of entry data. Replaces a server field that is not empty, including its length, with
    `servers[field]`, and adds `age_ms` to the age of each rate."""
    uncopied = reader.at
    for i in range(len(fields)):
        start = reader.at
        number = reader.read_varint()
        if fields[i] == _FIELD_SERVER and number:
            server_start = reader.skip(number)
            writer.write_range(reader.view, uncopied, start)
            writer.write_bytes(servers[reader.source[server_start : reader.at]])
            uncopied = reader.at
        elif fields[i] == _FIELD_RATE_AGE and age_ms:
            writer.write_range(reader.view, uncopied, start)
            writer.write_varint((number + age_ms) & _U32_MAX)
            uncopied = reader.at
    writer.write_range(reader.view, uncopied, reader.at)


@cython.cfunc
@cython.exceptval(-1, check=True)
def _enter_update(reader: _Reader, offset: cython.longlong, frame_bytes_max: cython.ulonglong) -> cython.int:
    """Restricts the reader to the body of the frame at `offset` and returns its type. Returns 0 if the frame is
    incomplete, too large or not an update."""
    reader.at, reader.stop = offset, len(reader.view)
    if reader.stop - offset < 2 or reader.read_integer(1) != _CLASS_STICK_TABLE:
        return 0
    frame_type: cython.int = reader.read_integer(1)
    if frame_type not in (_UPDATE, _INCREMENTAL_UPDATE, _TIMED_UPDATE, _INCREMENTAL_TIMED_UPDATE):
        return 0
    try:
        size = reader.read_varint()
        start = reader.skip(size)
    except ValueError:
        return 0
    reader.at, reader.stop = start, reader.at
    return frame_type if size <= frame_bytes_max else 0


def decode_updates(
    stream: bytes,
    offset: cython.longlong,
    entry_format: StickEntryFormat,
    update_id: cython.ulonglong,
    servers: Mapping[bytes, bytes],
) -> DecodedUpdates:
    """Decodes the updates at `offset`, which follow the one with `update_id`. Raises ValueError if one is invalid.

    Decoding stops when the entries fill a batch, or at a frame that is incomplete, too large or not an update. Unknown
    trailing fields are dropped."""
    key_bytes: cython.ulonglong = entry_format.key_bytes
    has_string_key: cython.bint = entry_format.has_string_key
    fields: Bytes = memoryview(entry_format.fields)
    frame_bytes_max: cython.ulonglong = constants.FRAME_BYTES_MAX
    entries_max: cython.longlong = constants.BATCH_ENTRIES_MAX
    bytes_max: cython.longlong = constants.BATCH_BYTES_MAX
    reader = _Reader(stream)
    keys, data = _Writer(), _Writer()
    key_lengths: list[int] = []
    data_lengths: list[int] = []
    ttls_ms: dict[bytes, int] = {}
    first_id: int | None = None
    while len(key_lengths) < entries_max and keys.size + data.size < bytes_max:
        frame_type = _enter_update(reader, offset, frame_bytes_max)
        if not frame_type:
            break
        offset = reader.stop
        if frame_type in (_UPDATE, _TIMED_UPDATE):
            update_id = reader.read_integer(4)
            first_id = update_id if first_id is None else first_id
        else:
            update_id = (update_id + 1) & _U32_MAX
        is_timed: cython.bint = frame_type in (_TIMED_UPDATE, _INCREMENTAL_TIMED_UPDATE)
        ttl_ms = reader.read_integer(4 if is_timed else 0)

        key_length = reader.read_varint() if has_string_key else key_bytes
        key_start = reader.skip(key_length)
        if has_string_key and (key_length >= key_bytes or _find_zero(reader.view, key_start, reader.at) < reader.at):
            raise ValueError(f"invalid key {stream[key_start : reader.at][:64]!r}")
        keys.write_range(reader.view, key_start, reader.at)
        key_lengths.append(key_length)
        if is_timed:
            ttls_ms[stream[key_start : reader.at]] = ttl_ms
        elif ttls_ms:
            ttls_ms.pop(stream[key_start : reader.at], None)

        data_start = data.size
        _copy_data(reader, data, fields, servers, 0)
        if data.size - data_start >= _CLEARED_LENGTH:
            raise ValueError("entry is too large")
        data_lengths.append(data.size - data_start)
    return DecodedUpdates(offset, update_id, first_id, keys.pack(key_lengths), data.pack(data_lengths), ttls_ms)


@cython.cfunc
@cython.exceptval(-1, check=True)
def _find_zero(view: Bytes, start: cython.longlong, stop: cython.longlong) -> cython.longlong:
    """Returns the offset of the first zero byte in the range, or `stop`."""
    while start < stop and view[start]:
        start += 1
    return start


def encode_updates(
    keys: bytes,
    slots: bytes,
    count: cython.longlong,
    entry_format: StickEntryFormat,
    first_id: cython.ulonglong,
    servers: Mapping[bytes, bytes],
    newest_deadline_ms: cython.ulonglong,
    expire_ms: cython.ulonglong,
    rate_aging_threshold_ms: cython.ulonglong,
) -> bytes:
    """Encodes `count` padded keys and their slots (`entry_store.py`) as updates.

    Every update has an explicit ID, because HAProxy 3.3 and later miscounts updates without one. An entry's age is the
    time from its deadline to `newest_deadline_ms`, the deadline of an entry written now. Updates carry the remaining
    TTL unless `expire_ms` is 0. Once an entry is `rate_aging_threshold_ms` old, its age is added to that of its rates.
    A cleared entry is sent with zeros, the server `servers[b""]` and a TTL of 1 ms."""
    key_bytes: cython.longlong = entry_format.key_bytes
    has_string_key: cython.bint = entry_format.has_string_key
    fields: Bytes = memoryview(entry_format.fields)
    padded_keys: Bytes = memoryview(keys)
    key_width, slot_width = len(keys) // count, len(slots) // count
    slot = _Reader(slots)
    body, frames = _Writer(), _Writer()
    for i in range(count):
        slot.at, slot.stop = i * slot_width, (i + 1) * slot_width
        deadline_ms = slot.read_integer(8)
        slot.skip(12)  # the change number and the author
        length = slot.read_integer(2)
        age_ms = newest_deadline_ms - deadline_ms if deadline_ms < newest_deadline_ms else 0

        body.size = 0
        body.write_integer(first_id + i, 4)
        if expire_ms:
            ttl_ms = min(expire_ms - age_ms, _U32_MAX) if age_ms < expire_ms else 0
            body.write_integer(1 if length == _CLEARED_LENGTH else ttl_ms, 4)
        key_start, key_stop = i * key_width, i * key_width + key_bytes
        if has_string_key:
            key_stop = _find_zero(padded_keys, key_start, key_start + key_width)
            body.write_varint(key_stop - key_start)
        body.write_range(padded_keys, key_start, key_stop)
        if length == _CLEARED_LENGTH:
            for j in range(len(fields)):
                body.write_bytes(servers[b""] if fields[j] == _FIELD_SERVER else b"\0")
        else:
            data_start = slot.skip(length)
            slot.at, slot.stop = data_start, slot.at
            _copy_data(slot, body, fields, servers, age_ms if age_ms >= rate_aging_threshold_ms else 0)

        frames.write_integer(_CLASS_STICK_TABLE, 1)
        frames.write_integer(_TIMED_UPDATE if expire_ms else _UPDATE, 1)
        frames.write_varint(body.size)
        frames.write_range(body.view, 0, body.size)
    return bytes(frames.buffer[: frames.size])


def find_invalid_data(data: PackedBytes, entry_format: StickEntryFormat) -> list[int]:
    """Returns the indexes of the items that do not match the format. HAProxy would close the connection for them."""
    lengths: Lengths = memoryview(data.lengths)
    fields: Bytes = memoryview(entry_format.fields)
    reader = _Reader(data.joined)
    reader.stop = 0
    invalid = []
    for i in range(len(lengths)):
        reader.at, reader.stop = reader.stop, reader.stop + lengths[i]
        try:
            for j in range(len(fields)):
                number = reader.read_varint()
                reader.skip(number if fields[j] == _FIELD_SERVER else 0)
            if reader.at < reader.stop:
                invalid.append(i)
        except ValueError:
            invalid.append(i)
    return invalid
