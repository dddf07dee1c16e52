"""Clients of a service, who come in at any load balancer, and the servers behind."""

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
"""While nothing changes, clients come less often by this factor: another request at the same server shows nothing."""


@dataclass(slots=True, eq=False)
class Client:
    key: bytes
    home: str = ""
    """The server where it is to stay; "": it has none yet, or may have another one."""
    asked_s: float = -inf
    stays_away: bool = False
    """It does not come any more, until all is quiet …"""
    is_cleared: bool = False
    """… since an operator has it forgotten."""
    is_banned: bool = False
    """Whether it was banned when all was last quiet."""
    bans: int = 0
    """The number of bans since then."""
    is_let_in: bool = False
    counted: dict[str, int] = field(default_factory=dict)
    """Load balancer → the requests that it had counted when all was last quiet."""

    def may_leave(self, server: str) -> None:
        """It is down."""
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
    """Clients come by themselves."""
    changed_s: float = 0.0
    """The time until which things change: up to then clients come at their usual pace."""
    _opened: int = 0
    """The number of times that it was opened. A client's turn from before the last one does not count any more."""

    def __post_init__(self) -> None:
        self.up = set(self.plan.servers)
        self.clients = []
        for _ in range(self.plan.clients):
            self._add()

    def _add(self) -> Client:
        self.clients.append(client := Client((FIRST + len(self.clients)).to_bytes(4)))
        return client

    def is_late(self, client: Client) -> bool:
        """It was away for so long that it may have been forgotten."""
        return self.world.now - client.asked_s > self.plan.expire_ms / 2_000

    def open(self) -> None:
        """Has each client come again and again from now on."""
        self.is_open = True
        self._opened += 1
        for client in self.clients:
            self._comes(client, self.world.chance() * self.plan.pace_s)

    def welcome(self) -> None:
        """Adds a client, which comes at once."""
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
        """Begins one request; None: the load balancer is down, or no server is up."""
        process = balancer.process
        request = process.begin(client.key, self.up.__contains__) if process is not None else None
        if process is None or request is None:
            return None
        client.asked_s = self.world.now
        if request.server != client.home and balancer.begins_alone(APP):
            client.home = ""
        self.world.note(f"{client} asks {balancer.name}, which sends it to {request.server}")
        self.world.count("requests")
        answered_s = self.plan.answer_s * self.world.chance()
        balancer.later(process, answered_s, lambda: process.end(request, is_answered=request.server in self.up))
        return request
