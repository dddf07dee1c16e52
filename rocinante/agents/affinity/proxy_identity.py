"""Finds out which generated files have sent a request to the agent, from the parts that no client can set.

nginx and Envoy build their request from a fixed list of headers, so the fingerprint is in one of them. Caddy forwards
all headers of its client, and replaces only the target, so its fingerprint is in the query."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final, NamedTuple

from rocinante.agents.affinity.proxy_config.options import FINGERPRINT_HEADER
from rocinante.net.http1 import HttpRequest

_FINGERPRINT_HEADER: Final = FINGERPRINT_HEADER.lower().encode()
_FINGERPRINT_QUERY: Final = re.compile(rb"(?:^|&)config=([0-9a-f]+)")
_FIXED_HEADERS: Final = (b"host", b"x-forwarded-proto", b"x-forwarded-for", b"connection", b"content-length")


class Proxy(StrEnum):
    NGINX = "nginx"
    CADDY = "caddy"
    ENVOY = "envoy"


class ProxyIdentity(NamedTuple):
    proxy: Proxy
    fingerprint: bytes = b""
    """Empty for the files of 0.7.0, which the next two fields describe."""
    key_header: bytes = b""
    """The header in which the files send the key, or b"" if this request does not show it."""
    cannot_observe: bool = False
    """Whether the files are known to report no responses."""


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
    if forwards_headers:
        return ProxyIdentity(proxy) if b"x-forwarded-host" in headers else None
    if headers.get(b"host", b"agent") != b"agent":
        return None
    if fingerprint := headers.get(_FINGERPRINT_HEADER):
        return ProxyIdentity(proxy, fingerprint)
    others = [name for name in headers if name not in _FIXED_HEADERS and not name.startswith(b"x-envoy-")]
    if b"x-forwarded-proto" not in headers or len(others) > 1:
        return None
    is_auth_request = proxy is Proxy.NGINX and request.method == "GET"  # the relay of a learned service sends HEAD
    return ProxyIdentity(proxy, key_header=others[0] if others else b"", cannot_observe=is_auth_request)
