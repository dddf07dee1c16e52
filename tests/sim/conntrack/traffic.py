"""Creates the connections between users and the server, and routes their packets through the gateways."""

from typing import Final

from tests.sim.scheduler import Scheduler

from .gateway import GatewayHost
from .invariants import InvariantChecker
from .kernel.packet import TCP, UDP, ConntrackTuple, Packet
from .kernel.tcp_endpoints import EndpointPair
from .sessions import UserSession

SERVER: Final = bytes((192, 0, 2, 80))
_USERS: Final = tuple(bytes((10, 1, 0, 2 + number)) for number in range(3))
_LATENCY_MAX_S: Final = 0.001
FIRST_PORT: Final = 20_000
_EXPECTATION_PROBABILITY: Final = 0.1
"""Fraction of connections for which a conntrack helper has an expectation."""
_SERVER_PORTS: Final = (80, 443)


class UserTraffic:
    """Owns the user sessions and routes their packets. `inside_host` and `outside_host` are the gateways that have the
    virtual address on each side."""

    def __init__(self, scheduler: Scheduler, invariants: InvariantChecker) -> None:
        self._scheduler, self._invariants = scheduler, invariants
        self.sessions: list[UserSession] = []
        self.by_key: dict[bytes, UserSession] = {}
        """Flow key → the most recent connection with that key."""
        self.inside_host: GatewayHost | None = None
        self.outside_host: GatewayHost | None = None

    def open_connection(self, reuse_ports_of: UserSession | None = None) -> UserSession:
        """Opens a new connection. If `reuse_ports_of` is a closed connection, the new one gets its ports."""
        random, number = self._scheduler.random, len(self.sessions)
        protocol = random.choice((TCP, TCP, TCP, UDP))
        user = random.choice(_USERS), FIRST_PORT + number
        name = f"{'tcp' if protocol == TCP else 'udp'} connection {number + 1}"
        endpoints = EndpointPair(protocol, user, (SERVER, random.choice(_SERVER_PORTS)), random.getrandbits(32))
        if reuse_ports_of is not None:
            old, sequence = reuse_ports_of.endpoints, endpoints.user.sequence
            endpoints = EndpointPair(old.protocol, (old.user.address, old.user.port), old.user.peer, sequence)
            name = f"tcp connection {number + 1}"
            self._scheduler.record_trace(f"{name} reuses the ports of {reuse_ports_of}")
            reuse_ports_of.release_ports()
        session = UserSession(self._scheduler, self, name, endpoints)
        self.sessions.append(session)
        self.by_key[session.key] = session
        self._invariants.on_session_start(session)
        if self.inside_host is not None and random.random() < _EXPECTATION_PROBABILITY:
            for kernel in (self.inside_host.netlink.kernel, self.inside_host.reference_kernel):
                kernel.expectations.add(endpoints.ct_tuple)
        session.connect()
        return session

    def get_connection_name(self, ct_tuple: ConntrackTuple) -> str:
        """Returns the name of the connection with this original or reply tuple."""
        port = max(ct_tuple[3:])
        return next((str(each) for each in reversed(self.sessions) if each.endpoints.user.port == port), str(ct_tuple))

    def send(self, session: UserSession, side: str, packet: Packet) -> None:
        """Sends a packet from `side` to the other endpoint, through a gateway that may drop it."""
        host = self.inside_host if side == "user" else self.outside_host
        if host is None or not host.up or self.by_key[session.key] is not session:
            return
        self._invariants.check_timeout_after_move(session, host)
        forwarded, expected = host.forward(packet)
        self._invariants.check_verdict(session, side, host, packet, forwarded is not None, expected is not None)
        if forwarded is not None:
            receiver = "server" if side == "user" else "user"
            self._scheduler.schedule(
                _LATENCY_MAX_S * self._scheduler.random_float(),
                None,
                "packet",
                lambda: session.receive(receiver, forwarded),
            )
