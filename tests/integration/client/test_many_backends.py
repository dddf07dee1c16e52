"""Tests the counts of a table with more distinct backends than a response lists."""

import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord, session_flow
from tests.integration.node.helpers import run_cli, send_rest
from tests.support.cluster import Cluster


@pytest.mark.slow
def test_counts_list_the_largest_groups_and_a_remainder(tmp_path):
    backends = [f"10.0.0.5:{port}" for port in (*range(1, 10_501), 10_500)]
    with Cluster(tmp_path, 1) as cluster, Client(cluster.endpoints()) as client:
        cluster.start()
        cluster.wait_leader()
        client.flows.put(
            [FlowRecord(session_flow("web", f"k{key}"), backend=item) for key, item in enumerate(backends)]
        )
        assert client.flows.count().flows == send_rest(cluster, 1, "GET", "/v1/flows/count").json["flows"] == 10_501
        remainder, largest, *others = client.flows.count(by_backend=True).counts
        assert (remainder.backend_name, remainder.flows) == ("(other)", 500)
        assert (largest.backend, largest.flows) == (backends[-1], 2)
        assert len(others) == 9_999
        assert "(other)" in run_cli("flow", "count", "--limit=2", "-c", cluster.endpoint(1)).stdout
        client.backends.set_state(backends[-1], "draining", service="web", force=True)
        (service,) = client.backends.list()
        assert [backend.sessions for backend in service.backends] == [2]
