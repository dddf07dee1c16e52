"""Tests of the agents' clocks when the wall clock is set back, or jumps forward and back, while flows are active."""

from __future__ import annotations

import time
from io import StringIO

import pytest

from rocinante.agents.clock import HostClock, PacketClock
from rocinante.agents.progress import Report
from rocinante.agents.runner import Frame
from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.agents.sniffer.sniffer import Options, Sniffer
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter
from rocinante.client import Client
from tests.integration.agents.fakes import Given, Host
from tests.integration.agents.sniffer_process import Served

HOUR_MS = 3_600_000


def test_the_host_s_clock_is_set_back_and_time_goes_on() -> None:
    host = Host()
    before_ms = host.clock.now_ms()
    host.set_by_ms -= HOUR_MS
    host.passed_ms += 10
    assert host.clock.now_ms() == host.clock.cluster_ms() == before_ms + 10


def test_the_host_s_clock_jumps_ahead_and_comes_back() -> None:
    host = Host()
    before_ms = host.clock.now_ms()
    host.set_by_ms += HOUR_MS
    assert host.clock.now_ms() == before_ms
    assert host.clock.cluster_ms() == before_ms + HOUR_MS, "the first correction after startup is trusted"
    host.set_by_ms -= HOUR_MS
    assert host.clock.cluster_ms() == before_ms


def test_what_the_cluster_says_counts_more_than_the_host_s_clock() -> None:
    host = Host()
    now_ms = host.clock.now_ms()
    host.clock.heard(now_ms - HOUR_MS)
    host.set_by_ms += HOUR_MS
    host.passed_ms += 10
    assert host.clock.cluster_ms() == now_ms - HOUR_MS + 10
    host.clock.heard(0)
    assert host.clock.cluster_ms() == now_ms - HOUR_MS + 10, "a node that reports no time has no effect"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        pytest.param([1_000, 2_000, 1_900, 2_100], [1_000, 2_000, 2_000, 2_100], id="out of order"),
        pytest.param([9_000, 1_000, 1_500, 2_500], [9_000, 9_000, 9_500, 10_500], id="set back"),
        pytest.param([1_000, 9_000, 1_500, 2_500], [1_000, 9_000, 9_000, 10_000], id="temporary forward jump"),
        pytest.param([1_000, 9_000, 1_500, 9_500, 2_000], [1_000, 9_000, 9_000, 9_500, 9_500], id="packets from two hosts"),
        pytest.param([9_000, 1_000, 1_500, 60_000], [9_000, 9_000, 9_500, 60_000], id="set back, then corrected"),
    ],
)
def test_a_file_s_time(given: list[int], expected: list[int]) -> None:
    clock = PacketClock()
    assert [clock.at(when) for when in given] == expected


@pytest.mark.parametrize("jumps", [[-HOUR_MS], [HOUR_MS, -HOUR_MS], [-HOUR_MS, HOUR_MS]])
def test_a_living_flow_goes_on_in_the_cluster(served: Served, jumps: list[int]) -> None:
    """An unanswered UDP flow has a 30 s timeout. The cluster must not expire it, and its counters must keep
    increasing."""
    packet = "udp 10.0.0.1:5000 > 10.0.0.2:5001 data=10"
    host = Host()
    host.set_by_ms = int(time.time() * 1_000) - host.passed_ms
    host.clock = HostClock(lambda: host.passed_ms, lambda: host.passed_ms + host.set_by_ms)
    steps: list[str | int] = [packet]
    for jump in jumps:
        steps += [jump, packet, packet]
    tracker = FlowTracker(flows_max=10, refresh_ms=20)
    writer = ClusterWriter(SnifferCluster(Client(served.endpoint, discover=False), 5.0))
    report = Report(StringIO(), interval_s=float("inf"))
    Frame(Sniffer(Given(host, steps), tracker, writer, Options(flush_ms=1, live=True), host.clock), report).run()
    (record,) = served.flows()
    assert record.packets_original == 1 + 2 * len(jumps)
    now_ms = time.time() * 1_000
    assert abs(record.updated_ms - now_ms) < 10_000
    assert record.deadline_ms == record.updated_ms + 30_000
