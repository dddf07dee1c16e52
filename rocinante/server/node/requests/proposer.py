"""Has the commands of this node's clients committed, and completes their futures with the outcome.

Every command has a name, (session, seq), and the state machine applies each name at most once. So a command can be
placed in the log again if nobody knows whether the first try survives. A command without a client session gets its name
from the node's own session, the *gateway session*, when it is first placed.

A leader packs all waiting commands into one entry. A follower forwards them to the leader in one frame. A command that
cannot be placed waits until its deadline. One that was placed but not applied is placed again when the leader or the
term changes, or when a forward seems lost. A command that opens a session is not placed again: its client opens another
session.
"""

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

_NO_LEADER: Final = "there is no leader at the moment"
_APART_S: Final = 1.0
"""After the leader refused a command for want of space, this node assumes for this long that the leader has none."""


class _Forward(NamedTuple):
    """A frame that was sent to the leader."""

    at_s: float
    batch: list[Proposal]

    @property
    def is_done(self) -> bool:
        """Whether all commands have their outcome. It looks at the last one first, because that mostly gets its outcome
        last."""
        return all(proposal.future.done() for proposal in reversed(self.batch))


class Proposer:
    """See the module. Any thread may propose, the apply thread resolves, and only the driver's thread calls the other
    methods. Each holds the lock briefly."""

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
        """`wake` has the driver take a turn soon. `preface` returns the commands that this node, as the leader, puts
        before those of an entry."""
        self._core, self._admission, self._quotas = core, admission, quotas
        self._send_frame, self._wake, self._preface = send_frame, wake, preface
        self._chance, self._monotonic = around.chance, around.monotonic
        self._lock = threading.Lock()
        self._new: list[Proposal] = []
        """Proposals that came since the driver's last turn."""
        self._named: dict[tuple[int, int], Proposal] = {}
        """Proposals without an outcome, by their key. A command without a client session has none before it is
        placed."""
        self.gateway = Gateway(self._chance)
        self.open = self.open_bytes = 0
        """The number and size of the commands without an outcome, which are limited."""
        self._waiting: deque[Proposal] = deque()
        """Proposals that are to be placed. Some may have been given up."""
        self._waiting_bytes = 0
        self._held: list[Proposal] = []
        """Proposals that wait for the gateway session."""
        self._soonest = inf
        """No command is late before this time."""
        self._forwards: dict[int, _Forward] = {}
        """Forwards by their number, the oldest first."""
        self._forward_number = self._chance.getrandbits(48)
        """Begins at a random number, so that a refusal for an earlier run of this node is not taken for one of this
        run."""
        self._awaited: Future[Outcome] | None = None
        """The outcome that makes room for another forward, if further proposals wait for that."""
        self._place = (0, NONE)
        """The (term, leader) to which the outstanding proposals were given."""
        self._pause_until = 0.0
        """No proposal is placed before this time after a refusal. Otherwise leader and follower would send the same
        proposals back and forth."""
        self._apart_until = 0.0
        """Until this time, the leader has no space. Commands that free some are sent to it in frames of their own,
        because it refuses a frame with any command that needs space."""
        self.entries = self.forwarded = self.retried = self.dropped = self.refused = self.resolved = self.unknown = 0

    # --- on any thread

    def propose(
        self,
        kind: Kind,
        bodies: Sequence[bytes],
        session: SessionRef | None = None,
        timeout_s: float | None = None,
        *,
        is_several: bool = False,
    ) -> Future[Outcome]:
        """As `NodePort.propose`, or as `propose_together`, if `is_several`. The commands are in one entry."""
        deadline = self._admission.admit(timeout_s)
        for body in bodies:
            self._quotas.check(kind, body)
        return self.add(Proposal(kind, bodies, deadline, is_several), session)

    def propose_own(self, kind: Kind, body: bytes) -> Future[Outcome]:
        """A command of the node itself: no quota stops it."""
        return self.add(Proposal(kind, (body,), self._admission.admit()))

    def add(self, proposal: Proposal, session: SessionRef | None = None) -> Future[Outcome]:
        """Passes a proposal to the driver. Raises ResourceExhausted if too many commands have no outcome.

        If a client retries a command while the first try has no outcome, it gets the future of the first try.
        """
        most, size = self._admission.config.limits, FRAME_BYTES * proposal.count + sum(map(len, proposal.contents))
        with self._lock:
            if session is not None and (known := self._named.get((session.session, session.seq))):
                return known.future
            is_full = self.open + proposal.count > most.ingress_proposals
            if is_full or (self.open and self.open_bytes + size > most.ingress_bytes):
                self.refused += 1
                raise ResourceExhausted(
                    f"too many requests wait ({self.open}, {self.open_bytes} bytes); try again in a short while"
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
        """Makes room for other commands, since this one has its outcome. Called with the lock."""
        self.open -= proposal.count
        self.open_bytes -= proposal.size_bytes
        if proposal.frames:
            del self._named[proposal.key]
            if proposal.key[0] == self.gateway.session:
                self.gateway.outstanding.pop(proposal.key[1], None)

    def resolve(self, index: int, term: int, outcomes: Iterable[tuple[int, int, Made]]) -> None:
        """Called when the entry at `index` was applied. `outcomes` has (session, seq, outcome) for each of its
        commands."""
        if not self._named:  # as on most followers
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
                if proposal.is_several:  # the others follow it in the same entry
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
        """Handles a command whose session had ended, or whose outcome is no longer kept. If it was tried only once, it
        was certainly not applied, and is tried again under a new name. If it was tried more than once, the first try
        may have been applied: this node may have got a snapshot instead of that entry."""
        if proposal.tries != 1:
            self.unknown += 1
            fail(proposal.future, OutcomeUnknown("the session ended meanwhile: the write may have happened"))
            return
        if proposal.key[0] == self.gateway.session:
            self._end(self.gateway)
        again = Proposal(proposal.kind, proposal.contents, proposal.deadline, proposal.is_several)
        again.future = proposal.future
        try:
            self.add(again)
        except ResourceExhausted as error:
            fail(again.future, error)

    def give_up(self, proposal: Proposal, why: str = "time is up") -> None:
        """Ends a request because its time is up, or because the node stops or is switched off."""
        with self._lock:
            if proposal.future.done() or (proposal.frames and proposal.key not in self._named):
                return
            self._forget(proposal)
        if proposal.tries:
            self.unknown += 1
            unsure = f"{why}: the write may still happen; retry it with a client session to be sure"
            fail(proposal.future, OutcomeUnknown(unsure))
        elif proposal.exhausted:
            fail(proposal.future, ResourceExhausted(proposal.refused))
        else:
            fail(proposal.future, Unavailable(proposal.refused or f"{why}: it was not proposed"))

    # --- the gateway session

    def _has_name(self, proposal: Proposal) -> bool:
        """Gives a command its name if it has none. Returns False while the gateway session is not open."""
        if proposal.frames:
            return True
        with self._lock:
            if self.gateway.is_open:
                self.gateway.name(proposal)
                self._named[proposal.key] = proposal
            return self.gateway.is_open

    def _open_gateway(self) -> None:
        """Opens the gateway session. Called while a leader is known."""
        gateway = self.gateway

        def opened(future: Future[Outcome]) -> None:
            gateway.is_opening, gateway.is_open = False, future.exception() is None
            if isinstance(future.exception(), OutcomeUnknown):
                self._end(gateway)  # nobody knows whether it was opened
            self._wake()

        opening = Proposal(Kind.SESSION_OPEN, (b"",), self._admission.deadline())
        try:
            future = self.add(opening, SessionRef(gateway.session, 0))
        except ResourceExhausted:
            return  # the next turn tries again
        gateway.is_opening = True
        future.add_done_callback(opened)

    def _end(self, gateway: Gateway) -> None:
        """Begins a new gateway session, unless this one has been replaced already."""
        with self._lock:
            if gateway is self.gateway:
                self.gateway = Gateway(self._chance)

    # --- placing

    @property
    def unplaced(self) -> int:
        """The number of proposals that were not placed in a log."""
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
        """Places the waiting proposals."""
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
        """Keeps the proposals waiting, and pauses. Without the pause, each new request would go through all waiting
        ones again."""
        self._pause_until = self._monotonic() + bounds.REFUSED_PAUSE_S
        for proposal in self._waiting:
            proposal.refused, proposal.exhausted = reason, exhausted

    def _place_again(self, placed: Iterable[Proposal], why: str) -> None:
        """Places proposals again, because nobody knows whether their first try survives."""
        waiting = set(self._waiting)
        again: list[Proposal] = []
        for proposal in placed:
            if not proposal.tries or proposal in waiting:
                continue
            if proposal.kind is Kind.SESSION_OPEN:
                # A second copy may arrive after the session was used and closed. It would open the session again
                # without its memory, and repeated commands would be carried out twice.
                self.give_up(proposal, why)
            else:
                again.append(proposal)
        self.retried += len(again)
        self._put_first(again)

    def _batch(self) -> list[Proposal]:
        """The next proposals that fit into one entry. It drops those that were given up meanwhile."""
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
        """Group commit: with enough entries on their way, a small amount waits for more. An answer brings the next
        turn."""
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
                self._core.propose(b"".join([preface, *frames] if preface else frames))  # a single frame is not copied
            except ProposalDropped as error:
                self._put_first(batch)
                self._refuse(f"the leader takes no writes at the moment: {error.reason}", exhausted=error.over_limit)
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
                self._refuse("the leader cannot be reached from this node")
                return
            self.forwarded += len(commands)
            for proposal in batch:
                proposal.tries += 1
            self._forwards[self._forward_number] = _Forward(self._monotonic(), batch)
            while len(self._forwards) > bounds.FORWARDS_REMEMBERED_MAX:
                del self._forwards[next(iter(self._forwards))]
        self._await_room()

    def _forwards_under_way(self) -> int:
        """The number of forwards without an outcome."""
        for number in [at for at, forward in self._forwards.items() if forward.is_done]:
            del self._forwards[number]
        return len(self._forwards)

    def _await_room(self) -> None:
        """Has the driver take another turn when the oldest forward is done. Its outcome comes with the log, and mostly
        in a turn that has looked at the proposals before."""
        if self._waiting and self._forwards and (self._awaited is None or self._awaited.done()):
            oldest = next(iter(self._forwards.values())).batch
            open_ones = (proposal.future for proposal in reversed(oldest) if not proposal.future.done())
            self._awaited = next(open_ones, oldest[-1].future)
            self._awaited.add_done_callback(lambda _outcome: self._wake())

    def take_forward(self, sender: int, forward: pb.Forward) -> None:
        """Puts the forwarded commands of a follower into the log. The log itself is the answer; only a refusal gets a
        message."""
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
        """Handles a refusal of the leader. The commands were certainly not appended, so the try does not count. If the
        leader has no space, they fail, except for commands that free space and were refused because of the others."""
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
            proposal.refused, proposal.exhausted = f"the leader refused it: {dropped.reason}", dropped.exhausted
            if dropped.exhausted and not proposal.tries and proposal not in spared:
                self.give_up(proposal, "the leader has no space")
        self._pause_until = self._monotonic() + bounds.REFUSED_PAUSE_S
        self._put_first([proposal for proposal in batch if not proposal.future.done()])

    def _frees(self, proposal: Proposal) -> bool:
        """Whether the commands are accepted without free space."""
        return all(self._quotas.frees(proposal.kind, body) for body in proposal.contents)

    def named(self) -> list[Proposal]:
        with self._lock:
            return list(self._named.values())

    def _outstanding(self) -> list[Proposal]:
        """All proposals without an outcome."""
        self._take_new()
        unnamed = (each for each in chain(self._waiting, self._held) if not each.frames and not each.future.done())
        return [*unnamed, *self.named()]

    def abandon(self, why: str) -> None:
        """Ends all requests in flight with an error."""
        for proposal in self._outstanding():
            self.give_up(proposal, why)

    def _give_up_late(self, now: float) -> None:
        """Gives up all requests whose time is up."""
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
        """Called now and then. Gives up late requests, and sends forwards again that seem lost. (On a leader, nothing
        gets lost in its own log.)"""
        self._take_new()
        self._give_up_late(now)
        if any(proposal.future.done() for proposal in chain(self._waiting, self._held)):
            # Without a leader, nothing else takes them from the queues, and clients that retry would fill the memory.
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
            self._place_again(late, "the leader did not answer")


def _together(results: list[object]) -> object:
    """The result of several commands. If the session was unknown to all, none was carried out by this entry. If only
    some of their results are no longer kept, the others must not be carried out again."""
    kinds = set(map(type, results))
    if SessionExpired not in kinds:
        return results
    if len(kinds) == 1:
        return results[0]
    unknown = OutcomeUnknown("its result is no longer kept: the write may have happened")
    return [unknown if isinstance(result, SessionExpired) else result for result in results]
