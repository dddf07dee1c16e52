"""Tests a rolling upgrade from the previous release to this version, one node at a time, under write load."""

from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION
from rocinante.stick_tables import KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.integration.node.helpers import FAST_TIMERS, ConcurrentWriters
from tests.support.cluster import Cluster
from tests.support.link_data import make_flow
from tests.support.node_versions import finalize_upgrade, restart_with_version, select_version

pytestmark = pytest.mark.slow

LONG_LEASE_ID = 1_000
"""ID of a lease that outlives the upgrade."""


def grant_lease(cluster: Cluster, number: int, lease: int, ttl_s: int) -> None:
    """Grants a lease and attaches a key that is named after it."""
    request = pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
    cluster.call(number, "/etcdserverpb.Lease/LeaseGrant", request, pb.LeaseGrantResponse)
    put = pb.PutRequest(key=b"lease%d" % lease, lease=lease)
    cluster.call(number, "/etcdserverpb.KV/Put", put, pb.PutResponse)


def list_lease_ids(cluster: Cluster, number: int) -> set[int]:
    response = cluster.call(number, "/etcdserverpb.Lease/LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
    return {lease.ID for lease in response.leases}


def test_rolling_upgrade_with_rollback_keeps_data(tmp_path: Path) -> None:
    """Each node writes flows, stick entries and leases while others run a different version."""
    old_release = extract_release(PREVIOUS_RELEASE)
    table = StickTable("web", KeyType.INT, 4, 0, ())
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS) as cluster:
        for number in (1, 2, 3):
            select_version(cluster, number, old_release)
        cluster.start()
        cluster.wait_cluster_version(OLDEST_SERVED_VERSION.number)
        written = 0
        grant_lease(cluster, 1, LONG_LEASE_ID, 3_600)
        with ConcurrentWriters(cluster, 3, prefix="roll") as writers:
            for number, release_dir in ((1, None), (2, None), (2, old_release), (2, None), (3, None)):
                restart_with_version(cluster, number, release_dir)
                writers.wait_more(10)
                for member in (1, 2, 3):
                    written += 1
                    grant_lease(cluster, member, written, 2)
                    with Client(cluster.endpoint(member), discover=False) as client:
                        client.flows.put(make_flow(written))
                        client.sticks.put(table, [StickEntry(written.to_bytes(4), b"")])
                        assert client.flows.count().flows == written
                        assert len(list(client.sticks.list("web"))) == written
        writers.check()  # also checks that the states are equal
        finalize_upgrade(cluster)
        cluster.wait_until(lambda: list_lease_ids(cluster, 1) == {LONG_LEASE_ID}, "the short leases expire")
        cluster.wait_equal_digests()
