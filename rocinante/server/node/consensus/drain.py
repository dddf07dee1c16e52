"""Drains a node and returns it to service when an operator disables or enables gRPC. A node that is removed or is
stopping drains in the same way.

A disabled node is not ready: it accepts no Raft messages and no gRPC client requests, but still serves REST. A leader
transfers leadership first.

etcd clients use all nodes round-robin and do not retry a rejected write, so they may connect only while the node can
serve them. After the node starts or is enabled, they wait until it has completed a linearizable read of its own
(`update_accept_policy`). Before the node leaves, it redirects clients to other nodes and finishes the requests that
they have already sent (`redirect_clients`)."""

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from math import inf

from rocinante import error_fragments, limits
from rocinante.net.protocol_detect import AcceptPolicy
from rocinante.raft.types import NONE
from rocinante.server.interfaces import ReadPoint
from rocinante.server.node import constants
from rocinante.server.node.consensus.driver import RaftDriver
from rocinante.server.node.consensus.leadership import LeadershipManager
from rocinante.server.node.consensus.membership import MembershipManager
from rocinante.server.node.requests.admission import AdmissionControl, IngressQueue
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.read_index import ReadCoordinator
from rocinante.server.peers import PeerTransport
lazy from rocinante.server.api.grpc.server import GrpcServer

logger = logging.getLogger(__name__)


class DrainController:
    """Takes a node out of service and returns it, when gRPC is disabled or enabled, the node is removed, or it stops.

    `set_grpc_enabled` may be called from any thread."""

    def __init__(
        self,
        driver: RaftDriver,
        *,
        admission: AdmissionControl,
        ingress: IngressQueue,
        transport: PeerTransport,
        membership: MembershipManager,
        leadership: LeadershipManager,
        proposer: Proposer,
        reader: ReadCoordinator,
        monotonic: Callable[[], float],
    ) -> None:
        self._admission = admission
        self._driver = driver
        self._ingress = ingress
        self._transport, self._membership = transport, membership
        self._leadership = leadership
        self._proposer = proposer
        self._reader = reader
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._transition_lock = threading.Lock()
        """Held while a change of the gRPC setting is applied. A change that has been superseded by then is skipped."""
        self.removal_complete = False
        """Whether this node was removed and the other members know it, so that they no longer need its vote."""
        self.server: GrpcServer | None = None
        self._accepts_clients = False
        """Whether all clients may connect."""
        self._is_halted = False
        """Whether clients were disconnected because of a log conflict. Peers stay connected so that they can show the
        alarm."""
        self._probe_read: Future[ReadPoint] | None = None
        self._leaderless_since: float | None = None
        self._membership.on_removed, self._membership.on_confirmed_member = self.on_removed, self.on_readded

    @property
    def may_participate(self) -> bool:
        """Whether the node participates in Raft once it is ready.

        A removed node participates until the other members know of its removal, even after a restart, because they may
        need its vote until then."""
        return self._admission.enabled and not self.removal_complete

    def update_accept_policy(self, leader: int, now: float) -> None:
        """Starts accepting client connections once the node can serve them. Runs on the driver's thread whenever the
        status is published.

        A node that has had no leader for a while also accepts clients, which can then read its local data. Some of them
        may be peers, because nodes behind a proxy look like ordinary clients. The election may depend on them."""
        server, conflict = self.server, self._admission.log_conflict
        if conflict and not self._is_halted and server is not None and server.is_serving:
            self._is_halted = True
            server.close_streams(f"{error_fragments.NOT_READY}: {conflict}")
            threading.Thread(target=server.drain_clients, args=(conflict,), name="grpc-switch", daemon=True).start()
        if server is None or not server.is_serving or self._admission.rejection_reason:
            self._accepts_clients, self._leaderless_since = False, None
            return
        if self._accepts_clients or (self._probe_read is not None and not self._probe_read.done()):
            return
        if leader == NONE:
            self._leaderless_since = now if self._leaderless_since is None else self._leaderless_since
            can_serve = now - self._leaderless_since >= constants.LEADERLESS_ACCEPT_AFTER_S
        else:
            can_serve = self._probe_read is not None and self._probe_read.exception() is None
            self._probe_read = None if can_serve else self._reader.read(self._admission.deadline())
        if can_serve:
            self._accepts_clients = True
            server.set_accept_policy(AcceptPolicy.ACCEPT)

    def redirect_clients(self) -> None:
        """Transfers leadership and redirects clients to other nodes, while still serving their pending requests. Blocks
        the calling thread."""
        try:
            self._leadership.transfer_and_wait(constants.DRAIN_TRANSFER_TIMEOUT_S)
            if self.server is not None:
                self.server.drain_clients(self._admission.drain_reason)
        finally:
            self._admission.drain_reason = ""
            # `update_accept_policy` accepts clients again if the node has been re-enabled.
            self._accepts_clients = False

    def set_grpc_enabled(self, enabled: bool) -> None:
        """Enables or disables gRPC in the background. The status shows the new setting immediately."""
        with self._lock:
            if enabled == self._admission.enabled:
                return
            if not enabled:
                self._admission.drain_reason = error_fragments.GRPC_DISABLED
            self._admission.enabled = enabled
        threading.Thread(target=self._apply_grpc_setting, args=(enabled,), name="grpc-switch", daemon=True).start()

    def _apply_grpc_setting(self, enabled: bool) -> None:
        logger.warning("gRPC is switched %s", "on" if enabled else "off")
        if not enabled:
            self.redirect_clients()
        with self._transition_lock:
            if self._admission.enabled != enabled or self._admission.stopping.is_set():
                return
            if not enabled:
                self._suspend_raft(error_fragments.GRPC_DISABLED)
                return
            if self.removal_complete:
                return
            self._ingress.put_callback(self._transport.resume)
            # A node that is still starting checks `enabled` when it becomes ready.
            if self._admission.replayed.is_set():
                if self.server is not None:
                    self.server.set_serving(True)
                self._ingress.put_callback(self._driver.core.set_ready)

    def _suspend_raft(self, reason: str) -> None:
        """Makes the node not ready and fails its in-flight requests, so that clients can retry on another node."""

        def suspend_raft() -> None:
            self._driver.core.set_not_ready()
            self._transport.pause()
            self.fail_pending_requests(f"{error_fragments.NOT_READY}: {reason}")

        self._ingress.put_callback(suspend_raft)
        if self.server is not None:
            self.server.set_serving(False, reason)

    def fail_pending_requests(self, reason: str) -> None:
        """Fails all in-flight proposals and reads. Must be called on the driver's thread, after the core has become not
        ready."""
        self._proposer.abort_all(reason)
        self._reader.expire_and_resend(inf)

    def drain(self, timeout_s: float) -> None:
        """Drains the node for shutdown: transfers leadership, redirects clients, rejects new requests and waits for
        in-flight ones.

        Blocks the calling thread until no requests remain or the timeout expires. Reads get a shorter timeout, because
        another node can serve a rejected read without any loss."""
        self._admission.drain_reason = error_fragments.NODE_STOPPING
        self._admission.stopping.set()
        self.redirect_clients()

        def has_pending_reads() -> bool:
            pending_counts: list[int] = []
            self._driver.run_on_loop(
                lambda: pending_counts.append(self._reader.pending_count), limits.THREAD_JOIN_TIMEOUT_S
            )
            return sum(pending_counts) > 0

        deadline_s = self._monotonic() + timeout_s
        reads_deadline_s = min(deadline_s, self._monotonic() + constants.DRAIN_READS_S)
        while (self._proposer.pending_count and self._monotonic() < deadline_s) or (
            self._monotonic() < reads_deadline_s and has_pending_reads()
        ):
            time.sleep(constants.DRAIN_POLL_S)

    def on_removed(self) -> None:
        """Handles this node's removal from the cluster. Runs on the driver's thread.

        The node rejects new requests but keeps voting until the other members know that the removal is committed. It
        may be the node that still has to notify them, and they may need its vote until then. A node that was removed
        and added again also sees its old removal while it catches up with the log, before it reaches the addition."""
        if not self._admission.removed:
            if self.server is not None and self._admission.replayed.is_set():
                self._admission.drain_reason = error_fragments.NODE_REMOVED
                threading.Thread(target=self.redirect_clients, name="grpc-switch", daemon=True).start()
            self._admission.removed = True
            logger.warning("this node was removed from the cluster and no longer serves requests")
            self._driver.call_later(constants.REMOVED_LINGER_S, self._maybe_complete_removal)

    def on_readded(self) -> None:
        """Cancels a pending removal because this node is in the configuration again. Runs on the driver's thread."""
        if self._admission.removed and not self.removal_complete:
            self._admission.removed = False
            logger.warning("this node was added to the cluster again")

    def _maybe_complete_removal(self) -> None:
        if not self._admission.removed or self.removal_complete:
            return
        status = self._driver.core.status()
        timers = self._admission.config.timers
        if status.leader not in (NONE, status.id) and status.leader_silent_ticks * timers.tick_ms < timers.election_ms:
            # A leader is replicating to this node, so it is a member. Either the local configuration includes it and
            # the peer that rejected it was lagging, or the entry that adds it has not arrived yet.
            if self._membership.is_known(status.id):
                self.on_readded()
            else:
                self._driver.call_later(constants.REMOVED_LINGER_S, self._maybe_complete_removal)
            return
        if not self._membership.is_removal_confirmed():
            self._driver.call_later(constants.REMOVED_LINGER_S, self._maybe_complete_removal)
            return
        self.removal_complete = True
        self._suspend_raft(error_fragments.NODE_REMOVED)
