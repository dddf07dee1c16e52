"""Tests that Rocinante builds and works with the oldest supported Python and library versions (`make lower-bounds`)."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.e2e.platforms.environments import Environment, copy_checkout, run
from tests.e2e.platforms.requirements import CLIENT, ansible_core, declared, lower_bound
from tests.support.tools import ROOT

PYTHON: Final = "3.11"
TEST_TOOLS: Final = ("hypothesis", "pytest-timeout", "packaging")
PYTEST: Final = ("-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "-p", "no:anyio")
"""httpx pulls in the newest anyio, whose pytest plugin may not support the oldest pytest."""
TESTS: Final = {
    "grpcio-protobuf": ("tests/integration/grpc/test_server.py", "-k", "health_watch or reflection or oversized"),
    "h2-hyperframe": ("tests/unit/net/test_calls.py", "tests/unit/net/test_direct_frames.py", "-k", "not ngh2"),
    "bottle-waitress": (
        "tests/integration/rest/test_kv.py",
        "tests/integration/rest/test_etcd_gateway.py",
        "tests/integration/rest/test_metrics.py",
    ),
    "cryptography": ("tests/integration/cli/test_certificate.py", "tests/integration/tls/test_file_precedence.py"),
    "typer-rich": ("tests/integration/cli/test_usage.py", "tests/integration/cli/test_output.py"),
    "pyyaml": ("tests/unit/config",),
    "journald-sdnotify": ("tests/integration/node/test_systemd.py",),
    "cypcap-dpkt": ("tests/integration/agents/test_sniff_file.py",),
    "plyvel": ("tests/unit/storage/test_leveldb.py", "tests/unit/storage/test_migrate_v3.py"),
    "psutil": ("tests/integration/dev/test_process.py",),
    "matplotlib": ("tests/integration/bench/test_bench_flows.py", "-k", "every_combination"),
    "ansible-core": ("tests/e2e/ansible/test_collection.py", "-k", "playbooks_pass_syntax_check or example_inventory"),
}
"""pytest arguments, keyed by the libraries that the selected tests exercise."""
EXTRAS_TEST: Final = """
from rocinante.tools.bench.mirror import _redis_get_us

def test_plugin(rocinante_client):
    rocinante_client.kv.put("a", "1")
    assert rocinante_client.kv.get("a").value == b"1"

def test_redis(tmp_path):
    assert _redis_get_us(tmp_path, 1000, 0.1) > 0
"""

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


def install_oldest(directory: Path, project: Path, *more: Requirement) -> Environment:
    """Installs a project's dependencies at exactly their lower bounds, then builds and installs the project with
    them."""
    requirements = [each for each in (*declared(project), *more) if each.marker is None or each.marker.evaluate()]
    environment = Environment(directory / "venv", PYTHON)
    environment.install("--resolution", "lowest-direct", *map(str, requirements))
    installed = environment.versions()
    found = {each.name: Version(installed[each.name]) for each in requirements}
    assert found == {each.name: lower_bound(each) for each in requirements}, "a lower bound cannot be installed"
    source = copy_checkout(directory / "source") / project.relative_to(ROOT)
    environment.install("--no-deps", environment.build_wheel(source, directory / "dist", ROCINANTE_COMPILED="yes"))
    return environment


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Environment:
    return install_oldest(tmp_path_factory.mktemp("server"), ROOT, ansible_core())


@pytest.fixture(scope="module")
def tester(server: Environment) -> Environment:
    """Returns the `server` environment with the test tools added."""
    pins = [f"{name}=={version}" for name, version in server.versions().items() if name != "rocinante"]
    server.install(*TEST_TOOLS, *pins)
    return server


def test_node_command_and_client_work(server: Environment, tmp_path: Path) -> None:
    server.smoke_test(client=install_oldest(tmp_path, CLIENT))


def test_extras_work(server: Environment, tmp_path: Path) -> None:
    (tmp_path / "test_extras.py").write_text(EXTRAS_TEST)
    assert "2 passed" in run(server.python, *PYTEST, cwd=tmp_path)


@pytest.mark.parametrize("libraries", TESTS)
def test_library_passes_its_tests(tester: Environment, libraries: str) -> None:
    run(tester.python, *PYTEST, *TESTS[libraries], cwd=ROOT)
