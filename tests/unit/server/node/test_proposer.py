"""Tests the outcomes that clients get for proposals that are retried, rejected or lost
(server/node/requests/proposer.py)."""

from __future__ import annotations

import gc
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, cast
from weakref import ref

import pytest

from rocinante.config.model import IngressLimits, Timers
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, SessionExpired, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import ProposalDropped
from rocinante.server.interfaces import SessionRef
from rocinante.server.node import bounds
from rocinante.server.node.requests.admission import Admission, Proposal
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.quotas import Quotas
from rocinante.server.node.requests.read_index import AppliedIndex
from rocinante.server.peers.codec import Encoded
from rocinante.state import command
from rocinante.state.command import Kind, Made, unframed
from tests.fuzz.manual_node import CONFIG
from tests.unit.raft.harness import Cluster

LIMITS = IngressLimits(ingress_proposals=100)


class OnlyDeletes:
    """Fake quotas of a node that is out of space and accepts only deletes."""

    def check(self, kind: Kind, body: bytes) -> None:
        return

    def refusal_of(self, commands: Iterable[bytes]) -> str:
        kinds = {command.decode(encoded).kind for encoded in commands}
        return "" if kinds == {Kind.KV_DELETE} else "the disk is nearly full"

    def frees(self, kind: int, body: object) -> bool:
        return kind == Kind.KV_DELETE


class Waiting:
    """A proposer on node 1 of a three-node in-memory cluster. The node can be the leader or a follower."""

    def __init__(self, leader: int | None = 1) -> None:
        self.cluster = Cluster([1, 2, 3])
        if leader is not None:
            self.cluster.elect(leader)
        self.core = self.cluster.nodes[1].raft
        admission, quotas = Admission(replace(CONFIG, limits=LIMITS)), cast(Quotas, OnlyDeletes())
        self.frames: list[tuple[int, pb.PeerMessage]] = []
        self.proposer = Proposer(self.core, admission, quotas, self._send, lambda: None)
        self.proposer.gateway.is_open = True

    def hand_over(self, to: int) -> None:
        """Transfers leadership to another node, which starts a new term."""
        leader = self.cluster.leader
        assert leader is not None
        leader.raft.transfer(to)
        self.cluster.stabilize()

    def _send(self, to: int, frame: pb.PeerMessage | Encoded, *, urgent: bool = False) -> bool:
        if isinstance(frame, Encoded):
            (frame,) = pb.PeerBatch.FromString(b"".join(frame.parts)).messages
        self.frames.append((to, frame))
        return True

    def add(self, *, session: SessionRef | None = None, kind: Kind = Kind.KV_PUT, count: int = 1) -> Proposal:
        """Enqueues a proposal, or a batch of commands if `count` is greater than 1."""
        proposal = Proposal(kind, [b"body"] * count, time.monotonic() + 60, is_several=count > 1)
        self.proposer.add(proposal, session)
        self.take()
        return proposal

    def take(self) -> list[Proposal]:
        """Drains and returns the queued proposals, as the driver does."""
        proposals = self.proposer._new
        self.proposer._take_new()
        return proposals


def commands(*proposals: Proposal) -> list[bytes]:
    """Returns the commands of the proposals as they are encoded in a forwarded request."""
    return [bytes(unframed(frame)) for proposal in proposals for frame in proposal.frames]


def test_forward_retry_interval_follows_election_timeout() -> None:
    waiting = Waiting(leader=2)
    admission = waiting.proposer._admission
    admission.config = replace(admission.config, timers=Timers(heartbeat_ms=2_000, election_ms=20_000))
    proposal = waiting.add()
    before_s = time.monotonic()
    waiting.proposer.run()
    for now_s, tries in ((before_s + 19, 1), (time.monotonic() + 21, 2)):
        waiting.proposer.sweep(now_s)
        waiting.proposer.run()
        assert proposal.tries == tries


def test_what_was_never_tried_has_certainly_not_happened() -> None:
    waiting = Waiting()
    proposal = waiting.add()
    waiting.proposer.give_up(proposal)
    assert isinstance(proposal.future.exception(0), Unavailable)


def test_without_a_leader_the_answer_says_so_also_when_the_time_was_up_at_once() -> None:
    waiting = Waiting(leader=None)
    proposal = waiting.add()
    waiting.proposer.sweep(proposal.deadline)
    error = proposal.future.exception(0)
    assert isinstance(error, Unavailable)
    assert "no leader" in error.message


def test_what_was_tried_may_have_happened() -> None:
    waiting = Waiting()
    proposal = waiting.add()
    waiting.proposer.run()
    assert proposal.tries == 1
    waiting.proposer.give_up(proposal)
    assert isinstance(proposal.future.exception(0), OutcomeUnknown)


@pytest.mark.parametrize("leader", [1, 2])
def test_a_change_of_leader_is_no_answer_but_another_try(leader: int) -> None:
    waiting = Waiting(leader)
    proposal = waiting.add()
    waiting.proposer.run()
    waiting.hand_over(3)
    waiting.proposer.run()
    assert not proposal.future.done()
    assert proposal.tries == 2
    assert waiting.frames[-1][0] == 3
    assert list(waiting.frames[-1][1].forward.commands) == commands(proposal)


def test_what_has_no_outcome_for_long_goes_again_and_nothing_else() -> None:
    """This holds even if another command of the same frame was aborted earlier."""
    waiting = Waiting(leader=2)
    lost, given_up = waiting.add(), waiting.add()
    waiting.proposer.run()
    waiting.proposer.give_up(given_up)
    between_s = time.monotonic()
    later = waiting.add()
    waiting.proposer.run()
    waiting.proposer.sweep(between_s + bounds.FORWARD_RETRY_S)
    waiting.proposer.run()
    forwards = [list(frame.forward.commands) for _, frame in waiting.frames]
    assert forwards == [commands(lost, given_up), commands(later), commands(lost)]


def test_a_forwarded_write_with_its_outcome_takes_no_memory() -> None:
    waiting = Waiting(leader=2)
    outcome = ref(waiting.add().future)
    waiting.proposer.run()
    waiting.proposer.give_up(waiting.proposer.named()[0])
    waiting.proposer.sweep(time.monotonic())
    gc.collect()
    assert outcome() is None


def test_who_waits_cannot_cancel_what_a_thread_of_the_node_completes() -> None:
    waiting = Waiting()
    proposal = waiting.add()
    waiting.proposer.run()
    assert not proposal.future.cancel()
    waiting.proposer.resolve(7, 1, [(*proposal.key, None)])
    assert proposal.future.result(0).index == 7


def test_what_came_together_has_one_outcome_with_the_result_of_each() -> None:
    waiting = Waiting(leader=2)
    first, alone = waiting.add(count=3), waiting.add()
    waiting.proposer.run()
    (forward,) = [frame.forward for _, frame in waiting.frames]
    named = [command.decode(encoded)[1:3] for encoded in forward.commands]
    session, seq = first.key
    assert named == [(session, seq + at) for at in range(4)]
    refused = InvalidArgument("key", "is too long")
    results: tuple[Made, ...] = (1, refused, 3, 4)
    waiting.proposer.resolve(7, 1, [(*name, result) for name, result in zip(named, results, strict=True)])
    assert first.future.result(0) == (7, 1, [1, refused, 3])
    assert alone.future.result(0) == (7, 1, 4)
    assert not waiting.proposer.gateway.outstanding
    assert (waiting.proposer.open, waiting.proposer.open_bytes) == (0, 0)


def test_what_came_together_goes_again_only_if_none_of_it_was_carried_out() -> None:
    waiting = Waiting()
    gone = SessionExpired("unknown session")
    outcomes: tuple[list[Made], ...] = ([gone, 2, 3], [gone, gone, gone])
    for results in outcomes:
        proposal = waiting.add(count=3)
        waiting.proposer.run()
        session, seq = proposal.key
        waiting.proposer.resolve(7, 1, [(session, seq + at, each) for at, each in enumerate(results)])
        if results[1] is gone:
            (renamed,) = waiting.take()
            assert (renamed.count, renamed.future, renamed.frames) == (3, proposal.future, ())
        else:
            outcome: Any = proposal.future.result(0)
            assert (type(outcome.result[0]), outcome.result[1:]) == (OutcomeUnknown, [2, 3])


def test_what_came_together_and_does_not_fit_leaves_nothing_behind() -> None:
    waiting = Waiting()
    with pytest.raises(ResourceExhausted):
        waiting.add(count=101)
    assert (waiting.proposer.open, waiting.proposer.open_bytes) == (0, 0)
    waiting.add(count=100)


def test_a_refusal_takes_back_only_the_try_that_was_refused() -> None:
    """The command from the other attempt may be in the log."""
    waiting = Waiting(leader=2)
    proposal = waiting.add()
    waiting.proposer.run()
    waiting.hand_over(3)
    waiting.proposer.run()
    number = waiting.frames[-1][1].forward.number
    waiting.proposer.take_dropped(pb.ForwardDropped(number=number, reason="full", exhausted=True))
    assert proposal.tries == 1
    waiting.proposer.give_up(proposal)
    assert isinstance(proposal.future.exception(0), OutcomeUnknown)


def test_what_frees_room_is_not_refused_with_what_needs_some() -> None:
    """The leader rejects a frame as a whole, so the delete must be resent without the put."""
    waiting = Waiting(leader=2)
    put, delete = waiting.add(), waiting.add(kind=Kind.KV_DELETE)
    waiting.proposer.run()
    forward = waiting.frames[-1][1].forward
    assert len(forward.commands) == 2
    waiting.proposer.take_dropped(pb.ForwardDropped(number=forward.number, reason="full", exhausted=True))
    assert isinstance(put.future.exception(0), ResourceExhausted)
    more = waiting.add()
    while not delete.tries:  # backoff after a rejection
        waiting.proposer.run()
    forwards = [list(frame.forward.commands) for _, frame in waiting.frames[1:]]
    assert forwards == [commands(delete), commands(more)]
    assert not delete.future.done()


@pytest.mark.parametrize("over_limit", [False, True])
def test_status_of_dropped_proposal_does_not_depend_on_its_text(
    over_limit: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def drop(_core: Raft, _data: bytes) -> None:
        raise ProposalDropped("busy" if over_limit else "some bytes", over_limit=over_limit)

    waiting = Waiting(leader=1)
    monkeypatch.setattr(Raft, "propose", drop)
    proposal = waiting.add()
    waiting.proposer.run()
    waiting.proposer.give_up(proposal)
    assert isinstance(proposal.future.exception(0), ResourceExhausted if over_limit else Unavailable)
    waiting.proposer.take_forward(2, pb.Forward(commands=[command.encode(Kind.KV_DELETE, 5, 1, 0, b"")], number=1))
    assert waiting.frames[-1][1].dropped.exhausted is over_limit


def test_uncommitted_bytes_limit_is_reported_as_over_limit() -> None:
    core = Waiting(leader=1).core
    core.propose(b"first")
    with pytest.raises(ProposalDropped) as dropped:
        core.propose(bytes(core.options.max_uncommitted_bytes))
    assert dropped.value.over_limit


def test_a_leader_without_room_takes_what_frees_some() -> None:
    waiting = Waiting(leader=1)
    put, delete = (command.encode(kind, 5, 1, 0, b"") for kind in (Kind.KV_PUT, Kind.KV_DELETE))
    before = waiting.core.log.last_index
    waiting.proposer.take_forward(2, pb.Forward(commands=[put, delete], number=1))
    assert (waiting.frames[-1][1].dropped.number, waiting.core.log.last_index) == (1, before)
    waiting.proposer.take_forward(2, pb.Forward(commands=[delete], number=2))
    assert waiting.core.log.last_index == before + 1


@pytest.mark.parametrize(("tries", "again"), [(1, True), (2, False)])
def test_a_command_of_an_ended_gateway_session_gets_a_new_name_only_if_it_was_tried_once(
    tries: int, again: bool
) -> None:
    """After two attempts, the first may have been applied before the session expired."""
    waiting = Waiting()
    proposal = waiting.add()
    waiting.proposer.run()
    proposal.tries = tries
    waiting.proposer.resolve(7, 1, [(*proposal.key, SessionExpired("session expired"))])
    assert bool(waiting.take()) is again
    if not again:
        assert isinstance(proposal.future.exception(0), OutcomeUnknown)


@pytest.mark.parametrize("leader", [1, 2])
def test_a_session_is_opened_under_its_id_once_at_most(leader: int) -> None:
    """A second OPEN could arrive after the session was used and closed, and a duplicate command would then count as
    new."""
    waiting = Waiting(leader)
    proposal = waiting.add(session=SessionRef(5, 0), kind=Kind.SESSION_OPEN)
    waiting.proposer.run()
    placed = len(waiting.frames), waiting.core.log.last_index
    waiting.hand_over(3)
    waiting.proposer.run()
    assert isinstance(proposal.future.exception(0), OutcomeUnknown)
    assert waiting.frames[placed[0] :] == []
    assert not waiting.proposer.named()


def test_an_opening_that_was_refused_is_tried_again() -> None:
    """A rejected OPEN is not in any log, so the retry cannot be a duplicate."""
    waiting = Waiting(leader=2)
    proposal = waiting.add(session=SessionRef(5, 0), kind=Kind.SESSION_OPEN)
    waiting.proposer.run()
    number = waiting.frames[-1][1].forward.number
    waiting.proposer.take_dropped(pb.ForwardDropped(number=number, reason="rotating"))
    waiting.hand_over(3)
    waiting.proposer.run()
    assert waiting.frames[-1][0] == 3
    assert list(waiting.frames[-1][1].forward.commands) == commands(proposal)


@pytest.mark.parametrize("outcome", [None, OutcomeUnknown("the leader changed")], ids=["opened", "unknown"])
def test_a_command_gets_its_name_when_the_gateway_session_is_open(outcome: OutcomeUnknown | None) -> None:
    """If it is unknown whether the session was opened, the node opens another one."""
    waiting = Waiting(leader=2)
    gateway = waiting.proposer.gateway
    gateway.is_open = False
    proposal = waiting.add()
    waiting.proposer.run()
    (opening,) = waiting.take()
    assert (opening.kind, opening.key, proposal.frames) == (Kind.SESSION_OPEN, (gateway.session, 0), ())
    waiting.proposer.run()
    waiting.proposer.resolve(7, 1, [(*opening.key, outcome)])
    waiting.proposer.run()
    assert (waiting.proposer.gateway is gateway) is (outcome is None)
    assert proposal.key == ((gateway.session, 1) if outcome is None else (0, 0))
    assert proposal.tries == (outcome is None)


@pytest.mark.parametrize(("tries", "told"), [(1, SessionExpired), (2, OutcomeUnknown)])
def test_a_clients_own_session_is_never_renamed(tries: int, told: type[Exception]) -> None:
    """`SessionExpired` guarantees that the write was not applied, so the client can retry it in another session."""
    waiting = Waiting()
    proposal = waiting.add(session=SessionRef(5, 1, 1))
    proposal.tries = tries
    waiting.proposer.resolve(7, 1, [(5, 1, SessionExpired("session expired"))])
    assert not waiting.take()
    assert type(proposal.future.exception(0)) is told


def test_a_read_waits_until_its_point_is_applied() -> None:
    applied = AppliedIndex(4)
    read = applied.wait(5, time.monotonic() + 60)
    applied.advance(4)
    assert not read.done()
    applied.advance(5)
    assert read.result(0) == (5, 0)
