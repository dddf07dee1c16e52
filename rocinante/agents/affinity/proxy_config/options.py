"""The options of a generated proxy configuration, and the safe forms of the names in it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from string import Template
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import BackendConfig, ServiceConfig
from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.errors import InvalidArgument

FINGERPRINT_HEADER: Final = "X-Affinity-Config"
SHARED_CACHE_HEADERS: Final = ("CDN-Cache-Control", "Surrogate-Control", "X-Accel-Expires")
"""The response headers that some shared caches obey in preference to `Cache-Control`."""


@dataclass(frozen=True, slots=True)
class ProxyOptions:
    agent: LocalAddress
    wait_s: int = constants.PROXY_WAIT_S
    has_fallback: bool = False
    """Whether the proxy chooses a backend by the client's address if the agent does not respond."""


class ConfigTemplate(Template):
    """A template with `%name` placeholders, because the proxies use `$` and braces themselves."""

    delimiter = "%"


def compute_fingerprint(service: ServiceConfig) -> str:
    """Returns 12 hexadecimal digits that change whenever a proxy needs new files for the service.

    The backends are not part of it, because a proxy also reaches those that its files do not list."""
    settings: list[object] = [
        *(service.cookie.decode(), service.header.decode(), service.is_learned, service.is_issued),
        service.protocol,
    ]
    if service.protocol.uses_tls:
        settings += service.tls.ca, service.tls.server_name
    return sha256("\n".join(map(str, settings)).encode()).hexdigest()[:12]


def format_local_address(address: LocalAddress, unix_prefix: str) -> str:
    """Formats an address for nginx or Caddy. Raises InvalidArgument."""
    if isinstance(address, Path):
        if not re.fullmatch(r"/[-\w./@]+", str(address), re.ASCII):
            raise InvalidArgument("socket", f"{str(address)!r} must be an absolute path of letters, digits and -_./@")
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
