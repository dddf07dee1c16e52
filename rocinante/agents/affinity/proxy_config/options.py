"""The options of a generated proxy configuration, and the safe forms of the names in it."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.backends.settings import BackendConfig, BackendName, Protocol, ServiceConfig
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend

FINGERPRINT_HEADER: Final = "X-Affinity-Config"
SHARED_CACHE_HEADERS: Final = ("CDN-Cache-Control", "Surrogate-Control", "X-Accel-Expires")
"""The response headers that some shared caches obey in preference to `Cache-Control`."""


@dataclass(frozen=True, slots=True)
class ProxyOptions:
    agent: LocalAddress
    routes_directory: Path | None = None
    """Set if the agent's `--routes-dir` is known, and so has the addresses of host names."""
    wait_s: int = field(default_factory=lambda: constants.PROXY_WAIT_S)
    """The time for which a request waits for the agent."""
    cookie_wait_ms: int = field(default_factory=lambda: constants.FALLBACK_WAIT_MS)
    """Replaces `wait_s` for the first lookup of an issued cookie, which the proxy can route itself."""

    def format_routes_path(self, service: ServiceConfig) -> str:
        """Raises InvalidArgument."""
        directory = self.routes_directory or Path(constants.DEFAULT_ROUTES_DIRECTORY)
        return format_local_address(directory / service.name, "", "--routes-dir")

    def add_fallback_query(self, service: ServiceConfig, query: str = "", listener: str = "") -> str:
        """Extends the query of a request to the agent (agents/affinity/fallback.py)."""
        value = "" if listener.startswith("unix:") else listener
        return f"{query}{'&' if query else '?'}fallback={value}" if service.is_issued else query


class QueueTarget(NamedTuple):
    """What nginx must know of all backends of a UDP service to queue datagrams during the lookup."""

    port: int
    has_ipv6: bool
    """Whether any of them can have an IPv6 address, which costs a second lookup."""


def find_queue_target(service: ServiceConfig) -> QueueTarget | None:
    """Returns None unless the service uses UDP, and its backends have the same port."""
    addresses = [item.address for item in service.backends]
    if service.protocol is not Protocol.UDP or len({address.port for address in addresses}) != 1:
        return None
    is_ipv4 = all(isinstance(address, Backend) and len(address.address) == 4 for address in addresses)
    return QueueTarget(addresses[0].port, has_ipv6=not is_ipv4)


def compute_udp_idle_s(service: ServiceConfig) -> int:
    return min(math.ceil(service.ttl_s), constants.UDP_IDLE_S_MAX)


def compute_fingerprint(service: ServiceConfig, queue: QueueTarget | None = None) -> str:
    """Returns 12 hexadecimal digits that change whenever a proxy needs new files for the service.

    The backends are not part of it, because a proxy also reaches those that its files do not list. Files
    with a `queue` reach only those that match it. Like the backends, `cookieAttributes` affects only the fallback."""
    settings: list[object] = [
        *(service.cookie.decode(), service.header.decode(), service.is_learned, service.is_issued),
        service.protocol,
    ]
    if service.protocol.uses_tls:
        settings += service.tls.ca, service.tls.server_name
    if service.protocol.is_layer4:
        settings += sorted(map(str, service.listen)), sorted(service.extra_ports), service.has_proxy_protocol
    if service.protocol is Protocol.UDP:
        settings += compute_udp_idle_s(service), *(queue or ())
    return sha256("\n".join(map(str, settings)).encode()).hexdigest()[:12]


def format_local_address(address: LocalAddress, unix_prefix: str, option: str = "socket") -> str:
    """Formats an address for nginx or Caddy. Raises InvalidArgument."""
    if isinstance(address, Path):
        if not re.fullmatch(r"/[-\w./@]+", str(address), re.ASCII):
            raise InvalidArgument(option, f"{str(address)!r} must be an absolute path of letters, digits and -_./@")
        return f"{unix_prefix}{address}"
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def get_request_header(service: ServiceConfig) -> str:
    """Returns the name of the request header that contains the key. Raises InvalidArgument."""
    name = "cookie" if service.cookie else service.header.decode()
    if not re.fullmatch(r"[a-z0-9][-\w]*", name):
        raise InvalidArgument(
            f"services.{service.name}.header", f"is {name!r}, but a proxy supports only letters, digits, '-' and '_'"
        )
    return name


def get_response_header(service: ServiceConfig) -> str:
    """Returns the name of the response header in which a backend issues the key. Raises InvalidArgument."""
    return "set-cookie" if service.cookie else get_request_header(service)


def list_fallback_backends(service: ServiceConfig) -> Sequence[BackendConfig]:
    return [backend for backend in service.backends if not backend.is_draining] or service.backends


def get_resolved_weight(service: ServiceConfig) -> int:
    """Returns the weight that the fallback assumes for an address that the file does not list."""
    return next((item.weight for item in service.backends if isinstance(item.address, BackendName)), 1)
