"""Local clusters and helper processes for benchmarks.

A local cluster is used if the user specifies no cluster, and by benchmarks that kill nodes. Several local clusters can
be linked as datacenters.

    with LocalCluster(directory) as cluster:
        with Client(cluster.endpoints) as client: …
        cluster.kill("node2")

Each node is a child process that dies with this process, as in `rocinante dev`, and uses free ports below the ephemeral
range. Leaving the `with` block kills the nodes. They use the default configuration, except that the flow table is large
enough for every benchmark."""

from __future__ import annotations

import json
import random
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from http import HTTPStatus
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.client import Client
from rocinante.errors import Unavailable
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.limits import MIB
from rocinante.tools.bench.constants import (
    BENCH_FILL_TIMEOUT_S,
    BENCH_READY_TIMEOUT_S,
    BENCH_STOP_TIMEOUT_S,
    BENCH_TABLE_MAX,
)
from rocinante.tools.bench.stats import NodeRestClient
from rocinante.tools.bench.worker_pool import ChildProcessContext, wait_until
from rocinante.tools.dev.layout import ADDRESS, NodeLayout, next_free_port, write_config
from rocinante.tools.dev.process import ChildProcess

_PORT_RANGE: Final = range(20_000, 32_000)
_FLOW_BYTES_MAX: Final = 16 * 1024 * MIB
_REDIS_PROGRAM: Final = "redis-server"
_READY_POLL_S: Final = 0.005
_allocated_ports: Final[set[int]] = set()
"""Ports that `allocate_port` has already returned."""


def allocate_port() -> int:
    """Returns a free port that no earlier call has returned. The search starts at a random port, so that concurrent
    benchmarks do not collide."""
    return next_free_port(random.Random().choice(_PORT_RANGE), _allocated_ports)


class LocalCluster(ChildProcessContext):
    """A cluster of child processes on this host, used as a context manager.

    Starting it raises `Unavailable`, with the last line of the node's log, if a node fails to start."""

    def __init__(self, directory: Path, nodes: int = 3, *, datacenter: str = "dc1") -> None:
        self.datacenter = datacenter
        self.nodes = {
            f"node{n}": NodeLayout(n, allocate_port(), allocate_port(), directory, datacenter=datacenter)
            for n in range(1, nodes + 1)
        }
        self._children = {name: node.create_process() for name, node in self.nodes.items()}
        self.configure_links(())
        self._rest = NodeRestClient()
        self.client = Client(self.endpoints, timeout_s=BENCH_STOP_TIMEOUT_S)

    def configure_links(self, others: Iterable[LocalCluster]) -> None:
        """Writes the cluster configuration with links to the `others` datacenters. Must be called before the nodes
        start."""
        layouts = list(self.nodes.values())
        linked = {other.datacenter: [node.port for node in other.nodes.values()] for other in others}
        flows = {"max": BENCH_TABLE_MAX, "maxBytes": _FLOW_BYTES_MAX}
        write_config(layouts[0].directory, layouts, others=linked, flows=flows)

    def spawn_nodes(self) -> None:
        """Starts the node processes without waiting for them to become ready."""
        for child in self._children.values():
            if not child.alive:
                child.start()

    def start_processes(self) -> None:
        self.spawn_nodes()
        for name in self.nodes:
            self.wait_ready(name)

    def close(self) -> None:
        self.client.close()
        kill_processes(*self._children.values())

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(node.endpoint for node in self.nodes.values())

    def kill(self, name: str) -> None:
        """Kills the named node with SIGKILL."""
        self._children[name].kill()

    def stop_node(self, name: str) -> float:
        """Stops the named node gracefully and returns the shutdown time in seconds."""
        child, started_s = self._children[name], time.monotonic()
        child.terminate()
        if not child.wait(BENCH_STOP_TIMEOUT_S):
            raise Unavailable(f"{name} did not exit within {BENCH_STOP_TIMEOUT_S:g} s: {child.last_log_line()}")
        return time.monotonic() - started_s

    def start(self, name: str) -> None:
        self._children[name].start()

    def wait_ready(self, name: str) -> None:
        """Waits until the node's `/readyz` succeeds, which means that it has loaded its data and knows a leader."""
        self._wait_for_node(
            name, lambda: self._rest.get(self.nodes[name].rest_endpoint, "/readyz") is not None, "ready"
        )

    def wait_for_applied_index(self, name: str, index: int) -> None:
        self._wait_for_node(name, lambda: self.applied_index(name) >= index, f"at log index {index}")

    def _wait_for_node(self, name: str, condition: Callable[[], bool], description: str) -> None:
        """Polls until `condition` is true. Raises `Unavailable` immediately if the named node exits."""

        def check_node_condition() -> bool:
            check_alive(self._children[name])
            return condition()

        wait_until(check_node_condition, f"{name} is {description}")

    def status(self, name: str) -> dict[str, Any]:
        """Returns the node's `/v1/status` response, or an empty dict if the node does not respond."""
        document: dict[str, Any] = json.loads(self._rest.get(self.nodes[name].rest_endpoint, "/v1/status") or "{}")
        return document

    def applied_index(self, name: str) -> int:
        """Returns the node's applied log index, or -1 if the node does not respond."""
        return int(self.status(name).get("applied", -1))

    def wait_for_leader(self) -> str:
        """Waits until a node reports that it is the leader, and returns its name."""
        leaders: list[str] = []

        def has_leader() -> bool:
            leaders[:] = [name for name in self.nodes if self.status(name).get("role") == "leader"]
            return bool(leaders)

        wait_until(has_leader, "a leader is elected")
        return leaders[0]

    def wait_for_live_link(self, datacenter: str) -> None:
        """Waits until this cluster's replication link to `datacenter` has caught up and is streaming changes (state
        `live`)."""
        links: list[LinkView] = []

        def is_link_live() -> bool:
            links[:] = [link for link in self.client.links() if link.datacenter == datacenter]
            return any(link.state is LinkState.LIVE for link in links)

        description = f"{self.datacenter} has a live link to {datacenter}"
        wait_until(is_link_live, lambda: f"{description}: {links}", timeout_s=BENCH_FILL_TIMEOUT_S)


class ServiceProcess(ChildProcessContext):
    """A child process that runs a network service for a benchmark. By default, it is considered ready once its port
    accepts connections.

    `command` holds the arguments for `program`, which defaults to the current Python interpreter."""

    def __init__(
        self, directory: Path, name: str, command: Sequence[str], port: int = 0, program: str = sys.executable
    ) -> None:
        self.child, self.port = ChildProcess(name, command, directory / f"{name}.log", program), port

    @property
    def is_ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((ADDRESS, self.port)) == 0

    def start_processes(self) -> None:
        """Starts the process and waits until it is ready. Raises `Unavailable` if it exits or times out."""
        self.child.start()

        def check_ready() -> bool:
            check_alive(self.child)
            return self.is_ready

        wait_until(check_ready, lambda: f"{self.child.name} is ready: {self.child.last_log_line()}", _READY_POLL_S)

    def close(self) -> None:
        kill_processes(self.child)


class AgentProcess(ServiceProcess):
    """A `rocinante agent KIND` process connected to a local cluster. `options` are additional command-line options."""

    def __init__(self, directory: Path, kind: str, name: str, cluster: LocalCluster, *options: str) -> None:
        self._control = directory / f"{name}.control"
        command = ["-m", "rocinante.cli.main", "--cluster", ",".join(cluster.endpoints), "agent", kind, "--quiet"]
        super().__init__(directory, name, [*command, "--control", str(self._control), *options])

    @property
    def is_ready(self) -> bool:
        return self._query_control_socket("/ready")[0] == HTTPStatus.OK

    def read_metric(self, name: str) -> float:
        """Returns the named value from the agent's `/status` response, or 0 if the agent is not running."""
        status, metrics = self._query_control_socket("/status")
        return float(metrics[name]) if status == HTTPStatus.OK else 0.0

    def _query_control_socket(self, path: str) -> tuple[int, Any]:
        try:
            return send_control_request(self._control, "GET", path, BENCH_READY_TIMEOUT_S)
        except AgentError:
            return HTTPStatus.SERVICE_UNAVAILABLE, ""


class RedisServer(ServiceProcess):
    """A Redis server process with persistence disabled."""

    def __init__(self, directory: Path) -> None:
        port = allocate_port()
        command = ["--port", str(port), "--bind", ADDRESS, "--save", "", "--dir", str(directory)]
        super().__init__(directory, "redis", command, port, shutil.which(_REDIS_PROGRAM) or _REDIS_PROGRAM)

    @staticmethod
    def is_installed() -> bool:
        """Returns whether both redis-server and the Python Redis client are installed."""
        return shutil.which(_REDIS_PROGRAM) is not None and find_spec("redis") is not None


def create_datacenters(directory: Path, names: Sequence[str], *, nodes: int = 3) -> list[LocalCluster]:
    """Creates one local cluster per datacenter name and links them to each other, without starting them."""
    clusters = []
    for name in names:
        (directory / name).mkdir()
        clusters.append(LocalCluster(directory / name, nodes, datacenter=name))
    for cluster in clusters:
        cluster.configure_links(other for other in clusters if other is not cluster)
    return clusters


def kill_processes(*children: ChildProcess) -> None:
    """Kills those of the child processes that are still running."""
    for child in children:
        if child.alive:
            child.kill()


def check_alive(child: ChildProcess) -> None:
    """Raises `Unavailable`, with the last line of its log, if the child process has exited."""
    if child.poll() or not child.alive:
        raise Unavailable(f"{child.name} exited ({child.describe_exit()}): {child.last_log_line()}")
