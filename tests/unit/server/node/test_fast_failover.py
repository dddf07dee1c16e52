"""Tests when and how often each follower campaigns after the leader's process exits."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.raft.types import NONE, Message, MessageType, Role
from rocinante.server.node import bounds
from rocinante.server.node.consensus.driver import Driver
from rocinante.server.node.consensus.leadership import Succession

LAST = 7
ELECTION_TICKS = 50
STEP_S = bounds.GONE_CAMPAIGN_STEP_MS / 1000
SOONEST_S, LATEST_S = bounds.GONE_CAMPAIGN_MS_MIN / 1000, bounds.GONE_CAMPAIGN_MS_MAX / 1000


class Loop:
    """A fake event loop whose time advances only in `run`."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._waiting: list[tuple[float, Callable[..., None], tuple[Any, ...]]] = []

    def call_later(self, delay_s: float, callback: Callable[..., None], *arguments: Any) -> None:
        self._waiting.append((self.now_s + delay_s, callback, arguments))

    def run(self, until_s: float) -> None:
        while due := sorted((one for one in self._waiting if one[0] <= until_s), key=lambda one: one[0]):
            self._waiting.remove(due[0])
            self.now_s = due[0][0]
            due[0][1](*due[0][2])
        self.now_s = until_s


class Core:
    """A fake Raft core with only the members that the driver uses in these tests."""

    def __init__(self, node_id: int, leader: int, voters: set[int], loop: Loop) -> None:
        self.id, self.leader, self.term, self.role = node_id, leader, 3, Role.FOLLOWER
        self.config = SimpleNamespace(voters=voters)
        self.options, self.silence = SimpleNamespace(election_ticks=ELECTION_TICKS), 0
        self.log = SimpleNamespace(is_up_to_date=lambda index, _term: index >= LAST)
        self.campaigns: list[float] = []
        self._loop = loop

    def forget_leader(self) -> None:
        self.leader = NONE

    def campaign(self) -> None:
        self.role = Role.PRE_CANDIDATE
        self.campaigns.append(self._loop.now_s)


def follower(node_id: int, leader: int, voters: int = 3) -> tuple[Any, Core, Loop]:
    loop = Loop()
    core = Core(node_id, leader, set(range(1, voters + 1)), loop)
    driver: Any = Driver.__new__(Driver)
    driver.core, driver._loop, driver._running, driver._iterate = core, loop, True, lambda: None
    driver._clock, driver._die = lambda: loop.now_s, None
    driver._fast_failover = Succession(core, Random(node_id), driver.call_later, driver._campaign)  # type: ignore[arg-type]
    driver.ticker = SimpleNamespace(count_idle_ticks=lambda _now: None)
    driver._recovery = SimpleNamespace(active=False)
    driver._membership = SimpleNamespace(get_name=lambda number: f"node{number}")
    return driver, core, loop


@pytest.mark.parametrize(
    ("node", "leader", "voters", "place"),
    [(2, 1, 3, 0), (3, 1, 3, 1), (1, 2, 3, 0), (3, 2, 3, 1), (1, 3, 3, 0), (2, 3, 3, 1), (5, 3, 5, 3)],
)
def test_followers_run_one_after_the_other(node: int, leader: int, voters: int, place: int) -> None:
    driver, core, loop = follower(node, leader, voters)
    driver.on_peer_exit(leader)
    assert core.leader == NONE
    loop.run((place + 1) * STEP_S)
    assert len(core.campaigns) == 1
    assert SOONEST_S <= core.campaigns[0] - place * STEP_S <= LATEST_S


@pytest.mark.parametrize("last", [LAST - 1, LAST])
def test_a_follower_whose_log_is_ahead_of_a_candidates_does_not_wait_for_its_turn(last: int) -> None:
    driver, core, loop = follower(3, 1)
    driver.on_peer_exit(1)
    driver._fast_failover.on_message(Message(MessageType.PRE_VOTE, 3, 2, 4, log_index=last))
    loop.run(LATEST_S)
    assert len(core.campaigns) == (last < LAST)


@pytest.mark.parametrize(
    ("silence", "last", "campaigns"),
    [(ELECTION_TICKS, LAST - 1, 1), (ELECTION_TICKS, LAST, 0), (ELECTION_TICKS - 1, LAST - 1, 0)],
)
def test_nor_does_it_when_the_leaders_host_has_vanished(silence: int, last: int, campaigns: int) -> None:
    """No connection error reveals the leader's failure. The candidate's election timeout has elapsed, but its log is
    too short to win."""
    driver, core, loop = follower(3, 1)
    core.silence = silence
    for _ in range(2):
        driver._fast_failover.on_message(Message(MessageType.PRE_VOTE, 3, 2, 4, log_index=last))
    loop.run(LATEST_S)
    assert len(core.campaigns) == campaigns
    assert (core.leader == NONE) == bool(campaigns)


def test_while_nobody_is_elected_it_is_tried_again_and_then_left_to_the_time_out() -> None:
    driver, core, loop = follower(2, 1)
    driver.on_peer_exit(1)
    loop.run(60)
    assert len(core.campaigns) == bounds.GONE_CAMPAIGNS_MAX
    pauses = [later - earlier for earlier, later in zip(core.campaigns, core.campaigns[1:], strict=False)]
    assert min(pauses) > 3 * STEP_S, "the other followers must get their turns between retries"


def test_an_election_that_has_begun_is_not_disturbed() -> None:
    driver, core, loop = follower(3, 1)
    driver.on_peer_exit(1)
    core.term += 1  # voted for another candidate
    loop.run(STEP_S + LATEST_S)
    assert core.campaigns == []
    loop.run(60)
    assert core.campaigns, "the follower must campaign if that election fails"


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.LEADER, Role.NOT_READY])
def test_who_has_a_leader_leads_or_stops_does_not_run(role: Role) -> None:
    driver, core, loop = follower(2, 1)
    driver.on_peer_exit(1)
    core.role = role
    core.leader = 3 if role is Role.FOLLOWER else NONE
    loop.run(60)
    assert core.campaigns == []


def test_the_end_of_another_follower_changes_nothing() -> None:
    driver, core, loop = follower(2, 1)
    driver.on_peer_exit(3)
    loop.run(60)
    assert (core.leader, core.campaigns) == (1, [])
