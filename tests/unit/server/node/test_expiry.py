"""Tests that leases expire by the leaders' monotonic clocks, and that flows expire one command at a time."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future
from itertools import count
from typing import Any

import pytest

from rocinante import limits
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.server.interfaces import Outcome
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.expiry import UptimeCounter
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.state import command
from rocinante.state.command import Kind
from rocinante.state.leases import Uptime, read_uptime
from rocinante.state.machine import StateMachine
from rocinante.tables.flow_commands import encode_put
from tests.unit.state.harness import copy
from tests.unit.state.lease_driver import TERM, Leases


class Leader(Leases):
    """A fake leader whose proposals are applied immediately, unless it is partitioned."""

    def __init__(self) -> None:
        super().__init__()
        self.put(b"the first entry of its term")
        self.now_s = 1_000.0
        self.said: list[int] = []
        self.cut_off = False
        self.counter = UptimeCounter(self.machine, self._propose, lambda: self.now_s)

    def _propose(self, kind: Kind, body: bytes) -> Future[Outcome]:
        assert kind is Kind.UPTIME
        self.said.append(read_uptime(memoryview(body))[0].uptime_ms)
        future: Future[Any] = Future()
        if not self.cut_off:
            future.set_result(self.do(kind, body))
        return future

    def lead(self, seconds: float, look_s: float = 0.25) -> None:
        for _ in range(round(seconds / look_s)):
            self.now_s += look_s
            self.counter.step()


def test_a_lease_ends_in_time_by_the_monotonic_clock() -> None:
    leader = Leader()
    leader.lead(1)
    leader.grant(7, 10)
    leader.lead(10)
    assert leader.left_ms(7) > 0, "the TTL starts at the first poll after the grant"
    leader.lead(0.5)
    assert leader.left_ms(7) == -1


def test_it_is_said_every_second_while_there_are_leases_and_when_one_is_renewed() -> None:
    leader = Leader()
    leader.grant(7, 100)
    leader.lead(3.25)
    assert leader.said == [0, 1_000, 2_000, 3_000]
    leader.keep(7)
    leader.lead(0.25)
    assert leader.said[-1] == 3_250


@pytest.mark.parametrize(("still_s", "counted_ms"), [(1.0, 1_000), (60.0, 1_250)])
def test_a_process_that_stood_still_could_not_renew_leases(still_s: float, counted_ms: int) -> None:
    leader = Leader()
    leader.grant(7, 10)
    leader.lead(1.25)
    leader.lead(still_s, look_s=still_s)
    assert leader.said[-1] == 1_000 + counted_ms


def test_one_command_is_under_way_at_a_time_and_the_time_goes_on() -> None:
    leader = Leader()
    leader.grant(7, 10)
    leader.cut_off = True
    leader.lead(20)
    assert leader.said == [0]
    leader.counter._under_way = None
    leader.cut_off = False
    leader.lead(0.25)
    assert leader.said == [0, 20_000]


def test_the_next_leader_goes_on_from_what_was_committed() -> None:
    old = Leader()
    old.grant(7, 10)
    old.lead(5.75)
    follower = copy(old.machine)
    follower.apply(follower.position.index + 1, TERM + 1, b"")
    said: list[Uptime] = []

    def propose(_kind: Kind, body: bytes) -> Future[Outcome]:
        said.append(read_uptime(memoryview(body))[0])
        return Future()

    UptimeCounter(follower, propose, lambda: 5.0).step()  # its clock is unrelated to the old leader's
    assert said == [Uptime(TERM + 1, follower.position.index, 5_000)]


COMMANDS = 3
FLOWS = COMMANDS * limits.EXPIRE_ROWS
TOOK_S = 0.03
TIMEOUT_S = 60.0


def test_one_command_at_a_time_and_a_rest_as_long_as_it_took() -> None:
    now_ms = time.time_ns() // 1_000_000
    state, index = StateMachine(), count(1)
    records = [
        FlowRecord(FlowTuple(0, 6, at.to_bytes(4), 1024, b"\xc0\0\2\1", 443), updated_ms=1, deadline_ms=2)
        for at in range(FLOWS)
    ]
    for batch in encode_batch(records):
        state.apply(next(index), 1, command.pack([command.encode(Kind.FLOW_PUT, 0, 0, 0, encode_put("dc1", batch))]))
    begun: list[float] = []
    done: list[float] = []
    gone = threading.Event()

    def propose(kind: Kind, body: bytes) -> Future[Outcome]:
        assert kind is Kind.FLOW_EXPIRE
        assert len(begun) == len(done), "another command is still in flight"
        begun.append(time.monotonic())
        future: Future[Any] = Future()  # the result is unused

        def commit() -> None:
            state.apply(next(index), 1, command.pack([command.encode(kind, 0, 0, 0, body)]))
            done.append(time.monotonic())
            future.set_result(None)
            if len(done) == COMMANDS:
                gone.set()

        threading.Timer(TOOK_S, commit).start()
        return future

    clock = ClusterClock(
        monotonic_ms=lambda: time.monotonic_ns() // 1_000_000,
        wall_ms=lambda: time.time_ns() // 1_000_000,
        replicated_ms=now_ms,
    )
    housekeeping = Housekeeping(
        state, clock, propose=propose, leads=lambda: True, tell_peers=lambda: None, check_room=lambda: None,
        keep_revisions=lambda: 0,
    )  # fmt: skip
    housekeeping.start()
    try:
        assert gone.wait(TIMEOUT_S)
    finally:
        housekeeping.stop(TIMEOUT_S)
    assert state.flows_count() == 0
    rests = [after - before for before, after in zip(done, begun[1:], strict=False)]
    assert len(rests) == COMMANDS - 1
    assert min(rests) >= 0.9 * TOOK_S
