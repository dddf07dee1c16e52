"""Tests a pool whose addresses leave DNS before their processes stop, and are then reused, as in Kubernetes."""

import pytest

from rocinante.backends.policy import find_out_of_service
from rocinante.backends.settings import BackendConfig, HealthCheckConfig, Removal
from rocinante.backends.votes import BackendEntry, Vote
from tests.unit.agents.affinity.pools import NAME, TTL_S, A, B, C, Host


def start(removal=Removal.DRAIN, **settings):
    host = Host(removal=removal, **settings)
    host.resolve([A, B])
    host.check("++")
    return host


def fail_lookups(host, known):
    for _ in range(100):
        host.wait(5)
        host.reload(NAME, response=known, has_failed=True)


@pytest.mark.parametrize("removal", Removal)
def test_missing_address_is_reported_as_draining_at_once_only_with_removal_drain(removal):
    host = start(removal)
    host.resolve([A])
    assert host.get_membership(B) == "MISSING"
    assert host.get_entry(B).is_draining == (removal is Removal.DRAIN)
    assert find_out_of_service(host.pool) == {B}
    host.resolve([A, B])
    assert not host.get_entry(B).is_draining


def test_failed_lookups_keep_the_last_address_in_service_and_the_earlier_ones_draining():
    host = start()
    host.resolve([A])
    fail_lookups(host, [A])
    assert host.list_choices() == [A]
    assert [host.get_entry(backend).is_draining for backend in (A, B)] == [False, True]
    host.resolve([C])
    host.check("+++")
    assert host.list_choices() == [C]
    assert [host.get_entry(backend).is_draining for backend in (A, B)] == [True, True]
    assert host.list_moved() == []


def test_new_host_follows_the_sessions_of_an_address_that_has_left_dns():
    host = Host(removal=Removal.DRAIN)
    host.resolve([A])
    host.pool.record_listing(B, host.now_s, exists=True)
    host.check("++")
    for _ in range(500):
        host.resolve([A])
        assert host.decide(B) == "KEEP"
    assert host.list_choices() == [A]
    assert find_out_of_service(host.pool) == {B}


@pytest.mark.parametrize("drain", ["file", "itself", "missing", "retiring"])
def test_first_visitors_delay_every_kind_of_drain(drain):
    host = start()
    host.pool.await_session(B, host.now_s + TTL_S)
    assert not host.get_entry(B).awaits_sessions
    if drain == "file":
        host.reload(A, BackendConfig(B, is_draining=True))
    elif drain == "itself":
        host.check("+d")
    else:
        host.resolve([A], times=1 if drain == "missing" else 20)
    assert host.get_entry(B) == host.get_entry(B)._replace(is_draining=True, awaits_sessions=True)
    host.wait(TTL_S)
    assert not host.get_entry(B).awaits_sessions


def test_retiring_backend_stays_for_a_first_visitor_after_the_ttl_was_shortened():
    host = Host(A, B, removal=Removal.DRAIN)
    host.pool.await_session(B, 10 * TTL_S)
    host.reload(A)
    host.wait(10 * TTL_S - 1)
    assert host.get_entry(B).is_draining
    host.wait(1)
    assert host.get_entry(B) is None


def test_retiring_backend_stays_while_it_is_used_without_requests():
    host = Host(A, B, removal=Removal.DRAIN)
    host.reload(A)
    for _ in range(10):
        host.pool.record_use(B)
        host.wait(TTL_S)
    assert host.get_membership(B) == "RETIRING"


def start_with_flapping_backend():
    host = start(check=HealthCheckConfig(fall=100, rise=3))
    for results in ("+5", "++") * 3:
        host.check(results, times=3)
    assert host.list_choices() == [A]
    return host


@pytest.mark.parametrize("early_passes", [0, 1])
def test_process_that_reuses_an_address_inherits_nothing(early_passes):
    host = start_with_flapping_backend()
    host.resolve([A])
    host.check("+d")
    host.check("+r")
    host.check("++", times=early_passes)
    host.resolve([A, B])
    host.check("++")
    assert host.list_choices() == [A, B]
    assert host.get_entry(B) == BackendEntry(Vote.UP)
    host.check("+5")
    assert not host.get_entry(B).is_flapping


def test_backend_that_was_removed_returns_without_its_history():
    host = start_with_flapping_backend()
    host.reload(A)
    host.reload(A, B)
    assert host.list_choices() == [A, B]


def test_partial_dns_response_does_not_clear_the_history():
    host = start_with_flapping_backend()
    host.resolve([A])
    host.check("+5")
    host.resolve([A, B])
    assert host.get_entry(B).is_flapping


def test_standby_in_use_is_reported_until_the_host_has_learned_of_its_drain():
    host = Host(A)
    host.pool.set_standbys({B})
    host.pool.record_listing(B, host.now_s, exists=True)
    host.check("r+")
    assert host.get_entry(B) == BackendEntry(Vote.UP, is_guest=True)
    host.pool.set_standbys(())
    assert host.list_choices() == [A]
    assert find_out_of_service(host.pool) == {B}
