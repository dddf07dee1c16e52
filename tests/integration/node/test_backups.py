"""Tests that a node sends no backup through any API unless it can confirm that it has all acknowledged writes."""

from collections.abc import Iterator
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import grpc
import pytest

from rocinante.client import Client
from rocinante.errors import Unavailable
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def minority(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yields a cluster of two nodes, of which only the first still runs."""
    timers = FAST_TIMERS | {"requestTimeoutMs": 1000}
    with Cluster(tmp_path_factory.mktemp("minority"), 2, timers=timers) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.kill(2)
        yield cluster


def test_grpc_backup_needs_a_leader(minority: Cluster) -> None:
    with Client(minority.endpoint(1)) as client, pytest.raises(Unavailable, match="leader"):
        list(client.admin.save())


def test_rest_backup_needs_a_leader(minority: Cluster) -> None:
    with pytest.raises(HTTPError, match="503"):
        build_opener(ProxyHandler({})).open(f"{minority.url(1)}/v1/snapshot")


def test_etcd_snapshot_needs_a_leader(minority: Cluster) -> None:
    with grpc.insecure_channel(minority.endpoint(1)) as channel, pytest.raises(grpc.RpcError) as failure:
        list(channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")(b"", timeout=3600))
    assert failure.value.code() is grpc.StatusCode.UNAVAILABLE
