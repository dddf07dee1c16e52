"""A cluster node: a Raft replica and its supporting components, behind the interface that the API services use.

`Node` is constructed from the result of `load_node_storage`. `start` starts its threads. To shut it down, call `drain`,
`leave` and `close`, in that order."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial

from rocinante import error_fragments, limits, log_queue
from rocinante.coded_text import CodedText
from rocinante.config import ClusterConfig, NodeConfig
from rocinante.errors import Reason, Unavailable
from rocinante.flows.batch import Buffer
from rocinante.net.certificates import parse_authorities
from rocinante.net.listen import DESCRIPTOR_BUDGET
from rocinante.net.tls_manager import TlsManager
from rocinante.pb.v1 import peer_pb2
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import NONE
from rocinante.server.auth.policy import hash_token
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.datacenter_links import LinkDialer, LinkManager
from rocinante.server.interfaces import (
    ClusterMember,
    LogEntrySummary,
    NodeStatus,
    NodeSummary,
    NodeWatch,
    ProposalOutcome,
    ReadPoint,
    SessionRequestId,
    SnapshotInfo,
)
from rocinante.server.monitoring import ClusterMonitor
from rocinante.server.node import constants
from rocinante.server.node.bootstrap import DEFAULT_DEPENDENCIES, NodeDependencies, StartupState
from rocinante.server.node.config_differences import find_config_problems
from rocinante.server.node.config_reports import encode_report
from rocinante.server.node.consensus.impairment import classify_alarms
from rocinante.server.node.consensus.log_view import describe_last_entries
from rocinante.server.node.consensus.recovery import BOOTSTRAP_INDEX
from rocinante.server.node.fatal import abort_on_error
from rocinante.server.node.health import HealthMonitor
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.drain_deadlines import DeadlineEnforcer
from rocinante.server.node.maintenance.expiry import build_flow_timeouts
from rocinante.server.node.maintenance.traffic_moves import TrafficMover
from rocinante.server.node.maintenance.verdicts import VerdictPublisher
from rocinante.server.node.persistence.snapshot_stream import (
    FullSnapshotReader,
    SnapshotChunkIterator,
    to_snapshot_info,
)
from rocinante.server.node.replica import Replica
from rocinante.server.node.requests.admission import AdmissionControl, LightweightFuture
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.server.node.status import (
    AgentRegistry,
    auth_and_tls_metrics,
    build_peer_statuses,
    collect_monitor_counters,
    replica_metrics,
    state_machine_metrics,
    storage_metrics,
)
from rocinante.state.command import TIMESTAMPED_KINDS, CommandKind, SessionCommand
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.state.machine import StateMachine
from rocinante.state.time_correction import TimeCorrection


class Node:
    """A cluster node, consisting of the Raft replica, replication links to other datacenters, monitoring and periodic
    maintenance. Implements `NodeInterface`."""

    def __init__(
        self,
        config: ClusterConfig,
        node_config: NodeConfig,
        startup_state: StartupState,
        *,
        policy_store: PolicyStore | None = None,
        deps: NodeDependencies = DEFAULT_DEPENDENCIES,
        tls: TlsManager | None = None,
        is_supervised: bool = False,
    ) -> None:
        """`is_supervised` means that another program decides whether the node may start a new cluster."""
        self._is_supervised = is_supervised
        env = deps.env
        self.admission = AdmissionControl(config, env)
        self.node_config = node_config
        self.engine, self.identity = startup_state.engine, startup_state.identity
        self.policy_store = policy_store or PolicyStore()
        self.tls = tls
        self.file_alarms: dict[str, str] = {}
        """Alarms for files that were invalid at the last reload, keyed by file kind. See `server/daemon/reload.py`."""
        self.stop_requested = threading.Event()
        """Set when a client requests a graceful shutdown, which the daemon then performs."""
        self._state = startup_state.state
        self._monotonic = env.monotonic
        self._started_at = env.monotonic()
        is_restored = startup_state.recovering and startup_state.bootstrap_position[0] > BOOTSTRAP_INDEX
        self.clock = self._create_clock(deps, is_restored=is_restored)
        self._timeouts = build_flow_timeouts(config.flows)
        self._quotas = QuotaManager(self.admission, startup_state.engine, startup_state.state, env)
        self.agents = AgentRegistry(env.monotonic)
        dial = partial(deps.dial, tls=tls)
        dialer = LinkDialer(self.policy_store, dial, env)
        self.replica = Replica(
            self.admission,
            node_config,
            startup_state,
            clock=self.clock,
            quotas=self._quotas,
            policy_store=self.policy_store,
            deps=deps,
            dial=dial,
            config_report=self._encode_config_report(),
        )
        self.balancers = self.replica.balancers
        self.links = self.replica.links = LinkManager(self, config, dialer, self.replica.peer_replication_link_states)
        counts = partial(collect_monitor_counters, self.replica, self._state)
        self.monitor = self.replica.monitor = ClusterMonitor(
            self, node_config.id, counts, env, self.clock.synchronized_time_ms
        )
        self.replica.leadership.record_event = partial(self.monitor.queue_event, "hand-over")
        if is_restored:
            self.monitor.backends.note_restore(startup_state.bootstrap_position[0])
        self._create_workers(deps)
        self._housekeeping = deps.housekeeping(
            self._state,
            self.clock,
            propose=self.replica.proposer.propose_internal,
            is_leader=self.replica.is_serving_leader,
            broadcast_info=self.replica.broadcast_node_info,
            checks=self._list_periodic_checks(deps),
            keep_revisions=lambda: self.config.storage.keep_revisions,
            env=env,
        )
        self.replica.on_time_initialized = self._housekeeping.request_clock_proposal
        self.health = HealthMonitor(self.replica, self._housekeeping, self._report_health)

    def _create_clock(self, deps: NodeDependencies, *, is_restored: bool) -> ClusterClock:
        monotonic = deps.env.monotonic
        return ClusterClock(
            monotonic_ms=lambda: int(monotonic() * 1000),
            wall_ms=deps.env.wall_ms,
            replicated_ms=self._state.now_ms,
            corrections=self._state.time_corrections,
            restored=is_restored,
        )

    def _create_workers(self, deps: NodeDependencies) -> None:
        """Users' requests wait for verdicts, so those do not share a thread with the scans of the checks."""
        self._verdict_worker = deps.worker(thread_name="verdicts")
        self._check_worker = deps.worker(thread_name="backend-checks")
        self.monitor.submit = self._check_worker.submit

    def _report_health(self) -> None:
        """Notifies the peers immediately that a stall has begun or ended."""
        self.monitor.refresh_report()
        self.replica.broadcast_node_info()

    def _list_periodic_checks(self, deps: NodeDependencies) -> Sequence[Callable[[], None]]:
        """Returns the checks that the `housekeeping` thread runs about once per second, in their order."""
        return (
            abort_on_error(self.engine.check_files, "the check of the data directory", deps.on_fatal_error),
            self._quotas.refresh_usage,
            self._update_impairment,
            self._check_drain_deadlines,
            lambda: self.monitor.run_checks_if_due(self._monitored_state_fingerprint()),
        )

    def _update_impairment(self) -> None:
        self.replica.impairment = max(classify_alarms(self._collect_alarms()), self._quotas.disk_impairment)

    def _check_drain_deadlines(self) -> None:
        if self.replica.is_serving_leader() and self.monitor.backends.feed.record_count:
            self._check_worker.submit(self._deadlines.disable_overdue)

    def _monitored_state_fingerprint(self) -> object:
        """Returns the status values, such as peer connectivity and alarms, whose change should trigger an early
        monitoring check. The length of each peer's report is included because it grows when the peer reports an event
        or a problem."""
        status, transport = self.replica.driver.published.status, self.replica.transport
        peers = [
            (peer, transport.is_connected(peer), len(info.report) if (info := transport.get_node_info(peer)) else 0)
            for peer in transport.list_peer_ids()
        ]
        alarms, is_starting = list(self._collect_alarms()), self.health.awaits_first_read
        return status.role, status.term, status.leader, self.admission.enabled, is_starting, peers, alarms

    # --- lifecycle

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the node's threads. Raft, cross-datacenter replication and gRPC share the event loop `loop`."""
        feed = self.monitor.backends.feed
        verdicts = VerdictPublisher(self, feed, self.replica, loop, self._verdict_worker.submit, self._monotonic)
        self.replica.on_status = verdicts.observe_status
        propose = self.replica.proposer.propose_internal
        self._deadlines = DeadlineEnforcer(self, self.monitor.backends, propose)
        self.moves = TrafficMover(self, self.monitor, propose, loop, self._verdict_worker.submit, self._monotonic)
        self.replica.start(loop)
        self.links.start(loop)
        self._housekeeping.start()
        self._verdict_worker.start()
        self._check_worker.start()

    @property
    def config(self) -> ClusterConfig:
        return self.admission.config

    def apply_config(self, config: ClusterConfig, raft_options: RaftOptions) -> None:
        """Applies a reloaded configuration to the running node (SIGHUP)."""
        self.admission.config = config
        self._timeouts = build_flow_timeouts(config.flows)
        self.links.apply_config(config)
        self.replica.ingress.put_callback(lambda: self.replica.driver.core.update_options(raft_options))

    def publish_config_report(self) -> None:
        """Sends the peers what this node has loaded. Call it after a reload."""
        self.replica.publish_config_report(self._encode_config_report())

    def _encode_config_report(self) -> peer_pb2.ConfigReport:
        authorities: Sequence[bytes] = ()
        if self.tls is not None and self.config.tls.files is None:
            authorities = parse_authorities(self.tls.parts.authority, self.config.auth.secret_file)
        # A node that has missed the second step of a rotation differs only in which CA and token it presents.
        secret_order = *authorities, hash_token(self.policy_store.tokens.presented).encode()
        return encode_report(self.config, self.policy_store.grants, secret_order, is_supervised=self._is_supervised)

    def _find_config_problems(self) -> tuple[CodedText, ...]:
        reports, transport = self.replica.config_reports, self.replica.transport
        members = self.members()[0]
        by_name = {
            member.name: report
            for member in members
            if (report := reports.peers.get(member.id)) and transport.is_connected(member.id)
        }
        name = self.node_config.name
        voters = {member.id: member.name for member in members if not member.learner}
        return tuple(find_config_problems(name, by_name | {name: reports.own}, voters))

    def report_failure(self, error: Exception) -> None:
        """Notifies the peers that this node is exiting because of a disk failure, and records the failure on disk if
        that is still possible."""
        self.monitor.record_disk_failure(str(error))
        self.replica.broadcast_node_info_and_wait(constants.FAILURE_NOTIFY_TIMEOUT_S)
        self.monitor.save()

    def drain(self, timeout_s: float) -> None:
        """Transfers leadership, redirects clients to other nodes, and waits for in-flight requests to finish."""
        self.replica.switch.drain(timeout_s)

    def leave(self) -> None:
        """Stops background work and communication with the cluster. Call it after `drain`, while the event loop is
        still running."""
        self.admission.stopping.set()
        self.health.stop(limits.THREAD_JOIN_TIMEOUT_S)
        for thread in self._housekeeping, self._verdict_worker, self._check_worker:
            thread.stop(limits.THREAD_JOIN_TIMEOUT_S)
        self.replica.leave()

    def close(self) -> None:
        """Stops the remaining threads and closes the storage. Call it after `leave`."""
        self.replica.close()
        self.engine.close()

    # --- NodeInterface: requests

    @property
    def state(self) -> StateMachine:
        return self._state

    @property
    def request_timeout_s(self) -> float:
        return self.config.timers.request_timeout_ms / 1000

    def propose(
        self, kind: CommandKind, body: bytes, *, session: SessionRequestId | None = None, timeout_s: float | None = None
    ) -> Future[ProposalOutcome]:
        if kind in TIMESTAMPED_KINDS:
            self.check_time_known()
        return self._track_latency(self.replica.proposer.propose(kind, (body,), session, timeout_s))

    def propose_flow_writes(self, commands: Sequence[SessionCommand], *, timeout_s: float) -> Future[ProposalOutcome]:
        self.check_time_known()
        return self._track_latency(self.replica.proposer.propose_flow_writes(commands, timeout_s))

    def propose_batch(
        self, kind: CommandKind, requests: Sequence[bytes], *, timeout_s: float | None = None
    ) -> Future[ProposalOutcome]:
        return self._track_latency(self.replica.proposer.propose(kind, requests, None, timeout_s, is_batch=True))

    def _track_latency(self, outcome: Future[ProposalOutcome]) -> Future[ProposalOutcome]:
        if self.monitor.latencies.is_idle:
            self.monitor.latencies.time_write(outcome)
        return outcome

    def now_ms(self) -> int:
        return self.clock.now_ms()

    @property
    def is_time_known(self) -> bool:
        return self.clock.is_known

    def check_time_known(self) -> None:
        if not self.clock.is_known:
            self.admission.admit()  # its reasons are more specific
            raise Unavailable(
                f"{error_fragments.NOT_READY}: it has not learned the cluster time since it started, because there is "
                "currently no leader",
                leader=self.admission.leader,
                reason=Reason.NOT_READY,
            )

    def time_correction(self) -> TimeCorrection:
        return self.clock.wall_clock_correction()

    def collect_flow_timeouts(self, batch: Buffer) -> UpdateLifetimes:
        return UpdateLifetimes.for_batch(batch, self._timeouts)

    def prepare_flows(self, batch: Buffer) -> Buffer:
        return self._timeouts.fill_times(batch, self.clock.now_ms(), self._state.links.max_skew_ms)

    def read(self, *, linearizable: bool = True, timeout_s: float | None = None) -> Future[ReadPoint]:
        replica = self.replica
        deadline = self.admission.admit(timeout_s)
        if linearizable or self.admission.version_gate_reason:
            return replica.reader.read(deadline)
        point: Future[ReadPoint] = LightweightFuture()
        point.set_result(replica.read_stale())
        return point

    def wait_applied(self, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        return self.replica.applied.wait(index, self.admission.admit(timeout_s))

    def watch(self, from_index: int = 0) -> NodeWatch:
        self.admission.admit()
        if reason := self.admission.version_gate_reason:
            raise Unavailable(reason, leader=self.admission.leader)
        return self.replica.watch_hub.watch(from_index, self._state.position.index)

    # --- NodeInterface: members and leadership

    def members(self) -> tuple[tuple[ClusterMember, ...], bool]:
        return self.replica.membership.published

    def add_member(self, member: ClusterMember, *, voter: bool) -> Future[int]:
        return self.replica.change_members(partial(self.replica.membership.propose_add, member=member, voter=voter))

    def promote_member(self, member_id: int) -> Future[int]:
        return self.replica.change_members(partial(self.replica.membership.propose_promote_learner, node_id=member_id))

    def remove_member(self, member_id: int) -> Future[int]:
        return self.replica.change_members(partial(self.replica.membership.propose_remove, node_id=member_id))

    def transfer_leader(self, to: int = NONE) -> Future[int]:
        return self.replica.leadership.transfer_leader(to)

    def finalize_upgrade(self) -> Future[int]:
        return self.replica.finalize_upgrade()

    def set_grpc_enabled(self, enabled: bool) -> None:
        self.replica.switch.set_grpc_enabled(enabled)

    def stop(self) -> None:
        self.stop_requested.set()

    # --- NodeInterface: snapshots and reports

    def snapshot(self) -> Future[SnapshotInfo]:
        return self.replica.snapshotter.take_snapshot()

    def save(self) -> tuple[SnapshotInfo, Iterator[bytes]]:
        file = self.replica.snapshotter.take_snapshot_file().result(limits.SNAPSHOT_TRANSFER_TIMEOUT_S)
        full_snapshots = FullSnapshotReader(self.engine.snapshots, self._state, self.admission.stopping.is_set)
        try:
            file = full_snapshots.ensure_digest(file)
        except BaseException:
            full_snapshots.close()
            raise
        return to_snapshot_info(file), SnapshotChunkIterator(
            full_snapshots, full_snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES)
        )

    def log(self, last: int, *, committed: bool = False) -> Sequence[LogEntrySummary]:
        driver = self.replica.driver
        return describe_last_entries(
            driver.log_tail.list_entries(), last, driver.published.status.commit, committed=committed
        )

    def state_digest(self, at_index: int = 0) -> Future[tuple[int, bytes, int]]:
        replica = self.replica
        return replica.apply_worker.digest(at_index, self.admission.deadline())

    def status(self) -> NodeStatus:
        """Returns the node's current status. Takes no lock and never blocks, so it works even when the node is
        stalled."""
        replica = self.replica
        node_config = self.node_config
        state = self._state
        status, applied = replica.driver.published.status, replica.apply_worker.applied
        return NodeStatus(
            id=node_config.id,
            name=node_config.name,
            address=node_config.address,
            port=node_config.port,
            rest=node_config.rest,
            role=status.role.public_name,
            term=status.term,
            leader=status.leader,
            commit=max(status.commit, applied),  # the driver publishes its commit index with a slight delay
            applied=applied,
            last_index=max(status.last_index, applied),
            first_index=status.first_index,
            revision=state.revision,
            keys=state.keys_count(),
            flows=max(0, state.count_visible_flows() - self.monitor.backends.feed.record_count),
            storage=self.engine.name,
            cluster=self.config.name,
            datacenter=self.config.datacenter,
            cluster_id=self.identity.cluster_id,
            lineage=self.identity.lineage,
            history=replica.history_id,
            config_problems=self._find_config_problems(),
            rules=state.cluster_version.number,
            upgrade_held=replica.upgrader.is_held,
            open_access=self.policy_store.has_open_access,
            uptime_ms=int((self._monotonic() - self._started_at) * 1000),
            grpc_enabled=self.admission.enabled,
            not_ready_reason=self.admission.rejection_reason,
            peers=build_peer_statuses(node_config.id, self.members()[0], replica.transport, status),
            alarms=tuple(filter(None, self._collect_alarms())),
            is_out_of_key_space=self._quotas.is_out_of_key_space,
            log_bytes=self._quotas.log_bytes,
            snapshot_index=status.snapshot_index,
            recovering=replica.recovery.active,
            stall=self.health.verdict.stall,
            local_stall=self.health.verdict.local_stall,
            awaits_first_read=self.health.awaits_first_read,
            tls_outage=self.tls.outage if self.tls else "",
        )

    def summary(self) -> NodeSummary:
        status, own = self.replica.driver.published.status, self.node_config
        if status.leader == own.id:
            endpoint = ClusterMember(own.id, own.name, own.address, own.port, own.rest).endpoint
        else:
            endpoint = next((member.endpoint for member in self.members()[0] if member.id == status.leader), "")
        return NodeSummary(
            id=own.id,
            cluster=self.config.name,
            cluster_id=self.identity.cluster_id,
            datacenter=self.config.datacenter,
            role=status.role.public_name,
            term=status.term,
            leader=status.leader,
            leader_endpoint=endpoint,
        )

    def _collect_alarms(self) -> Iterator[str]:
        yield self.admission.log_conflict
        yield self.health.verdict.stall
        yield from self._quotas.alarms
        yield self.replica.snapshotter.alarm
        yield self.clock.alarm
        yield self.replica.recovery.alarm_message
        yield from self.file_alarms.values()
        yield from self.tls.alarms if self.tls else ()
        yield DESCRIPTOR_BUDGET.alarm

    def metrics(self) -> dict[str, float]:
        return {
            **replica_metrics(self.replica),
            **storage_metrics(self.replica.wal_writer, self.engine, self.replica.snapshotter),
            **state_machine_metrics(self._state, self.clock, self._quotas, self._housekeeping, self.config),
            **auth_and_tls_metrics(self.policy_store, self.tls),
            "stalled": bool(self.health.verdict.stall),
            "log_lines_dropped_total": log_queue.dropped_lines(),
        }
