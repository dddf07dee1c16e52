"""The permitted differences between a proxy's own stickiness and ours. Each function removes one, and explains it."""

import re
from collections.abc import Callable
from typing import Final

from tests.differential.proxies.backend import Headers
from tests.differential.proxies.client import Exchange

Difference = Callable[[Exchange, Exchange], tuple[Exchange, Exchange]]
"""Takes the native exchange and ours, and returns both without the difference."""
STICKY_COOKIE: Final = re.compile(r"(route|rocinante|session)[-~\w]*=")


def sticky_cookies(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """Each side has its own cookies, which the response sets and the backend receives."""

    def keep_application_cookies(value: str) -> str | None:
        return "; ".join(pair for pair in value.split("; ") if not STICKY_COOKIE.match(pair)) or None

    def remove(exchange: Exchange) -> Exchange:
        exchange = _edit_response(exchange, "set-cookie", lambda value: None if STICKY_COOKIE.match(value) else value)
        return _edit_requests(exchange, "cookie", keep_application_cookies)

    return remove(native), remove(ours)


def private_response(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """A response that sets a cookie of ours is `private`, because a shared cache would give it to all users.
    It keeps the application's other directives."""
    if not sets_sticky_cookie(ours) or "private" not in _list_directives(ours):
        return native, ours

    def remove(exchange: Exchange) -> Exchange:
        kept = [item for item in _list_directives(exchange) if not re.match("private|public|s-maxage", item)]
        headers = _edit(exchange.headers, "cache-control", lambda _: None)
        return exchange._replace(headers=[*headers, *(("Cache-Control", item) for item in kept)])

    return remove(native), remove(ours)


def varying_response(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """A response that sets a cookie of ours varies by `Cookie`, so that a cache which ignores `private` does not
    replace the cookies of other users. It keeps the application's own `Vary`."""
    if not sets_sticky_cookie(ours):
        return native, ours
    added = {"Cookie", f"{native.header('Vary')}, Cookie"} - {native.header("Vary")}
    return native, _edit_response(ours, "vary", lambda value: None if value in added else value)


def connection_reuse(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """The generated configuration decides whether it reuses a connection to a backend. For that, nginx's router speaks
    HTTP/1.1, also if the site has the HTTP/1.0 that was the default before nginx 1.29.7."""

    def remove(exchange: Exchange) -> Exchange:
        exchange = exchange._replace(received=[request._replace(version="HTTP/1.1") for request in exchange.received])
        return _edit_requests(exchange, "connection", lambda value: None if value == "close" else value)

    return remove(native), remove(ours)


EVERYWHERE: Final[tuple[Difference, ...]] = (private_response, varying_response, sticky_cookies, connection_reuse)
"""The differences that every site permits, in the order of their removal. A test names any other one."""


def uncached_cookie_response(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """nginx's own cookie is added after the site's cache, and ours before it. A response that sets our cookie is
    therefore not stored, even if `proxy_cache_valid` would allow it. This does not affect a response that the
    application declares cacheable, because that gets no cookie."""
    if not (sets_sticky_cookie(ours) and native.header("X-Cache") == "HIT"):
        return native, ours
    return native, _edit_response(ours, "x-cache", lambda _: "HIT")._replace(received=[])


def rejected_body(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """Caddy 2.6 reports a body above the limit as 502. For a buffered one, we send the 413 of later versions."""
    return native, ours._replace(status=502) if (native.status, ours.status) == (502, 413) else ours


def default_host(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """If a location sets no Host header, nginx sends the name of the upstream, and a lease selects another upstream."""
    return native, _edit_requests(ours, "host", lambda value: re.sub(r"^rocinante__\w+$", "rocinante_web", value))


def default_cache_control(native: Exchange, ours: Exchange) -> tuple[Exchange, Exchange]:
    """Caddy applies a site's default (`header ?Cache-Control`) after our `private`, so it finds the header set."""
    if not sets_sticky_cookie(ours):
        return native, ours
    return _edit_response(native, "cache-control", lambda _: "private"), ours


def sets_sticky_cookie(exchange: Exchange) -> bool:
    return any(STICKY_COOKIE.match(f"{name}=") for name in exchange.cookies)


def _list_directives(exchange: Exchange) -> list[str]:
    return [item.strip() for item in (exchange.header("Cache-Control") or "").split(",") if item]


def _edit(headers: Headers, header: str, edit: Callable[[str], str | None]) -> Headers:
    edited = ((name, edit(value) if name.lower() == header else value) for name, value in headers)
    return [(name, value) for name, value in edited if value is not None]


def _edit_response(exchange: Exchange, name: str, edit: Callable[[str], str | None]) -> Exchange:
    return exchange._replace(headers=_edit(exchange.headers, name, edit))


def _edit_requests(exchange: Exchange, name: str, edit: Callable[[str], str | None]) -> Exchange:
    received = [request._replace(headers=_edit(request.headers, name, edit)) for request in exchange.received]
    return exchange._replace(received=received)
