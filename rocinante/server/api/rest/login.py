"""Authentication of HTTP requests by `Authorization` header, session cookie or client certificate, and the browser
login routes. A browser presents a token once and then uses a cookie that scripts cannot read."""

from __future__ import annotations

from typing import Any, Final

from rocinante import protocol_texts
from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, Unauthenticated
from rocinante.identity import format_id
from rocinante.net.tokens import offered_in_header
from rocinante.server.api.rest.context import Ask, RestContext
from rocinante.server.api.rest.http import JsonObject, Reply, json_reply
from rocinante.server.api.rest.routing import STRING, Body, Routes, answer, in_path
from rocinante.server.api.rest.static import FILE_ANSWER, file_reply
from rocinante.server.auth import bounds
from rocinante.server.auth.permissions import ADMIN, EVERYBODY, KNOWN, WRITE_FLOWS, WRITE_KEYS, WRITE_STICKS
from rocinante.server.auth.policy import BY_TOKEN, UNKNOWN_TOKEN, hash_of
from rocinante.server.auth.principal import Holder

NAMES: Final = "rocinante.certificate_names"
"""The WSGI environ key for the names in the client certificate, if the client presented one."""


class Caller:
    """The credentials of one HTTP request: its token, session cookie and client certificate names."""
    def __init__(self, context: RestContext, environ: dict[str, Any]) -> None:
        self._context = context
        self.token = offered_in_header(environ.get("HTTP_AUTHORIZATION", ""))
        self.names = environ.get(NAMES, ())
        self.address = environ.get("REMOTE_ADDR", "")
        cookies, own = environ.get("HTTP_COOKIE", "").split(";"), f"{cookie_name(context)}="
        self.cookie = next((each.strip().removeprefix(own) for each in cookies if each.strip().startswith(own)), "")
        self._is_aging = False

    def now(self) -> Holder:
        """Returns the caller's principal under the current policy. A token takes precedence over a cookie, and a cookie
        over a certificate."""
        policy = self._context.keyring.policy
        holder = policy.holder(self.token, self.names)
        if not self.cookie or policy.is_open or holder.how == BY_TOKEN:
            return holder
        session = self._context.sessions.find(policy, self.cookie)
        if session is None:
            return holder
        self._is_aging = session.is_aging
        return session.holder

    def renewed(self) -> str:
        """Returns a new session cookie if the current one is due for renewal, and "" otherwise."""
        return self._context.sessions.renewed(self._context.keyring.policy, self.cookie) if self._is_aging else ""


def cookie_name(context: RestContext) -> str:
    """Returns the name of the session cookie. It is shared by all nodes of a cluster but differs between clusters,
    because browsers scope cookies by host and not by port."""
    return f"rocinante-{format_id(context.node.status().cluster_id)}"


def set_cookie(context: RestContext, value: str, *, is_secure: bool) -> str:
    """Builds the value of the `Set-Cookie` header. An empty `value` makes the browser delete the cookie."""
    age_s = int(bounds.SESSION_S) if value else 0
    secure = "; Secure" if is_secure else ""
    return f"{cookie_name(context)}={value}; Max-Age={age_s}; Path=/; HttpOnly; SameSite=Strict{secure}"


routes, page = Routes("access"), Routes("page")
FILE: Final = in_path("file", "The file name")
TOKEN: Final = Body("Login", {"token": "roc_aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"})
PAGE: Final = "login.html"
_DOORS: Final = {
    "admin": ADMIN,
    "write_flows": WRITE_FLOWS,
    "write_keys": WRITE_KEYS,
    "write_sticks": WRITE_STICKS,
}
"""The permissions reported to the web UI, so that it does not offer actions that would be denied."""
_FILES: Final = {
    "base.css": "css/base.css",
    "parts.css": "css/parts.css",
    "theme.js": "js/theme-early.js",
    "login.js": "js/login.js",
    "favicon.svg": "favicon.svg",
}
"""Maps the assets of the login page to their paths. Unlike other static files, they are served without
authentication."""


@page("GET /login", EVERYBODY, gives=answer("The login page", content={"text/html": {"schema": STRING}}), takes_any_query=True)
def login_page(ask: Ask) -> Reply:
    """Serves the login page, which prompts for an access token."""
    return file_reply(ask.context.loginroot, PAGE)


@page("GET /login/{file}", EVERYBODY, FILE, gives=FILE_ANSWER, errors=(404,), takes_any_query=True)
def login_file(ask: Ask) -> Reply:
    """Serves a static asset of the login page."""
    name = ask[FILE]
    if name not in _FILES:
        raise NotFound(f"{protocol_texts.NO_SUCH_PATH}/login/{name[:200]}")
    return file_reply(ask.context.loginroot, _FILES[name])


@routes("GET /v1/login", KNOWN, gives=answer("The caller's identity and permissions", "Caller"))
def who_am_i(ask: Ask) -> JsonObject:
    """Returns the caller's name and permissions as known to this node."""
    may = {name: need in ask.by.met for name, need in _DOORS.items()}
    return {"name": ask.by.name, "shown_by": ask.by.how, "rights": ask.by.described, "may": may}


@routes(
    "POST /v1/login",
    EVERYBODY,
    body=TOKEN,
    gives=answer("The name of the token's owner; the session cookie is in `Set-Cookie`", "LoggedIn"),
    errors=(401, 409),
)
def log_in(ask: Ask) -> Reply:
    """Logs a browser in by exchanging an access token for a session cookie."""
    token, context = ask.fields["token"].strip(), ask.context
    if not token:
        raise InvalidArgument("token", "is missing")
    policy = context.keyring.policy
    holder = policy.holder(token)
    if policy.is_open:
        raise FailedPrecondition("authentication is disabled on this node; no login is needed")
    if not policy.knows(token):
        context.keyring.count(error := Unauthenticated(holder.refusal or UNKNOWN_TOKEN))
        raise error
    cookie = set_cookie(context, context.sessions.begin(policy, hash_of(token)), is_secure=ask.is_secure)
    return json_reply({"name": holder.name}, headers={"Set-Cookie": cookie})


@routes("DELETE /v1/login", EVERYBODY, gives=answer("The session has ended", "Empty"))
def log_out(ask: Ask) -> Reply:
    """Logs a browser out by ending the session of its cookie.

    Does nothing if the request has no session cookie."""
    ask.context.sessions.end(ask.context.keyring.policy, ask.caller.cookie)
    forget = set_cookie(ask.context, "", is_secure=ask.is_secure)
    return json_reply({}, headers={"Set-Cookie": forget})
