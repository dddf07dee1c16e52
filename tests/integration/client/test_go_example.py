"""Builds and runs docs/examples/first.go. Run it with `make go-client`.

The build takes half a minute of CPU time, which is too long for `make test-all`."""

from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.client.example_runner import assert_flow_stored, client, cluster, run_command
from tests.integration.client.go_example import build_go_example, needs_go
from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.extended

__all__ = ["client", "cluster"]


@needs_go
def test_go_example_writes_flow(cluster: InProcessCluster, client: Client, tmp_path: Path) -> None:
    output = run_command(cluster, build_go_example(tmp_path))
    assert output.splitlines() == ["its server: 10.0.0.5:8443", "a flow of 192.0.2.1:41234"]
    assert_flow_stored(client)
