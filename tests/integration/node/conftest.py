"""A three-node cluster that many tests share, because nodes take seconds to start. It is repaired before each test."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.node.helpers import FAST, log_since, log_size, settle
from tests.support.cluster import Cluster


@pytest.fixture(scope="package")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("trio"), timers=FAST) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def cluster(trio: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yields the shared cluster with all nodes running, ready and connected. Attaches the node logs to the report if
    the test fails."""
    settle(trio)
    offsets = {number: log_size(trio, number) for number in trio.nodes}
    yield trio
    if failed := getattr(request.node, "failed_report", None):
        for number, offset in offsets.items():
            text = log_since(trio, number, offset)
            failed.sections.append((f"log of node{number}", "\n".join(text.splitlines()[-60:])))


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome: Any = yield
    report = outcome.get_result()
    if report.when == "call" and report.failed:
        item.failed_report = report  # type: ignore[attr-defined]
