"""Finds processes, network namespaces and mounts that a test run has leaked.

Every process that a test starts inherits an environment variable with the ID of the run, so orphaned processes are
found too. Namespaces are identified by name (see `netns_name`), and mounts by their location under the run's temporary
directory."""

from __future__ import annotations

import itertools
import os
import uuid
from pathlib import Path
from typing import Final

import psutil

VARIABLE: Final = "ROCINANTE_TEST_RUN"
GRACE_S: Final = 5.0
_NETNS: Final = Path("/run/netns")
_numbers = itertools.count(1)


def mark_this_run() -> str:
    """Generates an ID for this test run, exports it to all child processes, and returns it."""
    name = uuid.uuid4().hex
    os.environ[VARIABLE] = name
    return name


def netns_name() -> str:
    """Returns a unique network namespace name that `find_leaks` recognizes."""
    return f"roci-{os.getpid()}-{next(_numbers)}"


def leftovers(run: str, temporary: Path) -> list[str]:
    """Returns one line per leaked resource. Processes get a short grace period to exit, and are then reported and
    killed."""
    return [*_processes(run), *_namespaces(), *_mounts(temporary)]


def _processes(run: str) -> list[str]:
    mine = psutil.Process()
    found = {process.pid: process for process in mine.children(recursive=True)}
    for process in psutil.process_iter():
        if process.pid != mine.pid and _carries(process, run):
            found[process.pid] = process
    _, alive = psutil.wait_procs(list(found.values()), timeout=GRACE_S)
    lines = []
    for process in alive:
        try:
            if process.status() == psutil.STATUS_ZOMBIE and process.ppid() != mine.pid:
                continue  # already dead; init will reap it
            lines.append(f"process {process.pid} ({process.status()}): {' '.join(process.cmdline())[:200]}")
            process.kill()
        except psutil.NoSuchProcess:
            continue
    return lines


def _carries(process: psutil.Process, run: str) -> bool:
    try:
        return process.environ().get(VARIABLE) == run
    except (psutil.Error, OSError):
        return False  # a kernel thread, another user's process, or already exited


def _namespaces() -> list[str]:
    own = f"roci-{os.getpid()}-"
    names = [path.name for path in _NETNS.iterdir()] if _NETNS.is_dir() else []
    return [f"network namespace {name}" for name in names if name.startswith(own)]


def _mounts(temporary: Path) -> list[str]:
    points = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    return [f"mount {point}" for point in points if Path(point).is_relative_to(temporary)]
