"""Tests when a gateway sends the probes that reset a connection. The time is virtual."""

from __future__ import annotations

import pytest

from rocinante.agents.conntrack.constants import CUT_HOLD_MS
from rocinante.agents.gateway.constants import RESET_RETENTION_S
from rocinante.agents.gateway.strays import StrayTracker
from rocinante.agents.gateway.tcp_reset import PROBE_SEQUENCE, Probe, ProbeQueue, ProbeSchedule, encode_probe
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


def test_stray_is_reset_once_after_30_synchronized_seconds():
    tracker = StrayTracker()
    lost = [now_s for now_s in range(900) if tracker.select_lost([b"a"], now_s, is_synchronized=not 29 <= now_s < 600)]
    assert lost == [630]


class Wire:
    """Receives a queue's probes. The rules refuse those for the hosts in `closed`."""

    def __init__(self):
        self.queue = ProbeQueue(self._send)
        self.closed = set()
        self.sent = []
        self.now_s = 0

    def _send(self, probe):
        if probe.destination in self.closed:
            raise PermissionError
        self.sent.append((self.now_s, probe.destination, probe.sequence == PROBE_SEQUENCE))

    def run(self, seconds):
        for _ in range(seconds):
            while self.queue.send_next(self.now_s):
                pass
            self.now_s += 1


def test_backend_of_a_contestable_cut_is_probed_after_the_hold():
    wire = Wire()
    wire.queue.add([CONNECTION], 0, delays_backends=True)
    wire.run(20)
    assert wire.sent[0] == (0, CONNECTION.source, True)
    assert next(time_s for time_s, host, _ in wire.sent if host == CONNECTION.reply_source) > CUT_HOLD_MS / 1000 + 2


def test_keepalives_alternate_between_the_halves_of_the_sequence_space():
    sent = []
    queue = ProbeQueue(sent.append)
    for attempt in range(5):
        queue.add_keepalives([CONNECTION], attempt)
    while queue.send_next(0):
        pass
    acks = [int.from_bytes(encode_probe(probe)[28:32]) for probe in sent if probe.is_for_client]
    assert acks == [0, 1 << 31, 0, 1 << 31, 0]


def test_keepalive_is_sent_once_to_each_end_and_is_no_probe():
    wire = Wire()
    wire.queue.add_keepalives([CONNECTION], 0)
    wire.run(300)
    assert [item[1:] for item in wire.sent] == [(CONNECTION.source, False), (CONNECTION.reply_source, False)]
    assert wire.queue.is_empty


@pytest.mark.parametrize(
    ("closed", "after_s", "is_reloaded", "is_confirmed"),
    [
        (CONNECTION.source, 2, False, True),
        (CONNECTION.source, 2, True, False),
        (CONNECTION.source, 0, False, False),
        (CONNECTION.reply_source, 2, False, False),
    ],
    ids=["client", "replaced rules", "forbidden probe", "backend"],
)
def test_only_a_clients_own_reset_confirms_a_cut(closed, after_s, is_reloaded, is_confirmed):
    wire = Wire()
    wire.queue.add([CONNECTION], 0)
    wire.run(after_s)
    if is_reloaded:
        wire.queue.cancel_repetitions()
    wire.closed.add(closed)
    wire.run(5)
    assert [item[:4] for item in wire.queue.take_confirmations()] == [CONNECTION[:4]] * is_confirmed
    assert not wire.queue.take_confirmations()
