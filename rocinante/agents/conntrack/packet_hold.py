"""Holds the first reply packet of a new connection until its flow is committed (`--hold`). A client that has received a
reply therefore keeps its connection even if the gateway fails immediately afterward.

A firewall rule sends these replies to an NFQUEUE (nfnetlink_queue), where they wait for a verdict. A flow counts as
committed when the watch delivers its record, which the other gateways receive at the same time. An uncommitted record
is not sufficient, because it may not have reached every gateway and its write may fail. While the cluster is
unavailable, all packets pass."""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.bounds import DATAGRAM_BYTES, HELD_PACKETS_MAX, HELD_S, READ_EVENTS_MAX
from rocinante.agents.conntrack.ctnetlink import Installer, opened
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.local_flows import Table
from rocinante.agents.conntrack.netlink import MalformedMessage, attribute, values_of
from rocinante.agents.errors import AgentError
from rocinante.agents.sniffer.packet import HEADERS, Malformed

_WITH_PORTS: Final = frozenset({6, 17, 136})
"""Protocols whose header starts with the source and destination ports: TCP, UDP and UDP-Lite."""
_PORTS: Final = struct.Struct(">HH")
_DOUBTS_S: Final = 30.0


class Holding:
    """Holds reply packets in an NFQUEUE until their flows are committed to the cluster. `monotonic` returns seconds."""

    def __init__(self, queue: Queue, installer: Installer, table: Table, monotonic: Callable[[], float]) -> None:
        self._queue, self._installer, self._table, self._monotonic = queue, installer, table, monotonic
        self._held: dict[int, tuple[bytes, float]] = {}
        """Maps each held packet ID to its flow key and release deadline, oldest first."""
        self._doubts_at_s = self._monotonic() + _DOUBTS_S
        """Time at which the agent warns about a missing firewall rule if no packet has been queued. Infinite once a
        packet has arrived or the warning was issued."""
        self.held = self.in_vain = 0
        """Number of packets held since startup, and how many of them were released before their flow was committed."""

    def fileno(self) -> int:
        return self._queue.fileno()

    def read(self, *, passes: bool) -> None:
        """Reads newly queued packets and holds those whose flow is not committed yet. With `release_all`, releases all
        of them immediately."""
        until_s, free = self._monotonic() + HELD_S, []
        for number, start in self._queue.packets(READ_EVENTS_MAX):
            self._doubts_at_s = inf
            answer = None if passes else answer_of(start)
            entry = None if answer is None else self._installer.look([answer]).get(0)
            key = None if entry is None else self._table.held(entry)
            if key is None:
                free.append(number)
            else:
                self._held[number] = key, until_s
                self.held += 1
        self._queue.let_go(free)

    def go_on(self, *, passes: bool) -> None:
        """Releases the held packets whose flow is committed or whose deadline has passed."""
        if not self._held:
            return
        now_s = self._monotonic()
        free = []
        for number, (key, until_s) in self._held.items():
            if self._table.is_safe(key):
                free.append(number)
            elif passes or now_s >= until_s:
                free.append(number)
                self.in_vain += 1
        for number in free:
            del self._held[number]
        self._queue.let_go(free)

    def doubts(self) -> bool:
        """Returns True once if no packet has been queued for some time after startup, which suggests that the firewall
        rule is missing."""
        if self._monotonic() < self._doubts_at_s:
            return False
        self._doubts_at_s = inf
        return True

    @property
    def patience_s(self) -> float:
        """Seconds until `release_due_packets` must be called again."""
        return next((max(until_s - self._monotonic(), 0.0) for _, until_s in self._held.values()), HELD_S)

    def close(self) -> None:
        """Releases all packets and closes the queue. Safe to call more than once."""
        if self.fileno() < 0:
            return
        self.read(passes=True)
        self.go_on(passes=True)
        self._queue.close()


def answer_of(start: bytes) -> Entry | None:
    """Returns an entry that contains only the addresses and ports of a packet, or None if the packet has no ports or
    `prefix` is truncated before them."""
    try:
        protocol, source, destination, _, ports_at, _, offset, _ = HEADERS[start[0] >> 4](start)
        port, its_port = _PORTS.unpack_from(start, ports_at)
    except (Malformed, struct.error, LookupError):
        return None
    if offset or protocol not in _WITH_PORTS:
        return None
    return Entry(source, destination, port, its_port, protocol=protocol)


_PACKET, _VERDICT, _CONFIGURE = 0x300, 0x301, 0x302
_BIND: Final = struct.pack(">BxH", 1, 0)
_COPY: Final = struct.pack(">IB", 128, 2)
"""Queue copy settings: the number of leading bytes of each packet that the agent receives, enough for its addresses and
ports."""
_FLAGS: Final = 0x5
"""NFQA_CFG_F_FAIL_OPEN, which accepts packets while the queue is full, and NFQA_CFG_F_GSO, which avoids segmenting
large packets."""
_HEADER, _PAYLOAD = 0, 1
_TREE: Final = {1: _HEADER, 10: _PAYLOAD}
_ACCEPT: Final = 1
_NO_ERRORS: Final = 5
"""Socket option that suppresses the ENOBUFS error when messages are lost."""
_TAKEN: Final = frozenset({errno.EPERM, errno.EBUSY})


class Packet(NamedTuple):
    """A packet that is waiting for a verdict in an NFQUEUE."""
    number: int
    """The packet's ID in the queue, which is used to release it."""
    start: bytes
    """The first bytes of the packet, starting at the IP header."""


class Queue:
    """A bound NFQUEUE. `queue_number` is the number used in the firewall rule. The constructor raises `AgentError`."""

    def __init__(self, number: int) -> None:
        self._resource = struct.pack(">BBH", 0, 0, number)
        self._socket = opened()
        self._socket.setsockopt(netlink.SOL_NETLINK, _NO_ERRORS, 1)
        flags = struct.pack(">I", _FLAGS)
        self._configure(number, attribute(1, _BIND))
        self._configure(number, attribute(2, _COPY))
        self._configure(number, attribute(3, struct.pack(">I", HELD_PACKETS_MAX)))
        self._configure(number, attribute(4, flags) + attribute(5, flags))

    def _configure(self, number: int, attributes: bytes) -> None:
        self._socket.send(netlink.request(_CONFIGURE, netlink.ACKNOWLEDGE, self._resource + attributes))
        for error, _ in netlink.errors_of(self._socket.recv(DATAGRAM_BYTES)):
            self._socket.close()
            if error in _TAKEN:
                raise AgentError(f"--hold {number}: the queue is in use by another process: choose a different number")
            raise AgentError(f"--hold {number}: the kernel has no NFQUEUE support: load the nfnetlink_queue module")

    def fileno(self) -> int:
        return self._socket.fileno()

    def packets(self, most: int) -> Iterator[Packet]:
        """Yields up to `limit` packets that are waiting in the queue."""
        for _ in range(most):
            try:
                datagram = self._socket.recv(DATAGRAM_BYTES)
            except BlockingIOError:
                return
            except OSError:  # packets were lost, and their senders will retransmit
                continue
            with suppress(MalformedMessage):
                for header in netlink.split(datagram):
                    if header.kind == _PACKET and (packet := _packet(header.message)) is not None:
                        yield packet

    def let_go(self, numbers: Iterable[int]) -> None:
        """Releases the given packets with an ACCEPT verdict."""
        for number in numbers:
            verdict = self._resource + attribute(2, struct.pack(">II", _ACCEPT, number))
            self._socket.send(netlink.request(_VERDICT, 0, verdict))

    def close(self) -> None:
        """Closes the queue. The kernel drops packets that are still queued. Later packets pass if the firewall rule has
        `bypass`."""
        self._socket.close()


def _packet(message: bytes) -> Packet | None:
    """Decodes an NFQUEUE message, or returns None if it contains no packet. Raises `MalformedMessage`."""
    found = values_of(message, netlink.HEADER_BYTES + 4, _TREE)
    return Packet(int.from_bytes(found[_HEADER][:4]), found.get(_PAYLOAD, b"")) if _HEADER in found else None
