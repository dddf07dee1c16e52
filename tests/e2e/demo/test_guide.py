"""Tests the example in docs/balancer.md that needs several clusters. tests/integration/client/test_examples.py runs the
other examples."""

import runpy

import pytest

from rocinante.client import Client
from tests.integration.client.servers import in_process_cluster
from tests.support.doc_examples import EXAMPLES_DIRECTORY

pytestmark = pytest.mark.slow


def test_sharding_example_stores_each_flow_in_one_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    with in_process_cluster() as a, in_process_cluster() as b:
        monkeypatch.setenv("CLUSTER_A", a.endpoints[0])
        monkeypatch.setenv("CLUSTER_B", b.endpoints[0])
        cluster_of = runpy.run_path(str(EXAMPLES_DIRECTORY / "sharding.py"))["cluster_of"]
        stored = []
        for name, cluster in (("a", a), ("b", b)):
            with Client(cluster.endpoints) as client:
                flows = [entry.record.original for entry in client.flows.list()]
            assert {cluster_of(flow) for flow in flows} == {name}
            stored += flows
    assert len(set(stored)) == len(stored) == 20
