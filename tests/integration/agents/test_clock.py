"""Tests of the agents' clocks when the wall clock is set back, or jumps forward and back, while flows are active."""

import time
from io import StringIO

import pytest

from rocinante.agents.clock import HostClock, PacketClock
from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import AgentDriver
from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.agents.sniffer.sniffer import SnifferAgent, SnifferOptions
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter
from rocinante.client import Client
from tests.integration.agents.fakes import FakeHost, ScriptedCapture
from tests.integration.agents.sniffer_process import FlowServer

HOUR_MS = 3_600_000


def test_host_clock_ignores_backward_step() -> None:
    host = FakeHost()
    before_ms = host.clock.now_ms()
    host.wall_offset_ms -= HOUR_MS
    host.elapsed_ms += 10
    assert host.clock.now_ms() == host.clock.cluster_ms() == before_ms + 10


def test_host_clock_follows_forward_jump_and_reversal() -> None:
    host = FakeHost()
    before_ms = host.clock.now_ms()
    host.wall_offset_ms += HOUR_MS
    assert host.clock.now_ms() == before_ms
    assert host.clock.cluster_ms() == before_ms + HOUR_MS, "the first correction after startup is trusted"
    host.wall_offset_ms -= HOUR_MS
    assert host.clock.cluster_ms() == before_ms


def test_cluster_time_overrides_host_clock() -> None:
    host = FakeHost()
    now_ms = host.clock.now_ms()
    host.clock.set_cluster_time(now_ms - HOUR_MS)
    host.wall_offset_ms += HOUR_MS
    host.elapsed_ms += 10
    assert host.clock.cluster_ms() == now_ms - HOUR_MS + 10
    host.clock.set_cluster_time(0)
    assert host.clock.cluster_ms() == now_ms - HOUR_MS + 10, "a node that reports no time has no effect"


@pytest.mark.parametrize(
    ("timestamps", "expected"),
    [
        pytest.param([1_000, 2_000, 1_900, 2_100], [1_000, 2_000, 2_000, 2_100], id="out of order"),
        pytest.param([9_000, 1_000, 1_500, 2_500], [9_000, 9_000, 9_500, 10_500], id="set back"),
        pytest.param([1_000, 9_000, 1_500, 2_500], [1_000, 9_000, 9_000, 10_000], id="temporary forward jump"),
        pytest.param(
            [1_000, 9_000, 1_500, 9_500, 2_000], [1_000, 9_000, 9_000, 9_500, 9_500], id="packets from two hosts"
        ),
        pytest.param([9_000, 1_000, 1_500, 60_000], [9_000, 9_000, 9_500, 60_000], id="set back, then corrected"),
    ],
)
def test_packet_clock_is_monotonic(timestamps: list[int], expected: list[int]) -> None:
    clock = PacketClock()
    assert [clock.advance(time_ms) for time_ms in timestamps] == expected


@pytest.mark.parametrize("jumps", [[-HOUR_MS], [HOUR_MS, -HOUR_MS], [-HOUR_MS, HOUR_MS]])
def test_active_flow_survives_clock_jumps(flow_server: FlowServer, jumps: list[int]) -> None:
    """An unanswered UDP flow has a 30 s timeout. The cluster must not expire it, and its counters must keep
    increasing."""
    packet = "udp 10.0.0.1:5000 > 10.0.0.2:5001 data=10"
    host = FakeHost()
    host.wall_offset_ms = int(time.time() * 1_000) - host.elapsed_ms
    host.clock = HostClock(lambda: host.elapsed_ms, lambda: host.elapsed_ms + host.wall_offset_ms)
    steps: list[str | int] = [packet]
    for jump in jumps:
        steps += [jump, packet, packet]
    tracker = FlowTracker(flows_max=10, refresh_ms=20)
    writer = ClusterWriter(SnifferCluster(Client(flow_server.endpoint, discover=False), 5.0))
    report = ProgressPrinter(StringIO(), interval_s=float("inf"))
    AgentDriver(
        SnifferAgent(ScriptedCapture(host, steps), tracker, writer, SnifferOptions(flush_ms=1, live=True), host.clock),
        report,
    ).run()
    (record,) = flow_server.flows()
    assert record.packets_original == 1 + 2 * len(jumps)
    now_ms = time.time() * 1_000
    assert abs(record.updated_ms - now_ms) < 10_000
    # The node advances `updated_ms` past that of the previous write if both fall in the same millisecond.
    assert 30_000 - 2 * record.packets_original <= record.deadline_ms - record.updated_ms <= 30_000
