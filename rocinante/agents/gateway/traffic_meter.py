"""Measures a gateway's traffic during a move, with the table of meter_rules.py."""

import socket
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Set
from itertools import islice
from typing import Final, NamedTuple

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack.layout import OFFLOAD
from rocinante.agents.gateway.entry_filter import EntryFilter, FilteredTable, make_filter
from rocinante.agents.gateway.meter_rules import DELETION, EVENT_SETS, HEADERS, TABLE_NAME, render_hold, render_meter
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.backends.evacuation.window import (
    MEMORY_S,
    SIGHTINGS_MAX,
    WINDOW_S,
    ConnectionKind,
    Event,
    TrafficWindow,
    encode_sighting,
)
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import Protocol

_OFFLOAD_SAMPLE_SIZE: Final = 1_024
"""Number of conntrack entries among which each measurement looks for an offloaded one."""
_PORT_BYTES: Final = 4
"""The kernel pads each part of a key."""


class _Connection(NamedTuple):
    protocol: Protocol
    key: bytes

    @property
    def frontend(self) -> EntryFilter:
        end = self.key[len(self.key) // 2 :]
        protocol = socket.IPPROTO_TCP if self.protocol is Protocol.TCP else socket.IPPROTO_UDP
        return EntryFilter(protocol, end[:-_PORT_BYTES], int.from_bytes(end[-_PORT_BYTES:][:2]))

    def encode(self, ages_s: Mapping[Event, float]) -> bytes:
        is_ipv6 = len(self.key) > 2 * (4 + _PORT_BYTES)
        kind = ConnectionKind(ConnectionKind.UDP * (self.protocol is Protocol.UDP) | ConnectionKind.IPV6 * is_ipv6)
        return encode_sighting(self.key, kind, ages_s)


class NftablesTrafficMeter:
    """Implements `TrafficMeter`. The constructor raises AgentError."""

    def __init__(self, table: NftablesTable, get_return_paths: Callable[[], ReturnPaths]) -> None:
        self._table = table
        self._get_return_paths = get_return_paths
        self._nftables = NftablesSocket()
        self._entries = FilteredTable()
        self._plan: Plan = {}
        self._samplings: Mapping[str, int] = {}
        self._services: Mapping[EntryFilter, str] = {}
        self._held: Set[str] = frozenset()

    def start(self, plan: Plan, samplings: Mapping[str, int]) -> None:
        self._plan = {name: service for name, service in plan.items() if name in samplings}
        self._samplings = samplings
        self._services = {
            make_filter(item): name for name, service in self._plan.items() for item in service.config.frontends
        }
        self._held = frozenset()
        self._table.run_script(render_meter(self._plan, samplings, self._get_return_paths()))

    def hold(self, services: Set[str]) -> None:
        if services != self._held:
            self._table.run_script(render_hold(self._plan, services))
            self._held = services

    def stop(self) -> None:
        if self._nftables.has_table(TABLE_NAME):
            self._table.run_script(DELETION)

    def close(self) -> None:
        self._nftables.close()
        self._entries.close()

    def read(self) -> Mapping[str, TrafficWindow]:
        offloaded = self._list_offloaded_services()
        now_s = time.monotonic()
        services: dict[str, dict[_Connection, Mapping[Event, float]]] = defaultdict(dict)
        for connection, ages_s in self._read_ages(now_s).items():
            services[self._services.get(connection.frontend, "")][connection] = ages_s
        routed = sum(len(self._nftables.list_elements(TABLE_NAME, f"routed_{header}")) for header in HEADERS.values())
        if not self._nftables.has_table(TABLE_NAME):  # its sets would read as empty
            raise DataPlaneError(f"the table {TABLE_NAME} has been deleted, as by a reload of the firewall")
        windows = {}
        for name, sampling in self._samplings.items():
            connections = services[name]
            # Sorting keeps the same connections in each report that is too long.
            sightings = sorted(connection.encode(ages_s) for connection, ages_s in connections.items())
            windows[name] = TrafficWindow(
                time_ms=round(1000 * now_s),
                sampling=sampling,
                requests=sum(_is_recent(ages_s, Event.REQUEST, Event.SYN) for ages_s in connections.values()),
                responses=sum(_is_recent(ages_s, Event.RESPONSE) for ages_s in connections.values()),
                routed=routed,
                sightings=b"".join(sightings[:SIGHTINGS_MAX]),
                connections=len(sightings),
                is_offloaded=name in offloaded,
            )
        return windows

    def _read_ages(self, now_s: float) -> Mapping[_Connection, Mapping[Event, float]]:
        """Returns the ages at `now_s`, although each set is read a little later."""
        connections: dict[_Connection, dict[Event, float]] = defaultdict(dict)
        for (protocol, event), name in EVENT_SETS.items():
            for header in HEADERS.values():
                delay_s = time.monotonic() - now_s
                for key, left_s in self._nftables.list_elements(TABLE_NAME, f"{name}_{header}").items():
                    connections[_Connection(protocol, key)][event] = MEMORY_S - left_s - delay_s
        return connections

    def _list_offloaded_services(self) -> set[str]:
        """Raises DataPlaneError. A window without this result could pass offloaded traffic off as none."""
        found = set()
        for entry in islice(self._entries.list_entries(self._services, skips_closed=True), _OFFLOAD_SAMPLE_SIZE):
            frontend = EntryFilter(entry.protocol, entry.destination, entry.destination_port)
            if entry.status & OFFLOAD and frontend in self._services:
                found.add(self._services[frontend])
        return found


def _is_recent(ages_s: Mapping[Event, float], *events: Event) -> bool:
    """The interval between two measurements is a little longer than a window."""
    return any(ages_s.get(event, MEMORY_S) <= 1.2 * WINDOW_S for event in events)
