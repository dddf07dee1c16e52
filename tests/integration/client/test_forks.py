"""Tests that a client keeps working after a fork, both in the parent and in the children, which use their own request
IDs."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.client import fork_programs
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

TIMEOUT_S = 120.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("forks"), nodes=1) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoint(1), timeout_s=fork_programs.WAIT_TIMEOUT_S) as client:
        client.kv.delete("", prefix=True, everything=True)
        client.flows.delete_where(everything=True)
        yield client


def run_program(name: str, cluster: Cluster) -> None:
    command = [
        sys.executable,
        "-m",
        "tests.integration.client.fork_programs",
        name,
        cluster.endpoint(1),
        cluster.url(1),
    ]
    root = Path(__file__).parents[3]
    with subprocess.Popen(command, cwd=root, stderr=subprocess.PIPE, text=True, start_new_session=True) as program:
        try:
            _, errors = program.communicate(timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            os.killpg(program.pid, signal.SIGKILL)  # also kills its children
            raise
    assert program.returncode == 0, errors


@pytest.mark.parametrize("name", ["keys", "keys-rest"])
def test_child_writes_apply_exactly_once(name: str, cluster: Cluster, client: Client) -> None:
    run_program(name, cluster)
    writers = ["after", *(f"child-{number}" for number in range(fork_programs.CHILDREN)), "parent"]
    expected = {}
    for writer in writers:
        expected |= {f"{writer}/{number}": 1 for number in range(1, fork_programs.WRITES)}
        expected[f"{writer}/all"] = fork_programs.WRITES
        if name == "keys":
            expected[f"{writer}/txn"] = 2
    assert {item.key.decode(): item.version for item in client.kv.prefix()} == expected


@pytest.mark.parametrize("name", ["processes", "processes-rest"])
def test_multiprocessing_workers_write_flows(name: str, cluster: Cluster, client: Client) -> None:
    run_program(name, cluster)
    flow_ids = {entry.id for entry in client.flows.list()}
    assert flow_ids == {
        fork_programs.make_record(number).key.hex() for number in (*range(1, fork_programs.CHILDREN + 1), 200, 201)
    }


def test_fork_is_safe_during_concurrent_writes(cluster: Cluster, client: Client) -> None:
    run_program("busy", cluster)
    versions = {item.key.decode(): item.version for item in client.kv.prefix("busy-")}
    assert versions == {f"busy-{number}": 2 for number in range(1, 17)}
    assert len(list(client.flows.list())) == 17


def test_fork_waits_for_concurrent_import(cluster: Cluster) -> None:
    run_program("importing", cluster)


def test_forked_child_does_not_inherit_buffered_records(cluster: Cluster) -> None:
    run_program("waiting", cluster)


def test_forked_child_does_not_inherit_watch(cluster: Cluster, client: Client) -> None:
    run_program("watching", cluster)


def test_mirror_resumes_in_forked_children(cluster: Cluster, client: Client) -> None:
    run_program("mirroring", cluster)


def test_affinity_works_in_forked_children(cluster: Cluster, client: Client) -> None:
    run_program("assigning", cluster)
    assert client.flows.count().flows == 20
