"""Tests of peer names: mismatches, duplicates, and how agents identify a HAProxy."""

import errno
import socket
from types import SimpleNamespace

import psutil
import pytest

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.peer import get_local_location, is_same_location
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy, connect_haproxy
from tests.integration.agents.haproxy.processes import AgentRunner, wait_until


def test_agent_name_mismatch_closes_connection(cluster: MemoryCluster, log_lines: list[str]) -> None:
    with AgentRunner(cluster, name="other") as agent, FakeHaproxy(agent.port) as haproxy:
        assert not haproxy.is_accepted()
    assert [line for line in log_lines if "'rocinante'" in line and "'other'" in line]


@pytest.mark.slow
def test_duplicate_peer_name_is_logged(
    agent: AgentRunner, monkeypatch: pytest.MonkeyPatch, log_lines: list[str]
) -> None:
    monkeypatch.setattr(constants, "DUPLICATE_NAME_GRACE_S", 0.1)
    with connect_haproxy(agent, pid=1), connect_haproxy(agent, pid=2):
        wait_until(lambda: any("use the name lb1" in line for line in log_lines), "the duplicate name is logged")


@pytest.mark.slow
@pytest.mark.parametrize("other_host", ["one+", "two+"], ids=["same_host", "other_host"])
def test_duplicate_peer_name_is_logged_across_agents(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, log_lines: list[str], other_host: str
) -> None:
    """In containers, the processes also have the same PID. Shared tables are not affected."""
    monkeypatch.setattr(constants, "DUPLICATE_NAME_GRACE_S", 0.1)
    summed_table = COUNTERS._replace(name="counted")
    sums = {"counted": "everywhere"}
    with (
        AgentRunner(cluster, sums=sums, host="one+") as agent_a,
        AgentRunner(cluster, sums=sums, host=other_host) as agent_b,
        connect_haproxy(agent_a) as first,
        connect_haproxy(agent_b) as second,
    ):
        first.push({1: 10})
        assert second.read_updates() == {1: 10}
        assert not log_lines

        def is_logged() -> bool:
            first.push({1: 1}, table=summed_table)
            return any("use the name lb1" in line for line in log_lines)

        wait_until(is_logged, "the duplicate name is logged")


@pytest.mark.slow
def test_haproxy_with_two_agents_receives_no_echo(cluster: MemoryCluster) -> None:
    """HAProxy keeps counting, so an echo of its earlier state would lose counts."""
    with (
        AgentRunner(cluster) as agent_a,
        AgentRunner(cluster) as agent_b,
        connect_haproxy(agent_a) as first,
        connect_haproxy(agent_b, agent_name="reserve") as second,
        connect_haproxy(agent_b, "lb2") as other,
    ):
        for count in range(1, 20):
            first.push({1: 10 * count})
            second.push({1: 10 * count + 1})
        other.push({2: 5})
        assert first.read_updates() == second.read_updates() == {2: 5}


@pytest.mark.slow
def test_duplicate_peers_with_different_agent_names_are_logged(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, log_lines: list[str]
) -> None:
    """The two peers look like one HAProxy with two agents, except that each pushes to only one agent."""
    with (
        AgentRunner(cluster) as agent_a,
        AgentRunner(cluster) as agent_b,
        connect_haproxy(agent_a) as first,
        connect_haproxy(agent_b, agent_name="reserve") as second,
    ):
        (peer,) = [session.peer for session in agent_b.agent._replicator.sessions if session.peer]
        first.push({1: 10})
        wait_until(lambda: peer.expected_push, "the other agent expects the same push")
        second.push({1: 10})
        wait_until(lambda: peer.expected_push is None, "the push confirms that it is one HAProxy")
        assert not log_lines
        monkeypatch.setattr(constants, "DUPLICATE_NAME_GRACE_S", 0.1)
        first.push({2: 10})
        wait_until(
            lambda: any("lb1 and have the same process ID" in line for line in log_lines),
            "the duplicate name is logged",
        )


@pytest.mark.parametrize(
    ("location", "other_location", "is_same"),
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
def test_remote_haproxy_location_matches_by_address(
    monkeypatch: pytest.MonkeyPatch, location: str, other_location: str, is_same: bool
) -> None:
    families = (socket.AF_INET, "127.0.0.1"), (socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")
    interfaces = {"eth0": [SimpleNamespace(family=family, address=address) for family, address in families]}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: interfaces)
    host = get_local_location()
    assert is_same_location(location.format(host=host), other_location.format(host=host)) == is_same


def test_local_location_tolerates_address_lookup_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_unsupported() -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(psutil, "net_if_addrs", raise_unsupported)
    assert is_same_location(get_local_location(), get_local_location())


@pytest.mark.slow
def test_two_peers_sections_use_independent_connections(agent: AgentRunner, log_lines: list[str]) -> None:
    """Each connection has its own table IDs and update IDs."""
    limits = COUNTERS._replace(name="limits")
    with connect_haproxy(agent) as section_a, connect_haproxy(agent) as section_b, connect_haproxy(agent, "lb2") as lb2:
        section_b.complete_resync()
        section_a.push({1: 10})
        assert lb2.read_updates() == {1: 10}
        section_b.push({2: 20}, table=limits)
        assert lb2.read_updates() == {2: 20}
        assert section_a.read_ack() == section_b.read_ack() == 1
        assert agent.metrics.load_balancers == 3
    assert not log_lines
