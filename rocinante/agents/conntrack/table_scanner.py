"""Schedules the scans of the conntrack table, and passes their entries to `LocalFlows`.

A scan finds the changes for which the kernel sends no event, such as a timeout that a packet has extended. Normally it
is a dump, and all but the first skip the closed connections. But the kernel cannot filter by TCP state, and on a busy
gateway it would spend nearly all of the time on those. If they are the majority, the scans look up the open flows
instead (lookup_scan.py). A dump is then only a safeguard every few minutes, unless an entry may lack its flow: after
lost events, a change of the role or a flood, or if a service has connections that are not replicated."""

from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.ctnetlink import ConntrackTableDumper, CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow_poller import FlowPoller
from rocinante.agents.conntrack.layout import ASSURED, TIME_WAIT
from rocinante.agents.conntrack.local_balancer import ScanObserver
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.lookup_scan import look_up_open_flows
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
        self._lookups: Iterator[list[ConntrackEntry]] | None = None
        """The remaining steps of the current scan, if that is no dump."""
        self._dump_due_s = -inf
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

    @property
    def is_looking_up(self) -> bool:
        """Whether `read` has work although the dump is not readable."""
        return self._lookups is not None

    @property
    def is_running(self) -> bool:
        return self.dump.running or self.is_looking_up

    def start(self) -> None:
        table = self._local_flows.table
        self._cpu_s, self._started_s = 0.0, self._monotonic()
        self.due_s = inf
        self.lost_count = 0
        self._observer = observer = self._local_flows.removals.balancer.observe_scan()
        if (observer is not None and observer.needs_dump) or self._is_dump_due():
            self._local_flows.start_scan()
            self.dump.start(skips_closed=table.last_dump_ms > 0, closed=None if observer is None else observer.closed)
        else:
            exchanges = self._local_flows.start_scan(is_dump=False)
            self._lookups = look_up_open_flows(
                self._ctnetlink, self._local_flows, exchanges, lists_young=observer is not None
            )

    def _is_dump_due(self) -> bool:
        """A lookup costs more than a dumped entry, so it pays only while most entries are closed."""
        table = self._local_flows.table
        if table.needs_dump or self._started_s >= self._dump_due_s:
            return True
        return sum(flow.value[STATE_OFFSET] != TIME_WAIT for flow in table.flows.values()) >= self.dump.skipped_count

    def request_scan(self, delay_s: float) -> None:
        """Makes a scan start within this time, or after the current one. It never postpones one, because a flood causes
        an overrun many times per second."""
        self.due_s = min(self.due_s, self._monotonic() + delay_s)

    def hasten(self) -> None:
        """Requests the next scan as early as its share of the CPU time allows."""
        if not self.is_running:
            self.request_scan(max(constants.RESCAN_DELAY_S, constants.SCAN_INTERVAL_FACTOR * self._cpu_s))

    def postpone(self, until_s: float) -> None:
        """Looks up no entry before this time. A dump continues, because the kernel has prepared its next part."""
        self.due_s = until_s if self.is_looking_up else max(self.due_s, until_s)
        self._lookups = None
        self.poller.postpone(until_s)

    def read(self, *, is_delayed: bool) -> bool:
        """Reads the next part of the table, and returns whether the scan has ended. `is_delayed` means that a part of a
        dump may date from before a pause."""
        local_flows = self._local_flows
        cpu_start_s = self._cpu_time()
        if self._lookups is None:
            entries = self._read_dump(is_delayed=is_delayed)
        elif (found := next(self._lookups, None)) is not None:
            entries = found
        else:  # a step of its own, so that the events of the missing entries come first
            entries, self._lookups = [], None
        if self._observer is not None:
            self._observer.add(entries)
        if not self.is_running and self.dump.is_complete:
            self._finish()
        self._cpu_s += self._cpu_time() - cpu_start_s
        if self.is_running:
            return False
        interval_s = self._compute_interval_s()
        local_flows.table.grace_ms = int(1500 * max(interval_s, constants.SCAN_INTERVAL_S))
        if self.dump.is_complete:  # a record lasts until the next scan, but a copy does not
            has_copies = self._install_mode is InstallMode.ALWAYS
            self.poller.note_scan(self._started_s, self._shortest_interval_s if has_copies else interval_s)
        self.due_s = max(min(self.due_s, self._monotonic() + interval_s), self._monotonic() + self._cpu_s)
        return True

    def _read_dump(self, *, is_delayed: bool) -> list[ConntrackEntry]:
        local_flows, dump = self._local_flows, self.dump
        entries = dump.read()
        local_flows.traffic.is_input_delayed = is_delayed
        for entry in entries:
            local_flows.on_entry(entry, from_event=False, from_dump=True)
        local_flows.traffic.is_input_delayed = False
        pause_s = min(dump.skipped_count / constants.DUMPED_CLOSED_ENTRIES_PER_S, constants.DUMP_INTERVAL_S_MAX)
        self._dump_due_s = self._started_s + pause_s if dump.is_complete else -inf
        return entries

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
        self._timeout_refresher.sync_tracked_entries(local_flows.table.flows.values(), local_flows.table.now_ms)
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
