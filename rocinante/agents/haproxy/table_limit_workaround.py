"""Workaround for HAProxy versions that stop pushing updates when they have too many tables. Performs no I/O.

HAProxy 2.6.6 (Debian 12 ships 2.6.12) and other releases up to October 2023 scan 200 tables at a time for updates to
push, and start each scan after the table that had the last update. With more tables, some entries are never pushed.
HAProxy also never finishes its own full resync and never confirms the end of the agent's. The missing confirmation
reveals the bug immediately.

The agent acknowledges the second-to-last update of a table and then sends `RESYNC_REQUEST` and `RESYNC_CONFIRM`, which
makes HAProxy push the last update again. Doing so for tables that are `_TABLE_STRIDE` apart makes HAProxy's scan reach
all tables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from rocinante.agents.haproxy.protocol import CONFIRM, RESYNC, U32, Pushed, ack

TABLES_AT_ONCE: Final = 200
"""Default value of HAProxy's `tune.peers.max-updates-at-once`."""
AGAIN_S: Final = 0.5
"""Interval between two rounds of the workaround."""
_STEP: Final = TABLES_AT_ONCE // 2
_BEYOND: Final = 10 * _STEP
"""Number of table IDs past the highest known one that the workaround covers, because more tables may exist."""
_SILENT_S: Final = 2.0
"""Time without updates after which a HAProxy that owes a response is considered stalled. If it is only reading a long
full resync, the workaround is harmless and ends when the response arrives."""
_WAITING_MAX: Final = 100
"""Number of pending entries above which the workaround slows down, because it makes HAProxy push some entries twice."""
_BUSY_S: Final = 5.0
"""Interval between two rounds of the workaround while too many entries are pending."""


class ManyTables:
    """Detects and works around the table limit bug on one HAProxy connection."""

    def __init__(self) -> None:
        self.gets_stuck = False
        """Whether the HAProxy is known to have the table limit bug."""
        self._owes_since_s: float | None = None
        self._is_silent = False
        self._helped_s: float | None = None

    def note(self, now_s: float, *, owes: bool, said_s: float) -> bool:
        """Updates the stall timer and returns whether the HAProxy's response is overdue.

        `is_response_pending` means that the HAProxy has not confirmed the end of the agent's full resync or has not
        finished its own. `last_push_s` is the time of its last update."""
        self._owes_since_s = (self._owes_since_s or now_s) if owes else None
        since_s = max(self._owes_since_s or now_s, said_s)
        self._is_silent = now_s - since_s > _SILENT_S
        return self._is_silent

    def is_due(self, now_s: float, waiting: int, *, is_resync: bool) -> bool:
        """Returns whether the next round of the workaround is due.

        `pending_entries` is the number of uncommitted entries. `is_resync` means that the HAProxy is sending a full
        resync, which the workaround would end."""
        if not self.gets_stuck or (is_resync and not self._is_silent):
            return False
        if self._helped_s is None:
            self._helped_s = now_s - AGAIN_S
        return now_s - self._helped_s >= (AGAIN_S if waiting <= _WAITING_MAX else _BUSY_S)

    def help(self, now_s: float, safe: Mapping[int, int], *, is_resync: bool) -> bytes:
        """Builds the frames for one round of the workaround.

        `acked_updates` maps each table that has had updates to its last acknowledged update ID. `is_resync` means that
        the HAProxy is sending a full resync that it cannot finish."""
        self._helped_s = now_s
        last = max(safe, default=0) + _BEYOND
        made = [ack(table, (safe.get(table, 0) - 1) & U32) for table in range(_STEP, last, _STEP)]
        return b"".join((CONFIRM if is_resync else b"", *made, RESYNC, CONFIRM))

    def is_repeat(self, pushed: Pushed, safe: Mapping[int, int]) -> bool:
        """Returns whether `pushed` is only a duplicate update that the workaround triggered."""
        is_one = self.gets_stuck and len(pushed.entries) == 1 and not pushed.left_ms
        return is_one and safe.get(pushed.table.number) == pushed.update
