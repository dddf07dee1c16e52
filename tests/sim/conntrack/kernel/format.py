"""Formats ctnetlink messages as text, in the same way for a real and a simulated kernel. Performs no I/O."""

from typing import Final

from tests.sim.conntrack.kernel import messages

from .messages import Attributes, NetlinkHeader, parse_attributes, parse_tuple
from .packet import TCP, UDP, ConntrackTuple

_TCP_STATE_NAMES: Final = (
    "NONE", "SYN_SENT", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT", "CLOSE",
    "SYN_SENT2",
)  # fmt: skip
_STATUS_NAMES: Final = {
    0x1: "expected",
    0x2: "answered",
    0x4: "assured",
    0x10: "source",
    0x20: "destination",
    0x40: "shifted",
}
_PROTOCOL_NAMES: Final = {TCP: "tcp", UDP: "udp"}


def _format_tuples(original: ConntrackTuple, reply: ConntrackTuple) -> str:
    def format_endpoint(address: bytes, port: int) -> str:
        return f"{'.'.join(map(str, address))}:{port}"

    protocol, source, destination, source_port, destination_port = original
    if reply is original:
        reply = protocol, destination, source, destination_port, source_port
    _, reply_source, reply_destination, reply_source_port, reply_destination_port = reply
    text = (
        f"{_PROTOCOL_NAMES.get(protocol, protocol)} {format_endpoint(source, source_port)} > "
        f"{format_endpoint(destination, destination_port)}"
    )
    if (reply_source, reply_source_port) != (destination, destination_port):
        text += f" at {format_endpoint(reply_source, reply_source_port)}"
    if (reply_destination, reply_destination_port) != (source, source_port):
        text += f" as {format_endpoint(reply_destination, reply_destination_port)}"
    return text


def format_entry(body: bytes) -> str:
    """Formats a conntrack entry. The timeout is rounded to 10 s, because a real kernel's clock advances between
    reads."""
    attributes = parse_attributes(body[4:])
    tuples = [parse_tuple(attributes[kind]) for kind in (messages.ORIGINAL, messages.REPLY) if kind in attributes]
    return ", ".join([_format_tuples(tuples[0], tuples[-1]), *format_details(attributes)])


def format_details(attributes: Attributes) -> list[str]:
    """Formats all attributes of an entry except its tuples."""
    integers = {kind: int.from_bytes(value) for kind, value in attributes.items() if len(value) <= 4}
    fields = []
    if messages.PROTOINFO in attributes:
        tcp = parse_attributes(parse_attributes(attributes[messages.PROTOINFO])[1])
        fields += [_TCP_STATE_NAMES[tcp[1][0]]] if 1 in tcp else []
        fields += [f"{side} liberal" for side, kind in (("user", 4), ("server", 5)) if kind in tcp and tcp[kind][0] & 8]
    fields += [name for bit, name in _STATUS_NAMES.items() if integers.get(messages.STATUS, 0) & bit]
    if messages.TIMEOUT in attributes:
        fields.append(f"{(integers[messages.TIMEOUT] + 5) // 10 * 10} s")
    if integers.get(messages.MARK):
        fields.append(f"mark {integers[messages.MARK]}")
    for kind in (messages.COUNTERS_ORIGINAL, messages.COUNTERS_REPLY):
        if kind in attributes:
            counters = parse_attributes(attributes[kind])
            fields.append(f"{int.from_bytes(counters[1])} packets {int.from_bytes(counters[2])} bytes")
    for side, kind in (("user", messages.SEQ_ADJ_ORIG), ("server", messages.SEQ_ADJ_REPLY)):
        if kind in attributes:
            adjustment = messages.parse_seq_adjustment(attributes[kind])
            if adjustment.old_state or adjustment.after:
                fields.append(
                    f"{side} moved by {adjustment.old_state} to {adjustment.position}, then by {adjustment.after}"
                )
    return fields


def format_event(header: NetlinkHeader, body: bytes) -> str:
    kind = "ended" if header.kind == messages.DELETE else "new" if header.flags & messages.CREATE else "changed"
    return f"{kind}{' by request' * bool(header.port)}: {format_entry(body)}"
