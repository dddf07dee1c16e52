"""Fixtures and helpers that run the example programs against a cluster."""

import os
import subprocess
from collections.abc import Iterator
from typing import Final

import pytest

from rocinante.client import Client
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster, in_process_cluster
from tests.support.tools import ROOT

FLOW: Final = "tcp 192.0.2.1:41234 > 198.51.100.7:443"


@pytest.fixture(scope="module")
def cluster() -> Iterator[InProcessCluster]:
    with in_process_cluster(node_count=2, rest=True) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: InProcessCluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.flows.delete_where(everything=True)
        client.kv.delete("", prefix=True, everything=True)
        yield client


def cluster_env(cluster: InProcessCluster) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT), "ROCINANTE_CLUSTER": ",".join(cluster.endpoints)}


def run_command(cluster: InProcessCluster, *command: object, stdin: bytes = b"") -> str:
    result = subprocess.run(
        list(map(str, command)),
        input=stdin,
        capture_output=True,
        cwd=ROOT,
        env=cluster_env(cluster),
        timeout=600,
        check=False,
    )
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout.decode()


def assert_flow_stored(client: Client) -> None:
    entry = client.flows.get(FLOW)
    assert entry is not None
    assert entry.backend == "10.0.0.5:8443"
