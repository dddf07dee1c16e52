"""Tests the scans of a gateway whose table consists mostly of closed connections."""

from dataclasses import dataclass, field

import pytest

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.local_balancer import LocalBalancer

from .busy_pair import BusyPair
from .gateway_pair import get_metrics
from .kernel import messages
from .kernel.packet import TCP, UDP

SCAN_S = constants.SCAN_INTERVAL_S + constants.STATE_SAVE_INTERVAL_S
"""An idle agent starts a scan when it next wakes up."""


@dataclass
class Reads:
    dumps: int = 0
    lookups: int = 0


def count_reads(host):
    reads, handle = Reads(), host.netlink.handle_request

    def count(socket, header, body):
        is_dump = header.flags & messages.DUMP == messages.DUMP
        reads.dumps += header.kind == messages.GET and is_dump
        reads.lookups += header.kind == messages.GET and not is_dump
        handle(socket, header, body)

    host.netlink.handle_request = count
    return reads


@pytest.fixture
def pair():
    pair = BusyPair(closed_entries=1_000_000)
    pair.wait(SCAN_S)
    return pair


@dataclass
class Observer(LocalBalancer):
    closed = None
    needs_dump: bool = False
    entries: list = field(default_factory=list)
    counts: list = field(default_factory=list)

    def observe_scan(self):
        self.entries = []
        return self

    def add(self, entries):
        self.entries += entries

    def finish_scan(self, observer):
        self.counts.append(len(self.entries))

    def is_balanced(self, entry, /):
        return entry.destination_port == 80


@pytest.mark.parametrize(("closed_entries", "dumps"), [(0, range(28, 33)), (20_000, (7, 8)), (1_000_000, (1,))])
def test_dumps_are_rarer_the_more_closed_entries_there_are(closed_entries, dumps):
    pair = BusyPair(closed_entries=closed_entries)
    pair.wait(SCAN_S)
    reads = count_reads(pair.active)
    pair.wait(constants.DUMP_INTERVAL_S_MAX + SCAN_S)
    assert reads.dumps in dumps


def test_table_of_mostly_open_entries_is_dumped(monkeypatch):
    monkeypatch.setattr(constants, "DUMPED_CLOSED_ENTRIES_PER_S", 0.001)
    pair = BusyPair(closed_entries=2)
    pair.open(), pair.open()
    pair.wait(2 * SCAN_S)
    reads = count_reads(pair.active)
    pair.wait(3 * SCAN_S)
    assert reads.dumps >= 3


def test_udp_stream_is_renewed_without_a_dump(pair):
    flow, reads = pair.open(UDP), count_reads(pair.active)
    for _ in range(25):
        pair.wait(10)
        assert pair.has_copy(flow)
        assert pair.exchange(flow)
    assert (reads.dumps, get_metrics(pair.active).missed) == (0, 0)
    pair.swap_roles()
    assert pair.exchange(flow)
    assert get_metrics(pair.active).installed == 1


def test_exchange_is_looked_up_once_and_written_once(pair):
    flow, reads = pair.open(UDP), [count_reads(host) for host in (pair.active, pair.standby)]
    pair.wait(20)
    assert pair.has_copy(flow)
    pair.wait(50)
    assert not pair.has_copy(flow)
    assert [item.lookups for item in reads] == [1, 1]
    assert (get_metrics(pair.active).records, get_metrics(pair.standby).installed) == (1, 1)
    assert [get_metrics(host).flows for host in (pair.active, pair.standby)] == [0, 0]


def test_exchange_that_continues_after_it_has_settled_survives(pair):
    flow = pair.open(UDP)
    pair.wait(25)
    assert pair.exchange(flow)
    pair.wait(60)
    assert pair.has_copy(flow)


def test_offloaded_stream_is_renewed_although_it_looks_like_an_exchange(pair):
    flow = pair.open(UDP)
    entry = pair.active.netlink.kernel.find(flow.ct_tuple)[0]
    entry.offloaded_until_s = entry.deadline_s = pair.scheduler.now + 200
    pair.wait(100)
    assert pair.has_copy(flow)


def test_lost_events_cause_a_dump(pair):
    flow = pair.open()
    next(item for item in pair.active.netlink.sockets.values() if item.groups).overflow()
    pair.wait(3)
    assert pair.has_copy(flow)


def test_takeover_finds_a_young_copy_that_has_vanished(pair):
    flow = pair.open()
    pair.wait(1)
    kernel = pair.standby.netlink.kernel
    pair.standby.netlink.sockets, sockets = {}, pair.standby.netlink.sockets
    kernel.remove(kernel.find(flow.ct_tuple)[0], 0)
    pair.standby.netlink.sockets = sockets
    reads = count_reads(pair.standby)
    pair.swap_roles()
    assert reads.dumps == 1
    assert pair.exchange(flow)


def test_balancer_counts_all_open_flows_without_a_dump(pair):
    pair.active.agent.gateway.attach_balancer(observer := Observer())
    reads = count_reads(pair.active)
    for _ in range(18):  # some are always too young for a lookup
        pair.open(TCP), pair.open(UDP), pair.close(pair.open())
        pair.wait(1)
        counted = len(observer.counts)
    pair.active.agent.gateway.hasten_scan()
    pair.wait(1.5)
    assert (observer.counts[counted:], reads.dumps) == ([36], 0)


def test_balancer_gets_dumps_while_it_needs_them(pair):
    pair.active.agent.gateway.attach_balancer(Observer(needs_dump=True))
    reads = count_reads(pair.active)
    pair.wait(3 * SCAN_S)
    assert reads.dumps >= 3


def test_balanced_connection_that_is_not_replicated_is_counted(pair):
    pair.active.agent.gateway.attach_balancer(observer := Observer())
    pair.active.agent.gateway._scope.zone = 7
    pair.open()
    pair.wait(3 * SCAN_S)
    assert observer.counts[:3] == [1, 1, 1]


def test_agent_that_is_behind_skips_the_connections_that_have_closed(monkeypatch):
    monkeypatch.setattr("rocinante.agents.conntrack.ctnetlink.READ_EVENTS_MAX", 10)
    monkeypatch.setattr(constants, "READ_EVENTS_MAX", 10)
    pair = BusyPair()
    pair.wait(constants.WATCH_LAG_S_MAX)
    pair.make_busy()
    flows = [pair.open() for _ in range(100)]
    for flow in flows[1:]:
        pair.close(flow)
    pair.wait(1)
    assert pair.has_copy(flows[0])
    assert get_metrics(pair.active).records == 1


def test_standby_that_is_behind_skips_the_connections_that_have_closed():
    pair = BusyPair()
    pair.standby.agent.pause()
    flows = [pair.open() for _ in range(9)]
    pair.wait(0.2)
    for flow in flows[1:]:
        pair.close(flow)
    pair.wait(0.2)
    pair.standby.agent.resume()
    pair.wait(1)
    assert pair.has_copy(flows[0])
    assert get_metrics(pair.standby).installed == 1
