"""Maintains policy timeouts for connections that were taken over from another gateway.

The kernel applies a timeout policy (`ct timeout` in nftables) only to new connections, never to entries created through
netlink. The next packet resets such an entry to the default timeout, so a connection with longer idle periods would be
lost. The agent therefore checks these entries several times per default timeout and restores the policy timeout."""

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
"""Number of checks per default timeout, which allows two of them to be late."""
_ROUNDED_S: Final = 2
"""Tolerance when comparing timeouts, because the kernel reports whole seconds and a check is not instantaneous."""
_TCP: Final = 6


@dataclass(slots=True, eq=False)
class _Kept:
    """A conntrack entry whose policy timeout the agent maintains."""
    entry: Entry
    policy_s: int
    until_s: float | None
    """Time at which the entry expires if no packet arrives, or None if it has not been checked yet."""
    is_native: bool = False
    """Whether the kernel applies the policy itself because the connection started on this gateway."""


class Keeper:
    """Periodically checks the entries that have a policy timeout, and restores that timeout. `default_timeouts_s` are
    the kernel's default timeouts (entry.py)."""

    def __init__(self, installer: Installer, usual_s: Sequence[int] = UNLIMITED) -> None:
        self._installer, self._usual_s = installer, usual_s
        self._kept: dict[tuple[object, ...], _Kept] = {}
        self._round: list[tuple[object, ...]] = []
        """Keys of the entries that remain to be checked in the current pass."""
        self._due_s = 0.0

    def know(self, flows: Iterable[Flow], now_ms: int) -> None:
        """Rebuilds the set of tracked entries from `flows`, which must be all flows in the kernel.

        Every flow with a policy timeout is tracked, even if a previous agent installed it. Entries that are not in
        `flows` have ended."""
        kept: dict[tuple[object, ...], _Kept] = {}
        for flow in flows:
            if len(flow.value) > WIDE_BYTES and (entry := entry_of(flow.key, flow.value, now_ms)) is not None:
                self._add(kept, entry)
        self._kept = kept

    def go_on(self, now_s: float) -> None:
        """Checks the next batch of entries if a pass is due, and restores their policy timeouts."""
        for entry in self._installer.take_lasting():
            self._kept.pop(_name_of(entry), None)  # its timeout has changed since the last check
            # An entry with a short remaining timeout has long been idle, and must not be treated as if a packet had
            # just arrived.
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
        """Returns the timeout in seconds to set on the entry, or 0 if its timeout is already correct."""
        if kept.until_s is not None and abs(kept.until_s - now_s - entry.timeout_s) <= _ROUNDED_S:
            return 0  # no packet since the last check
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
