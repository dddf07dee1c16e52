"""Tests the test harness: leak detection, missing tools, port allocation and the reporting of dead nodes."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support import ports, tools
from tests.support.cluster import Cluster, ClusterFailure

ROOT = Path(__file__).resolve().parents[3]


def run_pytest(directory: Path, test: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs pytest in a subprocess on a single test file, with this project's conftest."""
    (directory / "test_it.py").write_text(test)
    base_env = {name: value for name, value in os.environ.items() if name != "CI" and not name.startswith("PYTEST")}
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-q", "-rs", "-p", "no:cacheprovider"]
    return subprocess.run(
        [*command, f"--rootdir={directory}", f"--basetemp={directory / 'tmp'}", "test_it.py"],
        cwd=directory,
        env={**base_env, "PYTHONPATH": str(ROOT), **environment},
        capture_output=True,
        text=True,
        check=False,
    )


ORPHAN_TEST = """
import subprocess, sys
def test_orphan(tmp_path):
    # The shell exits immediately, so its child is orphaned.
    out = subprocess.run(["sh", "-c", "sleep 60 >/dev/null 2>&1 & echo $!"], capture_output=True, text=True)
    open("pid", "w").write(out.stdout)
"""


@pytest.mark.slow
def test_leaked_process_is_reported_and_killed(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, ORPHAN_TEST)
    pid = int((tmp_path / "pid").read_text())
    assert result.returncode == 1
    assert f"process {pid}" in result.stdout
    assert "1 passed, 1 error" in result.stdout
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE


HANGING_TEARDOWN_TEST = """
import threading, pytest
@pytest.fixture
def hanging():
    yield
    threading.Event().wait()
@pytest.mark.timeout(5)
def test_failure(hanging):
    assert False
"""


@pytest.mark.slow
def test_teardown_after_a_failure_has_the_time_limit_of_its_test(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, HANGING_TEARDOWN_TEST)
    assert result.returncode == 1
    assert "Timeout (0:00:05)!" in result.stderr
    assert "in hanging" in result.stderr


@pytest.mark.root
def test_leaked_mount_is_reported(tmp_path: Path) -> None:
    test = (
        "import subprocess\n"
        "def test_mount(tmp_path):\n"
        "    subprocess.run(['mount', '-t', 'tmpfs', 'none', str(tmp_path)], check=True)\n"
    )
    result = run_pytest(tmp_path, test)
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        if (point := line.split()[4]).startswith(str(tmp_path)):
            subprocess.run(["umount", point], check=True)
    assert result.returncode == 1
    assert "mount " in result.stdout


@pytest.mark.slow
def test_missing_tool_fails_in_ci(tmp_path: Path) -> None:
    test = "from tests.support.tools import requires\n@requires('etcdctl')\ndef test_it(): pass\n"
    result = run_pytest(tmp_path, test, PATH=str(tmp_path), CI="true")
    assert "1 error" in result.stdout
    assert "etcdctl is missing (package etcd-client)" in result.stdout


def test_declaring_dependency_on_unknown_tool_raises_error() -> None:
    with pytest.raises(LookupError):
        tools.requires("no-such-tool")


def test_concurrent_runs_get_different_ports() -> None:
    own_ports = set(ports.free_ports(20))
    code = "from tests.support import ports; print(*ports.free_ports(20))"
    other_ports = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    assert len(own_ports) == 20
    assert len({*own_ports, *map(int, other_ports.split())}) == 40


@pytest.mark.slow
def test_node_startup_failure_includes_log(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, noSuchOption=1) as cluster, pytest.raises(ClusterFailure) as caught:
        cluster.start()
    assert "node1 exited with status 2" in str(caught.value)
    assert "noSuchOption" in str(caught.value)
