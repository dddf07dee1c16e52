"""Keeps the timeouts of a policy for connections that were taken over from another gateway.

The kernel applies a policy (`ct timeout` in nftables) only to new connections, never to an entry that a program put
into its table. The next packet sets such an entry back to the kernel's own timeout, so a connection with longer pauses
would be lost. So the agent checks these entries several times within the kernel's own timeout, and sets the policy's
timeout again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from rocinante.agents.conntrack.bounds import KEEP_S_MAX, KEEP_S_MIN, KEEP_TOGETHER
from rocinante.agents.conntrack.convert import entry_of
from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import UNLIMITED, Entry, Status, usual_at
from rocinante.agents.conntrack.flow import Flow
from rocinante.flows import TcpState
from rocinante.flows.extensions import Extra, unpack_extras
from rocinante.flows.value import WIDE_BYTES

_SHARE: Final = 3
"""Checks within the kernel's own timeout. So two may be late."""
_ROUNDED_S: Final = 2
"""The kernel reports whole seconds, and each check takes a moment."""
_TCP: Final = 6


@dataclass(slots=True, eq=False)
class _Kept:
    entry: Entry
    policy_s: int
    until_s: float | None
    """The time at which the entry expires if no packet arrives; None: not checked yet."""
    is_native: bool = False
    """Whether this kernel applies the policy itself, because the connection began at this gateway."""


class Keeper:
    """Checks the entries with a policy's timeout at intervals, and sets it again. `usual_s`: this kernel's own timeouts
    (entry.py)."""

    def __init__(self, installer: Installer, usual_s: Sequence[int] = UNLIMITED) -> None:
        self._installer, self._usual_s = installer, usual_s
        self._kept: dict[tuple[object, ...], _Kept] = {}
        self._round: list[tuple[object, ...]] = []
        """Entries that are still to be checked in this round."""
        self._due_s = 0.0

    def know(self, flows: Iterable[Flow], now_ms: int) -> None:
        """Updates the list of entries to check. `flows` are all that the kernel has. Those with a policy are checked,
        also if an earlier agent installed them. Entries that are missing in `flows` have ended."""
        kept: dict[tuple[object, ...], _Kept] = {}
        for flow in flows:
            if len(flow.value) > WIDE_BYTES and (entry := entry_of(flow.key, flow.value, now_ms)) is not None:
                self._add(kept, entry)
        self._kept = kept

    def go_on(self, now_s: float) -> None:
        """Checks some of the entries, if they are due."""
        for entry in self._installer.take_lasting():
            self._kept.pop(_name_of(entry), None)  # the entry has another timeout than at the last check
            # an entry with little time left has had no packets for long, and must not look as if one had just arrived
            is_short = entry.timeout_s <= self._usual_s[usual_at(entry.protocol, entry.status)]
            self._add(self._kept, entry, now_s + entry.timeout_s if is_short else None)
            self._due_s = min(self._due_s, now_s + KEEP_S_MIN)
        if not self._round:
            if not self._kept or now_s < self._due_s:
                return
            self._round = [name for name, kept in self._kept.items() if not kept.is_native]
            self._due_s = now_s + self._pause_s()
        names, self._round = self._round[:KEEP_TOGETHER], self._round[KEEP_TOGETHER:]
        some = [kept for name in names if (kept := self._kept.get(name)) is not None]
        found = self._installer.look([kept.entry for kept in some])
        longer = [(found[number], left_s) for number, kept in enumerate(some) if number in found
                  and (left_s := self._missing_s(kept, found[number], now_s))]  # fmt: skip
        self._installer.prolong(longer)

    def _add(self, kept: dict[tuple[object, ...], _Kept], entry: Entry, until_s: float | None = None) -> None:
        policy_s = int.from_bytes(unpack_extras(entry.extras).get(Extra.TIMEOUT, b""))
        name = _name_of(entry)
        if policy_s and name not in kept:
            kept[name] = self._kept.get(name) or _Kept(entry, policy_s, until_s)

    def _pause_s(self) -> float:
        shortest_s = min(self._usual_s[usual_at(kept.entry.protocol, 0)] for kept in self._kept.values())
        return max(KEEP_S_MIN, min(shortest_s / _SHARE, KEEP_S_MAX))

    def _missing_s(self, kept: _Kept, entry: Entry, now_s: float) -> int:
        """Returns the timeout to set for the entry; 0: its timeout is right."""
        if kept.until_s is not None and abs(kept.until_s - now_s - entry.timeout_s) <= _ROUNDED_S:
            return 0  # no packet has arrived since
        if entry.status & Status.OFFLOAD or (entry.protocol == _TCP and entry.tcp_state != TcpState.ESTABLISHED):
            return 0
        usual_s = self._usual_s[usual_at(entry.protocol, entry.status)]
        if entry.timeout_s > usual_s:
            kept.is_native = kept.until_s is not None
            kept.until_s = now_s + entry.timeout_s
            return 0
        left_s = kept.policy_s - (usual_s - entry.timeout_s)
        kept.until_s = now_s + max(left_s, entry.timeout_s)
        return left_s if left_s > entry.timeout_s else 0


def _name_of(entry: Entry) -> tuple[object, ...]:
    return entry[:4], entry.protocol, entry.zone
