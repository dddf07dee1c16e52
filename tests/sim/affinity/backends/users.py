"""Users who log in, send requests and hold connections, and the part of a proxy that asks the agent and retries."""

import asyncio
import math
from collections.abc import Mapping
from random import Random
from typing import Final, NamedTuple

from rocinante.agents.affinity.constants import PROXY_WAIT_S
from rocinante.agents.affinity.proxy_config.options import compute_fingerprint
from rocinante.backends.settings import ServiceConfig
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.oracle import Oracle
from tests.sim.affinity.backends.plan import KEY_NAME, SERVICE, SessionKind
from tests.sim.affinity.backends.servers import Condition, Connection, Server
from tests.sim.affinity.backends.sessions import Session
from tests.sim.affinity.backends.world import World
from tests.sim.scheduler import EPOCH_NS

_CONNECT_TIMEOUT_S: Final = 1.0
_RESTART_S_MAX: Final = 1.0
"""Users wait for an agent that has been down for less than this, and otherwise go to another proxy."""
_HOST_CHANGE_SHARE: Final = 0.15
_HOLD_TTLS: Final = 0.2, 3.5
_HOLD_STEP_S: Final = 1.0
_CONNECT_S_MAX: Final = 0.1
_CONNECTION_HEADERS: Final[tuple[Mapping[bytes, bytes], ...]] = (
    {b"upgrade": b"websocket"},
    {b"accept": b"text/event-stream"},
    {},
)
"""A WebSocket, an event stream, and a download, whose request looks like any other."""
_FINGERPRINT: Final = compute_fingerprint(ServiceConfig(SERVICE, (), cookie=KEY_NAME.encode(), is_issued=True))
_LEASE_HEADERS: Final = {b"x-affinity-lease-key": b"0" * 32, b"x-affinity-config": _FINGERPRINT.encode()}


class Lease(NamedTuple):
    host: ProxyHost
    server: Server
    granted_s: float
    """The time of the response. An agent may hold a request for seconds, until it has a verdict."""
    end_s: float


class User:
    def __init__(self, world: World, oracle: Oracle, name: str, rng: Random) -> None:
        self.session = Session(name)
        self.host = rng.choice(world.hosts)
        self.server: Server | None = None
        """The server that got the last request."""
        self.leave_s = math.inf
        self.roams = True
        self.connection_share = 0.0
        """The share of its requests that open a long connection."""
        self.connection_headers = _CONNECTION_HEADERS
        self._world = world
        self._oracle = oracle
        self._rng = rng
        self._logs_in = True
        self.lease: Lease | None = None
        self.headers: dict[bytes, bytes] = {}
        if world.plan.kind is SessionKind.KNOWN:
            self.headers[KEY_NAME.encode()] = name.encode()

    @property
    def cookie(self) -> bytes:
        return self.headers[b"cookie"]

    async def browse(self) -> None:
        """Sends requests until `leave_s`, or until the session is lost."""
        rng = self._rng
        scheduler = self._world.scheduler
        while scheduler.now < self.leave_s and not self.session.is_lost:
            hosts = [host for host in self._world.hosts if host.running.end_s > scheduler.now - _RESTART_S_MAX]
            if self.roams and self.session.last_host is not None:
                self.host = self.session.last_host
            if hosts and (self.host not in hosts or (self.roams and rng.random() < _HOST_CHANGE_SHARE)):
                self.host = rng.choice(hosts)
            holding = await self.send_request(self._draw_hold_s())
            if holding is not None and rng.random() < 0.75:
                await holding
            else:
                await asyncio.sleep(rng.uniform(0.2, 4.0))

    def _draw_hold_s(self) -> float:
        is_long = self._rng.random() < self.connection_share
        return self._rng.uniform(*_HOLD_TTLS) * self._world.plan.ttl_s if is_long else 0.0

    async def crawl(self) -> None:
        """Sends one request without a key, which starts no session."""
        self.headers.clear()
        self._logs_in = False
        await self.send_request(self._draw_hold_s())

    async def send_request(self, hold_s: float = 0.0) -> asyncio.Task[None] | None:
        """Sends one request through `host`, and once more if the backend accepts no connection. With `hold_s`, its
        connection stays open for that long, in the task that is returned."""
        world = self._world
        host = self.host
        requested_s = world.scheduler.now
        is_new = not self.session.backends
        named = holding = None
        request = {**self.headers, **(self._rng.choice(self.connection_headers) if hold_s else {})}
        if world.plan.uses_leases and b"upgrade" not in request:
            if (lease := self._find_lease()) is not None:
                self._oracle.check_leased_request(self.session, host, lease.server, lease.granted_s)
                return self._connect(host, lease.server, hold_s, is_websocket=False)
            request |= _LEASE_HEADERS
        if self.server is not None:
            self._oracle.liveness.count_due_move(host, self.server, requested_s)
        for operation in ("route", "retry"):
            headers = await self.ask(host, operation, request)
            if headers is None:
                self._record_no_response(host, requested_s, is_new)
                return None
            if "X-Affinity-Backend" not in headers:
                break
            named = world.find_server(headers["X-Affinity-Backend"])
            self._check_decision(host, named, requested_s, is_new)
            condition = world.get_condition(host, named)
            if condition in (Condition.HEALTHY, Condition.UNHEALTHY):
                holding = self._connect(host, named, hold_s, is_websocket=b"upgrade" in request)
                await self._receive_response(host, named, headers.get("X-Affinity-Cookie", ""))
                if value := headers.get("X-Affinity-Lease"):
                    end_s = int(value.split(".")[2]) + 1 - EPOCH_NS / 1e9
                    self.lease = Lease(host, named, world.scheduler.now, end_s)
                break
            if condition is Condition.UNREACHABLE:
                await asyncio.sleep(_CONNECT_TIMEOUT_S)
        if named is not None and not (is_new or self.session.is_lost):
            self._oracle.liveness.check_outcome(self.session.name, host, named, requested_s)
        self.session.is_lost |= self.server is None
        return holding

    def _find_lease(self) -> Lease | None:
        """Returns the lease with which the proxy reaches a backend now."""
        lease = self.lease
        if lease is None or lease.host is not self.host or self._world.scheduler.now >= lease.end_s:
            return None
        is_reachable = self._world.get_condition(lease.host, lease.server) in (Condition.HEALTHY, Condition.UNHEALTHY)
        return lease if is_reachable else None

    def _connect(
        self, host: ProxyHost, server: Server, hold_s: float, *, is_websocket: bool
    ) -> asyncio.Task[None] | None:
        if not hold_s:
            host.sockets.release(host.sockets.send_request(server), is_reusable=True)
            return None
        now_s = self._world.scheduler.now
        connection = Connection(self.session.name, host, now_s, now_s + hold_s)
        server.connections.append(connection)
        self._world.note("connection opened", f"{self.session.name} at {host} to {server}")
        return self._world.spawn(self._hold(connection, server, is_websocket=is_websocket))

    async def _hold(self, connection: Connection, server: Server, *, is_websocket: bool) -> None:
        """Keeps a connection until its user ends it, or the server's process does."""
        scheduler = self._world.scheduler
        host = connection.host
        await asyncio.sleep(self._rng.uniform(0.0, _CONNECT_S_MAX))
        used = host.sockets.send_request(server, is_sending=is_websocket and self._rng.random() < 0.5)
        while scheduler.now < connection.ends_s and server.condition is not Condition.REFUSING:
            await asyncio.sleep(min(_HOLD_STEP_S, connection.ends_s - scheduler.now))
            self._oracle.record_connection(self.session, host, server)
        host.sockets.release(used, is_reusable=not is_websocket)
        server.connections.remove(connection)
        scheduler.record_trace(f"connection closed: {self.session.name} at {host} to {server}")

    def _check_decision(self, host: ProxyHost, server: Server, requested_s: float, is_new: bool) -> None:
        session = self.session
        self._world.scheduler.record_trace(f"{session.name} at {host}: {server}")
        if is_new:
            if self._world.plan.kind is not SessionKind.KNOWN:
                session.backends.clear()
                session.uses.clear()
            self._oracle.check_first_request(session, host, server, requested_s)
        elif not session.is_lost:
            self._oracle.check_request(session, host, server, requested_s)
        self._oracle.drains.check_arrival(session, host, server, requested_s)

    def _record_no_response(self, host: ProxyHost, requested_s: float, is_new: bool) -> None:
        self._world.scheduler.count("requests without a response from the agent")
        if is_new:
            self.session.is_lost = True
        else:
            self._oracle.record_lost_response(self.session, host, requested_s)

    async def _receive_response(self, host: ProxyHost, server: Server, set_cookie: str) -> None:
        self.server = server
        if set_cookie:
            self.headers[b"cookie"] = set_cookie.partition(";")[0].encode()
        elif self._world.plan.kind is SessionKind.LEARNED and self._logs_in and not self.headers:
            cookie = f"{KEY_NAME}={self.session.name}".encode()
            issued = {b"x-affinity-backend": server.address.encode(), b"x-affinity-issued": cookie}
            pid = host.pid
            self.session.is_lost |= await self.ask(host, "observe", issued) != {"status": "200"} or host.pid != pid
            self.headers[b"cookie"] = cookie

    async def ask(self, host: ProxyHost, operation: str, headers: Mapping[bytes, bytes]) -> dict[str, str] | None:
        """Returns the status and the headers of the agent's response, or None. Waits for an agent that is starting."""
        try:
            async with asyncio.timeout(PROXY_WAIT_S):
                reply = await asyncio.wrap_future(host.call_agent(operation, headers))
        except TimeoutError:
            return None
        if reply is None:
            return None
        if reply.status != 200:
            self._world.scheduler.count("requests that the agent rejected")
            self._world.scheduler.record_trace(f"{self.session.name} at {host}: {reply.status} {reply.body.strip()}")
        return {"status": str(reply.status), **{name: str(value) for name, value in reply.headers}}
