"""Tests that a young flow has the same effects as one that the rules handle, and that it needs no object."""

import errno
from dataclasses import astuple
from random import Random

import pytest

from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.layout import CLOSE, ESTABLISHED, NO_STATE, SYN_RECV, SYN_SENT, TIME_WAIT
from rocinante.agents.conntrack.record_codec import encode_batches, entry_to_record
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import decode_batch
from rocinante.flows.layout import STATE_OFFSET
from tests.support.conntrack_entries import IPV6_ADDRESSES, entry

from .fakes import ADJUSTED, DEFAULT_TIMEOUTS_S, GRACE_MS, FakeGateway, create_gateway

pytestmark = pytest.mark.kernel

FIN_WAIT = 4
STAGES = {
    6: [
        *((SYN_SENT, 0x18, 120), (SYN_RECV, 0x1A, 60), (ESTABLISHED, 0x1E, 300), (NO_STATE, 0x1E, 300)),
        *((ESTABLISHED, 0x1E, 10), (FIN_WAIT, 0x1E, 120), (TIME_WAIT, 0x1E, 120), (CLOSE, 0x1E, 10)),
    ],
    17: [(NO_STATE, 0x18, 30), (NO_STATE, 0x1A, 30), (NO_STATE, 0x1E, 120)],
}
"""The TCP state, status and timeout in the events of a connection, in their order."""
EXCHANGE = entry(protocol=17, status=0x1A, timeout_s=30, tcp_state=NO_STATE)


def generate_events(random):
    """Yields the events of a few connections. Some skip stages, change their mark or begin again."""
    stages = dict.fromkeys(range(6), -1)
    while True:
        number = random.randrange(len(stages))
        protocol = 17 if number < 2 else 6
        stages[number] = (stages[number] + random.choice((0, 1, 1, 1, 2, 3))) % len(STAGES[protocol])
        state, status, timeout_s = STAGES[protocol][stages[number]]
        fields = {"mark": random.random() < 0.1, "extras": ADJUSTED.extras * (random.random() < 0.02)}
        fields |= IPV6_ADDRESSES if number % 2 else {}
        yield entry(
            source_port=number, protocol=protocol, tcp_state=state, status=status, timeout_s=timeout_s, **fields
        )


def describe_flows(gateway):
    table = gateway.local_flows.table
    table.promote(table.young.records)
    flows = {key: astuple(flow) for key, flow in table.flows.items()}
    return flows, set(table.dirty), table.counters


@pytest.mark.parametrize("role", [GatewayRole.ACTIVE, GatewayRole.ACTIVE_ACTIVE])
@pytest.mark.parametrize("seed", range(40))
def test_events_have_the_result_of_the_rules(role, seed):
    random = Random(seed)
    scope = ReplicationScope(return_addresses=frozenset([entry().reply_destination]))
    gateways = young, rules = [
        FakeGateway(scope, half_open=seed % 4 > 0, default_timeouts_s=DEFAULT_TIMEOUTS_S) for _ in range(2)
    ]
    events, in_flight = generate_events(random), []
    for gateway in gateways:
        gateway.set_role(role)
    for _ in range(random.randrange(40)):
        action, pause_s = random.random(), random.choice((0, 0.01, 2))
        for gateway in gateways:
            gateway.wait(pause_s)
        if action < 0.6:
            event = next(events)
            young.local_flows.choose_event_handler()(event)
            rules.local_flows.on_entry(event)
            flow = rules.local_flows.get(entry_to_record(event, 0, 0)[0])
            if flow is not None and flow.key not in young.local_flows.table:  # it has closed before its first write
                assert (flow.written_ms, flow.value[STATE_OFFSET] in (TIME_WAIT, CLOSE)) == (-1, True)
                rules.local_flows.removals.remove(flow)
        elif action < 0.8:
            in_flight.append([list(gateway.local_flows.queue.take_batches(99)) for gateway in gateways])
            written = [{repr(item) for _, batch in taken for item in decode_batch(batch)} for taken in in_flight[-1]]
            assert written[0] == written[1]
        elif in_flight:
            for gateway, taken in zip(gateways, in_flight.pop(0), strict=True):
                for _, batch in taken:
                    gateway.remote_flows.apply_batch("dc1", batch, gateway.local_flows.table.now_ms)
    assert describe_flows(young) == describe_flows(rules)


class RecordingKernel:
    """A `CtnetlinkClient` that accepts all requests."""

    def __init__(self):
        self.requests = []
        self.failed = {errno.ENOMEM: 0}

    def __getattr__(self, name):
        return lambda entries: self.requests.extend((name, item) for item in entries) or {}

    def find_conflicts(self, _):
        return []


@pytest.mark.parametrize("seed", range(40))
def test_copies_get_the_requests_of_the_rules(seed):
    random = Random(seed)
    gateways = young, rules = [create_gateway(GatewayRole.HOT_STANDBY) for _ in range(2)]
    kernels = [RecordingKernel(), RecordingKernel()]
    events = (item for item in generate_events(random) if item.tcp_state != NO_STATE or item.protocol != 6)
    for _ in range(random.randrange(40)):
        event, pause_s, age_ms = next(events), random.choice((0, 0.01, 2)), random.choice((0, 0, 0, 3_000))
        for gateway, kernel in zip(gateways, kernels, strict=True):
            gateway.wait(pause_s)
            key, value = entry_to_record(event, gateway.local_flows.table.now_ms - age_ms, GRACE_MS)
            ((_, batch),) = encode_batches([(key, key, value)])
            keys = gateway.remote_flows.apply_batch("dc1", batch, gateway.local_flows.table.now_ms)
            FlowInstaller(gateway.local_flows, kernel, kernel).apply_remote_changes(keys, create=True)
        describe_flows(rules)
    assert kernels[0].requests == kernels[1].requests
    assert describe_flows(young) == describe_flows(rules)


def add(gateway, *events):
    for event in events:
        gateway.local_flows.choose_event_handler()(event)


def test_ordinary_connection_gets_no_object_and_is_forgotten_with_its_record():
    gateway = create_gateway(GatewayRole.ACTIVE)
    table = gateway.local_flows.table
    gateway.scan()
    for event in (entry(), entry(tcp_state=TIME_WAIT, timeout_s=120)):
        add(gateway, event)
        assert [record.tcp_state for record in gateway.flush()] == [event.tcp_state]
        gateway.wait(1)
        gateway.scan()
    assert (len(table), table.flows) == (1, {})
    gateway.wait(135)
    gateway.scan()
    assert len(table) == 0


def test_failed_write_of_a_young_flow_is_repeated():
    gateway = create_gateway(GatewayRole.ACTIVE)
    add(gateway, entry())
    ((flows, batch),) = gateway.local_flows.queue.take_batches(9)
    gateway.local_flows.queue.requeue(flows)
    assert [record.original for record in gateway.flush()] == [record.original for record in decode_batch(batch)]


def test_close_is_kept_until_the_cluster_has_it():
    gateway = create_gateway(GatewayRole.ACTIVE)
    gateway.scan()
    add(gateway, entry())
    gateway.flush()
    add(gateway, entry(tcp_state=CLOSE, timeout_s=10))
    ((flows, _),) = gateway.local_flows.queue.take_batches(9)
    gateway.wait(60)
    gateway.local_flows.start_scan(is_dump=False)
    gateway.local_flows.queue.requeue(flows)
    assert [record.tcp_state for record in gateway.flush()] == [CLOSE]


def test_open_connections_are_written_before_closed_ones_and_a_flood():
    gateway = create_gateway(GatewayRole.ACTIVE)
    add(gateway, entry(source_port=1), entry(source_port=2))
    gateway.flush()
    gateway.wait(1)
    add(gateway, EXCHANGE._replace(source_port=3, status=0x18), entry(source_port=1, tcp_state=CLOSE, timeout_s=10))
    gateway.local_flows.on_destroy(entry(source_port=2, tcp_state=CLOSE, timeout_s=0))
    add(gateway, entry(source_port=4), ADJUSTED._replace(source_port=5))
    order = [
        {record.original.source_port for _, batch in taken for record in decode_batch(batch)}
        for taken in (gateway.local_flows.queue.take_batches(2) for _ in range(3))
    ]
    assert order == [{4, 5}, {1, 2}, {3}]


@pytest.mark.parametrize("are_enabled", [True, False])
def test_window_checks_are_disabled_once_unless_the_kernel_has_none(are_enabled):
    gateway = FakeGateway(is_active_active=True)
    gateway.local_flows.follow_window_checks(are_enabled=are_enabled)
    add(gateway, entry(tcp_state=SYN_RECV), entry(), entry(tcp_state=FIN_WAIT))
    assert gateway.local_flows.table.young.entries_to_set_liberal == [entry()] * are_enabled
    gateway.local_flows.follow_window_checks(are_enabled=not are_enabled)
    assert [flow.is_liberal for flow in gateway.local_flows.flows()] == [are_enabled]


def test_reset_before_any_response_ends_the_record():
    """The kernel deletes such an entry with its remaining timeout, as it does for an eviction."""
    gateway = create_gateway()
    add(gateway, entry(tcp_state=SYN_SENT, status=0x18, timeout_s=120))
    gateway.flush()
    gateway.wait(1)
    gateway.local_flows.on_destroy(entry(tcp_state=CLOSE, status=0x18, timeout_s=119))
    (record,) = gateway.flush()
    assert (record.tcp_state, record.deadline_ms) == (CLOSE, record.updated_ms)
