"""The demo's scenarios with two routed datacenters. They produce no output, so that tests can run them too.

A download comes from a backend in dc1. That datacenter then loses its uplink or is evacuated, and BGP moves the service
to dc2."""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from rocinante.agents.gateway.constants import ANNOUNCED_ROUTES_TABLE
from tests.e2e.demo import transfer
from tests.e2e.demo.scenes import FailoverResult, Transfer, TransferSpec, watch_failover
from tests.e2e.layer4.routed_lab import RoutedLab
from tests.e2e.layer4.sites import SERVICE, TIMEOUT_S, drop_packets, pass_packets

_SPEC: Final = TransferSpec("TCP", SERVICE, "80")
_EVACUATION_MB: Final = 6.5
"""The download lasts about 19 s, and so outlasts the command also on a busy machine."""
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
        _start_servers(lab)
        if has_agents:
            lab.start_gateways(_describe_services)
        else:
            _start_static_gateways(lab)
        transfers = [Transfer(lab.clients, _SPEC, megabytes, idle_timeout_s, directory / "user.log")]
        return watch_failover(transfers, lambda: lab.route_to(2), partial(_find_site, lab), 1.5, on_progress)


@contextmanager
def open_evacuation_lab(directory: Path) -> Iterator[RoutedLab]:
    directory.mkdir(exist_ok=True)
    with RoutedLab(directory) as lab:
        _start_servers(lab)
        lab.start_gateways(_describe_services)
        yield lab


def run_evacuation(
    lab: RoutedLab, *, has_filter: bool, on_progress: Callable[[FailoverResult], None] = lambda _: None
) -> tuple[FailoverResult, Any]:
    """Evacuates dc1 during a download, and also returns the command's JSON. `has_filter` plants a fault that no report
    shows: dc2's uplink drops the service's responses."""
    commands: list[subprocess.Popen[bytes]] = []

    def evacuate() -> None:
        arguments = ("-m", "rocinante", "-c", lab.nodes[1].endpoint, "-o", "json", "failover", "evacuate", "dc1")
        commands.append(lab.nodes[1].host.start_python(*arguments, log=lab.directory / "commands.log", pipe=True))

    if has_filter:
        drop_packets(lab.routers[2], "uplink", leaving=f"ip saddr {SERVICE}")
    transfers = [Transfer(lab.clients, _SPEC, _EVACUATION_MB, TIMEOUT_S, lab.directory / "user.log")]
    result = watch_failover(transfers, evacuate, partial(_find_site, lab), 0.5, on_progress)
    move = json.loads(commands[0].communicate(timeout=TIMEOUT_S)[0])
    if has_filter:
        pass_packets(lab.routers[2], "uplink")
    return result, move


def _start_servers(lab: RoutedLab) -> None:
    lab.add_backends()
    for address in ("10.1.0.21", "10.2.0.21"):
        command = ("-I", "-S", transfer.__file__, "serve", address, _SPEC.port)
        lab.backends[address].start_python(*command, log=lab.directory / "server.log")


def _find_site(lab: RoutedLab) -> str:
    """dc1's router can pass the clients' packets on over the WAN."""
    hops = lab.list_next_hops(lab.internet, SERVICE)
    is_passed_on = hops and "10.9.9.2" in lab.list_next_hops(lab.routers[1], SERVICE)
    return "in dc2" if is_passed_on else "".join(f"in dc{hop.split('.')[1]}" for hop in hops)


def _describe_services(site: int) -> dict[str, Any]:
    return {"download": {"protocol": "tcp", "listen": f"{SERVICE}:80", "backends": [f"10.{site}.0.21:80"]}}


def _start_static_gateways(lab: RoutedLab) -> None:
    for site in (1, 2):
        host = lab.add_gateway(site, 1).host
        host.run("nft", "-f", "-", text=_STATIC_RULES.format(service=SERVICE, site=site))
        host.run_ip_batch(f"route add blackhole {SERVICE} table {ANNOUNCED_ROUTES_TABLE} metric 1")
        lab.wait_for_route(lab.routers[site], SERVICE, f"10.{site}.1.11")
    lab.route_to(1)
