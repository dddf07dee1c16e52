"""Limits the idle times of a count to the period that this gateway can vouch for. Performs no I/O, and takes the time
as an argument.

**Unknown is not idle.** Another gateway may have forwarded packets that its agent never recorded. The idle time
therefore begins no earlier than these events:

| Connections | Event |
| --- | --- |
| all | this gateway has taken over their address |
| those whose last packet this kernel has not dated, such as copies | this agent has started |
| those that are not replicated, and so have no history | a count has last found other packet counters |"""

from collections.abc import Set
from math import inf
from typing import NamedTuple

from rocinante.agents.conntrack.local_balancer import Route
from rocinante.agents.gateway.entry_tally import EntryTally


class _PacketCount(NamedTuple):
    packets: int
    since_s: float


class IdleTracker:
    def __init__(self) -> None:
        self._started_s = inf
        self._standby_addresses: Set[bytes] = frozenset()
        self._takeovers_s: dict[bytes, float] = {}
        self._unshared: dict[Route, _PacketCount] = {}

    def update(self, tally: EntryTally, standby_addresses: Set[bytes], now_s: float) -> dict[Route, float]:
        """Returns the seconds for which no connection of each route has had a packet. `standby_addresses` are the
        listen addresses that another gateway holds."""
        self._started_s = min(self._started_s, now_s)
        self._takeovers_s |= dict.fromkeys(self._standby_addresses - standby_addresses, now_s)
        self._standby_addresses = standby_addresses
        self._unshared = {
            route: self._compare(route, packets, now_s) for route, packets in tally.unshared_packets.items()
        }
        return {route: min(idle_s, now_s - self._find_start_s(route, tally)) for route, idle_s in tally.idle_s.items()}

    def _compare(self, route: Route, packets: int, now_s: float) -> _PacketCount:
        previous = self._unshared.get(route)
        return previous if previous and previous.packets == packets else _PacketCount(packets, now_s)

    def _find_start_s(self, route: Route, tally: EntryTally) -> float:
        _, address, *_ = route
        starts_s = [self._takeovers_s.get(address, -inf)]
        if route in tally.unwitnessed:
            starts_s.append(self._started_s)
        if route in self._unshared:
            starts_s.append(self._unshared[route].since_s)
        return max(starts_s)
