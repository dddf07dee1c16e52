"""Runs a real single-node etcd with an empty store, for comparison tests (Debian package `etcd-server`)."""

import subprocess
from pathlib import Path

import grpc

from tests.support.ports import free_ports

START_TIMEOUT_S = 60.0


class EtcdProcess:
    """An etcd process. It is serving when the constructor returns, and `close` stops it."""

    def __init__(self, directory: Path, program: str = "etcd", *extra_args: str) -> None:
        ports = free_ports(2)
        self.endpoint = f"127.0.0.1:{ports[0]}"
        client, peer = (f"http://127.0.0.1:{port}" for port in ports)
        arguments = [
            program,
            *extra_args,
            "--data-dir",
            str(directory / "etcd"),
            "--name",
            "one",
            "--initial-cluster",
            f"one={peer}",
        ]
        arguments += ["--listen-client-urls", client, "--advertise-client-urls", client]
        arguments += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        self._log = (directory / "etcd.log").open("wb")
        self._process = subprocess.Popen(arguments, stdout=self._log, stderr=self._log)
        with grpc.insecure_channel(self.endpoint) as channel:
            grpc.channel_ready_future(channel).result(timeout=START_TIMEOUT_S)
            # RangeRequest(key="a"), which succeeds once etcd is the leader.
            channel.unary_unary("/etcdserverpb.KV/Range")(b"\x0a\x01a", timeout=START_TIMEOUT_S, wait_for_ready=True)

    def has_exited(self, wait_s: float = 0.0) -> bool:
        """Returns whether etcd has exited, after waiting up to `wait_s` for it to do so."""
        try:
            self._process.wait(wait_s)
        except subprocess.TimeoutExpired:
            return False
        return True

    def terminate(self) -> None:
        """Sends SIGTERM to etcd without waiting for it to exit."""
        self._process.terminate()

    def close(self) -> None:
        self._process.terminate()
        self._process.wait(timeout=START_TIMEOUT_S)
        self._log.close()
