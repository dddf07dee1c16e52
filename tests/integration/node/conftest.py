"""A three-node cluster that many tests share, because nodes take seconds to start. It is repaired before each test."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.node.helpers import FAST_TIMERS, log_since, log_size, repair_cluster
from tests.support.cluster import Cluster


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("trio"), timers=FAST_TIMERS) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yields the shared cluster with all nodes running, ready and connected. Attaches the node logs to the report if
    the test fails."""
    repair_cluster(shared_cluster)
    offsets = {number: log_size(shared_cluster, number) for number in shared_cluster.nodes}
    yield shared_cluster
    if report := getattr(request.node, "failed_report", None):
        for number, offset in offsets.items():
            text = log_since(shared_cluster, number, offset)
            report.sections.append((f"log of node{number}", "\n".join(text.splitlines()[-60:])))


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome: Any = yield
    report = outcome.get_result()
    if report.when == "call" and report.failed:
        item.failed_report = report  # type: ignore[attr-defined]
