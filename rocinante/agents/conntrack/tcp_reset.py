"""Tells TCP clients that their connections were cut, including those that only wait for data.

A client accepts a reset only with the exact sequence number, which conntrack does not reveal. The agent therefore sends
a *probe*: an empty segment in the name of the frontend, with an arbitrary sequence number. The client responds with an
acknowledgment (RFC 9293, section 3.10.7.4), from which an nftables rule derives a valid reset. The probe itself adds
the connection to the set that this rule matches (ruleset.py), so the client's next packet gets the reset even if a
firewall drops the probe."""

from __future__ import annotations

import socket
import struct
import threading
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from rocinante.agents.conntrack.constants import FINAL_FLUSH_S, RESET_CONNECTIONS_MAX
from rocinante.agents.conntrack.entry import ConntrackEntry

PROBE_SEQUENCE: Final = 0x526F6369
_SEGMENT: Final = struct.Struct(">HHIIBBHHH")
_IPV4_HEADER: Final = struct.Struct(">BxH4xBBxx4s4s")
_IPV6_HEADER: Final = struct.Struct(">B3xHBB16s16s")
_DATA_OFFSET: Final = _SEGMENT.size // 4 << 4
_ACK: Final = 0x10
_HOP_LIMIT: Final = 64
_FAMILIES: Final = {4: socket.AF_INET, 16: socket.AF_INET6}
_SEND_TIMEOUT_S: Final = 0.01
"""Time for which a probe waits for buffer space. Probes for clients that do not respond to ARP can use all of it."""


class ResetSender:
    """Sends probes on a thread of its own, so that a large cut delays neither replication nor the next plan."""

    def __init__(self) -> None:
        self._pending: deque[ConntrackEntry] = deque(maxlen=RESET_CONNECTIONS_MAX)
        self._wakeup = threading.Event()
        self._is_closed = False
        self._sockets: dict[int, socket.socket] = {}
        for size, family in _FAMILIES.items():
            try:
                self._sockets[size] = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
            except OSError:
                continue  # IPv6 may be disabled
            self._sockets[size].settimeout(_SEND_TIMEOUT_S)
        self._thread = threading.Thread(target=self._send_probes, name="tcp-reset", daemon=True)
        self._thread.start()

    @property
    def is_permitted(self) -> bool:
        """Whether the process may send raw packets."""
        return bool(self._sockets)

    def submit(self, entries: Iterable[ConntrackEntry]) -> None:
        """Queues the probes of connections whose entries were deleted. Thread-safe."""
        self._pending.extend(entries)
        self._wakeup.set()

    def close(self) -> None:
        """Sends the queued probes for a limited time, and closes the sockets."""
        self._is_closed = True
        self._wakeup.set()
        self._thread.join(FINAL_FLUSH_S)
        for sock in self._sockets.values():
            sock.close()

    def _send_probes(self) -> None:
        while self._pending or not self._is_closed:
            if not self._pending:
                self._wakeup.wait()
                self._wakeup.clear()
                continue
            entry = self._pending.popleft()
            if (sock := self._sockets.get(len(entry.source))) is not None:
                with suppress(OSError):  # the client is unreachable, or the firewall forbids the probe
                    sock.sendto(encode_probe(entry), (socket.inet_ntop(sock.family, entry.source), 0))


def encode_probe(entry: ConntrackEntry) -> bytes:
    """Encodes the IP packet of the probe for a connection. The kernel completes an IPv4 header."""
    source, destination = entry.destination, entry.source
    fields = entry.destination_port, entry.source_port, PROBE_SEQUENCE, 0, _DATA_OFFSET, _ACK, 0
    # The ones' complement sum of 16-bit words is the remainder of a division by 0xFFFF.
    total = int.from_bytes(source + destination + _SEGMENT.pack(*fields, 0, 0)) + socket.IPPROTO_TCP + _SEGMENT.size
    segment = _SEGMENT.pack(*fields, -total % 0xFFFF, 0)
    if len(source) == 4:
        size = _IPV4_HEADER.size + _SEGMENT.size
        return _IPV4_HEADER.pack(0x45, size, _HOP_LIMIT, socket.IPPROTO_TCP, source, destination) + segment
    return _IPV6_HEADER.pack(0x60, _SEGMENT.size, socket.IPPROTO_TCP, _HOP_LIMIT, source, destination) + segment
