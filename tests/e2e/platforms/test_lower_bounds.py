"""Tests that Rocinante builds and works with the oldest supported Python and library versions (`make lower-bounds`)."""

from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.e2e.platforms.environments import VirtualEnv, copy_checkout, run_isolated
from tests.e2e.platforms.requirements import (
    CLIENT_PROJECT,
    ansible_core_requirement,
    declared_requirements,
    lower_bound,
)
from tests.support.tools import ROOT

OLDEST_PYTHON: Final = "3.11"
TEST_TOOLS: Final = ("hypothesis", "pytest-timeout", "packaging")
PYTEST_ARGS: Final = ("-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "-p", "no:anyio")
"""httpx pulls in the newest anyio, whose pytest plugin may not support the oldest pytest."""
TESTS_BY_LIBRARY: Final = {
    "grpcio-protobuf": ("tests/integration/grpc/test_server.py", "-k", "health_watch or reflection or oversized"),
    "h2-hyperframe": ("tests/unit/net/test_calls.py", "tests/unit/net/test_http2_frames.py", "-k", "not ngh2"),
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
    "crossplane": ("tests/unit/agents/affinity/test_nginx_check.py",),
    "jinja2": ("tests/golden/test_outputs.py",),
    "inotify-simple": ("tests/unit/agents/test_config_watcher.py",),
    "plyvel": ("tests/unit/storage/test_leveldb.py", "tests/unit/storage/test_migration.py"),
    "zlib-ng": ("tests/unit/storage/test_snapshots.py", "tests/unit/state/test_snapshot.py"),
    "google-crc32c": ("tests/integration/grpc/test_etcd_database.py", "-k", "hash"),
    "psutil": ("tests/integration/dev/test_process.py",),
    "matplotlib": ("tests/integration/bench/test_bench_flows.py", "-k", "each_option_combination"),
    "ansible-core": ("tests/e2e/ansible/test_collection.py", "-k", "playbooks_pass_syntax_check or example_inventory"),
}
"""pytest arguments, keyed by the libraries that the selected tests exercise."""
EXTRAS_TEST: Final = """
from rocinante.tools.bench.mirror import _measure_redis_get_us

def test_plugin(rocinante_client):
    rocinante_client.kv.put("a", "1")
    assert rocinante_client.kv.get("a").value == b"1"

def test_redis(tmp_path):
    assert _measure_redis_get_us(tmp_path, 1000, 0.1) > 0
"""

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


def install_oldest(directory: Path, project: Path, *extra: Requirement) -> VirtualEnv:
    """Installs a project's dependencies at exactly their lower bounds, then builds and installs the project with
    them."""
    requirements = [
        req for req in (*declared_requirements(project), *extra) if req.marker is None or req.marker.evaluate()
    ]
    environment = VirtualEnv(directory / "venv", OLDEST_PYTHON)
    environment.install("--resolution", "lowest-direct", *map(str, requirements))
    installed = environment.installed_versions()
    resolved = {req.name: Version(installed[req.name]) for req in requirements}
    assert resolved == {req.name: lower_bound(req) for req in requirements}, "a lower bound cannot be installed"
    source = copy_checkout(directory / "source") / project.relative_to(ROOT)
    environment.install("--no-deps", environment.build_wheel(source, directory / "dist"))
    return environment


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> VirtualEnv:
    return install_oldest(tmp_path_factory.mktemp("server"), ROOT, ansible_core_requirement())


@pytest.fixture(scope="module")
def tester(server: VirtualEnv) -> VirtualEnv:
    """Returns the `server` environment with the test tools added."""
    pins = [f"{name}=={version}" for name, version in server.installed_versions().items() if name != "rocinante"]
    server.install(*TEST_TOOLS, *pins)
    return server


def test_node_cli_and_client_pass_smoke_test(server: VirtualEnv, tmp_path: Path) -> None:
    server.smoke_test(client=install_oldest(tmp_path, CLIENT_PROJECT))


def test_optional_extras_work(server: VirtualEnv, tmp_path: Path) -> None:
    (tmp_path / "test_extras.py").write_text(EXTRAS_TEST)
    assert "2 passed" in run_isolated(server.python, *PYTEST_ARGS, cwd=tmp_path)


@pytest.mark.parametrize("libraries", TESTS_BY_LIBRARY)
def test_oldest_library_passes_related_tests(tester: VirtualEnv, libraries: str) -> None:
    run_isolated(tester.python, *PYTEST_ARGS, *TESTS_BY_LIBRARY[libraries], cwd=ROOT)
