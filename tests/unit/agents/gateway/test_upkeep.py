"""Tests which return addresses a gateway knows, and when it resets a client. The time is virtual."""

from types import SimpleNamespace
from unittest import mock

import pytest

from rocinante.agents.balancer.reachability import DISPUTED
from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.gateway import system_queries
from rocinante.agents.gateway.constants import UNLINKED_QUERY_INTERVAL_S
from rocinante.flows import TcpState
from rocinante.formats.datacenter_links import LinkState, LinkView
from tests.support.conntrack_entries import entry
from tests.support.serving_hosts import LISTEN, OTHER, OWN, Gateway, RoutedGateway, RoutedPairMember

SEGMENT = bytes((203, 0, 113, 1)) + LISTEN + bytes((0x30, 0x39, 0, 80)) + bytes(8)
LIVE = LinkView("dc2", "dc2", LinkState.LIVE)


def test_first_rules_of_a_new_process_have_the_known_return_addresses(tmp_path):
    host = RoutedGateway(tmp_path)
    host.run()
    host.reaches_cluster = False
    host.start_agent()
    assert host.return_paths.own == {OWN}
    assert host.return_paths.others == {OTHER}


def test_new_gateway_learns_a_retired_address_for_as_long_as_flows_use_it(tmp_path):
    (tmp_path / "new").mkdir()
    old, new = RoutedGateway(tmp_path), RoutedGateway(tmp_path / "new")
    old.run()
    for used, metric in (({OWN, OTHER}, 3), ({OWN}, None)):
        old.used_return_addresses = frozenset(used)
        for _ in range(20):
            old.reported = new.reported = old.upkeep.list_used_addresses() + new.upkeep.list_used_addresses()
            old.run()
            new.run()
        assert old.metrics == new.metrics == [1, 1, metric]


def test_forgotten_address_is_announced_only_while_flows_use_it(tmp_path):
    host = RoutedGateway(tmp_path)
    host.reported, host.retired = (), ("10.255.0.2",)
    for used, metric in (({OWN}, None), ({OWN, OTHER}, 3), ({OWN}, None)):
        host.used_return_addresses = frozenset(used)
        host.run()
        assert host.metrics == [1, 1, metric]


def test_source_that_has_never_been_a_return_address_is_not_announced(tmp_path):
    host = RoutedGateway(tmp_path)
    host.reported, host.used_return_addresses = (), frozenset({OTHER})
    host.run()
    assert host.metrics == [1, 1, None]


def test_retired_address_stays_until_a_later_count_has_looked_for_its_flows(tmp_path):
    host = RoutedGateway(tmp_path)
    host.used_return_addresses = frozenset({OWN})
    host.run()
    host.reported = ()
    host.run()
    host.used_return_addresses = frozenset({OWN, OTHER})
    host.run(60)
    assert host.metrics == [1, 1, 3]


@pytest.mark.parametrize(
    ("kind", "shared", "is_named"),
    [
        (RoutedGateway, "10.255.0.1", True),
        (RoutedGateway, "10.255.0.2", False),
        (RoutedPairMember, "10.255.0.1", False),
    ],
)
def test_duplicate_return_address_is_named_until_it_has_been_changed(tmp_path, kind, shared, is_named):
    host = kind(tmp_path)
    host.shared = (shared,)
    for gets_responses in (True, False):
        host.gets_responses = gets_responses
        host.run()
        assert ("another gateway also has the return address 10.255.0.1" in host.return_check.problem) == is_named
    assert ("another gateway" in host.serving.reason) == is_named
    host.shared = ()
    host.gets_responses = True
    host.run()
    assert not host.return_check.problem


@pytest.mark.parametrize("kind", [Gateway, RoutedGateway])
@pytest.mark.parametrize(
    ("changes", "has_all_flows"),
    [
        ({"links": [LIVE, LinkView("dc3", "dc3", LinkState.DOWN)]}, True),
        ({"links": [LinkView("dc2", "dc2", LinkState.LIVE, lag_ms=60_000)]}, True),
        ({"reaches_cluster": False}, True),
        ({"backend_path": DISPUTED}, True),
        ({}, False),
    ],
)
def test_client_is_reset_only_after_its_entry_could_have_arrived(tmp_path, kind, changes, has_all_flows):
    host = kind(tmp_path)
    host.links = [LIVE]
    host.segments = [SEGMENT]
    healthy = {name: getattr(host, name) for name in changes}
    vars(host).update(changes)
    host.replication.has_all_flows = has_all_flows
    host.run(100)
    vars(host).update(healthy)
    host.replication.has_all_flows = True
    host.run(35)
    assert not host.resets
    host.run(2)
    assert {(entry.source_port, entry.destination) for entry in host.resets} == {(12345, LISTEN)}


def test_stalled_client_whose_entry_has_arrived_is_reset_only_for_a_dead_backend(tmp_path):
    host = Gateway(tmp_path)
    host.links, host.segments = [LIVE], [SEGMENT]
    host.entries = {0: entry()}
    host.run(40)
    assert not host.resets
    assert set(host.stalled) == {entry()}


def test_copy_of_a_lone_syn_does_not_count_as_a_strays_entry(monkeypatch):
    found = {0: entry(tcp_state=TcpState.SYN_SENT), 1: entry()}
    monkeypatch.setattr(system_queries, "NftablesSocket", object)
    monkeypatch.setattr(system_queries, "CtnetlinkClient", lambda: SimpleNamespace(look_up=lambda _entries: found))
    assert system_queries.SystemQueries(object, None).look_up([entry()] * 3) == {1: entry()}


def test_routed_gateway_has_no_authority_while_its_service_is_withdrawn(tmp_path):
    gateway = RoutedGateway(tmp_path)
    for gets_responses in (True, False, True):
        gateway.gets_responses = gets_responses
        gateway.run(2 if gateway.serving.state.attracts_clients else 10)
        assert gateway.replication.is_withdrawn != gets_responses


def test_gateway_without_links_queries_them_rarely_but_before_a_reset(tmp_path):
    host = Gateway(tmp_path)
    host.segments = [SEGMENT]
    host.list_links = mock.Mock(return_value=[])
    host.run(34)
    assert host.list_links.call_count <= 34 / UNLINKED_QUERY_INTERVAL_S + 1
    host.run(10)
    assert host.resets
    host.resets.clear()
    host.list_links.return_value = [LinkView("dc2", "dc2", LinkState.DOWN)]
    host.run(2)
    assert not host.resets


@pytest.mark.parametrize(
    "changes",
    [{"drops_requests": True}, {"gets_responses": False}, {"bgp": BgpState.STOPPED}, {"reported": ["198.51.100.99"]}],
    ids=str,
)
def test_upkeep_requests_a_decision_only_after_a_change(tmp_path, changes):
    host = RoutedGateway(tmp_path)
    host.run(10)
    host.upkeep.on_change = mock.Mock()
    host.run(10)
    host.upkeep.on_change.assert_not_called()
    vars(host).update(changes)
    host.run(3)
    host.upkeep.on_change.assert_called()
