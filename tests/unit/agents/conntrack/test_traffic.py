"""Tests which gateway carries a flow, and when its last packet has passed."""

import pytest

from rocinante.agents.conntrack.entry import ConntrackStatus
from rocinante.agents.conntrack.flow import NEVER
from rocinante.agents.conntrack.record_conversion import get_counters
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.agents.conntrack.traffic import Carrier
from rocinante.flows import TcpState
from tests.support.conntrack_entries import NOW
from tests.unit.agents.conntrack.fakes import TCP, UDP, FakeGateway, create_gateway, make_record

OFFLOADED = UDP._replace(status=UDP.status | ConntrackStatus.OFFLOAD)
OWN, OTHER = frozenset({TCP.reply_destination}), frozenset({bytes(4)})


def find_carrier(gateway):
    (flow,) = gateway.local_flows.flows()
    return gateway.local_flows.traffic.find_carrier(flow)


@pytest.mark.parametrize(
    ("role", "scope", "carrier"),
    [
        (GatewayRole.ACTIVE, {}, Carrier.ADDRESS_HOLDER),
        (GatewayRole.ACTIVE, {"return_addresses": OWN}, Carrier.ADDRESS_HOLDER),
        (GatewayRole.ACTIVE, {"return_addresses": OTHER}, Carrier.OTHER),
        (GatewayRole.FORCED_ACTIVE, {"held_virtual": OTHER}, Carrier.ADDRESS_HOLDER),
        (GatewayRole.PARTIALLY_ACTIVE, {"held_virtual": OWN}, Carrier.ADDRESS_HOLDER),
        (GatewayRole.PARTIALLY_ACTIVE, {"held_virtual": OTHER}, Carrier.OTHER),
        (GatewayRole.ACTIVE_ACTIVE, {"return_addresses": OWN}, Carrier.OTHER),
        (GatewayRole.UNMANAGED, {}, Carrier.OTHER),
    ],
)
def test_idle_copy_belongs_to_the_holder_of_its_address(role, scope, carrier):
    gateway = create_gateway(role, **scope)
    gateway.add_copy(TCP)
    assert find_carrier(gateway) is carrier


@pytest.mark.parametrize(
    ("role", "carrier"), [(GatewayRole.UNMANAGED, Carrier.ADDRESS_HOLDER), (GatewayRole.ACTIVE_ACTIVE, Carrier.UNKNOWN)]
)
def test_original_without_counters_belongs_only_to_a_gateway_without_failover(role, carrier):
    gateway = create_gateway(role)
    gateway.scan(TCP._replace(has_counters=False))
    assert find_carrier(gateway) is carrier


def test_copy_without_counters_may_be_carried_once_its_timeout_has_restarted():
    gateway, copy = create_gateway(), UDP._replace(has_counters=False)
    gateway.add_copy(UDP)
    gateway.wait(20)
    gateway.scan(copy._replace(timeout_s=115))
    assert find_carrier(gateway) is Carrier.OTHER
    gateway.scan(copy)
    assert find_carrier(gateway) is Carrier.UNKNOWN


def test_packets_from_before_a_withdrawal_or_a_release_prove_nothing():
    withdrawn, released = create_gateway(), create_gateway(GatewayRole.PARTIALLY_ACTIVE)
    for gateway in (withdrawn, released):
        gateway.add_original(TCP)
        gateway.local_flows.traffic.follow_routes()
        assert find_carrier(gateway) is Carrier.THIS
    traffic = withdrawn.local_flows.traffic
    traffic.is_withdrawn = True
    assert find_carrier(withdrawn) is Carrier.UNKNOWN
    traffic.follow_routes()
    traffic.is_withdrawn = False
    released.set_role(GatewayRole.STANDBY)
    released.set_role(GatewayRole.PARTIALLY_ACTIVE)
    for gateway in (withdrawn, released):
        for delta_ms in (0, 5_000):
            gateway.local_flows.adjust_clock(delta_ms)
            assert find_carrier(gateway) is Carrier.UNKNOWN


def test_only_a_change_to_or_from_standby_is_a_release_or_a_takeover():
    gateway = create_gateway(GatewayRole.ACTIVE)
    traffic = gateway.local_flows.traffic
    for role in (GatewayRole.STANDBY, GatewayRole.ACTIVE):
        gateway.set_role(role)
        gateway.scan()
        gateway.set_role(role)
    assert (traffic.released_ms, traffic.takeover_scan) == (NOW + 1, 1)
    gateway.set_role(GatewayRole.STANDBY)
    gateway.set_role(GatewayRole.HOT_STANDBY)
    assert traffic.takeover_scan == 1


@pytest.mark.parametrize(
    ("role", "connection", "is_delayed", "is_renewed"),
    [
        (GatewayRole.ACTIVE, OFFLOADED, False, True),
        (GatewayRole.ACTIVE, OFFLOADED, True, False),
        (GatewayRole.ACTIVE, UDP, False, False),
        (GatewayRole.STANDBY, OFFLOADED, False, False),
        (GatewayRole.STANDBY, UDP._replace(has_counters=False), False, True),
    ],
)
def test_timeout_shows_the_packets_that_no_counter_does(role, connection, is_delayed, is_renewed):
    gateway = create_gateway(role)
    flow, traffic = gateway.add_copy(UDP), gateway.local_flows.traffic
    gateway.wait(60)
    traffic.is_input_delayed = is_delayed
    assert traffic.observe_entry(flow, connection) is is_renewed
    assert flow.packet_ms == (NOW + 60_000 if is_renewed else NEVER)


def test_flowtable_with_counters_shows_the_carrier():
    gateway = create_gateway()
    gateway.add_copy(UDP)
    gateway.scan(OFFLOADED._replace(packets_original=1))
    assert find_carrier(gateway) is Carrier.THIS


def test_packet_that_a_scan_finds_is_later_than_the_previous_scan():
    gateway = create_gateway()
    flow = gateway.add_copy(UDP)
    gateway.scan(UDP)
    gateway.wait(10)
    gateway.scan(UDP._replace(packets_original=1, timeout_s=20))
    assert flow.client_packet_ms == NOW


@pytest.mark.parametrize("has_counters", [True, False])
def test_rounded_timeout_does_not_move_a_known_packet_back(has_counters):
    gateway = create_gateway()
    flow = gateway.add_original(UDP._replace(timeout_s=30))
    gateway.scan(UDP._replace(packets_original=1, timeout_s=119, has_counters=has_counters))
    assert flow.packet_ms == flow.client_packet_ms == NOW


@pytest.mark.parametrize(
    ("connection", "idle_s"),
    [
        (TCP._replace(timeout_s=431_000), 1_000),
        (TCP._replace(timeout_s=290), 10),
        (TCP._replace(timeout_s=50, tcp_state=TcpState.FIN_WAIT), 0),
        (UDP._replace(timeout_s=100), 20),
        (UDP._replace(timeout_s=135), 0),
    ],
)
def test_remaining_timeout_dates_the_last_packet(connection, idle_s):
    assert create_gateway().local_flows.traffic.estimate_packet_ms(connection) == NOW - 1000 * idle_s


def test_unknown_or_short_default_timeout_does_not_make_a_flow_look_idle():
    assert FakeGateway().local_flows.traffic.estimate_packet_ms(UDP) == NOW
    assert FakeGateway(default_timeouts_s=[100] * 512).local_flows.traffic.estimate_packet_ms(
        TCP._replace(timeout_s=100)
    ) == (NOW)


@pytest.mark.parametrize(("requests", "carrier"), [(5, Carrier.THIS), (6, Carrier.OTHER)])
def test_only_more_requests_at_another_gateway_show_that_the_client_has_moved(requests, carrier):
    gateway = create_gateway()
    flow = gateway.add_original(TCP._replace(packets_original=5))
    gateway.scan(TCP._replace(packets_original=5))
    gateway.local_flows.traffic.observe_record(
        flow, make_record(TCP._replace(packets_original=requests, packets_reply=9))[1]
    )
    assert find_carrier(gateway) is carrier


def test_requests_of_a_flow_that_was_never_here_do_not_put_the_others_in_doubt():
    gateway, foreign = create_gateway(), TCP._replace(source_port=1)
    own, traffic = gateway.add_original(TCP), gateway.local_flows.traffic
    traffic.observe_record(gateway.add_copy(foreign), make_record(foreign._replace(packets_original=1))[1])
    assert traffic.find_carrier(own) is Carrier.THIS


def test_record_counts_the_packets_of_all_gateways_once():
    gateway = create_gateway()
    flow, flows = gateway.add_copy(UDP._replace(packets_original=10, packets_reply=10)), gateway.local_flows
    flows.renew(UDP._replace(packets_original=2))
    flows.traffic.observe_record(flow, make_record(UDP._replace(packets_original=11, packets_reply=20))[1])
    assert get_counters(flow.value) == (12, 0, 20, 0)
    flows.renew(UDP._replace(packets_original=3, packets_reply=1))
    assert get_counters(flow.value) == (13, 0, 21, 0)


@pytest.mark.parametrize(("recorded", "total"), [(10, 11), (2, 5)])
def test_restarted_agent_continues_the_counters_of_the_record(recorded, total):
    gateway = create_gateway()
    gateway.receive_value(*make_record(UDP._replace(packets_original=recorded)))
    gateway.scan(UDP._replace(packets_original=4))
    gateway.local_flows.renew(UDP._replace(packets_original=5))
    assert get_counters(gateway.local_flows.flows()[0].value)[0] == total


def test_event_from_before_a_release_is_no_packet_of_a_standby():
    gateway = create_gateway(GatewayRole.ACTIVE)
    gateway.set_role(GatewayRole.STANDBY, has_event_backlog=True)
    assert not gateway.local_flows.traffic.has_packets_since_release(gateway.add_original(TCP))


@pytest.mark.parametrize(("recorded", "carrier"), [(5, Carrier.THIS), (6, Carrier.UNKNOWN)])
def test_restarted_agent_carries_a_flow_only_if_no_other_gateway_has_had_its_client(recorded, carrier):
    gateway = create_gateway()
    gateway.receive_value(*make_record(TCP._replace(packets_original=recorded)))
    gateway.scan(TCP._replace(packets_original=5))
    assert find_carrier(gateway) is carrier


@pytest.mark.parametrize(("responses", "has_packet"), [(0, False), (1, True)])
def test_restarted_agent_carries_no_copy_without_a_request(responses, has_packet):
    gateway = create_gateway()
    gateway.receive_value(*make_record(TCP))
    gateway.scan(TCP._replace(packets_reply=responses))
    assert find_carrier(gateway) is Carrier.OTHER
    assert (gateway.local_flows.flows()[0].packet_ms != NEVER) is has_packet


def test_move_of_one_client_puts_the_idle_flows_in_doubt():
    gateway, moved = create_gateway(), TCP._replace(source_port=1)
    idle, traffic = gateway.add_original(TCP), gateway.local_flows.traffic
    traffic.observe_record(gateway.add_original(moved), make_record(moved._replace(packets_original=1))[1])
    assert traffic.find_carrier(idle) is Carrier.UNKNOWN


def test_late_reading_of_the_counters_does_not_date_a_packet():
    gateway = create_gateway()
    flow, traffic = gateway.add_copy(TCP), gateway.local_flows.traffic
    traffic.is_input_delayed = True
    traffic.observe_entry(flow, TCP._replace(packets_original=1))
    assert find_carrier(gateway) is Carrier.UNKNOWN


def test_record_does_not_move_a_flow_whose_counters_are_unknown():
    gateway = create_gateway()
    flow = gateway.add_original(TCP)
    flow.counters = None
    gateway.local_flows.traffic.observe_record(flow, make_record(TCP._replace(packets_original=1))[1])
    assert find_carrier(gateway) is Carrier.THIS
