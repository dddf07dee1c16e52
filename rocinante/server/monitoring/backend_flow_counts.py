"""Counts the flows that name a backend without belonging to its service, at a bounded cost for a drain that polls.

One scan of the whole table serves all backends of a request. In a large table, the result for a backend that still has
connections is reused for some seconds, which can only delay the end of its drain. **A result without connections is
never reused**, because it may let the backend be stopped."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from rocinante.backends.records import parse_backend_address
from rocinante.flows import Backend, FlowError
from rocinante.server.monitoring import constants
from rocinante.tables.backend_flows import BackendFlowGroup, FlowRole
from rocinante.tables.flow_reads import FlowReadMixin

_SCAN_S_PER_ROW: Final = 1e-7
"""The cost of a scan is estimated, because one stall during a measurement would delay a drain for minutes."""


@dataclass(slots=True)
class FlowTally:
    by_datacenter: Counter[str] = field(default_factory=Counter)
    latest_deadline_ms: int = 0


BackendFlows = dict[FlowRole, FlowTally]
"""The open flows of one backend."""


class _Entry(NamedTuple):
    flows: BackendFlows
    expires_s: float


class BackendFlowCounter:
    """Thread-safe. `monotonic` returns seconds."""

    def __init__(self, flows: FlowReadMixin, monotonic: Callable[[], float]) -> None:
        self._flows = flows
        self._monotonic = monotonic
        self._busy: dict[str, _Entry] = {}
        """The backends that had connections at their last scan."""

    def count(self, addresses: Collection[str], now_ms: int) -> dict[str, BackendFlows]:
        """Returns the flows of each backend, by its IP:PORT."""
        now_s = self._monotonic()
        busy = {address: entry for address, entry in self._busy.items() if now_s < entry.expires_s}
        if all(address in busy for address in addresses):
            return {address: busy[address].flows for address in addresses}
        counts = self._scan(addresses, now_ms)
        pause_s = int(_SCAN_S_PER_ROW * self._flows.count_flow_rows() / constants.DRAIN_SCAN_TIME_SHARE)
        for address, flows in counts.items():
            busy[address] = _Entry(flows, now_s + (pause_s if flows[FlowRole.CONNECTION].by_datacenter else 0))
        self._busy = busy
        return counts

    def _scan(self, addresses: Collection[str], now_ms: int) -> dict[str, BackendFlows]:
        backends = {address: _parse(address) for address in addresses}
        groups: dict[Backend, list[BackendFlowGroup]] = defaultdict(list)
        for group in self._flows.count_backend_flows(backends.values(), now_ms):
            groups[group.backend].append(group)
        counts = {}
        for address, backend in backends.items():
            for_all_ports = (item for item in groups[Backend(backend.address, 0)] if item.role is FlowRole.TEMPLATE)
            counts[address] = _add_up([*groups[backend], *for_all_ports])
        return counts


def _parse(address: str) -> Backend:
    """Returns a backend that no flow has if a balancer has reported a malformed address."""
    try:
        return parse_backend_address(address)
    except FlowError:
        return Backend(bytes(4), 0)


def _add_up(groups: Iterable[BackendFlowGroup]) -> BackendFlows:
    flows = {role: FlowTally() for role in FlowRole}
    for group in groups:
        tally = flows[group.role]
        tally.by_datacenter[group.origin] += group.flows
        tally.latest_deadline_ms = max(tally.latest_deadline_ms, group.latest_deadline_ms)
    return flows
