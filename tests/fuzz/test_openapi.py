"""Runs schemathesis against the OpenAPI document of a leader, a node without a leader, and a node with gRPC disabled.

All checks are enabled (schemathesis.toml defines what counts as a failure), with valid and invalid data, examples,
boundary coverage and operation sequences. The only allowed 5xx response is a well-formed 503 (rest_checks.py). The
event stream is excluded because it never ends, and the routes that stop the node or toggle gRPC have their own tests. A
leader connects to every added member, so members are added only on nodes without a leader."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.fuzz.runs import FACTOR, SECOND_NODE_ENV_VAR
from tests.integration.node.helpers import FAST_TIMERS, send_rest
from tests.support.cluster import Cluster
from tests.support.seeds import SEED

HERE: Final = Path(__file__).parent
COMMAND: Final = Path(sys.executable).with_name("schemathesis")
EXCLUDED_PATHS: Final = ["/v1/events", "/v1/admin/stop", "/v1/admin/grpc"]
SECONDS_MAX: Final = 900.0 if not FACTOR else 7200.0
pytestmark = [pytest.mark.slow, pytest.mark.timeout(SECONDS_MAX + 60)]
EXAMPLES: Final = 1
"""Number of random examples per operation, in addition to the boundary cases, which are the majority."""


def run_schemathesis(url: str, directory: Path, *options: str, second_url: str = "") -> None:
    """Runs schemathesis and fails with its output if it finds a problem or generates too few cases. `second_url` is
    another node that receives the same requests."""
    long_run_options = ["--seed", str(SEED), "--generation-database", "none"]
    seeding = long_run_options if FACTOR else ["--generation-deterministic"]
    command = [
        str(COMMAND), "--config-file", str(HERE / "schemathesis.toml"), "run", f"{url}/openapi.json", "--checks", "all",
        "--max-examples", str(EXAMPLES * max(FACTOR, 1)), *seeding, "--no-color", "--continue-on-failure",
        "--request-timeout", "60", "--suppress-health-check", "all", "--no-shrink",
        "--workers", "1",  # before Python 3.11.5, two threads that call ast.parse can fail with SystemError
        *(part for path in EXCLUDED_PATHS for part in ("--exclude-path", path)), *options,
    ]  # fmt: skip
    environment = os.environ | {
        "SCHEMATHESIS_HOOKS": "tests.fuzz.rest_checks",
        "PYTHONPATH": str(HERE.parents[1]),
        SECOND_NODE_ENV_VAR: second_url,
    }
    result = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX, check=False
    )
    assert result.returncode == 0, result.stdout[-8000:] + result.stderr[-2000:]
    generated = re.search(r"(\d+) generated", result.stdout)
    assert generated, result.stdout[-3000:]
    assert int(generated[1]) > 50, "schemathesis generated too few test cases"


def check_log(cluster: Cluster) -> None:
    log = cluster.nodes[1].log.read_text(errors="replace")
    # A generated request may ask for a leadership transfer when no other voter is connected.
    assert not re.findall(r"^.*(?:Traceback|(?<!leadership transfer )failed|unexpected error| ERROR ).*$", log, re.M)


@pytest.fixture(scope="module", autouse=True)
def _require_schemathesis() -> None:
    if not COMMAND.exists() and shutil.which("schemathesis") is None:
        pytest.fail("schemathesis is not installed; run make setup-dev")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(
        tmp_path_factory.mktemp("openapi"), nodes=1, timers=FAST_TIMERS, storage={"engine": "memory"}
    ) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def test_leader_passes_schemathesis(node: Cluster, tmp_path: Path) -> None:
    phases = "examples,coverage,fuzzing,stateful" if FACTOR else "examples,coverage"
    run_schemathesis(node.url(1), tmp_path, "--phases", phases, "--exclude-operation-id", "addMember")
    check_log(node)
    assert node.put(1, "fuzz/alive", "yes")


def test_unavailable_nodes_pass_schemathesis(node: Cluster, tmp_path: Path) -> None:
    """Covers one node of three that runs alone, and a node with gRPC disabled. The first waits for consensus only as
    long as each request specifies."""
    send_rest(node, 1, "POST", "/v1/admin/grpc", {"enabled": False})
    node.wait_until(lambda: node.status(1)["role"] == "not_ready", "the node is not ready")
    with Cluster(tmp_path / "trio", nodes=3, timers=FAST_TIMERS, storage={"engine": "memory"}) as leaderless:
        leaderless.start(1)
        fast_options = ["--phases", "examples,fuzzing", "--header", "Rocinante-Timeout-Ms: 20"]
        run_schemathesis(leaderless.url(1), tmp_path, *fast_options, second_url=node.url(1))
        assert leaderless.status(1)["leader"] is None
        check_log(leaderless)
    assert node.status(1)["role"] == "not_ready"
    send_rest(node, 1, "POST", "/v1/admin/grpc", {"enabled": True})
    node.wait_leader()
    check_log(node)
