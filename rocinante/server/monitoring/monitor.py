"""A node's view of the health of its cluster. Implements `rocinante.server.interfaces.ClusterMonitorInterface`.

`run_checks` runs on a thread that is allowed to be slow: once a second while there is activity or a recent health
query, and every five seconds otherwise. It collects the node's metrics, evaluates alerts, records events, and prepares
the health report for the peers. The methods of `ClusterMonitorInterface` only read, and may be called from any
thread."""

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from rocinante.files import write_file_atomically
from rocinante.formats.agents import AgentState, AgentView
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.events import ClusterEvent, Incident
from rocinante.formats.health import (
    BACKEND_STATE,
    BUSIEST_BACKEND,
    SERVICE_ALERT_KINDS,
    Alert,
    HealthLevel,
    HealthSummary,
    MetricSeries,
    metrics_by_name,
)
from rocinante.formats.traffic import TrafficAnomalyReport, TrafficSummary
from rocinante.limits import CLOCK_JUMP_MS
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import NodeInterface, NodeStatus
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import create_alert
from rocinante.server.monitoring.anomalies import AnomalyDetector, BackendSurge
from rocinante.server.monitoring.backends import BackendDirectory
from rocinante.server.monitoring.event_log import EventLog, StartupEventBuffer, deduplicate_events
from rocinante.server.monitoring.health_checks import (
    DISK_FAILED,
    AlertTracker,
    LoadWindow,
    PauseDetector,
    build_health_summary,
    check_agents,
    check_backend_surges,
    check_balancers,
    check_datacenter_links,
    check_node,
    mark_report_stale,
    merge_alerts,
    select_reported_alerts,
    should_record_alert,
)
from rocinante.server.monitoring.health_reports import HealthReport, decode_report, encode_report, truncate_text
from rocinante.server.monitoring.incidents import IncidentTimeline
from rocinante.server.monitoring.stats import NodeCounters, NodeMetricsCollector, WriteLatencySampler, to_metric_tuple
from rocinante.server.monitoring.stats_history import MetricsHistory
from rocinante.server.monitoring.top_talkers import TrafficSampler
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION
from rocinante.version import __version__

logger = logging.getLogger(__name__)
_LINK_OUTAGE_KINDS: Final = frozenset({"link-down", "link-paused"})
_EVENTS_FILE: Final = "events.jsonl"
_EARLY_EVENTS_FILE: Final = "early-events.jsonl"
_HISTORY_FILE: Final = "history"


class ClusterMonitor:
    """Collects a node's metrics, evaluates alerts, records events, and exchanges health reports with the peers."""

    def __init__(
        self,
        node: NodeInterface,
        node_id: int,
        counts: Callable[[], NodeCounters] = NodeCounters,
        env: RuntimeEnv = SYSTEM_ENV,
        cluster_ms: Callable[[], int] | None = None,
    ) -> None:
        """Creates a monitor. `cluster_ms` returns the cluster time, or 0 until this node knows it. By default, the time
        is always known."""
        self._node = node
        self._cluster_ms = cluster_ms or node.now_ms
        self._node_id = node_id
        self._counts = counts
        self._env = env
        self.latencies = WriteLatencySampler(env.monotonic)
        self._collector = NodeMetricsCollector(env.monotonic, self.latencies)
        self._collector.measures_process = env is SYSTEM_ENV
        self._events, self._early_events = EventLog(node_id), StartupEventBuffer()
        self._history = MetricsHistory()
        self._traffic = TrafficSampler(node.state, node.now_ms, env.monotonic)
        self._anomalies = AnomalyDetector(self._traffic, env.monotonic)
        self.backends = BackendDirectory(node, env.monotonic)
        self.submit: Callable[[Callable[[], None]], None] = lambda task: task()
        """Runs the part of the checks whose duration depends on the status records. A node has a thread for it."""
        self._own_tracker, self._external_tracker = AlertTracker(), AlertTracker()
        self._queued_events: deque[tuple[str, HealthLevel, str, str]] = deque()
        """Events queued by other threads, which the next check records."""
        self._timeline_cache: dict[frozenset[str], tuple[object, Sequence[ClusterEvent], IncidentTimeline]] = {}
        """Cached result of `_get_timeline`, with a key that identifies the events it was built from."""
        self._load_window = LoadWindow()
        self._pauses = PauseDetector()
        self._metrics: tuple[float, ...] = ()
        self._report_cache: dict[int, tuple[bytes, HealthReport | None, float]] = {}
        """The last report of each peer, encoded and decoded, and the time at which it arrived."""
        self._final_reports: dict[int, bytes] = {}
        """The last report of each disconnected peer."""
        self._last_status: NodeStatus | None = None
        self._awaits_bootstrap = False
        """Whether this node started with peers, and with at most the entry that lists the first members."""
        self._last_check_at = 0, 0.0
        """This node's time and the monotonic time at the last check."""
        self._fingerprint: object = None
        self._last_query_s = -math.inf
        """Time of the last health query."""
        self._is_peer_watched = False
        """Whether the web UI of another node is being viewed."""
        self._failed_snapshots = 0
        self._directory: Path | None = None
        self._start_s = self._saved_at = env.monotonic()
        self._save_lock = threading.Lock()
        self.report = b""
        """The encoded health report for the peers, as of the last check."""

    # --- lifecycle

    def attach_directory(self, directory: Path) -> None:
        """Loads the events and metrics history that a previous run saved in `directory`, and saves them there from now
        on. Must be called before the first check."""
        try:
            directory.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            logger.warning(
                "cannot create the monitoring directory; events and metrics history are kept in memory only: %s", error
            )
            return
        self._directory = self._collector.directory = directory
        self._events.attach_file(directory / _EVENTS_FILE)
        self._early_events.attach_file(directory / _EARLY_EVENTS_FILE)
        self._history.load(directory / _HISTORY_FILE)

    def record_start(self) -> None:
        status = self._node.status()
        self._awaits_bootstrap = bool(status.peers) and status.last_index <= 1
        own_events = [
            event for event in self._events.events_since(0) if event.node == self._node_id
        ] + self._early_events.list_events()
        text = f"{status.name} started (version {__version__})"
        if own_events and own_events[-1].kind != "stopped":
            self._record_event("started", HealthLevel.WARN, f"{text} after an unclean shutdown")
        else:
            self._record_event("started", HealthLevel.INFO, text)

    def record_stop(self) -> None:
        """Records a clean shutdown of the node. Blocks until the files have been written."""
        self._record_queued_events()
        self._record_backend_states(self._node.status())
        self._record_event("stopped", HealthLevel.INFO, f"{self._node.status().name} stopped")
        self.save(with_history=True)

    def record_disk_failure(self, error: str) -> None:
        """Records that this node is exiting because its disk has failed, and includes that in the next report to the
        peers."""
        status = self._node.status()
        text = f"{status.name} has exited because its disk failed ({error})"
        self._record_event(DISK_FAILED, HealthLevel.BAD, text)
        self._flush_startup_events(self._estimate_cluster_ms() or self._node.now_ms())  # last chance to timestamp them
        peer_reports = {peer: report for peer, report in self._get_peer_reports(status).items() if report is not None}
        failure_alert = create_alert("not-ready", status.name, text, level=HealthLevel.BAD)
        # Assume that peers without a report have no events.
        self._build_report(status, [failure_alert], peer_reports or {self._node_id: HealthReport()})

    def queue_event(self, kind: str, text: str, level: HealthLevel = HealthLevel.INFO, subject: str = "") -> None:
        """Queues an event of this node for recording. Thread-safe and very cheap."""
        self._queued_events.append((kind, level, text, subject))

    # --- periodic checks

    def run_checks_if_due(self, fingerprint: object) -> None:
        """Runs the health checks if `fingerprint`, a summary of the node's state, has changed or there was a recent
        health query. Otherwise they run only occasionally, so that an idle node uses almost no CPU.

        `fingerprint` covers the node's role, leader, peers and alarms."""
        service_alerts = *self.backends.alerts, *self.backends.silent_services.alerts
        fingerprint = fingerprint, {(alert.kind, alert.subject) for alert in service_alerts}
        now_s = self._env.monotonic()
        self._pauses.poll(now_s)
        if self._pauses.is_recent(now_s):
            self.backends.silent_services.note_outage()
        is_active = self._was_recently_queried or self._is_peer_watched or self._queued_events or self._early_events
        if (
            self.backends.state_changes.has_pending_changes
            or fingerprint != self._fingerprint
            or is_active
            or now_s - self._last_check_at[1] >= constants.IDLE_CHECK_INTERVAL_S
        ):
            self._fingerprint = fingerprint
            self.run_checks()

    @property
    def _was_recently_queried(self) -> bool:
        return self._env.monotonic() - self._last_query_s < constants.ACTIVE_AFTER_QUERY_S

    def run_checks(self) -> None:
        """Collects metrics, evaluates alerts, records events, and prepares the report for the peers. Logs errors
        instead of raising them."""
        try:
            self._run_checks()
        except Exception:  # the caller has other work to do, such as expiring leases
            logger.exception("health check failed with an unexpected error")

    def _run_checks(self) -> None:
        status, now_ms = self._node.status(), self._read_clock_ms()
        links = self._node.links.link_statuses()
        counts = self._counts()
        metrics = self._collector.collect(status, counts, links)
        self._metrics = to_metric_tuple(metrics)
        self._load_window.add(self._last_check_at[1], metrics, counts.ticks_skipped)
        self._merge_final_reports(status)
        peer_reports = self._get_peer_reports(status)
        self._is_peer_watched = any(report.watched for report in peer_reports.values() if report is not None)
        self._store_reports(peer_reports)
        if self._node.state.time_corrections and self._cluster_ms():
            self._events.drop_events_after(now_ms + constants.EVENT_AHEAD_MS_MAX)
        self._record_queued_events()
        self._record_backend_states(status)
        self._record_status_changes(status, counts)
        own_alerts = self._evaluate_own_alerts(status, now_ms)
        self.submit(self.backends.refresh)
        self._track_alerts(status, own_alerts, now_ms)
        self._traffic.evict_idle_samples()
        busiest = self._anomalies.check_if_due(status.flows, self._last_busiest_backend)
        if busiest and status.leader == status.id:
            name, text = busiest
            self._record_event(BUSIEST_BACKEND, HealthLevel.INFO, text, name)
        self._build_report(status, own_alerts, peer_reports)
        self._save_if_due()

    def _read_clock_ms(self) -> int:
        """Returns this node's time. If the clock was stepped since the last check, shifts the start times of alerts so
        that their durations are preserved."""
        now_ms, now_s = self._node.now_ms(), self._env.monotonic()
        before_ms, before_s = self._last_check_at
        jump_ms = now_ms - before_ms - int(1000 * (now_s - before_s))
        if before_ms and abs(jump_ms) > CLOCK_JUMP_MS:
            self._own_tracker.shift_timestamps(jump_ms)
            self._external_tracker.shift_timestamps(jump_ms)
        self._last_check_at = now_ms, now_s
        return now_ms

    def _get_peer_reports(self, status: NodeStatus) -> dict[int, HealthReport | None]:
        """Returns the last health report of each connected peer, or None for a peer without a usable report."""
        reports, now_s = {}, self._env.monotonic()
        for peer in status.peers:
            if not peer.connected:
                self._report_cache.pop(peer.member.id, None)
                continue
            cached = self._report_cache.get(peer.member.id)
            if cached is None or cached[0] != peer.report:
                cached = self._report_cache[peer.member.id] = peer.report, decode_report(peer.report), now_s
            _, report, received_s = cached
            is_stale = peer.is_report_overdue or now_s - received_s > constants.REPORT_STALE_S
            reports[peer.member.id] = mark_report_stale(peer.member.name, report) if is_stale and report else report
        return reports

    def _merge_final_reports(self, status: NodeStatus) -> None:
        """Merges the events from the final report of each disconnected peer, because they may explain why it went
        away."""
        for peer in status.peers:
            if peer.connected:
                self._final_reports.pop(peer.member.id, None)
            elif peer.report != self._final_reports.get(peer.member.id, b""):
                self._final_reports[peer.member.id] = peer.report
                if report := decode_report(peer.report):
                    self._events.merge(report.event_batch)

    def _store_reports(self, peer_reports: Mapping[int, HealthReport | None]) -> None:
        """Stores the events from the peers' reports and, once the cluster time is known, the metrics of all nodes."""
        reports = {peer: report for peer, report in peer_reports.items() if report is not None}
        for report in reports.values():
            self._events.merge(report.event_batch)
        now_ms = self._estimate_cluster_ms()
        if not now_ms:
            return
        self._history.add(self._node_id, now_ms, self._metrics)
        for peer, report in reports.items():
            self._history.add(peer, now_ms, report.metrics)
        if self._early_events and not self._is_missing_own_events(reports.values()):
            self._flush_startup_events(now_ms)

    def _flush_startup_events(self, now_ms: int) -> None:
        """Timestamps the events that were buffered until the cluster time was known, and moves them to the event
        log."""
        for event in self._early_events.drain(now_ms, self._env.monotonic(), self._start_s):
            self._events.record(event)

    def _estimate_cluster_ms(self) -> int:
        """Returns the cluster time, or 0 if it is not known yet. After startup, a peer's report can supply it before
        the leader does."""
        if now_ms := self._cluster_ms():
            return now_ms
        now_s = self._env.monotonic()
        peer_times = [
            (report.now_ms, received_s)
            for _, report, received_s in self._report_cache.copy().values()
            if report is not None
        ]
        return max(
            (reported_ms + int(1000 * (now_s - received_s)) for reported_ms, received_s in peer_times if reported_ms),
            default=0,
        )

    def _is_missing_own_events(self, reports: Iterable[HealthReport]) -> bool:
        """Returns whether a peer has events of this node's previous runs that are missing locally and may still
        arrive."""
        known_ms = self._events.latest_timestamps().get(self._node_id, 0)
        is_waiting = self._env.monotonic() - self._start_s < constants.OWN_EVENTS_WAIT_S
        return is_waiting and any(report.latest_event_ms.get(self._node_id, 0) > known_ms for report in reports)

    def _record_queued_events(self) -> None:
        while self._queued_events:
            self._record_event(*self._queued_events.popleft())

    def _record_backend_states(self, status: NodeStatus) -> None:
        """Records the changes of the backends' states, once this node has the cluster time and its earlier events."""
        changes = self.backends.state_changes
        if changes.has_pending_changes and self._cluster_ms() and not self._early_events:
            for log_index, subject, text in changes.take_due_events(
                self._events.events_since(0),
                self._env.monotonic(),
                self._node.now_ms(),
                is_leader=status.leader == status.id,
            ):
                self._record_event(BACKEND_STATE, HealthLevel.INFO, text, subject, log_index)

    def _record_event(self, kind: str, level: HealthLevel, text: str, subject: str = "", log_index: int = 0) -> None:
        name = self._node.status().name
        event = ClusterEvent(
            self._node_id, self._node.now_ms(), name, kind, level, subject or name, truncate_text(text), log_index
        )
        if self._cluster_ms() and not self._early_events:
            self._events.record(event)
        else:
            self._early_events.add(event, self._env.monotonic(), self._env.wall_ms())

    def _record_status_changes(self, status: NodeStatus, counts: NodeCounters) -> None:
        """Records an event for each change in the node's status since the last check."""
        previous, self._last_status = self._last_status, status
        failed_snapshots, self._failed_snapshots = self._failed_snapshots, counts.snapshots_unsent
        if counts.snapshots_unsent > failed_snapshots:
            self._record_event("snapshot-failed", HealthLevel.WARN, "failed to send a snapshot to a node that needs it")
        if previous is None and self._awaits_bootstrap:  # the first election can precede the first check
            previous = replace(status, leader=0, rules=FIRST_CLUSTER_VERSION.number)
        if previous is None:
            return
        if previous.grpc_enabled != status.grpc_enabled:
            grpc_state = "enabled" if status.grpc_enabled else "disabled"
            self._record_event("grpc", HealthLevel.INFO, f"gRPC was {grpc_state} on {status.name}")
        if status.leader != status.id:
            return
        if (previous.leader, previous.term) != (status.leader, status.term):
            former = previous.leader_member()
            suffix = f", replacing {former.name}" if former is not None and former.id != status.id else ""
            self._record_event(
                "leader", HealthLevel.INFO, f"{status.name} became the leader in term {status.term}{suffix}"
            )
        if previous.rules == FIRST_CLUSTER_VERSION.number != status.rules:  # every new cluster passes through it
            self._record_event("bootstrap", HealthLevel.INFO, f"the cluster started with version {status.rules}")
        elif previous.rules != status.rules:
            text = f"cluster version upgraded to {status.rules}; nodes of older versions are now rejected"
            self._record_event("rules", HealthLevel.INFO, text)
        self._record_membership_changes(previous, status)

    def _record_membership_changes(self, previous: NodeStatus, status: NodeStatus) -> None:
        old = {peer.member.id: peer.member for peer in previous.peers}
        new = {peer.member.id: peer.member for peer in status.peers}
        for node_id, member in new.items():
            old_member = old.get(node_id)
            if old_member is None:
                kind = "a learner" if member.learner else "a voter"
                self._record_event(
                    "members", HealthLevel.INFO, f"{member.name} ({member.endpoint}) was added as {kind}"
                )
            elif old_member.learner and not member.learner:
                self._record_event("members", HealthLevel.INFO, f"{member.name} was promoted to voter")
        for node_id, member in old.items():
            if node_id not in new:
                self._record_event("members", HealthLevel.INFO, f"{member.name} ({member.endpoint}) was removed")

    def _track_alerts(self, status: NodeStatus, own_alerts: Sequence[Alert], now_ms: int) -> None:
        """Records events when alerts start and when they are resolved.

        Only the leader records events for links and agents, but every node tracks when it first saw each alert. A node
        that has just started records nothing, because it has not found its leader and peers yet."""
        if status.uptime_ms < constants.STARTUP_GRACE_MS:
            return
        transitions = self._own_tracker.update(
            (alert for alert in own_alerts if should_record_alert(alert, status.uptime_ms)), now_ms
        )
        external_alerts = self._check_links_and_agents(status, now_ms) + check_backend_surges(self._anomalies.surges)
        external_alerts += self.backends.alerts  # they make events, but are no concern of the cluster's health
        external_transitions = self._external_tracker.update(external_alerts, now_ms)
        if status.leader == status.id:
            transitions += external_transitions
        for transition in transitions:
            self._record_event(transition.alert.kind, transition.level, transition.text, transition.alert.subject)

    def _evaluate_own_alerts(
        self, status: NodeStatus, now_ms: int, failure_messages: Mapping[int, str] = frozendict()
    ) -> list[Alert]:
        directory = str(self._directory.parent) if self._directory else ""
        unheard = self._pauses.list_unheard_peers(status, self._env.monotonic())
        alerts = check_node(status, self._load_window.current, now_ms, failure_messages, directory, unheard)
        return alerts + [
            self._external_tracker.with_start_time(alert)
            for alert in check_backend_surges(self._get_backend_surges(status))
        ]

    def _get_backend_surges(self, status: NodeStatus) -> Sequence[BackendSurge]:
        """Returns the backends whose flow count has surged. Empty on followers, because only the leader reports
        surges."""
        return self._anomalies.surges if status.leader == status.id else ()

    def _check_links_and_agents(self, status: NodeStatus, now_ms: int) -> list[Alert]:
        def is_in_service(agent: AgentView) -> bool:
            return (agent.host, status.datacenter) not in self.backends.evacuated_hosts

        agents = list(filter(is_in_service, self._node.agents.list_reports()))
        silent = {agent.instance: agent.last_contact_ms for agent in agents if agent.state is AgentState.SILENT}
        reporting_elsewhere = self._find_agents_reporting_elsewhere(status, silent) if silent else ()
        link_alerts = check_datacenter_links(self._node.links.link_statuses(), now_ms, status.datacenter)
        balancer_alerts = check_balancers(filter(is_in_service, self._node.balancers.list_problems()))
        agent_alerts = check_agents(agents, reporting_elsewhere, now_ms)
        return [*link_alerts, *self.backends.silent_services.alerts, *agent_alerts, *balancer_alerts]

    def _find_agents_reporting_elsewhere(self, status: NodeStatus, silent: Mapping[int, int]) -> set[int]:
        """Returns the agents that have stopped reporting to this node but still report to another one.

        An agent reports to every node. A peer therefore counts as receiving its reports if the peer has been up for at
        least as long as the agent has been silent here, and does not list it as silent."""
        reporting_elsewhere = set()
        for report in self._get_peer_reports(status).values():
            if report is None:
                continue
            up_ms = metrics_by_name(report.metrics)["uptime_ms"] or 0
            reporting_elsewhere |= {
                instance
                for instance, silent_ms in silent.items()
                if silent_ms < up_ms and instance not in report.silent_agents
            }
        return reporting_elsewhere

    def _alerts_to_report(self, status: NodeStatus, alerts: Sequence[Alert]) -> tuple[Alert, ...]:
        active_alerts = map(self._own_tracker.with_start_time, alerts)
        return tuple(
            replace(alert, text=truncate_text(alert.text))
            for alert in select_reported_alerts(status, active_alerts, self._last_check_at[0])
        )

    def refresh_report(self) -> None:
        """Updates the alerts in the health report. May be called from any thread, because the thread that runs the
        checks may have stalled."""
        status = self._node.status()
        alerts = self._alerts_to_report(status, self._evaluate_own_alerts(status, self._node.now_ms()))
        self.report = encode_report(replace(decode_report(self.report) or HealthReport(), alerts=alerts))

    def _build_report(
        self, status: NodeStatus, alerts: Sequence[Alert], peer_reports: Mapping[int, HealthReport | None]
    ) -> None:
        silent = [view.instance for view in self._node.agents.list_reports() if view.state is AgentState.SILENT]
        self.report = encode_report(
            HealthReport(
                self._alerts_to_report(status, alerts),
                self._metrics,
                self._events.events_missing_from_peers(
                    [report.latest_event_ms for report in peer_reports.values() if report is not None]
                ),
                self._events.latest_timestamps(),
                frozenset(silent),
                self._cluster_ms(),
                self._was_recently_queried,
            )
        )

    def _save_if_due(self) -> None:
        """Saves new events, and the metrics history when it is due, on a separate thread so that a hung disk blocks
        nothing else."""
        if self._directory is None:
            return
        is_due = self._env.monotonic() - self._saved_at >= constants.HISTORY_SAVE_S
        if (
            is_due or self._events.has_unwritten_events or self._early_events.has_unwritten
        ) and not self._save_lock.locked():
            if is_due:
                self._saved_at = self._env.monotonic()
            with suppress(RuntimeError):  # thread limit reached; a later save will include this data
                threading.Thread(target=self.save, args=(is_due,), name="monitor-save", daemon=True).start()

    def save(self, with_history: bool = False) -> None:
        """Writes new events, and optionally the metrics history, to their files. Blocks on disk I/O."""
        directory = self._directory
        if directory is None:
            return
        with self._save_lock:
            try:
                self._events.write()
                self._early_events.write()
                if with_history:
                    write_file_atomically(directory / _HISTORY_FILE, self._history.encode(), sync="none")
            except OSError as error:
                logger.warning("failed to write events and metrics history: %s", error)

    def _last_busiest_backend(self) -> str:
        event = self._events.latest_of_kind(BUSIEST_BACKEND)
        return event.subject if event is not None else ""

    # --- ClusterMonitorInterface

    def health_summary(self, *, hidden_kinds: frozenset[str] = frozenset()) -> HealthSummary:
        self._last_query_s = self._env.monotonic()
        status, now_ms = self._node.status(), self._node.now_ms()
        final_events = [
            self._events.latest_event_of_node(peer.member.id) for peer in status.peers if not peer.connected
        ]
        failure_messages = {
            event.node: event.text for event in final_events if event is not None and event.kind == DISK_FAILED
        }
        own_alerts = [
            self._own_tracker.with_start_time(alert)
            for alert in self._evaluate_own_alerts(status, now_ms, failure_messages)
        ]
        external_alerts = [
            self._external_tracker.with_start_time(alert) for alert in self._check_links_and_agents(status, now_ms)
        ]
        cleared_alerts = self._external_tracker.recently_cleared_alerts(external_alerts)
        external_alerts += [alert for alert in cleared_alerts if alert.kind not in SERVICE_ALERT_KINDS]
        unheard = self._pauses.list_unheard_peers(status, self._env.monotonic())
        all_alerts = merge_alerts(status, own_alerts, external_alerts, self._get_peer_reports(status), now_ms, unheard)
        visible_alerts = tuple(alert for alert in all_alerts if alert.kind not in hidden_kinds)
        return build_health_summary(status, visible_alerts, self.backends.failover_outcome)

    def max_backend_growth(self) -> float:
        return max((surge.growth_factor for surge in self._get_backend_surges(self._node.status())), default=0.0)

    def node_metrics(self) -> Mapping[int, Mapping[str, float | None]]:
        peer_metrics = {
            peer: report.metrics
            for peer, report in self._get_peer_reports(self._node.status()).items()
            if report is not None
        }
        return {
            node: metrics_by_name(values) for node, values in ({self._node_id: self._metrics} | peer_metrics).items()
        }

    def events(
        self, since_ms: int, limit: int, *, hidden_kinds: frozenset[str] = frozenset()
    ) -> Sequence[ClusterEvent]:
        events, _ = self._get_timeline(hidden_kinds)
        matching = [event for event in events if event.at_ms >= since_ms]
        return matching[-limit:] if limit else matching

    def incidents(self, since_ms: int, limit: int, *, hidden_kinds: frozenset[str] = frozenset()) -> Sequence[Incident]:
        _, incidents = self._get_timeline(hidden_kinds)
        active_alerts = self.health_summary(hidden_kinds=hidden_kinds).concerns
        if hidden_kinds.isdisjoint(SERVICE_ALERT_KINDS):
            active_alerts += tuple(map(self._external_tracker.with_start_time, self.backends.alerts))
        matching = [
            incident
            for incident in incidents.list_incidents(active_alerts)
            if not incident.to_ms or incident.to_ms >= since_ms
        ]
        return matching[-limit:] if limit else matching

    def _get_timeline(self, hidden_kinds: frozenset[str]) -> tuple[Sequence[ClusterEvent], IncidentTimeline]:
        """Returns all events and the incidents built from them. The result is cached, because the web UI polls often
        and the events rarely change."""
        cache_key = self._events.latest_timestamps(), len(self._early_events)
        cached = self._timeline_cache.get(hidden_kinds)
        if cached is None or cached[0] != cache_key:
            stored_events = [*self._events.events_since(0), *self._early_events.list_events()]
            events = deduplicate_events(event for event in stored_events if event.kind not in hidden_kinds)
            cached = self._timeline_cache[hidden_kinds] = cache_key, events, IncidentTimeline(events)
        return cached[1:]

    def metric_history(self, span_ms: int, names: Sequence[str], points_max: int) -> MetricSeries:
        return self._history.get_series(span_ms, self._node.now_ms(), names, points_max)

    def links(self) -> tuple[LinkView, ...]:
        now_ms = self._node.now_ms()
        views = self._node.links.link_statuses()
        since_ms = {
            alert.subject: alert.since_ms
            for alert in self._external_tracker.active_alerts
            if alert.kind in _LINK_OUTAGE_KINDS
        }
        return tuple(
            replace(view, since_ms=max(view.since_ms, now_ms - since_ms[view.datacenter]))
            if view.datacenter in since_ms and view.state not in (LinkState.LIVE, LinkState.SYNCING)
            else view
            for view in views
        )

    def top_talkers(self, by: str) -> TrafficSummary:
        return self._traffic.get_top_talkers(by)

    def traffic_anomalies(self) -> TrafficAnomalyReport:
        return self._anomalies.view

    def busiest_backend_since(self, backend: str) -> int:
        event = self._events.latest_of_kind(BUSIEST_BACKEND)
        return event.at_ms if event is not None and event.subject == backend else 0
