"""Tests when a gateway resets a connection, and sends the probes for that. The time is virtual."""

import pytest

from rocinante.agents.gateway import stalls
from rocinante.agents.gateway.constants import RESET_RETENTION_S
from rocinante.agents.gateway.stalls import StallTracker
from rocinante.agents.gateway.tcp_reset import Probe, ProbeQueue, ProbeSchedule
from tests.support.conntrack_entries import entry

CONNECTION = entry()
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


def test_stray_gets_one_probe_and_a_cut_connection_gets_them_at_both_ends():
    sent = []
    queue = ProbeQueue(sent.append)
    queue.add([CONNECTION, CONNECTION._replace(source=bytes(4), reply_source=b"")])
    for now_s in range(2):
        while queue.send_next(now_s):
            pass
    assert [(probe.destination, probe.is_repeated) for probe in sent] == [
        (CONNECTION.source, False),
        (bytes(4), False),
        (CONNECTION.reply_source, False),
        (CONNECTION.source, True),
        (CONNECTION.reply_source, True),
    ]


def list_stalls(segments, is_synchronized=lambda _now_s: True):
    """`segments` has the numbers of each by its time. The kernel shows one for five seconds."""
    tracker = StallTracker()
    return [
        (now_s, stall.was_synchronized)
        for now_s in range(400)
        for stall in tracker.select_stalled(
            [bytes(12) + numbers.to_bytes(8) for time_s, numbers in segments.items() if 0 <= now_s - time_s < 5],
            now_s,
            is_synchronized=is_synchronized(now_s),
        )
    ]


def test_connection_stalls_at_the_first_retransmission_after_30_seconds():
    assert list_stalls(dict.fromkeys([0, 6, 13, 26, 53], 1))[0] == (53, True)


@pytest.mark.parametrize(
    "segments",
    [
        {0: 1},
        {0: 1, 6: 1, 13: 1, 29: 1},
        {time_s: time_s for time_s in range(0, 300, 5)},
        {0: 1, 200: 1},
    ],
    ids=["one segment", "the client has moved away", "progress", "forgotten"],
)
def test_connection_does_not_stall(segments):
    assert not list_stalls(segments)


def test_connection_stalls_although_its_client_also_responds_to_the_probes_of_another_gateway():
    assert list_stalls({0: 1, 20: 2, 40: 1})[0] == (40, True)


def test_flood_of_segments_is_forgotten(monkeypatch):
    monkeypatch.setattr(stalls, "_SEGMENTS_MAX", 2)
    assert not list_stalls({0: 1, 10: 2, 20: 3, 40: 1})


def test_entry_counts_as_lost_only_after_30_synchronized_seconds():
    found = list_stalls(dict.fromkeys(range(0, 300, 5), 1), lambda now_s: not 29 <= now_s < 100)
    assert min(now_s for now_s, was_synchronized in found if was_synchronized) == 135


def test_flood_of_forged_segments_displaces_the_oldest(monkeypatch):
    monkeypatch.setattr("rocinante.agents.gateway.stalls._SEGMENTS_MAX", 2)
    assert not list_stalls({0: 1, 10: 2, 20: 3, 50: 1})
    assert list_stalls({0: 1, 10: 2, 50: 1})
