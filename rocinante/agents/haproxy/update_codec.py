"""Decodes and encodes the entry updates of HAProxy's peers protocol, thousands per call. Compiled with Cython.

    update = u8 class | u8 type | varint length | [u32 ID] | [u32 TTL] | key | data

The type says whether the update has an ID and a TTL. A string key is preceded by its length. The data is a sequence of
varints, of which one may be the length of a server field that follows it (`entry_codec.py`)."""

import struct
from collections.abc import Mapping

from rocinante.agents.haproxy import constants, layout
from rocinante.agents.haproxy.entry_codec import StickEntryFormat
from rocinante.agents.haproxy.packed_entries import DecodedUpdates
from rocinante.stick_tables import layout as entry_layout
from rocinante.stick_tables.packed_bytes import PackedBytes


class _Reader:
    """Reads `source[at:stop]` from left to right. Reading beyond `stop` raises ValueError."""

    source: bytes
    view: memoryview
    at: int
    stop: int

    def __init__(self, source: bytes) -> None:
        self.source, self.view = source, memoryview(source)
        self.at, self.stop = 0, len(source)

    def skip(self, size: int) -> int:
        """Consumes `size` bytes and returns their offset."""
        remaining = self.stop - self.at
        if size > remaining:
            raise ValueError("truncated update")
        self.at += size
        return self.at - size

    def read_integer(self, size: int) -> int:
        number = 0
        start = self.skip(size)
        for i in range(start, self.at):
            number = number << 8 | self.view[i]
        return number

    def read_varint(self) -> int:
        number = self.read_integer(1)
        if number < entry_layout.SINGLE_BYTE_LIMIT:
            return number
        for shift in range(4, 64, 7):
            byte = self.read_integer(1)
            if (byte + (number >> shift)) >> (64 - shift):  # the sum would overflow
                break
            number += byte << shift
            if byte < 0x80:
                return number
        raise ValueError("number has more than 64 bits")


class _Writer:
    buffer: bytearray
    view: memoryview
    size: int

    def __init__(self) -> None:
        self.buffer = bytearray(256)
        self.view, self.size = memoryview(self.buffer), 0

    def extend(self, size: int) -> int:
        """Appends space for `size` bytes and returns its offset."""
        self.size += size
        if self.size > len(self.view):
            self.buffer = self.buffer + bytes(self.size)
            self.view = memoryview(self.buffer)
        return self.size - size

    def write_integer(self, number: int, size: int) -> None:
        """Appends the lowest `size` bytes of the number."""
        start = self.extend(size)
        for i in range(size):
            self.view[start + i] = number >> 8 * (size - 1 - i) & 0xFF

    def write_varint(self, number: int) -> None:
        if number >= entry_layout.SINGLE_BYTE_LIMIT:
            self.write_integer(number | entry_layout.SINGLE_BYTE_LIMIT, 1)
            number = (number - entry_layout.SINGLE_BYTE_LIMIT) >> 4
            while number >= 0x80:
                self.write_integer(number | 0x80, 1)
                number = (number - 0x80) >> 7
        self.write_integer(number, 1)

    def write_range(self, view: memoryview, start: int, stop: int) -> None:
        shift = self.extend(stop - start) - start
        for i in range(start, stop):
            self.view[i + shift] = view[i]

    def write_bytes(self, data: bytes) -> None:
        start = self.extend(len(data))
        for i in range(len(data)):
            self.view[start + i] = data[i]

    def pack(self, lengths: list[int]) -> PackedBytes:
        return PackedBytes.from_column(struct.pack(f"{len(lengths)}H", *lengths), bytes(self.buffer[: self.size]))


def _copy_data(
    reader: _Reader, writer: _Writer, fields: memoryview, servers: Mapping[bytes, bytes], age_ms: int
) -> None:
    """Copies the known fields of entry data. Replaces a server field that is not empty, including its length, with
    `servers[field]`, and adds `age_ms` to the age of each rate."""
    uncopied = reader.at
    for i in range(len(fields)):
        start = reader.at
        number = reader.read_varint()
        if fields[i] == layout.FIELD_SERVER and number:
            server_start = reader.skip(number)
            writer.write_range(reader.view, uncopied, start)
            writer.write_bytes(servers[reader.source[server_start : reader.at]])
            uncopied = reader.at
        elif fields[i] == layout.FIELD_RATE_AGE and age_ms:
            writer.write_range(reader.view, uncopied, start)
            writer.write_varint((number + age_ms) & layout.U32_MAX)
            uncopied = reader.at
    writer.write_range(reader.view, uncopied, reader.at)


def _enter_update(reader: _Reader, offset: int, frame_bytes_max: int) -> int:
    """Restricts the reader to the body of the frame at `offset` and returns its type. Returns 0 if the frame is
    incomplete, too large or not an update."""
    reader.at, reader.stop = offset, len(reader.view)
    if reader.stop - offset < 2 or reader.read_integer(1) != layout.CLASS_STICK_TABLE:
        return 0
    frame_type = reader.read_integer(1)
    if frame_type not in (
        layout.UPDATE,
        layout.INCREMENTAL_UPDATE,
        layout.TIMED_UPDATE,
        layout.INCREMENTAL_TIMED_UPDATE,
    ):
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
    offset: int,
    entry_format: StickEntryFormat,
    update_id: int,
    servers: Mapping[bytes, bytes],
) -> DecodedUpdates:
    """Decodes the updates at `offset`, which follow the one with `update_id`. Raises ValueError if one is invalid.

    Decoding stops when the entries fill a batch, or at a frame that is incomplete, too large or not an update. Unknown
    trailing fields are dropped."""
    key_bytes = entry_format.key_bytes
    has_string_key = entry_format.has_string_key
    fields = memoryview(entry_format.fields)
    frame_bytes_max = constants.FRAME_BYTES_MAX
    entries_max = constants.BATCH_ENTRIES_MAX
    bytes_max = constants.BATCH_BYTES_MAX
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
        if frame_type in (layout.UPDATE, layout.TIMED_UPDATE):
            update_id = reader.read_integer(4)
            first_id = update_id if first_id is None else first_id
        else:
            update_id = (update_id + 1) & layout.U32_MAX
        is_timed = frame_type in (layout.TIMED_UPDATE, layout.INCREMENTAL_TIMED_UPDATE)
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
        if data.size - data_start >= entry_layout.DELETED_LENGTH:
            raise ValueError("entry is too large")
        data_lengths.append(data.size - data_start)
    return DecodedUpdates(offset, update_id, first_id, keys.pack(key_lengths), data.pack(data_lengths), ttls_ms)


def _find_zero(view: memoryview, start: int, stop: int) -> int:
    """Returns the offset of the first zero byte in the range, or `stop`."""
    while start < stop and view[start]:
        start += 1
    return start


def encode_updates(
    keys: bytes,
    slots: bytes,
    count: int,
    entry_format: StickEntryFormat,
    first_id: int,
    servers: Mapping[bytes, bytes],
    newest_deadline_ms: int,
    expire_ms: int,
    rate_aging_threshold_ms: int,
) -> bytes:
    """Encodes `count` padded keys and their slots (`entry_store.py`) as updates.

    Every update has an explicit ID, because HAProxy 3.3 and later miscounts updates without one. An entry's age is the
    time from its deadline to `newest_deadline_ms`, the deadline of an entry written now. Updates carry the remaining
    TTL unless `expire_ms` is 0. Once an entry is `rate_aging_threshold_ms` old, its age is added to that of its rates.
    A cleared entry is sent with zeros, the server `servers[b""]` and a TTL of 1 ms."""
    key_bytes = entry_format.key_bytes
    has_string_key = entry_format.has_string_key
    fields = memoryview(entry_format.fields)
    padded_keys = memoryview(keys)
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
            ttl_ms = min(expire_ms - age_ms, layout.U32_MAX) if age_ms < expire_ms else 0
            body.write_integer(1 if length == entry_layout.DELETED_LENGTH else ttl_ms, 4)
        key_start, key_stop = i * key_width, i * key_width + key_bytes
        if has_string_key:
            key_stop = _find_zero(padded_keys, key_start, key_start + key_width)
            body.write_varint(key_stop - key_start)
        body.write_range(padded_keys, key_start, key_stop)
        if length == entry_layout.DELETED_LENGTH:
            for j in range(len(fields)):
                body.write_bytes(servers[b""] if fields[j] == layout.FIELD_SERVER else b"\0")
        else:
            data_start = slot.skip(length)
            slot.at, slot.stop = data_start, slot.at
            _copy_data(slot, body, fields, servers, age_ms if age_ms >= rate_aging_threshold_ms else 0)

        frames.write_integer(layout.CLASS_STICK_TABLE, 1)
        frames.write_integer(layout.TIMED_UPDATE if expire_ms else layout.UPDATE, 1)
        frames.write_varint(body.size)
        frames.write_range(body.view, 0, body.size)
    return bytes(frames.buffer[: frames.size])


def find_invalid_data(data: PackedBytes, entry_format: StickEntryFormat) -> list[int]:
    """Returns the indexes of the items that do not match the format. HAProxy would close the connection for them."""
    lengths = memoryview(data.lengths)
    fields = memoryview(entry_format.fields)
    reader = _Reader(data.joined)
    reader.stop = 0
    invalid = []
    for i in range(len(lengths)):
        reader.at, reader.stop = reader.stop, reader.stop + lengths[i]
        try:
            for j in range(len(fields)):
                number = reader.read_varint()
                reader.skip(number if fields[j] == layout.FIELD_SERVER else 0)
            if reader.at < reader.stop:
                invalid.append(i)
        except ValueError:
            invalid.append(i)
    return invalid
