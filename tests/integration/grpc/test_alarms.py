"""etcd's alarms: clients activate, list and deactivate them, and they block the same requests as in etcd."""

from collections.abc import Iterator

import grpc
import pytest
from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.support.local_node import LocalNode
from tests.support.tools import requires
from tests.unit.state.harness import copy_machine

GET, ACTIVATE, DEACTIVATE = pb.AlarmRequest.GET, pb.AlarmRequest.ACTIVATE, pb.AlarmRequest.DEACTIVATE
PUT, DELETE = pb.PutRequest(key=b"a", value=b"1"), pb.DeleteRangeRequest(key=b"b")
REQUESTS: list[tuple[str, Message]] = [
    ("KV/Put", PUT),
    ("KV/Range", pb.RangeRequest(key=b"a")),
    ("KV/DeleteRange", DELETE),
    ("KV/Txn", pb.TxnRequest(failure=[pb.RequestOp(request_put=PUT)])),
    ("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_delete_range=DELETE)])),
    ("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_range=pb.RangeRequest(key=b"a"))])),
    ("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=60)),
    ("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=5)),
]


def call_alarm(
    grpc_client: RawGrpcClient, action: int, member: int = 0, alarm_kind: int = pb.NONE
) -> list[tuple[int, int]]:
    request = pb.AlarmRequest(action=action, memberID=member, alarm=alarm_kind)  # type: ignore[arg-type]
    response = grpc_client.call("/etcdserverpb.Maintenance/Alarm", request, pb.AlarmResponse)
    return sorted((entry.memberID, entry.alarm) for entry in response.alarms)


def call_status(grpc_client: RawGrpcClient, method: str, request: Message) -> tuple[str, str]:
    try:
        grpc_client.call(
            f"/etcdserverpb.{method}", request, getattr(pb, type(request).__name__.replace("Request", "Response"))
        )
    except grpc.RpcError as error:
        return error.code().name, error.details() or ""
    return "OK", ""


def scenario(grpc_client: RawGrpcClient) -> Iterator[object]:
    for alarm_kind in (pb.NOSPACE, pb.CORRUPT):
        yield call_status(grpc_client, "Lease/LeaseGrant", pb.LeaseGrantRequest(ID=5, TTL=600))
        yield [call_alarm(grpc_client, ACTIVATE, member, alarm_kind) for member in (0, 7, 7)]
        yield [call_alarm(grpc_client, GET, 9, alarm_type) for alarm_type in (pb.NONE, pb.NOSPACE, pb.CORRUPT)]
        yield call_alarm(grpc_client, DEACTIVATE, 0, alarm_kind)
        yield [call_status(grpc_client, *case) for case in REQUESTS]
        yield [call_alarm(grpc_client, DEACTIVATE, 7, alarm_kind) for _ in range(2)]
        yield [call_status(grpc_client, *case) for case in REQUESTS]


@pytest.mark.slow
@requires("etcd")
def test_alarms_behave_as_in_etcd(both_clients: list[RawGrpcClient]) -> None:
    for actual, expected in zip(*map(scenario, both_clients), strict=True):
        assert actual == expected


def test_alarm_blocks_puts_and_survives_snapshot(node: LocalNode, grpc_client: RawGrpcClient) -> None:
    assert call_alarm(grpc_client, ACTIVATE, 7, pb.NOSPACE) == call_alarm(grpc_client, GET) == [(7, pb.NOSPACE)]
    assert call_status(grpc_client, "KV/Put", PUT) == (
        "RESOURCE_EXHAUSTED",
        "etcdserver: mvcc: database space exceeded",
    )
    assert copy_machine(node.state).etcd_alarms == {(7, pb.NOSPACE)}
