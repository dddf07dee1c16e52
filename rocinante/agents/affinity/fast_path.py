"""Reads the few fields that decide a `/route` request for a known session, without parsing its other headers.

It accepts the requests of all three proxies, although Caddy's contain every header of its client. Such a request takes
a third of the general parser's time. Anything unusual is left to that parser."""

import re
from typing import Final, NamedTuple

from rocinante.agents.affinity.proxy_config.options import FINGERPRINT_HEADER
from rocinante.agents.affinity.proxy_identity import Proxy
from rocinante.net.http1 import HEAD_BYTES_MAX

_REQUEST: Final = re.compile(
    rb"GET /route/([-.\w]++)(?:\?config=([0-9a-f]++))?(?:(?(2)&|\?)fallback=?([\d.:]{0,21}+))?"
    rb" HTTP/1\.1\r\n(?i:host): ([!-~]++)\r\n"
    rb"(?:(?!(?i:host|connection|content-length|transfer-encoding):)[-\w]++:[ -~]*+\r\n)*+\r\n"
)
"""Exactly one request without a body, after which the connection stays open."""
_FINGERPRINT_HEADER: Final = FINGERPRINT_HEADER.lower().encode()


class RouteRequest(NamedTuple):
    service: str
    fingerprint: bytes
    """The same as that of `identify_proxy`, or b"" if that finds none."""
    data: bytes
    lowercase: bytes
    fallback: bytes | None
    """The argument of `ProxyFallback.record_request`."""

    @property
    def proxy(self) -> Proxy | None:
        """The same as that of `identify_proxy`, or None without a fingerprint."""
        if not self.fingerprint:
            return None
        if _forwards_headers(self.lowercase):
            return Proxy.CADDY
        return Proxy.ENVOY if b"\nx-envoy-internal:" in self.lowercase else Proxy.NGINX

    def get(self, name: bytes) -> bytes | None:
        """Returns the value of a header, b"" if it is absent, or None if it is repeated. `name` is in lower case."""
        return _find_header(self.data, self.lowercase, name)


def parse_route_request(data: bytes) -> RouteRequest | None:
    """Returns the request that `data` consists of, or None if that needs the general parser."""
    if len(data) >= HEAD_BYTES_MAX or not (match := _REQUEST.fullmatch(data)):
        return None
    service, fingerprint, fallback, host = match.groups()
    lowercase = data.lower()
    if fingerprint is None:
        fingerprint = _find_header(data, lowercase, _FINGERPRINT_HEADER)
        may_be_forged = host != b"agent" or _forwards_headers(lowercase)
        if fingerprint is None or (fingerprint and may_be_forged):
            return None
    return RouteRequest(service.decode(), fingerprint, data, lowercase, fallback)


def _forwards_headers(lowercase: bytes) -> bool:
    return b"\naccept-encoding:" in lowercase or b"\nrange:" in lowercase


def _find_header(data: bytes, lowercase: bytes, name: bytes) -> bytes | None:
    prefix = b"\n%s:" % name
    if (start := lowercase.find(prefix)) < 0:
        return b""
    end = data.index(b"\r", start)
    return data[start + len(prefix) : end].strip() if lowercase.find(prefix, end) < 0 else None
