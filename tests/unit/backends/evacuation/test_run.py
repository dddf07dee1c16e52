"""Tests the steps of evacuations, returns and drills, and what the status reports afterwards."""

import pytest

from rocinante.agents.balancer.service_rules import ServiceRules
from rocinante.backends.evacuation.fleet import Fleet
from rocinante.backends.evacuation.measurements import Participant, ServiceMeasurement
from rocinante.backends.evacuation.records import LEASE_S, MoveRecord, RecordRole, encode_move_record
from rocinante.backends.evacuation.window import Event, TrafficWindow
from rocinante.backends.readiness import decode_readiness
from rocinante.backends.records import CONNTRACK_AGENT, IPVS_AGENT
from rocinante.errors import FailedPrecondition, NotFound, Reason
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, TrafficMove
from rocinante.formats.failover import BalancerState, FailoverOutcome
from rocinante.pb.v1 import backend_pb2 as pb
from tests.support.gateway_plans import plan_service
from tests.unit.backends.evacuation.packets import DROPPED, REJECTED, UNANSWERED, UNDELIVERED, WORKS
from tests.unit.backends.evacuation.sites import READY, Sites

FAILED = READY._replace(state=BalancerState.FAILED, reason="forwarding is disabled")


@pytest.fixture
def sites():
    return Sites()


def test_verified_evacuation_is_stored_and_shown(sites):
    assert (
        "10 connections are replicated" in sites.directory.check_failover(None, ["dc1"]).services[0].scenarios[0].result
    )
    move = sites.move("evacuate", "DC1", reason="power work", owner="ops")
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.MOVED, True)
    assert move.message.splitlines() == [
        "moved to lb3 in dc2 after 1.0 s: 10 of 10 connections continue",
        "dc1's gateways carry nothing, and can be stopped",
    ]
    sites.advance(60)
    assert sites.evacuated == [1, 2]
    status = sites.check()
    first = status.services[0].balancers[0]
    assert (first.state, first.evacuated_as) == (BalancerState.EVACUATED, ("dc1",))
    assert first.reason.endswith("s ago for the owner ops: power work")
    assert status.outcome is FailoverOutcome.UNPROTECTED
    assert [item.id for item in status.moves] == [move.id]

    assert sites.move("return", "dc1").message.startswith("returned to lb1 in dc1, lb2 in dc1: 10 of 10")
    assert sites.evacuated == []
    (scenario,) = sites.directory.check_failover(None, ["dc1"]).services[0].scenarios
    assert scenario.result.startswith("all 10 connections continue; verified ")
    assert sites.find("lb1").result == "all 5 connections are replicated"


def test_interruption_is_unsafe_until_a_drill_succeeds(sites):
    sites.carriers[3] = UNANSWERED
    sites.move("drill", "dc1")
    assert sites.find("dc1").outcome is FailoverOutcome.UNSAFE
    assert "run `rocinante failover drill dc1`" in sites.find("dc1").result
    sites.carriers[3] = WORKS
    assert sites.move("drill", "dc1").has_succeeded
    assert sites.evacuated == []
    assert sites.find("dc1").outcome is FailoverOutcome.SAFE


def test_pause_of_two_seconds_is_no_failure(sites):
    sites.carriers[3] = UNANSWERED
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(2)
    sites.carriers[3] = WORKS
    assert sites.finish(run).outcome is MoveOutcome.MOVED


@pytest.mark.parametrize(
    ("remainder", "text"),
    [
        ({"requests": 1}, "the clients' packets still reach lb1"),
        ({"responses": 1}, "the backends' responses still pass lb1"),
        ({"routed": 1}, "lb1 in dc1 still routes"),
    ],
)
def test_remaining_traffic_undoes_an_evacuation_unless_it_is_forced(sites, remainder, text):
    sites.changes[1] = remainder
    move = sites.move("evacuate", "dc1")
    assert move.message.endswith("dc1 is not evacuated")
    assert move.outcome is MoveOutcome.UNDONE
    assert text in move.message
    assert sites.evacuated == []
    assert sites.find("dc1").outcome is FailoverOutcome.SAFE
    forced = sites.move("evacuate", "dc1", force=True)
    assert (forced.outcome, forced.has_succeeded) == (MoveOutcome.NOT_VERIFIED, True)
    assert "can be stopped" not in forced.message
    assert sites.evacuated == [1, 2]


def test_return_of_traffic_that_never_left_claims_no_move(sites):
    sites.stuck = {1, 2}
    assert sites.move("evacuate", "dc1", force=True).has_succeeded
    move = sites.move("return", "dc1")
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.NOT_VERIFIED, True)
    assert "no other balancer had traffic to give back" in move.message


def test_remaining_traffic_is_explained_by_the_fault_that_a_successor_has_found(sites):
    sites.stuck = {1, 2}
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.readiness[3] = FAILED
    assert "lb3 in dc2 cannot serve: forwarding is disabled" in sites.finish(run).message


@pytest.mark.parametrize("carry", [DROPPED, (Event.SYN,)])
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
    sites.carriers[1] = DROPPED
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


def test_stopped_evacuated_host_raises_no_alert_and_delays_no_drain(sites):
    sites.move("evacuate", "lb1")
    sites.cut_off.add(1)
    sites.advance(60)
    sites.directory.refresh()
    assert sites.directory.alerts == []
    assert sites.directory.failovers_at_risk == {"web": False}
    assert sites.directory.evacuated_hosts == {("lb1", "dc1")}
    assert not [line for line in sites.get_unconfirmed() if "lb1" in line]


def test_starting_agent_makes_the_status_unknown_and_is_not_taken_for_a_stranger(sites):
    config = plan_service("tcp", ["192.0.2.1:80"], {"10.0.0.1:80": 1}).config
    sites.readiness[2] = ServiceRules(config, CONNTRACK_AGENT, lambda: None).readiness
    sites.advance(2)
    status = sites.directory.check_failover(None, ["lb1"])
    assert status.summary == "unknown for web: lb2 in dc1: the agent is starting"


@pytest.mark.parametrize("action", ["evacuate", "drill"])
def test_move_is_not_verified_while_a_gateway_of_the_place_has_no_agent(sites, action, monkeypatch):
    """The other gateway's connections continue in dc2."""
    monkeypatch.setattr(sites, "_route", lambda: {3 if 2 in sites.evacuated else 2: range(5), 1: range(5, 10)})
    sites.cut_off.add(1)
    sites.advance(60)
    move = sites.move(action, "dc1", force=True)
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.NOT_VERIFIED, action == "evacuate")
    assert "lb1 in dc1 did not take part, and may still have traffic" in move.message


def test_forced_move_without_any_report_is_refused_instead_of_running_forever(sites):
    sites.cut_off |= {1, 2, 3}
    sites.advance(60)
    run = sites.begin("evacuate", "dc1", force=True)
    sites.advance(30)
    assert (run.has_ended, run.move.outcome) == (True, MoveOutcome.REFUSED)


def test_forced_evacuation_of_a_silent_host_does_not_end_the_wait_for_it(sites):
    sites.cut_off.add(3)
    sites.advance(60)
    move = sites.move("evacuate", "lb3", force=True)
    assert move.has_succeeded
    assert move.message.splitlines()[-1].startswith("lb3 in dc2 has not confirmed the change")
    assert [line for line in sites.get_unconfirmed() if "lb3" in line]
    assert sites.directory.check_failover(None, ["lb3"]).outcome is FailoverOutcome.UNKNOWN


@pytest.mark.parametrize("action", ["evacuate", "return"])
def test_path_that_fails_after_a_second_is_not_verified(sites, action):
    if action == "return":
        sites.move("evacuate", "dc1")
    before = sites.evacuated
    run = sites.begin(action, "dc1")
    sites.advance_until(lambda: sites.evacuated != before)
    sites.advance(1.5)
    sites.carriers |= dict.fromkeys([3] if action == "evacuate" else [1, 2], DROPPED)
    assert not sites.finish(run).has_succeeded


def test_service_without_traffic_is_named_and_gets_no_verification(sites):
    sites.services["db"] = dict.fromkeys(sites.carriers, DROPPED)
    sites.advance(1)
    assert "(too little traffic to verify db)" in sites.move("evacuate", "dc1").message
    assert [len(item.verifications) for item in sites.check().services] == [0, 1]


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
    sites.changes[3] = {"sampling": 7}
    assert sites.move("evacuate", "dc1").outcome is MoveOutcome.REFUSED


@pytest.mark.parametrize(
    ("events", "text", "damage", "broken"),
    [
        (UNANSWERED, "(10 stalled). The clients' packets reached lb3 in dc2, but no response", "10 resumed", 0),
        (UNDELIVERED, "(10 stalled). Packets passed lb3 in dc2, but one end did not receive", "10 resumed", 0),
        (REJECTED, "(10 reset). Their packets through lb3 in dc2 got a reset", "10 reset", 10),
    ],
)
@pytest.mark.parametrize("force", [False, True])
def test_broken_evacuation_is_undone_at_once_and_stored(sites, events, text, damage, broken, force):
    sites.carriers[3] = events
    run = sites.begin("evacuate", "dc1", force=force)
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(2.5 if broken else 5.5)
    assert sites.evacuated == []
    assert sites.find("dc1").outcome is FailoverOutcome.UNSAFE
    move = sites.finish(run)
    assert (move.outcome, move.has_succeeded, move.has_interrupted) == (MoveOutcome.UNDONE, False, True)
    assert f"in web, 0 of 10 connections continue {text}" in move.message
    assert move.message.endswith(f"dc1 is not evacuated. Interrupted connections: {damage}")
    assert move.broken_connections == broken
    assert ("has broken 10 connections" in sites.find("dc1").result) == bool(broken)


def test_fault_also_counts_the_silent_connections_that_do_not_resume(sites):
    """A firewall in front of the gateway resets most clients without a trace."""
    sites.carriers[3] = REJECTED
    run = sites.begin("drill", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.connections = 1
    assert sites.finish(run).message.endswith("1 reset, 9 still silent")
    assert run.move.broken_connections == 10


def test_connection_that_has_not_paused_was_not_interrupted(sites):
    sites.stuck = {1}
    run = sites.begin("drill", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.faulty = {0: UNDELIVERED}
    assert sites.finish(run).message.endswith("Interrupted connections: 1 still stalled")


def test_connections_that_stall_for_good_are_counted_as_broken(sites):
    run = sites.begin("drill", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.carriers |= dict.fromkeys(sites.carriers, UNDELIVERED)
    assert sites.finish(run).message.endswith("Interrupted connections: 10 still stalled")
    assert sites.check().services[0].verifications[0].broken_connections == 10


@pytest.mark.parametrize("force", [False, True])
def test_silence_is_undone_and_ends_the_verification_but_is_not_unsafe(sites, force):
    sites.move("drill", "dc1")
    sites.carriers[3] = DROPPED
    run = sites.begin("evacuate", "dc1", force=force)
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(6)
    assert sites.evacuated == []
    move = sites.finish(run)
    assert (move.outcome, move.has_succeeded, move.has_interrupted) == (MoveOutcome.NOT_VERIFIED, False, False)
    assert move.message.endswith("Interrupted connections: 10 resumed")
    assert sites.find("dc1").outcome is FailoverOutcome.SAFE
    assert "; not verified" in sites.find("dc1").result
    assert "(10 silent)" in sites.find("dc1").result


def test_silence_does_not_refute_an_earlier_fault(sites):
    for events in UNANSWERED, DROPPED:
        sites.carriers[3] = events
        sites.move("drill", "dc1")
    assert sites.find("dc1").outcome is FailoverOutcome.UNSAFE


@pytest.mark.parametrize("force", [False, True])
def test_evacuation_with_some_silent_connections_stands_only_with_force(sites, force):
    run = sites.begin("evacuate", "dc1", force=force)
    sites.advance_until(lambda: sites.evacuated)
    sites.connections = 7
    move = sites.finish(run)
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.NOT_VERIFIED, force)
    assert "7 of 10 connections continue (3 silent)" in move.message


@pytest.mark.parametrize("action", ["return", "drill"])
def test_broken_return_leaves_the_place_evacuated(sites, action):
    run = sites.begin("evacuate" if action == "return" else action, "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.carriers[1] = UNANSWERED
    move = sites.finish(run)
    move = sites.move(action, "dc1") if action == "return" else move
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.UNDONE, False)
    assert move.message.endswith("dc1 stays evacuated. Interrupted connections: 5 resumed")
    sites.advance(60)
    assert sites.evacuated == [1, 2]
    sites.carriers[1] = WORKS
    sites.move("return", "dc1")
    assert sites.find("dc1").result.startswith("its return was undone")


@pytest.mark.parametrize("fault", ["silence", "node", "balancer"])
def test_drill_ends_where_it_began_unless_connections_break(sites, fault):
    run = sites.begin("drill", "dc1")
    sites.advance_until(lambda: run.move.phase is MovePhase.RETURNING)
    if fault == "silence":
        sites.connections = 0
    elif fault == "node":
        sites.runs.remove(run)
    else:
        sites.cut_off.add(3)
    sites.advance(60)
    assert sites.evacuated == []
    assert "stays evacuated" not in run.move.message


@pytest.mark.parametrize("is_lasting", [False, True])
def test_drill_stays_away_only_if_its_return_silences_the_connections_twice(sites, is_lasting):
    run = sites.begin("drill", "dc1")
    sites.advance_until(lambda: run.move.phase is MovePhase.RETURNING)
    sites.carriers |= {1: DROPPED, 2: DROPPED}
    sites.advance_until(lambda: run.move.phase is MovePhase.WITHDRAWING)
    if not is_lasting:
        sites.carriers |= {1: WORKS, 2: WORKS}
    assert sites.finish(run).has_succeeded != is_lasting
    sites.advance(10)
    assert sites.evacuated == [1, 2] * is_lasting
    assert run.move.message.endswith("dc1 stays evacuated. Interrupted connections: 10 resumed") == is_lasting


def test_forced_return_takes_effect_without_a_measurement(sites):
    sites.move("evacuate", "dc1")
    sites.cut_off.add(3)
    sites.carriers[1] = UNANSWERED
    run = sites.begin("return", "dc1", force=True)
    sites.advance(1)
    assert sites.evacuated == []
    assert sites.finish(run).message == "not verified: the return was forced\ndc1 is in service"
    assert run.move.has_succeeded


def test_forced_return_names_a_host_that_has_not_followed(sites):
    sites.move("evacuate", "dc1")
    sites.cut_off.add(1)
    assert "lb1 in dc1 has not confirmed" in sites.move("return", "dc1", force=True).message


def test_return_ends_an_evacuation_that_the_cluster_has_lost(sites):
    sites.followers[1].places = {"lb1": sites.now_ms() - 1}
    sites.advance(1)
    assert sites.evacuated == [1]
    assert sites.move("return", "lb1").outcome is MoveOutcome.MOVED
    assert sites.evacuated == []


def test_other_datacenter_holds_new_connections_until_an_older_one_has_continued(sites):
    def list_holding():
        return [number for number, follower in sites.followers.items() if follower.held]

    sites.carriers[3] = UNANSWERED
    run = sites.begin("drill", "dc1")
    sites.advance_until(list_holding)
    assert (list_holding(), sites.evacuated) == ([3], [])
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(1.5)
    assert list_holding() == [3]
    sites.carriers[3] = WORKS
    sites.advance(2)
    assert list_holding() == []
    sites.advance_until(list_holding)
    assert (list_holding(), sites.evacuated) == ([1, 2], [1, 2])
    sites.finish(run)
    run = sites.begin("drill", "lb1")
    sites.advance_until(lambda: list_holding() or run.has_ended)
    assert run.has_ended


def test_hold_outlasts_the_undoing(sites):
    sites.carriers[3] = UNANSWERED
    sites.begin("drill", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.advance_until(lambda: not sites.evacuated)
    sites.advance(2)
    assert sites.followers[3].held
    sites.advance(2)
    assert not sites.followers[3].held


@pytest.mark.parametrize("host", [1, 3])
def test_offloaded_connections_are_never_verified(sites, host):
    sites.changes[host] = {"is_offloaded": True}
    move = sites.move("evacuate", "dc1")
    assert move.message.startswith("not verified: the connections of web are in a flowtable")
    assert not move.has_succeeded
    sites.carriers[3] = DROPPED
    forced = sites.move("evacuate", "dc1", force=True)
    assert (forced.outcome, forced.has_succeeded) == (MoveOutcome.NOT_VERIFIED, True)


def test_forced_evacuation_of_idle_connections_is_watched(sites):
    sites.carriers |= {1: DROPPED, 2: DROPPED, 3: REJECTED}
    assert sites.move("evacuate", "dc1", force=True).broken_connections == 10
    assert sites.evacuated == []


def test_large_service_is_sampled_and_its_report_is_divided(sites):
    sites.connections = 2_400
    sites.carriers[3] = REJECTED
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    assert sites.followers[3].samplings["web"] == 2
    assert "in a sample" in sites.finish(run).message


class TestDirectors:
    @pytest.fixture
    def sites(self):
        sites = Sites()
        sites.kind = IPVS_AGENT
        sites.changes = {number: {"sightings": None} for number in sites.changes}
        sites.advance(1)
        return sites

    def test_result_claims_only_the_packets(self, sites):
        move = sites.move("drill", "dc1")
        assert move.outcome is MoveOutcome.MOVED
        assert "10 packets per second arrive there, and 10 go back to the clients" in move.message
        assert "continue" not in move.message
        assert "; moved 5 s ago (10 packets" in sites.find("dc1").result

    def test_missing_responses_are_a_fault(self, sites):
        sites.carriers[3] = UNANSWERED
        move = sites.move("evacuate", "dc1", force=True)
        assert (move.outcome, move.has_interrupted) == (MoveOutcome.UNDONE, True)
        assert move.message.endswith("dc1 is not evacuated")

    def test_undone_move_waits_for_a_late_retransmission(self, sites):
        run = sites.begin("evacuate", "dc1", force=True)
        sites.advance_until(lambda: sites.evacuated)
        connections, sites.connections = sites.connections, 0
        sites.advance_until(lambda: not sites.evacuated)
        sites.advance(38)
        sites.connections = connections
        assert sites.finish(run).message.endswith("dc1 is not evacuated")

    @pytest.mark.parametrize(("connections", "is_forced"), [(0, True), (3, False)])
    def test_missing_packets_are_only_not_verified(self, sites, connections, is_forced):
        run = sites.begin("evacuate", "dc1", force=is_forced)
        sites.advance_until(lambda: sites.evacuated)
        sites.connections = connections
        move = sites.finish(run)
        assert (move.outcome, move.has_succeeded) == (MoveOutcome.NOT_VERIFIED, False)
        assert move.message.endswith("but its traffic has not resumed")
        assert sites.find("dc1").outcome is FailoverOutcome.SAFE


def test_late_suspicion_delays_the_verification(sites):
    """One connection in twenty may be silent, but its retransmissions become a fault."""
    sites.connections = 20
    run = sites.begin("evacuate", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.advance(1.5)
    sites.faulty = {0: UNDELIVERED}
    assert sites.finish(run).has_interrupted


def test_return_wins_against_an_evacuation_from_a_clock_that_is_ahead(sites):
    state = TrafficMove("1", MoveAction.EVACUATE, "lb1", updated_ms=sites.now_ms() + 600_000)
    sites.put([encode_move_record("web", MoveRecord(RecordRole.STATE, state))])
    sites.advance_until(lambda: sites.evacuated)
    sites.move("return", "lb1", force=True)
    assert sites.evacuated == []


def test_late_report_does_not_change_the_time_of_its_packets():
    participant = Participant("lb1", is_inside=True, is_director=False)
    service = ServiceMeasurement(1, {"lb1": participant})
    service.add(participant, TrafficWindow(1_000, sightings=b""), 101.0)
    service.add(participant, TrafficWindow(2_000, sightings=b""), 104.0)
    assert participant.measured_s == 102.0


def test_agent_of_the_previous_release_reports_its_counts():
    message = pb.BalancerReport.Readiness(state="active", window_number=3, sampling=2, traffic=range(10, 24))
    assert decode_readiness(message).window == TrafficWindow(3, 2, requests=10, responses=11, routed=16)


def test_move_waits_for_probes_that_are_newer_than_it(sites):
    sites.readiness[3] = READY._replace(has_stale_probes=True)
    assert sites.move("drill", "dc1").message == "refused: lb3 in dc2 has not finished testing its paths"


def test_new_connections_that_stay_on_the_broken_path_are_counted(sites):
    sites.carriers[3] = UNDELIVERED
    run = sites.begin("drill", "dc1")
    sites.advance_until(lambda: sites.evacuated)
    sites.connections, sites.faulty = 11, {10: (Event.SYN, *WORKS)}
    sites.advance(1)
    sites.faulty = {10: UNDELIVERED}
    assert sites.finish(run).message.endswith("1 still stalled, 10 resumed")


def test_service_that_the_place_no_longer_has_does_not_refuse_its_return(sites):
    sites.move("evacuate", "dc1")
    (facts,) = sites.directory.read_movable_services()
    former = facts._replace(name="old", members=[], link_problems={"dc2": "it has no agent"})
    assert Fleet([facts, former], "dc1", sites.now_ms()).explain_risk(MoveAction.RETURN) == ""


def test_untested_path_refuses_no_move_and_is_named_unless_the_traffic_has_tested_it(sites):
    sites.readiness = dict.fromkeys(sites.readiness, READY._replace(has_passed_forward_probe=False))
    move = sites.move("drill", "dc1")
    assert move.outcome is MoveOutcome.MOVED
    assert "not tested" not in move.message
    move = sites.move("evacuate", "dc2")
    assert (move.outcome, move.has_succeeded) == (MoveOutcome.NOT_VERIFIED, True)
    assert move.message.splitlines()[-1] == "not tested: the forwarding of lb1 in dc1, the forwarding of lb2 in dc1"
    assert sites.move("return", "dc2").message.splitlines()[-1] == "not tested: the forwarding of lb3 in dc2"
