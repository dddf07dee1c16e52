"""The demo's scenario with two routed datacenters. It produces no output, so that tests can run it too.

A download comes from a backend in dc1. That datacenter then loses its uplink, and BGP moves the service to dc2."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from rocinante.agents.gateway.constants import ANNOUNCED_ROUTES_TABLE
from tests.e2e.demo import transfer
from tests.e2e.demo.scenes import FailoverResult, Transfer, TransferSpec, watch_failover
from tests.e2e.layer4.routed_lab import RoutedLab
from tests.e2e.layer4.sites import SERVICE

_SPEC: Final = TransferSpec("TCP", SERVICE, "80")
_STATIC_RULES: Final = """
table ip balancer {{
  chain destinations {{ type nat hook prerouting priority dstnat; ip daddr {service} dnat to 10.{site}.0.21; }}
  chain sources {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
}}
"""


def run_route_move(
    directory: Path,
    *,
    has_agents: bool,
    megabytes: float,
    idle_timeout_s: float,
    on_progress: Callable[[FailoverResult], None] = lambda _: None,
) -> FailoverResult:
    directory.mkdir(exist_ok=True)
    with RoutedLab(directory) as lab:
        lab.add_backends()
        for address in ("10.1.0.21", "10.2.0.21"):
            command = ("-I", "-S", transfer.__file__, "serve", address, _SPEC.port)
            lab.backends[address].start_python(*command, log=directory / "server.log")
        if has_agents:
            lab.start_gateways(_describe_services)
        else:
            _start_static_gateways(lab)

        def find_site() -> str:
            return "".join(f"in dc{hop.split('.')[1]}" for hop in lab.list_next_hops(lab.internet, SERVICE))

        transfers = [Transfer(lab.clients, _SPEC, megabytes, idle_timeout_s, directory / "user.log")]
        return watch_failover(transfers, lambda: lab.route_to(2), find_site, 1.5, on_progress)


def _describe_services(site: int) -> dict[str, Any]:
    return {"download": {"protocol": "tcp", "listen": f"{SERVICE}:80", "backends": [f"10.{site}.0.21:80"]}}


def _start_static_gateways(lab: RoutedLab) -> None:
    for site in (1, 2):
        host = lab.add_gateway(site, 1).host
        host.run("nft", "-f", "-", text=_STATIC_RULES.format(service=SERVICE, site=site))
        host.run_ip_batch(f"route add blackhole {SERVICE} table {ANNOUNCED_ROUTES_TABLE} metric 1")
        lab.wait_for_route(lab.routers[site], SERVICE, f"10.{site}.1.11")
    lab.route_to(1)
