"""The history file of `rocinante snapshot backup`: which backups the command wrote, as JSON.

Retention deletes only files that are listed here, and a node reads its backup metrics from the same file.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Final

from rocinante.errors import FailedPrecondition

MAX_AGE_S: Final = 26 * 3600.0
"""The default age at which a backup is overdue: a daily schedule, with two hours to spare."""


@dataclass(frozen=True, slots=True)
class BackupRecord:
    """One verified backup."""

    path: str
    cluster: str
    datacenter: str
    digest: str
    taken_ms: int


@dataclass(slots=True)
class BackupHistory:
    """The backups in the order in which they were written, regardless of their timestamps."""

    backups: list[BackupRecord] = field(default_factory=list)
    max_age_s: float = MAX_AGE_S

    def of(self, cluster: str, datacenter: str) -> list[BackupRecord]:
        """Return the backups of one datacenter, oldest first."""
        return [record for record in self.backups if (record.cluster, record.datacenter) == (cluster, datacenter)]


def read_history(path: Path) -> BackupHistory:
    """Read a history; a missing file is an empty one. Raises FailedPrecondition if it is damaged, and OSError."""
    try:
        document = json.loads(path.read_bytes())
        texts = [each.name for each in fields(BackupRecord) if each.name != "taken_ms"]
        backups = [
            BackupRecord(**{name: str(entry[name]) for name in texts}, taken_ms=int(entry["taken_ms"]))
            for entry in document["backups"]
        ]
        return BackupHistory(backups, float(document["max_age_s"]))
    except FileNotFoundError:
        return BackupHistory()
    except (ValueError, TypeError, KeyError, OverflowError):
        raise FailedPrecondition(
            f"{path} is not a backup history, or is damaged: move it away; existing backups are then never deleted"
        ) from None


def write_history(path: Path, history: BackupHistory) -> None:
    """Replace the file atomically. The caller excludes other writers. Raises OSError."""
    temporary = path.with_name(f".{path.name}.part")
    try:
        with temporary.open("w") as file:
            json.dump(asdict(history), file, indent=2)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
