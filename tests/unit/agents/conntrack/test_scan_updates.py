"""Tests when a scan rewrites the record of a flow that the agent already tracks."""

import pytest

from rocinante.agents.conntrack.flow import ENDED_REMOTELY
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from tests.support.conntrack_entries import NOW
from tests.unit.agents.conntrack.fakes import ADJUSTED, GRACE_MS, TCP, UDP, create_gateway, make_record

CLOSING = TCP._replace(tcp_state=TcpState.FIN_WAIT, timeout_s=120)


@pytest.mark.parametrize(
    ("connection", "age_s", "is_renewed"),
    [(TCP, 50, False), (TCP, 70, True), (UDP, 30, False), (UDP, 50, True), (CLOSING._replace(tcp_state=7), 50, False)],
)
@pytest.mark.parametrize("has_counters", [True, False])
def test_open_flow_with_packets_is_renewed_several_times_per_timeout(connection, age_s, is_renewed, has_counters):
    gateway = create_gateway()
    gateway.add_original(connection)
    gateway.wait(age_s)
    gateway.scan(connection._replace(packets_original=has_counters, has_counters=has_counters))
    assert bool(gateway.flush()) is is_renewed


def test_packet_before_a_pause_is_written_once_the_record_is_old():
    gateway, used = create_gateway(), TCP._replace(packets_original=1)
    gateway.add_original(TCP)
    written = []
    for idle_s in range(0, 200, 5):
        gateway.wait(5)
        gateway.scan(used._replace(timeout_s=TCP.timeout_s - idle_s))
        written += [idle_s for _ in gateway.flush()]
    assert written == [60]


@pytest.mark.parametrize(("is_in_flight", "is_renewed"), [(False, True), (True, False)])
def test_flow_is_renewed_early_if_a_concurrent_record_expires_soon(is_in_flight, is_renewed):
    gateway = create_gateway()
    gateway.add_original(UDP).confirmed_ms -= is_in_flight
    gateway.receive_value(*make_record(UDP._replace(timeout_s=5), age_s=-1))
    gateway.wait(2)
    gateway.scan(UDP._replace(packets_original=1))
    assert bool(gateway.flush()) is is_renewed


def test_extended_copy_does_not_extend_its_record():
    gateway = create_gateway()
    gateway.add_copy(UDP)
    gateway.wait(100)
    gateway.scan(UDP)
    assert not gateway.flush()
    gateway.scan(UDP._replace(mark=1))
    assert [record.deadline_ms for record in gateway.flush()] == [NOW + 120_000 + GRACE_MS]


@pytest.mark.parametrize(
    ("role", "counters", "writes"),
    [
        (GatewayRole.ACTIVE_ACTIVE, "packets_original", [1, 0]),
        (GatewayRole.ACTIVE_ACTIVE, "packets_reply", [0, 0]),
        (GatewayRole.ACTIVE, "packets_original", [0, 0]),
    ],
)
def test_routed_gateway_announces_once_that_a_client_has_moved_to_it(role, counters, writes):
    gateway = create_gateway(role)
    gateway.add_copy(TCP)
    for count, expected in enumerate(writes, 1):
        gateway.scan(TCP._replace(**{counters: count}))
        assert len(gateway.flush()) == expected


@pytest.mark.parametrize(
    ("recorded", "scanned", "has_event", "is_written"),
    [(CLOSING, TCP, True, False), (CLOSING, TCP, False, True), (TCP, CLOSING, True, True), (TCP, CLOSING, False, True)],
)
def test_scan_corrects_the_state_unless_an_event_has_overtaken_it(recorded, scanned, has_event, is_written):
    gateway = create_gateway()
    gateway.add_original(recorded)
    gateway.wait(not has_event)
    gateway.scan(scanned)
    assert bool(gateway.flush()) is is_written


@pytest.mark.parametrize(
    ("recorded", "scanned", "source", "is_written"),
    [
        (TCP, TCP._replace(mark=1), "scan", False),
        (TCP, TCP._replace(mark=1, packets_original=1), "scan", True),
        (TCP, TCP._replace(mark=1, packets_original=1), "delayed scan", False),
        (TCP, TCP._replace(mark=1, packets_original=1), "stale event", False),
        (TCP, TCP._replace(mark=1, tcp_state=NO_STATE), "stale event", False),
        (TCP, CLOSING, "scan", False),
        (TCP, CLOSING._replace(packets_original=1), "delayed scan", True),
        (TCP, CLOSING, "stale event", True),
        (CLOSING, TCP, "stale event", False),
        (UDP._replace(status=0x18), UDP, "stale event", False),
        (TCP, ADJUSTED, "scan", True),
        (TCP, ADJUSTED, "stale event", False),
    ],
)
def test_standby_writes_only_what_no_other_gateway_can_have_seen(recorded, scanned, source, is_written):
    gateway = create_gateway()
    flows = gateway.local_flows
    gateway.add_copy(recorded)
    gateway.wait(5)
    flows.start_scan()
    gateway.set_role(GatewayRole.STANDBY)
    flows.traffic.is_input_delayed = source != "scan"
    (flows.on_stale_event if source == "stale event" else flows.on_scanned_entry)(scanned)
    assert bool(gateway.flush()) is is_written


def test_standby_completes_its_queued_write_only_from_events():
    gateway = create_gateway(GatewayRole.STANDBY)
    gateway.local_flows.on_entry(TCP)
    gateway.local_flows.on_stale_event(TCP._replace(mark=1))
    gateway.scan(TCP._replace(mark=2))
    assert [record.mark for record in gateway.flush()] == [1]


def test_standby_does_not_revive_an_ended_flow_to_close_it():
    gateway = create_gateway(GatewayRole.STANDBY)
    gateway.add_copy(TCP).written_ms = ENDED_REMOTELY
    gateway.local_flows.on_stale_event(CLOSING)
    assert not gateway.flush()


def test_renewal_has_a_later_deadline_although_the_grace_time_has_shrunk():
    gateway = create_gateway()
    gateway.local_flows.table.grace_ms = 100_000
    gateway.add_original(UDP)
    gateway.local_flows.table.grace_ms = GRACE_MS
    gateway.wait(50)
    gateway.scan(UDP._replace(packets_original=1))
    assert [record.deadline_ms for record in gateway.flush()] == [NOW + 220_001]


def test_late_write_of_a_packet_has_the_deadline_that_the_packet_has_set():
    gateway, used = create_gateway(), UDP._replace(packets_original=1)
    gateway.add_original(UDP)
    gateway.wait(10)
    gateway.scan(used)
    gateway.wait(30)
    gateway.scan(used._replace(timeout_s=90))
    assert [record.deadline_ms for record in gateway.flush()] == [NOW + 130_000 + GRACE_MS]


@pytest.mark.parametrize(("age_s", "is_written"), [(0.5, False), (2, True)])
def test_scan_shares_a_delayed_flow_once_it_has_had_a_packet_after_the_delay(age_s, is_written):
    gateway = create_gateway()
    gateway.local_flows.queue.delay_ms = 1_000
    gateway.local_flows.on_entry(UDP)
    gateway.local_flows.queue.delay(*gateway.local_flows.flows())
    gateway.wait(age_s)
    gateway.scan(UDP._replace(packets_original=1, mark=not is_written))
    assert bool(gateway.flush()) is is_written


def test_flow_without_counters_is_renewed_a_third_into_its_timeout_only_if_its_deadline_has_advanced():
    gateway, uncounted = create_gateway(), UDP._replace(has_counters=False)
    gateway.add_original(UDP)
    gateway.wait(50)
    gateway.local_flows.on_stale_event(uncounted._replace(timeout_s=70))
    assert not gateway.flush()
    gateway.local_flows.on_stale_event(uncounted)
    assert [record.deadline_ms for record in gateway.flush()] == [NOW + 170_000 + GRACE_MS]


@pytest.mark.parametrize("has_written", [True, False])
def test_new_master_writes_an_idle_flow_whose_record_is_gone(has_written):
    gateway = create_gateway(GatewayRole.ACTIVE)
    flow = (gateway.add_original if has_written else gateway.add_copy)(TCP)
    gateway.set_role(GatewayRole.STANDBY)
    gateway.remote_flows.remove(flow.key)
    if has_written:
        gateway.local_flows.orphans.handle_deleted_records([flow.key])
    gateway.set_role(GatewayRole.ACTIVE)
    gateway.scan(TCP)
    assert gateway.flush()


def test_closing_entry_without_a_new_packet_does_not_extend_its_record():
    gateway = create_gateway()
    gateway.add_original(CLOSING)
    gateway.wait(50)
    gateway.scan(CLOSING._replace(mark=1))
    assert [record.deadline_ms for record in gateway.flush()] == [NOW + 120_000 + GRACE_MS]
