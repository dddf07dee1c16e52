"""Tests how the leader detects that its preferred follower is slow, with a simulated clock."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.raft.types import Role
from rocinante.server.node.consensus.slow_follower import Patience

TICK_S = 0.05
EQUAL_S = 1.0
"""The time after `replicate_to_all` suspends deferral during which all followers get new entries immediately."""
PUT_EVERY_S = 0.03


class Leader:
    """A fake Raft leader that sends each entry to the preferred follower first. That follower's disk takes
    `preferred_s`, and the other's takes `other_s`."""

    def __init__(self, first_s: float, other_s: float) -> None:
        self.first_s, self.other_s = first_s, other_s
        self.now = 0.0
        self.spared = False
        """Whether the last entry was sent only to the preferred follower at first."""
        self.role, self.term, self._spares = Role.LEADER, 1, False
        self.log = SimpleNamespace(commit=0, last_index=0, uncommitted_bytes=100)
        self.hastened: list[float] = []
        self.lasting: list[float] = []
        """The times of the `replicate_to_all` calls that suspended deferral."""
        self._due: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        core: Any = self
        self.behaviour = core
        self.patience = Patience(core, TICK_S, lambda: self.now, self.later, self.turn)

    @property
    def spares_peers(self) -> bool:
        return self._spares and self.log.commit < self.log.last_index

    def later(self, delay_s: float, act: Callable[[], None]) -> None:
        heappush(self._due, (self.now + delay_s, next(self._numbers), act))

    def turn(self) -> None:
        self.patience.look(self.now)

    def hasten(self, *, for_a_while: bool) -> None:
        self.hastened.append(self.now)
        if for_a_while:
            self.lasting.append(self.now)
        self._spares = False
        self.later(self.other_s, self.commit)

    def commit(self) -> None:
        self.log.commit = self.log.last_index
        self.turn()

    def put(self) -> float:
        """Proposes an entry and returns its commit latency."""
        began_s = self.now
        self.log.last_index += 1
        self._spares = self.spared = not self.lasting or self.now - self.lasting[-1] > EQUAL_S
        self.later(self.first_s if self._spares else min(self.first_s, self.other_s), self.commit)
        self.turn()
        while self.log.commit < self.log.last_index:
            self.now, _, act = heappop(self._due)
            act()
        took_s = self.now - began_s
        while self._due:  # late acknowledgments and the timer
            self.now, _, act = heappop(self._due)
            act()
        self.now = max(self.now, began_s + PUT_EVERY_S)
        return took_s


def test_a_slow_disk_at_which_clients_wait_does_not_make_all_writes_slow() -> None:
    leader = Leader(first_s=0.02, other_s=0.001)
    took_s = [leader.put() for _ in range(3000)]
    assert max(took_s) <= 0.005
    assert len(leader.hastened) > 10, "deferral must resume between the slow periods"


@pytest.mark.parametrize("slow", [1, 4])
def test_a_few_slow_answers_do_not_end_the_saving(slow: int) -> None:
    leader = Leader(first_s=0.001, other_s=0.001)
    for _ in range(3):
        leader.first_s = 0.03
        assert max(leader.put() for _ in range(slow)) <= 0.005
        leader.first_s = 0.001
        for _ in range(80):
            leader.put()
    assert len(leader.hastened) == 3 * slow
    assert not leader.lasting, "the next entry must go to the preferred follower first again"


def test_slow_answers_one_after_the_other_end_it_for_a_while() -> None:
    leader = Leader(first_s=0.001, other_s=0.001)
    for _ in range(100):
        leader.put()
    leader.first_s = 0.03
    assert [leader.put() <= 0.001 for _ in range(7)] == [False] * 5 + [True] * 2


@pytest.mark.parametrize("usual_s", [0.001, 0.01])
def test_disks_that_are_all_as_slow_are_waited_for(usual_s: float) -> None:
    leader = Leader(usual_s, usual_s)
    for _ in range(1000):
        leader.put()
    assert len(leader.hastened) <= 6


def test_the_time_without_leadership_does_not_count() -> None:
    leader = Leader(first_s=0.02, other_s=0.001)
    leader.log.last_index += 1
    leader.turn()
    leader.now, leader.term = 3600.0, 3
    leader.log.commit = leader.log.last_index
    leader.turn()
    assert leader.put() <= 0.005
