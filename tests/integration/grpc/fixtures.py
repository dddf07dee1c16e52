"""Fixtures that serve a `LocalNode` over gRPC."""

from collections.abc import Callable, Iterator

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from tests.integration.grpc.transports import USE_GRPCIO
from tests.support.local_node import LocalNode


@pytest.fixture
def node() -> Iterator[LocalNode]:
    with LocalNode() as local_node:
        yield local_node


@pytest.fixture
def lean(request: pytest.FixtureRequest) -> bool:
    """Whether to use the built-in (lean) transport instead of grpcio. See `tests/integration/grpc/transports.py`."""
    is_lean: bool = getattr(request, "param", not USE_GRPCIO)
    return is_lean


@pytest.fixture
def serve(lean: bool) -> Iterator[Callable[[LocalNode], GrpcServer]]:
    """A function that starts a ready gRPC server for a node. The servers are stopped after the test."""
    servers: list[GrpcServer] = []

    def start(node: LocalNode, **options: object) -> GrpcServer:
        server = GrpcServer(node, host="127.0.0.1", port=0, **{"use_builtin_transport": lean, **options})  # type: ignore[arg-type]
        server.start()
        servers.append(server)
        server.set_serving(True)
        return server

    yield start
    for server in servers:
        server.stop(0.5)
