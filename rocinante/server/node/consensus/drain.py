"""Drains a node and returns it to service when an operator disables or enables gRPC. A node that is removed or is
stopping drains in the same way.

A disabled node is not ready: it accepts no Raft messages and no gRPC client requests, but still serves REST. A leader
transfers leadership first.

etcd clients use all nodes round-robin and do not retry a rejected write, so they may connect only while the node can
serve them. After the node starts or is enabled, they wait until it has completed a linearizable read of its own
(`update_accept_policy`). Before the node leaves, it redirects clients to other nodes and finishes the requests that
they have already sent (`redirect_clients`)."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from math import inf
from typing import TYPE_CHECKING

from rocinante import limits, protocol_texts
from rocinante.net.protocol_detect import Door
from rocinante.raft.types import NONE
from rocinante.server.interfaces import ReadPoint
from rocinante.server.node import bounds
from rocinante.server.node.consensus.driver import Driver
from rocinante.server.node.consensus.leadership import Leadership
from rocinante.server.node.consensus.membership import Membership
from rocinante.server.node.requests.admission import Admission, Ingress
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.read_index import Reader
from rocinante.server.peers import Transport

if TYPE_CHECKING:
    from rocinante.server.api.grpc.server import GrpcServer

logger = logging.getLogger(__name__)


class Switch:
    """Takes a node out of service and returns it, when gRPC is disabled or enabled, the node is removed, or it stops.

    `set_grpc_enabled` may be called from any thread."""

    def __init__(
        self,
        driver: Driver,
        *,
        admission: Admission,
        ingress: Ingress,
        transport: Transport,
        membership: Membership,
        leadership: Leadership,
        proposer: Proposer,
        reader: Reader,
        monotonic: Callable[[], float],
    ) -> None:
        self._admission, self._driver, self._ingress = admission, driver, ingress
        self._transport, self._membership = transport, membership
        self._leadership, self._proposer, self._reader = leadership, proposer, reader
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._carrying = threading.Lock()
        """Held while a change of the gRPC setting is applied. A change that has been superseded by then is skipped."""
        self.gone = False
        """Whether this node was removed and the other members know it, so that they no longer need its vote."""
        self.server: GrpcServer | None = None
        self._is_open = False
        """Whether all clients may connect."""
        self._is_halted = False
        """Whether clients were disconnected because of a log conflict. Peers stay connected so that they can show the
        alarm."""
        self._reading: Future[ReadPoint] | None = None
        self._leaderless_at: float | None = None
        self._membership.on_removed, self._membership.on_member = self.remove, self.take_back

    @property
    def open(self) -> bool:
        """Whether the node participates in Raft once it is ready.

        A removed node participates until the other members know of its removal, even after a restart, because they may
        need its vote until then."""
        return self._admission.enabled and not self.gone

    def look(self, leader: int, now: float) -> None:
        """Starts accepting client connections once the node can serve them. Runs on the driver's thread whenever the
        status is published.

        A node that has had no leader for a while also accepts clients, which can then read its local data. Some of them
        may be peers, because nodes that run version 0.1.0 or are behind a proxy look like ordinary clients. The
        election may depend on them."""
        server, conflict = self.server, self._admission.log_conflict
        if conflict and not self._is_halted and server is not None and server.is_serving:
            self._is_halted = True
            server.end_streams(f"{protocol_texts.NOT_READY}: {conflict}")
            threading.Thread(target=server.send_away, args=(conflict,), name="grpc-switch", daemon=True).start()
        if server is None or not server.is_serving or self._admission.refusal:
            self._is_open, self._leaderless_at = False, None
            return
        if self._is_open or (self._reading is not None and not self._reading.done()):
            return
        if leader == NONE:
            self._leaderless_at = now if self._leaderless_at is None else self._leaderless_at
            can_serve = now - self._leaderless_at >= bounds.LEADERLESS_OPEN_S
        else:
            can_serve = self._reading is not None and self._reading.exception() is None
            self._reading = None if can_serve else self._reader.read(self._admission.deadline())
        if can_serve:
            self._is_open = True
            server.set_door(Door.OPEN)

    def see_off(self) -> None:
        """Transfers leadership and redirects clients to other nodes, while still serving their pending requests. Blocks
        the calling thread."""
        try:
            self._leadership.hand_over(bounds.SWITCH_TIMEOUT_S)
            if self.server is not None:
                self.server.send_away(self._admission.leaves)
        finally:
            self._admission.leaves = ""
            self._is_open = False  # `update_accept_policy` accepts clients again if the node has been re-enabled

    def set(self, enabled: bool) -> None:
        """Enables or disables gRPC in the background. The status shows the new setting immediately."""
        with self._lock:
            if enabled == self._admission.enabled:
                return
            if not enabled:
                self._admission.leaves = protocol_texts.GRPC_DISABLED
            self._admission.enabled = enabled
        threading.Thread(target=self._carry_out, args=(enabled,), name="grpc-switch", daemon=True).start()

    def _carry_out(self, enabled: bool) -> None:
        logger.warning("gRPC is switched %s", "on" if enabled else "off")
        if not enabled:
            self.see_off()
        with self._carrying:
            if self._admission.enabled != enabled or self._admission.stopping.is_set():
                return
            if not enabled:
                self._leave(protocol_texts.GRPC_DISABLED)
                return
            if self.gone:
                return
            self._ingress.put_act(self._transport.resume)
            if self._admission.replayed.is_set():  # a node that is still starting checks `enabled` when it becomes ready
                if self.server is not None:
                    self.server.set_serving(True)
                self._ingress.put_act(self._driver.core.set_ready)

    def _leave(self, reason: str) -> None:
        """Makes the node not ready and fails its in-flight requests, so that clients can retry on another node."""

        def leave() -> None:
            self._driver.core.set_not_ready()
            self._transport.pause()
            self.abandon(f"{protocol_texts.NOT_READY}: {reason}")

        self._ingress.put_act(leave)
        if self.server is not None:
            self.server.set_serving(False, reason)

    def abandon(self, why: str) -> None:
        """Fails all in-flight proposals and reads. Must be called on the driver's thread, after the core has become not
        ready."""
        self._proposer.abandon(why)
        self._reader.sweep(inf)

    def drain(self, timeout_s: float) -> None:
        """Drains the node for shutdown: transfers leadership, redirects clients, rejects new requests and waits for
        in-flight ones.

        Blocks the calling thread until no requests remain or the timeout expires. Reads get a shorter timeout, because
        another node can serve a rejected read without any loss."""
        self._admission.leaves = "the node is stopping"
        self._admission.stopping.set()
        self.see_off()

        def reads_wait() -> bool:
            found: list[int] = []
            self._driver.run_on_loop(lambda: found.append(self._reader.waiting), limits.THREAD_JOIN_TIMEOUT_S)
            return sum(found) > 0

        end_s = self._monotonic() + timeout_s
        reads_end_s = min(end_s, self._monotonic() + bounds.DRAIN_READS_S)
        while (self._proposer.open and self._monotonic() < end_s) or (self._monotonic() < reads_end_s and reads_wait()):
            time.sleep(bounds.DRAIN_POLL_S)

    def remove(self) -> None:
        """Handles this node's removal from the cluster. Runs on the driver's thread.

        The node rejects new requests but keeps voting until the other members know that the removal is committed. It
        may be the node that still has to notify them, and they may need its vote until then. A node that was removed
        and added again also sees its old removal while it catches up with the log, before it reaches the addition."""
        if not self._admission.removed:
            if self.server is not None and self._admission.replayed.is_set():
                self._admission.leaves = f"the node was {protocol_texts.REMOVED}"
                threading.Thread(target=self.see_off, name="grpc-switch", daemon=True).start()
            self._admission.removed = True
            logger.warning("this node was removed from the cluster and no longer serves requests")
            self._driver.later(bounds.REMOVED_LINGER_S, self._leave_for_good)

    def take_back(self) -> None:
        """Cancels a pending removal because this node is in the configuration again. Runs on the driver's thread."""
        if self._admission.removed and not self.gone:
            self._admission.removed = False
            logger.warning("this node was added to the cluster again")

    def _leave_for_good(self) -> None:
        if not self._admission.removed or self.gone:
            return
        status = self._driver.core.status()
        timers = self._admission.config.timers
        if status.leader not in (NONE, status.id) and status.leader_silent_ticks * timers.tick_ms < timers.election_ms:
            # A leader is replicating to this node, so it is a member. Either the local configuration includes it and
            # the peer that rejected it was lagging, or the entry that adds it has not arrived yet.
            if self._membership.is_known(status.id):
                self.take_back()
            else:
                self._driver.later(bounds.REMOVED_LINGER_S, self._leave_for_good)
            return
        if not self._membership.others_know():
            self._driver.later(bounds.REMOVED_LINGER_S, self._leave_for_good)
            return
        self.gone = True
        self._leave(f"the node was {protocol_texts.REMOVED}")
