"""Tests of peer names: mismatches, duplicates, and how agents identify a HAProxy."""

from __future__ import annotations

import errno
import socket
from types import SimpleNamespace

import psutil
import pytest

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.peer import is_same_place, this_host
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler, connected
from tests.integration.agents.haproxy.processes import Agent, wait_until


def test_who_is_called_by_another_name_closes(cluster: MemoryCluster, logged: list[str]) -> None:
    with Agent(cluster, name="other") as agent, Dialler(agent.port) as one:
        assert not one.welcomed()
    assert [line for line in logged if "'rocinante'" in line and "'other'" in line]


def test_two_load_balancers_of_one_name_are_named(
    agent: Agent, monkeypatch: pytest.MonkeyPatch, logged: list[str]
) -> None:
    monkeypatch.setattr(bounds, "NAMESAKES_S", 0.1)
    with connected(agent, number=1), connected(agent, number=2):
        wait_until(lambda: any("use the name lb1" in line for line in logged), "the duplicate name is logged")


@pytest.mark.parametrize("other_host", ["one+", "two+"], ids=["same_host", "other_host"])
def test_two_of_one_name_are_named_where_each_has_its_own_agent(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, logged: list[str], other_host: str
) -> None:
    """In containers, the processes also have the same PID. Shared tables are not affected."""
    monkeypatch.setattr(bounds, "NAMESAKES_S", 0.1)
    counted = COUNTERS._replace(name="counted")
    sums = {"counted": "everywhere"}
    with (
        Agent(cluster, sums=sums, host="one+") as here,
        Agent(cluster, sums=sums, host=other_host) as there,
        connected(here) as one,
        connected(there) as two,
    ):
        one.push({1: 10})
        assert two.taught() == {1: 10}
        assert not logged

        def named() -> bool:
            one.push({1: 1}, table=counted)
            return any("use the name lb1" in line for line in logged)

        wait_until(named, "the duplicate name is logged")


def test_a_haproxy_gets_its_own_state_from_neither_of_its_two_agents(cluster: MemoryCluster) -> None:
    """HAProxy keeps counting, so an echo of its earlier state would lose counts."""
    with (
        Agent(cluster) as here,
        Agent(cluster) as there,
        connected(here) as one,
        connected(there, called="reserve") as two,
        connected(there, "lb2") as other,
    ):
        for count in range(1, 20):
            one.push({1: 10 * count})
            two.push({1: 10 * count + 1})
        other.push({2: 5})
        assert one.taught() == two.taught() == {2: 5}


def test_namesakes_with_different_agent_names_are_reported(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, logged: list[str]
) -> None:
    """The two peers look like one HAProxy with two agents, except that each pushes to only one agent."""
    with (
        Agent(cluster) as here,
        Agent(cluster) as there,
        connected(here) as one,
        connected(there, called="reserve") as two,
    ):
        (peer,) = [session.peer for session in there.agent._work.sessions if session.peer]
        one.push({1: 10})
        wait_until(lambda: peer.awaited, "the other agent expects the same push")
        two.push({1: 10})
        wait_until(lambda: peer.awaited is None, "the push confirms that it is one HAProxy")
        assert not logged
        monkeypatch.setattr(bounds, "NAMESAKES_S", 0.1)
        one.push({2: 10})
        wait_until(lambda: any("lb1 and have the same process ID" in line for line in logged), "the duplicate name is logged")


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("", "", True),
        ("192.0.2.1", "192.0.2.1", True),
        ("192.0.2.1", "192.0.2.2", False),
        ("{host}", "{host}", True),
        ("{host}", "another+", False),
        ("{host}", "192.0.2.1", True),
        ("2001:db8::1", "{host}", True),
        ("{host}", "192.0.2.2", False),
        ("0123abcd", "{host}", False),
    ],
)
def test_agents_know_a_haproxy_of_another_host_by_its_address(
    monkeypatch: pytest.MonkeyPatch, one: str, other: str, is_same: bool
) -> None:
    families = (socket.AF_INET, "127.0.0.1"), (socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")
    there = {"eth0": [SimpleNamespace(family=family, address=address) for family, address in families]}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: there)
    host = this_host()
    assert is_same_place(one.format(host=host), other.format(host=host)) == is_same


def test_an_agent_starts_where_it_may_not_ask_for_the_hosts_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(psutil, "net_if_addrs", refuse)
    assert is_same_place(this_host(), this_host())


def test_one_haproxy_with_two_peers_sections_has_two_connections(agent: Agent, logged: list[str]) -> None:
    """Each connection has its own table IDs and update IDs."""
    limits = COUNTERS._replace(name="limits")
    with connected(agent) as one, connected(agent) as other, connected(agent, "lb2") as two:
        other.meet()
        one.push({1: 10})
        assert two.taught() == {1: 10}
        other.push({2: 20}, table=limits)
        assert two.taught() == {2: 20}
        assert one.acknowledged() == other.acknowledged() == 1
        assert agent.figures.load_balancers == 3
    assert not logged
