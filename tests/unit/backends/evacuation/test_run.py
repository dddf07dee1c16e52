"""Tests the steps of evacuations, returns and drills, and what the status reports afterwards."""

import pytest

from rocinante.backends.evacuation.records import LEASE_S
from rocinante.backends.evacuation.traffic import Traffic
from rocinante.errors import FailedPrecondition, NotFound, Reason
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.evacuation import MoveOutcome, MovePhase
from rocinante.formats.failover import BalancerState, FailoverOutcome
from tests.unit.backends.evacuation.sites import READY, Sites, make_working

FAILED = READY._replace(state=BalancerState.FAILED, reason="forwarding is disabled")


def drop_all(_connections):
    return Traffic()


@pytest.fixture
def sites():
    return Sites()


def test_verified_evacuation_is_stored_and_shown(sites):
    assert (
        "100 connections are replicated"
        in sites.directory.check_failover(None, ["dc1"]).services[0].scenarios[0].result
    )
    move = sites.move("evacuate", "DC1", reason="power work", owner="ops")
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.MOVED, True)
    assert move.message.splitlines() == [
        "moved to lb3 in dc2 after 1.0 s: 100 of 100 active connections continue",
        "dc1's gateways carry nothing, and can be stopped",
    ]
    sites.advance(60)
    assert sites.evacuated == [1, 2]
    status = sites.check()
    first = status.services[0].balancers[0]
    assert first.state is BalancerState.EVACUATED
    assert first.reason.endswith("s ago for the owner ops: power work")
    assert status.outcome is FailoverOutcome.UNPROTECTED
    assert [item.id for item in status.moves] == [move.id]

    assert sites.move("return", "dc1").message.startswith("returned to lb1 in dc1, lb2 in dc1: 100 of 100")
    assert sites.evacuated == []
    (scenario,) = sites.directory.check_failover(None, ["dc1"]).services[0].scenarios
    assert scenario.result.startswith("all 100 connections continue; verified ")
    assert sites.find("lb1").result == "all 50 connections are replicated"


@pytest.mark.parametrize(
    ("carry", "text"),
    [
        (drop_all, "0 of 100 active connections of web got a response. The clients' packets did not reach lb3"),
        (lambda count: Traffic(count), "reached lb3 in dc2, but no response came back"),
        (lambda count: Traffic(count, count), "Packets passed lb3 in dc2, but one end did not receive them"),
        (lambda count: Traffic(count, count, count), "Packets passed lb3 in dc2, but one end did not receive them"),
        (lambda count: make_working(0.9 * count), "90 of 100 active connections"),
        (lambda count: make_working(count)._replace(opened=count / 10), "New connections through lb3 in dc2 failed"),
    ],
)
@pytest.mark.parametrize("force", [False, True])
def test_interrupted_evacuation_is_undone_within_seconds(sites, carry, text, force):
    sites.carriers[3] = carry
    run = sites.begin("evacuate", "dc1", force=force)
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(5)
    assert sites.evacuated == []
    move = sites.finish(run)
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.UNDONE, False)
    assert text in move.message
    assert move.message.endswith("dc1 is not evacuated, and the connections continue")


def test_interruption_is_unsafe_until_a_drill_succeeds(sites):
    sites.carriers[3] = drop_all
    sites.move("drill", "dc1")
    assert sites.find("dc1").outcome is FailoverOutcome.UNSAFE
    assert "run `rocinante failover drill dc1`" in sites.find("dc1").result
    sites.carriers[3] = make_working
    assert sites.move("drill", "dc1").has_succeeded
    assert sites.evacuated == []
    assert sites.find("dc1").outcome is FailoverOutcome.SAFE


def test_traffic_that_resumes_as_late_as_on_a_director_refutes_the_move(sites):
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.connections = 0
    sites.advance(26)
    sites.connections = 100
    assert sites.finish(run).message.endswith("and the connections continue")
    assert sites.find("dc1").outcome is FailoverOutcome.UNSAFE


def test_pause_of_two_seconds_is_no_failure(sites):
    sites.carriers[3] = drop_all
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(2)
    sites.carriers[3] = make_working
    assert sites.finish(run).outcome is MoveOutcome.MOVED


@pytest.mark.parametrize(
    ("remainder", "text"),
    [
        (Traffic(requests=1), "the clients' packets still reach lb1"),
        (Traffic(responses=1), "the backends' responses still pass lb1"),
        (Traffic(routed=1), "lb1 in dc1 still routes"),
    ],
)
def test_remaining_traffic_undoes_an_evacuation_unless_it_is_forced(sites, remainder, text):
    sites.carriers[1] = lambda count: make_working(count) if count else remainder
    move = sites.move("evacuate", "dc1")
    assert move.outcome is MoveOutcome.UNDONE
    assert text in move.message
    assert sites.evacuated == []
    assert sites.find("dc1").outcome is FailoverOutcome.SAFE
    assert "undone" in sites.find("dc1").result
    forced = sites.move("evacuate", "dc1", force=True)
    assert (forced.outcome, forced.has_succeeded) == (MoveOutcome.NOT_VERIFIED, True)
    assert "can be stopped" not in forced.message
    assert sites.evacuated == [1, 2]


def test_failed_new_connections_are_blamed_on_requests_that_have_not_moved(sites):
    sites.stuck = {1, 2}
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.carriers[1] = lambda count: make_working(count)._replace(opened=5)
    assert "the clients' packets still reach lb1" in sites.finish(run).message


def test_failed_new_connections_are_blamed_on_responses_that_have_not_moved(sites):
    sites.carriers[1] = lambda count: make_working(count) if count else Traffic(responses=1)
    sites.carriers[3] = lambda count: make_working(count)._replace(opened=count / 20)
    assert "the backends' responses still pass lb1" in sites.move("evacuate", "dc1").message


def test_remaining_traffic_is_explained_by_the_fault_that_a_successor_has_found(sites):
    sites.stuck = {1, 2}
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.readiness[3] = FAILED
    assert "lb3 in dc2 cannot serve: forwarding is disabled" in sites.finish(run).message


def test_obstacle_is_located_although_the_last_window_has_no_retransmission(sites):
    sites.carriers[3] = Traffic
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(2)
    sites.carriers[3] = drop_all
    assert "reached lb3 in dc2, but no response came back" in sites.finish(run).message


@pytest.mark.parametrize("carry", [drop_all, lambda count: Traffic(requests=count, opened=count)])
def test_evacuation_without_working_connections_is_not_verified(sites, carry):
    sites.carriers |= dict.fromkeys(sites.carriers, carry)
    move = sites.move("evacuate", "dc1")
    assert (move.outcome, move.has_succeeded, sites.evacuated) == (MoveOutcome.NOT_VERIFIED, False, [])
    assert not sites.move("drill", "dc1", force=True).has_succeeded
    assert sites.move("evacuate", "dc1", force=True).has_succeeded
    assert sites.evacuated == [1, 2]
    assert sites.check().services[0].verifications == ()
    assert sites.move("return", "dc1").has_succeeded


def test_backup_site_is_evacuated_without_a_verification(sites):
    move = sites.move("evacuate", "dc2")
    assert (move.outcome, move.has_succeeded, sites.evacuated) == (MoveOutcome.NOT_VERIFIED, True, [3])
    assert sites.move("return", "dc2").has_succeeded
    assert sites.evacuated == []
    assert not sites.move("drill", "dc2").has_succeeded


def test_host_with_only_idle_connections_is_not_evacuated(sites):
    sites.carriers[1] = drop_all
    assert not sites.move("evacuate", "lb1").has_succeeded


def test_unsafe_status_refuses_a_move_unless_it_is_forced(sites):
    sites.readiness[3] = FAILED
    move = sites.move("evacuate", "dc1")
    assert move.outcome is MoveOutcome.REFUSED
    assert "lb3 in dc2 cannot serve: forwarding is disabled" in move.message
    assert sites.move("evacuate", "dc1", force=True).outcome is MoveOutcome.MOVED
    sites.readiness[1] = FAILED
    assert sites.move("return", "dc1").message == "refused: lb1 in dc1 is failed: forwarding is disabled"
    assert sites.evacuated == [1, 2]


def test_sync_delay_does_not_refuse_a_move(sites):
    sites.readiness = dict.fromkeys(sites.readiness, READY._replace(sync_delay_ms=5000))
    sites.advance(1)
    assert sites.move("drill", "dc1").has_succeeded


@pytest.mark.parametrize("action", ["return", "drill"])
def test_interrupted_return_leaves_the_place_evacuated(sites, action):
    run = sites.begin("evacuate" if action == "return" else action, "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.carriers[1] = drop_all
    move = sites.finish(run)
    move = sites.move(action, "dc1") if action == "return" else move
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.UNDONE, False)
    assert move.message.endswith("dc1 stays evacuated, and the connections continue")
    sites.advance(60)
    assert sites.evacuated == [1, 2]


def test_move_ends_with_its_node(sites):
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.runs.remove(run)
    sites.advance(LEASE_S)
    assert sites.evacuated == []
    assert run.step(sites.directory.read_movable_services(), sites.now_s, sites.now_ms()) == []
    assert run.has_ended
    sites.advance(15)
    (abandoned,) = sites.check().moves
    assert (abandoned.phase, abandoned.has_succeeded) == (MovePhase.FINISHED, False)
    assert sites.move("evacuate", "dc1").has_succeeded


def test_move_is_undone_if_a_balancer_stops_reporting(sites):
    run = sites.begin("evacuate", "dc1", force=True)
    sites.advance_until(lambda: sites.evacuated)
    sites.cut_off.add(1)
    assert "lb1 in dc1 stopped reporting" in sites.finish(run).message
    assert sites.evacuated == []


def test_host_that_lacks_the_stored_state_is_not_called_stoppable(sites):
    run = sites.begin("evacuate", "lb1")
    step = run.step

    def cut_off_before_the_state(*arguments):
        records = step(*arguments)
        sites.cut_off |= {1} if run.move.phase is MovePhase.SETTLING else set()
        return records

    run.step = cut_off_before_the_state
    move = sites.finish(run)
    assert not move.has_succeeded
    assert "lb1 in dc1 has not confirmed" in move.message


def test_balancer_that_does_not_take_part_refuses_a_forced_move(sites):
    sites.cut_off.add(3)
    assert sites.move("evacuate", "dc1", force=True).message.startswith("refused: lb3 in dc2 did not take part")


def test_concurrent_moves_cannot_withdraw_the_last_balancers(sites):
    runs = [sites.begin("evacuate", "dc1"), sites.begin("evacuate", "dc2")]
    assert [sites.finish(run).outcome for run in runs] == [MoveOutcome.MOVED, MoveOutcome.REFUSED]
    assert "is evacuated" in sites.move("evacuate", "dc2").message
    assert sites.evacuated == [1, 2]


def test_invalid_requests_change_nothing(sites):
    with pytest.raises(NotFound):
        sites.begin("evacuate", "dc3")
    run = sites.begin("evacuate", "dc1", owner="ops")
    sites.advance(1)
    with pytest.raises(FailedPrecondition) as error:
        sites.begin("evacuate", "lb3")
    assert error.value.reason == Reason.MOVE_IN_PROGRESS
    sites.finish(run)
    with pytest.raises(FailedPrecondition) as error:
        sites.begin("return", "dc1", owner="ansible")
    assert error.value.reason == Reason.EVACUATION_HAS_OTHER_OWNER
    with pytest.raises(FailedPrecondition, match="return dc1 instead"):
        sites.begin("return", "lb1")
    with pytest.raises(FailedPrecondition, match="return it before a drill"):
        sites.begin("drill", "lb1")
    assert sites.move("evacuate", "dc1", owner="ops").outcome is MoveOutcome.UNCHANGED
    assert sites.move("return", "dc2").outcome is MoveOutcome.UNCHANGED
    assert sites.evacuated == [1, 2]


def test_evacuations_of_a_host_and_its_datacenter_are_independent(sites):
    for action, place, evacuated in [
        ("evacuate", "lb1", [1]),
        ("evacuate", "dc1", [1, 2]),
        ("return", "dc1", [1]),
        ("evacuate", "dc1", [1, 2]),
        ("return", "lb1", [1, 2]),
        ("return", "dc1", []),
    ]:
        assert sites.move(action, place).has_succeeded
        assert sites.evacuated == evacuated


def test_large_service_is_sampled(sites):
    sites.connections = 10_000
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    assert sites.followers[3].samplings["web"] > 10
    assert "of 10,0" in sites.finish(run).message


def test_stopped_evacuated_host_raises_no_alert_and_delays_no_drain(sites):
    sites.move("evacuate", "lb1")
    sites.cut_off.add(1)
    sites.advance(60)
    sites.directory.refresh()
    assert sites.directory.alerts == []
    assert sites.directory.failovers_at_risk == {"web": False}
    assert sites.directory.evacuated_hosts == {("lb1", "dc1")}
    assert not [line for line in sites.get_unconfirmed() if "lb1" in line]


def test_forced_evacuation_of_a_silent_host_does_not_end_the_wait_for_it(sites):
    sites.cut_off.add(3)
    sites.advance(60)
    assert sites.move("evacuate", "lb3", force=True).has_succeeded
    assert [line for line in sites.get_unconfirmed() if "lb3" in line]


@pytest.mark.parametrize("action", ["evacuate", "return"])
def test_path_that_fails_after_a_second_is_not_verified(sites, action):
    if action == "return":
        sites.move("evacuate", "dc1")
    before = sites.evacuated
    run = sites.begin(action, "dc1")
    sites.advance_until(lambda: sites.evacuated != before)
    sites.advance(1.5)
    sites.carriers[3 if action == "evacuate" else 1] = drop_all
    assert sites.finish(run).outcome is MoveOutcome.UNDONE


def test_return_is_not_verified_while_its_last_round_has_a_fault(sites):
    """A connection that is counted at its old and its new gateway can hide that fault in the average."""
    sites.move("evacuate", "dc1")
    run = sites.begin("return", "dc1")
    sites.advance_until(lambda: not sites.evacuated)
    end_s = sites.now_s + 2
    sites.carriers[1] = lambda count: make_working(3 * count if sites.now_s < end_s else 0)
    assert sites.finish(run).outcome is MoveOutcome.UNDONE


def test_intermittent_path_is_undone_even_if_forced(sites):
    sites.carriers[3] = lambda count: make_working(count * (int(sites.now_s) % 3 > 0))
    move = sites.move("evacuate", "dc1", force=True)
    assert (move.outcome, move.has_interrupted) == (MoveOutcome.UNDONE, True)


def test_service_whose_loss_hides_in_its_noise_is_not_verified(sites):
    noisy = {number: lambda count: make_working(count)._replace(variance=10**4) for number in (1, 2)}
    sites.services["db"] = noisy | {3: drop_all}
    sites.advance(1)
    assert sites.move("evacuate", "dc1").message.startswith(
        "not verified: the connections of db were too rarely active"
    )
    assert sites.evacuated == []


def test_service_without_traffic_is_named_and_gets_no_verification(sites):
    sites.services["db"] = dict.fromkeys(sites.carriers, drop_all)
    sites.advance(1)
    assert "(not verified without traffic: db)" in sites.move("evacuate", "dc1").message
    assert [len(item.verifications) for item in sites.check().services] == [0, 1]


def test_failing_new_connections_of_an_idle_service_undo_the_move(sites):
    sites.services["db"] = {1: drop_all, 2: drop_all, 3: lambda count: Traffic(bool(count), opened=bool(count))}
    sites.advance(1)
    assert "New connections through lb3 in dc2 failed" in sites.move("evacuate", "dc1").message


def test_without_any_client_only_a_standby_is_evacuated(sites):
    sites.connections = 0
    assert not sites.move("evacuate", "lb2").has_succeeded
    sites.readiness[2] = READY._replace(state=BalancerState.STANDBY)
    assert sites.move("evacuate", "lb2").has_succeeded


def test_return_needs_the_connections_of_the_other_datacenter(sites):
    sites.move("evacuate", "dc1")
    sites.readiness[3] = READY._replace(is_replicated=False)
    assert sites.move("return", "dc1").message == "refused: lb3 in dc2 has not shared its connections"
    sites.readiness[3] = READY
    sites.link_views = [LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE, lag_ms=60_000)]
    assert sites.move("return", "dc1").message.startswith("refused: datacenter dc2: its link lags")


def test_measurement_of_another_sample_is_not_used(sites):
    sites.fixed_samplings[3] = 7
    assert sites.move("evacuate", "dc1").outcome is MoveOutcome.REFUSED


@pytest.mark.parametrize("action", ["drill", "return"])
@pytest.mark.parametrize(
    "earlier",
    [
        pytest.param(make_working(486), id="clients-finish"),
        pytest.param(Traffic(480, 486, 480, 480, opened=470, established=470, variance=480), id="burst-ends"),
        pytest.param(Traffic(6, 46, 6, 6), id="backends-stop-retransmitting"),
    ],
)
def test_traffic_that_ends_by_itself_undoes_the_move_but_refutes_nothing(sites, action, earlier):
    """Only the undo tells this from a fault, such as a firewall in front of the gateway that drops new connections."""
    if action == "return":
        sites.move("evacuate", "dc1")
    before, sites.connections = sites.evacuated, 6
    sites.carriers |= dict.fromkeys(sites.carriers, lambda count: Traffic(*(item * count / 6 for item in earlier)))
    run = sites.begin(action, "dc1")
    sites.advance_until(lambda: sites.evacuated != before)
    sites.carriers |= dict.fromkeys(sites.carriers, make_working)
    assert sites.finish(run).message.endswith("If the clients have become idle by themselves, repeat the command")
    assert not any(item.has_interrupted for item in sites.check().services[0].verifications)
    assert sites.move(action, "dc1").outcome is MoveOutcome.MOVED


@pytest.mark.parametrize("pause_at_s", range(17, 22))
def test_short_pause_does_not_undo_the_return_of_a_standby(sites, pause_at_s):
    sites.move("evacuate", "lb3")
    run = sites.begin("return", "lb3")
    sites.advance_until(lambda: run.move.phase is MovePhase.RETURNING)
    start_s = sites.now_s + pause_at_s
    sites.carriers[1] = lambda count: make_working(0 if start_s <= sites.now_s < start_s + 1 else count)
    assert sites.finish(run).has_succeeded
    assert sites.evacuated == []


def test_return_to_an_intermittent_path_is_undone(sites):
    sites.move("evacuate", "dc1")
    sites.carriers[1] = lambda count: make_working(count * (int(sites.now_s) % 3 > 0))
    assert sites.move("return", "dc1").outcome is MoveOutcome.UNDONE
