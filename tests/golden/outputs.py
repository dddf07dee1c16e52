"""Lists the golden files, each with the function that generates it."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from unittest import mock

from rocinante.agents.affinity.proxy_config.rendering import render_template
from rocinante.agents.gateway.return_rules import NO_RETURN_PATHS, ReturnPaths
from rocinante.agents.gateway.ruleset import build_ruleset, render_table
from rocinante.agents.ipvs.keepalived_config import ForwardingMethod, render_config
from rocinante.agents.services.config import load_services
from rocinante.backends.flow_planner import ServicePlan
from rocinante.backends.settings import ServiceConfig
from tests.integration.agents.affinity.generated import generate

DIRECTORY: Final = Path(__file__).parent
SERVICES: Final = DIRECTORY / "services.yaml"
_PROXY_ARGUMENTS: Final = {
    "nginx/web.conf": "--service=web",
    "nginx/web-plain.conf": "--service=web --no-leases --agent=127.0.0.1:8082",
    "nginx/shop.conf": "--service=My-Shop --routes-dir=/routes",
    "nginx/rpc.conf": "--service=rpc",
    "nginx/tools.conf": "--service=tools",
    "nginx/api.conf": "--service=api",
    "nginx/handover.conf": "--service=web --handover --upstream=app",
    "nginx/stream.conf": "--part=stream",
    "caddy/web.caddy": "--service=web --relay=127.0.0.1:8083",
    "caddy/blog.caddy": "--service=blog --relay=127.0.0.1:8083 --keepalive",
    "caddy/tools.caddy": "--service=tools --relay=[::1]:8083",
    "caddy/handover.caddy": "--service=web --handover",
    "haproxy/web.cfg": "--service=web",
    "haproxy/handover.cfg": "--service=web --handover",
    "envoy/part.yaml": "",
    "envoy/handover.lua": "--service=web --handover",
}
_ROUTED: Final = ReturnPaths(
    frozenset({ip_address("10.0.1.1").packed}), frozenset({ip_address("10.0.1.2").packed}), frozenset({3})
)


def _generate_proxy(name: str, arguments: str) -> str:
    with mock.patch("rocinante.agents.affinity.proxy_config.nginx_leases.derive_lease_key", return_value="0" * 32):
        return generate(SERVICES, name.partition("/")[0], *arguments.split())


def _list_layer4_services() -> list[ServiceConfig]:
    return [service for service in load_services(SERVICES).values() if service.protocol.is_layer4]


def _generate_nft(paths: ReturnPaths, *, dead_count: int = 0) -> str:
    """Omits the elements of the maps, which have one entry for each bucket. `dead_count` applies to each service."""
    plan = {}
    for service in _list_layer4_services():
        dead = frozenset(item.address for item in service.backends[:dead_count])
        targets = {item.address: item.weight for item in service.backends[dead_count:]}
        plan[service.name] = ServicePlan(service, targets, kept=dead, dead=dead)
    return render_table(build_ruleset(plan, paths))


def _generate_keepalived(method: ForwardingMethod) -> str:
    services = [replace(service, extra_ports=()) for service in _list_layer4_services()]  # a director has none
    return render_config(services, Path("/var/lib/rocinante-ipvs"), method)


OUTPUTS: Final[Mapping[str, Callable[[], str]]] = {
    **{name: partial(_generate_proxy, name, arguments) for name, arguments in _PROXY_ARGUMENTS.items()},
    "../../docs/examples/limiter.conf": partial(render_template, "nginx/limiter.conf.j2"),
    "nft/gateway.nft": partial(_generate_nft, NO_RETURN_PATHS),
    "nft/routed-gateway.nft": partial(_generate_nft, _ROUTED, dead_count=1),
    **{f"keepalived/{method.lower()}.conf": partial(_generate_keepalived, method) for method in ForwardingMethod},
}
