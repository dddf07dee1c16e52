"""Simulated clients that send requests through random load balancers, and the backend servers that handle them."""

from dataclasses import dataclass, field
from math import inf
from typing import Final

from tests.sim.scheduler import Scheduler

from .balancer import SimulatedBalancer
from .model.process import ClientRequest
from .params import APP_TABLE, ScenarioParams

FIRST_CLIENT_ADDRESS: Final = 0x7F00_0001
IDLE_SLOWDOWN: Final = 4
"""Factor by which clients slow down while nothing changes, because repeated requests to the same server test
nothing."""


@dataclass(slots=True, eq=False)
class StickyClient:
    key: bytes
    sticky_server: str = ""
    """The server that the client must stick to, or "" if it has none yet or may be reassigned."""
    last_request_s: float = -inf
    is_suspended: bool = False
    """Whether the client sends no requests until the next quiescent check."""
    is_cleared: bool = False
    """Whether an operator cleared the client's entry while it was suspended."""
    is_banned: bool = False
    """Whether the client was banned at the last quiescent check, or in the cluster that has since lifted its ban."""
    bans: int = 0
    """Number of bans since then."""
    is_unbanned: bool = False
    request_counts: dict[str, int] = field(default_factory=dict)
    """Load balancer → its request count for this client at the last quiescent check."""

    def unstick_from(self, server: str) -> None:
        """Allows the client to be reassigned if it sticks to `server`, which is down."""
        if self.sticky_server == server:
            self.sticky_server = ""

    def __str__(self) -> str:
        return ".".join(map(str, self.key))


@dataclass(eq=False)
class Workload:
    scheduler: Scheduler
    params: ScenarioParams
    balancers: list[SimulatedBalancer]
    healthy_servers: set[str] = field(init=False)
    clients: list[StickyClient] = field(init=False)
    is_running: bool = False
    """Whether clients send requests periodically."""
    faults_until_s: float = 0.0
    """End of the fault phase, until which clients send requests at their normal rate."""
    _generation: int = 0
    """Number of calls of `start_traffic`. Requests that were scheduled before the last call are discarded."""

    def __post_init__(self) -> None:
        self.healthy_servers = set(self.params.servers)
        self.clients = []
        for _ in range(self.params.clients):
            self._create_client()

    def _create_client(self) -> StickyClient:
        self.clients.append(client := StickyClient((FIRST_CLIENT_ADDRESS + len(self.clients)).to_bytes(4)))
        return client

    def may_have_expired(self, client: StickyClient) -> bool:
        """Returns whether the client has been idle for so long that its entry may have expired."""
        return self.scheduler.now - client.last_request_s > self.params.expire_ms / 2_000

    def start_traffic(self) -> None:
        """Makes every client send requests periodically."""
        self.is_running = True
        self._generation += 1
        for client in self.clients:
            self._schedule_request(client, self.scheduler.random_float() * self.params.request_interval_s)

    def add_client(self) -> None:
        """Adds a client that sends its first request immediately."""
        self._schedule_request(self._create_client(), 0.0)

    def _schedule_request(self, client: StickyClient, delay_s: float) -> None:
        generation = self._generation
        self.scheduler.schedule(
            delay_s, None, "client", lambda: self._run_client(client) if generation == self._generation else None
        )

    def _run_client(self, client: StickyClient) -> None:
        if not self.is_running:
            return
        if not client.is_suspended:
            self.send_request(client, self.scheduler.random.choice(self.balancers))
        interval_s = self.params.request_interval_s * 2 * self.scheduler.random_float()
        self._schedule_request(
            client, interval_s if self.scheduler.now + interval_s < self.faults_until_s else interval_s * IDLE_SLOWDOWN
        )

    def send_request(self, client: StickyClient, balancer: SimulatedBalancer) -> ClientRequest | None:
        """Starts one request. Returns None if the load balancer is down or no server is up."""
        process = balancer.process
        request = process.start_request(client.key, self.healthy_servers.__contains__) if process is not None else None
        if process is None or request is None:
            return None
        client.last_request_s = self.scheduler.now
        if request.server != client.sticky_server and balancer.is_reload_unnoticed(APP_TABLE):
            client.sticky_server = ""
        self.scheduler.record_trace(f"{balancer.name} routes a request of {client} to {request.server}")
        self.scheduler.count("requests")
        response_time_s = self.params.response_time_max_s * self.scheduler.random_float()
        balancer.call_later(
            process, response_time_s, lambda: process.end(request, got_response=request.server in self.healthy_servers)
        )
        return request
