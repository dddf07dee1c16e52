"""Tests of agent startup and server draining.

Under systemd and in containers, HAProxy starts once the agent has loaded the cluster's tables. When a server is
drained, the load balancers drop the clients that were pinned to it, and no other client moves."""

import io
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rocinante.agents.errors import AgentError
from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.agent import HaproxyAgent, HaproxyAgentOptions
from rocinante.agents.haproxy.cluster import ChangeListener, ClientStickTableCluster, WatchedTableChange
from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import AgentDriver
from rocinante.cli.agent.haproxy import app
from rocinante.client import Client
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, FakeHaproxy, connect_haproxy
from tests.integration.agents.haproxy.processes import (
    STICKY_CONFIG,
    WAIT_S,
    AgentRunner,
    LoadBalancer,
    create_backend_servers,
    wait_until,
)
from tests.integration.client.servers import in_process_cluster
from tests.support.tools import requires

pytestmark = pytest.mark.slow


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Returns the receiving end of NOTIFY_SOCKET."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.settimeout(WAIT_S)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        yield sock


def test_systemd_is_notified_once_tables_are_loaded(systemd: socket.socket) -> None:
    cluster = MemoryCluster()
    cluster.watch_paused.set()
    with AgentRunner(cluster, wait_ready=False) as agent:
        assert b"not ready" in systemd.recv(1_000)
        cluster.watch_paused.clear()
        while systemd.recv(1_000) != b"READY=1":
            pass
        assert agent.metrics.ready


def test_unavailable_cluster_delays_notification_until_timeout(systemd: socket.socket) -> None:
    cluster = MemoryCluster()
    cluster.watch_paused.set()
    with AgentRunner(cluster, wait_ready=False, wait_s=0.1) as agent:
        while systemd.recv(1_000) != b"READY=1":
            pass
        assert not agent.metrics.ready
        cluster.watch_paused.clear()


def test_agent_logs_why_its_first_watch_fails(caplog: pytest.LogCaptureFixture) -> None:
    class RejectingCluster(MemoryCluster):
        def start_watch(self, listener: ChangeListener) -> None:
            for _ in range(2):
                listener(WatchedTableChange(None, problem="invalid token"))

    with AgentRunner(RejectingCluster(), wait_ready=False):
        wait_until(lambda: "invalid token" in caplog.text)
    assert caplog.text.count("invalid token") == 1


def run_ready_command(*options: str) -> tuple[int, str]:
    result = CliRunner().invoke(app, ["ready", *options])
    return result.exit_code, result.output


def test_ready_command_honors_wait_option(tmp_path: Path) -> None:
    cluster, control = MemoryCluster(), str(tmp_path / "control")
    cluster.watch_paused.set()
    assert "check that it is running" in run_ready_command("--control", control)[1]
    with AgentRunner(cluster, wait_ready=False, control=Path(control)):
        status, output = run_ready_command("--control", control, "--wait", "0.2")
        assert status == 3
        assert "has not responded yet" in output
        threading.Timer(0.2, cluster.watch_paused.clear).start()
        assert run_ready_command("--control", control, "--wait", str(WAIT_S))[0] == 0


def test_restarted_agent_recognizes_running_haproxy(cluster: MemoryCluster, tmp_path: Path) -> None:
    """This works even if all of the HAProxy's entries have changed. A different process may have the same PID, as in a
    container."""
    control, key = tmp_path / "control", b"\0\0\0\1"

    def counter_after_restart(first_id: int) -> bytes:
        """Restarts the agent, has HAProxy report a count of 3, and returns the resulting counter in the cluster."""
        cluster.write(COUNTERS, {key: b"\5"})
        with AgentRunner(cluster, control=control) as agent, FakeHaproxy(agent.port) as haproxy:
            assert haproxy.is_accepted()
            haproxy.complete_resync({1: 3}, first_id)
            haproxy.push({1: 3}, first_id)  # HAProxy repeats the push after its full resync
            assert haproxy.read_ack() == first_id
            return cluster.tables[COUNTERS, ""][key][0]

    with AgentRunner(cluster, control=control) as agent, connect_haproxy(agent) as haproxy:
        haproxy.push({1: 4, 2: 1, 3: 1}, first_id=2)
        assert haproxy.read_ack() == 4
    assert counter_after_restart(first_id=5) == b"\3"
    assert counter_after_restart(first_id=1) == b"\5"
    control.with_suffix(".state").write_text("[no notes")
    assert counter_after_restart(first_id=9) == b"\5"


def test_restarted_agent_does_not_trust_unsynchronized_haproxy(cluster: MemoryCluster, tmp_path: Path) -> None:
    """HAProxy was restarted while no agent was running. The first agent acknowledges its update but exits before it has
    sent the tables."""
    key = b"\0\0\0\1"
    cluster.write(COUNTERS, {key: b"\5"})
    for first_id in (1, 3):
        with AgentRunner(cluster, control=tmp_path / "control") as agent, FakeHaproxy(agent.port) as haproxy:
            assert haproxy.is_accepted()
            haproxy.complete_resync({1: 3}, first_id)
            haproxy.push({1: 3}, first_id)
            assert haproxy.read_ack() == first_id
    assert cluster.tables[COUNTERS, ""][key][0] == b"\5"


def test_agent_exits_if_port_in_use(agent: AgentRunner, cluster: MemoryCluster) -> None:
    """The agent must exit even if the cluster sends more changes than its queue can hold."""
    other = MemoryCluster()
    for number in range(2 * constants.QUEUED_CHANGES_MAX):
        other.write(COUNTERS._replace(name=f"t{number}"), {b"\0\0\0\1": b"\x01"})
    with pytest.raises(AgentError, match="in use"):
        AgentDriver(
            HaproxyAgent(other, HaproxyAgentOptions(f"127.0.0.1:{agent.port}")),
            ProgressPrinter(io.StringIO(), interval_s=1.0),
        ).run()
    other.join()


CLIENTS = [f"127.0.1.{n}" for n in range(1, 13)]


@requires("haproxy")
def test_clients_of_drained_server_are_reassigned(tmp_path: Path) -> None:
    with ExitStack() as stack:
        endpoints = stack.enter_context(in_process_cluster()).endpoints
        backends, ports = create_backend_servers(tmp_path, 3)
        agent = stack.enter_context(AgentRunner(ClientStickTableCluster(Client(endpoints), 10.0)))
        balancers = [LoadBalancer(tmp_path, name, agent.port, STICKY_CONFIG, ports) for name in ("lb1", "lb2")]
        for process in (backends, *balancers):
            stack.callback(process.stop)
            process.start()
        wait_until(lambda: agent.metrics.load_balancers == 2, "both load balancers are connected")
        before = {client: balancers[0].get(client)[1] for client in CLIENTS}
        wait_until(lambda: len(balancers[1].table("app")) == len(CLIENTS), "the second load balancer has all entries")
        for process in balancers:
            process.run_command("set server app/s2 state drain")
        client = stack.enter_context(Client(endpoints))
        # The agent passes entries to the other load balancer before they are committed.
        wait_until(
            lambda: client.sticks.tables() and len({entry.key for entry in client.sticks.list("app")}) == len(CLIENTS),
            "the cluster has all entries",
        )
        assert client.sticks.clear("app", server="s2").cleared == 4

        def is_drained() -> bool:
            return not any(
                entry.get("server_key") == "s2" for process in balancers for entry in process.table("app").values()
            )

        wait_until(is_drained, "both load balancers have dropped the drained server's clients")
        after = {address: balancers[1].get(address)[1] for address in CLIENTS}
        assert {address for address in CLIENTS if after[address] != before[address]} == {
            address for address in CLIENTS if before[address] == "s2"
        }
        assert "s2" not in after.values()
