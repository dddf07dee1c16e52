"""Maintains custom timeouts (nftables `ct timeout` policies) for connections that were taken over from another gateway.

The kernel applies a timeout policy (`ct timeout` in nftables) only to new connections, never to entries created through
netlink. The next packet resets such an entry to the default timeout, so a connection with longer idle periods would be
lost. The agent therefore checks these entries several times per default timeout and restores the policy timeout."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from rocinante.agents.conntrack.constants import (
    POLICY_CHECK_BATCH_SIZE,
    POLICY_CHECK_INTERVAL_S_MAX,
    POLICY_CHECK_INTERVAL_S_MIN,
)
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry, ConntrackStatus, default_timeout_index
from rocinante.agents.conntrack.entry_extensions import get_policy_timeout_s
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.layout import TCP
from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.flows import TcpState
from rocinante.flows.layout import WIDE_BYTES

_CHECKS_PER_TIMEOUT: Final = 3
"""Number of checks per default timeout, which allows two of them to be late."""
_TIMEOUT_TOLERANCE_S: Final = 2
"""Tolerance when comparing timeouts, because the kernel reports whole seconds and a check is not instantaneous."""


@dataclass(slots=True, eq=False)
class _TrackedEntry:
    """A conntrack entry whose custom timeout (nftables `ct timeout` policy) the agent maintains."""

    entry: ConntrackEntry
    policy_s: int
    expires_at_s: float | None
    """Time at which the entry expires if no packet arrives, or None if it has not been checked yet."""
    is_native: bool = False
    """Whether the kernel applies the policy itself because the connection started on this gateway."""


class TimeoutRefresher:
    """Periodically checks the conntrack entries that have a custom timeout (nftables `ct timeout` policy), and restores
    that timeout. `default_timeouts_s` are the kernel's default timeouts (entry.py)."""

    def __init__(self, ctnetlink: CtnetlinkClient, default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS) -> None:
        self._ctnetlink, self._default_timeouts_s = ctnetlink, default_timeouts_s
        self._tracked: dict[tuple[object, ...], _TrackedEntry] = {}
        self._pending_keys: list[tuple[object, ...]] = []
        """Keys of the entries that remain to be checked in the current pass."""
        self._due_s = 0.0

    def sync_tracked_entries(self, flows: Iterable[LocalFlow], now_ms: int) -> None:
        """Rebuilds the set of tracked entries from `flows`, which must be all flows in the kernel.

        Every flow with a policy timeout is tracked, even if a previous agent installed it. Entries that are not in
        `flows` have ended."""
        tracked: dict[tuple[object, ...], _TrackedEntry] = {}
        for flow in flows:
            if len(flow.value) > WIDE_BYTES and (entry := record_to_entry(flow.key, flow.value, now_ms)) is not None:
                self._track_entry(tracked, entry)
        self._tracked = tracked

    def refresh_due_entries(self, now_s: float) -> None:
        """Checks the next batch of entries if a pass is due, and restores their policy timeouts."""
        for entry in self._ctnetlink.take_policy_timeout_entries():
            self._tracked.pop(_make_entry_key(entry), None)  # its timeout has changed since the last check
            # An entry with a short remaining timeout has long been idle, and must not be treated as if a packet had
            # just arrived.
            is_short = entry.timeout_s <= self._default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]
            self._track_entry(self._tracked, entry, now_s + entry.timeout_s if is_short else None)
            self._due_s = min(self._due_s, now_s + POLICY_CHECK_INTERVAL_S_MIN)
        if not self._pending_keys:
            if not self._tracked or now_s < self._due_s:
                return
            self._pending_keys = [key for key, tracked in self._tracked.items() if not tracked.is_native]
            self._due_s = now_s + self._get_check_interval_s()
        keys = self._pending_keys[:POLICY_CHECK_BATCH_SIZE]
        self._pending_keys = self._pending_keys[POLICY_CHECK_BATCH_SIZE:]
        batch = [tracked for key in keys if (tracked := self._tracked.get(key)) is not None]
        current = self._ctnetlink.look_up([tracked.entry for tracked in batch])
        extensions = [(current[index], remaining_s) for index, tracked in enumerate(batch) if index in current
                  and (remaining_s := self._compute_timeout_s(tracked, current[index], now_s))]  # fmt: skip
        self._ctnetlink.set_timeouts(extensions)

    def _track_entry(
        self, tracked: dict[tuple[object, ...], _TrackedEntry], entry: ConntrackEntry, expires_at_s: float | None = None
    ) -> None:
        policy_s = get_policy_timeout_s(entry.extras)
        key = _make_entry_key(entry)
        if policy_s and key not in tracked:
            tracked[key] = self._tracked.get(key) or _TrackedEntry(entry, policy_s, expires_at_s)

    def _get_check_interval_s(self) -> float:
        shortest_s = min(
            self._default_timeouts_s[default_timeout_index(tracked.entry.protocol, 0)]
            for tracked in self._tracked.values()
        )
        return max(POLICY_CHECK_INTERVAL_S_MIN, min(shortest_s / _CHECKS_PER_TIMEOUT, POLICY_CHECK_INTERVAL_S_MAX))

    def _compute_timeout_s(self, tracked: _TrackedEntry, entry: ConntrackEntry, now_s: float) -> int:
        """Returns the timeout in seconds to set on the entry, or 0 if its timeout is already correct."""
        if (
            tracked.expires_at_s is not None
            and abs(tracked.expires_at_s - now_s - entry.timeout_s) <= _TIMEOUT_TOLERANCE_S
        ):
            return 0  # no packet since the last check
        if entry.status & ConntrackStatus.OFFLOAD or (
            entry.protocol == TCP and entry.tcp_state != TcpState.ESTABLISHED
        ):
            return 0
        default_s = self._default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]
        if entry.timeout_s > default_s:
            tracked.is_native = tracked.expires_at_s is not None
            tracked.expires_at_s = now_s + entry.timeout_s
            return 0
        remaining_s = tracked.policy_s - (default_s - entry.timeout_s)
        tracked.expires_at_s = now_s + max(remaining_s, entry.timeout_s)
        return remaining_s if remaining_s > entry.timeout_s else 0


def _make_entry_key(entry: ConntrackEntry) -> tuple[object, ...]:
    return entry[:4], entry.protocol, entry.zone
