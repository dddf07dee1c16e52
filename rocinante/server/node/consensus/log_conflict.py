"""Takes a node out of service whose committed log conflicts with the leader's.

That happens when another member has lost acknowledged entries, for example by the rollback of a virtual machine, and
has then helped to elect a leader without them. This node may have the only copy of those entries. So it keeps its data,
stays up to report an alarm, and neither serves, votes nor accepts entries. A marker file keeps it so after a restart,
when the leader may have compacted the evidence, and its snapshot would replace the data.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from rocinante.protocol_texts import Alarm
from rocinante.raft.core import Raft
from rocinante.server.node.requests.admission import Admission
from rocinante.storage.snapshots import write_whole

logger = logging.getLogger(__name__)

MARKER: Final = "LOG-CONFLICT"
_MARKER_BYTES_MAX: Final = 256


class LogConflict:
    """Reports and persists `Raft.conflict`. Only the driver's thread uses it."""

    def __init__(self, core: Raft, admission: Admission, directory: Path | None) -> None:
        """`directory` is None for a node that keeps its data in memory."""
        self._core, self._admission = core, admission
        self._marker = None if directory is None else directory / MARKER
        if self._marker is not None and self._marker.exists():
            with self._marker.open(errors="replace") as file:
                core.halt(file.readline(_MARKER_BYTES_MAX).strip() or f"see {MARKER}")
            self._raise_alarm()

    def check(self) -> bool:
        """Raises the alarm if the core has found a conflict since the last call. Returns whether it has."""
        if not self._core.conflict or self._admission.log_conflict:
            return False
        self._raise_alarm()
        if self._marker is not None:
            try:
                write_whole(self._marker, f"{self._core.conflict}\n".encode())
            except OSError as error:
                logger.warning("could not write %s: %s; do not restart this node on its data", self._marker, error)
        return True

    def _raise_alarm(self) -> None:
        self._admission.log_conflict = (
            f"{Alarm.LOG_CONFLICT} with the leader's ({self._core.conflict}), so this node may have writes that "
            "the cluster has lost: stop it, move its data directory away and keep it, then start the node again"
        )
        logger.error("ALARM: %s", self._admission.log_conflict)
