"""Tests that a new cluster has all features as soon as it accepts a request."""

from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord
from tests.integration.node.helpers import FAST_TIMERS, run_cli, send_rest
from tests.support.cluster import Cluster
from tests.support.link_data import WEB_TABLE, make_stick_entry
from tests.support.node_versions import NEXT_CLUSTER_VERSION, create_next_release, select_version

pytestmark = pytest.mark.slow


def test_new_cluster_accepts_leases_sticks_and_conditional_writes(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster, Client(cluster.endpoint(2)) as client:
        cluster.start()
        record = FlowRecord("tcp 192.0.2.1:1000 > 198.51.100.7:443", backend="10.0.0.1:80")
        assert client.flows.put(record, if_absent=True).applied
        client.sticks.put(WEB_TABLE, [make_stick_entry(1, "web1")])
        for command in ("kv put key value --ttl 60s", f"stick put {WEB_TABLE.name} 192.0.2.7 conn_cnt=2"):
            result = run_cli(*command.split(), "-c", cluster.endpoint(1))
            assert result.returncode == 0, result.stderr


def test_first_request_has_features_of_a_later_cluster_version(tmp_path: Path) -> None:
    release = create_next_release(tmp_path / "next")
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS) as cluster:
        for number in cluster.nodes:
            select_version(cluster, number, release)
        cluster.start()
        assert send_rest(cluster, 2, "POST", "/v1/admin/time", {}).status == 200
        assert cluster.status(2)["rules"] == NEXT_CLUSTER_VERSION
