"""Metrics for this host's scheduled backups, read from the files of rocinante-backup.timer and
rocinante-backup.service."""

import os
from pathlib import Path
from typing import Final

from rocinante.errors import FailedPrecondition
from rocinante.formats.backup_history import BackupHistory, read_history

TIMER_LINK: Final = Path("/etc/systemd/system/timers.target.wants/rocinante-backup.timer")
"""Symlink that exists while the backup timer is enabled. It reveals a schedule even if the service has never run."""
HISTORY_PATH: Final = Path("/var/lib/rocinante-backup/history.json")


def collect_backup_metrics(
    cluster: str, datacenter: str, timer_link: Path = TIMER_LINK, history_path: Path = HISTORY_PATH
) -> dict[str, float]:
    """Returns the metrics of this host's scheduled backups, for the node's metrics endpoint. An unreadable history file
    counts as no backup."""
    try:
        history = read_history(history_path)
    except FailedPrecondition, OSError:
        history = BackupHistory()
    backups = [record for record in history.for_datacenter(cluster, datacenter) if not record.lacks_secrets]
    return {
        "backup_scheduled": float(os.path.lexists(timer_link)),
        "backup_last_success_timestamp_seconds": backups[-1].taken_ms / 1000 if backups else 0.0,
        "backup_max_age_seconds": history.max_age_s,
    }
