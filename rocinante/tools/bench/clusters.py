"""Local clusters and helper processes for benchmarks.

A local cluster is used if the user specifies no cluster, and by benchmarks that kill nodes. Several local clusters can
be linked as datacenters.

    with LocalCluster(directory) as cluster:
        with Client(cluster.endpoints()) as client: …
        cluster.kill(cluster.wait_for_leader())

Each node is a child process that dies with this process, as in `rocinante dev`, and uses free ports below the ephemeral
range. Leaving the `with` block kills the nodes. They use the default configuration, except that the flow table is large
enough for every benchmark."""

import json
import random
import shutil
import socket
import sys
import time
from abc import abstractmethod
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
    BENCH_WRITE_TIMEOUT_S,
)
from rocinante.tools.bench.stats import NodeRestClient
from rocinante.tools.bench.worker_pool import ChildProcessContext, wait_until
from rocinante.tools.dev.layout import ADDRESS, NodeLayout, next_free_port, write_config
from rocinante.tools.dev.process import ChildProcess, process_cpu_s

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


class BenchmarkCluster(ChildProcessContext):
    """A cluster of any system under test, whose nodes are child processes. They are numbered from 0.

    The context manager starts the nodes, waits until they agree on a leader, and kills them on exit. Each wait raises
    `Unavailable`, with the last line of the node's log, as soon as a node exits by itself."""

    name: str
    children: list[ChildProcess]

    @abstractmethod
    def endpoints(self) -> list[str]:
        """Returns the IP:PORT on which each node serves clients."""

    @abstractmethod
    def find_leader(self) -> int | None:
        """Returns the leader, or None unless all running nodes agree on it."""

    def spawn_nodes(self) -> None:
        """Starts the nodes that are not running, without waiting for them."""
        for child in self.children:
            if not child.alive:
                child.start()

    def start_processes(self) -> None:
        self.spawn_nodes()
        self.wait_for_leader()

    def close(self) -> None:
        kill_processes(*self.children)

    def start(self, node: int) -> None:
        self.children[node].start()

    def kill(self, node: int) -> None:
        self.children[node].kill()

    def stop_node(self, node: int) -> float:
        """Stops a node gracefully, as a service manager would, and returns the shutdown time in seconds."""
        child, started_s = self.children[node], time.monotonic()
        child.terminate()
        if not child.wait(BENCH_STOP_TIMEOUT_S):
            raise Unavailable(f"{child.name} did not exit within {BENCH_STOP_TIMEOUT_S:g} s: {child.last_log_line()}")
        return time.monotonic() - started_s

    def list_running(self) -> list[int]:
        return [node for node, child in enumerate(self.children) if child.alive]

    def pids(self) -> list[int]:
        """Returns the process IDs of the running nodes."""
        return [self.children[node].pid for node in self.list_running()]

    def total_cpu_s(self) -> float:
        return sum(map(process_cpu_s, self.pids()))

    def wait_until(self, condition: Callable[[], object], description: str) -> None:
        def check_condition() -> object:
            for node in self.list_running():
                check_alive(self.children[node])
            return condition()

        wait_until(check_condition, description)

    def wait_for_leader(self) -> int:
        leader: int | None = None

        def has_leader() -> bool:
            nonlocal leader
            leader = self.find_leader()
            return leader is not None

        self.wait_until(has_leader, f"{self.name} has a leader")
        assert leader is not None
        return leader

    def endpoint(self, role: str) -> str:
        """Returns the IP:PORT of the `leader` or of a `follower`."""
        leader = self.wait_for_leader()
        return self.endpoints()[leader if role == "leader" else leader - 1]


class LocalCluster(BenchmarkCluster):
    """A Rocinante cluster on this host. `settings` are sections of its configuration file."""

    name = "rocinante"

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        *,
        datacenter: str = "dc1",
        find_port: Callable[[], int] = allocate_port,
        **settings: Any,
    ) -> None:
        self.datacenter = datacenter
        self.nodes = [
            NodeLayout(number, find_port(), find_port(), directory, datacenter=datacenter)
            for number in range(1, nodes + 1)
        ]
        self.children = [node.create_process() for node in self.nodes]
        self.rest = NodeRestClient()
        self._settings: dict[str, Any] = {"flows": {"max": BENCH_TABLE_MAX, "maxBytes": _FLOW_BYTES_MAX}, **settings}
        self.configure_links(())
        self.client = Client(self.endpoints(), timeout_s=BENCH_WRITE_TIMEOUT_S)

    def configure_links(self, others: Iterable[LocalCluster]) -> None:
        """Writes the cluster configuration with links to the `others` datacenters. Must be called before the nodes
        start."""
        linked = {other.datacenter: [node.port for node in other.nodes] for other in others}
        write_config(self.nodes[0].directory, self.nodes, others=linked, **self._settings)

    def start_processes(self) -> None:
        super().start_processes()
        for node in self.list_running():
            self.wait_ready(node)

    def close(self) -> None:
        self.client.close()
        super().close()

    def endpoints(self) -> list[str]:
        return [node.endpoint for node in self.nodes]

    def find_leader(self) -> int | None:
        statuses = {node: self.status(node) for node in self.list_running()}
        terms = {status["term"] if status.get("leader") else None for status in statuses.values()}
        leaders = [node for node, status in statuses.items() if status.get("role") == "leader"]
        return leaders[0] if leaders and len(terms) == 1 else None

    def stop_node(self, node: int) -> float:
        child, seconds = self.children[node], super().stop_node(node)
        if child.exit_status:
            raise Unavailable(f"{child.name} failed to stop ({child.describe_exit()}): {child.last_log_line()}")
        return seconds

    def status(self, node: int) -> dict[str, Any]:
        """Returns the node's `/v1/status` response, or an empty dict if the node does not respond."""
        document: dict[str, Any] = json.loads(self.rest.get(self.nodes[node].rest_endpoint, "/v1/status") or "{}")
        return document

    def applied_index(self, node: int) -> int:
        """Returns the node's applied log index, or -1 if the node does not respond."""
        return int(self.status(node).get("applied", -1))

    def highest_term(self) -> int:
        return max(int(self.status(node).get("term", 0)) for node in self.list_running())

    def wait_ready(self, node: int) -> None:
        """Waits until the node's `/readyz` succeeds, which means that it has loaded its data and knows a leader."""
        layout = self.nodes[node]
        self.wait_until(lambda: self.rest.get(layout.rest_endpoint, "/readyz") is not None, f"{layout.name} is ready")

    def wait_for_applied_index(self, node: int, index: int) -> None:
        self.wait_until(lambda: self.applied_index(node) >= index, f"{self.nodes[node].name} is at log index {index}")

    def wait_until_applied(self) -> None:
        """Waits until all running nodes have applied what any of them has applied so far."""
        index = max(map(self.applied_index, self.list_running()))
        for node in self.list_running():
            self.wait_for_applied_index(node, index)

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
        command = ["-m", "rocinante.cli.main", "--cluster", ",".join(cluster.endpoints()), "agent", kind, "--quiet"]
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
    """A Redis server process. It persists nothing unless `options` say so."""

    def __init__(self, directory: Path, port: int, *options: str) -> None:
        command = ["--port", str(port), "--bind", ADDRESS, "--save", "", "--dir", str(directory), *options]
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
