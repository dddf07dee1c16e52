"""Fuzzes a real node over gRPC with arbitrary messages, invalid bytes, floods and abandoned streams.

The node must return only documented status codes, stay alive and log no errors."""

import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import grpc
import psutil
import pytest
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante import limits
from rocinante.errors import Code
from rocinante.flows import FlowTuple
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import admin_pb2, cluster_pb2, flow_pb2
from tests.fuzz.runs import fuzz_settings
from tests.fuzz.samples import SESSION, sample_batches
from tests.fuzz.strategies import FieldStrategies, proto_messages
from tests.integration.node.helpers import FAST_TIMERS, get_metrics
from tests.support.cluster import Cluster
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

UNARY: Final[dict[str, type[Message]]] = {
    "/etcdserverpb.KV/Range": rpc_pb2.RangeRequest,
    "/etcdserverpb.KV/Put": rpc_pb2.PutRequest,
    "/etcdserverpb.KV/DeleteRange": rpc_pb2.DeleteRangeRequest,
    "/etcdserverpb.KV/Txn": rpc_pb2.TxnRequest,
    "/etcdserverpb.KV/Compact": rpc_pb2.CompactionRequest,
    "/rocinante.v1.Flow/Put": flow_pb2.PutFlowsRequest,
    "/rocinante.v1.Flow/Update": flow_pb2.UpdateFlowsRequest,
    "/rocinante.v1.Flow/Get": flow_pb2.GetFlowsRequest,
    "/rocinante.v1.Flow/List": flow_pb2.ListFlowsRequest,
    "/rocinante.v1.Flow/Delete": flow_pb2.DeleteFlowsRequest,
    "/rocinante.v1.Cluster/Status": cluster_pb2.StatusRequest,
    "/rocinante.v1.Cluster/Members": cluster_pb2.MembersRequest,
    "/rocinante.v1.Cluster/AddMember": cluster_pb2.AddMemberRequest,
    "/rocinante.v1.Cluster/PromoteMember": cluster_pb2.PromoteMemberRequest,
    "/rocinante.v1.Cluster/RemoveMember": cluster_pb2.RemoveMemberRequest,
    "/rocinante.v1.Cluster/FinalizeUpgrade": cluster_pb2.FinalizeUpgradeRequest,
    "/rocinante.v1.Cluster/SetTime": cluster_pb2.SetTimeRequest,
    "/rocinante.v1.Cluster/TransferLeader": cluster_pb2.TransferLeaderRequest,
    "/rocinante.v1.Cluster/OpenSession": cluster_pb2.OpenSessionRequest,
    "/rocinante.v1.Cluster/CloseSession": cluster_pb2.CloseSessionRequest,
    "/rocinante.v1.Admin/Log": admin_pb2.LogRequest,
    "/rocinante.v1.Admin/Digest": admin_pb2.DigestRequest,
    "/rocinante.v1.Admin/Snapshot": admin_pb2.SnapshotRequest,
}
"""Excludes Admin/Stop and Admin/SetGrpc, which would take the node out of service."""
STREAMS: Final[dict[str, type[Message]]] = {
    "/etcdserverpb.Watch/Watch": rpc_pb2.WatchRequest,
    "/rocinante.v1.Flow/Watch": flow_pb2.WatchFlowsRequest,
    "/rocinante.v1.Admin/Save": admin_pb2.SaveRequest,
}
OTHER_METHODS: Final = (
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.KV/Nothing",
    "/nobody.Here/Ever",
    "/",
)
SIZE_LIMIT_METHODS: Final = (
    "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn", "/rocinante.v1.Flow/Put", "/rocinante.v1.Cluster/Status",
    "/etcdserverpb.Watch/Watch", "/rocinante.v1.Flow/Watch",
)  # fmt: skip
DOCUMENTED_CODES: Final = {"OK", *Code} - {Code.INTERNAL, Code.DATA_LOSS}
KEYS: Final = st.sampled_from([b"a", b"b", b"c", b"\0"])
TUPLE: Final = FlowTuple.from_text("tcp", "10.0.0.1:1000", "192.0.2.1:80")
FIELD_STRATEGIES: Final[FieldStrategies] = {
    **{f"etcdserverpb.{kind}.key": KEYS for kind in ("RangeRequest", "PutRequest", "DeleteRangeRequest", "Compare")},
    "etcdserverpb.RangeRequest.revision": st.integers(0, 30),
    "etcdserverpb.CompactionRequest.revision": st.integers(0, 30),
    "etcdserverpb.CompactionRequest.physical": st.just(False),
    "etcdserverpb.WatchCreateRequest.start_revision": st.integers(0, 30),
    "rocinante.v1.Endpoint.address": st.sampled_from([TUPLE.source, TUPLE.destination, bytes(16)]),
    "rocinante.v1.Endpoint.port": st.integers(0, 100),
    "rocinante.v1.Tuple.zone": st.integers(0, 1),
    "rocinante.v1.Tuple.protocol": st.sampled_from([1, 6, 17]),
    "rocinante.v1.FlowRecord.tcp_state": st.integers(0, 9),
    "rocinante.v1.FlowRecord.flags": st.integers(0, 31),
    "rocinante.v1.PutFlowsRequest.batch": st.sampled_from([b"", *sample_batches()]),
    "rocinante.v1.PutFlowsRequest.origin": st.sampled_from(["", "dc2"]),
    "rocinante.v1.FlowFilter.address": st.sampled_from(["10.0.0.0/8", "::/0", "1.2.3.4"]),
    "rocinante.v1.FlowFilter.port": st.integers(0, 65535),
    "rocinante.v1.GetFlowsRequest.keys": st.just(TUPLE.key()),
    "rocinante.v1.DeleteFlowsRequest.keys": st.just(TUPLE.key()),
    "rocinante.v1.AddMemberRequest.port": st.integers(1, 9),
    "rocinante.v1.CloseSessionRequest.session": st.just(SESSION),
    "rocinante.v1.DigestRequest.at_index": st.integers(0, 5),
}
METADATA: Final = st.sampled_from(
    [(), (("rocinante-session", f"{SESSION:016x}"), ("rocinante-seq", "1")), (("rocinante-session", "x"),),
     (("rocinante-seq", "18446744073709551615"), ("rocinante-session", "f" * 16)), (("grpc-timeout", "1n"),)]
)  # fmt: skip
ROOT: Final = Path(__file__).parents[2]
WATCHES: Final = 400
WATCH_BYTES_MAX: Final = 2 << 20
"""Memory limit per unread watch: one response in flight and one queued, of 200 kB each, plus gRPC's copies. Buffering
all of its events would take 30 MB."""
TIMEOUT_S: Final = 2.0
BLOCKING_TIMEOUT_S: Final = 0.3
"""Timeout for calls that wait for an event or a log index that may never arrive."""


class NodeUnderTest:
    """A running node and a gRPC channel to it."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.channel = grpc.insecure_channel(
            cluster.endpoint(1), options=[("grpc.max_send_message_length", -1), ("grpc.enable_retries", 0)]
        )

    def unary(self, method: str, raw: bytes, metadata: Any = (), timeout_s: float = TIMEOUT_S) -> str:
        """Makes a unary call and returns the name of its status code."""
        try:
            self.channel.unary_unary(method)(raw, timeout=timeout_s, metadata=metadata, wait_for_ready=True)
        except grpc.RpcError as error:
            return str(error.code().name)
        return "OK"

    def stream(
        self,
        method: str,
        payloads: list[bytes],
        responses_max: int = 3,
        metadata: Any = (),
        timeout_s: float = BLOCKING_TIMEOUT_S,
    ) -> str:
        """Sends `payloads`, reads a few responses and returns the name of the status code, or "OK" if the stream is
        still open."""
        call = self.channel.stream_stream(method)(iter(payloads), timeout=timeout_s, metadata=metadata)
        try:
            for _, _response in zip(range(responses_max), call, strict=False):
                pass
        except grpc.RpcError as error:
            return str(error.code().name)
        finally:
            call.cancel()
        return "OK"

    def check_healthy(self) -> None:
        """Checks that the node is running, serves requests, and has logged no unexpected error."""
        value = self.cluster.put(1, "fuzz/alive", "yes") and self.cluster.get(1, "fuzz/alive")
        assert value == "yes"
        log = self.cluster.nodes[1].log.read_text(errors="replace")
        assert not re.findall(r"^.*(?:Traceback|unexpected error| ERROR ).*$", log, re.M)


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeUnderTest]:
    with Cluster(tmp_path_factory.mktemp("grpc"), nodes=1, timers=FAST_TIMERS, storage={"engine": "memory"}) as cluster:
        cluster.start()
        cluster.wait_leader()
        node = NodeUnderTest(cluster)
        node.unary("/rocinante.v1.Flow/Put", flow_pb2.PutFlowsRequest(batch=sample_batches()[0]).SerializeToString())
        yield node
        node.channel.close()
        node.check_healthy()


@pytest.mark.parametrize("method", UNARY)
def test_unary_method_handles_arbitrary_messages(target: NodeUnderTest, method: str) -> None:
    unused_port = free_port()

    @settings(fuzz_settings(30))
    @given(message=proto_messages(UNARY[method], FIELD_STRATEGIES), metadata=METADATA)
    def run(message: Message, metadata: Any) -> None:
        if isinstance(message, cluster_pb2.AddMemberRequest):
            message.voter = False  # A voter that does not exist would hold half of the votes.
            if 0 < message.port < 65536:  # The node connects to this address.
                message.address, message.port = "127.0.0.1", unused_port
        timeout_s = BLOCKING_TIMEOUT_S if isinstance(message, admin_pb2.DigestRequest) else TIMEOUT_S
        assert target.unary(method, message.SerializeToString(), metadata, timeout_s) in DOCUMENTED_CODES, message

    run()
    target.check_healthy()


@pytest.mark.parametrize("method", STREAMS)
def test_streaming_method_handles_arbitrary_messages(target: NodeUnderTest, method: str) -> None:
    kind = STREAMS[method]

    @settings(fuzz_settings(30))
    @given(sent=st.lists(proto_messages(kind, FIELD_STRATEGIES), min_size=1, max_size=4))
    def run(sent: list[Message]) -> None:
        requests = sent if method.endswith("Watch/Watch") else sent[:1]
        status = target.stream(method, [message.SerializeToString() for message in requests], responses_max=1)
        assert status in DOCUMENTED_CODES, sent

    run()
    target.check_healthy()


@settings(fuzz_settings(60))
@given(method=st.sampled_from([*UNARY, *STREAMS]), raw=st.binary(max_size=100), metadata=METADATA)
def test_invalid_protobuf_gets_documented_status(target: NodeUnderTest, method: str, raw: bytes, metadata: Any) -> None:
    if method in STREAMS:
        assert target.stream(method, [raw], responses_max=1, metadata=metadata) in DOCUMENTED_CODES
    else:
        assert target.unary(method, raw, metadata) in DOCUMENTED_CODES


@pytest.mark.parametrize("method", OTHER_METHODS)
def test_invalid_bytes_get_documented_status_on_other_grpc_methods(target: NodeUnderTest, method: str) -> None:
    for raw in (b"", b"\xff\xff\xff", b"\x0a\x80\x80\x80\x80\x10"):
        assert target.unary(method, raw) in DOCUMENTED_CODES
        assert target.stream(method, [raw], responses_max=1) in DOCUMENTED_CODES
    target.check_healthy()


@pytest.mark.parametrize("method", SIZE_LIMIT_METHODS)
def test_oversized_message_is_rejected(target: NodeUnderTest, method: str) -> None:
    sizes = [limits.GRPC_MESSAGE_BYTES_MAX - 64] if method in UNARY else []  # A watch would accept it and then block.
    for size in (*sizes, limits.GRPC_MESSAGE_BYTES_MAX + 1):
        unknown = b"\xfa\x7f" + _encode_varint(size) + bytes(size)  # An unknown field, which the parser skips.
        if method in UNARY:
            status = target.unary(method, unknown, timeout_s=60.0)
        else:
            status = target.stream(method, [unknown], timeout_s=60.0)
        assert status in DOCUMENTED_CODES
        if size > limits.GRPC_MESSAGE_BYTES_MAX:
            assert status == "RESOURCE_EXHAUSTED"


def _encode_varint(number: int) -> bytes:
    parts = bytearray()
    while number > 127:
        parts.append(number & 127 | 128)
        number >>= 7
    return bytes([*parts, number])


def test_unread_watches_use_bounded_memory(target: NodeUnderTest) -> None:
    """Opens 400 watches that are never read, while 16 concurrent callers write large values. The watches must close
    when their client exits."""
    process = psutil.Process(target.cluster.pid(1))
    before = process.memory_info().rss
    # A half-closed stream stays open while it has a watch, so watches from other tests may still exist.
    existing_watches = get_metrics(target.cluster, 1)["watch_watchers"]
    flood = [sys.executable, "-m", "tests.fuzz.flood", target.cluster.endpoint(1), str(WATCHES)]
    with subprocess.Popen(flood, cwd=ROOT, stdout=subprocess.PIPE, text=True) as client:
        try:
            assert client.stdout is not None
            assert client.stdout.readline() == f"{WATCHES}\n"
            assert get_metrics(target.cluster, 1)["watch_watchers"] >= existing_watches + WATCHES
            large = rpc_pb2.PutRequest(key=b"flood", value=bytes(200_000)).SerializeToString()
            with ThreadPoolExecutor(16) as pool:
                statuses = list(pool.map(lambda _: target.unary("/etcdserverpb.KV/Put", large, (), 60.0), range(150)))
            assert set(statuses) <= DOCUMENTED_CODES
            assert "OK" in statuses
            growth_bytes = process.memory_info().rss - before
        finally:
            client.kill()
    assert growth_bytes < WATCHES * WATCH_BYTES_MAX
    target.check_healthy()
    target.cluster.wait_until(
        lambda: get_metrics(target.cluster, 1)["watch_watchers"] <= existing_watches, "all watches are closed"
    )
