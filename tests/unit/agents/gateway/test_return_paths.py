"""Tests what a routed gateway remembers and tests."""

import socket

import pytest

from rocinante.agents.balancer.serving import Outcome
from rocinante.agents.gateway.constants import RETURN_PORTS, RETURN_PORTS_USED_MAX
from rocinante.agents.gateway.return_addresses import KnownReturnAddresses, parse_return_address
from rocinante.agents.gateway.return_check import ReturnPathCheck, contact_backends
from rocinante.agents.gateway.return_rules import ReturnPaths, build_return_chains
from rocinante.agents.state_file import JsonStateFile
from rocinante.cli.main import run
from rocinante.flows import Backend
from tests.support.gateway_plans import plan_service
from tests.support.ports import count_waiting_connections

OWN, OTHER = map(parse_return_address, ("10.255.0.1", "10.255.0.2"))


def test_address_is_remembered_until_neither_the_cluster_nor_a_flow_has_it(tmp_path):
    storage = JsonStateFile(tmp_path / "addresses")
    KnownReturnAddresses(frozenset({OWN}), storage).update(["10.255.0.1", "10.255.0.2", "127.0.0.1", "}; flush"], ())
    known = KnownReturnAddresses(frozenset({OWN}), storage)
    for used in (None, {OTHER}):
        known.update([], used)
        assert known.others == {OTHER}
    known.update([], ())
    assert not known.others
    assert KnownReturnAddresses(frozenset({OTHER}), storage).others == {OWN}


@pytest.mark.parametrize(
    ("results", "is_broken", "is_named"),
    [([True, True], False, False), ([False, True], False, True), ([False, None], True, True), ([None], False, False)],
)
def test_route_is_broken_only_if_a_live_backend_fails_and_none_passes(results, is_broken, is_named):
    service = plan_service("tcp", ["192.0.2.1:80"], {f"10.0.0.{number}:80": 1 for number in range(1, 21)})
    responses = {
        backend: result
        for backend, result in zip(reversed(service.targets), results, strict=False)
        if result is not None
    }
    check = ReturnPathCheck([OWN], lambda *_: responses)
    assert check.problem
    check.run_round({"db": service})
    assert check.finding.outcome is not Outcome.FAILED
    for _ in range(10):
        check.run_round({"db": service})
    assert check.finding.outcome is (Outcome.FAILED if is_broken else Outcome.PASSED)
    assert ("add a route for 10.255.0.1" in check.problem) == bool(check.problem) == is_named


@pytest.mark.root
def test_return_checks_do_not_reach_the_application():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        backend = Backend(*listener.getsockname())
        for _ in range(20):
            assert contact_backends({backend: b""}) == {backend: True}
        assert count_waiting_connections(listener) < 10  # a stall of 200 ms lets two through


def test_rules_keep_a_late_return_check_from_completing_its_handshake():
    chains = build_return_chains({}, ReturnPaths(frozenset({OWN})))
    assert chains["tests"][0] == "meta priority 526f:6369 tcp flags & (syn | rst) == 0 drop"


def test_ports_are_random_and_the_alarm_precedes_the_first_failures():
    plan = {"db": plan_service("udp", ["192.0.2.1:53"], {"10.0.0.1:53": 1})}
    rules = build_return_chains(plan, ReturnPaths(frozenset({OWN})))["sources"]
    assert {rule.partition(" snat ")[2] for rule in rules} == {"ip to 10.255.0.1:1024-65535 fully-random"}
    # The kernel begins to drop flows when about 85 % are in use.
    assert RETURN_PORTS_USED_MAX / len(RETURN_PORTS) < 0.8


@pytest.mark.parametrize("interfaces", [frozenset(), frozenset({7})])
def test_forged_packet_from_a_return_address_is_dropped_after_the_transit_rules(interfaces):
    plan = {"db": plan_service("tcp", ["192.0.2.1:80"], {"10.0.0.1:80": 1})}
    paths = ReturnPaths(frozenset({OWN}), frozenset({OTHER}), interfaces)
    _probes, *passing, last = build_return_chains(plan, paths)["transit"]
    assert last == "iif != lo ip saddr { 10.255.0.1, 10.255.0.2 } drop"
    assert bool(passing) == bool(interfaces)
    assert all(rule.startswith("iif { 7 } ") for rule in passing if rule.endswith("accept"))


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("10.255.0.1", "requires --services"),
        ("10.255.0.1 --services=file --install=on-takeover", "--install on-takeover"),
        ("10.255.0.0/27 --services=file", "needs a length from 28 to 32"),
        ("2001:db8::/64 --services=file", "needs a length from 124 to 128"),
        ("10.255.0.0/ --services=file", "needs a length"),
        ("10.255.0.17/28 --services=file", "use 10.255.0.16/28"),
        ("10.255.0.16/28 --return-address=10.255.0.16 --services=file", "one IPv4 and one IPv6"),
        ("0.0.0.0 --services=file", "cannot be routed"),
        ("10.255.0.1 --return-address=10.255.0.2 --services=file", "one IPv4 and one IPv6"),
    ],
)
def test_invalid_return_address_is_refused(capsys, options, cause):
    assert run(["agent", "conntrack", "--return-address", *options.split()]) == 2
    assert cause in capsys.readouterr().err
