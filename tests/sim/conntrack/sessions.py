"""Simulated user connections, which retransmit each packet indefinitely until it is acknowledged."""

from __future__ import annotations

import struct
from collections import deque
from typing import TYPE_CHECKING, Final

from tests.sim.scheduler import World

from .client import SETTLED_S
from .kernel.packet import ACK, FIN, RST, SYN, TCP, Packet
from .kernel.tcp_endpoints import Talk

if TYPE_CHECKING:
    from .gateway import Box
    from .traffic import Traffic

AGAIN_S: Final = 1.0
AGAIN_S_MAX: Final = 8.0
_KEY: Final = struct.Struct(">HBB4s4sHH")
_RESTS_S: Final = (0.01, 0.1, 0.5, 2.0, 2.0, 10.0, 45.0, 100.0)
_DOWNLOAD: Final = (60_000,) * 6
_PLANS: Final[tuple[tuple[tuple[str, int], ...], ...]] = (
    (("user", 200), ("server", 1_400)),
    (("user", 200), ("server", 1_400)),
    (("server", 100), ("user", 100)),
    (("user", 100), *(("server", length) for length in _DOWNLOAD)),
    tuple(("user", length) for length in _DOWNLOAD),
)


def key_of(talk: Talk) -> bytes:
    """Returns the key of a connection's flow in the cluster (see docs/internals/flow-format.md)."""
    user, (server, port) = talk.user, talk.user.other
    one, other = sorted(((user.address, user.port), (server, port)))
    return _KEY.pack(0, 4, talk.protocol, one[0], other[0], one[1], other[1])


class Session:
    """One TCP or UDP connection between a user and the server, from its first packet to its last."""

    def __init__(self, world: World, traffic: Traffic, name: str, talk: Talk) -> None:
        self.world, self._traffic, self.name, self.talk = world, traffic, name, talk
        self._plan: deque[tuple[str, int, int]] = deque()
        """Segments to send, as (sender, length, flags)."""
        self._rests = False
        self.began_at = world.now
        self.opened_at: float | None = None
        """Time at which the connection became open on both endpoints."""
        self.over_at: float | None = None
        """Time at which an endpoint closed or reset the connection."""
        self.cut_at: float | None = None
        """Time at which an operator cut the connection."""
        self.cut_in: Box | None = None
        """The gateway in whose kernel the connection was cut."""
        self.is_cut_unsaid = False
        """Whether the cut caused no conntrack event, because the entry is older than the agent."""
        self.is_cut_missed = False
        """Whether the cluster recorded a normal close instead of the cut, while another gateway was disconnected."""
        self.helped_at: float | None = None
        """Time since which the connection's sequence numbers have been adjusted."""
        self.moved_from = b""
        """The sequence number at which the adjustment starts."""
        self.progress_at = world.now
        """Time at which an endpoint last received new data or an acknowledgment."""
        self.key = key_of(talk)
        """The key of the connection's flow in the cluster."""

    def __str__(self) -> str:
        return self.name

    @property
    def lives(self) -> bool:
        return self.opened_at is not None and self.over_at is None and self.cut_at is None

    @property
    def is_done(self) -> bool:
        """Whether the TCP connection was cut or closed by both endpoints long enough ago for all gateways to know."""
        if self.talk.protocol != TCP:
            return False
        at = self.cut_at or self.over_at
        return at is not None and at < self.world.now - SETTLED_S and (self.cut_at is not None or not self.waits)

    @property
    def waits(self) -> bool:
        """Whether a segment is unacknowledged or waiting to be sent."""
        return bool(self.talk.user.waiting or self.talk.server.waiting or self._plan)

    @property
    def is_still(self) -> bool:
        """Whether the connection is idle, with no packets in flight."""
        return self._rests and not self.waits and self.progress_at < self.world.now - 0.01

    def begin(self) -> None:
        flags, length = (SYN, 0) if self.talk.protocol == TCP else (0, 100)
        self._send("user", self.talk.user.send(length, flags))

    def ask(self) -> None:
        """Starts a request and its response, unless an exchange is already in progress."""
        if self.talk.protocol != TCP:  # a server gets no response from a user whose entry has expired
            self.talk.server.waiting = self.talk.user.waiting = None
            self._plan.clear()
        if not self.waits:
            self._plan += (("user", 100, ACK), ("server", 100, ACK))
        self._go_on()

    def close(self, *, reset: bool = False) -> None:
        """Closes a TCP connection from the user's side, with a FIN exchange or a reset."""
        if self.talk.protocol != TCP or self.over_at is not None:
            return
        self.over_at = self.world.now
        self.world.note(f"{self} is {'reset' if reset else 'closed'}")
        if reset:
            self._plan.clear()
            self.talk.user.waiting = self.talk.server.waiting = None
            self._traffic.send(self, "user", self.talk.user.send(flags=RST | ACK))
        else:
            self._plan += (("user", 0, FIN | ACK), ("server", 0, FIN | ACK))
            self._go_on()

    def forget(self) -> None:
        """Discards all pending segments so that another connection can reuse the ports."""
        self._plan.clear()
        self.talk.user.waiting = self.talk.server.waiting = None
        self.over_at = self.over_at or self.world.now

    def receive(self, side: str, packet: Packet) -> None:
        """Delivers a packet to the endpoint `side` and sends its reply."""
        end = self.talk.end(side)
        waited, received = end.waiting, end.received_bytes
        answer = end.receive(packet)
        if answer is not None:
            if answer is end.waiting:
                self._send(side, answer)
            else:
                self._traffic.send(self, side, answer)
        if self.opened_at is None and self.talk.user.open and self.talk.server.open:
            self.opened_at = self.world.now
        if end.waiting is not waited or end.received_bytes != received:
            self.progress_at = self.world.now
        self._go_on()

    def _go_on(self) -> None:
        """Sends the next segment if the previous one has been acknowledged."""
        if self.talk.user.waiting or self.talk.server.waiting:
            return
        if self._plan:
            side, length, flags = self._plan.popleft()
            self._send(side, self.talk.end(side).send(length, flags))
        elif self.over_at is None and self.opened_at is not None and not self._rests:
            self._rests = True
            self.world.at(self.world.random.choice(_RESTS_S), None, "talk", self._rested)

    def _rested(self) -> None:
        self._rests = False
        if self.over_at is None and not self.waits:
            self._plan += ((side, length, ACK) for side, length in self.world.random.choice(_PLANS))
        self._go_on()

    def _send(self, side: str, packet: Packet) -> None:
        self._traffic.send(self, side, packet)
        self.world.at(AGAIN_S, None, "again", lambda: self._again(side, packet, AGAIN_S))

    def _again(self, side: str, packet: Packet, rest_s: float) -> None:
        end = self.talk.end(side)
        if end.waiting is not packet:
            return
        self._traffic.send(self, side, packet._replace(acknowledged=end.expected) if packet.flags & ACK else packet)
        rest_s = min(2 * rest_s, AGAIN_S_MAX)
        self.world.at(rest_s, None, "again", lambda: self._again(side, packet, rest_s))
