"""Metrics and status that a node reports about itself, its peers and its agents.

The metrics are counters and gauges, keyed by their Prometheus name without the `rocinante_` prefix (see
`NodePort.metrics`). The functions read the components without taking their locks, which is safe because counters only
increase."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from dataclasses import replace

from rocinante.config import ClusterConfig
from rocinante.formats.agents import AgentView, newest
from rocinante.net.listen import DESCRIPTORS
from rocinante.net.tls import Tls
from rocinante.raft.status import Status
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.interfaces import Member, PeerView
from rocinante.server.monitoring.stats import Counts
from rocinante.server.node import bounds
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.server.node.persistence.wal_writer import Disk
from rocinante.server.node.replica import Replica
from rocinante.server.node.requests.quotas import Quotas
from rocinante.server.peers import Transport
from rocinante.state.machine import StateMachine
from rocinante.storage import Engine

Values = dict[str, float]


def replica_metrics(replica: Replica) -> Values:
    """Returns the metrics for Raft, in-flight requests, watches and peers."""
    driver, apply, reader = replica.driver, replica.apply, replica.reader
    ingress, proposer = replica.ingress, replica.proposer
    status = driver.beat.status
    return {
        "raft_turns_total": driver.turn,
        "raft_leader_changes_total": driver.leader_changes,
        "raft_elections_total": driver.elections,
        "raft_ticks_skipped_total": driver.ticks_skipped,
        "raft_messages_ignored_total": status.ignored,
        "raft_uncommitted_bytes": status.uncommitted_bytes,
        "raft_persisted_index": status.persisted,
        "raft_leader_silent_seconds": status.leader_silent_ticks * replica.admission.config.timers.tick_ms / 1000,
        "raft_votes_withheld_total": replica.recovery.withheld,
        "raft_read_rounds_total": reader.rounds,
        "apply_entries_total": apply.entries,
        "apply_commands_total": apply.commands,
        "apply_queue": apply.waiting,
        "ingress_proposals": proposer.open,
        "ingress_bytes": proposer.open_bytes,
        "ingress_reads": reader.waiting,
        "ingress_refused_total": proposer.refused + reader.refused,
        "ingress_messages_dropped_total": ingress.messages_dropped,
        "proposals_waiting": proposer.unplaced,
        "proposals_forwarded_total": proposer.forwarded,
        "proposals_retried_total": proposer.retried,
        "proposals_resolved_total": proposer.resolved,
        "proposals_unknown_total": proposer.unknown,
        "proposal_entries_total": proposer.entries,
        "forwards_refused_total": proposer.dropped,
        "watch_watchers": replica.hub.count,
        "watch_fell_behind_total": replica.hub.fell_behind,
        **(apply.keys.write_seconds.samples("storage_key_write_seconds") if apply.keys else {}),
        **_peers(replica),
    }


def counts_of(replica: Replica, state: StateMachine) -> Counts:
    """Returns the raw counters from which the monitor computes its statistics."""
    syncs, driver = replica.disk.sync_seconds, replica.driver
    return Counts(
        flows_written=state.flow_records_written,
        syncs=syncs.count,
        sync_s=syncs.sum,
        ticks_skipped=driver.ticks_skipped,
        snapshots_unsent=driver.snapshots_unsent,
    )


def _peers(replica: Replica) -> Values:
    transport, receiver = replica.transport, replica.receiver
    members, _ = replica.membership.published
    voters = [member.id for member in members if not member.learner]
    values: Values = {
        "cluster_voters": len(voters),
        "cluster_voters_connected": sum(voter == replica.id or transport.connected(voter) for voter in voters),
        "peer_messages_unsent_total": transport.unsent,
        "peer_refused_total": receiver.refused,
        "peer_malformed_total": receiver.malformed,
    }
    for member, channels in transport.links():
        for channel in channels:
            labels = f'{{peer="{_escaped(member.name)}",channel="{channel.kind}"}}'
            values[f"peer_queue{labels}"] = len(channel.outbox.items)
            values[f"peer_batches_total{labels}"] = channel.batches
            values[f"peer_sent_bytes_total{labels}"] = channel.sent_bytes
            values[f"peer_connects_total{labels}"] = channel.connects
            values[f"peer_dropped_total{labels}"] = channel.outbox.dropped
    return values


def _escaped(label: str) -> str:
    """Escapes a label value for the Prometheus text format."""
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def storage_metrics(disk: Disk, engine: Engine, snapshotter: Snapshotter) -> Values:
    values = {
        "storage_writes_total": float(disk.writes),
        "storage_entries_total": disk.entries,
        "storage_entry_bytes_total": disk.bytes,
        "storage_queue": disk.waiting,
        "storage_sync_pending_seconds": disk.pending_s,
        "storage_snapshot_bytes": engine.snapshots.size_bytes(),
        "storage_snapshots_taken_total": snapshotter.taken,
        "storage_snapshot_last_seconds": snapshotter.last_seconds,
    }
    free = engine.disk_free_bytes()
    if free is not None:
        values["storage_free_bytes"] = free
    if inodes := engine.disk_inodes():
        values["storage_free_inodes"] = inodes[0]
    values.update(disk.sync_seconds.samples("storage_sync_seconds"))
    return values


def state_metrics(
    state: StateMachine, clock: ClusterClock, quotas: Quotas, housekeeping: Housekeeping, config: ClusterConfig
) -> Values:
    return {
        **{f"state_{name}": float(number) for name, number in state.sizes().items()},
        "cluster_clock_offset_seconds": clock.offset_ms / 1000,
        "cluster_clock_jumps_total": clock.jumps,
        "flow_records_max": config.flows.max_records,
        "flow_bytes_max": config.flows.max_bytes,
        "flow_records_written_total": state.flow_records_written,
        "kv_bytes_max": config.limits.key_bytes,
        "storage_reserve_bytes": config.storage.disk_reserve_bytes,
        "flow_expire_commands_total": housekeeping.flows.commands,
        "flow_released_bytes_total": housekeeping.released_bytes,
        "room_refused_total": quotas.refused,
        "stick_entries_written_total": state.stick_entries_written,
        "stick_expire_commands_total": housekeeping.sticks.commands,
    }


def access_metrics(keyring: AccessKeyring, tls: Tls | None) -> Values:
    values: Values = {
        "requests_unauthenticated_total": keyring.refused,
        "requests_denied_total": keyring.denied,
        "connections_refused_total": DESCRIPTORS.refused,
    }
    if tls is not None:
        values["tls_certificate_ends_timestamp_seconds"] = tls.ends_s
        values["tls_authority_ends_timestamp_seconds"] = tls.authority_ends_s
    return values


def peer_views(own: int, members: Iterable[Member], transport: Transport, status: Status) -> tuple[PeerView, ...]:
    """Returns the status of every member except `own_id`. Takes no lock and never blocks."""
    return tuple(_peer_view(transport, status, member) for member in members if member.id != own)


def _peer_view(transport: Transport, status: Status, member: Member) -> PeerView:
    info = transport.info(member.id)
    progress = status.peers.get(member.id)
    connected = transport.connected(member.id)
    match = progress.match if progress else 0
    if connected and progress is None:
        lag = transport.lag(member.id)
    else:  # a new leader has no progress for a disconnected node, so use the node's last report
        lag = max(0, status.last_index - max(match, info.applied if info else 0)) if match or info else 0
    return PeerView(
        member=member,
        connected=connected,
        heard_ms=transport.heard_ms(member.id),
        state=progress.state.value if progress else "",
        match=match,
        lag=lag,
        role=info.role if info else "",
        term=info.term if info else 0,
        commit=info.commit if info else 0,
        applied=info.applied if info else 0,
        version=info.version if info else "",
        report=info.report if info else b"",
        problem=transport.problem(member.id),
        is_report_overdue=transport.is_info_overdue(member.id),
    )


class Agents:
    """Registry of the agents that report to this node. Thread-safe.

    It is kept only in memory, because every agent reports to every node periodically. `clock` returns monotonic
    seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._heard: dict[int, tuple[AgentView, float]] = {}
        """Each agent's latest report and its arrival time, keyed by instance. The most recent report is last."""

    def heard(self, view: AgentView) -> None:
        """Stores an agent's report and evicts expired or excess reports."""
        now_s = self._clock()
        with self._lock:
            self._heard.pop(view.instance, None)
            self._heard[view.instance] = view, now_s
            while len(self._heard) > bounds.AGENTS_MAX or now_s - self._longest_silent_s() > bounds.AGENT_FORGOTTEN_S:
                del self._heard[next(iter(self._heard))]

    def _longest_silent_s(self) -> float:
        """Returns the arrival time of the oldest report."""
        return next(iter(self._heard.values()))[1]

    def ended(self, instance: int) -> None:
        """Removes an agent that was instructed to stop, so that it is not reported as missing."""
        with self._lock:
            self._heard.pop(instance, None)

    def views(self) -> tuple[AgentView, ...]:
        """Returns the agents' reports with their age, ordered by `newest`."""
        now_s = self._clock()
        with self._lock:
            heard = list(self._heard.values())
        return newest(replace(view, heard_ms=int(1000 * (now_s - at_s))) for view, at_s in heard)
