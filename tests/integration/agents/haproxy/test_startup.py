"""Tests of agent startup and server draining.

Under systemd and in containers, HAProxy starts once the agent has loaded the cluster's tables. When a server is
drained, the load balancers drop the clients that were pinned to it, and no other client moves."""

from __future__ import annotations

import io
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rocinante.agents.errors import AgentError
from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.agent import HaproxyAgent, Options
from rocinante.agents.haproxy.cluster import ClientCluster
from rocinante.agents.progress import Report
from rocinante.agents.runner import Frame
from rocinante.cli.agent.haproxy import app
from rocinante.client import Client
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler, connected
from tests.integration.agents.haproxy.processes import STICKY, WAIT_S, Agent, LoadBalancer, servers, wait_until
from tests.integration.client.servers import serving
from tests.support.tools import requires


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Returns the receiving end of NOTIFY_SOCKET."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as found:
        found.bind(str(tmp_path / "notify"))
        found.settimeout(WAIT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        yield found


def test_haproxy_may_begin_once_the_tables_are_here(systemd: socket.socket) -> None:
    cluster = MemoryCluster()
    cluster.hides.set()
    with Agent(cluster, waits=False) as agent:
        assert b"not ready" in systemd.recv(1_000)
        cluster.hides.clear()
        while systemd.recv(1_000) != b"READY=1":
            pass
        assert agent.figures.ready


def test_a_dead_cluster_keeps_haproxy_from_beginning_only_for_a_while(systemd: socket.socket) -> None:
    cluster = MemoryCluster()
    cluster.hides.set()
    with Agent(cluster, waits=False, wait_s=0.1) as agent:
        while systemd.recv(1_000) != b"READY=1":
            pass
        assert not agent.figures.ready
        cluster.hides.clear()


def asked(*options: str) -> tuple[int, str]:
    answer = CliRunner().invoke(app, ["ready", *options])
    return answer.exit_code, answer.output


def test_ready_waits_as_long_as_it_is_told(tmp_path: Path) -> None:
    cluster, control = MemoryCluster(), str(tmp_path / "control")
    cluster.hides.set()
    assert "check that it is running" in asked("--control", control)[1]
    with Agent(cluster, waits=False, control=Path(control)):
        status, why = asked("--control", control, "--wait", "0.2")
        assert status == 3
        assert "has not responded yet" in why
        threading.Timer(0.2, cluster.hides.clear).start()
        assert asked("--control", control, "--wait", str(WAIT_S))[0] == 0


def test_a_haproxy_that_runs_on_is_known_to_the_next_agent(cluster: MemoryCluster, tmp_path: Path) -> None:
    """This works even if all of the HAProxy's entries have changed. A different process may have the same PID, as in a
    container."""
    control, key = tmp_path / "control", b"\0\0\0\1"

    def restarted(first: int) -> bytes:
        """Restarts the agent, has HAProxy report a count of 3, and returns the resulting counter in the cluster."""
        cluster.write(COUNTERS, {key: b"\5"})
        with Agent(cluster, control=control) as agent, Dialler(agent.port) as haproxy:
            assert haproxy.welcomed()
            haproxy.meet({1: 3}, first)
            haproxy.push({1: 3}, first)  # HAProxy repeats the push after its full resync
            assert haproxy.acknowledged() == first
            return cluster.tables[COUNTERS, ""][key][0]

    with Agent(cluster, control=control) as agent, connected(agent) as haproxy:
        haproxy.push({1: 4, 2: 1, 3: 1}, first=2)
        assert haproxy.acknowledged() == 4
    assert restarted(first=5) == b"\3"
    assert restarted(first=1) == b"\5"
    control.with_suffix(".state").write_text("[no notes")
    assert restarted(first=9) == b"\5"


def test_a_haproxy_that_no_agent_has_taught_yet_is_not_known_to_the_next_one(
    cluster: MemoryCluster, tmp_path: Path
) -> None:
    """HAProxy was restarted while no agent was running. The first agent acknowledges its update but exits before it has
    sent the tables."""
    key = b"\0\0\0\1"
    cluster.write(COUNTERS, {key: b"\5"})
    for first in (1, 3):
        with Agent(cluster, control=tmp_path / "control") as agent, Dialler(agent.port) as haproxy:
            assert haproxy.welcomed()
            haproxy.meet({1: 3}, first)
            haproxy.push({1: 3}, first)
            assert haproxy.acknowledged() == first
    assert cluster.tables[COUNTERS, ""][key][0] == b"\5"


def test_an_agent_whose_port_is_taken_ends(agent: Agent, cluster: MemoryCluster) -> None:
    """The agent must exit even if the cluster sends more changes than its queue can hold."""
    other = MemoryCluster()
    for number in range(2 * bounds.COMING_MAX):
        other.write(COUNTERS._replace(name=f"t{number}"), {b"\0\0\0\1": b"\x01"})
    with pytest.raises(AgentError, match="in use"):
        Frame(HaproxyAgent(other, Options(f"127.0.0.1:{agent.port}")), Report(io.StringIO(), interval_s=1.0)).run()
    other.join()


CLIENTS = [f"127.0.1.{n}" for n in range(1, 13)]


@requires("haproxy")
def test_clients_of_a_drained_server_go_to_others(tmp_path: Path) -> None:
    with ExitStack() as stack:
        endpoints = stack.enter_context(serving()).endpoints
        behind, ports = servers(tmp_path, 3)
        agent = stack.enter_context(Agent(ClientCluster(Client(endpoints), 10.0)))
        balancers = [LoadBalancer(tmp_path, name, agent.port, STICKY, ports) for name in ("lb1", "lb2")]
        for each in (behind, *balancers):
            stack.callback(each.stop)
            each.start()
        wait_until(lambda: agent.figures.load_balancers == 2, "both load balancers are connected")
        there = {client: balancers[0].get(client)[1] for client in CLIENTS}
        wait_until(lambda: len(balancers[1].table("app")) == len(CLIENTS), "the second load balancer has all entries")
        for each in balancers:
            each.ask("set server app/s2 state drain")
        client = stack.enter_context(Client(endpoints))
        assert client.sticks.clear("app", server="s2").cleared == 4

        def forgotten() -> bool:
            return not any(
                entry.get("server_key") == "s2" for each in balancers for entry in each.table("app").values()
            )

        wait_until(forgotten, "both load balancers have dropped the drained server's clients")
        now = {address: balancers[1].get(address)[1] for address in CLIENTS}
        assert {address for address in CLIENTS if now[address] != there[address]} == {
            address for address in CLIENTS if there[address] == "s2"
        }
        assert "s2" not in now.values()
