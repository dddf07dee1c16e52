"""Names and paths of a lab's resources on the local host, and a helper that runs commands."""

import os
import re
import subprocess
from pathlib import Path
from typing import Final

PREFIX: Final = "rocl-"
"""The prefix of a lab's namespaces and cgroups (`rocl-<lab>-...`). It allows finding them by name even after the
process that created them has crashed."""
STATE_DIR: Final = Path("/var/lib/rocinante-lab")
"""The state directory. `<lab>/` holds a lab's keys and the files written by its hosts."""
CACHE_DIR: Final = Path("/var/cache/rocinante-lab")
"""The cache of the hosts' base file systems."""
BYTECODE_DIR: Final = Path("/var/cache/rocinante-lab-bytecode")
"""The bytecode cache shared by all hosts (bytecode.py)."""
NETNS_DIR: Final = Path("/run/netns")
OPERATOR: Final = "operator"
"""The name of the lab's network namespace from which tests connect to the hosts."""
USER: Final = "admin"
"""The user that tests log in as. It has unrestricted sudo access."""
COMMAND_TIMEOUT_S: Final = 60.0
_NAME_PATTERN: Final = re.compile(r"[a-z][a-z0-9_]{0,15}")


class LabError(Exception):
    """A prerequisite of a lab is missing or a command failed. The message identifies it and includes its output."""


def validate_name(name: str) -> str:
    """Returns `name` if it is a valid lab or host name, and raises LabError otherwise."""
    if not _NAME_PATTERN.fullmatch(name):
        raise LabError(
            f"invalid name {name!r}: expected a lowercase letter, then lowercase letters, digits or _, "
            "at most 16 in total"
        )
    return name


def resource_name(lab: str, part: str = "") -> str:
    """Returns the name of a lab's namespace or cgroup."""
    return f"{PREFIX}{lab}-{part}"


def lab_state_dir(lab: str) -> Path:
    return STATE_DIR / lab


def run_command(*command: str | Path, stdin: str | None = None, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Runs a command and returns its stdout. Raises LabError with the output if it fails."""
    argv = [str(arg) for arg in command]
    try:
        result = subprocess.run(
            argv,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            env=_command_environment(),
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LabError(f"{' '.join(argv)}: {error}") from None
    if result.returncode:
        output_tail = "\n".join((result.stdout + result.stderr).splitlines()[-20:])
        raise LabError(f"{' '.join(argv)}: exit status {result.returncode}\n{output_tail}")
    return result.stdout


def _command_environment() -> dict[str, str]:
    """Returns the environment for commands, with the sbin directories added to the caller's PATH."""
    return {**os.environ, "PATH": os.environ.get("PATH", "") + ":/usr/sbin:/sbin", "LC_ALL": "C.UTF-8"}
