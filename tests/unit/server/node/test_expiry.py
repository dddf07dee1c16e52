"""Tests that leases expire by the leaders' monotonic clocks, and that flows expire one command at a time."""

import threading
import time
from concurrent.futures import Future
from itertools import count
from typing import Any

import pytest

from rocinante import limits
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.server.interfaces import ProposalOutcome
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.expiry import ClusterUptimeCounter
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.state import command
from rocinante.state.command import CommandKind
from rocinante.state.leases import UptimeProposal, decode_uptime
from rocinante.state.machine import StateMachine
from rocinante.tables.datacenter_links import LinkImportState
from rocinante.tables.flow_commands import encode_put
from tests.unit.state.harness import copy_machine
from tests.unit.state.lease_driver import TERM, LeaseDriver


class FakeLeader(LeaseDriver):
    """A fake leader whose proposals are applied immediately, unless it is partitioned."""

    def __init__(self) -> None:
        super().__init__()
        self.put(b"the first entry of its term")
        self.now_s = 1_000.0
        self.uptimes: list[int] = []
        self.partitioned = False
        self.counter = ClusterUptimeCounter(self.machine, self._propose, lambda: self.now_s)

    def _propose(self, kind: CommandKind, body: bytes) -> Future[ProposalOutcome]:
        assert kind is CommandKind.UPTIME
        self.uptimes.append(decode_uptime(memoryview(body))[0].uptime_ms)
        future: Future[Any] = Future()
        if not self.partitioned:
            future.set_result(self.do(kind, body))
        return future

    def run_for(self, seconds: float, poll_s: float = 0.25) -> None:
        for _ in range(round(seconds / poll_s)):
            self.now_s += poll_s
            self.counter.advance_and_propose()


def test_lease_expires_by_monotonic_clock() -> None:
    leader = FakeLeader()
    leader.run_for(1)
    leader.grant(7, 10)
    leader.run_for(10)
    assert leader.remaining_ms(7) > 0, "the TTL starts at the first poll after the grant"
    leader.run_for(0.5)
    assert leader.remaining_ms(7) == -1


def test_leader_proposes_lease_clock_update_each_second_and_on_renewal() -> None:
    leader = FakeLeader()
    leader.grant(7, 100)
    leader.run_for(3.25)
    assert leader.uptimes == [0, 1_000, 2_000, 3_000]
    leader.renew(7)
    leader.run_for(0.25)
    assert leader.uptimes[-1] == 3_250


@pytest.mark.parametrize(("stall_s", "counted_ms"), [(1.0, 1_000), (60.0, 1_250)])
def test_long_process_stall_barely_counts_toward_ttl(stall_s: float, counted_ms: int) -> None:
    leader = FakeLeader()
    leader.grant(7, 10)
    leader.run_for(1.25)
    leader.run_for(stall_s, poll_s=stall_s)
    assert leader.uptimes[-1] == 1_000 + counted_ms


def test_only_one_lease_clock_update_is_in_flight() -> None:
    leader = FakeLeader()
    leader.grant(7, 10)
    leader.partitioned = True
    leader.run_for(20)
    assert leader.uptimes == [0]
    leader.counter._in_flight = None
    leader.partitioned = False
    leader.run_for(0.25)
    assert leader.uptimes == [0, 20_000]


def test_new_leader_resumes_lease_clock_from_committed_value() -> None:
    old = FakeLeader()
    old.grant(7, 10)
    old.run_for(5.75)
    follower = copy_machine(old.machine)
    follower.apply(follower.position.index + 1, TERM + 1, b"")
    uptimes: list[UptimeProposal] = []

    def propose(_kind: CommandKind, body: bytes) -> Future[ProposalOutcome]:
        uptimes.append(decode_uptime(memoryview(body))[0])
        return Future()

    # Its clock is unrelated to the old leader's.
    ClusterUptimeCounter(follower, propose, lambda: 5.0).advance_and_propose()
    assert uptimes == [UptimeProposal(TERM + 1, follower.position.index, 5_000)]


COMMANDS = 3
FLOWS = COMMANDS * limits.EXPIRE_ROWS
COMMIT_LATENCY_S = 0.03
TIMEOUT_S = 60.0


@pytest.mark.slow
def test_flow_expiry_pauses_between_sequential_commands() -> None:
    now_ms = time.time_ns() // 1_000_000
    state, index = StateMachine(), count(1)
    records = [
        FlowRecord(FlowTuple(0, 6, number.to_bytes(4), 1024, b"\xc0\0\2\1", 443), updated_ms=1, deadline_ms=2)
        for number in range(FLOWS)
    ]
    for batch in encode_batch(records):
        state.apply(
            next(index),
            1,
            command.pack_commands([command.encode_command(CommandKind.FLOW_PUT, 0, 0, 0, encode_put("dc1", batch))]),
        )
    proposed_at: list[float] = []
    committed_at: list[float] = []
    all_expired = threading.Event()

    def propose(kind: CommandKind, body: bytes) -> Future[ProposalOutcome]:
        assert kind is CommandKind.FLOW_EXPIRE
        assert len(proposed_at) == len(committed_at), "another command is still in flight"
        proposed_at.append(time.monotonic())
        future: Future[Any] = Future()  # the result is unused

        def commit() -> None:
            state.apply(next(index), 1, command.pack_commands([command.encode_command(kind, 0, 0, 0, body)]))
            committed_at.append(time.monotonic())
            future.set_result(None)
            if len(committed_at) == COMMANDS:
                all_expired.set()

        threading.Timer(COMMIT_LATENCY_S, commit).start()
        return future

    clock = ClusterClock(
        monotonic_ms=lambda: time.monotonic_ns() // 1_000_000,
        wall_ms=lambda: time.time_ns() // 1_000_000,
        replicated_ms=now_ms,
    )
    housekeeping = Housekeeping(
        state, clock, propose=propose, is_leader=lambda: True, broadcast_info=lambda: None, checks=(),
        keep_revisions=lambda: 0,
    )  # fmt: skip
    housekeeping.start()
    try:
        assert all_expired.wait(TIMEOUT_S)
    finally:
        housekeeping.stop(TIMEOUT_S)
    assert state.count_flow_records() == 0
    pauses = [after - before for before, after in zip(committed_at, proposed_at[1:], strict=False)]
    assert len(pauses) == COMMANDS - 1
    assert min(pauses) >= 0.9 * COMMIT_LATENCY_S


@pytest.mark.parametrize("is_leader", [True, False])
def test_restarted_node_counts_whole_absence_of_source_after_hold_time(is_leader: bool) -> None:
    now_ms = start_ms = 1_800_000_000_000
    state = StateMachine()
    state.links.hold_ms = 2_000
    state.links.set("dc2", LinkImportState(source_ms=100, local_ms=start_ms - 24_000))
    clock = ClusterClock(monotonic_ms=lambda: now_ms, wall_ms=lambda: now_ms, replicated_ms=0)
    clock.observe_replicated_time(start_ms, from_leader=True)
    housekeeping = Housekeeping(
        state,
        clock,
        propose=lambda _kind, _body: Future(),
        is_leader=lambda: is_leader,
        broadcast_info=lambda: None,
        checks=(),
        keep_revisions=lambda: 0,
    )
    housekeeping.run_round()
    assert state.origin_now_ms("dc2", now_ms) == 100
    now_ms += 3_000
    housekeeping.run_round()
    assert state.origin_now_ms("dc2", now_ms) == 25_100
