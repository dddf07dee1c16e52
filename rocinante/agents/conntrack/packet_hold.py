"""Holds the first reply packet of a new connection until its flow is committed (`--hold`). A client that has received a
reply therefore keeps its connection even if the gateway fails immediately afterward.

A firewall rule sends these replies to an NFQUEUE (nfnetlink_queue), where they wait for a verdict. A flow counts as
committed when the watch delivers its record, which the other gateways receive at the same time. An uncommitted record
is not sufficient, because it may not have reached every gateway and its write may fail. While the cluster is
unavailable, all packets pass."""

import errno
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.constants import DATAGRAM_BYTES, HELD_PACKETS_MAX, HOLD_TIMEOUT_S, READ_EVENTS_MAX
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient, open_netfilter_socket, read_queued
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.netlink import MalformedMessage, encode_attribute, parse_attributes
from rocinante.agents.errors import AgentError
from rocinante.agents.sniffer.packet import IP_HEADER_PARSERS, MalformedPacket

_PORT_PROTOCOLS: Final = frozenset({6, 17, 136})
"""Protocols whose header starts with the source and destination ports: TCP, UDP and UDP-Lite."""
_PORTS: Final = struct.Struct(">HH")
_MISSING_RULE_WARNING_S: Final = 30.0


class ReplyPacketHolder:
    """Holds reply packets in an NFQUEUE until their flows are committed to the cluster. `monotonic` returns seconds."""

    def __init__(
        self, queue: NetfilterQueue, ctnetlink: CtnetlinkClient, local_flows: LocalFlows, monotonic: Callable[[], float]
    ) -> None:
        self._queue = queue
        self._ctnetlink = ctnetlink
        self._local_flows = local_flows
        self._monotonic = monotonic
        self._held_packets: dict[int, tuple[bytes, float]] = {}
        """Maps each held packet ID to its flow key and release deadline, oldest first."""
        self._warn_at_s = self._monotonic() + _MISSING_RULE_WARNING_S
        """Time at which the agent warns about a missing firewall rule if no packet has been queued. Infinite once a
        packet has arrived or the warning was issued."""
        self.held = self.released_early = 0
        """Number of packets held since startup, and how many of them were released before their flow was committed."""

    def fileno(self) -> int:
        return self._queue.fileno()

    def read(self, *, release_all: bool) -> None:
        """Reads newly queued packets and holds those whose flow is not committed yet. With `release_all`, releases all
        of them immediately."""
        deadline_s, to_release = self._monotonic() + HOLD_TIMEOUT_S, []
        for packet_id, prefix in self._queue.read_packets(READ_EVENTS_MAX):
            self._warn_at_s = inf
            reply = None if release_all else parse_packet_tuple(prefix)
            entry = None if reply is None else self._ctnetlink.look_up([reply]).get(0)
            key = None if entry is None else self._local_flows.on_queued_packet(entry)
            if key is None:
                to_release.append(packet_id)
            else:
                self._held_packets[packet_id] = key, deadline_s
                self.held += 1
        self._queue.accept_packets(to_release)

    def release_due_packets(self, *, release_all: bool) -> None:
        """Releases the reply packets waiting in the NFQUEUE whose flow is committed to the cluster or whose deadline
        has passed."""
        if not self._held_packets:
            return
        now_s = self._monotonic()
        to_release = []
        for packet_id, (key, deadline_s) in self._held_packets.items():
            if self._local_flows.queue.is_committed(key):
                to_release.append(packet_id)
            elif release_all or now_s >= deadline_s:
                to_release.append(packet_id)
                self.released_early += 1
        for packet_id in to_release:
            del self._held_packets[packet_id]
        self._queue.accept_packets(to_release)

    def should_warn_missing_rule(self) -> bool:
        """Returns True once if no packet has been queued for some time after startup, which suggests that the firewall
        rule is missing."""
        if self._monotonic() < self._warn_at_s:
            return False
        self._warn_at_s = inf
        return True

    @property
    def poll_timeout_s(self) -> float:
        """Seconds until `release_due_packets` must be called again."""
        return next(
            (max(deadline_s - self._monotonic(), 0.0) for _, deadline_s in self._held_packets.values()), HOLD_TIMEOUT_S
        )

    def close(self) -> None:
        """Releases all packets and closes the queue. Safe to call more than once."""
        if self.fileno() < 0:
            return
        self.read(release_all=True)
        self.release_due_packets(release_all=True)
        self._queue.close()


def parse_packet_tuple(prefix: bytes) -> ConntrackEntry | None:
    """Returns an entry that contains only the addresses and ports of a packet, or None if the packet has no ports or
    `prefix` is truncated before them."""
    try:
        protocol, source, destination, _, ports_offset, _, fragment_offset, _ = IP_HEADER_PARSERS[prefix[0] >> 4](
            prefix
        )
        source_port, destination_port = _PORTS.unpack_from(prefix, ports_offset)
    except MalformedPacket, struct.error, LookupError:
        return None
    if fragment_offset or protocol not in _PORT_PROTOCOLS:
        return None
    return ConntrackEntry(source, destination, source_port, destination_port, protocol=protocol)


_PACKET = 0x300
_VERDICT = 0x301
_CONFIGURE = 0x302
_BIND: Final = struct.pack(">BxH", 1, 0)
_COPY_PARAMS: Final = struct.pack(">IB", 128, 2)
"""Queue copy settings: the number of leading bytes of each packet that the agent receives, enough for its addresses and
ports."""
_FLAGS: Final = 0x5
"""NFQA_CFG_F_FAIL_OPEN, which accepts packets while the queue is full, and NFQA_CFG_F_GSO, which avoids segmenting
large packets."""
_HEADER, _PAYLOAD = 0, 1
_ATTRIBUTE_TREE: Final = {1: _HEADER, 10: _PAYLOAD}
_ACCEPT: Final = 1
_NETLINK_NO_ENOBUFS: Final = 5
"""Socket option that suppresses the ENOBUFS error when messages are lost."""
_QUEUE_IN_USE_ERRNOS: Final = frozenset({errno.EPERM, errno.EBUSY})


class QueuedPacket(NamedTuple):
    """A packet that is waiting for a verdict in an NFQUEUE."""

    packet_id: int
    """The packet's ID in the queue, which is used to release it."""
    prefix: bytes
    """The first bytes of the packet, starting at the IP header."""


class NetfilterQueue:
    """A bound NFQUEUE. `queue_number` is the number used in the firewall rule. The constructor raises `AgentError`."""

    def __init__(self, queue_number: int) -> None:
        self._resource = struct.pack(">BBH", 0, 0, queue_number)
        self._socket = open_netfilter_socket()
        self._socket.setsockopt(netlink.SOL_NETLINK, _NETLINK_NO_ENOBUFS, 1)
        flags = struct.pack(">I", _FLAGS)
        self._configure(queue_number, encode_attribute(1, _BIND))
        self._configure(queue_number, encode_attribute(2, _COPY_PARAMS))
        self._configure(queue_number, encode_attribute(3, struct.pack(">I", HELD_PACKETS_MAX)))
        self._configure(queue_number, encode_attribute(4, flags) + encode_attribute(5, flags))

    def _configure(self, queue_number: int, attributes: bytes) -> None:
        self._socket.send(netlink.encode_request(_CONFIGURE, netlink.ACKNOWLEDGE, self._resource + attributes))
        for error, _ in netlink.iter_errors(self._socket.recv(DATAGRAM_BYTES)):
            self._socket.close()
            if error in _QUEUE_IN_USE_ERRNOS:
                raise AgentError(
                    f"--hold {queue_number}: the queue is in use by another process: choose a different number"
                )
            raise AgentError(
                f"--hold {queue_number}: the kernel has no NFQUEUE support: load the nfnetlink_queue module"
            )

    def fileno(self) -> int:
        return self._socket.fileno()

    def read_packets(self, limit: int) -> Iterator[QueuedPacket]:
        """Yields up to `limit` packets that are waiting in the queue."""
        for datagram in islice(read_queued(self._socket), limit):  # the senders of lost packets will retransmit
            with suppress(MalformedMessage):
                for message in netlink.split_messages(datagram):
                    if message.kind == _PACKET and (packet := _parse_packet(message.data)) is not None:
                        yield packet

    def accept_packets(self, packet_ids: Iterable[int]) -> None:
        """Releases the given packets with an ACCEPT verdict."""
        for packet_id in packet_ids:
            verdict = self._resource + encode_attribute(2, struct.pack(">II", _ACCEPT, packet_id))
            self._socket.send(netlink.encode_request(_VERDICT, 0, verdict))

    def close(self) -> None:
        """Closes the queue. The kernel drops packets that are still queued. Later packets pass if the firewall rule has
        `bypass`."""
        self._socket.close()


def _parse_packet(message: bytes) -> QueuedPacket | None:
    """Decodes an NFQUEUE message, or returns None if it contains no packet. Raises `MalformedMessage`."""
    attributes = parse_attributes(message, netlink.HEADER_BYTES + 4, _ATTRIBUTE_TREE)
    return (
        QueuedPacket(int.from_bytes(attributes[_HEADER][:4]), attributes.get(_PAYLOAD, b""))
        if _HEADER in attributes
        else None
    )
