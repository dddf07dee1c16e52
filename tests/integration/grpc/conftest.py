from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from tests.integration.grpc.raw_client import Wire
from tests.integration.grpc.transports import FALLBACK
from tests.support.etcd import EtcdProcess
from tests.support.local_node import LocalNode


@pytest.fixture
def node() -> Iterator[LocalNode]:
    with LocalNode() as made:
        yield made


@pytest.fixture
def lean(request: pytest.FixtureRequest) -> bool:
    """Which transport: see `tests/integration/grpc/transports.py`."""
    chosen: bool = getattr(request, "param", not FALLBACK)
    return chosen


@pytest.fixture
def serve(lean: bool) -> Iterator[Callable[[LocalNode], GrpcServer]]:
    """Start a server for a node, ready; it ends with the test."""
    servers: list[GrpcServer] = []

    def start(node: LocalNode, **options: object) -> GrpcServer:
        server = GrpcServer(node, host="127.0.0.1", port=0, **{"lean": lean, **options})  # type: ignore[arg-type]
        server.start()
        servers.append(server)
        server.set_serving(True)
        return server

    yield start
    for server in servers:
        server.stop(0.5)


@pytest.fixture
def server(node: LocalNode, serve: Callable[[LocalNode], GrpcServer]) -> GrpcServer:
    return serve(node)


@pytest.fixture
def both(server: GrpcServer, tmp_path: Path) -> Iterator[list[Wire]]:
    """This server, and a real etcd."""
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
