"""Tests of `Backoff`."""

from random import Random

from rocinante.backoff import Backoff


def test_delay_doubles_up_to_maximum_until_reset() -> None:
    backoff = Backoff(1, 5)
    assert [backoff.next_delay_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_delay_s() == 1


def test_jitter_stays_in_upper_half_of_interval() -> None:
    backoff = Backoff(1, 5, Random(7))
    for interval_s in (1, 2, 4, 5, 5):
        assert interval_s / 2 <= backoff.next_delay_s() < interval_s
