"""The application's servers, and the DNS names that list them."""

import socket
from collections import defaultdict
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import TYPE_CHECKING

from tests.sim.affinity.backends.periods import Periods
from tests.sim.affinity.backends.plan import PORT
from tests.sim.affinity.site import ServingSite

if TYPE_CHECKING:
    from tests.sim.affinity.backends.host import ProxyHost


class Condition(StrEnum):
    """What a host finds when it connects to a server."""

    HEALTHY = "healthy"
    REFUSING = "refusing"
    UNREACHABLE = "unreachable"
    UNHEALTHY = "unhealthy"
    """It accepts connections, and fails an HTTP check."""


@dataclass(slots=True, eq=False)
class Connection:
    """A WebSocket, an event stream or a download that a user holds."""

    user: str
    host: ProxyHost
    opened_s: float
    ends_s: float


class Server:
    """A backend, with the history of what operators did to it."""

    def __init__(self, ip: str, site: ServingSite) -> None:
        self.ip = ip
        self.address = f"{ip}:{PORT}"
        self.site = site
        self.condition = Condition.HEALTHY
        self.maybe_closed = Periods()
        """From the start of a drain or disable command until an enable command has succeeded."""
        self.maybe_disabled = Periods()
        self.closed = Periods()
        """From the success of a drain or disable command until the start of an enable command."""
        self.disabled = Periods()
        self.operator_site = site
        """Where the last command was given."""
        self.leaving = Periods()
        """From its removal from DNS or the first file, or while it drains itself."""
        self.drains_itself = Periods()
        self.last_resort_s = 0.0
        """The last time at which it drained itself, but a host may have had no other backend."""
        self.safe_to_stop = Periods()
        self.connections: list[Connection] = []
        self.used_s: dict[ProxyHost, float] = {}
        """The last request or open connection through each host."""
        self.evicted: dict[str, bool] = {}
        """The sessions that have moved only because it was disabled, each with whether it was stored."""

    def __repr__(self) -> str:
        return self.address


class Dns:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.records: dict[str, list[Server]] = defaultdict(list)
        self.response_size: int | None = None
        """If set, a response has only this many random addresses."""
        self.is_failing = False

    def look_up(self, name: str) -> list[Server]:
        """Returns the servers in one response. Raises OSError."""
        if self.is_failing:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        servers = self.records[name]
        return self._rng.sample(servers, min(len(servers), self.response_size or len(servers)))
