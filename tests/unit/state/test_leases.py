"""Tests for lease expiry, which uses the leader's uptime, or the cluster time at cluster version 2."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from typing import Any

import pytest

from rocinante.errors import InvalidArgument, SessionExpired
from rocinante.limits import SESSION_IDLE_MS_MAX
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import Kind
from rocinante.state.leases import encode_leases
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.format import SnapshotError
from tests.unit.state.harness import Driver, content, copy, digest
from tests.unit.state.lease_driver import TERM, WALL_MS, Leases


def test_a_lease_lives_for_its_time_from_when_the_leader_has_applied_it() -> None:
    made = Leases()
    made.uptime(50_000)
    before = made.machine.position.index
    made.grant(7, 10)
    assert made.left_ms(7) == 10_000
    made.uptime(55_000, 7, behind=before)  # the leader read its clock before it applied the grant
    assert made.left_ms(7) == 10_000
    made.uptime(56_000, 7)
    made.uptime(65_999, 7)
    assert made.left_ms(7) == 1
    assert made.get(b"7") is not None
    assert made.machine.leases_due(65_999, 10) == []
    assert made.machine.leases_due(66_250, 10) == [7]
    assert made.uptime(66_000, 7) == 1
    assert made.left_ms(7) == -1
    assert made.get(b"7") is None


def test_a_renewal_that_overtakes_the_end_counts() -> None:
    made = Leases()
    made.grant(7, 10)
    made.uptime(1_000)
    assert made.machine.leases_due(11_250, 10) == [7]
    looked_at = made.machine.position.index
    made.keep(7)
    assert made.uptime(11_250, 7, behind=looked_at) == 0
    made.uptime(12_000)
    assert made.left_ms(7) == 10_000


def test_no_wall_clock_counts() -> None:
    made = Leases()
    made.grant(7, 10, now_ms=WALL_MS - 3_600_000)
    made.uptime(1_000)
    made.clock(WALL_MS + 20_000)
    made.keep(7, now_ms=WALL_MS + 3_600_000)
    made.uptime(2_000)
    assert made.do(Kind.LEASE_EXPIRE, encode_leases(WALL_MS + 7_200_000, [7])) == 0, "wall-clock expiry applies only to cluster version 2"
    assert made.left_ms(7) == 10_000


def test_what_a_deposed_leader_said_changes_nothing() -> None:
    made = Leases()
    made.grant(7, 10)
    made.uptime(1_000)
    assert made.uptime(99_000, 7, term=TERM + 1) == 0
    assert (made.left_ms(7), made.machine.uptime_ms) == (10_000, 1_000)


def test_a_snapshot_keeps_what_is_left_of_each() -> None:
    made = Leases()
    made.grant(7, 10)
    made.grant(8, 20)
    made.uptime(1_000)
    made.uptime(4_000)
    made.keep(8)
    made.grant(9, 30)
    other = Leases.__new__(Leases)
    Driver.__init__(other, copy(made.machine))
    assert digest(other.machine) == digest(made.machine)
    for each in (made, other):
        assert (each.left_ms(7), each.left_ms(8), each.left_ms(9)) == (7_000, 20_000, 30_000)
        each.uptime(11_000, 7, 8, 9)
        assert (each.left_ms(7), each.left_ms(8), each.left_ms(9)) == (-1, 20_000, 30_000)
        assert each.machine.leases_due(31_250, 10) == [8]
    assert digest(other.machine) == digest(made.machine)


def test_a_snapshot_that_does_not_know_when_a_lease_was_renewed_is_refused() -> None:
    made = Leases()
    made.grant(7, 10)
    made.machine._state.leases.renewed.clear()
    with pytest.raises(SnapshotError, match="when some leases were renewed"):
        StateMachine().restore(content(made.machine))


def test_each_lease_has_its_whole_time_once_more_when_the_rules_change() -> None:
    made = Leases(rules=2)
    made.clock(WALL_MS)
    made.grant(7, 10, now_ms=WALL_MS - 9_000)
    made.grant(8, 10, now_ms=WALL_MS + 50_000)
    assert (made.left_ms(7), made.left_ms(8)) == (10_000, 60_000)
    with pytest.raises(InvalidArgument):
        made.uptime(5)
    made.upgrade(3)
    assert (made.left_ms(7), made.left_ms(8)) == (10_000, 10_000)
    made.uptime(made.machine.uptime_ms + 1_000)
    made.uptime(made.machine.uptime_ms + 10_000, 7, 8)
    assert made.machine.leases_count() == 0


def test_a_session_is_idle_by_the_uptime_too() -> None:
    made = Leases(rules=2)
    made.clock(WALL_MS)
    made.do(Kind.SESSION_OPEN, session=5)
    made.upgrade(3)
    made.clock(WALL_MS + 2 * SESSION_IDLE_MS_MAX)
    made.uptime(made.machine.uptime_ms + SESSION_IDLE_MS_MAX)
    assert made.machine.has_session(5)
    made.uptime(made.machine.uptime_ms + 1)
    assert not made.machine.has_session(5)
    assert isinstance(made.outcome(Kind.KV_PUT, pb.PutRequest(key=b"k").SerializeToString(), 5, 1), SessionExpired)


def test_many_that_end_at_once_take_a_command_each_few_thousand(monkeypatch: pytest.MonkeyPatch) -> None:
    """Finding the expired leases must not scan all other leases each time."""
    made = Leases()
    leases = made.machine._state.leases
    for lease in range(1, 100_001):
        leases.grant(lease, 10, 0, 1)
    made.uptime(1_000)
    looks, is_over = Counter[str](), leases._is_over

    def counted(*lease: Any) -> bool:
        looks["over"] += 1
        return is_over(*lease)

    monkeypatch.setattr(leases, "_is_over", counted)
    for _ in range(50):
        made.uptime(60_000, *made.machine.leases_due(60_000, 2_000))
    assert made.machine.leases_count() == 0
    assert looks["over"] < 500_000


@pytest.mark.parametrize("body", [b"", bytes(23), bytes(25)])
def test_an_uptime_that_cannot_be_read_is_refused(body: bytes) -> None:
    """A malformed command must not crash the node."""
    assert isinstance(Leases().outcome(Kind.UPTIME, body), InvalidArgument)


# --- cluster version 2, which applies until all nodes are upgraded


def test_by_rules_2_it_lives_on_from_the_clusters_time_whoever_renews_it() -> None:
    """The renewing node's clock can lag, for example after the node was suspended."""
    made = Leases(rules=2)
    made.clock(WALL_MS)
    made.grant(7, 10)
    made.clock(WALL_MS + 9_000)
    made.keep(7)
    assert made.do(Kind.LEASE_EXPIRE, encode_leases(WALL_MS + 18_999, [7])) == 0
    assert made.do(Kind.LEASE_EXPIRE, encode_leases(WALL_MS + 19_000, [7])) == 1


def test_by_rules_2_the_time_without_a_leader_does_not_count() -> None:
    """A lease cannot be renewed without a leader. As long as there is a leader, the lease expires on time, even across
    leader changes."""
    leases = StateMachine()._state.leases
    leases.grant(1, 10, 100_000)
    leases.said(99_000, 101_000, 1)
    for now_ms in range(102_000, 106_000, 1_000):
        leases.said(now_ms - 1_000, now_ms, now_ms)
    assert leases.end_of(leases.all[1]) == 111_000, "an outage before the grant must not extend the lease"
    leases.grant(2, 10, 105_000)
    leases.said(105_000, 125_000, 7)
    assert leases.due(130_999, 10) == []
    assert leases.due(132_000, 10) == [1]
    leases.renew([1], 127_000)
    assert leases.due(136_001, 10) == [2], "a lease renewed after the outage has its normal TTL"
    assert leases.end_of(leases.all[1]) == 137_000


def test_by_rules_2_of_many_times_without_a_leader_the_sum_is_known() -> None:
    leases = StateMachine()._state.leases
    leases.grant(1, 10, 0)
    for number in range(1, 101):
        leases.said(number * 10_000 - 2_000, number * 10_000, number)
    assert len(leases.pauses) == 64
    assert leases.end_of(leases.all[1]) == 10_000 + 100 * 2_000


def test_a_held_lease_remembers_a_key_only_when_it_loses_it() -> None:
    """A digest of a large table can pin the leases for minutes, while services keep re-registering."""
    state = Leases()
    state.grant(7, 60)
    leases = state.machine._state.leases
    leases.hold()
    for _ in range(100):
        state.put(b"7", lease=7)
    assert list(leases.held(nullcontext())) == [(7, b"7")]
    state.put(b"7")
    assert list(leases.held(nullcontext())) == [(7, b"7")]
    leases.release()
    assert list(leases.held(nullcontext())) == []
