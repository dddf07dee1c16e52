"""An independent flow encoder, written only from docs/internals/flow-format.md.

It encodes one flow at a time with the standard library and imports nothing from Rocinante. If both encoders produce the
same bytes, they either follow the specification or misread it in the same way."""

import socket
import struct
from dataclasses import dataclass

REVERSED, HAS_BACKEND, HAS_REPLY, BACKEND_V4, REPLY_V4 = 0x001, 0x020, 0x040, 0x080, 0x100
WRITER_FLAGS = 0x002 | 0x004 | 0x008 | 0x010
"""Flags that the writer of a flow sets. The encoder derives the others from the record layout."""
Endpoint = tuple[bytes, int]
"""A packed address and a port."""


@dataclass
class ReferenceFlow:
    zone: int
    protocol: int
    source: Endpoint
    destination: Endpoint
    state: int = 0
    flags: int = 0
    deadline_ms: int = 0
    updated_ms: int = 0
    mark: int = 0
    counters: tuple[int, int, int, int] = (0, 0, 0, 0)
    """Packets and bytes in the original direction, then in the reply direction."""
    backend: Endpoint | None = None
    reply: tuple[Endpoint, Endpoint] | None = None
    """Source and destination of the reply tuple."""
    name: str = ""
    data: bytes = b""


def parse_endpoint(text: str) -> Endpoint:
    """Parses an endpoint such as `192.0.2.1:80` or `[2001:db8::1]:80`."""
    host, _, port = text.rpartition(":")
    if host.startswith("["):
        return socket.inet_pton(socket.AF_INET6, host[1:-1]), int(port)
    return socket.inet_pton(socket.AF_INET, host), int(port)


def encode_key(flow: ReferenceFlow) -> bytes:
    """Encodes the key of a flow (section "Key" of the specification)."""
    (a, a_port), (b, b_port) = sorted([flow.source, flow.destination])
    family = 4 if len(a) == 4 else 6
    return struct.pack(">HBB", flow.zone, family, flow.protocol) + a + b + struct.pack(">HH", a_port, b_port)


def batch_kind(flow: ReferenceFlow) -> int:
    """Returns the batch kind of a flow (1, 2 or 3) according to the table of kinds in section "Batch"."""
    if flow.name or flow.data:
        return 3
    if len(flow.source[0]) == 16:
        return 2
    other_addresses = ([flow.backend[0]] if flow.backend else []) + ([flow.reply[0][0]] if flow.reply else [])
    return 3 if any(len(address) == 16 for address in other_addresses) else 1


def encode_value(flow: ReferenceFlow) -> bytes:
    """Encodes the value of a flow (section "Value" of the specification)."""
    narrow = batch_kind(flow) == 1
    width = 4 if narrow else 16
    flags = flow.flags & WRITER_FLAGS
    if flow.source > flow.destination:
        flags |= REVERSED
    backend: Endpoint = (b"", 0)
    if flow.backend is not None:
        backend = flow.backend
        flags |= HAS_BACKEND
        if not narrow and len(backend[0]) == 4:
            flags |= BACKEND_V4
    reply: tuple[Endpoint, Endpoint] = ((b"", 0), (b"", 0))
    if flow.reply is not None:
        reply = flow.reply
        flags |= HAS_REPLY
        if not narrow and len(reply[0][0]) == 4:
            flags |= REPLY_V4
    encoded = struct.pack(">QQ", flow.deadline_ms, flow.updated_ms)
    encoded += struct.pack(">IHBB", flow.mark, flags, flow.state, 0)
    encoded += struct.pack(">QQQQ", *flow.counters)
    encoded += backend[0].ljust(width, b"\0") + struct.pack(">H", backend[1])
    encoded += reply[0][0].ljust(width, b"\0") + reply[1][0].ljust(width, b"\0")
    encoded += struct.pack(">HH", reply[0][1], reply[1][1])
    if flow.name or flow.data:
        name = flow.name.encode()
        encoded += bytes([len(name)]) + name + struct.pack(">H", len(flow.data)) + flow.data
    return encoded


def encode_batches(flows: list[ReferenceFlow]) -> list[bytes]:
    """Encodes one batch for each kind that occurs, ordered by kind (section "Batch" of the specification)."""
    result = []
    for kind_id in (1, 2, 3):
        matching = [flow for flow in flows if batch_kind(flow) == kind_id]
        if not matching:
            continue
        parts = [b"RFB1", bytes([1, kind_id, 0, 0]), struct.pack(">I", len(matching))]
        for flow in matching:
            packed_key, packed_value = encode_key(flow), encode_value(flow)
            if kind_id == 3:
                parts.append(struct.pack(">BH", len(packed_key), len(packed_value)))
            parts += [packed_key, packed_value]
        result.append(b"".join(parts))
    return result


def pack_batch(batch: bytes) -> bytes:
    """Packs a batch of kind 1 or 2 into columns, one integer at a time (section "Packed batches" of the
    specification)."""
    kind_id = batch[5]
    key_widths = [2, 1, 1, 4, 4] if kind_id == 1 else [2, 1, 1, 8, 8, 8, 8]
    address_widths = [4] if kind_id == 1 else [8, 8]
    widths = [
        *key_widths,
        2,
        2,
        8,
        8,
        4,
        2,
        1,
        1,
        8,
        8,
        8,
        8,
        *address_widths,
        2,
        *address_widths,
        *address_widths,
        2,
        2,
    ]
    (count,) = struct.unpack_from(">I", batch, 8)
    record_bytes = sum(widths)
    parts = [batch[:5], bytes([kind_id + 3]), batch[6:12]]
    offset = 12
    for width in widths:
        values = [
            int.from_bytes(batch[offset + row * record_bytes : offset + row * record_bytes + width], "big")
            for row in range(count)
        ]
        base = min(values)
        delta_bytes = next(size for size in (0, 1, 2, 4, 8) if max(values) - base < 256**size)
        parts += [bytes([delta_bytes]), base.to_bytes(width, "big")]
        parts += [(value - base).to_bytes(delta_bytes, "big") for value in values]
        offset += width
    return b"".join(parts)
