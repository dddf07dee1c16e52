"""Tests what an agent leaves for the next one on its host, and what that one does about the time between them."""

from __future__ import annotations

import pytest

from rocinante.agents.conntrack.constants import WATCH_LAG_S_MAX
from rocinante.agents.conntrack.record_conversion import record_to_entry

from .kernel.packet import UDP
from .kernel.tcp_endpoints import EndpointPair
from .sessions import get_flow_key
from .test_authority import CLIENT, Gateways
from .traffic import SERVER


def get_lag_s(host):
    state = host.state_store.load()
    return (state.alive_ms - state.known_ms) / 1000


def test_only_a_long_standing_master_is_sure_to_have_received_every_write(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True, idle_s=20)
    assert [get_lag_s(host) for host in (gateways.first, gateways.second)] == [0, WATCH_LAG_S_MAX]
    assert [host.state_store.load().has_all for host in (gateways.first, gateways.second)] == [True, False]
    gateways.second.set_active(True)
    gateways.wait(2)
    assert get_lag_s(gateways.second) == WATCH_LAG_S_MAX


def test_gateway_without_virtual_addresses_may_lack_recent_writes_and_all_of_an_outage(monkeypatch):
    gateways = Gateways(monkeypatch, idle_s=20)
    assert get_lag_s(gateways.first) == WATCH_LAG_S_MAX
    gateways.sites[0].set_up(False)
    gateways.wait(60)
    assert get_lag_s(gateways.first) > 50


def test_agent_that_has_not_scanned_keeps_the_state_of_its_predecessor(monkeypatch):
    gateways = Gateways(monkeypatch, idle_s=1)
    host = gateways.first
    assert host.state_store.load().cuts is None
    host.agent.stop()
    state = host.state_store.load()
    assert state.cuts == frozenset()
    gateways.sites[0].set_up(False)
    gateways.start_agent(host)
    gateways.wait(5)
    assert host.state_store.load() == state


@pytest.mark.parametrize("direction", ["client", "server", "neither"])
def test_close_without_an_agent_ends_only_the_tcp_connection_with_that_tuple(monkeypatch, direction):
    gateways = Gateways(monkeypatch, idle_s=5)
    host, datagrams = gateways.second, EndpointPair(UDP, (CLIENT, 20_000), (SERVER, 80))
    host.agent.stop()
    entry = record_to_entry(gateways.key, gateways.sites[0].get(gateways.key), 0)
    gateways.delete(host)
    assert gateways.first.netlink.kernel.forward(datagrams.user.send(100, 0))
    gateways.wait(5)
    closed = {"client": entry[:4], "server": entry[4:8], "neither": ()}[direction]
    gateways.balancers[host].take_unattended_closes = lambda: {closed: host.agent._monotonic()}
    gateways.start_agent(host)
    gateways.wait(5)
    assert gateways.has_had_end() is (direction != "neither")
    assert gateways.sites[0].get(get_flow_key(datagrams))
