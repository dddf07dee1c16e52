"""Takes a node out of service if its committed log conflicts with the leader's log.

A conflict occurs when another member loses acknowledged entries, for example through the rollback of a virtual machine,
and then helps to elect a leader that lacks them. This node may hold the only copy of those entries. It therefore keeps
its data and stays up to report an alarm, but does not serve requests, vote or accept entries.

A marker file preserves this state across restarts. By then the leader may have compacted the conflicting entries, and
its snapshot would overwrite the data."""

import logging
from pathlib import Path
from typing import Final

from rocinante.error_fragments import Alarm
from rocinante.files import write_file_atomically
from rocinante.raft.core import Raft
from rocinante.server.node.requests.admission import AdmissionControl

logger = logging.getLogger(__name__)

CONFLICT_MARKER_NAME: Final = "LOG-CONFLICT"
_MARKER_BYTES_MAX: Final = 256


class LogConflictGuard:
    """Raises an alarm and writes a marker file when the Raft core detects a log conflict. Used only on the driver's
    thread."""

    def __init__(self, core: Raft, admission: AdmissionControl, directory: Path | None) -> None:
        """Initializes the guard, and halts Raft if `directory` contains the marker file of an earlier log conflict.
        `directory` is None for an in-memory node."""
        self._core, self._admission = core, admission
        self._marker_path = None if directory is None else directory / CONFLICT_MARKER_NAME
        if self._marker_path is not None and self._marker_path.exists():
            with self._marker_path.open(errors="replace") as file:
                core.halt(file.readline(_MARKER_BYTES_MAX).strip() or f"see {CONFLICT_MARKER_NAME}")
            self._raise_alarm()

    def check_for_conflict(self) -> bool:
        """Raises the alarm and writes a marker file if Raft has newly detected that the committed log conflicts with
        the leader's. Returns whether it has."""
        if not self._core.log_conflict or self._admission.log_conflict:
            return False
        self._raise_alarm()
        if self._marker_path is not None:
            try:
                write_file_atomically(self._marker_path, f"{self._core.log_conflict}\n".encode())
            except OSError as error:
                logger.warning(
                    "cannot write %s: %s; do not restart this node with its current data directory",
                    self._marker_path,
                    error,
                )
        return True

    def _raise_alarm(self) -> None:
        self._admission.log_conflict = Alarm.LOG_CONFLICT.describe(
            f" with the leader's log ({self._core.log_conflict}), so this node may have writes "
            "that the cluster has lost: stop the node, move its data directory to a safe place, then start it again"
        )
        logger.error("ALARM: %s", self._admission.log_conflict)
