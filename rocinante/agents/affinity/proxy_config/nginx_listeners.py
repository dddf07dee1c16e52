"""Generates the listeners of a router, and the upstreams through which a site reaches them.

The site sends no header for the router, so its variable passes two facts through the choice of a listener:

- Whether the client uses TLS.
- Whether the request is a *read*: a GET or HEAD, with a Cookie header if the service's key is in a cookie.

Only reads reuse connections. A reload closes idle connections, which fails a request that is just being sent, and nginx
repeats only idempotent ones. The plain upstream cannot distinguish them, so it leads to the other listener.
The relay of a learned service keeps its idle connections open during a reload, so it does not distinguish reads."""

from __future__ import annotations

from typing import Final, NamedTuple

from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.affinity.proxy_config.nginx_names import (
    derive_listener,
    format_public_name,
    format_server_address,
)
from rocinante.agents.affinity.proxy_config.options import ConfigTemplate
from rocinante.backends.settings import ServiceConfig

LISTENER_MAPS: Final = """\
map $https $rocinante__tls { on __tls; default ""; }
map "" $rocinante__get { default ""; }
# If the site has removed the client's cookies, a new cookie would replace a valid one.
map $rocinante__get:$http_cookie $rocinante__new {
    volatile;
    1:      "";
    default $upstream_http_x_affinity_cookie;
}
"""

_UPSTREAMS: Final = ConfigTemplate("""\
# Only GET and HEAD reuse a connection to the router, because nginx repeats them if a reload closes it.
upstream %name { server %plain; keepalive 1; keepalive_requests 1; }
upstream %{name}__tls { server %tls; keepalive 1; keepalive_requests 1; }
upstream %{name}__read { server %read; keepalive 64; }
upstream %{name}__read__tls { server %read_tls; keepalive 64; }
map $http_cookie $%{name}__reader { %{without_cookie}default %{name}__read$rocinante__tls; }
# If the site sets no Host header, nginx sends the upstream's name, which should not depend on the method.
map $http_host $%{name}__host {
    %{name}__read %name; %{name}__read__tls %{name}__tls; default $http_host;
    "" localhost;    # the router speaks HTTP/1.1, which requires the header
}
""")

_RELAY_TARGET: Final = ConfigTemplate("""\
upstream %name { server %plain; keepalive 64; }
upstream %{name}__tls { server %tls; keepalive 64; }
map "" $%name { default %name$rocinante__tls; }
""")

_VARIABLE: Final = ConfigTemplate("""\
map $request_method $%name {
    GET     $%{name}__reader;
    HEAD    $%{name}__reader;
    default %name$rocinante__tls;
}
""")

_LISTEN: Final = ConfigTemplate("""\
%{listen}set $rocinante__scheme $http_x_forwarded_proto;
if ($server_addr = %tls) { set $rocinante__scheme https; }
if ($server_addr = %read) { set $rocinante__get 1; }
if ($server_addr = %read_tls) { set $rocinante__get 1; set $rocinante__scheme https; }
""")


class RouterListeners(NamedTuple):
    plain: str
    tls: str
    read: str
    read_tls: str

    @classmethod
    def derive(cls, service_name: str, base: LocalAddress) -> RouterListeners:
        """Raises InvalidArgument."""
        return cls(*(derive_listener(service_name, role, base) for role in cls._fields))


def render_router_upstreams(service: ServiceConfig, listeners: RouterListeners) -> str:
    """Returns the upstreams, and the variable that names the one for a GET or HEAD."""
    name = format_public_name(service.name)
    without_cookie = f'"" {name}$rocinante__tls; ' if service.cookie else ""
    return _UPSTREAMS.substitute(listeners._asdict(), name=name, without_cookie=without_cookie)


def render_variable(service: ServiceConfig) -> str:
    """Returns the variable of a service without leases."""
    return _VARIABLE.substitute(name=format_public_name(service.name))


def render_relay_target(service: ServiceConfig, listeners: RouterListeners) -> str:
    """Returns the upstreams and the variable of a learned service."""
    return _RELAY_TARGET.substitute(listeners._asdict(), name=format_public_name(service.name))


def render_listen_directives(listeners: RouterListeners, options: str) -> str:
    addresses = {role: format_server_address(listener) for role, listener in listeners._asdict().items()}
    return _LISTEN.substitute(addresses, listen="".join(f"listen {listener}{options};\n" for listener in listeners))
