"""Simulated clients that send requests through random load balancers, and the backend servers that handle them."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import Final

from tests.sim.scheduler import World

from .balancer import Balancer
from .model.process import Request
from .params import APP, Plan

FIRST: Final = 0x7F00_0001
SELDOM: Final = 4
"""Factor by which clients slow down while nothing changes, because repeated requests to the same server test
nothing."""


@dataclass(slots=True, eq=False)
class Client:
    key: bytes
    home: str = ""
    """The server that the client must stick to, or "" if it has none yet or may be reassigned."""
    asked_s: float = -inf
    stays_away: bool = False
    """Whether the client sends no requests until the next quiescent check."""
    is_cleared: bool = False
    """Whether an operator cleared the client's entry while it was suspended."""
    is_banned: bool = False
    """Whether the client was banned at the last quiescent check."""
    bans: int = 0
    """Number of bans since the last quiescent check."""
    is_let_in: bool = False
    counted: dict[str, int] = field(default_factory=dict)
    """Load balancer → its request count for this client at the last quiescent check."""

    def may_leave(self, server: str) -> None:
        """Allows the client to be reassigned if it sticks to `server`, which is down."""
        if self.home == server:
            self.home = ""

    def __str__(self) -> str:
        return ".".join(map(str, self.key))


@dataclass(eq=False)
class Service:
    world: World
    plan: Plan
    balancers: list[Balancer]
    up: set[str] = field(init=False)
    clients: list[Client] = field(init=False)
    is_open: bool = False
    """Whether clients send requests periodically."""
    changed_s: float = 0.0
    """End of the fault phase, until which clients send requests at their normal rate."""
    _opened: int = 0
    """Number of calls of `start_traffic`. Requests that were scheduled before the last call are discarded."""

    def __post_init__(self) -> None:
        self.up = set(self.plan.servers)
        self.clients = []
        for _ in range(self.plan.clients):
            self._add()

    def _add(self) -> Client:
        self.clients.append(client := Client((FIRST + len(self.clients)).to_bytes(4)))
        return client

    def is_late(self, client: Client) -> bool:
        """Returns whether the client has been idle for so long that its entry may have expired."""
        return self.world.now - client.asked_s > self.plan.expire_ms / 2_000

    def open(self) -> None:
        """Makes every client send requests periodically."""
        self.is_open = True
        self._opened += 1
        for client in self.clients:
            self._comes(client, self.world.chance() * self.plan.pace_s)

    def welcome(self) -> None:
        """Adds a client that sends its first request immediately."""
        self._comes(self._add(), 0.0)

    def _comes(self, client: Client, in_s: float) -> None:
        opened = self._opened
        self.world.at(in_s, None, "client", lambda: self._come(client) if opened == self._opened else None)

    def _come(self, client: Client) -> None:
        if not self.is_open:
            return
        if not client.stays_away:
            self.ask(client, self.world.random.choice(self.balancers))
        rest_s = self.plan.pace_s * 2 * self.world.chance()
        self._comes(client, rest_s if self.world.now + rest_s < self.changed_s else rest_s * SELDOM)

    def ask(self, client: Client, balancer: Balancer) -> Request | None:
        """Starts one request. Returns None if the load balancer is down or no server is up."""
        process = balancer.process
        request = process.begin(client.key, self.up.__contains__) if process is not None else None
        if process is None or request is None:
            return None
        client.asked_s = self.world.now
        if request.server != client.home and balancer.begins_alone(APP):
            client.home = ""
        self.world.note(f"{balancer.name} routes a request of {client} to {request.server}")
        self.world.count("requests")
        answered_s = self.plan.answer_s * self.world.chance()
        balancer.later(process, answered_s, lambda: process.end(request, is_answered=request.server in self.up))
        return request
