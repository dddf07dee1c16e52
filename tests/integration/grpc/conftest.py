from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from tests.integration.grpc.fixtures import lean, node, serve
from tests.integration.grpc.raw_client import Wire
from tests.support.etcd import EtcdProcess
from tests.support.local_node import LocalNode

__all__ = ["lean", "node", "serve"]


@pytest.fixture
def server(node: LocalNode, serve: Callable[[LocalNode], GrpcServer]) -> GrpcServer:
    return serve(node)


@pytest.fixture
def both(server: GrpcServer, tmp_path: Path) -> Iterator[list[Wire]]:
    """Raw gRPC clients of the server under test and of a real etcd, in that order."""
    etcd = EtcdProcess(tmp_path)
    wires = [Wire(f"127.0.0.1:{server.port}"), Wire(etcd.endpoint)]
    yield wires
    for wire in wires:
        wire.close()
    etcd.close()


@pytest.fixture
def wire(server: GrpcServer) -> Iterator[Wire]:
    made = Wire(f"127.0.0.1:{server.port}")
    yield made
    made.close()
