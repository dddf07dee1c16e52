"""Tracks the IP addresses of this host's interfaces through rtnetlink. The agent uses them to recognize connections
that terminate locally and to detect whether the host holds a virtual address."""

from __future__ import annotations

import socket
import struct
import time
from typing import Final

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.bounds import DATAGRAM_BYTES
from rocinante.agents.conntrack.netlink import values_of

_NEW: Final = 20
_DELETED: Final = 21
_GET: Final = 22
_GROUPS: Final = 0x110
"""Netlink multicast groups for address changes: RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR."""
_INTERFACE: Final = struct.Struct("=4xI")
_ATTRIBUTES_AT: Final = netlink.HEADER_BYTES + 8
_ADDRESS, _LOCAL, _BROADCAST, _TIMES = 0, 1, 2, 3
_TREE: Final = {1: _ADDRESS, 2: _LOCAL, 4: _BROADCAST, 6: _TIMES}
_CAME: Final = struct.Struct("=8xI4x")
"""The field of IFA_CACHEINFO that holds the time at which the address was added, in hundredths of a second since boot.
It has 32 bits, so it wraps around after `_TIMESTAMP_WRAP_S`."""
_AGAIN_S: Final = 2**32 / 100
"""Period after which the kernel's 32-bit address timestamps wrap around: 497 days."""
_LATE_S: Final = 1.0
"""Maximum offset by which the kernel's clock for address timestamps starts later than the monotonic clock."""
_TRIES: Final = 10
"""Maximum number of attempts to dump all addresses. An attempt fails if messages are lost or an earlier dump is still
in progress."""


class Addresses:
    """Tracks the current IP addresses of this host.

    `current` contains all addresses, including the broadcast addresses of their networks. `removed` contains those that
    were removed between the last two calls of `read`, even if they have since been added again."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE)
        self._socket.bind((0, _GROUPS))
        self._of_interfaces: set[tuple[int, bytes]] = set()
        self.here: frozenset[bytes] = frozenset()
        self.went: frozenset[bytes] = frozenset()
        self._gone: set[bytes] = set()
        self._came_s: dict[bytes, float] = {}
        self._read_all()

    def fileno(self) -> int:
        return self._socket.fileno()

    def read(self) -> None:
        """Applies pending address notifications from the kernel to `current` and `removed`."""
        before, self._gone = self.here, set()
        while True:
            try:
                self._apply(self._socket.recv(DATAGRAM_BYTES))
                self.here = self._all()
            except BlockingIOError:
                break
            except OSError:  # ENOBUFS: notifications were lost
                self._read_all()
                break
        self.went = frozenset(self._gone | (before - self.here))

    def had_for_s(self, addresses: frozenset[bytes]) -> float:
        """Returns the number of seconds since the newest of `addresses` was added to the host."""
        came_s = [self._came_s[address] for address in addresses & self.here if address in self._came_s]
        return time.monotonic() - max(came_s, default=0.0) - _LATE_S

    def close(self) -> None:
        self._socket.close()

    def _all(self) -> frozenset[bytes]:
        return frozenset(address for _, address in self._of_interfaces)

    def _read_all(self) -> None:
        """Reloads all addresses from the kernel. Keeps the known addresses if every attempt fails."""
        before = self._of_interfaces.copy()
        if any(self._read_once() for _ in range(_TRIES)):
            self.here = self._all()
        else:
            self._of_interfaces = before

    def _read_once(self) -> bool:
        """Makes one attempt to dump all addresses, and returns False if a message was lost.

        Queued notifications are discarded first, because one may report an added address whose removal notification was
        lost."""
        self._socket.setblocking(False)
        try:
            while self._socket.recv(DATAGRAM_BYTES):
                pass
        except BlockingIOError:
            pass
        except OSError:
            return False
        self._of_interfaces.clear()
        self._socket.setblocking(True)
        try:
            self._socket.send(netlink.request(_GET, netlink.DUMP, bytes(8)))
            while not (end := self._apply(self._socket.recv(DATAGRAM_BYTES))):
                pass
        except OSError:
            return False
        finally:
            self._socket.setblocking(False)
        return end == netlink.DONE

    def _apply(self, datagram: bytes) -> int:
        """Applies the address messages in a datagram. Returns `DONE` or `ERROR` if the datagram ended a dump, otherwise
        0."""
        for header in netlink.split(datagram):
            if header.kind in (netlink.DONE, netlink.ERROR):
                return header.kind
            if header.kind not in (_NEW, _DELETED):
                continue
            (interface,) = _INTERFACE.unpack_from(header.message, netlink.HEADER_BYTES)
            addresses, came_s = _own_addresses(header.message)
            found = {(interface, address) for address in addresses}
            if header.kind == _NEW:
                self._of_interfaces |= found
                self._came_s |= dict.fromkeys(addresses, _last_time_s(came_s, time.monotonic()))
            else:
                self._of_interfaces -= found
                self._gone |= {address for _, address in found} - self._all()
        return 0


def _own_addresses(message: bytes) -> tuple[list[bytes], float]:
    """Returns the local and broadcast addresses in an rtnetlink message, and the time at which they were added.

    On a point-to-point link, IFA_ADDRESS is the peer's address. On other links, IPv6 messages have no IFA_LOCAL."""
    found = values_of(message, _ATTRIBUTES_AT, _TREE)
    came_s = _CAME.unpack(found.pop(_TIMES))[0] / 100 if _TIMES in found else 0.0
    if _LOCAL in found:
        found.pop(_ADDRESS, None)
    return list(found.values()), came_s


def _last_time_s(said_s: float, now_s: float) -> float:
    """Converts a 32-bit kernel timestamp, which may have wrapped around, to seconds since boot."""
    latest_s = now_s + _LATE_S
    return latest_s - (latest_s - said_s) % _AGAIN_S
