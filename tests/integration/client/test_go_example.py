"""Builds and runs docs/examples/first.go. Run it with `make go-client`.

The build uses Debian's Go module packages, so it downloads nothing. It takes half a minute of CPU time, which is too
long for `make test-all`."""

import re
import shutil
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.client.example_runner import assert_flow_stored, client, cluster, run_command
from tests.integration.client.servers import InProcessCluster
from tests.support.doc_examples import EXAMPLES_DIRECTORY

pytestmark = pytest.mark.extended

__all__ = ["client", "cluster"]
GO_MODULES = Path("/usr/share/gocode")
"""The directory in which Debian installs Go modules."""


@pytest.mark.skipif(not (shutil.which("go") and GO_MODULES.exists()), reason="Debian's Go and its modules are missing")
def test_go_example_writes_flow(
    cluster: InProcessCluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, program = tmp_path / "src" / "first", EXAMPLES_DIRECTORY / "first.go"
    source.mkdir(parents=True)
    shutil.copy(program, source)
    (generate,) = re.findall(r"^//\t(protoc .*)$", program.read_text(), re.M)
    run_command(cluster, *generate.replace("-I../proto", "-Iproto").replace("_out=.", f"_out={source}").split())
    monkeypatch.setenv("GOPATH", f"{tmp_path}:{GO_MODULES}")
    monkeypatch.setenv("GO111MODULE", "off")
    monkeypatch.setenv("GOCACHE", str(tmp_path / "cache"))
    run_command(cluster, "go", "build", "-o", tmp_path / "program", "first")
    assert run_command(cluster, tmp_path / "program").splitlines() == [
        "its server: 10.0.0.5:8443",
        "a flow of 192.0.2.1:41234",
    ]
    assert_flow_stored(client)
