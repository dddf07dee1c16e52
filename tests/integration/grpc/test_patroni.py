"""Failover test with unmodified Patroni and a real PostgreSQL (`make patroni`).

Patroni keeps its leader lock in a Rocinante cluster while many web UI streams and watches are open on every node. The
primary is killed, and the standby takes over."""

from __future__ import annotations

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

from tests.integration.grpc.idle_clients import WATCHES, Visitors
from tests.support.cluster import Cluster
from tests.support.ports import free_ports

pytestmark = [pytest.mark.extended, pytest.mark.root]
_USER: Final = "postgres"
_TTL_S: Final = 20
"""The minimum TTL that Patroni accepts."""


class Database:
    """A PostgreSQL instance and the Patroni process that manages it."""

    def __init__(self, name: str, place: Path, hosts: str) -> None:
        self.name, self._data, self._log = name, place / name, place / f"{name}.log"
        rest, self.port = free_ports(2)
        self._url = f"http://127.0.0.1:{rest}/patroni"
        config = {
            "scope": "demo",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{rest}", "connect_address": f"127.0.0.1:{rest}"},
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
                    "unix_socket_directories": str(place),
                    "dynamic_shared_memory_type": "mmap",  # keep it in the data directory, because a killed process does not clean up
                },
            },
        }
        file = place / f"{name}.yaml"
        file.write_text(yaml.safe_dump(config))
        file.chmod(0o644)
        with self._log.open("wb") as log:
            command = ["runuser", "-u", _USER, "--", "patroni", str(file)]
            self._patroni = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT, start_new_session=True)

    def state(self) -> dict[str, Any]:
        try:
            answer: dict[str, Any] = httpx.get(self._url, timeout=2, trust_env=False).json()
        except (httpx.HTTPError, ValueError):
            return {}
        return answer

    @property
    def runs(self) -> bool:
        return self.state().get("state") == "running"

    @property
    def leads(self) -> bool:
        return self.runs and self.state().get("role") in ("master", "primary")

    @property
    def complaints(self) -> list[str]:
        """The lines of Patroni's log that indicate trouble with keeping the leader lock."""
        words = ("demot", "Failed to keepalive", "lost leader lock", "ResourceExhausted")
        return [line for line in self._log.read_text().splitlines() if any(word in line for word in words)]

    def ask(self, text: str) -> str:
        command = ["runuser", "-u", _USER, "--", "psql", "-h", "127.0.0.1", "-p", str(self.port), "-Atqc", text]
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
def databases(cluster: Cluster) -> Iterator[list[Database]]:
    """Runs two databases in a temporary directory. They cannot use pytest's directory, because every pytest run makes
    it inaccessible to the PostgreSQL user again."""
    with TemporaryDirectory(prefix="rocinante-patroni-") as place:
        shutil.chown(place, _USER, _USER)
        yield from _databases(cluster, Path(place))


def _databases(cluster: Cluster, place: Path) -> Iterator[list[Database]]:
    hosts = ",".join(node.url.removeprefix("http://") for node in cluster.nodes.values())
    made: list[Database] = []
    try:
        for name in ("one", "two"):
            database = Database(name, place, hosts)
            made.append(database)
            cluster.wait_until(lambda: made[-1].runs, f"{name} is running", 60)
        yield made
    finally:
        for database in made:
            database.kill()


def test_the_other_database_takes_over(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", nodes=3) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Visitors(cluster) as visitors, databases(cluster) as (first, second):
            assert first.leads
            first.ask("create table t (a int); insert into t values (1)")
            cluster.wait_until(lambda: second.ask("select to_regclass('t')") == "t\n", "the table has reached the standby")
            assert all(visitors.watching(number) >= WATCHES for number in cluster.nodes)
            renewed_s = time.monotonic() + 1.5 * _TTL_S  # a lease that is not renewed has expired by then
            while time.monotonic() < renewed_s:
                assert first.leads
                time.sleep(0.5)
            assert first.complaints == []
            cluster.kill(cluster.wait_leader())
            cluster.wait_leader()
            assert first.leads, "the primary must stay primary during a Rocinante leader election"
            first.kill()
            cluster.wait_until(lambda: second.leads, "the standby is promoted", 3 * _TTL_S)
            assert second.ask("insert into t values (2); select a from t order by a") == "1\n2\n"
