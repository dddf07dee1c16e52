"""Browser security for the REST API: security headers on every response, and checks of the `Host` header and the
request's origin.

If the node requires no credentials, a browser can use any node that it can reach. Otherwise, the browser sends its
cookie (see `login.py`) or the token that the user entered with every request. Either way, other sites open in that
browser must be blocked. The defenses are:

- the `Host` check, against DNS rebinding (as in etcd's CVE-2018-1098);
- the browser's headers that identify the requesting page;
- a required JSON content type, so that no CORS-simple request changes anything;
- a content security policy that allows only the web UI's own files.
"""

import ipaddress
import json
import socket
import threading
import time
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any, Final

from rocinante.identity import is_ip

CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)


_CORS_SIMPLE_TYPES: Final = frozenset({"", "text/plain", "application/x-www-form-urlencoded", "multipart/form-data"})
"""Content types that a browser sends cross-site without a CORS preflight request."""


def security_headers() -> dict[str, str]:
    """Returns the security headers that are added to every response."""
    return {
        "Content-Security-Policy": CONTENT_SECURITY_POLICY,
        "X-Content-Type-Options": "nosniff",
        "X-Frame-Options": "DENY",
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Resource-Policy": "same-origin",
        "Cross-Origin-Opener-Policy": "same-origin",
    }


def is_cross_site_write(environ: Mapping[str, Any], allowed_hosts: Container[str]) -> bool:
    """Returns whether the request is a write from a page of another site, or of another port on this host. Clients
    other than browsers send no origin headers.

    Over plain HTTP, a browser sends only `Origin`, and a proxy may have rewritten the `Host` that it is compared
    with. A mismatch therefore counts only if the request has a cookie, which no other page may use, or if any page
    could send it without a preflight (a form or plain text), which the web UI never does."""
    if environ["REQUEST_METHOD"] in {"GET", "HEAD", "OPTIONS"}:
        return False
    if site := environ.get("HTTP_SEC_FETCH_SITE", ""):
        return site in {"cross-site", "same-site"}
    content_type = environ.get("CONTENT_TYPE", "").partition(";")[0].strip().lower()
    is_cors_simple = environ["REQUEST_METHOD"] == "POST" and content_type in _CORS_SIMPLE_TYPES
    if "HTTP_ORIGIN" not in environ or not ("HTTP_COOKIE" in environ or is_cors_simple):
        return False
    origin_host = environ["HTTP_ORIGIN"].partition("//")[2]
    if origin_host == environ.get("HTTP_HOST", ""):
        return False
    # An allowed name may be a proxy, but also any other server on the browser's or this node's host.
    return is_cors_simple or origin_host.partition(":")[0] not in allowed_hosts


def is_browser(environ: Mapping[str, Any]) -> bool:
    """Returns whether the client is a browser. A browser shows the login page and must not receive a Basic challenge,
    which would open its own password prompt on top of that page."""
    return environ.get("HTTP_USER_AGENT", "").startswith("Mozilla/") or "HTTP_X_REQUESTED_WITH" in environ


def is_host_allowed(host: str, allowed_hosts: Container[str]) -> bool:
    """Returns whether the `Host` header is acceptable for this node. `host` is a name or an address, with an optional
    port.

    IP addresses are always allowed: in DNS rebinding, the attacker points a *name* at this node, and the browser sends
    that name. A missing header is also allowed, because browsers never omit it and HTTP/1.0 health checks do."""
    host = host.strip().lower()
    if not host:
        return True
    if host.startswith("["):
        name = host[1:].partition("]")[0]
    else:
        name = host.rpartition(":")[0] if host.count(":") == 1 else host
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name.rstrip(".") in allowed_hosts
    return True


def reason_headers(reason: str) -> dict[str, str]:
    """Returns the response header that reports an error's reason, if it has one."""
    return {"Rocinante-Reason": str(reason)} if reason else {}


def error_body(code: str, message: str, leader: str = "") -> bytes:
    """Encodes an error in the REST API's standard JSON format. `leader` is the leader's IP:PORT, if it is useful to the
    client.

    A message may quote a lone surrogate, which JSON can represent but UTF-8 cannot. It is sent escaped, as it was
    received."""
    error = {"code": code, "message": message}
    if leader:
        error["leader"] = leader
    return json.dumps({"error": error}, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


_FQDN_CACHE_S: Final = 60.0
"""How long the host's fully qualified domain name is cached. An administrator may change the name."""
_RESOLVE_WAIT_S: Final = 2.0
"""Maximum time that a request waits for another request's DNS lookup."""


class AllowedHosts:
    """The set of host names that this node accepts in the `Host` header. Names tested with `in` must be lower case,
    without a trailing dot.

    `node` returns the node's name and its address, which may be a host name. IP addresses are not members, because
    pages on other ports of the same address are cross-site. The host's FQDN is resolved (as by `hostname -f`) only for
    a name that starts with the short host name, so that no other request waits for DNS."""

    def __init__(self, configured: Iterable[str], node: Callable[[], tuple[str, str]]) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._fqdn = ""
        self._resolved_at = -_FQDN_CACHE_S
        self.configure(configured)

    def configure(self, names: Iterable[str]) -> None:
        """Replaces the configured host names (`allowedHosts`)."""
        self._configured = frozenset(name.lower().rstrip(".") for name in names) | {"localhost"}

    def __contains__(self, name: object) -> bool:
        host = socket.gethostname().lower()
        node_names = {node_name.lower() for node_name in self._node() if not is_ip(node_name)}
        if name in self._configured or name in {host, host.partition(".")[0]} | node_names:
            return True
        short_name = host.partition(".")[0]
        return isinstance(name, str) and name.startswith(f"{short_name}.") and name == self._get_fqdn(host)

    def _get_fqdn(self, host: str) -> str:
        if self._lock.acquire(timeout=_RESOLVE_WAIT_S):
            try:
                if time.monotonic() - self._resolved_at >= _FQDN_CACHE_S:
                    self._fqdn = _resolve_fqdn(host)
                    self._resolved_at = time.monotonic()
            finally:
                self._lock.release()
        return self._fqdn


def _resolve_fqdn(host: str) -> str:
    try:
        addresses = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
    except OSError:
        return ""
    return addresses[0][3].lower().rstrip(".")
