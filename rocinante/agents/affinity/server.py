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
    GET  /watch/SERVICE       waits for up to X-Affinity-Wait seconds until the clients of X-Affinity-Backend must move
    GET  /ready, /metrics

The client of a proxy controls the method, the rest of the path, the query and the other headers of a `/route` request,
so those decide nothing (see `proxy_identity.py` for the fingerprint).
A proxy can request a lease with X-Affinity-Lease-Key (`leases.py`).
Keys never appear in a URL, which proxies log, or in a response.

A known session is served in the event loop iteration in which its request arrives."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.cookies import find_cookie
from rocinante.agents.affinity.fast_path import parse_route_request
from rocinante.agents.affinity.proxy_identity import Proxy, identify_proxy
from rocinante.agents.affinity.routing import RequestRouter, RoutingDecision
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.affinity.stale_files import MissingServices
from rocinante.agents.metrics import AgentMetrics
from rocinante.agents.proxy_sockets import UNKNOWN_OWNER
from rocinante.agents.services.constants import SERVICES_MAX
from rocinante.agents.services.leases import (
    KEY_DIGITS,
    LEASE_HEADER,
    LEASE_KEY_HEADER,
    sign_lease,
    supports_lease_cookie,
)
from rocinante.agents.socket_table import Owner
from rocinante.backends.constants import BACKENDS_MAX
from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import KEY_HEADER
from rocinante.errors import InvalidArgument, RocinanteError, Unavailable
from rocinante.flows import Backend, session_flow
from rocinante.flows.session import pack_session_id
from rocinante.net.http1 import METRICS_CONTENT_TYPE, HttpReply, HttpRequest

_BACKEND_HEADER: Final = b"x-affinity-backend"
_LEASE_KEY_HEADER: Final = LEASE_KEY_HEADER.lower().encode()
_METHODS: Final = {
    "lookup": "GET",
    "assign": "POST",
    "move": "POST",
    "learn": "POST",
    "release": "POST",
    "watch": "GET",
}
_PROXY_OPERATIONS: Final = ("route", "retry", "observe")
_UNKNOWN_PATH: Final = (
    f"unknown path; use /ready, /metrics or /OPERATION/SERVICE with {', '.join((*_PROXY_OPERATIONS, *_METHODS))}"
)
_FALLBACK_QUERY: Final = re.compile(rb"(?:^|&)fallback=?([\d.:]{0,21})$")
_NO_VERDICT_YET: Final = HttpReply(425)
"""Makes a proxy repeat its call without the query `fallback`, and wait for longer."""
_DELETE_QUERY: Final = re.compile(rb"delete=(\d{3})")


class AffinityHttpHandler:
    """Handles the agent's HTTP requests. The agent updates `routers` in place."""

    def __init__(self, routers: Mapping[str, RequestRouter], collect_metrics: Callable[[], AgentMetrics]) -> None:
        self._routers = routers
        self._collect_metrics = collect_metrics
        self.pending: set[asyncio.Future[HttpReply]] = set()
        """The responses that are waiting, at most one per connection."""
        self.callers: set[Owner | None] = set()
        """The agent replaces it with `ProxySocketTable.callers`."""
        self.requests = 0
        self.errors = 0
        self.missing_services = MissingServices()

    def handle_known_session(self, data: bytes, is_local: bool = True, owner: Owner | None = None) -> bytes | None:
        """Serves a proxy's request for a known session without the general parser. Returns None for anything else."""
        if (request := parse_route_request(data)) is None or (router := self._routers.get(request.service)) is None:
            return None
        config = router.service.config
        header = request.get(b"cookie" if config.cookie else config.header)
        if not header or not router.proxy_files.is_current(request.fingerprint):
            return None
        if (backend := router.find_known_in(header)) is None:
            return None
        self.requests += 1
        router.service.request_origins.add(is_local)
        self.callers.add(owner)
        if request.fallback is not None:
            router.fallback.record_request(request.fallback)
        key = request.get(_LEASE_KEY_HEADER)
        if key and (lease := _issue_lease(router, request.proxy, header, backend, key)):
            return _serialize_route_reply(backend)[:-2] + f"{LEASE_HEADER}: {lease}\r\n\r\n".encode()
        return _serialize_route_reply(backend)

    def handle_request(
        self, request: HttpRequest, is_local: bool = True, owner: Owner | None = None
    ) -> HttpReply | asyncio.Future[HttpReply]:
        """Serves any request. `is_local` says whether its caller is in this network namespace."""
        operation, _, rest = request.path[1:].partition("/")
        if operation not in _PROXY_OPERATIONS and operation not in _METHODS:
            return self._handle_status_request(request.path)
        self.requests += 1
        router = self._routers.get(rest.partition("/")[0] if operation == "route" else rest)
        sender = identify_proxy(request) if operation in ("route", "retry") else None
        if router is None:
            if sender is not None:
                self.missing_services.record_request(rest, sender, time.monotonic())
            return self._reject(400, "unknown service; `rocinante agent affinity status` lists the services")
        if fallback := "/" not in rest and _FALLBACK_QUERY.search(request.query):
            router.fallback.record_request(fallback[1])
        if sender is not None:
            router.proxy_files.record_request(sender, time.monotonic())
        if operation != "release" and _METHODS.get(operation, request.method) == request.method:
            router.service.request_origins.add(is_local)
            self.callers.add(owner if operation in (*_PROXY_OPERATIONS, "watch") else UNKNOWN_OWNER)
        if operation == "route" and (backend := router.find_known_in(router.find_header(request))) is not None:
            reply = _build_route_reply(backend)
            proxy = sender.proxy if sender is not None and sender.fingerprint else None
            key = request.headers.get(_LEASE_KEY_HEADER)
            if key and (lease := _issue_lease(router, proxy, router.find_header(request), backend, key)):
                return reply._replace(headers=(*reply.headers, (LEASE_HEADER, lease)))
            return reply
        if operation == "route":
            try:
                if (decision := router.route_without_key(request)) is not None:
                    return _build_decision_reply(decision)
            except Unavailable as error:
                return self._reject(503, error.message)
        if operation in _PROXY_OPERATIONS:
            result = self._defer(_run_proxy_operation(router, operation, request))
            if not (fallback and router.service.config.is_issued):
                return result
            # A request that calls /retry has only one attempt, which must not go to a backend that may just have died.
            return _limit_wait(
                result, lambda: _NO_VERDICT_YET if operation == "retry" else _name_current(router, request)
            )
        if request.method != (method := _METHODS[operation]):
            return self._reject(405, f"/{operation} requires {method}")._replace(headers=[("Allow", method)])
        if operation == "watch":
            return self._watch(router.service, request)
        return self._defer(_run_operation(router.service, operation, request))

    def _watch(self, service: SessionService, request: HttpRequest) -> HttpReply | asyncio.Future[HttpReply]:
        try:
            wait = _require_header(request, b"x-affinity-wait")
            if not (wait.isdigit() and len(wait) < 10 and int(wait) <= constants.WATCH_S_MAX):
                raise InvalidArgument("X-Affinity-Wait", f"must be a number of seconds up to {constants.WATCH_S_MAX}")
            return service.watches.add(_require_backend(request), int(wait))
        except InvalidArgument as error:
            return self._reject(400, str(error))
        except Unavailable as error:
            return self._reject(503, error.message)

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


def _name_current(router: RequestRouter, request: HttpRequest) -> HttpReply | None:
    backend = router.find_current(request)
    return None if backend is None else _build_route_reply(backend)


def _limit_wait(
    result: asyncio.Future[HttpReply], build_early_reply: Callable[[], HttpReply | None]
) -> asyncio.Future[HttpReply]:
    """Responds before the proxy takes the agent for dead, because its fallback moves a session without a verdict."""
    loop = asyncio.get_running_loop()
    reply: asyncio.Future[HttpReply] = loop.create_future()

    def respond_early() -> None:
        if not reply.done() and (early_reply := build_early_reply()) is not None:
            reply.set_result(early_reply)

    def forward(_: object) -> None:
        timer.cancel()
        if reply.done() or result.cancelled():
            reply.cancel()
        elif error := result.exception():
            reply.set_exception(error)
        else:
            reply.set_result(result.result())

    timer = loop.call_later(constants.FALLBACK_RESPONSE_S, respond_early)
    result.add_done_callback(forward)
    return reply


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
    decision = await router.route(request, verifies=operation == "retry")
    reply = _build_decision_reply(decision)
    if operation == "route" and decision.set_cookie:
        return _add_lease(reply, router, request, decision.backend)
    return reply


def _build_decision_reply(decision: RoutingDecision) -> HttpReply:
    backend, set_cookie = decision
    reply = _build_route_reply(backend)
    return reply._replace(headers=(*reply.headers, ("X-Affinity-Cookie", set_cookie))) if set_cookie else reply


def _add_lease(reply: HttpReply, router: RequestRouter, request: HttpRequest, backend: Backend) -> HttpReply:
    """Adds a lease to a reply with a cookie, if the session is stored. Such a session can get a cookie with each page,
    whose parallel requests would otherwise all call the agent."""
    key = request.headers.get(_LEASE_KEY_HEADER)
    if not key or (sender := identify_proxy(request)) is None:
        return reply
    header = router.find_header(request)
    is_stored = router.find_known(router.find_key_in(header)) == backend
    if is_stored and (lease := _issue_lease(router, sender.proxy, header, backend, key)):
        return reply._replace(headers=(*reply.headers, (LEASE_HEADER, lease)))
    return reply


def _issue_lease(router: RequestRouter, proxy: Proxy | None, header: bytes, backend: Backend, key: bytes) -> str:
    """Returns a lease in the proxy's format, or "". Envoy's is its length in milliseconds. Caddy cannot use one, and
    forwards a client's request for it."""
    if proxy is Proxy.NGINX:
        return _issue_lease_cookie(router, header, backend, key)
    if proxy is not Proxy.ENVOY or key != router.find_key_in(header):
        return ""
    service = router.service
    end_s = service.grant_lease(pack_session_id(service.config.name, key), backend)
    return "" if end_s is None else str(int(1000 * (end_s - time.time())))


def _issue_lease_cookie(router: RequestRouter, cookies: bytes, backend: Backend, key: bytes) -> str:
    """Returns the value of a lease cookie for nginx, or "". nginx verifies it with the first cookie that has the
    service's name, so that one must be the session's."""
    service = router.service
    config = service.config
    route_cookie = find_cookie(cookies, config.cookie)
    if not (supports_lease_cookie(config) and len(key) >= KEY_DIGITS and route_cookie == router.find_key_in(cookies)):
        return ""
    end_s = service.grant_lease(pack_session_id(config.name, route_cookie), backend)
    return "" if end_s is None else sign_lease(key, config.name, backend, end_s, route_cookie)


@lru_cache(maxsize=SERVICES_MAX * BACKENDS_MAX)
def _serialize_route_reply(backend: Backend) -> bytes:
    return f"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Affinity-Backend: {backend}\r\n\r\n".encode()


@lru_cache(maxsize=SERVICES_MAX * BACKENDS_MAX)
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
