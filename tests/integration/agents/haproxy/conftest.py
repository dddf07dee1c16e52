"""Fixtures for the HAProxy agent tests."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.processes import AgentRunner, LogCapture
from tests.support.cluster import Cluster


@pytest.fixture
def cluster() -> MemoryCluster:
    return MemoryCluster()


@pytest.fixture
def agent(cluster: MemoryCluster) -> Iterator[AgentRunner]:
    with AgentRunner(cluster) as agent:
        yield agent


@pytest.fixture
def log_lines() -> Iterator[list[str]]:
    """Captures the HAProxy agent's log messages."""
    handler = LogCapture()
    logger = logging.getLogger("rocinante.agents.haproxy")
    logger.addHandler(handler)
    yield handler.lines
    logger.removeHandler(handler)


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    """Yields a client of a real node."""
    with Cluster(tmp_path, 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints()) as client:
            yield client


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack
