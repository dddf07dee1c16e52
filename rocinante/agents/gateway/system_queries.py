"""The real cluster and kernel, as upkeep.py uses them."""

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence

from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.packets import Packet, encode_packet
from rocinante.agents.gateway.return_rules import PROBE_PRIORITY
from rocinante.agents.gateway.routes import find_source_address, find_transit_interfaces, list_announced_routes
from rocinante.agents.gateway.routing_daemons import find_down_interface, has_announcer, read_bgp_state
from rocinante.agents.gateway.ruleset import TABLE_NAME
from rocinante.agents.held_addresses import has_vrrp_daemon
from rocinante.client import Client
from rocinante.flows import TcpState, format_address
from rocinante.formats.backends import ServiceStatus
from rocinante.formats.datacenter_links import LinkView


class SystemQueries:
    """Queries of the cluster, which raise RocinanteError, and of the kernel, which raise DataPlaneError or OSError."""

    def __init__(self, get_client: Callable[[], Client], table: NftablesTable) -> None:
        self._table = table
        self._get_client = get_client
        self._nftables = NftablesSocket()
        self._kernel = CtnetlinkClient()
        self._raw_sockets: dict[int, socket.socket] = {}

    def read_service(self, name: str) -> Iterable[ServiceStatus]:
        return self._get_client().backends.list(name, sessions=False, stale=True, timeout_s=constants.UPKEEP_TIMEOUT_S)

    def list_links(self) -> Iterable[LinkView]:
        return self._get_client().links(timeout_s=constants.UPKEEP_TIMEOUT_S)

    def list_announced_routes(self) -> set[tuple[bytes, int]]:
        return list_announced_routes()

    def has_announcer(self) -> bool:
        return has_announcer()

    def find_down_interface(self, virtual_addresses: Iterable[bytes]) -> str:
        return find_down_interface(virtual_addresses)

    def has_vrrp_daemon(self) -> bool:
        return has_vrrp_daemon()

    def read_bgp_state(self) -> BgpState:
        return read_bgp_state()

    def find_transit_interfaces(self, return_addresses: Iterable[bytes]) -> frozenset[int]:
        return find_transit_interfaces(return_addresses)

    def list_segments(self) -> list[bytes]:
        return [key for version in (4, 6) for key in self.list_set(f"segments{version}")]

    def list_set(self, name: str) -> Mapping[bytes, float]:
        """Returns the seconds for which each element remains."""
        return self._nftables.list_elements(TABLE_NAME, name)

    def read_firewall_generation(self) -> int:
        """Returns a number that changes with any nftables table but that of the services."""
        return self._nftables.read_generation() - self._table.transactions

    def find_host_address(self, destination: bytes) -> bytes | None:
        """Returns the source of this host's own packets to an address, if there is a route."""
        return find_source_address(destination)

    def send_packet(self, packet: Packet) -> bool:
        """Sends an untracked packet, and returns whether the host's routes, firewall and permissions allow that."""
        size = len(packet.destination)
        try:
            if size not in self._raw_sockets:
                family = socket.AF_INET if size == 4 else socket.AF_INET6
                sock = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW)
                self._raw_sockets[size] = sock
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, PROBE_PRIORITY)
            self._raw_sockets[size].sendto(encode_packet(packet), (format_address(packet.destination), 0))
        except OSError:
            return False
        return True

    def look_up(self, entries: Sequence[ConntrackEntry]) -> Mapping[int, ConntrackEntry]:
        """Returns the entries that the kernel has by index. The copy of a lone SYN passes no later packet."""
        found = self._kernel.look_up(entries)
        return {index: entry for index, entry in found.items() if entry.tcp_state != TcpState.SYN_SENT}

    def change_entries(self, deleted: Sequence[ConntrackEntry], created: Sequence[ConntrackEntry]) -> None:
        self._kernel.delete(deleted)
        self._kernel.create(created)

    def close(self) -> None:
        self._nftables.close()
        self._kernel.close()
        for sock in self._raw_sockets.values():
            sock.close()
