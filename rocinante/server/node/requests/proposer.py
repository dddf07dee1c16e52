"""Proposes client commands to Raft and resolves their futures when the entries are applied.

Every command has a request ID, (session, seq), and the state machine applies each request ID at most once. A command
can therefore be proposed again when the fate of the first attempt is unknown. A command without a client session
receives its request ID from the node's own session (`InternalClientSession`) when it is first proposed.

A leader packs all queued commands into one entry. A follower forwards them to the leader in one frame. A command that
cannot be proposed stays queued until its deadline. One that was proposed but not applied is retried when the leader or
term changes, or when a forward appears to be lost. A command that opens a session is never retried; its client opens a
new session instead."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from itertools import chain
from math import inf
from typing import Final, NamedTuple, cast

from rocinante.errors import OutcomeUnknown, ResourceExhausted, RocinanteError, SessionExpired, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import NONE, ProposalDropped, RaftRole
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import ProposalOutcome, SessionRequestId
from rocinante.server.node import constants
from rocinante.server.node.requests.admission import (
    AdmissionControl,
    InternalClientSession,
    LightweightFuture,
    PeerFrameSender,
    Proposal,
    fail_future,
)
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.server.peers.codec import encode_forwarded_commands
from rocinante.state import command
from rocinante.state.command import (
    FRAME_OVERHEAD_BYTES,
    CommandKind,
    CommandResult,
    SessionCommand,
    decode_outcome_if_encoded,
    serialize_kv_response,
)

_NO_LEADER_MESSAGE: Final = "there is currently no leader"
_SESSION_EXPIRED_MESSAGE: Final = "the session expired while the request was pending: the write may have been applied"
_LEADER_FULL_PERIOD_S: Final = 1.0
"""How long this node assumes that the leader is out of space after it rejected a command for that reason."""


class _ForwardedBatch(NamedTuple):
    """A batch of proposals that was forwarded to the leader in one frame."""

    sent_at_s: float
    batch: list[Proposal]

    @property
    def is_done(self) -> bool:
        """Whether all forwarded commands are resolved. Checks the last one first, because it usually resolves last."""
        return all(proposal.future.done() for proposal in reversed(self.batch))


class Proposer:
    """Batches client commands, proposes or forwards them, and tracks them until they are applied.

    Any thread may propose, and the apply thread resolves. Only the driver thread may call the other methods. Each of
    them holds the lock only briefly."""

    def __init__(
        self,
        core: Raft,
        admission: AdmissionControl,
        quotas: QuotaManager,
        send_frame: PeerFrameSender,
        wake: Callable[[], None],
        entry_prefix: Callable[[], bytes] = bytes,
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        """Creates the proposer. `wake` schedules a driver iteration. `entry_prefix` returns the commands that this node
        prepends to each entry when it is the leader."""
        self._core = core
        self._admission = admission
        self._quotas = quotas
        self._send_frame = send_frame
        self._wake = wake
        self._entry_prefix = entry_prefix
        self._rng, self._monotonic = env.rng, env.monotonic
        self._lock = threading.Lock()
        self._incoming: list[Proposal] = []
        """Proposals that arrived since the driver's last iteration."""
        self._by_request_id: dict[tuple[int, int], Proposal] = {}
        """Unresolved proposals by request ID. A command without a client session has no request ID until it is first
        proposed."""
        self.node_session = InternalClientSession(self._rng)
        self.pending_count = self.pending_bytes = 0
        """Count and total size of the unresolved commands. Both are limited."""
        self._queue: deque[Proposal] = deque()
        """Proposals queued for appending or forwarding. Some may already have failed."""
        self._queued_bytes = 0
        self._awaiting_session: list[Proposal] = []
        """Proposals that are waiting for the node session to open."""
        self._earliest_deadline = inf
        """No proposal's deadline is earlier than this time."""
        self._forwards: dict[int, _ForwardedBatch] = {}
        """In-flight forwards by number, oldest first."""
        self._forward_number = self._rng.getrandbits(48)
        """Number of the last forward. Starts at a random value, so that a rejection meant for a previous run of this
        node is not mistaken for a current one."""
        self._awaited_future: Future[ProposalOutcome] | None = None
        """Future whose completion allows another forward, if further proposals are waiting for one."""
        self._term_and_leader = (0, NONE)
        """The (term, leader) to which the outstanding proposals were submitted."""
        self._backoff_until = 0.0
        """After a rejection, no proposal is submitted before this time. Otherwise leader and follower would bounce the
        same proposals back and forth."""
        self._leader_full_until = 0.0
        """Time until which the leader is assumed to be out of space. Commands that free space are then forwarded in
        separate frames, because the leader rejects a frame if any command in it needs space."""
        self.entries_proposed = self.forwarded_count = self.retried_count = self.forwards_rejected = (
            self.rejected_count
        ) = self.resolved_count = self.unknown_outcome_count = 0

    # --- thread-safe methods

    def propose(
        self,
        kind: CommandKind,
        bodies: Sequence[bytes],
        session: SessionRequestId | None = None,
        timeout_s: float | None = None,
        *,
        is_batch: bool = False,
    ) -> Future[ProposalOutcome]:
        """Admits client commands and proposes them in a single entry. Implements `NodeInterface.propose`, or
        `NodeInterface.propose_batch` if `is_batch` is set."""
        deadline = self._admission.admit(timeout_s)
        for body in bodies:
            self._quotas.check_command(kind, body)
        return self.enqueue(Proposal(kind, bodies, deadline, is_batch), session)

    def propose_flow_writes(self, commands: Sequence[SessionCommand], timeout_s: float) -> Future[ProposalOutcome]:
        """Implements `NodeInterface.propose_flow_writes`."""
        group = Proposal.for_group(commands, self._admission.admit(timeout_s))
        if not self._quotas.has_flow_capacity(group.size_bytes):
            raise ResourceExhausted("the flow table or the disk is nearly full")
        with self._lock:
            if group.request_id in self._by_request_id:
                raise Unavailable("an earlier attempt of the write is still pending")
            self._add_incoming(group)
            self._by_request_id[group.request_id] = group
        self._wake()
        return group.future

    def propose_internal(
        self, kind: CommandKind, body: bytes, timeout_s: float | None = None
    ) -> Future[ProposalOutcome]:
        """Proposes a command on behalf of the node itself, bypassing the quotas."""
        return self.enqueue(Proposal(kind, (body,), self._admission.admit(timeout_s)))

    def enqueue(self, proposal: Proposal, session: SessionRequestId | None = None) -> Future[ProposalOutcome]:
        """Queues a proposal for the driver and returns its future. Raises `ResourceExhausted` if too many commands are
        unresolved.

        If a client retries a command whose first attempt is still unresolved, it receives the future of the first
        attempt."""
        proposal.size_bytes = FRAME_OVERHEAD_BYTES * proposal.command_count + sum(map(len, proposal.command_bodies))
        with self._lock:
            if session is not None and (existing := self._by_request_id.get((session.session, session.seq))):
                return _select_first_result(existing.future) if existing.group_ids else existing.future
            self._add_incoming(proposal)
            if session is not None:
                proposal.uses_node_session = False
                proposal.assign_request_ids(*session)
                self._by_request_id[proposal.request_id] = proposal
        self._wake()
        return proposal.future

    def _add_incoming(self, proposal: Proposal) -> None:
        """Queues a proposal within the ingress limits, or raises `ResourceExhausted`. The caller must hold the lock."""
        request_limits = self._admission.config.limits
        is_full = self.pending_count + proposal.command_count > request_limits.ingress_proposals
        if is_full or (self.pending_count and self.pending_bytes + proposal.size_bytes > request_limits.ingress_bytes):
            self.rejected_count += 1
            raise ResourceExhausted(
                f"too many pending requests ({self.pending_count} requests, {self.pending_bytes} bytes); retry shortly"
            )
        self.pending_count += proposal.command_count
        self.pending_bytes += proposal.size_bytes
        self._incoming.append(proposal)

    # --- outcomes

    def _untrack_proposal(self, proposal: Proposal) -> None:
        """Stops tracking a resolved proposal and releases its share of the limits. The caller must hold the lock."""
        self.pending_count -= proposal.command_count
        self.pending_bytes -= proposal.size_bytes
        if proposal.frames:
            del self._by_request_id[proposal.request_id]
            if proposal.request_id[0] == self.node_session.session:
                self.node_session.outstanding.pop(proposal.request_id[1], None)

    def resolve(self, index: int, term: int, outcomes: Sequence[tuple[int, int, CommandResult]]) -> None:
        """Resolves the proposals contained in the applied entry at `index`. `outcomes` has a (session, seq, outcome)
        tuple for each of its commands."""
        if not self._by_request_id:  # the common case on followers
            return
        done: list[tuple[Proposal, object]] = []
        position = 0
        with self._lock:
            while position < len(outcomes):
                proposal = self._by_request_id.get(outcomes[position][:2])
                own = outcomes[position : position + proposal.command_count] if proposal else ()
                columns = tuple(zip(*own, strict=False)) if own else ()
                # The first command of a group can also occur without the others, if its client has retried it.
                if proposal is None or (proposal.group_ids and proposal.group_ids != columns[:2]):
                    position += 1
                    continue
                position += len(own)
                self._untrack_proposal(proposal)
                self.resolved_count += proposal.command_count
                done.append((proposal, _build_result(proposal, list(columns[2]))))
        for proposal, result in done:
            if isinstance(result, SessionExpired) and (proposal.uses_node_session or proposal.attempts > 1):
                self._retry_or_fail(proposal)
            elif isinstance(result, RocinanteError):
                fail_future(proposal.future, result)
            elif not proposal.future.done():
                proposal.future.set_result(ProposalOutcome(index, term, result))

    def _retry_or_fail(self, proposal: Proposal) -> None:
        """Retries or fails a command whose session has expired or whose result is no longer retained.

        After a single attempt, the command was definitely not applied, so it is retried with a new request ID. After
        several attempts, the first one may have been applied: this node may have received a snapshot instead of that
        entry."""
        if proposal.attempts != 1:
            self.unknown_outcome_count += 1
            fail_future(proposal.future, OutcomeUnknown(_SESSION_EXPIRED_MESSAGE))
            return
        if proposal.request_id[0] == self.node_session.session:
            self._replace_node_session(self.node_session)
        retry = Proposal(proposal.kind, proposal.command_bodies, proposal.deadline, proposal.is_batch)
        retry.future = proposal.future
        try:
            self.enqueue(retry)
        except ResourceExhausted as error:
            fail_future(retry.future, error)

    def abort_proposal(self, proposal: Proposal, reason: str = "timed out") -> None:
        """Fails a proposal because it timed out, or because the node is stopping or disabled."""
        with self._lock:
            if proposal.future.done() or (proposal.frames and proposal.request_id not in self._by_request_id):
                return
            self._untrack_proposal(proposal)
        if proposal.attempts:
            self.unknown_outcome_count += 1
            message = f"{reason}: the write may still be applied; use a client session to retry it safely"
            fail_future(proposal.future, OutcomeUnknown(message))
        elif proposal.is_resource_exhausted:
            fail_future(proposal.future, ResourceExhausted(proposal.rejection_reason))
        else:
            fail_future(
                proposal.future, Unavailable(proposal.rejection_reason or f"{reason}: the write was not proposed")
            )

    # --- node session

    def _ensure_request_ids(self, proposal: Proposal) -> bool:
        """Assigns deduplication IDs to a proposal that has none. Returns False if the node's internal client session,
        which provides them, is not open yet."""
        if proposal.frames:
            return True
        with self._lock:
            if self.node_session.is_open:
                self.node_session.assign_request_ids(proposal)
                self._by_request_id[proposal.request_id] = proposal
            return self.node_session.is_open

    def _open_node_session(self) -> None:
        """Proposes opening the node's internal client session, which provides deduplication IDs. Call it only while a
        leader is known."""
        node_session = self.node_session

        def on_opened(future: Future[ProposalOutcome]) -> None:
            node_session.is_opening, node_session.is_open = False, future.exception() is None
            if isinstance(future.exception(), OutcomeUnknown):
                self._replace_node_session(node_session)  # it is unknown whether the session was opened
            self._wake()

        open_proposal = Proposal(CommandKind.SESSION_OPEN, (b"",), self._admission.deadline())
        try:
            future = self.enqueue(open_proposal, SessionRequestId(node_session.session, 0))
        except ResourceExhausted:
            return  # the next iteration retries
        node_session.is_opening = True
        future.add_done_callback(on_opened)

    def _replace_node_session(self, node_session: InternalClientSession) -> None:
        """Replaces the node's internal client session with a new one, unless the given session has already been
        replaced."""
        with self._lock:
            if node_session is self.node_session:
                self.node_session = InternalClientSession(self._rng)

    # --- appending and forwarding

    @property
    def queue_length(self) -> int:
        """Number of proposals that have not been appended or forwarded yet."""
        return len(self._incoming) + len(self._queue) + len(self._awaiting_session)

    def _drain_incoming_proposals(self) -> None:
        with self._lock:
            incoming, self._incoming = self._incoming, []
        self._queue.extend(incoming)
        self._queued_bytes += sum([proposal.size_bytes for proposal in incoming])
        self._earliest_deadline = min([self._earliest_deadline, *[proposal.deadline for proposal in incoming]])

    def _requeue_at_front(self, proposals: list[Proposal]) -> None:
        self._queue.extendleft(reversed(proposals))
        self._queued_bytes += sum(proposal.size_bytes for proposal in proposals)

    def process_queue(self) -> None:
        """Appends the queued proposals to the log if this node is the leader, or forwards them to the leader."""
        core = self._core
        if self._incoming:
            self._drain_incoming_proposals()
        term_and_leader = (core.term, core.leader)
        if term_and_leader != self._term_and_leader:
            self._term_and_leader = term_and_leader
            self._backoff_until = 0.0
            self._forwards.clear()
            if core.leader != NONE:
                self._retry_proposals(self.proposals_with_request_id(), "the leader changed")
        if core.leader != NONE:
            if not self.node_session.is_open and not self.node_session.is_opening:
                self._open_node_session()
            elif self._awaiting_session and self.node_session.is_open:
                awaiting_session, self._awaiting_session = self._awaiting_session, []
                self._requeue_at_front(awaiting_session)
        if not self._queue or self._monotonic() < self._backoff_until:
            return
        if core.leader == NONE:
            self._back_off(_NO_LEADER_MESSAGE)
        elif reason := self._admission.version_gate_reason:
            self._back_off(reason)
        elif core.role is RaftRole.LEADER:
            self._append_queued_proposals()
        else:
            self._forward_queued_proposals(core.leader)

    def _back_off(self, reason: str, *, exhausted: bool = False) -> None:
        """Records a rejection on all queued proposals and backs off, leaving them queued. Without the backoff, each new
        request would rescan the entire queue."""
        self._backoff_until = self._monotonic() + constants.REJECTION_BACKOFF_S
        for proposal in self._queue:
            proposal.rejection_reason, proposal.is_resource_exhausted = reason, exhausted

    def _retry_proposals(self, proposals: Iterable[Proposal], reason: str) -> None:
        """Requeues proposals whose previous attempt has an unknown outcome."""
        queued = set(self._queue)
        retries: list[Proposal] = []
        for proposal in proposals:
            if not proposal.attempts or proposal in queued:
                continue
            if proposal.kind is CommandKind.SESSION_OPEN:
                # A duplicate could arrive after the session was used and closed. It would reopen the session without
                # its deduplication state, and retried commands would be applied twice.
                self.abort_proposal(proposal, reason)
            else:
                retries.append(proposal)
        self.retried_count += len(retries)
        self._requeue_at_front(retries)

    def _next_batch(self) -> list[Proposal]:
        """Dequeues the next proposals that fit into one entry, discarding those that have already failed."""
        batch: list[Proposal] = []
        size = commands = 0
        is_leader_full = self._monotonic() < self._leader_full_until
        while self._queue:
            proposal = self._queue[0]
            size += proposal.size_bytes
            commands += proposal.command_count
            is_full = size > constants.ENTRY_BYTES_MAX or commands > constants.ENTRY_COMMANDS_MAX
            if batch and (
                is_full
                or (is_leader_full and self._is_exempt_from_quota(proposal) != self._is_exempt_from_quota(batch[0]))
            ):
                break
            self._queue.popleft()
            self._queued_bytes -= proposal.size_bytes
            if not proposal.future.done():
                (batch if self._ensure_request_ids(proposal) else self._awaiting_session).append(proposal)
        return batch

    def _should_wait_for_batch(self, in_flight: int, in_flight_max: int) -> bool:
        """Returns whether to wait for more proposals (group commit), which is the case if the queue is small and enough
        entries are in flight. A response triggers the next driver iteration."""
        return in_flight >= in_flight_max and self._queued_bytes < constants.GROUP_COMMIT_BYTES

    def _append_queued_proposals(self) -> None:
        log = self._core.log
        while (
            self._queue
            and not self._should_wait_for_batch(log.last_index - log.commit, constants.GROUP_COMMIT_ENTRIES)
            and (batch := self._next_batch())
        ):
            try:
                entry_prefix, frames = self._entry_prefix(), [frame for proposal in batch for frame in proposal.frames]
                # Avoids copying a single frame.
                self._core.propose(b"".join([entry_prefix, *frames] if entry_prefix else frames))
            except ProposalDropped as error:
                self._requeue_at_front(batch)
                self._back_off(
                    f"the leader is temporarily not accepting writes: {error.reason}", exhausted=error.over_limit
                )
                return
            self.entries_proposed += 1
            for proposal in batch:
                proposal.attempts += 1

    def _forward_queued_proposals(self, leader: int) -> None:
        while not self._should_wait_for_batch(self._count_forwarded_batches(), constants.GROUP_COMMIT_FORWARDS) and (
            batch := self._next_batch()
        ):
            commands = [command.strip_length_prefix(frame) for proposal in batch for frame in proposal.frames]
            self._forward_number += 1
            if not self._send_frame(leader, encode_forwarded_commands(commands, self._forward_number)):
                self._requeue_at_front(batch)
                self._back_off("the leader is unreachable from this node")
                return
            self.forwarded_count += len(commands)
            for proposal in batch:
                proposal.attempts += 1
            self._forwards[self._forward_number] = _ForwardedBatch(self._monotonic(), batch)
            while len(self._forwards) > constants.FORWARDS_TRACKED_MAX:
                del self._forwards[next(iter(self._forwards))]
        self._wake_when_forward_completes()

    def _count_forwarded_batches(self) -> int:
        """Returns the number of proposal batches forwarded to the leader that are still in flight, and discards the
        completed ones."""
        for number in [forward_number for forward_number, forward in self._forwards.items() if forward.is_done]:
            del self._forwards[number]
        return len(self._forwards)

    def _wake_when_forward_completes(self) -> None:
        """Schedules a driver iteration for when the oldest batch forwarded to the leader completes. Its outcome arrives
        through the log, usually in an iteration that has already processed the proposals."""
        if self._queue and self._forwards and (self._awaited_future is None or self._awaited_future.done()):
            oldest = next(iter(self._forwards.values())).batch
            unresolved = (proposal.future for proposal in reversed(oldest) if not proposal.future.done())
            self._awaited_future = next(unresolved, oldest[-1].future)
            self._awaited_future.add_done_callback(lambda _outcome: self._wake())

    def handle_forwarded_commands(self, sender: int, forward: pb.Forward) -> None:
        """Appends the commands that a follower forwarded. Only a rejection gets a reply; the follower learns of success
        from the log."""
        reason, exhausted = self._quotas.check_forwarded_commands(forward.commands), True
        if not reason:
            try:
                self._core.propose(self._entry_prefix() + command.pack_commands(forward.commands))
                self._core.request_commit_notice(sender)
                self.entries_proposed += 1
            except ProposalDropped as error:
                reason, exhausted = error.reason, error.over_limit
        if reason:
            self.forwards_rejected += 1
            response = pb.ForwardDropped(number=forward.number, reason=reason, exhausted=exhausted)
            self._send_frame(sender, pb.PeerMessage(dropped=response), urgent=True)

    def handle_forward_rejection(self, dropped: pb.ForwardDropped) -> None:
        """Handles the leader's rejection of commands that this node forwarded. They were definitely not appended, so
        the attempt does not count.

        If the leader is out of space, the commands fail, except for those that free space and were rejected only
        because of the others."""
        forward = self._forwards.pop(dropped.number, None)
        batch = forward.batch if forward is not None else []
        retryable: set[Proposal] = set()
        if dropped.exhausted:
            self._leader_full_until = self._monotonic() + _LEADER_FULL_PERIOD_S
            retryable = {proposal for proposal in batch if self._is_exempt_from_quota(proposal)}
            if len(retryable) == len(batch):
                retryable = set()
        for proposal in batch:
            proposal.attempts -= 1
            proposal.rejection_reason = f"the leader rejected the request: {dropped.reason}"
            proposal.is_resource_exhausted = dropped.exhausted
            if dropped.exhausted and not proposal.attempts and proposal not in retryable:
                self.abort_proposal(proposal, "the leader is out of space")
        self._backoff_until = self._monotonic() + constants.REJECTION_BACKOFF_S
        self._requeue_at_front([proposal for proposal in batch if not proposal.future.done()])

    def _is_exempt_from_quota(self, proposal: Proposal) -> bool:
        """Returns whether all commands of the proposal are accepted even when there is no free space."""
        return all(self._quotas.is_exempt_from_quota(proposal.kind, body) for body in proposal.command_bodies)

    def proposals_with_request_id(self) -> list[Proposal]:
        with self._lock:
            return list(self._by_request_id.values())

    def _unresolved_proposals(self) -> list[Proposal]:
        """Returns all unresolved proposals."""
        self._drain_incoming_proposals()
        without_id = (
            proposal
            for proposal in chain(self._queue, self._awaiting_session)
            if not proposal.frames and not proposal.future.done()
        )
        return [*without_id, *self.proposals_with_request_id()]

    def abort_all(self, reason: str) -> None:
        """Fails all in-flight proposals with the given reason."""
        for proposal in self._unresolved_proposals():
            self.abort_proposal(proposal, reason)

    def _abort_expired(self, now: float) -> None:
        """Fails all proposals whose deadline has passed."""
        if now < self._earliest_deadline:
            return
        self._earliest_deadline = inf
        for proposal in self._unresolved_proposals():
            if proposal.deadline > now:
                self._earliest_deadline = min(self._earliest_deadline, proposal.deadline)
                continue
            if self._core.leader == NONE and not proposal.rejection_reason:
                proposal.rejection_reason = _NO_LEADER_MESSAGE
            self.abort_proposal(proposal)

    def expire_and_resend(self, now: float) -> None:
        """Fails timed-out proposals, and resends those that were forwarded to the leader and appear to be lost. The
        driver calls it periodically. A leader has nothing to resend, because it appends to its own log."""
        self._drain_incoming_proposals()
        self._abort_expired(now)
        if any(proposal.future.done() for proposal in chain(self._queue, self._awaiting_session)):
            # Without a leader nothing else removes them from the queues, and retrying clients would exhaust memory.
            self._awaiting_session = [proposal for proposal in self._awaiting_session if not proposal.future.done()]
            self._queue = deque(proposal for proposal in self._queue if not proposal.future.done())
            self._queued_bytes = sum(proposal.size_bytes for proposal in self._queue)
        if self._core.role is RaftRole.LEADER or self._core.leader == NONE:
            return
        overdue: list[Proposal] = []
        while self._forwards:
            number, forward = next(iter(self._forwards.items()))
            if now - forward.sent_at_s < self._admission.forward_retry_s and not forward.is_done:
                break
            del self._forwards[number]
            overdue += [proposal for proposal in forward.batch if not proposal.future.done()]
        if overdue:
            self._retry_proposals(overdue, "the leader did not respond")


def _build_result(proposal: Proposal, results: list[CommandResult]) -> object:
    """Returns the result of a proposal, given those of its commands."""
    if proposal.is_batch:
        return _combine_results(list(map(serialize_kv_response, results)))
    if not proposal.group_ids:
        return decode_outcome_if_encoded(results[0])
    if proposal.attempts <= 1:
        return results
    return [OutcomeUnknown(_SESSION_EXPIRED_MESSAGE) if isinstance(each, SessionExpired) else each for each in results]


def _select_first_result(group: Future[ProposalOutcome]) -> Future[ProposalOutcome]:
    """Returns a future for the outcome of the first command of a group."""
    first: Future[ProposalOutcome] = LightweightFuture()

    def on_done(_group: object) -> None:
        result = group.exception() or decode_outcome_if_encoded(cast("list[CommandResult]", group.result().result)[0])
        if isinstance(result, BaseException):
            first.set_exception(result)
        else:
            first.set_result(group.result()._replace(result=result))

    group.add_done_callback(on_done)
    return first


def _combine_results(results: list[object]) -> object:
    """Combines the results of a batch of commands into one result.

    If all of them report an expired session, this entry applied none of them. If only some results are no longer
    retained, the other commands must not be applied again."""
    result_types = set(map(type, results))
    if SessionExpired not in result_types:
        return results
    if len(result_types) == 1:
        return results[0]
    unknown_error = OutcomeUnknown("the result is no longer retained: the write may have been applied")
    return [unknown_error if isinstance(result, SessionExpired) else result for result in results]
