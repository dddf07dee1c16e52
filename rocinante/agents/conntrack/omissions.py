"""Finds the connections that a gateway's scope leaves out, so that `failover status` counts them as lost. Performs no
I/O."""

from collections import Counter
from enum import Enum, auto

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.local_balancer import Route, get_route
from rocinante.agents.conntrack.record_codec import entry_to_record, record_to_entry
from rocinante.flows.record import CLOSED_STATES


class Omission(Enum):
    """Why no other gateway could continue a connection that this one carries."""

    MASQUERADED = auto()
    LOCAL = auto()
    FILTERED = auto()


class OmissionFinder:
    def __init__(self, table: FlowTable) -> None:
        self._table = table

    def find(self, entry: ConntrackEntry) -> Omission | None:
        """Returns None for a shared connection, and for a copy that has had no packet. Thread-safe."""
        scope = self._table.scope
        if entry.has_counters and not entry.packets_original:
            return None
        if entry.reply_source in scope.local_addresses:
            return Omission.LOCAL
        # Such a flow is shared until its address is known to be static, which never happens on a host that has held
        # the virtual addresses since it booted.
        if entry.reply_destination in scope.local_addresses and entry.reply_destination not in scope.virtual:
            return Omission.MASQUERADED
        return None if scope.matches_filters(entry_to_record(entry, 0, 0)[0]) else Omission.FILTERED

    def estimate_uninstalled(self, sample_size: int) -> Counter[Route]:
        """Estimates the open connections of other gateways that the filters keep out of this kernel."""
        table = self._table
        counts = Counter[Route]()
        spacing = len(table.remote_flows) // sample_size + 1
        for key, value in table.remote_flows.sample(spacing).items() if table.scope.has_filters else ():
            entry = None if table.scope.matches_filters(key) else record_to_entry(key, value, table.now_ms)
            if entry is not None and entry.tcp_state not in CLOSED_STATES:
                counts[get_route(entry)] += spacing
        return counts
