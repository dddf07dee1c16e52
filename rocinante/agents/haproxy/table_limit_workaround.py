"""Workaround for HAProxy versions that stop pushing updates when they have too many tables. Performs no I/O.

HAProxy 2.6.6 (Debian 12 ships 2.6.12) and other releases up to October 2023 scan 200 tables at a time for updates to
push, and start each scan after the table that had the last update. With more tables, some entries are never pushed.
HAProxy also never finishes its own full resync and never confirms the end of the agent's. The missing confirmation
reveals the bug immediately.

The agent acknowledges the second-to-last update of a table and then sends `RESYNC_REQUEST` and `RESYNC_CONFIRM`, which
makes HAProxy push the last update again. Doing so for tables that are `_TABLE_STRIDE` apart makes HAProxy's scan reach
all tables."""

from collections.abc import Mapping
from typing import Final

from rocinante.agents.haproxy.layout import U32_MAX
from rocinante.agents.haproxy.protocol import RESYNC_CONFIRM, RESYNC_REQUEST, PushedUpdates, encode_ack

TABLES_PER_SCAN: Final = 200
"""Default value of HAProxy's `tune.peers.max-updates-at-once`."""
ROUND_INTERVAL_S: Final = 0.5
"""Interval between two rounds of the workaround."""
_TABLE_STRIDE: Final = TABLES_PER_SCAN // 2
_EXTRA_TABLE_IDS: Final = 10 * _TABLE_STRIDE
"""Number of table IDs past the highest known one that the workaround covers, because more tables may exist."""
_STALL_TIMEOUT_S: Final = 2.0
"""Time without updates after which a HAProxy that owes a response is considered stalled. If it is only reading a long
full resync, the workaround is harmless and ends when the response arrives."""
_PENDING_ENTRIES_MAX: Final = 100
"""Number of pending entries above which the workaround slows down, because it makes HAProxy push some entries twice."""
_BUSY_ROUND_INTERVAL_S: Final = 5.0
"""Interval between two rounds of the workaround while too many entries are pending."""


class TableLimitWorkaround:
    """Detects and works around a HAProxy bug that stops updates on a connection with too many tables."""

    def __init__(self) -> None:
        self.is_affected = False
        """Whether the HAProxy is known to have the table limit bug."""
        self._response_pending_since_s: float | None = None
        self._is_stalled = False
        self._last_round_s: float | None = None

    def check_stalled(self, now_s: float, *, is_response_pending: bool, last_push_s: float) -> bool:
        """Updates the stall timer and returns whether the HAProxy's response is overdue.

        `is_response_pending` means that the HAProxy has not confirmed the end of the agent's full resync or has not
        finished its own. `last_push_s` is the time of its last update."""
        self._response_pending_since_s = (self._response_pending_since_s or now_s) if is_response_pending else None
        since_s = max(self._response_pending_since_s or now_s, last_push_s)
        self._is_stalled = now_s - since_s > _STALL_TIMEOUT_S
        return self._is_stalled

    def is_round_due(self, now_s: float, pending_entries: int, *, is_resync: bool) -> bool:
        """Returns whether the next round of the workaround is due.

        `pending_entries` is the number of uncommitted entries. `is_resync` means that the HAProxy is sending a full
        resync, which the workaround would end."""
        if not self.is_affected or (is_resync and not self._is_stalled):
            return False
        if self._last_round_s is None:
            self._last_round_s = now_s - ROUND_INTERVAL_S
        return now_s - self._last_round_s >= (
            ROUND_INTERVAL_S if pending_entries <= _PENDING_ENTRIES_MAX else _BUSY_ROUND_INTERVAL_S
        )

    def build_frames(self, now_s: float, acked_updates: Mapping[int, int], *, is_resync: bool) -> bytes:
        """Builds the frames for one round of the workaround.

        `acked_updates` maps each table that has had updates to its last acknowledged update ID. `is_resync` means that
        the HAProxy is sending a full resync that it cannot finish."""
        self._last_round_s = now_s
        table_id_limit = max(acked_updates, default=0) + _EXTRA_TABLE_IDS
        acks = [
            encode_ack(table, (acked_updates.get(table, 0) - 1) & U32_MAX)
            for table in range(_TABLE_STRIDE, table_id_limit, _TABLE_STRIDE)
        ]
        return b"".join((RESYNC_CONFIRM if is_resync else b"", *acks, RESYNC_REQUEST, RESYNC_CONFIRM))

    def is_duplicate(self, pushed: PushedUpdates, acked_updates: Mapping[int, int]) -> bool:
        """Returns whether `pushed` is only a duplicate update that the workaround triggered."""
        is_single_update = self.is_affected and len(pushed.entries) == 1 and not pushed.ttls_ms
        return is_single_update and acked_updates.get(pushed.table.table_id) == pushed.update_id
