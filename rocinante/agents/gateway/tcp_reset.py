"""Resets both ends of a TCP connection that was cut, even if they only wait for data.

A host accepts a reset only with the exact sequence number, which conntrack does not reveal. The agent therefore sends a
*probe*: an empty segment in the name of the other end, with an arbitrary sequence number. The host responds with an
acknowledgment (RFC 9293, section 3.10.7.4), from which an nftables rule derives a valid reset. The first probe adds the
connection to the set that this rule matches (ruleset.py), so the host's next packet gets the reset even if a firewall
drops the probe.

Probes are repeated, because a backend may be unreachable for now, and a client's response may still be routed to a dead
gateway. Once a host has confirmed the end with a reset of its own, the rules refuse the next probe.

A *keepalive* is a probe that the rules ignore, for a connection that has an entry. Only a host that has closed the
connection responds with a reset, which then closes the entry."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from rocinante.agents.conntrack.constants import FINAL_FLUSH_S
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.gateway import constants

PROBE_SEQUENCE: Final = 0x526F6369
_KEEPALIVE_SEQUENCE: Final = PROBE_SEQUENCE + 1
_HALF_SEQUENCE_SPACE: Final = 1 << 31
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
    is_for_client: bool = False
    sequence: int = PROBE_SEQUENCE
    keepalive_ack: int = 0
    """Becomes the sequence number of the reset, which conntrack drops in one half of the sequence space."""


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
        self._delayed: deque[tuple[float, Probe]] = deque(maxlen=constants.RESET_CONNECTIONS_MAX)
        self._schedule = ProbeSchedule()
        self._keepalives = deque[Probe](maxlen=constants.RESET_CONNECTIONS_MAX)
        self._confirmations: deque[Probe] = deque(maxlen=constants.RESET_CONNECTIONS_MAX)

    @property
    def is_empty(self) -> bool:
        return not (self._clients or self._backends or self._delayed or self._schedule or self._keepalives)

    def add(self, entries: Collection[ConntrackEntry], now_s: float, *, delays_backends: bool = False) -> None:
        """Queues the probes of connections that have no entry any more.

        A stray, which has no reply tuple, gets a single one, because its address may be forged. A backend's response
        can arrive here although another gateway carries the client's packets, so `delays_backends` first lets that
        gateway restore the entry."""
        self._clients.extend(entries)
        backends = [entry for entry in entries if entry.reply_source]
        if delays_backends:
            self._delayed.extend([(now_s + constants.DELAYED_PROBE_S, _make_backend_probe(item)) for item in backends])
        else:
            self._backends.extend(backends)

    def add_keepalives(self, entries: Iterable[ConntrackEntry], attempt: int) -> None:
        probes = (make(entry) for entry in entries for make in (_make_client_probe, _make_backend_probe))
        ack = attempt % 2 * _HALF_SEQUENCE_SPACE
        self._keepalives.extend([probe._replace(sequence=_KEEPALIVE_SEQUENCE, keepalive_ack=ack) for probe in probes])

    def cancel_repetitions(self) -> None:
        """Call it before the rules are replaced. They then refuse every repetition, which would confirm nothing."""
        self._schedule = ProbeSchedule()

    def take_confirmations(self) -> list[ConntrackEntry]:
        """Returns the original tuples of the connections whose clients have closed them since the last call."""
        probes = [self._confirmations.popleft() for _ in range(len(self._confirmations))]
        return [
            ConntrackEntry(
                probe.destination, probe.source, probe.destination_port, probe.source_port, protocol=socket.IPPROTO_TCP
            )
            for probe in probes
        ]

    def send_next(self, now_s: float) -> bool:
        """Sends the next first probe and returns True, or else repeats a limited number of those that are due."""
        schedule = self._schedule  # `cancel_repetitions` may replace it
        if self._clients:
            entry = self._clients.popleft()
            probe, is_repeatable = _make_client_probe(entry), bool(entry.reply_source)
        elif self._backends:
            probe, is_repeatable = _make_backend_probe(self._backends.popleft()), True
        elif self._delayed and self._delayed[0][0] <= now_s:
            probe, is_repeatable = self._delayed.popleft()[1], True
        elif self._keepalives:
            probe, is_repeatable = self._keepalives.popleft(), False
        else:
            schedule.repeat_due(
                partial(self._attempt, schedule), now_s, int(constants.RESET_REPEATS_PER_S * _REPEAT_TICK_S)
            )
            return False
        if (repetition := self._attempt(schedule, probe)) and is_repeatable:
            schedule.add(repetition, now_s)
        return True

    def _attempt(self, schedule: ProbeSchedule, probe: Probe) -> Probe | None:
        """Returns the probe for the next attempt, if one is needed."""
        try:
            self._send(probe)
        except PermissionError:  # the connection has ended, or the firewall forbids the probe
            if probe.is_repeated and probe.is_for_client and schedule is self._schedule:
                self._confirmations.append(probe)
            return None
        except OSError:  # the rules have not seen it
            return probe
        return probe._replace(is_repeated=True)


def _make_client_probe(entry: ConntrackEntry) -> Probe:
    return Probe(entry.destination, entry.source, entry.destination_port, entry.source_port, is_for_client=True)


def _make_backend_probe(entry: ConntrackEntry) -> Probe:
    return Probe(entry.reply_destination, entry.reply_source, entry.reply_destination_port, entry.reply_source_port)


class ResetSender:
    """Sends probes on a thread of its own, so that a large cut delays neither replication nor the next plan. The
    methods are thread-safe, and those of `ProbeQueue` describe them."""

    def __init__(self) -> None:
        self._queue = ProbeQueue(self._send)
        self.cancel_repetitions = self._queue.cancel_repetitions
        self.take_confirmations = self._queue.take_confirmations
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

    def submit(self, entries: Collection[ConntrackEntry], *, delays_backends: bool = False) -> None:
        self._queue.add(entries, time.monotonic(), delays_backends=delays_backends)
        self._wakeup.set()

    def submit_keepalives(self, entries: Iterable[ConntrackEntry], attempt: int) -> None:
        self._queue.add_keepalives(entries, attempt)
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
        sock.sendto(encode_probe(probe), (socket.inet_ntop(sock.family, probe.destination), 0))


def encode_probe(probe: Probe) -> bytes:
    """Encodes the IP packet of a probe. The kernel completes an IPv4 header."""
    source, destination = probe.source, probe.destination
    ack = probe.keepalive_ack or probe.is_repeated
    fields = probe.source_port, probe.destination_port, probe.sequence, ack, _DATA_OFFSET, _ACK, 0
    # The ones' complement sum of 16-bit words is the remainder of a division by 0xFFFF.
    total = int.from_bytes(source + destination + _SEGMENT.pack(*fields, 0, 0)) + socket.IPPROTO_TCP + _SEGMENT.size
    segment = _SEGMENT.pack(*fields, -total % 0xFFFF, 0)
    if len(source) == 4:
        size = _IPV4_HEADER.size + _SEGMENT.size
        return _IPV4_HEADER.pack(0x45, size, _HOP_LIMIT, socket.IPPROTO_TCP, source, destination) + segment
    return _IPV6_HEADER.pack(0x60, _SEGMENT.size, socket.IPPROTO_TCP, _HOP_LIMIT, source, destination) + segment
