"""Tests HAProxy in front of real nodes, with the configuration from docs/operations.md."""

import csv
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.net.secret import create_secret
from rocinante.net.tokens import read_client_token
from tests.integration.node.helpers import install_secret
from tests.support.cluster import Cluster
from tests.support.doc_examples import read_example
from tests.support.ports import free_ports
from tests.support.tools import requires

CHECK = "option httpchk GET /readyz"
ALL_SERVERS = {(proxy, f"node{number}") for proxy in ("rocinante", "rocinante-rest") for number in (1, 2, 3)}
pytestmark = [pytest.mark.slow, requires("haproxy")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("haproxy"), nodes=3) as cluster:
        install_secret(cluster, create_secret())
        cluster.start()
        cluster.wait_leader()
        yield cluster


def build_config(cluster: Cluster, grpc: int, rest: int) -> str:
    """Returns the documented configuration with this cluster's ports and a shorter check interval."""
    text = read_example("cluster/load-balancer.cfg")
    for number in (1, 2, 3):
        grpc_address, rest_address = cluster.endpoint(number), cluster.url(number).removeprefix("http://")
        check = f"port {rest_address.rpartition(':')[2]}"
        text = text.replace(f"10.1.0.1{number}:7400 port 7401", f"{grpc_address} {check}")
        text = text.replace(f"10.1.0.1{number}:7401", rest_address)
    assert "10.1." not in text
    text = text.replace("/etc/haproxy/rocinante-ca.crt", str(cluster.config.with_suffix(".secret")))
    text = text.replace("bind :7400", f"bind 127.0.0.1:{grpc}").replace("bind :7401", f"bind 127.0.0.1:{rest}")
    return text.replace("defaults\n", "defaults\n    default-server inter 500ms\n")


class HaproxyInstance:
    def __init__(self, control: Path, grpc: int, rest: int) -> None:
        self.grpc, self.rest = f"127.0.0.1:{grpc}", f"https://127.0.0.1:{rest}"
        self._control = control

    def healthy_servers(self) -> set[tuple[str, str]]:
        """Returns the (proxy, server) pairs that pass HAProxy's health checks."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self._control))
            connection.sendall(b"show stat\n")
            lines = connection.makefile().read().removeprefix("# ").splitlines()
        rows = list(csv.DictReader(lines))
        return {(row["pxname"], row["svname"]) for row in rows if row["status"] == "UP" and row["check_code"] == "200"}


@contextmanager
def run_haproxy(text: str, directory: Path, grpc: int, rest: int) -> Iterator[HaproxyInstance]:
    control, file = directory / "control", directory / "haproxy.cfg"
    file.write_text(f"global\n    stats socket {control}\n{text}\n")
    process = subprocess.Popen(["haproxy", "-db", "-f", str(file)])
    try:
        yield HaproxyInstance(control, grpc, rest)
    finally:
        process.terminate()
        process.wait(30)


@pytest.mark.parametrize("check", [CHECK, "option httpchk", "option httpchk /readyz"])
def test_haproxy_marks_only_ready_nodes_up(cluster: Cluster, tmp_path: Path, check: str) -> None:
    ports = free_ports(2)
    text = build_config(cluster, *ports)
    assert CHECK in text
    with run_haproxy(text.replace(CHECK, check), tmp_path, *ports) as proxy:

        def servers_are_up(expected: set[tuple[str, str]]) -> Callable[[], bool]:
            def is_reached() -> bool:
                try:
                    return proxy.healthy_servers() == expected
                except OSError:  # HAProxy is still starting.
                    return False

            return is_reached

        cluster.wait_until(servers_are_up(ALL_SERVERS), "all servers are up")
        with Client(proxy.grpc, token=read_client_token(cluster.config.with_suffix(".secret")), timeout_s=60) as client:
            client.kv.put("by", b"haproxy")
        options = {"timeout": 30, "verify": cluster.nodes[1].tls, "headers": cluster.nodes[1].headers}
        assert httpx.get(f"{proxy.rest}/v1/kv/by?raw", **options).content == b"haproxy"
        follower = cluster.wait_leader() % 3 + 1
        switch = f"https://127.0.0.1:{cluster.nodes[follower].rest}/v1/admin/grpc"
        httpx.post(switch, json={"enabled": False}, **options).raise_for_status()
        cluster.wait_until(
            servers_are_up({server for server in ALL_SERVERS if server[1] != f"node{follower}"}), "the follower is down"
        )
        httpx.post(switch, json={"enabled": True}, **options).raise_for_status()
        cluster.wait_until(servers_are_up(ALL_SERVERS), "all servers are up again")
