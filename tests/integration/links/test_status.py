"""Tests of the link status and readiness of real clusters, and of the operator's procedure when a datacenter is
lost."""

import http.client
from pathlib import Path

import pytest

from rocinante.client import FlowSelection
from tests.support.cluster import ADDRESS
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow


def get_readiness(datacenters: Datacenters, name: str, path: str = "/readyz?links") -> tuple[int, str]:
    connection = http.client.HTTPConnection(ADDRESS, datacenters[name].nodes[1].rest, timeout=30)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def test_datacenter_is_ready_after_sync_and_takes_over_failed_peer(
    tmp_path: Path,
) -> None:
    with Datacenters(tmp_path, nodes=1) as datacenters:
        dc1, dc2 = datacenters["dc1"], datacenters["dc2"]
        dc1.start()
        dc1.wait_leader()
        assert get_readiness(datacenters, "dc1", "/readyz")[0] == 200
        status, text = get_readiness(datacenters, "dc1")
        assert (status, "[-]link from dc2 failed: not all of its flows have been received" in text) == (503, True)
        dc2.start()
        datacenters.clients("dc2").flows.put([make_flow(number) for number in range(500)])
        dc1.wait_until(lambda: get_readiness(datacenters, "dc1")[0] == 200, "dc1 has synchronized with dc2")
        client = datacenters.clients("dc1")
        dc1.wait_until(lambda: len(list_origin_flows(client, "dc2")) == 500, "dc1 has the later writes of dc2")
        dc2.kill(1)
        dc1.wait_until(lambda: client.links()[0].state == "down", "dc2 is reported as down")
        assert get_readiness(datacenters, "dc1")[0] == 200, "dc1 must stay ready"
        assert client.control_link("dc2", "takeover").flows == 500
        assert client.flows.count(FlowSelection(origin="dc2")).flows == 500
        dc2.start(1)
        assert client.links()[0].state != "paused", "the link must resume automatically"
        datacenters.wait_links()
        assert client.flows.get(make_flow(7).original) is not None
        dc2_client = datacenters.clients("dc2")
        assert {entry.origin for entry in dc2_client.flows.list()} == {"dc2"}
        assert dc2_client.flows.count().flows == client.flows.count().flows == 500
