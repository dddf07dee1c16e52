"""One replica of the cluster's log: the Raft core and its driver, the WAL writer, the peer connections, and the state
machine that applies the log.

`Replica` builds these components from the result of `load_node_storage`, in dependency order. A component that reports
to one created later does so through an `on_*` callback attribute. The replica is *not ready* until it has applied all
entries that were committed before it started."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from math import inf

from rocinante import error_fragments, limits
from rocinante.config import NodeConfig
from rocinante.errors import OutcomeUnknown, RocinanteError, Unavailable
from rocinante.net.dial import DialFunction
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import NONE, Impairment, RaftRole
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.datacenter_links import LinkManager
from rocinante.server.interfaces import ReadPoint
from rocinante.server.monitoring import ClusterMonitor
from rocinante.server.monitoring.balancers import BalancerRegistry
from rocinante.server.node import constants
from rocinante.server.node.bootstrap import NodeDependencies, StartupState, create_raft_core, member_from_config
from rocinante.server.node.config_reports import ConfigReports
from rocinante.server.node.consensus.cluster_version import ClusterVersionUpgrader
from rocinante.server.node.consensus.drain import DrainController
from rocinante.server.node.consensus.driver import PublishedStatus, RaftDriver
from rocinante.server.node.consensus.history import NO_HISTORY
from rocinante.server.node.consensus.leadership import LeadershipManager
from rocinante.server.node.consensus.log_conflict import LogConflictGuard
from rocinante.server.node.consensus.membership import MembershipManager
from rocinante.server.node.consensus.peer_service import PeerService
from rocinante.server.node.consensus.recovery import DataLossRecovery
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.persistence.compaction import LogCompactor
from rocinante.server.node.persistence.watch_dispatcher import WatchDispatcher
from rocinante.server.node.requests.admission import AdmissionControl, IngressQueue, LightweightFuture, fail_future
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.server.node.requests.read_index import AppliedIndexTracker, PendingRead, ReadCoordinator
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, OLDEST_SERVED_VERSION
from rocinante.state.command import CommandKind, encode_framed_command
from rocinante.state.datacenter_links.commands import encode_link_time
from rocinante.version import PROTOCOL_VERSION, __version__


class Replica:
    """Creates and connects the Raft core, driver, WAL writer, peer transport and apply thread of one node."""

    links: LinkManager
    monitor: ClusterMonitor
    """`Node` sets `links` and `monitor` before it calls `start`."""

    def __init__(
        self,
        admission: AdmissionControl,
        node_config: NodeConfig,
        startup_state: StartupState,
        *,
        clock: ClusterClock,
        quotas: QuotaManager,
        policy_store: PolicyStore,
        deps: NodeDependencies,
        dial: DialFunction,
        config_report: pb.ConfigReport,
    ) -> None:
        self._policy_store = policy_store
        self.config_reports = ConfigReports(config_report)
        self.id = node_config.id
        self._state = startup_state.state
        self._clock = clock
        self.env = deps.env
        self._replay_target_index = startup_state.loaded.hard_state.commit
        env = deps.env
        core = create_raft_core(startup_state, self.id, deps.raft_options(admission.config), env.rng)
        self.admission = admission
        admission.cluster_version = self._state.cluster_version.number
        self._quotas = quotas
        quotas.is_follower = lambda: admission.leader not in (NONE, self.id)
        clock.voter_clocks.node_id = self.id
        clock.voter_clocks.list_voters = lambda: core.config.voters
        self.on_time_initialized: Callable[[], None] = lambda: None
        """Callback invoked when this node, as the first leader after a start, has initialized the cluster time."""
        self.on_status: Callable[[PublishedStatus], None] = lambda _published: None
        """Callback invoked on the driver thread whenever the driver publishes its status."""
        self.impairment = Impairment.HEALTHY
        """This node's impairment, which any thread may set. The core and the peers get it with the next node info."""
        self._log_conflict = LogConflictGuard(core, admission, startup_state.directory)
        self.ingress = IngressQueue()
        self.watch_hub = WatchDispatcher()
        self.transport = deps.transport(
            cluster_id=startup_state.identity.cluster_id,
            local_member=member_from_config(node_config),
            max_cluster_version=LATEST_CLUSTER_VERSION.number,
            policy_store=policy_store,
            dial=dial,
            env=env,
        )
        self._history = startup_state.history
        self._history.on_adopted = self._announce_history
        self.transport.set_history(self._history.id)
        self.transport.set_config_report(config_report)
        self.transport.election_ms = lambda: admission.config.timers.election_ms
        send, wake = self.transport.send_frame, self.ingress.wake

        self.applied = AppliedIndexTracker(self._state.position.index)
        self.proposer = Proposer(core, admission, quotas, send, wake, self._encode_entry_prefix, env)
        self.reader = ReadCoordinator(core, admission, self.applied, send, wake, env)
        self._create_apply_worker(startup_state, core, deps)
        self._create_driver(startup_state, core, deps)
        self._create_snapshotter(startup_state, quotas, deps)
        self._create_peer_services(startup_state)
        self.upgrader = ClusterVersionUpgrader(self._state, self.transport, self.membership.get_member_name)
        self.config_reports.on_change = self._limit_access

    def _create_apply_worker(self, startup_state: StartupState, core: Raft, deps: NodeDependencies) -> None:
        self.apply_worker = deps.apply_worker(
            self._state,
            self.proposer,
            self.applied,
            self.watch_hub,
            config=core.config,
            members=startup_state.members,
            on_applied=self._on_applied,
        )
        self.apply_worker.first_new_index = core.log.last_index + 1
        self.key_writer = self.apply_worker.key_writer = deps.key_writer(self._state, startup_state.key_source)
        self.watch_hub.reset(self.apply_worker.applied)

    def _create_driver(self, startup_state: StartupState, core: Raft, deps: NodeDependencies) -> None:
        env, snapshots = self.env, startup_state.engine.snapshots
        self.wal_writer = deps.wal_writer(startup_state.engine.log, env)
        self.membership = MembershipManager(
            self.id,
            core.config,
            startup_state.members,
            transport=self.transport,
            snapshots=snapshots,
            reports=self.config_reports,
        )
        self.recovery = DataLossRecovery(
            core,
            startup_state.marker,
            startup_state.history,
            active=startup_state.recovering,
            rng=env.rng,
            describe_peer=self._describe_peer,
            on_done=self._on_recovered,
            base=startup_state.bootstrap_position,
        )
        self.leadership = LeadershipManager(
            core,
            admission=self.admission,
            ingress=self.ingress,
            transport=self.transport,
            membership=self.membership,
            monotonic=env.monotonic,
        )
        self.driver = RaftDriver(
            core,
            ingress=self.ingress,
            transport=self.transport,
            wal_writer=self.wal_writer,
            apply=self.apply_worker,
            proposer=self.proposer,
            reader=self.reader,
            membership=self.membership,
            recovery=self.recovery,
            snapshots=snapshots,
            tick_s=self.admission.config.timers.tick_ms / 1000,
            on_status=self._on_status_published,
            on_periodic_work=self._on_tick,
            on_transfer=self.leadership.transfer_for_peer,
            env=env,
            die=deps.on_fatal_error,
        )
        if tail_entries := [
            entry
            for entry in startup_state.loaded.entries[-constants.LOG_TAIL_ENTRIES_MAX :]
            if not entry.evicted_bytes
        ]:
            self.driver.log_tail.add(tail_entries)
        self.driver.on_peer_time = self._clock.observe_peer
        self.wal_writer.on_written = self.driver.on_wal_written
        self.balancers = BalancerRegistry(self.env.monotonic)
        if not startup_state.recovering:  # a node without data learns of a gap from its peers
            self.balancers.record_gap()
        self.transport.on_balancer_relay = self.balancers.record_relay
        self.transport.on_change, self.transport.on_disconnect = self.broadcast_node_info, self.driver.on_peer_exit
        self.transport.on_not_member = self._on_membership_rejected

    def _create_snapshotter(self, startup_state: StartupState, quotas: QuotaManager, deps: NodeDependencies) -> None:
        compaction = LogCompactor(self.driver.core, self.wal_writer, self.ingress, self.admission, quotas, self._state)
        self.snapshotter = deps.snapshotter(
            self.apply_worker,
            startup_state.engine.snapshots,
            self.admission,
            max_log_ratio=quotas.max_log_to_state_ratio,
            on_snapshot=compaction.compact,
            sync_keys=self.key_writer.sync,
            head_start=sum(member_id < self.id for member_id in startup_state.members)
            / max(1, len(startup_state.members)),
            env=self.env,
        )
        quotas.request_snapshot = self.snapshotter.schedule_snapshot

    def _create_peer_services(self, startup_state: StartupState) -> None:
        """Creates the gRPC service that handles requests from peers, and the controller that drains this node."""
        self.receiver = PeerService(
            self.driver.core,
            startup_state,
            ingress=self.ingress,
            applied=self.applied,
            transport=self.transport,
            membership=self.membership,
            reports=self.config_reports,
            recovery=self.recovery,
        )
        self.switch = DrainController(
            self.driver,
            admission=self.admission,
            ingress=self.ingress,
            transport=self.transport,
            membership=self.membership,
            leadership=self.leadership,
            proposer=self.proposer,
            reader=self.reader,
            monotonic=self.env.monotonic,
        )

    # --- lifecycle

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the replica's threads. The driver runs on `loop`, which it shares with gRPC."""
        self.wal_writer.start()
        self.apply_worker.start()
        self.key_writer.start()
        self.snapshotter.start()
        self.driver.start(loop)

    def leave(self) -> None:
        """Stops communication with the cluster and stops the driver. The driver's event loop must still be running."""

        def stop_on_loop() -> None:
            self.links.stop()
            self.driver.core.set_not_ready()
            self.switch.fail_pending_requests("the node is stopping")
            self.driver.stop()
            self.transport.stop()

        self.admission.stopping.set()
        self.driver.run_on_loop(stop_on_loop, limits.THREAD_JOIN_TIMEOUT_S)
        self.watch_hub.terminate_watches()

    def close(self) -> None:
        """Stops the replica's threads. Call it after `leave`."""
        for component in (self.snapshotter, self.apply_worker, self.key_writer, self.wal_writer):
            component.stop(limits.THREAD_JOIN_TIMEOUT_S)
        self.receiver.close()

    # --- component callbacks

    def _on_tick(self, _now: float) -> None:
        """Marks the replica as ready once log replay has finished, checks recovery progress, and leaves a cluster
        version that is not served. Runs on the driver thread."""
        if not self.admission.replayed.is_set() and self.apply_worker.applied >= self._replay_target_index:
            self.apply_worker.is_starting = False
            self.admission.replayed.set()
            self.membership.connect_members()
            if self.switch.may_participate:
                self.driver.core.set_ready()
                self._campaign_if_sole_voter()
        self.recovery.check_progress()
        if self.admission.version_gate_reason:
            self.upgrader.maybe_upgrade(self.driver.core)

    def _campaign_if_sole_voter(self) -> None:
        """Saves a single-node cluster the wait for an election timeout."""
        if self.driver.core.config.voters == {self.id} and not self.recovery.active:
            self.driver.core.campaign()

    def _on_recovered(self) -> None:
        self.broadcast_node_info()  # the leader does not promote a node that is still catching up
        self._campaign_if_sole_voter()

    def _on_status_published(self, published: PublishedStatus) -> None:
        """Propagates the Raft status to the other components. Runs on the driver thread at every tick and whenever the
        role, term or leader changes."""
        status = published.status
        if self._log_conflict.check_for_conflict():
            self.switch.fail_pending_requests(f"{error_fragments.NOT_READY}: {self.admission.log_conflict}")
        if status.role is RaftRole.LEADER and not self._clock.first_sync_ms and self._clock.start_as_leader():
            self._state.links.started_ms = self._clock.first_sync_ms
            self.on_time_initialized()
        self.admission.leader = status.leader
        impairments = self.driver.core.role_state.find_quorum_impairments()
        self._quotas.set_quorum_impairments(impairments, self.membership.get_member_name)
        self.leadership.check_pending_transfers(status.leader, published.published_at)
        self.switch.update_accept_policy(status.leader, published.published_at)
        self.links.update_leadership(is_leader=self.is_serving_leader())
        self.on_status(published)

    def _on_applied(self, index: int, clock_term: int) -> None:
        """Updates the cluster clock after entries were applied. Runs on the apply thread. Wakes the driver only during
        startup, because afterward the driver polls the applied index."""
        self.admission.cluster_version = self._state.cluster_version.number
        replayed = self.admission.replayed.is_set()
        # Vote messages also advance the commit index, so the leader of the current term may be long gone. The leader
        # is read before the term, because the driver thread sets it after the term.
        core = self.driver.core
        from_leader = replayed and core.leader != NONE and clock_term == core.term
        self._clock.observe_replicated_time(
            self._state.now_ms, from_leader=from_leader, corrections=self._state.time_corrections
        )
        if not replayed and index >= self._replay_target_index:
            self.ingress.wake()

    def _announce_history(self, history: int) -> None:
        self.transport.set_history(history)
        self.broadcast_node_info()

    def _describe_peer(self, peer: int) -> str:
        name, problem = self.membership.get_member_name(peer), self.transport.get_connect_error(peer)
        return f"{name} ({problem})" if problem else name

    def _on_membership_rejected(self, peer: int, index: int) -> None:
        """Handles a report that this node is not a member, from a peer whose log reaches `index`. A node without a
        history has not been removed, and keeps waiting to be added."""
        if self.has_history:
            self.membership.on_not_member(peer, index, self.driver.core.log.commit)

    def _encode_entry_prefix(self) -> bytes:
        """Returns the commands that begin each entry: the setup of a new cluster's links, and a timestamp if keys are
        replicated. The timestamp decides which datacenter wrote a key last. Runs on the driver thread."""
        setup = self.links.encode_setup_commands()
        if not (setup or self._state.replicated_prefixes):
            return b""
        return setup + encode_framed_command(
            CommandKind.LINK_TIME, 0, 0, 0, encode_link_time(self._clock.now_ms() + self._state.links.max_skew_ms)
        )

    def _limit_access(self) -> None:
        """Withdraws the permissions that the other voters no longer grant. Runs on the driver thread."""
        voters = [member.id for member in self.membership.published[0] if not member.learner]
        is_narrowed = self._policy_store.set_voter_grants(self.config_reports.collect_grants(self.id, voters))
        if is_narrowed and self.admission.leader == NONE:  # the waiting requests were authorized without the reports
            self.switch.fail_pending_requests(f"{error_fragments.NOT_READY}: the access tokens have changed")

    # --- peers

    @property
    def history_id(self) -> int:
        return self._history.id

    @property
    def has_history(self) -> bool:
        return self._history.id != NO_HISTORY

    def publish_config_report(self, report: pb.ConfigReport) -> None:
        """Sends the peers a new report on this node's files. Thread-safe."""

        def publish() -> None:
            self.transport.set_config_report(report)
            self.config_reports.replace_own(report)
            self._send_node_info()

        self.ingress.put_callback(publish)

    def broadcast_node_info(self) -> None:
        """Schedules sending this node's Raft progress and cross-datacenter replication state to all peers.
        Thread-safe."""
        self.ingress.put_callback(self._send_node_info)

    def broadcast_node_info_and_wait(self, timeout_s: float) -> None:
        """Sends this node's Raft progress and cross-datacenter replication state to all peers and waits until the
        messages are written. Use it only when the node is about to exit."""
        # The loop flushes at the end of an iteration, so the no-op runs after the flush.
        for action in (self._send_node_info, lambda: None):
            self.driver.run_on_loop(action, timeout_s)

    def _send_node_info(self) -> None:
        core = self.driver.core
        core.impairment = self.impairment
        cluster_ms, clock_offset_ms = self._clock.build_report()
        info = pb.NodeInfo(
            role=core.role.public_name,
            term=core.term,
            commit=core.log.commit,
            applied=self.applied.value,
            version=__version__,
            protocol_version=PROTOCOL_VERSION,
            last_index=core.log.last_index,
            recovering=self.recovery.active,
            rules=LATEST_CLUSTER_VERSION.number,
            oldest_rules=OLDEST_SERVED_VERSION.number,
            links=self.links.encode_status(),
            watched=self.watch_hub.needs_commit_notices(self.env.monotonic()),
            counts=True,
            term_start=core.term_start_index,
            cluster_ms=cluster_ms,
            clock_offset_ms=clock_offset_ms,
            report=self.monitor.report,
            balancers=self.balancers.take_relay(),
            impairment=core.impairment,
            history=self._history.id,
            voters=core.config.voters,
        )
        frame = pb.PeerMessage(info=info)
        for peer in self.transport.list_peer_ids():
            frame.info.config.CopyFrom(self.config_reports.encode_for(peer))
            self.transport.send_frame(peer, frame, urgent=True)
        self.upgrader.maybe_upgrade(core)

    def peer_replication_link_states(self) -> dict[int, bytes]:
        """Returns the cross-datacenter replication state that each peer last reported, the leader's first. The state is
        empty for a peer that has been unresponsive for `PEER_REPORT_TTL_MS`."""
        leader = self.driver.published.status.leader
        peers = sorted(self.transport.list_peer_ids(), key=lambda peer: peer != leader)
        return {
            peer: info.links
            if (info := self.transport.get_node_info(peer))
            and self.transport.ms_since_contact(peer) <= constants.PEER_REPORT_TTL_MS
            else b""
            for peer in peers
        }

    def is_serving_leader(self) -> bool:
        """Returns whether this node runs the leader's tasks: it was the leader when the driver last published its
        status, has the cluster time, and serves the cluster version. Thread-safe."""
        is_leader = self.driver.published.status.role is RaftRole.LEADER
        return is_leader and self._clock.first_sync_ms > 0 and not self.admission.version_gate_reason

    # --- thread-safe request methods

    def read_stale(self) -> ReadPoint:
        """Returns the applied index and the time since the last leader contact, for a local read that may be stale."""
        published, tick_ms = self.driver.published, self.admission.config.timers.tick_ms
        return ReadPoint(self.applied.value, published.leader_contact_age_ms(self.env.monotonic(), tick_ms))

    def change_members(self, propose: Callable[[Raft], tuple[int, int]]) -> Future[int]:
        """Proposes a membership change. The returned future resolves when this node has applied it."""
        return self._propose_entry(propose, "the membership change", "list the members")

    def finalize_upgrade(self) -> Future[int]:
        """Proposes the latest cluster version. The returned future resolves when this node has applied it."""
        return self._propose_entry(self.upgrader.finalize, "the upgrade", "run `rocinante status`")

    def _propose_entry(self, propose: Callable[[Raft], tuple[int, int]], change: str, check: str) -> Future[int]:
        """Calls `propose` on the driver thread, and resolves the returned future when its entry is applied. In errors,
        `change` names the entry and `check` tells the user how to find its outcome."""
        self.admission.admit()
        result: Future[int] = LightweightFuture()

        def on_change_applied(index: int, term: int, point: Future[ReadPoint]) -> None:
            applied_term = 0 if point.exception() else self.driver.core.log.term(index)
            if applied_term == term:
                result.set_result(index)
            elif applied_term:
                fail_future(result, Unavailable(f"{change} was not applied: another leader's entry replaced it"))
            else:
                message = f"the outcome of {change} is unknown; {check} to check whether it was applied"
                fail_future(result, OutcomeUnknown(message))

        def propose_on_driver() -> None:
            try:
                index, term = propose(self.driver.core)
            except RocinanteError as error:
                fail_future(result, error)
                return
            read = PendingRead(inf)
            read.future.add_done_callback(
                lambda point: self.ingress.put_callback(partial(on_change_applied, index, term, point))
            )
            self.applied.resolve_at(index, [read])

        self.ingress.put_callback(propose_on_driver)
        return result
