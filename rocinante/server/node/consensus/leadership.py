"""Changes of the leader: it hands leadership over, or its process has ended."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import NamedTuple

from rocinante import protocol_texts
from rocinante.errors import FailedPrecondition, NotFound, OutcomeUnknown, RocinanteError, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import NONE, Message, MessageType, RaftError, Role
from rocinante.server.node import bounds
from rocinante.server.node.consensus.membership import Membership
from rocinante.server.node.requests.admission import Admission, Ingress, Promise, fail
from rocinante.server.peers import Transport

logger = logging.getLogger(__name__)


class _Transfer(NamedTuple):
    """A request that waits until leadership has moved."""

    future: Future[int]
    before: int
    """The leader when the request came."""
    to: int
    deadline: float


class Leadership:
    """Hands leadership over: to the most up-to-date voter, or to a named one. Any thread may call `transfer_leader`,
    any thread that may wait `hand_over`, and only the driver's thread the rest."""

    def __init__(
        self,
        core: Raft,
        *,
        admission: Admission,
        ingress: Ingress,
        transport: Transport,
        membership: Membership,
        monotonic: Callable[[], float],
    ) -> None:
        self._core, self._admission, self._ingress = core, admission, ingress
        self._transport, self._membership = transport, membership
        self._monotonic = monotonic
        self.note: Callable[[str], None] = lambda _text: None
        """Records an event. The node sets it."""
        self._transfers: list[_Transfer] = []
        self._asked = NONE
        """The node that was asked to lead. Written on the driver's thread."""
        self._passed_over: set[int] = set()
        """Nodes that were asked during this hand-over and did not take over."""

    @property
    def _leads(self) -> bool:
        """Whether this node led at the driver's last beat. For any thread, unlike the core."""
        return self._admission.leader == self._core.id

    def transfer_leader(self, to: int = NONE) -> Future[int]:
        """As `NodePort.transfer_leader`."""
        result: Future[int] = Promise()
        if to != NONE and to not in {member.id for member in self._membership.published[0]}:
            raise NotFound(f"to: {to:016x} is not a member")

        def run() -> None:
            leader = self._core.leader
            if to != NONE and leader == to:
                result.set_result(to)
                return
            try:
                self._move(to)
            except RocinanteError as error:
                fail(result, error)
                return
            self._transfers.append(_Transfer(result, leader, to, self._monotonic() + bounds.TRANSFER_TIMEOUT_S))

        self._ingress.put_act(run)
        return result

    def transfer_for_peer(self, to: int) -> None:
        """Transfers leadership for a client of a follower. The follower sees by itself whether it worked."""
        try:
            self._move(to)
        except RocinanteError as error:
            logger.warning("a peer asked to move leadership: %s", error)

    def look(self, leader: int, now: float) -> None:
        """Completes the requests whose transfer is done or whose time is up."""
        waiting = []
        for item in self._transfers:
            if leader not in (NONE, item.before):
                if not item.future.done():
                    item.future.set_result(leader)
            elif now >= item.deadline:
                whom = self._membership.name_of(item.to) if item.to else "anybody"
                within = f"in {bounds.TRANSFER_TIMEOUT_S:g} s"
                fail(item.future, OutcomeUnknown(f"leadership did not move to {whom} {within}"))
            else:
                waiting.append(item)
        self._transfers = waiting

    def hand_over(self, timeout_s: float) -> None:
        """If this node leads and another voter can take over, lets it. Call it on a thread that may wait.

        Each voter gets one election timeout, after which the core gives up the transfer. So a host that stands still,
        or a lost message, does not use up all of the time.
        """
        if not self._leads:
            return
        try:
            self._ask_in_turn(self._monotonic() + timeout_s)
        finally:
            self._passed_over.clear()

    def _ask_in_turn(self, end: float) -> None:
        moved = self.transfer_leader()
        while True:
            try_s = min(self._admission.config.timers.election_ms / 1000, max(0.0, end - self._monotonic()))
            try:
                leader = moved.result(try_s)
            except RocinanteError as error:
                logger.warning("leadership could not be handed over: %s", error)
                return
            except TimeoutError:
                if self._monotonic() >= end:
                    logger.warning("leadership could not be handed over: time is up")
                    return
                if self._leads:
                    self._passed_over.add(self._asked)
                    moved = self.transfer_leader()
                continue
            logger.info("handed leadership over to %s", self._membership.name_of(leader))
            return

    def _move(self, to: int) -> None:
        """Begins a transfer, on this node or by asking the leader. Raises RocinanteError."""
        core = self._core
        if core.role is Role.LEADER:
            target = to or self._best_voter()
            try:
                core.transfer(target)
            except RaftError as error:
                raise FailedPrecondition(f"to: {error}") from error
            self._asked = target
            own, other = map(self._membership.name_of, (core.id, target))
            logger.info("handing leadership over to %s", other)
            self.note(f"{own} hands leadership over to {other}")
            return
        if core.leader == NONE:
            raise Unavailable(f"{protocol_texts.NO_LEADER} is known, so there is nothing to move")
        frame = pb.PeerMessage(transfer=pb.TransferRequest(to=to))
        if not self._transport.send_frame(core.leader, frame, urgent=True):
            raise Unavailable("the leader cannot be reached from this node", leader=core.leader)

    def _best_voter(self) -> int:
        """The most up-to-date of the other connected voters. Those that were asked already come last."""
        status = self._core.status()
        others = [
            (identifier not in self._passed_over, peer.match, identifier)
            for identifier, peer in status.peers.items()
            if not peer.learner and identifier != status.id and self._transport.connected(identifier)
        ]
        if not others:
            raise Unavailable("no other voter is connected, so nobody can take over")
        return max(others)[-1]


class Succession:
    """Replaces a leader whose process has ended, without waiting for the election timeout. Only the driver uses it.

    The followers notice the end at about the same moment. So they campaign one after the other, in the order of their
    ids, and do not split the votes. The first one is elected before the next one campaigns, unless its log is behind:
    then the one whose log is ahead, which refuses its vote, campaigns at once.
    """

    def __init__(
        self,
        core: Raft,
        chance: Random,
        later: Callable[[float, Callable[[], None]], None],
        campaign: Callable[[], None],
    ) -> None:
        """`later` calls a function after some seconds."""
        self._core, self._chance, self._later, self._campaign = core, chance, later, campaign
        self._awaits_turn = False
        """Whether the leader has ended, and this node has not campaigned since."""

    def begin(self, leader: int) -> None:
        """Called when the leader's process has ended."""
        core = self._core
        core.forget_leader()
        self._awaits_turn = True
        self._campaign_later(sum(voter < core.id for voter in core.config.voters - {leader}), 1)

    def heard(self, message: Message) -> None:
        """Called for each message. Campaigns soon if it asks for a vote that this node refuses because its own log is
        ahead. That includes a leader that is silent for an election timeout: the followers to which it sent its last
        entries first are the only ones that can follow it."""
        core = self._core
        if message.type is not MessageType.PRE_VOTE:
            return
        is_due = self._awaits_turn if core.leader == NONE else core.silence >= core.options.election_ticks
        if is_due and not core.log.is_up_to_date(message.log_index, message.log_term):
            core.forget_leader()
            self._awaits_turn = False
            self._campaign_later(0, bounds.GONE_CAMPAIGNS_MAX)

    def _campaign_later(self, place: int, campaign: int) -> None:
        """Campaigns after the followers that come before this one."""
        delay_ms = self._chance.uniform(bounds.GONE_CAMPAIGN_MS_MIN, bounds.GONE_CAMPAIGN_MS_MAX)
        delay_ms += place * bounds.GONE_CAMPAIGN_STEP_MS
        self._later(delay_ms / 1000, partial(self._campaign_if_leaderless, place, campaign, self._core.term))

    def _campaign_if_leaderless(self, place: int, campaign: int, term: int) -> None:
        """Campaigns, unless an election has begun meanwhile. It checks again later whether there is a leader. The peers
        may not have known yet that the old one has ended, or two followers may have campaigned at once after all."""
        core = self._core
        if core.leader != NONE or core.role in (Role.LEADER, Role.NOT_READY):
            self._awaits_turn = False
            return
        if core.term == term:
            self._awaits_turn = False
            self._campaign()
        if campaign < bounds.GONE_CAMPAIGNS_MAX:
            self._campaign_later(place + len(core.config.voters), campaign + 1)
