"""The HTTP interface of the affinity agent.

    any  /route/SERVICE[/…]   for proxies: the key is in the service's cookie or header, and may be absent
    any  /retry/SERVICE       like /route, but replaces a backend that does not accept a connection now
    any  /observe/SERVICE     like /route, after the response: X-Affinity-Backend sent it, and X-Affinity-Issued is its
                              Set-Cookie or the service's header. After a DELETE request, the query is `delete=STATUS`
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
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import KEY_HEADER
from rocinante.agents.affinity.cookies import find_cookie
from rocinante.agents.affinity.routing import RequestRouter
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.metrics import AgentMetrics
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import Backend, session_flow
from rocinante.formats.backend_records import parse_backend_address
from rocinante.net.http1 import METRICS_CONTENT_TYPE, HttpReply, HttpRequest

_BACKEND_HEADER: Final = b"x-affinity-backend"
_METHODS: Final = {"lookup": "GET", "assign": "POST", "move": "POST", "learn": "POST", "release": "POST"}
_PROXY_OPERATIONS: Final = ("route", "retry", "observe")
_UNKNOWN_PATH: Final = (
    f"unknown path; use /ready, /metrics or /OPERATION/SERVICE with {', '.join((*_PROXY_OPERATIONS, *_METHODS))}"
)
_DELETE_QUERY: Final = re.compile(rb"delete=(\d{3})")
_NGINX_REQUEST: Final = re.compile(
    rb"GET /route/([-.\w]++) HTTP/1\.1\r\nHost: agent\r\nX-Forwarded-Proto: https?\r\n"
    rb"([-\w]++): ([ -~]{1,8192}+)\r\n\r\n"
)
"""The request that the generated nginx configuration sends."""


class AffinityHttpHandler:
    """Handles the agent's HTTP requests. The agent updates `routers` in place."""

    def __init__(self, routers: Mapping[str, RequestRouter], collect_metrics: Callable[[], AgentMetrics]) -> None:
        self._routers = routers
        self._collect_metrics = collect_metrics
        self.pending: set[asyncio.Future[HttpReply]] = set()
        """The responses that are waiting, at most one per connection."""
        self.requests = 0
        self.errors = 0

    def handle_nginx_request(self, data: bytes, is_local: bool = True) -> bytes | None:
        """Serves nginx's request for a known session without the general parser. Returns None for anything else."""
        if not (match := _NGINX_REQUEST.fullmatch(data)):
            return None
        name, header, value = match.groups()
        if (router := self._routers.get(name.decode())) is None:
            return None
        config = router.service.config
        if header != (b"cookie" if config.cookie else config.header):
            return None
        if (
            backend := router.find_known(find_cookie(value, config.cookie) if config.cookie else value.strip())
        ) is None:
            return None
        self.requests += 1
        router.service.request_origins.add(is_local)
        return _serialize_route_reply(backend)

    def handle_request(self, request: HttpRequest, is_local: bool = True) -> HttpReply | asyncio.Future[HttpReply]:
        """Serves any request. `is_local` says whether its caller is in this network namespace."""
        operation, _, rest = request.path[1:].partition("/")
        if operation not in _PROXY_OPERATIONS and operation not in _METHODS:
            return self._handle_status_request(request.path)
        self.requests += 1
        router = self._routers.get(rest.partition("/")[0] if operation == "route" else rest)
        if router is None:
            return self._reject(400, "unknown service; `rocinante agent affinity status` lists the services")
        if operation != "release" and _METHODS.get(operation, request.method) == request.method:
            router.service.request_origins.add(is_local)
        if operation == "route" and (backend := router.find_known(router.find_key(request))) is not None:
            return _build_route_reply(backend)
        if operation in _PROXY_OPERATIONS:
            return self._defer(_run_proxy_operation(router, operation, request))
        if request.method != (method := _METHODS[operation]):
            return self._reject(405, f"/{operation} requires {method}")._replace(headers=[("Allow", method)])
        return self._defer(_run_operation(router.service, operation, request))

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
        await service.store.release(flow)
        return HttpReply(200)
    if operation == "lookup":
        backend = await service.look_up(flow)
    elif operation == "assign":
        backend = service.find_usable(flow.key()) or await service.assign(flow)
    else:
        named = _require_backend(request)
        backend = await (service.move if operation == "move" else service.learn)(flow, named)
    if backend is None:
        return HttpReply(404, "the session has no backend\n")
    return _build_route_reply(backend)._replace(body=f"{backend}\n")


async def _run_proxy_operation(router: RequestRouter, operation: str, request: HttpRequest) -> HttpReply:
    if operation == "observe":
        # Unlike a header, the query cannot come from the client, whichever release generated the proxy's configuration.
        delete = _DELETE_QUERY.fullmatch(request.query)
        issued = request.headers.get(b"x-affinity-issued", b"")
        await router.observe(request, _require_backend(request), issued, int(delete[1]) if delete else None)
        return HttpReply(200)
    backend, set_cookie = await router.route(request, verifies=operation == "retry")
    if set_cookie and router.service.config.is_issued:
        router.service.record_first_visit(set_cookie.partition(";")[0].partition("=")[2], backend)
    reply = _build_route_reply(backend)
    return reply._replace(headers=(*reply.headers, ("X-Affinity-Cookie", set_cookie))) if set_cookie else reply


@lru_cache(maxsize=constants.SERVICES_MAX * constants.BACKENDS_MAX)
def _serialize_route_reply(backend: Backend) -> bytes:
    return f"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Affinity-Backend: {backend}\r\n\r\n".encode()


@lru_cache(maxsize=constants.SERVICES_MAX * constants.BACKENDS_MAX)
def _build_route_reply(backend: Backend) -> HttpReply:
    """Builds a response without a body, because nginx does not reuse a connection on which it has ignored one."""
    return HttpReply(200, headers=(("X-Affinity-Backend", str(backend)),))


def _require_header(request: HttpRequest, name: bytes) -> bytes:
    values = request.header_values(name)
    if len(values) != 1:
        raise InvalidArgument(name.decode().title(), f"this header is {'repeated' if values else 'missing'}")
    return values[0]


def _require_backend(request: HttpRequest) -> Backend:
    return parse_backend_address(_require_header(request, _BACKEND_HEADER).decode("latin-1"))
