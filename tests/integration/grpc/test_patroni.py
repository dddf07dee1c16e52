"""Failover test with unmodified Patroni and a real PostgreSQL (`make patroni`).

Patroni keeps its leader lock in a Rocinante cluster while many web UI streams and watches are open on every node. The
primary is killed, and the standby takes over."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import httpx
import pytest
import yaml

from tests.integration.grpc.idle_clients import WATCHES, IdleClients
from tests.support.cluster import Cluster
from tests.support.ports import free_ports

pytestmark = [pytest.mark.extended, pytest.mark.root]
_USER: Final = "postgres"
_TTL_S: Final = 20
"""The minimum TTL that Patroni accepts."""


class PatroniDatabase:
    """A PostgreSQL instance and the Patroni process that manages it."""

    def __init__(self, name: str, directory: Path, hosts: str) -> None:
        self.name, self._data, self._log = name, directory / name, directory / f"{name}.log"
        rest_port, self.port = free_ports(2)
        self._url = f"http://127.0.0.1:{rest_port}/patroni"
        config = {
            "scope": "demo",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{rest_port}", "connect_address": f"127.0.0.1:{rest_port}"},
            "etcd3": {"hosts": hosts},
            "bootstrap": {
                "dcs": {"ttl": _TTL_S, "loop_wait": 2, "retry_timeout": 5},
                "initdb": [{"encoding": "UTF8"}],
                "pg_hba": [f"host {kind} all 127.0.0.1/32 trust" for kind in ("replication", "all")],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{self.port}",
                "connect_address": f"127.0.0.1:{self.port}",
                "data_dir": str(self._data),
                "bin_dir": str(sorted(Path("/usr/lib/postgresql").glob("*/bin"))[-1]),
                "authentication": {
                    "replication": {"username": "replicator", "password": "x"},
                    "superuser": {"username": _USER, "password": "x"},
                },
                "parameters": {
                    "unix_socket_directories": str(directory),
                    # Keep it in the data directory, because a killed process does not clean up.
                    "dynamic_shared_memory_type": "mmap",
                },
            },
        }
        file = directory / f"{name}.yaml"
        file.write_text(yaml.safe_dump(config))
        file.chmod(0o644)
        with self._log.open("wb") as log:
            command = ["runuser", "-u", _USER, "--", "patroni", str(file)]
            self._patroni = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT, start_new_session=True)

    def state(self) -> dict[str, Any]:
        try:
            status: dict[str, Any] = httpx.get(self._url, timeout=2, trust_env=False).json()
        except httpx.HTTPError, ValueError:
            return {}
        return status

    @property
    def is_running(self) -> bool:
        return self.state().get("state") == "running"

    @property
    def is_primary(self) -> bool:
        return self.is_running and self.state().get("role") in ("master", "primary")

    @property
    def lock_errors(self) -> list[str]:
        """The lines of Patroni's log that indicate trouble with keeping the leader lock."""
        markers = ("demot", "Failed to keepalive", "lost leader lock", "ResourceExhausted")
        return [line for line in self._log.read_text().splitlines() if any(marker in line for marker in markers)]

    def run_sql(self, sql: str) -> str:
        command = ["runuser", "-u", _USER, "--", "psql", "-h", "127.0.0.1", "-p", str(self.port), "-Atqc", sql]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def kill(self) -> None:
        """Kills both Patroni and PostgreSQL to simulate a host failure."""
        if self._patroni.poll() is None:
            os.killpg(self._patroni.pid, signal.SIGKILL)
            self._patroni.wait()
        postmaster = self._data / "postmaster.pid"
        if postmaster.exists():
            lines = postmaster.read_text().splitlines()
            try:
                os.kill(int(lines[0]), signal.SIGKILL)
            except ProcessLookupError:
                return
            if len(lines) > 6:  # line 7 has the key and ID of the shared memory segment, which outlives the process
                subprocess.run(["ipcrm", "-m", lines[6].split()[1]], check=False)


@contextmanager
def run_databases(cluster: Cluster) -> Iterator[list[PatroniDatabase]]:
    """Runs two databases in a temporary directory. They cannot use pytest's directory, because every pytest run makes
    it inaccessible to the PostgreSQL user again."""
    with TemporaryDirectory(prefix="rocinante-patroni-") as directory:
        shutil.chown(directory, _USER, _USER)
        yield from _start_databases(cluster, Path(directory))


def _start_databases(cluster: Cluster, directory: Path) -> Iterator[list[PatroniDatabase]]:
    hosts = ",".join(node.url.removeprefix("http://") for node in cluster.nodes.values())
    started: list[PatroniDatabase] = []
    try:
        for name in ("one", "two"):
            database = PatroniDatabase(name, directory, hosts)
            started.append(database)
            cluster.wait_until(lambda: started[-1].is_running, f"{name} is running", 60)
        yield started
    finally:
        for database in started:
            database.kill()


def test_standby_takes_over_when_primary_is_killed(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", nodes=3) as cluster:
        cluster.start()
        cluster.wait_leader()
        with IdleClients(cluster) as idle_clients, run_databases(cluster) as (first, second):
            assert first.is_primary
            first.run_sql("create table t (a int); insert into t values (1)")
            cluster.wait_until(
                lambda: second.run_sql("select to_regclass('t')") == "t\n", "the table has reached the standby"
            )
            assert all(idle_clients.count_open_streams(number) >= WATCHES for number in cluster.nodes)
            deadline_s = time.monotonic() + 1.5 * _TTL_S  # a lease that is not renewed has expired by then
            while time.monotonic() < deadline_s:
                assert first.is_primary
                time.sleep(0.5)
            assert first.lock_errors == []
            cluster.kill(cluster.wait_leader())
            cluster.wait_leader()
            assert first.is_primary, "the primary must stay primary during a Rocinante leader election"
            first.kill()
            cluster.wait_until(lambda: second.is_primary, "the standby is promoted", 3 * _TTL_S)
            assert second.run_sql("insert into t values (2); select a from t order by a") == "1\n2\n"
