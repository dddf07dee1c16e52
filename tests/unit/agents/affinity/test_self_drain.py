"""Tests the backends that ask for a drain with the status of their health endpoint."""

from dataclasses import replace

from rocinante.backends.policy import find_out_of_service
from rocinante.backends.pool import CheckKind
from rocinante.backends.report import compute_check_group
from rocinante.backends.settings import BackendConfig, HealthCheckConfig
from rocinante.backends.votes import BackendEntry, Vote
from tests.unit.agents.affinity.pools import A, B, C, Host

CHECK = HealthCheckConfig(path="/health", drain_statuses=frozenset([404]))


def start(*entries, check=CHECK):
    host = Host(*entries, check=check)
    host.check("+" * len(entries))
    return host


def test_backend_keeps_its_sessions_and_gets_no_new_ones_until_it_passes_normally():
    host = start(A, B)
    host.check("+d", times=100)
    assert host.list_choices() == [A]
    assert host.decide(B) == "KEEP"
    assert host.get_entry(B) == BackendEntry(Vote.UP, is_draining=True, drains_itself=True)
    host.check(" +", kind=CheckKind.CONNECTION)
    host.check("+5")
    assert host.get_entry(B).drains_itself, "neither a connection nor one failure is the application's word"
    host.check("++")
    assert host.list_choices() == [A, B]
    assert host.get_entry(B) == BackendEntry(Vote.UP)


def test_backends_that_all_drain_themselves_get_new_sessions_and_are_not_reported_as_draining():
    host = start(A, B, BackendConfig(C, is_draining=True))
    host.check("dd+")
    assert host.list_choices() == [A, B]
    assert find_out_of_service(host.pool) == {C}
    assert host.get_entry(B) == BackendEntry(Vote.UP, drains_itself=True)
    host.check("+d+")
    assert find_out_of_service(host.pool) == {B, C}
    host.check("rd+")
    assert not host.get_entry(B).is_draining


def test_backend_that_drains_in_the_file_is_not_reported_as_draining_while_it_is_the_last_resort():
    host = start(A, BackendConfig(B, is_draining=True))
    assert host.get_entry(B).is_draining
    host.check("r+")
    assert host.list_choices() == [B]
    assert not host.get_entry(B).is_draining


def test_standby_that_drains_itself_is_the_last_choice():
    host = start(A)
    host.pool.set_standbys({B, C})
    for backend in (B, C):
        host.pool.record_listing(backend, host.now_s, exists=True)
    for results, choices in ("dd+", [C]), ("ddd", [A]), ("rdd", [B, C]):
        host.check(results)
        assert host.list_choices() == choices


def test_restarts_after_a_self_drain_are_not_flapping():
    host = start(A, B)
    for _ in range(5):
        host.check("+d")
        host.check("+r", times=2)
        assert not host.get_entry(B).drains_itself
        host.check("++")
    assert host.list_choices() == [A, B]


def test_host_follows_the_verdict_without_repeating_it():
    host = start(A, B, check=None)
    assert host.pool.apply_self_drains({B}) == []
    assert host.list_choices() == [A]
    assert host.get_entry(B) == BackendEntry(is_draining=True)
    host.pool.record_disconnection()
    assert host.list_choices() == [A, B]


def test_occasional_observer_checks_when_the_verdict_changes_and_while_it_disagrees():
    host = start(A, B)
    record = host.pool.records[B]
    assert host.pool.apply_self_drains({B}) == [B]
    assert host.pool.apply_self_drains({B}) == []
    host.check(" d", kind=CheckKind.REQUESTED)
    assert not host.pool.needs_check(record)
    assert host.get_entry(B).announces_self_drain
    assert not host.get_entry(B, is_occasional=True).announces_self_drain
    assert host.pool.apply_self_drains(()) == [B]
    assert host.pool.needs_check(record)
    host.check(" +", kind=CheckKind.REQUESTED)
    assert host.list_choices() == [A, B]


def test_hosts_with_different_drain_statuses_do_not_rely_on_each_other():
    other = Host(A, check=replace(CHECK, drain_statuses=frozenset()))
    assert compute_check_group(Host(A, check=CHECK).pool) != compute_check_group(other.pool)
