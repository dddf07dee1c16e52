"""Proposes client commands to Raft and resolves their futures when the entries are applied.

Every command has a request ID, (session, seq), and the state machine applies each request ID at most once. A command
can therefore be proposed again when the fate of the first attempt is unknown. A command without a client session
receives its request ID from the node's own session (`NodeSession`) when it is first proposed.

A leader packs all queued commands into one entry. A follower forwards them to the leader in one frame. A command that
cannot be proposed stays queued until its deadline. One that was proposed but not applied is retried when the leader or
term changes, or when a forward appears to be lost. A command that opens a session is never retried; its client opens a
new session instead."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from itertools import chain, islice
from math import inf
from typing import Final, NamedTuple

from rocinante.errors import OutcomeUnknown, ResourceExhausted, RocinanteError, SessionExpired, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import NONE, ProposalDropped, Role
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import Outcome, SessionRef
from rocinante.server.node import bounds
from rocinante.server.node.requests.admission import Admission, FrameSender, Gateway, Proposal, fail
from rocinante.server.node.requests.quotas import Quotas
from rocinante.server.peers.codec import encode_forward
from rocinante.state import command
from rocinante.state.command import FRAME_BYTES, Kind, Made, decoded, encoded_answer

_NO_LEADER: Final = "there is currently no leader"
_APART_S: Final = 1.0
"""How long this node assumes that the leader is out of space after it rejected a command for that reason."""


class _Forward(NamedTuple):
    """A batch of proposals that was forwarded to the leader in one frame."""

    at_s: float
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
        admission: Admission,
        quotas: Quotas,
        send_frame: FrameSender,
        wake: Callable[[], None],
        preface: Callable[[], bytes] = bytes,
        around: Surroundings = REAL,
    ) -> None:
        """Creates the proposer. `wake` schedules a driver iteration. `entry_prefix` returns the commands that this node
        prepends to each entry when it is the leader."""
        self._core, self._admission, self._quotas = core, admission, quotas
        self._send_frame, self._wake, self._preface = send_frame, wake, preface
        self._chance, self._monotonic = around.chance, around.monotonic
        self._lock = threading.Lock()
        self._new: list[Proposal] = []
        """Proposals that arrived since the driver's last iteration."""
        self._named: dict[tuple[int, int], Proposal] = {}
        """Unresolved proposals by request ID. A command without a client session has no request ID until it is first
        proposed."""
        self.gateway = Gateway(self._chance)
        self.open = self.open_bytes = 0
        """Count and total size of the unresolved commands. Both are limited."""
        self._waiting: deque[Proposal] = deque()
        """Proposals queued for appending or forwarding. Some may already have failed."""
        self._waiting_bytes = 0
        self._held: list[Proposal] = []
        """Proposals that are waiting for the node session to open."""
        self._soonest = inf
        """No proposal's deadline is earlier than this time."""
        self._forwards: dict[int, _Forward] = {}
        """In-flight forwards by number, oldest first."""
        self._forward_number = self._chance.getrandbits(48)
        """Number of the last forward. Starts at a random value, so that a rejection meant for a previous run of this
        node is not mistaken for a current one."""
        self._awaited: Future[Outcome] | None = None
        """Future whose completion allows another forward, if further proposals are waiting for one."""
        self._place = (0, NONE)
        """The (term, leader) to which the outstanding proposals were submitted."""
        self._pause_until = 0.0
        """After a rejection, no proposal is submitted before this time. Otherwise leader and follower would bounce the
        same proposals back and forth."""
        self._apart_until = 0.0
        """Time until which the leader is assumed to be out of space. Commands that free space are then forwarded in
        separate frames, because the leader rejects a frame if any command in it needs space."""
        self.entries = self.forwarded = self.retried = self.dropped = self.refused = self.resolved = self.unknown = 0

    # --- thread-safe methods

    def propose(
        self,
        kind: Kind,
        bodies: Sequence[bytes],
        session: SessionRef | None = None,
        timeout_s: float | None = None,
        *,
        is_several: bool = False,
    ) -> Future[Outcome]:
        """Admits client commands and proposes them in a single entry. Implements `NodePort.propose`, or
        `NodePort.propose_together` if `is_batch` is set."""
        deadline = self._admission.admit(timeout_s)
        for body in bodies:
            self._quotas.check(kind, body)
        return self.add(Proposal(kind, bodies, deadline, is_several), session)

    def propose_own(self, kind: Kind, body: bytes) -> Future[Outcome]:
        """Proposes a command on behalf of the node itself, bypassing the quotas."""
        return self.add(Proposal(kind, (body,), self._admission.admit()))

    def add(self, proposal: Proposal, session: SessionRef | None = None) -> Future[Outcome]:
        """Queues a proposal for the driver and returns its future. Raises `ResourceExhausted` if too many commands are
        unresolved.

        If a client retries a command whose first attempt is still unresolved, it receives the future of the first
        attempt."""
        most, size = self._admission.config.limits, FRAME_BYTES * proposal.count + sum(map(len, proposal.contents))
        with self._lock:
            if session is not None and (known := self._named.get((session.session, session.seq))):
                return known.future
            is_full = self.open + proposal.count > most.ingress_proposals
            if is_full or (self.open and self.open_bytes + size > most.ingress_bytes):
                self.refused += 1
                raise ResourceExhausted(
                    f"too many pending requests ({self.open} requests, {self.open_bytes} bytes); retry shortly"
                )
            self.open += proposal.count
            self.open_bytes += size
            proposal.size_bytes = size
            if session is not None:
                proposal.is_own = False
                proposal.name(*session)
                self._named[proposal.key] = proposal
            self._new.append(proposal)
        self._wake()
        return proposal.future

    # --- outcomes

    def _forget(self, proposal: Proposal) -> None:
        """Stops tracking a resolved proposal and releases its share of the limits. The caller must hold the lock."""
        self.open -= proposal.count
        self.open_bytes -= proposal.size_bytes
        if proposal.frames:
            del self._named[proposal.key]
            if proposal.key[0] == self.gateway.session:
                self.gateway.outstanding.pop(proposal.key[1], None)

    def resolve(self, index: int, term: int, outcomes: Iterable[tuple[int, int, Made]]) -> None:
        """Resolves the proposals contained in the applied entry at `index`. `outcomes` has a (session, seq, outcome)
        tuple for each of its commands."""
        if not self._named:  # the common case on followers
            return
        done: list[tuple[Proposal, object]] = []
        left = iter(outcomes)
        with self._lock:
            for session, seq, made in left:
                proposal = self._named.get((session, seq))
                if proposal is None:
                    continue
                self._forget(proposal)
                self.resolved += proposal.count
                if proposal.is_several:  # the rest of the batch follows in the same entry
                    others = [encoded_answer(other) for _, _, other in islice(left, proposal.count - 1)]
                    done.append((proposal, _together([encoded_answer(made), *others])))
                else:
                    done.append((proposal, decoded(made)))
        for proposal, result in done:
            if isinstance(result, SessionExpired) and (proposal.is_own or proposal.tries > 1):
                self._retry_or_fail(proposal)
            elif isinstance(result, RocinanteError):
                fail(proposal.future, result)
            elif not proposal.future.done():
                proposal.future.set_result(Outcome(index, term, result))

    def _retry_or_fail(self, proposal: Proposal) -> None:
        """Retries or fails a command whose session has expired or whose result is no longer retained.

        After a single attempt, the command was definitely not applied, so it is retried with a new request ID. After
        several attempts, the first one may have been applied: this node may have received a snapshot instead of that
        entry."""
        if proposal.tries != 1:
            self.unknown += 1
            fail(proposal.future, OutcomeUnknown("the session expired while the request was pending: the write may have been applied"))
            return
        if proposal.key[0] == self.gateway.session:
            self._end(self.gateway)
        again = Proposal(proposal.kind, proposal.contents, proposal.deadline, proposal.is_several)
        again.future = proposal.future
        try:
            self.add(again)
        except ResourceExhausted as error:
            fail(again.future, error)

    def give_up(self, proposal: Proposal, why: str = "timed out") -> None:
        """Fails a proposal because it timed out, or because the node is stopping or disabled."""
        with self._lock:
            if proposal.future.done() or (proposal.frames and proposal.key not in self._named):
                return
            self._forget(proposal)
        if proposal.tries:
            self.unknown += 1
            unsure = f"{why}: the write may still be applied; use a client session to retry it safely"
            fail(proposal.future, OutcomeUnknown(unsure))
        elif proposal.exhausted:
            fail(proposal.future, ResourceExhausted(proposal.refused))
        else:
            fail(proposal.future, Unavailable(proposal.refused or f"{why}: the write was not proposed"))

    # --- node session

    def _has_name(self, proposal: Proposal) -> bool:
        """Assigns request IDs to a proposal that has none. Returns False if that is not possible because the node
        session is not open yet."""
        if proposal.frames:
            return True
        with self._lock:
            if self.gateway.is_open:
                self.gateway.name(proposal)
                self._named[proposal.key] = proposal
            return self.gateway.is_open

    def _open_gateway(self) -> None:
        """Proposes opening the node session. Call it only while a leader is known."""
        gateway = self.gateway

        def opened(future: Future[Outcome]) -> None:
            gateway.is_opening, gateway.is_open = False, future.exception() is None
            if isinstance(future.exception(), OutcomeUnknown):
                self._end(gateway)  # it is unknown whether the session was opened
            self._wake()

        opening = Proposal(Kind.SESSION_OPEN, (b"",), self._admission.deadline())
        try:
            future = self.add(opening, SessionRef(gateway.session, 0))
        except ResourceExhausted:
            return  # the next iteration retries
        gateway.is_opening = True
        future.add_done_callback(opened)

    def _end(self, gateway: Gateway) -> None:
        """Replaces the given node session with a new one, unless it has already been replaced."""
        with self._lock:
            if gateway is self.gateway:
                self.gateway = Gateway(self._chance)

    # --- appending and forwarding

    @property
    def unplaced(self) -> int:
        """Number of proposals that have not been appended or forwarded yet."""
        return len(self._new) + len(self._waiting) + len(self._held)

    def _take_new(self) -> None:
        with self._lock:
            new, self._new = self._new, []
        self._waiting.extend(new)
        self._waiting_bytes += sum([proposal.size_bytes for proposal in new])
        self._soonest = min([self._soonest, *[proposal.deadline for proposal in new]])

    def _put_first(self, proposals: list[Proposal]) -> None:
        self._waiting.extendleft(reversed(proposals))
        self._waiting_bytes += sum(proposal.size_bytes for proposal in proposals)

    def run(self) -> None:
        """Appends the queued proposals to the log if this node is the leader, or forwards them to the leader."""
        core = self._core
        if self._new:
            self._take_new()
        place = (core.term, core.leader)
        if place != self._place:
            self._place = place
            self._pause_until = 0.0
            self._forwards.clear()
            if core.leader != NONE:
                self._place_again(self.named(), "the leader changed")
        if core.leader != NONE:
            if not self.gateway.is_open and not self.gateway.is_opening:
                self._open_gateway()
            elif self._held and self.gateway.is_open:
                held, self._held = self._held, []
                self._put_first(held)
        if not self._waiting or self._monotonic() < self._pause_until:
            return
        if core.leader == NONE:
            self._refuse(_NO_LEADER)
        elif core.role is Role.LEADER:
            self._append()
        else:
            self._forward(core.leader)

    def _refuse(self, reason: str, *, exhausted: bool = False) -> None:
        """Records a rejection on all queued proposals and backs off, leaving them queued. Without the backoff, each new
        request would rescan the entire queue."""
        self._pause_until = self._monotonic() + bounds.REFUSED_PAUSE_S
        for proposal in self._waiting:
            proposal.refused, proposal.exhausted = reason, exhausted

    def _place_again(self, placed: Iterable[Proposal], why: str) -> None:
        """Requeues proposals whose previous attempt has an unknown outcome."""
        waiting = set(self._waiting)
        again: list[Proposal] = []
        for proposal in placed:
            if not proposal.tries or proposal in waiting:
                continue
            if proposal.kind is Kind.SESSION_OPEN:
                # A duplicate could arrive after the session was used and closed. It would reopen the session without
                # its deduplication state, and retried commands would be applied twice.
                self.give_up(proposal, why)
            else:
                again.append(proposal)
        self.retried += len(again)
        self._put_first(again)

    def _batch(self) -> list[Proposal]:
        """Dequeues the next proposals that fit into one entry, discarding those that have already failed."""
        batch: list[Proposal] = []
        size = commands = 0
        apart = self._monotonic() < self._apart_until
        while self._waiting:
            proposal = self._waiting[0]
            size += proposal.size_bytes
            commands += proposal.count
            is_full = size > bounds.ENTRY_BYTES_MAX or commands > bounds.ENTRY_COMMANDS_MAX
            if batch and (is_full or (apart and self._frees(proposal) != self._frees(batch[0]))):
                break
            self._waiting.popleft()
            self._waiting_bytes -= proposal.size_bytes
            if not proposal.future.done():
                (batch if self._has_name(proposal) else self._held).append(proposal)
        return batch

    def _gathering(self, under_way: int, most: int) -> bool:
        """Returns whether to wait for more proposals (group commit), which is the case if the queue is small and enough
        entries are in flight. A response triggers the next driver iteration."""
        return under_way >= most and self._waiting_bytes < bounds.GROUP_BYTES

    def _append(self) -> None:
        log = self._core.log
        while (
            self._waiting
            and not self._gathering(log.last_index - log.commit, bounds.GROUP_ENTRIES)
            and (batch := self._batch())
        ):
            try:
                preface, frames = self._preface(), [frame for proposal in batch for frame in proposal.frames]
                self._core.propose(b"".join([preface, *frames] if preface else frames))  # avoids copying a single frame
            except ProposalDropped as error:
                self._put_first(batch)
                self._refuse(f"the leader is temporarily not accepting writes: {error.reason}", exhausted=error.over_limit)
                return
            self.entries += 1
            for proposal in batch:
                proposal.tries += 1

    def _forward(self, leader: int) -> None:
        while not self._gathering(self._forwards_under_way(), bounds.GROUP_FORWARDS) and (batch := self._batch()):
            commands = [command.unframed(frame) for proposal in batch for frame in proposal.frames]
            self._forward_number += 1
            if not self._send_frame(leader, encode_forward(commands, self._forward_number)):
                self._put_first(batch)
                self._refuse("the leader is unreachable from this node")
                return
            self.forwarded += len(commands)
            for proposal in batch:
                proposal.tries += 1
            self._forwards[self._forward_number] = _Forward(self._monotonic(), batch)
            while len(self._forwards) > bounds.FORWARDS_REMEMBERED_MAX:
                del self._forwards[next(iter(self._forwards))]
        self._await_room()

    def _forwards_under_way(self) -> int:
        """Discards completed forwards and returns the number that are still in flight."""
        for number in [at for at, forward in self._forwards.items() if forward.is_done]:
            del self._forwards[number]
        return len(self._forwards)

    def _await_room(self) -> None:
        """Schedules a driver iteration for when the oldest forward completes. Its outcome arrives through the log,
        usually in an iteration that has already processed the proposals."""
        if self._waiting and self._forwards and (self._awaited is None or self._awaited.done()):
            oldest = next(iter(self._forwards.values())).batch
            open_ones = (proposal.future for proposal in reversed(oldest) if not proposal.future.done())
            self._awaited = next(open_ones, oldest[-1].future)
            self._awaited.add_done_callback(lambda _outcome: self._wake())

    def take_forward(self, sender: int, forward: pb.Forward) -> None:
        """Appends the commands that a follower forwarded. Only a rejection gets a reply; the follower learns of success
        from the log."""
        reason, exhausted = self._quotas.refusal_of(forward.commands), True
        if not reason:
            try:
                self._core.propose(self._preface() + command.pack(forward.commands))
                self._core.hurry(sender)
                self.entries += 1
            except ProposalDropped as error:
                reason, exhausted = error.reason, error.over_limit
        if reason:
            self.dropped += 1
            answer = pb.ForwardDropped(number=forward.number, reason=reason, exhausted=exhausted)
            self._send_frame(sender, pb.PeerMessage(dropped=answer), urgent=True)

    def take_dropped(self, dropped: pb.ForwardDropped) -> None:
        """Handles the leader's rejection of a forward. The commands were definitely not appended, so the attempt does
        not count.

        If the leader is out of space, the commands fail, except for those that free space and were rejected only
        because of the others."""
        forward = self._forwards.pop(dropped.number, None)
        batch = forward.batch if forward is not None else []
        spared: set[Proposal] = set()
        if dropped.exhausted:
            self._apart_until = self._monotonic() + _APART_S
            spared = {proposal for proposal in batch if self._frees(proposal)}
            if len(spared) == len(batch):
                spared = set()
        for proposal in batch:
            proposal.tries -= 1
            proposal.refused, proposal.exhausted = f"the leader rejected the request: {dropped.reason}", dropped.exhausted
            if dropped.exhausted and not proposal.tries and proposal not in spared:
                self.give_up(proposal, "the leader is out of space")
        self._pause_until = self._monotonic() + bounds.REFUSED_PAUSE_S
        self._put_first([proposal for proposal in batch if not proposal.future.done()])

    def _frees(self, proposal: Proposal) -> bool:
        """Returns whether all commands of the proposal are accepted even when there is no free space."""
        return all(self._quotas.frees(proposal.kind, body) for body in proposal.contents)

    def named(self) -> list[Proposal]:
        with self._lock:
            return list(self._named.values())

    def _outstanding(self) -> list[Proposal]:
        """Returns all unresolved proposals."""
        self._take_new()
        unnamed = (each for each in chain(self._waiting, self._held) if not each.frames and not each.future.done())
        return [*unnamed, *self.named()]

    def abandon(self, why: str) -> None:
        """Fails all in-flight proposals with the given reason."""
        for proposal in self._outstanding():
            self.give_up(proposal, why)

    def _give_up_late(self, now: float) -> None:
        """Fails all proposals whose deadline has passed."""
        if now < self._soonest:
            return
        self._soonest = inf
        for proposal in self._outstanding():
            if proposal.deadline > now:
                self._soonest = min(self._soonest, proposal.deadline)
                continue
            if self._core.leader == NONE and not proposal.refused:
                proposal.refused = _NO_LEADER
            self.give_up(proposal)

    def sweep(self, now: float) -> None:
        """Fails timed-out proposals and resends forwards that appear to be lost. The driver calls it periodically. A
        leader has nothing to resend, because it appends to its own log."""
        self._take_new()
        self._give_up_late(now)
        if any(proposal.future.done() for proposal in chain(self._waiting, self._held)):
            # Without a leader nothing else removes them from the queues, and retrying clients would exhaust memory.
            self._held = [proposal for proposal in self._held if not proposal.future.done()]
            self._waiting = deque(proposal for proposal in self._waiting if not proposal.future.done())
            self._waiting_bytes = sum(proposal.size_bytes for proposal in self._waiting)
        if self._core.role is Role.LEADER or self._core.leader == NONE:
            return
        late: list[Proposal] = []
        while self._forwards:
            number, forward = next(iter(self._forwards.items()))
            if now - forward.at_s < self._admission.forward_retry_s and not forward.is_done:
                break
            del self._forwards[number]
            late += [proposal for proposal in forward.batch if not proposal.future.done()]
        if late:
            self._place_again(late, "the leader did not respond")


def _together(results: list[object]) -> object:
    """Combines the results of a batch of commands into one result.

    If all of them report an expired session, this entry applied none of them. If only some results are no longer
    retained, the other commands must not be applied again."""
    kinds = set(map(type, results))
    if SessionExpired not in kinds:
        return results
    if len(kinds) == 1:
        return results[0]
    unknown = OutcomeUnknown("the result is no longer retained: the write may have been applied")
    return [unknown if isinstance(result, SessionExpired) else result for result in results]
