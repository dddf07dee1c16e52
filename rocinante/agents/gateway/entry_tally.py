"""Counts the conntrack entries of a gateway's frontends, from a dump of its own or from the replication's scan.
Performs no I/O."""

from collections import Counter
from collections.abc import Callable, Iterable, Set
from math import inf
from operator import attrgetter
from typing import Final

from rocinante.agents.conntrack.entry import PROBE_ZONE, ConntrackEntry, ConntrackStatus
from rocinante.agents.conntrack.idle_time import IdleTime
from rocinante.agents.conntrack.layout import OFFLOAD, TCP
from rocinante.agents.conntrack.local_balancer import Route, get_route
from rocinante.agents.conntrack.message_decoder import ClosedEntries
from rocinante.agents.gateway.constants import CARRIED_SAMPLE_SIZE
from rocinante.agents.gateway.entry_filter import EntryFilter
from rocinante.flows.record import CLOSED_STATES

PortUse = tuple[bytes, int, bytes, int]
"""A translated source address, the protocol, and a backend's address and port."""
_get_port_use: Final = attrgetter("reply_destination", "protocol", "reply_source", "reply_source_port")
_get_frontend: Final = attrgetter("protocol", "destination", "destination_port")


class EntryTally:
    """Implements `ScanObserver`."""

    def __init__(
        self,
        frontends: Iterable[EntryFilter],
        kept_hosts: Set[bytes],
        measure_idle_time: Callable[[ConntrackEntry], IdleTime | None],
        *,
        counts_ports: bool,
        counts_closed: bool = True,
    ) -> None:
        self._frontends = {frontend[:3] for frontend in frontends}
        self._kept_hosts = kept_hosts
        self._measure_idle_time = measure_idle_time
        self.idle_s: dict[Route, float] = {}
        """The shortest idle time of the open connections, only for the backends on `kept_hosts`."""
        self.unwitnessed: set[Route] = set()
        """The routes among those that have a connection without `IdleTime.is_witnessed`."""
        self.unshared_packets = Counter[Route]()
        """The packets of their connections that are not replicated, and so have no idle time."""
        self.totals = Counter[Route]()
        """The open connections."""
        self.sample: list[ConntrackEntry] = []
        """Evenly spaced open connections: all of a small table, and a bounded number of a large one."""
        self.closed = ClosedEntries() if counts_ports and counts_closed else None
        self._counts_ports = counts_ports
        self._ports = Counter[PortUse]()
        self._spacing = 1
        self._open_count = 0

    @property
    def needs_dump(self) -> bool:
        return self.closed is not None or bool(self._kept_hosts)

    def add(self, entries: Iterable[ConntrackEntry]) -> None:
        frontends = self._frontends
        served = [entry for entry in entries if _get_frontend(entry) in frontends and entry.zone != PROBE_ZONE]
        if self._counts_ports:
            self._ports.update(_get_port_use(entry) for entry in served if entry.reply_destination != entry.source)
        opened = [entry for entry in served if entry.tcp_state not in CLOSED_STATES]
        self.totals.update(map(get_route, opened))
        for entry in opened if self._kept_hosts else ():
            if entry.reply_source in self._kept_hosts:
                self._add_idle_time(entry)
        self.sample += opened[-self._open_count % self._spacing :: self._spacing]
        self._open_count += len(opened)
        while len(self.sample) >= CARRIED_SAMPLE_SIZE:
            del self.sample[1::2]
            self._spacing *= 2

    def _add_idle_time(self, entry: ConntrackEntry) -> None:
        route = get_route(entry)
        shortest_s = self.idle_s.setdefault(route, inf)
        if shortest_s == 0:  # one busy connection decides, which saves the lookups of the others
            return
        idle_time = self._measure_idle_time(entry)
        if idle_time is not None:
            self.idle_s[route] = min(shortest_s, idle_time.seconds)
            if not idle_time.is_witnessed:
                self.unwitnessed.add(route)
        elif entry.has_counters and not entry.status & OFFLOAD:
            self.unshared_packets[route] += entry.packets_original + entry.packets_reply
        else:  # nothing would show its packets
            self.idle_s[route] = 0

    def extrapolate(self, entries: Iterable[ConntrackEntry]) -> Counter[Route]:
        """Estimates the open connections for which a part of the sample stands."""
        sampled = Counter(map(get_route, self.sample))
        counts = Counter(map(get_route, entries))
        return Counter({route: round(self.totals[route] * count / sampled[route]) for route, count in counts.items()})

    def count_ports(self) -> Counter[PortUse]:
        """Returns the source ports in use. A closed connection keeps its port for a while."""
        ports = self._ports.copy()
        for (backend, source, port, status), count in (self.closed or {}).items():
            if int.from_bytes(status) & ConntrackStatus.SRC_NAT:
                ports[source, TCP, backend, int.from_bytes(port)] += count
        return ports
