"""Tests how a gateway merges the records of others into its flows, and keeps their entries alive."""

import pytest

from rocinante.agents.conntrack.entry import ConntrackStatus
from rocinante.agents.conntrack.flow import ENDED_REMOTELY
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.record_conversion import get_counters
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from rocinante.flows.value import times_ms
from tests.support.conntrack_entries import NOW
from tests.unit.agents.conntrack.fakes import ADJUSTED, GRACE_MS, TCP, UDP, FakeKernel, create_gateway, make_record

EXCHANGE = UDP._replace(status=UDP.status & ~ConntrackStatus.ASSURED, timeout_s=30, packets_original=1, packets_reply=1)
ROUTED = frozenset({TCP.reply_destination})


def list_extensions_s(gateway, scanned):
    (flow,), copies = gateway.local_flows.flows(), gateway.local_flows.copies
    copies.extend_timeout_if_due(flow, scanned)
    return [timeout_s for _, timeout_s in copies.timeouts_to_extend]


@pytest.mark.parametrize(
    ("connection", "margin_s"),
    [(UDP, 120), (EXCHANGE, 0), (EXCHANGE._replace(packets_original=2), 30), (TCP, 0)],
    ids=["assured", "one exchange", "stream", "long timeout"],
)
def test_copy_of_a_stream_outlasts_its_record_by_one_timeout(connection, margin_s):
    assert create_gateway().local_flows.copies.get_margin_s(connection, make_record(connection)[1]) == margin_s


@pytest.mark.parametrize(("state", "margin_s"), [(TcpState.ESTABLISHED, 600), (TcpState.FIN_WAIT, 0)])
def test_copy_of_a_connection_with_a_short_timeout_has_a_margin_until_it_closes(state, margin_s):
    flows, connection = create_gateway().local_flows, TCP._replace(tcp_state=state)
    flows.table.default_timeouts_s = [600] * 512
    assert flows.copies.get_margin_s(connection, make_record(connection)[1]) == margin_s


@pytest.mark.parametrize(
    ("age_s", "remaining_s", "extensions_s"), [(110, 10, [120]), (100, 20, []), (200, 10, [55]), (245, 10, [])]
)
def test_scan_extends_a_copy_shortly_before_it_expires_until_its_margin_is_used(age_s, remaining_s, extensions_s):
    gateway = create_gateway()
    gateway.add_copy(UDP)
    gateway.wait(age_s)
    assert list_extensions_s(gateway, UDP._replace(timeout_s=remaining_s)) == extensions_s


def test_original_and_copy_without_counters_are_not_extended():
    writer, uncounted = create_gateway(), create_gateway()
    writer.add_original(UDP)
    uncounted.add_copy(UDP).counters = None
    for gateway in (writer, uncounted):
        gateway.wait(110)
        assert not list_extensions_s(gateway, UDP._replace(timeout_s=10))


@pytest.mark.parametrize(
    ("return_addresses", "recorded", "scanned", "extensions_s"),
    [
        (ROUTED, {}, {"timeout_s": 150}, [432_000]),
        (ROUTED, {"timeout_s": 1_000}, {"timeout_s": 150}, [1_015]),
        (ROUTED, {"timeout_s": 130}, {"timeout_s": 150}, []),
        (ROUTED, {}, {"timeout_s": 250}, []),
        (ROUTED, {}, {"timeout_s": 9}, []),
        (ROUTED, {}, {"timeout_s": 100, "tcp_state": TcpState.FIN_WAIT}, []),
        (ROUTED, {"tcp_state": TcpState.FIN_WAIT}, {"timeout_s": 100}, []),
        (frozenset(), {}, {"timeout_s": 150}, []),
    ],
)
def test_routed_gateway_keeps_a_connection_whose_acks_pass_elsewhere(return_addresses, recorded, scanned, extensions_s):
    gateway = create_gateway(return_addresses=return_addresses)
    gateway.add_original(TCP._replace(**recorded)).value = make_record(TCP._replace(**recorded))[1]
    assert list_extensions_s(gateway, TCP._replace(**scanned)) == extensions_s


@pytest.mark.parametrize(
    ("role", "scans", "has_packet", "is_extended"),
    [
        (GatewayRole.STANDBY, 2, False, True),
        (GatewayRole.STANDBY, 2, True, False),
        (GatewayRole.ACTIVE, 1, False, True),
        (GatewayRole.ACTIVE, 2, False, False),
    ],
)
def test_former_carrier_keeps_a_connection_whose_last_ack_it_has_missed(role, scans, has_packet, is_extended):
    gateway = create_gateway(GatewayRole.ACTIVE)
    gateway.add_original(TCP)
    gateway.set_role(GatewayRole.STANDBY)
    gateway.set_role(role)
    gateway.local_flows.table.scan_number += scans
    if has_packet:
        gateway.local_flows.on_entry(TCP)
    assert bool(list_extensions_s(gateway, TCP._replace(timeout_s=290))) is is_extended


@pytest.mark.parametrize(("idle_s", "keeps_entry"), [(0, True), (30, False)])
def test_udp_flow_with_two_translations_keeps_that_of_its_latest_packet(idle_s, keeps_entry):
    gateway = create_gateway()
    flow = gateway.add_copy(UDP)
    gateway.wait(60)
    _, rival = make_record(UDP._replace(reply_source_port=1), age_s=-40)
    current = UDP._replace(timeout_s=120 - idle_s, packets_original=1)
    assert gateway.local_flows.copies.defend_nat(flow, current, rival) is keeps_entry
    assert [record.deadline_ms for record in gateway.flush()] == [NOW + 180_000 + GRACE_MS] * keeps_entry


@pytest.mark.parametrize("is_installed", [True, False])
@pytest.mark.parametrize("lost", [ADJUSTED, TCP._replace(packets_original=5)], ids=["adjustment", "counters"])
@pytest.mark.parametrize("role", [GatewayRole.ACTIVE, GatewayRole.STANDBY])
def test_writer_restores_what_another_gateway_has_overwritten(role, lost, is_installed):
    gateway = create_gateway()
    flow, copies = gateway.add_original(lost), gateway.local_flows.copies
    gateway.set_role(role)
    gateway.receive_value(*(record := make_record(TCP, age_s=-1)))
    if is_installed:
        copies.mark_installed(*record, created=False)
    else:
        copies.reconcile_remote_record(flow, record[1])
    assert gateway.flush()


@pytest.mark.parametrize(
    ("role", "lost"), [(GatewayRole.STANDBY, TCP._replace(packets_original=5)), (GatewayRole.ACTIVE, ADJUSTED)]
)
def test_bystander_leaves_the_repair_of_a_record_to_its_writer(role, lost):
    gateway = create_gateway(role)
    gateway.add_copy(lost)
    gateway.local_flows.copies.mark_installed(*make_record(TCP, age_s=-1), created=False)
    assert not gateway.flush()


@pytest.mark.parametrize(("queued", "is_written"), [(TCP, False), (ADJUSTED, True)])
def test_installed_record_replaces_a_queued_write_unless_that_has_an_adjustment(queued, is_written):
    gateway = create_gateway()
    gateway.local_flows.on_entry(queued)
    gateway.add_copy(TCP)
    assert bool(gateway.flush()) is is_written


def test_installed_record_replaces_a_delayed_write():
    gateway = create_gateway()
    gateway.local_flows.on_entry(TCP)
    gateway.local_flows.queue.delay(*gateway.local_flows.flows())
    gateway.add_copy(TCP)
    assert not gateway.local_flows.queue.delayed


@pytest.mark.parametrize("age_s", [0, -5])
def test_write_in_flight_is_repeated_only_if_it_would_shorten_the_installed_record(age_s):
    gateway = create_gateway()
    flows = gateway.local_flows
    flows.on_entry(TCP)
    assert list(flows.queue.take_batches(1))
    flows.copies.mark_installed(*make_record(TCP, age_s), created=False)
    assert bool(flows.queue.dirty) is (age_s < 0)
    assert flows.flows()[0].is_in_flight


@pytest.mark.parametrize(("created", "total"), [(True, 11), (False, 10)])
def test_counters_of_an_entry_restart_only_when_it_is_created(created, total):
    gateway = create_gateway()
    flow = gateway.add_original(UDP)
    gateway.local_flows.copies.mark_installed(*make_record(UDP._replace(packets_original=10)), created=created)
    gateway.local_flows.renew(UDP._replace(packets_original=1))
    assert get_counters(flow.value)[0] == total


@pytest.mark.parametrize("is_in_flight", [True, False])
def test_entry_that_is_installed_during_a_scan_is_not_missing_from_it(is_in_flight):
    gateway = create_gateway()
    gateway.add_original(TCP).confirmed_ms -= is_in_flight
    gateway.local_flows.start_scan()
    gateway.add_copy(TCP)
    assert not gateway.local_flows.list_unseen_flows()


@pytest.mark.parametrize(
    ("role", "state", "is_written"),
    [
        (GatewayRole.ACTIVE, TcpState.SYN_RECV, True),
        (GatewayRole.STANDBY, TcpState.SYN_RECV, False),
        (GatewayRole.ACTIVE, TcpState.ESTABLISHED, False),
    ],
)
def test_forwarder_corrects_a_record_of_an_earlier_stage_and_adopts_the_deadline_of_any_other(role, state, is_written):
    gateway = create_gateway(role)
    flow = gateway.add_original(TCP)
    _, value = make_record(TCP._replace(tcp_state=state), age_s=-1)
    gateway.local_flows.copies.reconcile_remote_record(flow, value)
    assert bool(gateway.flush()) is is_written
    assert (times_ms(flow.value)[0] == times_ms(value)[0]) is (state == TcpState.ESTABLISHED)


@pytest.mark.parametrize("is_in_flight", [True, False])
def test_older_deadline_of_another_gateway_does_not_shorten_a_pending_write(is_in_flight):
    flows = create_gateway().local_flows
    flows.on_entry(UDP)
    if is_in_flight:
        assert list(flows.queue.take_batches(1))
    flows.copies.reconcile_remote_record(flow := flows.flows()[0], make_record(UDP, age_s=5)[1])
    assert flow.value == make_record(UDP)[1]


@pytest.mark.parametrize(("written_ms", "extensions_s"), [(-1, [432_000]), (ENDED_REMOTELY, [])])
def test_copy_of_a_long_connection_is_extended_unless_it_has_ended(written_ms, extensions_s):
    gateway = create_gateway()
    gateway.add_copy(TCP).written_ms = written_ms
    assert list_extensions_s(gateway, TCP._replace(timeout_s=150)) == extensions_s


@pytest.mark.parametrize("has_packet", [True, False])
def test_only_a_gateway_with_packets_restores_the_counters_of_a_copy(has_packet):
    gateway = create_gateway()
    gateway.add_copy(TCP._replace(packets_original=5)).packet_ms = NOW * has_packet
    gateway.local_flows.copies.mark_installed(*make_record(TCP, age_s=-1), created=False)
    assert bool(gateway.flush()) is has_packet


def test_close_that_arrives_in_the_last_second_of_its_record_shortens_the_copy():
    gateway, kernel = create_gateway(), FakeKernel()
    flow = gateway.add_copy(TCP)
    gateway.wait(20.5)
    gateway.receive_value(*make_record(TCP._replace(tcp_state=TcpState.CLOSE, timeout_s=0), age_s=-6))
    FlowInstaller(gateway.local_flows, kernel, kernel).apply_remote_changes([flow.key], create=True)
    assert kernel.calls
    assert not gateway.local_flows.table.is_long_lived(flow)


def test_concurrent_older_record_contributes_its_counters():
    gateway = create_gateway()
    flow = gateway.add_copy(TCP)
    gateway.wait(5)
    gateway.local_flows.on_entry(TCP._replace(mark=1))
    gateway.flush()
    gateway.local_flows.copies.reconcile_remote_record(flow, make_record(TCP._replace(packets_original=5))[1])
    assert gateway.flush()
    assert get_counters(flow.value)[0] == 5


def test_udp_flow_keeps_its_translation_against_a_record_whose_entry_has_expired():
    gateway = create_gateway()
    _, rival = make_record(UDP._replace(reply_source_port=1), age_s=125)
    assert gateway.local_flows.copies.defend_nat(gateway.add_original(UDP), UDP, rival)


def test_copy_of_a_long_connection_is_extended_after_its_last_packet_here():
    gateway = create_gateway()
    gateway.add_copy(TCP).packet_ms = NOW
    assert list_extensions_s(gateway, TCP._replace(timeout_s=150)) == [432_000]


@pytest.mark.parametrize("history", ["reset", "unacknowledged data", "client has moved"])
def test_former_master_lets_an_entry_expire_after_a_reset_that_its_kernel_could_not_validate(history):
    gateway = create_gateway(GatewayRole.ACTIVE)
    flow, connection = gateway.add_original(TCP), TCP._replace(packets_original=1)
    gateway.scan(connection)
    gateway.wait(292 if history == "unacknowledged data" else 2)
    gateway.set_role(GatewayRole.HOT_STANDBY)
    if history == "client has moved":
        gateway.local_flows.traffic.observe_record(flow, make_record(TCP._replace(packets_original=9))[1])
    gateway.scan(connection._replace(timeout_s=8))
    assert bool(gateway.local_flows.copies.timeouts_to_extend) == (history != "reset")
