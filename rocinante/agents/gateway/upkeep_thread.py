"""Runs upkeep.py on the thread `gateway-upkeep`, with the real cluster and kernel."""

import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from itertools import islice

from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry, ConntrackStatus
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.entry_filter import EntryFilter, FilteredTable, make_filter
from rocinante.agents.gateway.forwarding_check import CLIENTS_MAX, ForwardingSettings
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.routes import find_transit_interfaces, list_announced_routes, list_disabled_forwarding
from rocinante.agents.gateway.routing_daemons import find_down_interface, has_announcer, read_bgp_state
from rocinante.agents.gateway.ruleset import TABLE_NAME
from rocinante.agents.gateway.upkeep import GatewayUpkeep
from rocinante.agents.held_addresses import has_vrrp_daemon
from rocinante.backends.settings import Frontend
from rocinante.client import Client
from rocinante.flows import TcpState
from rocinante.formats.backends import ServiceStatus
from rocinante.formats.datacenter_links import LinkView


class SystemQueries:
    """Queries of the cluster, which raise RocinanteError, and of the kernel, which raise DataPlaneError or OSError."""

    def __init__(self, get_client: Callable[[], Client], table: NftablesTable) -> None:
        self._table = table
        self._get_client = get_client
        self._nftables = NftablesSocket()
        self._kernel = CtnetlinkClient()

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

    def list_set(self, name: str) -> list[bytes]:
        return list(self._nftables.list_elements(TABLE_NAME, name))

    def read_forwarding_settings(self) -> ForwardingSettings:
        generation = self._nftables.read_generation() - self._table.transactions
        return ForwardingSettings(generation, list_disabled_forwarding())

    def list_answered_clients(self, frontends: Collection[Frontend]) -> set[bytes]:
        filters = set(map(make_filter, frontends))
        with closing(FilteredTable()) as table:
            return {
                entry.source
                for entry in islice(table.list_entries(filters), CLIENTS_MAX)
                if entry.status & ConntrackStatus.SEEN_REPLY
                and EntryFilter(entry.protocol, entry.destination, entry.destination_port) in filters
            }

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


class UpkeepThread:
    def __init__(self, upkeep: GatewayUpkeep) -> None:
        self._upkeep = upkeep
        self._stopping = threading.Event()
        self._result: Future[None] | None = None

    def start(self) -> None:
        executor = ThreadPoolExecutor(1, thread_name_prefix="gateway-upkeep")
        self._result = executor.submit(self._run)
        executor.shutdown(wait=False)

    def raise_if_failed(self) -> None:
        if self._result is not None and self._result.done():
            self._result.result()

    def stop(self) -> None:
        self._stopping.set()
        if self._result is not None:
            self._result.exception()  # waits for the current round

    def _run(self) -> None:
        while not self._stopping.wait(constants.UPKEEP_INTERVAL_S):
            self._upkeep.run_round(time.monotonic())
