"""Resets both ends of a TCP connection that was cut, even if they only wait for data.

A host accepts a reset only with the exact sequence number, which conntrack does not reveal. The agent therefore sends a
*probe*: an empty segment in the name of the other end, with an arbitrary sequence number. The host responds with an
acknowledgment (RFC 9293, section 3.10.7.4), from which an nftables rule derives a valid reset. The first probe adds the
connection to the set that this rule matches (ruleset.py), so the host's next packet gets the reset even if a firewall
drops the probe.

Probes are repeated, because a backend may be unreachable for now, and a client's response may still be routed to a dead
gateway. A Linux NAT passes a probe only if both of its numbers are behind the connection's, and responds to any other
with a reset of its own. A repetition therefore has one probe for each combination of halves of the sequence space. Once
the last of them has caused a reset, the rules refuse further repetitions.

Never probe a connection that may be alive: the reset of such a NAT would close its entries."""

import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import cycle
from typing import Final, NamedTuple

from rocinante.agents.conntrack.constants import FINAL_FLUSH_S
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.gateway import constants

_HALF_SEQUENCE_SPACE: Final = 1 << 31
PROBE_SEQUENCES: Final = (0x526F6369, 0x526F6369 + _HALF_SEQUENCE_SPACE)
REPEATED_PROBE_ACKS: Final = (1, 2, 3 + _HALF_SEQUENCE_SPACE, 4 + _HALF_SEQUENCE_SPACE)
"""A first probe has 0. A probe's acknowledgment number becomes the sequence number of the reset that it causes."""
_SEGMENT: Final = struct.Struct(">HHIIBBHHH")
_IPV4_HEADER: Final = struct.Struct(">BxH4xBBxx4s4s")
_IPV6_HEADER: Final = struct.Struct(">B3xHBB16s16s")
_DATA_OFFSET: Final = _SEGMENT.size // 4 << 4
_ACK: Final = 0x10
_HOP_LIMIT: Final = 64
_FAMILIES: Final = {4: socket.AF_INET, 16: socket.AF_INET6}
_SEND_TIMEOUT_S: Final = 0.01
"""Time for which a probe waits for buffer space. Probes for clients that do not respond to ARP can use all of it."""
_SO_SNDBUFFORCE: Final = 32
_REPEAT_TICK_S: Final = 0.05


class Probe(NamedTuple):
    source: bytes
    destination: bytes
    source_port: int
    destination_port: int
    is_repeated: bool = False


class ProbeSchedule:
    """The probes that must be repeated, in one queue for each attempt. Takes the time as an argument."""

    def __init__(self) -> None:
        self._queues: list[deque[tuple[float, Probe]]] = [deque() for _ in constants.RESET_PAUSES_S]
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def add(self, probe: Probe, now_s: float, attempt: int = 0) -> None:
        if attempt < len(self._queues) and self._size < constants.RESET_CONNECTIONS_MAX:
            self._queues[attempt].append((now_s + constants.RESET_PAUSES_S[attempt], probe))
            self._size += 1

    def repeat_due(self, send: Callable[[Probe], Probe | None], now_s: float, limit: int) -> None:
        """Sends up to `limit` probes. `send` returns the one for the next attempt, if any."""
        for attempt, queue in enumerate(self._queues):
            while limit and queue and queue[0][0] <= now_s:
                limit -= 1
                self._size -= 1
                if probe := send(queue.popleft()[1]):
                    self.add(probe, now_s, attempt + 1)


class ProbeQueue:
    """Decides when each probe is sent. Takes the time as an argument.

    `send` raises PermissionError if the rules refuse a probe, and another OSError if there is no route. One thread
    calls `send_next`, and any thread may call the other methods."""

    def __init__(self, send: Callable[[Probe], object]) -> None:
        self._send = send
        self._clients: deque[ConntrackEntry] = deque(maxlen=constants.RESET_CONNECTIONS_MAX)
        self._backends: deque[ConntrackEntry] = deque(maxlen=constants.RESET_CONNECTIONS_MAX)
        """The connections whose client, or whose backend, has not been sent a probe yet."""
        self._schedule = ProbeSchedule()

    @property
    def is_empty(self) -> bool:
        return not (self._clients or self._backends or self._schedule)

    def add(self, entries: Collection[ConntrackEntry]) -> None:
        """Queues the probes of connections that have no entry any more. A stray, which has no reply tuple, gets a
        single one, because its address may be forged."""
        self._clients.extend(entries)
        self._backends.extend([entry for entry in entries if entry.reply_source])

    def send_next(self, now_s: float) -> bool:
        """Sends the next first probe and returns True, or else repeats a limited number of those that are due."""
        if self._clients:
            entry = self._clients.popleft()
            probe, is_repeatable = _make_client_probe(entry), bool(entry.reply_source)
        elif self._backends:
            probe, is_repeatable = _make_backend_probe(self._backends.popleft()), True
        else:
            self._schedule.repeat_due(self._attempt, now_s, int(constants.RESET_REPEATS_PER_S * _REPEAT_TICK_S))
            return False
        if (repetition := self._attempt(probe)) and is_repeatable:
            self._schedule.add(repetition, now_s)
        return True

    def _attempt(self, probe: Probe) -> Probe | None:
        """Returns the probe for the next attempt, if one is needed."""
        try:
            self._send(probe)
        except PermissionError:  # the connection has ended, or the firewall forbids the probe
            return None
        except OSError:  # the rules have not seen it
            return probe
        return probe._replace(is_repeated=True)


def _make_client_probe(entry: ConntrackEntry) -> Probe:
    return Probe(entry.destination, entry.source, entry.destination_port, entry.source_port)


def _make_backend_probe(entry: ConntrackEntry) -> Probe:
    return Probe(entry.reply_destination, entry.reply_source, entry.reply_destination_port, entry.reply_source_port)


class ResetSender:
    """Sends probes on a thread of its own, so that a large cut delays neither replication nor the next plan. The
    methods are thread-safe, and those of `ProbeQueue` describe them."""

    def __init__(self) -> None:
        self._queue = ProbeQueue(self._send)
        self._wakeup = threading.Event()
        self._is_closed = False
        self._sockets: dict[int, socket.socket] = {}
        for size, family in _FAMILIES.items():
            try:
                self._sockets[size] = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
            except OSError:
                continue  # IPv6 may be disabled
            self._sockets[size].settimeout(_SEND_TIMEOUT_S)
            with suppress(PermissionError):  # in a user namespace
                self._sockets[size].setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, constants.RESET_BUFFER_BYTES)
        self._thread = threading.Thread(target=self._send_probes, name="tcp-reset", daemon=True)
        self._thread.start()

    @property
    def is_permitted(self) -> bool:
        """Whether the process may send raw packets."""
        return bool(self._sockets)

    def submit(self, entries: Collection[ConntrackEntry]) -> None:
        self._queue.add(entries)
        self._wakeup.set()

    def close(self) -> None:
        """Sends the probes that are due for a limited time, and closes the sockets."""
        self._is_closed = True
        self._wakeup.set()
        self._thread.join(FINAL_FLUSH_S)
        for sock in self._sockets.values():
            sock.close()

    def _send_probes(self) -> None:
        while True:
            is_last_round = self._is_closed
            while self._queue.send_next(time.monotonic()):
                pass
            if is_last_round:
                return
            self._wakeup.wait(None if self._queue.is_empty else _REPEAT_TICK_S)
            self._wakeup.clear()

    def _send(self, probe: Probe) -> None:
        if (sock := self._sockets.get(len(probe.source))) is None:
            raise PermissionError("no raw socket")
        numbers = zip(cycle(PROBE_SEQUENCES), REPEATED_PROBE_ACKS if probe.is_repeated else (0,))
        for sequence, ack in numbers:
            sock.sendto(encode_probe(probe, sequence, ack), (socket.inet_ntop(sock.family, probe.destination), 0))


def encode_probe(probe: Probe, sequence: int, ack: int) -> bytes:
    """Encodes the IP packet of a probe. The kernel completes an IPv4 header."""
    source, destination = probe.source, probe.destination
    fields = probe.source_port, probe.destination_port, sequence, ack, _DATA_OFFSET, _ACK, 0
    # The ones' complement sum of 16-bit words is the remainder of a division by 0xFFFF.
    total = int.from_bytes(source + destination + _SEGMENT.pack(*fields, 0, 0)) + socket.IPPROTO_TCP + _SEGMENT.size
    segment = _SEGMENT.pack(*fields, -total % 0xFFFF, 0)
    if len(source) == 4:
        size = _IPV4_HEADER.size + _SEGMENT.size
        return _IPV4_HEADER.pack(0x45, size, _HOP_LIMIT, socket.IPPROTO_TCP, source, destination) + segment
    return _IPV6_HEADER.pack(0x60, _SEGMENT.size, socket.IPPROTO_TCP, _HOP_LIMIT, source, destination) + segment
