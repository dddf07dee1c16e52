"""A cluster of three nodes on one test host, and writers for it."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.hosts.lab import Lab
from tests.e2e.systemd.systemd_host import WAIT_TIMEOUT_S, SystemdHost
from tests.support.tools import ROOT

CONFIG = """
artifact:
  cluster:
    name: three
    OPTIONS
    controllers:
      - {name: a, address: 10.81.1.11, port: 25011, rest: 8011}
      - {name: b, address: 10.81.1.11, port: 25012, rest: 8012}
      - {name: c, address: 10.81.1.11, port: 25013, rest: 8013}
"""
NODE_NAMES = ("a", "b", "c")


def configure_nodes(host: SystemdHost, options: str = "") -> None:
    host.machine.run("tee", "/etc/rocinante/rocinante.yaml", stdin=CONFIG.replace("OPTIONS", options))


@contextmanager
def background_load(lab: Lab, directory: Path) -> Iterator[Path]:
    """Runs eight writers in the operator's network during the block. Yields the path of the report that is written on
    exit."""
    report, stop = directory / "report.json", directory / "stop"
    nodes = [",".join(f"10.81.1.11:{first + number}" for number in range(3)) for first in (25011, 8011)]
    command = [
        *lab.prefix, sys.executable, "-m", "tests.e2e.hosts.load", nodes[0], "--rest", nodes[1],
        "--report", str(report), "--stop-file", str(stop),
    ]  # fmt: skip
    process = subprocess.Popen(command, cwd=ROOT)
    try:
        yield report
        stop.touch()
        process.wait(WAIT_TIMEOUT_S)
    finally:
        process.kill()
        process.wait()
