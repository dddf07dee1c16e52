"""Tests of adding and removing datacenters at run time (SIGHUP). A datacenter that is down must not make a node
unready."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from rocinante.client import Client
from tests.integration.node.helpers import FAST, log_since, log_size, rest, wait_log
from tests.support.cluster import Cluster
from tests.support.datacenters import table_of
from tests.support.link_data import flow


def readiness(cluster: Cluster, number: int) -> tuple[int, str]:
    """Returns the HTTP status of `/readyz?links` and the response line about the link."""
    try:
        answer = rest(cluster, number, "GET", "/readyz?links")
    except OSError:
        return 0, ""
    lines = answer.body.decode().splitlines()
    return answer.status, next((line for line in lines if "link from" in line), "")


def reload(cluster: Cluster, **options: object) -> None:
    cluster.options |= options
    cluster.write_config(cluster.config)
    for number in cluster.running():
        offset = log_size(cluster, number)
        os.kill(cluster.pid(number), signal.SIGHUP)
        wait_log(cluster, number, "configuration reloaded: datacenters", offset)
        assert "require a restart" not in log_since(cluster, number, offset)


def named(cluster: Cluster, name: str) -> dict[str, object]:
    """Returns the configuration of a datacenter whose node is addressed by host name."""
    return {"name": name, "controllers": [{"address": "localhost", "port": cluster.nodes[1].grpc}]}


def test_a_datacenter_is_linked_and_unlinked_without_a_restart(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "dc1", 3, timers=FAST, datacenter="dc1") as home,
        Cluster(tmp_path / "dc2", 1, timers=FAST, datacenter="dc2") as there,
        Client(home.endpoints()) as client,
        Client(there.endpoints()) as other,
    ):
        home.start()
        home.wait_leader()
        client.flows.put([flow(number) for number in range(100)])
        reload(home, datacenters=[named(there, "dc2")])
        home.wait_until(lambda: "down for" in readiness(home, 1)[1], "dc2 is reported as down")
        assert readiness(home, 1)[0] == 200, "the node was ready before dc2 was added"
        home.kill(2)
        home.start(2)
        home.wait_until(lambda: readiness(home, 2)[0] == 200, "the restarted node adopts the readiness of its peers")
        assert readiness(home, 2)[1].startswith("[!]link from dc2 alarm: down for")
        there.options["datacenters"] = [named(home, "dc1")]
        there.write_config(there.config)
        there.start()
        other.flows.put([flow(number) for number in range(200, 250)])
        home.wait_until(lambda: len(table_of(client, "dc2")) == 50, "dc1 has the flows of dc2")
        there.wait_until(lambda: len(table_of(other, "dc1")) == 100, "dc2 has the flows of dc1")
        assert client.links()[0].endpoint.startswith("localhost:")
        reload(home, datacenters=[])
        assert client.links() == ()
        other.flows.put([flow(300)])
        there.wait_until(lambda: other.links()[0].out_state == "down", "dc2 has no subscriber any more")
        assert len(table_of(client, "dc2")) == 50, "replicated flows are kept"
        assert client.control_link("dc2", "forget").flows == 50
