"""Tests rolling upgrades from a release to this version, one node at a time, under write load."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from rocinante.client import Client, FlowSelection
from rocinante.errors import EXIT_DATA, FailedPrecondition
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.versions import FIRST, NEWEST
from rocinante.sticks import KeyType, StickTable
from rocinante.sticks.batch import StickEntry
from rocinante.storage.directory import SEGMENTS_FORMAT
from tests.compatibility.released import released
from tests.integration.node.helpers import FAST, Writers, lead, wait_log
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.link_data import flow
from tests.support.node_versions import use

LARGE = "v" * (FIRST.value_bytes_max + 1)
LONG = 1_000
"""ID of a lease that outlives the upgrade."""
RULES = {"0.2.0": 2, "0.3.0": 3, "0.4.0": 4}
"""Maps each release to the highest cluster version that it supports."""


def refuses_sticks(cluster: Cluster, number: int) -> None:
    with (
        Client(cluster.endpoint(number), discover=False) as client,
        pytest.raises(FailedPrecondition, match="upgrade the remaining nodes"),
    ):
        client.sticks.put(StickTable("web", KeyType.INT, 4, 0, ()), [StickEntry(b"\0\0\0\1", b"")])


def add_user(cluster: Cluster, number: int) -> None:
    request = pb.AuthUserAddRequest(name="shop", password="secret")
    cluster.call(number, "/etcdserverpb.Auth/UserAdd", request, pb.AuthUserAddResponse)


def refuses_users(cluster: Cluster, number: int) -> None:
    with pytest.raises(grpc.RpcError, match="users and roles only when all of its nodes run a version with this feature"):
        add_user(cluster, number)


NEW_IN_IT = {1: refuses_sticks, 2: refuses_users}
"""The check to run after this many nodes are upgraded. Each runs only once, because a rejection takes seconds."""


@pytest.fixture(scope="module")
def release() -> Path:
    """Returns the last release that has a different data format."""
    return released("0.1.0")


def grant(cluster: Cluster, number: int, lease: int, ttl_s: int) -> None:
    """Grants a lease and attaches a key that is named after it."""
    request = pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
    cluster.call(number, "/etcdserverpb.Lease/LeaseGrant", request, pb.LeaseGrantResponse)
    put = pb.PutRequest(key=b"lease%d" % lease, lease=lease)
    cluster.call(number, "/etcdserverpb.KV/Put", put, pb.PutResponse)


def leases(cluster: Cluster, number: int) -> set[int]:
    answer = cluster.call(number, "/etcdserverpb.Lease/LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
    return {each.ID for each in answer.leases}


@pytest.mark.parametrize("version", RULES)
def test_a_cluster_goes_from_a_release_to_this_version_and_back(tmp_path: Path, version: str) -> None:
    """Each node writes flows, stick entries and leases while others run a different version. Rollback is possible until
    the last node is upgraded, which raises the cluster version."""
    last = released(version)
    table = StickTable("web", KeyType.INT, 4, 0, ())
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST) as cluster:
        for number in (1, 2, 3):
            use(cluster, number, last)
        cluster.start()
        cluster.wait_rules(RULES[version])
        written = 0
        grant(cluster, 1, LONG, 3_600)
        with Writers(cluster, 3, prefix="roll") as writers:
            for number, place in ((1, None), (2, None), (2, last), (2, None), (3, None)):
                assert cluster.status(3)["rules"] == RULES[version], "rollback must still be possible"
                assert cluster.stop(number) == 0
                use(cluster, number, place)
                cluster.start(number)
                writers.wait_more(10)
                for member in (1, 2, 3):
                    written += 1
                    grant(cluster, member, written, 2)
                    with Client(cluster.endpoint(member), discover=False) as client:
                        client.flows.put(flow(written))
                        client.sticks.put(table, [StickEntry(written.to_bytes(4), b"")])
                        assert client.flows.count().flows == written
                        assert len(list(client.sticks.list("web"))) == written
        writers.check()  # also checks that the states are equal
        cluster.wait_rules(NEWEST.number)
        cluster.wait_until(lambda: leases(cluster, 1) == {LONG}, "the short leases expire")
        cluster.wait_equal_digests()


def test_a_half_upgraded_cluster_is_one_and_moves_on_when_the_last_node_has(tmp_path: Path, release: Path) -> None:
    """Until the last node is upgraded, all nodes reject new features and their states stay equal."""
    with Cluster(tmp_path, nodes=3, timers=FAST) as cluster:
        for number in (1, 2, 3):
            use(cluster, number, release)
        cluster.start()
        cluster.wait_leader()
        for number in (1, 2, 3):
            with Writers(cluster, 3, prefix=f"roll{number}") as writers:
                writers.wait_more(10)
                assert cluster.stop(number) == 0
                use(cluster, number, None)
                cluster.start(number)
                writers.wait_more(10)
            writers.check()  # also checks that the states are equal
            if number < 3:
                assert cluster.status(number)["rules"] == FIRST.number
                with pytest.raises(grpc.RpcError, match=f"at most {FIRST.value_bytes_max}"):
                    cluster.put(number, "large", LARGE)
                NEW_IN_IT[number](cluster, number)
        cluster.wait_rules(NEWEST.number)
        cluster.put(1, "large", LARGE)
        add_user(cluster, 1)
        names = cluster.call(3, "/etcdserverpb.Auth/UserList", pb.AuthUserListRequest(), pb.AuthUserListResponse)
        assert names.users == ["shop"]
        cluster.wait_equal_digests()

        cluster.put(1, "key", "value")
        cluster.restart(1)
        cluster.wait_equal_digests()

        # A node that is downgraded rejects its newer data with a clear message and does not affect the other nodes.
        assert cluster.stop(2) == 0
        use(cluster, 2, release)
        cluster.nodes[2].expected_to_run = False
        cluster.start(2, wait=False)
        assert cluster.wait_exit(2) == EXIT_DATA
        wait_log(cluster, 2, f"is of data format {SEGMENTS_FORMAT}, this software knows 2: start the newer version")
        # After it is wiped, the other nodes reject it.
        cluster.wipe(2)
        cluster.start(2, wait=False)
        wait_log(cluster, 2, "is too old for cluster version")


def test_links_of_a_half_upgraded_cluster_wait_and_its_nodes_stay_equal(tmp_path: Path, release: Path) -> None:
    """dc2 is fully upgraded, while dc1 has one node with link support and one without."""
    with Datacenters(tmp_path, nodes=2) as datacenters:
        home, there = datacenters["dc1"], datacenters["dc2"]
        use(home, 2, release)
        datacenters.start()
        there.wait_rules(NEWEST.number)
        datacenters.clients("dc2").flows.put([flow(number) for number in range(100)])
        lead(home, 1)
        home.wait_until(lambda: "version that supports links" in datacenters.links("dc1")["dc2"]["problem"], "dc1 reports why the link is waiting")
        for number, node in home.nodes.items():
            with Client(node.endpoint, discover=False) as client:
                client.flows.put([flow(100 * number + each) for each in range(100)])
        assert home.status(1)["rules"] == FIRST.number
        assert datacenters.links("dc1")["dc2"]["state"] == "starting"
        there.wait_until(lambda: datacenters.links("dc2")["dc1"]["state"] in ("down", "refused"), "dc1 does not serve the link to dc2")
        home.wait_equal_digests()

        assert home.stop(2) == 0
        use(home, 2, None)
        home.start(2)
        home.wait_rules(NEWEST.number)
        datacenters.wait_links()
        for name, other in (("dc1", "dc2"), ("dc2", "dc1")):
            datacenters.clients(name).flows.put(flow(999), until=f"applied:{other}")
        for name in datacenters:
            client = datacenters.clients(name)
            assert (count(client, "dc1"), count(client, "dc2")) == (201, 101)
            datacenters[name].wait_equal_digests()


def count(client: Client, origin: str) -> int:
    return client.flows.count(FlowSelection(origin=origin)).flows
