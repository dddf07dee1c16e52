"""A test cluster whose nodes have host names and get a new IP address on every start.

The names are defined in a file that each node and writer mounts over /etc/hosts in a private mount namespace, which
disappears with the process. Tests that use this module therefore require root."""

import ctypes
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Final, Self

from tests.support import forkserver
from tests.support.cluster import Cluster, NodeProcess

HOSTS_FILE_VARIABLE: Final = "TEST_HOSTS_FILE"
"""Environment variable with the path of the hosts file. It is read by `tests/support/forkserver.py`."""
_CLONE_NEWNS: Final = 0x00020000
_MS_BIND: Final = 0x1000
_MS_REC_PRIVATE: Final = 0x4000 | 0x40000


def mount_hosts_file(hosts: str) -> None:
    """Mounts a file over /etc/hosts for this process only. Must be called before the process starts a second thread."""
    libc = ctypes.CDLL(None, use_errno=True)
    failed = (
        libc.unshare(_CLONE_NEWNS)
        or libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC_PRIVATE), None)
        or libc.mount(hosts.encode(), b"/etc/hosts", None, ctypes.c_ulong(_MS_BIND), None)
    )
    if failed:
        raise OSError(ctypes.get_errno(), "cannot mount a private /etc/hosts for this process")


class DynamicDnsCluster(Cluster):
    """A cluster whose nodes are configured by host name and get a new IP address on every start."""

    def __init__(self, directory: Path, nodes: int = 3, **options: object) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.hosts = directory / "hosts"
        self.hosts.touch()
        self._start_count = 0
        super().__init__(directory, nodes, environment={HOSTS_FILE_VARIABLE: str(self.hosts)}, **options)

    @staticmethod
    def host_name(node: NodeProcess) -> str:
        return f"{node.name}.rocinante.test"

    def node_config(self, node: NodeProcess) -> dict[str, object]:
        return {**super().node_config(node), "address": self.host_name(node)}

    def _spawn(self, node: NodeProcess) -> None:
        assert forkserver.enabled, "a private /etc/hosts requires the fork server"
        self._start_count += 1
        node.address = f"127.7.{self._start_count}.{node.number}"
        lines = [f"{peer.address} {self.host_name(peer)}\n" for peer in self.nodes.values()]
        with self.hosts.open("r+") as file:  # rewrite in place, because the bind mount refers to this inode
            file.write("".join(lines))
            file.truncate()
        super()._spawn(node)

    def create_writer(self) -> WriterProcess:
        return WriterProcess(self, [f"{self.host_name(node)}:{node.grpc}" for node in self.nodes.values()])


class WriterProcess:
    """A process that writes keys sequentially through the Python client, which connects by host name."""

    def __init__(self, cluster: DynamicDnsCluster, endpoints: list[str]) -> None:
        self._cluster, self._endpoints = cluster, endpoints
        self.acknowledged: list[str] = []

    def __enter__(self) -> Self:
        command = [
            sys.executable,
            "-m",
            "tests.support.dynamic_dns",
            str(self._cluster.hosts),
            ",".join(self._endpoints),
        ]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._reader = threading.Thread(target=self._read_acks)
        self._reader.start()
        return self

    def _read_acks(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self.acknowledged.append(line.strip())

    def wait_for_writes(self, count: int) -> None:
        target = len(self.acknowledged) + count
        self._cluster.wait_until(
            lambda: len(self.acknowledged) >= target or self._process.poll() is not None, f"{count} more writes"
        )
        assert self._process.poll() is None, "the writer process has exited"

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()


def _write_keys(endpoints: str) -> None:
    """Writes keys until stdin is closed, and prints each acknowledged key on its own line."""
    from rocinante.client import Client

    stdin_reader = threading.Thread(target=sys.stdin.read, daemon=True)
    stdin_reader.start()
    with Client(endpoints, timeout_s=60) as client:
        count = 0
        while stdin_reader.is_alive():
            count += 1
            client.kv.put(f"w/{count:06}", "x")
            print(f"w/{count:06}", flush=True)


if __name__ == "__main__":
    mount_hosts_file(sys.argv[1])
    os.environ.pop(HOSTS_FILE_VARIABLE, None)
    _write_keys(sys.argv[2])
