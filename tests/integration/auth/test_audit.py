"""Tests that the audit log has one record per change on every API, and never contains values or tokens."""

import base64
import json
import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from rocinante.errors import ConfigError
from rocinante.flows import encode_batch
from rocinante.formats.flow_json import record_to_json
from rocinante.formats.flow_messages import record_to_message
from rocinante.net.tokens import bearer_header, bearer_metadata
from rocinante.pb.etcd import rpc_pb2 as etcd
from rocinante.pb.v1 import admin_pb2, backend_pb2, cluster_pb2, flow_pb2
from rocinante.server.api.grpc.audit_subjects import describe_change
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.auth.policy_store import PolicyStore
from tests.integration.auth.principals import ADMIN, TOKENS, make_policy_store
from tests.integration.auth.sample_requests import make_flow, make_txn
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.transports import either_transport
from tests.integration.rest.harness import NO_TLS
from tests.support.local_node import LocalNode

SECRET = b"a value that nobody else may see"


@pytest.fixture
def policy_store(tmp_path: Path) -> PolicyStore:
    store = make_policy_store()
    store.audit.configure(to_log=False, file=tmp_path / "audit")
    return store


def read_audit_records(policy_store: PolicyStore, path: Path) -> list[dict[str, Any]]:
    """Closes the audit log, checks that it contains no secrets, and returns all of its records."""
    policy_store.audit.close()
    assert SECRET.decode() not in path.read_text()
    assert not any(token in path.read_text() for token in (ADMIN, *TOKENS.values()))
    return [json.loads(line) for line in path.read_text().splitlines()]


PUT = etcd.RequestOp(request_put=etcd.PutRequest(key=b"/a/t", value=SECRET))
GET = etcd.RequestOp(request_range=etcd.RangeRequest(key=b"/a/t"))
CALLS = [
    # caller, method, request, expected `what` field (None: not audited)
    ("writes /a/", "etcdserverpb.KV/Put", etcd.PutRequest(key=b"/a/k", value=SECRET), "/a/k"),
    ("writes /a/", "etcdserverpb.KV/Put", etcd.PutRequest(key=b"/b/k", value=SECRET), None),
    ("writes /a/", "etcdserverpb.KV/Range", etcd.RangeRequest(key=b"/a/k"), None),
    ("writes /a/", "etcdserverpb.KV/Txn", etcd.TxnRequest(success=[PUT]), "/a/t"),
    ("writes /a/", "etcdserverpb.KV/Txn", make_txn(GET), None),
    ("writes /a/", "etcdserverpb.KV/Txn", make_txn(PUT), None),
    ("writes /a/", "etcdserverpb.KV/DeleteRange", etcd.DeleteRangeRequest(key=b"/a/", range_end=b"/a0"), "/a/ to /a0"),
    ("writes zone 7", "rocinante.v1.Flow/Put", flow_pb2.PutFlowsRequest(batch=encode_batch([make_flow(7)])[0]), ""),
    ("operator", "rocinante.v1.Cluster/RemoveMember", cluster_pb2.RemoveMemberRequest(id=1), None),
    (
        "operator",
        "rocinante.v1.Cluster/AddMember",
        cluster_pb2.AddMemberRequest(address="192.0.2.1", port=1),
        "address: 192.0.2.1, port: 1",
    ),
    (
        "writes flows",
        "rocinante.v1.Backend/SetState",
        backend_pb2.SetBackendStateRequest(address="10.0.0.5:80", state="draining", service="web", force=True),
        "address: 10.0.0.5:80, state: draining, service: web, force: True",
    ),
    (
        "writes flows",
        "rocinante.v1.Backend/Change",
        backend_pb2.ChangeBackendsRequest(backends=["10.0.0.5:80"], state="disabled", service="web", force=True),
        "backends: ['10.0.0.5:80'], state: disabled, service: web, force: True",
    ),
    ("operator", "rocinante.v1.Admin/Log", admin_pb2.LogRequest(), None),
    ("writes /a/", "etcdserverpb.Maintenance/Alarm", etcd.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"), None),
    (
        "operator",
        "etcdserverpb.Maintenance/Alarm",
        etcd.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"),
        "ACTIVATE NOSPACE",
    ),
    (
        "operator",
        "rocinante.v1.Flow/Update",
        flow_pb2.UpdateFlowsRequest(flows=[record_to_message(make_flow(zone)) for zone in (1, 2)], if_absent=True),
        "flows (if_absent: True)",
    ),
]


@either_transport
def test_grpc_writes_are_audited(
    policy_store: PolicyStore, tmp_path: Path, node: LocalNode, serve: Callable[..., GrpcServer]
) -> None:
    wire = RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=policy_store).port}")
    for caller, method, request, _ in CALLS:
        call = wire.channel.unary_unary(f"/{method}", type(request).SerializeToString, bytes)
        call.future(request, metadata=bearer_metadata(TOKENS[caller]), timeout=30).exception()
    wire.close()
    records = read_audit_records(policy_store, tmp_path / "audit")
    expected = [(caller, method, what) for caller, method, _, what in CALLS if what is not None]
    assert [(line["by"], line["did"], line["what"]) for line in records] == expected
    assert [line["count"] for line in records] == [1, 1, 2, 1, 1, 1, 1, 1, 2]
    assert {line["from"].partition(":")[0] for line in records} == {"127.0.0.1"}
    assert {line["outcome"] for line in records} == {"OK"}
    assert records[0]["right"] == "keys: write /a/"


def test_rest_writes_are_audited(
    policy_store: PolicyStore, tmp_path: Path, node: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    server = RestServer(node, host="127.0.0.1", port=0, threads=8, policy_store=policy_store)
    server.start()
    with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS) as http:
        http.headers = httpx.Headers(bearer_header(ADMIN))
        flows = [record_to_json(make_flow(zone), "dc1") for zone in (1, 2, 3)]
        assert http.put("/v1/kv/%FFk", content=SECRET).status_code == 200
        assert http.put("/v1/kv/k", content=SECRET, headers={"If-Match": "99"}).status_code == 409
        assert http.post("/v1/flows", json=flows).status_code == 200
        assert http.get("/v1/flows").status_code == 200
        assert http.delete("/v1/flows?zone=2").status_code == 200
        drain = {"address": "10.0.0.5:80", "state": "draining", "service": "web", "force": True}
        assert http.post("/v1/backends/status", json=drain).status_code == 200
        with caplog.at_level(logging.INFO):
            policy_store.audit.configure(to_log=True, file=tmp_path / "audit")
            assert http.post("/v1/admin/stop", json={}).status_code == 202
            records = read_audit_records(policy_store, tmp_path / "audit")
    server.stop()
    assert [(line["did"], line["what"], line["count"]) for line in records] == [
        ("PUT /v1/kv/{key}", "/v1/kv/\\xffk", 1),
        ("POST /v1/flows", "/v1/flows", 3),
        ("DELETE /v1/flows", "/v1/flows?zone=2", 1),
        ("POST /v1/backends/status", "address: 10.0.0.5:80, state: draining, service: web, force: True", 1),
        ("POST /v1/admin/stop", "/v1/admin/stop", 1),
    ]
    assert {(line["by"], line["shown_by"], line["right"]) for line in records} == {("token 1", "token", "admin")}
    logged = [record.message for record in caplog.records if record.name == "rocinante.server.auth.audit"]
    assert json.loads(logged[-1]) == records[-1]


def test_moves_are_audited_and_name_their_caller(
    policy_store: PolicyStore, tmp_path: Path, node: LocalNode, serve: Callable[..., GrpcServer]
) -> None:
    def begin(request):
        (result := Future()).set_result(request.move)
        return result

    node.moves = SimpleNamespace(begin=begin)
    server = RestServer(node, host="127.0.0.1", port=0, threads=8, policy_store=policy_store)
    server.start()
    url, headers = f"http://127.0.0.1:{server.port}/v1/failover/moves", bearer_header(TOKENS["evacuates"])
    move = httpx.post(url, json={"action": "drill", "place": "dc1"}, headers=headers, verify=NO_TLS).json()
    server.stop()
    assert move["requested_by"] == "evacuates"
    wire = RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=policy_store).port}")
    call = wire.channel.unary_unary("/rocinante.v1.Backend/MoveTraffic", bytes, bytes)
    request = backend_pb2.MoveTrafficRequest(action="drill", place="dc1")
    call(request.SerializeToString(), metadata=bearer_metadata(TOKENS["evacuates"]), timeout=30)
    wire.close()
    records = read_audit_records(policy_store, tmp_path / "audit")
    assert [(line["right"], line["what"]) for line in records] == [("failover", "action: drill, place: dc1")] * 2


def test_etcd_gateway_write_is_audited(
    policy_store: PolicyStore, tmp_path: Path, node: LocalNode, serve: Callable[..., GrpcServer]
) -> None:
    server = RestServer(node, host="127.0.0.1", port=0, threads=8, policy_store=policy_store)
    server.set_grpc_methods(serve(node, policy_store=policy_store).local_client)
    server.start()
    body = {"key": base64.b64encode(b"/a/k").decode(), "value": base64.b64encode(SECRET).decode()}
    url, headers = f"http://127.0.0.1:{server.port}/v3/kv/put", bearer_header(TOKENS["writes /a/"])
    assert httpx.post(url, json=body, headers=headers, timeout=30).status_code == 200
    server.stop()
    (line,) = read_audit_records(policy_store, tmp_path / "audit")
    assert (line["by"], line["did"], line["what"], line["from"]) == (
        "writes /a/",
        "etcdserverpb.KV/Put",
        "/a/k",
        "127.0.0.1",
    )


def test_audit_file_supports_rotation_and_rejects_directory(policy_store: PolicyStore, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot write the audit log: Is a directory"):
        policy_store.audit.configure(to_log=False, file=tmp_path)
    assert policy_store.audit.is_enabled, "the previous configuration must stay in effect"
    assert (tmp_path / "audit").stat().st_mode & 0o777 == 0o640
    (tmp_path / "audit").rename(tmp_path / "audit.1")
    policy_store.audit.configure(to_log=False, file=tmp_path / "audit")
    policy_store.audit.close()


def test_write_is_audited_after_client_cancels(
    policy_store: PolicyStore, tmp_path: Path, node: LocalNode, serve: Callable[..., GrpcServer]
) -> None:
    wire = RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=policy_store).port}")
    node.be_slow()
    before = node.proposals
    request = etcd.PutRequest(key=b"/a/k", value=SECRET)
    call = wire.channel.unary_unary("/etcdserverpb.KV/Put", type(request).SerializeToString, bytes).future(
        request, metadata=bearer_metadata(TOKENS["writes /a/"]), timeout=30
    )
    assert node.wait_until(lambda: node.proposals > before, 30)
    call.cancel()
    deadline_s = time.monotonic() + 30
    while not (tmp_path / "audit").read_text() and time.monotonic() < deadline_s:
        time.sleep(0.01)
    node.be_normal()
    wire.close()
    (line,) = read_audit_records(policy_store, tmp_path / "audit")
    assert (line["what"], line["outcome"]) == ("/a/k", "DEADLINE_EXCEEDED")


def test_grpc_time_change_is_described_with_both_times() -> None:
    response = cluster_pb2.SetTimeResponse(previous_ms=5, now_ms=9)
    assert describe_change(cluster_pb2.SetTimeRequest(expected_ms=8), response) == "from 5 ms to 9 ms"
