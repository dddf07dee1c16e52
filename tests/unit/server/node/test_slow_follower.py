"""Tests how the leader detects that its preferred follower is slow, with a simulated clock."""

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.raft.types import RaftRole
from rocinante.server.node.consensus.slow_follower import SlowFollowerDetector

TICK_S = 0.05
SUSPENSION_S = 1.0
"""The time after `replicate_to_all` suspends deferral during which all followers get new entries immediately."""
PUT_INTERVAL_S = 0.03


class FakeLeader:
    """A fake Raft leader that sends each entry to the preferred follower first. That follower's disk takes
    `preferred_s`, and the other's takes `other_s`."""

    def __init__(self, preferred_s: float, other_s: float) -> None:
        self.preferred_s, self.other_s = preferred_s, other_s
        self.now = 0.0
        self.was_deferred = False
        """Whether the last entry was sent only to the preferred follower at first."""
        self.role, self.term, self._is_deferring = RaftRole.LEADER, 1, False
        self.log = SimpleNamespace(commit=0, last_index=0, uncommitted_bytes=100)
        self.replicate_times: list[float] = []
        self.suspension_times: list[float] = []
        """The times of the `replicate_to_all` calls that suspended deferral."""
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        core: Any = self
        self.role_state = core
        self.detector = SlowFollowerDetector(core, TICK_S, lambda: self.now, self.call_later, self.run_iteration)

    @property
    def has_deferred_peers(self) -> bool:
        return self._is_deferring and self.log.commit < self.log.last_index

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        heappush(self._timers, (self.now + delay_s, next(self._numbers), callback))

    def run_iteration(self) -> None:
        self.detector.track_commit_latency(self.now)

    def replicate_to_all(self, *, suspend_deferral: bool) -> None:
        self.replicate_times.append(self.now)
        if suspend_deferral:
            self.suspension_times.append(self.now)
        self._is_deferring = False
        self.call_later(self.other_s, self.commit)

    def commit(self) -> None:
        self.log.commit = self.log.last_index
        self.run_iteration()

    def put(self) -> float:
        """Proposes an entry and returns its commit latency."""
        start_s = self.now
        self.log.last_index += 1
        self._is_deferring = self.was_deferred = (
            not self.suspension_times or self.now - self.suspension_times[-1] > SUSPENSION_S
        )
        self.call_later(self.preferred_s if self._is_deferring else min(self.preferred_s, self.other_s), self.commit)
        self.run_iteration()
        while self.log.commit < self.log.last_index:
            self.now, _, callback = heappop(self._timers)
            callback()
        latency_s = self.now - start_s
        while self._timers:  # late acknowledgments and the timer
            self.now, _, callback = heappop(self._timers)
            callback()
        self.now = max(self.now, start_s + PUT_INTERVAL_S)
        return latency_s


def test_slow_preferred_follower_keeps_write_latency_low() -> None:
    leader = FakeLeader(preferred_s=0.02, other_s=0.001)
    latency_s = [leader.put() for _ in range(3000)]
    assert max(latency_s) <= 0.005
    assert len(leader.replicate_times) > 10, "deferral must resume between the slow periods"


@pytest.mark.parametrize("slow_count", [1, 4])
def test_leader_keeps_preferred_follower_despite_occasional_slow_acks(slow_count: int) -> None:
    leader = FakeLeader(preferred_s=0.001, other_s=0.001)
    for _ in range(3):
        leader.preferred_s = 0.03
        assert max(leader.put() for _ in range(slow_count)) <= 0.005
        leader.preferred_s = 0.001
        for _ in range(80):
            leader.put()
    assert len(leader.replicate_times) == 3 * slow_count
    assert not leader.suspension_times, "the next entry must go to the preferred follower first again"


def test_leader_replicates_to_all_followers_after_consecutive_slow_acks() -> None:
    leader = FakeLeader(preferred_s=0.001, other_s=0.001)
    for _ in range(100):
        leader.put()
    leader.preferred_s = 0.03
    assert [leader.put() <= 0.001 for _ in range(7)] == [False] * 5 + [True] * 2


@pytest.mark.parametrize("disk_latency_s", [0.001, 0.01])
def test_leader_keeps_preferred_follower_if_all_are_equally_slow(disk_latency_s: float) -> None:
    leader = FakeLeader(disk_latency_s, disk_latency_s)
    for _ in range(1000):
        leader.put()
    assert len(leader.replicate_times) <= 6


def test_latency_average_excludes_time_without_leadership() -> None:
    leader = FakeLeader(preferred_s=0.02, other_s=0.001)
    leader.log.last_index += 1
    leader.run_iteration()
    leader.now, leader.term = 3600.0, 3
    leader.log.commit = leader.log.last_index
    leader.run_iteration()
    assert leader.put() <= 0.005
