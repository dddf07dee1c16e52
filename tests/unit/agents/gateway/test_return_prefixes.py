"""Tests how a gateway learns, reports, uses and checks the addresses of a return prefix."""

from dataclasses import replace

import pytest

from rocinante.agents.balancer.serving import Outcome
from rocinante.agents.gateway.return_addresses import KnownReturnAddresses, describe_own_addresses, parse_return_prefix
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.gateway.return_rules import ALIAS_TEST_PRIORITIES, ReturnPaths, build_return_chains
from rocinante.agents.state_file import JsonStateFile
from tests.support.gateway_plans import plan_service
from tests.support.serving_hosts import RoutedGateway

OWN, OTHER, OWN_V6 = map(parse_return_prefix, ("10.255.1.16/28", "10.255.1.32/28", "2001:db8::10/126"))
PLAN = {"db": plan_service("tcp", ["192.0.2.1:80"], {"10.0.0.1:80": 1})}


class PrefixGateway(RoutedGateway):
    own = frozenset(OWN)


def test_report_has_each_prefix_and_its_first_address():
    expected = ("10.255.1.16", "10.255.1.16/28", "2001:db8::10", "2001:db8::10/126")
    assert describe_own_addresses(OWN + OWN_V6) == expected
    assert describe_own_addresses(parse_return_prefix("10.255.1.1/32")) == ("10.255.1.1",)


def test_prefix_is_remembered_while_a_flow_has_any_of_its_addresses(tmp_path):
    storage = JsonStateFile(tmp_path / "addresses")
    KnownReturnAddresses(frozenset(OWN), storage).update([*describe_own_addresses(OTHER), "10.0.0.0/8"], ())
    known = KnownReturnAddresses(frozenset(OWN), storage)
    known.update([], {OTHER[5]})
    assert known.others == set(OTHER)
    assert known.list_used({OTHER[0], OTHER[5], OWN[3]}) == ("10.255.1.32/28",)
    known.update([], {OWN[3]})
    assert not known.others


def test_addresses_that_a_gateway_has_given_up_count_as_another_s(tmp_path):
    storage = JsonStateFile(tmp_path / "addresses")
    KnownReturnAddresses(frozenset(OWN), storage).update([], ())
    known = KnownReturnAddresses(frozenset(OWN[8:]), storage)
    assert known.others == set(OWN[:8])
    assert known.list_used({OWN[9]}) == ()
    assert known.own - known.aliases == {OWN[8]}


def test_gateway_announces_every_address_and_probes_from_the_first_ones(tmp_path, monkeypatch):
    host, probed = PrefixGateway(tmp_path), []
    monkeypatch.setattr(host.upkeep._wan_probe, "run_round", lambda _plan, paths, *_, **__: probed.append(paths))
    host.reported = describe_own_addresses(OTHER)
    host.run()
    assert {host.serving.routes[address] for address in OWN} == {1}
    assert {host.serving.routes[address] for address in OTHER} == {3}
    assert (probed[-1].own, probed[-1].others) == ({OWN[0]}, {OTHER[0]})


def test_retired_prefix_is_announced_while_flows_use_an_alias(tmp_path):
    host = PrefixGateway(tmp_path)
    host.reported, host.retired, host.used_return_addresses = (), describe_own_addresses(OTHER), frozenset({OTHER[7]})
    host.run()
    assert host.return_paths.others == set(OTHER)


def test_aliases_are_used_only_while_the_cluster_allows_it_and_outlast_an_outage(tmp_path):
    host = PrefixGateway(tmp_path)
    for host.allows_prefixes, sources in ((False, OWN[:1]), (True, OWN)):
        host.run()
        assert host.return_paths.sources == set(sources)
    restarted = PrefixGateway(tmp_path)
    restarted.reaches_cluster = False
    restarted.run()
    assert restarted.return_paths.sources == set(OWN)


@pytest.mark.parametrize(("extra_ports", "chain"), [((), "random4"), ((81,), "client4")])
def test_service_with_extra_ports_keeps_a_client_at_one_address(extra_ports, chain):
    plan = {"db": replace(PLAN["db"], config=replace(PLAN["db"].config, extra_ports=extra_ports))}
    chains = build_return_chains(plan, ReturnPaths(frozenset(OWN), aliases=frozenset(OWN[1:]), uses_aliases=True))
    assert {rule.rpartition(" goto ")[2] for rule in chains["sources"] if "dnat" in rule} == {chain}
    assert len({rule.partition(" snat ")[2] for rule in chains[chain]}) == len(OWN)
    assert sum(rule.endswith("drop") for rule in chains["tests"]) == len(OWN)


def test_new_flows_avoid_the_aliases_until_each_has_passed_again():
    broken = ALIAS_TEST_PRIORITIES[7:]
    check = ReturnPathCheck(OWN, lambda requests, priority: dict.fromkeys(requests, priority not in broken))
    check.tests_aliases = True
    history = []
    for _ in range(60):
        check.run_round(PLAN)
        history.append(check.avoided)
    assert history[8:10] == [set(), set(OWN[1:])]
    assert all(avoided == set(OWN[8:]) for avoided in history[23:])
    paths = ReturnPaths(frozenset(OWN), aliases=frozenset(OWN[1:]), uses_aliases=True, avoided=check.avoided)
    chains = build_return_chains(PLAN, paths)
    assert [len(chains[name]) for name in ("random4", "client4", "aliases4")] == [8, 8, 15]
    assert not [rule for rule in chains["random4"] if "10.255.1.24" in rule]


def test_alias_without_a_route_is_named_but_does_not_fail_the_check():
    broken, contacts = {ALIAS_TEST_PRIORITIES[12]}, []

    def contact(requests, priority):
        contacts.extend(requests)
        return dict.fromkeys(requests, priority not in broken)

    check = ReturnPathCheck(OWN + OWN_V6, contact)  # IPv6 has no backend
    check.tests_aliases = True
    for _ in range(30):
        check.run_round(PLAN)
    assert len(contacts) <= 2 * 30
    assert "not to its return address 10.255.1.29" in check.problem
    assert check.finding.outcome is Outcome.PASSED
    broken.clear()
    for _ in range(30):
        check.run_round(PLAN)
    assert (check.problem, check.avoided) == ("", set())
    broken.add(ALIAS_TEST_PRIORITIES[0])
    for _ in range(30):
        check.run_round(PLAN)
    assert "not to its return address 10.255.1.17" in check.problem
