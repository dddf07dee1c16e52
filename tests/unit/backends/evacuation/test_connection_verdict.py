"""Tests the verdict from the packets of one service on a move that begins at 5 s."""

import math
from collections import Counter

import pytest

from rocinante.backends.evacuation.connection_verdict import judge_connections
from rocinante.backends.evacuation.connections import NEVER, Connection, ConnectionLog
from rocinante.backends.evacuation.findings import Fate, Leg, Obstacle, Verdict
from rocinante.backends.evacuation.window import Event
from tests.unit.backends.evacuation.packets import (
    ABORTED,
    HANDSHAKE,
    IPV6,
    REJECTED,
    TCP,
    UDP,
    UNANSWERED,
    UNDELIVERED,
    WORKS,
    Meter,
)

START_S = 5
BEFORE, AFTER = range(1, 6), range(6, 11)
SYN = (Event.SYN,)


class Timeline:
    """Each connection has its packets at the source or the target, in the middle of the given seconds."""

    def __init__(self, *, is_return=False):
        self._is_return = is_return
        self._packets = []
        self._count = 0

    def add(self, count, *, source=(), target=(), kind=TCP):
        """`source` and `target` have pairs of seconds and packets."""
        for name in range(self._count, self._count + count):
            for is_source, pairs in (True, source), (False, target):
                for seconds, events in pairs:
                    self._packets += [(second, is_source != self._is_return, name, kind, events) for second in seconds]
        self._count += count
        return self

    def add_moved(self, count, events=WORKS, seconds=AFTER, kind=TCP):
        return self.add(count, source=[(BEFORE, WORKS)], target=[(seconds, events)], kind=kind)

    def judge(self, now_s=10, held_until_s=NEVER):
        log, meters = ConnectionLog(), {True: Meter(), False: Meter()}
        for now in range(1, now_s + 1):
            for second, is_inside, name, kind, events in self._packets:
                if second == now:
                    meters[is_inside].record(name, kind, events, now - 0.2)
            for is_inside, meter in meters.items():
                log.add(meter.read(now).sightings, now, is_inside=is_inside)
        return judge_connections(log, Leg(START_S, self._is_return), now_s, held_until_s)


def count(finding):
    return {fate.name.lower(): number for fate, number in Counter(finding.fates.values()).items()}


@pytest.mark.parametrize("is_return", [False, True])
@pytest.mark.parametrize("kind", [TCP, UDP, IPV6])
def test_connections_that_progress_on_the_new_path_confirm_it(kind, is_return):
    finding = Timeline(is_return=is_return).add_moved(3, kind=kind).judge()
    assert finding.verdict is Verdict.CONFIRMED
    assert count(finding) == {"continued": 3}
    assert finding.has_carried_on


@pytest.mark.parametrize("is_return", [False, True])
@pytest.mark.parametrize(
    ("events", "kind", "obstacle"),
    [
        (REJECTED, TCP, Obstacle.REJECTION),
        (UNANSWERED, TCP, Obstacle.BEHIND_BALANCER),
        (UNDELIVERED, TCP, Obstacle.TOWARD_CLIENTS),
        ((Event.REQUEST,), UDP, Obstacle.BEHIND_BALANCER),
    ],
)
def test_one_broken_connection_among_forty_is_a_fault(events, kind, obstacle, is_return):
    finding = Timeline(is_return=is_return).add_moved(39, kind=kind).add_moved(1, events, kind=kind).judge()
    assert (finding.verdict, finding.obstacle) == (Verdict.BROKEN, obstacle)


def test_large_service_may_lose_a_client_that_vanishes():
    assert Timeline().add_moved(99).add_moved(1, UNDELIVERED).judge().verdict is Verdict.CONFIRMED


def test_reconnected_clients_do_not_replace_the_silent_ones():
    finding = Timeline().add_moved(4, seconds=()).add(4, target=[([6], HANDSHAKE), (range(7, 11), WORKS)]).judge()
    assert finding.verdict is Verdict.STOPPED
    assert count(finding) == {"silent": 4}
    assert finding.do_new_connections_work
    assert not finding.has_carried_on


def test_connection_from_the_same_port_is_another_one():
    finding = Timeline().add(1, source=[(BEFORE, WORKS)], target=[([7], HANDSHAKE), (range(8, 11), WORKS)]).judge()
    assert count(finding) == {"silent": 1}


def test_new_udp_flow_does_not_count():
    assert Timeline().add(2, source=[([6], WORKS)], target=[(range(7, 11), WORKS)], kind=UDP).judge().fates == {}


def test_udp_flow_without_regular_responses_never_stalls():
    requests = [(AFTER, (Event.REQUEST,))]
    timeline = Timeline().add(1, source=[([4], WORKS)], target=requests, kind=UDP)
    assert count(timeline.add(1, source=[(BEFORE, (Event.REQUEST,))], target=requests, kind=UDP).judge()) == {
        "silent": 1
    }


def test_last_udp_datagram_needs_no_response():
    assert Timeline().add_moved(1, (Event.REQUEST,), [6], UDP).judge().verdict is not Verdict.BROKEN


@pytest.mark.parametrize(("silent", "verdict"), [(2, Verdict.CONFIRMED), (3, Verdict.SILENT), (11, Verdict.STOPPED)])
def test_silence_of_regular_connections_verifies_nothing(silent, verdict):
    assert Timeline().add_moved(20 - silent).add_moved(silent, seconds=()).judge().verdict is verdict


def test_each_address_family_needs_its_own_evidence():
    assert Timeline().add_moved(40).add_moved(1, seconds=(), kind=IPV6).judge().verdict is Verdict.STOPPED


def test_occasional_connections_count_only_without_regular_ones():
    timeline = Timeline().add(9, source=[([3], WORKS)]).add(1, source=[([3], WORKS)], target=[([10], WORKS)])
    assert timeline.judge().verdict is Verdict.UNCONFIRMED
    assert timeline.add_moved(1).judge().verdict is Verdict.CONFIRMED


def test_progress_counts_only_after_the_last_packet_at_the_source():
    """The gateway that had one direction before the move may report its last progress later."""
    assert count(Timeline().add(1, source=[(range(1, 7), WORKS)], target=[(range(1, 7), WORKS)]).judge()) == {
        "silent": 1
    }


def test_path_that_fails_after_a_moment_is_not_confirmed():
    assert Timeline().add_moved(3, seconds=[6, 7]).judge().verdict is Verdict.SILENT


def test_short_retransmissions_are_only_a_suspicion():
    timeline = Timeline().add(3, source=[(BEFORE, WORKS)], target=[([6, 7], UNANSWERED), ([9, 10], WORKS)])
    assert timeline.judge(8).is_suspect
    assert timeline.judge(8).verdict is not Verdict.BROKEN
    assert not timeline.judge().is_suspect
    assert timeline.judge().verdict is Verdict.CONFIRMED


def test_progress_of_the_requests_does_not_hide_lost_responses():
    events = Event.REQUEST, Event.RESPONSE, Event.BACKEND_ACK, Event.PROGRESS, Event.BACKEND_RETRANSMISSION
    assert Timeline().add_moved(1, events).judge().verdict is Verdict.BROKEN


@pytest.mark.parametrize(
    "packets",
    [
        pytest.param({"source": [(BEFORE, WORKS)], "target": [([7], ABORTED)]}, id="aborts"),
        pytest.param({"source": [(BEFORE, WORKS)], "target": [([6], ABORTED), ([7], REJECTED)]}, id="has-closed"),
        pytest.param({"source": [(BEFORE, WORKS)], "target": [([7], WORKS), ([9], REJECTED)]}, id="reboots-later"),
        pytest.param({"source": [(BEFORE, WORKS), ([6], REJECTED)]}, id="reboots-at-the-source"),
        pytest.param({"source": [(BEFORE, UNDELIVERED)], "target": [(AFTER, UNDELIVERED)]}, id="has-vanished"),
    ],
)
def test_client_that_ends_its_own_connection_is_no_fault(packets):
    assert Timeline().add_moved(3).add(1, **packets).judge().verdict is Verdict.CONFIRMED


def test_aborts_of_most_connections_confirm_nothing():
    assert Timeline().add_moved(1).add_moved(3, ABORTED, [7]).judge().verdict is Verdict.SILENT


@pytest.mark.parametrize(("broken", "working", "is_fault"), [(3, 2, True), (2, 0, False), (3, 3, False)])
def test_idle_connections_are_a_fault_if_most_break(broken, working, is_fault):
    finding = Timeline().add(broken, target=[([7], REJECTED)]).add(working, target=[([7], WORKS)]).judge()
    assert (finding.verdict is Verdict.BROKEN) == is_fault
    assert count(finding) == {"reset": broken}


@pytest.mark.parametrize("seconds", [[], [4], [6]], ids=["cut", "abandoned", "abandoned-long-ago"])
def test_resets_without_a_packet_of_the_client_are_no_fault(seconds):
    timeline = Timeline().add(5, source=[(seconds, (Event.RESPONSE,))], target=[([7], (Event.REJECTION,))])
    assert timeline.judge().verdict is Verdict.IDLE


@pytest.mark.parametrize(
    ("packets", "is_fault"),
    [
        pytest.param([([6], SYN)], True, id="unanswered"),
        pytest.param([([6, 7], (*SYN, Event.RESPONSE))], True, id="repeated"),
        pytest.param([([6], HANDSHAKE), ([7, 8], UNDELIVERED)], True, id="stalled"),
        pytest.param([([6], (*SYN, Event.RESPONSE, Event.REJECTION))], False, id="scanner"),
    ],
)
def test_failed_handshakes_are_a_fault(packets, is_fault):
    finding = Timeline().add_moved(1).add(3, target=packets).judge()
    assert (finding.verdict is Verdict.BROKEN) == is_fault
    assert finding.failed_connections == 3 * is_fault


def test_handshakes_that_failed_before_or_were_held_are_no_fault():
    timeline = Timeline().add_moved(1).add(3, target=[([6], SYN)])
    assert timeline.judge(7).is_suspect
    assert timeline.judge(held_until_s=7).verdict is Verdict.CONFIRMED
    assert timeline.add(2, source=[([2], SYN)]).judge().verdict is Verdict.CONFIRMED


def test_return_ignores_the_connections_that_stay():
    finding = Timeline(is_return=True).add_moved(1).add(9, source=[(range(1, 11), WORKS)]).judge()
    assert finding.verdict is Verdict.CONFIRMED
    assert Counter(finding.fates.values()) == {Fate.CONTINUED: 1, Fate.UNAFFECTED: 9}


@pytest.mark.parametrize(
    "packets",
    [
        pytest.param({"target": [(range(1, 11), WORKS)]}, id="never-at-the-source"),
        pytest.param({"source": [([6], WORKS)], "target": [(range(7, 11), WORKS)]}, id="idle-before"),
        pytest.param({"source": [([4], SYN)]}, id="never-established"),
    ],
)
def test_connection_that_the_source_did_not_carry_is_not_followed(packets):
    assert Timeline().add(1, **packets).judge().fates == {}


def test_first_packet_after_a_return_shows_no_progress_there():
    """The gateway still knows an older acknowledgment number from before the drill."""
    assert Timeline(is_return=True).add_moved(1, REJECTED + WORKS, [7]).judge().verdict is Verdict.BROKEN


def test_retransmissions_to_a_client_that_has_closed_are_no_stall():
    timeline = Timeline().add(1, source=[(BEFORE, WORKS)], target=[([6], ABORTED), (range(7, 11), UNDELIVERED)])
    assert count(timeline.judge()) == {"aborted": 1}


@pytest.mark.parametrize("ack", [Event.CLIENT_ACK, Event.BACKEND_ACK])
def test_acknowledgment_from_either_end_ends_the_stall_of_a_client(ack):
    """It can seem to precede the retransmission that it acknowledges, if it passes another gateway."""
    timeline = Timeline().add(1, source=[(BEFORE, WORKS)], target=[([6, 7], UNANSWERED), ([7], (ack,))])
    assert count(timeline.judge()) == {"silent": 1}


def test_connection_that_has_continued_and_closed_confirms_the_move():
    timeline = Timeline().add(1, source=[(BEFORE, WORKS)], target=[([7], WORKS + ABORTED)])
    assert timeline.judge().verdict is Verdict.CONFIRMED


@pytest.mark.parametrize(("is_return", "verdict"), [(False, Verdict.IDLE), (True, Verdict.UNCONFIRMED)])
def test_move_does_not_wait_for_connections_that_have_ended_at_the_source(is_return, verdict):
    """A return waits for those that are still there."""
    timeline = Timeline(is_return=is_return).add(1, source=[(range(1, 11), WORKS), ([6], ABORTED * (not is_return))])
    assert timeline.judge().verdict is verdict


def test_silence_counts_only_from_the_beginning_of_the_move():
    assert Timeline().add(1, source=[([1, 2, 3], WORKS)]).judge(8).verdict is Verdict.SILENT


def test_wait_is_renewed_when_another_connection_continues_or_all_fall_silent():
    assert Timeline().add_moved(1).add_moved(1, seconds=[9]).judge().changed_s == pytest.approx(8.8)
    assert Timeline().add_moved(1, seconds=[6, 7, 8]).judge().changed_s == pytest.approx(8.3)


def test_progress_before_the_switch_releases_no_new_connection():
    assert not Timeline().add(1, source=[(range(1, 8), WORKS)]).add(1, target=[([8], SYN)]).judge().has_carried_on


def test_reset_of_the_previous_connection_from_a_port_is_not_the_new_ones():
    timeline = Timeline().add(1, source=[([1], WORKS), ([2], REJECTED), ([3], HANDSHAKE), ([4, 5], WORKS)])
    assert count(timeline.judge()) == {"silent": 1}


def test_retransmission_just_after_an_acknowledgment_may_have_preceded_it():
    connection = Connection(TCP, 0.0)
    connection.add({Event.BACKEND_ACK: 1.0, Event.CLIENT_RETRANSMISSION: 1.2}, is_inside=False)
    assert connection.stalled_s == math.inf


LARGE_RESPONSE_IS_LOST = [([6], HANDSHAKE), ([7, 8], UNDELIVERED)]


@pytest.mark.parametrize(("working", "is_fault"), [(26, True), (28, False)])
def test_stalls_of_some_new_connections_are_a_fault_even_during_the_hold(working, is_fault):
    timeline = Timeline().add_moved(1).add(3, target=LARGE_RESPONSE_IS_LOST).add(working, target=[([6], HANDSHAKE)])
    finding = timeline.judge(held_until_s=8)
    assert (finding.verdict is Verdict.BROKEN) == is_fault
    assert finding.do_new_connections_work != is_fault


def test_one_stalled_new_connection_delays_the_verdict_and_prevents_the_claim():
    timeline = Timeline().add_moved(1).add(1, target=LARGE_RESPONSE_IS_LOST).add(1, target=[([6], HANDSHAKE)])
    assert timeline.judge(8).is_suspect
    finding = timeline.judge()
    assert (finding.verdict, finding.is_suspect, finding.do_new_connections_work) == (Verdict.CONFIRMED, False, False)


def test_new_connections_at_the_source_show_nothing():
    assert not Timeline().add(3, source=[([6], HANDSHAKE)]).judge().do_new_connections_work


def add_visitors(timeline, seconds, count, kind, events):
    for second in seconds:
        side = "source" if second <= START_S else "target"
        timeline.add(count, kind=kind, **{side: [([second], events)]})
    return timeline


@pytest.mark.parametrize(("kind", "events"), [(TCP, HANDSHAKE + ABORTED), (UDP, WORKS)])
@pytest.mark.parametrize(
    ("before", "count", "after", "has_stopped"),
    [(BEFORE, 3, (), True), (BEFORE, 3, AFTER, False), (BEFORE, 2, (), False), ([3, 4], 9, (), False)],
)
def test_regular_visitors_that_cease_have_stopped(kind, events, before, count, after, has_stopped):
    timeline = add_visitors(Timeline(), [*before, *after], count, kind, events)
    assert (timeline.judge().verdict is Verdict.STOPPED) == has_stopped


@pytest.mark.parametrize(("earlier", "is_fault"), [(WORKS, True), ((Event.REQUEST,), False), ((), False)])
def test_unanswered_datagrams_are_a_fault_if_earlier_ones_got_responses(earlier, is_fault):
    timeline = add_visitors(add_visitors(Timeline(), BEFORE, 1, UDP, earlier), AFTER, 2, UDP, (Event.REQUEST,))
    assert (timeline.judge().verdict is Verdict.BROKEN) == is_fault


def test_older_connections_do_not_hide_that_new_ones_have_ceased():
    timeline = add_visitors(Timeline().add_moved(9), BEFORE, 3, TCP, HANDSHAKE + ABORTED)
    assert timeline.judge(8).is_suspect
    assert (timeline.judge().verdict, timeline.judge().obstacle) == (Verdict.STOPPED, Obstacle.NO_ARRIVALS)
    assert not timeline.judge().is_suspect


def test_slow_udp_flows_are_no_visitors():
    timeline = Timeline()
    for second in 2, 3, 4:
        timeline.add(4, source=[([second], WORKS)], target=[([second + 6], WORKS)], kind=UDP)
    assert timeline.judge().verdict is Verdict.CONFIRMED
