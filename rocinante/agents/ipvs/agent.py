"""The IPVS agent, which writes the kernel's connections to the cluster and installs those of other directors.

At startup it loads the cluster's snapshot, scans the kernel's table, and then installs the snapshot. The loop never
blocks on the cluster, and traffic never blocks on the agent. The decisions are in `connection_table.py`."""

import asyncio
import os
import pwd
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from itertools import islice
from typing import Any, Final

from rocinante.agents.backlog import OVERLOADED, Backlog, EventBacklog
from rocinante.agents.balancer.readiness import Replication
from rocinante.agents.clock import HostClock
from rocinante.agents.constants import BACKLOG_S_MAX, TASK_POLL_S
from rocinante.agents.control_server import ControlResponse, build_replicated_response
from rocinante.agents.errors import AgentError
from rocinante.agents.flow_watcher import ClusterFlowWatcher
from rocinante.agents.ipvs import constants
from rocinante.agents.ipvs.connection_table import ConnectionTable
from rocinante.agents.ipvs.kernel_state import BACKUP_ONLY_PROBLEM, IpvsKernel, is_local_address
from rocinante.agents.ipvs.metrics import IpvsMetrics
from rocinante.agents.ipvs.record_conversion import entries_to_records, read_destination
from rocinante.agents.ipvs.server_changes import ServerChangeTracker
from rocinante.agents.ipvs.services import BalancerLink
from rocinante.agents.ipvs.sync_protocol import MalformedDatagram, SyncEntry, decode_datagram
from rocinante.agents.ipvs.sync_sockets import EntryInjector, open_receiver
from rocinante.agents.probe import ClusterProbe
from rocinante.agents.runner import Agent
from rocinante.agents.writer import ClientFlowCluster, ClusterWriter, FlowChangeStream
from rocinante.client import Client, EventKind, FlowLookupResult, FlowSelection
from rocinante.flows import BatchKind, format_address
from rocinante.flows.batch import build_batch
from rocinante.flows.layout import KEY_V4_BYTES, KEY_V6_BYTES

_DATAGRAM_BYTES_MAX: Final = 0xFFFF


class DirectorGroupCluster(ClientFlowCluster):
    """Cluster connection of an IPVS director, which reads only the zone of its group."""

    def __init__(self, client: Client, timeout_s: float, zone: int) -> None:
        super().__init__(client, timeout_s)
        self.zone = zone

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowLookupResult]:
        return super().look_up([self.zone.to_bytes(2) + key[2:] for key in keys])

    def watch(self) -> FlowChangeStream:
        return self._open_watch(FlowSelection(zone=self.zone))


class IpvsAgent(Agent[DirectorGroupCluster]):
    """Connects a `ConnectionTable` to the kernel and the cluster, to be run by `AgentDriver`. `log_line` receives
    messages for the operator. `balancer` is shared with the data plane, if the director follows a services file."""

    _receiver: socket.socket
    _injector: EntryInjector

    def __init__(
        self,
        cluster: DirectorGroupCluster,
        kernel: IpvsKernel,
        log_line: Callable[[str], None],
        balancer: BalancerLink | None = None,
    ) -> None:
        self._balancer = balancer
        self._kernel = kernel
        self._zone = cluster.zone
        self._log_line = log_line
        self._table, self._clock = ConnectionTable(), HostClock()
        self._writer = ClusterWriter[Any](cluster, outage_note="traffic is not affected")
        self._watcher = ClusterFlowWatcher(cluster.watch)
        self._probe = ClusterProbe(self._writer.look_up, self._clock, time.monotonic())
        self._report_backlog = EventBacklog()
        self._resources = ExitStack()
        self._resources.callback(self._writer.close)
        self._resources.callback(self._watcher.close)
        self._wakeup = asyncio.Event()
        self._wait_s = 0.0
        self._server_changes = ServerChangeTracker(self._table)
        self._refresh_s = 0
        self._is_active = False
        """Whether this host holds an address of its services."""
        self._is_backup_only = False
        self._has_own_entries = False
        """Whether the kernel had entries before the agent installed any, so that it has been carrying traffic."""
        self._has_unscanned_entries = False
        """Whether the kernel may have entries that the agent does not know."""
        self._has_logged_unknown_service = False
        self._setting_problems: list[str] = []
        self._scan: Iterator[tuple[list[SyncEntry], list[SyncEntry]]] | None = None
        self._needs_scan = True
        self._has_scanned = self._has_missed_reports = False
        self._has_snapshot = False
        """Whether a snapshot has been loaded. Until then, the kernel's reports are left to the first scan."""
        self._is_restored = self._was_ready = False
        """Whether the kernel has all records, and whether it has had them at any time since it got its services."""
        self._check_due_s = self._flush_due_s = self._scan_due_s = self._sweep_due_s = self._all_written_s = 0.0
        self._startup_deadline_s = time.monotonic() + constants.STARTUP_WAIT_S
        self._received = self._skipped = self._malformed = self._overruns = 0

    @property
    def is_started(self) -> bool:
        return self._is_restored or time.monotonic() >= self._startup_deadline_s

    @property
    def commands(self) -> Mapping[str, Callable[[], ControlResponse]]:
        return {"GET /replicated": lambda: build_replicated_response(is_replicated=self._is_replicated)}

    async def start(self) -> None:
        if not self._kernel.is_loaded:
            raise AgentError(f"the kernel has not loaded IPVS: {_format_setup_hint()}")
        self._receiver = self._resources.enter_context(open_receiver(self._kernel.master_port))
        self._injector = EntryInjector(self._kernel, self._table)
        self._resources.callback(self._injector.close)
        loop = asyncio.get_running_loop()
        for source in (self._receiver, self._watcher):
            loop.add_reader(source.fileno(), self._wakeup.set)
            self._resources.callback(loop.remove_reader, source.fileno())
        self._check_kernel()
        self._watcher.start()

    async def run_iteration(self) -> bool:
        timer = asyncio.get_running_loop().call_later(self._wait_s, self._wakeup.set)
        await self._wakeup.wait()
        self._wakeup.clear()
        timer.cancel()
        now_s, table = time.monotonic(), self._table
        self._probe.poll(now_s)
        self._read_reports()
        self._read_changes()
        if self._balancer is not None:  # before the next reading, which may already lack an ending server
            table.set_ending_servers(
                self._balancer.ending, is_active=self._is_active, commanded=self._balancer.commanded
            )
            table.set_dead_servers(self._balancer.dead)
            self._balancer.has_shared_templates = self._is_replicated
            self._balancer.replication = Replication(self._find_failover_problem(), self._is_replicated)
            self._balancer.is_active = self._is_active or not self._table.services.addresses
        if now_s >= self._check_due_s:
            self._check_due_s = now_s + constants.KERNEL_CHECK_INTERVAL_S
            self._check_kernel()
        if now_s >= self._sweep_due_s:
            self._sweep_due_s = now_s + constants.SWEEP_INTERVAL_S
            table.start_sweep()
        is_sweeping = table.sweep(constants.SWEEP_KEYS_MAX, self._clock.cluster_ms())
        self._advance_scan(now_s)
        # After an outage, the watch must first deliver the records that supersede local ones.
        if self._is_synced and (now_s >= self._flush_due_s or len(table.dirty) >= constants.BATCH_RECORDS_MAX):
            self._flush(now_s)
        is_scanning = self._scan is not None or not self._has_scanned
        self._injector.poll(self._clock.cluster_ms(), is_scanning=is_scanning)
        if self._balancer is not None:
            self._balancer.held = table.held_servers
        if self._is_synced and not (self._is_restored or is_scanning or table.has_backlog or self._injector.is_busy):
            self._is_restored = True
        if not self._was_ready and not self._find_takeover_problem():
            self._was_ready = True
            self._log_line(f"ready: the kernel has {len(table.local):,} local and {len(table.remote):,} remote entries")
        if not (is_writing := bool(table.dirty or self._writer.unacked_flow_count)):
            self._all_written_s = now_s
        if is_sweeping or self._scan is not None:
            self._wait_s = 0
        elif self._injector.is_busy:
            self._wait_s = constants.BURST_POLL_S
        else:
            self._wait_s = constants.FLUSH_INTERVAL_S if is_writing else TASK_POLL_S
        return True

    @property
    def _is_synced(self) -> bool:
        return self._has_snapshot and self._watcher.is_live and not self._table.is_in_snapshot

    def _read_reports(self) -> None:
        """Applies the datagrams of the master daemon."""
        entries: list[SyncEntry] = []
        started_s, has_more = time.monotonic(), True
        for _ in range(constants.READ_DATAGRAMS_MAX):
            try:
                entries += decode_datagram(self._receiver.recv(_DATAGRAM_BYTES_MAX))
            except BlockingIOError:
                has_more = False
                break
            except MalformedDatagram as error:
                if not self._malformed:
                    self._log_line(f"ignoring a malformed sync datagram, and only counting further ones: {error}")
                self._malformed += 1
        self._report_backlog.note_read(started_s, has_more=has_more, has_lost=False)
        self._received += len(entries)
        if entries and self._has_snapshot and self._probe.has_responded:
            records = entries_to_records(entries, self._zone, self._clock.cluster_ms(), self._refresh_s)
            self._skipped += len(entries) - len(records)
            self._table.apply_reports(records)

    def _read_changes(self) -> None:
        for change in self._watcher.read_changes(constants.READ_CHANGES_MAX):
            self._probe.watch_backlog.note_change(change, time.monotonic())
            if change.kind is EventKind.PUT:
                self._table.apply_batch(change.batch, self._clock.cluster_ms() if self._probe.has_responded else 0)
            elif change.kind is EventKind.DELETE:
                self._table.apply_deletes(change.keys)
            elif change.kind is EventKind.RESET:
                self._table.start_snapshot()
                self._is_restored = False
            elif change.kind is EventKind.SYNCED:
                self._table.finish_snapshot()
                self._has_snapshot = True

    def _advance_scan(self, now_s: float) -> None:
        """Reads the next page of the kernel's table, after starting a scan if one is needed."""
        if self._scan is None:
            if not (self._needs_scan and self._is_synced and self._probe.has_responded and now_s >= self._scan_due_s):
                return
            self._needs_scan, self._scan = False, self._kernel.scan_connections(self._table.services)
        if (page := next(self._scan, None)) is None:
            self._scan = None
            self._has_scanned = True
            self._scan_due_s = now_s + constants.RESCAN_DELAY_S
            return
        now_ms = self._clock.cluster_ms()
        self._table.apply_scan(entries_to_records(page[0], self._zone, now_ms, self._refresh_s), began_here=True)
        self._table.apply_scan(entries_to_records(page[1], self._zone, now_ms, 0), began_here=False)

    def _flush(self, now_s: float) -> None:
        """Writes a batch of dirty records for each address family, if the writer accepts one."""
        table = self._table
        table.mark_dirty(self._writer.take_failed_flows())
        if not table.dirty or not self._writer.can_write:
            return
        self._flush_due_s = now_s + constants.FLUSH_INTERVAL_S
        dirty_keys = table.take_dirty_keys(constants.BATCH_RECORDS_MAX)
        for kind, key_bytes in ((BatchKind.V4, KEY_V4_BYTES), (BatchKind.V6, KEY_V6_BYTES)):
            if keys := [key for key in dirty_keys if len(key) == key_bytes]:
                self._writer.write_encoded(keys, build_batch(kind, len(keys), [key + table.local[key] for key in keys]))

    def _check_services(self) -> None:
        """Reacts to changes of the services, their real servers and their addresses."""
        kernel = self._kernel
        services = kernel.read_services()
        self._is_active = any(map(is_local_address, services.addresses))
        if self._server_changes.update(
            services,
            self._clock.cluster_ms(),
            refresh_s=self._refresh_s,
            is_active=self._is_active,
            drops_entries=kernel.is_enabled("expire_nodest_conn"),
        ):
            self._is_restored = False
        if not services.methods:  # keepalived has stopped, and the director returns as if it had rebooted
            self._was_ready = False
            self._has_own_entries = False
        elif not self._has_snapshot:
            self._has_own_entries = kernel.has_entries()
        elif self._is_restored and not self._has_logged_unknown_service:
            self._log_unknown_service()

    def _log_unknown_service(self) -> None:
        for key, value in islice(reversed(self._table.remote.items()), constants.SERVICE_SAMPLE_RECORDS):
            if self._table.services.find_server(key, value) is None:
                destination = read_destination(key, value)
                self._has_logged_unknown_service = True
                self._log_line(
                    "installing connections of a service that this director lacks "
                    f"({format_address(destination.virtual_address)} port {destination.virtual_port}): "
                    "give unrelated directors their own --group"
                )
                return

    def _check_kernel(self) -> None:
        """Reacts to changed services and lost datagrams, and checks the kernel's settings."""
        kernel = self._kernel
        self._refresh_s = max(kernel.read_refresh_period_s(), 0)
        self._check_services()
        if (receiver := kernel.read_socket(kernel.master_port)) is not None and receiver.drops > self._overruns:
            if not self._overruns:
                self._log_line(
                    "the socket buffer for the kernel's sync messages overflowed, so the agent scans the table: "
                    f"set net.core.rmem_max={constants.RECEIVE_BUFFER_BYTES} and restart the agent"
                )
            self._overruns, self._needs_scan = receiver.drops, True
        self._injector.check_daemon()
        problems = [
            f'{effect}: run `sysctl net.ipv4.vs.{name}="{value}"`'
            for name, value, effect in kernel.find_wrong_sysctls()
        ]
        if not kernel.has_master_daemon():
            problems.append(f"the master sync daemon does not send on the loopback interface: {_format_setup_hint()}")
        if problems:  # connections go unreported until the problem is fixed
            self._has_missed_reports = True
        elif self._has_missed_reports:
            self._has_missed_reports, self._needs_scan = False, True
        is_scan_pending = self._needs_scan or self._has_missed_reports or self._scan is not None
        self._has_unscanned_entries = is_scan_pending and kernel.has_entries()
        self._is_backup_only = kernel.is_enabled("backup_only")
        if self._is_backup_only:
            problems.append(BACKUP_ONLY_PROBLEM)
        if self._injector.problem:
            problems.append(f"{self._injector.problem}: {_format_setup_hint()}")
        elif not self._injector.is_port_protected():
            problems.append(f"every local user can send to the sync daemons: {_format_setup_hint()}")
        for problem in problems:
            if problem not in self._setting_problems:
                self._log_line(problem)
        self._setting_problems = problems

    def _find_cluster_problem(self) -> str:
        if self._probe.is_unresponsive(time.monotonic()):
            return "the cluster does not respond"
        if not self._is_synced:
            return self._watcher.problem or "loading the cluster's connections"
        if self._writer.is_cluster_full:
            return "the cluster's flow table is full: raise flows.max"
        return self._watcher.problem or self._writer.denial

    @property
    def _is_replicated(self) -> bool:
        """Whether the cluster has this director's connections, apart from the batch that is being written."""
        waiting = len(self._table.dirty) + self._writer.unacked_flow_count
        is_blocked = self._writer.is_failing or self._find_cluster_problem()
        is_behind = self._has_unscanned_entries or self._report_backlog.get_age_s(time.monotonic()) > BACKLOG_S_MAX
        return not is_behind and waiting <= (0 if is_blocked else constants.BATCH_RECORDS_MAX)

    def _find_readiness_problem(self) -> str:
        """Returns the reason why this director should not get the traffic, or "" if it is ready.

        A director that has the traffic stays ready, because no other one has a better table. The address alone does not
        show that: with ECMP, a director holds it from its boot."""
        if self._is_backup_only:
            return BACKUP_ONLY_PROBLEM
        if self._is_active and (self._was_ready or self._has_own_entries):
            return ""
        if self._was_ready and not self._table.services.addresses:  # with only fwmark services, it may be active
            return ""
        return self._find_takeover_problem()

    def _find_takeover_problem(self) -> str:
        """Returns the reason why the kernel may lack connections of the cluster, or "" if it has them all."""
        if self._injector.problem:
            return f"{self._injector.problem}: {_format_setup_hint()}"
        if not self._is_synced or self._watcher.problem or self._probe.is_unresponsive(time.monotonic()):
            return self._find_cluster_problem()
        if not self._is_restored:
            return "scanning the kernel's table" if self._scan else "installing the cluster's connections"
        if self._writer.denial:
            return self._writer.denial
        has_servers = any(self._table.services.methods.values())
        return "" if has_servers else "the kernel has no virtual service with a real server"

    def _find_failover_problem(self) -> str:
        """Returns why this director might not continue the others' connections now, or "" if it would."""
        if self._measure_backlog().age_s > BACKLOG_S_MAX:
            return OVERLOADED
        return BACKUP_ONLY_PROBLEM if self._is_backup_only else self._find_takeover_problem()

    def _measure_backlog(self) -> Backlog:
        watch = self._probe.watch_backlog.measure(now_s := time.monotonic())
        return watch._replace(age_s=max(watch.age_s, self._report_backlog.get_age_s(now_s)))

    def collect_metrics(self) -> IpvsMetrics:
        table = self._table
        writer = self._writer
        injector = self._injector
        not_ready = self._find_readiness_problem()
        problem = not_ready or self._find_cluster_problem() or next(iter(self._setting_problems), "")
        if not self._was_ready:
            problem = problem or self._find_takeover_problem()
        if self._balancer is not None:
            problem = problem or self._balancer.problem
        backlog = self._measure_backlog()
        problem = problem or (OVERLOADED if backlog.age_s > BACKLOG_S_MAX else "")
        waiting = len(table.dirty) + writer.unacked_flow_count
        is_behind = time.monotonic() - self._all_written_s > constants.COVERAGE_GRACE_S
        uncovered = backlog.changes + (min(waiting, len(table.local)) if is_behind else 0)
        return IpvsMetrics(
            ready=not not_ready,
            healthy=not problem,
            problem=problem,
            local=len(table.local),
            remote=len(table.remote),
            waiting=waiting,
            uninstalled=table.uninstalled_count,
            coverage=1 - uncovered / (len(table.local) + backlog.changes) if uncovered else 1.0,
            lag_s=writer.lag_s + backlog.age_s,
            received=self._received,
            skipped=self._skipped,
            malformed=self._malformed,
            overruns=self._overruns,
            records=writer.totals.records,
            failures=writer.totals.failures,
            installed=injector.installed_count,
            resent=injector.resent_count,
            stale=table.stale_count,
            cut=table.cut_count,
            active=self._is_active,
            replicated=self._is_replicated,
        )

    def replace_cluster(self, cluster: DirectorGroupCluster) -> None:
        self._writer.replace_cluster(cluster)
        self._watcher.replace_cluster(cluster.watch)

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        with self._resources:
            if self._has_snapshot:
                self._read_reports()
            deadline_s = time.monotonic() + constants.FINAL_FLUSH_S
            while (self._table.dirty or self._writer.unacked_flow_count) and not should_abort():
                if (now_s := time.monotonic()) >= deadline_s:
                    break
                self._flush(now_s)
                self._writer.wait(constants.FLUSH_INTERVAL_S)


def _format_setup_hint() -> str:
    user = str(os.geteuid())
    with suppress(KeyError):
        user = pwd.getpwuid(os.geteuid()).pw_name
    return f"run `rocinante agent ipvs setup --user {user}` as root"
