"""Looks up routes over rtnetlink, and the switches for forwarding, without sending a packet."""

import socket
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.constants import DATAGRAM_BYTES
from rocinante.agents.gateway.announcements import decode_metric
from rocinante.agents.gateway.constants import ANNOUNCED_ROUTES_PROTOCOL, ANNOUNCED_ROUTES_TABLE

_SYSCTLS: Final = Path("/proc/sys/net")
_NEW_ROUTE: Final = 24
_GET_ROUTE: Final = 26
_FIB_MATCH: Final = 0x2000
"""Requests the whole route, with all its next hops."""
_ROUTE_HEADER: Final = struct.Struct("=BB6xI")
_ATTRIBUTES_OFFSET: Final = netlink.HEADER_BYTES + _ROUTE_HEADER.size
_TYPE_OFFSET: Final = 7
_UNICAST: Final = 1
_NEXT_HOP: Final = struct.Struct("=H2xi")
_DESTINATION: Final = 1
_INTERFACE: Final = 4
_PRIORITY: Final = 6
_PREFERRED_SOURCE: Final = 7
_MULTIPATH: Final = 9
_STRICT_CHECK: Final = 12
"""The socket option with which the kernel filters a dump by its header."""
_RESERVED_ADDRESSES: Final = (socket.inet_aton("255.0.0.1"), socket.inet_pton(socket.AF_INET6, "3fff::1"))
"""Only a default route covers them."""


def find_transit_interfaces(return_addresses: Iterable[bytes]) -> frozenset[int]:
    """Returns the interfaces through which these addresses are routed. One with a default route is excluded, because
    clients can send from any address there. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        public = {index for address in _RESERVED_ADDRESSES for index in _list_interfaces(sock, address)}
        return frozenset(index for address in return_addresses for index in _list_interfaces(sock, address)) - public


def list_announced_routes() -> set[tuple[bytes, int]]:
    """Returns the addresses and metrics that `announce` has put into its default table. Raises OSError."""
    routes: set[tuple[bytes, int]] = set()
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        sock.setsockopt(netlink.SOL_NETLINK, _STRICT_CHECK, 1)
        header = struct.pack("=4xBB6x", ANNOUNCED_ROUTES_TABLE, ANNOUNCED_ROUTES_PROTOCOL)
        sock.send(netlink.encode_request(_GET_ROUTE, netlink.DUMP, header))
        while True:
            for message in netlink.split_messages(sock.recv(DATAGRAM_BYTES)):
                if message.kind != _NEW_ROUTE:
                    return routes
                tree = {_DESTINATION: 0, _PRIORITY: 1}
                found = netlink.parse_attributes(message.data, netlink.HEADER_BYTES + len(header), tree)
                route_type = message.data[netlink.HEADER_BYTES + _TYPE_OFFSET]
                metric = int.from_bytes(found.get(1, b""), sys.byteorder)
                routes.add((found.get(0, b""), decode_metric(route_type, metric)))


def list_forwarding_interfaces(address: bytes) -> list[int]:
    """Returns the interfaces through which another host's address is routed. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        route = _look_up_route(sock, address, _FIB_MATCH)
    return list(dict.fromkeys(_list_next_hops(route))) if _is_unicast(route) else []


def find_source_address(address: bytes) -> bytes | None:
    """Returns the address from which this host contacts another one. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        route = _look_up_route(sock, address, 0)
    if not _is_unicast(route):
        return None
    return netlink.parse_attributes(route, _ATTRIBUTES_OFFSET, {_PREFERRED_SOURCE: 0}).get(0)


def find_disabled_forwarding(interface: int) -> str:
    """Returns the name of the sysctl that keeps an interface's IPv4 packets from being forwarded, or ""."""
    with suppress(OSError):  # the interface was just removed
        name = socket.if_indextoname(interface)
        if (_SYSCTLS / "ipv4/conf" / name / "forwarding").read_text().strip() == "0":
            return f"net.ipv4.conf.{name.replace('.', '/')}.forwarding"
    return ""


def _list_interfaces(sock: socket.socket, address: bytes) -> Iterator[int]:
    return _list_next_hops(_look_up_route(sock, address, _FIB_MATCH))


def _look_up_route(sock: socket.socket, address: bytes, flags: int) -> bytes:
    """Returns the kernel's message, or b"" if the address is unreachable."""
    header = _ROUTE_HEADER.pack(socket.AF_INET if len(address) == 4 else socket.AF_INET6, 8 * len(address), flags)
    sock.send(netlink.encode_request(_GET_ROUTE, 0, header + netlink.encode_attribute(_DESTINATION, address)))
    response = sock.recv(DATAGRAM_BYTES)
    return response if netlink.peek_message_type(response) == _NEW_ROUTE else b""


def _is_unicast(route: bytes) -> bool:
    return bool(route) and route[netlink.HEADER_BYTES + _TYPE_OFFSET] == _UNICAST


def _list_next_hops(route: bytes) -> Iterator[int]:
    found = netlink.parse_attributes(route, _ATTRIBUTES_OFFSET, {_INTERFACE: 0, _MULTIPATH: 1}) if route else {}
    if 0 in found:
        yield int.from_bytes(found[0], sys.byteorder)
    next_hops = found.get(1, b"")
    while next_hops:
        length, index = _NEXT_HOP.unpack_from(next_hops)
        yield index
        next_hops = next_hops[netlink.align_length(length) :]
