"""Tests rolling upgrades from a release to this version, one node at a time, under write load."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from rocinante.client import Client, FlowSelection
from rocinante.errors import EXIT_DATA, FailedPrecondition
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, LATEST_CLUSTER_VERSION
from rocinante.stick_tables import KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from rocinante.storage.directory import SEGMENTS_FORMAT
from tests.compatibility.released import CLUSTER_VERSIONS, defer_old_releases, extract_release
from tests.integration.node.helpers import FAST_TIMERS, ConcurrentWriters, make_leader, wait_log
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.link_data import make_flow
from tests.support.node_versions import restart_with_version, select_version

pytestmark = pytest.mark.slow

LARGE_VALUE = "v" * (FIRST_CLUSTER_VERSION.value_bytes_max + 1)
LONG_LEASE_ID = 1_000
"""ID of a lease that outlives the upgrade."""


def assert_rejects_sticks(cluster: Cluster, number: int) -> None:
    with (
        Client(cluster.endpoint(number), discover=False) as client,
        pytest.raises(FailedPrecondition, match="upgrade the remaining nodes"),
    ):
        client.sticks.put(StickTable("web", KeyType.INT, 4, 0, ()), [StickEntry(b"\0\0\0\1", b"")])


def add_user(cluster: Cluster, number: int) -> None:
    request = pb.AuthUserAddRequest(name="shop", password="secret")
    cluster.call(number, "/etcdserverpb.Auth/UserAdd", request, pb.AuthUserAddResponse)


def assert_rejects_users(cluster: Cluster, number: int) -> None:
    with pytest.raises(
        grpc.RpcError, match="users and roles only when all of its nodes run a version with this feature"
    ):
        add_user(cluster, number)


NEW_FEATURE_CHECKS = {1: assert_rejects_sticks, 2: assert_rejects_users}
"""The check to run after this many nodes are upgraded. Each runs only once, because a rejection takes seconds."""


@pytest.fixture(scope="module")
def release() -> Path:
    """Returns the last release that has a different data format."""
    return extract_release("0.1.0")


def grant_lease(cluster: Cluster, number: int, lease: int, ttl_s: int) -> None:
    """Grants a lease and attaches a key that is named after it."""
    request = pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
    cluster.call(number, "/etcdserverpb.Lease/LeaseGrant", request, pb.LeaseGrantResponse)
    put = pb.PutRequest(key=b"lease%d" % lease, lease=lease)
    cluster.call(number, "/etcdserverpb.KV/Put", put, pb.PutResponse)


def list_lease_ids(cluster: Cluster, number: int) -> set[int]:
    response = cluster.call(number, "/etcdserverpb.Lease/LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
    return {lease.ID for lease in response.leases}


@pytest.mark.parametrize("version", defer_old_releases(*CLUSTER_VERSIONS))
def test_rolling_upgrade_with_rollback_keeps_data(tmp_path: Path, version: str) -> None:
    """Each node writes flows, stick entries and leases while others run a different version. Rollback is possible until
    the last node is upgraded, which raises the cluster version."""
    old_release = extract_release(version)
    table = StickTable("web", KeyType.INT, 4, 0, ())
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS) as cluster:
        for number in (1, 2, 3):
            select_version(cluster, number, old_release)
        cluster.start()
        cluster.wait_cluster_version(CLUSTER_VERSIONS[version])
        written = 0
        grant_lease(cluster, 1, LONG_LEASE_ID, 3_600)
        with ConcurrentWriters(cluster, 3, prefix="roll") as writers:
            for number, release_dir in ((1, None), (2, None), (2, old_release), (2, None), (3, None)):
                assert cluster.status(3)["rules"] == CLUSTER_VERSIONS[version], "rollback must still be possible"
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
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        cluster.wait_until(lambda: list_lease_ids(cluster, 1) == {LONG_LEASE_ID}, "the short leases expire")
        cluster.wait_equal_digests()


def test_new_features_wait_for_last_upgraded_node(tmp_path: Path, release: Path) -> None:
    """Until the last node is upgraded, all nodes reject new features and their states stay equal."""
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster:
        for number in (1, 2, 3):
            select_version(cluster, number, release)
        cluster.start()
        cluster.wait_leader()
        for number in (1, 2, 3):
            with ConcurrentWriters(cluster, 3, prefix=f"roll{number}") as writers:
                writers.wait_more(10)
                restart_with_version(cluster, number, None)
                writers.wait_more(10)
            writers.check()  # also checks that the states are equal
            if number < 3:
                assert cluster.status(number)["rules"] == FIRST_CLUSTER_VERSION.number
                with pytest.raises(grpc.RpcError, match=f"at most {FIRST_CLUSTER_VERSION.value_bytes_max}"):
                    cluster.put(number, "large", LARGE_VALUE)
                NEW_FEATURE_CHECKS[number](cluster, number)
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        cluster.put(1, "large", LARGE_VALUE)
        add_user(cluster, 1)
        names = cluster.call(3, "/etcdserverpb.Auth/UserList", pb.AuthUserListRequest(), pb.AuthUserListResponse)
        assert names.users == ["shop"]
        cluster.wait_equal_digests()

        cluster.put(1, "key", "value")
        cluster.restart(1)
        cluster.wait_equal_digests()

        # A node that is downgraded rejects its newer data with a clear message and does not affect the other nodes.
        assert cluster.stop(2) == 0
        select_version(cluster, 2, release)
        cluster.nodes[2].expected_to_run = False
        cluster.start(2, wait=False)
        assert cluster.wait_exit(2) == EXIT_DATA
        wait_log(cluster, 2, f"is of data format {SEGMENTS_FORMAT}, this software knows 2: start the newer version")
        # After it is wiped, the other nodes reject it.
        cluster.wipe(2)
        cluster.start(2, wait=False)
        wait_log(cluster, 2, "is too old for cluster version")


def test_links_wait_until_cluster_is_fully_upgraded(tmp_path: Path, release: Path) -> None:
    """dc2 is fully upgraded, while dc1 has one node with link support and one without."""
    with Datacenters(tmp_path, nodes=2) as datacenters:
        mixed, upgraded = datacenters["dc1"], datacenters["dc2"]
        select_version(mixed, 2, release)
        datacenters.start()
        upgraded.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        datacenters.clients("dc2").flows.put([make_flow(number) for number in range(100)])
        make_leader(mixed, 1)
        mixed.wait_until(
            lambda: "version that supports links" in datacenters.links("dc1")["dc2"]["problem"],
            "dc1 reports why the link is waiting",
        )
        for number, node in mixed.nodes.items():
            with Client(node.endpoint, discover=False) as client:
                client.flows.put([make_flow(100 * number + offset) for offset in range(100)])
        assert mixed.status(1)["rules"] == FIRST_CLUSTER_VERSION.number
        assert datacenters.links("dc1")["dc2"]["state"] == "starting"
        upgraded.wait_until(
            lambda: datacenters.links("dc2")["dc1"]["state"] in ("down", "refused"),
            "dc1 does not serve the link to dc2",
        )
        mixed.wait_equal_digests()

        restart_with_version(mixed, 2, None)
        mixed.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        datacenters.wait_links()
        for name, other in (("dc1", "dc2"), ("dc2", "dc1")):
            datacenters.clients(name).flows.put(make_flow(999), until=f"applied:{other}")
        for name in datacenters:
            client = datacenters.clients(name)
            assert (count_flows(client, "dc1"), count_flows(client, "dc2")) == (201, 101)
            datacenters[name].wait_equal_digests()


def count_flows(client: Client, origin: str) -> int:
    return client.flows.count(FlowSelection(origin=origin)).flows
