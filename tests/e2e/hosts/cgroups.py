"""Creates and removes a cgroup for each test host in every hierarchy.

A host's systemd must not share a cgroup with another systemd. The cgroup also allows killing all of the host's
processes together."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.e2e.hosts.names import LabError

KILL_TIMEOUT_S: Final = 30.0
_DEPTH_MAX: Final = 6
_REALTIME_RUNTIME_US: Final = "50000"
"""Real-time CPU budget of a host in microseconds per second, on kernels that allocate it per cgroup."""


def _list_hierarchies() -> list[tuple[str, Path]]:
    """Returns (controllers, mount point) for each cgroup hierarchy. The unified hierarchy has "" as its controllers."""
    hierarchies = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, mount_point, fs_type, options, *_ = line.split()
        if fs_type == "cgroup2":
            hierarchies.append(("", Path(mount_point)))
        elif fs_type == "cgroup":
            hierarchies.append((options, Path(mount_point)))
    return hierarchies


def create(name: str) -> list[Path]:
    """Creates the cgroup `name` under this process's cgroup in each hierarchy, and returns the directories."""
    own_cgroups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        own_cgroups[frozenset(filter(None, controllers.split(",")))] = path.lstrip("/")
    created = []
    for options, mount_point in _list_hierarchies():
        mount_options = set(filter(None, options.split(",")))
        parents = [
            path for names, path in own_cgroups.items() if (names <= mount_options if names else not mount_options)
        ]
        if not parents:
            continue
        directory = mount_point / parents[0] / name
        directory.mkdir(exist_ok=True)
        for setting in ("cpuset.cpus", "cpuset.mems"):  # a new v1 cgroup rejects processes until these are set
            if (directory / setting).exists() and not (directory / setting).read_text().strip():
                (directory / setting).write_text((directory.parent / setting).read_text())
        _allow_realtime(directory / "cpu.rt_runtime_us")
        created.append(directory)
    if not created:
        raise LabError("no cgroups are mounted")
    return created


def _allow_realtime(runtime_file: Path) -> None:
    """Grants a cgroup real-time CPU time. A new v1 cgroup has none, so its processes could not use the real-time
    priority that they have on a real host."""
    if runtime_file.exists():
        with suppress(OSError):  # the parent cgroup has no real-time budget
            runtime_file.write_text(_REALTIME_RUNTIME_US)


def remove(prefix: str) -> None:
    """Kills all processes in the cgroups whose names start with `prefix`, and removes the cgroups. Raises LabError on
    timeout."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while remaining := find_by_prefix(prefix):
        for path in remaining:
            _kill_and_remove(path)
        if time.monotonic() > deadline:
            raise LabError(f"timed out removing cgroups: {', '.join(map(str, remaining))}")
        time.sleep(0.05)  # poll: there is no notification when a killed process leaves its cgroup


def find_by_prefix(prefix: str) -> list[Path]:
    """Returns the cgroups in all hierarchies whose names start with `prefix`."""
    return [path for _, mount_point in _list_hierarchies() for path in _find_in_hierarchy(mount_point, prefix)]


def _find_in_hierarchy(mount_point: Path, prefix: str) -> list[Path]:
    matches = []
    for directory, names, _ in os.walk(mount_point):
        if len(Path(directory).relative_to(mount_point).parts) >= _DEPTH_MAX:
            names.clear()
        for name in [name for name in names if name.startswith(prefix)]:
            matches.append(Path(directory, name))
            names.remove(name)
    return matches


def _kill_and_remove(top: Path) -> None:
    try:
        if (top / "cgroup.kill").exists():
            (top / "cgroup.kill").write_text("1")
        for directory, _, _ in os.walk(top, topdown=False):
            if not (top / "cgroup.kill").exists():
                for pid in Path(directory, "cgroup.procs").read_text().split():
                    os.kill(int(pid), 9)
            Path(directory).rmdir()
    except OSError:
        return  # still busy; the caller retries
