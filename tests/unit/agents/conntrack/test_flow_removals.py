"""Tests what the removal of an entry, or another gateway's cut, does to a flow and its record."""

import pytest

from rocinante.agents.conntrack.flow import ENDED_REMOTELY
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.record_conversion import get_counters
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.value import times_ms
from tests.support.conntrack_entries import NOW
from tests.unit.agents.conntrack.fakes import TCP, UDP, create_gateway, make_cut, make_record

BALANCER_PORT, FOREIGN_PORT = 7, 999
CLOSED = TCP._replace(tcp_state=TcpState.TIME_WAIT, timeout_s=120)
HALF_OPEN = TCP._replace(tcp_state=TcpState.SYN_RECV, status=0x1A, timeout_s=60)


def expire(gateway, connection, **fields):
    gateway.local_flows.on_destroy(connection._replace(timeout_s=0, **fields))


def get_outcome(gateway):
    """Returns what the only flow's removal writes."""
    assert not len(gateway.local_flows)
    for flow in gateway.local_flows.queue.ended.values():
        if read_cut_time_ms(flow.value) is not None:
            return "cut"
        if times_ms(flow.value)[0] > gateway.local_flows.table.now_ms:
            return "record"
        return "close" if flow.value[STATE_OFFSET] in (TcpState.CLOSE, TcpState.TIME_WAIT) else "end"
    return "retained" if list(gateway.remote_flows.items()) else "forgotten"


@pytest.mark.parametrize(
    ("idle_s", "fields", "outcome"),
    [
        (10, {}, "close"),
        (300, {}, "end"),
        (300, {"packets_original": 1}, "end"),
        (10, {"timeout_s": 1_000}, "retained"),
        (10, {"tcp_state": NO_STATE}, "retained"),
        (10, {"tcp_state": TcpState.FIN_WAIT}, "end"),
    ],
    ids=["reset", "unacknowledged", "unseen packet", "evicted", "old kernel", "half closed"],
)
def test_kernel_removes_an_established_entry(idle_s, fields, outcome):
    gateway = create_gateway()
    gateway.add_original(TCP)
    gateway.wait(idle_s)
    gateway.local_flows.on_destroy(TCP._replace(**{"timeout_s": 0, **fields}))
    assert get_outcome(gateway) == outcome


def test_copy_that_expires_soon_after_a_counted_packet_was_reset():
    gateway = create_gateway()
    gateway.add_copy(TCP)
    gateway.scan(TCP)
    gateway.wait(20)
    expire(gateway, TCP, packets_original=1)
    assert get_outcome(gateway) == "close"


@pytest.mark.parametrize("reason", ["no counters", "short default", "ended elsewhere"])
def test_early_expiry_is_no_reset(reason):
    gateway = create_gateway()
    flow = gateway.add_original(TCP)
    if reason == "no counters":
        flow.counters = None
    elif reason == "short default":
        gateway.local_flows.table.default_timeouts_s = [20] * 512
    else:
        flow.written_ms = ENDED_REMOTELY
        gateway.receive_value(*make_record(TCP, age_s=-1))
    gateway.wait(20)
    expire(gateway, TCP, has_counters=flow.counters is not None)
    assert get_outcome(gateway) != "close"


def test_expired_udp_flow_ends_its_record():
    gateway = create_gateway()
    gateway.add_original(UDP)
    gateway.wait(134)
    expire(gateway, UDP)
    assert get_outcome(gateway) == "end"


@pytest.mark.parametrize("role", [GatewayRole.STANDBY, GatewayRole.ACTIVE])
def test_expiry_ends_nothing_after_the_traffic_has_been_elsewhere(role):
    gateway = create_gateway(GatewayRole.ACTIVE)
    gateway.add_original(UDP)
    gateway.set_role(GatewayRole.STANDBY)
    gateway.set_role(role)
    if role.is_standby:
        gateway.local_flows.on_entry(UDP)
    expire(gateway, UDP)
    assert get_outcome(gateway) == "retained"


@pytest.mark.parametrize(("age_s", "outcome"), [(0, "retained"), (125, "forgotten")])
def test_expired_copy_is_installed_again_only_while_its_record_shows_an_entry(age_s, outcome):
    gateway = create_gateway()
    gateway.add_copy(UDP)
    gateway.wait(age_s)
    expire(gateway, UDP)
    assert get_outcome(gateway) == outcome
    assert not gateway.local_flows.removals.keys_to_restore


@pytest.mark.parametrize("has_scanned", [False, True])
def test_copy_that_has_just_missed_its_renewal_is_restored(has_scanned):
    gateway = create_gateway()
    flow, removals = gateway.add_copy(UDP), gateway.local_flows.removals
    removals.missed_updates.add(flow.key)
    if has_scanned:
        gateway.scan(UDP)
    expire(gateway, UDP)
    assert removals.keys_to_restore == ([] if has_scanned else [flow.key])


@pytest.mark.parametrize(
    ("state", "age_s", "outcome"),
    [(TcpState.TIME_WAIT, 120, "forgotten"), (TcpState.TIME_WAIT, 60, "close"), (TcpState.CLOSE, 120, "close")],
)
def test_closed_connection_needs_no_end_record_if_its_record_is_about_to_expire(state, age_s, outcome):
    gateway = create_gateway()
    gateway.add_original(closed := CLOSED._replace(tcp_state=state))
    gateway.wait(age_s)
    expire(gateway, closed)
    assert get_outcome(gateway) == outcome


@pytest.mark.parametrize("stage", ["unreported", "queued", "in flight"])
def test_standby_writes_a_close_that_only_it_has_seen(stage):
    gateway = create_gateway(GatewayRole.HOT_STANDBY)
    gateway.add_copy(TCP)
    if stage != "unreported":
        gateway.local_flows.on_entry(CLOSED)
    if stage == "in flight":
        assert list(gateway.local_flows.queue.take_batches(1))
    gateway.local_flows.on_destroy(CLOSED, FOREIGN_PORT)
    assert get_outcome(gateway) == "close"


@pytest.mark.parametrize(("is_in_flight", "outcome"), [(False, "end"), (True, "retained")])
def test_expiry_ends_another_gateways_record_only_if_this_one_has_unwritten_news(is_in_flight, outcome):
    gateway = create_gateway()
    gateway.add_copy(UDP)
    gateway.local_flows.on_entry(UDP._replace(mark=1))
    if is_in_flight:
        assert list(gateway.local_flows.queue.take_batches(1))
    expire(gateway, UDP)
    assert get_outcome(gateway) == outcome


def test_flow_that_expires_before_its_first_write_leaves_no_record():
    gateway = create_gateway()
    gateway.local_flows.on_entry(UDP)
    expire(gateway, UDP)
    assert not gateway.flush()


@pytest.mark.parametrize(("connection", "outcome"), [(TCP, "cut"), (HALF_OPEN, "end"), (UDP, "end"), (CLOSED, "close")])
def test_balancer_cuts_only_open_connections_of_a_dead_backend_everywhere(connection, outcome):
    gateway = create_gateway()
    gateway.add_original(connection)
    gateway.local_flows.removals.balancer.deleter_port = BALANCER_PORT
    gateway.local_flows.on_destroy(connection, BALANCER_PORT)
    assert get_outcome(gateway) == outcome


@pytest.mark.parametrize(
    ("history", "outcome"),
    [("queued", "forgotten"), ("recorded", "cut"), ("written", "cut"), ("copy", "cut"), ("scanned", "cut")],
)
def test_cut_is_written_unless_no_other_gateway_can_have_the_flow(history, outcome):
    gateway = create_gateway()
    if history == "written":
        gateway.add_original(TCP)
    elif history == "copy":
        gateway.remote_flows.remove(gateway.add_copy(TCP).key)
    if history == "scanned":
        gateway.scan(TCP)
    else:
        gateway.local_flows.on_entry(TCP._replace(mark=1))
    if history == "recorded":
        gateway.receive_value(*make_record(TCP))
    gateway.cut(TCP)
    assert get_outcome(gateway) == outcome


def test_cut_has_the_last_counters_and_supersedes_a_record_from_a_faster_clock():
    gateway = create_gateway()
    flow = gateway.add_copy(TCP)
    gateway.receive_value(*make_record(TCP, age_s=-1))
    gateway.cut(TCP._replace(packets_original=3))
    assert times_ms(flow.value)[1] > NOW + 1_000
    assert get_counters(flow.value)[0] == 3


@pytest.mark.parametrize(("requests", "recorded"), [(0, 0), (1, 6)])
def test_end_record_has_counters_only_if_the_gateway_has_counted_the_client(requests, recorded):
    gateway = create_gateway(GatewayRole.ACTIVE)
    flow = gateway.add_copy(TCP._replace(packets_original=5))
    gateway.local_flows.on_destroy(TCP._replace(packets_original=requests), FOREIGN_PORT)
    assert get_outcome(gateway) == "end"
    assert get_counters(flow.value)[0] == recorded
    assert not gateway.local_flows.removals.keys_to_restore


@pytest.mark.parametrize(
    ("has_scanned", "port", "own_addresses", "outcome"),
    [
        (False, 0, (), "close"),
        (True, 0, (), "retained"),
        (True, FOREIGN_PORT, (), "close"),
        (True, FOREIGN_PORT, (TCP.source,), "retained"),
    ],
)
def test_removal_of_an_untracked_entry_counts_only_if_it_is_unexplained(has_scanned, port, own_addresses, outcome):
    gateway = create_gateway(local_addresses=frozenset(own_addresses))
    if has_scanned:
        gateway.scan()
    gateway.receive_value(*make_record(TCP))
    gateway.local_flows.on_destroy(CLOSED._replace(timeout_s=0), port)
    assert get_outcome(gateway) == outcome


@pytest.mark.parametrize("event", ["none", "new connection", "was synchronized", "too many"])
def test_close_before_the_first_sync_ends_the_record_afterward(event, monkeypatch):
    gateway = create_gateway()
    if event == "too many":
        monkeypatch.setattr("rocinante.agents.conntrack.flow_removals.ENDED_FLOWS_MAX", 0)
    gateway.remote_flows.is_synced = event == "was synchronized"
    expire(gateway, CLOSED)
    gateway.receive_value(*make_record(TCP))
    gateway.remote_flows.is_synced = True
    gateway.scan(*[TCP] * (event == "new connection"))
    assert bool(gateway.local_flows.queue.ended) is (event == "none")


@pytest.mark.parametrize(
    ("role", "age_s", "outcome"),
    [
        (GatewayRole.ACTIVE, 0, "end"),
        (GatewayRole.ACTIVE, 125, "forgotten"),
        (GatewayRole.ACTIVE_ACTIVE, 0, "retained"),
    ],
)
def test_entry_that_vanished_without_an_agent(role, age_s, outcome):
    gateway = create_gateway(role)
    gateway.receive_value(*(record := make_record(UDP, age_s)))
    gateway.local_flows.removals.handle_missing_flow(*record)
    assert get_outcome(gateway) == outcome


@pytest.mark.parametrize(("close_age_s", "outcome"), [(50, "close"), (70, "retained")])
def test_unattended_close_ends_only_an_earlier_record(close_age_s, outcome):
    gateway = create_gateway()
    gateway.receive_value(*(record := make_record(TCP, age_s=60)))
    gateway.local_flows.removals.handle_unattended_close(*record, close_age_s)
    assert get_outcome(gateway) == outcome


@pytest.mark.parametrize(
    ("connection", "age_s", "lost_count"), [(UDP, 0, 1), (UDP, 125, 0), (CLOSED, 140, 0), (HALF_OPEN, 0, 0)]
)
def test_scan_counts_a_missing_copy_as_lost_unless_it_may_have_expired(connection, age_s, lost_count):
    gateway = create_gateway()
    gateway.add_copy(connection)
    gateway.wait(age_s)
    assert gateway.scan() == lost_count
    assert not len(gateway.local_flows)


@pytest.mark.parametrize(
    ("has_packet", "scans", "outcome"), [(False, 0, "retained"), (True, 0, "end"), (False, 1, "end")]
)
def test_new_master_ends_a_missing_flow_unless_it_has_lost_it_as_a_standby(has_packet, scans, outcome):
    gateway = create_gateway(GatewayRole.HOT_STANDBY)
    gateway.add_copy(TCP)
    gateway.set_role(GatewayRole.ACTIVE)
    if has_packet:
        gateway.local_flows.on_entry(TCP)
    if scans:
        gateway.scan(TCP)
    assert gateway.scan() == (outcome == "retained")
    assert get_outcome(gateway) == outcome


def test_flows_that_leave_the_scope_end():
    gateway = create_gateway()
    kept, ended = gateway.add_original(TCP), gateway.add_original(UDP)
    gateway.local_flows.removals.end_flows(lambda connection: connection.protocol == UDP.protocol)
    assert gateway.local_flows.flows() == [kept]
    assert list(gateway.local_flows.queue.ended.values()) == [ended]


@pytest.mark.parametrize(("updated_ms", "is_rewritten"), [(NOW - 1, False), (NOW + 1, True)])
def test_new_connection_is_written_again_if_the_cut_of_its_predecessor_has_replaced_it(updated_ms, is_rewritten):
    gateway = create_gateway()
    gateway.add_original(TCP)
    gateway.local_flows.removals.apply_cut(*make_cut(TCP, NOW - 1, updated_ms))
    assert len(gateway.local_flows) == 1
    assert bool(gateway.flush()) is is_rewritten


@pytest.mark.parametrize(("write", "outcome"), [("earlier", "forgotten"), ("in flight", "cut"), ("later", "cut")])
def test_cut_is_repeated_if_an_own_write_can_have_replaced_it(write, outcome):
    gateway = create_gateway()
    flow = gateway.add_original(TCP)
    flow.confirmed_ms -= write == "in flight"
    gateway.local_flows.removals.apply_cut(*make_cut(TCP, NOW, NOW + (write != "later")))
    assert get_outcome(gateway) == outcome
    assert gateway.local_flows.table.counters.cut == 1


def test_deletion_without_an_event_stops_hiding_its_tuple_after_the_next_scan():
    gateway = create_gateway()
    flow, flows = gateway.add_copy(TCP), gateway.local_flows
    flows.start_scan()
    flows.removals.apply_cut(*make_cut(TCP, NOW, NOW))
    flows.finish_scan()
    assert flow.key in flows.removals.pending_deletes
    gateway.scan()
    assert not flows.removals.pending_deletes


@pytest.mark.parametrize("is_first_scan", [True, False])
@pytest.mark.parametrize("is_known", [True, False])
def test_scanned_entry_outlives_a_cut_that_would_have_deleted_an_older_one(is_first_scan, is_known):
    gateway = create_gateway()
    gateway.local_flows.removals.had_cut_record = lambda _key, _value: is_known is is_first_scan
    if not is_first_scan:
        gateway.scan()
    gateway.receive_value(*make_cut(TCP, NOW - 1, NOW - 1 if is_known else NOW + 1))
    gateway.scan(TCP._replace(packets_original=1))
    assert len(gateway.local_flows) == is_known
    assert len(gateway.local_flows.removals.entries_to_delete) == (not is_known)


def test_cut_of_a_delayed_flow_writes_nothing():
    gateway = create_gateway()
    gateway.local_flows.on_entry(TCP)
    gateway.local_flows.queue.delay(*gateway.local_flows.flows())
    gateway.cut(TCP)
    assert get_outcome(gateway) == "forgotten"


def test_cut_from_another_gateway_resets_the_client_once_the_entry_is_deleted():
    gateway, resets = create_gateway(), []
    gateway.add_copy(TCP)
    gateway.local_flows.removals.balancer.reset_connections = resets.extend
    gateway.local_flows.removals.apply_cut(*make_cut(TCP, NOW, NOW))
    gateway.local_flows.on_destroy(TCP, FOREIGN_PORT)
    assert resets == [TCP]


@pytest.mark.parametrize("role", [GatewayRole.ACTIVE_ACTIVE, GatewayRole.ACTIVE])
@pytest.mark.parametrize("connection", [TCP, UDP], ids=["tcp", "udp"])
@pytest.mark.parametrize("is_written", [True, False])
def test_gateway_with_services_restores_a_deleted_flow_that_it_carries(role, connection, is_written):
    gateway = create_gateway(role)
    removals = gateway.local_flows.removals
    removals.has_services = True
    gateway.local_flows.on_entry(connection)
    if is_written:
        gateway.flush()
    (flow,) = gateway.local_flows.flows()
    gateway.local_flows.on_destroy(connection, FOREIGN_PORT)
    assert get_outcome(gateway) == ("retained" if is_written else "record")
    assert removals.keys_to_restore == [flow.key]
    assert gateway.remote_flows.get_live(flow.key)


def test_deleted_flow_without_responses_is_restored():
    gateway = create_gateway()
    flow = gateway.add_original(one_way := UDP._replace(status=0x38))
    gateway.local_flows.on_destroy(one_way, FOREIGN_PORT)
    assert gateway.remote_flows.get_live(flow.key)


@pytest.mark.parametrize(("scans_since_flush", "is_restored"), [(0, True), (1, True), (2, False)])
def test_carried_flow_that_vanishes_without_an_event_is_restored_only_after_a_flush(scans_since_flush, is_restored):
    gateway = create_gateway()
    gateway.add_original(UDP)
    gateway.local_flows.on_destroy(UDP, FOREIGN_PORT)
    gateway.add_original(TCP)
    for _ in range(scans_since_flush):
        gateway.scan(TCP)
    assert gateway.scan() == is_restored
    assert get_outcome(gateway) == ("retained" if is_restored else "end")


@pytest.mark.parametrize("event", ["none", "paused", "scans", "removed again"])
def test_new_translation_of_a_deleted_udp_flow_is_ignored_only_during_its_restoration(event):
    gateway = create_gateway()
    gateway.add_original(UDP)
    gateway.local_flows.queue.has_stale_events = event == "paused"
    gateway.local_flows.on_destroy(UDP, FOREIGN_PORT)
    if event == "scans":
        gateway.scan()
    elif event == "removed again":
        expire(gateway, UDP)
    gateway.local_flows.on_entry(UDP._replace(reply_destination_port=9))
    assert len(gateway.local_flows) == (event != "none")


@pytest.mark.parametrize(
    ("role", "port"), [(GatewayRole.ACTIVE, FOREIGN_PORT), (GatewayRole.HOT_STANDBY, BALANCER_PORT)]
)
def test_routed_pair_restores_a_deleted_copy(role, port):
    gateway = create_gateway(role, return_addresses=frozenset({TCP.reply_destination}))
    flow, removals = gateway.add_copy(TCP), gateway.local_flows.removals
    removals.balancer.deleter_port = BALANCER_PORT
    removals.has_services = True
    gateway.local_flows.on_destroy(TCP, port)
    assert (get_outcome(gateway), removals.keys_to_restore) == ("retained", [flow.key])


@pytest.mark.parametrize(
    ("packet_age_s", "packets", "is_ended"),
    [(25, 9, True), (10, 9, False), (25, 0, False), (86_400, 9, False)],
    ids=["earlier packet", "later packet", "first record", "shorter timeout"],
)
def test_unattended_close_ends_a_later_renewal_of_earlier_packets(packet_age_s, packets, is_ended):
    gateway = create_gateway()
    key, value = make_record(TCP._replace(timeout_s=432_000 - packet_age_s, packets_original=packets))
    gateway.receive_value(key, value)
    gateway.local_flows.removals.handle_unattended_close(key, value, 24)
    assert gateway.local_flows.queue.is_end_pending(key) is is_ended
