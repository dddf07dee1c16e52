"""Tests the count of each service's connections that a gateway does not replicate."""

import pytest

from rocinante.agents.conntrack.omissions import OmissionFinder
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.backends.readiness import LeftOut
from rocinante.flows import FlowFilter, TcpState, parse_address
from tests.support.gateway_plans import plan_service
from tests.unit.agents.conntrack.fakes import FakeGateway
from tests.unit.agents.gateway.fakes import FIRST, PLAN, SECOND, FakeKernel, flow

STATIC, STRANGER = (parse_address(text, "") for text in ("10.0.0.11", "203.0.113.7"))
SERVICES = PLAN | {"web": plan_service("tcp", ["192.0.2.1:443"], {str(SECOND): 1})}
EXCLUDING = {"exclude": [FlowFilter.parse(address=["203.0.113.0/24"])]}
INCLUDING = {"include": FlowFilter.parse(address=["198.51.100.0/24"])}
BUSY = flow(SECOND, has_counters=True, packets_original=1)


def start_gateway(*entries, **filters):
    """Returns the data plane's kernel, and the replication."""
    scope = ReplicationScope(**filters)
    scope.set_addresses(frozenset({STATIC, FIRST.address}), frozenset({STATIC}))
    kernel, replication = FakeKernel(*entries), FakeGateway(scope)
    kernel.gateway.omissions = OmissionFinder(replication.local_flows.table)
    kernel.gateway.carries_entry = lambda _entry: False
    kernel.plane.apply(SERVICES)
    return kernel, replication


@pytest.mark.parametrize(
    ("connection", "filters", "expected"),
    [
        (BUSY._replace(reply_destination=STATIC), {}, LeftOut(masqueraded=1)),
        (BUSY._replace(reply_source=FIRST.address), {}, LeftOut(local=1)),
        (BUSY._replace(source=STRANGER), EXCLUDING, LeftOut(filtered=1)),
        (BUSY._replace(source=STRANGER, has_counters=False, packets_original=0), INCLUDING, LeftOut(filtered=1)),
    ],
)
def test_left_out_connection_counts_as_carried_with_its_cause(connection, filters, expected):
    kernel, _ = start_gateway(BUSY, connection, **filters)
    kernel.plane.count_connections(SERVICES)
    assert kernel.plane.left_out == {"db": expected}
    assert sum(kernel.plane.carried_counts["db"].values()) == 1
    kernel.entries.remove(connection)
    kernel.plane.count_connections(SERVICES)
    assert kernel.plane.left_out == {}


@pytest.mark.parametrize(("virtual", "expected"), [({STATIC}, {}), (set(), {"db": LeftOut(masqueraded=1)})])
def test_translation_to_an_own_address_is_safe_only_if_that_is_virtual(virtual, expected):
    kernel, replication = start_gateway(BUSY._replace(reply_destination=STATIC), virtual=frozenset(virtual))
    replication.local_flows.table.scope.set_addresses(frozenset({STATIC}))
    kernel.plane.count_connections(SERVICES)
    assert kernel.plane.left_out == expected


def test_copy_from_before_the_filter_is_not_left_out():
    kernel, _ = start_gateway(BUSY._replace(source=STRANGER, packets_original=0), **EXCLUDING)
    kernel.plane.count_connections(SERVICES)
    assert kernel.plane.left_out == {}


@pytest.mark.parametrize("filters", [EXCLUDING, INCLUDING])
@pytest.mark.parametrize("is_active", [True, False])
def test_open_connections_of_others_that_the_filters_exclude_are_counted_by_service(filters, is_active):
    kernel, replication = start_gateway(**filters)
    kernel.gateway.is_active = is_active
    excluded = BUSY._replace(source=STRANGER)
    others = [excluded._replace(destination_port=port) for port in (443, 22)]
    for connection in (BUSY, excluded, excluded._replace(source_port=1), *others):
        FakeGateway().replicate_to(replication, connection)
    carrier = FakeGateway()
    for state in (TcpState.ESTABLISHED, TcpState.TIME_WAIT):
        carrier.replicate_to(replication, excluded._replace(source_port=2, tcp_state=state))
    kernel.plane.observe_scan()
    assert kernel.plane.left_out == {"db": LeftOut(uninstalled=2), "web": LeftOut(uninstalled=1)}


def test_many_uninstalled_connections_are_estimated_from_a_sample():
    kernel, replication = start_gateway(**EXCLUDING)
    for port in range(1, 101):
        FakeGateway().replicate_to(replication, BUSY._replace(source=STRANGER, source_port=port))
    assert len(replication.remote_flows.sample(10)) == 10
    assert kernel.gateway.omissions.estimate_uninstalled(11).total() == 100
