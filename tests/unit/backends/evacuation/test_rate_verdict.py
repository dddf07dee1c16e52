"""Tests the verdict of balancers that only count their traffic."""

from rocinante.backends.evacuation.findings import Leg, Verdict
from rocinante.backends.evacuation.measurements import Participant, TimedWindow
from rocinante.backends.evacuation.rate_verdict import judge_rates
from rocinante.backends.evacuation.window import TrafficWindow


def report(counts, *, is_inside):
    windows = [
        TimedWindow(second, TrafficWindow(requests=count, responses=count)) for second, count in enumerate(counts)
    ]
    return Participant("lb", is_inside, is_director=False, windows=windows)


def test_traffic_has_not_stopped_if_only_the_target_reports_late():
    source = report([10] * 11 + [0] * 4, is_inside=False)
    leg = Leg(5, is_return=True)
    assert judge_rates([source, report([0] * 11, is_inside=True)], leg, 10).verdict is Verdict.UNCONFIRMED
    assert judge_rates([source, report([0] * 15, is_inside=True)], leg, 14).verdict is Verdict.STOPPED
