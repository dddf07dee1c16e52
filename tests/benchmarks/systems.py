"""Clusters for the benchmarks: Rocinante from this or another source tree, and Debian's etcd and Redis as baselines.

Each system runs with its own defaults on the loopback interface."""

from __future__ import annotations

import platform
import shutil
from pathlib import Path
from typing import Any

import httpx
import redis

from rocinante.net.tls import TlsFiles
from rocinante.tools.bench.clusters import BenchmarkCluster, LocalCluster, RedisServer
from rocinante.tools.bench.worker_pool import wait_until
from rocinante.tools.dev.process import ChildProcess
from tests.support.ports import HOST, free_port, free_ports
from tests.support.transports import TRANSPORTS


class RocinanteCluster(LocalCluster):
    """Runs the source tree `tree` (default: this one) with one of `TRANSPORTS`, on ports that other tests avoid."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        name: str = "rocinante",
        tree: Path | None = None,
        transport: str | None = None,
        **settings: Any,
    ) -> None:
        environment = {"PYTHONPATH": str(tree.resolve()), "PYTHONSAFEPATH": "1"} if tree else {}
        if transport is not None:
            environment |= TRANSPORTS[transport].environment
            settings |= TRANSPORTS[transport].options
        directory.mkdir(parents=True, exist_ok=True)
        super().__init__(directory, nodes, find_port=free_port, **settings)
        self.name = name
        for child in self.children:
            child.environment = environment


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
        self.children = [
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

    def close(self) -> None:
        super().close()
        self._http.close()

    def endpoints(self) -> list[str]:
        return list(self._endpoints)

    def find_leader(self) -> int | None:
        statuses = {node: self._fetch_status(self._endpoints[node]) for node in self.list_running()}
        nodes = {status["header"]["member_id"]: node for node, status in statuses.items() if status}
        leaders = {status.get("leader") for status in statuses.values()}
        return nodes.get(leaders.pop()) if len(leaders) == 1 else None

    def _fetch_status(self, endpoint: str) -> dict[str, Any]:
        """Returns a member's status from etcd's JSON gateway, or an empty dict if it does not respond."""
        try:
            response = self._http.post(f"http://{endpoint}/v3/maintenance/status", json={})
            status: dict[str, Any] = response.json() if response.is_success else {}
        except (httpx.HTTPError, ValueError):
            return {}
        return status


class RedisCluster(BenchmarkCluster):
    """A Redis primary and its replicas. Each syncs every change before responding, as Rocinante nodes do with their
    log. With `tls`, they replicate over `tls_ports`, which also accept clients."""

    name = "redis"

    def __init__(self, directory: Path, nodes: int = 3, tls: TlsFiles | None = None) -> None:
        self.ports = free_ports(nodes)
        self.tls_ports = free_ports(nodes) if tls else []
        self._tls = tls
        self._clients = [redis.Redis(HOST, port) for port in self.ports]
        self.children = [self._create_process(directory / f"redis{number}", number) for number in range(nodes)]

    def _create_process(self, directory: Path, number: int) -> ChildProcess:
        directory.mkdir(parents=True)
        command = ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
        if tls := self._tls:
            command += ["--tls-port", str(self.tls_ports[number]), "--tls-ca-cert-file", str(tls.authority)]
            command += ["--tls-cert-file", str(tls.certificate), "--tls-key-file", str(tls.key)]
            command += ["--tls-replication", "yes", "--tls-auth-clients", "no"]
        if number:
            command += ["--replicaof", HOST, str((self.tls_ports or self.ports)[0])]
        return RedisServer(directory, self.ports[number], *command).child

    def endpoints(self) -> list[str]:
        return [f"{HOST}:{port}" for port in self.tls_ports or self.ports]

    def find_leader(self) -> int | None:
        try:
            info: Any = self._clients[0].info("replication")
        except redis.ConnectionError:
            return None
        states = (info.get(f"slave{index}", {}).get("state") for index in range(len(self.ports) - 1))
        return 0 if all(state == "online" for state in states) else None

    def close(self) -> None:
        for client in self._clients:
            client.close()
        super().close()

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
