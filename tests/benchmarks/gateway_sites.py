"""Two routed datacenters for the steady-state benchmark. The load passes through the two ECMP gateways of dc1."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from typing import Final

import psutil

from tests.benchmarks.gateway_deployment import LOAD_SCRIPT, Deployment, describe_load_services, find_node_process
from tests.e2e.layer4.routed_lab import CLIENT_PREFIX, RoutedLab
from tests.e2e.layer4.sites import SERVICE, Gateway

SOURCES: Final = [f"{CLIENT_PREFIX}{number}" for number in range(100, 132)]
_ENTRIES_PER_BACKEND: Final = 30_000
"""Stays below the 50,000 ports of a return address even if one gateway gets all flows."""


class SitesLab(RoutedLab):
    """Runs the nodes and the agents from the source tree `tree`, with enough backends for a table of `entries`."""

    def __init__(self, directory: Path, tree: Path, options: Sequence[str], entries: float) -> None:
        super().__init__(directory)
        self._tree = tree
        self._options = options
        self._backend_count = max(2, math.ceil(entries / _ENTRIES_PER_BACKEND))

    def build(self) -> None:
        with chdir(self._tree):
            super().build()

    def start_rocinante(self, gateway: Gateway) -> None:
        gateway.options += self._options
        with chdir(self._tree):
            super().start_rocinante(gateway)

    def deploy(self) -> Deployment:
        self.clients.run_ip_batch(*(f"address add {source}/24 dev eth0" for source in SOURCES))
        backends = {site: self._start_backends(site) for site in self.nodes}
        self.start_gateways(
            lambda site: {
                name: service | {"balance": "connection"}
                for name, service in describe_load_services(SERVICE, backends[site]).items()
            }
        )
        pids = {gateway.host.name: gateway.agent.pid for gateway in self.gateways}
        pids |= {name.replace("gateway", "announce"): process.pid for name, process in self.announcers.items()}
        nodes = {f"node{site}": find_node_process(node.host) for site, node in self.nodes.items()}
        return Deployment(
            directory=self.directory,
            clients=self.clients,
            sources=SOURCES,
            service=SERVICE,
            gateways=[gateway.host for gateway in self.gateways],
            processes=nodes | {name: psutil.Process(pid) for name, pid in pids.items()},
            fail_over=self.fail_over,
            count_wan_bytes=self.count_wan_bytes,
        )

    def _start_backends(self, site: int) -> list[str]:
        """Starts one server with the addresses of all backends of a site, and returns them."""
        first, *others = addresses = [f"10.{site}.0.{21 + number}" for number in range(self._backend_count)]
        host = self._add_host(f"backends{site}", f"back{site}", first)
        host.run_ip_batch(*(f"address add {address}/24 dev eth0" for address in others))
        host.start_python(*LOAD_SCRIPT, "serve", *addresses, log=self.directory / "server.log")
        return addresses

    def count_wan_bytes(self) -> int:
        (link,) = json.loads(self.routers[1].run("ip", "-json", "-statistics", "link", "show", "wan0"))
        return int(link["stats64"]["rx"]["bytes"] + link["stats64"]["tx"]["bytes"])

    def fail_over(self) -> None:
        """Powers off both gateways of dc1, so that every flow depends on the copy that has crossed the WAN."""
        for gateway in self.gateways[:-1]:
            self.power_off(gateway)
        self.route_to(2)
