"""Metrics and status that a node reports about itself, its peers and its agents.

The metrics are counters and gauges, keyed by their Prometheus name without the `rocinante_` prefix (see
`NodeInterface.metrics`). The functions read the components without taking their locks, which is safe because counters
only increase."""

import threading
from collections.abc import Callable, Iterable
from dataclasses import replace

from rocinante.config import ClusterConfig
from rocinante.formats.agents import AgentView, is_same_agent, latest_agent_reports
from rocinante.net.listen import DESCRIPTOR_BUDGET
from rocinante.net.tls_manager import TlsManager
from rocinante.pb.v1.cluster_pb2 import HeldAddresses
from rocinante.raft.status import RaftStatus
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.interfaces import ClusterMember, ObservedPeerStatus
from rocinante.server.monitoring.stats import NodeCounters
from rocinante.server.node import constants
from rocinante.server.node.address_conflicts import AddressConflictDetector
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.server.node.persistence.wal_writer import WalWriter
from rocinante.server.node.replica import Replica
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.server.peers import PeerTransport
from rocinante.state.machine import StateMachine
from rocinante.storage import NodeStorage

MetricValues = dict[str, float]


def replica_metrics(replica: Replica) -> MetricValues:
    """Returns the metrics for Raft, in-flight requests, watches and peers."""
    driver = replica.driver
    apply_worker = replica.apply_worker
    reader = replica.reader
    ingress, proposer = replica.ingress, replica.proposer
    status = driver.published.status
    return {
        "raft_turns_total": driver.iteration,
        "raft_leader_changes_total": driver.leader_changes,
        "raft_elections_total": driver.elections,
        "raft_ticks_skipped_total": driver.ticks_skipped,
        "raft_messages_ignored_total": status.ignored_messages,
        "raft_uncommitted_bytes": status.uncommitted_bytes,
        "raft_persisted_index": status.persisted,
        "raft_leader_silent_seconds": status.leader_silent_ticks * replica.admission.config.timers.tick_ms / 1000,
        "raft_votes_withheld_total": replica.recovery.withheld_votes,
        "raft_read_rounds_total": reader.round_count,
        "apply_entries_total": apply_worker.entries_applied,
        "apply_commands_total": apply_worker.commands_applied,
        "apply_queue": apply_worker.queue_length,
        "ingress_proposals": proposer.pending_count,
        "ingress_bytes": proposer.pending_bytes,
        "ingress_reads": reader.pending_count,
        "ingress_refused_total": proposer.rejected_count + reader.rejected_count,
        "ingress_messages_dropped_total": ingress.messages_dropped,
        "proposals_waiting": proposer.queue_length,
        "proposals_forwarded_total": proposer.forwarded_count,
        "proposals_retried_total": proposer.retried_count,
        "proposals_resolved_total": proposer.resolved_count,
        "proposals_unknown_total": proposer.unknown_outcome_count,
        "proposal_entries_total": proposer.entries_proposed,
        "forwards_refused_total": proposer.forwards_rejected,
        "watch_watchers": replica.watch_hub.watcher_count,
        "watch_fell_behind_total": replica.watch_hub.fell_behind_count,
        **(
            apply_worker.key_writer.write_seconds.samples("storage_key_write_seconds")
            if apply_worker.key_writer
            else {}
        ),
        **_peer_metrics(replica),
    }


def collect_monitor_counters(replica: Replica, state: StateMachine) -> NodeCounters:
    """Returns the raw counters from which the monitor computes its statistics."""
    syncs, driver = replica.wal_writer.sync_seconds, replica.driver
    return NodeCounters(
        flows_written=state.flow_records_written,
        syncs=syncs.count,
        sync_s=syncs.sum,
        ticks_skipped=driver.ticks_skipped,
        snapshots_unsent=driver.failed_snapshot_sends,
    )


def _peer_metrics(replica: Replica) -> MetricValues:
    transport, receiver = replica.transport, replica.receiver
    members, _ = replica.membership.published
    voters = [member.id for member in members if not member.learner]
    values: MetricValues = {
        "cluster_voters": len(voters),
        "cluster_voters_connected": sum(voter == replica.id or transport.is_connected(voter) for voter in voters),
        "peer_messages_unsent_total": transport.dropped_messages,
        "peer_refused_total": receiver.rejected_count,
        "peer_malformed_total": receiver.malformed_count,
    }
    for member, channels in transport.list_channels():
        for channel in channels:
            labels = f'{{peer="{_escape_label(member.name)}",channel="{channel.kind}"}}'
            values[f"peer_queue{labels}"] = len(channel.outbox.items)
            values[f"peer_batches_total{labels}"] = channel.sent_batches
            values[f"peer_sent_bytes_total{labels}"] = channel.sent_bytes
            values[f"peer_connects_total{labels}"] = channel.connect_count
            values[f"peer_dropped_total{labels}"] = channel.outbox.dropped
    return values


def _escape_label(label: str) -> str:
    """Escapes a label value for the Prometheus text format."""
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def storage_metrics(wal_writer: WalWriter, engine: NodeStorage, snapshotter: Snapshotter) -> MetricValues:
    values = {
        "storage_writes_total": float(wal_writer.write_count),
        "storage_entries_total": wal_writer.entries_written,
        "storage_entry_bytes_total": wal_writer.bytes_written,
        "storage_queue": wal_writer.queue_length,
        "storage_sync_pending_seconds": wal_writer.pending_sync_s,
        "storage_snapshot_bytes": engine.snapshots.size_bytes(),
        "storage_snapshots_taken_total": snapshotter.snapshots_taken,
        "storage_snapshot_last_seconds": snapshotter.last_duration_s,
    }
    free_bytes = engine.disk_free_bytes()
    if free_bytes is not None:
        values["storage_free_bytes"] = free_bytes
    if inodes := engine.disk_inodes():
        values["storage_free_inodes"] = inodes[0]
    values.update(wal_writer.sync_seconds.samples("storage_sync_seconds"))
    return values


def state_machine_metrics(
    state: StateMachine, clock: ClusterClock, quotas: QuotaManager, housekeeping: Housekeeping, config: ClusterConfig
) -> MetricValues:
    return {
        **{f"state_{name}": float(size) for name, size in state.sizes().items()},
        "cluster_clock_offset_seconds": clock.offset_ms / 1000,
        "cluster_clock_jumps_total": clock.jumps,
        "flow_records_max": config.flows.max_records,
        "flow_bytes_max": config.flows.max_bytes,
        "flow_records_written_total": state.flow_records_written,
        "kv_bytes_max": config.limits.key_bytes,
        "storage_reserve_bytes": config.storage.disk_reserve_bytes,
        "flow_expire_commands_total": housekeeping.flow_expiry.command_count,
        "flow_released_bytes_total": housekeeping.released_bytes,
        "room_refused_total": quotas.rejected_count,
        "stick_entries_written_total": state.stick_entries_written,
        "stick_expire_commands_total": housekeeping.stick_expiry.command_count,
    }


def auth_and_tls_metrics(policy_store: PolicyStore, tls: TlsManager | None) -> MetricValues:
    values: MetricValues = {
        "requests_unauthenticated_total": policy_store.rejected_count,
        "requests_denied_total": policy_store.denied,
        "connections_refused_total": DESCRIPTOR_BUDGET.rejected_count,
    }
    if tls is not None:
        values["tls_certificate_ends_timestamp_seconds"] = tls.ends_s
        values["tls_authority_ends_timestamp_seconds"] = tls.authority_ends_s
    return values


def build_peer_statuses(
    own_id: int, members: Iterable[ClusterMember], transport: PeerTransport, status: RaftStatus
) -> tuple[ObservedPeerStatus, ...]:
    """Returns the status of every member except `own_id`. Takes no lock and never blocks."""
    return tuple(_build_peer_status(transport, status, member) for member in members if member.id != own_id)


def _build_peer_status(transport: PeerTransport, status: RaftStatus, member: ClusterMember) -> ObservedPeerStatus:
    info = transport.get_node_info(member.id)
    progress = status.peers.get(member.id)
    connected = transport.is_connected(member.id)
    match = progress.match if progress else 0
    if connected and progress is None:
        lag = transport.get_replication_lag(member.id)
    else:  # a new leader has no progress for a disconnected node, so use the node's last report
        lag = max(0, status.last_index - max(match, info.applied if info else 0)) if match or info else 0
    return ObservedPeerStatus(
        member=member,
        connected=connected,
        heard_ms=transport.ms_since_contact(member.id),
        state=progress.state.value if progress else "",
        match=match,
        lag=lag,
        role=info.role if info else "",
        term=info.term if info else 0,
        commit=info.commit if info else 0,
        applied=info.applied if info else 0,
        version=info.version if info else "",
        report=info.report if info else b"",
        problem=transport.get_connect_error(member.id),
        is_report_overdue=transport.is_node_info_overdue(member.id),
    )


class AgentRegistry:
    """Registry of the agents that report to this node. Thread-safe.

    It is kept only in memory, because every agent reports to every node periodically. `clock` returns monotonic
    seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._reports: dict[int, tuple[AgentView, float]] = {}
        """Each agent's latest report and its arrival time, keyed by instance. The most recent report is last."""
        self._conflicts = AddressConflictDetector()

    def record_report(self, view: AgentView) -> None:
        """Stores an agent's report and evicts expired or excess reports."""
        now_s = self._clock()
        with self._lock:
            self._reports.pop(view.instance, None)
            self._reports[view.instance] = view, now_s
            while (
                len(self._reports) > constants.AGENTS_MAX
                or now_s - self._oldest_report_time_s() > constants.AGENT_REPORT_TTL_S
            ):
                del self._reports[next(iter(self._reports))]

    def find_address_conflict(self, view: AgentView, held: HeldAddresses) -> str:
        with self._lock:
            return self._conflicts.update(view, held, self._clock())

    def _oldest_report_time_s(self) -> float:
        """Returns the arrival time of the oldest report."""
        return next(iter(self._reports.values()))[1]

    def record_exit(self, instance: int) -> None:
        """Removes an agent that was instructed to stop, so that it is not reported as missing. So that a killed
        process that it had replaced does not reappear, it also removes those."""
        with self._lock:
            if instance in self._reports:
                view, received_at_s = self._reports[instance]
                started_s = received_at_s - view.up_ms / 1000
                for other, (earlier, reported_s) in list(self._reports.items()):
                    if reported_s <= started_s and is_same_agent(earlier, view):
                        del self._reports[other]
            self._reports.pop(instance, None)
            self._conflicts.remove(instance)

    def list_reports(self) -> tuple[AgentView, ...]:
        """Returns the latest report of each agent process, with the report's age."""
        now_s = self._clock()
        with self._lock:
            reports = list(self._reports.values())
        return latest_agent_reports(
            replace(view, last_contact_ms=int(1000 * (now_s - received_at_s))) for view, received_at_s in reports
        )
