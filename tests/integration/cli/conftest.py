import os
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from rocinante.cli.output import OutputFormat, set_output_format
from tests.integration.cli.runner import CLI_COMMAND, RunCli, cli, unreachable_endpoint
from tests.integration.client.servers import InProcessCluster, in_process_cluster
from tests.support.tools import ROOT

__all__ = ["cli", "unreachable_endpoint"]


@pytest.fixture(autouse=True)
def default_output_format() -> None:
    """Undoes the `-o` of an earlier test's command, which applies to the whole process."""
    set_output_format(OutputFormat.TABLE)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[InProcessCluster]:
    with in_process_cluster() as cluster:
        yield cluster


@pytest.fixture
def cluster_cli(cli: RunCli, cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> RunCli:
    """Like the `cli` fixture, but with `ROCINANTE_CLUSTER` pointing to the test cluster."""
    monkeypatch.setenv("ROCINANTE_CLUSTER", cluster.endpoints[0])
    return cli


@pytest.fixture
def spawn_cli(cluster: InProcessCluster) -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Yields a function that starts the CLI as a subprocess. Processes that are still running at teardown are
    killed."""
    processes: list[subprocess.Popen[bytes]] = []

    def start(*arguments: str, **popen_options: Any) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "ROCINANTE_CLUSTER": cluster.endpoints[0], **popen_options.pop("env", {})}
        process = subprocess.Popen(
            [*CLI_COMMAND, *arguments],
            cwd=ROOT,
            env=environment,
            stdin=popen_options.pop("stdin", subprocess.DEVNULL),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            **popen_options,
        )
        processes.append(process)
        return process

    yield start
    for process in processes:
        if process.poll() is None:
            process.kill()
        process.communicate()
