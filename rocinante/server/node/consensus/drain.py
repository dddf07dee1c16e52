"""The gRPC switch: an operator takes a node out of the cluster's traffic, and puts it back. A node that was removed
from the cluster, or that stops, leaves by the same way.

A node that is switched off is *not ready*: it takes no Raft message and no client request by gRPC, while REST goes on.
If it leads, it hands leadership over first.

Clients of etcd use all nodes in turn, and do not repeat a write that a node has refused. So they can connect to a node
only while it can serve them. When it starts or is switched on, they wait until it has answered a linearizable read of
its own (`look`). Before it leaves, it sends them to other nodes, and still serves the requests that they have sent by
then (`see_off`).
"""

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
    """See the module. `set` may be called from any thread."""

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
        """Held while a change takes effect. A change that is no longer wanted by then is skipped."""
        self.gone = False
        """Removed, and the other members know it, so that they no longer need this node's vote."""
        self.server: GrpcServer | None = None
        self._is_open = False
        """All clients may connect."""
        self._is_halted = False
        """The clients were sent away because of a log conflict. Peers stay connected, so that they show the alarm."""
        self._reading: Future[ReadPoint] | None = None
        self._leaderless_at: float | None = None
        self._membership.on_removed, self._membership.on_member = self.remove, self.take_back

    @property
    def open(self) -> bool:
        """Whether the node takes part once it is ready. A removed node does so until the others know of its removal,
        also after a restart: until then they may need its vote."""
        return self._admission.enabled and not self.gone

    def look(self, leader: int, now: float) -> None:
        """Lets all clients connect if the node can serve them now. Called on the driver's thread at each beat.

        A node that finds no leader for a while lets them in, too. They can read from it what it has. Some may be nodes:
        those of version 0.1.0, or behind a proxy, look like any other client. There may be no leader without them."""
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
        """Hands leadership over and sends clients to other nodes, while the node still serves what they ask. Call it on
        a thread that may wait."""
        try:
            self._leadership.hand_over(bounds.SWITCH_TIMEOUT_S)
            if self.server is not None:
                self.server.send_away(self._admission.leaves)
        finally:
            self._admission.leaves = ""
            self._is_open = False  # if the node is wanted again by now, `look` lets clients in again

    def set(self, enabled: bool) -> None:
        """Switches gRPC on or off in the background; the status shows the new setting at once."""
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
            if self._admission.replayed.is_set():  # a node that is still starting looks at `enabled` when it is ready
                if self.server is not None:
                    self.server.set_serving(True)
                self._ingress.put_act(self._driver.core.set_ready)

    def _leave(self, reason: str) -> None:
        """Makes the node not ready. Requests in flight fail, so that clients may go to another node."""

        def leave() -> None:
            self._driver.core.set_not_ready()
            self._transport.pause()
            self.abandon(f"{protocol_texts.NOT_READY}: {reason}")

        self._ingress.put_act(leave)
        if self.server is not None:
            self.server.set_serving(False, reason)

    def abandon(self, why: str) -> None:
        """Ends all requests in flight with an error: this node will not answer them. Call it on the driver's thread,
        once the core is not ready."""
        self._proposer.abandon(why)
        self._reader.sweep(inf)

    def drain(self, timeout_s: float) -> None:
        """Hands leadership over, sends clients to other nodes, and takes no new request. Waits until none is in flight,
        or until the time is up. Reads get less time: a refused read loses nothing, and another node answers it. Call it
        on a thread that may sleep."""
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
        """This node is no longer a member. Called on the driver's thread.

        The node takes no more requests, but goes on voting until the others know that its removal is committed: this
        very node may still be sending them that news, and until they have it they may need its vote. A node that was
        removed and added again also meets the old removal while it catches up with the log, before the addition.
        """
        if not self._admission.removed:
            if self.server is not None and self._admission.replayed.is_set():
                self._admission.leaves = f"the node was {protocol_texts.REMOVED}"
                threading.Thread(target=self.see_off, name="grpc-switch", daemon=True).start()
            self._admission.removed = True
            logger.warning("this node was removed from the cluster; it takes no more part")
            self._driver.later(bounds.REMOVED_LINGER_S, self._leave_for_good)

    def take_back(self) -> None:
        """A configuration has this node again. Called on the driver's thread."""
        if self._admission.removed and not self.gone:
            self._admission.removed = False
            logger.warning("this node was added to the cluster again")

    def _leave_for_good(self) -> None:
        if not self._admission.removed or self.gone:
            return
        status = self._driver.core.status()
        timers = self._admission.config.timers
        if status.leader not in (NONE, status.id) and status.leader_silent_ticks * timers.tick_ms < timers.election_ms:
            # A leader sends to this node, so it is a member. Either its own configuration has it, and only the peer
            # that refused it was behind; or the addition has not arrived here yet.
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
