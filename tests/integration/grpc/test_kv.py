"""Tests of the etcdserverpb.KV service over a real socket, backed by the real state machine."""

import threading

import pytest

from rocinante import limits
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.pb.v1 import cluster_pb2
from rocinante.server.api.grpc.etcd.service import TIMED_OUT
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION
from tests.integration.grpc.kv_calls import PUT, RANGE, TXN, get, put, put_op, range_op
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.transports import either_transport
from tests.support.local_node import TERM, LocalNode


def test_put_and_range_return_value_and_full_header(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    written = put(grpc_client, b"k", b"one")
    assert written.header.revision == 2
    response = get(grpc_client, b"k")
    for header in (written.header, response.header):
        assert (header.cluster_id, header.member_id, header.raft_term) == (node.cluster_id, node.member.id, TERM)
        assert header.revision == 2
    assert [(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version) for kv in response.kvs] == [
        (b"k", b"one", 2, 2, 1)
    ]


def test_largest_value_is_accepted_before_node_has_applied_cluster_version(
    grpc_client: RawGrpcClient, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handlers see the first version, and the entries are applied after the upgrade."""
    monkeypatch.setattr(type(node.state), "cluster_version", FIRST_CLUSTER_VERSION)
    large = bytes(limits.VALUE_BYTES_MAX)
    put(grpc_client, b"k", large)
    grpc_client.call(TXN, pb.TxnRequest(success=[put_op(b"t", large)]), pb.TxnResponse)
    assert get(grpc_client, b"k").kvs[0].value == get(grpc_client, b"t").kvs[0].value == large


@either_transport
def test_large_range_is_complete_and_sorted(grpc_client: RawGrpcClient) -> None:
    operations = [put_op(f"k{number:03}".encode(), bytes(1000)) for number in range(100)]
    grpc_client.call(TXN, pb.TxnRequest(success=operations), pb.TxnResponse)
    response = get(grpc_client, b"k", range_end=b"l")
    assert [kv.key for kv in response.kvs] == [f"k{number:03}".encode() for number in range(100)]
    page = get(grpc_client, b"k", range_end=b"l", limit=10)
    assert len(page.kvs) == 10
    assert page.more
    assert page.count == 100


@pytest.mark.parametrize("serializable", [True, False])
def test_read_only_txn_is_not_proposed(grpc_client: RawGrpcClient, node: LocalNode, serializable: bool) -> None:
    put(grpc_client, b"a", b"1")
    proposals = node.proposals
    request = pb.TxnRequest(success=[range_op(b"a", serializable=serializable)])
    response = grpc_client.call(TXN, request, pb.TxnResponse)
    assert response.responses[0].response_range.kvs[0].value == b"1"
    assert response.header.revision == 2
    assert response.header.raft_term == TERM
    assert node.proposals == proposals


def test_serializable_range_needs_no_leader(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    put(grpc_client, b"a", b"1")
    node.be_without_leader()
    assert get(grpc_client, b"a", serializable=True).kvs[0].value == b"1"
    assert grpc_client.expect_error(RANGE, pb.RangeRequest(key=b"a")).code == "UNAVAILABLE"


LONG_KEY = bytes(limits.KEY_BYTES_MAX + 1)
INVALID_REQUESTS = [
    (PUT, pb.PutRequest(), "INVALID_ARGUMENT", "etcdserver: key is not provided"),
    (PUT, pb.PutRequest(key=LONG_KEY), "INVALID_ARGUMENT", "key: 1025 bytes; at most 1024"),
    (
        PUT,
        pb.PutRequest(key=b"k", value=bytes(limits.VALUE_BYTES_MAX + 1)),
        "INVALID_ARGUMENT",
        "value: 1570817 bytes; at most 1570816",
    ),
    (RANGE, pb.RangeRequest(key=b"k", range_end=LONG_KEY), "INVALID_ARGUMENT", "range_end: 1025 bytes; at most 1024"),
    (
        TXN,
        pb.TxnRequest(success=[put_op(bytes((number + 1,)), bytes(limits.VALUE_BYTES_MAX)) for number in range(3)]),
        "INVALID_ARGUMENT",
        "etcdserver: request is too large",
    ),
]


@pytest.mark.parametrize(("path", "request_", "code", "text"), INVALID_REQUESTS)
def test_invalid_request_returns_etcd_error_without_writing(
    grpc_client: RawGrpcClient, node: LocalNode, path: str, request_: pb.PutRequest, code: str, text: str
) -> None:
    rejected = grpc_client.expect_error(path, request_)
    assert (rejected.code, rejected.text) == (code, text)
    assert rejected.trailing["rocinante-leader"] == node.member.endpoint
    assert node.state.revision == 1
    assert node.state.keys_count() == 0


@pytest.mark.parametrize(("path", "name"), [(PUT, "PutRequest"), (RANGE, "RangeRequest"), (TXN, "TxnRequest")])
def test_unparsable_request_error_names_message_type(
    grpc_client: RawGrpcClient, node: LocalNode, path: str, name: str
) -> None:
    rejected = grpc_client.expect_error(path, b"\xff\xff\xff")
    assert rejected[:2] == (
        "INVALID_ARGUMENT",
        f"etcdserverpb.{name}: cannot be parsed as a protobuf message of this type",
    )
    assert node.state.revision == 1


def test_trailing_metadata_names_leader(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    _, trailing = grpc_client.call_with_trailing(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert trailing["rocinante-leader"] == "127.0.0.1:35001"
    _, trailing = grpc_client.call_with_trailing(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse)
    assert trailing["rocinante-leader"] == "127.0.0.1:35001"
    node.be_without_leader()
    assert "rocinante-leader" not in grpc_client.expect_error(PUT, pb.PutRequest(key=b"k")).trailing


# --- sessions, deadlines and limits


def open_session(node: LocalNode, grpc_client: RawGrpcClient) -> str:
    path = "/rocinante.v1.Cluster/OpenSession"
    opened = grpc_client.call(path, cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse)
    assert node.state.has_session(opened.session)
    assert opened.idle_ms_max == limits.SESSION_IDLE_MS_MAX
    return f"{opened.session:016x}"


def test_retry_with_session_is_applied_once(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    session = open_session(node, grpc_client)
    request = pb.PutRequest(key=b"k", value=b"v", prev_kv=True)

    def send(seq: int) -> pb.PutResponse:
        metadata = [("rocinante-session", session), ("rocinante-seq", str(seq)), ("rocinante-ack", "1")]
        return grpc_client.call(PUT, request, pb.PutResponse, metadata=metadata)

    first, retry, second = send(1), send(1), send(2)
    assert retry == first
    assert second.prev_kv.version == 1
    assert get(grpc_client, b"k").kvs[0].version == 2


SESSION = "00000000000000ab"
BAD_SESSIONS = [
    (
        {"rocinante-session": SESSION},
        "rocinante-seq: is missing; a session requires both rocinante-session and rocinante-seq",
    ),
    ({"rocinante-seq": "1"}, "rocinante-session: is missing"),
    ({"rocinante-session": "xyz", "rocinante-seq": "1"}, "rocinante-session: must be 1 to 16 hex digits and not 0"),
    ({"rocinante-session": "0", "rocinante-seq": "1"}, "rocinante-session: must be"),
    ({"rocinante-session": "1" * 17, "rocinante-seq": "1"}, "rocinante-session: must be"),
    ({"rocinante-session": SESSION, "rocinante-seq": "0"}, "rocinante-seq: must be between 1 and"),
    ({"rocinante-session": SESSION, "rocinante-seq": "+1"}, "rocinante-seq: must be a non-negative integer"),
    ({"rocinante-session": SESSION, "rocinante-seq": "9" * 20}, "rocinante-seq: must be between 1 and"),
    (
        {"rocinante-session": SESSION, "rocinante-seq": "1", "rocinante-ack": "2"},
        "rocinante-ack: must be between 0 and 1, not 2",
    ),
]


@pytest.mark.parametrize(("metadata", "text"), BAD_SESSIONS, ids=lambda value: str(value)[:50])
def test_malformed_session_error_names_metadata_key(
    grpc_client: RawGrpcClient, metadata: dict[str, str], text: str
) -> None:
    rejected = grpc_client.expect_error(PUT, pb.PutRequest(key=b"k"), metadata=list(metadata.items()))
    assert (rejected.code, rejected.text.startswith(text)) == ("INVALID_ARGUMENT", True), rejected.text
    assert not get(grpc_client, b"k").kvs


def test_unknown_session_is_rejected(grpc_client: RawGrpcClient) -> None:
    rejected = grpc_client.expect_error(
        PUT, pb.PutRequest(key=b"k"), metadata=[("rocinante-session", SESSION), ("rocinante-seq", "1")]
    )
    assert rejected.code == "ABORTED"
    assert not get(grpc_client, b"k").kvs


@either_transport
def test_client_deadline_ends_request(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    node.be_slow()
    for method, request in ((PUT, pb.PutRequest(key=b"k")), (RANGE, pb.RangeRequest(key=b"k"))):
        rejected = grpc_client.expect_error(method, request, timeout_s=0.2)
        assert rejected.code in ("DEADLINE_EXCEEDED", "UNAVAILABLE"), (
            "either the client or the node must report the timeout"
        )


def test_client_deadline_is_capped_at_maximum(
    grpc_client: RawGrpcClient, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.2)
    node.be_slow()
    assert grpc_client.expect_error(PUT, pb.PutRequest(key=b"k"), timeout_s=9.0).text == TIMED_OUT


def test_full_ingress_buffer_returns_resource_exhausted(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    node.ingress_max = 4
    node.be_slow()
    futures = [grpc_client.future(PUT, pb.PutRequest(key=bytes((number + 1,))), pb.PutResponse) for number in range(6)]
    finished = threading.Semaphore(0)
    for future in futures:
        future.add_done_callback(lambda _: finished.release())
    # Two of the six puts do not fit. The other four are applied when the node resumes.
    assert finished.acquire(timeout=30)
    assert finished.acquire(timeout=30)
    rejected = [future for future in futures if future.done()]
    assert [future.code().name for future in rejected] == ["RESOURCE_EXHAUSTED"] * 2
    assert len(rejected) == 2
    assert rejected[0].details() == "the ingress buffer is full (4 proposals)"
    node.be_normal()
    assert sum(future.exception() is None for future in futures) == 4
    assert node.state.keys_count() == 4
