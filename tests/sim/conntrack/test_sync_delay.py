"""Tests which flows a gateway with `--sync-delay` shares, and when."""

import pytest

from rocinante.agents.conntrack.constants import SCAN_INTERVAL_S, SYNC_DELAY_SUSPENSION_S
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from tests.support.conntrack_entries import entry

from . import gateway as gateway_module
from .busy_pair import BusyPair
from .gateway import INSIDE_VIP
from .gateway_pair import get_metrics
from .kernel.packet import SYN, TCP, UDP


@pytest.fixture
def pair():
    return BusyPair(sync_delay_s=1.0)


def test_idle_connection_is_shared_after_the_delay(pair):
    pair.wait(0.3)
    flow = pair.open()
    pair.wait(0.9)
    assert not pair.get_record(flow)
    assert (get_metrics(pair.active).delayed, get_metrics(pair.active).coverage) == (1, 1.0)
    pair.wait(0.15)
    assert pair.has_copy(flow)
    pair.active.power_off()
    pair.active = pair.standby
    pair.active.set_active(True)
    assert pair.exchange(flow)


def test_short_flows_are_never_shared_and_leave_nothing_behind(pair):
    for lifetime_s in (0.0, 0.1, 0.9):
        flow = pair.open()
        pair.wait(lifetime_s)
        pair.close(flow)
    pair.wait(1)
    assert (get_metrics(pair.active).flows, get_metrics(pair.active).delayed) == (0, 0)
    pair.open(UDP)
    pair.wait(200)
    metrics = get_metrics(pair.active)
    assert (metrics.records, metrics.flows, metrics.delayed, metrics.missed) == (0, 0, 0, 0)


def test_restarted_agent_does_not_share_closed_connections(pair):
    pair.close(pair.open())
    pair.active.agent.stop()
    pair.wait(200)
    flow = pair.open()
    pair.close(flow)
    pair.active.agent.start()
    pair.wait(3)
    assert not pair.get_record(flow)


def test_close_of_a_shared_connection_reaches_the_standby(pair):
    flow = pair.open()
    pair.wait(2)
    pair.close(flow)
    pair.wait(150)
    assert not pair.has_copy(flow)


def test_udp_stream_is_shared_with_its_first_exchange_after_two_seconds(pair):
    flow = pair.open(UDP)
    pair.wait(2.5)
    assert not pair.has_copy(flow)
    assert pair.exchange(flow)
    pair.wait(0.1)
    assert pair.has_copy(flow)


def test_udp_flow_without_responses_is_shared_by_the_next_scan(pair):
    flow = pair.create(UDP)
    for seconds in (2.5, SCAN_INTERVAL_S + 0.1):
        assert not pair.has_copy(flow)
        pair.active.netlink.kernel.forward(flow.user.send(100))
        pair.wait(seconds)
    assert pair.has_copy(flow)


@pytest.mark.parametrize("protocol", [TCP, UDP])
@pytest.mark.parametrize(
    "hand_over",
    [
        lambda host: host.agent.stop(),
        lambda host: host.agent.suspend_sync_delay(),
        lambda host: host.set_active(False),
        lambda host: host.set_addresses(False, [INSIDE_VIP]),
    ],
    ids=["stop", "share", "addresses leave", "one address leaves"],
)
def test_handover_shares_the_delayed_flows(pair, hand_over, protocol):
    flows = [pair.open(protocol)]
    pair.wait(0.1)
    flows.append(pair.open(protocol))  # its events are still unread
    hand_over(pair.active)
    pair.wait(0.1)
    assert all(map(pair.has_copy, flows))


def test_delay_resumes_after_the_suspension(pair):
    pair.active.agent.suspend_sync_delay()
    for seconds, is_shared in ((SYNC_DELAY_SUSPENSION_S - 5, True), (10, False)):
        pair.wait(seconds)
        flow = pair.open()
        pair.wait(0.1)
        assert pair.has_copy(flow) == is_shared


def test_deleted_entry_of_a_delayed_flow_writes_nothing(pair):
    flow = pair.open()
    pair.wait(0.1)
    kernel = pair.active.netlink.kernel
    kernel.remove(kernel.find(flow.ct_tuple)[0], 999)
    pair.wait(5)
    assert not get_metrics(pair.active).records


@pytest.mark.parametrize("has_failed_write", [False, True])
def test_short_connection_replaces_the_record_of_its_predecessor(pair, has_failed_write):
    first = pair.open()
    pair.wait(3)
    pair.close(first)
    flows = pair.active.agent.gateway._local_flows
    unwritten = flows.flows()
    second = pair.create(TCP, first.user.port)
    if has_failed_write:  # the end of the first is in flight when the second begins
        pair.active.netlink.kernel.remove(pair.active.netlink.kernel.find(first.ct_tuple)[0], 999)
        pair.active.agent.gateway._read_conntrack_events()
        list(flows.queue.take_batches(9))
    assert pair.exchange(second, SYN, 0)
    pair.wait(0.2)
    flows.queue.requeue(unwritten * has_failed_write)
    pair.wait(0.2)
    pair.close(second)
    pair.wait(200)
    assert not pair.get_record(first)
    assert not pair.has_copy(first)


def test_short_connection_replaces_the_unwritten_end_of_its_predecessor(pair):
    first, kernel = pair.open(), pair.active.netlink.kernel
    pair.wait(3)
    kernel.find(first.ct_tuple)[0].deadline_s = 0.0
    kernel.collect_garbage()
    second = pair.create(TCP, first.user.port)
    assert pair.exchange(second, SYN, 0)
    pair.wait(0.2)
    pair.close(second)
    pair.wait(200)
    assert not pair.get_record(first)


def test_stop_shares_more_flows_than_one_read_holds(pair):
    flows = [pair.open(UDP) for _ in range(600)]
    pair.active.agent.stop()
    assert all(map(pair.get_record, flows))


def test_busy_gateway_shares_at_once_when_its_addresses_leave():
    pair = BusyPair(sync_delay_s=10.0)
    pair.make_busy()
    flow = pair.open()
    pair.wait(0.02)
    pair.active.set_active(False)
    pair.wait(0.02)
    assert pair.has_copy(flow)


def test_flow_without_the_return_address_is_shared_at_once(monkeypatch):
    return_addresses = frozenset({bytes((10, 255, 0, 1))})
    monkeypatch.setattr(
        gateway_module, "ReplicationScope", lambda _: ReplicationScope(return_addresses=return_addresses)
    )
    pair = BusyPair(sync_delay_s=1.0)
    pair.make_busy()
    for _ in range(2):
        flow = pair.open()
        pair.wait(0.02)
        assert pair.has_copy(flow)


def test_udp_stream_is_shared_when_a_longer_delay_ends():
    pair = BusyPair(sync_delay_s=4.0)
    flow = pair.open(UDP)
    for _ in range(13):
        pair.wait(0.3)
        assert pair.exchange(flow)
        pair.open()
    assert not pair.has_copy(flow)
    pair.wait(0.2)
    assert pair.has_copy(flow)


def test_flow_that_other_rules_send_to_a_backend_is_shared_at_once(pair):
    """A drain counts such a flow only from its record."""
    translated = entry("10.1.0.9:4000 > 192.0.2.1:80", reply_source=bytes((10, 2, 0, 21)), status=0x2E)
    assert not CtnetlinkClient(pair.active.netlink.open).create([translated])
    pair.wait(0.1)
    assert get_metrics(pair.active).records == 1
