"""Tests that an idle node skips ticks that have no effect, but still meets all its deadlines."""

import asyncio
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import EntryKind, Message, MessageType, RaftEntry, RaftRole
from rocinante.server.node.consensus.driver import PublishedStatus
from tests.fuzz.manual_node import CONFIG, ELECTION_TICKS, ManualNode
from tests.fuzz.samples import PEER, make_hello, raft_message

TICK_S = CONFIG.timers.tick_ms / 1000
TIMER_TOLERANCE_S = 0.003
"""Tolerance for timers, because an event loop rounds to whole milliseconds."""


class FakeLoop:
    """A fake event loop that advances the node's clock from timer to timer and counts driver wakeups."""

    def __init__(self, node: ManualNode) -> None:
        self.node = node
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.wakeups = 0
        loop: Any = self
        node.node.replica.driver.ticker.start(loop, node.settle)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Any:
        timer = (self.node.now + delay_s, callback)
        self.timers.append(timer)

        class Handle(asyncio.Handle):
            def __init__(self) -> None:
                return

            def cancel(_self) -> None:
                self.timers.remove(timer)

        return Handle()

    def run(self, until_s: float) -> None:
        while self.timers and min(self.timers)[0] <= until_s:
            timer = min(self.timers, key=lambda entry: entry[0])
            self.timers.remove(timer)
            self.node.now = timer[0]
            self.wakeups += 1
            timer[1]()
        self.node.now = until_s


def feed_heartbeat(node: ManualNode) -> None:
    node.feed(raft_message(MessageType.HEARTBEAT, term=2, commit=2))


def test_follower_skips_ticks_between_heartbeats() -> None:
    with ManualNode.follower() as node:
        loop, start = FakeLoop(node), node.now
        for beat in range(1, 101):
            loop.run(start + beat * 0.1 + TICK_S / 2)
            feed_heartbeat(node)
            assert node.core.election_elapsed == 0, "skipped ticks must be counted before the heartbeat"
        assert node.core.role is RaftRole.FOLLOWER
        assert loop.wakeups <= 60, "too many wakeups in ten seconds"


def test_idle_follower_finishes_recovery() -> None:
    """The node lost its data, and removes the recovery marker once its vote is durable."""
    with ManualNode.follower() as node:
        loop, recovery = FakeLoop(node), node.node.replica.recovery
        loop.run(node.now + 0.1)
        feed_heartbeat(node)
        node.core.vote_for_leader()
        recovery._adopted_term = node.core.term
        node.settle()
        assert node.core.durable_state.vote
        for _ in range(20):
            loop.run(node.now + 0.1)
            feed_heartbeat(node)
        assert not recovery._adopted_term


def test_stale_read_age_includes_idle_time() -> None:
    with ManualNode.follower() as node:
        replica = node.node.replica
        feed_heartbeat(node)
        replica.driver.published = PublishedStatus(node.core.status(), replica.env.monotonic() - 0.25)
        assert replica.read_stale().age_ms >= 250


def test_raft_core_receives_applied_index_within_two_ticks() -> None:
    """Until it does, the core neither delivers more entries nor leaves a joint configuration."""
    with ManualNode.follower() as node:
        loop, replica = FakeLoop(node), node.node.replica
        entry = RaftEntry(4, 2, EntryKind.NORMAL, b"")
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 3, 2, (entry,), 4)], [])
        replica.driver._run_iteration()
        replica.wal_writer._process_queue()
        replica.driver._run_iteration()
        assert (replica.apply_worker.applied, node.core.log.applied) == (4, 3)
        loop.run(node.now + 2 * TICK_S)
        assert node.core.log.applied == 4


def test_follower_campaigns_after_election_timeout() -> None:
    with ManualNode.follower() as node:
        loop = FakeLoop(node)
        loop.run(node.now + 0.09)
        feed_heartbeat(node)
        last_contact, timeout_s = node.now, node.core.election_timeout_ticks * TICK_S
        loop.run(last_contact + timeout_s - TICK_S - TIMER_TOLERANCE_S)
        assert node.core.role is RaftRole.FOLLOWER
        assert node.core.in_lease is (node.core.election_elapsed < ELECTION_TICKS)
        loop.run(last_contact + timeout_s + TIMER_TOLERANCE_S)
        assert node.core.role.value == "pre_candidate"


def test_election_after_idle_period_gets_full_timeout() -> None:
    with ManualNode.follower() as node:
        loop, driver = FakeLoop(node), node.node.replica.driver
        loop.run(node.now + 0.05)
        feed_heartbeat(node)
        loop.run(node.now + 0.2)
        node.core.forget_leader()
        driver._campaign()
        assert node.core.role.value == "pre_candidate"
        assert node.core.election_elapsed <= 1


def test_idle_leader_sends_heartbeats_on_time() -> None:
    with ManualNode.leader() as node:
        sent: list[float] = []
        transport = node.node.replica.transport

        def send(message: Any) -> bool:
            if message.type is MessageType.HEARTBEAT:
                sent.append(node.now)
            return True

        transport.send = send  # type: ignore[method-assign]
        last = node.core.log.last_index
        for peer in node.core.config.voters - {node.core.id}:
            response = raft_message(MessageType.APPEND_RESPONSE, sender=peer, term=2, log_index=last)
            node.receive(pb.PeerBatch(hello=make_hello(sender=peer), messages=[response]).SerializeToString())
        loop = FakeLoop(node)
        loop.run(node.now + 0.8)
        times = sorted(set(sent))
        interval_s = 2 * CONFIG.timers.heartbeat_ms / 1000  # the interval doubles while idle
        assert len(times) >= 3
        assert all(abs(b - a - interval_s) <= TICK_S for a, b in pairwise(times))
        assert loop.wakeups <= 2 * len(times)
