"""Authentication of HTTP requests by `Authorization` header, session cookie or client certificate, and the browser
login routes. A browser presents a token once and then uses a cookie that scripts cannot read."""

import logging
from typing import Any, Final

from rocinante import error_fragments
from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, RocinanteError, Unauthenticated
from rocinante.flows import FlowRecord
from rocinante.formats.flow_messages import encode_put_batch
from rocinante.identity import format_id
from rocinante.net.tokens import token_from_header
from rocinante.server.api.handlers.flows import encode_put_body
from rocinante.server.api.rest.context import RestContext, RestServerState
from rocinante.server.api.rest.http import JsonObject, RestResponse, json_response
from rocinante.server.api.rest.routing import STRING, JsonBody, RouteGroup, path_param, response_spec
from rocinante.server.api.rest.static import FILE_RESPONSES, file_response
from rocinante.server.auth import constants
from rocinante.server.auth.permissions import (
    ADMIN,
    ANY_PERMISSION,
    FAILOVER,
    PUBLIC,
    WRITE_FLOWS,
    WRITE_KEYS,
    WRITE_SESSIONS,
    WRITE_STICKS,
    PermissionKind,
)
from rocinante.server.auth.policy import BY_TOKEN, UNKNOWN_TOKEN, hash_token
from rocinante.server.auth.principal import Principal
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import encode_origin

logger = logging.getLogger(__name__)

CERT_NAMES_KEY: Final = "rocinante.certificate_names"
"""The WSGI environ key for the names in the client certificate, if the client presented one."""


class RequestCredentials:
    """The credentials of one HTTP request: its token, session cookie and client certificate names."""

    def __init__(self, server: RestServerState, environ: dict[str, Any]) -> None:
        self._server = server
        self.token = token_from_header(environ.get("HTTP_AUTHORIZATION", ""))
        self.cert_names = environ.get(CERT_NAMES_KEY, ())
        self.address = environ.get("REMOTE_ADDR", "")
        cookies, prefix = environ.get("HTTP_COOKIE", "").split(";"), f"{cookie_name(server)}="
        self.cookie = next(
            (
                cookie_pair.strip().removeprefix(prefix)
                for cookie_pair in cookies
                if cookie_pair.strip().startswith(prefix)
            ),
            "",
        )
        self._needs_renewal = False

    def current_principal(self) -> Principal:
        """Returns the caller's principal under the current policy. A token takes precedence over a cookie, and a cookie
        over a certificate."""
        policy = self._server.policy_store.policy
        principal = policy.authenticate(self.token, self.cert_names)
        if not self.cookie or policy.is_open or principal.auth_method == BY_TOKEN:
            return principal
        session = self._server.browser_sessions.find_session(policy, self.cookie)
        if session is None:
            return principal
        self._needs_renewal = session.needs_renewal
        return session.principal

    def renew_cookie(self) -> str:
        """Returns a new session cookie if the current one is due for renewal, and "" otherwise."""
        return (
            self._server.browser_sessions.renew_cookie(self._server.policy_store.policy, self.cookie)
            if self._needs_renewal
            else ""
        )


def cookie_name(server: RestServerState) -> str:
    """Returns the name of the session cookie. It is shared by all nodes of a cluster but differs between clusters,
    because browsers scope cookies by host and not by port."""
    return f"rocinante-{format_id(server.node.status().cluster_id)}"


def format_set_cookie(server: RestServerState, value: str, *, is_secure: bool) -> str:
    """Builds the value of the `Set-Cookie` header. An empty `value` makes the browser delete the cookie."""
    max_age_s = int(constants.SESSION_TIMEOUT_S) if value else 0
    secure = "; Secure" if is_secure else ""
    return f"{cookie_name(server)}={value}; Max-Age={max_age_s}; Path=/; HttpOnly; SameSite=Strict{secure}"


routes, page_routes = RouteGroup("access"), RouteGroup("page")
FILE: Final = path_param("file", "The file name")
LOGIN_BODY: Final = JsonBody("Login", {"token": "roc_aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"})
LOGIN_PAGE: Final = "login.html"
_UI_PERMISSIONS: Final = {
    "admin": ADMIN,
    "write_flows": WRITE_FLOWS,
    "write_sessions": WRITE_SESSIONS,
    "write_keys": WRITE_KEYS,
    "write_sticks": WRITE_STICKS,
    "failover": FAILOVER,
}
"""The permissions reported to the web UI, so that it does not offer actions that would be denied."""
_LOGIN_ASSETS: Final = {
    "base.css": "css/base.css",
    "parts.css": "css/parts.css",
    "theme.js": "js/theme-early.js",
    "login.js": "js/login.js",
    "favicon.svg": "favicon.svg",
}
"""Maps the assets of the login page to their paths. Unlike other static files, they are served without
authentication."""


@page_routes(
    "GET /login",
    PUBLIC,
    responses=response_spec("The login page", content={"text/html": {"schema": STRING}}),
    allows_unknown_params=True,
)
def login_page(ctx: RestContext) -> RestResponse:
    """Serves the login page, which prompts for an access token."""
    return file_response(ctx.server.login_root, LOGIN_PAGE)


@page_routes("GET /login/{file}", PUBLIC, FILE, responses=FILE_RESPONSES, errors=(404,), allows_unknown_params=True)
def login_file(ctx: RestContext) -> RestResponse:
    """Serves a static asset of the login page."""
    name = ctx[FILE]
    if name not in _LOGIN_ASSETS:
        raise NotFound(f"{error_fragments.NO_SUCH_PATH}/login/{name[:200]}")
    return file_response(ctx.server.login_root, _LOGIN_ASSETS[name])


@routes("GET /v1/login", ANY_PERMISSION, responses=response_spec("The caller's identity and permissions", "Caller"))
def who_am_i(ctx: RestContext) -> JsonObject:
    """Returns the caller's name and permissions as known to this node."""
    allowed = {name: required in ctx.principal.satisfied for name, required in _UI_PERMISSIONS.items()}
    services = ctx.principal.get_services(PermissionKind.BACKENDS, write=True)
    allowed["write_backends"] = services is None or bool(services)
    identity: JsonObject = {
        "name": ctx.principal.name,
        "shown_by": ctx.principal.auth_method,
        "rights": ctx.principal.permission_labels,
        "may": allowed,
    }
    if services:
        permissions = (
            item for item in ctx.principal.permissions if item.kind is PermissionKind.BACKENDS and item.write
        )
        identity["backend_services"] = sorted({item.scope for item in permissions})
    return identity


@routes(
    "POST /v1/login",
    PUBLIC,
    body=LOGIN_BODY,
    responses=response_spec("The name of the token's owner; the session cookie is in `Set-Cookie`", "LoggedIn"),
    errors=(401, 409),
)
def log_in(ctx: RestContext) -> RestResponse:
    """Logs a browser in by exchanging an access token for a session cookie."""
    token, server = ctx.fields["token"].strip(), ctx.server
    if not token:
        raise InvalidArgument("token", "is missing")
    policy = server.policy_store.policy
    principal = policy.authenticate(token)
    if policy.is_open:
        raise FailedPrecondition("authentication is disabled on this node; no login is needed")
    if not policy.is_valid_token(token):
        server.policy_store.count_rejection(error := Unauthenticated(principal.auth_failure or UNKNOWN_TOKEN))
        raise error
    cookie = format_set_cookie(
        server, server.browser_sessions.create_session(policy, hash_token(token)), is_secure=ctx.is_secure
    )
    return json_response({"name": principal.name}, headers={"Set-Cookie": cookie})


@routes("DELETE /v1/login", PUBLIC, responses=response_spec("The session has ended", "Empty"))
def log_out(ctx: RestContext) -> RestResponse:
    """Logs a browser out by ending the session of its cookie.

    Every node then rejects the copies of that cookie. If the cluster cannot store the logout, only this node does. Does
    nothing if the request has no session cookie."""
    if flow := ctx.server.browser_sessions.revoke_session(ctx.server.policy_store.policy, ctx.credentials.cookie):
        record = FlowRecord(flow, deadline_ms=ctx.node.now_ms() + constants.LOGOUT_LIFETIME_MS)
        body = encode_put_body(ctx.node, encode_origin(ctx.datacenter), encode_put_batch([record], "logout"))
        try:
            ctx.run_synchronously(_store(ctx, body))
        except RocinanteError as error:  # the browser must still drop its cookie
            logger.warning("cannot store a logout, so other nodes accept its cookie until it expires: %s", error)
    expired_cookie = format_set_cookie(ctx.server, "", is_secure=ctx.is_secure)
    return json_response({}, headers={"Set-Cookie": expired_cookie})


async def _store(ctx: RestContext, body: bytes) -> None:
    await ctx.propose(CommandKind.FLOW_PUT, body)
