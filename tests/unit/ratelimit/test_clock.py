"""Tests of `WindowClock`, which starts windows at the same time in all processes regardless of their host clocks, and
of the recently limited keys that processes publish for operators."""

import math
import random

import pytest

from rocinante.ratelimit import (
    RejectionTracker,
    WindowClock,
    compute_key_digest,
    constants,
    decode_rejection,
    get_window_id,
    merge_rejections,
)
from rocinante.ratelimit.constants import REMOTE_CLOCK_PERIOD_MS

START_MS = 1_800_000_000_000


class SimulatedHost:
    """A host with a skewed wall clock. `true_ms` is the cluster time."""

    def __init__(self, wall_offset_ms: float) -> None:
        self.true_ms = float(START_MS)
        self.clock = WindowClock(lambda: self.true_ms - START_MS, lambda: self.true_ms + wall_offset_ms)

    def sync_clock(self, request_ms: float, response_ms: float, offset_ms: float = 0.0) -> None:
        sent_ms = self.clock.monotonic_ms()
        self.true_ms += request_ms
        cluster_ms = int(self.true_ms + offset_ms)
        self.true_ms += response_ms
        self.clock.observe_cluster_time(cluster_ms, sent_ms, self.clock.monotonic_ms())

    @property
    def offset_ms(self) -> float:
        return self.clock.now_ms() - self.true_ms


def test_clock_error_is_bounded_by_round_trip() -> None:
    rng = random.Random(7)
    for wall_offset_ms in (-3_600_000, 0, 86_400_000):
        host = SimulatedHost(wall_offset_ms)
        assert host.clock.error_ms == math.inf
        assert abs(host.offset_ms - wall_offset_ms) <= 1
        for _ in range(200):
            host.sync_clock(rng.expovariate(0.2), rng.expovariate(0.2))
            assert abs(host.offset_ms) <= host.clock.error_ms + 1
            host.true_ms += rng.uniform(0, 5_000)
        assert host.clock.error_ms < 12


def test_clock_follows_cluster_time_correction() -> None:
    host = SimulatedHost(0)
    host.sync_clock(1, 1)
    for offset_ms in (50, 500, -2_000):
        host.sync_clock(3, 3, offset_ms)
        assert abs(host.offset_ms - offset_ms) <= 5


def test_clock_temporarily_adopts_later_time_of_remote_datacenter() -> None:
    host = SimulatedHost(9_000)
    host.clock.observe_remote_timestamp(make_stamp(host.true_ms + 2_000))
    host.sync_clock(1, 1)
    assert 1_990 < host.offset_ms < 2_280, "a timestamp received before the first clock sync must count"
    host.clock.observe_remote_timestamp(make_stamp(host.true_ms + 1_000))
    assert 1_990 < host.offset_ms < 2_280
    host.clock.observe_remote_timestamp(make_stamp(host.true_ms + 300_000))
    assert 1_990 < host.offset_ms < 2_280, "the timestamp of a cleared entry must be ignored"
    for _ in range(2):
        host.true_ms += REMOTE_CLOCK_PERIOD_MS + 1
        host.clock.observe_remote_timestamp(make_stamp(host.true_ms - 5_000))
    assert abs(host.offset_ms) < 5


def test_clock_stops_following_partitioned_datacenter() -> None:
    """Otherwise processes that start later would use different windows."""
    host = SimulatedHost(0)
    host.sync_clock(1, 1)
    host.clock.observe_remote_timestamp(make_stamp(host.true_ms + 5_000))
    assert host.offset_ms > 4_990
    for _ in range(3):
        host.true_ms += REMOTE_CLOCK_PERIOD_MS + 1
        host.sync_clock(1, 1)
    assert abs(host.offset_ms) < 5


def make_stamp(at_ms: float) -> int:
    """Returns a timestamp close to `at_ms` that cannot be mistaken for the timestamp of a clear."""
    value = int(at_ms * 1000)
    return value if value % (1 << 20) > 1 << 18 else value + (1 << 18)


NOW_MS = 1_800_000_000_000
YEAR = get_window_id(365 * 86_400, NOW_MS)


def publish_limited(tracker: RejectionTracker) -> dict[str, int]:
    """Returns the rejected units of each key that was limited since the last call."""
    _, rows = tracker.collect_entries(NOW_MS, 1.0)
    return {
        limited.key: limited.refused
        for limited in merge_rejections(filter(None, (decode_rejection(row, NOW_MS) for row in rows)))
    }


def record_rejection(tracker: RejectionTracker, key: str, units: int = 1) -> None:
    tracker.record_rejection(YEAR, compute_key_digest(b"login", key.encode()), "login", key, 5, units)


def test_newly_throttled_key_is_published_when_tracker_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "REJECTED_KEYS_MAX", 3)
    tracker = RejectionTracker(b"12345678", "lb1")
    for key in ("ann", "bob", "cid"):
        record_rejection(tracker, key)
    assert publish_limited(tracker) == {"ann": 1, "bob": 1, "cid": 1}
    record_rejection(tracker, "ann")
    assert publish_limited(tracker) == {"ann": 2}
    record_rejection(tracker, "dan")
    assert publish_limited(tracker) == {"dan": 1}


def test_throttled_keys_are_retried_once_after_failed_publish() -> None:
    tracker = RejectionTracker(b"12345678", "lb1")
    for key in ("ann", "bob"):
        record_rejection(tracker, key)
    assert publish_limited(tracker) == {"ann": 1, "bob": 1}
    tracker.mark_publish_failed()
    record_rejection(tracker, "ann")
    assert publish_limited(tracker) == {"ann": 2, "bob": 1}
    tracker.mark_publish_failed()
    assert publish_limited(tracker) == {"ann": 2}, "the rejection of bob is too old to be republished again"
    assert publish_limited(tracker) == {}


def test_older_throttled_keys_are_dropped_when_report_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "REJECTED_KEYS_PUBLISHED_MAX", 1)
    tracker = RejectionTracker(b"12345678", "lb1")
    record_rejection(tracker, "ann")
    assert publish_limited(tracker) == {"ann": 1}
    tracker.mark_publish_failed()
    record_rejection(tracker, "bob")
    assert publish_limited(tracker) == {"bob": 1}
    assert publish_limited(tracker) == {}


@pytest.mark.parametrize("key", ["é" * 100_000, ("é" * 100_000).encode()])
def test_long_throttled_key_is_truncated_for_display(key: str | bytes) -> None:
    tracker = RejectionTracker(b"12345678", "lb1")
    tracker.record_rejection(YEAR, compute_key_digest(b"login", b"long"), "login", key, 5, 1)
    assert publish_limited(tracker) == {"é" * constants.DISPLAY_CHARACTERS_MAX + "…": 1}


def test_reported_rejection_count_saturates_at_maximum() -> None:
    tracker = RejectionTracker(b"12345678", "lb1")
    record_rejection(tracker, "ann", 2**64 - 1)
    assert publish_limited(tracker) == {"ann": constants.LIMIT_MAX}
