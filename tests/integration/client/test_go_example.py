"""Builds and runs docs/examples/first.go. Run it with `make go-client`.

The build uses Debian's Go module packages, so it downloads nothing. It takes half a minute of CPU time, which is too
long for `make test-all`."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.client.example_runner import assert_flow_stored, client, cluster, run_command
from tests.integration.client.servers import InProcessCluster
from tests.support.doc_examples import EXAMPLES_DIRECTORY
from tests.support.tools import ROOT

pytestmark = pytest.mark.extended

__all__ = ["client", "cluster"]
GO_MODULES = Path("/usr/share/gocode")
"""The directory in which Debian installs Go modules."""
needs_go = pytest.mark.skipif(
    not (shutil.which("go") and GO_MODULES.exists()), reason="Debian's Go and its modules are missing"
)


def build_go_example(directory: Path) -> Path:
    source, program = directory / "src" / "first", EXAMPLES_DIRECTORY / "first.go"
    source.mkdir(parents=True)
    shutil.copy(program, source)
    (generate,) = re.findall(r"^//\t(protoc .*)$", program.read_text(), re.M)
    generate = generate.replace("-I../proto", "-Iproto").replace("_out=.", f"_out={source}")
    subprocess.run(generate.split(), cwd=ROOT, check=True)
    settings = {"GOPATH": f"{directory}:{GO_MODULES}", "GO111MODULE": "off", "GOCACHE": str(directory / "cache")}
    subprocess.run(["go", "build", "-o", directory / "program", "first"], env=os.environ | settings, check=True)
    return directory / "program"


@needs_go
def test_go_example_writes_flow(cluster: InProcessCluster, client: Client, tmp_path: Path) -> None:
    output = run_command(cluster, build_go_example(tmp_path))
    assert output.splitlines() == ["its server: 10.0.0.5:8443", "a flow of 192.0.2.1:41234"]
    assert_flow_stored(client)
