"""Creates and removes a cgroup for each test host in every hierarchy.

A host's systemd must not share a cgroup with another systemd. The cgroup also allows killing all of the host's
processes together."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.e2e.hosts.names import LabError

KILL_TIMEOUT_S: Final = 30.0
_DEPTH_MAX: Final = 6
_REALTIME_US: Final = "50000"
"""Real-time CPU budget of a host in microseconds per second, on kernels that allocate it per cgroup."""


def _mounts() -> list[tuple[str, Path]]:
    """Returns (controllers, mount point) for each cgroup hierarchy. The unified hierarchy has "" as its controllers."""
    found = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, place, kind, options, *_ = line.split()
        if kind == "cgroup2":
            found.append(("", Path(place)))
        elif kind == "cgroup":
            found.append((options, Path(place)))
    return found


def make(name: str) -> list[Path]:
    """Creates the cgroup `name` under this process's cgroup in each hierarchy, and returns the directories."""
    own = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        own[frozenset(filter(None, controllers.split(",")))] = path.lstrip("/")
    made = []
    for options, place in _mounts():
        words = set(filter(None, options.split(",")))
        mine = [path for names, path in own.items() if (names <= words if names else not words)]
        if not mine:
            continue
        directory = place / mine[0] / name
        directory.mkdir(exist_ok=True)
        for setting in ("cpuset.cpus", "cpuset.mems"):  # a new v1 cgroup rejects processes until these are set
            if (directory / setting).exists() and not (directory / setting).read_text().strip():
                (directory / setting).write_text((directory.parent / setting).read_text())
        _allow_realtime(directory / "cpu.rt_runtime_us")
        made.append(directory)
    if not made:
        raise LabError("no cgroups are mounted")
    return made


def _allow_realtime(share: Path) -> None:
    """Grants a cgroup real-time CPU time. A new v1 cgroup has none, so its processes could not use the real-time
    priority that they have on a real host."""
    if share.exists():
        with suppress(OSError):  # the parent cgroup has no real-time budget
            share.write_text(_REALTIME_US)


def remove(prefix: str) -> None:
    """Kills all processes in the cgroups whose names start with `prefix`, and removes the cgroups. Raises LabError on
    timeout."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while found := named(prefix):
        for path in found:
            _empty(path)
        if time.monotonic() > deadline:
            raise LabError(f"timed out removing cgroups: {', '.join(map(str, found))}")
        time.sleep(0.05)  # poll: there is no notification when a killed process leaves its cgroup


def named(prefix: str) -> list[Path]:
    """Returns the cgroups in all hierarchies whose names start with `prefix`."""
    return [path for _, place in _mounts() for path in _named(place, prefix)]


def _named(place: Path, prefix: str) -> list[Path]:
    found = []
    for directory, names, _ in os.walk(place):
        if len(Path(directory).relative_to(place).parts) >= _DEPTH_MAX:
            names.clear()
        for name in [name for name in names if name.startswith(prefix)]:
            found.append(Path(directory, name))
            names.remove(name)
    return found


def _empty(top: Path) -> None:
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
