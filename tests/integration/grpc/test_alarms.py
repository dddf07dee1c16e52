"""etcd's alarms: clients activate, list and deactivate them, and they block the same requests as in etcd."""

from __future__ import annotations

from collections.abc import Iterator

import grpc
from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import Wire
from tests.support.local_node import LocalNode
from tests.support.tools import requires
from tests.unit.state.harness import copy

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


def alarm(wire: Wire, action: int, member: int = 0, kind: int = pb.NONE) -> list[tuple[int, int]]:
    request = pb.AlarmRequest(action=action, memberID=member, alarm=kind)  # type: ignore[arg-type]
    response = wire.call("/etcdserverpb.Maintenance/Alarm", request, pb.AlarmResponse)
    return sorted((each.memberID, each.alarm) for each in response.alarms)


def outcome(wire: Wire, method: str, request: Message) -> tuple[str, str]:
    try:
        wire.call(
            f"/etcdserverpb.{method}", request, getattr(pb, type(request).__name__.replace("Request", "Response"))
        )
    except grpc.RpcError as error:
        return error.code().name, error.details() or ""
    return "OK", ""


def scenario(wire: Wire) -> Iterator[object]:
    for kind in (pb.NOSPACE, pb.CORRUPT):
        yield outcome(wire, "Lease/LeaseGrant", pb.LeaseGrantRequest(ID=5, TTL=600))
        yield [alarm(wire, ACTIVATE, member, kind) for member in (0, 7, 7)]
        yield [alarm(wire, GET, 9, wanted) for wanted in (pb.NONE, pb.NOSPACE, pb.CORRUPT)]
        yield alarm(wire, DEACTIVATE, 0, kind)
        yield [outcome(wire, *each) for each in REQUESTS]
        yield [alarm(wire, DEACTIVATE, 7, kind) for _ in range(2)]
        yield [outcome(wire, *each) for each in REQUESTS]


@requires("etcd")
def test_alarms_behave_as_in_etcd(both: list[Wire]) -> None:
    for ours, theirs in zip(*map(scenario, both), strict=True):
        assert ours == theirs


def test_alarm_blocks_puts_and_survives_a_snapshot(node: LocalNode, wire: Wire) -> None:
    assert alarm(wire, ACTIVATE, 7, pb.NOSPACE) == alarm(wire, GET) == [(7, pb.NOSPACE)]
    assert outcome(wire, "KV/Put", PUT) == ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded")
    assert copy(node.state).etcd_alarms == {(7, pb.NOSPACE)}
