"""Tests that frequent commands do not import the slow libraries that they have no use for."""

import subprocess
import sys

import pytest

from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

PROGRAM = "import sys; from rocinante.cli.main import run; status = run(); print(*sys.modules); sys.exit(status)"


@pytest.fixture(scope="module")
def command(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield [sys.executable, "-c", PROGRAM, "-c", cluster.endpoint(1)]


def test_backend_list_avoids_slow_imports(command):
    modules = set(subprocess.check_output([*command, "backend", "list", "-o", "json"], text=True).split())
    assert not modules & {"asyncio", "httpx", "numpy", "pydantic", "rich", "yaml", "rocinante.client.kv"}


def test_affinity_agent_avoids_slow_imports(command, tmp_path):
    (tmp_path / "services.yaml").write_text("services: {web: {check: false, backends: ['127.0.0.1:1']}}")
    options = ["--services=services.yaml", "--control=control", f"--listen={tmp_path}/http", "--wait=5"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "agent", "affinity", *options], cwd=tmp_path, **pipes) as agent:
        title = agent.stderr.readline()
        agent.terminate()
        modules = set(agent.communicate()[0].split())
    assert "serving the sessions of web" in title
    assert "uvloop" in modules
    assert not modules & {"grpc", "httpx", "pydantic", "rich"}
