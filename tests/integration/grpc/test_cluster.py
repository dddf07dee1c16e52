"""Tests of the rocinante.v1.Cluster and rocinante.v1.Admin services over a real socket."""

import threading
from hashlib import blake2b

import pytest

from rocinante.identity import server_id
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import admin_pb2, cluster_pb2
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.state.machine import StateMachine
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient
from tests.support.local_node import LocalNode

CLUSTER, ADMIN = "/rocinante.v1.Cluster/", "/rocinante.v1.Admin/"
Members = cluster_pb2.MembersResponse


def list_members(grpc_client: RawGrpcClient) -> list[tuple[str, bool, bool]]:
    response = grpc_client.call(CLUSTER + "Members", cluster_pb2.MembersRequest(), Members)
    return [(member.name, member.learner, member.leader) for member in response.members]


def add_member(grpc_client: RawGrpcClient, **member: object) -> cluster_pb2.MembersResponse:
    request = cluster_pb2.AddMemberRequest(**member)  # type: ignore[arg-type]
    return grpc_client.call(CLUSTER + "AddMember", request, Members)


def put(grpc_client: RawGrpcClient, key: bytes = b"k") -> None:
    grpc_client.call("/etcdserverpb.KV/Put", rpc_pb2.PutRequest(key=key, value=b"v"), rpc_pb2.PutResponse)


INVALID_REQUESTS = [
    (
        CLUSTER + "AddMember",
        cluster_pb2.AddMemberRequest(address="::1"),
        "INVALID_ARGUMENT",
        "port: must be a port from 1 to 65535, not 0",
    ),
    (
        CLUSTER + "AddMember",
        cluster_pb2.AddMemberRequest(address="127.0.0.1", port=35001),
        "ALREADY_EXISTS",
        "a member with the address 127.0.0.1:35001",
    ),
    (
        CLUSTER + "PromoteMember",
        cluster_pb2.PromoteMemberRequest(),
        "INVALID_ARGUMENT",
        "id: is required and must not be 0",
    ),
    (
        CLUSTER + "PromoteMember",
        cluster_pb2.PromoteMemberRequest(id=7),
        "NOT_FOUND",
        "id: 0000000000000007 is not a member",
    ),
    (
        CLUSTER + "RemoveMember",
        cluster_pb2.RemoveMemberRequest(),
        "INVALID_ARGUMENT",
        "id: is required and must not be 0",
    ),
    (
        CLUSTER + "TransferLeader",
        cluster_pb2.TransferLeaderRequest(),
        "FAILED_PRECONDITION",
        "to: there is no other voter",
    ),
    (CLUSTER + "TransferLeader", cluster_pb2.TransferLeaderRequest(to=7), "NOT_FOUND", "id: 0000000000000007"),
    (
        CLUSTER + "CloseSession",
        cluster_pb2.CloseSessionRequest(),
        "INVALID_ARGUMENT",
        "session: is required and must not be 0",
    ),
    (
        CLUSTER + "AddMember",
        b"\xff",
        "INVALID_ARGUMENT",
        "rocinante.v1.AddMemberRequest: cannot be parsed as a protobuf message of this type",
    ),
    (ADMIN + "Log", admin_pb2.LogRequest(last=1001), "INVALID_ARGUMENT", "last: must be at most 1000, not 1001"),
    (ADMIN + "Digest", admin_pb2.DigestRequest(at_index=99), "OUT_OF_RANGE", "at_index: 99 is not applied yet"),
]


@pytest.mark.parametrize(
    ("path", "request_", "code", "text"), INVALID_REQUESTS, ids=[case[3] for case in INVALID_REQUESTS]
)
def test_invalid_request_error_names_field(
    grpc_client: RawGrpcClient, path: str, request_: cluster_pb2.AddMemberRequest, code: str, text: str
) -> None:
    rejected = grpc_client.expect_error(path, request_)
    assert rejected.code == code
    assert rejected.text.startswith(text)
    assert list_members(grpc_client) == [("node1", False, True)]


def test_leadership_transfer_is_reflected_in_responses(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    add_member(grpc_client, name="node2", address="127.0.0.1", port=35002, voter=True)
    response = grpc_client.call(
        CLUSTER + "TransferLeader", cluster_pb2.TransferLeaderRequest(), cluster_pb2.TransferLeaderResponse
    )
    assert response.leader == server_id("127.0.0.1", 35002)
    status = grpc_client.call(CLUSTER + "Status", cluster_pb2.StatusRequest(), cluster_pb2.StatusResponse)
    assert (status.role, status.leader_endpoint, status.peers[0].name) == ("follower", "127.0.0.1:35002", "node2")
    assert list_members(grpc_client)[1] == ("node2", False, True)
    assert grpc_client.expect_error("/etcdserverpb.KV/Put", b"\xff").trailing["rocinante-leader"] == "127.0.0.1:35002"


def test_sessions_open_and_close(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    path = CLUSTER + "OpenSession"
    opened = [
        grpc_client.call(path, cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse) for _ in range(2)
    ]
    assert opened[0].session != opened[1].session
    assert all(node.state.has_session(response.session) for response in opened)
    grpc_client.call(
        CLUSTER + "CloseSession",
        cluster_pb2.CloseSessionRequest(session=opened[0].session),
        cluster_pb2.CloseSessionResponse,
    )
    assert [node.state.has_session(response.session) for response in opened] == [False, True]


def test_log_returns_most_recent_entries(grpc_client: RawGrpcClient) -> None:
    for _ in range(30):
        put(grpc_client)
    response = grpc_client.call(ADMIN + "Log", admin_pb2.LogRequest(), admin_pb2.LogResponse)
    assert len(response.entries) == constants.LOG_LINES_DEFAULT
    response = grpc_client.call(ADMIN + "Log", admin_pb2.LogRequest(last=2, committed=True), admin_pb2.LogResponse)
    assert [list(entry.commands) for entry in response.entries] == [["kv_put"], ["kv_put"]]
    assert [entry.index for entry in response.entries] == [31, 32]
    assert response.entries[0].bytes > 0
    assert response.entries[0].committed


def test_digest_changes_only_with_state(grpc_client: RawGrpcClient) -> None:
    def digest() -> admin_pb2.DigestResponse:
        return grpc_client.call(ADMIN + "Digest", admin_pb2.DigestRequest(), admin_pb2.DigestResponse)

    put(grpc_client)
    first = digest()
    assert (len(first.digest), first.revision) == (32, 2)
    assert digest() == first
    put(grpc_client)
    assert digest().digest != first.digest


def test_saved_backup_can_be_restored(grpc_client: RawGrpcClient) -> None:
    for number in range(20):
        put(grpc_client, b"k%d" % number)
    snapshot = grpc_client.call(ADMIN + "Snapshot", admin_pb2.SnapshotRequest(), admin_pb2.SnapshotResponse)
    chunks = [
        response.chunk
        for response in grpc_client.stream(ADMIN + "Save", admin_pb2.SaveRequest(), admin_pb2.SaveResponse)
    ]
    assert blake2b(b"".join(chunks), digest_size=32).digest() == snapshot.digest
    assert sum(map(len, chunks)) == snapshot.bytes
    restored = StateMachine()
    assert restored.restore(iter(chunks)).index == snapshot.index
    assert restored.keys_count() == 20


def test_admin_rpcs_disable_grpc_and_stop_node(grpc_client: RawGrpcClient, node: LocalNode, server: GrpcServer) -> None:
    switched = threading.Event()

    def switch(enabled: bool) -> None:
        server.set_serving(enabled, "gRPC is switched off")
        switched.set()

    node.on_grpc = switch
    response = grpc_client.call(ADMIN + "SetGrpc", admin_pb2.SetGrpcRequest(enabled=False), admin_pb2.SetGrpcResponse)
    assert not response.enabled
    assert switched.wait(WAIT_S)
    assert node.status().role == "not_ready"
    assert grpc_client.expect_error(ADMIN + "SetGrpc", admin_pb2.SetGrpcRequest(enabled=True)).code == "UNAVAILABLE"
    node.set_grpc_enabled(True)
    grpc_client.call(ADMIN + "Stop", admin_pb2.StopRequest(), admin_pb2.StopResponse)
    assert node.stopped.wait(WAIT_S)
