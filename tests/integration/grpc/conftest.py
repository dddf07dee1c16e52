from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from tests.integration.grpc.fixtures import lean, node, serve
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.support.etcd import EtcdProcess
from tests.support.local_node import LocalNode

__all__ = ["lean", "node", "serve"]


@pytest.fixture
def server(node: LocalNode, serve: Callable[[LocalNode], GrpcServer]) -> GrpcServer:
    return serve(node)


@pytest.fixture
def both_clients(server: GrpcServer, tmp_path: Path) -> Iterator[list[RawGrpcClient]]:
    """Raw gRPC clients of the server under test and of a real etcd, in that order."""
    etcd = EtcdProcess(tmp_path)
    clients = [RawGrpcClient(f"127.0.0.1:{server.port}"), RawGrpcClient(etcd.endpoint)]
    yield clients
    for grpc_client in clients:
        grpc_client.close()
    etcd.close()


@pytest.fixture
def grpc_client(server: GrpcServer) -> Iterator[RawGrpcClient]:
    client = RawGrpcClient(f"127.0.0.1:{server.port}")
    yield client
    client.close()
