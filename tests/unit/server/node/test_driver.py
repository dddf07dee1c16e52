"""Tests which work the Raft driver does itself, and which events wake it."""

import os
from collections.abc import Callable

import pytest

from rocinante.errors import AlreadyExists, NotFound, Unavailable
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import EntryKind, Message, MessageType, RaftEntry, RaftRole
from rocinante.server.interfaces import ClusterMember, SessionRequestId
from rocinante.server.node.persistence.apply import CommittedEntries
from rocinante.server.peers.codec import EncodedMessage
from rocinante.state import command
from rocinante.state.command import CommandKind, pack_commands
from tests.fuzz.manual_node import ManualNode
from tests.fuzz.samples import PEER, THIRD, raft_message


class AckRecorder:
    """A fake connection to the leader, which checks that only durable entries are acknowledged."""

    def __init__(self, node: ManualNode) -> None:
        self.sent: list[int] = []
        self.wakeups = 0
        self._node = node
        node.node.replica.transport.send = self._send  # type: ignore[method-assign]
        node.node.replica.driver._call_threadsafe = self._wake  # type: ignore[assignment, method-assign]

    def _send(self, message: Message) -> bool:
        if message.type is MessageType.APPEND_RESPONSE:
            assert self._node.node.engine.log.load().entries[-1].index >= message.log_index
            self.sent.append(message.log_index)
        return True

    def _wake(self, *_: object) -> None:
        self.wakeups += 1


def append_message(index: int) -> pb.PeerMessage:
    entries = [pb.LogEntryFrame(index=index, term=2)]
    return raft_message(MessageType.APPEND, log_index=index - 1, log_term=2, entries=entries, commit=2)


def test_follower_acknowledges_each_append_after_its_write() -> None:
    with ManualNode.follower() as node:
        acks = AckRecorder(node)
        for index in (4, 5, 6):
            node.feed(append_message(index))
        assert acks.sent == [4, 5, 6]
        assert acks.wakeups == 3
        assert node.core.log.persisted == 6


def test_slow_wal_write_wakes_driver_for_waiting_client() -> None:
    """The other nodes commit the entry before this node has written it to disk."""
    with ManualNode.follower() as node:
        acks, replica = AckRecorder(node), node.node.replica
        entry = RaftEntry(4, 2, EntryKind.NORMAL, b"")
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 3, 2, (entry,), 2)], [])
        replica.driver._run_iteration()
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 4, 2, (), 4)], [])
        replica.driver._run_iteration()
        assert (node.core.log.commit, node.core.log.persisted) == (4, 3)
        acks.wakeups = 0
        replica.wal_writer._process_queue()
        assert acks.wakeups == 1
        applied = replica.applied.wait(4, 1e12)
        replica.driver._run_iteration()
        assert applied.done()


def test_candidate_is_woken_when_own_vote_persists() -> None:
    with ManualNode.follower() as node:
        acks = AckRecorder(node)
        node.core.forget_leader()
        node.core.campaign()
        node.feed(raft_message(MessageType.PRE_VOTE_RESPONSE, term=3))
        assert node.core.role is RaftRole.CANDIDATE
        assert acks.wakeups


def wakes_driver(node: ManualNode, message: Message) -> bool:
    ingress = node.node.replica.ingress
    ingress.put_messages([message], [])
    is_woken = ingress.is_scheduled
    node.settle()
    assert not ingress.messages
    return is_woken


def test_redundant_append_ack_does_not_wake_leader() -> None:
    """The second follower's acknowledgment is redundant once the first one has committed the entry."""
    with ManualNode.leader() as node:
        last, _ = node.core.propose(b"")
        node.settle()
        assert wakes_driver(node, Message(MessageType.APPEND_RESPONSE, node.core.id, PEER, 2, last))
        assert not wakes_driver(node, Message(MessageType.APPEND_RESPONSE, node.core.id, THIRD, 2, last))
        assert wakes_driver(node, Message(MessageType.APPEND_RESPONSE, node.core.id, PEER, 2, last, reject=True))


def test_heartbeat_response_does_not_wake_leader_if_followers_caught_up() -> None:
    with ManualNode.leader() as node:
        node.node.replica.transport.send = lambda _message: True  # type: ignore[method-assign]
        response = Message(MessageType.HEARTBEAT_RESPONSE, node.core.id, PEER, 2)
        for peer in (PEER, THIRD):
            assert wakes_driver(node, response), "a response must wake the driver while a follower is behind"
            wakes_driver(node, Message(MessageType.APPEND_RESPONSE, node.core.id, peer, 2, node.core.log.last_index))
        node.node.replica.proposer.abort_all("the test needs an idle leader")
        assert not wakes_driver(node, response)
        assert wakes_driver(node, Message(MessageType.HEARTBEAT_RESPONSE, node.core.id, PEER, 2, context=1))


class IdleFollower:
    """A follower without clients that receives consecutive entries from its leader."""

    def __init__(self, node: ManualNode) -> None:
        self._node, self.replica, self.last = node, node.node.replica, node.core.log.last_index

    def receive_entries(self, entries: int = 1) -> None:
        """Delivers new entries in an append message that also commits all earlier ones."""
        before, self.last = self.last, self.last + entries
        new_entries = tuple(RaftEntry(index, 2, EntryKind.NORMAL, b"") for index in range(before + 1, self.last + 1))
        append = Message(MessageType.APPEND, self._node.core.id, PEER, 2, before, 2, new_entries, before)
        self.replica.ingress.put_messages([append], [])
        self.replica.driver._run_iteration()

    @property
    def applied(self) -> int:
        return self.replica.apply_worker.applied


def test_follower_applies_committed_entries_during_wal_write() -> None:
    with ManualNode.follower() as node:
        follower = IdleFollower(node)
        follower.receive_entries()
        follower.replica.wal_writer._process_queue()
        follower.receive_entries()
        assert follower.applied == follower.last - 1


@pytest.mark.parametrize("client_waits", [True, False], ids=["client waiting", "no client waiting"])
def test_apply_yields_cpu_unless_client_waits(client_waits: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    yielded: list[int] = []
    monkeypatch.setattr(os, "sched_yield", lambda: yielded.append(1))
    with ManualNode.follower() as node:
        follower = IdleFollower(node)
        follower.receive_entries(entries=20)
        follower.replica.wal_writer._process_queue()
        if client_waits:
            follower.replica.applied.wait(follower.last, 1e12)
        before = follower.applied
        yielded.clear()
        follower.receive_entries()
        follower.replica.wal_writer._process_queue()
        assert follower.applied == follower.last - 1
        assert len(yielded) == (0 if client_waits else follower.applied - before)


@pytest.mark.parametrize(
    ("kind", "commands", "size_bytes", "is_inline"),
    [
        (CommandKind.KV_PUT, 100, 1024, True),
        (CommandKind.KV_PUT, 1000, 100, False),
        (CommandKind.KV_PUT, 100, 2048, False),
        (CommandKind.KV_PUT, 500, 1, True),
        (CommandKind.FLOW_PUT, 1, 70_000, False),
        (CommandKind.FLOW_PUT, 1, 60_000, True),
    ],
    ids=["few puts with values", "many", "large puts", "many tiny puts", "large flow batch", "small flow batch"],
)
def test_driver_applies_small_entries_inline(
    kind: CommandKind, commands: int, size_bytes: int, is_inline: bool
) -> None:
    data = b"".join(
        command.encode_framed_command(kind, 1, 1 + number, 0, bytes(size_bytes)) for number in range(commands)
    )
    with ManualNode.follower() as node:
        apply = node.node.replica.apply_worker
        assert (
            apply._can_apply_inline(CommittedEntries((RaftEntry(4, 2, EntryKind.NORMAL, data),), len(data)))
            is is_inline
        )


@pytest.mark.parametrize(("range_end", "is_inline"), [(b"", True), (b"\0", False)], ids=["single keys", "key range"])
def test_driver_applies_single_key_transactions_inline(range_end: bytes, is_inline: bool) -> None:
    put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"key", value=bytes(6000)))
    delete = rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=b"key", range_end=range_end))
    bodies = [rpc_pb2.TxnRequest(success=[operation]).SerializeToString() for operation in (*[put] * 15, delete)]
    data = b"".join(
        command.encode_framed_command(CommandKind.KV_TXN, 1, seq, 0, body) for seq, body in enumerate(bodies, 1)
    )
    with ManualNode.follower() as node:
        apply = node.node.replica.apply_worker
        assert (
            apply._can_apply_inline(CommittedEntries((RaftEntry(4, 2, EntryKind.NORMAL, data),), len(data)))
            is is_inline
        )


def test_queued_proposal_is_forwarded_when_in_flight_proposal_completes() -> None:
    """At most two forwards can be in flight. The third must not wait for the next tick."""
    with ManualNode.follower() as node:
        replica, sent, callbacks = node.node.replica, list[pb.PeerMessage](), list[Callable[[], None]]()
        driver = replica.driver
        replica.proposer._backoff_until = 0.0

        def send(to: int, frame: pb.PeerMessage | EncodedMessage, *, urgent: bool = False) -> bool:
            assert (to, urgent) == (PEER, False)
            assert isinstance(frame, EncodedMessage)
            sent.extend(pb.PeerBatch.FromString(b"".join(frame.parts)).messages)
            return True

        replica.proposer._send_frame = send
        for seq in (1, 2, 3):
            replica.proposer.propose(CommandKind.KV_PUT, [b""], SessionRequestId(9, seq, 0), timeout_s=60)
            driver._run_iteration()
        assert len(sent) == 2
        replica.ingress.on_work = lambda: callbacks.append(driver._run_iteration)
        entry = RaftEntry(4, 2, EntryKind.NORMAL, pack_commands(sent[0].forward.commands))
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 3, 2, (entry,), 4)], [])
        driver._run_iteration()
        replica.wal_writer._process_queue()
        driver._run_iteration()
        assert len(sent) == 2
        for callback in callbacks:
            callback()
        assert len(sent) == 3


@pytest.mark.parametrize(
    ("method", "arguments", "error_type"),
    [
        ("propose_add", {"member": ClusterMember(PEER, "new", "127.0.0.1", 1, 2), "voter": False}, AlreadyExists),
        ("propose_add", {"member": ClusterMember(9, "node2", "127.0.0.1", 1, 2), "voter": False}, AlreadyExists),
        ("propose_promote_learner", {"node_id": 9}, NotFound),
        ("propose_remove", {"node_id": 9}, NotFound),
    ],
)
def test_only_current_leader_rejects_membership_change(method, arguments, error_type) -> None:
    """Any other node may have an outdated list of members, so the client must retry."""
    with ManualNode.follower() as node:
        core, propose = node.core, getattr(node.node.replica.membership, method)
        with pytest.raises(Unavailable, match="only the leader"):
            propose(core, **arguments)
        core.campaign()
        node.settle()
        node.feed(raft_message(MessageType.PRE_VOTE_RESPONSE, term=3))
        node.feed(raft_message(MessageType.VOTE_RESPONSE, term=3))
        with pytest.raises(Unavailable, match="has not applied"):
            propose(core, **arguments)
        node.feed(raft_message(MessageType.APPEND_RESPONSE, term=3, log_index=core.log.last_index))
        with pytest.raises(error_type):
            propose(core, **arguments)


def test_membership_change_is_retryable_until_leader_applies() -> None:
    with ManualNode.follower() as node:  # has an uncommitted entry from the previous leader
        core, membership = node.core, node.node.replica.membership
        core.campaign()
        node.settle()
        node.feed(raft_message(MessageType.PRE_VOTE_RESPONSE, term=3))
        node.feed(raft_message(MessageType.VOTE_RESPONSE, term=3))
        assert core.role is RaftRole.LEADER
        with pytest.raises(Unavailable, match="has not applied an entry of its term"):
            membership.propose_remove(core, THIRD)
        node.feed(raft_message(MessageType.APPEND_RESPONSE, term=3, log_index=core.log.last_index))
        applied, core.log.applied = core.log.applied, core.log.applied - 2  # the state machine lags behind
        with pytest.raises(Unavailable, match="has not applied an entry of its term"):
            membership.propose_remove(core, THIRD)
        core.log.applied = applied
        assert membership.propose_remove(core, THIRD) == (core.log.last_index, 3)


@pytest.mark.parametrize("in_driver_loop", [True, False], ids=["disabled", "stopped"])
def test_leaving_node_fails_queued_requests_with_unavailable(in_driver_loop: bool) -> None:
    with ManualNode.follower() as node:
        replica = node.node.replica
        write, read = node.node.propose(CommandKind.KV_PUT, b""), node.node.read()
        if in_driver_loop:
            replica.ingress.put_callback(lambda: replica.switch.fail_pending_requests("the node is leaving"))
            replica.driver._run_iteration()
        else:
            replica.switch.fail_pending_requests("the node is leaving")
        assert isinstance(write.exception(0), Unavailable)
        assert isinstance(read.exception(0), Unavailable)
        assert replica.proposer.pending_count == 0
