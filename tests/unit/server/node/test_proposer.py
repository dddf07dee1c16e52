"""Tests the outcomes that clients get for proposals that are retried, rejected or lost
(server/node/requests/proposer.py)."""

import gc
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, cast
from weakref import ref

import pytest

from rocinante.config.model import IngressLimits, TimerOptions
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, SessionExpired, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import ProposalDropped
from rocinante.server.interfaces import SessionRequestId
from rocinante.server.node import constants
from rocinante.server.node.requests.admission import AdmissionControl, Proposal
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.server.node.requests.read_index import AppliedIndexTracker
from rocinante.server.peers.codec import EncodedMessage
from rocinante.state import command
from rocinante.state.command import CommandKind, CommandResult, strip_length_prefix
from tests.fuzz.manual_node import CONFIG
from tests.unit.raft.harness import InMemoryCluster

LIMITS = IngressLimits(ingress_proposals=100)


class DeleteOnlyQuotas:
    """Fake quotas of a node that is out of space and accepts only deletes."""

    def check_command(self, kind: CommandKind, body: bytes) -> None:
        return

    def has_flow_capacity(self, size_bytes: int) -> bool:
        return True

    def check_forwarded_commands(self, commands: Iterable[bytes]) -> str:
        kinds = {command.decode_command(encoded).kind for encoded in commands}
        return "" if kinds == {CommandKind.KV_DELETE} else "the disk is nearly full"

    def is_exempt_from_quota(self, kind: int, body: object) -> bool:
        return kind == CommandKind.KV_DELETE


class ProposerHarness:
    """A proposer on node 1 of a three-node in-memory cluster. The node can be the leader or a follower."""

    def __init__(self, leader: int | None = 1) -> None:
        self.cluster = InMemoryCluster([1, 2, 3])
        if leader is not None:
            self.cluster.elect(leader)
        self.core = self.cluster.nodes[1].raft
        admission, quotas = AdmissionControl(replace(CONFIG, limits=LIMITS)), cast(QuotaManager, DeleteOnlyQuotas())
        self.frames: list[tuple[int, pb.PeerMessage]] = []
        self.proposer = Proposer(self.core, admission, quotas, self._send, lambda: None)
        self.proposer.node_session.is_open = True

    def transfer_leadership(self, to: int) -> None:
        """Transfers leadership to another node, which starts a new term."""
        leader = self.cluster.leader
        assert leader is not None
        leader.raft.transfer_leadership(to)
        self.cluster.stabilize()

    def _send(self, to: int, frame: pb.PeerMessage | EncodedMessage, *, urgent: bool = False) -> bool:
        if isinstance(frame, EncodedMessage):
            (frame,) = pb.PeerBatch.FromString(b"".join(frame.parts)).messages
        self.frames.append((to, frame))
        return True

    def add(
        self, *, session: SessionRequestId | None = None, kind: CommandKind = CommandKind.KV_PUT, count: int = 1
    ) -> Proposal:
        """Enqueues a proposal, or a batch of commands if `count` is greater than 1."""
        proposal = Proposal(kind, [b"body"] * count, time.monotonic() + 60, is_batch=count > 1)
        self.proposer.enqueue(proposal, session)
        self.drain()
        return proposal

    def drain(self) -> list[Proposal]:
        """Drains and returns the queued proposals, as the driver does."""
        proposals = self.proposer._incoming
        self.proposer._drain_incoming_proposals()
        return proposals


def encoded_commands(*proposals: Proposal) -> list[bytes]:
    """Returns the commands of the proposals as they are encoded in a forwarded request."""
    return [bytes(strip_length_prefix(frame)) for proposal in proposals for frame in proposal.frames]


def test_forward_retry_interval_follows_election_timeout() -> None:
    harness = ProposerHarness(leader=2)
    admission = harness.proposer._admission
    admission.config = replace(admission.config, timers=TimerOptions(heartbeat_ms=2_000, election_ms=20_000))
    proposal = harness.add()
    before_s = time.monotonic()
    harness.proposer.process_queue()
    for now_s, attempts in ((before_s + 19, 1), (time.monotonic() + 21, 2)):
        harness.proposer.expire_and_resend(now_s)
        harness.proposer.process_queue()
        assert proposal.attempts == attempts


def test_unsent_proposal_fails_with_unavailable() -> None:
    harness = ProposerHarness()
    proposal = harness.add()
    harness.proposer.abort_proposal(proposal)
    assert isinstance(proposal.future.exception(0), Unavailable)


def test_proposal_timeout_without_leader_fails_with_no_leader_error() -> None:
    harness = ProposerHarness(leader=None)
    proposal = harness.add()
    harness.proposer.expire_and_resend(proposal.deadline)
    error = proposal.future.exception(0)
    assert isinstance(error, Unavailable)
    assert "no leader" in error.message


def test_sent_proposal_fails_with_outcome_unknown() -> None:
    harness = ProposerHarness()
    proposal = harness.add()
    harness.proposer.process_queue()
    assert proposal.attempts == 1
    harness.proposer.abort_proposal(proposal)
    assert isinstance(proposal.future.exception(0), OutcomeUnknown)


@pytest.mark.parametrize("leader", [1, 2])
def test_leader_change_resends_proposal(leader: int) -> None:
    harness = ProposerHarness(leader)
    proposal = harness.add()
    harness.proposer.process_queue()
    harness.transfer_leadership(3)
    harness.proposer.process_queue()
    assert not proposal.future.done()
    assert proposal.attempts == 2
    assert harness.frames[-1][0] == 3
    assert list(harness.frames[-1][1].forward.commands) == encoded_commands(proposal)


def test_only_overdue_proposals_are_resent() -> None:
    """This holds even if another command of the same frame was aborted earlier."""
    harness = ProposerHarness(leader=2)
    lost, aborted = harness.add(), harness.add()
    harness.proposer.process_queue()
    harness.proposer.abort_proposal(aborted)
    between_s = time.monotonic()
    later = harness.add()
    harness.proposer.process_queue()
    harness.proposer.expire_and_resend(between_s + constants.FORWARD_RETRY_S)
    harness.proposer.process_queue()
    forwards = [list(frame.forward.commands) for _, frame in harness.frames]
    assert forwards == [encoded_commands(lost, aborted), encoded_commands(later), encoded_commands(lost)]


def test_finished_forwarded_proposal_is_freed() -> None:
    harness = ProposerHarness(leader=2)
    outcome = ref(harness.add().future)
    harness.proposer.process_queue()
    harness.proposer.abort_proposal(harness.proposer.proposals_with_request_id()[0])
    harness.proposer.expire_and_resend(time.monotonic())
    gc.collect()
    assert outcome() is None


def test_client_cannot_cancel_proposal_future() -> None:
    harness = ProposerHarness()
    proposal = harness.add()
    harness.proposer.process_queue()
    assert not proposal.future.cancel()
    harness.proposer.resolve(7, 1, [(*proposal.request_id, None)])
    assert proposal.future.result(0).index == 7


def test_batch_resolves_with_result_per_command() -> None:
    harness = ProposerHarness(leader=2)
    first, single = harness.add(count=3), harness.add()
    harness.proposer.process_queue()
    (forward,) = [frame.forward for _, frame in harness.frames]
    request_ids = [command.decode_command(encoded)[1:3] for encoded in forward.commands]
    session, seq = first.request_id
    assert request_ids == [(session, seq + offset) for offset in range(4)]
    rejection = InvalidArgument("key", "is too long")
    results: tuple[CommandResult, ...] = (1, rejection, 3, 4)
    harness.proposer.resolve(
        7, 1, [(*request_id, result) for request_id, result in zip(request_ids, results, strict=True)]
    )
    assert first.future.result(0) == (7, 1, [1, rejection, 3])
    assert single.future.result(0) == (7, 1, 4)
    assert not harness.proposer.node_session.outstanding
    assert (harness.proposer.pending_count, harness.proposer.pending_bytes) == (0, 0)


def test_batch_is_retried_only_if_nothing_applied() -> None:
    harness = ProposerHarness()
    expired = SessionExpired("unknown session")
    outcomes: tuple[list[CommandResult], ...] = ([expired, 2, 3], [expired, expired, expired])
    for results in outcomes:
        proposal = harness.add(count=3)
        harness.proposer.process_queue()
        session, seq = proposal.request_id
        harness.proposer.resolve(7, 1, [(session, seq + offset, result) for offset, result in enumerate(results)])
        if results[1] is expired:
            (retried,) = harness.drain()
            assert (retried.command_count, retried.future, retried.frames) == (3, proposal.future, ())
        else:
            outcome: Any = proposal.future.result(0)
            assert (type(outcome.result[0]), outcome.result[1:]) == (OutcomeUnknown, [2, 3])


def test_oversized_batch_leaves_no_pending_state() -> None:
    harness = ProposerHarness()
    with pytest.raises(ResourceExhausted):
        harness.add(count=101)
    assert (harness.proposer.pending_count, harness.proposer.pending_bytes) == (0, 0)
    harness.add(count=100)


def test_outcome_stays_unknown_if_only_resent_proposal_is_rejected() -> None:
    """The command from the other attempt may be in the log."""
    harness = ProposerHarness(leader=2)
    proposal = harness.add()
    harness.proposer.process_queue()
    harness.transfer_leadership(3)
    harness.proposer.process_queue()
    number = harness.frames[-1][1].forward.number
    harness.proposer.handle_forward_rejection(pb.ForwardDropped(number=number, reason="full", exhausted=True))
    assert proposal.attempts == 1
    harness.proposer.abort_proposal(proposal)
    assert isinstance(proposal.future.exception(0), OutcomeUnknown)


def test_delete_batched_with_over_quota_put_is_resent_alone() -> None:
    """The leader rejects a frame as a whole, so the delete must be resent without the put."""
    harness = ProposerHarness(leader=2)
    put, delete = harness.add(), harness.add(kind=CommandKind.KV_DELETE)
    harness.proposer.process_queue()
    forward = harness.frames[-1][1].forward
    assert len(forward.commands) == 2
    harness.proposer.handle_forward_rejection(pb.ForwardDropped(number=forward.number, reason="full", exhausted=True))
    assert isinstance(put.future.exception(0), ResourceExhausted)
    next_put = harness.add()
    while not delete.attempts:  # backoff after a rejection
        harness.proposer.process_queue()
    forwards = [list(frame.forward.commands) for _, frame in harness.frames[1:]]
    assert forwards == [encoded_commands(delete), encoded_commands(next_put)]
    assert not delete.future.done()


@pytest.mark.parametrize("over_limit", [False, True])
def test_dropped_proposal_error_code_does_not_depend_on_message_text(
    over_limit: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def drop(_core: Raft, _data: bytes) -> None:
        raise ProposalDropped("busy" if over_limit else "some bytes", over_limit=over_limit)

    harness = ProposerHarness(leader=1)
    monkeypatch.setattr(Raft, "propose", drop)
    proposal = harness.add()
    harness.proposer.process_queue()
    harness.proposer.abort_proposal(proposal)
    assert isinstance(proposal.future.exception(0), ResourceExhausted if over_limit else Unavailable)
    harness.proposer.handle_forwarded_commands(
        2, pb.Forward(commands=[command.encode_command(CommandKind.KV_DELETE, 5, 1, 0, b"")], number=1)
    )
    assert harness.frames[-1][1].dropped.exhausted is over_limit


def test_proposal_exceeding_uncommitted_bytes_limit_is_dropped() -> None:
    core = ProposerHarness(leader=1).core
    core.propose(b"first")
    with pytest.raises(ProposalDropped) as dropped:
        core.propose(bytes(core.options.max_uncommitted_bytes))
    assert dropped.value.over_limit


def test_leader_over_quota_accepts_deletes() -> None:
    harness = ProposerHarness(leader=1)
    put, delete = (command.encode_command(kind, 5, 1, 0, b"") for kind in (CommandKind.KV_PUT, CommandKind.KV_DELETE))
    before = harness.core.log.last_index
    harness.proposer.handle_forwarded_commands(2, pb.Forward(commands=[put, delete], number=1))
    assert (harness.frames[-1][1].dropped.number, harness.core.log.last_index) == (1, before)
    harness.proposer.handle_forwarded_commands(2, pb.Forward(commands=[delete], number=2))
    assert harness.core.log.last_index == before + 1


@pytest.mark.parametrize(("attempts", "is_retried"), [(1, True), (2, False)])
def test_proposal_is_retried_after_session_expiry_only_if_sent_once(attempts: int, is_retried: bool) -> None:
    """After two attempts, the first may have been applied before the session expired."""
    harness = ProposerHarness()
    proposal = harness.add()
    harness.proposer.process_queue()
    proposal.attempts = attempts
    harness.proposer.resolve(7, 1, [(*proposal.request_id, SessionExpired("session expired"))])
    assert bool(harness.drain()) is is_retried
    if not is_retried:
        assert isinstance(proposal.future.exception(0), OutcomeUnknown)


@pytest.mark.parametrize("leader", [1, 2])
def test_session_open_is_never_resent(leader: int) -> None:
    """A second OPEN could arrive after the session was used and closed, and a duplicate command would then count as
    new."""
    harness = ProposerHarness(leader)
    proposal = harness.add(session=SessionRequestId(5, 0), kind=CommandKind.SESSION_OPEN)
    harness.proposer.process_queue()
    before = len(harness.frames), harness.core.log.last_index
    harness.transfer_leadership(3)
    harness.proposer.process_queue()
    assert isinstance(proposal.future.exception(0), OutcomeUnknown)
    assert harness.frames[before[0] :] == []
    assert not harness.proposer.proposals_with_request_id()


def test_rejected_session_open_is_retried() -> None:
    """A rejected OPEN is not in any log, so the retry cannot be a duplicate."""
    harness = ProposerHarness(leader=2)
    proposal = harness.add(session=SessionRequestId(5, 0), kind=CommandKind.SESSION_OPEN)
    harness.proposer.process_queue()
    number = harness.frames[-1][1].forward.number
    harness.proposer.handle_forward_rejection(pb.ForwardDropped(number=number, reason="rotating"))
    harness.transfer_leadership(3)
    harness.proposer.process_queue()
    assert harness.frames[-1][0] == 3
    assert list(harness.frames[-1][1].forward.commands) == encoded_commands(proposal)


@pytest.mark.parametrize("outcome", [None, OutcomeUnknown("the leader changed")], ids=["opened", "unknown"])
def test_request_id_is_assigned_after_session_opens(outcome: OutcomeUnknown | None) -> None:
    """If it is unknown whether the session was opened, the node opens another one."""
    harness = ProposerHarness(leader=2)
    node_session = harness.proposer.node_session
    node_session.is_open = False
    proposal = harness.add()
    harness.proposer.process_queue()
    (open_proposal,) = harness.drain()
    assert (open_proposal.kind, open_proposal.request_id, proposal.frames) == (
        CommandKind.SESSION_OPEN,
        (node_session.session, 0),
        (),
    )
    harness.proposer.process_queue()
    harness.proposer.resolve(7, 1, [(*open_proposal.request_id, outcome)])
    harness.proposer.process_queue()
    assert (harness.proposer.node_session is node_session) is (outcome is None)
    assert proposal.request_id == ((node_session.session, 1) if outcome is None else (0, 0))
    assert proposal.attempts == (outcome is None)


@pytest.mark.parametrize(("attempts", "expected_error"), [(1, SessionExpired), (2, OutcomeUnknown)])
def test_expired_client_session_is_not_replaced(attempts: int, expected_error: type[Exception]) -> None:
    """`SessionExpired` guarantees that the write was not applied, so the client can retry it in another session."""
    harness = ProposerHarness()
    proposal = harness.add(session=SessionRequestId(5, 1, 1))
    proposal.attempts = attempts
    harness.proposer.resolve(7, 1, [(5, 1, SessionExpired("session expired"))])
    assert not harness.drain()
    assert type(proposal.future.exception(0)) is expected_error


def test_read_waits_until_index_is_applied() -> None:
    applied = AppliedIndexTracker(4)
    read = applied.wait(5, time.monotonic() + 60)
    applied.advance(4)
    assert not read.done()
    applied.advance(5)
    assert read.result(0) == (5, 0)


GROUP = [(CommandKind.FLOW_DELETE, session, 1, 1, b"body") for session in (7, 8)]


def propose_group(harness):
    harness.proposer._admission.replayed.set()
    future = harness.proposer.propose_flow_writes(GROUP, 60)
    harness.proposer.process_queue()
    return future


def test_group_ignores_entry_with_only_its_first_command():
    harness = ProposerHarness()
    future = propose_group(harness)
    harness.proposer.resolve(5, 1, [(7, 1, 10), (9, 1, 99)])
    assert not future.done()
    harness.proposer.resolve(6, 1, [(7, 1, 10), (7, 1, 10), (8, 1, 20)])
    assert future.result(0) == (6, 1, [10, 20])
    assert (harness.proposer.pending_count, harness.proposer.pending_bytes) == (0, 0)


def test_retries_of_pending_group_members_get_their_own_results():
    harness = ProposerHarness()
    propose_group(harness)
    with pytest.raises(Unavailable):
        propose_group(harness)
    retries = [harness.proposer.propose(kind, [body], SessionRequestId(*ids)) for kind, *ids, body in GROUP]
    harness.proposer.resolve(5, 1, [(7, 1, 10), (8, 1, 20), (8, 1, 20)])
    assert [retry.result(0).result for retry in retries] == [10, 20]


def test_expired_session_in_repeated_group_has_unknown_outcome():
    harness = ProposerHarness()
    future = propose_group(harness)
    harness.transfer_leadership(2)
    harness.proposer.process_queue()
    harness.proposer.resolve(5, 2, [(7, 1, SessionExpired("gone")), (8, 1, 20)])
    assert [type(result) for result in future.result(0).result] == [OutcomeUnknown, int]
