"""Tracks the IP addresses of this host's interfaces through rtnetlink. The agent uses them to recognize connections
that terminate locally and to detect whether the host holds a virtual address."""

import socket
import struct
import time
from typing import Final

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.constants import DATAGRAM_BYTES
from rocinante.agents.conntrack.ctnetlink import read_queued
from rocinante.agents.conntrack.netlink import parse_attributes

_RTM_NEWADDR: Final = 20
_RTM_DELADDR: Final = 21
_RTM_GETADDR: Final = 22
_ADDRESS_GROUPS: Final = 0x110
"""Netlink multicast groups for address changes: RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR."""
_INTERFACE_INDEX: Final = struct.Struct("=4xI")
_ATTRIBUTES_OFFSET: Final = netlink.HEADER_BYTES + 8
_ADDRESS = 0
_LOCAL = 1
_BROADCAST = 2
_CACHEINFO = 3
_ATTRIBUTE_TREE: Final = {1: _ADDRESS, 2: _LOCAL, 4: _BROADCAST, 6: _CACHEINFO}
_ADDED_TIMESTAMP: Final = struct.Struct("=8xI4x")
"""The field of IFA_CACHEINFO that holds the time at which the address was added, in hundredths of a second since boot.
It has 32 bits, so it wraps around after `_TIMESTAMP_WRAP_S`."""
_TIMESTAMP_WRAP_S: Final = 2**32 / 100
"""Period after which the kernel's 32-bit address timestamps wrap around: 497 days."""
_CLOCK_OFFSET_S_MAX: Final = 1.0
"""Maximum offset by which the kernel's clock for address timestamps starts later than the monotonic clock."""
_DUMP_ATTEMPTS_MAX: Final = 10
"""Maximum number of attempts to dump all addresses. An attempt fails if messages are lost or an earlier dump is still
in progress."""


class AddressMonitor:
    """Tracks the current IP addresses of this host.

    `current` contains all addresses, including the broadcast addresses of their networks. `removed` contains those that
    were removed between the last two calls of `read`, even if they have since been added again."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE)
        self._socket.bind((0, _ADDRESS_GROUPS))
        self._interface_addresses: set[tuple[int, bytes]] = set()
        self.current: frozenset[bytes] = frozenset()
        self.removed: frozenset[bytes] = frozenset()
        self._removed_in_read: set[bytes] = set()
        self._added_at_s: dict[bytes, float] = {}
        self._reload_addresses()

    def fileno(self) -> int:
        return self._socket.fileno()

    def read(self) -> None:
        """Applies pending address notifications from the kernel to `current` and `removed`."""
        previous, self._removed_in_read = self.current, set()
        for datagram in read_queued(self._socket):
            if not datagram:  # notifications were lost
                self._reload_addresses()
                break
            self._apply_datagram(datagram)
            self.current = self._collect_addresses()
        self.removed = frozenset(self._removed_in_read | (previous - self.current))

    def get_age_s(self, addresses: frozenset[bytes]) -> float:
        """Returns the number of seconds since the newest of `addresses` was added to the host."""
        added_at_s = [self._added_at_s[address] for address in addresses & self.current if address in self._added_at_s]
        return time.monotonic() - max(added_at_s, default=0.0) - _CLOCK_OFFSET_S_MAX

    def close(self) -> None:
        self._socket.close()

    def _collect_addresses(self) -> frozenset[bytes]:
        return frozenset(address for _, address in self._interface_addresses)

    def _reload_addresses(self) -> None:
        """Reloads all addresses from the kernel. Keeps the known addresses if every attempt fails."""
        previous = self._interface_addresses.copy()
        if any(self._try_dump_addresses() for _ in range(_DUMP_ATTEMPTS_MAX)):
            self.current = self._collect_addresses()
        else:
            self._interface_addresses = previous

    def _try_dump_addresses(self) -> bool:
        """Makes one attempt to dump all addresses, and returns False if a message was lost.

        Queued notifications are discarded first, because one may report an added address whose removal notification was
        lost."""
        self._socket.setblocking(False)
        if not all(read_queued(self._socket)):
            return False
        self._interface_addresses.clear()
        self._socket.setblocking(True)
        try:
            self._socket.send(netlink.encode_request(_RTM_GETADDR, netlink.DUMP, bytes(8)))
            while not (final_kind := self._apply_datagram(self._socket.recv(DATAGRAM_BYTES))):
                pass
        except OSError:
            return False
        finally:
            self._socket.setblocking(False)
        return final_kind == netlink.DONE

    def _apply_datagram(self, datagram: bytes) -> int:
        """Applies the address messages in a datagram. Returns `DONE` or `ERROR` if the datagram ended a dump, otherwise
        0."""
        for header in netlink.split_messages(datagram):
            if header.kind in (netlink.DONE, netlink.ERROR):
                return header.kind
            if header.kind not in (_RTM_NEWADDR, _RTM_DELADDR):
                continue
            (interface,) = _INTERFACE_INDEX.unpack_from(header.data, netlink.HEADER_BYTES)
            addresses, added_at_s = _parse_addresses(header.data)
            pairs = {(interface, address) for address in addresses}
            if header.kind == _RTM_NEWADDR:
                self._interface_addresses |= pairs
                self._added_at_s |= dict.fromkeys(addresses, _unwrap_timestamp_s(added_at_s, time.monotonic()))
            else:
                self._interface_addresses -= pairs
                self._removed_in_read |= {address for _, address in pairs} - self._collect_addresses()
        return 0


def _parse_addresses(message: bytes) -> tuple[list[bytes], float]:
    """Returns the local and broadcast addresses in an rtnetlink message, and the time at which they were added.

    On a point-to-point link, IFA_ADDRESS is the peer's address. On other links, IPv6 messages have no IFA_LOCAL."""
    attributes = parse_attributes(message, _ATTRIBUTES_OFFSET, _ATTRIBUTE_TREE)
    added_at_s = _ADDED_TIMESTAMP.unpack(attributes.pop(_CACHEINFO))[0] / 100 if _CACHEINFO in attributes else 0.0
    if _LOCAL in attributes:
        attributes.pop(_ADDRESS, None)
    return list(attributes.values()), added_at_s


def _unwrap_timestamp_s(timestamp_s: float, now_s: float) -> float:
    """Converts a 32-bit kernel timestamp, which may have wrapped around, to seconds since boot."""
    latest_s = now_s + _CLOCK_OFFSET_S_MAX
    return latest_s - (latest_s - timestamp_s) % _TIMESTAMP_WRAP_S
