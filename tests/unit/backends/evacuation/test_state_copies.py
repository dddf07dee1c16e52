"""Tests that the state of a place reaches the services that appear there later."""

from rocinante.backends.evacuation.state_copies import plan_state_copies
from rocinante.backends.records import CONNTRACK_AGENT
from rocinante.backends.verdict_planner import VerdictPlanner
from tests.unit.backends.evacuation.sites import READY, Sites


def list_evacuated_services(sites):
    services = sites.directory.read_movable_services()
    return sorted(facts.name for facts in services if any(record.is_evacuation for record in facts.move_records))


def run_leader(sites):
    sites.advance(1)
    with sites.directory.feed.open_index() as index:
        records = VerdictPlanner("dc1", sites.now_s).plan(index, sites.now_s, sites.now_ms()).puts
    sites.put(records)
    with sites.directory.feed.open_index() as index:
        assert plan_state_copies(index) == []


def test_new_service_of_an_evacuated_place_gets_its_state_and_its_return():
    sites = Sites()
    sites.move("evacuate", "lb1")
    run = sites.begin("return", "lb1")
    sites.services["db"] = sites.carriers
    run_leader(sites)
    assert list_evacuated_services(sites) == ["db", "web"]
    sites.finish(run)
    assert list_evacuated_services(sites) == ["db"]
    run_leader(sites)
    assert list_evacuated_services(sites) == []


def test_new_gateway_of_an_evacuated_datacenter_gets_the_state_in_its_own_service():
    sites = Sites()
    sites.move("evacuate", "dc1")
    sites.report(4, {}, "dc1", service="db", kind=CONNTRACK_AGENT, readiness=READY)
    run_leader(sites)
    assert list_evacuated_services(sites) == ["db", "web"]


def test_service_without_a_balancer_in_the_place_gets_no_state():
    sites = Sites()
    sites.move("evacuate", "lb1")
    sites.cut_off.add(1)
    sites.services["db"] = sites.carriers
    run_leader(sites)
    assert list_evacuated_services(sites) == ["web"]


def test_host_that_has_lost_its_service_and_missed_the_return_gets_it():
    sites = Sites()
    sites.move("evacuate", "lb1")
    sites.cut_off.add(1)
    sites.move("return", "lb1", force=True)
    sites.report(1, {}, service="db", kind=CONNTRACK_AGENT, readiness=READY._replace(is_evacuated=True))
    run_leader(sites)
    (facts,) = (item for item in sites.directory.read_movable_services() if item.name == "db")
    assert [record.move.action for record in facts.move_records] == ["return"]
