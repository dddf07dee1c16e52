"""The JSON history file in which `rocinante snapshot backup` records the backups that it has written.

Retention deletes only files that are listed here, and a node reads its backup metrics from the same file."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from rocinante.errors import FailedPrecondition
from rocinante.files import write_file_atomically

MAX_AGE_S: Final = 26 * 3600.0
"""Default age at which a backup is overdue: a daily schedule plus two hours of slack."""


@dataclass(frozen=True, slots=True)
class BackupRecord:
    """A history entry for one backup that was written and verified."""

    path: str
    cluster: str
    datacenter: str
    digest: str
    taken_ms: int
    lacks_secrets: bool = False
    """Whether a node's host has failed to save its secrets, so that this backup cannot rebuild the cluster."""


@dataclass(slots=True)
class BackupHistory:
    """The recorded backups, in the order in which they were written regardless of their timestamps."""

    backups: list[BackupRecord] = field(default_factory=list)
    max_age_s: float = MAX_AGE_S

    def for_datacenter(self, cluster: str, datacenter: str) -> list[BackupRecord]:
        """Returns the backups of one datacenter, oldest first."""
        return [record for record in self.backups if (record.cluster, record.datacenter) == (cluster, datacenter)]


def read_history(path: Path) -> BackupHistory:
    """Reads a backup history file, treating a missing file as empty. Raises FailedPrecondition if the file is corrupt,
    and OSError if it cannot be read."""
    try:
        document = json.loads(path.read_bytes())
        backups = [
            BackupRecord(
                path=str(entry["path"]),
                cluster=str(entry["cluster"]),
                datacenter=str(entry["datacenter"]),
                digest=str(entry["digest"]),
                taken_ms=int(entry["taken_ms"]),
                lacks_secrets=bool(entry.get("lacks_secrets")),
            )
            for entry in document["backups"]
        ]
        return BackupHistory(backups, float(document["max_age_s"]))
    except FileNotFoundError:
        return BackupHistory()
    except ValueError, TypeError, KeyError, OverflowError:
        raise FailedPrecondition(
            f"{path} is corrupt or not a backup history: move it aside; the existing backups will then never be "
            "deleted automatically"
        ) from None


def write_history(path: Path, history: BackupHistory) -> None:
    """Replaces a backup history file atomically. The caller must exclude other writers. Raises OSError."""
    write_file_atomically(path, json.dumps(asdict(history), indent=2).encode(), sync="content")
