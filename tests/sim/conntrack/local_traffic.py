"""Background connections in the gateway simulation: those of the gateways themselves, of containers behind them, and of
a user of a second virtual address, which may be on another gateway.

An agent must not touch the first two kinds, because no other gateway could take them over. Their invariant is that a
gateway forwards each of their packets to the same address as the same kernel without an agent. The third kind fails
over like any other connection."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Final

from tests.sim.scheduler import Scheduler, SimulationFailure

from .client import SETTLED_S
from .gateway import GatewayHost
from .invariants import InvariantChecker
from .kernel.packet import ACK, SYN, TCP, UDP, Packet
from .kernel.table import LOCAL_SERVICE_PORT
from .kernel.tcp_endpoints import EndpointPair
from .sessions import get_flow_key

SERVER: Final = bytes((192, 0, 2, 81))
CONTAINER: Final = bytes((172, 17, 0, 2))
"""The address that Docker assigns to the first container on each host."""
INBOUND_CLIENT: Final = bytes((10, 1, 0, 99))
SECOND_USER: Final = bytes((10, 1, 0, 98))
SECOND_VIPS: Final = bytes((10, 1, 0, 97)), bytes((198, 51, 100, 3))
"""The second pair of virtual addresses: the inside address and its source NAT address."""
_PORT: Final = 5060
_PORT_SPACING: Final = 1_000
"""Distance between the source ports of two connections, because NAT would remap equal ports. Only containers share a
port."""
_IDLE_TIMES_S: Final = (0.2, 1.0, 3.0, 9.0)
_MOVE_PROBABILITY: Final = 0.5


class BackgroundConnection:
    """A connection that exchanges packets at random intervals. `get_route` returns the gateways on the path from the
    user to the server, or nothing if there is currently no route."""

    def __init__(
        self,
        traffic: BackgroundTraffic,
        name: str,
        protocol: int,
        addresses: tuple[bytes, bytes, int],
        get_route: Callable[[], Sequence[GatewayHost]],
        *,
        is_replicated: bool = False,
    ) -> None:
        self._traffic, self.name, self._protocol, self._addresses, self._get_route = (
            traffic,
            name,
            protocol,
            addresses,
            get_route,
        )
        self._is_replicated = is_replicated
        """Whether the connection continues when it moves to another gateway."""
        self._port = _PORT if addresses[0] == CONTAINER else _PORT + _PORT_SPACING * next(traffic.port_slots)
        self._route: Sequence[GatewayHost] = ()
        self._translated: dict[tuple[GatewayHost, str], tuple[bytes, bytes]] = {}
        self._endpoints: EndpointPair | None = None
        self._opened_at = 0.0
        self._schedule_next()

    def _schedule_next(self) -> None:
        idle_s = self._traffic.random.choice(_IDLE_TIMES_S)
        self._traffic.scheduler.schedule(idle_s, None, "errand", self._send_next)

    def _send_next(self) -> None:
        self._schedule_next()
        route = self._get_route()
        if not route or not all(host.up for host in route):
            return
        if self._endpoints is None or (not self._is_replicated and route != self._route):
            self._connect(route)
        else:
            self._route = route
            self._exchange("user", self._endpoints.user.send(100, ACK))

    def _connect(self, route: Sequence[GatewayHost]) -> None:
        """Opens a new connection. UDP reuses its source port, as SIP and VPNs do."""
        source, server, port = self._addresses
        self._port += self._protocol == TCP
        self._route, self._opened_at = route, self._traffic.scheduler.now
        self._translated.clear()
        endpoints = self._endpoints = EndpointPair(
            self._protocol, (source, self._port), (server, port), self._port * 1_000
        )
        first = endpoints.user.send(flags=SYN) if self._protocol == TCP else endpoints.user.send(100, 0)
        self._exchange("user", first)

    def _exchange(self, side: str, packet: Packet | None) -> None:
        """Sends a packet and all replies that it triggers."""
        while packet is not None and self._endpoints is not None:
            delivered = self._forward(side, packet)
            if delivered is None:
                self._endpoints = None  # reconnect next time
                return
            side = "server" if side == "user" else "user"
            packet = self._endpoints.end(side).receive(delivered)

    def _forward(self, side: str, packet: Packet | None) -> Packet | None:
        invariants = self._traffic.invariants
        for host in self._route if side == "user" else reversed(self._route):
            assert packet is not None
            actual, expected = host.forward(packet)
            if invariants.was_recently_full(host):
                return None
            if expected is not None and actual is None:
                raise SimulationFailure(
                    f"{host.name} dropped a packet of {self.name} that it would forward without an agent"
                )
            if actual is None:
                self._check_drop(host)
                return None
            if not self._is_replicated and expected is not None and actual[:3] != expected[:3]:
                mismatch = " instead of ".join(
                    f"from {each.source.hex()} to {each.destination.hex()}" for each in (actual, expected)
                )
                raise SimulationFailure(
                    f"{host.name} forwarded {self.name} {mismatch}, unlike a kernel without an agent"
                )
            packet = actual
        return packet

    def _check_drop(self, host: GatewayHost) -> None:
        """Fails if a gateway dropped a replicated TCP connection although it had time to receive its flow."""
        assert self._endpoints is not None
        known_s = self._traffic.scheduler.now - host.site.stored_since.get(
            get_flow_key(self._endpoints), self._traffic.scheduler.now
        )
        available_s = min(self._traffic.second_vip_age_s, self._traffic.invariants.get_connected_s(host), known_s)
        if self._is_replicated and self._protocol == TCP and available_s > SETTLED_S:
            raise SimulationFailure(
                f"{host.name} dropped a packet of {self.name} although it had time to install the flow"
            )


class BackgroundTraffic:
    """Starts the background connections and moves the second virtual address. `get_active_host` returns the gateway
    that has the first virtual address."""

    def __init__(
        self,
        scheduler: Scheduler,
        invariants: InvariantChecker,
        hosts: Sequence[GatewayHost],
        random: Random,
        get_active_host: Callable[[], GatewayHost | None],
    ) -> None:
        self.scheduler, self.invariants, self.hosts, self.random, self.get_active_host = (
            scheduler,
            invariants,
            hosts,
            random,
            get_active_host,
        )
        self.second_host: GatewayHost | None = None
        """The gateway that has the second virtual address."""
        self._moved_at = 0.0
        self.port_slots = count(1)

    @property
    def second_vip_age_s(self) -> float:
        """Time since the second virtual address last moved."""
        return self.scheduler.now - self._moved_at

    def start(self, *, with_second: bool) -> None:
        """Starts some connections of each kind."""
        for number, host in enumerate(self.hosts):
            own_address = next(iter(host.static_addresses))
            protocol = self.random.choice((TCP, UDP))
            BackgroundConnection(
                self, f"a container behind {host.name}", protocol, (CONTAINER, SERVER, _PORT), partial(tuple, [host])
            )
            if number < 2:
                for kind in (TCP, UDP):
                    inbound_addresses = (INBOUND_CLIENT, own_address, LOCAL_SERVICE_PORT)
                    BackgroundConnection(
                        self,
                        f"a connection to {host.name}",
                        kind,
                        inbound_addresses,
                        partial(self._get_local_route, host, inbound=True),
                    )
                    BackgroundConnection(
                        self,
                        f"a connection from {host.name}",
                        kind,
                        (own_address, SERVER, 443),
                        partial(self._get_local_route, host),
                    )
        if with_second:
            addresses = SECOND_USER, SERVER, 443
            BackgroundConnection(
                self, "a user of the second address", TCP, addresses, self._get_second_vip_route, is_replicated=True
            )
            self.move_second_vips(self.hosts[-1])
            self._schedule_move()

    def _get_local_route(self, host: GatewayHost, *, inbound: bool = False) -> Sequence[GatewayHost]:
        """Returns the route from `host` to the server, which includes the active gateway if that is a different one.
        With `inbound`, returns the route from a user to `host`."""
        active_host = self.get_active_host()
        if active_host is None or active_host is host:
            return () if active_host is None else (host,)
        return (active_host, host) if inbound else (host, active_host)

    def _get_second_vip_route(self) -> Sequence[GatewayHost]:
        return (self.second_host,) if self._is_second_vip_held and self.second_host is not None else ()

    @property
    def _is_second_vip_held(self) -> bool:
        """Whether a gateway received the second virtual addresses and has not lost power since."""
        return self.second_host is not None and SECOND_VIPS[0] in self.second_host.virtual_addresses

    def move_second_vips(self, target: GatewayHost) -> None:
        """Moves the second virtual addresses to `target`."""
        if self._is_second_vip_held and self.second_host is not None:
            self.second_host.set_addresses(False, SECOND_VIPS)
        target.set_addresses(True, SECOND_VIPS)
        self.second_host, self._moved_at = target, self.scheduler.now
        self.scheduler.record_trace(f"{target.name} has the second virtual addresses")

    def _schedule_move(self) -> None:
        self.scheduler.schedule(self.random.choice((5.0, 20.0, 60.0)), None, "second", self._maybe_move)

    def _maybe_move(self) -> None:
        self._schedule_move()
        others = [host for host in self.hosts if host.up and host is not self.second_host]
        if others and (not self._is_second_vip_held or self.random.random() < _MOVE_PROBABILITY):
            self.move_second_vips(self.random.choice(others))
