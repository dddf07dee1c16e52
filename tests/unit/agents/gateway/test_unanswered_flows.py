"""Tests when a UDP flow leaves a dead backend. The time is virtual."""

import pytest

from rocinante.agents.gateway.unanswered_flows import UnansweredFlows
from tests.support.conntrack_entries import entry
from tests.support.gateway_plans import FakeGateway

FLOW = entry(protocol=17, packets_original=5, packets_reply=5, has_counters=True)
OWN, OTHER = {FLOW.reply_destination}, {bytes(4)}
ALWAYS = range(1, 100)


def find_departure_s(requests=(), responses=(), remote_responses=(), *, flow=FLOW, sources=OWN, gateway=None):
    """Returns the second in which the flow leaves, given the seconds in which it has packets."""
    gateway = gateway or FakeGateway()
    flows = UnansweredFlows(gateway)
    for now_s in range(100):
        flow = flow._replace(
            packets_original=flow.packets_original + (now_s in requests),
            packets_reply=flow.packets_reply + (now_s in responses),
        )
        gateway.remote_responses += now_s in remote_responses
        if flows.select([flow], sources, now_s):
            return now_s
    return None


def test_flow_leaves_two_seconds_after_an_unanswered_datagram():
    assert find_departure_s([40]) == 42
    assert find_departure_s(ALWAYS, sources=set()) == 3


def test_flow_that_never_had_a_response_leaves_without_another_datagram():
    assert find_departure_s(flow=FLOW._replace(status=8, packets_reply=0)) == 2


def test_flow_without_counters_leaves_at_once():
    assert find_departure_s(flow=entry(protocol=17)) == 0


@pytest.mark.parametrize("flow", [FLOW, entry(protocol=17, status=8, has_counters=True)], ids=["idle", "copy"])
def test_flow_without_a_datagram_stays(flow):
    assert find_departure_s(flow=flow) is None


def test_flow_stays_while_its_backend_responds_now_and_then():
    assert find_departure_s(ALWAYS, range(2, 100, 20)) is None
    assert find_departure_s(ALWAYS, [2, 22]) == 53


def test_flow_whose_responses_pass_another_gateway_waits_for_its_report():
    assert find_departure_s(ALWAYS, sources=OTHER) == 6
    assert find_departure_s(ALWAYS, (), range(5, 100, 12), sources=OTHER) is None


@pytest.mark.parametrize(("requests", "reports"), [((), 10), (ALWAYS, 0)], ids=["one direction", "both"])
def test_gateway_that_sees_only_the_responses_reports_them(requests, reports):
    gateway = FakeGateway()
    assert find_departure_s(requests, ALWAYS, gateway=gateway) is None
    assert gateway.reports == reports


def test_gateway_does_not_report_the_responses_of_another():
    gateway = FakeGateway()
    assert find_departure_s((), (), ALWAYS, flow=FLOW._replace(packets_reply=0), gateway=gateway) is None
    assert not gateway.reports
