"""Fixtures of the HAProxy agent's tests, and hypothesis as they need it: no deadline for an example, because other work
on the machine would fail it."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.processes import Agent, Logged

settings.register_profile("haproxy", max_examples=80, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("haproxy")


@pytest.fixture
def cluster() -> MemoryCluster:
    return MemoryCluster()


@pytest.fixture
def agent(cluster: MemoryCluster) -> Iterator[Agent]:
    with Agent(cluster) as agent:
        yield agent


@pytest.fixture
def logged() -> Iterator[list[str]]:
    """The lines that the agent logs."""
    handler = Logged()
    logger = logging.getLogger("rocinante.agents.haproxy")
    logger.addHandler(handler)
    yield handler.lines
    logger.removeHandler(handler)
