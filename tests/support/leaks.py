"""Finds processes, network namespaces and mounts that a test run has leaked.

Every process that a test starts inherits an environment variable with the ID of the run, so orphaned processes are
found too. Namespaces are identified by name (see `netns_name`), and mounts by their location under the run's temporary
directory."""

import itertools
import os
import uuid
from pathlib import Path
from typing import Final

import psutil

RUN_ID_VARIABLE: Final = "ROCINANTE_TEST_RUN"
GRACE_S: Final = 5.0
_NETNS: Final = Path("/run/netns")
_netns_counter = itertools.count(1)


def mark_this_run() -> str:
    """Generates an ID for this test run, exports it to all child processes, and returns it."""
    name = uuid.uuid4().hex
    os.environ[RUN_ID_VARIABLE] = name
    return name


def netns_name() -> str:
    """Returns a unique network namespace name that `find_leaks` recognizes."""
    return f"roci-{os.getpid()}-{next(_netns_counter)}"


def find_leaks(run_id: str, temp_dir: Path) -> list[str]:
    """Returns one line per leaked resource. Processes get a short grace period to exit, and are then reported and
    killed."""
    return [*_kill_leaked_processes(run_id), *_find_leaked_namespaces(), *_find_leaked_mounts(temp_dir)]


def _kill_leaked_processes(run_id: str) -> list[str]:
    current = psutil.Process()
    candidates = {process.pid: process for process in current.children(recursive=True)}
    for process in psutil.process_iter():
        if process.pid != current.pid and _belongs_to_run(process, run_id):
            candidates[process.pid] = process
    _, alive = psutil.wait_procs(list(candidates.values()), timeout=GRACE_S)
    lines = []
    for process in alive:
        try:
            if process.status() == psutil.STATUS_ZOMBIE and process.ppid() != current.pid:
                continue  # already dead; init will reap it
            lines.append(f"process {process.pid} ({process.status()}): {' '.join(process.cmdline())[:200]}")
            process.kill()
        except psutil.NoSuchProcess:
            continue
    return lines


def _belongs_to_run(process: psutil.Process, run_id: str) -> bool:
    try:
        return process.environ().get(RUN_ID_VARIABLE) == run_id
    except psutil.Error, OSError:
        return False  # a kernel thread, another user's process, or already exited


def _find_leaked_namespaces() -> list[str]:
    prefix = f"roci-{os.getpid()}-"
    names = [path.name for path in _NETNS.iterdir()] if _NETNS.is_dir() else []
    return [f"network namespace {name}" for name in names if name.startswith(prefix)]


def _find_leaked_mounts(temp_dir: Path) -> list[str]:
    points = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    return [f"mount {point}" for point in points if Path(point).is_relative_to(temp_dir)]
