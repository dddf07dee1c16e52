"""Measures the CPU time of `rocinante backend list`, and of an affinity agent until its first response.

    python -m tests.benchmarks.startup [--runs 15]

The current code and the previous release take turns, against the same node."""

from __future__ import annotations

import argparse
import compileall
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from tests.benchmarks.command_line import format_range
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.integration.agents.ratelimit.harness import get_status
from tests.support.cluster import Cluster
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT


def start_command(tree: Path, endpoint: str, *arguments: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "rocinante", "-c", endpoint, *arguments]
    return subprocess.Popen(command, cwd=tree, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def measure_command(tree: Path, endpoint: str) -> float:
    with start_command(tree, endpoint, "backend", "list") as process:
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0
    return usage.ru_utime + usage.ru_stime


def measure_agent(tree: Path, endpoint: str) -> float:
    port = free_port()
    with TemporaryDirectory() as directory:
        services = Path(directory, "services.yaml")
        services.write_text(f"services: {{web: {{cookie: route, issued: true, backends: ['{endpoint}']}}}}")
        options = [f"--services={services}", f"--control={directory}/control", f"--state-dir={directory}/state"]
        with start_command(tree, endpoint, "agent", "affinity", f"--listen=127.0.0.1:{port}", *options) as process:
            try:
                wait_until(lambda: get_status(port, "/route/web") == 200)
                return sum(psutil.Process(process.pid).cpu_times()[:2])
            finally:
                process.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=15)
    runs = parser.parse_args().runs
    compileall.compile_dir(ROOT / "rocinante", quiet=1)
    trees = {PREVIOUS_RELEASE: extract_release(PREVIOUS_RELEASE), "current": ROOT}
    with TemporaryDirectory() as directory, Cluster(Path(directory), 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        for title, measure in (("backend list", measure_command), ("affinity agent", measure_agent)):
            rounds = [[measure(tree, cluster.endpoint(1)) for tree in trees.values()] for _ in range(runs)]
            columns = zip(*((old_s, new_s, new_s / old_s) for old_s, new_s in rounds), strict=True)
            for name, values in zip([*(f"{name}, s" for name in trees), "ratio"], columns, strict=True):
                print(f"{title}, {name}: {format_range(values, '.3f')}")


if __name__ == "__main__":
    main()
