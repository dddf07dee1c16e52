"""Tests of the HAProxy agent with real cluster nodes, including process failures."""

from __future__ import annotations

import itertools
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from rocinante.agents.haproxy.cluster import ClientCluster
from rocinante.client import Client
from rocinante.state.versions import NEWEST
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler
from tests.integration.agents.haproxy.processes import ADDRESS, STICKY, Agent, LoadBalancer, servers, wait_until
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.ports import free_port
from tests.support.tools import requires

CLIENTS = [f"127.0.1.{n}" for n in range(1, 25)]
WRITE_S = 10.0


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@requires("haproxy")
def test_four_load_balancers_in_two_datacenters(stack: ExitStack, tmp_path: Path) -> None:
    """A client keeps its server on all four load balancers, even after they were all stopped at the same time."""
    datacenters = stack.enter_context(Datacenters(tmp_path / "nodes", nodes=1))
    datacenters.start()
    datacenters.wait_links()
    behind, ports = servers(tmp_path, 4)
    stack.callback(behind.stop)
    behind.start()
    balancers = []
    for name in datacenters:
        agent = stack.enter_context(Agent(ClientCluster(Client(datacenters[name].endpoints()), WRITE_S)))
        balancers += [LoadBalancer(tmp_path, f"{name}-lb{n}", agent.port, STICKY, ports) for n in (1, 2)]
    for balancer in balancers:
        stack.callback(balancer.stop)
        balancer.start()
    wait_until(lambda: all("last_status=ESTA" in each.ask("show peers") for each in balancers), "all load balancers are connected to their agent")
    there = {client: balancer.get(client) for client, balancer in zip(CLIENTS, itertools.cycle(balancers))}

    def all_know() -> bool:
        return all(len(balancer.table("app")) == len(CLIENTS) for balancer in balancers)

    wait_until(all_know, "all load balancers have all entries")
    for balancer in balancers:
        assert {client: balancer.get(client) for client in CLIENTS} == there
    for balancer in balancers:
        balancer.stop()
    for balancer in balancers:
        balancer.start()
    wait_until(all_know, "all load balancers have all entries after the restart")
    for balancer in balancers:
        assert {client: balancer.get(client) for client in reversed(CLIENTS)} == there


class Process:
    """The agent, run as a subprocess through the CLI."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.port = free_port()
        self._command = [sys.executable, "-m", "rocinante.cli.main", "-c", ",".join(cluster.endpoints())]
        self._command += ["agent", "haproxy", "--listen", f"{ADDRESS}:{self.port}", "--control", f"{directory}/control"]
        self.log = directory / "agent.log"
        self._met: set[int] = set()
        """PIDs of the agent processes that have requested a full resync from the test's single fake HAProxy."""
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def dial(self, name: str) -> Dialler:
        """Connects a fake HAProxy as soon as the agent is serving."""
        while True:
            assert self.process.poll() is None, self.log.read_text()
            try:
                dialler = Dialler(self.port, name)
            except ConnectionRefusedError:
                time.sleep(0.02)
                continue
            if dialler.welcomed():
                if self.process.pid not in self._met:
                    self._met.add(self.process.pid)
                    dialler.meet()
                return dialler
            dialler.close()


def pushed(one: Dialler, safe: int, kill: Callable[[], None] | None, balancer: LoadBalancer) -> int:
    """Pushes updates for 1.5 s, calls `kill` during that time, and returns the last acknowledged update ID."""
    killing = threading.Timer(0.3, kill or (lambda: None))
    killing.start()
    until = time.monotonic() + 1.5
    with suppress(OSError):
        while time.monotonic() < until:
            balancer.get(CLIENTS[safe // 100 % len(CLIENTS)])
            one.push({key: key % 200 for key in range(safe + 1, safe + 101)}, safe + 1)
            if (answer := one.acknowledged_or_gone()) is None:
                break
            safe = answer
    killing.join()
    return safe


def test_nothing_that_haproxy_was_told_is_safe_is_lost(stack: ExitStack, tmp_path: Path) -> None:
    """Kills the agent and then the leader while HAProxy instances are pushing updates."""
    cluster = stack.enter_context(Cluster(tmp_path / "nodes"))
    cluster.start()
    cluster.wait_rules(NEWEST.number)
    agent = Process(tmp_path, cluster)
    stack.callback(agent.kill)
    behind, ports = servers(tmp_path, 2)
    balancer = LoadBalancer(tmp_path, "stock", agent.port, STICKY, ports)
    for each in (behind, balancer):
        stack.callback(each.stop)
        each.start()
    safe = 0
    for kill in (agent.kill, lambda: cluster.kill(cluster.wait_leader()), None):
        with agent.dial("lb1") as one:
            safe = pushed(one, safe, kill, balancer)
        if agent.process.poll() is not None:
            agent.start()
    client = stack.enter_context(Client(cluster.endpoints()))
    found = {int.from_bytes(entry.key): entry.data[0] for entry in client.sticks.list(COUNTERS.name)}
    assert safe > 300
    used = set(balancer.table("app"))
    wait_until(lambda: {entry.key_text for entry in client.sticks.list("app")} == used, "HAProxy has resent its entries")
    assert found.items() >= {key: key % 200 for key in range(1, safe + 1)}.items()
    agent.process.send_signal(signal.SIGTERM)
    assert agent.process.wait(20) == 0
    assert not (tmp_path / "control").exists()


def test_the_connection_to_the_cluster_is_exchanged_under_load(stack: ExitStack, tmp_path: Path) -> None:
    """SIGHUP reloads the access token and replaces the connection in the same way."""
    cluster = stack.enter_context(Cluster(tmp_path / "nodes", nodes=1))
    cluster.start()
    agent = stack.enter_context(Agent(ClientCluster(Client(cluster.endpoints()), WRITE_S)))
    one = stack.enter_context(Dialler(agent.port))
    assert one.welcomed()
    one.meet()
    for first in range(1, 4_001, 50):
        one.push(dict.fromkeys(range(first, first + 50), 1), first)
        if first % 1_000 == 1:
            agent.next = ClientCluster(Client(cluster.endpoints()), WRITE_S)
            wait_until(lambda: agent.next is None, "the agent switched to the new connection")
    while one.acknowledged() != 4_050 - 50:
        pass
    assert agent.figures.ready
