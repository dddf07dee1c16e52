"""The tuple of a flow and its canonical key. Only this module reads and writes protocols, addresses and endpoints as
text.

The key's two endpoints are sorted by (address bytes, port), so both directions of a connection have the same key. The
record's flag REVERSED is set if the source of the original direction is the second endpoint. To the byte, big endian
(docs/internals/flow-format.md):

    IPv4, 16 bytes: u16 zone | u8 family = 4 | u8 protocol | 4 address a |  4 address b | u16 port a | u16 port b
    IPv6, 40 bytes: u16 zone | u8 family = 6 | u8 protocol | 16 address a | 16 address b | u16 port a | u16 port b

For ICMP and ICMPv6 both ports hold the identifier of the query. Type and code are not part of the key, because they
differ between request and answer. An error message belongs to the flow that it quotes. SCTP has ports as TCP has. A
protocol without ports has 0 in both.

Sites of one cluster that use the same private addresses are *groups* of gateways. A key has room for a zone, but not
for a name. So the zone is a hash of the group's name, and nobody has to store it. It is the same in every datacenter
and after any loss of data. Two names have one zone with a probability of one in 15,000. An agent whose zone is used by
another group refuses to start (cli/agent/conntrack_run.py), and one of the two groups needs another name.
"""

from __future__ import annotations

import ipaddress
import re
import struct
from hashlib import blake2s
from typing import Any, Final, NamedTuple, TypeAlias

from rocinante import native
from rocinante.flows.errors import FlowError, check_range

KEY_V4: Final = struct.Struct(">HBB4s4sHH")
KEY_V6: Final = struct.Struct(">HBB16s16sHH")
KEY_V4_BYTES: Final = KEY_V4.size
KEY_V6_BYTES: Final = KEY_V6.size
FAMILY_V4: Final = 4
FAMILY_V6: Final = 6

ADDRESS_BYTES: Final = (4, 16)
_ARROWS: Final = ("->", "→", ">")
End: TypeAlias = str | tuple[Any, ...]
"""One end of a flow: text, or an address and a port."""

BACKEND_NAME_HINT: Final = "a name goes into backend_name"
"""Advice in the error for an invalid backend address. The CLI replaces it with the name of its own option."""


class FlowTuple(NamedTuple):
    """One direction of a flow. Addresses are packed: 4 or 16 bytes, both of one length. A tuple with mapped addresses
    (::ffff:192.0.2.1) means the IPv4 flow: see `plain`. A tuple equals the text that it is printed as."""

    zone: int
    protocol: int
    source: bytes
    source_port: int
    destination: bytes
    destination_port: int

    @classmethod
    def from_text(cls, protocol: str | int, source: End = "", destination: End = "", zone: int = 0) -> FlowTuple:
        """Creates a tuple from texts such as `tcp`, `192.0.2.1:1234`, `[2001:db8::1]:443`, or from one text as `str`
        gives it: `tcp 192.0.2.1:1234 > 198.51.100.7:443`. An end may also be an address of a socket, as `getpeername`
        and `recvfrom` give it. Raises FlowError, also for an endpoint without a port if the protocol has ports."""
        if isinstance(protocol, str) and not source and not destination:
            protocol, source, destination, zone = _parts_of(protocol, zone)
        number = parse_protocol(protocol)
        source_address, source_port = parse_endpoint(_text_of(source), "source", number)
        destination_address, destination_port = parse_endpoint(_text_of(destination), "destination", number)
        made = cls(zone, number, source_address, source_port, destination_address, destination_port).plain()
        made.check()
        return made

    def plain(self) -> FlowTuple:
        """The same flow in its usual form: with IPv4 addresses, if each end has an IPv4 address or a mapped one."""
        if len(self.source) == 4 == len(self.destination):
            return self
        source, destination = plain_address(self.source), plain_address(self.destination)
        if len(source) == 4 == len(destination):
            return self._replace(source=source, destination=destination)
        return self

    def check(self, field: str = "") -> None:
        """Raises FlowError unless this tuple has a key. `field` is put before the field's name in the error."""
        prefix = f"{field}." if field else ""
        check_range(f"{prefix}zone", self.zone, 0xFFFF)
        check_range(f"{prefix}protocol", self.protocol, 0xFF)
        if len(self.source) not in ADDRESS_BYTES:
            raise FlowError(f"{prefix}source.address", f"{len(self.source)} bytes; an address has 4 or 16")
        if len(self.destination) != len(self.source):
            raise FlowError(
                f"{prefix}destination.address",
                f"{len(self.destination)} bytes; the source address has {len(self.source)}",
            )
        check_range(f"{prefix}source.port", self.source_port, 0xFFFF)
        check_range(f"{prefix}destination.port", self.destination_port, 0xFFFF)
        if self.protocol in (PROTOCOL_ICMP, PROTOCOL_ICMPV6) and self.source_port != self.destination_port:
            raise FlowError(
                f"{prefix}destination.port", "for ICMP both ports hold the identifier, so they are the same"
            )

    @property
    def source_host(self) -> str:
        """The source's address as text."""
        return format_address(self.source)

    @property
    def destination_host(self) -> str:
        """The destination's address as text."""
        return format_address(self.destination)

    @property
    def reversed(self) -> bool:
        """Whether the source is the second endpoint of the key."""
        flow = self if len(self.source) == 4 else self.plain()
        return (flow.source, flow.source_port) > (flow.destination, flow.destination_port)

    def turned(self) -> FlowTuple:
        """The other direction."""
        return FlowTuple(
            self.zone, self.protocol, self.destination, self.destination_port, self.source, self.source_port
        )

    def key(self) -> bytes:
        """The canonical key; the same for both directions. The tuple must be valid (`check`)."""
        zone, protocol, source, source_port, destination, destination_port = (
            self if len(self.source) == 4 else self.plain()
        )
        layout, family = (KEY_V4, FAMILY_V4) if len(source) == 4 else (KEY_V6, FAMILY_V6)
        if (source, source_port) > (destination, destination_port):
            return layout.pack(zone, family, protocol, destination, source, destination_port, source_port)
        return layout.pack(zone, family, protocol, source, destination, source_port, destination_port)

    def __repr__(self) -> str:
        if isinstance(self.source, bytes) and isinstance(self.destination, bytes):
            try:
                return f"FlowTuple.from_text({str(self)!r})"
            except ValueError:
                pass  # it is no valid tuple, and shows what it has
        return f"FlowTuple({', '.join(f'{name}={value!r}' for name, value in zip(self._fields, self, strict=True))})"

    def __str__(self) -> str:
        protocol = PROTOCOL_NAMES.get(self.protocol, str(self.protocol))
        source = format_endpoint(self.source, self.source_port)
        destination = format_endpoint(self.destination, self.destination_port)
        return f"{protocol} {source} > {destination}" + (f" zone {self.zone}" if self.zone else "")

    def __eq__(self, other: object) -> bool:
        return str(self) == other if isinstance(other, str) else tuple.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return tuple.__hash__(self)


def _text_of(end: End) -> str:
    return end if isinstance(end, str) else f"[{end[0]}]:{end[1]}"


def _parts_of(text: str, zone: int) -> tuple[str, str, str, int]:
    """The parts of a tuple's text. Raises FlowError."""
    words = text
    for arrow in _ARROWS:
        words = words.replace(arrow, " ")
    match words.split():
        case [protocol, source, destination]:
            return protocol, source, destination, zone
        case [protocol, source, destination, "zone", number] if number.isascii() and number.isdigit():
            return protocol, source, destination, int(number[:6])
    raise FlowError("", f"{text!r} is not like 'tcp 192.0.2.1:41234 > 198.51.100.7:443'")


def single_key(flow: object) -> bytes | None:
    """The key of a FlowTuple with IPv4 addresses, in a fraction of the time of `FlowTuple.key`. None for any other
    object; `FlowTuple.check` reports what is wrong with it, if anything."""
    return native.compiled.flow_key(flow) if type(flow) is FlowTuple else None


def plain_key(key: bytes) -> bytes:
    """The usual key of the same flow: for one between mapped addresses, the key with IPv4 addresses (see `twin`)."""
    return twin(key) or key if len(key) == KEY_V6_BYTES else key


def twin(key: bytes) -> bytes:
    """The other key under which an IPv4 flow may be stored: with mapped addresses instead of plain ones, or the
    reverse. Empty for any other flow."""
    if len(key) == KEY_V4_BYTES:
        head, first, second, ports = key[:2], key[4:8], key[8:12], key[12:]
        return b"".join((head, bytes((FAMILY_V6,)), key[3:4], MAPPED, first, MAPPED, second, ports))
    if len(key) == KEY_V6_BYTES and key[4:16] == MAPPED == key[20:32]:
        return b"".join((key[:2], bytes((FAMILY_V4,)), key[3:4], key[16:20], key[32:36], key[36:]))
    return b""


def unpack_key(key: bytes, *, reverse: bool = False) -> FlowTuple:
    """The tuple of a key; `reverse` is the record's flag REVERSED. For a key with mapped addresses it has IPv4
    addresses. Raises FlowError when the bytes are not a canonical key."""
    check_key(key)
    key = plain_key(key)
    layout = KEY_V4 if len(key) == KEY_V4_BYTES else KEY_V6
    zone, _, protocol, first, second, first_port, second_port = layout.unpack(key)
    if reverse:
        return FlowTuple(zone, protocol, second, second_port, first, first_port)
    return FlowTuple(zone, protocol, first, first_port, second, second_port)


def check_key(key: bytes) -> None:
    """Raises FlowError unless `key` is canonical: length, family, order of the endpoints, equal ports for ICMP."""
    if len(key) == KEY_V4_BYTES:
        layout, expected = KEY_V4, FAMILY_V4
    elif len(key) == KEY_V6_BYTES:
        layout, expected = KEY_V6, FAMILY_V6
    else:
        raise FlowError("key", f"{len(key)} bytes; a key has {KEY_V4_BYTES} (IPv4) or {KEY_V6_BYTES} (IPv6)")
    _, family, protocol, first, second, first_port, second_port = layout.unpack(key)
    if family != expected:
        raise FlowError("key", f"family {family}; a key of {len(key)} bytes has family {expected}")
    if (first, first_port) > (second, second_port):
        raise FlowError("key", "the endpoints are not in canonical order (address bytes, then port)")
    if protocol in (PROTOCOL_ICMP, PROTOCOL_ICMPV6) and first_port != second_port:
        raise FlowError("key", "for ICMP both ports hold the identifier, so they are the same")


PROTOCOL_ICMP: Final = 1
PROTOCOL_TCP: Final = 6
PROTOCOL_UDP: Final = 17
PROTOCOL_ICMPV6: Final = 58
PROTOCOL_SCTP: Final = 132
PROTOCOLS: Final[dict[str, int]] = {
    "icmp": PROTOCOL_ICMP,
    "tcp": PROTOCOL_TCP,
    "udp": PROTOCOL_UDP,
    "dccp": 33,
    "gre": 47,
    "esp": 50,
    "ah": 51,
    "icmpv6": PROTOCOL_ICMPV6,
    "sctp": PROTOCOL_SCTP,
    "udplite": 136,
}
"""Names of protocol numbers (IANA's registry, in lower case) that text may use."""
PROTOCOL_NAMES: Final[dict[int, str]] = {number: name for name, number in PROTOCOLS.items()}
MAPPED: Final = bytes(10) + b"\xff\xff"
"""The beginning of an IPv6 address that stands for an IPv4 address: `::ffff:192.0.2.1`, as dual-stack sockets show
it."""
WITH_PORTS: Final = frozenset(PROTOCOLS[name] for name in ("tcp", "udp", "dccp", "sctp", "udplite"))
_PORT_DIGITS_MAX: Final = 5


def has_ports(protocol: int) -> bool:
    """Whether the protocol has ports, so that an endpoint without one is a mistake."""
    return protocol in WITH_PORTS


def parse_protocol(protocol: str | int, field: str = "protocol") -> int:
    """The protocol's number, from a number, its text, or a name of PROTOCOLS. Raises FlowError."""
    if not isinstance(protocol, int):
        lower = str(protocol).strip().lower().removesuffix(".0")
        if lower in PROTOCOLS:
            return PROTOCOLS[lower]
        if not (lower.isascii() and lower.isdigit()) or len(lower) > 3:
            raise FlowError(field, f"{protocol!r} is neither a number nor one of {', '.join(PROTOCOLS)}")
        protocol = int(lower)
    check_range(field, protocol, 0xFF)
    return protocol


def parse_address(text: str, field: str) -> bytes:
    """Packed bytes of an IP address without a scope; IPv6 also in brackets. Raises FlowError."""
    bare = text.strip()
    if bare.startswith("[") and bare.endswith("]") and ":" in bare:
        bare = bare[1:-1]
    try:
        address = ipaddress.ip_address(bare)
    except ValueError as error:
        more = f" ({BACKEND_NAME_HINT})" if field.endswith("backend") else ""
        raise FlowError(field, f"{text!r} is not an IP address{more}") from error
    if isinstance(address, ipaddress.IPv6Address) and address.scope_id is not None:
        raise FlowError(field, f"{text!r} has a scope, which a flow's address has not")
    return address.packed


def parse_endpoint(text: str, field: str, protocol: int | None = None) -> tuple[bytes, int]:
    """Reads `192.0.2.1:80` or `[2001:db8::1]:80`; without ports `192.0.2.1` or `2001:db8::1`. Raises FlowError.

    If the protocol has ports, the text must have one. Without a protocol (for a backend) the port may be left out; it
    is 0 then. Text that could also be an IPv6 address followed by a port is refused: it needs brackets.
    """
    text = text.strip()
    host, port, has_port = _split(text, field)
    if not has_port:
        with_port = _bracketed(host) if not text.startswith("[") else ""
        if with_port and (protocol is None or has_ports(protocol)):
            raise FlowError(field, f"{text!r} needs brackets around its address: write {with_port}")
        address = parse_address(host, field)
        if protocol is not None and has_ports(protocol):
            raise FlowError(field, f"{text!r} has no port: write {format_endpoint(address, 'PORT')}")
        return address, 0
    address = parse_address(host, field)
    port = port.removesuffix(".0")  # a spreadsheet may store whole numbers as decimals
    if not (port.isascii() and port.isdigit()) or int(port[:6]) > 0xFFFF:
        raise FlowError(field, f"port {port!r} is not in 0 to 65535")
    return address, int(port)


def _split(text: str, field: str) -> tuple[str, str, bool]:
    """(address, port, whether the text has a colon for a port)."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise FlowError(field, f"{text!r} is not [address]:port")
        return host, rest[1:], bool(rest)
    if text.count(":") == 1:
        host, _, port = text.partition(":")
        return host, port, True
    return text, "", False


def _bracketed(text: str) -> str:
    """`[address]:port` for text that could be an IPv6 address, a colon and a port; otherwise ""."""
    host, _, port = text.rpartition(":")
    if not (port.isascii() and port.isdigit() and len(port) <= _PORT_DIGITS_MAX and int(port) <= 0xFFFF):
        return ""
    try:
        return f"[{ipaddress.IPv6Address(host)}]:{int(port)}"
    except ValueError:
        return ""


def plain_address(address: bytes) -> bytes:
    """The IPv4 address that a mapped address stands for. Any other address is returned unchanged."""
    return address[12:] if len(address) == 16 and address.startswith(MAPPED) else address


def format_address(address: bytes) -> str:
    """Text of 4 or 16 packed bytes."""
    if len(address) == 16 and address.startswith(MAPPED):
        return f"::ffff:{ipaddress.IPv4Address(address[12:])}"
    return str(ipaddress.ip_address(address))


def format_endpoint(address: bytes, port: int | str) -> str:
    """`192.0.2.1:80` or `[2001:db8::1]:80`."""
    text = format_address(address)
    return f"[{text}]:{port}" if len(address) == 16 else f"{text}:{port}"


GROUP_ZONES: Final = range(0xC000, 65_000)
"""The zones of groups. Gateways without a group do not use them."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def zone_of(group: str) -> int:
    """The zone of a group's flows in the cluster. Raises FlowError for an invalid name."""
    if not _NAME.fullmatch(group):
        raise FlowError("group", f"{group!r} is no name: letters, digits, '.', '_' and '-' are expected, 63 at most")
    number = int.from_bytes(blake2s(group.encode(), digest_size=8).digest())
    return GROUP_ZONES[number % len(GROUP_ZONES)]
