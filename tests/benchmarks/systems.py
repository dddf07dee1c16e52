"""Clusters for the benchmarks: Rocinante from this or another source tree, and Debian's etcd and Redis as baselines.

Each system runs with its own defaults on the loopback interface."""

import platform
import shutil
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import grpc
import redis
import yaml

from rocinante.client import Client
from rocinante.net.tls import TlsFiles
from rocinante.pb.etcd.rpc_pb2 import StatusRequest, StatusResponse
from rocinante.server.auth.policy import hash_token
from rocinante.tools.bench.clusters import BenchmarkCluster, LocalCluster, RedisServer
from rocinante.tools.bench.constants import BENCH_WRITE_TIMEOUT_S
from rocinante.tools.bench.stats import NodeRestClient
from rocinante.tools.bench.worker_pool import wait_until
from rocinante.tools.dev.process import ChildProcess
from tests.support.ca import CertificateAuthority
from tests.support.ports import HOST, free_port, free_ports
from tests.support.rpc import RawRpcClient
from tests.support.transports import TRANSPORTS

TOKEN: Final = "a-token-that-only-this-measurement-has"
FLOWS_TOKEN: Final = "the-token-with-flows-write-00000"
SERVICE_TOKEN: Final = "the-token-with-sessions-write-00"


def create_tls_files(directory: Path) -> TlsFiles:
    """Creates a CA and a certificate for all nodes."""
    directory.mkdir(parents=True, exist_ok=True)
    return CertificateAuthority(directory).files()


def _write_access_files(directory: Path, services: Sequence[str]) -> dict[str, str]:
    """Writes the nodes' token and the access file, and returns their settings."""
    token_file, access_file = directory / "token", directory / "access.yaml"
    token_file.touch(mode=0o600)
    token_file.write_text(TOKEN)
    permissions = {TOKEN: "admin", FLOWS_TOKEN: "flows: write"}
    if services:
        permissions[SERVICE_TOKEN] = [f"sessions: write {name}" for name in services]
    callers = [{"name": token[:24], "token": hash_token(token), "may": may} for token, may in permissions.items()]
    access_file.write_text(yaml.safe_dump({"callers": callers}))
    return {"tokenFile": str(token_file), "accessFile": str(access_file)}


class RocinanteCluster(LocalCluster):
    """Runs the source tree `tree` (default: this one) with one of `TRANSPORTS`, on ports that other tests avoid.

    With `tls`, the nodes also require tokens. SERVICE_TOKEN may write the sessions of `services`."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        name: str = "rocinante",
        tree: Path | None = None,
        transport: str | None = None,
        tls: TlsFiles | None = None,
        services: Sequence[str] = (),
        **settings: Any,
    ) -> None:
        environment = {"PYTHONPATH": str(tree.resolve()), "PYTHONSAFEPATH": "1"} if tree else {}
        if transport is not None:
            environment |= TRANSPORTS[transport].environment
            settings |= TRANSPORTS[transport].options
        directory.mkdir(parents=True, exist_ok=True)
        self.client_options: dict[str, Any] = {"cacert": tls.authority, "token": TOKEN} if tls else {}
        if tls:
            settings["tls"] = {name: str(path) for name, path in asdict(tls).items()}
            settings["auth"] = settings.get("auth", {}) | _write_access_files(directory, services)
        super().__init__(directory, nodes, find_port=free_port, **settings)
        self.name = name
        self.rpc = RawRpcClient(tls.authority, TOKEN) if tls else RawRpcClient()
        if tls:
            self.rest = NodeRestClient(TlsFiles(tls.authority), TOKEN)
            self.client.close()
            self.client = Client(self.endpoints(), timeout_s=BENCH_WRITE_TIMEOUT_S, **self.client_options)
        for child in self.children:
            child.environment = environment

    def close(self) -> None:
        self.rpc.close()
        super().close()


class EtcdCluster(BenchmarkCluster):
    """An etcd cluster. `options` are passed to each member on the command line."""

    name = "etcd"

    def __init__(self, directory: Path, nodes: int = 3, *options: str, tls: TlsFiles | None = None) -> None:
        directory.mkdir(parents=True)
        ports = free_ports(2 * nodes)
        urls = [f"{'https' if tls else 'http'}://{HOST}:{port}" for port in ports]
        if tls:
            files = {"cert": tls.certificate, "key": tls.key, "peer-cert": tls.certificate, "peer-key": tls.key}
            options += tuple(
                f"--{name}-file={path}" for name, path in (files | {"peer-trusted-ca": tls.authority}).items()
            )
        names = [f"etcd{number}" for number in range(1, nodes + 1)]
        initial_cluster = ",".join(f"{name}={url}" for name, url in zip(names, urls[nodes:], strict=True))
        self._endpoints = [f"{HOST}:{port}" for port in ports[:nodes]]
        self.rpc = RawRpcClient(tls.authority if tls else None)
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
        self.rpc.close()

    def endpoints(self) -> list[str]:
        return list(self._endpoints)

    def find_leader(self) -> int | None:
        method = "/etcdserverpb.Maintenance/Status"
        try:
            statuses = {
                node: self.rpc.call(self._endpoints[node], method, StatusRequest(), StatusResponse)
                for node in self.list_running()
            }
        except grpc.RpcError:
            return None
        nodes = {status.header.member_id: node for node, status in statuses.items()}
        leaders = {status.leader for status in statuses.values()}
        return nodes.get(leaders.pop()) if len(leaders) == 1 else None


class RedisCluster(BenchmarkCluster):
    """A Redis primary and its replicas. Each syncs every change before responding, as Rocinante nodes do with their
    log. With `tls`, they replicate over `tls_ports`, which also accept clients."""

    name = "redis"

    def __init__(self, directory: Path, nodes: int = 3, tls: TlsFiles | None = None) -> None:
        self.ports = free_ports(nodes)
        self.tls_ports = free_ports(nodes) if tls else []
        self.tls = tls
        self._clients = [redis.Redis(HOST, port) for port in self.ports]
        self.children = [self._create_process(directory / f"redis{number}", number) for number in range(nodes)]

    def _create_process(self, directory: Path, number: int) -> ChildProcess:
        directory.mkdir(parents=True)
        command = ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
        if tls := self.tls:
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
