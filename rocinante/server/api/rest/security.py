"""Protects the user of a browser: by the headers of every answer, and by checks of `Host` and of the page that sends a
request.

If the node asks for no credentials, a browser may use every node that it can reach. Otherwise the browser sends its
cookie (`login.py`), or the token that its user has entered, with every request. So a foreign page in that browser has
to be kept out: by `Host` (DNS rebinding, as in etcd's CVE-2018-1098), by the browser's headers about the page that
sends the request, by requiring a JSON content type (no CORS-simple request changes anything), and by a policy that
allows only the page's own files.
"""

from __future__ import annotations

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


_SENT_UNASKED: Final = frozenset({"", "text/plain", "application/x-www-form-urlencoded", "multipart/form-data"})
"""Types of bodies that a browser sends to another site without asking it first (CORS)."""


def fixed_headers() -> dict[str, str]:
    """The headers that every answer has."""
    return {
        "Content-Security-Policy": CONTENT_SECURITY_POLICY,
        "X-Content-Type-Options": "nosniff",
        "X-Frame-Options": "DENY",
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Resource-Policy": "same-origin",
        "Cross-Origin-Opener-Policy": "same-origin",
    }


def is_foreign_change(environ: Mapping[str, Any], names: Container[str]) -> bool:
    """Whether a page of another site, or of another port of this host, wants to change something. Programs that are not
    browsers send no headers about sites.

    Over plain HTTP a browser sends only the page's origin (`Origin`), and a proxy may have changed the `Host` that this
    is compared with. So a difference counts only if there is a cookie, which no other page may use, or if any page may
    send the request without asking (a form, or plain text), which our own page never does.
    """
    if environ["REQUEST_METHOD"] in {"GET", "HEAD", "OPTIONS"}:
        return False
    if site := environ.get("HTTP_SEC_FETCH_SITE", ""):
        return site in {"cross-site", "same-site"}
    kind = environ.get("CONTENT_TYPE", "").partition(";")[0].strip().lower()
    is_unasked = environ["REQUEST_METHOD"] == "POST" and kind in _SENT_UNASKED
    if "HTTP_ORIGIN" not in environ or not ("HTTP_COOKIE" in environ or is_unasked):
        return False
    place = environ["HTTP_ORIGIN"].partition("//")[2]
    return place != environ.get("HTTP_HOST", "") and place.partition(":")[0] not in names


def is_browser(environ: Mapping[str, Any]) -> bool:
    """Whether the client is a browser. A browser shows the login page, and must not get a challenge for Basic: it would
    ask for a password itself, over the page."""
    return environ.get("HTTP_USER_AGENT", "").startswith("Mozilla/") or "HTTP_X_REQUESTED_WITH" in environ


def is_host_allowed(host: str, names: Container[str]) -> bool:
    """Whether a request may use this name for the node. `host` is the header: a name or address, and perhaps a port.

    Addresses always pass. A rebinding page uses a *name* that its owner has pointed at this node, and the browser sends
    that name. An absent header passes, too: no browser leaves it out, and health checks in HTTP/1.0 do.
    """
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
        return name.rstrip(".") in names
    return True


def error_body(code: str, message: str, leader: str = "") -> bytes:
    """The one form of an error. `leader`: the leader's IP:PORT, if it helps the client.

    A message may quote half of a surrogate pair, which JSON can write and UTF-8 cannot; it goes out as it came in,
    escaped.
    """
    error = {"code": code, "message": message}
    if leader:
        error["leader"] = leader
    return json.dumps({"error": error}, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


_RESOLVED_S: Final = 60.0
"""The host's full name is kept for this time. An administrator may change it."""
_WAIT_S: Final = 2.0
"""How long a request waits while another one asks the resolver."""


class OwnNames:
    """`name in names`, for a name in lower case without a dot at its end.

    `node` gives the node's name and its address, which may be a host name. An IP address is no name here: pages at
    other ports of it are foreign. The host's full name is asked of the resolver (as `hostname -f` does) only for a name
    that begins like the host's, so that no other request waits for it.
    """

    def __init__(self, configured: Iterable[str], node: Callable[[], tuple[str, str]]) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._full_name = ""
        self._resolved_at = -_RESOLVED_S
        self.configure(configured)

    def configure(self, names: Iterable[str]) -> None:
        """Replace the names of the configuration (`allowedHosts`)."""
        self._configured = frozenset(name.lower().rstrip(".") for name in names) | {"localhost"}

    def __contains__(self, name: object) -> bool:
        host = socket.gethostname().lower()
        own = {each.lower() for each in self._node() if not is_ip(each)}
        if name in self._configured or name in {host, host.partition(".")[0]} | own:
            return True
        short = host.partition(".")[0]
        return isinstance(name, str) and name.startswith(f"{short}.") and name == self._full(host)

    def _full(self, host: str) -> str:
        if self._lock.acquire(timeout=_WAIT_S):
            try:
                if time.monotonic() - self._resolved_at >= _RESOLVED_S:
                    self._full_name = _resolve(host)
                    self._resolved_at = time.monotonic()
            finally:
                self._lock.release()
        return self._full_name


def _resolve(host: str) -> str:
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
    except OSError:
        return ""
    return found[0][3].lower().rstrip(".")
