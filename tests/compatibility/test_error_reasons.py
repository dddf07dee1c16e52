"""Provokes errors on real nodes, and checks their reasons in each interface."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial

import httpx
import pytest

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.client.rest_transport import classify_error_response
from rocinante.client.retry import RetryAction
from rocinante.client.transport import classify_grpc_status
from rocinante.errors import Reason, ResourceExhausted, RocinanteError
from rocinante.flows import FlowRecord
from rocinante.formats.datacenter_links import LinkView
from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.net.tokens import bearer_header, bearer_metadata, generate_token
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import link_pb2
from rocinante.server.auth.policy import hash_token
from rocinante.server.monitoring.health_checks import check_datacenter_links
from rocinante.state.command import decode_outcome, encode_outcome
from rocinante.state.stick_tables.constants import TABLES_MAX
from rocinante.stick_tables import KeyType, StickEntry, StickTable
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.write_stream import RawWriteStream, claim, make_flow
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.tools import ROOT

PUT, PUT_REQUEST = "/etcdserverpb.KV/Put", rpc_pb2.PutRequest(key=b"k")
MIB = 2**20


class NodeUnderTest:
    """The first node of a cluster, with a client for each interface."""

    def __init__(self, stack, cluster):
        self.cluster = cluster
        self.client = stack.enter_context(Client([cluster.endpoint(1)]))
        self.rest = stack.enter_context(RestClient(cluster.url(1)))
        self.grpc = stack.enter_context(closing(RawGrpcClient(cluster.endpoint(1))))

    def check_grpc(self, reason, path, request, **options):
        failure = self.grpc.expect_error(path, request, **options)
        assert failure.trailing.get("rocinante-reason") == reason, failure

    def check_rest(self, reason, method, path, **options):
        response = httpx.request(method, self.cluster.url(1) + path, trust_env=False, timeout=30, **options)
        assert response.is_error
        assert response.headers.get("Rocinante-Reason") == reason, response.text

    def run_failing_command(self, *arguments):
        command = [sys.executable, "-m", "rocinante", "-c", self.cluster.endpoint(1), *arguments]
        environment = os.environ | {"ROCINANTE_ERROR_FORMAT": "json"}
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode
        assert not result.stdout
        return json.loads(result.stderr)["error"]

    def wait_for_reason(self, reason, call):
        """Repeats a call with a short timeout, which can expire before the response arrives on a busy host."""
        self.cluster.wait_until(lambda: reason_of(lambda: call(timeout_s=0.3)) == reason, f"a call fails with {reason}")


def reason_of(call):
    try:
        call()
    except RocinanteError as error:
        return error.reason
    return None


@pytest.fixture
def start_node(tmp_path):
    def start(nodes=1, token="", timers=FAST_TIMERS, **options):
        cluster = stack.enter_context(Cluster(tmp_path / "cluster", nodes, timers=timers, **options))
        for node in cluster.nodes.values():
            node.headers = bearer_header(token) if token else {}
        cluster.start()
        cluster.wait_leader()
        return NodeUnderTest(stack, cluster)

    with ExitStack() as stack:
        yield start


@pytest.mark.slow
def test_each_quota_has_its_own_reason(start_node):
    node = start_node(flows={"max": 1000}, limits={"keyBytes": MIB})
    node.client.flows.put([FlowRecord(make_flow(number)) for number in range(1000)])
    node.client.kv.put("large", bytes(MIB))
    flow = make_flow(1000)
    for client in (node.client, node.rest):
        node.wait_for_reason("FLOW_QUOTA", partial(client.flows.put, FlowRecord(flow)))
        node.wait_for_reason("KEY_QUOTA", partial(client.kv.put, "k", b""))
    node.check_grpc("FLOW_QUOTA", "/rocinante.v1.Flow/Update", claim(flow))
    node.check_grpc("KEY_QUOTA", PUT, PUT_REQUEST)
    node.check_rest("KEY_QUOTA", "PUT", "/v1/kv/k")
    node.check_rest("KEY_QUOTA", "POST", "/v3/kv/put", json={"key": "aw=="})
    stream = RawWriteStream(node.grpc)
    stream.send(claim(flow), claim(flow, fields=["color"]))
    errors = [(response.error.code, response.error.reason) for response in stream.finish()]
    assert errors == [(8, "FLOW_QUOTA"), (3, "")]

    *tables, excess = (StickTable(f"t{number}", KeyType.IPV4, 4, 600_000, ()) for number in range(TABLES_MAX + 1))
    entries = [StickEntry(bytes(4), b"")]
    for table in tables:
        node.client.sticks.put(table, entries)
    node.wait_for_reason("STICK_QUOTA", partial(node.client.sticks.put, excess, entries))


@pytest.mark.slow
def test_unfulfillable_requests_have_reasons(start_node):
    node = start_node()
    expected = {"code": "FAILED_PRECONDITION", "reason": "ALREADY_VOTER", "message": "node1 is a voter already"}
    assert node.run_failing_command("members", "promote", "node1") == expected
    assert json.dumps({"error": expected}) in (ROOT / "docs/stability.md").read_text()
    assert node.run_failing_command("members", "promote")["code"] == "INVALID_ARGUMENT"

    node.check_rest("UNKNOWN_ROUTE", "GET", "/v1/unknown")
    node.check_rest(None, "GET", "/v1/kv/unknown")
    with RestClient(node.cluster.url(1) + "/unknown") as misdirected:
        assert reason_of(lambda: misdirected.kv.get("k")) == "UNKNOWN_ROUTE"

    node.check_grpc(None, PUT, rpc_pb2.PutRequest())
    node.check_grpc("MESSAGE_TOO_LARGE", PUT, bytes(21 * MIB))
    node.client.kv.put("large", bytes(MIB))
    reads = rpc_pb2.TxnRequest(success=[{"request_range": {"key": b"large"}}] * 20)
    node.check_grpc("RESPONSE_TOO_LARGE", "/etcdserverpb.KV/Txn", reads)


@pytest.mark.slow
def test_unavailable_node_reports_why(start_node):
    node = start_node(2, timers=FAST_TIMERS | {"requestTimeoutMs": 500})
    node.cluster.kill(2)
    node.cluster.wait_until(lambda: not node.cluster.status(1)["leader"], "the node has no leader")
    node.check_rest("NO_LEADER", "PUT", "/v1/kv/k")
    node.check_grpc("NO_LEADER", "/rocinante.v1.Flow/Update", claim(make_flow(1)), timeout_s=None)
    assert node.run_failing_command("--timeout", "2", "kv", "get", "k")["reason"] == "NO_LEADER"

    httpx.post(node.cluster.url(1) + "/v1/admin/grpc", json={"enabled": False}, trust_env=False).raise_for_status()
    for client in (node.client, node.rest):
        node.wait_for_reason("NOT_READY", partial(client.kv.get, "k"))
    node.check_rest("NOT_READY", "PUT", "/v1/kv/k")


@pytest.mark.slow
def test_expired_access_differs_from_unknown_token(start_node, tmp_path):
    own, expired, unknown = (generate_token() for _ in range(3))
    tokens, access = tmp_path / "tokens", tmp_path / "access.yaml"
    tokens.touch(mode=0o600)
    tokens.write_text(own)
    access.write_text(f"callers: [{{name: left, token: {hash_token(expired)}, may: admin, until: 2020-01-01}}]")
    node = start_node(token=own, auth={"tokenFile": str(tokens), "accessFile": str(access)})
    for token, reason in ((expired, "ACCESS_EXPIRED"), (unknown, None)):
        node.check_rest(reason, "POST", "/v1/login", json={"token": token})
        node.check_grpc(reason, "/rocinante.v1.Flow/Get", b"", metadata=bearer_metadata(token))
        with Client(node.cluster.endpoints(), token=token) as client:
            assert reason_of(partial(client.kv.get, "k")) == (reason or "")


@pytest.mark.slow
def test_full_disk_has_reason(start_node, tmp_path):
    if shutil.disk_usage(tmp_path).free >= 2**40:
        pytest.skip("the disk has more free space than the largest reserve")
    node = start_node(storage={"diskReserveBytes": 2**40})
    node.wait_for_reason("DISK_FULL", partial(node.client.kv.put, "k", b""))
    node.check_grpc("DISK_FULL", "/rocinante.v1.Flow/Update", claim(make_flow(1)))


@pytest.mark.parametrize(
    ("reason", "message", "action"),
    [("RESPONSE_TOO_LARGE", "reworded", RetryAction.STOP), ("FUTURE_REASON", "page through", RetryAction.BACK_OFF)],
)
def test_reason_takes_precedence_over_message(reason, message, action):
    body = json.dumps({"error": {"code": "RESOURCE_EXHAUSTED", "message": message}}).encode()
    for failed in (
        classify_grpc_status("RESOURCE_EXHAUSTED", message, (("rocinante-reason", reason),), "Range"),
        classify_error_response(429, body, reason),
    ):
        assert (failed.error.reason, failed.action) == (reason, action)


def test_stored_error_has_reason_without_storing_it():
    message = "table: there are 1000 stick tables already"
    stored = encode_outcome(ResourceExhausted(message, reason=Reason.STICK_QUOTA))
    assert stored == encode_outcome(ResourceExhausted(message))
    assert decode_outcome(stored).reason == "STICK_QUOTA"
    assert not ResourceExhausted("batch: the tables hold at most 5 flows").reason


@pytest.mark.parametrize(
    ("fields", "is_full"),
    [
        ({"problem": "reworded", "out_of_capacity": True}, True),
        ({"problem": "connection refused"}, False),
    ],
)
def test_full_link_is_recognized_by_its_field(fields, is_full):
    link = message_to_dataclass(LinkView, link_pb2.LinkStatus(datacenter="b", state="down", out_state="live", **fields))
    assert link.out_of_capacity == is_full
    assert ("correct the reported cause" in check_datacenter_links([link], 0)[0].advice) == is_full


def test_manual_lists_every_reason():
    section = (ROOT / "docs/reference/python.md").read_text().partition("### `Reason`\n")[2].partition("\n#")[0]
    assert re.findall(r"^\| `([A-Z_]+)` \|", section, re.MULTILINE) == list(Reason)
