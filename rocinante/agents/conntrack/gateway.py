"""The replication loop of the conntrack agent: connects the kernel's events and scans, the cluster and the gateway's
role, and reports their state.

`ConntrackAgent` (agent.py) supplies the real kernel, clocks and cluster. Simulations run the same code with their
own."""

import time
from collections.abc import Callable, Sequence
from math import inf

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.cluster_sync import ClusterSync
from rocinante.agents.conntrack.consistency_check import FlowAuditor
from rocinante.agents.conntrack.ctnetlink import (
    ConntrackEventReader,
    ConntrackTableDumper,
    CtnetlinkClient,
    NetlinkSocketFactory,
    open_netfilter_socket,
)
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry
from rocinante.agents.conntrack.helper_monitor import HelperMonitor
from rocinante.agents.conntrack.idle_time import IdleTime, measure_idle_time
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.local_balancer import LocalBalancer
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.metrics import ConntrackMetrics
from rocinante.agents.conntrack.omissions import OmissionFinder
from rocinante.agents.conntrack.packet_hold import NetfilterQueue, ReplyPacketHolder
from rocinante.agents.conntrack.readiness import ReplicationFacts
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import HostAddresses, ReplicationScope, VirtualAddressTracker
from rocinante.agents.conntrack.restart_recovery import RestartRecovery
from rocinante.agents.conntrack.role_switch import RoleSwitch
from rocinante.agents.conntrack.roles import GatewayRole, InstallMode
from rocinante.agents.conntrack.saved_state import (
    SavedStateStore,
)
from rocinante.agents.conntrack.sharing_policy import SharingPolicy
from rocinante.agents.conntrack.sysctl import ConntrackWarningReporter, KernelTimeouts
from rocinante.agents.conntrack.table_scanner import TableScanner
from rocinante.agents.conntrack.timeout_refresh import TimeoutRefresher
from rocinante.agents.conntrack.write_queue import WrittenFlow
from rocinante.agents.flow_watcher import FlowChangeSource, Pollable
from rocinante.agents.probe import ClusterProbe
from rocinante.agents.writer import ClusterWriter


class Gateway:
    """Replicates one gateway's conntrack table to and from the cluster. Not thread-safe.

    In each iteration, the caller's loop runs the callbacks from `get_poll_sources` whose descriptors are readable,
    calls `run_due_work`, and then waits for at most `get_poll_timeout_s`. At startup the gateway first receives the
    remote flows (`FlowChangeSource`), then scans the local table, and only then installs flows, so it never creates an
    entry that the kernel already has.

    - `log_line` receives messages for the operator.
    - `open_socket` connects to the kernel, `read_default_timeouts` reads its default timeouts (entry.py), and
      `read_free_entries` returns the free capacity of its table. `checks_windows` returns whether it checks the TCP
      windows of a new connection.
    - `clock` provides the cluster time. `monotonic` and `cpu_time` return the elapsed time and this thread's CPU time
      in seconds.
    - `state_store` holds the state saved by the previous agent on this host.
    - `sync_delay_s` is the time that a new flow must last to be shared (sync_delay.py).
    - The caller closes `writer` and `watcher`. This class closes `addresses` and `queue`.
    """

    _was_active_at_start = False
    _free_entries = inf
    _save_at = 0.0

    def __init__(
        self,
        scope: ReplicationScope,
        install_mode: InstallMode,
        *,
        writer: ClusterWriter[WrittenFlow],
        watcher: FlowChangeSource,
        addresses: HostAddresses,
        log_line: Callable[[str], None],
        clock: HostClock,
        monotonic: Callable[[], float] = time.monotonic,
        cpu_time: Callable[[], float] = time.thread_time,
        open_socket: NetlinkSocketFactory = open_netfilter_socket,
        read_default_timeouts: Callable[[], Sequence[int]] = lambda: UNKNOWN_TIMEOUTS,
        queue: NetfilterQueue | None = None,
        state_store: SavedStateStore | None = None,
        read_free_entries: Callable[[], float] = lambda: inf,
        sync_delay_s: float = 0.0,
        checks_windows: Callable[[], bool] = lambda: True,
    ) -> None:
        self._scope, self._install_mode = scope, install_mode
        self._log_line, self._addresses = log_line, addresses
        self._clock, self._monotonic = clock, monotonic
        self._timeouts = KernelTimeouts(read_default_timeouts)
        default_timeouts_s, longest_s = self._timeouts.defaults_s, self._timeouts.longest_s
        self._state_store, self._read_free_entries = state_store, read_free_entries
        saved_state = state_store.load() if state_store is not None else None
        self._ctnetlink, self._deleter = CtnetlinkClient(open_socket, default_timeouts_s), CtnetlinkClient(open_socket)
        # Only active-active gateways share half-open connections, because each may see half of a handshake.
        is_active_active = install_mode is InstallMode.ALWAYS
        self._events = ConntrackEventReader(
            self._ctnetlink.port, half_open=is_active_active, open_socket=open_socket, default_timeouts_s=longest_s
        )
        self._timeout_refresher = TimeoutRefresher(self._ctnetlink, default_timeouts_s)
        dump = ConntrackTableDumper(open_socket, longest_s)
        self._remote_flows = remote_flows = RemoteFlows()
        self._local_flows = local_flows = LocalFlows(
            scope,
            remote_flows,
            half_open=is_active_active or queue is not None,
            is_active_active=is_active_active,
            default_timeouts_s=default_timeouts_s,
        )
        self._table, self._traffic = local_flows.table, local_flows.traffic
        self._queue, self._checks_windows = local_flows.queue, checks_windows
        self.omissions = OmissionFinder(local_flows.table)
        self._reply_holder = ReplyPacketHolder(queue, self._ctnetlink, local_flows, monotonic) if queue else None
        self._flow_installer = FlowInstaller(local_flows, self._ctnetlink, self._deleter)
        self._auditor = FlowAuditor(self._local_flows)
        self._helper_monitor = HelperMonitor(self._ctnetlink, local_flows)
        probe = ClusterProbe(writer.look_up, clock, monotonic())
        self._cluster = ClusterSync(writer, watcher, probe, local_flows, self._flow_installer, monotonic)
        self._sharing = SharingPolicy(local_flows, self._cluster, sync_delay_s, log_line, has_hold=bool(queue))
        self._lookups = CtnetlinkClient(open_socket, default_timeouts_s, longest_s)
        self._scanner = TableScanner(
            dump, self._lookups, local_flows, self._timeouts, self._timeout_refresher, install_mode, monotonic, cpu_time
        )
        self._roles = RoleSwitch(
            install_mode,
            addresses=VirtualAddressTracker(scope, addresses, saved_state.staying if saved_state else frozenset()),
            local_flows=local_flows,
            installer=self._flow_installer,
            scanner=self._scanner,
            timeouts=self._timeouts,
            saved_state=saved_state,
            log_line=log_line,
        )
        self._recovery = RestartRecovery(local_flows, self._flow_installer, self._cluster, self._roles, monotonic)
        self._warnings = ConntrackWarningReporter(log_line)
        self._last_iteration_at = monotonic()

    def attach_balancer(self, balancer: LocalBalancer) -> None:
        """Connects the balancer of a gateway with services. Call it before `start`."""
        self._local_flows.removals.balancer = balancer
        self._local_flows.removals.has_services = True

    @property
    def is_withdrawn(self) -> bool:
        """Whether this gateway has withdrawn the routes of its services, so that it carries no flow."""
        return self._traffic.is_withdrawn

    @is_withdrawn.setter
    def is_withdrawn(self, is_withdrawn: bool) -> None:
        self._traffic.is_withdrawn = is_withdrawn

    def get_poll_sources(self) -> list[tuple[Pollable, Callable[[], None]]]:
        """Returns the file descriptors to poll, each with the callback to run when it is readable."""
        sources: list[tuple[Pollable, Callable[[], None]]] = [
            (self._events, self._read_conntrack_events),
            (self._addresses, self._update_addresses),
            (self._scanner.dump, self._continue_scan),
            (self._cluster.watcher, self._read_remote_changes),
        ]
        if self._reply_holder is not None:
            sources.append((self._reply_holder, self._read_queued_reply_packets))
        return sources

    def start(self) -> None:
        """Determines the gateway's initial role from the host's addresses and the saved state. Call it once, before the
        first loop iteration."""
        self._recovery.restore()
        self._roles.start(self._update_clock())
        self._was_active_at_start = self._roles.is_active
        self._sharing.update_delay(self._monotonic())

    def list_waiting_sources(self) -> list[Pollable]:
        """Returns the sources for which the caller need not wake up during `event_pause_s`, but which it must read in
        each iteration. The watch of a sole forwarder delivers little more than its own writes."""
        if not self.event_pause_s:
            return []
        return [self._events, self._cluster.watcher] if self._traffic.role.is_sole_forwarder else [self._events]

    @property
    def event_pause_s(self) -> float:
        """The time for which events may wait."""
        return 0.0 if self._roles.has_event_backlog else self._sharing.event_pause_s

    @property
    def sync_delay_ms(self) -> int:
        """The delay that is in effect. Thread-safe."""
        return self._queue.delay_ms

    def suspend_sync_delay(self) -> None:
        """Queues the delayed flows, and delays no others for a while."""
        self._sharing.suspend_delay(self._update_clock())

    def hasten_scan(self) -> None:
        """Scans soon, because only a scan shows which flows have moved to this gateway."""
        self._scanner.hasten()

    def share_all_flows(self, should_abort: Callable[[], bool] = lambda: False) -> bool:
        """Suspends the delay, and blocks until the cluster has all flows. Returns whether that happened within the time
        limit, and before `should_abort()` returned True."""
        self.suspend_sync_delay()
        self._read_conntrack_events()
        deadline = self._monotonic() + constants.FINAL_FLUSH_S
        while (now := self._monotonic()) < deadline and not should_abort():
            self._cluster.flush(now)
            if self._roles.has_event_backlog:
                self._read_conntrack_events()
            elif self._cluster.waiting_count:
                self._cluster.writer.wait(constants.FLUSH_INTERVAL_S_MAX)
            else:
                return True
        return False

    def run_due_work(self) -> None:
        """Performs the work that is due: role changes, writes to the cluster, table scans and flow installation."""
        now = self._update_clock()
        if now - self._last_iteration_at > constants.PAUSE_THRESHOLD_S:  # receive the remote changes before scanning
            self._scanner.postpone(now + constants.SCAN_DELAY_AFTER_PAUSE_S)
            self._helper_monitor.postpone(now + constants.SCAN_DELAY_AFTER_PAUSE_S)
        self._last_iteration_at = now
        self._roles.take_over_if_due()
        self._helper_monitor.check_due_entries(now)
        self._traffic.follow_routes()
        self._sharing.update_delay(now)
        if self._sharing.is_write_due(now, is_behind=self._roles.has_event_backlog):  # other gateways wait for it
            self._cluster.flush(now, self.event_pause_s)
        self._scanner.poller.run_step(now)
        self._flow_installer.run_step()
        self._roles.finish_takeover_if_installed()
        self._timeout_refresher.refresh_due_entries(now)
        if self._reply_holder is not None:
            self._reply_holder.release_due_packets(release_all=self._cluster.is_unavailable)
            if len(self._local_flows) and self._reply_holder.should_warn_missing_rule():
                self._log_line(
                    "--hold: no reply packet has been queued yet: check that the firewall has a rule for this queue"
                )
        if self._scanner.is_looking_up:
            self._continue_scan()
        elif self._is_scan_due(now):
            self._start_scan()
        if self._cluster.watcher.is_live:  # without a live watch, the committed records may still arrive
            # A gateway that now carries all traffic writes the uncommitted flows immediately, because their original
            # gateway may have died.
            inherits_flows = self._traffic.role.is_sole_forwarder and not self._flow_installer.is_installing
            self._flow_installer.end_uncommitted_flows(
                self._remote_flows.take_timed_out_flows(inf if inherits_flows else now)
            )
        if self._auditor.has_all_responses:
            self._auditor.finish_audit()
        if adjustment_ms := self._cluster.probe.poll(now):
            self._update_clock()
            self._local_flows.adjust_clock(adjustment_ms)
        self._warnings.check_counters(self._ctnetlink.failed, self._events.overruns, now)
        if now >= self._save_at:
            self._save_at = now + constants.STATE_SAVE_INTERVAL_S
            self._save_state()
            self._free_entries = self._read_free_entries()
            self._sharing.detect_flood(now, self._events.backlog.get_age_s(now), self._free_entries)

    def get_poll_timeout_s(self) -> float:
        """Returns the number of seconds that the loop may wait for input before it must call `run_due_work`."""
        if self._flow_installer.is_busy or self._scanner.poller.is_busy or self._scanner.is_looking_up:
            return 0.0
        if not self._cluster.probe.has_responded or self._queue.pending_count:
            return self._cluster.get_flush_wait_s()
        if self._cluster.writer.unacked_flow_count or self._auditor.is_in_flight or self._cluster.probe.is_in_flight:
            timeout_s = constants.FLUSH_INTERVAL_S_MAX
        else:
            timeout_s = max(self._save_at - self._monotonic(), 0.0)
        now = self._monotonic()
        timeout_s = min(timeout_s, self._helper_monitor.get_timeout_s(now))
        if (due_ms := self._cluster.delay.due_ms) is not None and not self.event_pause_s:
            timeout_s = min(timeout_s, max(due_ms - self._clock.cluster_ms(), 1) / 1000)
        return timeout_s if self._reply_holder is None else min(timeout_s, self._reply_holder.poll_timeout_s)

    def drain(self, should_abort: Callable[[], bool] = lambda: False) -> None:
        """Releases all reply packets waiting in the NFQUEUE and flushes pending flows to the cluster before shutdown.
        Stops after a time limit, or as soon as `should_abort()` returns True."""
        if self._reply_holder is not None:
            self._reply_holder.close()
        self.share_all_flows(should_abort)
        self._update_clock()
        self._save_state(is_final=True)

    def _save_state(self, *, is_final: bool = False) -> None:
        """Saves the state for the next agent process on this host."""
        if self._state_store is not None and self._scanner.has_scanned:
            self._state_store.save(self._recovery.capture_state(is_final=is_final))

    @property
    def is_taking_over(self) -> bool:
        """Whether the kernel may still lack flows of other gateways that this gateway must forward."""
        return self._roles.is_taking_over

    @property
    def finished_takeovers(self) -> int:
        """Number of times that the bulk install after the start or a takeover has finished."""
        return self._roles.finished_takeovers

    @property
    def is_standby(self) -> bool:
        return self._traffic.role.is_standby

    def carries_traffic(self, address: bytes) -> bool:
        """Returns whether the packets for a destination address may arrive at this gateway."""
        if address in self._scope.virtual:
            return address in self._scope.held_virtual or self._traffic.role is GatewayRole.FORCED_ACTIVE
        return address in self._scope.local_addresses or not self._traffic.role.is_standby

    def carries_entry(self, entry: ConntrackEntry) -> bool:
        """Returns whether this gateway carries an entry's flow, as of the last scan."""
        flow = self._table.peek(entry_to_record(entry, 0, 0)[0])
        return flow is not None and self._traffic.find_carrier(flow).is_this_gateway

    def measure_idle_time(self, entry: ConntrackEntry) -> IdleTime | None:
        """Returns the idle time of an entry that has just been read, or None if its flow is not replicated."""
        flow = self._table.peek(entry_to_record(entry, 0, 0)[0])
        return None if flow is None else measure_idle_time(flow, entry, self._table.now_ms)

    def was_cut(self, entry: ConntrackEntry) -> bool:
        """Returns whether the last connection with an entry's tuple was cut. Thread-safe."""
        return self._remote_flows.has_cut_record(entry_to_record(entry, 0, 0)[0])

    def count_remote_responses(self, entry: ConntrackEntry) -> int:
        """Returns a number that grows with the responses that the other gateways' records show."""
        flow = self._table.peek(entry_to_record(entry, 0, 0)[0])
        return 0 if flow is None else flow.base_counters[2]

    def report_responses(self, entry: ConntrackEntry) -> None:
        """Writes an entry's current counters within a second. Thread-safe."""
        self._scanner.poller.requests.append(entry)

    def close(self) -> None:
        if self._reply_holder is not None:
            self._reply_holder.close()
        sockets = self._ctnetlink, self._deleter, self._lookups
        for resource in (self._events, self._scanner.dump, self._addresses, *sockets):
            resource.close()

    def force_takeover(self, reason: str) -> int:
        """Makes this gateway active and blocks until the flows of other gateways are installed in the kernel. Returns
        the number of flows installed."""
        self._update_clock()
        installed_before = self._ctnetlink.installed
        self._roles.take_over(reason, forced=True)
        if not self._scanner.has_scanned and len(self._remote_flows):
            self._scan_synchronously()
        while self._flow_installer.is_installing:
            self._flow_installer.run_step()
            if self._reply_holder is not None:  # a takeover must not wait for the cluster
                self._reply_holder.read(release_all=True)
        return self._ctnetlink.installed - installed_before

    def release(self, reason: str) -> None:
        """Switches this gateway to standby because another gateway carries the traffic."""
        self._roles.release(reason)

    @property
    def facts(self) -> ReplicationFacts:
        """All that its readiness depends on. Thread-safe."""
        now, cluster = self._monotonic(), self._cluster
        return ReplicationFacts(
            is_active=self._roles.is_active,
            installs_flows=self._traffic.role.installs_flows,
            cluster_problem=cluster.find_problem(),
            is_cluster_unavailable=cluster.is_unavailable,
            is_write_blocked=cluster.is_write_blocked,
            is_in_sync=cluster.is_in_sync,
            has_scanned=self._scanner.has_scanned,
            was_active_at_start=self._was_active_at_start,
            is_taking_over=self.is_taking_over,
            is_installing=self._flow_installer.is_installing,
            is_flooded=self._local_flows.new_flows.is_flooded,
            missing_count=self._flow_installer.missing_count,
            uninstalled_count=len(self._remote_flows) - len(self._local_flows),
            free_entries=self._free_entries,
            waiting_count=cluster.waiting_count,
            event_backlog_s=self._events.backlog.get_age_s(now),
            watch_backlog_s=cluster.probe.watch_backlog.measure(now).age_s,
            loop_age_s=now - self._last_iteration_at,
        )

    def collect_metrics(self) -> ConntrackMetrics:
        """Returns a snapshot of the agent's state and counters."""
        audit_result = self._auditor.result
        written = self._cluster.writer.totals
        counters = self._table.counters
        reply_holder = self._reply_holder
        delayed = len(self._queue.delayed)
        flows = len(self._local_flows) - delayed
        facts = self.facts
        waiting, missing = facts.waiting_count, facts.missing_count
        reason, problem = facts.find_readiness_problem(), facts.find_health_problem()
        covered = audit_result.coverage * max(flows - waiting, 0)
        unread = self._events.count_unread() if self._roles.has_event_backlog else 0
        needed = flows + missing + unread + self._cluster.probe.watch_backlog.measure(self._monotonic()).changes
        return ConntrackMetrics(
            active=self._roles.is_active,
            ready=not reason,
            why=reason or "",
            flows=flows,
            others=len(self._remote_flows),
            waiting=waiting,
            coverage=round(covered / needed, 4) if needed else 1.0,
            differing=audit_result.missing + audit_result.differing,
            write_s=written.last_s,
            lag_s=round(self._cluster.writer.lag_s + max(facts.event_backlog_s, facts.watch_backlog_s), 4),
            events=counters.events,
            records=written.records,
            batches=written.batches,
            failures=written.failures,
            installed=self._ctnetlink.installed,
            refused=self._ctnetlink.failed.total(),
            overruns=self._events.overruns,
            missed=counters.missed,
            held=reply_holder.held if reply_holder is not None else 0,
            held_in_vain=reply_holder.released_early if reply_holder is not None else 0,
            cut=counters.cut,
            missing=missing,
            table_full=facts.free_entries <= 0,
            healthy=not problem,
            problem=problem or "",
            replicated=facts.is_replicated,
            active_active=self._traffic.role is GatewayRole.ACTIVE_ACTIVE,
            delayed=delayed,
        )

    def _update_clock(self) -> float:
        """Updates the cluster time of the local flow table, and returns the current monotonic time."""
        self._table.now_ms = self._clock.cluster_ms()
        return self._monotonic()

    @property
    def _was_paused(self) -> bool:
        return self._monotonic() - self._last_iteration_at > constants.PAUSE_THRESHOLD_S

    def _read_remote_changes(self) -> None:
        self._update_clock()
        self._cluster.read_changes(has_scanned=self._scanner.has_scanned)

    def _update_addresses(self) -> None:
        self._roles.follow_addresses(self._update_clock())

    # --- Local kernel

    def _read_queued_reply_packets(self) -> None:
        assert self._reply_holder is not None
        self._update_clock()
        self._reply_holder.read(release_all=self._cluster.is_unavailable)

    def _read_conntrack_events(self) -> None:
        had_backlog, self._roles.has_event_backlog = self._roles.has_event_backlog, True
        self._update_addresses()  # event handling depends on the gateway's role
        if self._was_paused:  # other gateways may have newer records
            self._queue.has_stale_events = True
        on_update = self._local_flows.choose_event_handler()
        self._traffic.is_input_delayed = had_backlog or self._queue.has_stale_events
        started_s = self._monotonic()
        event_count = self._events.read(on_update, self._local_flows.on_destroy, self._helper_monitor.on_expectation)
        self._traffic.is_input_delayed = False
        self._table.counters.events += event_count
        self._sharing.pacer.note_read(event_count, started_s)
        self._roles.has_event_backlog = event_count == constants.READ_EVENTS_MAX
        self._events.backlog.note_read(started_s, has_more=self._roles.has_event_backlog, has_lost=self._events.overrun)
        if not self._roles.has_event_backlog:
            self._traffic.has_events_from_before_release = False
        self._queue.has_stale_events = self._queue.has_stale_events and self._roles.has_event_backlog
        if self._events.overrun:
            self._events.overrun, self._table.needs_dump = False, True
            self._scanner.request_scan(constants.RESCAN_DELAY_S)

    def _is_scan_due(self, now: float) -> bool:
        """Returns whether a table scan should start now.

        The first scan waits for the remote flows, because entries that match them need not be written. No scan starts
        while flows are being installed."""
        is_busy = self._scanner.is_running or self._flow_installer.is_installing
        is_informed = self._remote_flows.is_synced and self._cluster.probe.has_responded
        return is_informed and not is_busy and now >= self._scanner.due_s

    def _start_scan(self) -> None:
        self._timeouts.reload()
        self._local_flows.follow_window_checks(are_enabled=self._checks_windows())
        if self._roles.addresses.detect_static_addresses(self._monotonic()):
            self._local_flows.removals.end_flows(lambda entry: not self._scope.is_replicated(entry))
        self._scanner.start()
        if self._scanner.dump.running:
            self._events.backlog.note_scan_start()

    def _scan_synchronously(self) -> None:
        if not self._scanner.dump.running:
            self._start_scan()
        while self._scanner.dump.running:
            self._continue_scan()

    def _continue_scan(self) -> None:
        self._update_clock()
        if not self._scanner.read(is_delayed=self._was_paused):
            return
        if self._scanner.dump.is_complete:
            self._events.backlog.note_complete_scan()
        if not self._scanner.has_scanned:
            self._recovery.finish_first_scan(is_complete=self._scanner.dump.is_complete)
            self._flow_installer.apply_remote_changes(self._remote_flows.get_cut_keys(), create=False)
            if self._roles.is_active:
                self._roles.install_missing_flows()
            self._scanner.has_scanned = True
        if self._install_mode is InstallMode.ALWAYS or (
            self._roles.is_active and (self._scanner.lost_count or self._flow_installer.has_failed_installs)
        ):
            self._flow_installer.start_bulk_install()
        self._flow_installer.apply_remote_changes(self._local_flows.orphans.take_ended(), create=False)
        self._auditor.start(self._cluster.writer.look_up)
