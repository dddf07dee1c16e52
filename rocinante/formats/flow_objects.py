"""Converts `FlowRecord` and `Tuple` messages (flow.proto) from and to the binary format of flows, for clients that send
and receive objects. Compiled with Cython.

Reading a message through Python attributes would cost ten times as much as reading its bytes. These bytes never come
from the network: the protobuf library or the state machine has serialized them, so each field occurs at most once, in
the order of the field numbers."""

from collections.abc import Sequence
from typing import NamedTuple

import cython
from google.protobuf.message import Message

from rocinante import limits
from rocinante.flows.batch import build_batch
from rocinante.flows.errors import FlowError, check_range

if cython.compiled:
    Bytes = cython.typedef(cython.const[cython.uchar][::1])
    OutBytes = cython.typedef(cython.uchar[::1])
    Span = cython.struct(start=cython.longlong, size=cython.longlong)
    Stored = cython.struct(origin=Span, key_bytes=cython.int, value_bytes=cython.int)
    Endpoint = cython.struct(address=Span, port=cython.ulonglong)
    Tuple = cython.struct(zone=cython.ulonglong, protocol=cython.ulonglong, source=Endpoint, destination=Endpoint)
else:
    Bytes = bytes
    OutBytes = bytearray

    class Span(NamedTuple):
        start: int  # an offset in the input
        size: int  # 0 for an absent field

    class Stored(NamedTuple):
        origin: Span
        key_bytes: int
        value_bytes: int

    class Endpoint(NamedTuple):
        address: Span
        port: int

    class Tuple(NamedTuple):
        zone: int
        protocol: int
        source: Endpoint
        destination: Endpoint


KIND_V4 = cython.declare(cython.const[cython.int], 1)
KIND_V6 = cython.declare(cython.const[cython.int], 2)
KIND_VARIABLE = cython.declare(cython.const[cython.int], 3)
HEADER_BYTES = cython.declare(cython.const[cython.int], 12)
KIND_OFFSET = cython.declare(cython.const[cython.int], 5)
IN_VARIABLE_BATCH = cython.declare(cython.const[cython.int], 0x80)
NARROW_BYTES = cython.declare(cython.const[cython.int], 74)
WIDE_BYTES = cython.declare(cython.const[cython.int], 110)
REVERSED = cython.declare(cython.const[cython.int], 0x1)
USER_FLAGS = cython.declare(cython.const[cython.int], 0x1E)
HAS_BACKEND = cython.declare(cython.const[cython.int], 0x20)
HAS_REPLY = cython.declare(cython.const[cython.int], 0x40)
BACKEND_V4 = cython.declare(cython.const[cython.int], 0x80)
REPLY_V4 = cython.declare(cython.const[cython.int], 0x100)
KNOWN_FLAGS = cython.declare(cython.const[cython.int], 0x1FF)
STATE_MAX = cython.declare(cython.const[cython.int], 9)
LENGTH_DELIMITED = cython.declare(cython.const[cython.int], 2)
LENGTH_BYTES_MAX = cython.declare(cython.const[cython.int], 3)
# The size of a FlowRecord message with its length, but without its backend name, application data and origin.
MESSAGE_BYTES_MAX = cython.declare(cython.const[cython.int], 384)
# The most by which a response grows in `expand_results`, as a factor. An IPv4 record with a long origin grows most.
RESULT_GROWTH_MAX = cython.declare(cython.const[cython.int], 6)


def encode_batch(request: Message) -> bytes:
    """Returns the `flows` of a PutFlowsRequest or UpdateFlowsRequest as one batch. The request must have no `batch`.
    Raises FlowError with the index of the first invalid flow."""
    converter: _Converter = _Converter(_serialize(request))
    converter.out = records = bytearray(2 * len(converter.data) + 256)
    kind: cython.int = 0
    count: cython.longlong = 0
    while (end := converter.enter(2, len(converter.data))) >= 0:
        if (needed := converter.used + end - converter.position + 256) > len(records):
            converter.out = records = records + bytes(needed)
        try:
            own_kind = converter.convert_message(end, kind)
        except FlowError as error:
            raise error.at(count) from None
        if kind in (0, own_kind, KIND_VARIABLE):
            kind, count = kind or own_kind, count + 1
        else:  # only the variable kind can mix records, so start again with it
            kind = KIND_VARIABLE
            count = 0
            converter.position = 0
            converter.used = 0
    return build_batch(kind, count, (records[: converter.used],))


def encode_keys(request: Message) -> list[bytes]:
    """Returns the keys for the `tuples` of a GetFlowsRequest or DeleteFlowsRequest. Raises FlowError with the index of
    the first invalid tuple."""
    converter: _Converter = _Converter(_serialize(request))
    converter.out = key = bytearray(40)
    keys: list[bytes] = []
    while (end := converter.enter(1, len(converter.data))) >= 0:
        converter.used = 0
        try:
            converter.put_key(converter.take_tuple("", end))
        except FlowError as error:
            raise error.at(len(keys)) from None
        keys.append(bytes(key[: converter.used]))
    return keys


def encode_messages(flows: Sequence[tuple[str, bytes, bytes]]) -> list[bytes]:
    """Returns each valid (origin, key, value) as a serialized FlowRecord, with its length in front. IPv4-mapped
    addresses become IPv4."""
    parts: list[bytes] = []
    for origin, key, value in flows:
        parts.append(key)
        parts.append(value)
        parts.append(origin.encode())
    converter: _Converter = _Converter(b"".join(parts))
    converter.out = out = bytearray(2 * max(map(len, parts), default=0) + MESSAGE_BYTES_MAX)
    messages = []
    for i in range(len(flows)):
        key_bytes: cython.int = len(parts[3 * i])
        value_bytes: cython.int = len(parts[3 * i + 1])
        name: Span = Span(start=converter.position + key_bytes + value_bytes, size=len(parts[3 * i + 2]))
        converter.used = 0
        converter.put_message(key_bytes, value_bytes, name)
        converter.position += name.size
        messages.append(bytes(out[: converter.used]))
    return messages


def encode_repeated_field(
    tag: cython.uchar, origin: str, records: bytes, key_bytes: cython.int, value_bytes: cython.int
) -> bytes:
    """Returns the same messages as a repeated field, for valid records of one width. It creates no object for each."""
    name = origin.encode()
    converter: _Converter = _Converter(name + records)
    span: Span = converter.take(len(name))
    count: cython.longlong = len(records) // (key_bytes + value_bytes)
    converter.out = out = bytearray(count * (MESSAGE_BYTES_MAX + len(name)))
    for _ in range(count):
        converter.put_integer(tag, 1)
        converter.put_message(key_bytes, value_bytes, span)
    return bytes(memoryview(out)[: converter.used])


def expand_results(responses: Sequence[bytes]) -> list[bytes]:
    """Returns serialized UpdateFlowsResponses with `results` in place of `applied` and `packed`. The fields that
    precede those two may follow them instead."""
    converter: _Converter = _Converter(b"".join(responses))
    converter.out = out = bytearray(RESULT_GROWTH_MAX * max(map(len, responses), default=0))
    expanded = []
    for response in responses:
        converter.used = 0
        converter.expand_response(converter.position + len(response))
        expanded.append(bytes(out[: converter.used]))
    return expanded


def list_packed_flows(packed: Message) -> list[tuple[str, bytes, bytes] | None]:
    """Returns the (origin, key, value) of each flow in a PackedFlows message, or None for one that was not found."""
    data = packed.SerializeToString()
    converter: _Converter = _Converter(data)
    found: Span = converter.begin_packed_flows(len(data))
    flows: list[tuple[str, bytes, bytes] | None] = [None] * found.size
    for i in range(found.size):
        if marker := converter.data[found.start + i]:
            flow: Stored = converter.seek_packed_flow(marker)
            origin = data[flow.origin.start : flow.origin.start + flow.origin.size].decode()
            value_start = converter.position + flow.key_bytes
            key = data[converter.position : value_start]
            flows[i] = origin, key, data[value_start : value_start + flow.value_bytes]
    return flows


def _serialize(request: Message) -> bytes:
    request.DiscardUnknownFields()
    return request.SerializeToString()


@cython.cfunc
@cython.inline
def _check_range(prefix: str, field: str, number: cython.ulonglong, maximum: cython.ulonglong) -> cython.void:
    if number > maximum:
        check_range(prefix + field, number, maximum)


@cython.final
@cython.cclass
class _Converter:
    """Reads `data` from `position` on, and appends to the first `used` bytes of `out`."""

    data: Bytes
    position: cython.longlong
    out: OutBytes
    used: cython.longlong
    # In a PackedFlows message: the offsets of the origins and of each batch's next record, and the kind of `batch`.
    origins: cython.longlong
    next_fixed: cython.longlong
    next_variable: cython.longlong
    fixed_kind: cython.int

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0
        self.used = 0

    # --- from messages to records

    @cython.cfunc
    def convert_message(self, end: cython.longlong, batch_kind: cython.int) -> cython.int:
        """Converts a FlowRecord, and returns the batch kind that it needs. `batch_kind` is 0 for the first."""
        if (tuple_end := self.enter(1, end)) < 0:
            raise FlowError("original", "missing")
        original = self.take_tuple("original.", tuple_end)
        has_reply: cython.bint = (tuple_end := self.enter(2, end)) >= 0
        reply = self.take_tuple("reply.", tuple_end) if has_reply else original
        state, flags = self.take_number(3, end), self.take_number(4, end)
        deadline_ms = self.take_number(5, end)
        updated_ms = self.take_number(6, end)
        mark = self.take_number(7, end)
        has_backend: cython.bint = (backend_end := self.enter(8, end)) >= 0
        backend = self.take_endpoint(backend_end)
        backend = Endpoint(address=self.unmap(backend.address), port=backend.port)
        name = self.take_bytes(9, end)
        packets, size = self.take_number(10, end), self.take_number(11, end)
        reply_packets, reply_size = self.take_number(12, end), self.take_number(13, end)
        application_data = self.take_bytes(14, end)
        self.position = end

        if state > STATE_MAX:
            raise FlowError("tcp_state", f"must be between 0 and {STATE_MAX}, got {state}")
        if flags > KNOWN_FLAGS:
            raise FlowError("flags", f"0x{flags:x} has unknown bits; known are 0x{KNOWN_FLAGS:x}")
        if has_backend:
            self.check_endpoint("backend", "", backend)
        if reply.zone != original.zone:
            raise FlowError("reply.zone", f"is {reply.zone}, but the zone of the original tuple is {original.zone}")
        if reply.protocol != original.protocol:
            problem = f"is {reply.protocol}, but the protocol of the original tuple is {original.protocol}"
            raise FlowError("reply.protocol", problem)
        if name.size and name.size > limits.FLOW_BACKEND_NAME_BYTES_MAX:
            raise FlowError("backend_name", f"{name.size} bytes; at most {limits.FLOW_BACKEND_NAME_BYTES_MAX}")
        if application_data.size and application_data.size > limits.FLOW_APPLICATION_DATA_BYTES_MAX:
            problem = f"must be at most {limits.FLOW_APPLICATION_DATA_BYTES_MAX} bytes, got {application_data.size}"
            raise FlowError("application_data", problem)

        tail_bytes = name.size + application_data.size + 3 if name.size or application_data.size else 0
        kind: cython.int = KIND_V4 if original.source.address.size == 4 else KIND_V6
        if tail_bytes or (kind == KIND_V4 and 16 in (backend.address.size, reply.source.address.size)):
            kind = KIND_VARIABLE
        is_framed: cython.bint = KIND_VARIABLE in (kind, batch_kind)
        width: cython.int = 16 if is_framed or kind == KIND_V6 else 4
        if is_framed:
            self.put_integer(8 + 2 * original.source.address.size, 1)
            self.put_integer(WIDE_BYTES + tail_bytes, 2)
        flags = flags & USER_FLAGS | (REVERSED if self.put_key(original) else 0)
        if has_backend:
            flags |= HAS_BACKEND | (BACKEND_V4 if backend.address.size < width else 0)
        if has_reply:
            flags |= HAS_REPLY | (REPLY_V4 if reply.source.address.size < width else 0)
        self.put_integer(deadline_ms, 8)
        self.put_integer(updated_ms, 8)
        self.put_integer(mark << 32 | flags << 16 | state << 8, 8)
        self.put_integer(packets, 8)
        self.put_integer(size, 8)
        self.put_integer(reply_packets, 8)
        self.put_integer(reply_size, 8)
        self.put_padded(backend.address, width)
        self.put_integer(backend.port, 2)
        absent = Endpoint(address=Span(start=0, size=0), port=0)
        self.put_endpoints(reply.source if has_reply else absent, reply.destination if has_reply else absent, width)
        if tail_bytes:
            self.put_integer(name.size, 1)
            self.put_padded(name, name.size)
            self.put_integer(application_data.size, 2)
            self.put_padded(application_data, application_data.size)
        return kind

    @cython.cfunc
    def take_tuple(self, prefix: str, end: cython.longlong) -> Tuple:
        """Reads and validates the fields of a Tuple. `prefix` precedes their names in an error."""
        zone, protocol = self.take_number(1, end), self.take_number(2, end)
        source = self.take_endpoint(self.enter(3, end))
        destination = self.take_endpoint(self.enter(4, end))
        flow = self.build_tuple(zone, protocol, source, destination)
        _check_range(prefix, "zone", zone, 0xFFFF)
        _check_range(prefix, "protocol", protocol, 0xFF)
        self.check_endpoint(prefix, "source", flow.source)
        if flow.destination.address.size != flow.source.address.size:
            problem = f"has {destination.address.size} bytes, but the source address has {source.address.size}"
            raise FlowError(f"{prefix}destination.address", problem)
        self.check_endpoint(prefix, "destination", flow.destination)
        if protocol in (1, 58) and source.port != destination.port:
            raise FlowError(
                f"{prefix}destination.port", "for ICMP both ports hold the identifier, so they are the same"
            )
        return flow

    @cython.cfunc
    def check_endpoint(self, prefix: str, field: str, endpoint: Endpoint) -> cython.void:
        if endpoint.address.size not in (4, 16):
            problem = f"has {endpoint.address.size} bytes; an address must have 4 or 16"
            raise FlowError(f"{prefix}{field}.address", problem)
        if endpoint.port > 0xFFFF:
            check_range(f"{prefix}{field}.port", endpoint.port, 0xFFFF)

    @cython.cfunc
    def take_endpoint(self, end: cython.longlong) -> Endpoint:
        address = self.take_bytes(1, end)
        return Endpoint(address=address, port=self.take_number(2, end))

    @cython.cfunc
    def put_key(self, flow: Tuple) -> cython.bint:
        """Appends the key of a valid tuple. Returns whether its endpoints had to be swapped."""
        width: cython.int = flow.source.address.size
        order: cython.int = (flow.source.port > flow.destination.port) - (flow.source.port < flow.destination.port)
        for i in range(width - 1, -1, -1):
            first: cython.int = self.data[flow.source.address.start + i]
            order = first - self.data[flow.destination.address.start + i] or order
        self.put_integer(flow.zone << 16 | (0x400 if width == 4 else 0x600) | flow.protocol, 4)
        if order > 0:
            self.put_endpoints(flow.destination, flow.source, width)
        else:
            self.put_endpoints(flow.source, flow.destination, width)
        return order > 0

    @cython.cfunc
    def put_endpoints(self, first: Endpoint, second: Endpoint, width: cython.int) -> cython.void:
        self.put_padded(first.address, width)
        self.put_padded(second.address, width)
        self.put_integer(first.port << 16 | second.port, 4)

    # --- from records to messages

    @cython.cfunc
    def expand_response(self, end: cython.longlong) -> cython.void:
        """Converts an UpdateFlowsResponse."""
        for field in range(1, 4):
            self.put_number_field(field, self.take_number(field, end))
        applied = self.take_bytes(5, end)
        found = self.begin_packed_flows(self.enter(6, end))
        rest = self.take(end - self.position)
        for i in range(found.size):
            self.put_integer(4 << 3 | LENGTH_DELIMITED, 1)
            content = self.put_integer(0, LENGTH_BYTES_MAX)
            self.put_number_field(1, self.data[applied.start + i])
            if marker := self.data[found.start + i]:
                flow = self.seek_packed_flow(marker)
                self.put_integer(2 << 3 | LENGTH_DELIMITED, 1)
                self.put_message(flow.key_bytes, flow.value_bytes, flow.origin)
            self.end_message(content)
        self.put_padded(rest, rest.size)
        self.position = end

    @cython.cfunc
    def begin_packed_flows(self, end: cython.longlong) -> Span:
        """Reads a PackedFlows message, and returns its field `found`."""
        found = self.take_bytes(1, end)
        self.origins = self.position
        while (origin_end := self.enter(2, end)) >= 0:
            self.position = origin_end
        batch = self.take_bytes(3, end)
        self.fixed_kind = self.data[batch.start + KIND_OFFSET] if batch.size else 0
        self.next_fixed = batch.start + HEADER_BYTES
        self.next_variable = self.take_bytes(4, end).start + HEADER_BYTES
        return found

    @cython.cfunc
    def seek_packed_flow(self, marker: cython.int) -> Stored:
        """Moves to the key of the next flow that was found. `marker` is its byte in `found`."""
        self.position = self.origins
        origin = self.take_bytes(2, len(self.data))
        for _ in range(1, marker % IN_VARIABLE_BATCH):
            origin = self.take_bytes(2, len(self.data))
        key_bytes: cython.int = 16 if self.fixed_kind == KIND_V4 else 40
        value_bytes: cython.int = NARROW_BYTES if self.fixed_kind == KIND_V4 else WIDE_BYTES
        if marker & IN_VARIABLE_BATCH:
            self.position = self.next_variable
            key_bytes = self.take_integer(1)
            value_bytes = self.take_integer(2)
            self.next_variable = self.position + key_bytes + value_bytes
        else:
            self.position = self.next_fixed
            self.next_fixed += key_bytes + value_bytes
        return Stored(origin=origin, key_bytes=key_bytes, value_bytes=value_bytes)

    @cython.cfunc
    def put_message(self, key_bytes: cython.int, value_bytes: cython.int, origin: Span) -> cython.void:
        """Converts a record, and puts the length in front of its message."""
        content = self.put_integer(0, LENGTH_BYTES_MAX)
        self.convert_record(key_bytes, value_bytes, origin)
        self.end_message(content)

    @cython.cfunc
    def end_message(self, content: cython.longlong) -> cython.void:
        """Replaces the `LENGTH_BYTES_MAX` bytes before the offset `content` with the length of what follows them."""
        size = self.used - content
        self.used = content - LENGTH_BYTES_MAX
        start = self.put_varint(size)
        for i in range(size):
            self.out[start + i] = self.out[content + i]
        self.used = start + size

    @cython.cfunc
    def convert_record(self, key_bytes: cython.int, value_bytes: cython.int, origin: Span) -> cython.void:
        """Converts a key and its value to a FlowRecord."""
        zone = self.take_integer(2)
        protocol = self.take_integer(2) & 0xFF
        original = self.take_endpoints(zone, protocol, key_bytes // 2 - 4, False)
        deadline_ms = self.take_integer(8)
        updated_ms = self.take_integer(8)
        mark = self.take_integer(4)
        flags, state = self.take_integer(2), self.take_integer(2) >> 8
        packets, size = self.take_integer(8), self.take_integer(8)
        reply_packets, reply_size = self.take_integer(8), self.take_integer(8)
        width: cython.int = 4 if value_bytes == NARROW_BYTES else 16
        address = self.take_address(width, flags & BACKEND_V4)
        backend = Endpoint(address=self.unmap(address), port=self.take_integer(2))
        reply = self.take_endpoints(zone, protocol, width, flags & REPLY_V4)
        name = self.take(self.take_integer(1) if value_bytes > WIDE_BYTES else 0)
        application_data = self.take(self.take_integer(2) if value_bytes > WIDE_BYTES else 0)
        if flags & REVERSED:
            original = Tuple(zone=zone, protocol=protocol, source=original.destination, destination=original.source)

        self.put_tuple_field(1, original)
        if flags & HAS_REPLY:
            self.put_tuple_field(2, reply)
        self.put_number_field(3, state)
        self.put_number_field(4, flags & USER_FLAGS)
        self.put_number_field(5, deadline_ms)
        self.put_number_field(6, updated_ms)
        self.put_number_field(7, mark)
        if flags & HAS_BACKEND:
            self.put_endpoint_field(8, backend)
        self.put_bytes_field(9, name)
        self.put_number_field(10, packets)
        self.put_number_field(11, size)
        self.put_number_field(12, reply_packets)
        self.put_number_field(13, reply_size)
        self.put_bytes_field(14, application_data)
        self.put_bytes_field(15, origin)
        self.put_id_field(16, original)

    @cython.cfunc
    def put_id_field(self, field: cython.int, flow: Tuple) -> cython.void:
        """Appends the key of a tuple in hexadecimal."""
        key_bytes = 8 + 2 * flow.source.address.size
        self.put_varint(field << 3 | LENGTH_DELIMITED)
        start = self.put_varint(2 * key_bytes)
        self.put_key(flow)
        for i in range(2 * key_bytes - 1, -1, -1):  # backward, because the digits overwrite the key
            digit: cython.int = self.out[start + (i >> 1)] >> (0 if i & 1 else 4) & 0xF
            self.out[start + i] = digit + (0x30 if digit < 10 else 0x61 - 10)
        self.used = start + 2 * key_bytes

    @cython.cfunc
    def take_address(self, width: cython.int, is_ipv4: cython.bint) -> Span:
        return Span(start=self.take(width).start, size=4 if is_ipv4 else width)

    @cython.cfunc
    def take_endpoints(self, zone: cython.int, protocol: cython.int, width: cython.int, is_ipv4: cython.bint) -> Tuple:
        first, second = self.take_address(width, is_ipv4), self.take_address(width, is_ipv4)
        source = Endpoint(address=first, port=self.take_integer(2))
        destination = Endpoint(address=second, port=self.take_integer(2))
        return self.build_tuple(zone, protocol, source, destination)

    @cython.cfunc
    def put_tuple_field(self, field: cython.int, flow: Tuple) -> cython.void:
        start = self.begin_short_message(field)
        self.put_number_field(1, flow.zone)
        self.put_number_field(2, flow.protocol)
        self.put_endpoint_field(3, flow.source)
        self.put_endpoint_field(4, flow.destination)
        self.out[start - 1] = self.used - start

    @cython.cfunc
    def put_endpoint_field(self, field: cython.int, endpoint: Endpoint) -> cython.void:
        start = self.begin_short_message(field)
        self.put_bytes_field(1, endpoint.address)
        self.put_number_field(2, endpoint.port)
        self.out[start - 1] = self.used - start

    # --- IPv4-mapped addresses

    @cython.cfunc
    def unmap(self, address: Span) -> Span:
        is_mapped: cython.bint = address.size == 16
        for i in range(12 if is_mapped else 0):
            is_mapped &= self.data[address.start + i] == (0 if i < 10 else 0xFF)
        return Span(start=address.start + 12, size=4) if is_mapped else address

    @cython.cfunc
    def build_tuple(self, zone: cython.uint, protocol: cython.uint, source: Endpoint, destination: Endpoint) -> Tuple:
        first, second = self.unmap(source.address), self.unmap(destination.address)
        if first.size == 4 and second.size == 4:
            source = Endpoint(address=first, port=source.port)
            destination = Endpoint(address=second, port=destination.port)
        return Tuple(zone=zone, protocol=protocol, source=source, destination=destination)

    # --- protobuf fields. A reading function takes the end of the enclosing message.

    @cython.cfunc
    def take_tag(self, tag: cython.int, end: cython.longlong) -> cython.bint:
        is_next: cython.bint = self.position < end and self.data[self.position] == tag
        self.position += is_next
        return is_next

    @cython.cfunc
    def take_varint(self) -> cython.ulonglong:
        number: cython.ulonglong = 0
        shift: cython.int = 0
        while True:
            byte = self.take_integer(1)
            number |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return number

    @cython.cfunc
    def take_number(self, field: cython.int, end: cython.longlong) -> cython.ulonglong:
        return self.take_varint() if self.take_tag(field << 3, end) else 0

    @cython.cfunc
    def take_bytes(self, field: cython.int, end: cython.longlong) -> Span:
        return self.take(self.take_varint() if self.take_tag(field << 3 | LENGTH_DELIMITED, end) else 0)

    @cython.cfunc
    @cython.exceptval(-2, check=False)
    def enter(self, field: cython.int, end: cython.longlong) -> cython.longlong:
        """Moves into a message field and returns its end, or -1 if it is absent."""
        if not self.take_tag(field << 3 | LENGTH_DELIMITED, end):
            return -1
        size: cython.longlong = self.take_varint()
        return self.position + size

    @cython.cfunc
    def put_varint(self, number: cython.ulonglong) -> cython.longlong:
        while number >= 0x80:
            self.put_integer(number & 0x7F | 0x80, 1)
            number >>= 7
        return self.put_integer(number, 1)

    @cython.cfunc
    def put_number_field(self, field: cython.int, number: cython.ulonglong) -> cython.void:
        if number:
            self.put_varint(field << 3)
            self.put_varint(number)

    @cython.cfunc
    def put_bytes_field(self, field: cython.int, content: Span) -> cython.void:
        if content.size:
            self.put_varint(field << 3 | LENGTH_DELIMITED)
            self.put_varint(content.size)
            self.put_padded(content, content.size)

    @cython.cfunc
    def begin_short_message(self, field: cython.int) -> cython.longlong:
        """Appends a tag and one byte for a length. Returns the offset of the message's content."""
        return self.put_integer((field << 3 | LENGTH_DELIMITED) << 8, 2)

    # --- bytes and big-endian integers. A writing function may return the new value of `used`.

    @cython.cfunc
    @cython.inline
    def take(self, size: cython.longlong) -> Span:
        self.position += size
        return Span(start=self.position - size, size=size)

    @cython.cfunc
    @cython.inline
    def take_integer(self, size: cython.int) -> cython.ulonglong:
        number: cython.ulonglong = 0
        for i in range(size):
            number = number << 8 | self.data[self.position + i]
        self.position += size
        return number

    @cython.cfunc
    @cython.inline
    def put_integer(self, number: cython.ulonglong, size: cython.int) -> cython.longlong:
        start = self.used
        for i in range(size):
            self.out[start + i] = number >> 8 * (size - 1 - i) & 0xFF
        self.used = start + size
        return self.used

    @cython.cfunc
    def put_padded(self, content: Span, size: cython.longlong) -> cython.void:
        start = self.used
        for i in range(size):
            self.out[start + i] = self.data[content.start + i] if i < content.size else 0
        self.used = start + size
