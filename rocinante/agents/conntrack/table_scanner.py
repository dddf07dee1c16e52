"""Schedules the scans of the conntrack table, and passes their entries to `LocalFlows`.

A scan finds the changes for which the kernel sends no event, such as a timeout that a packet has extended."""

from __future__ import annotations

from collections.abc import Callable

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.ctnetlink import ConntrackTableDumper
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.agents.conntrack.sysctl import KernelTimeouts
from rocinante.agents.conntrack.timeout_refresh import TimeoutRefresher


class TableScanner:
    """`monotonic` and `cpu_time` return the elapsed time and this thread's CPU time in seconds."""

    def __init__(
        self,
        dump: ConntrackTableDumper,
        local_flows: LocalFlows,
        timeouts: KernelTimeouts,
        timeout_refresher: TimeoutRefresher,
        install_mode: InstallMode,
        monotonic: Callable[[], float],
        cpu_time: Callable[[], float],
    ) -> None:
        self.dump = dump
        self._local_flows = local_flows
        self._timeouts = timeouts
        self._timeout_refresher = timeout_refresher
        self._install_mode = install_mode
        self._monotonic = monotonic
        self._cpu_time = cpu_time
        self._cpu_s = 0.0
        self.due_s = 0.0
        """The time at which the next scan should start."""
        self.has_scanned = False
        """Whether the first scan has finished. Nothing is installed before that."""
        self.lost_count = 0
        """The result of `LocalFlows.finish_scan` for the last scan."""

    def start(self) -> None:
        self._cpu_s = 0.0
        self.lost_count = 0
        self._local_flows.start_scan()
        self.dump.start()

    def read(self, datagrams_max: int, *, is_delayed: bool) -> bool:
        """Reads the next part of the table, and returns whether the scan has ended. `is_delayed` means that this part
        may date from before a pause."""
        local_flows = self._local_flows
        cpu_start_s = self._cpu_time()
        local_flows.is_input_delayed = is_delayed
        self.dump.read(local_flows.on_scanned_entry, datagrams_max)
        local_flows.is_input_delayed = False
        if not self.dump.running and self.dump.is_complete:
            self.lost_count = local_flows.finish_scan()
            self._timeout_refresher.sync_tracked_entries(local_flows.flows(), local_flows.now_ms)
        self._cpu_s += self._cpu_time() - cpu_start_s
        if self.dump.running:
            return False
        interval_s = self._compute_interval_s()
        local_flows.grace_ms = int(1500 * max(interval_s, constants.SCAN_INTERVAL_S))
        self.due_s = self._monotonic() + interval_s
        return True

    def _compute_interval_s(self) -> float:
        if not self.dump.is_complete:
            return constants.RESCAN_DELAY_S
        interval_s = constants.SCAN_INTERVAL_S
        if self._install_mode is InstallMode.ALWAYS:
            interval_s *= min(max(self._timeouts.shortest_udp_s, 1) / constants.DEFAULT_UDP_TIMEOUT_S, 1)
        return max(interval_s, constants.SCAN_INTERVAL_FACTOR * self._cpu_s)
