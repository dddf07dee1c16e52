"""Tests whether an entry that the agent has not tracked yet is written to the cluster."""

import pytest

from rocinante.agents.conntrack.flow import ENDED_REMOTELY
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.agents.conntrack.traffic import Carrier
from rocinante.flows import TcpState
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.value import times_ms
from tests.support.conntrack_entries import NOW
from tests.unit.agents.conntrack.fakes import ADJUSTED, GRACE_MS, TCP, UDP, create_gateway, make_cut, make_record

USED, USED_UDP = TCP._replace(packets_original=1), UDP._replace(packets_original=1)
MARKED = USED._replace(mark=1)
CLOSING = USED._replace(tcp_state=TcpState.FIN_WAIT, timeout_s=120)
CLOSED = USED._replace(tcp_state=TcpState.TIME_WAIT, timeout_s=120)
OPENING = USED._replace(tcp_state=TcpState.SYN_SENT, status=0x18, timeout_s=120)
OWN = frozenset({TCP.reply_destination})
ROUTED = {"return_addresses": OWN}
STANDBY, ELSEWHERE = {"role": GatewayRole.STANDBY}, {"virtual": OWN}
KNOWN, NEWER = 100, 10
"""The age of a record from before the previous agent has stopped, and from after."""
FIRST_SCANS = {
    "unchanged": ({}, USED, USED, KNOWN, False),
    "new mark": ({}, MARKED, USED, KNOWN, True),
    "old mark": ({}, MARKED, USED, NEWER, False),
    "copy": ({}, TCP._replace(mark=1), USED, KNOWN, False),
    "only responses": ({}, TCP._replace(mark=1, packets_reply=1), USED, KNOWN, True),
    "no counters": ({}, TCP._replace(mark=1, has_counters=False), USED, KNOWN, True),
    "adjustment": (STANDBY, ADJUSTED._replace(packets_original=1), USED, NEWER, True),
    "later stage": ({}, CLOSING, USED, NEWER, True),
    "earlier stage": ({}, USED._replace(timeout_s=25), CLOSING, KNOWN, False),
    "idle since the close": ({}, USED._replace(timeout_s=430_000), CLOSED, KNOWN, False),
    "used since the close": ({}, USED._replace(timeout_s=431_950), CLOSED, KNOWN, True),
    "new handshake": ({}, OPENING, CLOSED, KNOWN, True),
    "new mark of an idle flow": ({}, MARKED._replace(timeout_s=430_000), USED, KNOWN, True),
    "close of the same connection": ({}, CLOSED, USED, KNOWN, True),
    "close of a predecessor": ({}, CLOSED, USED, NEWER, False),
    "close with the same return port": (ROUTED, CLOSED, USED, NEWER, True),
    "close with another return port": (ROUTED, CLOSED._replace(reply_destination_port=1), USED, NEWER, False),
    "closed for longer": ({}, CLOSED, CLOSED, KNOWN, False),
    "standby's close": (STANDBY, CLOSING, USED, KNOWN, True),
    "standby's close of a predecessor": (STANDBY, CLOSING, USED, NEWER, False),
    "standby's handshake": (STANDBY, USED, OPENING, KNOWN, False),
    "standby's earlier close": (STANDBY, CLOSING, CLOSED, KNOWN, False),
    "standby's mark": (STANDBY, MARKED, USED, KNOWN, False),
    "mark at another address": (ELSEWHERE, MARKED, USED, KNOWN, False),
    "much later deadline": ({}, USED_UDP, USED_UDP._replace(timeout_s=150), KNOWN, True),
    "later deadline": ({}, USED_UDP, USED_UDP, NEWER, False),
    "deadline of an installed entry": (
        {},
        USED_UDP._replace(timeout_s=30),
        USED_UDP._replace(timeout_s=114),
        100,
        True,
    ),
    "installed short entry": ({}, USED_UDP._replace(timeout_s=31), USED_UDP._replace(timeout_s=25), NEWER, False),
    "expiring as well": ({}, USED_UDP._replace(timeout_s=10), USED_UDP._replace(timeout_s=110), KNOWN, False),
}


@pytest.mark.parametrize("case", FIRST_SCANS)
def test_restarted_agent_writes_only_what_the_record_lacks(case):
    options, scanned, recorded, age_s, is_written = FIRST_SCANS[case]
    gateway = create_gateway(**options)
    gateway.local_flows.new_flows.last_written_ms = NOW - 50_000
    gateway.receive_value(*make_record(recorded, age_s))
    gateway.scan(scanned)
    assert bool(gateway.flush()) is is_written


@pytest.mark.parametrize(
    ("options", "was_sole_forwarder", "scanned", "is_written"),
    [
        ({}, False, USED, True),
        ({}, False, TCP, False),
        ({}, False, USED._replace(timeout_s=20), False),
        ({}, False, USED_UDP._replace(timeout_s=20), True),
        (STANDBY, False, USED, False),
        (STANDBY, True, USED, True),
        (STANDBY | ROUTED, False, USED, True),
    ],
)
def test_entry_without_a_record_is_written_if_its_flow_may_have_begun_here(
    options, was_sole_forwarder, scanned, is_written
):
    gateway = create_gateway(**options)
    gateway.local_flows.new_flows.was_sole_forwarder = was_sole_forwarder
    gateway.scan(scanned)
    assert bool(gateway.flush()) is is_written


@pytest.mark.parametrize("has_record", [True, False])
def test_established_entry_with_seconds_left_has_ended_unless_it_has_a_record(has_record):
    gateway = create_gateway()
    if has_record:
        gateway.receive_value(*make_record(USED))
    gateway.scan(USED._replace(timeout_s=20))
    (flow,) = gateway.local_flows.flows()
    assert (flow.written_ms != ENDED_REMOTELY) is has_record
    assert flow.value[STATE_OFFSET] == TcpState.ESTABLISHED


@pytest.mark.parametrize(
    ("options", "scanned", "recorded", "is_behind"),
    [
        ({}, UDP._replace(timeout_s=119), UDP, False),
        ({}, UDP._replace(timeout_s=60), UDP, True),
        (STANDBY, UDP._replace(timeout_s=119), UDP, True),
        (ELSEWHERE, UDP._replace(timeout_s=119), UDP, True),
        ({}, CLOSED, USED, True),
    ],
)
def test_scanned_entry_that_may_be_behind_its_record_is_left_for_the_installer(options, scanned, recorded, is_behind):
    gateway = create_gateway(**options)
    gateway.local_flows.new_flows.last_written_ms = NOW - 1
    gateway.receive_value(*make_record(recorded))
    gateway.scan(scanned)
    assert gateway.local_flows.flows()[0].value == make_record(scanned if is_behind else recorded)[1]


@pytest.mark.parametrize("mark", [0, 1])
def test_event_is_written_only_if_it_changes_the_record(mark):
    gateway = create_gateway(GatewayRole.STANDBY)
    gateway.receive_value(*(record := make_record(USED, age_s=5)))
    gateway.local_flows.on_entry(TCP._replace(tcp_state=NO_STATE, mark=mark))
    assert (gateway.local_flows.flows()[0].value == record[1]) is (not mark)
    assert len(gateway.flush()) == mark


@pytest.mark.parametrize("source", ["event", "stale event", "scan"])
def test_unacknowledged_data_does_not_shorten_a_record(source):
    gateway = create_gateway()
    flows, unacknowledged = gateway.local_flows, MARKED._replace(timeout_s=300)
    if source == "scan":
        gateway.receive_value(*make_record(USED))
    {"event": flows.on_entry, "stale event": flows.on_stale_event, "scan": gateway.scan}[source](unacknowledged)
    assert [record.deadline_ms for record in gateway.flush()] == [NOW + 1000 * TCP.timeout_s + GRACE_MS]


@pytest.mark.parametrize(("has_record", "is_written"), [(False, True), (True, False)])
def test_standby_writes_a_flow_from_before_its_pause_unless_another_gateway_has(has_record, is_written):
    gateway = create_gateway(GatewayRole.STANDBY)
    if has_record:
        gateway.receive_value(*make_record(TCP))
    gateway.local_flows.on_stale_event(TCP._replace(has_counters=False))
    assert bool(gateway.flush()) is is_written


@pytest.mark.parametrize(("has_record", "is_synced"), [(False, True), (True, True), (False, False)])
def test_first_event_proves_a_clients_packet_only_if_the_entry_is_new(has_record, is_synced):
    gateway = create_gateway()
    gateway.remote_flows.is_synced = is_synced
    if has_record:
        gateway.receive_value(*make_record(TCP))
    gateway.local_flows.on_entry(TCP)
    carrier = gateway.local_flows.traffic.find_carrier(*gateway.local_flows.flows())
    assert (carrier is Carrier.THIS) is (is_synced and not has_record)


@pytest.mark.parametrize("from_event", [True, False])
def test_new_connection_inherits_nothing_from_the_closed_one_with_its_tuple(from_event):
    gateway = create_gateway()
    gateway.receive_value(*make_record(CLOSED._replace(packets_original=50), age_s=5))
    gateway.local_flows.on_entry(USED, from_event=from_event)
    (flow,) = gateway.local_flows.flows()
    assert gateway.local_flows.traffic.find_carrier(flow) is Carrier.THIS
    assert (gateway.remote_flows.get(flow.key) is None) is from_event


@pytest.mark.parametrize(
    ("connection", "survives"), [(TCP, True), (UDP, True), (TCP._replace(tcp_state=NO_STATE), False)]
)
def test_event_after_a_cut_starts_a_new_flow_unless_it_is_an_update(connection, survives):
    gateway = create_gateway()
    gateway.receive_value(*make_cut(connection._replace(tcp_state=TcpState.ESTABLISHED), NOW - 9, NOW - 9))
    gateway.local_flows.on_entry(connection)
    assert [flow.created_ms for flow in gateway.local_flows.flows()] == [NOW] * survives


@pytest.mark.parametrize(("scanned_ms", "created_ms"), [(NOW - 9, NOW - 8), (NOW, NOW)])
def test_scanned_successor_of_a_cut_connection_is_newer_than_the_cut_and_the_last_scan(scanned_ms, created_ms):
    gateway = create_gateway()
    gateway.local_flows.table.last_dump_ms = scanned_ms
    gateway.receive_value(*make_cut(TCP, NOW - 9, NOW - 9))
    gateway.scan(USED)
    assert [flow.created_ms for flow in gateway.local_flows.flows()] == [created_ms]
    assert times_ms(gateway.local_flows.flows()[0].value)[0] > NOW + 1000 * TCP.timeout_s


@pytest.mark.parametrize("reason", ["none", "entry", "end", "record", "asymmetry"])
def test_flood_hides_a_new_flow_unless_another_gateway_needs_it(reason):
    gateway = create_gateway(GatewayRole.ACTIVE_ACTIVE if reason == "asymmetry" else GatewayRole.ACTIVE)
    flows = gateway.local_flows
    if reason in ("entry", "end"):
        gateway.add_original(TCP)
        gateway.add_original(CLOSED)
    if reason == "end":
        flows.on_destroy(CLOSED._replace(timeout_s=0))
    if reason == "record":
        gateway.receive_value(*make_record(CLOSED))
    flows.new_flows.is_flooded = True
    flows.on_entry(OPENING)
    assert not flows.queue.never_delayed
    assert [record.tcp_state for record in gateway.flush()] == [TcpState.SYN_SENT] * (reason != "none")


@pytest.mark.parametrize("from_event", [True, False])
def test_only_events_count_toward_a_flood_or_an_asymmetric_route(from_event):
    flows = create_gateway().local_flows
    flows.on_entry(OPENING, from_event=from_event)
    assert flows.table.counters.unassured == from_event
    assert flows.new_flows.asymmetric_flow_ms == NOW * from_event


@pytest.mark.parametrize(
    ("role", "is_synced", "is_written"),
    [(GatewayRole.ACTIVE, True, False), (GatewayRole.ACTIVE, False, True), (GatewayRole.ACTIVE_ACTIVE, True, True)],
)
def test_closed_connection_is_not_written_unless_it_may_have_a_record(role, is_synced, is_written):
    gateway = create_gateway(role)
    gateway.remote_flows.is_synced = is_synced
    gateway.local_flows.on_entry(CLOSED)
    assert bool(gateway.flush()) is is_written


@pytest.mark.parametrize("gateway_kind", ["pair", "routed", "without services"])
def test_guessed_entry_is_shared_only_after_its_backend_has_responded(gateway_kind):
    gateway = create_gateway(return_addresses=frozenset([bytes(4)] * (gateway_kind == "routed")))
    gateway.local_flows.removals.has_services = gateway_kind != "without services"
    gateway.local_flows.on_entry(TCP._replace(status=0x28))
    assert bool(gateway.flush()) == (gateway_kind != "pair")
    gateway.local_flows.on_entry(TCP._replace(status=0x2A))
    assert gateway.flush()
