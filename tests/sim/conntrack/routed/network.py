"""The datacenters, the paths between their hosts, and the routes that their routers select.

A router prefers the longest prefix, then the shortest AS path, and spreads flows over equal paths by a hash. Each step
of a route's metric adds three hops (docs/examples/bird.conf), and the WAN adds one. The clients' provider chooses among
the datacenters in the same way, and breaks ties by `Network.preference`."""

from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Final

from rocinante.agents.balancer.serving import RouteMetric
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend, format_address

from .firewall import SERVICE_ADDRESS, SERVICE_PORT
from .links import LinkedCluster
from .status import StatusCluster

if TYPE_CHECKING:
    from .host import RoutedGateway

_PATH_LENGTHS: Final = {1: 0, 2: 3, 3: 6, RouteMetric.EVACUATED: 8, 4: 9, RouteMetric.DROPPING: 11}
"""What the manual's bird.conf prepends for each metric."""


@dataclass(eq=False, repr=False)
class Datacenter:
    name: str
    number: int
    flows: LinkedCluster
    status: StatusCluster
    services: dict[str, ServiceConfig] = field(default_factory=dict)
    servers: list[Server] = field(default_factory=list)
    rejects_requests: bool = False
    rejects_responses: bool = False
    """Whether its uplink responds with a reset to the segments of a connection whose SYN it has not seen."""

    def __repr__(self) -> str:
        return self.name


@dataclass(eq=False, repr=False)
class Server:
    """The host of one TCP and one UDP backend."""

    address: bytes
    datacenter: Datacenter
    is_up: bool = True
    is_reachable: bool = True
    is_listening: bool = True
    is_full: bool = False
    """Whether it ignores handshakes and checks, while it serves the flows that it has."""
    is_enabled: bool = True
    is_disabled: bool = False
    state_changed_at: float | None = None
    """The time of the operator's last command."""

    def __repr__(self) -> str:
        return format_address(self.address)

    @property
    def backend(self) -> Backend:
        return Backend(self.address, SERVICE_PORT)


class Network:
    def __init__(self, gateways: list[RoutedGateway]) -> None:
        self._gateways = gateways
        self.servers: dict[bytes, Server] = {}
        self.blocked: set[tuple[Datacenter, Datacenter]] = set()
        """The directions in which the WAN drops packets."""
        self.peerings: set[tuple[Datacenter, Datacenter]] = set()
        """The routers that exchange routes."""
        self.ignored: set[Datacenter] = set()
        """Those whose routes the clients' provider does not accept."""
        self.source_filters: set[Datacenter] = set()
        """Those from which the WAN accepts only their own return addresses as a source."""
        self.preference: list[Datacenter] = []
        self.is_anycast = False
        """Whether each client has its own order of preference."""
        self._next_hops: dict[tuple[Datacenter | None, bytes], list[RoutedGateway]] = {}

    def invalidate_routes(self) -> None:
        self._next_hops.clear()

    def can_reach(self, gateway: RoutedGateway, server: Server) -> bool:
        return gateway.can_send and server.is_reachable and (gateway.datacenter, server.datacenter) not in self.blocked

    def has_round_trip(self, gateway: RoutedGateway, server: Server) -> bool:
        return self.can_reach(gateway, server) and self._can_respond(server, gateway)

    def _can_respond(self, server: Server, gateway: RoutedGateway) -> bool:
        return (
            server.is_reachable and gateway.can_receive and (server.datacenter, gateway.datacenter) not in self.blocked
        )

    def route_request(self, client: bytes, flow_hash: int) -> RoutedGateway | None:
        """Returns the gateway that receives a client's packet."""
        hops = self._get_next_hops(None, SERVICE_ADDRESS)
        shift = client[-1] % len(self.preference) if self.is_anycast else 0
        for datacenter in self.preference[shift:] + self.preference[:shift]:
            if local := [gateway for gateway in hops if gateway.datacenter is datacenter]:
                gateway = local[flow_hash % len(local)]
                return gateway if gateway.can_receive else None
        return None

    def route_response(self, server: Server, address: bytes, flow_hash: int) -> RoutedGateway | None:
        """Returns the gateway that receives a backend's packet for a return address."""
        hops = self._get_next_hops(server.datacenter, address)
        return gateway if hops and self._can_respond(server, gateway := hops[flow_hash % len(hops)]) else None

    def route_between_gateways(self, sender: RoutedGateway, address: bytes, flow_hash: int) -> RoutedGateway | None:
        """Returns the gateway that receives another one's packet for a return address."""
        if not (sender.can_send and (hops := self._get_next_hops(sender.datacenter, address))):
            return None
        gateway = hops[flow_hash % len(hops)]
        return gateway if gateway.can_receive and (sender.datacenter, gateway.datacenter) not in self.blocked else None

    def filters_source(self, sender: RoutedGateway, source: bytes, receiver: RoutedGateway | Server) -> bool:
        datacenter = sender.datacenter
        if datacenter not in self.source_filters or receiver.datacenter is datacenter:
            return False
        return any(item.return_address == source and item.datacenter is not datacenter for item in self._gateways)

    def _get_next_hops(self, router: Datacenter | None, address: bytes) -> list[RoutedGateway]:
        if (hops := self._next_hops.get((router, address))) is None:
            routes = [
                ((-network.prefixlen, _PATH_LENGTHS[metric] + (gateway.datacenter is not router)), gateway)
                for gateway in self._gateways
                if gateway.has_session
                if router in (None, gateway.datacenter) or (router, gateway.datacenter) in self.peerings
                if router or gateway.datacenter not in self.ignored
                for network, metric in gateway.networks
                if IPv4Address(address) in network
            ]
            best = min((cost for cost, _ in routes), default=None)
            hops = self._next_hops[router, address] = [gateway for cost, gateway in routes if cost == best]
        return hops
