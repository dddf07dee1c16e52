"""Fixtures for the HAProxy agent tests."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.processes import AgentRunner, LogCapture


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
