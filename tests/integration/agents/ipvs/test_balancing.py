"""`rocinante agent ipvs --services` with a real node, and models of the kernel and of keepalived."""

import os
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from rocinante.agents.ipvs import host_setup
from rocinante.agents.ipvs.kernel_state import IpvsKernel
from rocinante.agents.ipvs.record_conversion import entries_to_records
from rocinante.agents.ipvs.sync_protocol import decode_datagram
from rocinante.client import Client
from rocinante.flows.key import zone_for_group
from rocinante.flows.value import unpack_record
from tests.integration.cli.runner import RunCli, cli
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.ipvs_agent import read_status, run_agent_process
from tests.support.ipvs_keepalived import format_kernel_services
from tests.support.ipvs_kernel import FakeKernel, build_datagram, connection, template
from tests.support.polling import wait_until
from tests.support.tools import requires

__all__ = ["cli"]
SERVICES = """
services:
  web: {cookie: route, issued: true, backends: [127.0.0.1:8000]}
  broker:
    protocol: tcp
    listen: [192.0.2.1:1883, "[2001:db8::1]:1883"]
    backends: [10.1.0.21:1883, 10.1.0.22:1883, "[2001:db8:1::21]:1883"]
  dns: {protocol: udp, listen: 192.0.2.1:53, check: false, backends: [10.1.0.21:53]}
"""


def generate(cli: RunCli, directory: Path, services: str, *options: str) -> str:
    (path := directory / "services.yaml").write_text(services)
    result = cli("agent", "ipvs", "config", "--services", str(path), "--state-dir", str(directory), *options)
    assert result.status == 0, result
    return result.text


@requires("keepalived")
@pytest.mark.parametrize("method", ["nat", "dr", "tun"])
def test_keepalived_accepts_generated_configuration(cli: RunCli, tmp_path: Path, method: str) -> None:
    text = generate(cli, tmp_path, SERVICES, "--method", method)
    assert text.count("virtual_server") == 5
    (config := tmp_path / "keepalived.conf").write_text(text)
    result = subprocess.run(["keepalived", "--config-test", "--use-file", config], capture_output=True, check=False)
    assert result.stderr == b""
    assert result.returncode == 0


@pytest.mark.parametrize("setting", ["extraPorts: [54]", "proxyProtocol: true", "balance: connection"])
def test_config_refuses_what_the_agent_refuses(cli: RunCli, tmp_path: Path, setting: str) -> None:
    (path := tmp_path / "services.yaml").write_text(SERVICES.replace("protocol: tcp", f"protocol: tcp\n    {setting}"))
    result = cli("agent", "ipvs", "config", "--services", str(path))
    assert result.status == 2
    assert setting.partition(":")[0] in result.err


def test_config_needs_no_access_to_state_directory(
    cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The unit makes the directory private. Root can read it regardless, so the test simulates the denial."""
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path) != tmp_path and access(path, mode))
    assert str(tmp_path) in generate(cli, tmp_path, SERVICES)


def test_setup_changes_expiry_only_with_services(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_setup, "_run", lambda *_, **__: "")
    with closing(FakeKernel(tmp_path)) as kernel:
        ipvs: IpvsKernel = kernel.ipvs
        kernel.set_sysctl("expire_quiescent_template", "1")
        for has_services in (False, True):
            list(host_setup.set_up_director(ipvs, "root", has_services=has_services))
            assert ipvs.is_enabled("expire_nodest_conn") is has_services
            assert ipvs.is_enabled("expire_quiescent_template") is not has_services


@pytest.mark.slow
def test_director_confirms_counts_and_ends_connections(cli: RunCli, tmp_path: Path) -> None:
    with ExitStack() as stack:
        ports = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024)).getsockname()[1] for _ in "ab"
        ]
        drained, other = (f"127.0.0.1:{port}" for port in ports)
        services = f"services:\n  app: {{protocol: tcp, listen: 127.0.0.1:80, backends: [{drained}, {other}]}}\n"
        config = generate(cli, tmp_path, services)
        cluster = stack.enter_context(Cluster(tmp_path / "nodes", nodes=1))
        cluster.start()
        client = stack.enter_context(Client(cluster.endpoint(1)))
        kernel = stack.enter_context(closing(FakeKernel(tmp_path / "proc")))
        kernel.set_sysctl("expire_nodest_conn", "1")
        kernel.set_sysctl("expire_quiescent_template", "0")
        kernel.remove_services()
        options = "--services", str(tmp_path / "services.yaml"), "--state-dir", str(tmp_path)
        stack.enter_context(run_agent_process(kernel.ipvs, cluster.endpoint(1), *options))

        def describe() -> str:
            return f"{client.backends.list()} {read_status(kernel.ipvs)} {(kernel.ipvs.proc / 'log').read_text()}"

        def run_keepalived_until(condition: Callable[[], object]) -> None:
            def poll() -> object:
                kernel.set_services(format_kernel_services(config, {"127.0.0.1": (1, 0)}))
                return condition()

            wait_until(poll, describe)

        def has_status(**expected: object) -> bool:
            found = [backend for service in client.backends.list("", drained) for backend in service.backends]
            return any(all(getattr(item, name) == value for name, value in expected.items()) for item in found)

        def list_balancers() -> list[tuple[object, ...]]:
            balancers = (item for service in client.backends.check_failover().services for item in service.balancers)
            return [(item.kind, item.state, item.connections) for item in balancers]

        wait_until(lambda: "tcp 127.0.0.1:80 of app is missing" in str(read_status(kernel.ipvs)), describe)
        wait_until(lambda: list_balancers() == [("director", "degraded", None)], describe)
        run_keepalived_until(lambda: has_status(gets_new_sessions=True))
        run_keepalived_until(lambda: list_balancers() == [("director", "active", 2)])
        endpoints = {"virtual": "127.0.0.1", "server": "127.0.0.1", "server_port": ports[0]}
        kernel.open_connections(opened := connection(**endpoints), template(**endpoints))

        client.backends.set_state(drained, "draining")
        wait_until(lambda: "has the weight 1 instead of 0" in str(read_status(kernel.ipvs)), describe)
        assert has_status(connections=None, safe_to_stop=False)
        run_keepalived_until(lambda: has_status(connections=1, sessions=1, safe_to_stop=False))

        # The connection of a lost director counts until this one ends its record.
        copy = connection(1, **endpoints)
        entries = decode_datagram(build_datagram([copy]))
        (pair,) = entries_to_records(entries, zone_for_group("ipvs"), round(1000 * time.time()), 60)
        client.flows.put([unpack_record(*pair)])
        wait_until(lambda: kernel.table.get(copy), describe)

        client.backends.set_state(drained, "disabled")
        run_keepalived_until(lambda: has_status(connections=0, safe_to_stop=True))
        wait_until(lambda: kernel.table.get(opened) is None, describe)


class Site:
    """A director with default settings, and its only backend."""

    def __init__(self, stack: ExitStack, cli: RunCli, directory: Path, endpoint: str) -> None:
        directory.mkdir()
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        self.port = self.listener.getsockname()[1]
        services = f"services:\n  app: {{protocol: tcp, listen: 127.0.0.1:80, backends: [127.0.0.1:{self.port}]}}\n"
        self._config = generate(cli, directory, services)
        self._kernel = stack.enter_context(closing(FakeKernel(directory / "proc")))
        self._kernel.set_sysctl("expire_nodest_conn", "1")
        self._kernel.set_sysctl("expire_quiescent_template", "0")
        options = "--services", str(directory / "services.yaml"), "--state-dir", str(directory)
        stack.enter_context(run_agent_process(self._kernel.ipvs, endpoint, *options))

    def observe(self) -> tuple[bool, str, list[int]]:
        """Runs keepalived, and returns the agent's readiness, the text of the fault file, and the weights."""
        self._kernel.set_services(format_kernel_services(self._config, {}))
        ipvs, fault = self._kernel.ipvs, ""
        with suppress(FileNotFoundError):
            fault = (ipvs.proc / "control.fault").read_text().strip()
        weights = [load.weight for load in ipvs.read_services().loads.values()]
        return read_status(ipvs).get("ready", False), fault, weights


@pytest.mark.extended
def test_director_without_backend_gives_up_its_addresses_while_another_site_can_serve(
    cli: RunCli, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        datacenters = stack.enter_context(Datacenters(tmp_path / "nodes", nodes=1))
        datacenters.start()
        datacenters.wait_links()
        first, second = (Site(stack, cli, tmp_path / name, datacenters[name].endpoint(1)) for name in datacenters)
        serving = True, "", [1]

        def wait_for(*expected: object) -> None:
            def observe() -> tuple[object, ...]:
                return first.observe(), second.observe()

            wait_until(lambda: observe() == expected, lambda: str(observe()))

        wait_for(serving, serving)
        first.listener.close()
        wait_for((False, "app has no usable backend here, and dc2 can serve its clients", [1]), serving)
        second.listener.close()
        wait_for(serving, serving)
        stack.enter_context(socket.create_server(("127.0.0.1", first.port), backlog=1024))
        wait_for(serving, (False, "app has no usable backend here, and dc1 can serve its clients", [1]))
        datacenters["dc2"].kill(1)
        wait_until(lambda: not second.observe()[1], "a director without its cluster keeps its addresses")
