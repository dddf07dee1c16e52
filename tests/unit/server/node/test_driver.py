"""Tests which work the Raft driver does immediately, delegates to the WAL writer, or defers."""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from rocinante import native
from rocinante.errors import Unavailable
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Entry, EntryKind, Message, MessageType, Role
from rocinante.server.interfaces import SessionRef
from rocinante.server.node.consensus import driver
from rocinante.server.node.persistence.apply import Committed
from rocinante.server.peers.codec import Encoded
from rocinante.state import command
from rocinante.state.command import Kind, pack
from tests.fuzz.manual_node import HandDriven
from tests.fuzz.samples import PEER, THIRD, raft_message


class Answers:
    """A fake connection to the leader. It records which thread sent each acknowledgment, and checks that the WAL writer
    acknowledges only durable entries."""

    def __init__(self, node: HandDriven, *, works: bool = True) -> None:
        self.by_disk: list[int] = []
        self.by_driver: list[int] = []
        self.woken = 0
        self._node = node
        self._works = works
        node.node.replica.transport.prepare = self._prepare  # type: ignore[method-assign]
        node.node.replica.transport.send = self._send  # type: ignore[method-assign]
        node.node.replica.driver._call_soon = self._wake  # type: ignore[assignment, method-assign]

    def _prepare(self, message: Message) -> Callable[[], bool]:
        def send() -> bool:
            assert self._node.node.engine.log.load().entries[-1].index >= message.log_index
            if self._works:
                self.by_disk.append(message.log_index)
            return self._works

        return send

    def _send(self, message: Message) -> bool:
        if message.type is MessageType.APPEND_RESPONSE:
            self.by_driver.append(message.log_index)
        return True

    def _wake(self, *_: object) -> None:
        self.woken += 1


def append(index: int) -> pb.PeerMessage:
    entries = [pb.LogEntryFrame(index=index, term=2)]
    return raft_message(MessageType.APPEND, log_index=index - 1, log_term=2, entries=entries, commit=2)


@pytest.mark.parametrize("works", [True, False], ids=["", "connection busy"])
def test_the_disk_thread_answers_the_leader(works: bool) -> None:
    with HandDriven.follower() as node:
        answers = Answers(node, works=works)
        for index in (4, 5, 6):
            node.feed(append(index))
        sent = [4, 5, 6]
        assert (answers.by_disk, answers.by_driver) == ((sent, []) if works else ([], sent))
        assert answers.woken == (0 if works else 3)
        assert node.core.log.persisted == 6
        assert not node.node.replica.driver._answers._prepared


@pytest.mark.parametrize("waits", [True, False], ids=["client waiting", "no client waiting"])
def test_a_slow_disk_does_not_keep_a_client_waiting_for_the_next_tick(waits: bool) -> None:
    """The other nodes commit the entry before this node has written it to disk."""
    with HandDriven.follower() as node:
        answers, replica = Answers(node), node.node.replica
        if waits:
            replica.applied.wait(4, 1e12)
        entry = Entry(4, 2, EntryKind.NORMAL, b"")
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 3, 2, (entry,), 2)], [])
        replica.driver._one_turn()
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 4, 2, (), 4)], [])
        replica.driver._one_turn()
        assert (node.core.log.commit, node.core.log.persisted) == (4, 3)
        answers.woken = 0
        replica.disk._turn()
        assert answers.by_disk == [4]
        assert bool(answers.woken) is waits


def test_a_candidate_is_woken_for_its_own_vote() -> None:
    with HandDriven.follower() as node:
        answers = Answers(node)
        node.core.forget_leader()
        node.core.campaign()
        node.feed(raft_message(MessageType.PRE_VOTE_RESPONSE, term=3))
        assert node.core.role is Role.CANDIDATE
        assert answers.woken
        assert not answers.by_disk


def test_an_answer_that_a_leader_need_not_look_at_waits() -> None:
    """The second follower's acknowledgment is redundant once the first one has committed the entry."""
    with HandDriven.leader() as node:
        ingress, turns = node.node.replica.ingress, []
        ingress.on_work = lambda: turns.append(1)
        last = node.core.log.last_index
        node.feed(raft_message(MessageType.APPEND_RESPONSE, term=2, log_index=last))
        assert ingress.settled == last
        turns.clear()
        answer = Message(MessageType.APPEND_RESPONSE, node.core.id, PEER, 2, log_index=last)
        ingress.put_messages([answer], [])
        assert not turns
        ingress.put_messages([Message(MessageType.APPEND_RESPONSE, node.core.id, PEER, 2, last, reject=True)], [])
        assert turns
        assert len(ingress.take().messages) == 2


def test_answers_to_heartbeats_wait_while_all_hold_all() -> None:
    with HandDriven.leader() as node:
        ingress, turns = node.node.replica.ingress, []
        ingress.on_work = lambda: turns.append(1)
        answer = Message(MessageType.HEARTBEAT_RESPONSE, node.core.id, PEER, 2)
        ingress.settled, ingress.is_level = node.core.log.last_index, True
        ingress.put_messages([answer], [])
        assert not turns
        ingress.put_messages([Message(MessageType.HEARTBEAT_RESPONSE, node.core.id, PEER, 2, context=1)], [])
        assert turns, "a response that confirms reads must wake the driver"
        ingress.take()
        turns.clear()
        ingress.is_level = False
        ingress.put_messages([answer], [])
        assert turns, "a response must wake the driver while a follower is behind"


class Follower:
    """A follower without clients that receives consecutive entries from its leader."""

    def __init__(self, node: HandDriven) -> None:
        self._node, self.replica, self.last = node, node.node.replica, node.core.log.last_index
        self.replica.driver._after = lambda act: act()

    def get(self, entries: int = 1) -> None:
        """Delivers new entries in an append message that also commits all earlier ones."""
        before, self.last = self.last, self.last + entries
        made = tuple(Entry(index, 2, EntryKind.NORMAL, b"") for index in range(before + 1, self.last + 1))
        append = Message(MessageType.APPEND, self._node.core.id, PEER, 2, before, 2, made, before)
        self.replica.ingress.put_messages([append], [])
        self.replica.driver._one_turn()

    @property
    def applied(self) -> int:
        return self.replica.apply.applied


def test_a_follower_answers_the_leader_before_it_applies() -> None:
    with HandDriven.follower() as node:
        answers, follower = Answers(node), Follower(node)
        before = follower.applied
        for _ in range(driver._POSTPONED - 1):
            follower.get()
            follower.replica.disk._turn()
        assert (follower.applied, answers.woken) == (before, 0)
        follower.get()
        assert follower.applied == before, "the WAL writer has not sent the acknowledgment yet"
        follower.replica.disk._turn()
        assert answers.woken == 1
        follower.replica.driver._one_turn()
        assert follower.applied == follower.last - 1


def test_a_client_does_not_wait_for_the_disk() -> None:
    with HandDriven.follower() as node:
        follower = Follower(node)
        follower.get()
        follower.replica.disk._turn()
        follower.replica.applied.wait(follower.last, 1e12)
        follower.get()
        assert follower.applied == follower.last - 1


@pytest.mark.parametrize("waits", [True, False], ids=["client waiting", "no client waiting"])
def test_others_on_the_host_come_first_unless_somebody_waits(waits: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    yielded: list[int] = []
    monkeypatch.setattr(os, "sched_yield", lambda: yielded.append(1))
    with HandDriven.follower() as node:
        follower = Follower(node)
        follower.get(entries=20)
        follower.replica.disk._turn()
        if waits:
            follower.replica.applied.wait(follower.last, 1e12)
        before = follower.applied
        yielded.clear()
        follower.get()
        follower.replica.disk._turn()
        follower.replica.driver._apply_postponed()
        assert follower.applied == follower.last - 1
        assert len(yielded) == (0 if waits else follower.applied - before)


@pytest.mark.parametrize(
    ("kind", "commands", "size_bytes", "is_little"),
    [
        (Kind.KV_PUT, 100, 1024, True),
        (Kind.KV_PUT, 1000, 100, False),
        (Kind.KV_PUT, 100, 2048, False),
        (Kind.KV_PUT, 500, 1, True),
        (Kind.FLOW_PUT, 1, 20_000, False),
        (Kind.FLOW_PUT, 1, 10_000, True),
    ],
    ids=["few puts with values", "many", "large puts", "many tiny puts", "large flow batch", "small flow batch"],
)
def test_the_driver_applies_itself_what_does_not_take_long(
    kind: Kind, commands: int, size_bytes: int, is_little: bool
) -> None:
    data = b"".join(command.framed(kind, 1, 1 + number, 0, bytes(size_bytes)) for number in range(commands))
    with HandDriven.follower() as node:
        apply = node.node.replica.apply
        assert apply._is_little(Committed((Entry(4, 2, EntryKind.NORMAL, data),), len(data))) is is_little


@pytest.mark.skipif(not native.in_use, reason=native.why_not)
@pytest.mark.parametrize(("range_end", "is_little"), [(b"", True), (b"\0", False)], ids=["single keys", "key range"])
def test_the_driver_applies_transactions_of_single_keys_as_it_does_puts(range_end: bytes, is_little: bool) -> None:
    put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"key", value=bytes(1500)))
    delete = rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=b"key", range_end=range_end))
    bodies = [rpc_pb2.TxnRequest(success=[each]).SerializeToString() for each in (*[put] * 30, delete)]
    data = b"".join(command.framed(Kind.KV_TXN, 1, seq, 0, body) for seq, body in enumerate(bodies, 1))
    with HandDriven.follower() as node:
        apply = node.node.replica.apply
        assert apply._is_little(Committed((Entry(4, 2, EntryKind.NORMAL, data),), len(data))) is is_little


def test_a_third_write_goes_to_the_leader_as_soon_as_the_first_has_its_outcome() -> None:
    """At most two forwards can be in flight. The third must not wait for the next tick."""
    with HandDriven.follower() as node:
        replica, sent, due = node.node.replica, list[pb.PeerMessage](), list[Callable[[], None]]()
        driver = replica.driver
        replica.proposer._pause_until = 0.0

        def send(to: int, frame: pb.PeerMessage | Encoded, *, urgent: bool = False) -> bool:
            assert (to, urgent) == (PEER, False)
            assert isinstance(frame, Encoded)
            sent.extend(pb.PeerBatch.FromString(b"".join(frame.parts)).messages)
            return True

        replica.proposer._send_frame = send
        for seq in (1, 2, 3):
            replica.proposer.propose(Kind.KV_PUT, [b""], SessionRef(9, seq, 0), timeout_s=60)
            driver._one_turn()
        assert len(sent) == 2
        replica.ingress.on_work = lambda: due.append(driver._one_turn)
        entry = Entry(4, 2, EntryKind.NORMAL, pack(sent[0].forward.commands))
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 3, 2, (entry,), 4)], [])
        driver._one_turn()
        replica.disk._turn()
        driver._one_turn()
        driver._apply_postponed()
        assert len(sent) == 2
        for act in due:
            act()
        assert len(sent) == 3


def test_a_change_may_be_tried_again_until_the_new_leader_has_applied_what_was_there_before() -> None:
    with HandDriven.follower() as node:  # has an uncommitted entry from the previous leader
        core, membership = node.core, node.node.replica.membership
        core.campaign()
        node.settle()
        node.feed(raft_message(MessageType.PRE_VOTE_RESPONSE, term=3))
        node.feed(raft_message(MessageType.VOTE_RESPONSE, term=3))
        assert core.role is Role.LEADER
        with pytest.raises(Unavailable, match="has not committed an entry in its term"):
            membership.propose_remove(core, THIRD)
        node.feed(raft_message(MessageType.APPEND_RESPONSE, term=3, log_index=core.log.last_index))
        applied, core.log.applied = core.log.applied, core.log.applied - 2  # the state machine lags behind
        with pytest.raises(Unavailable, match="an earlier membership change may still be pending"):
            membership.propose_remove(core, THIRD)
        core.log.applied = applied
        assert membership.propose_remove(core, THIRD) == (core.log.last_index, 3)


@pytest.mark.parametrize("in_a_turn", [True, False], ids=["disabled", "stopped"])
def test_a_node_that_leaves_ends_also_what_the_driver_has_not_seen(in_a_turn: bool) -> None:
    with HandDriven.follower() as node:
        replica = node.node.replica
        write, read = node.node.propose(Kind.KV_PUT, b""), node.node.read()
        if in_a_turn:
            replica.ingress.put_act(lambda: replica.switch.abandon("the node is leaving"))
            replica.driver._one_turn()
        else:
            replica.switch.abandon("the node is leaving")
        assert isinstance(write.exception(0), Unavailable)
        assert isinstance(read.exception(0), Unavailable)
        assert replica.proposer.open == 0
