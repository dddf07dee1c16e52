"""Tests when a gateway sends the probes that reset a connection. The time is virtual."""

from __future__ import annotations

from rocinante.agents.gateway.constants import RESET_RETENTION_S
from rocinante.agents.gateway.strays import StrayTracker
from rocinante.agents.gateway.tcp_reset import Probe, ProbeSchedule

PROBE = Probe(bytes(4), bytes(4), 1, 2)


def list_repetitions_s(closed_at_s):
    schedule, times_s = ProbeSchedule(), []
    schedule.add(PROBE, 0)

    def send(probe):
        times_s.append(now_s)
        return probe if now_s < closed_at_s else None

    for now_s in range(2 * RESET_RETENTION_S):
        schedule.repeat_due(send, now_s, 100)
    assert not schedule
    return times_s


def test_probe_is_repeated_until_its_receiver_has_closed_or_the_cut_is_forgotten():
    assert list_repetitions_s(2) == [1, 2]
    assert RESET_RETENTION_S - 60 < list_repetitions_s(float("inf"))[-1] < RESET_RETENTION_S


def test_stray_is_reset_once_after_30_synchronized_seconds():
    tracker = StrayTracker()
    lost = [now_s for now_s in range(900) if tracker.select_lost([b"a"], now_s, is_synchronized=not 29 <= now_s < 600)]
    assert lost == [630]
