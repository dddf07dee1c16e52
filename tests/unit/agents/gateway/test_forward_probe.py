"""Tests when the drops of a gateway's own packets become a fault, and how many of them it sends."""

from collections import Counter

import pytest

from rocinante.agents.balancer.serving import PASSED, UNKNOWN, UNTESTABLE, Finding
from rocinante.agents.conntrack.entry import PROBE_ZONE, ConntrackEntry
from rocinante.agents.conntrack.layout import DST_NAT, SEEN_REPLY, TCP
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.gateway.constants import FORWARD_PROBE_INTERVAL_S
from rocinante.agents.gateway.entry_filter import EntryFilter
from rocinante.agents.gateway.entry_tally import EntryTally
from rocinante.agents.gateway.forward_probe import ForwardProbe, PacketKind
from tests.support.gateway_plans import plan_service

LISTEN, BACKEND = bytes((192, 0, 2, 1)), bytes((10, 0, 0, 1))
CLIENTS = [bytes((203, 0, 113, number)) for number in range(1, 5)]
DROPPED = Finding.failed("repair it")


def make_flow(client, status=SEEN_REPLY | DST_NAT):
    return ConntrackEntry(client, LISTEN, 50_000, 80, BACKEND, client, 80, 50_000, TCP, status=status)


class Kernel:
    def __init__(self):
        self.plan = {"db": plan_service("tcp", ["192.0.2.1:80"], {"10.0.0.1:80": 1})}
        self.entries = [make_flow(client) for client in CLIENTS]
        self.judge = lambda _flow, _kind: PASSED
        self.injected = Counter()
        self.generation = self.dumps = self._now_s = 0
        self._probe = ForwardProbe(4, self)

    def list_entries(self, _frontends):
        self.dumps += 1
        return self.entries

    def list_admitting_addresses(self, _version):
        return ()

    def inject(self, flow, kind):
        self.injected[kind, flow.source in CLIENTS] += 1
        return self.judge(flow, kind)

    def drop(self, *kinds):
        self.judge = lambda _flow, kind: DROPPED if kind in kinds else PASSED
        self.generation += 1

    def run(self, rounds=1):
        for _ in range(rounds):
            self._now_s += 1
            finding = self._probe.run_round(self.plan, self.generation, self._now_s)
        return finding


@pytest.fixture
def kernel():
    return Kernel()


@pytest.mark.parametrize(("kind", "rounds"), [("requests", 3), ("responses", 3), ("new connections", 10)])
def test_only_consecutive_drops_are_a_fault(kernel, kind, rounds):
    for _ in range(2):
        kernel.drop()
        assert kernel.run() == PASSED
        kernel.drop(kind)
        assert kernel.run(rounds - 1) == PASSED
    assert kernel.run().reason == f"this host does not forward the IPv4 {kind} of its services: repair it"


def test_restarted_agent_does_not_pass_before_its_packets_do(kernel):
    kernel.drop(*PacketKind)
    assert kernel.run(2) == UNKNOWN


def test_repair_without_a_change_of_nftables_is_found(kernel):
    kernel.drop(*PacketKind)
    assert kernel.run(100) != PASSED
    kernel.judge = lambda _flow, _kind: PASSED
    assert kernel.run(int(FORWARD_PROBE_INTERVAL_S)) == PASSED


def test_fault_outlasts_the_flows_that_have_shown_it(kernel):
    kernel.drop(PacketKind.NEW)
    assert kernel.run(10) != PASSED
    kernel.entries = []
    assert "new connections" in kernel.run(100).reason


def test_healthy_gateway_opens_one_connection_and_reads_the_table_once_a_minute(kernel):
    assert kernel.run(120) == PASSED
    rounds = 120 / FORWARD_PROBE_INTERVAL_S
    assert kernel.injected == {("new connections", False): 1, ("requests", True): rounds, ("responses", True): rounds}
    assert kernel.dumps == 2


def test_ban_of_the_sampled_clients_is_no_fault(kernel):
    kernel.run()
    kernel.entries = [make_flow(CLIENTS[3])]
    kernel.judge = lambda flow, _kind: DROPPED if flow.source in CLIENTS else PASSED
    assert kernel.run(20) == PASSED


def test_unanswered_clients_are_not_imitated(kernel):
    kernel.entries = [make_flow(client, DST_NAT) for client in CLIENTS]
    kernel.drop(PacketKind.REQUEST, PacketKind.NEW)
    assert kernel.run(20) == UNTESTABLE


def test_invented_client_is_no_evidence_while_the_served_ones_cannot_be_tested(kernel):
    kernel.judge = lambda flow, _kind: UNKNOWN if flow.source in CLIENTS else DROPPED
    assert kernel.run(20) == UNTESTABLE


@pytest.mark.parametrize("untestable", PacketKind)
def test_host_passes_only_if_every_kind_can_be_tested(kernel, untestable):
    kernel.judge = lambda _flow, kind: UNKNOWN if kind is untestable else PASSED
    assert kernel.run() == UNTESTABLE
    assert kernel.run(20) == UNTESTABLE
    kernel.judge = lambda _flow, _kind: PASSED
    assert kernel.run(int(FORWARD_PROBE_INTERVAL_S)) == PASSED


def test_untestable_kind_does_not_hide_the_drop_of_another(kernel):
    kernel.judge = lambda _flow, kind: UNKNOWN if kind is PacketKind.REQUEST else DROPPED
    assert "responses" in kernel.run(3).reason


def test_service_without_a_target_is_not_tested(kernel):
    kernel.plan = {"db": plan_service("tcp", ["192.0.2.1:80"], {}, kept=["10.0.0.1:80"])}
    kernel.drop(*PacketKind)
    assert kernel.run(20) == UNTESTABLE


def test_entry_of_a_probe_is_neither_replicated_nor_counted():
    flow = make_flow(CLIENTS[0])
    entries = [flow, flow._replace(zone=PROBE_ZONE)]
    assert list(filter(ReplicationScope().is_replicated, entries)) == [flow]
    tally = EntryTally([EntryFilter(TCP, LISTEN, 80)], set(), lambda _: 0.0, counts_ports=False)
    tally.add(entries)
    assert tally.totals.total() == 1
