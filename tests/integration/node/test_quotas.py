"""Tests the state quotas: an alarm is raised near the limit, deletes still work at the limit, and old revisions are
compacted automatically."""

from pathlib import Path

import grpc
import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.pb.etcd import rpc_pb2
from tests.integration.node.helpers import expect_flows_rejected, get_alarms
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

MIB = 1024 * 1024


def make_flow(number: int) -> FlowRecord:
    source = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}:1024"
    return FlowRecord(FlowTuple.from_text("udp", source, "192.0.2.1:53"))


def list_etcd_alarms(cluster: Cluster, node: int) -> list[int]:
    response = cluster.call(node, "/etcdserverpb.Maintenance/Alarm", rpc_pb2.AlarmRequest(), rpc_pb2.AlarmResponse)
    return [member.alarm for member in response.alarms]


def test_full_key_store_rejects_puts_accepts_deletes(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, limits={"keyBytes": MIB}, storage={"keepRevisions": 0}) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            for number in range(2):
                client.kv.put(f"big/{number}", b"x" * 500_000)
            cluster.wait_until(
                lambda: "little room for more keys" in get_alarms(cluster, 1), "the nearly-full alarm is raised"
            )
            assert not list_etcd_alarms(cluster, 1)
            client.kv.put("big/2", b"x" * 100_000)
            cluster.wait_until(
                lambda: "no room for more keys" in get_alarms(cluster, 1), "the key quota alarm is raised"
            )
            assert list_etcd_alarms(cluster, 1) == [rpc_pb2.NOSPACE]
            with pytest.raises(grpc.RpcError) as exc_info:
                cluster.put(1, "small", "x")
            assert exc_info.value.details() == "etcdserver: mvcc: database space exceeded"
            assert client.kv.get("small") is None
            client.kv.delete("big/0")
            operation = rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=b"big/1"))
            cluster.call(1, "/etcdserverpb.KV/Txn", rpc_pb2.TxnRequest(success=[operation]), rpc_pb2.TxnResponse)
            client.kv.compact(cluster.status(1)["revision"])  # type: ignore[arg-type]
            cluster.wait_until(lambda: not get_alarms(cluster, 1), "the alarm is cleared")
            client.kv.put("small", b"x")


def test_nearly_full_disk_is_listed_as_nospace(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, storage={"diskReserveBytes": 2**40}) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.wait_until(lambda: list_etcd_alarms(cluster, 1) == [rpc_pb2.NOSPACE], "NOSPACE is listed")


def test_full_flow_table_rejects_puts_accepts_deletes(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, flows={"max": 1_000, "timeouts": "off"}) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            client.flows.put([make_flow(number) for number in range(1_000)])
            cluster.wait_until(
                lambda: "no room for more flows" in get_alarms(cluster, 1), "the flow quota alarm is raised"
            )
            assert not list_etcd_alarms(cluster, 1)
            assert "flow table is full" in expect_flows_rejected(cluster, 1, [make_flow(5_000)])
            client.flows.delete([make_flow(number).original for number in range(500)])
            cluster.wait_until(lambda: not get_alarms(cluster, 1), "the alarm is cleared")
            client.flows.put([make_flow(5_000)])


def test_old_revisions_are_compacted_automatically(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, storage={"keepRevisions": 100}) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        for number in range(200):
            cluster.put(leader, "key", str(number))

        def is_compacted() -> bool:
            old = rpc_pb2.RangeRequest(key=b"key", revision=2)
            try:
                cluster.call(leader, "/etcdserverpb.KV/Range", old, rpc_pb2.RangeResponse)
            except grpc.RpcError as error:
                return "required revision has been compacted" in str(error)
            return False

        cluster.wait_until(is_compacted, "the first revisions are compacted")
        recent = rpc_pb2.RangeRequest(key=b"key", revision=150)
        assert cluster.call(leader, "/etcdserverpb.KV/Range", recent, rpc_pb2.RangeResponse).kvs[0].value == b"148"
        cluster.wait_equal_digests()
