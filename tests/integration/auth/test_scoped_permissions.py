"""Tests that permissions scoped to a key prefix, flow zone or datacenter apply only within that scope, on every API."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest

from rocinante.flows import FlowRecord, encode_batch, packed
from rocinante.formats import flow_messages
from rocinante.formats.flow_json import record_to_json
from rocinante.formats.health import BUSIEST, GROWN
from rocinante.net.tokens import Tokens, bearer, bearer_metadata
from rocinante.pb.etcd import rpc_pb2 as etcd
from rocinante.pb.v1 import flow_pb2, link_pb2, monitoring_pb2
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.auth.permissions import parse_right
from rocinante.server.auth.policy import Listed, hash_of
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.monitoring.anomalies import Grown
from tests.integration.auth.principals import ADMIN, TOKENS, keyring
from tests.integration.auth.sample_requests import flow, txn
from tests.integration.grpc.raw_client import Wire, failure
from tests.integration.grpc.watch_client import WatchClient
from tests.integration.rest.harness import NO_TLS
from tests.support.ca import Authority
from tests.support.local_node import LocalNode

BY_PREFIX, BY_ZONE = "writes /a/", "writes zone 7"
"""Caller names. `PREFIX_CALLER` can also read /b/."""
END = b"\0"


class ByName(Wire):
    """A gRPC test connection that sends one caller's token with its calls."""

    def __init__(self, target: str, token: str) -> None:
        super().__init__(target)
        self.metadata = bearer_metadata(token)

    def code(self, path: str, request: Any) -> str:
        method = self.channel.stream_stream(path, lambda message: message.SerializeToString(), bytes)
        call = method(iter([request]), metadata=self.metadata, timeout=30)
        try:
            next(call, None)
        except Exception as error:  # noqa: BLE001
            return failure(error).code
        finally:
            call.cancel()
        return "OK"


@pytest.fixture
def callers(node: LocalNode, serve: Callable[..., GrpcServer]) -> Iterator[Callable[[str], ByName]]:
    server = serve(node, policy_store=keyring())
    made: list[ByName] = []

    def caller(name: str) -> ByName:
        made.append(ByName(f"127.0.0.1:{server.port}", TOKENS.get(name, ADMIN)))
        return made[-1]

    yield caller
    for each in made:
        each.close()


def get_op(key: bytes, end: bytes = b"") -> etcd.RequestOp:
    return etcd.RequestOp(request_range=etcd.RangeRequest(key=key, range_end=end))


def put_op(key: bytes) -> etcd.RequestOp:
    return etcd.RequestOp(request_put=etcd.PutRequest(key=key))


def delete_op(key: bytes, end: bytes = b"") -> etcd.RequestOp:
    return etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=key, range_end=end))


KEYS = [
    # method, request, is allowed
    ("Put", etcd.PutRequest(key=b"/a/k"), True),
    ("Put", etcd.PutRequest(key=b"/a"), False),
    ("Put", etcd.PutRequest(key=b"/b/k"), False),
    ("Range", etcd.RangeRequest(key=b"/a/k"), True),
    ("Range", etcd.RangeRequest(key=b"/b/k"), True),
    ("Range", etcd.RangeRequest(key=b"/c/k"), False),
    ("Range", etcd.RangeRequest(key=b"/a/", range_end=b"/a0"), True),
    ("Range", etcd.RangeRequest(key=b"/a/", range_end=b"/a1"), False),
    ("Range", etcd.RangeRequest(key=b"/a/", range_end=END), False),
    ("Range", etcd.RangeRequest(key=END, range_end=END), False),
    ("Range", etcd.RangeRequest(key=b"/a/", range_end=b"/b0"), False),
    ("DeleteRange", etcd.DeleteRangeRequest(key=b"/a/", range_end=b"/a0"), True),
    ("DeleteRange", etcd.DeleteRangeRequest(key=b"/a/", range_end=END), False),
    ("DeleteRange", etcd.DeleteRangeRequest(key=b"/b/k"), False),
    ("Txn", txn(get_op(b"/b/k"), put_op(b"/a/k")), True),
    ("Txn", txn(get_op(b"/b/k"), put_op(b"/b/k")), False),
    ("Txn", txn(get_op(b"/b/k"), compare=b"/c/k"), False),
    ("Txn", txn(get_op(b"/a/", END)), False),
    ("Txn", txn(delete_op(b"/a/", b"/a0")), True),
    ("Txn", txn(delete_op(b"/b/")), False),
    ("Txn", txn(etcd.RequestOp(request_txn=txn(put_op(b"/a/k")))), True),
    ("Txn", txn(etcd.RequestOp(request_txn=txn(put_op(b"/c/k")))), False),
    ("Compact", etcd.CompactionRequest(revision=1), False),
]


def test_keys_by_their_prefix(callers: Callable[[str], ByName]) -> None:
    wire = callers(BY_PREFIX)
    for method, request, may in KEYS:
        code = wire.code(f"/etcdserverpb.KV/{method}", request)
        assert code == ("OK" if may else "PERMISSION_DENIED"), f"{method} {request}"
    refused = wire.fail("/etcdserverpb.KV/Put", etcd.PutRequest(key=b"/b/k", value=b"v"), metadata=wire.metadata)
    assert refused.text == "writes /a/ lacks the required permission `keys: write /b/k`"


def test_watches_of_keys(callers: Callable[[str], ByName]) -> None:
    wire = callers(BY_PREFIX)
    client = WatchClient(wire, wire.metadata)
    assert client.create(key=b"/b/", range_end=b"/b0").created
    for key, end in ((b"/c/k", b""), (b"", END), (b"/b/", END)):
        refused = client.create(key=key, range_end=end)
        assert refused.canceled
        assert "lacks the required permission `keys: read" in refused.cancel_reason
    client.end()


def batch(*records: FlowRecord) -> bytes:
    (made,) = encode_batch(records)
    return made


def only(zone: int | None) -> flow_pb2.FlowFilter:
    return flow_pb2.FlowFilter(zone=zone)


NAMED = FlowRecord(flow(8).original, backend_name="b")
FLOWS = [
    # method, request, is allowed
    ("Put", flow_pb2.PutFlowsRequest(batch=batch(flow(7))), True),
    ("Put", flow_pb2.PutFlowsRequest(batch=batch(flow(7), flow(8))), False),
    ("Put", flow_pb2.PutFlowsRequest(batch=batch(flow(8, "[2001:db8::2]:1"))), False),
    ("Put", flow_pb2.PutFlowsRequest(batch=batch(NAMED)), False),
    (
        "Put",
        flow_pb2.PutFlowsRequest(batch=packed(batch(*[flow(8, f"192.0.2.1:{port}") for port in range(99)]))),
        False,
    ),
    ("Put", flow_pb2.PutFlowsRequest(flows=[flow_messages.record_to_message(flow(8))]), False),
    ("Update", flow_pb2.UpdateFlowsRequest(flows=[flow_messages.record_to_message(flow(7))], if_absent=True), True),
    ("Update", flow_pb2.UpdateFlowsRequest(flows=[flow_messages.record_to_message(flow(8))], if_absent=True), False),
    ("Get", flow_pb2.GetFlowsRequest(tuples=[flow_messages.tuple_to_message(flow(7).original)]), True),
    ("Get", flow_pb2.GetFlowsRequest(keys=[flow(8).original.key()]), False),
    ("Get", flow_pb2.GetFlowsRequest(packed_keys=flow(7).original.key()), True),
    ("Get", flow_pb2.GetFlowsRequest(packed_keys=flow(7).original.key() + flow(8).original.key()), False),
    ("List", flow_pb2.ListFlowsRequest(filter=only(7)), True),
    ("List", flow_pb2.ListFlowsRequest(filter=only(8)), False),
    ("List", flow_pb2.ListFlowsRequest(), False),
    ("Count", flow_pb2.CountFlowsRequest(filter=only(7)), True),
    ("Count", flow_pb2.CountFlowsRequest(filter=only(0)), False),
    ("Rank", flow_pb2.RankFlowsRequest(filter=only(7), order="bytes"), True),
    ("Rank", flow_pb2.RankFlowsRequest(order="bytes"), False),
    ("Watch", flow_pb2.WatchFlowsRequest(filter=only(7)), True),
    ("Watch", flow_pb2.WatchFlowsRequest(filter=only(8)), False),
    ("Delete", flow_pb2.DeleteFlowsRequest(filter=only(7)), True),
    ("Delete", flow_pb2.DeleteFlowsRequest(all=True), False),
    ("Delete", flow_pb2.DeleteFlowsRequest(keys=[flow(7).original.key()]), True),
    ("Delete", flow_pb2.DeleteFlowsRequest(keys=[flow(8).original.key()]), False),
]


def test_flows_by_their_zone(callers: Callable[[str], ByName]) -> None:
    wire = callers(BY_ZONE)
    for method, request, may in FLOWS:
        code = wire.code(f"/rocinante.v1.Flow/{method}", request)
        assert code == ("OK" if may else "PERMISSION_DENIED"), f"{method} {request}"


def test_a_datacenter_is_itself_alone(callers: Callable[[str], ByName]) -> None:
    wire = callers("dc2")
    path = "/rocinante.v1.Link/Pull"
    assert wire.code(path, link_pb2.PullRequest(datacenter="dc3", cluster="test")) == "PERMISSION_DENIED"
    assert wire.code(path, link_pb2.PullRequest(datacenter="dc2", cluster="another")) == "FAILED_PRECONDITION"


@pytest.fixture
def http(node: LocalNode) -> Iterator[Callable[..., httpx.Response]]:
    server = RestServer(node, host="127.0.0.1", port=0, threads=8, keyring=keyring())
    server.start()
    with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS) as client:
        yield lambda name, method, path, **more: client.request(method, path, headers=bearer(TOKENS[name]), **more)
    server.stop()


PLACES = [
    # caller, method, path, request arguments, is allowed
    (BY_PREFIX, "PUT", "/v1/kv//a/k", {"content": b"v"}, True),
    (BY_PREFIX, "PUT", "/v1/kv//b/k", {"content": b"v"}, False),
    (BY_PREFIX, "DELETE", "/v1/kv//b/k", {}, False),
    (BY_PREFIX, "GET", "/v1/kv//a/k", {}, True),
    (BY_PREFIX, "GET", "/v1/kv//c/k", {}, False),
    (BY_PREFIX, "GET", "/v1/kv?prefix=/b/", {}, True),
    (BY_PREFIX, "GET", "/v1/kv?prefix=/", {}, False),
    (BY_PREFIX, "GET", "/v1/events?types=kv&prefix=/", {}, False),
    (BY_PREFIX, "GET", "/v1/events?types=flow", {}, False),
    (BY_ZONE, "POST", "/v1/flows", {"json": [record_to_json(flow(7), "dc1")]}, True),
    (BY_ZONE, "POST", "/v1/flows", {"json": [record_to_json(flow(8), "dc1")]}, False),
    (BY_ZONE, "GET", "/v1/flows?zone=7", {}, True),
    (BY_ZONE, "GET", "/v1/flows?zone=8", {}, False),
    (BY_ZONE, "GET", "/v1/flows/count?zone=7", {}, True),
    (BY_ZONE, "GET", f"/v1/flows/{flow(7).original.key().hex()}", {}, True),
    (BY_ZONE, "GET", f"/v1/flows/{flow(8).original.key().hex()}", {}, False),
    (BY_ZONE, "DELETE", f"/v1/flows/{flow(8).original.key().hex()}", {}, False),
    (BY_ZONE, "DELETE", "/v1/flows?zone=7", {}, True),
    (BY_ZONE, "DELETE", "/v1/flows?zone=8", {}, False),
    (BY_ZONE, "GET", "/v1/events?types=flow&zone=8", {}, False),
]


def test_the_same_by_rest(http: Callable[..., httpx.Response]) -> None:
    for name, method, path, more, may in PLACES:
        answer = http(name, method, path, **more)
        assert answer.status_code == (200 if may else 403), f"{name}: {method} {path}: {answer.text}"
        if not may:
            assert "lacks the required permission `" in answer.json()["error"]["message"]


def test_a_stream_ends_with_a_right_that_has_a_date(node: LocalNode, serve: Callable[..., GrpcServer]) -> None:
    token, may = TOKENS["reads keys"], (parse_right("keys: read"),)
    keys = AccessKeyring(Tokens(anonymous=False), [Listed("a", (hash_of(token),), (), may, time.time() + 1.5, "now")])
    wire = Wire(f"127.0.0.1:{serve(node, policy_store=keys).port}")
    client = WatchClient(wire, bearer_metadata(token))
    assert client.create(key=b"k").created
    with pytest.raises(grpc.RpcError) as ended:
        client.next()
    assert failure(ended.value)[:2] == ("UNAVAILABLE", "the permission for this stream has expired")
    refused = wire.fail("/etcdserverpb.KV/Range", etcd.RangeRequest(key=b"k"), metadata=bearer_metadata(token))
    assert refused[:2] == ("UNAUTHENTICATED", "access for a expired: it was valid until now")
    wire.close()


def test_a_name_in_a_certificate_is_as_good_as_a_token(
    node: LocalNode, serve: Callable[..., GrpcServer], tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    server = serve(node, policy_store=keyring(), tls=authority.tls())
    root = authority.path.read_bytes()
    for name, code in (
        ("reads-keys.example", "INVALID_ARGUMENT"),
        ("reads-flows.example", "PERMISSION_DENIED"),
        ("x", "UNAUTHENTICATED"),
    ):
        files = authority.files(name, addresses=())
        assert files.certificate is not None
        assert files.key is not None
        shown = grpc.ssl_channel_credentials(root, files.key.read_bytes(), files.certificate.read_bytes())
        with grpc.secure_channel(f"127.0.0.1:{server.port}", shown) as channel:
            with pytest.raises(grpc.RpcError) as refused:
                channel.unary_unary("/etcdserverpb.KV/Range")(etcd.RangeRequest().SerializeToString(), timeout=30)
            assert refused.value.code().name == code, name


def test_only_a_caller_that_may_read_all_flows_learns_the_busiest_backend(
    node: LocalNode, callers: Callable[[str], ByName], http: Callable[..., httpx.Response]
) -> None:
    for kind, text in ((BUSIEST, "web1 has most flows now"), ("reload", "reloaded")):
        node.monitor.note(kind, text)
    node.monitor.look()
    for name, kinds in (("reads flows", {BUSIEST, "reload"}), (BY_ZONE, {"reload"}), ("reads keys", {"reload"})):
        by_rest = http(name, "GET", "/v1/history/events").json()["events"]
        request, answer = monitoring_pb2.ListEventsRequest(), monitoring_pb2.ListEventsResponse
        caller = callers(name)
        by_grpc = caller.call("/rocinante.v1.Cluster/ListEvents", request, answer, metadata=caller.metadata).events
        assert {each["kind"] for each in by_rest} == {each.kind for each in by_grpc} == kinds


def test_only_a_caller_that_may_read_all_flows_learns_which_backend_has_grown(
    node: LocalNode, http: Callable[..., httpx.Response]
) -> None:
    node.monitor._changes.grown = (Grown("web1", 12.5, 25_000),)
    for name, kinds in (("reads flows", [GROWN]), (BY_ZONE, []), ("reads keys", [])):
        headline = http(name, "GET", "/v1/status").json()["headline"]
        assert [each["kind"] for each in headline["concerns"]] == kinds
