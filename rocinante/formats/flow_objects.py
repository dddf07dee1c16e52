"""Converts `FlowRecord` and `Tuple` messages (flow.proto) from and to the binary format of flows, for clients that send
and receive objects. Compiled with Cython.

Reading a message through Python attributes would cost ten times as much as reading its bytes. These bytes never come
from the network: the protobuf library or the state machine has serialized them, so each field occurs at most once, in
the order of the field numbers."""

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import Message

from rocinante import limits
from rocinante.flows import layout
from rocinante.flows.batch import build_batch
from rocinante.flows.errors import FlowError, check_range
from rocinante.formats import flow_spans as spans

LENGTH_DELIMITED: Final = 2
LENGTH_BYTES_MAX: Final = 3
MESSAGE_BYTES_MAX: Final = 384
"""The size of a FlowRecord message with its length, but without its backend name, application data and origin."""
RESULT_GROWTH_MAX: Final = 6
"""The most by which a response grows in `expand_results`, as a factor. An IPv4 record with a long origin grows most."""


def encode_batch(request: Message) -> bytes:
    """Returns the `flows` of a PutFlowsRequest or UpdateFlowsRequest as one batch. The request must have no `batch`.
    Raises FlowError with the index of the first invalid flow."""
    converter = _Converter(_serialize(request))
    converter.out = records = bytearray(2 * len(converter.data) + 256)
    kind = 0
    count = 0
    while (end := converter.enter(2, len(converter.data))) >= 0:
        if (needed := converter.used + end - converter.position + 256) > len(records):
            converter.out = records = records + bytes(needed)
        try:
            own_kind = converter.convert_message(end, kind)
        except FlowError as error:
            raise error.at(count) from None
        if kind in (0, own_kind, layout.KIND_VARIABLE):
            kind, count = kind or own_kind, count + 1
        else:  # only the variable kind can mix records, so start again with it
            kind = layout.KIND_VARIABLE
            count = 0
            converter.position = 0
            converter.used = 0
    return build_batch(kind, count, (records[: converter.used],))


def encode_keys(request: Message) -> list[bytes]:
    """Returns the keys for the `tuples` of a GetFlowsRequest or DeleteFlowsRequest. Raises FlowError with the index of
    the first invalid tuple."""
    converter = _Converter(_serialize(request))
    converter.out = key = bytearray(layout.KEY_V6_BYTES)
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
    converter = _Converter(b"".join(parts))
    converter.out = out = bytearray(2 * max(map(len, parts), default=0) + MESSAGE_BYTES_MAX)
    messages = []
    for i in range(len(flows)):
        key_bytes = len(parts[3 * i])
        value_bytes = len(parts[3 * i + 1])
        name = spans.Span(start=converter.position + key_bytes + value_bytes, size=len(parts[3 * i + 2]))
        converter.used = 0
        converter.put_message(key_bytes, value_bytes, name)
        converter.position += name.size
        messages.append(bytes(out[: converter.used]))
    return messages


def encode_repeated_field(tag: int, origin: str, records: bytes, key_bytes: int, value_bytes: int) -> bytes:
    """Returns the same messages as a repeated field, for valid records of one width. It creates no object for each."""
    name = origin.encode()
    converter = _Converter(name + records)
    span = converter.take(len(name))
    count = len(records) // (key_bytes + value_bytes)
    converter.out = out = bytearray(count * (MESSAGE_BYTES_MAX + len(name)))
    for _ in range(count):
        converter.put_integer(tag, 1)
        converter.put_message(key_bytes, value_bytes, span)
    return bytes(memoryview(out)[: converter.used])


def expand_results(responses: Sequence[bytes]) -> list[bytes]:
    """Returns serialized UpdateFlowsResponses with `results` in place of `applied` and `packed`. The fields that
    precede those two may follow them instead."""
    converter = _Converter(b"".join(responses))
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
    converter = _Converter(data)
    found = converter.begin_packed_flows(len(data))
    flows: list[tuple[str, bytes, bytes] | None] = [None] * found.size
    for i in range(found.size):
        if marker := converter.data[found.start + i]:
            flow = converter.seek_packed_flow(marker)
            origin = data[flow.origin.start : flow.origin.start + flow.origin.size].decode()
            value_start = converter.position + flow.key_bytes
            key = data[converter.position : value_start]
            flows[i] = origin, key, data[value_start : value_start + flow.value_bytes]
    return flows


def _serialize(request: Message) -> bytes:
    request.DiscardUnknownFields()
    return request.SerializeToString()


def _check_range(prefix: str, field: str, number: int, maximum: int) -> None:
    if number > maximum:
        check_range(prefix + field, number, maximum)


class _Converter:
    """Reads `data` from `position` on, and appends to the first `used` bytes of `out`."""

    data: bytes
    position: int
    out: bytearray
    used: int
    # In a PackedFlows message: the offsets of the origins and of each batch's next record, and the kind of `batch`.
    origins: int
    next_fixed: int
    next_variable: int
    fixed_kind: int

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0
        self.used = 0

    # --- from messages to records

    def convert_message(self, end: int, batch_kind: int) -> int:
        """Converts a FlowRecord, and returns the batch kind that it needs. `batch_kind` is 0 for the first."""
        if (tuple_end := self.enter(1, end)) < 0:
            raise FlowError("original", "missing")
        original = self.take_tuple("original.", tuple_end)
        has_reply = (tuple_end := self.enter(2, end)) >= 0
        reply = self.take_tuple("reply.", tuple_end) if has_reply else original
        state, flags = self.take_number(3, end), self.take_number(4, end)
        deadline_ms = self.take_number(5, end)
        updated_ms = self.take_number(6, end)
        mark = self.take_number(7, end)
        has_backend = (backend_end := self.enter(8, end)) >= 0
        backend = self.take_endpoint(backend_end)
        backend = spans.Endpoint(address=self.unmap(backend.address), port=backend.port)
        name = self.take_bytes(9, end)
        packets, size = self.take_number(10, end), self.take_number(11, end)
        reply_packets, reply_size = self.take_number(12, end), self.take_number(13, end)
        application_data = self.take_bytes(14, end)
        self.position = end

        if state >= layout.STATE_COUNT:
            raise FlowError("tcp_state", f"must be between 0 and {layout.STATE_COUNT - 1}, got {state}")
        if flags > layout.KNOWN_FLAGS:
            raise FlowError("flags", f"0x{flags:x} has unknown bits; known are 0x{layout.KNOWN_FLAGS:x}")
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

        tail_bytes = (
            name.size + application_data.size + layout.TAIL_BYTES_MIN if name.size or application_data.size else 0
        )
        kind = layout.KIND_V4 if original.source.address.size == 4 else layout.KIND_V6
        if tail_bytes or (kind == layout.KIND_V4 and 16 in (backend.address.size, reply.source.address.size)):
            kind = layout.KIND_VARIABLE
        is_framed = layout.KIND_VARIABLE in (kind, batch_kind)
        width = 16 if is_framed or kind == layout.KIND_V6 else 4
        if is_framed:
            self.put_integer(8 + 2 * original.source.address.size, 1)
            self.put_integer(layout.WIDE_BYTES + tail_bytes, 2)
        flags = flags & layout.USER_FLAGS | (layout.REVERSED if self.put_key(original) else 0)
        if has_backend:
            flags |= layout.HAS_BACKEND | (layout.BACKEND_V4 if backend.address.size < width else 0)
        if has_reply:
            flags |= layout.HAS_REPLY | (layout.REPLY_V4 if reply.source.address.size < width else 0)
        self.put_integer(deadline_ms, 8)
        self.put_integer(updated_ms, 8)
        self.put_integer(mark << 32 | flags << 16 | state << 8, 8)
        self.put_integer(packets, 8)
        self.put_integer(size, 8)
        self.put_integer(reply_packets, 8)
        self.put_integer(reply_size, 8)
        self.put_padded(backend.address, width)
        self.put_integer(backend.port, 2)
        absent = spans.Endpoint(address=spans.Span(start=0, size=0), port=0)
        self.put_endpoints(reply.source if has_reply else absent, reply.destination if has_reply else absent, width)
        if tail_bytes:
            self.put_integer(name.size, 1)
            self.put_padded(name, name.size)
            self.put_integer(application_data.size, 2)
            self.put_padded(application_data, application_data.size)
        return kind

    def take_tuple(self, prefix: str, end: int) -> spans.Tuple:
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

    def check_endpoint(self, prefix: str, field: str, endpoint: spans.Endpoint) -> None:
        if endpoint.address.size not in (4, 16):
            problem = f"has {endpoint.address.size} bytes; an address must have 4 or 16"
            raise FlowError(f"{prefix}{field}.address", problem)
        if endpoint.port > 0xFFFF:
            check_range(f"{prefix}{field}.port", endpoint.port, 0xFFFF)

    def take_endpoint(self, end: int) -> spans.Endpoint:
        address = self.take_bytes(1, end)
        return spans.Endpoint(address=address, port=self.take_number(2, end))

    def put_key(self, flow: spans.Tuple) -> bool:
        """Appends the key of a valid tuple. Returns whether its endpoints had to be swapped."""
        width = flow.source.address.size
        order = (flow.source.port > flow.destination.port) - (flow.source.port < flow.destination.port)
        for i in range(width - 1, -1, -1):
            first = self.data[flow.source.address.start + i]
            order = first - self.data[flow.destination.address.start + i] or order
        family = layout.FAMILY_V4 if width == 4 else layout.FAMILY_V6
        self.put_integer(flow.zone << 16 | family << 8 | flow.protocol, 4)
        if order > 0:
            self.put_endpoints(flow.destination, flow.source, width)
        else:
            self.put_endpoints(flow.source, flow.destination, width)
        return order > 0

    def put_endpoints(self, first: spans.Endpoint, second: spans.Endpoint, width: int) -> None:
        self.put_padded(first.address, width)
        self.put_padded(second.address, width)
        self.put_integer(first.port << 16 | second.port, 4)

    # --- from records to messages

    def expand_response(self, end: int) -> None:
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

    def begin_packed_flows(self, end: int) -> spans.Span:
        """Reads a PackedFlows message, and returns its field `found`."""
        found = self.take_bytes(1, end)
        self.origins = self.position
        while (origin_end := self.enter(2, end)) >= 0:
            self.position = origin_end
        batch = self.take_bytes(3, end)
        self.fixed_kind = self.data[batch.start + layout.KIND_OFFSET] if batch.size else 0
        self.next_fixed = batch.start + layout.HEADER_BYTES
        self.next_variable = self.take_bytes(4, end).start + layout.HEADER_BYTES
        return found

    def seek_packed_flow(self, marker: int) -> spans.Stored:
        """Moves to the key of the next flow that was found. `marker` is its byte in `found`."""
        self.position = self.origins
        origin = self.take_bytes(2, len(self.data))
        for _ in range(1, marker % layout.VARIABLE_RECORD_FLAG):
            origin = self.take_bytes(2, len(self.data))
        key_bytes = layout.KEY_V4_BYTES if self.fixed_kind == layout.KIND_V4 else layout.KEY_V6_BYTES
        value_bytes = layout.NARROW_BYTES if self.fixed_kind == layout.KIND_V4 else layout.WIDE_BYTES
        if marker & layout.VARIABLE_RECORD_FLAG:
            self.position = self.next_variable
            key_bytes = self.take_integer(1)
            value_bytes = self.take_integer(2)
            self.next_variable = self.position + key_bytes + value_bytes
        else:
            self.position = self.next_fixed
            self.next_fixed += key_bytes + value_bytes
        return spans.Stored(origin=origin, key_bytes=key_bytes, value_bytes=value_bytes)

    def put_message(self, key_bytes: int, value_bytes: int, origin: spans.Span) -> None:
        """Converts a record, and puts the length in front of its message."""
        content = self.put_integer(0, LENGTH_BYTES_MAX)
        self.convert_record(key_bytes, value_bytes, origin)
        self.end_message(content)

    def end_message(self, content: int) -> None:
        """Replaces the `LENGTH_BYTES_MAX` bytes before the offset `content` with the length of what follows them."""
        size = self.used - content
        self.used = content - LENGTH_BYTES_MAX
        start = self.put_varint(size)
        for i in range(size):
            self.out[start + i] = self.out[content + i]
        self.used = start + size

    def convert_record(self, key_bytes: int, value_bytes: int, origin: spans.Span) -> None:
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
        width = 4 if value_bytes == layout.NARROW_BYTES else 16
        address = self.take_address(width, flags & layout.BACKEND_V4)
        backend = spans.Endpoint(address=self.unmap(address), port=self.take_integer(2))
        reply = self.take_endpoints(zone, protocol, width, flags & layout.REPLY_V4)
        name = self.take(self.take_integer(1) if value_bytes > layout.WIDE_BYTES else 0)
        application_data = self.take(self.take_integer(2) if value_bytes > layout.WIDE_BYTES else 0)
        if flags & layout.REVERSED:
            original = spans.Tuple(
                zone=zone, protocol=protocol, source=original.destination, destination=original.source
            )

        self.put_tuple_field(1, original)
        if flags & layout.HAS_REPLY:
            self.put_tuple_field(2, reply)
        self.put_number_field(3, state)
        self.put_number_field(4, flags & layout.USER_FLAGS)
        self.put_number_field(5, deadline_ms)
        self.put_number_field(6, updated_ms)
        self.put_number_field(7, mark)
        if flags & layout.HAS_BACKEND:
            self.put_endpoint_field(8, backend)
        self.put_bytes_field(9, name)
        self.put_number_field(10, packets)
        self.put_number_field(11, size)
        self.put_number_field(12, reply_packets)
        self.put_number_field(13, reply_size)
        self.put_bytes_field(14, application_data)
        self.put_bytes_field(15, origin)
        self.put_id_field(16, original)

    def put_id_field(self, field: int, flow: spans.Tuple) -> None:
        """Appends the key of a tuple in hexadecimal."""
        key_bytes = 8 + 2 * flow.source.address.size
        self.put_varint(field << 3 | LENGTH_DELIMITED)
        start = self.put_varint(2 * key_bytes)
        self.put_key(flow)
        for i in range(2 * key_bytes - 1, -1, -1):  # backward, because the digits overwrite the key
            digit = self.out[start + (i >> 1)] >> (0 if i & 1 else 4) & 0xF
            self.out[start + i] = digit + (0x30 if digit < 10 else 0x61 - 10)
        self.used = start + 2 * key_bytes

    def take_address(self, width: int, is_ipv4: int) -> spans.Span:
        return spans.Span(start=self.take(width).start, size=4 if is_ipv4 else width)

    def take_endpoints(self, zone: int, protocol: int, width: int, is_ipv4: int) -> spans.Tuple:
        first, second = self.take_address(width, is_ipv4), self.take_address(width, is_ipv4)
        source = spans.Endpoint(address=first, port=self.take_integer(2))
        destination = spans.Endpoint(address=second, port=self.take_integer(2))
        return self.build_tuple(zone, protocol, source, destination)

    def put_tuple_field(self, field: int, flow: spans.Tuple) -> None:
        start = self.begin_short_message(field)
        self.put_number_field(1, flow.zone)
        self.put_number_field(2, flow.protocol)
        self.put_endpoint_field(3, flow.source)
        self.put_endpoint_field(4, flow.destination)
        self.out[start - 1] = self.used - start

    def put_endpoint_field(self, field: int, endpoint: spans.Endpoint) -> None:
        start = self.begin_short_message(field)
        self.put_bytes_field(1, endpoint.address)
        self.put_number_field(2, endpoint.port)
        self.out[start - 1] = self.used - start

    # --- IPv4-mapped addresses

    def unmap(self, address: spans.Span) -> spans.Span:
        is_mapped = address.size == 16
        for i in range(12 if is_mapped else 0):
            is_mapped &= self.data[address.start + i] == (0 if i < 10 else 0xFF)
        return spans.Span(start=address.start + 12, size=4) if is_mapped else address

    def build_tuple(self, zone: int, protocol: int, source: spans.Endpoint, destination: spans.Endpoint) -> spans.Tuple:
        first, second = self.unmap(source.address), self.unmap(destination.address)
        if first.size == 4 and second.size == 4:
            source = spans.Endpoint(address=first, port=source.port)
            destination = spans.Endpoint(address=second, port=destination.port)
        return spans.Tuple(zone=zone, protocol=protocol, source=source, destination=destination)

    # --- protobuf fields. A reading function takes the end of the enclosing message.

    def take_tag(self, tag: int, end: int) -> bool:
        is_next = self.position < end and self.data[self.position] == tag
        self.position += is_next
        return is_next

    def take_varint(self) -> int:
        number = 0
        shift = 0
        while True:
            byte = self.take_integer(1)
            number |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return number

    def take_number(self, field: int, end: int) -> int:
        return self.take_varint() if self.take_tag(field << 3, end) else 0

    def take_bytes(self, field: int, end: int) -> spans.Span:
        return self.take(self.take_varint() if self.take_tag(field << 3 | LENGTH_DELIMITED, end) else 0)

    def enter(self, field: int, end: int) -> int:
        """Moves into a message field and returns its end, or -1 if it is absent."""
        if not self.take_tag(field << 3 | LENGTH_DELIMITED, end):
            return -1
        size = self.take_varint()
        return self.position + size

    def put_varint(self, number: int) -> int:
        while number >= 0x80:
            self.put_integer(number & 0x7F | 0x80, 1)
            number >>= 7
        return self.put_integer(number, 1)

    def put_number_field(self, field: int, number: int) -> None:
        if number:
            self.put_varint(field << 3)
            self.put_varint(number)

    def put_bytes_field(self, field: int, content: spans.Span) -> None:
        if content.size:
            self.put_varint(field << 3 | LENGTH_DELIMITED)
            self.put_varint(content.size)
            self.put_padded(content, content.size)

    def begin_short_message(self, field: int) -> int:
        """Appends a tag and one byte for a length. Returns the offset of the message's content."""
        return self.put_integer((field << 3 | LENGTH_DELIMITED) << 8, 2)

    # --- bytes and big-endian integers. A writing function may return the new value of `used`.

    def take(self, size: int) -> spans.Span:
        self.position += size
        return spans.Span(start=self.position - size, size=size)

    def take_integer(self, size: int) -> int:
        number = 0
        for i in range(size):
            number = number << 8 | self.data[self.position + i]
        self.position += size
        return number

    def put_integer(self, number: int, size: int) -> int:
        start = self.used
        for i in range(size):
            self.out[start + i] = number >> 8 * (size - 1 - i) & 0xFF
        self.used = start + size
        return self.used

    def put_padded(self, content: spans.Span, size: int) -> None:
        start = self.used
        for i in range(size):
            self.out[start + i] = self.data[content.start + i] if i < content.size else 0
        self.used = start + size
