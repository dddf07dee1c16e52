"""The replication logic of the conntrack agent: decides which local flows are written to the cluster and which remote
flows are installed in the kernel.

`ConntrackAgent` (agent.py) supplies the real kernel, clocks and cluster. Simulations run the same code with their
own."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from math import inf

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.consistency_check import FlowAuditor
from rocinante.agents.conntrack.ctnetlink import (
    ConntrackEventReader,
    ConntrackTableDumper,
    CtnetlinkClient,
    NetlinkSocketFactory,
    open_netfilter_socket,
)
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.helper_monitor import HelperMonitor
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.local_balancer import LocalBalancer
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.metrics import RAISE_MAX_HINT, TABLE_FULL_MESSAGE, ConntrackMetrics
from rocinante.agents.conntrack.packet_hold import NetfilterQueue, ReplyPacketHolder
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import HostAddresses, ReplicationScope, VirtualAddressTracker
from rocinante.agents.conntrack.roles import GatewayRole, InstallMode
from rocinante.agents.conntrack.saved_state import (
    ConntrackSavedState,
    SavedStateStore,
    collect_cut_record_ids,
    collect_recent_record_ids,
)
from rocinante.agents.conntrack.sysctl import ConntrackWarningReporter, KernelTimeouts
from rocinante.agents.conntrack.timeout_refresh import TimeoutRefresher
from rocinante.agents.conntrack.withheld_flows import WithheldFlows
from rocinante.agents.constants import WATCH_QUEUE_MAX
from rocinante.agents.flow_watcher import FlowChangeSource, Pollable
from rocinante.agents.probe import ClusterProbe
from rocinante.agents.writer import ClusterWriter
from rocinante.client import EventKind, FlowChange


class Gateway:
    """Replicates one gateway's conntrack table to and from the cluster. Not thread-safe.

    In each iteration, the caller's loop runs the callbacks from `get_poll_sources` whose descriptors are readable,
    calls `run_due_work`, and then waits for at most `get_poll_timeout_s`. At startup the gateway first receives the
    remote flows (`FlowChangeSource`), then scans the local table, and only then installs flows, so it never creates an
    entry that the kernel already has.

    - `log_line` receives messages for the operator.
    - `open_socket` connects to the kernel, `read_default_timeouts` reads its default timeouts (entry.py), and
      `read_free_entries` returns the free capacity of its table.
    - `clock` provides the cluster time. `monotonic` and `cpu_time` return the elapsed time and this thread's CPU time
      in seconds.
    - `state_store` holds the state saved by the previous agent on this host.
    - The caller closes `writer` and `watcher`. This class closes `addresses` and `queue`.
    """

    _has_scanned = False
    """Whether the first scan of the conntrack table has finished."""
    _was_active_at_start = False
    _has_event_backlog = False
    """Whether more conntrack events are waiting to be read."""
    _is_in_sync = False
    """Whether this gateway has received all of the cluster's flows, with no gap since the last outage."""
    _synced_until_ms = 0
    """Cluster time up to which all writes of other gateways have been received."""
    _awaits_install = True
    """Whether the bulk install after the start or a takeover has yet to finish."""
    finished_takeovers = 0
    """Number of times that this bulk install has finished."""

    def __init__(
        self,
        scope: ReplicationScope,
        install_mode: InstallMode,
        *,
        writer: ClusterWriter[LocalFlow],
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
    ) -> None:
        self._scope = scope
        self._install_mode = install_mode
        self._log_line = log_line
        self._writer = writer
        self._watcher = watcher
        self._addresses = addresses
        self._clock = clock
        self._monotonic = monotonic
        self._cpu_time = cpu_time
        self._timeouts = KernelTimeouts(read_default_timeouts)
        default_timeouts_s, longest_timeouts_s = self._timeouts.defaults_s, self._timeouts.longest_s
        self._state_store = state_store
        self._read_free_entries = read_free_entries
        self._free_entries = inf
        self._saved_state = state_store.load() if state_store is not None else None
        """State saved by the previous agent. None after the first table scan, or if another gateway has carried the
        traffic since that agent exited."""
        self._ctnetlink, self._deleter = CtnetlinkClient(open_socket, default_timeouts_s), CtnetlinkClient(open_socket)
        # Half-open connections need not survive a takeover, because the client can repeat the handshake. Active-active
        # gateways do need them, because each may see only half of a handshake.
        is_active_active = install_mode is InstallMode.ALWAYS
        port = self._ctnetlink.port
        self._events = ConntrackEventReader(
            port, half_open=is_active_active, open_socket=open_socket, default_timeouts_s=longest_timeouts_s
        )
        self._timeout_refresher = TimeoutRefresher(self._ctnetlink, default_timeouts_s)
        self._dump = ConntrackTableDumper(open_socket, longest_timeouts_s)
        self._remote_flows = RemoteFlows()
        self._local_flows = LocalFlows(
            scope,
            self._remote_flows,
            half_open=is_active_active or queue is not None,
            is_active_active=is_active_active,
            default_timeouts_s=default_timeouts_s,
        )
        if is_active_active:
            self._local_flows.set_role(GatewayRole.ACTIVE_ACTIVE)
        local_flows, remote_flows = self._local_flows, self._remote_flows
        self._reply_holder = (
            None if queue is None else ReplyPacketHolder(queue, self._ctnetlink, local_flows, monotonic)
        )
        self._flow_installer = FlowInstaller(local_flows, remote_flows, scope, self._ctnetlink, self._deleter)
        self._withheld_flows = WithheldFlows(local_flows, remote_flows)
        self._auditor = FlowAuditor(self._local_flows)
        self._helper_monitor = HelperMonitor(self._ctnetlink, local_flows)
        self._probe = ClusterProbe(writer.look_up, clock, monotonic())
        self._warnings = ConntrackWarningReporter(log_line)
        static_addresses = self._saved_state.staying if self._saved_state is not None else frozenset()
        self._address_tracker = VirtualAddressTracker(scope, addresses, static_addresses)
        self._standby_role = GatewayRole.HOT_STANDBY if is_active_active else GatewayRole.STANDBY
        """Role to assume while other gateways hold the virtual addresses."""
        self._last_iteration_at = monotonic()
        self._flush_at = self._cluster_full_until = self._scan_at = self._scan_cpu_s = self._save_at = 0.0

    def attach_balancer(self, balancer: LocalBalancer) -> None:
        """Connects the balancer of a gateway with services. Call it before `start`."""
        self._local_flows.balancer = balancer

    @property
    def is_withdrawn(self) -> bool:
        """Whether this gateway has withdrawn the routes of its services, so that it carries no flow."""
        return self._local_flows.is_withdrawn

    @is_withdrawn.setter
    def is_withdrawn(self, is_withdrawn: bool) -> None:
        self._local_flows.is_withdrawn = is_withdrawn

    def get_poll_sources(self) -> list[tuple[Pollable, Callable[[], None]]]:
        """Returns the file descriptors to poll, each with the callback to run when it is readable."""
        sources: list[tuple[Pollable, Callable[[], None]]] = [
            (self._events, self._read_conntrack_events),
            (self._addresses, self._update_addresses),
            (self._dump, self._read_table_dump),
            (self._watcher, self._read_remote_changes),
        ]
        if self._reply_holder is not None:
            sources.append((self._reply_holder, self._read_queued_reply_packets))
        return sources

    def start(self) -> None:
        """Determines the gateway's initial role from the host's addresses and the saved state. Call it once, before the
        first loop iteration."""
        if self._saved_state is not None:
            self._local_flows.last_written_ms = self._saved_state.alive_ms
            self._local_flows.had_cut_record = self._saved_state.had_cut_record
            self._remote_flows.local_datacenter = self._saved_state.home
            if self._saved_state.told_active and not self._scope.virtual:
                self.take_over(
                    "restoring the active role set by the `takeover` command before the restart", forced=True
                )
        if self._scope.virtual:
            self._local_flows.set_role(self._standby_role)
        self._update_addresses()
        self._address_tracker.detect_static_addresses(self._monotonic(), at_start=True)
        if self._scope.held_virtual:
            acquired_at_s = self._monotonic() - self._address_tracker.get_virtual_address_age_s()
            if self._saved_state is not None and acquired_at_s > self._saved_state.alive_s:
                self._saved_state = None  # other gateways carried the traffic while no agent was running
            self._local_flows.was_sole_forwarder = (
                self._saved_state is not None and self._saved_state.has_all and self._scope.holds_all_virtual_addresses
            )
            self.take_over("this gateway holds the virtual address")
            self._local_flows.active_since_ms -= int(1000 * (self._monotonic() - acquired_at_s))
        elif self._scope.virtual:
            self._saved_state = None
        self._was_active_at_start = self._is_active

    def run_due_work(self) -> None:
        """Performs the work that is due: role changes, writes to the cluster, table scans and flow installation."""
        now = self._update_clock()
        if now - self._last_iteration_at > constants.PAUSE_THRESHOLD_S:  # receive the remote changes before scanning
            self._scan_at = max(self._scan_at, now + constants.SCAN_DELAY_AFTER_PAUSE_S)
            self._helper_monitor.postpone(now + constants.SCAN_DELAY_AFTER_PAUSE_S)
        self._last_iteration_at = now
        # Take over only after reading all events from before the address was added.
        if self._scope.held_virtual and not self._is_active and not self._has_event_backlog:
            self.take_over("this gateway holds the virtual address")
        self._helper_monitor.check_due_entries(now)
        self._local_flows.release_held_cuts()
        self._withheld_flows.update()
        if now >= self._flush_at:  # flush first, because other gateways depend on it
            self._flush_pending_flows(now)
        self._flow_installer.run_step()
        if self._awaits_install and self._has_scanned and not self._flow_installer.is_installing:
            self._awaits_install = False
            self.finished_takeovers += 1
        self._timeout_refresher.refresh_due_entries(now)
        if self._reply_holder is not None:
            self._reply_holder.release_due_packets(release_all=self._is_cluster_unavailable)
            if len(self._local_flows) and self._reply_holder.should_warn_missing_rule():
                self._log_line(
                    "--hold: no reply packet has been queued yet: check that the firewall has a rule for this queue"
                )
        if self._is_scan_due(now):
            self._start_scan()
        if self._watcher.is_live:  # without a live watch, the committed records may still arrive
            # A gateway that now carries all traffic writes the uncommitted flows immediately, because their original
            # gateway may have died.
            inherits_flows = self._local_flows.is_sole_forwarder and not self._flow_installer.is_installing
            self._flow_installer.end_uncommitted_flows(
                self._remote_flows.take_timed_out_flows(inf if inherits_flows else now)
            )
        if self._auditor.has_all_responses:
            self._auditor.finish_audit()
        if adjustment_ms := self._probe.poll(now):
            self._update_clock()
            self._local_flows.adjust_clock(adjustment_ms)
        self._warnings.check_counters(self._ctnetlink.failed, self._events.overruns, now)
        if now >= self._save_at:
            self._save_at = now + constants.STATE_SAVE_INTERVAL_S
            self._save_state()
            self._free_entries = self._read_free_entries()

    def get_poll_timeout_s(self) -> float:
        """Returns the number of seconds that the loop may wait for input before it must call `run_due_work`."""
        if self._flow_installer.is_busy:
            return 0.0
        if not self._probe.has_responded or self._local_flows.pending_count:
            if self._writer.is_failing or self._watcher.problem:
                return constants.FLUSH_INTERVAL_S_MAX
            can_flush = self._writer.can_write and self._probe.has_responded and self._remote_flows.is_synced
            return max(self._flush_at - self._monotonic(), 0.0) if can_flush else constants.WRITER_POLL_S
        if self._writer.unacked_flow_count or self._auditor.is_in_flight or self._probe.is_in_flight:
            timeout_s = constants.FLUSH_INTERVAL_S_MAX
        else:
            timeout_s = max(self._save_at - self._monotonic(), 0.0)
        timeout_s = min(timeout_s, self._helper_monitor.get_timeout_s(self._monotonic()))
        return timeout_s if self._reply_holder is None else min(timeout_s, self._reply_holder.poll_timeout_s)

    def drain(self, should_abort: Callable[[], bool] = lambda: False) -> None:
        """Releases all reply packets waiting in the NFQUEUE and flushes pending flows to the cluster before shutdown.
        Stops after a time limit, or as soon as `should_abort()` returns True."""
        if self._reply_holder is not None:
            self._reply_holder.close()
        self._local_flows.release_held_cuts(releases_all=True)
        deadline = self._monotonic() + constants.FINAL_FLUSH_S
        while (now := self._monotonic()) < deadline and not should_abort():
            self._flush_pending_flows(now)
            if not self._local_flows.pending_count and not self._writer.unacked_flow_count:
                break
            self._writer.wait(constants.FLUSH_INTERVAL_S_MAX)
        self._update_clock()
        self._save_state(is_final=True)

    def _save_state(self, *, is_final: bool = False) -> None:
        """Saves the state for the next agent process on this host."""
        if self._state_store is None or not self._has_scanned:
            return
        if self._watcher.is_live and not (self._watcher.problem or self._probe.is_unresponsive(self._monotonic())):
            self._synced_until_ms = self._local_flows.now_ms - int(1000 * constants.WATCH_LAG_S_MAX)
        has_all = self._local_flows.role.installs_flows and self._local_flows.role.ends_flows
        has_all = has_all and not (self._flow_installer.is_installing or self._flow_installer.has_failed_installs)
        recent = (
            collect_recent_record_ids(self._local_flows.flows(), self._synced_until_ms) if is_final else frozenset()
        )
        cuts = collect_cut_record_ids(self._remote_flows) if is_final else None
        self._state_store.save(
            ConntrackSavedState(
                alive_ms=self._local_flows.now_ms,
                alive_s=self._monotonic(),
                known_ms=self._synced_until_ms,
                has_all=has_all,
                told_active=self._local_flows.role is GatewayRole.FORCED_ACTIVE,
                recent=recent,
                staying=self._scope.static_addresses,
                cuts=cuts,
                home=self._remote_flows.local_datacenter,
            )
        )

    @property
    def _is_active(self) -> bool:
        return self._local_flows.role.is_active

    @property
    def is_taking_over(self) -> bool:
        """Whether the kernel may still lack flows of other gateways that this gateway must forward."""
        return self._awaits_install or (bool(self._scope.held_virtual) and not self._is_active)

    @property
    def is_standby(self) -> bool:
        return not self._local_flows.role.ends_flows

    @property
    def has_all_flows(self) -> bool:
        """Whether the kernel has every flow of the cluster, and this gateway receives the new ones."""
        is_running = self._monotonic() - self._last_iteration_at <= constants.PAUSE_THRESHOLD_S
        is_incomplete = self.is_taking_over or self._flow_installer.missing_count or self._find_sync_problem()
        return is_running and self._is_in_sync and self._local_flows.role.installs_flows and not is_incomplete

    def carries_traffic(self, address: bytes) -> bool:
        """Returns whether the packets for a destination address may arrive at this gateway."""
        if address in self._scope.virtual:
            return address in self._scope.held_virtual or self._local_flows.role is GatewayRole.FORCED_ACTIVE
        return address in self._scope.local_addresses or self._local_flows.role.ends_flows

    def close(self) -> None:
        if self._reply_holder is not None:
            self._reply_holder.close()
        for resource in (self._events, self._dump, self._addresses, self._ctnetlink, self._deleter):
            resource.close()

    def force_takeover(self, reason: str) -> int:
        """Makes this gateway active and blocks until the flows of other gateways are installed in the kernel. Returns
        the number of flows installed."""
        self._update_clock()
        installed_before = self._ctnetlink.installed
        self.take_over(reason, forced=True)
        if not self._has_scanned and len(self._remote_flows):
            self._scan_synchronously()
        while self._flow_installer.is_installing:
            self._flow_installer.run_step()
            if self._reply_holder is not None:  # a takeover must not wait for the cluster
                self._reply_holder.read(release_all=True)
        return self._ctnetlink.installed - installed_before

    def take_over(self, reason: str, *, forced: bool = False) -> None:
        """Makes this gateway active because it now carries the traffic. `run_due_work` then installs the remote flows.

        `forced` means that a command, rather than a virtual address, triggered the takeover."""
        self._awaits_install = True
        self._local_flows.set_role(
            GatewayRole.FORCED_ACTIVE
            if forced
            else GatewayRole.ACTIVE
            if self._scope.holds_all_virtual_addresses
            else GatewayRole.PARTIALLY_ACTIVE
        )
        self._timeouts.reload()
        if self._has_scanned:
            self._log_line(f"{reason}: taking over, installing {len(self._remote_flows):,} flows from other gateways")
            self._install_missing_flows()
            self._scan_at = 0.0  # entries may have been removed without an event
        else:
            self._log_line(f"{reason}: taking over, flows from other gateways will be installed after the initial sync")

    def release(self, reason: str) -> None:
        """Switches this gateway to standby because another gateway carries the traffic."""
        self._local_flows.set_role(self._standby_role, has_event_backlog=self._has_event_backlog)
        self._saved_state = None
        self._log_line(f"{reason}: switching to standby")
        if self._install_mode is InstallMode.ON_TAKEOVER:
            self._flow_installer.cancel_bulk_install()
        self._flow_installer.start_window_check_disabling()

    def _install_missing_flows(self) -> None:
        """Starts installing the remote flows that the kernel lacks.

        TCP window checks are first disabled for existing entries, because other gateways may have forwarded some of
        their packets. Withheld flows are installed too, so that the balancer cuts them again and resets their
        clients."""
        self._local_flows.withheld.clear()
        self._flow_installer.start_window_check_disabling()
        self._flow_installer.start_bulk_install()

    def get_not_ready_reason(self) -> str:
        """Returns the reason why this gateway should not carry the traffic, or "" if it is ready.

        An active gateway is ready unless flows are missing because its table is full. It is always ready during a
        cluster outage, because no other gateway has its connections then."""
        if (missing := self._flow_installer.missing_count) and not self._is_cluster_unavailable:
            return f"{TABLE_FULL_MESSAGE}, so {missing:,} flows from other gateways are not installed: {RAISE_MAX_HINT}"
        if self._is_active:
            return ""
        if problem := self._find_sync_problem():
            return problem
        if self._flow_installer.is_installing:
            return "flows from other gateways are still being installed"
        # Prevent failback to a full table.
        if self._free_entries < max(len(self._remote_flows) - len(self._local_flows), 1):
            return f"the conntrack table has too few free entries for a takeover: {RAISE_MAX_HINT}"
        return ""

    def _find_sync_problem(self) -> str:
        """Returns the reason why this gateway does not exchange flows with the cluster, or "" if it does."""
        if not self._remote_flows.is_synced:
            return f"the initial sync of remote flows is incomplete: {self._watcher.problem or 'still receiving'}"
        if not self._watcher.is_live:
            return f"the cluster is unavailable: {self._watcher.problem}"
        if self._probe.is_unresponsive(self._monotonic()):
            return "the cluster is not responding"
        if problem := self._watcher.problem or self._writer.denial:
            return problem
        if not self._has_scanned:  # nothing is written or installed before the first scan
            return "the first scan of the conntrack table has not finished"
        return ""

    @property
    def is_replicated(self) -> bool:
        """Whether the cluster has this gateway's connections, apart from the batch that is being written."""
        if self._was_active_at_start and not self._has_scanned:  # only a scan finds the older connections
            return False
        waiting = self._local_flows.pending_count + self._writer.unacked_flow_count
        is_blocked = (
            self._writer.is_failing or self._monotonic() < self._cluster_full_until or self._find_sync_problem()
        )
        return waiting <= (0 if is_blocked else constants.BATCH_RECORDS_MAX)

    def collect_metrics(self) -> ConntrackMetrics:
        """Returns a snapshot of the agent's state and counters."""
        audit_result = self._auditor.result
        written = self._writer.totals
        counters = self._local_flows.counters
        reply_holder = self._reply_holder
        flows = len(self._local_flows)
        waiting = self._local_flows.pending_count + self._writer.unacked_flow_count
        reason = self.get_not_ready_reason()
        missing = self._flow_installer.missing_count
        covered = audit_result.coverage * max(flows - waiting, 0)
        table_full = self._free_entries <= 0
        problem = reason or (
            f"{TABLE_FULL_MESSAGE}: {RAISE_MAX_HINT}" if table_full or missing else self._find_sync_problem()
        )
        return ConntrackMetrics(
            active=self._is_active,
            ready=not reason,
            why=reason,
            flows=flows,
            others=len(self._remote_flows),
            waiting=waiting,
            coverage=round(covered / (flows + missing), 4) if flows or missing else 1.0,
            differing=audit_result.missing + audit_result.differing,
            write_s=written.last_s,
            lag_s=round(self._writer.lag_s, 4),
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
            table_full=table_full,
            healthy=not problem,
            problem=problem,
            replicated=self.is_replicated,
        )

    def _update_clock(self) -> float:
        """Updates the cluster time of the local flow table, and returns the current monotonic time."""
        self._local_flows.now_ms = self._clock.cluster_ms()
        return self._monotonic()

    def _flush_pending_flows(self, now: float) -> None:
        """Writes pending flows to the cluster if the writer can accept a batch.

        While remote records may be missing locally, only new connections are written, because rewriting an older one
        could overwrite the record that cut it."""
        self._local_flows.requeue(self._writer.take_failed_flows())
        if not self._local_flows.pending_count or not self._writer.can_write or not self._probe.has_responded:
            return
        self._is_in_sync = self._is_in_sync and self._watcher.is_live
        if not self._remote_flows.is_synced or (self._writer.is_failing and not self._is_in_sync):
            return
        if self._writer.is_cluster_full:
            self._writer.is_cluster_full, self._cluster_full_until = False, now + constants.CLUSTER_FULL_BACKOFF_S
        flow_count = 0
        is_full, only_new = now < self._cluster_full_until, not self._is_in_sync
        for flows, batch in self._local_flows.take_batches(
            constants.BATCH_RECORDS_MAX, only_stored=is_full, only_new=only_new
        ):
            self._writer.write_encoded(flows, batch)
            flow_count += len(flows)
        self._flush_at = now + (
            min(
                constants.FLUSH_INTERVAL_S_MIN + flow_count * constants.FLUSH_DELAY_PER_RECORD_S,
                constants.FLUSH_INTERVAL_S_MAX,
            )
            if flow_count
            else constants.FLUSH_INTERVAL_S_MAX
        )

    # --- Local kernel

    def _read_queued_reply_packets(self) -> None:
        assert self._reply_holder is not None
        self._update_clock()
        self._reply_holder.read(release_all=self._is_cluster_unavailable)

    @property
    def _is_cluster_unavailable(self) -> bool:
        """Whether writes to the cluster are failing or the watch is down."""
        return self._writer.is_failing or not self._watcher.is_live

    def _read_conntrack_events(self) -> None:
        had_backlog, self._has_event_backlog = self._has_event_backlog, True
        self._update_addresses()  # event handling depends on the gateway's role
        if self._monotonic() - self._last_iteration_at > constants.PAUSE_THRESHOLD_S:
            # The process was paused, so other gateways may have newer records.
            self._local_flows.has_stale_events = True
        on_update = (
            self._local_flows.on_stale_event if self._local_flows.has_stale_events else self._local_flows.on_entry
        )
        self._local_flows.is_input_delayed = had_backlog or self._local_flows.has_stale_events
        event_count = self._events.read(on_update, self._local_flows.on_destroy, self._helper_monitor.on_expectation)
        self._local_flows.is_input_delayed = False
        self._local_flows.counters.events += event_count
        self._has_event_backlog = event_count == constants.READ_EVENTS_MAX
        if not self._has_event_backlog:
            self._local_flows.mark_events_drained()
        self._local_flows.has_stale_events = self._local_flows.has_stale_events and self._has_event_backlog
        if self._events.overrun:
            self._events.overrun = False
            self._scan_at = self._monotonic() + constants.RESCAN_DELAY_S  # wait for the event rate to drop

    def _is_scan_due(self, now: float) -> bool:
        """Returns whether a table scan should start now.

        The first scan waits for the remote flows, because entries that match them need not be written. No scan starts
        while flows are being installed."""
        if (
            self._dump.running
            or self._flow_installer.is_installing
            or not self._remote_flows.is_synced
            or not self._probe.has_responded
        ):
            return False
        return now >= self._scan_at

    def _start_scan(self) -> None:
        self._scan_cpu_s = 0.0
        self._timeouts.reload()
        if self._address_tracker.detect_static_addresses(self._monotonic()):
            self._local_flows.end_out_of_scope_flows()
        self._local_flows.start_scan()
        self._dump.start()

    def _scan_synchronously(self) -> None:
        if not self._dump.running:
            self._start_scan()
        while self._dump.running:
            self._read_table_dump()

    def _read_table_dump(self) -> None:
        self._update_clock()
        cpu_start_s = self._cpu_time()
        self._local_flows.is_input_delayed = self._monotonic() - self._last_iteration_at > constants.PAUSE_THRESHOLD_S
        self._dump.read(
            self._local_flows.on_scanned_entry, 1 if self._has_event_backlog else constants.DUMP_DATAGRAMS_MAX
        )
        self._local_flows.is_input_delayed = False
        lost_count = 0
        if not self._dump.running and self._dump.is_complete:
            lost_count = self._local_flows.finish_scan()
            self._timeout_refresher.sync_tracked_entries(self._local_flows.flows(), self._local_flows.now_ms)
        self._scan_cpu_s += self._cpu_time() - cpu_start_s
        if self._dump.running:
            return
        now = self._monotonic()
        interval_s = self._compute_scan_interval_s()
        self._local_flows.grace_ms = int(1500 * max(interval_s, constants.SCAN_INTERVAL_S))
        self._scan_at = now + interval_s
        if not self._has_scanned:
            self._handle_missing_flows()
            self._flow_installer.apply_remote_changes(self._remote_flows.get_cut_keys(), create=False)
            if self._is_active:
                self._install_missing_flows()
            self._has_scanned = True
        if self._install_mode is InstallMode.ALWAYS or (
            self._is_active and (lost_count or self._flow_installer.has_failed_installs)
        ):
            self._flow_installer.start_bulk_install()
        self._flow_installer.apply_remote_changes(self._local_flows.take_ended_orphans(), create=False)
        self._auditor.start(self._writer.look_up)

    def _compute_scan_interval_s(self) -> float:
        if not self._dump.is_complete:
            return constants.RESCAN_DELAY_S
        interval_s = constants.SCAN_INTERVAL_S
        if self._install_mode is InstallMode.ALWAYS:
            interval_s *= min(max(self._timeouts.shortest_udp_s, 1) / constants.DEFAULT_UDP_TIMEOUT_S, 1)
        return max(interval_s, constants.SCAN_INTERVAL_FACTOR * self._scan_cpu_s)

    def _handle_missing_flows(self) -> None:
        """Handles the flows that the kernel had when the previous agent exited, and no longer has."""
        saved_state, self._saved_state = self._saved_state, None
        role = self._local_flows.role
        if saved_state is None or not (
            saved_state.has_all and role.installs_flows and role.ends_flows and self._dump.is_complete
        ):
            return
        for key, value in list(self._flow_installer.iter_missing_flows()):
            if saved_state.had_record(key, value, may_be_delayed=self._remote_flows.is_from_other_datacenter(key)):
                self._local_flows.handle_missing_flow(key, value)

    def _update_addresses(self) -> None:
        self._update_clock()
        address_tracker = self._address_tracker
        address_tracker.refresh(self._monotonic())
        if address_tracker.lost_virtual and not self._is_active:
            # Packets may have arrived while the address was here.
            self._local_flows.set_role(GatewayRole.PARTIALLY_ACTIVE)
            self.release("the virtual address was added and removed again")
        elif not self._scope.virtual or not self._is_active:
            return
        elif not self._scope.held_virtual:
            self.release("the virtual address was removed")
        elif address_tracker.lost_virtual:
            self.release("the virtual address was removed and added again")
        elif self._scope.holds_all_virtual_addresses and not self._local_flows.is_sole_forwarder:
            self._local_flows.set_role(GatewayRole.ACTIVE)
            self._awaits_install = True
            if self._has_scanned:
                self._install_missing_flows()

    # --- Remote flows

    def _read_remote_changes(self) -> None:
        self._update_clock()
        create = self._local_flows.role.installs_flows and self._has_scanned
        for change in self._watcher.read_changes(WATCH_QUEUE_MAX):
            keys = self._apply_change(change)
            if not self._has_scanned:  # the first scan compares the entries that it has not reached yet
                keys = [key for key in keys if self._local_flows.get(key) is not None]
            if keys:
                self._flow_installer.apply_remote_changes(keys, create=create)

    def _apply_change(self, change: FlowChange) -> list[bytes]:
        """Applies a watch event to the remote flows, and returns the keys of the flows that other gateways changed."""
        if change.kind is EventKind.PUT:
            now_ms = self._local_flows.now_ms if self._probe.has_responded else 0
            if change.is_early:  # while all traffic passes here, no other gateway has new flows
                commit_deadline_s = self._monotonic() + constants.WATCH_LAG_S_MAX
                return (
                    []
                    if self._local_flows.is_sole_forwarder
                    else self._remote_flows.apply_uncommitted_batch(change.batch, now_ms, commit_deadline_s)
                )
            return self._remote_flows.apply_batch(change.origin, change.batch, now_ms)
        if change.kind is EventKind.RESET:
            self._is_in_sync = False
            self._remote_flows.start_full_sync()
            self._local_flows.start_full_sync()
        elif change.kind is EventKind.SYNCED:
            self._is_in_sync = True
            self._remote_flows.finish_full_sync()
            self._local_flows.finish_full_sync()
            if self._has_scanned:
                self._flow_installer.apply_remote_changes(self._remote_flows.get_cut_keys(), create=False)
                if self._local_flows.role.installs_flows:
                    self._flow_installer.start_bulk_install()
        else:
            self._remote_flows.apply_deletes(change.origin, change.keys)
            if change.kind is EventKind.DELETE:
                self._local_flows.handle_deleted_records(change.keys)
            else:
                self._local_flows.handle_expired_records(change.keys)
        return []
