"""Tests when and how often each follower campaigns after the leader's process exits."""

from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.raft.types import NONE, Message, MessageType, RaftRole
from rocinante.server.node import constants
from rocinante.server.node.consensus.driver import RaftDriver
from rocinante.server.node.consensus.leadership import FastFailover

LAST_INDEX = 7
ELECTION_TICKS = 50
STEP_S = constants.FAILOVER_DELAY_STEP_MS / 1000
DELAY_MIN_S, DELAY_MAX_S = constants.FAILOVER_DELAY_MS_MIN / 1000, constants.FAILOVER_DELAY_MS_MAX / 1000


class FakeLoop:
    """A fake event loop whose time advances only in `run`."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._timers: list[tuple[float, Callable[..., None], tuple[Any, ...]]] = []

    def call_later(self, delay_s: float, callback: Callable[..., None], *arguments: Any) -> None:
        self._timers.append((self.now_s + delay_s, callback, arguments))

    def run(self, until_s: float) -> None:
        while due := sorted((timer for timer in self._timers if timer[0] <= until_s), key=lambda timer: timer[0]):
            self._timers.remove(due[0])
            self.now_s = due[0][0]
            due[0][1](*due[0][2])
        self.now_s = until_s


class FakeRaft:
    """A fake Raft core with only the members that the driver uses in these tests."""

    def __init__(self, node_id: int, leader: int, voters: set[int], loop: FakeLoop) -> None:
        self.id, self.leader, self.term, self.role = node_id, leader, 3, RaftRole.FOLLOWER
        self.config = SimpleNamespace(voters=voters)
        self.options, self.ticks_since_leader = SimpleNamespace(election_ticks=ELECTION_TICKS), 0
        self.log = SimpleNamespace(is_up_to_date=lambda index, _term: index >= LAST_INDEX)
        self.campaigns: list[float] = []
        self._loop = loop

    def forget_leader(self) -> None:
        self.leader = NONE

    def campaign(self) -> None:
        self.role = RaftRole.PRE_CANDIDATE
        self.campaigns.append(self._loop.now_s)


def make_follower(node_id: int, leader: int, voters: int = 3) -> tuple[Any, FakeRaft, FakeLoop]:
    loop = FakeLoop()
    core = FakeRaft(node_id, leader, set(range(1, voters + 1)), loop)
    driver: Any = RaftDriver.__new__(RaftDriver)
    driver.core, driver._loop, driver._running, driver._iterate = core, loop, True, lambda: None
    driver._clock, driver._die = lambda: loop.now_s, None
    driver._fast_failover = FastFailover(core, Random(node_id), driver.call_later, driver._campaign)  # type: ignore[arg-type]
    driver.ticker = SimpleNamespace(apply_elapsed_idle_ticks=lambda _now: None)
    driver._recovery = SimpleNamespace(active=False)
    driver._membership = SimpleNamespace(get_member_name=lambda number: f"node{number}")
    return driver, core, loop


@pytest.mark.parametrize(
    ("node", "leader", "voters", "rank"),
    [(2, 1, 3, 0), (3, 1, 3, 1), (1, 2, 3, 0), (3, 2, 3, 1), (1, 3, 3, 0), (2, 3, 3, 1), (5, 3, 5, 3)],
)
def test_followers_campaign_in_staggered_order(node: int, leader: int, voters: int, rank: int) -> None:
    driver, core, loop = make_follower(node, leader, voters)
    driver.on_peer_exit(leader)
    assert core.leader == NONE
    loop.run((rank + 1) * STEP_S)
    assert len(core.campaigns) == 1
    assert DELAY_MIN_S <= core.campaigns[0] - rank * STEP_S <= DELAY_MAX_S


@pytest.mark.parametrize("candidate_index", [LAST_INDEX - 1, LAST_INDEX])
def test_follower_ahead_of_candidate_campaigns_immediately(candidate_index: int) -> None:
    driver, core, loop = make_follower(3, 1)
    driver.on_peer_exit(1)
    driver._fast_failover.on_message(Message(MessageType.PRE_VOTE, 3, 2, 4, log_index=candidate_index))
    loop.run(DELAY_MAX_S)
    assert len(core.campaigns) == (candidate_index < LAST_INDEX)


@pytest.mark.parametrize(
    ("ticks_since_leader", "candidate_index", "campaigns"),
    [(ELECTION_TICKS, LAST_INDEX - 1, 1), (ELECTION_TICKS, LAST_INDEX, 0), (ELECTION_TICKS - 1, LAST_INDEX - 1, 0)],
)
def test_follower_with_longer_log_campaigns_on_pre_vote_if_leader_is_down(
    ticks_since_leader: int, candidate_index: int, campaigns: int
) -> None:
    """No connection error reveals the leader's failure. The candidate's election timeout has elapsed, but its log is
    too short to win."""
    driver, core, loop = make_follower(3, 1)
    core.ticks_since_leader = ticks_since_leader
    for _ in range(2):
        driver._fast_failover.on_message(Message(MessageType.PRE_VOTE, 3, 2, 4, log_index=candidate_index))
    loop.run(DELAY_MAX_S)
    assert len(core.campaigns) == campaigns
    assert (core.leader == NONE) == bool(campaigns)


def test_campaign_retries_are_spaced_and_limited() -> None:
    driver, core, loop = make_follower(2, 1)
    driver.on_peer_exit(1)
    loop.run(60)
    assert len(core.campaigns) == constants.FAILOVER_CAMPAIGNS_MAX
    pauses = [later - earlier for earlier, later in zip(core.campaigns, core.campaigns[1:], strict=False)]
    assert min(pauses) > 3 * STEP_S, "the other followers must get their turns between retries"


def test_failover_does_not_disrupt_running_election() -> None:
    driver, core, loop = make_follower(3, 1)
    driver.on_peer_exit(1)
    core.term += 1  # voted for another candidate
    loop.run(STEP_S + DELAY_MAX_S)
    assert core.campaigns == []
    loop.run(60)
    assert core.campaigns, "the follower must campaign if that election fails"


@pytest.mark.parametrize("role", [RaftRole.FOLLOWER, RaftRole.LEADER, RaftRole.NOT_READY])
def test_only_leaderless_ready_follower_campaigns(role: RaftRole) -> None:
    driver, core, loop = make_follower(2, 1)
    driver.on_peer_exit(1)
    core.role = role
    core.leader = 3 if role is RaftRole.FOLLOWER else NONE
    loop.run(60)
    assert core.campaigns == []


def test_follower_exit_does_not_trigger_failover() -> None:
    driver, core, loop = make_follower(2, 1)
    driver.on_peer_exit(3)
    loop.run(60)
    assert (core.leader, core.campaigns) == (1, [])
