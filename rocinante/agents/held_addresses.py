"""Reads which virtual addresses this host holds, so that the nodes can find those that two hosts hold at once. Needs no
privileges, and no netlink socket, which the unit of a director forbids.

An address counts only on a working interface that responds to ARP or neighbor discovery. On `lo` or a dummy interface,
many hosts have the same one by design, as with ECMP, anycast and direct routing."""

import array
import fcntl
import ipaddress
import logging
import socket
import struct
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from rocinante.flows import format_address
from rocinante.formats.agents import HELD_ADDRESSES_MAX
from rocinante.pb.v1.cluster_pb2 import HeldAddresses

log = logging.getLogger(__name__)
_VRRP_PROTOCOL: Final = 112
_SIOCGIFCONF: Final = 0x8912
_SIOCGIFFLAGS: Final = 0x8913
_IFCONF: Final = struct.Struct("iP")
_IFREQ_BYTES: Final = struct.calcsize("16sLLHBBB0L")
_IFREQ_ADDRESS: Final = struct.Struct("16s4x4s")
_IFREQ_FLAGS: Final = struct.Struct("16xH")
_IFF_LOOPBACK: Final = 0x8
_IFF_RUNNING: Final = 0x40
_IFF_NOARP: Final = 0x80


class HeldAddressTracker:
    """Measures for how long the host has held each of `list_virtual()`. `group` has the settings that are equal on the
    hosts between which these addresses move. The methods take monotonic seconds."""

    def __init__(self, list_virtual: Callable[[], Collection[bytes]], group: object) -> None:
        self._list_virtual = list_virtual
        self._group = zlib.crc32(repr(group).encode())
        self._virtual: Collection[bytes] = ()
        self._since_s: dict[bytes, float] = {}

    def sample(self, now_s: float) -> None:
        """Notes the addresses that have come or gone. Must be called more often than an address can move."""
        try:
            held = select_held(self._virtual) if self._virtual else ()
        except OSError as error:
            log.debug("cannot read the host's addresses: %s", error)
            held = ()
        self._since_s = {address: self._since_s.get(address, now_s) for address in held}

    def build_report(self, now_s: float) -> HeldAddresses:
        with suppress(OSError):
            # The same link-local address can be in use on several links.
            self._virtual = {item for item in self._list_virtual() if not ipaddress.ip_address(item).is_link_local}
        self.sample(now_s)
        reported = sorted(self._since_s.items())[:HELD_ADDRESSES_MAX]
        held_ms = {format_address(address): int(1000 * (now_s - since_s)) for address, since_s in reported}
        return HeldAddresses(held_ms=held_ms, group=self._group, has_vrrp_daemon=bool(held_ms) and has_vrrp_daemon())


def select_held(addresses: Collection[bytes]) -> Collection[bytes]:
    """Returns those of the addresses for which this host responds to its neighbors. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        present = (*_list_ipv4_addresses(sock), *_list_ipv6_addresses())
        return {address for name, address in present if address in addresses and _responds_to_neighbors(sock, name)}


def _list_ipv4_addresses(sock: socket.socket) -> Iterator[tuple[bytes, bytes]]:
    size, _ = _IFCONF.unpack(fcntl.ioctl(sock, _SIOCGIFCONF, _IFCONF.pack(0, 0)))
    buffer = array.array("B", bytes(size))
    size, _ = _IFCONF.unpack(fcntl.ioctl(sock, _SIOCGIFCONF, _IFCONF.pack(size, buffer.buffer_info()[0])))
    return (_IFREQ_ADDRESS.unpack_from(buffer, offset) for offset in range(0, min(size, len(buffer)), _IFREQ_BYTES))


def _list_ipv6_addresses() -> Iterator[tuple[bytes, bytes]]:
    with suppress(FileNotFoundError):  # IPv6 is disabled
        for address, *_, name in map(bytes.split, Path("/proc/net/if_inet6").read_bytes().splitlines()):
            yield name, bytes.fromhex(address.decode())


def _responds_to_neighbors(sock: socket.socket, interface: bytes) -> bool:
    with suppress(OSError):  # the interface has just been deleted
        (flags,) = _IFREQ_FLAGS.unpack_from(fcntl.ioctl(sock, _SIOCGIFFLAGS, interface.ljust(_IFREQ_BYTES, b"\0")))
        return bool(flags & (_IFF_RUNNING | _IFF_LOOPBACK | _IFF_NOARP) == _IFF_RUNNING)
    return False


def has_vrrp_daemon() -> bool:
    """Looks for a raw socket of that protocol, which the kernel lists in place of a port."""
    for name in ("raw", "raw6"):
        with suppress(OSError):
            rows = Path("/proc/net", name).read_text().splitlines()[1:]
            if any(row.split()[1].endswith(f":{_VRRP_PROTOCOL:04X}") for row in rows):
                return True
    return False
