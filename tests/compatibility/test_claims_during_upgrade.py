"""Tests conditional flow writes while a cluster is being upgraded from 0.4.0."""

from __future__ import annotations

from contextlib import closing

import pytest

from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.client import Client, RestClient
from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowRecord
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.compatibility.released import extract_release
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.node_versions import select_version

pytestmark = pytest.mark.slow

OLD, NEW = 1, 2
FLOW = "tcp 192.0.2.1:1000 > 198.51.100.7:443"
FIRST, SECOND = FlowRecord(FLOW, backend="10.0.0.1:80"), FlowRecord(FLOW, backend="10.0.0.2:80")


def test_put_if_absent_is_rejected_until_all_nodes_upgrade(tmp_path):
    with Cluster(tmp_path, nodes=2, timers=FAST_TIMERS) as cluster:
        select_version(cluster, OLD, extract_release("0.4.0"))
        cluster.start()
        cluster.wait_cluster_version(4)
        with Client(cluster.endpoint(NEW), discover=False) as client:
            client.flows.put(FIRST)
            with pytest.raises(FailedPrecondition, match="conditional and partial flow writes only when all"):
                client.flows.put(SECOND, if_absent=True)
            with (
                RestClient(cluster.url(OLD), discover=False) as rest,
                pytest.raises(InvalidArgument, match="if_absent"),
            ):
                rest.flows.put(SECOND, if_absent=True)
            with Client(cluster.endpoint(OLD), discover=False) as old:
                with pytest.raises(FailedPrecondition, match="Update"):
                    old.flows.put(SECOND, if_absent=True)
                with closing(SnifferCluster(old, 30.0)) as sniffer:
                    captured = FlowRecord("udp 192.0.2.1:1 > 192.0.2.2:2")
                    assert sniffer.submit([captured]).result(30).records == 1
            assert client.flows.get(captured) is not None
            assert client.flows.get(FLOW).backend == FIRST.backend

            cluster.stop(OLD)
            select_version(cluster, OLD, None)
            cluster.start(OLD)
            cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
            assert client.flows.put(SECOND, if_absent=True).backend == FIRST.backend
        cluster.wait_equal_digests()
