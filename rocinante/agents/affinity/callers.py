"""Identifies the agent's callers. If a proxy is in another network namespace, the agent cannot see its connections,
and must not report zero. Otherwise its owner distinguishes them from those of other programs."""

import asyncio
import fcntl
import ipaddress
import socket
import struct
from array import array
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from rocinante.agents.proxy_sockets import identify_caller
from rocinante.agents.socket_table import Owner
from rocinante.limits import KIB

_SO_NETNS_COOKIE: Final = 71
_SIOCGIFCONF: Final = 0x8912
_INTERFACE_LIST_BYTES: Final = 16 * KIB


class CallerDispatcher(asyncio.Protocol):
    """Hands a new connection to the protocol for its caller, so that a request need not ask who that is. `create` gets
    whether the caller is local, and its owner."""

    def __init__(self, create: Callable[[bool, Owner | None], asyncio.Protocol]) -> None:
        self._create = create

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        connection = transport.get_extra_info("socket")
        is_local = is_local_caller(connection, transport.get_extra_info("peername"))
        protocol = self._create(is_local, identify_caller(connection) if is_local else None)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


def is_local_caller(connection: socket.socket, peer: tuple[str, int] | None) -> bool:
    """Returns whether the peer of an accepted connection is in this network namespace. An error, such as a lack of file
    descriptors, is no evidence of another one."""
    with suppress(OSError):
        if connection.family == socket.AF_UNIX:  # the kernel creates this socket in the caller's namespace
            with socket.socket(socket.AF_UNIX) as own:
                return _identify_namespace(connection) == _identify_namespace(own)
        if peer is not None and not ipaddress.ip_address(peer[0]).is_loopback:
            with socket.socket(connection.family, socket.SOCK_DGRAM) as probe:
                probe.connect(peer)  # sends nothing, but selects the address itself as the source if it is local
                return bool(probe.getsockname()[0] == peer[0])
    return True


def _identify_namespace(connection: socket.socket) -> bytes:
    try:
        return connection.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8)
    except OSError:  # before Linux 5.14, the names and IPv4 addresses of its interfaces stand for a namespace
        interfaces = array("B", bytes(_INTERFACE_LIST_BYTES))
        fcntl.ioctl(connection.fileno(), _SIOCGIFCONF, struct.pack("iP", len(interfaces), interfaces.buffer_info()[0]))
        return interfaces.tobytes()
