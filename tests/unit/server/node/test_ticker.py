"""Tests that an idle node skips ticks that have no effect, but still meets all its deadlines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Entry, EntryKind, Message, MessageType, Role
from rocinante.server.node.consensus.driver import Beat
from tests.fuzz.manual_node import CONFIG, ELECTION_TICKS, HandDriven
from tests.fuzz.samples import PEER, hello, raft_message

TICK_S = CONFIG.timers.tick_ms / 1000
LATE_S = 0.003
"""Tolerance for timers, because an event loop rounds to whole milliseconds."""


class Loop:
    """A fake event loop that advances the node's clock from timer to timer and counts driver wakeups."""

    def __init__(self, node: HandDriven) -> None:
        self.node = node
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.woken = 0
        loop: Any = self
        node.node.replica.driver.ticker.start(loop, node.settle)

    def call_later(self, delay_s: float, act: Callable[[], None]) -> Any:
        timer = (self.node.now + delay_s, act)
        self.timers.append(timer)

        class Handle(asyncio.Handle):
            def __init__(self) -> None:
                return

            def cancel(_self) -> None:
                self.timers.remove(timer)

        return Handle()

    def run(self, until_s: float) -> None:
        while self.timers and min(self.timers)[0] <= until_s:
            timer = min(self.timers, key=lambda each: each[0])
            self.timers.remove(timer)
            self.node.now = timer[0]
            self.woken += 1
            timer[1]()
        self.node.now = until_s


def heartbeat(node: HandDriven) -> None:
    node.feed(raft_message(MessageType.HEARTBEAT, term=2, commit=2))


def test_a_follower_that_hears_its_leader_sleeps() -> None:
    with HandDriven.follower() as node:
        loop, began = Loop(node), node.now
        for beat in range(1, 101):
            loop.run(began + beat * 0.1 + TICK_S / 2)
            heartbeat(node)
            assert node.core.elapsed == 0, "skipped ticks must be counted before the heartbeat"
        assert node.core.role is Role.FOLLOWER
        assert loop.woken <= 60, "too many wakeups in ten seconds"


def test_a_follower_that_sleeps_still_finishes_its_recovery() -> None:
    """The node lost its data, and removes the recovery marker once its vote is durable."""
    with HandDriven.follower() as node:
        loop, recovery = Loop(node), node.node.replica.recovery
        loop.run(node.now + 0.1)
        heartbeat(node)
        node.core.adopt_vote()
        recovery._adopted_term = node.core.term
        node.settle()
        assert node.core.durable.vote
        for _ in range(20):
            loop.run(node.now + 0.1)
            heartbeat(node)
        assert not recovery._adopted_term


def test_the_age_of_an_answer_counts_the_sleep() -> None:
    with HandDriven.follower() as node:
        replica = node.node.replica
        heartbeat(node)
        replica.driver.beat = Beat(node.core.status(), replica.around.monotonic() - 0.25)
        assert replica.read_stale().age_ms >= 250


def test_the_core_soon_knows_what_is_applied() -> None:
    """Until it does, the core neither delivers more entries nor leaves a joint configuration."""
    with HandDriven.follower() as node:
        loop, replica = Loop(node), node.node.replica
        entry = Entry(4, 2, EntryKind.NORMAL, b"")
        replica.ingress.put_messages([Message(MessageType.APPEND, node.core.id, PEER, 2, 3, 2, (entry,), 4)], [])
        replica.driver._one_turn()
        replica.disk._turn()
        replica.driver._one_turn()
        replica.driver._apply_postponed()
        assert (replica.apply.applied, node.core.log.applied) == (4, 2)
        loop.run(node.now + 2 * TICK_S)
        assert node.core.log.applied == 4


def test_a_follower_runs_when_its_election_timeout_is_over() -> None:
    with HandDriven.follower() as node:
        loop = Loop(node)
        loop.run(node.now + 0.09)
        heartbeat(node)
        heard, timeout_s = node.now, node.core.timeout * TICK_S
        loop.run(heard + timeout_s - TICK_S - LATE_S)
        assert node.core.role is Role.FOLLOWER
        assert node.core.in_lease is (node.core.elapsed < ELECTION_TICKS)
        loop.run(heard + timeout_s + LATE_S)
        assert node.core.role.value == "pre_candidate"


def test_an_election_gets_its_whole_timeout_if_the_node_slept_before() -> None:
    with HandDriven.follower() as node:
        loop, driver = Loop(node), node.node.replica.driver
        loop.run(node.now + 0.05)
        heartbeat(node)
        loop.run(node.now + 0.2)
        node.core.forget_leader()
        driver._campaign()
        assert node.core.role.value == "pre_candidate"
        assert node.core.elapsed <= 1


def test_a_leader_sends_its_heartbeats_in_time() -> None:
    with HandDriven.leader() as node:
        sent: list[float] = []
        transport = node.node.replica.transport

        def send(message: Any) -> bool:
            if message.type is MessageType.HEARTBEAT:
                sent.append(node.now)
            return True

        transport.send = send  # type: ignore[method-assign]
        last = node.core.log.last_index
        for peer in node.core.config.voters - {node.core.id}:
            answer = raft_message(MessageType.APPEND_RESPONSE, sender=peer, term=2, log_index=last)
            node.receive(pb.PeerBatch(hello=hello(sender=peer), messages=[answer]).SerializeToString())
        loop = Loop(node)
        loop.run(node.now + 0.8)
        times = sorted(set(sent))
        every_s = 2 * CONFIG.timers.heartbeat_ms / 1000  # the interval doubles while idle
        assert len(times) >= 3
        assert all(abs(b - a - every_s) <= TICK_S for a, b in pairwise(times))
        assert loop.woken <= 2 * len(times)
