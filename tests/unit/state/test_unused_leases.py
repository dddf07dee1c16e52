"""Tests that the lease of a write with a `ttl` ends with its key, and that no other lease does."""

import pytest

from rocinante.formats.ttl_leases import create_ttl_lease_id
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import CommandKind
from rocinante.state.leases import encode_lease_grant
from rocinante.state.unused_leases import WRITE_WAIT_MS
from tests.unit.state.harness import copy_machine
from tests.unit.state.lease_driver import LeaseDriver

DAY_S = 86_400


def grant(driver, lease, ttl_s=DAY_S):
    driver.do(
        CommandKind.LEASE_GRANT, encode_lease_grant(0, pb.LeaseGrantRequest(ID=lease, TTL=ttl_s).SerializeToString())
    )
    return lease


def run_leader(driver, uptime_ms):
    """Returns the leases that remain after the leader's next proposals."""
    for _ in range(2):
        driver.advance_uptime(uptime_ms, *driver.machine.find_expired_leases(uptime_ms, 100))
    return set(driver.machine.list_leases())


@pytest.mark.parametrize("is_restarted", [False, True])
def test_lease_ends_when_its_last_key_is_replaced_or_deleted(is_restarted):
    driver = LeaseDriver()
    first, second = (grant(driver, create_ttl_lease_id()) for _ in range(2))
    driver.put(b"a", lease=first)
    driver.put(b"b", lease=first)
    driver.put(b"a", lease=second)
    assert run_leader(driver, 1_000) == {first, second}
    if is_restarted:
        driver.machine = copy_machine(driver.machine)
    driver.delete(b"b")
    while driver.machine.verify_lease_keys():
        pass
    assert run_leader(driver, 2_000) == {second}
    driver.put(b"a")
    assert run_leader(driver, 3_000) == set()
    assert driver.get(b"a") == b""


@pytest.mark.parametrize("is_restarted", [False, True])
def test_new_lease_waits_for_its_write(is_restarted):
    driver = LeaseDriver()
    late, unused = (grant(driver, create_ttl_lease_id()) for _ in range(2))
    run_leader(driver, 1_000)
    if is_restarted:
        driver.machine = copy_machine(driver.machine)
    assert run_leader(driver, WRITE_WAIT_MS) == {late, unused}
    listed = driver.machine.find_expired_leases(WRITE_WAIT_MS + 1_000, 100)
    driver.put(b"late", lease=late)
    assert driver.advance_uptime(WRITE_WAIT_MS + 1_000, *listed) == 1
    assert driver.machine.list_leases() == [late]
    assert driver.machine.find_expired_leases(2 * WRITE_WAIT_MS, 100) == []


def test_lease_of_an_etcd_client_outlives_its_keys():
    driver = LeaseDriver()
    driver.put(b"a", lease=grant(driver, 7))
    driver.delete(b"a")
    assert driver.advance_uptime(1_000, 7) == 0
    assert run_leader(driver, 2 * WRITE_WAIT_MS) == {7}


def test_held_cluster_revokes_nothing_until_its_upgrade():
    driver = LeaseDriver(8)
    driver.put(b"a", lease=(lease := grant(driver, create_ttl_lease_id())))
    driver.delete(b"a")
    assert driver.machine.find_expired_leases(1_000, 100) == []
    assert driver.advance_uptime(1_000, lease) == 0
    driver.upgrade(9)
    assert run_leader(driver, 2_000) == set()


@pytest.mark.parametrize("is_restarted", [False, True])
def test_upgrade_removes_what_repeated_writes_have_leaked(is_restarted):
    driver = LeaseDriver(8)
    for lease in range(1, 201):
        driver.put(b"heartbeat", lease=grant(driver, lease))
    sessions = {grant(driver, lease, 1_800) for lease in range(1_000, 1_200)}
    single = grant(driver, 2_000, 2 * DAY_S)
    driver.advance_uptime(1_000)
    driver.advance_uptime(400_000)
    driver.renew(5)
    recent = grant(driver, 3_000)
    driver.advance_uptime(401_000)
    if is_restarted:
        driver.machine = copy_machine(driver.machine)
    driver.upgrade(9)
    assert set(driver.machine.list_leases()) == {200, 5, single, recent, *sessions}
    assert driver.get(b"heartbeat") is not None
