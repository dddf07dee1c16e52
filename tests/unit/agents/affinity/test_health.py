"""Tests when failed checks move sessions, and which backends get new ones."""

import pytest

from rocinante.backends.pool import CheckKind
from rocinante.backends.report import compute_check_group
from rocinante.backends.settings import BackendConfig, HealthCheckConfig, Removal
from rocinante.backends.votes import Vote
from rocinante.errors import Unavailable
from rocinante.formats.backends import BackendState
from tests.unit.agents.affinity.pools import DOWN, SUSPECT, A, B, C, D, Host


def test_choice_follows_weights_health_and_draining():
    host = Host(A, BackendConfig(B, weight=3), BackendConfig(C, is_draining=True))
    host.check("+++")
    assert host.count_choices(1000) == pytest.approx({A: 250, B: 750}, abs=50)
    host.check("+r+")
    assert host.list_choices() == [A]
    assert host.list_moved() == []
    host.check("rr+")
    assert host.list_choices() == [C]
    assert host.list_moved() == [B]


def test_drained_backend_keeps_its_sessions_and_disabled_one_loses_them():
    host = Host(A, B, C)
    host.check("+++")
    host.pool.apply_states({A: BackendState.DRAINING, B: BackendState.DISABLED})
    assert host.list_choices() == [C]
    assert host.list_moved() == [B]
    host.check("++r")
    assert host.list_choices() == [C], "it is the only one that the operator allows"
    host.pool.apply_states(dict.fromkeys((A, B, C), BackendState.DRAINING))
    with pytest.raises(Unavailable, match="drained or disabled"):
        host.list_choices()


def test_state_applies_to_a_backend_that_is_added_later():
    host = Host(A)
    host.pool.apply_states({B: BackendState.DRAINING})
    host.reload(A, B)
    host.check("++")
    assert host.list_choices() == [A]


def test_thresholds_count_consecutive_results():
    host = Host(A, B, check=HealthCheckConfig(fall=3, rise=2))
    states = ""
    for result in "+rr+rrr++":
        host.check("+" + result)
        states += "U" if B in host.list_choices() else "D" if host.list_moved() else "k"
    assert states == "UkkkkkDkU"


def test_check_that_this_host_cannot_run_is_no_failure():
    host = Host(A, B)
    host.check("++")
    host.check("+?", times=10)
    assert host.list_choices() == [A, B]
    assert host.get_entry(B).vote == Vote.UP


def test_requested_checks_do_not_count_toward_fall():
    host = Host(A, B)
    host.check(" r", times=5, kind=CheckKind.REQUESTED)
    host.check("+r")
    assert host.list_moved() == []


def test_refused_connection_is_decisive_but_an_accepted_one_proves_no_health():
    host = Host(A, B, check=HealthCheckConfig(fall=30))
    host.check("++")
    host.check(" r", kind=CheckKind.CONNECTION)
    host.check(" +", kind=CheckKind.CONNECTION)
    assert host.list_moved() == [B]


def test_sessions_move_only_if_this_host_and_most_observers_see_the_failure():
    host = Host(A, B)
    host.check("++")
    host.hear({B: DOWN})
    assert host.decide(B) == "KEEP"
    host.hear({B: SUSPECT})
    host.check("+r", times=100)
    assert host.decide(B) == "UNDECIDED"
    host.hear({B: DOWN._replace(holds_sessions=True)})
    assert host.decide(B) == "KEEP"
    host.hear({B: DOWN})
    assert host.decide(B) == "MOVE"


def test_new_sessions_avoid_a_backend_that_most_observers_report_down():
    host = Host(A, B)
    host.check("++")
    host.hear({B: DOWN})
    assert host.list_choices() == [A]
    host.pool.record_disconnection()
    assert host.list_choices() == [A, B], "the verdict may be outdated"


def test_host_without_observers_substitutes_only_after_30_s():
    host = Host(A, B)
    host.hear({})
    host.pool.record_disconnection()
    host.check("+r", times=31)
    assert host.decide(B) == "KEEP"
    host.check("+r")
    assert host.decide(B) == "SUBSTITUTE"


def test_verdict_from_before_an_outage_does_not_cover_a_later_failure():
    host = Host(A, B)
    host.check("+r", times=2)
    host.hear({B: DOWN})
    host.pool.record_disconnection()
    assert host.decide(B) == "MOVE"
    host.check("++")
    host.check("+r", times=2)
    assert host.decide(B) == "KEEP"


def test_sessions_stay_on_a_refusing_backend_until_move_after():
    host = Host(A, B, move_after_s=60)
    host.check("++")
    host.check(" r", kind=CheckKind.CONNECTION)
    host.check("+r", times=59)
    assert host.list_moved() == []
    assert host.list_choices() == [A]
    assert host.get_entry(B).holds_sessions
    host.check("+r")
    assert host.list_moved() == [B]
    assert not host.get_entry(B).holds_sessions


def test_host_is_late_only_while_it_holds_a_failure_that_its_first_check_found():
    host = Host(A, B, C, move_after_s=60)
    host.check("++r")
    host.check("+rr")
    assert [host.get_entry(backend).is_late for backend in (B, C)] == [False, True]
    host.wait(60)
    assert not host.get_entry(C).is_late


def test_host_that_meets_a_dead_backend_late_does_not_wait_again():
    host = Host(A, move_after_s=60)
    host.check("+")
    host.hear({B: DOWN})
    host.pool.record_listing(B, host.now_s, exists=True)
    host.check(" r", kind=CheckKind.FIRST)
    assert host.decide(B) == "MOVE"


# --- common failures


@pytest.mark.parametrize("failure", ["5", "t"])
def test_uneven_recovery_from_a_long_common_failure_moves_no_session(failure):
    host = Host(A, B, C, D)
    host.check("++++")
    host.check(failure * 4, times=600)
    for recovered in (1, 2, 3):
        for _ in range(19):
            host.check("+" * recovered + failure * (4 - recovered))
            assert host.list_moved() == []
    host.check("+++" + failure, times=4)
    assert host.list_moved() == [D], "a minute has passed since the first recovery"


@pytest.mark.parametrize("later", ["5", "t"])
def test_busy_backend_keeps_its_sessions_for_a_minute_and_gets_no_new_ones(later):
    host = Host(A, B)
    host.check("++")
    host.check("+5")
    assert host.list_choices() == [A]
    host.check("+" + later, times=59)  # connections time out once its listen queue is full
    assert host.list_moved() == []
    assert host.get_entry(B).holds_sessions
    host.check("+" + later)
    assert host.list_moved() == [B]


@pytest.mark.parametrize("results", ["+rrr", "+ttt"])
def test_backends_that_accept_no_connection_lose_their_sessions_at_once(results):
    host = Host(A, B, C, D)
    host.check("++++")
    host.check(results, times=2)
    assert host.list_moved() == [B, C, D]


def test_backend_that_stops_during_a_common_failure_loses_its_sessions():
    host = Host(A, B, C, D)
    host.check("+555", times=3)
    host.check("+55r")
    assert host.list_moved() == [D]


def test_end_of_a_fault_of_this_host_moves_no_session():
    """A firewall rule that rejects connections is removed during a round."""
    host = Host(A, B, C)
    host.check("+++")
    host.check("rrr", times=5)
    host.check("+rr", times=2)
    assert host.list_moved() == []
    host.check("++r")
    assert host.list_moved() == [C]


def test_backend_that_died_long_before_a_common_failure_gets_no_time_to_recover():
    host = Host(A, B, C)
    host.check("++t", times=100)
    host.check("ttt", times=3)
    host.check("+tt", times=3)
    assert host.list_moved() == [C]


def test_new_backend_is_no_recovery_of_those_that_it_replaces():
    host = Host(A, B)
    host.check("tt", times=3)
    host.reload(A, B, C)
    host.check("tt+")
    assert host.list_moved() == [A, B]


def test_drained_backend_and_guests_do_not_hide_a_common_failure():
    host = Host(A, B, C)
    host.pool.record_listing(D, host.now_s, exists=True)
    host.pool.apply_states({C: BackendState.DRAINING})
    host.check("55++", times=100)
    host.check("+5++", times=10)
    assert host.list_moved() == []


@pytest.mark.parametrize("membership", ["MISSING", "RETIRING"])
def test_leaving_backend_does_not_hide_a_common_failure(membership):
    host = Host(removal=Removal.DRAIN)
    host.resolve([A, B, C])
    host.check("+++")
    host.resolve([A, B], times=1 if membership == "MISSING" else 14)
    assert host.get_membership(C) == membership
    host.check("55+", times=100)
    host.check("+5+", times=10)
    assert host.list_moved() == []
    host.check("+5+", times=60)
    assert host.list_moved() == [B]


@pytest.mark.parametrize(("guest", "is_held"), [("5", True), ("+", False)])
def test_only_a_guest_that_is_up_prevents_the_hold_for_a_rising_backend(guest, is_held):
    host = Host(A, B, C, check=HealthCheckConfig(rise=3))
    host.pool.record_listing(D, host.now_s, exists=True)
    host.pool.apply_states({C: BackendState.DRAINING})
    host.check("55+" + guest, times=70)
    host.check("+5+" + guest)
    assert host.get_entry(B).holds_sessions == is_held


# --- flapping


def test_flapping_backend_gets_no_new_sessions_until_it_is_stable_for_a_minute():
    host = Host(A, B)
    for choices in ([A, B], [A, B], [A]):
        host.check("+5")
        host.check("++", times=10)
        assert host.list_choices() == choices
    assert host.get_entry(B).is_flapping
    assert host.list_moved() == []
    host.check("++", times=50)
    assert host.list_choices() == [A]
    host.check("++")
    assert host.list_choices() == [A, B]


def test_flapping_backend_is_better_than_none():
    host = Host(A, B)
    for _ in range(3):
        host.check("+5")
        host.check("++")
    host.check("r+")
    assert host.list_choices() == [B]


@pytest.mark.parametrize(("states", "pause_s"), [({}, 61), ({B: BackendState.DRAINING}, 0)])
def test_rare_failures_and_restarts_during_a_drain_are_not_flapping(states, pause_s):
    host = Host(A, B)
    host.pool.apply_states(states)
    for _ in range(5):
        host.wait(pause_s)
        host.check("+r")
        host.check("++")
    host.pool.apply_states({})
    assert host.list_choices() == [A, B]


# --- responses and shared checks


def test_each_new_result_of_another_observer_requests_one_check():
    host = Host(A, B)
    host.check("++")
    assert host.hear({B: SUSPECT, C: SUSPECT}) == [B]
    assert host.get_entry(B).vote == Vote.UP, "a check from before the report is no response"
    assert host.get_entry(C).vote == Vote.ABSTAINING
    host.check(" +", kind=CheckKind.REQUESTED)
    assert host.get_entry(B).vote == Vote.PASSING
    assert host.hear({B: SUSPECT}) == []
    assert host.hear({B: SUSPECT._replace(revision=8)}) == [B]
    host.hear({})
    assert host.get_entry(B).vote == Vote.UP


def test_skipped_check_is_no_response():
    host = Host(A, check=None)
    host.hear({A: SUSPECT})
    host.check("+", kind=CheckKind.SKIPPED)
    assert host.get_entry(A).vote == Vote.UNCHECKED


@pytest.mark.parametrize(
    ("results", "verdict", "needs_check"),
    [
        ("", None, True),
        ("+", None, False),
        ("+", SUSPECT, False),
        ("+", DOWN, True),
        ("r", DOWN, True),
        ("rr", SUSPECT, True),
        ("rr", DOWN._replace(is_watched=False), True),
        ("rr", DOWN, False),
    ],
)
def test_host_leaves_a_backend_to_the_checkers_only_if_it_agrees_with_them(results, verdict, needs_check):
    host = Host(A)
    for result in results:
        host.check(result)
    host.hear({A: verdict} if verdict else {})
    assert host.pool.needs_check(host.pool.records[A]) == needs_check


def test_only_hosts_with_the_same_backends_and_check_share_a_group():
    same = [Host(A, B), Host(B, BackendConfig(A, weight=2))]
    different = [Host(A), Host(A, B, check=HealthCheckConfig(path="/")), Host(A, B, check=HealthCheckConfig(port=1))]
    assert len({compute_check_group(host.pool) for host in same}) == 1
    assert len({compute_check_group(host.pool) for host in same + different}) == 4
    assert compute_check_group(Host(A, check=None).pool) == 0


@pytest.mark.parametrize(("failure", "move_after_s"), [("r", 60), ("5", 0)])
def test_host_that_meets_a_dead_backend_during_a_hold_follows_the_verdict(failure, move_after_s):
    host = Host(A, B, move_after_s=move_after_s)
    host.hear({A: DOWN._replace(holds_sessions=True)})
    host.check(failure + "+", times=5)
    assert host.get_entry(A).is_late
    assert host.list_moved() == []
    host.hear({A: DOWN})
    assert host.list_moved() == [A]
