"""Creates the connections between users and the server, and routes their packets through the gateways."""

from __future__ import annotations

from typing import Final

from tests.sim.scheduler import World

from .gateway import Box
from .invariants import Rules
from .kernel.packet import TCP, UDP, Packet, Tuple
from .kernel.tcp_endpoints import Talk
from .sessions import Session

SERVER: Final = bytes((192, 0, 2, 80))
_USERS: Final = tuple(bytes((10, 1, 0, 2 + number)) for number in range(3))
_WAY_S: Final = 0.001
FIRST_PORT: Final = 20_000
_EXPECTED: Final = 0.1
"""Fraction of connections for which a conntrack helper has an expectation."""
_SERVICES: Final = (80, 443)


class Traffic:
    """Owns the user sessions and routes their packets. `inside_host` and `outside_host` are the gateways that have the
    virtual address on each side."""

    def __init__(self, world: World, rules: Rules) -> None:
        self._world, self._rules = world, rules
        self.sessions: list[Session] = []
        self.by_key: dict[bytes, Session] = {}
        """Flow key → the most recent connection with that key."""
        self.inside: Box | None = None
        self.outside: Box | None = None

    def begin(self, instead_of: Session | None = None) -> Session:
        """Opens a new connection. If `reuse_ports_of` is a closed connection, the new one gets its ports."""
        random, number = self._world.random, len(self.sessions)
        protocol = random.choice((TCP, TCP, TCP, UDP))
        user = random.choice(_USERS), FIRST_PORT + number
        name = f"{'tcp' if protocol == TCP else 'udp'} connection {number + 1}"
        talk = Talk(protocol, user, (SERVER, random.choice(_SERVICES)), random.getrandbits(32))
        if instead_of is not None:
            old, sequence = instead_of.talk, talk.user.sequence
            talk = Talk(old.protocol, (old.user.address, old.user.port), old.user.other, sequence)
            name = f"tcp connection {number + 1}"
            self._world.note(f"{name} reuses the ports of {instead_of}")
            instead_of.forget()
        made = Session(self._world, self, name, talk)
        self.sessions.append(made)
        self.by_key[made.key] = made
        self._rules.began(made)
        if self.inside is not None and random.random() < _EXPECTED:
            for kernel in (self.inside.netlink.kernel, self.inside.alone):
                kernel.expected.add(talk.way)
        made.begin()
        return made

    def name_of(self, way: Tuple) -> str:
        """Returns the name of the connection with this original or reply tuple."""
        port = max(way[3:])
        return next((str(each) for each in reversed(self.sessions) if each.talk.user.port == port), str(way))

    def send(self, session: Session, side: str, packet: Packet) -> None:
        """Sends a packet from `side` to the other endpoint, through a gateway that may drop it."""
        box = self.inside if side == "user" else self.outside
        if box is None or not box.up or self.by_key[session.key] is not session:
            return
        self._rules.comes(session, box)
        arrives, alone = box.forward(packet)
        self._rules.passed(session, side, box, packet, arrives is not None, alone is not None)
        if arrives is not None:
            other = "server" if side == "user" else "user"
            self._world.at(_WAY_S * self._world.chance(), None, "packet", lambda: session.receive(other, arrives))
