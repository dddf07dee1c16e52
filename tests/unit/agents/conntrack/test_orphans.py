"""Tests what becomes of an entry whose record has been ended or deleted elsewhere."""

import pytest

from rocinante.agents.conntrack.flow import ENDED_REMOTELY
from rocinante.agents.conntrack.record_conversion import make_end_record
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from tests.support.conntrack_entries import NOW
from tests.unit.agents.conntrack.fakes import TCP, UDP, create_gateway, make_record


def delete_record(gateway, flow):
    gateway.remote_flows.apply_deletes("dc1", [flow.key])
    gateway.local_flows.orphans.handle_deleted_records([flow.key])


def take_ended_after_scan(gateway):
    gateway.scan(TCP)
    return gateway.local_flows.orphans.take_ended()


@pytest.mark.parametrize(
    ("role", "connection", "end_fields", "survives"),
    [
        (GatewayRole.ACTIVE, TCP, {}, True),
        (GatewayRole.ACTIVE, TCP, {"packets_original": 1}, False),
        (GatewayRole.ACTIVE, TCP, {"tcp_state": TcpState.CLOSE}, False),
        (GatewayRole.ACTIVE, UDP, {}, False),
        (GatewayRole.ACTIVE_ACTIVE, TCP, {"packets_original": 1}, True),
        (GatewayRole.HOT_STANDBY, TCP, {}, False),
    ],
)
def test_idle_copy_outlives_only_an_end_that_may_be_mistaken(role, connection, end_fields, survives):
    gateway = create_gateway(role)
    flow = gateway.add_copy(connection)
    end_record = make_end_record(make_record(connection._replace(**end_fields))[1], NOW)
    assert gateway.local_flows.orphans.handle_end_record(flow.key, end_record) is survives


@pytest.mark.parametrize(("written_ms", "is_rewritten"), [(NOW - 1, False), (NOW + 1, True)])
def test_new_connection_is_written_again_if_the_end_of_its_predecessor_has_replaced_it(written_ms, is_rewritten):
    gateway = create_gateway()
    flow = gateway.add_original(TCP)
    end_record = (NOW - 1).to_bytes(8) + written_ms.to_bytes(8) + flow.value[16:]
    assert gateway.local_flows.orphans.handle_end_record(flow.key, end_record)
    assert bool(gateway.flush()) is is_rewritten


@pytest.mark.parametrize(
    ("connection", "has_other_record", "is_rewritten"), [(TCP, False, True), (TCP, True, False), (UDP, False, False)]
)
def test_carrier_replaces_the_last_record_of_a_long_lived_flow_when_it_expires(
    connection, has_other_record, is_rewritten
):
    gateway = create_gateway()
    flow = gateway.add_original(connection)
    if has_other_record:
        gateway.receive_value(*make_record(connection, age_s=-1))
    gateway.local_flows.orphans.handle_expired_records([b"unknown", flow.key])
    assert bool(gateway.flush()) is is_rewritten


def test_deleted_record_of_an_ended_flow_stays_deleted():
    gateway = create_gateway(GatewayRole.ACTIVE)
    flow = gateway.add_copy(TCP)
    flow.written_ms = ENDED_REMOTELY
    delete_record(gateway, flow)
    assert not gateway.flush()


def test_copy_waits_for_two_scans_and_then_expires():
    gateway = create_gateway()
    delete_record(gateway, flow := gateway.add_copy(TCP))
    assert [take_ended_after_scan(gateway) for _ in range(3)] == [[], [flow.key], []]
    assert not gateway.flush()


@pytest.mark.parametrize("event", ["record", "removal", "takeover", "queued write", "write", "confirmation"])
def test_waiting_copy_does_not_expire_after(event):
    gateway = create_gateway()
    flow, queue = gateway.add_copy(TCP), gateway.local_flows.queue
    if event == "confirmation":
        flow.prepare_write(NOW, NOW)
    delete_record(gateway, flow)
    gateway.scan(TCP)
    gateway.scan(TCP)
    {
        "record": lambda: gateway.receive_value(*make_record(TCP)),
        "removal": lambda: gateway.local_flows.removals.remove(flow),
        "takeover": lambda: gateway.set_role(GatewayRole.ACTIVE),
        "queued write": lambda: queue.mark_dirty(flow),
        "write": lambda: flow.prepare_write(NOW, NOW),
        "confirmation": lambda: flow.confirm_write(flow.value),
    }[event]()
    assert not gateway.local_flows.orphans.take_ended()
    assert bool(queue.dirty) is (event in ("takeover", "queued write"))


def test_entry_of_a_former_carrier_expires_although_it_has_written_the_deleted_record():
    gateway = create_gateway(GatewayRole.ACTIVE)
    flow = gateway.add_original(TCP)
    gateway.set_role(GatewayRole.STANDBY)
    delete_record(gateway, flow)
    assert [take_ended_after_scan(gateway) for _ in range(2)] == [[], [flow.key]]


def test_carrier_undoes_another_gateways_end_of_an_open_connection():
    gateway = create_gateway()
    flow = gateway.add_original(TCP)
    gateway.wait(1)
    gateway.receive_value(flow.key, make_end_record(flow.value, NOW + 1_000))
    assert gateway.flush()


def test_deleted_record_without_a_local_entry_is_ignored():
    orphans = create_gateway().local_flows.orphans
    orphans.handle_deleted_records([make_record(TCP)[0]])
    assert not orphans.waiting
