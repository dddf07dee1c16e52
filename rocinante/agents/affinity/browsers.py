"""Infers from a request how its browser treats cookies.

Browsers send Sec-Fetch-* only to HTTPS sites and to the local host. A proxy that was configured by hand may not pass
them on, so any header can be missing."""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from rocinante.agents.services import constants
from rocinante.backends.settings import ServiceConfig
from rocinante.net.http1 import HttpRequest

_TLS_ATTRIBUTES: Final = "Path=/; HttpOnly; SameSite=None; Secure"
_PLAIN_ATTRIBUTES: Final = "Path=/; HttpOnly"
"""Browsers reject SameSite=None without Secure. Of the other forms, they send this one most often."""
_LOCAL_HOST: Final = re.compile(rb"(?i)(?:(?:.*\.)?localhost\.?|127\.[\d.]+|\[::1\])(?::\d+)?")


def list_marker_attributes(config: ServiceConfig) -> tuple[str, str]:
    """Returns the attributes with which a proxy sets a marker, without and with TLS."""
    configured = config.cookie_attributes
    return configured or _PLAIN_ATTRIBUTES, configured or _TLS_ATTRIBUTES


def choose_attributes(config: ServiceConfig, request: HttpRequest) -> str:
    """Returns the attributes for a cookie of the agent. By default, a browser sends it as widely as it can, because
    every request with the application's cookie needs it, and it grants no access."""
    return config.cookie_attributes or (_TLS_ATTRIBUTES if _uses_tls(request) else _PLAIN_ATTRIBUTES)


@lru_cache(maxsize=constants.SERVICES_MAX)
def widen_attributes(text: str) -> str:
    """Replaces SameSite with the form that browsers send most often."""
    kept = [item.strip() for item in text.split(";") if not parse_attributes(item).keys() <= {"samesite"}]
    return "; ".join(kept + ["SameSite=None"] * ("secure" in parse_attributes(text)))


@lru_cache(maxsize=constants.SERVICES_MAX)
def parse_attributes(text: str) -> Mapping[str, str]:
    """Returns a cookie's attributes by their names in lower case. As in a browser, the last of one name wins."""
    pairs = (item.partition("=") for item in text.split(";") if item.strip())
    return {name.strip().lower(): value.strip() for name, _, value in pairs}


def may_withhold_cookie(config: ServiceConfig, request: HttpRequest) -> bool:
    """Returns whether the browser may hold a cookie of the agent that it did not send with this request. That includes
    the default cookie, because the site's proxy may have made it SameSite=Strict."""
    same_site = _get_same_site(config)
    headers = request.headers
    if same_site == "none":
        return False
    if site := headers.get(b"sec-fetch-site"):
        return site == b"cross-site"
    if origin := headers.get(b"origin"):  # every POST has it
        return _strip_port(origin.partition(b"://")[2]) != _strip_port(headers.get(b"x-forwarded-host", b"?"))
    # Nothing distinguishes a link on another site from a typed address.
    return same_site == "strict" and headers.get(b"user-agent", b"").startswith(b"Mozilla/")


def withholds_old_cookies(config: ServiceConfig, request: HttpRequest) -> bool:
    """Returns whether a POST from another site will have the agent's cookie only while that is new. Chromium allows two
    minutes for a cookie without SameSite."""
    has_same_site = bool(_get_same_site(config)) if config.cookie_attributes else _uses_tls(request)
    return not has_same_site and b"Chrome/" in request.headers.get(b"user-agent", b"")


def _get_same_site(config: ServiceConfig) -> str:
    return parse_attributes(config.cookie_attributes).get("samesite", "").lower()


def _uses_tls(request: HttpRequest) -> bool:
    """Sec-Fetch-Site also reveals TLS that ends in front of the proxy."""
    headers = request.headers
    if headers.get(b"x-forwarded-proto") == b"https":
        return True
    host = headers.get(b"x-forwarded-host")
    return bool(host and headers.get(b"sec-fetch-site") and not _LOCAL_HOST.fullmatch(host))


def _strip_port(host: bytes) -> bytes:
    name, _, port = host.lower().rpartition(b":")
    return name if port.isdigit() else host.lower()
