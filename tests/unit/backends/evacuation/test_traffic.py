"""Tests that the comparison of traffic tells a fault from chance."""

from itertools import pairwise
from random import Random

import pytest

from rocinante.agents.gateway.retransmissions import RetransmissionCounter
from rocinante.backends.evacuation.traffic import Obstacle, Traffic, average_traffic, compare_traffic


def measure(random, connections, activity, windows):
    """Returns the average of some windows, in each of which a connection is active with the probability `activity`."""
    active = [{item for item in range(connections) if random.random() < activity} for _ in range(windows + 1)]
    pairs = pairwise(active)
    return average_traffic([Traffic(*[len(new)] * 4, variance=len(old ^ new) / 2) for old, new in pairs])


@pytest.mark.parametrize(("connections", "activity"), [(1, 1), (20, 0.9), (200, 0.3), (1000, 0.05)])
def test_varying_traffic_is_rarely_a_fault_and_its_loss_is_never_verified(connections, activity):
    random = Random(1)
    faults = 0
    for _ in range(100):
        before = measure(random, connections, activity, 2)
        faults += bool(compare_traffic(before, measure(random, connections, activity, 3), before.active, 3).obstacle)
        assert not compare_traffic(before, Traffic(), before.active, 3).is_conclusive
    assert faults <= 3


@pytest.mark.parametrize(("stopped", "is_fault"), [(15, False), (16, True)])
def test_steady_traffic_has_a_margin_of_three_percent(stopped, is_fault):
    comparison = compare_traffic(Traffic(*[500] * 4), Traffic(*[500 - stopped] * 4), 500, 3)
    assert bool(comparison.obstacle) is is_fault
    assert comparison.continuing == pytest.approx(500 - stopped * is_fault)


def test_loss_within_the_noise_is_not_conclusive():
    before = Traffic(*[1000] * 4, variance=400)
    comparison = compare_traffic(before, Traffic(*[980] * 4, variance=400), 20, 3)
    assert (comparison.obstacle, comparison.is_conclusive) == (None, False)


@pytest.mark.parametrize(
    ("lasting", "stalled", "obstacle"),
    [
        pytest.param((0, 0, 0, 0), 0, Obstacle.BEFORE_BALANCER, id="stateful-firewall-hides-the-retransmissions"),
        pytest.param((5, 0, 0, 0), 10, Obstacle.BEHIND_BALANCER, id="responses-lost"),
        pytest.param((5, 5, 0, 0), 10, Obstacle.TOWARD_CLIENTS, id="both-ends-back-off"),
        pytest.param((10, 10, 0, 10), 0, Obstacle.TOWARD_CLIENTS, id="no-third-transmission-to-clients-yet"),
        pytest.param((10, 10, 10, 0), 0, Obstacle.TOWARD_CLIENTS, id="no-third-transmission-to-backends-yet"),
    ],
)
def test_short_connections_do_not_hide_the_loss_of_lasting_ones(lasting, stalled, obstacle):
    """The stalled connections alone would miss each of these faults, or name the wrong place."""
    before = average_traffic([Traffic(*[110] * 4, 100, 100, 0, 100, *[10] * 4)] * 2)
    after = Traffic(*(100 + count for count in lasting), 100, 100, 0, 100, *lasting, stalled=stalled)
    comparison = compare_traffic(before, after, 110, 1)
    assert (comparison.obstacle, comparison.continuing) == (obstacle, 100)


def test_retransmissions_of_backends_do_not_show_that_requests_arrive():
    comparison = compare_traffic(Traffic(*[100] * 4), Traffic(responses=20), 100, 1)
    assert comparison.obstacle is Obstacle.BEFORE_BALANCER


def test_average_has_a_smaller_variance():
    average = average_traffic([Traffic(variance=8, lasting_variance=4)] * 2)
    assert (average.variance, average.lasting.variance) == (4, 2)


def test_scanners_are_no_failed_connections():
    traffic = Traffic(*[100] * 4, opened=50, established=5)
    assert compare_traffic(traffic, traffic, 100, 3).is_conclusive


def test_single_failed_attempt_is_no_fault():
    assert compare_traffic(Traffic(*[100] * 4), Traffic(*[100] * 4, opened=1), 100, 1).is_conclusive


def test_lost_datagrams_without_responses_are_a_fault():
    assert compare_traffic(Traffic(100), Traffic(), 100, 3).obstacle


def test_noise_of_a_failure_does_not_excuse_it():
    assert compare_traffic(Traffic(*[100] * 4), Traffic(*[80] * 4, variance=100), 100, 3).obstacle


@pytest.mark.parametrize(
    ("active", "before", "after", "is_fault"),
    [(40, 0, 1, True), (1000, 0, 4, False), (40, 1, 6, False), (40, 1, 9, True)],
)
def test_stalled_connections_are_a_fault_within_any_noise(active, before, after, is_fault):
    traffic = Traffic(*[active] * 4, variance=active)
    comparison = compare_traffic(traffic._replace(stalled=before), traffic._replace(stalled=after), active, 3)
    assert bool(comparison.obstacle) is is_fault
    assert comparison.continuing == active - after + before


def test_connection_is_stalled_until_it_progresses_or_its_retransmission_is_overdue():
    counter, keys, none = RetransmissionCounter(), {b"idle", b"acknowledged", b"sending"}, set()
    assert counter.update(keys, none, keys) == 3
    assert counter.update(none, {b"acknowledged"}, {b"sending"}) == 1
    assert counter.update({b"idle"}, none, none) == 1
    assert [counter.update(none, none, none) for _ in range(6)] == [1, 1, 1, 1, 1, 0]
