from collections.abc import Iterator

import pytest

from rocinante.client import Client
from rocinante.flows.session import SESSION_ZONE
from tests.support.cluster import Cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """A client of a cluster without flows."""
    with Client(cluster.endpoints()) as client:
        client.flows.delete_where(everything=True)
        client.flows.delete_where(zone=SESSION_ZONE)  # the agents of earlier tests would count as silent observers
        yield client


@pytest.fixture
def own_client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of a new cluster. In the shared one, the killed agents of earlier tests block drains for 35 s."""
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints()) as client:
            yield client
