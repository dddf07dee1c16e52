"""The WSGI application of the REST API. Bottle matches the route, and this module does the processing common to all
routes.

Every response, including an error, has the security headers from `security.py`, and `Rocinante-Leader` if a leader is
known. Errors are JSON: `{"error": {"code", "message"}}`. `errors.HTTP_STATUS` maps every error that a handler raises to
an HTTP status."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any, Final

import bottle

from rocinante import protocol_texts
from rocinante.errors import (
    HTTP_STATUS,
    Code,
    Internal,
    InvalidArgument,
    PermissionDenied,
    RocinanteError,
    Unauthenticated,
)
from rocinante.server.api.rest import bounds, login
from rocinante.server.api.rest.context import Ask, RestContext
from rocinante.server.api.rest.http import JSON_TYPE, Reply
from rocinante.server.api.rest.login import Caller, set_cookie
from rocinante.server.api.rest.routing import Body, Route, all_routes
from rocinante.server.api.rest.security import error_body, fixed_headers, is_browser, is_foreign_change, is_host_allowed
from rocinante.server.auth.audit import Change
from rocinante.server.interfaces import NodeStatus

logger = logging.getLogger(__name__)
bottle.BaseRequest.MEMFILE_MAX = bounds.REST_BODY_BYTES_MAX
BASIC: Final = 'Basic realm="Rocinante: any name, and the token", charset="UTF-8"'
"""The `WWW-Authenticate` challenge for clients such as `wget`, which send credentials only after a challenge."""
BEARER: Final = 'Bearer realm="Rocinante"'
"""The `WWW-Authenticate` challenge for browsers. It does not trigger the browser's password prompt, because the
response either contains the login page or goes to a script that informs the user."""
HTTP_CODES: Final = {404: Code.NOT_FOUND, 405: Code.UNIMPLEMENTED}


class RestApp:
    """The Bottle application that serves all REST routes of one node. `wsgi` is the WSGI entry point."""

    def __init__(self, context: RestContext) -> None:
        self._context = context
        self._bottle = bottle.Bottle(catchall=True)
        self._bottle.config["json.enable"] = False
        self._bottle.default_error_handler = self._framework_error
        for route in all_routes():
            self._bottle.route(route.pattern, method=route.method, callback=self._callback(route))

    def wsgi(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if environ["PATH_INFO"] == "*":  # "OPTIONS *" addresses the server as a whole
            environ["PATH_INFO"] = "/"
        answer: Iterable[bytes] = self._bottle(environ, start_response)
        return answer

    def _callback(self, route: Route) -> Callable[..., Any]:
        def call(**arguments: str) -> Any:
            started = time.perf_counter()
            statistics = self._context.statistics
            with statistics.in_flight.track_inprogress():
                reply = self._answer(route, bottle.request.environ, arguments)
            statistics.requests.labels(route.method, route.path, str(reply.status)).inc()
            if isinstance(reply.body, bytes):
                statistics.latency.labels(route.path).observe(time.perf_counter() - started)
            return self._respond(reply)

        return call

    def _answer(self, route: Route, environ: dict[str, Any], arguments: dict[str, str]) -> Reply:
        try:
            host = environ.get("HTTP_HOST", "")
            if route.needs_name and "HTTP_HOST" not in environ and environ["SERVER_PROTOCOL"] == "HTTP/1.1":
                raise InvalidArgument("host", "is missing; HTTP/1.1 requires this header")
            if route.needs_name and not is_host_allowed(host, self._context.allowed_hosts):
                self._context.statistics.refused.labels("host").inc()
                raise InvalidArgument(
                    "host", f"{host[:100]!r} is not an allowed name for this node (see allowedHosts in the configuration)"
                )
            if is_foreign_change(environ, self._context.allowed_hosts):
                raise PermissionDenied("cross-site write requests are not allowed")
            return self._serve(route, environ, arguments)
        except Unauthenticated as error:
            return self._ask_for_token(error, environ)
        except RocinanteError as error:
            return self._error(error)
        except Exception:
            logger.exception("%s %s failed", route.method, route.path)
            return self._error(Internal("internal error; see the node's log for details"))

    def _serve(self, route: Route, environ: dict[str, Any], arguments: dict[str, str]) -> Reply:
        """Authorizes a request and runs its route handler. Raises RocinanteError."""
        caller = Caller(self._context, environ)
        by = self._context.keyring.admit(route.need, caller.now())
        ask = Ask(self._context, environ, arguments, by, caller)
        if not route.takes_any_query:
            ask.query.refuse_others(route.query)
        if isinstance(route.body, Body):
            ask.fields = route.body.read(ask)
        reply = _handle(route, ask, environ)
        if cookie := caller.renewed():
            reply.headers.setdefault("Set-Cookie", set_cookie(self._context, cookie, is_secure=ask.is_secure))
        return reply

    def _ask_for_token(self, error: Unauthenticated, environ: dict[str, Any]) -> Reply:
        """Builds the 401 response for a caller without a valid token. A browser receives the login page."""
        root, reply = self._context.loginroot, self._error(error)
        if root is not None and "text/html" in environ.get("HTTP_ACCEPT", ""):
            reply = Reply((root / login.PAGE).read_bytes(), reply.status, "text/html; charset=utf-8")
        reply.headers["WWW-Authenticate"] = BASIC if root is None or not is_browser(environ) else BEARER
        return reply

    def _error(self, error: RocinanteError) -> Reply:
        status = HTTP_STATUS[error.code]
        leader = _leader_endpoint(self._context.node.status()) if status == 503 else ""
        headers = {"Retry-After": "1"} if status in {429, 503} else {}
        return Reply(error_body(error.code, error.message, leader), status, headers=headers)

    def _respond(self, reply: Reply) -> Any:
        headers = self._common_headers() | {"Content-Type": reply.content_type} | reply.headers
        if reply.index:
            headers["Rocinante-Index"] = str(reply.index)
        headers.setdefault("Cache-Control", "no-store")
        if not isinstance(reply.body, bytes):
            headers["X-Accel-Buffering"] = "no"  # otherwise nginx delays the stream until its buffer is full
        return bottle.HTTPResponse(reply.body, reply.status, headers)

    def _framework_error(self, error: Any) -> bytes:
        """Builds the error body for a request that fails in Bottle itself: an unknown path, a wrong method, or an
        internal error."""
        status = error.status_code
        self._context.statistics.requests.labels(bottle.request.method[:16], "(none)", str(status)).inc()
        path = bottle.request.path[:200]
        if status == 405:
            allowed = {name.strip() for name in error.headers.get("Allow", "").split(",")}
            bottle.response.set_header("Allow", ", ".join(sorted(allowed | ({"HEAD"} if "GET" in allowed else set()))))
            message = f"method {bottle.request.method[:16]} is not allowed for {path}"
        elif status == 404:
            message = f"{protocol_texts.NO_SUCH_PATH}{path}"
        else:
            message = "internal error; see the node's log for details"
            logger.error("%s %s failed in Bottle: %s", bottle.request.method, path, error.exception)
        for name, value in (self._common_headers() | {"Content-Type": JSON_TYPE, "Cache-Control": "no-store"}).items():
            bottle.response.set_header(name, value)
        return error_body(HTTP_CODES.get(status, Code.INTERNAL), message)

    def _common_headers(self) -> dict[str, str]:
        headers = fixed_headers()
        if leader := _leader_endpoint(self._context.node.status()):
            headers["Rocinante-Leader"] = leader
        return headers


def _handle(route: Route, ask: Ask, environ: dict[str, Any]) -> Reply:
    """Runs the route handler. If the route is a write and auditing is enabled, records the request in the audit log."""
    audit, by = ask.context.keyring.audit, ask.by
    if not (audit.is_on and route.need.changes):
        return route.answer(ask)

    def change() -> Change:
        path, query = ask.raw_path.decode(errors="backslashreplace"), environ.get("QUERY_STRING")
        what, did = ask.about or (f"{path}?{query}" if query else path), f"{route.method} {route.path}"
        return Change(by, environ.get("REMOTE_ADDR", ""), by.right_for(route.need), did, what, ask.number)

    with audit.noting(change):
        return route.answer(ask)


def _leader_endpoint(status: NodeStatus) -> str:
    member = status.leader_member()
    return member.endpoint if member else ""
