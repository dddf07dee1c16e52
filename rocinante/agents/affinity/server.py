"""The HTTP interface of the affinity agent.

    any  /route/SERVICE[/…]   for proxies: the key is in the service's cookie or header, and may be absent
    GET  /lookup/SERVICE      the key is in X-Affinity-Key, as for all of the following
    POST /assign/SERVICE
    POST /move/SERVICE        X-Affinity-Backend is the backend that failed
    POST /learn/SERVICE       X-Affinity-Backend is the backend that issued the key
    POST /release/SERVICE
    GET  /ready, /metrics

The client of a proxy controls the method, the rest of the path, the query and the other headers of a `/route` request,
so all of those are ignored. Keys never appear in a URL, which proxies log, or in a response.

A known session is served in the event loop iteration in which its request arrives."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import KEY_HEADER, ServiceConfig, parse_backend
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.metrics import AgentMetrics
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import Backend, FlowError, session_flow
from rocinante.flows.session import pack_session_id
from rocinante.net.http1 import METRICS_CONTENT_TYPE, HttpReply, HttpRequest

_BACKEND_HEADER: Final = b"x-affinity-backend"
_METHODS: Final = {"lookup": "GET", "assign": "POST", "move": "POST", "learn": "POST", "release": "POST"}
_UNKNOWN_PATH: Final = f"unknown path; use /ready, /metrics or /OPERATION/SERVICE with route, {', '.join(_METHODS)}"


class AffinityHttpHandler:
    """Handles the agent's HTTP requests. The agent updates `services` in place."""

    def __init__(self, services: Mapping[str, SessionService], collect_metrics: Callable[[], AgentMetrics]) -> None:
        self._services = services
        self._collect_metrics = collect_metrics
        self.pending: set[asyncio.Future[HttpReply]] = set()
        """The responses that are waiting, at most one per connection."""
        self.requests = 0
        self.errors = 0

    def handle_request(self, request: HttpRequest) -> HttpReply | asyncio.Future[HttpReply]:
        operation, _, rest = request.path[1:].partition("/")
        if operation != "route" and operation not in _METHODS:
            return self._handle_status_request(request.path)
        self.requests += 1
        service = self._services.get(rest.partition("/")[0] if operation == "route" else rest)
        if service is None:
            return self._reject(400, "unknown service; `rocinante agent affinity status` lists the services")
        if operation != "route":
            if request.method != (method := _METHODS[operation]):
                return self._reject(405, f"/{operation} requires {method}")._replace(headers=[("Allow", method)])
            return self._defer(_run_operation(service, operation, request))
        if not (key := _find_key(service.config, request)):
            return _build_route_reply(service.pool.choose(secrets.token_bytes()))
        try:
            flow_id = pack_session_id(service.config.name, key)
        except FlowError as error:
            return self._reject(400, str(error))
        if (backend := service.find_usable(flow_id)) is not None:
            return _build_route_reply(backend)
        return self._defer(_await_route(service.route(session_flow(service.config.name, key))))

    def _handle_status_request(self, path: str) -> HttpReply:
        if path == "/metrics":
            return HttpReply(200, self._collect_metrics().format_prometheus(), METRICS_CONTENT_TYPE)
        if path == "/ready":
            health = self._collect_metrics().health()
            return HttpReply(200, "ready\n") if health.ready else HttpReply(503, f"{health.problem}\n")
        return self._reject(404, _UNKNOWN_PATH)

    def _defer(self, reply: Awaitable[HttpReply]) -> asyncio.Future[HttpReply]:
        async def report_errors() -> HttpReply:
            try:
                return await reply
            except InvalidArgument as error:
                return self._reject(400, str(error))
            except RocinanteError as error:
                return self._reject(503, error.message)

        task = asyncio.create_task(report_errors())
        self.pending.add(task)
        task.add_done_callback(self.pending.discard)
        return task

    def _reject(self, status: int, cause: str) -> HttpReply:
        self.errors += 1
        return HttpReply(status, f"{cause}\n")


async def _run_operation(service: SessionService, operation: str, request: HttpRequest) -> HttpReply:
    flow = session_flow(service.config.name, _require_header(request, KEY_HEADER))
    if operation == "release":
        await service.release(flow)
        return HttpReply(200)
    if operation == "lookup":
        backend = await service.look_up(flow)
    elif operation == "assign":
        backend = service.find_usable(flow.key()) or await service.assign(flow)
    else:
        named = parse_backend(_require_header(request, _BACKEND_HEADER).decode("latin-1"))
        backend = await (service.move if operation == "move" else service.learn)(flow, named)
    if backend is None:
        return HttpReply(404, "the session has no backend\n")
    return _build_route_reply(backend)._replace(body=f"{backend}\n")


async def _await_route(backend: Awaitable[Backend]) -> HttpReply:
    return _build_route_reply(await backend)


@lru_cache(maxsize=constants.SERVICES_MAX * constants.BACKENDS_MAX)
def _build_route_reply(backend: Backend) -> HttpReply:
    """Builds a response without a body, because nginx does not reuse a connection on which it has ignored one."""
    return HttpReply(200, headers=(("X-Affinity-Backend", str(backend)),))


def _require_header(request: HttpRequest, name: bytes) -> bytes:
    values = request.header_values(name)
    if len(values) != 1:
        raise InvalidArgument(name.decode().title(), f"this header is {'repeated' if values else 'missing'}")
    return values[0]


def _find_key(config: ServiceConfig, request: HttpRequest) -> bytes:
    """Returns the key of a proxied request, or b"" if it has none."""
    if not config.cookie:
        return b",".join(request.header_values(config.header))  # as Envoy joins a repeated header
    for header in request.header_values(b"cookie"):
        for pair in header.split(b";"):
            name, _, value = pair.partition(b"=")
            if name.strip() == config.cookie:
                return value.strip()
    return b""
