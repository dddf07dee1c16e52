"""Clusters for the benchmarks: Rocinante from this or another source tree, and Debian's etcd and Redis as baselines.

Each system runs with its own defaults on the loopback interface. Nodes are numbered from 0."""

from __future__ import annotations

import platform
import shutil
import time
from abc import abstractmethod
from pathlib import Path
from typing import Any, Final

import httpx
import redis

from rocinante.net.tls import TlsFiles
from rocinante.tools.bench.clusters import check_alive, kill_processes
from rocinante.tools.bench.worker_pool import ChildProcessContext, wait_until
from rocinante.tools.dev.process import ChildProcess
from tests.support.cluster import Cluster
from tests.support.ports import HOST, free_ports
from tests.support.transports import TRANSPORTS

STOP_TIMEOUT_S: Final = 600.0


def process_cpu_s(pid: int) -> float:
    """Returns the CPU time used by a process, read from the kernel's per-process CPU clock."""
    return time.clock_gettime((~pid << 3) | 2)


class BenchmarkCluster(ChildProcessContext):
    """A cluster under test. The context manager starts the nodes, waits until they agree on a leader, and kills them on
    exit."""

    name: str

    @abstractmethod
    def endpoints(self) -> list[str]:
        """Returns the gRPC endpoint of each node as IP:PORT."""

    @abstractmethod
    def leader(self) -> int | None:
        """Returns the index of the leader, or None unless all nodes agree on it."""

    @abstractmethod
    def pids(self) -> list[int]:
        """Returns the process IDs of the running nodes."""

    @abstractmethod
    def kill(self, node: int) -> None: ...

    @abstractmethod
    def stop_node(self, node: int) -> None:
        """Stops a node gracefully, as a service manager would, and waits for it to exit."""

    @abstractmethod
    def start(self, node: int) -> None:
        """Starts a node without waiting for it to become ready."""

    def wait_for_leader(self) -> int:
        leader: list[int | None] = [None]

        def has_leader() -> bool:
            leader[:] = [self.leader()]
            return leader[0] is not None

        wait_until(has_leader, f"{self.name} has a leader")
        assert leader[0] is not None
        return leader[0]

    def endpoint(self, target: str) -> str:
        """Returns the IP:PORT of the `leader` or of a `follower`."""
        leader = self.wait_for_leader()
        return self.endpoints()[leader if target == "leader" else leader - 1]

    def total_cpu_s(self) -> float:
        """Returns the total CPU time used by all nodes."""
        return sum(map(process_cpu_s, self.pids()))


class RocinanteCluster(BenchmarkCluster):
    """A Rocinante cluster. `options` are cluster YAML settings, and `tree` is the source tree to run (default: this
    one)."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        name: str = "rocinante",
        tree: Path | None = None,
        transport: str | None = None,
        **options: object,
    ) -> None:
        environment = {"PYTHONPATH": str(tree.resolve()), "PYTHONSAFEPATH": "1"} if tree else {}
        if transport is not None:
            environment |= TRANSPORTS[transport].environment
            options |= TRANSPORTS[transport].options
        self.name, self.cluster = name, Cluster(directory, nodes, environment=environment, **options)

    def start_processes(self) -> None:
        self.cluster.start()
        self.wait_for_leader()

    def close(self) -> None:
        self.cluster.close()

    def endpoints(self) -> list[str]:
        return self.cluster.endpoints()

    def leader(self) -> int | None:
        statuses = self.cluster.statuses()
        all_have_leader = len(statuses) == len(self.cluster.nodes) and all(
            status["leader"] for status in statuses.values()
        )
        leader = self.cluster.leader() if all_have_leader else None
        return None if leader is None else leader - 1

    def pids(self) -> list[int]:
        return [self.cluster.pid(number) for number in self.cluster.running()]

    def kill(self, node: int) -> None:
        self.cluster.kill(node + 1)

    def stop_node(self, node: int) -> None:
        if status := self.cluster.stop(node + 1, STOP_TIMEOUT_S):
            raise RuntimeError(f"node{node + 1} exited with status {status}")

    def start(self, node: int) -> None:
        self.cluster.start(node + 1, wait=False)


class EtcdCluster(BenchmarkCluster):
    """An etcd cluster. `options` are passed to each member on the command line."""

    name = "etcd"

    def __init__(self, directory: Path, nodes: int = 3, *options: str) -> None:
        directory.mkdir(parents=True)
        ports = free_ports(2 * nodes)
        urls = [f"http://{HOST}:{port}" for port in ports]
        names = [f"etcd{number}" for number in range(1, nodes + 1)]
        initial_cluster = ",".join(f"{name}={url}" for name, url in zip(names, urls[nodes:], strict=True))
        self._endpoints = [f"{HOST}:{port}" for port in ports[:nodes]]
        self._http = httpx.Client(timeout=2, trust_env=False)
        self._children = [
            ChildProcess(
                name,
                [
                    "-i", f"ETCD_UNSUPPORTED_ARCH={_go_architecture()}", shutil.which("etcd") or "etcd",
                    f"--name={name}", f"--data-dir={directory / name}", "--logger=zap", "--log-level=warn",
                    f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
                    f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
                    f"--initial-cluster={initial_cluster}", "--initial-cluster-state=new", *options,
                ],
                directory / f"{name}.log",
                shutil.which("env") or "env",
            )
            for name, client, peer in zip(names, urls, urls[nodes:], strict=False)
        ]  # fmt: skip

    def start_processes(self) -> None:
        for child in self._children:
            child.start()
        self.wait_for_leader()

    def close(self) -> None:
        kill_processes(*self._children)
        self._http.close()

    def endpoints(self) -> list[str]:
        return self._endpoints

    def leader(self) -> int | None:
        statuses = list(map(self._fetch_status, self._endpoints))
        member_ids = [status.get("header", {}).get("member_id") for status in statuses]
        leaders = {status.get("leader") for status in statuses}
        leader = leaders.pop()
        return member_ids.index(leader) if not leaders and leader in member_ids and leader else None

    def _fetch_status(self, endpoint: str) -> dict[str, Any]:
        """Returns a member's status from etcd's JSON gateway, or an empty dict if it does not respond."""
        try:
            response = self._http.post(f"http://{endpoint}/v3/maintenance/status", json={})
            status: dict[str, Any] = response.json() if response.is_success else {}
        except (httpx.HTTPError, ValueError):
            return {}
        return status

    def pids(self) -> list[int]:
        return [child.pid for child in self._children if child.alive]

    def kill(self, node: int) -> None:
        self._children[node].kill()

    def stop_node(self, node: int) -> None:
        self._children[node].terminate()
        if not self._children[node].wait(STOP_TIMEOUT_S):
            raise RuntimeError(f"etcd did not exit within {STOP_TIMEOUT_S:.0f} s")

    def start(self, node: int) -> None:
        self._children[node].start()


class RedisCluster(ChildProcessContext):
    """A Redis primary and its replicas. Each syncs every change before responding, as Rocinante nodes do with their
    log. With `tls`, they replicate over `tls_ports`, which also accept clients."""

    name = "redis"

    def __init__(self, directory: Path, nodes: int = 3, tls: TlsFiles | None = None) -> None:
        self.ports = free_ports(nodes)
        self.tls_ports = free_ports(nodes) if tls else []
        self._tls = tls
        self._clients = [redis.Redis(HOST, port) for port in self.ports]
        self._children = [self._create_process(directory / f"redis{number}", number) for number in range(nodes)]

    def _create_process(self, directory: Path, number: int) -> ChildProcess:
        directory.mkdir(parents=True)
        command = ["--port", str(self.ports[number]), "--bind", HOST, "--dir", str(directory), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
        if tls := self._tls:
            command += ["--tls-port", str(self.tls_ports[number]), "--tls-ca-cert-file", str(tls.authority)]
            command += ["--tls-cert-file", str(tls.certificate), "--tls-key-file", str(tls.key)]
            command += ["--tls-replication", "yes", "--tls-auth-clients", "no"]
        if number:
            command += ["--replicaof", HOST, str((self.tls_ports or self.ports)[0])]
        return ChildProcess(directory.name, command, directory / "log", shutil.which("redis-server") or "redis-server")

    def start_processes(self) -> None:
        for child in self._children:
            child.start()
        wait_until(self._replicas_online, "all Redis replicas are online")

    def _replicas_online(self) -> bool:
        for child in self._children:
            check_alive(child)
        try:
            info: Any = self._clients[0].info("replication")
        except redis.ConnectionError:
            return False
        return all(info.get(f"slave{index}", {}).get("state") == "online" for index in range(len(self.ports) - 1))

    def close(self) -> None:
        for client in self._clients:
            client.close()
        kill_processes(*self._children)

    def pids(self) -> list[int]:
        return [child.pid for child in self._children]

    def disable_log_rewrites(self) -> None:
        """Lets the append-only files grow, because their compaction delays requests."""
        for client in self._clients:
            client.config_set("auto-aof-rewrite-percentage", "0")

    def key_counts(self) -> list[Any]:
        """Returns the number of keys on each node."""
        return [client.dbsize() for client in self._clients]

    def clear(self) -> None:
        """Deletes all keys and waits until the replicas are empty too."""
        self._clients[0].flushall()
        wait_until(lambda: not any(self.key_counts()), "Redis is empty")


def _go_architecture() -> str:
    """Returns Go's name for the CPU architecture of this host."""
    return {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
