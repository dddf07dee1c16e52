"""Tests of the link status and readiness of real clusters, and of the operator's procedure when a datacenter is
lost."""

from __future__ import annotations

import http.client
from pathlib import Path

from rocinante.client import FlowSelection
from tests.support.cluster import ADDRESS
from tests.support.datacenters import Datacenters, table_of
from tests.support.link_data import flow


def readiness(datacenters: Datacenters, name: str, path: str = "/readyz?links") -> tuple[int, str]:
    connection = http.client.HTTPConnection(ADDRESS, datacenters[name].nodes[1].rest, timeout=30)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def test_a_datacenter_is_ready_with_the_flows_of_the_others_and_takes_them_over_when_one_is_lost(
    tmp_path: Path,
) -> None:
    with Datacenters(tmp_path, nodes=1) as datacenters:
        one, two = datacenters["dc1"], datacenters["dc2"]
        one.start()
        one.wait_leader()
        assert readiness(datacenters, "dc1", "/readyz")[0] == 200
        status, text = readiness(datacenters, "dc1")
        assert (status, "[-]link from dc2 failed: not all of its flows have been received" in text) == (503, True)
        two.start()
        datacenters.clients("dc2").flows.put([flow(number) for number in range(500)])
        one.wait_until(lambda: readiness(datacenters, "dc1")[0] == 200, "dc1 has synchronized with dc2")
        client = datacenters.clients("dc1")
        one.wait_until(lambda: len(table_of(client, "dc2")) == 500, "dc1 has the later writes of dc2")
        two.kill(1)
        one.wait_until(lambda: client.links()[0].state == "down", "dc2 is reported as down")
        assert readiness(datacenters, "dc1")[0] == 200, "dc1 must stay ready"
        assert client.control_link("dc2", "takeover").flows == 500
        assert client.flows.count(FlowSelection(origin="dc1")).flows == 500
        two.start(1)
        assert client.links()[0].state != "paused", "the link must resume automatically"
        datacenters.wait_links()
        assert client.flows.get(flow(7).original) is not None
        returned = datacenters.clients("dc2")
        two.wait_until(lambda: len(table_of(returned, "dc1")) == 500, "dc2 has its former flows from dc1")
        assert {entry.origin for entry in returned.flows.list()} == {"dc1"}
        assert returned.flows.count().flows == client.flows.count().flows == 500
