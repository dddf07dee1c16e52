"""Tests the cluster time with simulated monotonic and wall clocks."""

import logging
from collections.abc import Sequence

import pytest

from rocinante.errors import FailedPrecondition
from rocinante.server.node import constants
from rocinante.server.node.maintenance.cluster_clock import ClusterClock

EPOCH_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS
HOLD_MS = constants.CLOCK_HOLD_MS


class SimulatedHost:
    """A node's simulated clocks and its view of the cluster time. Times are in milliseconds after `EPOCH_MS`."""

    def __init__(
        self,
        replicated_ms: int | None = 0,
        *,
        jumped_ms: int = 0,
        peers: Sequence[int | None] = (),
        restored: bool = False,
    ) -> None:
        """`peers` has the clock error of each other voter, or None for one that is down."""
        self.monotonic_ms = self.start_ms = 5_000
        self.jumped_ms = jumped_ms
        self.peers = list(peers)
        self.clock = ClusterClock(
            monotonic_ms=lambda: self.monotonic_ms,
            wall_ms=self.wall_ms,
            replicated_ms=0 if replicated_ms is None else EPOCH_MS + replicated_ms,
            restored=restored,
        )
        self.clock.voter_clocks.list_voters = lambda: range(1 + len(self.peers))
        self.receive_reports()

    def receive_reports(self) -> None:
        for peer, error_ms in enumerate(self.peers, 1):
            if error_ms is not None:
                self.clock.observe_peer(peer, 0, self.wall_ms() - self.jumped_ms + error_ms)

    def wall_ms(self) -> int:
        return EPOCH_MS + self.monotonic_ms - self.start_ms + self.jumped_ms

    @property
    def now(self) -> int:
        return self.clock.now_ms() - EPOCH_MS

    def advance(self, ms: int, *, is_leader: bool = True, step_ms: int = 1_000) -> int:
        """Advances the clocks by `ms`, with one housekeeping update per step. Returns the cluster time."""
        for _ in range(ms // step_ms):
            self.monotonic_ms += step_ms
            self.update(is_leader=is_leader)
        return self.now

    def update(self, *, is_leader: bool = True) -> None:
        self.receive_reports()
        if is_leader:
            assert self.clock.first_sync_ms or self.clock.start_as_leader()
            self.proposed_ms = self.clock.advance_as_leader()
        else:
            self.clock.update_as_follower()

    def observe(self, ms: int, *, from_leader: bool = True) -> None:
        self.clock.observe_replicated_time(EPOCH_MS + ms, from_leader=from_leader)


def make_leader(peers: Sequence[int | None] = ()) -> SimulatedHost:
    host = SimulatedHost(None, peers=peers)
    host.update()
    host.observe(host.proposed_ms - EPOCH_MS)
    assert host.now == 0
    return host


def test_new_single_node_cluster_adopts_its_wall_clock() -> None:
    host = SimulatedHost(None, jumped_ms=77)
    assert host.now == 77, "the local clock is used until a leader proposes a time"
    host.update()
    assert host.proposed_ms == EPOCH_MS + 77
    host.advance(10_000)
    assert host.now == 10_077


@pytest.mark.parametrize(
    ("jump_ms", "after_ms", "expected_ms"),
    [
        # wall clock jump, elapsed time, expected cluster time
        (400, 1_000, 1_050),  # small offset: slewed by 5 %
        (400, 10_000, 10_400),
        (-400, 1_000, 950),
        (-400, 10_000, 9_600),
        (10_000, 60_000, 63_000),  # a larger offset is slewed too, if the clock is ahead
        (10_000, 300_000, 310_000),
        (-10_000, 4_000, 2_000),  # half speed if behind
        (-10_000, 60_000, 50_000),
        (288_000, 60_000, 60_000),  # a jump is not followed immediately
        (-288_000, 60_000, 60_000),
        (3 * HOUR_MS, HOLD_MS - 1_000, HOLD_MS - 1_000),
        (288_000, HOLD_MS + 101_000, HOLD_MS + 106_000),  # slewed once stable
        (288_000, HOLD_MS + 6_000_000, HOLD_MS + 6_288_000),
        (-288_000, HOLD_MS + 101_000, HOLD_MS + 50_500),  # a backward jump is followed at half speed
        (-288_000, HOLD_MS + 600_000, HOLD_MS + 312_000),  # until the clocks agree
        (3 * HOUR_MS, HOLD_MS + HOUR_MS, HOLD_MS + HOUR_MS + 180_000),
        (-3 * HOUR_MS, HOLD_MS + HOUR_MS, HOLD_MS + HOUR_MS // 2),
    ],
)
def test_cluster_time_follows_jump_of_only_clock_gradually(jump_ms: int, after_ms: int, expected_ms: int) -> None:
    host = make_leader()
    host.jumped_ms += jump_ms
    assert host.now == 0, "a jump must not be followed immediately"
    now_ms = host.advance(after_ms)
    assert abs(now_ms - expected_ms) <= 1_000, now_ms - expected_ms


@pytest.mark.parametrize("jump_ms", [288_000, -288_000, -5 * HOUR_MS])
def test_cluster_time_runs_between_half_speed_and_the_slew(jump_ms: int) -> None:
    host = make_leader()
    host.jumped_ms += jump_ms
    before = host.now
    while abs(host.clock.offset_ms) > constants.CLOCK_SLEW_OFFSET_MAX_MS:
        now = host.advance(1_000)
        assert 500 <= now - before <= 1_050
        before = now
        assert host.clock.alarm or abs(host.clock.offset_ms) < constants.CLOCK_JUMP_THRESHOLD_MS
    host.advance(2_000)
    assert not host.clock.alarm


def test_reverted_clock_jump_has_no_effect() -> None:
    host = make_leader()
    host.jumped_ms += 288_000
    assert host.advance(200_000) == 200_000
    host.jumped_ms -= 288_000
    assert host.advance(200_000) == 400_000
    assert not host.clock.alarm


def test_oscillating_clock_is_not_followed() -> None:
    host = make_leader()
    for step in range(40):
        host.jumped_ms = 288_000 if step % 2 else -288_000
        host.advance(100_000)
    assert host.now == 4_000_000
    assert host.clock.jumps == 40


def test_clock_jump_raises_alarm_and_logs(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    host = make_leader()
    host.jumped_ms -= 288_000
    host.advance(10_000)
    assert host.clock.alarm.startswith("the cluster's time is ahead of the clock of this host by 4.8 min")
    assert (host.clock.jumps, host.clock.offset_ms) == (1, -288_000)
    host.advance(HOLD_MS)
    host.advance(600_000)
    assert not host.clock.alarm
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO", "INFO"]
    assert "close to the cluster time again" in caplog.text
    assert "will run half as fast until they agree" in caplog.messages[2]


def test_follower_uses_leader_time() -> None:
    host = SimulatedHost(0, jumped_ms=-288_000, peers=(0, 0))
    host.observe(50_000)
    assert host.now == 50_000
    assert host.advance(10_000, is_leader=False) == 60_000
    assert "4.97 min behind the cluster time" not in host.clock.alarm
    assert "behind the cluster time" in host.clock.alarm, (
        "a follower raises the alarm too, because it may become leader"
    )
    host.observe(59_900)
    assert host.now == 60_000, "a follower waits for a slightly slower leader instead of going back"
    host.advance(1_000, is_leader=False)
    assert host.now == 60_990, "after a late CLOCK entry, the local time counts, minus the possible drift"
    host.observe(200_000)
    host.observe(65_000)
    host.advance(1_000, is_leader=False)
    assert host.now == 200_000, "a follower pauses its time for a leader that is far behind"


def test_delayed_clock_entry_does_not_set_node_back() -> None:
    """After a pause, the messages that were queued in the socket carry old times."""
    host = SimulatedHost(0)
    for step in range(1, 7):
        host.advance(10_000, is_leader=False)
        host.observe(step * 10_000 - (1_700 if step == 4 else 5))
    host.update()
    assert 0 <= 60_000 - (host.proposed_ms - EPOCH_MS) <= 100
    assert not host.clock.alarm


def test_recently_started_leader_catches_up_without_alarm() -> None:
    host = SimulatedHost(0, jumped_ms=19_000)
    host.observe(12_000)
    host.update()
    assert host.proposed_ms - EPOCH_MS == 12_000
    assert host.advance(10_000) == 22_500
    assert host.advance(190_000) == 219_000, "the offset of 7 s is corrected"
    assert not host.clock.alarm


def test_new_leader_continues_from_replicated_time() -> None:
    host = SimulatedHost(0, jumped_ms=7 * HOUR_MS, peers=(50_000, 50_000))
    host.observe(50_000)
    host.advance(5_000, is_leader=False)
    host.update()
    assert host.proposed_ms - EPOCH_MS == 55_000, "a new leader must not adopt its own incorrect wall clock"
    assert host.advance(60_000) == 115_000
    assert "ahead of the cluster time" in host.clock.alarm


def test_deposed_leader_adopts_new_leader_time() -> None:
    host = make_leader()
    host.advance(10_000)
    host.update(is_leader=False)
    host.observe(30_000)
    assert host.now == 30_000


@pytest.mark.parametrize(
    ("down_ms", "expected_ms"),
    [
        (20_000, 20_000),
        (9 * HOUR_MS, 9 * HOUR_MS),  # the downtime has really elapsed
        (-9 * HOUR_MS, 0),  # a wall clock behind the replicated time must have jumped
    ],
)
def test_cluster_time_steps_forward_after_downtime(down_ms: int, expected_ms: int) -> None:
    host = SimulatedHost(0, jumped_ms=down_ms)
    host.observe(0, from_leader=False)  # log replay
    assert host.now == expected_ms, "a follower needs this time to stamp writes before a leader has sent one"
    host.update()
    assert host.now == expected_ms
    assert bool(host.clock.alarm) == (down_ms < 0)


def test_newly_started_follower_raises_no_alarm() -> None:
    host = SimulatedHost(0, jumped_ms=9 * HOUR_MS, peers=(None, None))
    host.advance(3_000, is_leader=False)
    assert not host.clock.alarm, "without a time from a leader, the offset may be cluster downtime"
    host.observe(9 * HOUR_MS + 3_000)
    host.advance(9_000, is_leader=False)
    assert not host.clock.alarm
    host.jumped_ms = 0
    host.advance(1_000, is_leader=False)
    assert "9 h behind the cluster time" in host.clock.alarm


def test_slow_catch_up_raises_no_alarm() -> None:
    """The follower was down for 80 s and needs 6 s to apply each 10 s of the log."""
    host = SimulatedHost(0, jumped_ms=80_000)
    for entry_ms in range(10_000, 200_000, 10_000):
        host.observe(min(entry_ms, host.monotonic_ms - host.start_ms + host.jumped_ms))
        host.advance(6_000, is_leader=False)
        assert not host.clock.alarm


def test_time_steps_forward_after_downtime_despite_replaying_old_entries() -> None:
    """The whole cluster was down. This node stopped first, and the others kept proposing times for a while."""
    host = SimulatedHost(0, jumped_ms=9 * HOUR_MS)
    host.observe(40_000, from_leader=False)
    host.advance(6_000, is_leader=False)
    assert not host.clock.alarm
    host.update()
    assert host.now == 9 * HOUR_MS + 6_000, "the time must step forward after a period without a leader"
    assert not host.clock.alarm


def test_long_catch_up_raises_no_alarm() -> None:
    """The follower was down for an hour and replays that hour's CLOCK entries, one per ten seconds, within seconds."""
    host = SimulatedHost(0, jumped_ms=HOUR_MS)
    for entry_ms in range(0, HOUR_MS + 10_000, 10_000):
        host.observe(entry_ms)
        host.monotonic_ms += 30
        if entry_ms % 300_000 == 0:
            host.update(is_leader=False)
            assert not host.clock.alarm
    host.advance(9_000, is_leader=False)
    assert not host.clock.alarm
    host.observe(HOUR_MS + 20_000)
    host.advance(9_000, is_leader=False)
    assert not host.clock.alarm


def test_restart_in_running_cluster_does_not_step_time() -> None:
    host = SimulatedHost(0, jumped_ms=9 * HOUR_MS)
    host.observe(40_000)  # a time from the leader, after the end of the recovered log
    host.update()
    assert host.now == 40_000
    assert host.clock.alarm


def test_older_snapshot_time_is_ignored() -> None:
    host = make_leader()
    host.advance(10_000)
    host.observe(3_000, from_leader=False)
    assert host.now == 10_000


def test_leader_with_stale_time_converges_by_slewing() -> None:
    """The node has just caught up. The last CLOCK entry in its log is 9 s old, and no peer has reported a newer time.
    Fault tests reach this state with seed 71 (power-cut and others)."""
    host = SimulatedHost(0, jumped_ms=19_000)
    host.observe(10_000)
    assert host.now == 10_000
    host.update()
    assert host.advance(5_000) == 15_250
    assert not host.clock.alarm
    assert host.advance(195_000) == 219_000
    host.jumped_ms += constants.CLOCK_JUMP_THRESHOLD_MS + 1_000
    assert host.advance(5_000) == 224_000, "a larger offset counts as a jump"
    assert host.clock.alarm


def test_caught_up_follower_ignores_age_of_entries() -> None:
    host = SimulatedHost(0, jumped_ms=19_000, peers=(None, None))
    for entry_ms in (0, 10_000):  # catch-up delivers these entries together
        host.observe(entry_ms)
    host.advance(1_000, is_leader=False)
    assert not host.clock.alarm
    host.observe(20_000)
    host.advance(1_000, is_leader=False)
    assert not host.clock.alarm
    host.jumped_ms += 90_000
    host.advance(9_000, is_leader=False)
    host.observe(30_000)
    host.advance(5_000, is_leader=False)
    assert "90 s ahead of the cluster time" in host.clock.alarm


def test_first_sync_time_is_recorded() -> None:
    """After cluster downtime, this is the time that the leader stepped to. On a follower, it is the first time received
    from a leader."""
    host = SimulatedHost(0, jumped_ms=HOUR_MS)
    assert host.clock.first_sync_ms == 0
    host.update()
    host.advance(5_000)
    assert host.clock.first_sync_ms == EPOCH_MS + HOUR_MS
    other = SimulatedHost(0)
    other.observe(HOUR_MS - 7_000, from_leader=False)
    assert other.clock.first_sync_ms == 0, "a time from a former leader does not count"
    other.observe(HOUR_MS)
    other.observe(HOUR_MS + 2_000)
    assert other.clock.first_sync_ms == EPOCH_MS + HOUR_MS


def test_starting_node_prefers_peer_time_to_own_clock() -> None:
    host = SimulatedHost(0, jumped_ms=9 * HOUR_MS)
    host.clock.observe_peer(1, EPOCH_MS + 40_000, 0)
    assert host.advance(2_000, is_leader=False) == 42_000


def test_implausible_clock_jump_is_never_adopted() -> None:
    host = SimulatedHost(0, jumped_ms=YEAR_MS)
    assert host.now == 0
    host.update()
    assert host.advance(2 * HOLD_MS) == 2 * HOLD_MS
    assert host.clock.alarm
    assert host.clock.automatic_correction() is None


@pytest.mark.parametrize(
    ("jumped_ms", "peers", "alarm"),
    [
        (-YEAR_MS, [], "the cluster's time is ahead of the clock of this host by 365 d"),
        (-YEAR_MS, [-YEAR_MS, 0], "the cluster's time is ahead of the clocks of 2 nodes by 365 d"),
        (YEAR_MS, [YEAR_MS, YEAR_MS], "the cluster's time is behind the clocks of 3 nodes by 365 d"),
        (YEAR_MS, [0], "the clock of this host is 365 d ahead of the cluster time"),
        (-EPOCH_MS, [], "the clock of this host is 57.1 years behind the cluster time"),
    ],
)
def test_alarm_blames_clock_that_majority_contradicts(jumped_ms: int, peers: list[int], alarm: str) -> None:
    host = SimulatedHost(0, jumped_ms=jumped_ms, peers=peers)
    host.update()
    assert host.clock.alarm.startswith(alarm)
    assert ("rocinante time set" in host.clock.alarm) == alarm.startswith("the cluster's")


def test_restored_cluster_adopts_wall_clock_whether_ahead_or_behind() -> None:
    old = SimulatedHost(0, jumped_ms=YEAR_MS, restored=True)
    old.update()
    assert (old.now, old.clock.alarm, old.clock.automatic_correction()) == (YEAR_MS, "", None)
    old.jumped_ms = 0
    old.update()
    assert old.clock.automatic_correction() is None, "only the first clock is adopted"

    ahead = SimulatedHost(YEAR_MS, restored=True)
    ahead.update()
    assert ahead.clock.automatic_correction() == (0, EPOCH_MS + YEAR_MS, EPOCH_MS)


def test_correction_sets_time_back_and_clears_alarm() -> None:
    host = SimulatedHost(YEAR_MS)
    host.advance(3_000)
    host.clock.observe_replicated_time(EPOCH_MS + 3_000, from_leader=True, corrections=1)
    assert (host.now, host.clock.alarm, host.clock.first_sync_ms) == (3_000, "", EPOCH_MS + 3_000)
    assert host.advance(2_000) == 5_000


# --- a minority of wrong clocks

DOWN_MS = 20 * 60_000
CLOCK_ERRORS_MS = [30_000, -30_000, 2 * HOUR_MS, -2 * HOUR_MS, YEAR_MS, -EPOCH_MS]


def restart_after_outage(errors_ms: Sequence[int | None], *, stored: bool, restored: bool = False) -> SimulatedHost:
    """Returns the first leader after an outage of `DOWN_MS`. Its clock has the first error."""
    own_ms, *peers = errors_ms
    assert own_ms is not None
    return SimulatedHost(-DOWN_MS if stored else None, jumped_ms=own_ms, peers=peers, restored=restored)


@pytest.mark.parametrize("error_ms", CLOCK_ERRORS_MS)
@pytest.mark.parametrize(("stored", "restored"), [(True, False), (True, True), (False, False)])
@pytest.mark.parametrize("wrong", [(1, 0, 0), (0, 1, 0), (1, 0, 0, 0), (1, 1, 0, 0, 0)])
def test_wrong_minority_does_not_move_time_at_start(
    error_ms: int, wrong: tuple[int, ...], *, stored: bool, restored: bool
) -> None:
    host = restart_after_outage([error_ms * is_wrong for is_wrong in wrong], stored=stored, restored=restored)
    assert host.clock.is_known
    assert host.now == 0, "a follower stamps writes with this time"
    host.update()
    assert host.now == 0
    assert host.clock.automatic_correction() is None
    assert host.advance(2 * HOLD_MS, step_ms=5_000) == 2 * HOLD_MS


@pytest.mark.parametrize("error_ms", CLOCK_ERRORS_MS)
@pytest.mark.parametrize("restored", [False, True])
@pytest.mark.parametrize("down", [(), (None,)], ids=["two nodes", "bare majority"])
@pytest.mark.parametrize("is_leader_wrong", [True, False])
def test_two_clocks_that_disagree_step_only_to_earlier_one(
    error_ms: int, down: tuple[None, ...], *, restored: bool, is_leader_wrong: bool
) -> None:
    errors_ms = (error_ms, 0) if is_leader_wrong else (0, error_ms)
    host = restart_after_outage([*errors_ms, *down], stored=True, restored=restored)
    assert host.clock.is_known == (abs(error_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS)
    host.update()
    start_ms = max(-DOWN_MS, min(0, error_ms))
    assert host.now == start_ms
    assert host.clock.automatic_correction() is None
    assert host.advance(2 * HOLD_MS, step_ms=5_000) == start_ms + 2 * HOLD_MS


@pytest.mark.parametrize("error_ms", CLOCK_ERRORS_MS)
@pytest.mark.parametrize("peers", [(0,), (0, 0), (0, None), (None, None)])
def test_running_leader_does_not_follow_its_wrong_clock(error_ms: int, peers: tuple[int | None, ...]) -> None:
    host = make_leader([0] * len(peers))
    host.peers = list(peers)
    host.jumped_ms = error_ms
    assert host.advance(3 * HOLD_MS, step_ms=5_000) == 3 * HOLD_MS
    assert host.clock.alarm.startswith("the clock of this host is") == (abs(error_ms) > 60_000)
    if host.clock.alarm:
        with pytest.raises(FailedPrecondition, match="no majority of the voters confirms"):
            host.clock.wall_clock_correction()


def test_shortened_step_is_made_up_once_majority_agrees() -> None:
    host = restart_after_outage([-2 * HOUR_MS, 0, None], stored=True)
    host.update()
    host.peers = [0, 0]
    assert host.advance(HOLD_MS) == HOLD_MS - DOWN_MS
    assert host.advance(20 * DOWN_MS + 60_000) == HOLD_MS + 20 * DOWN_MS + 60_000


def test_new_cluster_ignores_clock_that_was_never_set() -> None:
    host = restart_after_outage([-EPOCH_MS, 0], stored=False)
    host.update()
    assert host.now == 0


def test_node_without_majority_neither_knows_nor_chooses_time() -> None:
    host = restart_after_outage([2 * HOUR_MS, None, None], stored=True)
    host.clock.observe_peer(7, 0, host.wall_ms())  # a learner
    assert not host.clock.start_as_leader()
    assert not host.clock.is_known
    assert host.now == -DOWN_MS, "a stale read must not hide flows"
    assert host.clock.offset_ms == 0
    assert host.clock.build_report() == (0, host.wall_ms())


def test_clock_of_learner_is_no_vote_on_itself() -> None:
    host = restart_after_outage([2 * HOUR_MS, 2 * HOUR_MS, 0, 0], stored=True)
    host.clock.voter_clocks.list_voters = lambda: (1, 2)
    assert host.now == 0


def test_clock_of_silent_peer_stops_counting() -> None:
    host = make_leader([2 * HOUR_MS, 0])
    host.peers = [None, 0]
    host.advance(constants.PEER_REPORT_TTL_MS)
    host.jumped_ms = 2 * HOUR_MS
    assert host.advance(2 * HOLD_MS) == 2 * HOLD_MS + constants.PEER_REPORT_TTL_MS


def test_delayed_reports_do_not_slew_time() -> None:
    assert make_leader([-800, -800]).advance(60_000) == 60_000


@pytest.mark.parametrize(("peer_ms", "expected_ms"), [(-90_000, -90_000), (YEAR_MS, 0)])
def test_restarted_leader_continues_from_peer_time_unless_it_is_ahead_of_all_clocks(
    peer_ms: int, expected_ms: int
) -> None:
    host = restart_after_outage([-2 * HOUR_MS, None, None], stored=True)
    host.clock.observe_peer(1, EPOCH_MS + peer_ms, -peer_ms)
    assert host.clock.is_known
    host.update()
    assert host.now == expected_ms
