"""Tests when a backend that leaves the file, DNS or the cluster's listings loses its sessions."""

from rocinante.backends.settings import BackendConfig, Removal
from tests.unit.agents.affinity.pools import DOWN, NAME, SUSPECT, TTL_S, A, B, C, Host


def start_with_name(**settings):
    host = Host(**settings)
    host.resolve([A, B])
    host.check("++")
    return host


def test_backend_that_leaves_the_file_loses_its_sessions_once_no_host_lists_it():
    host = Host(A, B)
    host.check("++")
    host.reload(A)
    assert list(host.pool.withdrawn) == [B]
    assert host.list_choices() == [A]
    for exists in (False, False, False, True, False, False, False):
        host.pool.record_listing(B, host.now_s, exists=exists)
        assert host.decide(B) == "KEEP"
    host.pool.record_listing(B, host.now_s, exists=False)
    assert host.decide(B) == "MOVE"


def test_backend_that_returns_to_the_file_is_not_withdrawn():
    host = Host(A, B)
    host.reload(A)
    host.reload(A, B)
    assert not host.pool.withdrawn


def test_address_is_removed_only_after_a_minute_of_responses_without_it():
    host = start_with_name()
    for _ in range(3):
        host.resolve([A], times=12)
        assert host.get_membership(B) == "MISSING"
        assert host.list_choices() == [A]
        host.resolve([A, B])
    assert not host.pool.withdrawn
    host.resolve([A], times=13)
    assert list(host.pool.withdrawn) == [B]


def test_failed_lookup_restarts_the_minute():
    host = start_with_name()
    host.resolve([A], times=12)
    host.wait(5)
    host.reload(NAME, A, response=None)
    host.resolve([A], times=12)
    assert host.get_membership(B) == "MISSING"


def test_pause_of_the_agent_does_not_remove_an_address():
    host = start_with_name()
    host.resolve([A])
    host.wait(3600)
    host.resolve([A])
    assert host.get_membership(B) == "MISSING"


def test_series_of_reloads_does_not_remove_an_address():
    host = start_with_name()
    for _ in range(50):
        host.reload(NAME, response=[A])
    assert host.get_membership(B) == "MISSING"


def test_name_that_replaces_addresses_may_still_have_them():
    host = Host(A, B)
    host.reload(NAME, response=[A], is_new=True)
    host.resolve([A], times=11)
    assert host.get_membership(B) == "MISSING"


def test_deleted_entry_is_withdrawn_at_once_beside_a_name():
    host = start_with_name()
    host.reload(NAME, C, response=[A, B])
    host.reload(NAME, response=[A, B])
    assert list(host.pool.withdrawn) == [C]
    host.reload(C)
    assert list(host.pool.withdrawn) == [A, B]


def test_missing_address_is_removed_as_soon_as_most_observers_see_it_fail():
    host = start_with_name()
    host.resolve([A])
    host.hear({B: SUSPECT})
    host.check("+t", times=5)
    assert not host.pool.withdrawn
    host.hear({B: DOWN})
    host.wait(1)
    assert list(host.pool.withdrawn) == [B]


def test_host_that_reaches_no_backend_removes_none():
    host = start_with_name()
    host.resolve([A])
    host.check("tt", times=5)
    assert not host.pool.withdrawn


def test_removal_drain_keeps_sessions_while_the_backend_passes_its_checks():
    host = start_with_name(removal=Removal.DRAIN)
    for _ in range(1000):
        host.resolve([A])
        assert host.decide(B) == "KEEP"
    assert host.get_membership(B) == "RETIRING"
    assert host.get_entry(B).is_draining
    assert host.list_choices() == [A]
    host.check("+r", times=3)
    assert list(host.pool.withdrawn) == [B]


def test_retiring_backend_is_forgotten_without_a_deletion_when_its_sessions_have_expired():
    host = Host(A, B, removal=Removal.DRAIN)
    host.wait(10 * TTL_S)
    host.reload(A)
    host.wait(2 * TTL_S - 1)
    assert host.get_membership(B) == "RETIRING"
    host.wait(1)
    assert host.get_membership(B) is None
    assert not host.pool.withdrawn, "another host may still serve a session"


def test_backend_that_left_the_file_of_a_stopped_agent_keeps_its_sessions_for_a_ttl():
    host = Host()
    host.pool.restore({A: BackendConfig(A), B: BackendConfig(B)}, {A, B}, host.now_s)
    host.wait(TTL_S - 1)
    host.reload(A)
    assert host.get_membership(B) == "RETIRING"
    host.wait(1)
    host.reload(A)
    assert list(host.pool.withdrawn) == [B]


def test_guest_is_in_use_for_as_long_as_a_session_on_it_can_exist():
    host = Host(A)
    host.pool.record_listing(B, host.now_s, exists=True)
    assert not host.pool.admit_request(B), "a guest is checked before its first use"
    host.check("++")
    for _ in range(5):
        host.wait(2 * TTL_S - 1)
        assert host.pool.admit_request(B)
        host.wait(0)
    host.wait(2 * TTL_S)
    assert B not in host.pool


def test_standby_gets_new_sessions_only_while_it_is_listed_and_no_own_backend_is_up():
    host = Host(A)
    host.pool.set_standbys({B})
    host.pool.record_listing(B, host.now_s, exists=True)
    host.check("++")
    host.wait(10 * TTL_S)
    assert host.list_choices() == [A]
    host.check("r+")
    assert host.list_choices() == [B]
    host.pool.record_listing(B, host.now_s, exists=False)
    assert host.list_choices() == [A]
