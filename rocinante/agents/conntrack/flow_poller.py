"""Looks up the flows without a connection state, such as UDP, while table scans are too slow to renew them.

Their packets cause no event, and their copies last for only one short timeout. The interval between scans grows with
the table, and a flood of events slows a scan down. A round of lookups depends on neither."""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from math import inf

from rocinante.agents.conntrack.constants import INSTALL_BATCH_SIZE, LATE_SCAN_S
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.layout import TCP
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.agents.conntrack.record_conversion import STICKY_FLAGS, STICKY_FLAGS_OFFSET
from rocinante.flows.layout import PROTOCOL_OFFSET


class FlowPoller:
    """`ctnetlink` must decode entries as a scan does."""

    def __init__(self, ctnetlink: CtnetlinkClient, local_flows: LocalFlows) -> None:
        self._ctnetlink = ctnetlink
        self._local_flows = local_flows
        self._interval_s = self._due_s = inf
        self._round: Iterator[LocalFlow] | None = None
        self.requests = deque[ConntrackEntry]()
        """Entries whose counters the other gateways need now. Any thread may add one."""

    @property
    def is_busy(self) -> bool:
        return self._round is not None or bool(self.requests)

    def note_scan(self, started_s: float, interval_s: float) -> None:
        """Notes a complete scan, and the interval at which the flows need one."""
        self._interval_s = interval_s
        self._due_s = started_s + interval_s + LATE_SCAN_S

    def postpone(self, until_s: float) -> None:
        self._due_s = max(self._due_s, until_s)
        self._round = None

    def run_step(self, now_s: float) -> None:
        """Looks up the next batch of flows. Those with responses come first, because a flood has none."""
        local_flows = self._local_flows
        requested = [self.requests.popleft() for _ in range(min(len(self.requests), INSTALL_BATCH_SIZE))]
        for current in self._ctnetlink.look_up(requested).values():
            local_flows.renew(current)
        if self._round is None:
            if now_s < self._due_s or local_flows.traffic.role.is_standby:
                return
            self._due_s = now_s + self._interval_s
            table = local_flows.table
            table.promote(key for key in table.young.open if key[PROTOCOL_OFFSET] != TCP)
            flows = [flow for flow in table.flows.values() if flow.key[PROTOCOL_OFFSET] != TCP]
            self._round = iter(sorted(flows, key=lambda flow: -(flow.value[STICKY_FLAGS_OFFSET] & STICKY_FLAGS)))
        batch = list(islice(self._round, INSTALL_BATCH_SIZE))
        if len(batch) < INSTALL_BATCH_SIZE:
            self._round = None
        remaining = (flow for flow in batch if local_flows.get(flow.key) is flow)
        entries = [entry for flow in remaining if (entry := record_to_entry(flow.key, flow.value, 0)) is not None]
        for entry in self._ctnetlink.look_up(entries).values():
            local_flows.on_scanned_entry(entry)
