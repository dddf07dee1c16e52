"""Tests the cluster time with simulated monotonic and wall clocks."""

from __future__ import annotations

import logging

import pytest

from rocinante.server.node import bounds
from rocinante.server.node.maintenance.cluster_clock import ClusterClock

EPOCH_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS
HOLD_MS = bounds.CLOCK_HOLD_MS


class Host:
    """A node's simulated clocks and its view of the cluster time. Times are in milliseconds after `EPOCH_MS`."""

    def __init__(
        self, replicated_ms: int | None = 0, *, monotonic_ms: int = 5_000, jumped_ms: int = 0, restored: bool = False
    ) -> None:
        self.monotonic_ms, self.jumped_ms = monotonic_ms, jumped_ms
        self.began_ms = monotonic_ms
        self.clock = ClusterClock(
            monotonic_ms=lambda: self.monotonic_ms,
            wall_ms=self.wall_ms,
            replicated_ms=0 if replicated_ms is None else EPOCH_MS + replicated_ms,
            restored=restored,
        )
        self.clock.peer_offsets = lambda: [0, 0]

    def wall_ms(self) -> int:
        return EPOCH_MS + self.monotonic_ms - self.began_ms + self.jumped_ms

    @property
    def now(self) -> int:
        return self.clock.now_ms() - EPOCH_MS

    def passes(self, ms: int, *, leads: bool = True, step_ms: int = 1_000) -> int:
        """Advances the clocks by `ms`, with one housekeeping update per step. Returns the cluster time."""
        for _ in range(ms // step_ms):
            self.monotonic_ms += step_ms
            self.look(leads=leads)
        return self.now

    def look(self, *, leads: bool = True) -> None:
        if leads:
            self.said_ms = self.clock.lead()
        else:
            self.clock.follow()

    def hears(self, ms: int, *, said: bool = True) -> None:
        self.clock.observe(EPOCH_MS + ms, said=said)


def leader() -> Host:
    host = Host(None)
    host.look()
    host.hears(host.said_ms - EPOCH_MS)
    assert host.now == 0
    return host


def test_a_new_cluster_takes_the_time_of_its_leader() -> None:
    host = Host(None, jumped_ms=77)
    assert host.now == 77, "the local clock is used until a leader proposes a time"
    host.look()
    assert host.said_ms == EPOCH_MS + 77
    host.passes(10_000)
    assert host.now == 10_077


@pytest.mark.parametrize(
    ("jump_ms", "after_ms", "expected_ms"),
    [
        # wall clock jump, elapsed time, expected cluster time
        (400, 1_000, 1_050),  # small offset: slewed by 5 %
        (400, 10_000, 10_400),
        (-400, 1_000, 950),
        (-400, 10_000, 9_600),
        (10_000, 4_000, 8_000),  # larger offset: double speed if ahead
        (10_000, 60_000, 70_000),
        (-10_000, 4_000, 2_000),  # half speed if behind
        (-10_000, 60_000, 50_000),
        (288_000, 60_000, 60_000),  # a jump is not followed immediately
        (-288_000, 60_000, 60_000),
        (3 * HOUR_MS, HOLD_MS - 1_000, HOLD_MS - 1_000),
        (288_000, HOLD_MS + 101_000, HOLD_MS + 201_000),  # followed at double speed once stable
        (288_000, HOLD_MS + 600_000, HOLD_MS + 888_000),
        (-288_000, HOLD_MS + 101_000, HOLD_MS + 50_500),  # a backward jump is followed at half speed
        (-288_000, HOLD_MS + 600_000, HOLD_MS + 312_000),  # until the clocks agree
        (3 * HOUR_MS, HOLD_MS + HOUR_MS, HOLD_MS + 2 * HOUR_MS),
        (-3 * HOUR_MS, HOLD_MS + HOUR_MS, HOLD_MS + HOUR_MS // 2),
    ],
)
def test_the_leaders_wall_clock_jumps(jump_ms: int, after_ms: int, expected_ms: int) -> None:
    host = leader()
    host.jumped_ms += jump_ms
    assert host.now == 0, "a jump must not be followed immediately"
    now_ms = host.passes(after_ms)
    assert abs(now_ms - expected_ms) <= 1_000, now_ms - expected_ms


@pytest.mark.parametrize("jump_ms", [288_000, -288_000, 5 * HOUR_MS, -5 * HOUR_MS])
def test_the_time_never_goes_back_and_no_flow_loses_more_than_half_of_its_life(jump_ms: int) -> None:
    host = leader()
    host.jumped_ms += jump_ms
    before = host.now
    while abs(host.clock.offset_ms) > bounds.CLOCK_STEP_MS:
        now = host.passes(1_000)
        assert 500 <= now - before <= 2_000
        before = now
        assert host.clock.alarm or abs(host.clock.offset_ms) < bounds.CLOCK_NEAR_MS
    host.passes(2_000)
    assert not host.clock.alarm


def test_a_jump_that_is_undone_leaves_no_trace() -> None:
    host = leader()
    host.jumped_ms += 288_000
    assert host.passes(200_000) == 200_000
    host.jumped_ms -= 288_000
    assert host.passes(200_000) == 400_000
    assert not host.clock.alarm


def test_a_clock_that_goes_to_and_fro_is_not_followed() -> None:
    host = leader()
    for turn in range(40):
        host.jumped_ms = 288_000 if turn % 2 else -288_000
        host.passes(100_000)
    assert host.now == 4_000_000
    assert host.clock.jumps == 40


def test_an_operator_is_told(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    host = leader()
    host.jumped_ms -= 288_000
    host.passes(10_000)
    assert host.clock.alarm == (
        "the clock of this host is 4.8 min behind the cluster time: flows expire by the cluster time, which will follow the leader's clock in 4.85 min if the offset stays stable; check NTP on this host"
    )
    assert (host.clock.jumps, host.clock.offset_ms) == (1, -288_000)
    host.passes(HOLD_MS)
    assert "runs half as fast until they agree" in host.clock.alarm
    host.passes(600_000)
    assert not host.clock.alarm
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO", "INFO"]
    assert "close to the cluster time again" in caplog.text
    assert "will run half as fast until they agree" in caplog.messages[2]


def test_a_follower_goes_by_what_the_leader_says() -> None:
    host = Host(0, jumped_ms=-288_000)
    host.hears(50_000)
    assert host.now == 50_000
    assert host.passes(10_000, leads=False) == 60_000
    assert "4.97 min behind the cluster time" not in host.clock.alarm
    assert "behind the cluster time" in host.clock.alarm, "a follower raises the alarm too, because it may become leader"
    host.hears(59_900)
    assert host.now == 60_000, "a follower waits for a slightly slower leader instead of going back"
    host.passes(1_000, leads=False)
    assert host.now == 60_990, "after a late CLOCK entry, the local time counts, minus the possible drift"
    host.hears(200_000)
    host.hears(65_000)
    host.passes(1_000, leads=False)
    assert host.now == 200_000, "a follower pauses its time for a leader that is far behind"


def test_a_late_clock_does_not_put_a_node_behind() -> None:
    """After a pause, the messages that were queued in the socket carry old times."""
    host = Host(0)
    for turn in range(1, 7):
        host.passes(10_000, leads=False)
        host.hears(turn * 10_000 - (1_700 if turn == 4 else 5))
    host.look()
    assert 0 <= 60_000 - (host.said_ms - EPOCH_MS) <= 100
    assert not host.clock.alarm


def test_a_node_that_leads_soon_after_its_start_makes_up_for_what_it_missed_without_an_alarm() -> None:
    host = Host(0, jumped_ms=19_000)
    host.hears(12_000)
    host.look()
    assert host.said_ms - EPOCH_MS == 12_000
    assert host.passes(10_000) == 28_200, "7 s behind: 6 s are corrected at double speed, and the last one is slewed"
    assert not host.clock.alarm


def test_a_new_leader_goes_on_from_the_replicated_time() -> None:
    host = Host(0, jumped_ms=7 * HOUR_MS)
    host.hears(50_000)
    host.passes(5_000, leads=False)
    host.look()
    assert host.said_ms - EPOCH_MS == 55_000, "a new leader must not adopt its own incorrect wall clock"
    assert host.passes(60_000) == 115_000
    assert "ahead of the cluster time" in host.clock.alarm


def test_a_leader_that_was_deposed_takes_the_new_leaders_time() -> None:
    host = leader()
    host.passes(10_000)
    host.look(leads=False)
    host.hears(30_000)
    assert host.now == 30_000


@pytest.mark.parametrize(
    ("down_ms", "expected_ms"),
    [
        (20_000, 20_000),
        (9 * HOUR_MS, 9 * HOUR_MS),  # the downtime has really elapsed
        (-9 * HOUR_MS, 0),  # a wall clock behind the replicated time must have jumped
    ],
)
def test_a_cluster_that_was_down(down_ms: int, expected_ms: int) -> None:
    host = Host(0, jumped_ms=down_ms)
    host.hears(0, said=False)  # log replay
    assert host.now == expected_ms, "a follower needs this time to stamp writes before a leader has sent one"
    host.look()
    assert host.now == expected_ms
    assert bool(host.clock.alarm) == (down_ms < 0)


def test_a_follower_that_has_just_started_raises_no_alarm() -> None:
    host = Host(0, jumped_ms=9 * HOUR_MS)
    host.passes(3_000, leads=False)
    assert not host.clock.alarm, "without a time from a leader, the offset may be cluster downtime"
    host.hears(9 * HOUR_MS + 3_000)
    host.passes(9_000, leads=False)
    assert not host.clock.alarm
    host.jumped_ms = 0
    host.passes(1_000, leads=False)
    assert "9 h behind the cluster time" in host.clock.alarm


def test_a_follower_that_catches_up_slowly_raises_no_alarm() -> None:
    """The follower was down for 80 s and needs 6 s to apply each 10 s of the log."""
    host = Host(0, jumped_ms=80_000)
    for told_ms in range(10_000, 200_000, 10_000):
        host.hears(min(told_ms, host.monotonic_ms - host.began_ms + host.jumped_ms))
        host.passes(6_000, leads=False)
        assert not host.clock.alarm


def test_what_another_nodes_log_tells_of_the_time_before_is_not_the_time() -> None:
    """The whole cluster was down. This node stopped first, and the others kept proposing times for a while."""
    host = Host(0, jumped_ms=9 * HOUR_MS)
    host.hears(40_000, said=False)
    host.passes(6_000, leads=False)
    assert not host.clock.alarm
    host.look()
    assert host.now == 9 * HOUR_MS + 6_000, "the time must step forward after a period without a leader"
    assert not host.clock.alarm


def test_a_follower_that_catches_up_for_long_raises_no_alarm() -> None:
    """The follower was down for an hour and replays that hour's CLOCK entries, one per ten seconds, within seconds."""
    host = Host(0, jumped_ms=HOUR_MS)
    for said_ms in range(0, HOUR_MS + 10_000, 10_000):
        host.hears(said_ms)
        host.monotonic_ms += 30
        if said_ms % 300_000 == 0:
            host.look(leads=False)
            assert not host.clock.alarm
    host.passes(9_000, leads=False)
    assert not host.clock.alarm
    host.hears(HOUR_MS + 20_000)
    host.passes(9_000, leads=False)
    assert not host.clock.alarm


def test_a_node_that_restarts_in_a_living_cluster_does_not_step() -> None:
    host = Host(0, jumped_ms=9 * HOUR_MS)
    host.hears(40_000)  # a time from the leader, after the end of the recovered log
    host.look()
    assert host.now == 40_000
    assert host.clock.alarm


def test_an_older_time_in_a_snapshot_changes_nothing() -> None:
    host = leader()
    host.passes(10_000)
    host.hears(3_000, said=False)
    assert host.now == 10_000


def test_a_node_that_has_just_caught_up_leads() -> None:
    """The node has just caught up. The last CLOCK entry in its log is 9 s old, and no peer has reported a newer time.
    Fault tests reach this state with seed 71 (power-cut and others)."""
    host = Host(0, jumped_ms=19_000)
    host.hears(10_000)
    assert host.now == 10_000
    host.look()
    assert host.passes(5_000) == 20_000, "at most double speed, so no flow expires before half of its timeout"
    assert not host.clock.alarm
    assert host.passes(5_000) == 28_100, "the last second is slewed"
    host.jumped_ms += bounds.CLOCK_NEAR_MS + 1_000
    assert host.passes(5_000) == 33_100, "a larger offset counts as a jump"
    assert host.clock.alarm


def test_a_follower_that_has_just_caught_up_raises_no_alarm_about_the_age_of_what_it_found() -> None:
    host = Host(0, jumped_ms=19_000)
    for said_ms in (0, 10_000):  # catch-up delivers these entries together
        host.hears(said_ms)
    host.passes(1_000, leads=False)
    assert not host.clock.alarm
    host.hears(20_000)
    host.passes(1_000, leads=False)
    assert not host.clock.alarm
    host.jumped_ms += 90_000
    host.passes(9_000, leads=False)
    host.hears(30_000)
    host.passes(5_000, leads=False)
    assert "90 s ahead of the cluster time" in host.clock.alarm


def test_a_process_knows_since_when_it_has_the_time() -> None:
    """After cluster downtime, this is the time that the leader stepped to. On a follower, it is the first time received
    from a leader."""
    host = Host(0, jumped_ms=HOUR_MS)
    assert host.clock.began_ms == 0
    host.look()
    host.passes(5_000)
    assert host.clock.began_ms == EPOCH_MS + HOUR_MS
    other = Host(0)
    other.hears(HOUR_MS - 7_000, said=False)
    assert other.clock.began_ms == 0, "a time from a former leader does not count"
    other.hears(HOUR_MS)
    other.hears(HOUR_MS + 2_000)
    assert other.clock.began_ms == EPOCH_MS + HOUR_MS


def test_starting_node_prefers_peer_time_to_own_clock() -> None:
    host = Host(0, jumped_ms=9 * HOUR_MS)
    host.clock.observe_peer(EPOCH_MS + 40_000)
    assert host.passes(2_000, leads=False) == 42_000


def test_implausible_jump_is_not_adopted_at_start_or_later() -> None:
    host = Host(0, jumped_ms=YEAR_MS)
    assert host.now == 0
    host.look()
    assert host.passes(2 * HOLD_MS) == 2 * HOLD_MS
    assert host.clock.alarm
    assert host.clock.certain_correction() is None


@pytest.mark.parametrize(
    ("jumped_ms", "peers", "alarm"),
    [
        (-YEAR_MS, [], "the cluster's time is ahead of the clock of this host by 365 days"),
        (-YEAR_MS, [-YEAR_MS, 0], "the cluster's time is ahead of the clocks of 2 nodes by 365 days"),
        (YEAR_MS, [YEAR_MS, YEAR_MS], "the cluster's time is behind the clocks of 3 nodes by 365 days"),
        (YEAR_MS, [0], "the clock of this host is 365 days ahead of the cluster time"),
        (-EPOCH_MS, [], "the clock of this host is 57 years behind the cluster time"),
    ],
)
def test_alarm_blames_the_clock_that_others_contradict(jumped_ms: int, peers: list[int], alarm: str) -> None:
    host = Host(0, jumped_ms=jumped_ms)
    host.clock.peer_offsets = lambda: peers
    host.look()
    assert host.clock.alarm.startswith(alarm)
    assert ("rocinante time set" in host.clock.alarm) == alarm.startswith("the cluster's")


def test_restored_cluster_adopts_the_clock_in_both_directions() -> None:
    old = Host(0, jumped_ms=YEAR_MS, restored=True)
    old.look()
    assert (old.now, old.clock.alarm, old.clock.certain_correction()) == (YEAR_MS, "", None)
    old.jumped_ms = 0
    old.look()
    assert old.clock.certain_correction() is None, "only the first clock is adopted"

    ahead = Host(YEAR_MS, restored=True)
    ahead.look()
    assert ahead.clock.certain_correction() == (0, EPOCH_MS + YEAR_MS, EPOCH_MS)


def test_correction_sets_the_time_back_and_ends_the_alarm() -> None:
    host = Host(YEAR_MS)
    host.passes(3_000)
    host.clock.observe(EPOCH_MS + 3_000, said=True, corrections=1)
    assert (host.now, host.clock.alarm, host.clock.began_ms) == (3_000, "", EPOCH_MS + 3_000)
    assert host.passes(2_000) == 5_000
