"""A workaround for HAProxys that stop pushing if they have too many tables. PURE.

HAProxy 2.6.6 (Debian 12 has 2.6.12) and others up to October 2023 search 200 tables at a time for updates to push, and
begin each search after the table with the last update. So with more tables some entries are never pushed. HAProxy also
never ends its own full resync, and never confirms the end of the agent's. The missing confirmation shows the fault at
once.

The agent acknowledges the update before a table's last one, and then sends RESYNC and CONFIRM. This makes HAProxy push
that last update again. If the agent does so for tables that are `_STEP` apart, HAProxy's search reaches all tables.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from rocinante.agents.haproxy.protocol import CONFIRM, RESYNC, U32, Pushed, ack

TABLES_AT_ONCE: Final = 200
"""The default of HAProxy's `tune.peers.max-updates-at-once`."""
AGAIN_S: Final = 0.5
"""The pause between two rounds of the workaround."""
_STEP: Final = TABLES_AT_ONCE // 2
_BEYOND: Final = 10 * _STEP
"""How many tables beyond the last known one are included, because there may be more."""
_SILENT_S: Final = 2.0
"""A HAProxy with an overdue answer that is silent for this long has stopped pushing. (If it is still reading a long
full resync, the workaround is harmless, and ends with the HAProxy's answer.)"""
_WAITING_MAX: Final = 100
"""The workaround makes HAProxy push some entries twice. It pauses if more than this many entries wait for the
cluster."""
_BUSY_S: Final = 5.0
"""The pause of the workaround while too many entries wait for the cluster."""


class ManyTables:
    """The workaround for the HAProxy of one connection."""

    def __init__(self) -> None:
        self.gets_stuck = False
        """Whether the HAProxy is known to have this fault."""
        self._owes_since_s: float | None = None
        self._is_silent = False
        self._helped_s: float | None = None

    def note(self, now_s: float, *, owes: bool, said_s: float) -> bool:
        """Returns whether an answer is overdue. `owes`: HAProxy has not confirmed the end of a full resync, or has not
        ended its own. `said_s`: the time of its last update."""
        self._owes_since_s = (self._owes_since_s or now_s) if owes else None
        since_s = max(self._owes_since_s or now_s, said_s)
        self._is_silent = now_s - since_s > _SILENT_S
        return self._is_silent

    def is_due(self, now_s: float, waiting: int, *, is_resync: bool) -> bool:
        """Whether the next round is due. `waiting`: entries that wait for the cluster. `is_resync`: the HAProxy is
        sending a full resync, which the workaround would end."""
        if not self.gets_stuck or (is_resync and not self._is_silent):
            return False
        if self._helped_s is None:
            self._helped_s = now_s - AGAIN_S
        return now_s - self._helped_s >= (AGAIN_S if waiting <= _WAITING_MAX else _BUSY_S)

    def help(self, now_s: float, safe: Mapping[int, int], *, is_resync: bool) -> bytes:
        """Returns the bytes to send. `safe`: table → its last acknowledged update; tables without updates are missing.
        `is_resync`: HAProxy is sending a full resync that it cannot end."""
        self._helped_s = now_s
        last = max(safe, default=0) + _BEYOND
        made = [ack(table, (safe.get(table, 0) - 1) & U32) for table in range(_STEP, last, _STEP)]
        return b"".join((CONFIRM if is_resync else b"", *made, RESYNC, CONFIRM))

    def is_repeat(self, pushed: Pushed, safe: Mapping[int, int]) -> bool:
        """Whether this is only an update that the workaround made HAProxy push again."""
        is_one = self.gets_stuck and len(pushed.entries) == 1 and not pushed.left_ms
        return is_one and safe.get(pushed.table.number) == pushed.update
