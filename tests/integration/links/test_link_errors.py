"""Tests that an incompatible datacenter is reported with an actionable error while the cluster keeps serving
requests."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from rocinante.client import Client
from rocinante.formats.links import LinkState, LinkView
from tests.support.cluster import ADDRESS, Cluster


@pytest.fixture
def stranger() -> Iterator[int]:
    """The port of a gRPC server without the link service, like a node of an older version."""
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port(f"{ADDRESS}:0")
    server.start()
    yield port
    server.stop(None)


def test_who_cannot_be_linked_is_shown_with_what_to_do(tmp_path: Path, stranger: int) -> None:
    other, twin = Cluster(tmp_path / "other", 1, name="other"), Cluster(tmp_path / "twin", 1, datacenter="dc1")
    ports = {"dc2": stranger, "dc3": other.nodes[1].grpc, "dc4": twin.nodes[1].grpc}
    others = [{"name": name, "controllers": [{"address": ADDRESS, "port": port}]} for name, port in ports.items()]
    with other, twin, Cluster(tmp_path / "own", 1, datacenters=others) as cluster:
        for each in (other, twin, cluster):
            each.start()
            each.wait_leader()
        with Client(cluster.endpoints()) as client:
            seen: dict[str, LinkView] = {}

            def all_are_refused() -> bool:
                seen.update({view.datacenter: view for view in client.links()})
                return all(view.state is LinkState.REFUSED for view in seen.values())

            cluster.wait_until(all_are_refused, "all links are rejected")
            assert seen["dc2"].problem == "the remote node runs a version that does not support links: upgrade it"
            assert seen["dc3"].problem.startswith("name: 'test' does not match the cluster name 'other'")
            assert seen["dc4"].problem.startswith("datacenter: both datacenters are named 'dc1'")
            client.kv.put("k", b"v")
