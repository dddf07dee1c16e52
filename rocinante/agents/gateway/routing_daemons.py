"""Reads whether the host's BGP daemon and `announce` can work, from their sockets and interfaces. Needs no
privileges."""

import ipaddress
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import psutil

from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.gateway.constants import ANNOUNCED_ROUTES_TABLE
from rocinante.agents.socket_table import has_tcp_socket

_BGP_PORT: Final = 179
_ANNOUNCER_ADDRESS: Final = "\0rocinante-announce-{table}"
"""An abstract socket address, which belongs to the network namespace as the routing table does."""


def read_bgp_state() -> BgpState:
    try:
        if has_tcp_socket(_BGP_PORT, is_listening=False):
            return BgpState.ESTABLISHED
        return BgpState.CONNECTING if has_tcp_socket(_BGP_PORT, is_listening=True) else BgpState.STOPPED
    except OSError:
        return BgpState.UNKNOWN


@contextmanager
def register_announcer(table: int) -> Iterator[None]:
    """Holds the socket that `has_announcer` looks for. The kernel closes it however the process ends."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        with suppress(OSError):  # another announcer holds it
            sock.bind(_ANNOUNCER_ADDRESS.format(table=table))
        yield


def has_announcer() -> bool:
    """Returns whether `announce` runs for its default table. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        return sock.connect_ex(_ANNOUNCER_ADDRESS.format(table=ANNOUNCED_ROUTES_TABLE)) == 0


def find_down_interface(virtual_addresses: Iterable[bytes]) -> str:
    """Returns an interface without a link that alone has the network of a virtual address, or "". Raises OSError."""
    is_up = {name: item.isup for name, item in psutil.net_if_stats().items()}
    if all(is_up.values()):
        return ""
    networks = [
        (name, ipaddress.ip_address(item.address.partition("%")[0]), ipaddress.ip_address(item.netmask))
        for name, items in psutil.net_if_addrs().items()
        for item in items
        if item.netmask and item.family in (socket.AF_INET, socket.AF_INET6)
    ]
    for address in sorted(map(ipaddress.ip_address, virtual_addresses), key=int):
        names = [
            name
            for name, own, mask in networks
            if own.version == address.version and not (int(own) ^ int(address)) & int(mask)
        ]
        if names and not any(is_up.get(name, True) for name in names):
            return names[0]
    return ""
