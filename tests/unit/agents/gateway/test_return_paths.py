"""Tests what a routed gateway remembers, tests and announces."""

from __future__ import annotations

import pytest

from rocinante.agents.gateway.announcements import Announcements, GatewayCondition, open_route_file
from rocinante.agents.gateway.return_addresses import KnownReturnAddresses, parse_return_address
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.state_file import JsonStateFile
from rocinante.cli.main import run
from tests.support.gateway_plans import plan_service

OWN, OTHER, LISTEN = map(parse_return_address, ("10.255.0.1", "10.255.0.2", "192.0.2.1"))
HEALTHY = GatewayCondition(can_forward=True, gets_responses=True, has_flows=True, is_standby=False)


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
    check = ReturnPathCheck([OWN], lambda _: responses)
    assert check.problem
    check.run_round({"db": service})
    assert not check.is_broken
    for _ in range(10):
        check.run_round({"db": service})
    assert check.is_broken == is_broken
    assert ("add a route for 10.255.0.1" in check.problem) == bool(check.problem) == is_named


def announce(directory, **changes):
    """Returns the metrics of the listen address, the own return address and another one, after a restart."""
    file = open_route_file(directory / "control")
    Announcements(file).update([LISTEN], ReturnPaths(frozenset({OWN}), frozenset({OTHER})), HEALTHY._replace(**changes))
    return [file.read()["routes"].get(address) for address in ("192.0.2.1", "10.255.0.1", "10.255.0.2")]


@pytest.mark.parametrize(
    ("changes", "metrics"),
    [
        ({}, [1, 1, 3]),
        ({"is_standby": True}, [2, 2, 3]),
        ({"has_flows": False}, [4, 4, 4]),
        ({"gets_responses": False}, [None, 1, None]),
        ({"gets_responses": None}, [None, 1, None]),
        ({"can_forward": False}, [None, None, None]),
    ],
)
def test_routes_follow_the_condition_and_a_restart_keeps_them(tmp_path, changes, metrics):
    assert announce(tmp_path, **changes) == metrics
    assert announce(tmp_path, **changes | {"can_forward": None, "gets_responses": None, "has_flows": False}) == metrics


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("10.255.0.1", "requires --services"),
        ("10.255.0.1 --services=file --install=on-takeover", "--install on-takeover"),
        ("10.255.0.0/24 --services=file", "--return-address"),
        ("0.0.0.0 --services=file", "cannot be routed"),
        ("10.255.0.1 --return-address=10.255.0.2 --services=file", "one IPv4 and one IPv6"),
    ],
)
def test_invalid_return_address_is_refused(capsys, options, cause):
    assert run(["agent", "conntrack", "--return-address", *options.split()]) == 2
    assert cause in capsys.readouterr().err
