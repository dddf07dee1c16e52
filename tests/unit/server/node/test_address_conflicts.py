"""Tests when a node concludes that two hosts hold a virtual address at the same time."""

import pytest

from rocinante.errors import InvalidArgument
from rocinante.formats.agents import HELD_ADDRESSES_MAX, AgentView, validate_held_addresses
from rocinante.pb.v1.cluster_pb2 import HeldAddresses
from rocinante.server.node.status import AgentRegistry

ADDRESS = "192.0.2.1"
BOTH = f"gateway1 and gateway2 hold {ADDRESS} at the same time: "


class Hosts:
    def __init__(self):
        self.now_s = 0
        self.registry = AgentRegistry(lambda: self.now_s)

    def report(self, number, now_s, since_s, *, address=ADDRESS, group=0, has_daemon=True, **fields):
        self.now_s = now_s
        view = AgentView(**{"kind": "conntrack", "host": f"gateway{number}", "instance": number} | fields)
        held_ms = {} if since_s is None else {address: 1000 * (now_s - since_s)}
        return self.registry.find_address_conflict(
            view, HeldAddresses(held_ms=held_ms, group=group, has_vrrp_daemon=has_daemon)
        )


@pytest.fixture
def hosts():
    return Hosts()


def test_conflict_names_the_host_without_keepalived(hosts):
    assert not hosts.report(1, 110, 0, has_daemon=False)
    expected = BOTH + "keepalived is not running on gateway1, so start it or remove the address there"
    assert hosts.report(2, 111, 100) == expected
    assert hosts.report(1, 120, 0, has_daemon=False) == expected


def test_conflict_of_two_daemons_points_to_vrrp(hosts):
    hosts.report(2, 110, 100)
    assert hosts.report(1, 111, 0).startswith(BOTH + "each is a VRRP master")


def test_conflict_abridges_many_hosts(hosts):
    texts = [hosts.report(number, 100, 0) for number in range(1, 6)]
    assert texts[2].startswith("gateway1, gateway2 and gateway3 hold")
    assert texts[4].startswith("gateway1, gateway2 and 3 more hold")


@pytest.mark.parametrize("last_report_s", [99, 105])
def test_takeover_is_no_conflict(hosts, last_report_s):
    hosts.report(1, last_report_s, 0)
    assert not any(hosts.report(2, now_s, 100) for now_s in (106, 116, 126))


def test_address_that_moves_between_the_reports_is_no_conflict(hosts):
    assert not any(hosts.report(1 + step % 2, 5 * step, 5 * step - 4) for step in range(1, 9))


@pytest.mark.parametrize(
    "fields", [{"address": "192.0.2.2"}, {"group": 1}, {"kind": "ipvs"}, {"host": "gateway1", "place": "/run/other"}]
)
def test_unrelated_holder_is_no_conflict(hosts, fields):
    hosts.report(1, 100, 0)
    assert not hosts.report(2, 101, 0, **fields)


def test_hosts_with_the_same_name_are_in_conflict(hosts):
    hosts.report(1, 100, 0)
    assert hosts.report(2, 101, 0, host="gateway1")


@pytest.mark.parametrize(
    ("kind", "has_daemon", "is_conflict"), [("ipvs", False, False), ("ipvs", True, True), ("conntrack", False, True)]
)
def test_directors_are_in_conflict_only_if_one_runs_vrrp(hosts, kind, has_daemon, is_conflict):
    hosts.report(1, 100, 0, kind=kind, has_daemon=has_daemon)
    assert bool(hosts.report(2, 101, 0, kind=kind, has_daemon=False)) is is_conflict


@pytest.mark.parametrize("end", ["release", "exit", "silence"])
def test_conflict_ends_with_the_other_hosts_report(hosts, end):
    hosts.report(1, 100, 0)
    assert hosts.report(2, 101, 0)
    if end == "release":
        hosts.report(1, 110, None)
    elif end == "exit":
        hosts.registry.record_exit(1)
    assert not hosts.report(2, 136 if end == "silence" else 111, 0)


@pytest.mark.parametrize("addresses", [["x" * 46], map(str, range(HELD_ADDRESSES_MAX + 1))])
def test_oversized_report_is_refused(addresses):
    with pytest.raises(InvalidArgument, match="held"):
        validate_held_addresses(HeldAddresses(held_ms=dict.fromkeys(addresses, 1)))
