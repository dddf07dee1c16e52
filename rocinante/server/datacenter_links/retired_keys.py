"""Expires the replicated keys whose leases belong to a retired datacenter, which is one that is no longer configured.
Runs on the leader."""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from rocinante.config import ClusterConfig
from rocinante.server.datacenter_links.admin import propose_command
from rocinante.server.interfaces import NodeInterface
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import encode_key_expiry
from rocinante.state.datacenter_links.digest import STEP_PAUSE_S

_SCAN_INTERVAL_S_MAX: Final = 60.0
"""Keys of a retired datacenter can still arrive from a third one, so the scan is repeated."""
_COMMAND_KEYS_MAX: Final = 256


class RetiredKeyExpiry:
    """Gives each such key its full TTL plus the hold time, counted from when this leader noticed the retirement.

    The hold time protects a new datacenter that is not in every configuration yet. `link forget` ends it."""

    def __init__(self, node: NodeInterface, monotonic: Callable[[], float]) -> None:
        self._node = node
        self._monotonic = monotonic
        self._once_linked: set[str] = set()
        self._ttl_start_s: dict[str, float] = {}
        self._next_scan_s: dict[str, float] = {}

    async def expire_keys(self, config: ClusterConfig) -> None:
        """Proposes the expiries that are due. Call it periodically. Raises RocinanteError."""
        state = self._node.state
        self._once_linked.update(state.imports)
        configured = {config.datacenter, *(remote.name for remote in config.datacenters)}
        retired = set(state.key_writers.values()) - configured
        for name in self._ttl_start_s.keys() - retired:
            del self._ttl_start_s[name], self._next_scan_s[name]
        for name in sorted(retired):
            now_s = self._monotonic()
            is_forgotten = name in self._once_linked and name not in state.imports
            start_s = now_s if is_forgotten else now_s + config.links.hold_seconds
            if start_s < self._ttl_start_s.get(name, math.inf):
                self._ttl_start_s[name] = start_s
                self._next_scan_s[name] = start_s
            if now_s >= self._next_scan_s[name]:
                self._next_scan_s[name] = now_s + await self._scan(name, now_s - self._ttl_start_s[name])

    async def _scan(self, datacenter: str, elapsed_s: float) -> float:
        """Expires a datacenter's keys with a TTL of at most `elapsed_s`. Returns the delay until the next scan."""
        delay_s = _SCAN_INTERVAL_S_MAX
        for ttls_s in self._node.state.scan_leased_keys(datacenter):
            expired = [key for key, ttl_s in ttls_s.items() if ttl_s <= elapsed_s]
            delay_s = min([delay_s, *(ttl_s - elapsed_s for ttl_s in ttls_s.values() if ttl_s > elapsed_s)])
            for first in range(0, len(expired), _COMMAND_KEYS_MAX):
                body = encode_key_expiry(datacenter, expired[first : first + _COMMAND_KEYS_MAX])
                await propose_command(self._node, CommandKind.LINK_EXPIRE_KEYS, body)
            await asyncio.sleep(STEP_PAUSE_S)
        return delay_s
