"""A cluster of three nodes on one test host, and writers for it."""

import os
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


def read_status(host: SystemdHost, name: str) -> dict[str, str]:
    """Returns the fields of a node's systemd status line (role, term, leader, commit), or {} if it is not running."""
    unit = f"rocinante@{name}"
    if host.unit_property("ActiveState", unit) != "active":
        return {}
    role, *pairs = host.unit_property("StatusText", unit).split(", ")
    return {"role": role, **dict(pair.split(" ", 1) for pair in pairs if " " in pair)}


def find_leader(host: SystemdHost) -> str:
    """Returns the name of the leader if all running nodes agree on it, and "" otherwise."""
    statuses = [status for name in NODE_NAMES if (status := read_status(host, name))]
    leaders = {status.get("leader", "none") for status in statuses}
    leader = leaders.pop() if len(leaders) == 1 else "none"
    return leader if leader in NODE_NAMES and read_status(host, leader).get("role") == "leader" else ""


def max_commit_index(host: SystemdHost) -> int:
    return max(int(read_status(host, name).get("commit", 0)) for name in NODE_NAMES)


@contextmanager
def background_load(lab: Lab, directory: Path, **variables: str) -> Iterator[Path]:
    """Runs eight writers in the operator's network during the block. Yields the path of the report that is written on
    exit."""
    report, stop = directory / "report.json", directory / "stop"
    nodes = [",".join(f"10.81.1.11:{first + number}" for number in range(3)) for first in (25011, 8011)]
    command = [
        *lab.prefix, sys.executable, "-m", "tests.e2e.hosts.load", nodes[0], "--rest", nodes[1],
        "--report", str(report), "--stop-file", str(stop),
    ]  # fmt: skip
    process = subprocess.Popen(command, cwd=ROOT, env=os.environ | variables)
    try:
        yield report
        stop.touch()
        process.wait(WAIT_TIMEOUT_S)
    finally:
        process.kill()
        process.wait()
