"""Formats ctnetlink messages as text, in the same way for a real and a simulated kernel. Performs no I/O."""

from __future__ import annotations

from typing import Final

from tests.sim.conntrack.kernel import messages

from .messages import Header, Tree, tree, way_of
from .packet import TCP, UDP, Tuple

_STATES: Final = (
    "NONE", "SYN_SENT", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT", "CLOSE",
    "SYN_SENT2",
)  # fmt: skip
_STATUS: Final = {
    0x1: "expected",
    0x2: "answered",
    0x4: "assured",
    0x10: "source",
    0x20: "destination",
    0x40: "shifted",
}
_PROTOCOLS: Final = {TCP: "tcp", UDP: "udp"}


def _ways(one: Tuple, other: Tuple) -> str:
    def end(address: bytes, port: int) -> str:
        return f"{'.'.join(map(str, address))}:{port}"

    protocol, source, destination, source_port, destination_port = one
    if other is one:
        other = protocol, destination, source, destination_port, source_port
    _, answering, answered, answering_port, answered_port = other
    text = f"{_PROTOCOLS.get(protocol, protocol)} {end(source, source_port)} > {end(destination, destination_port)}"
    if (answering, answering_port) != (destination, destination_port):
        text += f" at {end(answering, answering_port)}"
    if (answered, answered_port) != (source, source_port):
        text += f" as {end(answered, answered_port)}"
    return text


def of_entry(body: bytes) -> str:
    """Formats a conntrack entry. The timeout is rounded to 10 s, because a real kernel's clock advances between
    reads."""
    parts = tree(body[4:])
    ways = [way_of(parts[kind]) for kind in (messages.ORIGINAL, messages.REPLY) if kind in parts]
    return ", ".join([_ways(ways[0], ways[-1]), *details(parts)])


def details(parts: Tree) -> list[str]:
    """Formats all attributes of an entry except its tuples."""
    number = {kind: int.from_bytes(value) for kind, value in parts.items() if len(value) <= 4}
    words = []
    if messages.PROTOINFO in parts:
        tcp = tree(tree(parts[messages.PROTOINFO])[1])
        words += [_STATES[tcp[1][0]]] if 1 in tcp else []
        words += [f"{side} liberal" for side, kind in (("user", 4), ("server", 5)) if kind in tcp and tcp[kind][0] & 8]
    words += [name for bit, name in _STATUS.items() if number.get(messages.STATUS, 0) & bit]
    if messages.TIMEOUT in parts:
        words.append(f"{(number[messages.TIMEOUT] + 5) // 10 * 10} s")
    if number.get(messages.MARK):
        words.append(f"mark {number[messages.MARK]}")
    for kind in (messages.COUNTERS_ORIGINAL, messages.COUNTERS_REPLY):
        if kind in parts:
            counters = tree(parts[kind])
            words.append(f"{int.from_bytes(counters[1])} packets {int.from_bytes(counters[2])} bytes")
    for side, kind in (("user", messages.SHIFT_ORIGINAL), ("server", messages.SHIFT_REPLY)):
        if kind in parts:
            shift = messages.shift_of(parts[kind])
            if shift.before or shift.after:
                words.append(f"{side} moved by {shift.before} to {shift.position}, then by {shift.after}")
    return words


def of_event(header: Header, body: bytes) -> str:
    kind = "ended" if header.kind == messages.DELETE else "new" if header.flags & messages.CREATE else "changed"
    return f"{kind}{' by request' * bool(header.port)}: {of_entry(body)}"
