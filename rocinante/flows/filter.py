"""Flow filters and their binary encoding. A filter is a set of conditions on packed keys and values, all of which must
match.

An omitted condition matches every flow. A condition with several values matches if any of them does. Address and port
conditions match either endpoint of the original tuple.

Commands in the log contain encoded filters, which all nodes must decode identically, whatever their version:

    u8 version = 1
    u8 has a zone | u16 zone
    u16 n | n × u8 protocol        u16 n | n × u8 TCP state        u16 n | n × u16 port
    u16 n | n × (u8 address bytes | base | mask)
    u8 backend: 0 none, 1 an address, 2 an address with its port, 3 a name
       1, 2: u8 length | address | u16 port        3: u8 length | name

The encoding is big-endian, with the values of each condition in ascending order. It omits the origin, which is a
separate field of the command."""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, TypeVar

from rocinante.flows.errors import FlowError
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES, format_address, parse_endpoint, parse_protocol
from rocinante.flows.record import BACKEND_V4, HAS_BACKEND, TcpState, parse_state, parse_u16
from rocinante.flows.value import BACKEND_OFFSET, FLAGS_OFFSET, NARROW_BYTES, STATE_OFFSET, unpack_tail

CHOICES_MAX: Final = 256
"""Maximum number of values in one filter condition. It is limited because every record is compared with each value."""
_C = TypeVar("_C")
_T = TypeVar("_T")
_FLAGS: Final = struct.Struct(">H")
_MAPPED_BITS: Final = 96
_MAPPED: Final = 0xFFFF << 32
"""The prefix of IPv4-mapped IPv6 addresses, ::ffff:0:0."""
_MAPPED_MASK: Final = (1 << 128) - (1 << 32)
_NAME_BYTES_MAX: Final = 255
_LIKE_ADDRESS: Final = re.compile(
    r"\[.*|\d+(\.\d+){3}([:/].*)?|(?=.*::|([^:]*:){5})[0-9a-f:.]+(/.*)?", re.IGNORECASE | re.ASCII
)
"""Matches strings that look like an address or a network. These are never treated as backend names, even if they are
invalid."""


@dataclass(frozen=True, slots=True)
class Network:
    """A CIDR prefix as integers. It contains an address of the same family if `address & mask == base`."""

    key_bytes: int
    base: int
    mask: int

    @property
    def address_bytes(self) -> int:
        return 4 if self.key_bytes == KEY_V4_BYTES else 16

    def has(self, address: bytes) -> bool:
        return len(address) == self.address_bytes and int.from_bytes(address) & self.mask == self.base


def networks_of(text: str, field: str) -> tuple[Network, ...]:
    """Parses a CIDR or an address, such as `192.0.2.0/24`, `[2001:db8::1]` or `10.0.0.1/24`. Raises FlowError.

    For IPv4, also returns the equivalent IPv4-mapped prefix (within `::ffff:0:0/96`), because a flow may be stored with
    mapped addresses."""
    bare = _without_brackets(text)
    try:
        network = ipaddress.ip_network(bare, strict=False)
    except ValueError as error:
        raise FlowError(field, _no_network(text, field)) from error
    if isinstance(network, ipaddress.IPv6Network):
        if network.network_address.scope_id is not None:
            raise FlowError(field, f"{text!r} has an IPv6 scope ID, which is not allowed in a flow address")
        inner = network.network_address.ipv4_mapped
        if inner is None or network.prefixlen < _MAPPED_BITS:
            return (Network(KEY_V6_BYTES, int(network.network_address), int(network.netmask)),)
        network = ipaddress.IPv4Network((inner, network.prefixlen - _MAPPED_BITS))
    base, mask = int(network.network_address), int(network.netmask)
    return Network(KEY_V4_BYTES, base, mask), Network(KEY_V6_BYTES, _MAPPED | base, _MAPPED_MASK | mask)


def _without_brackets(text: str) -> str:
    """Removes the brackets from a string such as `[::1]` or `[2001:db8::]/32`. Other strings are returned unchanged."""
    inner, bracket, rest = text[1:].partition("]")
    return inner + rest if text.startswith("[") and bracket and (not rest or rest.startswith("/")) else text


def _no_network(text: str, field: str) -> str:
    try:
        address, port = parse_endpoint(text, field)
    except FlowError:
        return f"{text!r} is not an address or a network, such as 192.0.2.1 or 192.0.2.0/24"
    return f"{text!r} includes a port: specify the address ({format_address(address)}) and the port ({port}) separately"


@dataclass(frozen=True, slots=True)
class BackendMatch:
    """A filter condition that matches a flow's backend by address, network or name. If `port` is None, any port
    matches."""

    address: bytes = b""
    port: int | None = None
    name: bytes = b""
    networks: tuple[Network, ...] = ()

    @classmethod
    def parse(cls, text: str, field: str = "backend") -> BackendMatch:
        """Parses a backend condition: an address, a network, `address:port` or `[address]:port`. Any other string is a
        backend name. Raises FlowError."""
        try:
            return cls(networks=networks_of(text, field))
        except FlowError:
            if "/" in text and _LIKE_ADDRESS.fullmatch(text):
                raise
        try:
            address, port = parse_endpoint(text, field)
        except FlowError:
            if _LIKE_ADDRESS.fullmatch(text):
                raise
            name = text.encode()
            if len(name) > _NAME_BYTES_MAX:
                raise FlowError(field, f"a backend name can have at most {_NAME_BYTES_MAX} bytes, got {len(name)}") from None
            return cls(name=name)
        return cls(port=port, networks=networks_of(format_address(address), field))

    def matches(self, value: bytes) -> bool:
        """Returns whether the backend in a packed flow value matches this condition."""
        if self.name:
            return unpack_tail(value)[0] == self.name
        backend = backend_of(value)
        if backend is None or (self.port is not None and backend[1] != self.port):
            return False
        return any(network.has(backend[0]) for network in self.networks) or backend[0] == self.address


def backend_of(value: bytes) -> tuple[bytes, int] | None:
    """Returns the backend address and port in a packed flow value, or None if it has no backend."""
    (flags,) = _FLAGS.unpack_from(value, FLAGS_OFFSET)
    if not flags & HAS_BACKEND:
        return None
    field_bytes = 4 if len(value) == NARROW_BYTES else 16
    address_bytes = 4 if field_bytes == 4 or flags & BACKEND_V4 else 16
    port_at = BACKEND_OFFSET + field_bytes
    return value[BACKEND_OFFSET : BACKEND_OFFSET + address_bytes], int.from_bytes(value[port_at : port_at + 2])


@dataclass(frozen=True, slots=True)
class FlowFilter:
    """A set of conditions that a flow must all match. Create one with `parse`. An empty filter matches every flow."""

    networks: tuple[Network, ...] = ()
    ports: frozenset[int] = frozenset()
    protocols: frozenset[int] = frozenset()
    states: frozenset[int] = frozenset()
    backend: BackendMatch | None = None
    zone: int | None = None
    origin: str = ""

    @classmethod
    def parse(
        cls,
        *,
        address: Sequence[str] = (),
        port: Sequence[int | str] = (),
        protocol: Sequence[int | str] = (),
        tcp_state: Sequence[int | str] = (),
        backend: str = "",
        zone: int | str | None = None,
        origin: str = "",
    ) -> FlowFilter:
        """Creates a filter from request parameters.

        Numbers may be strings, and protocols and TCP states may be names. Raises FlowError with the name of the invalid
        field."""
        for field, choices in (("address", address), ("port", port), ("protocol", protocol), ("tcp_state", tcp_state)):
            if len(choices) > CHOICES_MAX:
                raise FlowError(field, f"has {len(choices)} values; the maximum is {CHOICES_MAX}")
        return cls(
            networks=tuple(dict.fromkeys(chain.from_iterable(_each("address", address, networks_of)))),
            ports=frozenset(_each("port", port, parse_u16)),
            protocols=frozenset(_each("protocol", protocol, parse_protocol)),
            states=frozenset(_each("tcp_state", tcp_state, parse_state)),
            backend=BackendMatch.parse(backend) if backend else None,
            zone=None if zone is None else parse_u16(zone, "zone"),
            origin=origin,
        )

    @property
    def is_empty(self) -> bool:
        """Whether the filter has no conditions and therefore matches every flow."""
        return self == FlowFilter()

    def matches(self, key: bytes, value: bytes, origin: str) -> bool:
        """Returns whether the filter matches the flow with this packed key, packed value and origin."""
        if self.origin and origin != self.origin:
            return False
        if self.zone is not None and int.from_bytes(key[:2]) != self.zone:
            return False
        if self.protocols and key[3] not in self.protocols:
            return False
        if self.states and value[STATE_OFFSET] not in self.states:
            return False
        if self.ports and int.from_bytes(key[-4:-2]) not in self.ports and int.from_bytes(key[-2:]) not in self.ports:
            return False
        if self.networks and not self._in_networks(key):
            return False
        return self.backend is None or self.backend.matches(value)

    def _in_networks(self, key: bytes) -> bool:
        middle = 8 if len(key) == KEY_V4_BYTES else 20
        first, second = int.from_bytes(key[4:middle]), int.from_bytes(key[middle:-4])
        return any(
            network.key_bytes == len(key) and network.base in (first & network.mask, second & network.mask)
            for network in self.networks
        )


def _each(field: str, choices: Sequence[_C], parse: Callable[[_C, str], _T]) -> list[_T]:
    return [parse(choice, f"{field}[{number}]") for number, choice in enumerate(choices)]


_VERSION: Final = 1
_HEAD: Final = struct.Struct(">BBH")
_COUNT: Final = struct.Struct(">H")
_NONE, _ADDRESS, _ENDPOINT, _NAME = range(4)
_KEY_BYTES: Final = {4: KEY_V4_BYTES, 16: KEY_V6_BYTES}
_ADDRESS_BYTES: Final = {key: address for address, key in _KEY_BYTES.items()}


def encode_filter(asked: FlowFilter) -> bytes:
    """Encodes a filter for a log command, omitting its origin.

    A backend condition must be a single address or a name, because backend networks have no encoding.
    `state/delete_by_filter.py` ensures this."""
    parts = [_HEAD.pack(_VERSION, asked.zone is not None, asked.zone or 0)]
    for choices, width in ((asked.protocols, 1), (asked.states, 1), (asked.ports, 2)):
        parts.append(_COUNT.pack(len(choices)))
        parts += [choice.to_bytes(width) for choice in sorted(choices)]
    parts.append(_COUNT.pack(len(asked.networks)))
    for network in sorted(asked.networks, key=lambda one: (one.key_bytes, one.base, one.mask)):
        width = _ADDRESS_BYTES[network.key_bytes]
        parts += (bytes((width,)), network.base.to_bytes(width), network.mask.to_bytes(width))
    return b"".join(parts) + _encode_backend(asked.backend)


def _encode_backend(backend: BackendMatch | None) -> bytes:
    if backend is None:
        return bytes((_NONE,))
    if backend.name:
        return bytes((_NAME, len(backend.name))) + backend.name
    if backend.networks:
        raise ValueError("cannot encode a filter that matches backends by network")
    kind = _ADDRESS if backend.port is None else _ENDPOINT
    return bytes((kind, len(backend.address))) + backend.address + (backend.port or 0).to_bytes(2)


def decode_filter(data: bytes) -> FlowFilter:
    """Decodes a filter that `encode_filter` produced. Raises FlowError if the data is malformed."""
    reader = _Reader(data)
    version, has_zone, zone = _HEAD.unpack(reader.take(_HEAD.size))
    if version != _VERSION or has_zone > 1:
        raise FlowError("filter", f"version {version} is not one that this node knows")
    protocols, states, ports = (reader.choices(width) for width in (1, 1, 2))
    if any(state > max(TcpState) for state in states):
        raise FlowError("filter", f"TCP state {max(states)} is not known")
    networks = tuple(reader.network() for _ in range(reader.count()))
    made = FlowFilter(networks, ports, protocols, states, reader.backend(), zone if has_zone else None)
    reader.end()
    return made


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def take(self, count: int) -> bytes:
        taken = self._data[self._at : self._at + count]
        if len(taken) != count:
            raise FlowError("filter", "is cut off")
        self._at += count
        return taken

    def number(self, width: int) -> int:
        return int.from_bytes(self.take(width))

    def count(self) -> int:
        count = self.number(2)
        if count > CHOICES_MAX:
            raise FlowError("filter", f"{count} choices; at most {CHOICES_MAX}")
        return count

    def choices(self, width: int) -> frozenset[int]:
        return frozenset(self.number(width) for _ in range(self.count()))

    def network(self) -> Network:
        width = self.number(1)
        if width not in _KEY_BYTES:
            raise FlowError("filter", f"an address has 4 or 16 bytes, not {width}")
        base, mask = self.number(width), self.number(width)
        return Network(_KEY_BYTES[width], base, mask)

    def backend(self) -> BackendMatch | None:
        kind = self.number(1)
        if kind == _NONE:
            return None
        content = self.take(self.number(1))
        if kind == _NAME and content:
            return BackendMatch(name=content)
        if kind in (_ADDRESS, _ENDPOINT) and len(content) in _KEY_BYTES:
            port = self.number(2)
            return BackendMatch(address=content, port=port if kind == _ENDPOINT else None)
        raise FlowError("filter", "its backend cannot be read")

    def end(self) -> None:
        if self._at != len(self._data):
            raise FlowError("filter", f"{len(self._data) - self._at} bytes follow its end")
