"""Schedules the scans of the conntrack table, and passes their entries to `LocalFlows`.

A scan finds the changes for which the kernel sends no event, such as a timeout that a packet has extended. All but the
first skip the closed connections."""

from collections.abc import Callable
from math import inf
from typing import Final

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.ctnetlink import ConntrackTableDumper, CtnetlinkClient
from rocinante.agents.conntrack.flow_poller import FlowPoller
from rocinante.agents.conntrack.layout import ASSURED, TIME_WAIT
from rocinante.agents.conntrack.local_balancer import ScanObserver
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.agents.conntrack.record_conversion import STICKY_FLAGS_OFFSET
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.agents.conntrack.sysctl import KernelTimeouts
from rocinante.agents.conntrack.timeout_refresh import TimeoutRefresher
from rocinante.flows import TcpState
from rocinante.flows.layout import STATE_OFFSET

_NO_STATE: Final = int(TcpState.NONE)


class TableScanner:
    """`monotonic` and `cpu_time` return the elapsed time and this thread's CPU time in seconds."""

    def __init__(
        self,
        dump: ConntrackTableDumper,
        ctnetlink: CtnetlinkClient,
        local_flows: LocalFlows,
        timeouts: KernelTimeouts,
        timeout_refresher: TimeoutRefresher,
        install_mode: InstallMode,
        monotonic: Callable[[], float],
        cpu_time: Callable[[], float],
    ) -> None:
        self.dump = dump
        self.poller = FlowPoller(ctnetlink, local_flows)
        self._ctnetlink = ctnetlink
        self._observer: ScanObserver | None = None
        self._local_flows = local_flows
        self._timeouts = timeouts
        self._timeout_refresher = timeout_refresher
        self._install_mode = install_mode
        self._monotonic = monotonic
        self._cpu_time = cpu_time
        self._cpu_s = self._started_s = 0.0
        self.due_s = 0.0
        """The time at which the next scan should start."""
        self.has_scanned = False
        """Whether the first scan has finished. Nothing is installed before that."""
        self.lost_count = 0
        """The result of `LocalFlows.finish_scan` for the last scan."""

    def start(self) -> None:
        self._cpu_s, self._started_s = 0.0, self._monotonic()
        self.due_s = inf
        self.lost_count = 0
        self._local_flows.start_scan()
        self._observer = observer = self._local_flows.removals.balancer.observe_scan()
        is_repeated = self._local_flows.table.last_full_scan_ms > 0
        self.dump.start(skips_closed=is_repeated, closed=None if observer is None else observer.closed)

    def request_scan(self, delay_s: float) -> None:
        """Makes a scan start within this time, or after the current one. It never postpones one, because a flood causes
        an overrun many times per second."""
        self.due_s = min(self.due_s, self._monotonic() + delay_s)

    def hasten(self) -> None:
        """Requests the next scan as early as its share of the CPU time allows."""
        if not self.dump.running:
            self.request_scan(max(constants.RESCAN_DELAY_S, constants.SCAN_INTERVAL_FACTOR * self._cpu_s))

    def read(self, *, is_delayed: bool) -> bool:
        """Reads the next part of the table, and returns whether the scan has ended. `is_delayed` means that this part
        may date from before a pause."""
        local_flows = self._local_flows
        cpu_start_s = self._cpu_time()
        entries = self.dump.read()
        local_flows.traffic.is_input_delayed = is_delayed
        for entry in entries:
            local_flows.on_entry(entry, from_event=False, from_dump=True)
        local_flows.traffic.is_input_delayed = False
        if self._observer is not None:
            self._observer.add(entries)
        if not self.dump.running and self.dump.is_complete:
            self._finish()
        self._cpu_s += self._cpu_time() - cpu_start_s
        if self.dump.running:
            return False
        interval_s = self._compute_interval_s()
        local_flows.table.grace_ms = int(1500 * max(interval_s, constants.SCAN_INTERVAL_S))
        if self.dump.is_complete:  # a record lasts until the next scan, but a copy does not
            has_copies = self._install_mode is InstallMode.ALWAYS
            self.poller.note_scan(self._started_s, self._shortest_interval_s if has_copies else interval_s)
        self.due_s = max(min(self.due_s, self._monotonic() + interval_s), self._monotonic() + self._cpu_s)
        return True

    def _finish(self) -> None:
        """Completes a scan. It first looks up the connections that it may have skipped because they have closed
        without an event. Otherwise they would count as evicted or cut."""
        local_flows = self._local_flows
        unseen = local_flows.list_unseen_flows()
        established = (flow for flow in unseen if _is_established(flow.value))
        entries = [entry for flow in established if (entry := record_to_entry(flow.key, flow.value, 0)) is not None]
        for entry in self._ctnetlink.look_up(entries).values():
            local_flows.on_scanned_entry(entry)
        self.lost_count = local_flows.finish_scan(unseen)
        self._timeout_refresher.sync_tracked_entries(local_flows.flows(), local_flows.table.now_ms)
        if self._observer is not None:
            local_flows.removals.balancer.finish_scan(self._observer)

    @property
    def _shortest_interval_s(self) -> float:
        if self._install_mode is not InstallMode.ALWAYS:
            return constants.SCAN_INTERVAL_S
        share = max(self._timeouts.shortest_udp_s, 1) / constants.DEFAULT_UDP_TIMEOUT_S
        return constants.SCAN_INTERVAL_S * min(share, 1)

    def _compute_interval_s(self) -> float:
        if not self.dump.is_complete:
            return constants.RESCAN_DELAY_S
        return max(self._shortest_interval_s, constants.SCAN_INTERVAL_FACTOR * self._cpu_s)


def _is_established(value: bytes) -> bool:
    """Returns whether a record has a TCP connection that has completed its handshake, and is not in TIME_WAIT."""
    return value[STATE_OFFSET] not in (_NO_STATE, TIME_WAIT) and value[STICKY_FLAGS_OFFSET] & ASSURED != 0
