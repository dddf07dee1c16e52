"""Tests a gateway with many closed connections, a large table, or a flood of new flows."""

from itertools import count

import pytest

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.ctnetlink import ConntrackTableDumper
from rocinante.agents.conntrack.flood import FLOODED
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.flows import TcpState
from rocinante.flows.layout import STATE_OFFSET

from .busy_pair import BusyPair
from .gateway import INSIDE_VIP
from .gateway_pair import get_metrics
from .kernel.packet import ACK, FIN, SYN, TCP, UDP
from .kernel.tcp_state import BE_LIBERAL


def lose_events(host):
    next(item for item in host.netlink.sockets.values() if item.groups).overflow()


def test_connection_that_closes_before_its_events_are_read_is_not_shared():
    pair = BusyPair()
    pair.close(flow := pair.open())
    pair.wait(2 * constants.SCAN_INTERVAL_S)
    metrics = get_metrics(pair.active)
    assert (metrics.records, metrics.flows) == (0, 0)
    assert not pair.get_record(flow)


def test_connection_that_reuses_the_tuple_of_an_unshared_one_survives_a_move_back():
    pair = BusyPair()
    pair.close(first := pair.open())
    pair.wait(1)
    pair.swap_roles()
    second = pair.create(TCP, first.user.port, sequence=2**30)
    assert pair.exchange(second, SYN, 0)
    pair.wait(1)
    pair.swap_roles()
    assert pair.active.netlink.kernel.find(second.ct_tuple)[0].tcp.state == TcpState.ESTABLISHED
    assert pair.exchange(second)


def test_copy_in_time_wait_carries_the_rest_of_a_response():
    """A repeated FIN takes an entry to TIME_WAIT while the other side is still sending."""
    pair = BusyPair()
    flow, kernel = pair.open(), pair.active.netlink.kernel
    pair.wait(1)
    fin = flow.user.send(0, FIN | ACK)
    for packet in (fin, fin):
        assert pair.deliver(packet, [flow.server, flow.user])
    assert kernel.find(flow.ct_tuple)[0].tcp.state == TcpState.TIME_WAIT
    pair.wait(60)
    pair.swap_roles()
    assert pair.deliver(flow.server.send(100), [flow.user, flow.server])


def test_closed_connection_costs_no_scan_and_no_event(monkeypatch):
    pair = BusyPair()
    flows = [pair.open() for _ in range(20)]
    pair.wait(1)
    for flow in flows:
        pair.close(flow)
    pair.wait(1)
    assert {pair.get_record(flow)[STATE_OFFSET] for flow in flows} == {TcpState.TIME_WAIT}
    converted, events = [], get_metrics(pair.active).events
    monkeypatch.setattr(
        "rocinante.agents.conntrack.local_flows.entry_to_record",
        lambda *arguments: converted.append(arguments) or entry_to_record(*arguments),
    )
    pair.wait(100)
    assert len(converted) <= 4, "each decoder learns the layout"
    assert get_metrics(pair.active).flows == len(flows)
    pair.wait(50)
    metrics = get_metrics(pair.active)
    assert (metrics.records, metrics.flows, metrics.missed, metrics.events) == (2 * len(flows), 0, 0, events)
    assert not get_metrics(pair.standby).flows
    assert not any(map(pair.get_record, flows))


def test_scan_finds_a_close_whose_events_were_lost():
    pair = BusyPair()
    for _ in range(3):
        pair.close(pair.open())
    flow = pair.open()
    pair.wait(2 * constants.SCAN_INTERVAL_S)
    pair.close(flow)
    lose_events(pair.active)
    pair.wait(constants.RESCAN_DELAY_S + 0.5)
    assert pair.get_record(flow)[STATE_OFFSET] == TcpState.TIME_WAIT


def test_paused_standby_ends_the_copy_of_a_connection_whose_record_has_expired():
    pair = BusyPair()
    flow = pair.open()
    pair.wait(1)
    pair.standby.agent.pause()
    pair.close(flow)
    pair.wait(140)
    pair.standby.agent.resume()
    pair.wait(constants.ENDED_FLOW_TIMEOUT_S + 2)
    assert not pair.has_copy(flow)


def test_repeated_overruns_do_not_postpone_the_scan():
    pair = BusyPair()
    flow = pair.open()
    for _ in range(10):
        lose_events(pair.active)
        pair.wait(constants.RESCAN_DELAY_S / 2)
    assert pair.has_copy(flow)


@pytest.mark.parametrize("has_responses", [True, False])
def test_copy_of_a_udp_flow_outlasts_the_scan_interval_of_a_million_entries(has_responses):
    pair = BusyPair()
    for host in (pair.active, pair.standby):
        host.agent.gateway._scanner._cpu_time = count(step=20.0).__next__  # each scan takes at least this long
    flow = pair.create(UDP)
    for second in range(500):
        if not second % 5:
            pair.exchange(flow) if has_responses else pair.active.netlink.kernel.forward(flow.user.send(100))
        pair.wait(1)
        assert pair.has_copy(flow), second


def test_copy_of_a_udp_flow_is_renewed_after_the_scans_have_become_fast_again():
    """A record that was written while they were slow lasts much longer than its copy."""
    pair = BusyPair()
    scanner, flow = pair.active.agent.gateway._scanner, pair.create(UDP)
    scanner._cpu_time = count(step=10.0).__next__
    for second in range(300):
        if second == 100:
            scanner._cpu_time = lambda: 0.0
            scanner.request_scan(0)
        if not second % 5:
            pair.active.netlink.kernel.forward(flow.user.send(100))
        pair.wait(1)
        assert pair.has_copy(flow), second


def test_renewal_overtakes_a_queue_of_unanswered_flows(monkeypatch):
    monkeypatch.setattr(constants, "BATCH_RECORDS_MAX", 2)
    pair = BusyPair()
    for _ in range(200):
        pair.active.netlink.kernel.forward(pair.create(UDP).user.send(100))
    flow = pair.open()
    pair.wait(0.05)
    assert pair.has_copy(flow)
    assert get_metrics(pair.active).waiting > 100


class TestFlood:
    @pytest.fixture(autouse=True)
    def _small_floods(self, monkeypatch):
        monkeypatch.setattr(constants, "FLOOD_START_FLOWS_PER_S", 20)
        monkeypatch.setattr(constants, "FLOOD_FLOWS_PER_S", 40)

    @staticmethod
    def flood(pair, seconds, per_s=50):
        for _ in range(seconds):
            for _ in range(per_s):
                pair.active.netlink.kernel.forward(pair.create(UDP).user.send(100))
            pair.wait(1)

    def test_standby_keeps_capacity_for_established_flows(self):
        pair = BusyPair(max=200)
        self.flood(pair, 60)
        assert get_metrics(pair.active).records <= 300
        assert get_metrics(pair.standby).healthy
        stream, connection = pair.open(UDP), pair.open()
        self.flood(pair, 3)
        assert pair.exchange(stream)
        self.flood(pair, 1)
        assert pair.has_copy(stream)
        assert pair.has_copy(connection)

    def test_flood_is_reported_until_all_flows_are_shared_again(self):
        pair = BusyPair(max=200)
        self.flood(pair, 6)
        pair.active.netlink.kernel.settings.max = 10_000
        self.flood(pair, int(constants.FLOOD_HOLD_S) + 10)
        assert get_metrics(pair.active).problem == FLOODED
        pair.wait(constants.FLOOD_HOLD_S + 2)
        flow = pair.open(UDP)
        pair.wait(0.1)
        assert get_metrics(pair.active).healthy
        assert pair.has_copy(flow)

    def test_flood_begins_when_the_agent_is_behind(self):
        pair = BusyPair()
        self.flood(pair, 3)
        assert get_metrics(pair.active).healthy, "a gateway that keeps up shares everything"
        lose_events(pair.active)
        pair.active.agent.gateway._scanner.request_scan = lambda _delay_s: None  # the backlog lasts until the next scan
        self.flood(pair, 3)
        pair.wait(constants.SCAN_INTERVAL_S)
        assert get_metrics(pair.active).problem == FLOODED

    def test_syn_flood_is_detected_although_the_server_responds(self):
        pair = BusyPair(max=200)
        kernel = pair.active.netlink.kernel
        for _ in range(195):
            flow = pair.create(TCP)
            kernel.forward(flow.server.receive(kernel.forward(flow.user.send(0, SYN))))
            pair.wait(0.02)
        pair.wait(1)
        assert get_metrics(pair.active).problem == FLOODED

    def test_gateway_whose_responses_go_elsewhere_shares_a_flood(self):
        pair = BusyPair(max=360)
        pair.active.set_addresses(False, [INSIDE_VIP])
        self.flood(pair, 7)
        assert pair.has_copy(send_syn(pair)[1])

    @pytest.mark.parametrize("follows_flood", [False, True])
    def test_handshakes_that_complete_are_no_flood(self, follows_flood):
        pair = BusyPair(max=200)
        self.flood(pair, 6 * follows_flood)
        pair.active.netlink.kernel.settings.max = 1_900
        for _ in range(5 * int(constants.FLOOD_HOLD_S + 3)):
            flows = [pair.create(TCP) for _ in range(10)]
            packets = [pair.active.netlink.kernel.forward(flow.user.send(0, SYN)) for flow in flows]
            pair.wait(0.1)
            for flow, packet in zip(flows, packets, strict=True):
                assert pair.deliver(flow.server.receive(packet), [flow.user, flow.server])
            pair.wait(0.1)
        assert get_metrics(pair.active).healthy


def test_events_wait_only_under_load_and_where_responses_return():
    pair = BusyPair()
    gateway = pair.active.agent.gateway
    pair.open()
    pair.wait(0.1)
    assert gateway.event_pause_s == 0
    for _ in range(10):
        for _ in range(50):
            pair.open()
        pair.wait(0.05)
    assert 0.01 < gateway.event_pause_s <= constants.EVENT_PAUSE_S_MAX
    events, _, _, watch = (source for source, _ in gateway.get_poll_sources())
    assert gateway.list_waiting_sources() == [events, watch]
    assert pair.standby.agent.gateway.list_waiting_sources() == []
    batches = get_metrics(pair.active).batches
    for _ in range(20):
        pair.open()
        pair.wait(0.005)
    assert get_metrics(pair.active).batches - batches < 10
    pair.active.set_addresses(False, [INSIDE_VIP])
    pair.wait(0.01)
    assert (gateway.event_pause_s, gateway.list_waiting_sources()) == (0, [])


def send_syn(pair):
    """Returns a connection's SYN-ACK, and the connection."""
    flow = pair.create(TCP)
    response = flow.server.receive(pair.active.netlink.kernel.forward(flow.user.send(0, SYN)))
    pair.wait(1)
    return response, flow


def test_copy_of_a_syn_is_not_written_back():
    pair = BusyPair()
    _, flow = send_syn(pair)
    pair.active.set_active(False)
    pair.standby.set_active(True)
    pair.wait(2 * constants.SCAN_INTERVAL_S)
    assert pair.get_record(flow)[STATE_OFFSET] == TcpState.SYN_SENT


def test_response_at_the_copy_of_a_syn_is_written():
    pair = BusyPair()
    response, flow = send_syn(pair)
    pair.active.set_active(False)
    pair.standby.set_active(True)
    pair.wait(0.1)
    assert pair.standby.netlink.kernel.forward(response)
    pair.wait(0.1)
    assert pair.get_record(flow)[STATE_OFFSET] == TcpState.SYN_RECV


def test_scan_finds_the_close_of_an_entry_without_events():
    pair = BusyPair()
    for _ in range(3):
        pair.close(pair.open())
    flow, kernel = pair.open(), pair.active.netlink.kernel
    pair.wait(constants.SCAN_INTERVAL_S)
    (entry, _) = kernel.find(flow.ct_tuple)
    entry.has_events = False
    pair.close(flow)
    pair.wait(constants.SCAN_INTERVAL_S + 1)
    assert pair.get_record(flow)[STATE_OFFSET] == TcpState.TIME_WAIT


@pytest.mark.parametrize("is_shared", [True, False])
def test_scan_that_an_event_has_overtaken_does_not_reopen_a_connection(is_shared):
    pair = BusyPair()
    flow, gateway, prepared = pair.open(), pair.active.agent.gateway, []
    if is_shared:
        pair.wait(0.1)
    gateway._local_flows.start_scan()
    (dump := ConntrackTableDumper(pair.active.netlink.open)).start()
    prepared += dump.read()
    pair.close(flow)
    pair.wait(0.1)
    gateway._local_flows.on_entry(*prepared, from_event=False, from_dump=True)
    pair.wait(1.1)
    record = pair.get_record(flow)
    assert (record and record[STATE_OFFSET]) == (TcpState.TIME_WAIT if is_shared else None)


def test_connection_that_is_first_seen_half_closed_gets_no_window_checks():
    pair = BusyPair(liberal=False)
    flow = pair.open()
    assert pair.exchange(flow, FIN | ACK, 0)
    pair.wait(0.1)
    assert all(side.flags & BE_LIBERAL for side in pair.active.netlink.kernel.find(flow.ct_tuple)[0].tcp.directions)


def test_events_do_not_wait_while_replies_are_held():
    pair = BusyPair()
    pair.make_busy()
    assert pair.active.agent.gateway.event_pause_s
    pair.active.agent.gateway._sharing._has_hold = True
    assert not pair.active.agent.gateway.event_pause_s


def test_holder_of_another_address_does_not_undo_a_deletion():
    pair = BusyPair()
    pair.active.set_addresses(False, [INSIDE_VIP])
    pair.standby.set_addresses(True, [INSIDE_VIP])
    flow, kernel = pair.open(), pair.active.netlink.kernel
    pair.wait(1)
    for host in (pair.standby, pair.active):  # so that neither knows the time of the last packet
        host.agent.stop()
    pair.active.agent.start()
    pair.wait(3)
    kernel.remove(kernel.find(flow.ct_tuple)[0], 999)
    pair.wait(1)
    pair.standby.agent.start()
    pair.wait(60)
    assert not pair.has_copy(flow)
    assert not kernel.find(flow.ct_tuple)
