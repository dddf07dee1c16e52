from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from tests.integration.grpc.fixtures import lean, node, serve
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.transports import USE_GRPCIO
from tests.support.etcd import EtcdProcess
from tests.support.local_node import LocalNode

__all__ = ["lean", "node", "serve"]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leaves out of a run on grpcio the tests of this directory that the selected transport does not affect."""
    if USE_GRPCIO:
        local = (item for item in items if item.path.parent == Path(__file__).parent)
        unaffected = {item for item in local if not _follows_selected_transport(item)}
        config.hook.pytest_deselected(items=list(unaffected))
        items[:] = [item for item in items if item not in unaffected]


def _follows_selected_transport(item: pytest.Item) -> bool:
    has_own_transport = hasattr(item, "callspec") and "lean" in item.callspec.params
    return "lean" in getattr(item, "fixturenames", ()) and not has_own_transport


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
