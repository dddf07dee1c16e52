"""Expires the replicated keys of other datacenters that cannot do so themselves. Runs on the leader.

A *retired* datacenter is no longer configured, and loses all keys that have a lease. A *silent* one may still renew its
leases, so it loses only the keys that were written with a `ttl` (`formats/ttl_leases.py`)."""

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from rocinante.config import ClusterConfig
from rocinante.formats.ttl_leases import is_ttl_lease
from rocinante.server.datacenter_links.admin import propose_command
from rocinante.server.interfaces import NodeInterface
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import encode_key_expiry
from rocinante.state.datacenter_links.digest import STEP_PAUSE_S
from rocinante.state.leases import TTL_S_MIN

_SCAN_INTERVAL_S_MAX: Final = 60.0
"""A datacenter's keys can still arrive from a third one, so the scan is repeated."""
_COMMAND_KEYS_MAX: Final = 256


@dataclass(slots=True)
class _Absence:
    is_retired: bool
    start_s: float
    """The time at which the TTLs of the datacenter's keys begin."""
    next_scan_s: float = -math.inf


class RemoteKeyExpiry:
    """Gives each such key its full TTL plus the hold time, counted from when this leader noticed the absence.

    The hold time covers a short outage of a link, and a new datacenter that is not in every configuration yet.
    `link forget` ends it for a retired one."""

    def __init__(self, node: NodeInterface, monotonic: Callable[[], float]) -> None:
        self._node = node
        self._monotonic = monotonic
        self._once_linked: set[str] = set()
        self._absences: dict[str, _Absence] = {}

    async def expire_keys(self, config: ClusterConfig, contact_s: Mapping[str, float]) -> None:
        """Proposes the expiries that are due. `contact_s` has the time at which each datacenter was last known to run.
        Call it periodically. Raises RocinanteError."""
        state = self._node.state
        self._once_linked.update(state.imports)
        configured = {remote.name for remote in config.datacenters}
        hold_s = config.links.hold_seconds
        for name in sorted(set(state.key_writers.values()) - {config.datacenter}):
            now_s = self._monotonic()
            absence = self._absences.get(name)
            if absence is None or absence.is_retired != (name not in configured):
                absence = self._absences[name] = _Absence(name not in configured, now_s + hold_s)
            if not absence.is_retired:
                start_s = max(absence.start_s, contact_s.get(name, -math.inf) + hold_s)
            elif name in self._once_linked and name not in state.imports:
                start_s = min(absence.start_s, now_s)
            else:
                start_s = absence.start_s
            if start_s != absence.start_s:
                absence = self._absences[name] = _Absence(absence.is_retired, start_s)
            if now_s >= max(absence.next_scan_s, start_s + TTL_S_MIN):
                absence.next_scan_s = now_s + await self._scan(name, now_s - start_s, is_retired=absence.is_retired)

    async def _scan(self, datacenter: str, elapsed_s: float, *, is_retired: bool) -> float:
        """Expires a datacenter's keys with a TTL of at most `elapsed_s`. Returns the delay until the next scan."""
        delay_s = _SCAN_INTERVAL_S_MAX
        for leases in self._node.state.scan_leased_keys(datacenter):
            ttls_s = {key: lease.ttl_s for key, lease in leases.items() if is_retired or is_ttl_lease(lease.id)}
            expired = [key for key, ttl_s in ttls_s.items() if ttl_s <= elapsed_s]
            delay_s = min([delay_s, *(ttl_s - elapsed_s for ttl_s in ttls_s.values() if ttl_s > elapsed_s)])
            for first in range(0, len(expired), _COMMAND_KEYS_MAX):
                body = encode_key_expiry(datacenter, expired[first : first + _COMMAND_KEYS_MAX])
                await propose_command(self._node, CommandKind.LINK_EXPIRE_KEYS, body)
            await asyncio.sleep(STEP_PAUSE_S)
        return delay_s
