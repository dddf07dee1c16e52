"""The names of a lab's parts on its host, and the function that runs a command of the host."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from typing import Final

PREFIX: Final = "rocl-"
"""All that a lab makes on the host (namespaces, cgroups) is called `rocl-<lab>-...`: so it can be found by its name,
even when the process that made it has crashed."""
STATE: Final = Path("/var/lib/rocinante-lab")
"""`<lab>/` has the files that the hosts of a lab wrote, and its keys."""
CACHE: Final = Path("/var/cache/rocinante-lab")
"""The trees that hosts start from."""
BYTECODE: Final = Path("/var/cache/rocinante-lab-bytecode")
"""The bytecode cache that all hosts share (bytecode.py)."""
NETNS: Final = Path("/run/netns")
OPERATOR: Final = "operator"
"""The host in the lab's network from which the tests act."""
USER: Final = "admin"
"""The user that the tests log in as on a host; it may do everything by sudo."""
COMMAND_TIMEOUT_S: Final = 60.0
_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,15}")


class LabError(Exception):
    """Something that a lab needs is missing, or a command failed. The message names it, with its output."""


def checked_name(name: str) -> str:
    """The name, when it can be that of a lab or a host. Raises LabError."""
    if not _NAME.fullmatch(name):
        raise LabError(f"{name!r} cannot be a name: a letter, then letters, digits and _, at most 16, all small")
    return name


def scope(lab: str, part: str = "") -> str:
    """The name of a namespace or cgroup."""
    return f"{PREFIX}{lab}-{part}"


def state_of(lab: str) -> Path:
    return STATE / lab


def run(*command: str | Path, stdin: str | None = None, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Runs a command; returns its output. Raises LabError with its messages."""
    words = [str(word) for word in command]
    try:
        done = subprocess.run(
            words, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False, env=_environment()
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LabError(f"{' '.join(words)}: {error}") from None
    if done.returncode:
        said = "\n".join((done.stdout + done.stderr).splitlines()[-20:])
        raise LabError(f"{' '.join(words)}: exit status {done.returncode}\n{said}")
    return done.stdout


def _environment() -> dict[str, str]:
    """The environment of a command: root's programs are in its path, even if they are not in the caller's."""
    return {**os.environ, "PATH": os.environ.get("PATH", "") + ":/usr/sbin:/sbin", "LC_ALL": "C.UTF-8"}
