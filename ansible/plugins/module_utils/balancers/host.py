"""Runs commands on the host, and queries its units."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from typing import Any, Final

POLL_INTERVAL_S: Final = 0.2
RELOAD_TIMEOUT_S = 60.0

Json = dict[str, Any]


class HostProblem(Exception):
    """A change is invalid, or does not work."""


def execute(*command: str) -> subprocess.CompletedProcess[str]:
    """Runs a command, whatever its exit status. Raises HostProblem if it does not exist."""
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)
    except OSError as error:
        raise HostProblem(f"cannot run {command[0]}: {error.strerror}") from None


def run(*command: str) -> str:
    """Returns the output of a command. Raises HostProblem if it fails."""
    result = execute(*command)
    if result.returncode:
        raise HostProblem(f"`{' '.join(command[:5])}` failed: {(result.stderr or result.stdout).strip()[-1000:]}")
    return result.stdout


def succeeds(*command: str) -> bool:
    try:
        run(*command)
    except HostProblem:
        return False
    return True


def wait_until(condition: Callable[[], object], timeout_s: float) -> bool:
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline_s:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True


def is_active(unit: str) -> bool:
    return succeeds("systemctl", "is-active", unit)


def is_enabled(unit: str) -> bool:
    """Returns whether the unit starts at the next boot."""
    result = execute("systemctl", "is-enabled", unit)
    return result.returncode == 0 and result.stdout.strip() != "enabled-runtime"


def restart_unit(unit: str, action: str = "restart") -> None:
    if not succeeds("systemctl", action, unit):
        raise HostProblem(f"{unit} does not start (journalctl -u {unit})")


def get_package_version() -> str:
    return run("dpkg-query", "--show", "--showformat=${Version}", "rocinante")
