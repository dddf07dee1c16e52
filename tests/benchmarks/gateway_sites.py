"""Two routed datacenters for the steady-state benchmark. The load passes through the two ECMP gateways of dc1."""

import json
import math
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from tests.benchmarks.gateway_deployment import LOAD_SCRIPT, Deployment, describe_load_services
from tests.e2e.layer4.routed_lab import CLIENT_PREFIX, RoutedLab
from tests.e2e.layer4.sites import SERVICE

SOURCES: Final = [f"{CLIENT_PREFIX}{number}" for number in range(100, 132)]
_ENTRIES_PER_BACKEND: Final = 30_000
"""Stays below the 50,000 ports of a return address even if one gateway gets all flows."""


@contextmanager
def deploy_sites(tree: Path, options: Sequence[str], entries: float) -> Iterator[Deployment]:
    """Runs the nodes and the agents from the source tree `tree`, with enough backends for a table of `entries`."""
    backend_count = max(2, math.ceil(entries / _ENTRIES_PER_BACKEND))
    with tempfile.TemporaryDirectory() as directory, RoutedLab(Path(directory), software={1: tree, 2: tree}) as lab:
        lab.clients.run_ip_batch(*(f"address add {source}/24 dev eth0" for source in SOURCES))
        backends = {site: _start_backends(lab, site, backend_count) for site in lab.nodes}
        lab.start_gateways(
            lambda site: {
                name: service | {"balance": "connection"}
                for name, service in describe_load_services(SERVICE, backends[site]).items()
            },
            options=options,
        )
        for gateway in lab.gateways:  # the lab disables the counters for another tree
            gateway.set_sysctls("net.netfilter.nf_conntrack_acct = 1")
        pids = {f"node{site}": node.pid for site, node in lab.nodes.items()}
        pids |= {gateway.host.name: gateway.agent.pid for gateway in lab.gateways}
        pids |= {name.replace("gateway", "announce"): process.pid for name, process in lab.announcers.items()}
        yield Deployment(
            directory=lab.directory,
            clients=lab.clients,
            sources=SOURCES,
            service=SERVICE,
            gateways=[gateway.host for gateway in lab.gateways],
            processes={name: psutil.Process(pid) for name, pid in pids.items()},
            fail_over=partial(_fail_over, lab),
            count_wan_bytes=partial(_count_wan_bytes, lab),
        )


def _start_backends(lab: RoutedLab, site: int, count: int) -> list[str]:
    """Starts one server with the addresses of all backends of a site, and returns them."""
    first, *others = addresses = [f"10.{site}.0.{21 + number}" for number in range(count)]
    host = lab.add_host(f"backends{site}", f"back{site}", first)
    host.run_ip_batch(*(f"address add {address}/24 dev eth0" for address in others))
    host.start_python(*LOAD_SCRIPT, "serve", *addresses, log=lab.directory / "server.log")
    return addresses


def _count_wan_bytes(lab: RoutedLab) -> int:
    (link,) = json.loads(lab.routers[1].run("ip", "-json", "-statistics", "link", "show", "wan0"))
    return int(link["stats64"]["rx"]["bytes"] + link["stats64"]["tx"]["bytes"])


def _fail_over(lab: RoutedLab) -> None:
    """Powers off both gateways of dc1, so that every flow depends on the copy that has crossed the WAN."""
    for gateway in lab.gateways[:-1]:
        lab.power_off(gateway)
    lab.route_to(2)
