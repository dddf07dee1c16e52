"""The functions that all templates in `templates/nginx` can call."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.affinity.proxy_config.nginx_names import format_public_name
from rocinante.agents.affinity.proxy_config.options import (
    FINGERPRINT_HEADER,
    ProxyOptions,
    compute_fingerprint,
    format_local_address,
    get_request_header,
)
from rocinante.agents.affinity.proxy_config.rendering import render_template
from rocinante.agents.services.leases import LEASE_KEY_HEADER
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend

_BROWSER_HEADERS: Final = ("User-Agent", "Origin", "Sec-Fetch-Site", "Sec-Fetch-Dest")


class AgentCall(NamedTuple):
    name: str
    """The last part of its location's path."""
    operation: str
    query: str
    wait: str


def render_nginx_template(name: str, functions: Iterable[Callable[..., object]] = (), **values: object) -> str:
    """Raises InvalidArgument."""
    shared = escape_dollar, format_address, format_map_key, format_public_name
    lists = list_addresses, list_agent_calls, list_agent_headers
    return render_template(f"nginx/{name}", (*shared, *lists, *functions), **values)


def list_addresses(services: Iterable[ServiceConfig]) -> list[Backend]:
    """Returns each backend that a service lists by its IP address, once."""
    addresses = (item.address for service in services for item in service.backends)
    return list(dict.fromkeys(address for address in addresses if isinstance(address, Backend)))


def list_agent_headers(service: ServiceConfig, scheme: str, client: str, *, has_leases: bool = False) -> dict[str, str]:
    """Returns the headers of a request to the agent. `scheme` and `client` are the variables with the client's protocol
    and address. Raises InvalidArgument."""
    key = get_request_header(service)
    headers = {"Host": "agent", "X-Forwarded-Proto": scheme, FINGERPRINT_HEADER: compute_fingerprint(service)}
    if service.cookie and (service.is_issued or service.is_learned):
        headers |= {"X-Forwarded-Host": "$http_host", "X-Forwarded-For": client}
        headers |= {name: _format_header_variable(name) for name in _BROWSER_HEADERS}
    # The key can be in one of these headers, and nginx would send it twice.
    headers = {name: value for name, value in headers.items() if name.lower() != key}
    headers |= {key: _format_header_variable(key), "Connection": '""', "Content-Length": '""'}
    return headers | ({LEASE_KEY_HEADER: "$rocinante__lookup"} if has_leases else {})


def list_agent_calls(
    service: ServiceConfig, options: ProxyOptions, headers: Mapping[str, str], router: str
) -> list[AgentCall]:
    """Returns the calls for `auth_request`. `router` is the listener of the caller.

    One that can route the cookie itself waits only briefly. It has a third call, `recover`, in which a second attempt
    waits for the observers."""
    # The agent trusts the fingerprint in a header only with its own Host.
    plain_query = "" if "Host" in headers else f"?config={compute_fingerprint(service)}"
    is_brief = service.is_issued
    first_wait = f"{options.cookie_wait_ms}ms" if is_brief else f"{options.wait_s}s"
    query = options.add_fallback_query(service, plain_query, router)
    calls = [AgentCall(name, name, query, first_wait) for name in ("route", "retry")]
    return calls + [AgentCall("recover", "retry", plain_query, f"{options.wait_s}s")] * is_brief


def format_address(address: LocalAddress) -> str:
    return format_local_address(address, "unix:")


def format_map_key(backend: Backend) -> str:
    """Returns a regular expression for an IPv6 address, which can be too long for a map's hash table."""
    return f'"~^\\[{backend.host}\\]:{backend.port}$"' if ":" in backend.host else str(backend)


def escape_dollar(text: str) -> str:
    return text.replace("$", "${rocinante__dollar}")


def _format_header_variable(name: str) -> str:
    return f"$http_{name.lower().replace('-', '_')}"
