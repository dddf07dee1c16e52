"""Finds the logs that the child processes of a failed test have written, including those of shared fixtures."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

LOGS_MAX: Final = 16
TAIL_BYTES: Final = 4_000


def read_recent_logs(directory: Path, since_s: float) -> dict[Path, str]:
    """Returns the end of each log under `directory` that has changed since a time, or of the newest ones."""
    changed_s: dict[Path, float] = {}
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, name) for name in names if _is_log(name)):
            with suppress(OSError):
                if path.is_file() and (status := path.stat()).st_size and status.st_mtime >= since_s:
                    changed_s[path] = status.st_mtime
    tails = {}
    for path in sorted(sorted(changed_s, key=changed_s.__getitem__)[-LOGS_MAX:]):
        with suppress(OSError), path.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - TAIL_BYTES))
            tails[path] = log.read(TAIL_BYTES).decode(errors="replace")
    return tails


def _is_log(name: str) -> bool:
    stem, _, suffix = name.rpartition(".")
    return suffix == "log" and not stem.isdigit()  # those with numbers are LevelDB's
