"""A proxy's connections to the backends. They belong to the host, so they outlive its agent."""

import errno
import math
import socket
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import count
from typing import Final

from rocinante.agents.proxy_sockets import ProxySocketTable
from rocinante.agents.socket_table import IDLE_UNKNOWN_MS, Connections
from rocinante.flows import Backend
from tests.sim.affinity.backends.periods import Periods
from tests.sim.affinity.backends.plan import PORT
from tests.sim.affinity.backends.servers import Server
from tests.sim.scheduler import Scheduler

RESPONSE_S: Final = 0.05
"""The duration of an ordinary request."""
_REUSE_S_MAX: Final = 9.0
"""An older connection is not reused for a busy WebSocket, which could then not be matched to its session."""
_CHECK_INTERVAL_S: Final = 1.9
_CHECK_DURATION_S: Final = 0.3
_FIRST_CHECK_COOKIE: Final = 1 << 32


@dataclass(slots=True, eq=False)
class Socket:
    cookie: int
    server: Server
    opened_s: float
    requested_s: float = 0.0
    """When its last request was sent."""
    is_sending: bool = False
    """Whether the user keeps sending data, as on a busy WebSocket."""
    idle_s: float = math.inf
    """When its last response ends."""
    closed_s: float = math.inf


class SimSocketTable(ProxySocketTable):
    """Has the users' connections, the idle ones in the proxy's pool, and those of the
    proxy's own health checks."""

    def __init__(self, scheduler: Scheduler, pool_idle_s: float) -> None:
        super().__init__()
        self.failing = Periods()
        """While a query fails."""
        self.has_checks = True
        """Whether the proxy runs health checks."""
        self._scheduler = scheduler
        self._pool_idle_s = pool_idle_s
        self._cookies = count(1)
        self._sockets: list[Socket] = []

    def restore(self, *_: object) -> None:
        """Does nothing, because all sockets are the proxy's."""

    def list_destinations(self, _ports: object) -> list[Backend]:
        return [Backend(item.server.ip, PORT) for item in self._sockets if item.closed_s > self._scheduler.now]

    def send_request(self, server: Server, *, is_sending: bool = False) -> Socket:
        """Sends a request on the connection that became idle last, or on a new one. It is in use until `release`."""
        now_s = self._scheduler.now
        self._sockets = [item for item in self._sockets if item.closed_s > now_s]
        idle = (item for item in self._sockets if item.server is server and item.idle_s <= now_s)
        if is_sending:
            idle = (item for item in idle if item.opened_s > now_s - _REUSE_S_MAX)
        if (used := max(idle, key=lambda item: item.idle_s, default=None)) is None:
            self._sockets.append(used := Socket(next(self._cookies), server, now_s))
        used.requested_s = now_s
        used.is_sending = is_sending
        used.idle_s = used.closed_s = math.inf
        return used

    def release(self, used: Socket, *, is_reusable: bool) -> None:
        """Completes the response on a connection, and returns that to the pool or closes it."""
        used.is_sending = False
        used.idle_s = self._scheduler.now + RESPONSE_S
        used.closed_s = used.idle_s + (self._pool_idle_s if is_reusable else 0.0)

    def list_connections(
        self, backends: Collection[Backend], protocol: int = socket.IPPROTO_TCP, *, with_idle_times: bool = False
    ) -> Mapping[Backend, Connections]:
        if self.failing.is_true:
            raise OSError(errno.ENOBUFS, "No buffer space available")
        found: dict[str, dict[int, int]] = {str(backend): {} for backend in backends}
        for address, cookie, idle_s in self._list_open(found) if protocol == socket.IPPROTO_TCP else ():
            found[address][cookie] = int(1000 * idle_s) if with_idle_times else IDLE_UNKNOWN_MS
        return {backend: found[str(backend)] for backend in backends}

    def _list_open(self, addresses: Collection[str]) -> list[tuple[str, int, float]]:
        """Returns the address, the cookie and the time without sent data of each connection."""
        now_s = self._scheduler.now
        found = [
            (item.server.address, item.cookie, 0.0 if item.is_sending else now_s - item.requested_s)
            for item in self._sockets
            if item.closed_s > now_s and item.server.address in addresses
        ]
        for address in addresses if self.has_checks else ():
            number = int(address.partition(":")[0].rpartition(".")[2])
            checks, age_s = divmod(now_s + number * _CHECK_DURATION_S, _CHECK_INTERVAL_S)
            if age_s < _CHECK_DURATION_S:
                found.append((address, number * _FIRST_CHECK_COOKIE + int(checks), age_s))
        return found
