"""Fixtures and helpers that run the example programs against a cluster."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from typing import Final

import pytest

from rocinante.client import Client
from tests.integration.client.servers import PATIENCE_S, Cluster, serving
from tests.support.tools import ROOT

FLOW: Final = "tcp 192.0.2.1:41234 > 198.51.100.7:443"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with serving(doors=2, rest=True) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        client.flows.delete_where(everything=True)
        client.kv.delete("", prefix=True)
        yield client


def environment(cluster: Cluster) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT), "ROCINANTE_CLUSTER": ",".join(cluster.endpoints)}


def run(cluster: Cluster, *command: object, given: bytes = b"") -> str:
    done = subprocess.run(
        list(map(str, command)),
        input=given,
        capture_output=True,
        cwd=ROOT,
        env=environment(cluster),
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()


def check(client: Client) -> None:
    found = client.flows.get(FLOW)
    assert found is not None
    assert found.backend == "10.0.0.5:8443"
