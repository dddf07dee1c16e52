"""What a proxy needs to route an issued cookie by itself, in its fallback and during a handover.

It finds the *tag* of a backend in the cookie. If another backend serves the request, it sets that one's marker
(cookies.py), under the name of the cookie that it has found. Without one, it uses the spare's name, which overwrites no
cookie that the browser has merely withheld."""

import re
from typing import NamedTuple

from rocinante.agents.affinity.cookies import encode_service_part, format_marker, get_backend_tag
from rocinante.agents.affinity.issued_cookies import list_cookie_names
from rocinante.agents.affinity.route_directory import plan_choices
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend


class CookieRoute(NamedTuple):
    tag: str
    backend: Backend
    marker: str


class CookiePattern(NamedTuple):
    name: str
    pattern: str
    """A regular expression that captures the tag."""


def list_cookie_routes(service: ServiceConfig) -> list[CookieRoute]:
    """Returns the routes to the IP addresses in the file."""
    backends = sorted((item.address for item in service.backends if isinstance(item.address, Backend)), key=str)
    markers = ((backend, format_marker(service.name, backend)) for backend in backends)
    return [CookieRoute(get_backend_tag(marker), backend, marker) for backend, marker in markers]


def plan_file_routes(service: ServiceConfig) -> dict[str, CookieRoute]:
    """Returns the keys of the route directory (route_directory.py) for the IP addresses in the file."""
    routes = {route.backend: route for route in list_cookie_routes(service)}
    listed = [item for item in service.backends if isinstance(item.address, Backend)]
    enabled = [item for item in listed if not item.is_draining] or listed
    weights = {backend: item.weight for item in enabled if isinstance(backend := item.address, Backend)}
    plan = {route.tag: route.backend for route in routes.values()} | plan_choices(weights, routes)
    return {key: routes[backend] for key, backend in plan.items()}


def list_cookie_patterns(service: ServiceConfig) -> list[CookiePattern]:
    """Returns a pattern for each name of the cookie. The last one is the spare's."""
    part = encode_service_part(service.name).decode()
    return [
        CookiePattern(name, rf"(?:^|[;, ]){_escape(name)}=Rc1[ab]{part}[-\w]{{20}}([-\w]{{20}})")
        for name in list_cookie_names(service)
    ]


def _escape(text: str) -> str:
    """Leaves no character that a proxy's configuration interprets."""
    return re.sub(r"[^-\w~]", lambda match: rf"\x{ord(match[0]):02x}", text)
