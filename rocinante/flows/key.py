"""Flow tuples and their canonical keys. This is the only module that parses and formats protocols, addresses and
endpoints.

A key's two endpoints are sorted by (address bytes, port), so both directions of a connection have the same key. The
record's REVERSED flag is set if the source of the original direction is the second endpoint. Keys are big-endian
(docs/internals/flow-format.md):

    IPv4, 16 bytes: u16 zone | u8 family = 4 | u8 protocol | 4 address a |  4 address b | u16 port a | u16 port b
    IPv6, 40 bytes: u16 zone | u8 family = 6 | u8 protocol | 16 address a | 16 address b | u16 port a | u16 port b

For ICMP and ICMPv6, both ports hold the query identifier. Type and code are not part of the key, because they differ
between request and reply. An ICMP error belongs to the flow that it quotes. SCTP uses ports like TCP. For protocols
without ports, both are 0.

Sites of one cluster that use overlapping private addresses are separated into gateway *groups*. A key has a zone but no
space for a name, so a group's zone is a hash of its name. The mapping needs no storage, and is the same in every
datacenter and after any data loss. Two names collide with a probability of 1 in 15,000. An agent whose zone is used by
another group refuses to start (cli/agent/conntrack_run.py), and one of the two groups must be renamed."""

import ipaddress
import re
from hashlib import blake2s
from socket import AF_INET, AF_INET6, inet_ntop, inet_pton
from typing import Any, Final, NamedTuple

from rocinante.flows.batch_bytes import check_key
from rocinante.flows.errors import FlowError, check_range
from rocinante.flows.layout import FAMILY_V4, FAMILY_V6, KEY_V4, KEY_V4_BYTES, KEY_V6, KEY_V6_BYTES

INDEX_PROBE_KEY: Final = KEY_V4.pack(0, FAMILY_V4, 0, bytes(4), bytes(4), 0, 0)
"""The key that mirrors look up only to learn the log index. A caller that may not read its zone gets "not found"."""

ADDRESS_BYTES: Final = (4, 16)
_ARROWS: Final = ("->", "→", ">")
type EndpointLike = str | tuple[Any, ...]
"""A flow endpoint, as a string or an (address, port) tuple."""

BACKEND_NAME_HINT: Final = "for a name, use backend_name"
"""Hint in the error message for an invalid backend address. The CLI replaces it with a hint that names its own
option."""


class FlowTuple(NamedTuple):
    """The zone, protocol, source and destination of one direction of a flow.

    Addresses are packed, and both have the same length of 4 or 16 bytes. A tuple with IPv4-mapped addresses
    (::ffff:192.0.2.1) denotes the IPv4 flow; see `plain`. A tuple compares equal to its string form."""

    zone: int
    """A number from 0 to 65535 that separates overlapping address spaces, such as VRFs or tenants."""
    protocol: int
    """The IP protocol number, such as 6 for TCP."""
    source: bytes
    source_port: int
    destination: bytes
    destination_port: int

    @classmethod
    def from_text(
        cls, protocol: str | int, source: EndpointLike = "", destination: EndpointLike = "", zone: int = 0
    ) -> FlowTuple:
        """Creates a tuple from a protocol and two endpoints (`tcp`, `192.0.2.1:1234`, `[2001:db8::1]:443`), or from a
        single string such as `tcp 192.0.2.1:1234 > 198.51.100.7:443`.

        An endpoint may also be a socket address from `getpeername` or `recvfrom`. An IPv4 destination of an IPv6
        source is mapped to IPv6, so that one address can name a dual-stack service. Raises FlowError for invalid input,
        including a missing port if the protocol has ports."""
        if isinstance(protocol, str) and not source and not destination:
            protocol, source, destination, zone = _split_tuple_text(protocol, zone)
        number = parse_protocol(protocol)
        source_address, source_port = parse_endpoint(_endpoint_to_str(source), "source", number)
        destination_address, destination_port = parse_endpoint(_endpoint_to_str(destination), "destination", number)
        if len(source_address) > len(destination_address):
            destination_address = IPV4_MAPPED_PREFIX + destination_address
        flow = cls(zone, number, source_address, source_port, destination_address, destination_port).plain()
        flow.check()
        return flow

    def plain(self) -> FlowTuple:
        """Returns the tuple with IPv4-mapped addresses converted to IPv4, provided that both addresses are IPv4 or
        IPv4-mapped."""
        if len(self.source) == 4 == len(self.destination) or (len(self.source) == 16 and self.source[0]):
            return self
        source, destination = unmap_address(self.source), unmap_address(self.destination)
        if len(source) == 4 == len(destination):
            return self._replace(source=source, destination=destination)
        return self

    def check(self, field: str = "") -> None:
        """Raises FlowError unless the tuple can be encoded as a key. `field` is a prefix for the field name in the
        error."""
        prefix = f"{field}." if field else ""
        check_range(f"{prefix}zone", self.zone, 0xFFFF)
        check_range(f"{prefix}protocol", self.protocol, 0xFF)
        if len(self.source) not in ADDRESS_BYTES:
            raise FlowError(f"{prefix}source.address", f"has {len(self.source)} bytes; an address must have 4 or 16")
        if len(self.destination) != len(self.source):
            raise FlowError(
                f"{prefix}destination.address",
                f"has {len(self.destination)} bytes, but the source address has {len(self.source)}",
            )
        check_range(f"{prefix}source.port", self.source_port, 0xFFFF)
        check_range(f"{prefix}destination.port", self.destination_port, 0xFFFF)
        if self.protocol in _ICMP_PROTOCOLS and self.source_port != self.destination_port:
            raise FlowError(
                f"{prefix}destination.port", "for ICMP both ports hold the identifier, so they are the same"
            )

    @property
    def source_host(self) -> str:
        """The source address as a string."""
        return format_address(self.source)

    @property
    def destination_host(self) -> str:
        """The destination address as a string."""
        return format_address(self.destination)

    @property
    def reversed(self) -> bool:
        """Whether the tuple's direction is opposite to that of its canonical key, so that its source is the key's
        second endpoint."""
        flow = self if len(self.source) == 4 else self.plain()
        return (flow.source, flow.source_port) > (flow.destination, flow.destination_port)

    def turned(self) -> FlowTuple:
        """Returns the tuple of the opposite direction, with source and destination swapped."""
        return FlowTuple(
            self.zone, self.protocol, self.destination, self.destination_port, self.source, self.source_port
        )

    def key(self) -> bytes:
        """Returns the canonical key, which is the same for both directions. For an invalid tuple, raises FlowError,
        TypeError or struct.error, and `check` names the field."""
        zone, protocol, source, source_port, destination, destination_port = self
        if len(source) == 4 == len(destination):
            layout, family = KEY_V4, FAMILY_V4
        elif len(source) == 16 == len(destination) and (source[0] or self.plain() is self):
            layout, family = KEY_V6, FAMILY_V6
        else:
            flow = self.plain()
            flow.check()
            return flow.key()
        if protocol in _ICMP_PROTOCOLS and source_port != destination_port:
            self.check()
        if source > destination or (source == destination and source_port > destination_port):
            return layout.pack(zone, family, protocol, destination, source, destination_port, source_port)
        return layout.pack(zone, family, protocol, source, destination, source_port, destination_port)

    def __repr__(self) -> str:
        if isinstance(self.source, bytes) and isinstance(self.destination, bytes):
            try:
                return f"FlowTuple.from_text({str(self)!r})"
            except ValueError:
                pass  # an invalid tuple is shown field by field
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


def _endpoint_to_str(endpoint: EndpointLike) -> str:
    return endpoint if isinstance(endpoint, str) else f"[{endpoint[0]}]:{endpoint[1]}"


def _split_tuple_text(text: str, zone: int) -> tuple[str, str, str, int]:
    """Splits a tuple string into protocol, source, destination and zone. Raises FlowError."""
    spaced = text
    for arrow in _ARROWS:
        spaced = spaced.replace(arrow, " ")
    match spaced.split():
        case [protocol, source, destination]:
            return protocol, source, destination, zone
        case [protocol, source, destination, "zone", number] if number.isascii() and number.isdigit():
            return protocol, source, destination, int(number[:6])
    raise FlowError("", f"{text!r} is not a flow tuple, such as 'tcp 192.0.2.1:41234 > 198.51.100.7:443'")


def unmap_key(key: bytes) -> bytes:
    """Converts a key with IPv4-mapped addresses to the equivalent IPv4 key. Other keys are returned unchanged."""
    return alternate_key(key) or key if len(key) == KEY_V6_BYTES else key


def alternate_key(key: bytes) -> bytes:
    """Returns the other key under which an IPv4 flow may be stored: the IPv4-mapped key for an IPv4 key, and vice
    versa. Returns empty bytes for any other flow."""
    if len(key) == KEY_V4_BYTES:
        head = key[:2]
        first = key[4:8]
        second = key[8:12]
        ports = key[12:]
        return b"".join(
            (head, bytes((FAMILY_V6,)), key[3:4], IPV4_MAPPED_PREFIX, first, IPV4_MAPPED_PREFIX, second, ports)
        )
    if len(key) == KEY_V6_BYTES and key[4:16] == IPV4_MAPPED_PREFIX == key[20:32]:
        return b"".join((key[:2], bytes((FAMILY_V4,)), key[3:4], key[16:20], key[32:36], key[36:]))
    return b""


def unpack_key(key: bytes, *, reverse: bool = False) -> FlowTuple:
    """Decodes a key into a flow tuple, converting IPv4-mapped addresses to IPv4.

    `reverse` is the record's REVERSED flag. Raises FlowError if the key is not canonical."""
    check_key(key)
    key = unmap_key(key)
    layout = KEY_V4 if len(key) == KEY_V4_BYTES else KEY_V6
    zone, _, protocol, first, second, first_port, second_port = layout.unpack(key)
    if reverse:
        return FlowTuple(zone, protocol, second, second_port, first, first_port)
    return FlowTuple(zone, protocol, first, first_port, second, second_port)


PROTOCOL_ICMP: Final = 1
PROTOCOL_TCP: Final = 6
PROTOCOL_UDP: Final = 17
PROTOCOL_ICMPV6: Final = 58
PROTOCOL_SCTP: Final = 132
_ICMP_PROTOCOLS: Final = frozenset((PROTOCOL_ICMP, PROTOCOL_ICMPV6))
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
"""Maps the accepted protocol names (lowercase IANA keywords) to protocol numbers."""
PROTOCOL_NAMES: Final[dict[int, str]] = {number: name for name, number in PROTOCOLS.items()}
IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
"""The 12-byte prefix of IPv4-mapped IPv6 addresses such as `::ffff:192.0.2.1`, which dual-stack sockets report for IPv4
peers."""
PROTOCOLS_WITH_PORTS: Final = frozenset(PROTOCOLS[name] for name in ("tcp", "udp", "dccp", "sctp", "udplite"))
_PORT_DIGITS_MAX: Final = 5


def has_ports(protocol: int) -> bool:
    """Returns whether a protocol uses ports, in which case its endpoints must include one."""
    return protocol in PROTOCOLS_WITH_PORTS


def parse_protocol(protocol: str | int, field: str = "protocol") -> int:
    """Converts an integer, a numeric string or a name in `PROTOCOLS` to an IP protocol number. Raises FlowError."""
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
    """Parses an IP address into packed bytes. An IPv6 address may be in brackets but must not have a scope ID. Raises
    FlowError."""
    unbracketed = text.strip()
    if unbracketed.startswith("[") and unbracketed.endswith("]") and ":" in unbracketed:
        unbracketed = unbracketed[1:-1]
    is_ipv6 = ":" in unbracketed
    address, _, scope_id = unbracketed.partition("%") if is_ipv6 else (unbracketed, "", "")
    try:
        packed = inet_pton(AF_INET6 if is_ipv6 else AF_INET, address if scope_id else unbracketed)
    except (OSError, ValueError) as error:
        hint = f" ({BACKEND_NAME_HINT})" if field.endswith("backend") else ""
        raise FlowError(field, f"{text!r} is not an IP address{hint}") from error
    if scope_id:
        raise FlowError(field, f"{text!r} has an IPv6 scope ID, which is not allowed in a flow address")
    return packed


def parse_endpoint(text: str, field: str, protocol: int | None = None) -> tuple[bytes, int]:
    """Parses an endpoint such as `192.0.2.1:80` or `[2001:db8::1]:80` into a packed address and a port. Raises
    FlowError.

    The port is required if the protocol has ports. Otherwise, or if `protocol` is None (as for a backend), it defaults
    to 0. A string that could also be an IPv6 address followed by a port is rejected unless the address is in
    brackets."""
    text = text.strip()
    host, port, has_port = _split_host_port(text, field)
    if not has_port:
        suggestion = _suggest_brackets(host) if not text.startswith("[") else ""
        if suggestion and (protocol is None or has_ports(protocol)):
            raise FlowError(field, f"{text!r} needs brackets around its address: write {suggestion}")
        address = parse_address(host, field)
        if protocol is not None and has_ports(protocol):
            raise FlowError(field, f"{text!r} has no port: write {format_endpoint(address, 'PORT')}")
        return address, 0
    address = parse_address(host, field)
    port = port.removesuffix(".0")  # spreadsheets may export integers as decimals
    if not (port.isascii() and port.isdigit()) or int(port[:6]) > 0xFFFF:
        raise FlowError(field, f"port {port!r} is not in 0 to 65535")
    return address, int(port)


def _split_host_port(text: str, field: str) -> tuple[str, str, bool]:
    """Splits an endpoint string into its address, its port, and whether it has a port separator."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise FlowError(field, f"{text!r} does not have the form [address]:port")
        return host, rest[1:], bool(rest)
    if text.count(":") == 1:
        host, _, port = text.partition(":")
        return host, port, True
    return text, "", False


def _suggest_brackets(text: str) -> str:
    """Returns `[address]:port` if `text` could be an IPv6 address followed by a port, and an empty string otherwise."""
    host, _, port = text.rpartition(":")
    if not (port.isascii() and port.isdigit() and len(port) <= _PORT_DIGITS_MAX and int(port) <= 0xFFFF):
        return ""
    try:
        return f"[{ipaddress.IPv6Address(host)}]:{int(port)}"
    except ValueError:
        return ""


def unmap_address(address: bytes) -> bytes:
    """Converts a packed IPv4-mapped address to IPv4. Other addresses are returned unchanged."""
    return address[12:] if len(address) == 16 and address.startswith(IPV4_MAPPED_PREFIX) else address


def format_address(address: bytes) -> str:
    """Formats a packed IP address of 4 or 16 bytes as a string."""
    if len(address) == 16 and not any(address[:12]):  # C libraries write ::102:304 as the obsolete ::1.2.3.4
        return str(ipaddress.IPv6Address(address))
    return inet_ntop(AF_INET if len(address) == 4 else AF_INET6, address)


def format_endpoint(address: bytes, port: int | str) -> str:
    """Formats a packed address and a port as `192.0.2.1:80` or `[2001:db8::1]:80`."""
    text = format_address(address)
    return f"[{text}]:{port}" if len(address) == 16 else f"{text}:{port}"


GROUP_ZONES: Final = range(0xC000, 65_000)
"""The zones reserved for gateway groups. Gateways without a group do not use them."""
_GROUP_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def zone_for_group(group: str) -> int:
    """Returns the zone in which the cluster stores a gateway group's flows. Raises FlowError if the name is invalid."""
    if not _GROUP_NAME_PATTERN.fullmatch(group):
        raise FlowError(
            "group",
            f"{group!r} is not a valid group name: use at most 63 letters, digits, '.', '_' and '-', "
            "starting with a letter or digit",
        )
    name_hash = int.from_bytes(blake2s(group.encode(), digest_size=8).digest())
    return GROUP_ZONES[name_hash % len(GROUP_ZONES)]
