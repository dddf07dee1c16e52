"""Finds out which generated files have sent a request to the agent, from the parts that no client can set.

nginx and Envoy build their request from a fixed list of headers, so the fingerprint is in one of them. Caddy forwards
all headers of its client, and replaces only the target, so its fingerprint is in the query."""

import re
from enum import StrEnum
from typing import Final, NamedTuple

from rocinante.agents.affinity.proxy_config.options import FINGERPRINT_HEADER
from rocinante.net.http1 import HttpRequest

_FINGERPRINT_HEADER: Final = FINGERPRINT_HEADER.lower().encode()
_FINGERPRINT_QUERY: Final = re.compile(rb"(?:^|&)config=([0-9a-f]+)")


class Proxy(StrEnum):
    NGINX = "nginx"
    CADDY = "caddy"
    ENVOY = "envoy"


class ProxyIdentity(NamedTuple):
    proxy: Proxy
    fingerprint: bytes


def identify_proxy(request: HttpRequest) -> ProxyIdentity | None:
    """Describes the sender of a /route or /retry request. Returns None for a program or a configuration by hand."""
    headers = request.headers
    if request.path.count("/") != 2:  # the rest of the target is the client's
        return None
    # Caddy adds Accept-Encoding unless its client has sent one of these, so no client can imitate another proxy.
    forwards_headers = b"accept-encoding" in headers or b"range" in headers
    proxy = Proxy.CADDY if forwards_headers else Proxy.ENVOY if b"x-envoy-internal" in headers else Proxy.NGINX
    if match := _FINGERPRINT_QUERY.search(request.query):
        return ProxyIdentity(proxy, match[1])
    if forwards_headers or headers.get(b"host", b"agent") != b"agent":
        return None
    fingerprint = headers.get(_FINGERPRINT_HEADER)
    return ProxyIdentity(proxy, fingerprint) if fingerprint else None
