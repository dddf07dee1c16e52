"""What happens to the packets with which a gateway tests its own forwarding, and the paths of the others' flows."""

import struct
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Final
from zlib import crc32

from rocinante.agents.balancer.serving import PASSED, Finding
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.gateway.entry_filter import EntryFilter
from rocinante.agents.gateway.forward_probe import PacketKind
from rocinante.agents.gateway.packets import RST
from rocinante.agents.gateway.return_rules import NOTICE_PORT, PROBE_SET_TIMEOUTS_S
from tests.sim.conntrack.kernel.packet import TCP

from .firewall import FakeFilteredTable

if TYPE_CHECKING:
    from .host import RoutedGateway

_HEADERS: Final = struct.Struct(">9xB2x4s4sHH")
_TRANSPORT_OFFSET: Final = 20
_TCP_FLAGS_OFFSET: Final = _TRANSPORT_OFFSET + 13


class FakeInjector:
    """Replaces `PacketInjector`."""

    def __init__(self, host: RoutedGateway) -> None:
        self._host = host
        self._entries = FakeFilteredTable(host)

    def list_entries(self, frontends: Collection[EntryFilter]) -> Iterator[ConntrackEntry]:
        return self._entries.list_entries(frontends)

    def list_admitting_addresses(self, _version: int) -> Collection[bytes]:
        return ()

    def inject(self, _flow: ConntrackEntry, kind: PacketKind) -> Finding:
        is_dropped = self._host.loses_requests and kind is not PacketKind.RESPONSE
        return Finding.failed("repair its firewall") if is_dropped else PASSED

    def close(self) -> None:
        """It has changed nothing."""


class ProbeEndpoint:
    """Sends a gateway's WAN probes through the network, and records those that arrive as its chain `probes` does."""

    def __init__(self, host: RoutedGateway) -> None:
        self._host = host
        self.host_address = b"\x64" + crc32(host.name.encode()).to_bytes(4)[1:]

    def list_elements(self, name: str) -> dict[bytes, float]:
        now, sets = self._host.scheduler.now, self._host.kernel.probe_sets
        sets[name] = {key: deadline for key, deadline in sets.get(name, {}).items() if deadline > now}
        return {key: deadline - now for key, deadline in sets[name].items()}

    def send(self, data: bytes) -> None:
        host, network = self._host, self._host.world.network
        protocol, source, destination, source_port, destination_port = _HEADERS.unpack_from(data)
        transport = data[_TRANSPORT_OFFSET:]
        if (server := network.servers.get(destination)) is None:
            owner = network.route_between_gateways(host, destination, source_port)
            if owner is None or owner.return_address != destination or network.filters_source(host, source, owner):
                return
            if destination_port == NOTICE_PORT:
                owner.probes.record("notices", transport[8:20])
            else:
                owner.probes.record("sources4", source + bytes((protocol, 0, 0, 0)) + transport[:12])
            return
        gets_response = not data[_TCP_FLAGS_OFFSET] & RST if protocol == TCP else server.is_listening
        if not gets_response or server.is_full or network.filters_source(host, source, server):
            return
        if source == self.host_address:
            receiver = host if network.has_round_trip(host, server) else None
        else:
            receiver = network.route_response(server, source, source_port) if network.can_reach(host, server) else None
        if receiver is not None:
            receiver.probes.record(
                "responses4", destination + source + struct.pack(">HHB3x", destination_port, source_port, protocol)
            )

    def record(self, name: str, key: bytes) -> None:
        if self._host.kernel.rules is not None:
            deadline = self._host.scheduler.now + PROBE_SET_TIMEOUTS_S[name.rstrip("46")]
            self._host.kernel.probe_sets.setdefault(name, {})[key] = deadline
