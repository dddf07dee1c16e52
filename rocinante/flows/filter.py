"""Flow filters and their binary encoding. A filter is a set of conditions on packed keys and values, all of which must
match.

An omitted condition matches every flow. A condition with several values matches if any of them does. Address and port
conditions match either endpoint of the original tuple.

Commands in the log contain encoded filters, which all nodes must decode identically, whatever their version:

    u8 version: 1, or from cluster version 8 also 2 for a filter that hides status records
    u8 has a zone | u16 zone
    u16 n | n × u8 protocol        u16 n | n × u8 TCP state        u16 n | n × u16 port
    u16 n | n × (u8 address bytes | base | mask)
    u8 backend: 0 none, 1 an address, 2 an address with its port, 3 a name
       1, 2: u8 length | address | u16 port        3: u8 length | name

The encoding is big-endian, with the values of each condition in ascending order. It omits the origin, which is a
separate field of the command."""

import ipaddress
import re
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from rocinante.flows.errors import FlowError
from rocinante.flows.key import format_address, parse_endpoint, parse_protocol
from rocinante.flows.layout import (
    BACKEND_OFFSET,
    BACKEND_V4,
    FLAGS_OFFSET,
    HAS_BACKEND,
    KEY_V4_BYTES,
    KEY_V6_BYTES,
    NARROW_BYTES,
    STATE_OFFSET,
)
from rocinante.flows.record import TcpState, parse_tcp_state, parse_u16
from rocinante.flows.session import SESSION_ZONE, is_status_key
from rocinante.flows.value import unpack_variable_fields

CONDITION_VALUES_MAX: Final = 256
"""Maximum number of values in one filter condition. It is limited because every record is compared with each value."""
_FLAGS: Final = struct.Struct(">H")
_MAPPED_PREFIX_BITS: Final = 96
_MAPPED_PREFIX: Final = 0xFFFF << 32
"""The prefix of IPv4-mapped IPv6 addresses, ::ffff:0:0."""
_MAPPED_MASK: Final = (1 << 128) - (1 << 32)
_NAME_BYTES_MAX: Final = 255
_ADDRESS_LIKE: Final = re.compile(
    r"\[.*|\d+(\.\d+){3}([:/].*)?|(?=.*::|([^:]*:){5})[0-9a-f:.]+(/.*)?", re.IGNORECASE | re.ASCII
)
"""Matches strings that look like an address or a network. These are never treated as backend names, even if they are
invalid."""


@dataclass(frozen=True, slots=True)
class NetworkPrefix:
    """A CIDR prefix as integers. It contains an address of the same family if `address & mask == base`."""

    key_bytes: int
    """The length of a flow key of this address family: 16 for IPv4, or 40 for IPv6."""
    base: int
    mask: int

    @property
    def address_bytes(self) -> int:
        return 4 if self.key_bytes == KEY_V4_BYTES else 16

    def contains(self, address: bytes) -> bool:
        return len(address) == self.address_bytes and int.from_bytes(address) & self.mask == self.base


def parse_networks(text: str, field: str) -> tuple[NetworkPrefix, ...]:
    """Parses a CIDR or an address, such as `192.0.2.0/24`, `[2001:db8::1]` or `10.0.0.1/24`. Raises FlowError.

    For IPv4, also returns the equivalent IPv4-mapped prefix (within `::ffff:0:0/96`), because a flow may be stored with
    mapped addresses."""
    unbracketed = _strip_brackets(text)
    try:
        network = ipaddress.ip_network(unbracketed, strict=False)
    except ValueError as error:
        raise FlowError(field, _invalid_network_message(text, field)) from error
    if isinstance(network, ipaddress.IPv6Network):
        if network.network_address.scope_id is not None:
            raise FlowError(field, f"{text!r} has an IPv6 scope ID, which is not allowed in a flow address")
        mapped_ipv4 = network.network_address.ipv4_mapped
        if mapped_ipv4 is None or network.prefixlen < _MAPPED_PREFIX_BITS:
            return (NetworkPrefix(KEY_V6_BYTES, int(network.network_address), int(network.netmask)),)
        network = ipaddress.IPv4Network((mapped_ipv4, network.prefixlen - _MAPPED_PREFIX_BITS))
    base, mask = int(network.network_address), int(network.netmask)
    return NetworkPrefix(KEY_V4_BYTES, base, mask), NetworkPrefix(
        KEY_V6_BYTES, _MAPPED_PREFIX | base, _MAPPED_MASK | mask
    )


def _strip_brackets(text: str) -> str:
    """Removes the brackets from a string such as `[::1]` or `[2001:db8::]/32`. Other strings are returned unchanged."""
    inner, bracket, rest = text[1:].partition("]")
    return inner + rest if text.startswith("[") and bracket and (not rest or rest.startswith("/")) else text


def _invalid_network_message(text: str, field: str) -> str:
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
    networks: tuple[NetworkPrefix, ...] = ()

    @classmethod
    def parse(cls, text: str, field: str = "backend") -> BackendMatch:
        """Parses a backend condition: an address, a network, `address:port` or `[address]:port`. Any other string is a
        backend name. Raises FlowError."""
        try:
            return cls(networks=parse_networks(text, field))
        except FlowError:
            if "/" in text and _ADDRESS_LIKE.fullmatch(text):
                raise
        try:
            address, port = parse_endpoint(text, field)
        except FlowError:
            if _ADDRESS_LIKE.fullmatch(text):
                raise
            name = text.encode()
            if len(name) > _NAME_BYTES_MAX:
                raise FlowError(
                    field, f"a backend name can have at most {_NAME_BYTES_MAX} bytes, got {len(name)}"
                ) from None
            return cls(name=name)
        return cls(port=port, networks=parse_networks(format_address(address), field))

    def matches(self, value: bytes) -> bool:
        """Returns whether the backend in a packed flow value matches this condition."""
        if self.name:
            return unpack_variable_fields(value)[0] == self.name
        backend = unpack_backend(value)
        if backend is None or (self.port is not None and backend[1] != self.port):
            return False
        return any(network.contains(backend[0]) for network in self.networks) or backend[0] == self.address


def unpack_backend(value: bytes) -> tuple[bytes, int] | None:
    """Returns the backend address and port in a packed flow value, or None if it has no backend."""
    (flags,) = _FLAGS.unpack_from(value, FLAGS_OFFSET)
    if not flags & HAS_BACKEND:
        return None
    field_bytes = 4 if len(value) == NARROW_BYTES else 16
    address_bytes = 4 if field_bytes == 4 or flags & BACKEND_V4 else 16
    port_offset = BACKEND_OFFSET + field_bytes
    return value[BACKEND_OFFSET : BACKEND_OFFSET + address_bytes], int.from_bytes(value[port_offset : port_offset + 2])


@dataclass(frozen=True, slots=True)
class FlowFilter:
    """A set of conditions that a flow must all match. Create one with `parse`. An empty filter matches every flow."""

    networks: tuple[NetworkPrefix, ...] = ()
    """Networks that match either end of the flow."""
    ports: frozenset[int] = frozenset()
    """Ports that match either end of the flow."""
    protocols: frozenset[int] = frozenset()
    """IP protocol numbers."""
    states: frozenset[int] = frozenset()
    """Values of `TcpState`."""
    backend: BackendMatch | None = None
    zone: int | None = None
    """The zone (VRF or tenant). None matches every zone."""
    origin: str = ""
    """The datacenter that owns the flows. "" matches every datacenter."""
    hides_status: bool = False
    """Whether the status records of backends (`session.py`) never match."""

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
        for field, values in (("address", address), ("port", port), ("protocol", protocol), ("tcp_state", tcp_state)):
            if len(values) > CONDITION_VALUES_MAX:
                raise FlowError(field, f"has {len(values)} values; the maximum is {CONDITION_VALUES_MAX}")
        return cls(
            networks=tuple(
                dict.fromkeys(chain.from_iterable(_parse_condition_values("address", address, parse_networks)))
            ),
            ports=frozenset(_parse_condition_values("port", port, parse_u16)),
            protocols=frozenset(_parse_condition_values("protocol", protocol, parse_protocol)),
            states=frozenset(_parse_condition_values("tcp_state", tcp_state, parse_tcp_state)),
            backend=BackendMatch.parse(backend) if backend else None,
            zone=None if zone is None else parse_u16(zone, "zone"),
            origin="" if origin == "*" else origin,  # as in a deletion
        )

    def for_request(self) -> FlowFilter:
        """Returns the filter that a node applies for a client: it hides status records unless it names their zone."""
        return replace(self, hides_status=self.zone != SESSION_ZONE)

    @property
    def is_empty(self) -> bool:
        """Whether the filter has no conditions and therefore matches every flow. It may still hide status records."""
        has_values = self.networks or self.ports or self.protocols or self.states or self.origin
        return not has_values and self.backend is None and self.zone is None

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
        if self.networks and not self._matches_networks(key):
            return False
        if self.hides_status and is_status_key(key):
            return False
        return self.backend is None or self.backend.matches(value)

    def _matches_networks(self, key: bytes) -> bool:
        middle = 8 if len(key) == KEY_V4_BYTES else 20
        first, second = int.from_bytes(key[4:middle]), int.from_bytes(key[middle:-4])
        return any(
            network.key_bytes == len(key) and network.base in (first & network.mask, second & network.mask)
            for network in self.networks
        )


def _parse_condition_values[C, T](field: str, values: Sequence[C], parse: Callable[[C, str], T]) -> list[T]:
    return [parse(value, f"{field}[{index}]") for index, value in enumerate(values)]


_VERSION: Final = 1
_VERSION_HIDING_STATUS: Final = 2
_HEADER: Final = struct.Struct(">BBH")
_COUNT: Final = struct.Struct(">H")
_BACKEND_NONE, _BACKEND_ADDRESS, _BACKEND_ENDPOINT, _BACKEND_NAME = range(4)
_KEY_BYTES: Final = {4: KEY_V4_BYTES, 16: KEY_V6_BYTES}
_ADDRESS_BYTES: Final = {key: address for address, key in _KEY_BYTES.items()}


def encode_filter(flow_filter: FlowFilter) -> bytes:
    """Encodes a filter for a log command, omitting its origin.

    A backend condition must be a single address or a name, because backend networks have no encoding.
    `state/delete_by_filter.py` ensures this."""
    version = _VERSION_HIDING_STATUS if flow_filter.hides_status else _VERSION
    parts = [_HEADER.pack(version, flow_filter.zone is not None, flow_filter.zone or 0)]
    for values, width in ((flow_filter.protocols, 1), (flow_filter.states, 1), (flow_filter.ports, 2)):
        parts.append(_COUNT.pack(len(values)))
        parts += [value.to_bytes(width) for value in sorted(values)]
    parts.append(_COUNT.pack(len(flow_filter.networks)))
    for network in sorted(flow_filter.networks, key=lambda prefix: (prefix.key_bytes, prefix.base, prefix.mask)):
        width = _ADDRESS_BYTES[network.key_bytes]
        parts += (bytes((width,)), network.base.to_bytes(width), network.mask.to_bytes(width))
    return b"".join(parts) + _encode_backend(flow_filter.backend)


def _encode_backend(backend: BackendMatch | None) -> bytes:
    if backend is None:
        return bytes((_BACKEND_NONE,))
    if backend.name:
        return bytes((_BACKEND_NAME, len(backend.name))) + backend.name
    if backend.networks:
        raise ValueError("cannot encode a filter that matches backends by network")
    kind = _BACKEND_ADDRESS if backend.port is None else _BACKEND_ENDPOINT
    return bytes((kind, len(backend.address))) + backend.address + (backend.port or 0).to_bytes(2)


def decode_filter(data: bytes, *, may_hide_status: bool = False) -> FlowFilter:
    """Decodes a filter that `encode_filter` produced. Raises FlowError if the data is malformed. Without
    `may_hide_status`, it accepts only what the releases before cluster version 8 do."""
    reader = _FilterReader(data)
    version, has_zone, zone = _HEADER.unpack(reader.read_bytes(_HEADER.size))
    hides_status = may_hide_status and version == _VERSION_HIDING_STATUS
    if not (version == _VERSION or hides_status) or has_zone > 1:
        raise FlowError("filter", f"version {version} is not supported by this node")
    protocols, states, ports = (reader.read_int_set(width) for width in (1, 1, 2))
    if any(state > max(TcpState) for state in states):
        raise FlowError("filter", f"TCP state {max(states)} is not known")
    networks = tuple(reader.read_network() for _ in range(reader.read_count()))
    backend = reader.read_backend()
    reader.expect_end()
    return FlowFilter(networks, ports, protocols, states, backend, zone if has_zone else None, "", hides_status)


class _FilterReader:
    def __init__(self, data: bytes) -> None:
        self._data, self._offset = data, 0

    def read_bytes(self, count: int) -> bytes:
        chunk = self._data[self._offset : self._offset + count]
        if len(chunk) != count:
            raise FlowError("filter", "is truncated")
        self._offset += count
        return chunk

    def read_int(self, width: int) -> int:
        return int.from_bytes(self.read_bytes(width))

    def read_count(self) -> int:
        count = self.read_int(2)
        if count > CONDITION_VALUES_MAX:
            raise FlowError("filter", f"{count} values for one condition; at most {CONDITION_VALUES_MAX}")
        return count

    def read_int_set(self, width: int) -> frozenset[int]:
        return frozenset(self.read_int(width) for _ in range(self.read_count()))

    def read_network(self) -> NetworkPrefix:
        width = self.read_int(1)
        if width not in _KEY_BYTES:
            raise FlowError("filter", f"an address has 4 or 16 bytes, not {width}")
        base, mask = self.read_int(width), self.read_int(width)
        return NetworkPrefix(_KEY_BYTES[width], base, mask)

    def read_backend(self) -> BackendMatch | None:
        kind = self.read_int(1)
        if kind == _BACKEND_NONE:
            return None
        content = self.read_bytes(self.read_int(1))
        if kind == _BACKEND_NAME and content:
            return BackendMatch(name=content)
        if kind in (_BACKEND_ADDRESS, _BACKEND_ENDPOINT) and len(content) in _KEY_BYTES:
            port = self.read_int(2)
            return BackendMatch(address=content, port=port if kind == _BACKEND_ENDPOINT else None)
        raise FlowError("filter", "has an invalid backend")

    def expect_end(self) -> None:
        if self._offset != len(self._data):
            raise FlowError("filter", f"{len(self._data) - self._offset} unexpected trailing bytes")
