"""Tests for lease expiry, which uses the leader's uptime, or the cluster time at cluster version 2."""

from collections import Counter
from contextlib import nullcontext
from typing import Any

import pytest

from rocinante.errors import InvalidArgument, SessionExpired
from rocinante.limits import SESSION_IDLE_MS_MAX
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import CommandKind
from rocinante.state.leases import encode_lease_ids
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.format import SnapshotError
from tests.unit.state.harness import Driver, copy_machine, snapshot_chunks, state_digest
from tests.unit.state.lease_driver import TERM, WALL_MS, LeaseDriver


def test_lease_ttl_starts_when_leader_applies_grant() -> None:
    driver = LeaseDriver()
    driver.advance_uptime(50_000)
    before = driver.machine.position.index
    driver.grant(7, 10)
    assert driver.remaining_ms(7) == 10_000
    driver.advance_uptime(55_000, 7, applied_index=before)  # the leader read its clock before it applied the grant
    assert driver.remaining_ms(7) == 10_000
    driver.advance_uptime(56_000, 7)
    driver.advance_uptime(65_999, 7)
    assert driver.remaining_ms(7) == 1
    assert driver.get(b"7") is not None
    assert driver.machine.find_expired_leases(65_999, 10) == []
    assert driver.machine.find_expired_leases(66_250, 10) == [7]
    assert driver.advance_uptime(66_000, 7) == 1
    assert driver.remaining_ms(7) == -1
    assert driver.get(b"7") is None


def test_renewal_before_expiry_command_keeps_lease() -> None:
    driver = LeaseDriver()
    driver.grant(7, 10)
    driver.advance_uptime(1_000)
    assert driver.machine.find_expired_leases(11_250, 10) == [7]
    scan_index = driver.machine.position.index
    driver.renew(7)
    assert driver.advance_uptime(11_250, 7, applied_index=scan_index) == 0
    driver.advance_uptime(12_000)
    assert driver.remaining_ms(7) == 10_000


def test_lease_expiry_ignores_wall_clocks() -> None:
    driver = LeaseDriver()
    driver.grant(7, 10, now_ms=WALL_MS - 3_600_000)
    driver.advance_uptime(1_000)
    driver.clock(WALL_MS + 20_000)
    driver.renew(7, now_ms=WALL_MS + 3_600_000)
    driver.advance_uptime(2_000)
    assert driver.do(CommandKind.LEASE_EXPIRE, encode_lease_ids(WALL_MS + 7_200_000, [7])) == 0, (
        "wall-clock expiry applies only to cluster version 2"
    )
    assert driver.remaining_ms(7) == 10_000


def test_lease_clock_update_from_deposed_leader_is_ignored() -> None:
    driver = LeaseDriver()
    driver.grant(7, 10)
    driver.advance_uptime(1_000)
    assert driver.advance_uptime(99_000, 7, term=TERM + 1) == 0
    assert (driver.remaining_ms(7), driver.machine.uptime_ms) == (10_000, 1_000)


def test_snapshot_preserves_remaining_ttls() -> None:
    driver = LeaseDriver()
    driver.grant(7, 10)
    driver.grant(8, 20)
    driver.advance_uptime(1_000)
    driver.advance_uptime(4_000)
    driver.renew(8)
    driver.grant(9, 30)
    other = LeaseDriver.__new__(LeaseDriver)
    Driver.__init__(other, copy_machine(driver.machine))
    assert state_digest(other.machine) == state_digest(driver.machine)
    for replica in (driver, other):
        assert (replica.remaining_ms(7), replica.remaining_ms(8), replica.remaining_ms(9)) == (7_000, 20_000, 30_000)
        replica.advance_uptime(11_000, 7, 8, 9)
        assert (replica.remaining_ms(7), replica.remaining_ms(8), replica.remaining_ms(9)) == (-1, 20_000, 30_000)
        assert replica.machine.find_expired_leases(31_250, 10) == [8]
    assert state_digest(other.machine) == state_digest(driver.machine)


def test_snapshot_without_renewal_time_is_rejected() -> None:
    driver = LeaseDriver()
    driver.grant(7, 10)
    driver.machine._state.leases.pending_renewals.clear()
    with pytest.raises(SnapshotError, match="when some leases were renewed"):
        StateMachine().restore(snapshot_chunks(driver.machine))


def test_cluster_upgrade_resets_leases_to_full_ttl() -> None:
    driver = LeaseDriver(cluster_version=2)
    driver.clock(WALL_MS)
    driver.grant(7, 10, now_ms=WALL_MS - 9_000)
    driver.grant(8, 10, now_ms=WALL_MS + 50_000)
    assert (driver.remaining_ms(7), driver.remaining_ms(8)) == (10_000, 60_000)
    with pytest.raises(InvalidArgument):
        driver.advance_uptime(5)
    driver.upgrade(3)
    assert (driver.remaining_ms(7), driver.remaining_ms(8)) == (10_000, 10_000)
    driver.advance_uptime(driver.machine.uptime_ms + 1_000)
    driver.advance_uptime(driver.machine.uptime_ms + 10_000, 7, 8)
    assert driver.machine.leases_count() == 0


def test_session_idle_timeout_uses_uptime() -> None:
    driver = LeaseDriver(cluster_version=2)
    driver.clock(WALL_MS)
    driver.do(CommandKind.SESSION_OPEN, session=5)
    driver.upgrade(3)
    driver.clock(WALL_MS + 2 * SESSION_IDLE_MS_MAX)
    driver.advance_uptime(driver.machine.uptime_ms + SESSION_IDLE_MS_MAX)
    assert driver.machine.has_session(5)
    driver.advance_uptime(driver.machine.uptime_ms + 1)
    assert not driver.machine.has_session(5)
    assert isinstance(
        driver.outcome(CommandKind.KV_PUT, pb.PutRequest(key=b"k").SerializeToString(), 5, 1), SessionExpired
    )


@pytest.mark.slow
@pytest.mark.extended
def test_mass_expiry_runs_in_batches_without_rescans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Finding the expired leases must not scan all other leases each time."""
    driver = LeaseDriver()
    leases = driver.machine._state.leases
    for lease in range(1, 100_001):
        leases.grant(lease, 10, 0, 1)
    driver.advance_uptime(1_000)
    checks, check_expired = Counter[str](), leases._check_expired

    def counting_check(*lease: Any) -> bool:
        checks["over"] += 1
        return check_expired(*lease)

    monkeypatch.setattr(leases, "_check_expired", counting_check)
    for _ in range(50):
        driver.advance_uptime(60_000, *driver.machine.find_expired_leases(60_000, 2_000))
    assert driver.machine.leases_count() == 0
    assert checks["over"] < 500_000


@pytest.mark.parametrize("body", [b"", bytes(23), bytes(25)])
def test_malformed_uptime_command_is_rejected(body: bytes) -> None:
    """A malformed command must not crash the node."""
    assert isinstance(LeaseDriver().outcome(CommandKind.UPTIME, body), InvalidArgument)


# --- cluster version 2, which applies until all nodes are upgraded


def test_version_2_renewal_uses_cluster_time() -> None:
    """The renewing node's clock can lag, for example after the node was suspended."""
    driver = LeaseDriver(cluster_version=2)
    driver.clock(WALL_MS)
    driver.grant(7, 10)
    driver.clock(WALL_MS + 9_000)
    driver.renew(7)
    assert driver.do(CommandKind.LEASE_EXPIRE, encode_lease_ids(WALL_MS + 18_999, [7])) == 0
    assert driver.do(CommandKind.LEASE_EXPIRE, encode_lease_ids(WALL_MS + 19_000, [7])) == 1


def test_version_2_ttl_excludes_leaderless_time() -> None:
    """A lease cannot be renewed without a leader. As long as there is a leader, the lease expires on time, even across
    leader changes."""
    leases = StateMachine()._state.leases
    leases.grant(1, 10, 100_000)
    leases.record_time_advance(99_000, 101_000, 1)
    for now_ms in range(102_000, 106_000, 1_000):
        leases.record_time_advance(now_ms - 1_000, now_ms, now_ms)
    assert leases.expiry_time_ms(leases.all[1]) == 111_000, "an outage before the grant must not extend the lease"
    leases.grant(2, 10, 105_000)
    leases.record_time_advance(105_000, 125_000, 7)
    assert leases.find_expired(130_999, 10) == []
    assert leases.find_expired(132_000, 10) == [1]
    leases.renew([1], 127_000)
    assert leases.find_expired(136_001, 10) == [2], "a lease renewed after the outage has its normal TTL"
    assert leases.expiry_time_ms(leases.all[1]) == 137_000


def test_version_2_extends_lease_by_all_outages_despite_history_limit() -> None:
    leases = StateMachine()._state.leases
    leases.grant(1, 10, 0)
    for number in range(1, 101):
        leases.record_time_advance(number * 10_000 - 2_000, number * 10_000, number)
    assert len(leases.outages) == 64
    assert leases.expiry_time_ms(leases.all[1]) == 10_000 + 100 * 2_000


def test_lease_key_snapshot_lists_key_once_despite_rewrites_and_detach() -> None:
    """A digest of a large table can pin the leases for minutes, while services keep re-registering."""
    driver = LeaseDriver()
    driver.grant(7, 60)
    leases = driver.machine._state.leases
    leases.pin_keys()
    for _ in range(100):
        driver.put(b"7", lease=7)
    assert list(leases.iter_pinned_keys(nullcontext())) == [(7, b"7")]
    driver.put(b"7")
    assert list(leases.iter_pinned_keys(nullcontext())) == [(7, b"7")]
    leases.unpin_keys()
    assert list(leases.iter_pinned_keys(nullcontext())) == []
