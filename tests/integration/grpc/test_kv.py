"""Tests of the etcdserverpb.KV service over a real socket, backed by the real state machine."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from rocinante import limits
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.pb.v1 import cluster_pb2
from rocinante.server.api.grpc.call import Call
from rocinante.server.api.grpc.etcd.service import TIMED_OUT
from rocinante.state.versions import FIRST, NEWEST
from tests.integration.grpc.kv_calls import PUT, RANGE, TXN, get, put, put_op, range_op
from tests.integration.grpc.raw_client import Wire
from tests.integration.grpc.transports import either_transport
from tests.support.local_node import TERM, LocalNode


def test_put_then_range_gives_the_value_and_a_full_header(wire: Wire, node: LocalNode) -> None:
    written = put(wire, b"k", b"one")
    assert written.header.revision == 2
    found = get(wire, b"k")
    for header in (written.header, found.header):
        assert (header.cluster_id, header.member_id, header.raft_term) == (node.cluster_id, node.member.id, TERM)
        assert header.revision == 2
    assert [(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version) for kv in found.kvs] == [
        (b"k", b"one", 2, 2, 1)
    ]


def test_a_new_cluster_takes_a_large_value(wire: Wire, node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The put waits until all nodes have reported a version that supports large values."""
    state, until = node.state._state, Call.until

    async def moved_on(*asked: Any) -> bool:
        state.rules = NEWEST
        return await until(*asked)

    monkeypatch.setattr(Call, "until", moved_on)
    large = bytes(limits.VALUE_BYTES_MAX)
    state.rules = FIRST
    put(wire, b"k", large)
    state.rules = FIRST
    wire.call(TXN, pb.TxnRequest(success=[put_op(b"t", large)]), pb.TxnResponse)
    assert get(wire, b"k").kvs[0].value == get(wire, b"t").kvs[0].value == large


@either_transport
def test_a_large_range_is_complete_and_in_order(wire: Wire) -> None:
    operations = [put_op(f"k{number:03}".encode(), bytes(1000)) for number in range(100)]
    wire.call(TXN, pb.TxnRequest(success=operations), pb.TxnResponse)
    found = get(wire, b"k", range_end=b"l")
    assert [kv.key for kv in found.kvs] == [f"k{number:03}".encode() for number in range(100)]
    page = get(wire, b"k", range_end=b"l", limit=10)
    assert len(page.kvs) == 10
    assert page.more
    assert page.count == 100


@pytest.mark.parametrize("serializable", [True, False])
def test_a_transaction_that_only_reads_never_enters_the_log(wire: Wire, node: LocalNode, serializable: bool) -> None:
    put(wire, b"a", b"1")
    proposals = node.proposals
    request = pb.TxnRequest(success=[range_op(b"a", serializable=serializable)])
    answer = wire.call(TXN, request, pb.TxnResponse)
    assert answer.responses[0].response_range.kvs[0].value == b"1"
    assert answer.header.revision == 2
    assert answer.header.raft_term == TERM
    assert node.proposals == proposals


def test_a_serializable_range_needs_no_leader(wire: Wire, node: LocalNode) -> None:
    put(wire, b"a", b"1")
    node.be_without_leader()
    assert get(wire, b"a", serializable=True).kvs[0].value == b"1"
    assert wire.fail(RANGE, pb.RangeRequest(key=b"a")).code == "UNAVAILABLE"


LONG_KEY = bytes(limits.KEY_BYTES_MAX + 1)
REFUSED = [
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


@pytest.mark.parametrize(
    ("path", "request_", "code", "text"), REFUSED, ids=lambda value: " ".join(str(value).split())[:40]
)
def test_a_bad_request_gets_etcds_error_and_changes_nothing(
    wire: Wire, node: LocalNode, path: str, request_: pb.PutRequest, code: str, text: str
) -> None:
    refused = wire.fail(path, request_)
    assert (refused.code, refused.text) == (code, text)
    assert refused.trailing["rocinante-leader"] == node.member.endpoint
    assert node.state.revision == 1
    assert node.state.keys_count() == 0


@pytest.mark.parametrize(("path", "name"), [(PUT, "PutRequest"), (RANGE, "RangeRequest"), (TXN, "TxnRequest")])
def test_bytes_that_are_no_message_are_refused_by_name(wire: Wire, node: LocalNode, path: str, name: str) -> None:
    refused = wire.fail(path, b"\xff\xff\xff")
    assert refused[:2] == ("INVALID_ARGUMENT", f"etcdserverpb.{name}: cannot be parsed as a protobuf message of this type")
    assert node.state.revision == 1


def test_every_answer_names_the_leader(wire: Wire, node: LocalNode) -> None:
    _, trailing = wire.call_with_trailing(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert trailing["rocinante-leader"] == "127.0.0.1:35001"
    _, trailing = wire.call_with_trailing(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse)
    assert trailing["rocinante-leader"] == "127.0.0.1:35001"
    node.be_without_leader()
    assert "rocinante-leader" not in wire.fail(PUT, pb.PutRequest(key=b"k")).trailing


# --- sessions, deadlines and limits


def session_of(node: LocalNode, wire: Wire) -> str:
    path = "/rocinante.v1.Cluster/OpenSession"
    opened = wire.call(path, cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse)
    assert node.state.has_session(opened.session)
    assert opened.idle_ms_max == limits.SESSION_IDLE_MS_MAX
    return f"{opened.session:016x}"


def test_a_retry_under_a_session_is_applied_once(wire: Wire, node: LocalNode) -> None:
    session = session_of(node, wire)
    request = pb.PutRequest(key=b"k", value=b"v", prev_kv=True)

    def send(seq: int) -> pb.PutResponse:
        metadata = [("rocinante-session", session), ("rocinante-seq", str(seq)), ("rocinante-ack", "1")]
        return wire.call(PUT, request, pb.PutResponse, metadata=metadata)

    first, again, next_one = send(1), send(1), send(2)
    assert again == first
    assert next_one.prev_kv.version == 1
    assert get(wire, b"k").kvs[0].version == 2


SESSION = "00000000000000ab"
BAD_SESSIONS = [
    ({"rocinante-session": SESSION}, "rocinante-seq: is missing; a session requires both rocinante-session and rocinante-seq"),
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
def test_a_malformed_session_is_refused_by_its_key(wire: Wire, metadata: dict[str, str], text: str) -> None:
    refused = wire.fail(PUT, pb.PutRequest(key=b"k"), metadata=list(metadata.items()))
    assert (refused.code, refused.text.startswith(text)) == ("INVALID_ARGUMENT", True), refused.text
    assert not get(wire, b"k").kvs


def test_a_session_that_nobody_opened_is_refused(wire: Wire) -> None:
    refused = wire.fail(PUT, pb.PutRequest(key=b"k"), metadata=[("rocinante-session", SESSION), ("rocinante-seq", "1")])
    assert refused.code == "ABORTED"
    assert not get(wire, b"k").kvs


@either_transport
def test_the_clients_deadline_ends_the_wait(wire: Wire, node: LocalNode) -> None:
    node.be_slow()
    for method, request in ((PUT, pb.PutRequest(key=b"k")), (RANGE, pb.RangeRequest(key=b"k"))):
        refused = wire.fail(method, request, timeout_s=0.2)
        assert refused.code in ("DEADLINE_EXCEEDED", "UNAVAILABLE"), "either the client or the node must report the timeout"


def test_a_deadline_beyond_the_bound_is_cut(wire: Wire, node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.2)
    node.be_slow()
    assert wire.fail(PUT, pb.PutRequest(key=b"k"), timeout_s=9.0).text == TIMED_OUT


def test_a_full_ingress_buffer_is_an_answer(wire: Wire, node: LocalNode) -> None:
    node.ingress_max = 4
    node.be_slow()
    waiting = [wire.future(PUT, pb.PutRequest(key=bytes((number + 1,))), pb.PutResponse) for number in range(6)]
    finished = threading.Semaphore(0)
    for future in waiting:
        future.add_done_callback(lambda _: finished.release())
    # Two of the six puts do not fit. The other four are applied when the node resumes.
    assert finished.acquire(timeout=30)
    assert finished.acquire(timeout=30)
    full = [future for future in waiting if future.done()]
    assert [future.code().name for future in full] == ["RESOURCE_EXHAUSTED"] * 2
    assert len(full) == 2
    assert full[0].details() == "the ingress buffer is full (4 proposals)"
    node.be_normal()
    assert sum(future.exception() is None for future in waiting) == 4
    assert node.state.keys_count() == 4
