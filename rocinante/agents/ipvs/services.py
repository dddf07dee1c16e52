"""The virtual services of a director, and the service and real server to which a record belongs. Performs no I/O."""

import zlib
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from rocinante.agents.balancer.readiness import Replication
from rocinante.agents.ipvs.record_conversion import PROTOCOL_FWMARK, read_destination

_FTP_PORT: Final = 21

VirtualService = tuple[int, bytes, int]
"""The protocol, address and port of a service. A fwmark service has its mark as the address."""


class RealServer(NamedTuple):
    """A real server of one service. With the port 0, a connection keeps its destination port."""

    service: VirtualService
    address: bytes
    port: int


class ServerLoad(NamedTuple):
    """The weight of a real server, and the numbers of its connections. Only established ones are active."""

    weight: int
    active: int
    inactive: int


@dataclass(slots=True)
class BalancerLink:
    """What the agent's loop and the thread of its data plane tell each other. Each replaces the value of one field."""

    ending: frozenset[RealServer] = frozenset()
    """From the data plane: the servers whose connections must end."""
    commanded: frozenset[RealServer] = frozenset()
    """From the data plane: the ending servers that an operator has disabled or removed."""
    dead: frozenset[RealServer] = frozenset()
    """From the data plane: the dead servers of TCP services, whose connections must be held."""
    held: frozenset[RealServer] = frozenset()
    """From the loop: the dead servers all of whose known connections have been sent to the holding service."""
    problem: str = ""
    """From the data plane: what the operator must fix, although the plan is in effect."""
    has_shared_templates: bool = False
    """From the loop: whether the cluster has this kernel's templates, so that the nodes can count them."""
    replication: Replication = field(default=Replication("the agent is starting", is_replicated=False))
    is_active: bool = False
    """From the loop: whether the director may get traffic."""


@dataclass(slots=True)
class Services:
    """The configuration of IPVS at one moment."""

    methods: dict[VirtualService, dict[tuple[bytes, int], int]] = field(default_factory=dict)
    """The forwarding method of each real server, by service and by the server's address and port."""
    persistence_s: dict[VirtualService, int] = field(default_factory=dict)
    """The timeout of each persistent service."""
    connection_count: int = 0
    """Number of connections that are bound to a real server. Templates do not count."""
    loads: dict[RealServer, ServerLoad] = field(default_factory=dict)
    holding_loads: dict[RealServer, ServerLoad] = field(default_factory=dict)
    """The servers of the holding services, each under its frontend. `methods` and `loads` omit those services."""

    def sum_loads(self) -> dict[RealServer, ServerLoad]:
        """Returns the loads including the held connections, also of the servers that their frontend lacks."""
        loads = dict(self.loads)
        for server, held in self.holding_loads.items():
            weight, active, inactive = loads.get(server, (0, 0, 0))
            loads[server] = ServerLoad(weight, active + held.active, inactive + held.inactive)
        return loads

    @property
    def addresses(self) -> set[bytes]:
        """The virtual addresses. A fwmark service has none."""
        return {address for protocol, address, _ in self.methods if protocol != PROTOCOL_FWMARK}

    @property
    def servers(self) -> set[RealServer]:
        return {RealServer(service, *server) for service, servers in self.methods.items() for server in servers}

    def find_server(self, key: bytes, value: bytes) -> RealServer | None:
        """Returns the real server that a record names, or None if this director lacks the record's service."""
        destination = read_destination(key, value)
        for service in (  # in the order of the kernel's lookup
            (PROTOCOL_FWMARK, destination.mark.to_bytes(4), 0),
            (destination.protocol, destination.virtual_address, destination.virtual_port),
            (destination.protocol, destination.virtual_address, _FTP_PORT),
            (destination.protocol, destination.virtual_address, 0),
        ):
            if service in self.methods:
                return RealServer(service, destination.server_address, destination.server_port)
        return None

    def uses_server(self, servers: Collection[RealServer], key: bytes, value: bytes) -> bool:
        """Returns whether a record belongs to one of `servers`."""
        if (server := self.find_server(key, value)) is None:
            return False
        if not server.port:  # a template for all ports
            return any(other.address == server.address and other.service == server.service for other in servers)
        return server in servers or RealServer(server.service, server.address, 0) in servers

    def choose_server(self, service: VirtualService, client: bytes) -> RealServer | None:
        """Returns one of a service's servers that have a weight, always the same for a client."""
        usable = sorted(server for server, load in self.loads.items() if server.service == service and load.weight)
        return usable[zlib.crc32(client) % len(usable)] if usable else None

    def find_persistence_s(self, key: bytes, value: bytes) -> int:
        """Returns the persistence timeout of a record's service, or 0 if there is none."""
        server = self.find_server(key, value)
        return 0 if server is None else self.persistence_s.get(server.service, 0)
