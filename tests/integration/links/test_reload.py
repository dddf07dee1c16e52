"""Tests of changing the datacenters and the shared keys at run time (SIGHUP). A datacenter that is down must not make a
node unready."""

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.node.helpers import FAST_TIMERS, log_since, log_size, send_rest, wait_log
from tests.support.cluster import Cluster
from tests.support.datacenters import list_origin_flows
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow


def get_readiness(cluster: Cluster, number: int) -> tuple[int, str]:
    """Returns the HTTP status of `/readyz?links` and the response line about the link."""
    try:
        response = send_rest(cluster, number, "GET", "/readyz?links")
    except OSError:
        return 0, ""
    lines = response.body.decode().splitlines()
    return response.status, next((line for line in lines if "link from" in line), "")


def reload_config(cluster: Cluster, **options: object) -> None:
    cluster.options |= options
    cluster.write_config(cluster.config)
    for number in cluster.running():
        offset = log_size(cluster, number)
        os.kill(cluster.pid(number), signal.SIGHUP)
        wait_log(cluster, number, f"configuration reloaded: {next(iter(options))}", offset)
        assert "require a restart" not in log_since(cluster, number, offset)


def datacenter_by_host_name(cluster: Cluster, name: str) -> dict[str, object]:
    """Returns the configuration of a datacenter whose node is addressed by host name."""
    return {"name": name, "controllers": [{"address": "localhost", "port": cluster.nodes[1].grpc}]}


def test_reload_adds_and_removes_datacenter(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "dc1", 3, timers=FAST_TIMERS, datacenter="dc1") as dc1,
        Cluster(tmp_path / "dc2", 1, timers=FAST_TIMERS, datacenter="dc2") as dc2,
        Client(dc1.endpoints()) as dc1_client,
        Client(dc2.endpoints()) as dc2_client,
    ):
        dc1.start()
        dc1.wait_leader()
        dc1_client.flows.put([make_flow(number) for number in range(100)])
        reload_config(dc1, datacenters=[datacenter_by_host_name(dc2, "dc2")])
        dc1.wait_until(lambda: "down for" in get_readiness(dc1, 1)[1], "dc2 is reported as down")
        assert get_readiness(dc1, 1)[0] == 200, "the node was ready before dc2 was added"
        dc1.kill(2)
        dc1.start(2)
        dc1.wait_until(lambda: get_readiness(dc1, 2)[0] == 200, "the restarted node adopts the readiness of its peers")
        assert get_readiness(dc1, 2)[1].startswith("[!]link from dc2 alarm: down for")
        dc2.options["datacenters"] = [datacenter_by_host_name(dc1, "dc1")]
        dc2.write_config(dc2.config)
        dc2.start()
        dc2_client.flows.put([make_flow(number) for number in range(200, 250)])
        dc1.wait_until(lambda: len(list_origin_flows(dc1_client, "dc2")) == 50, "dc1 has the flows of dc2")
        dc2.wait_until(lambda: len(list_origin_flows(dc2_client, "dc1")) == 100, "dc2 has the flows of dc1")
        assert dc1_client.links()[0].endpoint.startswith("localhost:")
        reload_config(dc1, datacenters=[])
        assert dc1_client.links() == ()
        dc2_client.flows.put([make_flow(300)])
        dc2.wait_until(lambda: dc2_client.links()[0].out_state == "down", "dc2 has no subscriber any more")
        assert len(list_origin_flows(dc1_client, "dc2")) == 50, "replicated flows are kept"
        assert dc1_client.control_link("dc2", "forget").flows == 50


def test_reload_shares_new_key_prefixes_over_a_live_link(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "dc1", 1, timers=FAST_TIMERS, datacenter="dc1") as dc1,
        Cluster(tmp_path / "dc2", 1, timers=FAST_TIMERS, datacenter="dc2") as dc2,
        Client(dc1.endpoints()) as dc1_client,
        Client(dc2.endpoints()) as dc2_client,
    ):
        clients = {"dc1": dc1_client, "dc2": dc2_client}
        for cluster, remote, name in ((dc1, dc2, "dc2"), (dc2, dc1, "dc1")):
            cluster.options["datacenters"] = [datacenter_by_host_name(remote, name)]
            cluster.write_config(cluster.config)
            cluster.start()
        for name, client in clients.items():
            client.kv.put(f"config/{name}", "earlier")
            client.kv.put(f"orders/{name}", "earlier")

        def are_links_live() -> bool:
            return all(client.links()[0].state == "live" for client in clients.values())

        def is_shared(prefix: str) -> bool:
            return all(client.kv.get(prefix + name) for client in clients.values() for name in clients)

        for prefixes in (["config/"], ["config/", "orders/"]):
            dc1.wait_until(are_links_live, "both links are live")
            assert not is_shared(prefixes[-1])
            reload_config(dc1, links={"keys": prefixes})
            dc1.wait_until(lambda: dc1_client.links()[0].keys_apart, "dc1 reports that only it lists the prefix")
            reload_config(dc2, links={"keys": prefixes})
            dc1.wait_until(partial(is_shared, prefixes[-1]), "both datacenters have each other's keys")
            dc1.wait_until(lambda: not dc1_client.links()[0].keys_apart, "dc1 no longer reports a difference")
