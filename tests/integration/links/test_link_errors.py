"""Tests that an incompatible datacenter is reported with an actionable error while the cluster keeps serving
requests."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from rocinante.client import Client
from rocinante.formats.datacenter_links import LinkState, LinkView
from tests.support.cluster import ADDRESS, Cluster

pytestmark = pytest.mark.slow


@pytest.fixture
def foreign_server_port() -> Iterator[int]:
    """The port of a gRPC server without the link service."""
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port(f"{ADDRESS}:0")
    server.start()
    yield port
    server.stop(None)


def test_incompatible_datacenters_report_actionable_errors(tmp_path: Path, foreign_server_port: int) -> None:
    other_cluster, same_name_cluster = (
        Cluster(tmp_path / "other", 1, name="other"),
        Cluster(tmp_path / "twin", 1, datacenter="dc1"),
    )
    ports = {"dc2": foreign_server_port, "dc3": other_cluster.nodes[1].grpc, "dc4": same_name_cluster.nodes[1].grpc}
    others = [{"name": name, "controllers": [{"address": ADDRESS, "port": port}]} for name, port in ports.items()]
    with other_cluster, same_name_cluster, Cluster(tmp_path / "own", 1, datacenters=others) as cluster:
        for site in (other_cluster, same_name_cluster, cluster):
            site.start()
            site.wait_leader()
        with Client(cluster.endpoints()) as client:
            views: dict[str, LinkView] = {}

            def all_links_rejected() -> bool:
                views.update({view.datacenter: view for view in client.links()})
                return all(view.state is LinkState.REFUSED for view in views.values())

            cluster.wait_until(all_links_rejected, "all links are rejected")
            assert (
                views["dc2"].problem
                == "the remote server is not a Rocinante node: correct its address under datacenters"
            )
            assert views["dc3"].problem.startswith("name: 'test' does not match the cluster name 'other'")
            assert views["dc4"].problem.startswith("datacenter: both datacenters are named 'dc1'")
            client.kv.put("k", b"v")
