"""Tests of the HAProxy agent with real cluster nodes, including process failures."""

import itertools
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from rocinante.agents.haproxy.cluster import ClientStickTableCluster
from rocinante.client import Client
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy
from tests.integration.agents.haproxy.processes import (
    ADDRESS,
    STICKY_CONFIG,
    AgentRunner,
    LoadBalancer,
    create_backend_servers,
    wait_until,
)
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.ports import free_port
from tests.support.tools import requires

pytestmark = pytest.mark.slow

CLIENTS = [f"127.0.1.{n}" for n in range(1, 25)]
WRITE_TIMEOUT_S = 10.0


@requires("haproxy")
def test_stickiness_spans_datacenters_and_survives_restart(stack: ExitStack, tmp_path: Path) -> None:
    """A client keeps its server on all four load balancers, even after they were all stopped at the same time."""
    datacenters = stack.enter_context(Datacenters(tmp_path / "nodes", nodes=1))
    datacenters.start()
    datacenters.wait_links()
    backends, ports = create_backend_servers(tmp_path, 4)
    stack.callback(backends.stop)
    backends.start()
    balancers = []
    for name in datacenters:
        agent = stack.enter_context(
            AgentRunner(ClientStickTableCluster(Client(datacenters[name].endpoints()), WRITE_TIMEOUT_S))
        )
        balancers += [LoadBalancer(tmp_path, f"{name}-lb{n}", agent.port, STICKY_CONFIG, ports) for n in (1, 2)]
    for balancer in balancers:
        stack.callback(balancer.stop)
        balancer.start()
    wait_until(
        lambda: all("last_status=ESTA" in balancer.run_command("show peers") for balancer in balancers),
        "all load balancers are connected to their agent",
    )
    assignments = {client: balancer.get(client) for client, balancer in zip(CLIENTS, itertools.cycle(balancers))}

    def all_synchronized() -> bool:
        return all(len(balancer.table("app")) == len(CLIENTS) for balancer in balancers)

    wait_until(all_synchronized, "all load balancers have all entries")
    for balancer in balancers:
        assert {client: balancer.get(client) for client in CLIENTS} == assignments
    for balancer in balancers:
        balancer.stop()
    for balancer in balancers:
        balancer.start()
    wait_until(all_synchronized, "all load balancers have all entries after the restart")
    for balancer in balancers:
        assert {client: balancer.get(client) for client in reversed(CLIENTS)} == assignments


class AgentProcess:
    """The agent, run as a subprocess through the CLI."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.port = free_port()
        self._command = [sys.executable, "-m", "rocinante.cli.main", "-c", ",".join(cluster.endpoints())]
        self._command += ["agent", "haproxy", "--listen", f"{ADDRESS}:{self.port}", "--control", f"{directory}/control"]
        self.log = directory / "agent.log"
        self._resynced_pids: set[int] = set()
        """PIDs of the agent processes that have requested a full resync from the test's single fake HAProxy."""
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def connect_haproxy(self, name: str) -> FakeHaproxy:
        """Connects a fake HAProxy as soon as the agent is serving."""
        while True:
            assert self.process.poll() is None, self.log.read_text()
            try:
                haproxy = FakeHaproxy(self.port, name)
            except ConnectionRefusedError:
                time.sleep(0.02)
                continue
            if haproxy.is_accepted():
                if self.process.pid not in self._resynced_pids:
                    self._resynced_pids.add(self.process.pid)
                    haproxy.complete_resync()
                return haproxy
            haproxy.close()


def push_and_kill(haproxy: FakeHaproxy, acked_id: int, kill: Callable[[], None] | None, balancer: LoadBalancer) -> int:
    """Pushes updates for 1.5 s, calls `kill` during that time, and returns the last acknowledged update ID."""
    kill_timer = threading.Timer(0.3, kill or (lambda: None))
    kill_timer.start()
    deadline = time.monotonic() + 1.5
    with suppress(OSError):
        while time.monotonic() < deadline:
            balancer.get(CLIENTS[acked_id // 100 % len(CLIENTS)])
            haproxy.push({key: key % 200 for key in range(acked_id + 1, acked_id + 101)}, acked_id + 1)
            if (ack_id := haproxy.read_ack_or_eof()) is None:
                break
            acked_id = ack_id
    kill_timer.join()
    return acked_id


def test_acknowledged_updates_survive_agent_and_leader_kill(stack: ExitStack, tmp_path: Path) -> None:
    """Kills the agent and then the leader while HAProxy instances are pushing updates."""
    cluster = stack.enter_context(Cluster(tmp_path / "nodes"))
    cluster.start()
    cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
    agent = AgentProcess(tmp_path, cluster)
    stack.callback(agent.kill)
    backends, ports = create_backend_servers(tmp_path, 2)
    balancer = LoadBalancer(tmp_path, "stock", agent.port, STICKY_CONFIG, ports)
    for process in (backends, balancer):
        stack.callback(process.stop)
        process.start()
    acked_id = 0
    for kill in (agent.kill, lambda: cluster.kill(cluster.wait_leader()), None):
        with agent.connect_haproxy("lb1") as haproxy:
            acked_id = push_and_kill(haproxy, acked_id, kill, balancer)
        if agent.process.poll() is not None:
            agent.start()
    client = stack.enter_context(Client(cluster.endpoints()))
    stored = {int.from_bytes(entry.key): entry.data[0] for entry in client.sticks.list(COUNTERS.name)}
    assert acked_id > 300
    haproxy_keys = set(balancer.table("app"))
    wait_until(
        lambda: {entry.key_text for entry in client.sticks.list("app")} == haproxy_keys,
        "HAProxy has resent its entries",
    )
    assert stored.items() >= {key: key % 200 for key in range(1, acked_id + 1)}.items()
    agent.process.send_signal(signal.SIGTERM)
    assert agent.process.wait(20) == 0
    assert not (tmp_path / "control").exists()


def test_cluster_connection_is_replaced_under_load(stack: ExitStack, tmp_path: Path) -> None:
    """SIGHUP reloads the access token and replaces the connection in the same way."""
    cluster = stack.enter_context(Cluster(tmp_path / "nodes", nodes=1))
    cluster.start()
    agent = stack.enter_context(AgentRunner(ClientStickTableCluster(Client(cluster.endpoints()), WRITE_TIMEOUT_S)))
    haproxy = stack.enter_context(FakeHaproxy(agent.port))
    assert haproxy.is_accepted()
    haproxy.complete_resync()
    for first in range(1, 4_001, 50):
        haproxy.push(dict.fromkeys(range(first, first + 50), 1), first)
        if first % 1_000 == 1:
            agent.next_cluster = ClientStickTableCluster(Client(cluster.endpoints()), WRITE_TIMEOUT_S)
            wait_until(lambda: agent.next_cluster is None, "the agent switched to the new connection")
    while haproxy.read_ack() != 4_050 - 50:
        pass
    assert agent.metrics.ready
