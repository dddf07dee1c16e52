"""A cluster node: a log replica and its supporting components, exposed to the API services as
`rocinante.server.interfaces.NodePort`.

`Node` is constructed from the result of `open_node`. `start` starts its threads. To shut it down, call `drain`, `leave`
and `close`, in that order."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from functools import partial

from rocinante import limits, log_queue
from rocinante.config import ClusterConfig, Controller
from rocinante.flows.batch import Buffer
from rocinante.net.listen import DESCRIPTORS
from rocinante.net.tls import Tls
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import NONE
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.interfaces import LogLine, Member, NodeStatus, Outcome, ReadPoint, SessionRef, SnapshotInfo, Watch
from rocinante.server.links import Dialer, Links
from rocinante.server.monitoring import Monitor
from rocinante.server.node import bounds
from rocinante.server.node.bootstrap import REAL_PARTS, Opened, Parts
from rocinante.server.node.consensus.log_view import last_lines
from rocinante.server.node.consensus.recovery import BOOTSTRAP_INDEX
from rocinante.server.node.health import HealthMonitor
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.expiry import flow_timeouts
from rocinante.server.node.persistence.snapshot_stream import FullSnapshots, HeldChunks, info_of
from rocinante.server.node.replica import Replica
from rocinante.server.node.requests.admission import Admission, Promise
from rocinante.server.node.requests.quotas import Quotas
from rocinante.server.node.status import (
    Agents,
    access_metrics,
    counts_of,
    peer_views,
    replica_metrics,
    state_metrics,
    storage_metrics,
)
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.state.time_correction import TimeCorrection


class Node:
    """A cluster node, consisting of the replica, datacenter links, monitoring and housekeeping. Implements
    `NodePort`."""

    def __init__(
        self,
        config: ClusterConfig,
        controller: Controller,
        opened: Opened,
        *,
        keyring: AccessKeyring | None = None,
        parts: Parts = REAL_PARTS,
        tls: Tls | None = None,
    ) -> None:
        around = parts.around
        self.admission = Admission(config, around)
        self.controller = controller
        self.engine = opened.engine
        self.identity = opened.identity
        self.keyring = keyring or AccessKeyring()
        self.tls = tls
        self.file_alarms: dict[str, str] = {}
        """Alarms for files that were invalid at the last reload, keyed by file kind. See `server/daemon/reload.py`."""
        self.stop_asked = threading.Event()
        """Set when a client requests a graceful shutdown, which the daemon then performs."""
        self._state = opened.state
        self._monotonic = around.monotonic
        self._started_at = around.monotonic()
        self.clock = ClusterClock(
            monotonic_ms=lambda: int(around.monotonic() * 1000),
            wall_ms=around.wall_ms,
            replicated_ms=opened.state.now_ms,
            corrections=opened.state.time_corrections,
            restored=opened.recovering and opened.base[0] > BOOTSTRAP_INDEX,
        )
        self._timeouts = flow_timeouts(config.flows)
        self._quotas = Quotas(self.admission, opened.engine, opened.state)
        self.agents = Agents(around.monotonic)
        dial = partial(parts.dial, tls=tls)
        dialer = Dialer(self.keyring, dial, around)
        self.replica = Replica(
            self.admission,
            controller,
            opened,
            clock=self.clock,
            quotas=self._quotas,
            keyring=self.keyring,
            parts=parts,
            dial=dial,
        )
        self.links = self.replica.links = Links(self, config, dialer, self.replica.links_of_peers)
        counts = partial(counts_of, self.replica, self._state)
        self.monitor = self.replica.monitor = Monitor(self, controller.id, counts, around, self.clock.told_ms)
        self.replica.leadership.note = partial(self.monitor.note, "hand-over")
        self._housekeeping = parts.housekeeping(
            self._state,
            self.clock,
            propose=self.replica.proposer.propose_own,
            leads=self.replica.leads,
            tell_peers=self.replica.tell_peers,
            check_room=self._look_around,
            keep_revisions=lambda: self.config.storage.keep_revisions,
            around=around,
        )
        self.replica.on_time_chosen = self._housekeeping.announce_time
        self.health = HealthMonitor(self.replica, self._housekeeping, self._report_health)

    def _report_health(self) -> None:
        """Notifies the peers immediately that a stall has begun or ended."""
        self.monitor.refresh_report()
        self.replica.tell_peers()

    def _look_around(self) -> None:
        """Checks the quotas and updates the monitor. Runs on the `housekeeping` thread about once per second."""
        self._quotas.look()
        self.monitor.look_if_due(self._signs())

    def _signs(self) -> object:
        """Returns the values whose change should trigger an early monitor check. The length of each peer's report is
        included because it grows when the peer reports an event or a problem."""
        status, transport = self.replica.driver.beat.status, self.replica.transport
        peers = [
            (peer, transport.connected(peer), len(info.report) if (info := transport.info(peer)) else 0)
            for peer in transport.peers()
        ]
        alarms, is_starting = list(self._alarms()), self.health.awaits_first_read
        return status.role, status.term, status.leader, self.admission.enabled, is_starting, peers, alarms

    # --- lifecycle

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the node's threads. Raft, the links and gRPC share `loop`."""
        self.replica.start(loop)
        self.links.start(loop)
        self._housekeeping.start()

    @property
    def config(self) -> ClusterConfig:
        return self.admission.config

    def adopt(self, config: ClusterConfig, core: RaftOptions) -> None:
        """Applies a reloaded configuration to the running node (SIGHUP)."""
        self.admission.config = config
        self._timeouts = flow_timeouts(config.flows)
        self.links.adopt(config)
        self.replica.ingress.put_act(lambda: self.replica.driver.core.adopt_options(core))

    def fail(self, error: Exception) -> None:
        """Notifies the peers that this node is exiting because of a disk failure, and records the failure on disk if
        that is still possible."""
        self.monitor.fail(str(error))
        self.replica.tell_peers_now(bounds.LAST_WORDS_S)
        self.monitor.save()

    def drain(self, timeout_s: float) -> None:
        """Transfers leadership, redirects clients to other nodes, and waits for in-flight requests to finish."""
        self.replica.switch.drain(timeout_s)

    def leave(self) -> None:
        """Stops background work and communication with the cluster. Call it after `drain`, while the event loop is
        still running."""
        self.admission.stopping.set()
        self.health.stop(limits.THREAD_JOIN_TIMEOUT_S)
        self._housekeeping.stop(limits.THREAD_JOIN_TIMEOUT_S)
        self.replica.leave()

    def close(self) -> None:
        """Stops the remaining threads and closes the storage. Call it after `leave`."""
        self.replica.close()
        self.engine.close()

    # --- NodePort: requests

    @property
    def state(self) -> StateMachine:
        return self._state

    @property
    def request_timeout_s(self) -> float:
        return self.config.timers.request_timeout_ms / 1000

    def propose(
        self, kind: Kind, body: bytes, *, session: SessionRef | None = None, timeout_s: float | None = None
    ) -> Future[Outcome]:
        return self._followed(self.replica.proposer.propose(kind, (body,), session, timeout_s))

    def propose_together(
        self, kind: Kind, requests: Sequence[bytes], *, timeout_s: float | None = None
    ) -> Future[Outcome]:
        return self._followed(self.replica.proposer.propose(kind, requests, None, timeout_s, is_several=True))

    def _followed(self, outcome: Future[Outcome]) -> Future[Outcome]:
        if self.monitor.latencies.is_free:
            self.monitor.latencies.follow(outcome)
        return outcome

    def now_ms(self) -> int:
        return self.clock.now_ms()

    def time_correction(self) -> TimeCorrection:
        return self.clock.correction()

    def prepare_flows(self, batch: Buffer) -> Buffer:
        bounds = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
        return self._timeouts.stamp_any(batch, self.clock.now_ms(), ahead_ms=self.state.links.ahead_ms, **bounds)

    def read(self, *, linearizable: bool = True, timeout_s: float | None = None) -> Future[ReadPoint]:
        replica = self.replica
        deadline = self.admission.admit(timeout_s)
        if linearizable:
            return replica.reader.read(deadline)
        point: Future[ReadPoint] = Promise()
        point.set_result(replica.read_stale())
        return point

    def wait_applied(self, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        return self.replica.applied.wait(index, self.admission.admit(timeout_s))

    def watch(self, from_index: int = 0) -> Watch:
        self.admission.admit()
        return self.replica.hub.watch(from_index, self._state.position.index)

    # --- NodePort: members and leadership

    def members(self) -> tuple[tuple[Member, ...], bool]:
        return self.replica.membership.published

    def add_member(self, member: Member, *, voter: bool) -> Future[int]:
        return self.replica.change_members(partial(self.replica.membership.propose_add, member=member, voter=voter))

    def promote_member(self, identifier: int) -> Future[int]:
        return self.replica.change_members(partial(self.replica.membership.propose_promote, identifier=identifier))

    def remove_member(self, identifier: int) -> Future[int]:
        return self.replica.change_members(partial(self.replica.membership.propose_remove, identifier=identifier))

    def transfer_leader(self, to: int = NONE) -> Future[int]:
        return self.replica.leadership.transfer_leader(to)

    def set_grpc(self, enabled: bool) -> None:
        self.replica.switch.set(enabled)

    def stop(self) -> None:
        self.stop_asked.set()

    # --- NodePort: snapshots and reports

    def snapshot(self) -> Future[SnapshotInfo]:
        return self.replica.snapshotter.take()

    def save(self) -> tuple[SnapshotInfo, Iterator[bytes]]:
        file = self.replica.snapshotter.take_file().result(limits.SNAPSHOT_TRANSFER_TIMEOUT_S)
        whole = FullSnapshots(self.engine.snapshots, self._state, self.admission.stopping.is_set)
        try:
            file = whole.digested(file)
        except BaseException:
            whole.close()
            raise
        return info_of(file), HeldChunks(whole, whole.read(file, limits.SNAPSHOT_CHUNK_BYTES))

    def log(self, last: int, *, committed: bool = False) -> Sequence[LogLine]:
        driver = self.replica.driver
        return last_lines(driver.tail.entries(), last, driver.beat.status.commit, committed=committed)

    def digest(self, at_index: int = 0) -> Future[tuple[int, bytes, int]]:
        replica = self.replica
        return replica.apply.digest(at_index, self.admission.deadline())

    def status(self) -> NodeStatus:
        """Returns the node's current status. Takes no lock and never blocks, so it works even when the node is
        stalled."""
        replica, controller, state = self.replica, self.controller, self._state
        status, applied = replica.driver.beat.status, replica.apply.applied
        return NodeStatus(
            id=controller.id,
            name=controller.name,
            address=controller.address,
            port=controller.port,
            rest=controller.rest,
            role=status.role.public,
            term=status.term,
            leader=status.leader,
            commit=max(status.commit, applied),  # the driver publishes its commit index with a slight delay
            applied=applied,
            last_index=max(status.last_index, applied),
            first_index=status.first_index,
            revision=state.revision,
            keys=state.keys_count(),
            flows=state.flows_shown(),
            storage=self.engine.name,
            cluster=self.config.name,
            datacenter=self.config.datacenter,
            cluster_id=self.identity.cluster_id,
            lineage=self.identity.lineage,
            rules=state.rules.number,
            uptime_ms=int((self._monotonic() - self._started_at) * 1000),
            grpc_enabled=self.admission.enabled,
            not_ready_reason=self.admission.refusal,
            peers=peer_views(controller.id, self.members()[0], replica.transport, status),
            alarms=tuple(filter(None, self._alarms())),
            log_bytes=self._quotas.log_bytes,
            snapshot_index=status.snapshot_index,
            recovering=replica.recovery.active,
            stall=self.health.verdict.stall,
            local_stall=self.health.verdict.local_stall,
            awaits_first_read=self.health.awaits_first_read,
        )

    def _alarms(self) -> Iterator[str]:
        yield self.admission.log_conflict
        yield self.health.verdict.stall
        yield from self._quotas.alarms
        yield self.replica.snapshotter.alarm
        yield self.clock.alarm
        yield self.replica.recovery.reason
        yield from self.file_alarms.values()
        yield from self.tls.alarms if self.tls else ()
        yield DESCRIPTORS.alarm

    def metrics(self) -> dict[str, float]:
        return {
            **replica_metrics(self.replica),
            **storage_metrics(self.replica.disk, self.engine, self.replica.snapshotter),
            **state_metrics(self._state, self.clock, self._quotas, self._housekeeping, self.config),
            **access_metrics(self.keyring, self.tls),
            "stalled": bool(self.health.verdict.stall),
            "log_lines_dropped_total": log_queue.dropped_lines(),
        }
