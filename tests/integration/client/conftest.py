from collections.abc import Iterator

import pytest

from rocinante.client import Client, RestClient
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster, in_process_cluster


@pytest.fixture
def single_node() -> Iterator[InProcessCluster]:
    with in_process_cluster() as cluster:
        yield cluster


@pytest.fixture
def three_nodes() -> Iterator[InProcessCluster]:
    with in_process_cluster(3) as cluster:
        yield cluster


@pytest.fixture
def client(single_node: InProcessCluster) -> Iterator[Client]:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.fixture
def rest_cluster() -> Iterator[InProcessCluster]:
    with in_process_cluster(2, rest=True) as cluster:
        yield cluster


@pytest.fixture
def rest(rest_cluster: InProcessCluster) -> Iterator[RestClient]:
    with RestClient(rest_cluster.urls[0], timeout_s=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.fixture
def other(single_node: InProcessCluster) -> Iterator[Client]:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        yield client
