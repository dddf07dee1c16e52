"""Leader changes: graceful leadership transfer, and fast failover after the leader's process exits."""

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import NamedTuple

from rocinante import error_fragments
from rocinante.errors import FailedPrecondition, NotFound, OutcomeUnknown, Reason, RocinanteError, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import NONE, Message, MessageType, RaftError, RaftRole
from rocinante.server.node import constants
from rocinante.server.node.consensus.impairment import describe_impairment
from rocinante.server.node.consensus.membership import MembershipManager
from rocinante.server.node.requests.admission import AdmissionControl, IngressQueue, LightweightFuture, fail_future
from rocinante.server.peers import PeerTransport

logger = logging.getLogger(__name__)


class _PendingTransfer(NamedTuple):
    """A leadership transfer request that is waiting for a new leader."""

    future: Future[int]
    previous_leader: int
    """The leader at the time of the request."""
    to: int
    deadline: float
    is_started: bool = False


class LeadershipManager:
    """Transfers leadership to a specified voter or to the most up-to-date one.

    `transfer_leader` may be called from any thread, and `transfer_and_wait` from any thread that may block. All other
    methods run on the driver's thread."""

    def __init__(
        self,
        core: Raft,
        *,
        admission: AdmissionControl,
        ingress: IngressQueue,
        transport: PeerTransport,
        membership: MembershipManager,
        monotonic: Callable[[], float],
    ) -> None:
        self._core = core
        self._admission = admission
        self._ingress = ingress
        self._transport, self._membership = transport, membership
        self._monotonic = monotonic
        self.record_event: Callable[[str], None] = lambda _text: None
        """A callback that records an event. The node sets it."""
        self._pending_transfers: list[_PendingTransfer] = []
        self._last_target = NONE
        """The target of the latest transfer. Written on the driver's thread."""
        self._failed_targets: set[int] = set()
        """The targets that failed to take over during the current `transfer_and_wait` call."""

    @property
    def _is_leader(self) -> bool:
        """Whether this node was the leader in the last published status. Unlike the core, this is safe to read from any
        thread."""
        return self._admission.leader == self._core.id

    def transfer_leader(self, to: int = NONE) -> Future[int]:
        """Starts a leadership transfer and returns a future for the new leader's ID. If `to` is 0, the most up-to-date
        voter is chosen."""
        result: Future[int] = LightweightFuture()
        if to != NONE and to not in {member.id for member in self._membership.published[0]}:
            raise NotFound(f"to: {to:016x} is not a member")

        def start_transfer() -> None:
            leader = self._core.leader
            if to != NONE and leader == to:
                result.set_result(to)
                return
            self._start_or_postpone(
                _PendingTransfer(result, leader, to, self._monotonic() + constants.TRANSFER_TIMEOUT_S)
            )

        self._ingress.put_callback(start_transfer)
        return result

    def _start_or_postpone(self, transfer: _PendingTransfer) -> None:
        """Starts a requested transfer, unless its target is a voter that is still catching up.

        Such a node ignores the instruction to campaign, which the leader sends only once. The transfer would block
        writes for an election timeout and then fail, even if the target caught up a moment later."""
        if not (transfer.to in self._core.config.voters and self._is_catching_up(transfer.to)):
            try:
                self._start_transfer(transfer.to)
            except RocinanteError as error:
                fail_future(transfer.future, error)
                return
            transfer = transfer._replace(is_started=True, previous_leader=self._core.leader)
        self._pending_transfers.append(transfer)

    def _is_catching_up(self, member: int) -> bool:
        """Returns whether a member started without data and may not campaign yet (see `recovery.py`)."""
        if member == self._core.id:
            return self._core.campaign_disabled
        info = self._transport.get_node_info(member)
        return info is not None and info.recovering

    def transfer_for_peer(self, to: int) -> None:
        """Starts a leadership transfer that a follower forwarded for a client. The follower observes the result
        itself."""
        try:
            self._start_transfer(to)
        except RocinanteError as error:
            logger.warning("leadership transfer requested by a peer failed: %s", error)

    def check_pending_transfers(self, leader: int, now: float) -> None:
        """Resolves the pending transfer requests that have completed or timed out, and starts postponed ones."""
        pending = self._pending_transfers
        self._pending_transfers = []
        for transfer in pending:
            has_new_leader = leader not in (NONE, transfer.previous_leader)
            if has_new_leader and (transfer.is_started or leader == transfer.to):
                if not transfer.future.done():
                    transfer.future.set_result(leader)
            elif now >= transfer.deadline:
                fail_future(transfer.future, self._build_timeout_error(transfer))
            elif transfer.is_started:
                self._pending_transfers.append(transfer)
            else:
                self._start_or_postpone(transfer)

    def _build_timeout_error(self, transfer: _PendingTransfer) -> RocinanteError:
        target_name = self._membership.get_member_name(transfer.to) if transfer.to else "another node"
        if not transfer.is_started:
            return FailedPrecondition(f"to: {target_name} started without data and has not caught up yet")
        return OutcomeUnknown(
            f"leadership was not transferred to {target_name} within {constants.TRANSFER_TIMEOUT_S:g} s"
        )

    def transfer_and_wait(self, timeout_s: float) -> None:
        """Transfers leadership to another voter if this node is the leader, and blocks until that succeeds, fails or
        times out.

        Each voter gets one election timeout, after which the core aborts the transfer. A stalled host or a lost message
        therefore does not consume the whole timeout."""
        if not self._is_leader:
            return
        try:
            self._try_transfer_to_each_voter(self._monotonic() + timeout_s)
        finally:
            self._failed_targets.clear()

    def _try_transfer_to_each_voter(self, deadline: float) -> None:
        transfer = self.transfer_leader()
        while True:
            attempt_timeout_s = min(
                self._admission.config.timers.election_ms / 1000, max(0.0, deadline - self._monotonic())
            )
            try:
                leader = transfer.result(attempt_timeout_s)
            except RocinanteError as error:
                logger.warning("leadership transfer failed: %s", error)
                return
            except TimeoutError:
                if self._monotonic() >= deadline:
                    logger.warning("leadership transfer failed: timed out")
                    return
                if self._is_leader:
                    self._failed_targets.add(self._last_target)
                    transfer = self.transfer_leader()
                continue
            logger.info("transferred leadership to %s", self._membership.get_member_name(leader))
            return

    def _start_transfer(self, to: int) -> None:
        """Starts a leadership transfer locally, or forwards the request to the leader. Raises `RocinanteError` on
        failure."""
        core = self._core
        if NONE not in (to, core.leader) and core.get_impairment(to) > core.get_impairment(core.leader):
            problem = describe_impairment(core.get_impairment(to))
            raise FailedPrecondition(
                f"to: {self._membership.get_member_name(to)} {problem}, so it cannot be the leader"
            )
        if core.role is RaftRole.LEADER:
            target = to or self._select_best_voter()
            try:
                core.transfer_leadership(target)
            except RaftError as error:
                raise FailedPrecondition(f"to: {error}") from error
            self._last_target = target
            local_name, target_name = map(self._membership.get_member_name, (core.id, target))
            logger.info("transferring leadership to %s", target_name)
            self.record_event(f"{local_name} is transferring leadership to {target_name}")
            return
        if core.leader == NONE:
            raise Unavailable(
                f"{error_fragments.NO_LEADER} is known, so leadership cannot be transferred", reason=Reason.NO_LEADER
            )
        frame = pb.PeerMessage(transfer=pb.TransferRequest(to=to))
        if not self._transport.send_frame(core.leader, frame, urgent=True):
            raise Unavailable("the leader is unreachable from this node", leader=core.leader)

    def _select_best_voter(self) -> int:
        """Returns the least impaired connected voter other than this node, and among those the most up-to-date. Voters
        that are catching up or already failed to take over are chosen last."""
        status = self._core.status()
        candidates = [
            (
                peer_id not in self._failed_targets,
                not self._is_catching_up(peer_id),
                -self._core.get_impairment(peer_id),
                peer.match,
                peer_id,
            )
            for peer_id, peer in status.peers.items()
            if not peer.learner and peer_id != status.id and self._transport.is_connected(peer_id)
        ]
        if not candidates:
            raise Unavailable("cannot transfer leadership: no other voter is connected")
        return max(candidates)[-1]


class FastFailover:
    """Elects a new leader after the leader's process exits, without waiting for the election timeout. Used only on the
    driver's thread.

    All followers detect the exit at about the same time, so they campaign in order of their IDs to avoid a split vote.
    The first one is elected before the next one campaigns, unless its log is behind. In that case, the follower that
    rejects the vote because its log is ahead campaigns immediately."""

    def __init__(
        self,
        core: Raft,
        rng: Random,
        call_later: Callable[[float, Callable[[], None]], None],
        campaign: Callable[[], None],
    ) -> None:
        """Stores the callbacks. `call_later` schedules a function after a delay in seconds, and `campaign` starts an
        election."""
        self._core = core
        self._rng = rng
        self._call_later = call_later
        self._campaign = campaign
        self._campaign_pending = False
        """Whether the leader has exited and this node has not campaigned since."""

    def on_leader_exit(self, leader: int) -> None:
        """Forgets the exited leader and schedules a campaign according to this node's rank among the voters."""
        core = self._core
        core.forget_leader()
        self._campaign_pending = True
        self._campaign_later(sum(voter < core.id for voter in core.config.voters - {leader}), 1)

    def on_message(self, message: Message) -> None:
        """Schedules an early campaign if `message` is a pre-vote from a node whose log is behind the local log.

        This also applies when the leader has been unresponsive for an election timeout, because only the followers that
        received its last entries first can win the election."""
        core = self._core
        if message.type is not MessageType.PRE_VOTE:
            return
        is_due = (
            self._campaign_pending if core.leader == NONE else core.ticks_since_leader >= core.options.election_ticks
        )
        if is_due and not core.log.is_up_to_date(message.log_index, message.log_term):
            core.forget_leader()
            self._campaign_pending = False
            self._campaign_later(0, constants.FAILOVER_CAMPAIGNS_MAX)

    def _campaign_later(self, rank: int, attempt: int) -> None:
        """Schedules an election after a random delay, plus a fixed interval for each of the `rank` followers that
        should campaign first."""
        delay_ms = self._rng.uniform(constants.FAILOVER_DELAY_MS_MIN, constants.FAILOVER_DELAY_MS_MAX)
        delay_ms += rank * constants.FAILOVER_DELAY_STEP_MS
        self._call_later(delay_ms / 1000, partial(self._campaign_if_leaderless, rank, attempt, self._core.term))

    def _campaign_if_leaderless(self, rank: int, attempt: int, term: int) -> None:
        """Campaigns unless there is a leader or an election has already started, and schedules a retry.

        The retry is needed because the peers may not have detected the leader's exit yet, or two followers may have
        campaigned simultaneously."""
        core = self._core
        if core.leader != NONE or core.role in (RaftRole.LEADER, RaftRole.NOT_READY):
            self._campaign_pending = False
            return
        if core.term == term:
            self._campaign_pending = False
            self._campaign()
        if attempt < constants.FAILOVER_CAMPAIGNS_MAX:
            self._campaign_later(rank + len(core.config.voters), attempt + 1)
