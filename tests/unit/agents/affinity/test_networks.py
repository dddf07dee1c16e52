"""Tests the `networks` of a service, outside of which its agent uses no backend of another host."""

from dataclasses import replace
from unittest import mock

import pytest

from rocinante.agents.services.config import load_services
from rocinante.agents.services.listings import ServiceListings
from rocinante.errors import ConfigError
from rocinante.flows import Backend
from rocinante.flows.filter import parse_networks
from rocinante.flows.session import listing_flow
from tests.support.event_loop import on_event_loop
from tests.unit.agents.affinity.pools import A, B, C, Host

ONLY_B = parse_networks(B.host, "networks")


def load(tmp_path, networks):
    (tmp_path / "services.yaml").write_text(f"services:\n  web: {{backends: ['192.0.2.5:80'], networks: {networks}}}\n")
    return load_services(tmp_path / "services.yaml")["web"]


def test_networks_allow_guests_of_their_own_family(tmp_path):
    config = load(tmp_path, "[10.0.0.0/24, '2001:db8::/64', 172.16.0.9]")
    hosts = "10.0.0.255", "10.0.1.0", "2001:db8::5", "2001:db8:0:1::5", "172.16.0.9", "172.16.0.8", "a00::"
    assert [config.allows_guest(Backend(host, 80)) for host in hosts] == [True, False, True, False, True, False, False]


@pytest.mark.parametrize("networks", ["[10.0.0.0/33]", "[10.0.0.5:80]", "[app.example]", "[]"])
def test_invalid_networks_are_rejected(tmp_path, networks):
    with pytest.raises(ConfigError, match=r"networks.*expected"):
        load(tmp_path, networks)


def test_listing_outside_networks_makes_no_guest():
    host = Host(A, networks=ONLY_B)
    for backend in B, C:
        host.pool.record_listing(backend, host.now_s, exists=True)
    assert [host.decide(backend) for backend in (A, B, C)] == ["KEEP", "KEEP", "MOVE"]


def test_reload_forgets_guests_outside_networks():
    host = Host(A)
    for backend in B, C:
        host.pool.record_listing(backend, host.now_s, exists=True)
    host.config = replace(host.config, networks=ONLY_B)
    host.reload(A)
    assert list(host.pool.records) == [A, B]


@on_event_loop
async def test_route_cookie_finds_no_listing_outside_networks():
    store = mock.AsyncMock()
    listings = ServiceListings(Host(A, networks=ONLY_B).pool, store)
    listings.update_index()
    found = []
    for backend in A, B, C:
        store.find.return_value = backend
        found.append(await listings.find(listing_flow("web", backend)))
    assert found == [A, B, None]
