"""Tests that permissions scoped to a key prefix, flow zone or datacenter apply only within that scope, on every API."""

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
from rocinante.formats.health import BACKEND_GROWN, BUSIEST_BACKEND
from rocinante.net.tokens import TokenSet, bearer_header, bearer_metadata
from rocinante.pb.etcd import rpc_pb2 as etcd
from rocinante.pb.v1 import flow_pb2, link_pb2, monitoring_pb2
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.monitoring.anomalies import BackendSurge
from tests.integration.auth.principals import ADMIN, TOKENS, make_policy_store
from tests.integration.auth.sample_requests import make_flow, make_txn
from tests.integration.grpc.raw_client import RawGrpcClient, parse_rpc_error
from tests.integration.grpc.watch_client import WatchClient
from tests.integration.rest.harness import NO_TLS
from tests.support.ca import CertificateAuthority
from tests.support.local_node import LocalNode

PREFIX_CALLER, ZONE_CALLER = "writes /a/", "writes zone 7"
"""Caller names. `PREFIX_CALLER` can also read /b/."""
END = b"\0"


class AuthenticatedWire(RawGrpcClient):
    """A gRPC test connection that sends one caller's token with its calls."""

    def __init__(self, target: str, token: str) -> None:
        super().__init__(target)
        self.metadata = bearer_metadata(token)

    def call_status(self, path: str, request: Any) -> str:
        method = self.channel.stream_stream(path, lambda message: message.SerializeToString(), bytes)
        call = method(iter([request]), metadata=self.metadata, timeout=30)
        try:
            next(call, None)
        except Exception as error:  # noqa: BLE001
            return parse_rpc_error(error).code
        finally:
            call.cancel()
        return "OK"


@pytest.fixture
def callers(node: LocalNode, serve: Callable[..., GrpcServer]) -> Iterator[Callable[[str], AuthenticatedWire]]:
    server = serve(node, policy_store=make_policy_store())
    wires: list[AuthenticatedWire] = []

    def connect(name: str) -> AuthenticatedWire:
        wires.append(AuthenticatedWire(f"127.0.0.1:{server.port}", TOKENS.get(name, ADMIN)))
        return wires[-1]

    yield connect
    for wire in wires:
        wire.close()


def get_op(key: bytes, end: bytes = b"") -> etcd.RequestOp:
    return etcd.RequestOp(request_range=etcd.RangeRequest(key=key, range_end=end))


def put_op(key: bytes) -> etcd.RequestOp:
    return etcd.RequestOp(request_put=etcd.PutRequest(key=key))


def delete_op(key: bytes, end: bytes = b"") -> etcd.RequestOp:
    return etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=key, range_end=end))


KEY_CASES = [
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
    ("Txn", make_txn(get_op(b"/b/k"), put_op(b"/a/k")), True),
    ("Txn", make_txn(get_op(b"/b/k"), put_op(b"/b/k")), False),
    ("Txn", make_txn(get_op(b"/b/k"), compare=b"/c/k"), False),
    ("Txn", make_txn(get_op(b"/a/", END)), False),
    ("Txn", make_txn(delete_op(b"/a/", b"/a0")), True),
    ("Txn", make_txn(delete_op(b"/b/")), False),
    ("Txn", make_txn(etcd.RequestOp(request_txn=make_txn(put_op(b"/a/k")))), True),
    ("Txn", make_txn(etcd.RequestOp(request_txn=make_txn(put_op(b"/c/k")))), False),
    ("Compact", etcd.CompactionRequest(revision=1), False),
]


def test_key_permission_is_limited_to_prefix(callers: Callable[[str], AuthenticatedWire]) -> None:
    wire = callers(PREFIX_CALLER)
    for method, request, is_allowed in KEY_CASES:
        code = wire.call_status(f"/etcdserverpb.KV/{method}", request)
        assert code == ("OK" if is_allowed else "PERMISSION_DENIED"), f"{method} {request}"
    rejection = wire.expect_error(
        "/etcdserverpb.KV/Put", etcd.PutRequest(key=b"/b/k", value=b"v"), metadata=wire.metadata
    )
    assert rejection.text == "writes /a/ lacks the required permission `keys: write /b/k`"


def test_key_watch_is_limited_to_permitted_prefix(callers: Callable[[str], AuthenticatedWire]) -> None:
    wire = callers(PREFIX_CALLER)
    client = WatchClient(wire, wire.metadata)
    assert client.create(key=b"/b/", range_end=b"/b0").created
    for key, end in ((b"/c/k", b""), (b"", END), (b"/b/", END)):
        rejection = client.create(key=key, range_end=end)
        assert rejection.canceled
        assert "lacks the required permission `keys: read" in rejection.cancel_reason
    client.end()


def encode_single_batch(*records: FlowRecord) -> bytes:
    (encoded,) = encode_batch(records)
    return encoded


def zone_filter(zone: int | None) -> flow_pb2.FlowFilter:
    return flow_pb2.FlowFilter(zone=zone)


NAMED_BACKEND_FLOW = FlowRecord(make_flow(8).original, backend_name="b")
FLOW_CASES = [
    # method, request, is allowed
    ("Put", flow_pb2.PutFlowsRequest(batch=encode_single_batch(make_flow(7))), True),
    ("Put", flow_pb2.PutFlowsRequest(batch=encode_single_batch(make_flow(7), make_flow(8))), False),
    ("Put", flow_pb2.PutFlowsRequest(batch=encode_single_batch(make_flow(8, "[2001:db8::2]:1"))), False),
    ("Put", flow_pb2.PutFlowsRequest(batch=encode_single_batch(NAMED_BACKEND_FLOW)), False),
    (
        "Put",
        flow_pb2.PutFlowsRequest(
            batch=packed(encode_single_batch(*[make_flow(8, f"192.0.2.1:{port}") for port in range(99)]))
        ),
        False,
    ),
    ("Put", flow_pb2.PutFlowsRequest(flows=[flow_messages.record_to_message(make_flow(8))]), False),
    (
        "Update",
        flow_pb2.UpdateFlowsRequest(flows=[flow_messages.record_to_message(make_flow(7))], if_absent=True),
        True,
    ),
    (
        "Update",
        flow_pb2.UpdateFlowsRequest(flows=[flow_messages.record_to_message(make_flow(8))], if_absent=True),
        False,
    ),
    ("Get", flow_pb2.GetFlowsRequest(tuples=[flow_messages.tuple_to_message(make_flow(7).original)]), True),
    ("Get", flow_pb2.GetFlowsRequest(keys=[make_flow(8).original.key()]), False),
    ("Get", flow_pb2.GetFlowsRequest(packed_keys=make_flow(7).original.key()), True),
    ("Get", flow_pb2.GetFlowsRequest(packed_keys=make_flow(7).original.key() + make_flow(8).original.key()), False),
    ("List", flow_pb2.ListFlowsRequest(filter=zone_filter(7)), True),
    ("List", flow_pb2.ListFlowsRequest(filter=zone_filter(8)), False),
    ("List", flow_pb2.ListFlowsRequest(), False),
    ("Count", flow_pb2.CountFlowsRequest(filter=zone_filter(7)), True),
    ("Count", flow_pb2.CountFlowsRequest(filter=zone_filter(0)), False),
    ("Rank", flow_pb2.RankFlowsRequest(filter=zone_filter(7), order="bytes"), True),
    ("Rank", flow_pb2.RankFlowsRequest(order="bytes"), False),
    ("Watch", flow_pb2.WatchFlowsRequest(filter=zone_filter(7)), True),
    ("Watch", flow_pb2.WatchFlowsRequest(filter=zone_filter(8)), False),
    ("Delete", flow_pb2.DeleteFlowsRequest(filter=zone_filter(7)), True),
    ("Delete", flow_pb2.DeleteFlowsRequest(all=True), False),
    ("Delete", flow_pb2.DeleteFlowsRequest(keys=[make_flow(7).original.key()]), True),
    ("Delete", flow_pb2.DeleteFlowsRequest(keys=[make_flow(8).original.key()]), False),
]


def test_flow_permission_is_limited_to_zone(callers: Callable[[str], AuthenticatedWire]) -> None:
    wire = callers(ZONE_CALLER)
    for method, request, is_allowed in FLOW_CASES:
        code = wire.call_status(f"/rocinante.v1.Flow/{method}", request)
        assert code == ("OK" if is_allowed else "PERMISSION_DENIED"), f"{method} {request}"


def test_link_permission_is_limited_to_own_datacenter(callers: Callable[[str], AuthenticatedWire]) -> None:
    wire = callers("dc2")
    path = "/rocinante.v1.Link/Pull"
    assert wire.call_status(path, link_pb2.PullRequest(datacenter="dc3", cluster="test")) == "PERMISSION_DENIED"
    assert wire.call_status(path, link_pb2.PullRequest(datacenter="dc2", cluster="another")) == "FAILED_PRECONDITION"


@pytest.fixture
def http(node: LocalNode) -> Iterator[Callable[..., httpx.Response]]:
    server = RestServer(node, host="127.0.0.1", port=0, threads=8, policy_store=make_policy_store())
    server.start()
    with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS) as client:
        yield lambda name, method, path, **kwargs: client.request(
            method, path, headers=bearer_header(TOKENS[name]), **kwargs
        )
    server.stop()


REST_CASES = [
    # caller, method, path, request arguments, is allowed
    (PREFIX_CALLER, "PUT", "/v1/kv//a/k", {"content": b"v"}, True),
    (PREFIX_CALLER, "PUT", "/v1/kv//b/k", {"content": b"v"}, False),
    (PREFIX_CALLER, "DELETE", "/v1/kv//b/k", {}, False),
    (PREFIX_CALLER, "GET", "/v1/kv//a/k", {}, True),
    (PREFIX_CALLER, "GET", "/v1/kv//c/k", {}, False),
    (PREFIX_CALLER, "GET", "/v1/kv?prefix=/b/", {}, True),
    (PREFIX_CALLER, "GET", "/v1/kv?prefix=/", {}, False),
    (PREFIX_CALLER, "GET", "/v1/events?types=kv&prefix=/", {}, False),
    (PREFIX_CALLER, "GET", "/v1/events?types=flow", {}, False),
    (ZONE_CALLER, "POST", "/v1/flows", {"json": [record_to_json(make_flow(7), "dc1")]}, True),
    (ZONE_CALLER, "POST", "/v1/flows", {"json": [record_to_json(make_flow(8), "dc1")]}, False),
    (ZONE_CALLER, "GET", "/v1/flows?zone=7", {}, True),
    (ZONE_CALLER, "GET", "/v1/flows?zone=8", {}, False),
    (ZONE_CALLER, "GET", "/v1/flows/count?zone=7", {}, True),
    (ZONE_CALLER, "GET", f"/v1/flows/{make_flow(7).original.key().hex()}", {}, True),
    (ZONE_CALLER, "GET", f"/v1/flows/{make_flow(8).original.key().hex()}", {}, False),
    (ZONE_CALLER, "DELETE", f"/v1/flows/{make_flow(8).original.key().hex()}", {}, False),
    (ZONE_CALLER, "DELETE", "/v1/flows?zone=7", {}, True),
    (ZONE_CALLER, "DELETE", "/v1/flows?zone=8", {}, False),
    (ZONE_CALLER, "GET", "/v1/events?types=flow&zone=8", {}, False),
]


def test_rest_enforces_prefix_and_zone_scopes(http: Callable[..., httpx.Response]) -> None:
    for name, method, path, kwargs, is_allowed in REST_CASES:
        response = http(name, method, path, **kwargs)
        assert response.status_code == (200 if is_allowed else 403), f"{name}: {method} {path}: {response.text}"
        if not is_allowed:
            assert "lacks the required permission `" in response.json()["error"]["message"]


@pytest.mark.slow
def test_stream_closes_when_permission_expires(node: LocalNode, serve: Callable[..., GrpcServer]) -> None:
    token, permissions = TOKENS["reads keys"], (parse_permission("keys: read"),)
    policy_store = PolicyStore(
        TokenSet(anonymous=False),
        [AccessFileEntry("a", (hash_token(token),), (), permissions, time.time() + 1.5, "now")],
    )
    wire = RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=policy_store).port}")
    client = WatchClient(wire, bearer_metadata(token))
    assert client.create(key=b"k").created
    with pytest.raises(grpc.RpcError) as raised:
        client.next()
    assert parse_rpc_error(raised.value)[:2] == ("UNAVAILABLE", "the permission for this stream has expired")
    rejection = wire.expect_error(
        "/etcdserverpb.KV/Range", etcd.RangeRequest(key=b"k"), metadata=bearer_metadata(token)
    )
    assert rejection[:2] == ("UNAUTHENTICATED", "access for a expired: it was valid until now")
    wire.close()


def test_certificate_name_authenticates_caller(
    node: LocalNode, serve: Callable[..., GrpcServer], tmp_path: Path
) -> None:
    authority = CertificateAuthority(tmp_path)
    server = serve(node, policy_store=make_policy_store(), tls=authority.tls())
    root = authority.path.read_bytes()
    for name, code in (
        ("reads-keys.example", "INVALID_ARGUMENT"),
        ("reads-flows.example", "PERMISSION_DENIED"),
        ("x", "UNAUTHENTICATED"),
    ):
        files = authority.files(name, addresses=())
        assert files.certificate is not None
        assert files.key is not None
        credentials = grpc.ssl_channel_credentials(root, files.key.read_bytes(), files.certificate.read_bytes())
        with grpc.secure_channel(f"127.0.0.1:{server.port}", credentials) as channel:
            with pytest.raises(grpc.RpcError) as raised:
                channel.unary_unary("/etcdserverpb.KV/Range")(etcd.RangeRequest().SerializeToString(), timeout=30)
            assert raised.value.code().name == code, name


def test_busiest_backend_event_requires_full_flow_access(
    node: LocalNode, callers: Callable[[str], AuthenticatedWire], http: Callable[..., httpx.Response]
) -> None:
    for kind, text in ((BUSIEST_BACKEND, "web1 has most flows now"), ("reload", "reloaded")):
        node.monitor.queue_event(kind, text)
    node.monitor.run_checks()
    for name, kinds in (
        ("reads flows", {BUSIEST_BACKEND, "reload"}),
        (ZONE_CALLER, {"reload"}),
        ("reads keys", {"reload"}),
    ):
        rest_events = http(name, "GET", "/v1/history/events").json()["events"]
        request, response_type = monitoring_pb2.ListEventsRequest(), monitoring_pb2.ListEventsResponse
        caller = callers(name)
        grpc_events = caller.call(
            "/rocinante.v1.Cluster/ListEvents", request, response_type, metadata=caller.metadata
        ).events
        assert {event["kind"] for event in rest_events} == {event.kind for event in grpc_events} == kinds


def test_backend_growth_alert_requires_full_flow_access(node: LocalNode, http: Callable[..., httpx.Response]) -> None:
    node.monitor._anomalies.surges = (BackendSurge("web1", 12.5, 25_000),)
    for name, kinds in (("reads flows", [BACKEND_GROWN]), (ZONE_CALLER, []), ("reads keys", [])):
        headline = http(name, "GET", "/v1/status").json()["headline"]
        assert [alert["kind"] for alert in headline["concerns"]] == kinds
