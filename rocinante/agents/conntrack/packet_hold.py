"""Holds the first answer of a new connection until the cluster has the connection (`--hold`). So a client that has
received an answer keeps its connection, even if the gateway dies at once.

A rule of the firewall puts these answers into a queue (nfnetlink_queue), where they wait until they are released. The
cluster has a flow when the watch reports its record; the other gateways receive it at the same time. An uncommitted
record is not enough, because it may not have reached all gateways, and its write may fail. While the cluster accepts
nothing, all packets pass."""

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
"""The protocols whose packets begin with the ports: TCP, UDP, UDP-Lite."""
_PORTS: Final = struct.Struct(">HH")
_DOUBTS_S: Final = 30.0


class Holding:
    """Holds packets of the firewall's queue, until the cluster has their flows (`table`). `monotonic`: seconds."""

    def __init__(self, queue: Queue, installer: Installer, table: Table, monotonic: Callable[[], float]) -> None:
        self._queue, self._installer, self._table, self._monotonic = queue, installer, table, monotonic
        self._held: dict[int, tuple[bytes, float]] = {}
        """Packet → (its flow, until when it may wait); the oldest first."""
        self._doubts_at_s = self._monotonic() + _DOUBTS_S
        """If no packet has arrived by this time, the agent warns that the firewall may lack the rule. Infinite: a
        packet has arrived, or the agent has warned."""
        self.held = self.in_vain = 0
        """Counts since the start: packets that had to wait, and those that were released before the cluster had their
        flow."""

    def fileno(self) -> int:
        return self._queue.fileno()

    def read(self, *, passes: bool) -> None:
        """Reads the packets that have arrived. `passes`: releases all of them at once."""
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
        """Releases packets whose flow the cluster has, and those that have waited for too long."""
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
        """Returns True once, if no packet has arrived for some time after the start."""
        if self._monotonic() < self._doubts_at_s:
            return False
        self._doubts_at_s = inf
        return True

    @property
    def patience_s(self) -> float:
        """Seconds until the next call of `go_on` is due."""
        return next((max(until_s - self._monotonic(), 0.0) for _, until_s in self._held.values()), HELD_S)

    def close(self) -> None:
        """Releases all packets. It can be called twice."""
        if self.fileno() < 0:
            return
        self.read(passes=True)
        self.go_on(passes=True)
        self._queue.close()


def answer_of(start: bytes) -> Entry | None:
    """Returns an entry with only the addresses and ports of a packet. None: it has no ports, or `start` ends before
    them."""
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
"""The number of bytes that the agent receives of each packet, which include its addresses and ports."""
_FLAGS: Final = 0x5
"""NFQA_CFG_F_FAIL_OPEN: packets pass while the queue is full. NFQA_CFG_F_GSO: large packets are not split."""
_HEADER, _PAYLOAD = 0, 1
_TREE: Final = {1: _HEADER, 10: _PAYLOAD}
_ACCEPT: Final = 1
_NO_ERRORS: Final = 5
"""NETLINK_NO_ENOBUFS, a socket option: no error is reported when messages were lost."""
_TAKEN: Final = frozenset({errno.EPERM, errno.EBUSY})


class Packet(NamedTuple):
    number: int
    """The packet's number in the queue, by which it is released."""
    start: bytes
    """The first bytes of the packet, from its IP header on."""


class Queue:
    """A queue of the firewall. `number` is its number in the firewall's rule. Raises AgentError."""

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
                raise AgentError(f"--hold {number}: another program has this queue: choose another number")
            raise AgentError(f"--hold {number}: this kernel has no queues for packets: load nfnetlink_queue")

    def fileno(self) -> int:
        return self._socket.fileno()

    def packets(self, most: int) -> Iterator[Packet]:
        """Yields up to `most` packets that have arrived in the queue."""
        for _ in range(most):
            try:
                datagram = self._socket.recv(DATAGRAM_BYTES)
            except BlockingIOError:
                return
            except OSError:  # some packets were lost, and their senders will repeat them
                continue
            with suppress(MalformedMessage):
                for header in netlink.split(datagram):
                    if header.kind == _PACKET and (packet := _packet(header.message)) is not None:
                        yield packet

    def let_go(self, numbers: Iterable[int]) -> None:
        """Releases the packets with these numbers."""
        for number in numbers:
            verdict = self._resource + attribute(2, struct.pack(">II", _ACCEPT, number))
            self._socket.send(netlink.request(_VERDICT, 0, verdict))

    def close(self) -> None:
        """Closes the queue. The kernel drops the packets that still wait. Later ones pass if the rule has `bypass`."""
        self._socket.close()


def _packet(message: bytes) -> Packet | None:
    """Decodes a message; None: it has no packet. Raises MalformedMessage."""
    found = values_of(message, netlink.HEADER_BYTES + 4, _TREE)
    return Packet(int.from_bytes(found[_HEADER][:4]), found.get(_PAYLOAD, b"")) if _HEADER in found else None
