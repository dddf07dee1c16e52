"""Three datacenters on a lossy network lose and recover one site: `python -m tests.integration.links.lossy_sites
DIRECTORY`.

Each site has its own network namespace. The bridge of tests/faults delays and drops IP packets between them, so the
kernel's TCP retransmits. The scenario needs its own process because it moves into the clients' namespace.
"""

import signal
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

from rocinante.client import Client
from tests.faults.cluster import GRPC_PORT, REST_PORT
from tests.faults.namespaces import NetworkLab, node_address
from tests.faults.network import Network, links_among, links_between
from tests.faults.relay import JITTER
from tests.integration.links.sites import (
    TIMERS,
    flow_versions,
    get_health_summary,
    make_records,
    make_tuples,
    start_cluster,
    visible_flows,
    wait_equal,
    wait_flows,
)
from tests.support.cluster import Cluster, NodeProcess
from tests.support.link_data import make_flow

HOSTS: Final = {"dc1": 1, "dc2": 2, "dc3": 3}
ROUND_TRIP_MS: Final = 80
LOSS_PERCENT: Final = 1


class NamespacedDatacenter(Cluster):
    """A datacenter of one node in its own network namespace."""

    def __init__(self, lab: NetworkLab, directory: Path, name: str) -> None:
        self._lab, self._host = lab, HOSTS[name]
        others = [
            {"name": other, "controllers": [{"address": node_address(host), "port": GRPC_PORT}]}
            for other, host in HOSTS.items()
            if other != name
        ]
        super().__init__(directory / name, 1, datacenter=name, datacenters=others, timers=TIMERS)

    def allocate_node(self, number: int) -> NodeProcess:
        self._lab.add_node(self._host)
        node = NodeProcess(number, self.directory, GRPC_PORT, REST_PORT, node_address(self._host))
        node.network = self._lab.namespace_path(self._host)
        return node

    def links(self) -> list[dict[str, Any]]:
        response: Any = self.nodes[1].get("/v1/links")
        return [] if response is None else list(response["links"])


def wait_links_live(sites: dict[str, NamespacedDatacenter]) -> None:
    def link_states() -> list[tuple[str, str]]:
        return [(link["state"], link["outState"]) for site in sites.values() for link in site.links()]

    wait_equal(link_states, [("live", "live")] * 6, "states of all links")


def run_failover_scenario(sites: dict[str, NamespacedDatacenter], clients: dict[str, Client], network: Network) -> None:
    """Destroys dc1 and its disk, moves its connections to the other sites, and then restarts it."""
    dc1, dc2, dc3 = clients.values()
    wait_links_live(sites)
    flows = flow_versions(range(3_000))
    for first, client in zip((0, 1_000, 2_000), clients.values(), strict=True):
        client.flows.put(make_records(flow_versions(range(first, first + 1_000))))
    wait_flows(clients, flows)
    started_s = time.monotonic()
    dc1.flows.put(make_flow(0), until="applied:dc2")
    assert time.monotonic() - started_s >= ROUND_TRIP_MS / 1000 * (1 - JITTER), "the link is not delayed"

    # Only dc2 receives the last writes of dc1. Then dc1 disappears without closing its connections.
    network.cut(links_between([1], [3]))
    dc1.flows.delete(make_tuples(range(100)))
    dc1.flows.put(make_records(flow_versions(range(3_000, 3_200))), until="applied:dc2")
    network.cut(links_between([1], [2]))
    sites["dc1"].kill(1)
    sites["dc1"].wipe(1)
    flows = flow_versions(range(100, 3_200))
    assert visible_flows(dc2) == flows

    dc2.flows.put(make_records(flow_versions(range(100, 600), 2)), until="applied:dc3")
    assert dc3.flows.delete(make_tuples(range(600, 700))).deleted == 100
    dc3.flows.put(make_records(flow_versions(range(700, 900), 3)), until="applied:dc2")
    flows = flow_versions(range(100, 600), 2) | flow_versions(range(700, 900), 3) | flow_versions(range(900, 3_200))
    wait_flows({"dc2": dc2}, flows)

    network.restore_links()
    start_cluster(sites["dc1"])
    wait_flows(clients, flows)
    wait_links_live(sites)
    dc1.flows.put(make_records(flow_versions(range(100, 200), 4)), until="applied:dc3")
    wait_flows(clients, flows | flow_versions(range(100, 200), 4))
    for name, site in sites.items():
        wait_equal(lambda site=site: get_health_summary(site).partition(":")[0], "Healthy", f"status of {name}")


def main(directory: Path) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with NetworkLab() as lab, ExitStack() as stack:
        sites = {name: stack.enter_context(NamespacedDatacenter(lab, directory, name)) for name in HOSTS}
        network = stack.enter_context(closing(Network(lab)))
        network.delay(links_among(HOSTS.values()), ROUND_TRIP_MS // 2, ROUND_TRIP_MS // 2, seed="1")
        network.add_loss(links_among(HOSTS.values()), LOSS_PERCENT)
        for site in sites.values():
            site.start(wait=False)
        for site in sites.values():
            site.wait_leader()
        clients = {name: stack.enter_context(Client(site.endpoints())) for name, site in sites.items()}
        run_failover_scenario(sites, clients, network)
        print(f"{network.heal()} packets were delayed or dropped")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
