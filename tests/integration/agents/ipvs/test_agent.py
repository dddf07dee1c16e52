"""The IPVS agent with real sockets and nodes, and a model of the kernel."""

import io
import json
import re
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from rocinante.agents import probe
from rocinante.agents.control_client import send_control_request
from rocinante.agents.ipvs import constants, sync_sockets
from rocinante.agents.ipvs.agent import DirectorGroupCluster, IpvsAgent
from rocinante.agents.ipvs.kernel_state import IpvsKernel
from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import AgentDriver
from rocinante.client import Client
from rocinante.flows.key import zone_for_group
from rocinante.net.tokens import TOKEN_ENV_VAR
from rocinante.tools.netns.network import NamespaceNetwork
from tests.integration.agents.sniffer_process import FlowServer
from tests.integration.auth.two_services import TwoServices
from tests.integration.cli.runner import RunCli, cli
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.ipvs_agent import read_status, run_agent_process
from tests.support.ipvs_kernel import (
    SERVER_A,
    SERVER_B,
    VIP,
    FakeKernel,
    KernelEntry,
    build_datagram,
    connection,
    template,
    udp_flow,
)
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.tools import requires

__all__ = ["cli"]
ENTRIES = (
    connection(),
    connection(client="2001:db8:c::2", virtual="2001:db8::1", server="2001:db8:1::21"),
    udp_flow(),
    template(),
    template(protocol=0, virtual="0.0.0.7", virtual_port=0, server=SERVER_B, server_port=0, mark=7),
)


class Director:
    """A fake kernel, and an agent in a thread that can be started and stopped."""

    def __init__(self, directory: Path) -> None:
        self.kernel, self.log = FakeKernel(directory), list[str]()
        self._thread: threading.Thread | None = None

    def start(self, endpoint: str, group: str = "ipvs") -> Director:
        cluster = DirectorGroupCluster(Client(endpoint), 1.0, zone_for_group(group))
        self.agent = IpvsAgent(cluster, self.kernel.ipvs, self.log.append)
        progress = ProgressPrinter(io.StringIO(), interval_s=0.1)
        self._driver = AgentDriver(self.agent, progress, self.kernel.ipvs.proc / "control")
        self._thread = threading.Thread(target=self._driver.run)
        self._thread.start()
        return self

    def stop(self) -> None:
        if self._thread is not None:
            self._driver.stop()
            self._thread.join()

    def close(self) -> None:
        self.stop()
        self.kernel.close()

    def get(self, path: str) -> tuple[int, str]:
        return send_control_request(self.kernel.ipvs.proc / "control", "GET", path, 30.0)

    def wait(self, **expected: object) -> Director:
        ipvs = self.kernel.ipvs
        wait_until(lambda: expected.items() <= read_status(ipvs).items(), lambda: f"{read_status(ipvs)} {self.log}")
        return self

    def has(self, *entries: KernelEntry) -> bool:
        return all((found := self.kernel.table.get(entry)) and found.server == entry.server for entry in entries)


NewDirector = Callable[[], Director]


@pytest.fixture
def new_director(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[NewDirector]:
    monkeypatch.setattr(sync_sockets.EntryInjector, "is_port_protected", lambda _: True)
    monkeypatch.setattr(constants, "KERNEL_CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(constants, "RESCAN_DELAY_S", 0.0)
    monkeypatch.setattr("rocinante.agents.ipvs.agent.TASK_POLL_S", 0.02)
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(Director(tmp_path_factory.mktemp("director"))))


def test_directors_of_one_group_share_entries(flow_server: FlowServer, new_director: NewDirector) -> None:
    first, second, stranger = (
        new_director().start(flow_server.endpoint, group).wait(healthy=True) for group in ("web", "web", "mail")
    )
    first.kernel.open_connections(*ENTRIES)
    second.wait(installed=len(ENTRIES))
    first.wait(waiting=0, local=len(ENTRIES), coverage=1.0)
    wait_until(lambda: second.has(*ENTRIES))
    assert first.kernel.table.received == stranger.kernel.table.received == []
    assert f"rocinante_ipvs_installed_total {len(ENTRIES)}.0" in second.get("/metrics")[1]
    for director in (first, second, stranger):
        director.stop()


@pytest.mark.slow
def test_rebooted_director_is_ready_only_with_whole_table(flow_server: FlowServer, new_director: NewDirector) -> None:
    """The backup daemon stalls and has a small buffer, so that it drops datagrams."""
    entries = [connection(number) for number in range(3_000)]
    first, rebooted = new_director(), new_director()
    first.kernel.open_connections(*entries)  # found by the scan
    first.start(flow_server.endpoint).wait(local=len(entries), waiting=0).stop()
    rebooted.kernel.backup.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
    rebooted.kernel.is_reading.clear()
    rebooted.start(flow_server.endpoint).wait(remote=len(entries), problem="installing the cluster's connections")
    wait_until(lambda: rebooted.kernel.ipvs.read_socket(rebooted.kernel.ipvs.backup_port).drops)
    assert (rebooted.get("/ready")[0], rebooted.agent.is_started) == (503, False)
    rebooted.kernel.is_reading.set()
    rebooted.wait(ready=True)
    assert rebooted.agent.is_started
    assert read_status(rebooted.kernel.ipvs)["resent"] > 0
    wait_until(lambda: rebooted.has(*entries))
    rebooted.stop()


def test_entries_are_sent_again_when_server_is_added(flow_server: FlowServer, new_director: NewDirector) -> None:
    first, second = new_director().start(flow_server.endpoint).wait(healthy=True), new_director()
    first.kernel.open_connections(template(), udp_flow(server=SERVER_B))
    first.wait(records=2).stop()
    second.kernel.set_servers()
    second.start(flow_server.endpoint).wait(installed=2, problem="the kernel has no virtual service with a real server")
    second.kernel.set_servers(SERVER_A)
    second.wait(installed=3, ready=True).stop()
    wait_until(lambda: [entry.key for entry in second.kernel.table.received[2:]] == [template().key])


@pytest.mark.slow
@pytest.mark.parametrize("virtual", [VIP, "127.0.0.1"], ids=["standby", "permanent address"])
def test_director_is_ready_after_keepalived_restart_only_with_own_entries(
    flow_server: FlowServer, new_director: NewDirector, virtual: str
) -> None:
    director = new_director()
    director.kernel.set_sysctl("expire_nodest_conn", "1")
    director.kernel.set_servers(SERVER_A, virtual=virtual)
    entries = [connection(number, virtual=virtual) for number in range(2_000)]
    director.kernel.open_connections(*entries)
    director.start(flow_server.endpoint).wait(healthy=True, records=len(entries))
    director.kernel.is_reading.clear()
    director.kernel.remove_services()
    director.wait(ready=False).kernel.set_servers(SERVER_A, virtual=virtual)
    director.wait(ready=False, problem="installing the cluster's connections")
    director.kernel.is_reading.set()
    director.wait(ready=True, installed=len(entries))
    wait_until(lambda: director.has(*entries))
    director.stop()


@pytest.mark.slow
@pytest.mark.parametrize("has_traffic", [False, True])
def test_agent_that_starts_in_outage_keeps_address_only_with_connections(
    new_director: NewDirector, has_traffic: bool
) -> None:
    director = new_director()
    director.kernel.set_servers(SERVER_A, virtual="127.0.0.1")
    if has_traffic:
        director.kernel.open_connections(connection())
    director.start(f"127.0.0.1:{free_ports(1)[0]}").wait(active=True, ready=has_traffic, healthy=False)
    assert director.get("/replicated")[0] == (503 if has_traffic else 200)
    director.stop()


def test_director_that_may_not_write_names_permission(new_director: NewDirector, monkeypatch) -> None:
    with TwoServices() as site:
        monkeypatch.setenv(TOKEN_ENV_VAR, site.get_token("flows: read"))
        monkeypatch.setattr(constants, "FINAL_FLUSH_S", 0.0)
        director = new_director().start(site.endpoint).wait(ready=True)
        director.kernel.open_connections(connection())
        assert "flows: write" in director.wait(ready=False, healthy=False).get("/ready")[1]
        director.stop()


def test_active_director_with_backup_only_is_not_ready(flow_server: FlowServer, new_director: NewDirector) -> None:
    director = new_director()
    director.kernel.set_servers(SERVER_A, virtual="127.0.0.1")
    director.start(flow_server.endpoint).wait(healthy=True).kernel.set_sysctl("backup_only", "1")
    assert "backup_only=1" in director.wait(ready=False, replicated=True).get("/ready")[1]
    director.stop()


def test_connections_of_unknown_service_are_logged_once(flow_server: FlowServer, new_director: NewDirector) -> None:
    first, second, stranger = (new_director() for _ in range(3))
    stranger.kernel.set_servers(SERVER_A, virtual="198.51.100.2")
    first.kernel.open_connections(connection(), template())
    first.start(flow_server.endpoint).wait(records=2)
    for director in (second, stranger):
        director.start(flow_server.endpoint).wait(healthy=True)
        for version in "01":  # makes sure that the agent has checked the kernel twice
            director.kernel.set_sysctl("sync_version", version)
            director.wait(healthy=version == "1")
    for director in (first, second, stranger):
        director.stop()
        assert sum(f"lacks ({VIP} port 80)" in line for line in director.log) == (director is stranger)


@pytest.mark.root
@requires("ip", "nft")
def test_foreign_address_is_not_local_with_nonlocal_bind() -> None:
    local = ["192.0.2.11", "192.0.2.12", "2001:db8::11", "2001:db8::12"]
    script = (
        "import ipaddress, sys; from rocinante.agents.ipvs.kernel_state import is_local_address; "
        "print(*(text for text in sys.argv[1:] if is_local_address(ipaddress.ip_address(text).packed)))"
    )
    with NamespaceNetwork() as network:
        network.add_bridges("lan")
        host = network.add_host("director", eth0=("lan", *(f"{address}/24" for address in local)))
        host.run("sysctl", "-qw", "net.ipv4.ip_nonlocal_bind=1", "net.ipv6.ip_nonlocal_bind=1")
        assert host.run(sys.executable, "-c", script, "192.0.2.1", "2001:db8::1", VIP, *local).split() == local


def test_malformed_datagrams_are_counted_and_logged_once(flow_server: FlowServer, new_director: NewDirector) -> None:
    director = new_director().start(flow_server.endpoint).wait(healthy=True)
    for datagram in (b"", b"\xff" * 100, build_datagram([connection(1)])[:-1], build_datagram([connection(state=3)])):
        director.kernel.send(datagram)
    director.kernel.open_connections(connection())
    director.wait(malformed=3, skipped=1, records=1, healthy=True).stop()
    assert sum("malformed" in line for line in director.log) == 1


def test_lost_reports_are_recovered_by_scan(
    flow_server: FlowServer, new_director: NewDirector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync_sockets, "RECEIVE_BUFFER_BYTES", 1)
    director = new_director().start(flow_server.endpoint).wait(healthy=True)
    with monkeypatch.context() as stalled:
        stalled.setattr(constants, "READ_DATAGRAMS_MAX", 0)
        director.kernel.open_connections(*map(connection, range(200)))
    director.wait(local=200, waiting=0).stop()
    assert any("net.core.rmem_max" in line for line in director.log)


def test_wrong_setting_is_named_and_missed_connections_are_found(
    flow_server: FlowServer, new_director: NewDirector
) -> None:
    director = new_director().start(flow_server.endpoint).wait(healthy=True)
    director.kernel.set_sysctl("sync_threshold", "3\t50")
    problem = 'the kernel does not report connections with few packets: run `sysctl net.ipv4.vs.sync_threshold="0 0"`'
    director.wait(ready=True, healthy=False, problem=problem)
    director.kernel.table.add(connection())
    director.kernel.write_dump()
    director.kernel.set_sysctl("sync_threshold", "0\t0")
    director.wait(healthy=True, records=1).stop()
    assert director.log.count(problem) == 1


@pytest.mark.slow
def test_unprotected_port_and_missing_backup_daemon_are_named(
    flow_server: FlowServer, new_director: NewDirector, monkeypatch: pytest.MonkeyPatch
) -> None:
    director = new_director()
    monkeypatch.undo()
    director.start(flow_server.endpoint).wait(ready=True, healthy=False)
    assert "every local user can send" in read_status(director.kernel.ipvs)["problem"]
    director.kernel.close()
    director.wait(ready=False)
    assert "backup sync daemon does not run" in director.get("/ready")[1]
    director.stop()


@pytest.mark.slow
def test_directors_catch_up_after_outage(
    tmp_path: Path, new_director: NewDirector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "PROBE_INTERVAL_S", 0.1)
    monkeypatch.setattr(probe, "PROBE_TIMEOUT_S", 1.0)
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.start()
        active, standby = new_director(), new_director()
        active.kernel.set_servers(SERVER_A, virtual="127.0.0.1")
        for director in (active, standby):
            director.start(cluster.endpoint(1)).wait(healthy=True)
        active.kernel.open_connections(connection(1))
        standby.wait(remote=1)
        cluster.kill(1)
        standby.kernel.open_connections(udp_flow(server=SERVER_B))
        standby.wait(ready=False, problem="the cluster does not respond", local=1)
        active.kernel.open_connections(connection(2), udp_flow())
        active.wait(ready=True, healthy=False, replicated=False, local=3)
        wait_until(lambda: read_status(active.kernel.ipvs)["coverage"] < 0.5)
        cluster.start()
        wait_until(lambda: standby.has(connection(1), connection(2), udp_flow()))
        with Client(cluster.endpoint(1)) as client:
            wait_until(lambda: [entry.record.backend.address[3] for entry in client.flows.list()] == [21] * 3)
        assert active.wait(healthy=True, replicated=True).kernel.table.received == []
        for director in (active, standby):
            director.stop()


@pytest.mark.slow
def test_late_write_from_other_datacenter_does_not_move_connection(tmp_path: Path, new_director: NewDirector) -> None:
    with Datacenters(tmp_path, nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        first, second = (new_director().start(datacenters[name].endpoint(1)).wait(healthy=True) for name in datacenters)
        first.kernel.open_connections(*ENTRIES)
        wait_until(lambda: second.has(*ENTRIES))
        first.stop()
        remote = datacenters.clients("dc1").flows
        (old,) = (entry.record for entry in remote.list(protocol="udp"))
        second.kernel.open_connections(udp_flow(server=SERVER_B))
        wait_until(lambda: remote.get(old).record.backend != old.backend)
        remote.put([old])  # as after an outage; the cluster raises its timestamp
        second.wait(stale=1)
        wait_until(lambda: remote.get(old).record.backend != old.backend)
        assert second.has(udp_flow(server=SERVER_B))
        second.stop()


@pytest.mark.slow
def test_commands_show_and_cut_connections(tmp_path: Path, cli: RunCli) -> None:
    with Cluster(tmp_path / "nodes", nodes=1) as cluster, closing(FakeKernel(tmp_path / "proc")) as kernel:
        cluster.start()

        def run(*arguments: str) -> str:
            result = cli("-c", cluster.endpoint(1), *arguments)
            assert result.status == 0, result
            return result.text

        with run_agent_process(kernel.ipvs, cluster.endpoint(1)) as process:
            run("agent", "ipvs", "ready", "--wait", "60", "--control", str(kernel.ipvs.proc / "control"))
            kernel.open_connections(*ENTRIES)
            wait_until(lambda: run("flow", "list", "--zone", "ipvs", "--count").strip() == str(len(ENTRIES)))
            assert "192.0.2.2:0  0.0.0.7:0" in run("flow", "list", "--backend", SERVER_B).replace("   ", "  ")
            assert f"{SERVER_A}:8080" in run("flow", "count", "--zone", "ipvs")
            wait_until(lambda: "ready" in run("agent", "list").replace("not ready", ""))
            (agent,) = json.loads(run("agent", "list", "-o", "json"))["agents"]
            assert (agent["kind"], agent["place"].partition(",")[0]) == ("ipvs", "group ipvs")
            assert run("flow", "cut", "--backend", SERVER_A, "--yes").strip() == "cut 3; 1 gateway is connected"
            wait_until(
                lambda: [bool(kernel.table.get(entry)) for entry in ENTRIES] == [False, True, False, False, True]
            )
            kernel.set_sysctl("sync_version", "0")
            alert = re.compile(r"agent ipvs on .* is not ready: the kernel uses an old sync protocol")
            wait_until(
                lambda: alert.search(" ".join(cli("-c", cluster.endpoint(1), "status").text.split())), poll_s=0.2
            )
            kernel.open_connections(connection(9))
            process.terminate()
            assert process.wait() == 0
            assert run("flow", "list", "--port", "10009", "--count").strip() == "1", "written before the exit"


def test_commands_name_fix_for_wrong_use(
    flow_server: FlowServer, cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(IpvsKernel, "is_loaded", False)
    for arguments, status, message in (
        (["--control", str(tmp_path / "control")], 1, "has not loaded IPVS: run `rocinante agent ipvs setup"),
        (["--group", "two words"], 2, "not a valid group name"),
        (["setup", "--user", "no-such-user"], 2, "no such user"),
    ):
        result = cli("-c", flow_server.endpoint, "agent", "ipvs", *arguments)
        assert (result.status, message in result.err) == (status, True), result


def test_director_reports_a_stale_watch(flow_server: FlowServer, new_director: NewDirector) -> None:
    director = new_director().start(flow_server.endpoint).wait(healthy=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("rocinante.client.lag_monitor.LagMonitor.problem", "stale")
        director.wait(ready=False, problem="stale")
    director.wait(healthy=True).stop()
