"""Tests when a director leaves its clients to another datacenter."""

from types import SimpleNamespace

import pytest

from rocinante.backends.other_sites import OtherSites, explain_handover, find_other_sites, list_director_sites
from rocinante.backends.settings import BackendConfig, Protocol, ServiceConfig
from rocinante.flows import Backend
from rocinante.formats.failover import BalancerState, BalancerStatus

OWN, OWN6, REMOTE, REMOTE6 = "10.1.0.5:80", "[2001:db8:1::5]:80", "10.2.0.5:80", "[2001:db8:2::5]:80"
CONFIG = ServiceConfig(
    "web",
    (BackendConfig(Backend("10.1.0.5", 80)), BackendConfig(Backend("2001:db8:1::5", 80))),
    protocol=Protocol.TCP,
    listen=(Backend("192.0.2.1", 80), Backend("2001:db8::1", 80)),
)
DC2, DC3 = frozenset({"dc2"}), frozenset({"dc3"})


@pytest.mark.parametrize(
    ("unusable", "candidates", "expected"),
    [
        ((), DC2, OtherSites(DC2, are_needed=False)),
        ((OWN6,), DC2 | DC3, OtherSites(DC2, are_needed=True)),
        ((OWN, REMOTE6), DC2, OtherSites(are_needed=True)),
        ((OWN, OWN6), frozenset(), OtherSites(are_needed=True)),
    ],
)
def test_site_needs_a_director_and_a_usable_backend_in_each_family(unusable, candidates, expected):
    backends = [
        SimpleNamespace(address=address, datacenters=(site,), is_usable=address not in unusable)
        for address, site in {OWN: "dc1", OWN6: "dc1", REMOTE: "dc2", REMOTE6: "dc2"}.items()
    ]
    assert find_other_sites(CONFIG, backends, candidates) == expected


def test_only_ready_directors_can_take_the_clients():
    balancers = [BalancerStatus("lb", state.value, "director", state) for state in BalancerState]
    balancers.append(BalancerStatus("lb", "dc2", "proxy", BalancerState.ACTIVE))
    assert list_director_sites(balancers) == {"active", "standby"}


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (OtherSites(DC2 | DC3), "web has no usable backend here, and dc2 can serve its clients"),
        (OtherSites(DC3), ""),
        (OtherSites(), ""),
    ],
)
def test_handover_needs_one_site_that_serves_all_services(other, reason):
    assert explain_handover({"web": OtherSites(DC2, are_needed=True), "dns": other}) == reason


def test_director_with_backends_keeps_its_addresses():
    assert explain_handover({"web": OtherSites(DC2)}) == ""
    assert explain_handover({}) == ""
