"""Counts the open connections of real servers from the kernel's counters. Performs no I/O, and reads no clock.

The counters include the copies of other directors' connections, so the nodes take the largest count of all directors.
They add the persistence templates from the records. The kernel reports a template up to 3 s after its connection, which
may have closed by then. A drained server therefore counts as in use for that long after its latest new entry."""

from collections import Counter
from typing import NamedTuple

from rocinante.agents.balancer.data_plane import ConnectionCounts
from rocinante.agents.ipvs.constants import KERNEL_REPORT_DELAY_MS
from rocinante.agents.ipvs.server_plan import to_virtual_service
from rocinante.agents.ipvs.services import RealServer, ServerLoad, Services
from rocinante.backends.flow_planner import Plan
from rocinante.flows import Backend
from rocinante.flows.key import PROTOCOL_UDP


class _Reading(NamedTuple):
    entries: int
    grown_s: float
    """The time of the first reading, or of the latest one that had more entries than its predecessor."""


def count_open(server: RealServer, load: ServerLoad) -> int:
    """Returns the number of open connections. IPVS calls all UDP flows inactive, and closed TCP connections too."""
    return load.active + (load.inactive if server.service[0] == PROTOCOL_UDP else 0)


class ServerCounter:
    """Counts the connections for as long as one plan is in effect."""

    def __init__(self) -> None:
        self._drained: dict[RealServer, _Reading] = {}

    def count(self, plan: Plan, kernel: Services, now_s: float) -> ConnectionCounts:
        by_server = {server: self._count_server(server, load, now_s) for server, load in kernel.sum_loads().items()}
        counts = {name: Counter[Backend]() for name in plan}
        owners = {to_virtual_service(item): name for name in plan for item in plan[name].counted_frontends}
        for server, number in by_server.items():
            if number and server.service in owners:
                counts[owners[server.service]][Backend(server.address, server.port)] += number
        return counts

    def _count_server(self, server: RealServer, load: ServerLoad, now_s: float) -> int:
        if load.weight:
            return count_open(server, load)
        entries = load.active + load.inactive
        previous = self._drained.get(server)
        grown_s = now_s if previous is None or entries > previous.entries else previous.grown_s
        self._drained[server] = _Reading(entries, grown_s)
        may_have_unreported_template = entries > 0 and now_s - grown_s < KERNEL_REPORT_DELAY_MS / 1000
        return count_open(server, load) or int(may_have_unreported_template)
