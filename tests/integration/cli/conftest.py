from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.integration.cli.runner import COMMAND, Run, cli, nobody
from tests.integration.client.servers import Cluster, serving
from tests.support.tools import ROOT

__all__ = ["cli", "nobody"]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    with serving() as cluster:
        yield cluster


@pytest.fixture
def on(cli: Run, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Like the `cli` fixture, but with `ROCINANTE_CLUSTER` pointing to the test cluster."""
    monkeypatch.setenv("ROCINANTE_CLUSTER", cluster.endpoints[0])
    return cli


@pytest.fixture
def spawn(cluster: Cluster) -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Yields a function that starts the CLI as a subprocess. Processes that are still running at teardown are
    killed."""
    processes: list[subprocess.Popen[bytes]] = []

    def start(*arguments: str, **more: Any) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "ROCINANTE_CLUSTER": cluster.endpoints[0], **more.pop("env", {})}
        process = subprocess.Popen(
            [*COMMAND, *arguments],
            cwd=ROOT,
            env=environment,
            stdin=more.pop("stdin", subprocess.DEVNULL),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            **more,
        )
        processes.append(process)
        return process

    yield start
    for process in processes:
        if process.poll() is None:
            process.kill()
        process.communicate()
