"""Generates the part of nginx's `stream` block for the TCP and UDP services, and its script.

njs 0.7.9 frees no memory before a session ends. No function of `scripts/stream.js` therefore runs for each packet or at
a fixed interval."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.affinity.proxy_config.nginx_blocks import render_nginx_template
from rocinante.agents.affinity.proxy_config.nginx_names import derive_listener, format_public_name, require_distinct
from rocinante.agents.affinity.proxy_config.options import (
    ProxyOptions,
    QueueTarget,
    compute_fingerprint,
    compute_udp_idle_s,
    find_queue_target,
    format_local_address,
    get_resolved_weight,
    list_fallback_backends,
)
from rocinante.agents.affinity.proxy_config.rendering import read_script
from rocinante.backends.settings import BackendConfig, BackendName, Protocol, ServiceConfig
from rocinante.limits import KIB

QUEUE_BYTES: Final = 64 * KIB
"""Size of the datagrams that nginx queues for a new client. It is also the limit on the size of one."""


class _Stream(NamedTuple):
    service: ServiceConfig
    queue: QueueTarget | None
    settings: Mapping[str, object]
    """Those of the script. The other fields are the internal listeners."""
    retry: str
    lookup: str
    resolver: str
    queries: str


def render_stream_part(
    services: Sequence[ServiceConfig], options: ProxyOptions, base: LocalAddress, *, has_queue: bool = True
) -> str:
    """Returns the servers and upstreams. The internal listeners are derived from `base`. Raises InvalidArgument."""
    require_distinct(
        (service.name for service in services),
        lambda name: [format_public_name(name), *_derive_listeners(name, base)],
    )
    return render_nginx_template(
        "stream.conf.j2",
        (format_server, list_fallback_addresses),
        streams=[_describe_stream(service, options, base, has_queue=has_queue) for service in services],
        options=options,
        QUEUE_BYTES=QUEUE_BYTES,
        WATCH_S_MAX=constants.WATCH_S_MAX,
    )


def render_script() -> str:
    """Returns the script, which is the same for all services."""
    return "\n".join(map(read_script, ("stream.js", "stream_fallback.js")))


def _derive_listeners(name: str, base: LocalAddress) -> list[str]:
    needs_ip = {"retry": False, "lookup": False, "resolver": True, "queries": True}
    return [derive_listener(name, f"stream {role}", base, needs_ip=value) for role, value in needs_ip.items()]


def _describe_stream(service: ServiceConfig, options: ProxyOptions, base: LocalAddress, *, has_queue: bool) -> _Stream:
    name = format_public_name(service.name)
    retry, lookup, resolver, queries = _derive_listeners(service.name, base)
    queue = find_queue_target(service) if has_queue else None
    agent_url = _format_url(format_local_address(options.agent, "unix:"))
    settings: dict[str, object] = {
        "name": service.name,
        "fingerprint": compute_fingerprint(service, queue),
        "lookupUrl": agent_url,
        "extraPorts": service.extra_ports,
        "proxyProtocol": service.has_proxy_protocol,
        "directory": options.format_routes_path(service),
        "listVariable": f"{name}__listed",
        "resolvedWeight": get_resolved_weight(service),
    }
    if service.protocol is Protocol.TCP:
        settings |= {"retryAddress": retry, "upstreamVariable": f"{name}__pool"}
    else:
        settings |= {
            "agentUrl": agent_url,
            "bufferBytes": QUEUE_BYTES,
            "idleS": compute_udp_idle_s(service),
            "watchS": constants.WATCH_S_MAX,
        }
        settings |= {"port": queue.port} if queue else {"lookupUrl": _format_url(lookup)}
    return _Stream(service, queue, settings, retry, lookup, resolver, queries)


def list_fallback_addresses(service: ServiceConfig) -> list[BackendConfig]:
    return [item for item in list_fallback_backends(service) if not isinstance(item.address, BackendName)]


def format_server(item: BackendConfig, extra_port: int) -> str:
    address = item.address
    host = address.host if isinstance(address, BackendName) else str(address).rpartition(":")[0]
    return f"{host}:{extra_port or address.port}"


def _format_url(address: str) -> str:
    return f"http://{address}:" if address.startswith("unix:") else f"http://{address}"
