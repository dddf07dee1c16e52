"""Tests of `WindowClock`, which starts windows at the same time in all processes regardless of their host clocks, and
of the recently limited keys that processes publish for operators."""

from __future__ import annotations

import math
import random

import pytest

from rocinante.ratelimit import Refusals, WindowClock, bounds, digest_of, limited_of, merged, window_at
from rocinante.ratelimit.bounds import AHEAD_PERIOD_MS

BEGAN_MS = 1_800_000_000_000


class Host:
    """A host with a skewed wall clock. `true_ms` is the cluster time."""

    def __init__(self, wall_off_ms: float) -> None:
        self.true_ms = float(BEGAN_MS)
        self.clock = WindowClock(lambda: self.true_ms - BEGAN_MS, lambda: self.true_ms + wall_off_ms)

    def ask(self, there_ms: float, back_ms: float, off_ms: float = 0.0) -> None:
        asked_ms = self.clock.passed_ms()
        self.true_ms += there_ms
        answer = int(self.true_ms + off_ms)
        self.true_ms += back_ms
        self.clock.answered(answer, asked_ms, self.clock.passed_ms())

    @property
    def off_ms(self) -> float:
        return self.clock.now_ms() - self.true_ms


def test_the_error_is_bounded_by_the_time_of_an_answer() -> None:
    rng = random.Random(7)
    for wall_off_ms in (-3_600_000, 0, 86_400_000):
        host = Host(wall_off_ms)
        assert host.clock.error_ms == math.inf
        assert abs(host.off_ms - wall_off_ms) <= 1
        for _ in range(200):
            host.ask(rng.expovariate(0.2), rng.expovariate(0.2))
            assert abs(host.off_ms) <= host.clock.error_ms + 1
            host.true_ms += rng.uniform(0, 5_000)
        assert host.clock.error_ms < 12


def test_it_follows_a_cluster_whose_time_is_corrected() -> None:
    host = Host(0)
    host.ask(1, 1)
    for off_ms in (50, 500, -2_000):
        host.ask(3, 3, off_ms)
        assert abs(host.off_ms - off_ms) <= 5


def test_a_datacenter_that_is_ahead_is_followed_until_it_is_silent() -> None:
    host = Host(9_000)
    host.clock.heard(stamp(host.true_ms + 2_000))
    host.ask(1, 1)
    assert 1_990 < host.off_ms < 2_280, "a timestamp received before the first clock sync must count"
    host.clock.heard(stamp(host.true_ms + 1_000))
    assert 1_990 < host.off_ms < 2_280
    host.clock.heard(stamp(host.true_ms + 300_000))
    assert 1_990 < host.off_ms < 2_280, "the timestamp of a cleared entry must be ignored"
    for _ in range(2):
        host.true_ms += AHEAD_PERIOD_MS + 1
        host.clock.heard(stamp(host.true_ms - 5_000))
    assert abs(host.off_ms) < 5


def test_a_datacenter_that_is_cut_off_is_not_followed_for_ever() -> None:
    """Otherwise processes that start later would use different windows."""
    host = Host(0)
    host.ask(1, 1)
    host.clock.heard(stamp(host.true_ms + 5_000))
    assert host.off_ms > 4_990
    for _ in range(3):
        host.true_ms += AHEAD_PERIOD_MS + 1
        host.ask(1, 1)
    assert abs(host.off_ms) < 5


def stamp(at_ms: float) -> int:
    """Returns a timestamp close to `at_ms` that cannot be mistaken for the timestamp of a clear."""
    made = int(at_ms * 1000)
    return made if made % (1 << 20) > 1 << 18 else made + (1 << 18)


NOW_MS = 1_800_000_000_000
YEAR = window_at(365 * 86_400, NOW_MS)


def shown(refusals: Refusals) -> dict[str, int]:
    """Returns the rejected units of each key that was limited since the last call."""
    _, rows = refusals.entries(NOW_MS, 1.0)
    return {each.key: each.refused for each in merged(filter(None, (limited_of(row, NOW_MS) for row in rows)))}


def note(refusals: Refusals, key: str, units: int = 1) -> None:
    refusals.note(YEAR, digest_of(b"login", key.encode()), "login", key, 5, units)


def test_new_ones_are_seen_however_many_were_refused_in_a_long_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REFUSED_KEYS_MAX", 3)
    refusals = Refusals(b"12345678", "lb1")
    for key in ("ann", "bob", "cid"):
        note(refusals, key)
    assert shown(refusals) == {"ann": 1, "bob": 1, "cid": 1}
    note(refusals, "ann")
    assert shown(refusals) == {"ann": 2}
    note(refusals, "dan")
    assert shown(refusals) == {"dan": 1}


def test_refusals_that_did_not_reach_the_cluster_are_published_once_more() -> None:
    refusals = Refusals(b"12345678", "lb1")
    for key in ("ann", "bob"):
        note(refusals, key)
    assert shown(refusals) == {"ann": 1, "bob": 1}
    refusals.lost()
    note(refusals, "ann")
    assert shown(refusals) == {"ann": 2, "bob": 1}
    refusals.lost()
    assert shown(refusals) == {"ann": 2}, "the rejection of bob is too old to be republished again"
    assert shown(refusals) == {}


def test_refusals_for_which_there_is_no_room_are_not_shown_later_as_new(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REFUSED_SHOWN_MAX", 1)
    refusals = Refusals(b"12345678", "lb1")
    note(refusals, "ann")
    assert shown(refusals) == {"ann": 1}
    refusals.lost()
    note(refusals, "bob")
    assert shown(refusals) == {"bob": 1}
    assert shown(refusals) == {}


@pytest.mark.parametrize("key", ["é" * 100_000, ("é" * 100_000).encode()])
def test_a_long_key_is_shown_by_its_beginning(key: str | bytes) -> None:
    refusals = Refusals(b"12345678", "lb1")
    refusals.note(YEAR, digest_of(b"login", b"long"), "login", key, 5, 1)
    assert shown(refusals) == {"é" * bounds.TEXT_CHARACTERS_MAX + "…": 1}


def test_the_greatest_numbers_of_the_protocol_are_shown() -> None:
    refusals = Refusals(b"12345678", "lb1")
    note(refusals, "ann", 2**64 - 1)
    assert shown(refusals) == {"ann": bounds.LIMIT_MAX}
