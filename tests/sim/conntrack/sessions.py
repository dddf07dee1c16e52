"""Simulated user connections, which retransmit each packet indefinitely until it is acknowledged."""

import struct
from collections import deque
from typing import TYPE_CHECKING, Final

from tests.sim.scheduler import Scheduler

from .client import SETTLED_S
from .kernel.packet import ACK, FIN, RST, SYN, TCP, Packet
from .kernel.tcp_endpoints import EndpointPair

if TYPE_CHECKING:
    from .gateway import GatewayHost
    from .traffic import UserTraffic

RETRANSMIT_S: Final = 1.0
RETRANSMIT_S_MAX: Final = 8.0
_KEY: Final = struct.Struct(">HBB4s4sHH")
_IDLE_TIMES_S: Final = (0.01, 0.1, 0.5, 2.0, 2.0, 10.0, 45.0, 100.0)
_DOWNLOAD: Final = (60_000,) * 6
_TRAFFIC_PATTERNS: Final[tuple[tuple[tuple[str, int], ...], ...]] = (
    (("user", 200), ("server", 1_400)),
    (("user", 200), ("server", 1_400)),
    (("server", 100), ("user", 100)),
    (("user", 100), *(("server", length) for length in _DOWNLOAD)),
    tuple(("user", length) for length in _DOWNLOAD),
)


def get_flow_key(endpoints: EndpointPair) -> bytes:
    """Returns the key of a connection's flow in the cluster (see docs/internals/flow-format.md)."""
    user, (server, port) = endpoints.user, endpoints.user.peer
    low, high = sorted(((user.address, user.port), (server, port)))
    return _KEY.pack(0, 4, endpoints.protocol, low[0], high[0], low[1], high[1])


class UserSession:
    """One TCP or UDP connection between a user and the server, from its first packet to its last."""

    def __init__(self, scheduler: Scheduler, traffic: UserTraffic, name: str, endpoints: EndpointPair) -> None:
        self.scheduler, self._traffic, self.name, self.endpoints = scheduler, traffic, name, endpoints
        self._send_queue: deque[tuple[str, int, int]] = deque()
        """Segments to send, as (sender, length, flags)."""
        self._is_pausing = False
        self.started_at = scheduler.now
        self.opened_at: float | None = None
        """Time at which the connection became open on both endpoints."""
        self.closed_at: float | None = None
        """Time at which an endpoint closed or reset the connection."""
        self.cut_at: float | None = None
        """Time at which an operator cut the connection."""
        self.cut_host: GatewayHost | None = None
        """The gateway in whose kernel the connection was cut."""
        self.is_deleted = False
        """Whether that was `conntrack -D`, which ends the record like a close."""
        self.is_cut_missed = False
        """Whether another gateway was disconnected then."""
        self.seq_adjusted_at: float | None = None
        """Time since which the connection's sequence numbers have been adjusted."""
        self.seq_adjust_position = b""
        """The sequence number at which the adjustment starts."""
        self.progress_at = scheduler.now
        """Time at which an endpoint last received new data or an acknowledgment."""
        self.key = get_flow_key(endpoints)
        """The key of the connection's flow in the cluster."""

    def __str__(self) -> str:
        return self.name

    @property
    def is_alive(self) -> bool:
        return self.opened_at is not None and self.closed_at is None and self.cut_at is None

    @property
    def can_reuse_ports(self) -> bool:
        """Whether the TCP connection was cut or closed by both endpoints long enough ago for all gateways to know."""
        if self.endpoints.protocol != TCP:
            return False
        ended_at = self.cut_at or self.closed_at
        return (
            ended_at is not None
            and ended_at < self.scheduler.now - SETTLED_S
            and (self.cut_at is not None or not self.has_pending)
        )

    @property
    def has_pending(self) -> bool:
        """Whether a segment is unacknowledged or waiting to be sent."""
        return bool(self.endpoints.user.unacked or self.endpoints.server.unacked or self._send_queue)

    @property
    def is_idle(self) -> bool:
        """Whether the connection is idle, with no packets in flight."""
        return self._is_pausing and not self.has_pending and self.progress_at < self.scheduler.now - 0.01

    def connect(self) -> None:
        flags, length = (SYN, 0) if self.endpoints.protocol == TCP else (0, 100)
        self._send("user", self.endpoints.user.send(length, flags))

    def send_request(self) -> None:
        """Starts a request and its response, unless an exchange is already in progress."""
        if self.endpoints.protocol != TCP:  # a server gets no response from a user whose entry has expired
            self.endpoints.server.unacked = self.endpoints.user.unacked = None
            self._send_queue.clear()
        if not self.has_pending:
            self._send_queue += (("user", 100, ACK), ("server", 100, ACK))
        self._send_next()

    def close(self, *, reset: bool = False) -> None:
        """Closes a TCP connection from the user's side, with a FIN exchange or a reset."""
        if self.endpoints.protocol != TCP or self.closed_at is not None:
            return
        self.closed_at = self.scheduler.now
        self.scheduler.record_trace(f"{self} is {'reset' if reset else 'closed'}")
        if reset:
            self._send_queue.clear()
            self.endpoints.user.unacked = self.endpoints.server.unacked = None
            self._traffic.send(self, "user", self.endpoints.user.send(flags=RST | ACK))
        else:
            self._send_queue += (("user", 0, FIN | ACK), ("server", 0, FIN | ACK))
            self._send_next()

    def release_ports(self) -> None:
        """Discards all pending segments so that another connection can reuse the ports."""
        self._send_queue.clear()
        self.endpoints.user.unacked = self.endpoints.server.unacked = None
        self.closed_at = self.closed_at or self.scheduler.now

    def receive(self, side: str, packet: Packet) -> None:
        """Delivers a packet to the endpoint `side` and sends its reply."""
        endpoint = self.endpoints.end(side)
        unacked, received = endpoint.unacked, endpoint.received_bytes
        reply = endpoint.receive(packet)
        if reply is not None:
            if reply is endpoint.unacked:
                self._send(side, reply)
            else:
                self._traffic.send(self, side, reply)
        if self.opened_at is None and self.endpoints.user.open and self.endpoints.server.open:
            self.opened_at = self.scheduler.now
        if endpoint.unacked is not unacked or endpoint.received_bytes != received:
            self.progress_at = self.scheduler.now
        self._send_next()

    def _send_next(self) -> None:
        """Sends the next segment if the previous one has been acknowledged."""
        if self.endpoints.user.unacked or self.endpoints.server.unacked:
            return
        if self._send_queue:
            side, length, flags = self._send_queue.popleft()
            self._send(side, self.endpoints.end(side).send(length, flags))
        elif self.closed_at is None and self.opened_at is not None and not self._is_pausing:
            self._is_pausing = True
            self.scheduler.schedule(self.scheduler.random.choice(_IDLE_TIMES_S), None, "talk", self._resume_traffic)

    def _resume_traffic(self) -> None:
        self._is_pausing = False
        if self.closed_at is None and not self.has_pending:
            self._send_queue += (
                (side, length, ACK) for side, length in self.scheduler.random.choice(_TRAFFIC_PATTERNS)
            )
        self._send_next()

    def _send(self, side: str, packet: Packet) -> None:
        self._traffic.send(self, side, packet)
        self.scheduler.schedule(RETRANSMIT_S, None, "again", lambda: self._retransmit(side, packet, RETRANSMIT_S))

    def _retransmit(self, side: str, packet: Packet, timeout_s: float) -> None:
        endpoint = self.endpoints.end(side)
        if endpoint.unacked is not packet:
            return
        self._traffic.send(
            self, side, packet._replace(acknowledged=endpoint.expected_sequence) if packet.flags & ACK else packet
        )
        timeout_s = min(2 * timeout_s, RETRANSMIT_S_MAX)
        self.scheduler.schedule(timeout_s, None, "again", lambda: self._retransmit(side, packet, timeout_s))
