"""The WSGI application of the REST API. Bottle matches the route, and this module does the processing common to all
routes.

Every response, including an error, has the security headers from `security.py`, and `Rocinante-Leader` if a leader is
known. Errors are JSON: `{"error": {"code", "message"}}`. `errors.HTTP_STATUS` maps every error that a handler raises to
an HTTP status."""

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any, Final

import bottle

from rocinante import error_fragments
from rocinante.errors import (
    HTTP_STATUS,
    Code,
    Internal,
    InvalidArgument,
    PermissionDenied,
    Reason,
    RocinanteError,
    Unauthenticated,
)
from rocinante.server.api.rest import constants, login
from rocinante.server.api.rest.context import RestContext, RestServerState
from rocinante.server.api.rest.http import JSON_TYPE, RestResponse
from rocinante.server.api.rest.login import RequestCredentials, format_set_cookie
from rocinante.server.api.rest.routing import JsonBody, RestRoute, all_routes
from rocinante.server.api.rest.security import (
    error_body,
    is_browser,
    is_cross_site_write,
    is_host_allowed,
    reason_headers,
    security_headers,
)
from rocinante.server.auth.audit import AuditRecord
from rocinante.server.interfaces import NodeStatus

logger = logging.getLogger(__name__)
bottle.BaseRequest.MEMFILE_MAX = constants.REST_BODY_BYTES_MAX
BASIC_CHALLENGE: Final = 'Basic realm="Rocinante: any name, and the token", charset="UTF-8"'
"""The `WWW-Authenticate` challenge for clients such as `wget`, which send credentials only after a challenge."""
BEARER_CHALLENGE: Final = 'Bearer realm="Rocinante"'
"""The `WWW-Authenticate` challenge for browsers. It does not trigger the browser's password prompt, because the
response either contains the login page or goes to a script that informs the user."""
CODE_BY_HTTP_STATUS: Final = {404: Code.NOT_FOUND, 405: Code.UNIMPLEMENTED}
_ROUTES: Final = all_routes()
"""Imported now, and not after a long replay of the log, during which an upgrade may replace their files."""


class RestApp:
    """The Bottle application that serves all REST routes of one node. `wsgi` is the WSGI entry point."""

    def __init__(self, server: RestServerState) -> None:
        self._server = server
        self._bottle = bottle.Bottle(catchall=True)
        self._bottle.config["json.enable"] = False
        self._bottle.default_error_handler = self._handle_bottle_error
        for route in _ROUTES:
            self._bottle.route(route.pattern, method=route.method, callback=self._create_route_callback(route))

    def wsgi(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if environ["PATH_INFO"] == "*":  # "OPTIONS *" addresses the server as a whole
            environ["PATH_INFO"] = "/"
        body: Iterable[bytes] = self._bottle(environ, start_response)
        return body

    def _create_route_callback(self, route: RestRoute) -> Callable[..., Any]:
        def handle_request(**arguments: str) -> Any:
            started = time.perf_counter()
            statistics = self._server.metrics
            with statistics.in_flight.track_inprogress():
                response = self._process_request(route, bottle.request.environ, arguments)
            statistics.requests.labels(route.method, route.path, str(response.status)).inc()
            if isinstance(response.body, bytes):
                statistics.latency.labels(route.path).observe(time.perf_counter() - started)
            return self._to_bottle_response(response)

        return handle_request

    def _process_request(self, route: RestRoute, environ: dict[str, Any], arguments: dict[str, str]) -> RestResponse:
        try:
            host = environ.get("HTTP_HOST", "")
            if route.checks_host and "HTTP_HOST" not in environ and environ["SERVER_PROTOCOL"] == "HTTP/1.1":
                raise InvalidArgument("host", "is missing; HTTP/1.1 requires this header")
            if route.checks_host and not is_host_allowed(host, self._server.allowed_hosts):
                self._server.metrics.rejected.labels("host").inc()
                raise InvalidArgument(
                    "host",
                    f"{host[:100]!r} is not an allowed name for this node (see allowedHosts in the configuration)",
                )
            if is_cross_site_write(environ, self._server.allowed_hosts):
                raise PermissionDenied("cross-site write requests are not allowed")
            return self._authorize_and_run(route, environ, arguments)
        except Unauthenticated as error:
            return self._unauthenticated_response(error, environ)
        except RocinanteError as error:
            return self._error_response(error)
        except Exception:
            logger.exception("%s %s failed", route.method, route.path)
            return self._error_response(Internal("internal error; see the node's log for details"))

    def _authorize_and_run(self, route: RestRoute, environ: dict[str, Any], arguments: dict[str, str]) -> RestResponse:
        """Authorizes a request and runs its route handler. Raises RocinanteError."""
        credentials = RequestCredentials(self._server, environ)
        by = self._server.policy_store.authorize(route.required_permission, credentials.current_principal())
        ctx = RestContext(self._server, environ, arguments, by, credentials)
        if not route.allows_unknown_params:
            ctx.query.reject_unknown(route.query_param_names)
        if isinstance(route.body, JsonBody):
            ctx.fields = route.body.read(ctx)
        response = _run_with_audit(route, ctx, environ)
        if renewed_cookie := credentials.renew_cookie():
            response.headers.setdefault(
                "Set-Cookie", format_set_cookie(self._server, renewed_cookie, is_secure=ctx.is_secure)
            )
        return response

    def _unauthenticated_response(self, error: Unauthenticated, environ: dict[str, Any]) -> RestResponse:
        """Builds the 401 response for a caller without a valid token. A browser receives the login page."""
        login_root, response = self._server.login_root, self._error_response(error)
        if login_root is not None and "text/html" in environ.get("HTTP_ACCEPT", ""):
            response = RestResponse(
                (login_root / login.LOGIN_PAGE).read_bytes(), response.status, "text/html; charset=utf-8"
            )
        response.headers["WWW-Authenticate"] = (
            BASIC_CHALLENGE if login_root is None or not is_browser(environ) else BEARER_CHALLENGE
        )
        return response

    def _error_response(self, error: RocinanteError) -> RestResponse:
        status = HTTP_STATUS[error.code]
        leader = _leader_endpoint(self._server.node.status()) if status == 503 else ""
        headers = reason_headers(error.reason) | ({"Retry-After": "1"} if status in {429, 503} else {})
        return RestResponse(error_body(error.code, error.message, leader), status, headers=headers)

    def _to_bottle_response(self, response: RestResponse) -> Any:
        headers = self._common_headers() | {"Content-Type": response.content_type} | response.headers
        if response.index:
            headers["Rocinante-Index"] = str(response.index)
        headers.setdefault("Cache-Control", "no-store")
        if not isinstance(response.body, bytes):
            headers["X-Accel-Buffering"] = "no"  # otherwise nginx delays the stream until its buffer is full
        return bottle.HTTPResponse(response.body, response.status, headers)

    def _handle_bottle_error(self, error: Any) -> bytes:
        """Builds the error body for a request that fails in Bottle itself: an unknown path, a wrong method, or an
        internal error."""
        status = error.status_code
        self._server.metrics.requests.labels(bottle.request.method[:16], "(none)", str(status)).inc()
        path = bottle.request.path[:200]
        if status == 405:
            allowed = {name.strip() for name in error.headers.get("Allow", "").split(",")}
            bottle.response.set_header("Allow", ", ".join(sorted(allowed | ({"HEAD"} if "GET" in allowed else set()))))
            message = f"method {bottle.request.method[:16]} is not allowed for {path}"
        elif status == 404:
            message = f"{error_fragments.NO_SUCH_PATH}{path}"
            bottle.response.headers.update(reason_headers(Reason.UNKNOWN_ROUTE))
        else:
            message = "internal error; see the node's log for details"
            logger.error("%s %s failed in Bottle: %s", bottle.request.method, path, error.exception)
        for name, value in (self._common_headers() | {"Content-Type": JSON_TYPE, "Cache-Control": "no-store"}).items():
            bottle.response.set_header(name, value)
        return error_body(CODE_BY_HTTP_STATUS.get(status, Code.INTERNAL), message)

    def _common_headers(self) -> dict[str, str]:
        headers = security_headers()
        if leader := _leader_endpoint(self._server.node.status()):
            headers["Rocinante-Leader"] = leader
        return headers


def _run_with_audit(route: RestRoute, ctx: RestContext, environ: dict[str, Any]) -> RestResponse:
    """Runs the route handler. If the route is a write and auditing is enabled, records the request in the audit log."""
    audit, by = ctx.server.policy_store.audit, ctx.principal
    if not (audit.is_enabled and route.required_permission.is_write):
        return route.run_handler(ctx)

    def build_audit_record() -> AuditRecord:
        path, query = ctx.raw_path.decode(errors="backslashreplace"), environ.get("QUERY_STRING")
        subject, operation = ctx.audit_subject or (f"{path}?{query}" if query else path), f"{route.method} {route.path}"
        return AuditRecord(
            by,
            environ.get("REMOTE_ADDR", ""),
            by.format_granting_permissions(route.required_permission),
            operation,
            subject,
            ctx.audit_count,
        )

    with audit.record_change(build_audit_record):
        return route.run_handler(ctx)


def _leader_endpoint(status: NodeStatus) -> str:
    member = status.leader_member()
    return member.endpoint if member else ""
