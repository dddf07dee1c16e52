"""Fixtures for the agent tests."""

from collections.abc import Iterator

import pytest

from rocinante.client import Client
from rocinante.server.api.grpc.server import GrpcServer
from tests.integration.agents.affinity.harness import Site
from tests.integration.agents.sniffer_process import FlowServer
from tests.support.local_node import LocalNode


@pytest.fixture
def flow_server() -> Iterator[FlowServer]:
    """Serves a flow table over gRPC from a single node without Raft, and provides a client to inspect it."""
    with LocalNode() as node:
        server = GrpcServer(node, host="127.0.0.1", port=0)
        server.start()
        server.set_serving(True)
        endpoint = f"127.0.0.1:{server.port}"
        with Client(endpoint, discover=False) as client:
            yield FlowServer(node, server, endpoint, client)
        server.stop(0.5)


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("site")) as site:  # a short path, for the Unix sockets
        yield site
