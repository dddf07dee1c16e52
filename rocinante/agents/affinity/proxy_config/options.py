"""The options of a generated proxy configuration, and the safe forms of the names in it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from string import Template

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import BackendConfig, ServiceConfig
from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.errors import InvalidArgument


@dataclass(frozen=True, slots=True)
class ProxyOptions:
    agent: LocalAddress
    wait_s: int = constants.PROXY_WAIT_S
    has_fallback: bool = False
    """Whether the proxy chooses a backend by the client's address if the agent does not respond."""


class ConfigTemplate(Template):
    """A template with `%name` placeholders, because the proxies use `$` and braces themselves."""

    delimiter = "%"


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
