"""Tests of the errors that etcd clients receive when the cluster is unavailable. These clients act on both the status
code and the exact message."""

import threading
from collections.abc import Iterator

import grpc
import pytest
from google.protobuf.message import Message

from rocinante import limits
from rocinante.client.transport import classify_grpc_status
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.etcd.service import LEADER_FAILED, NO_LEADER, TIMED_OUT
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.state.command import CommandKind
from tests.integration.grpc.etcdctl_subcommands import run_etcdctl
from tests.integration.grpc.raw_client import RawGrpcClient, parse_rpc_error
from tests.integration.grpc.watch_client import WatchClient, compact, delete, put
from tests.support.local_node import LocalNode
from tests.support.tools import requires

HAS_LEADER = [("hasleader", "true")]
SESSION = 7
PUT = pb.PutRequest(key=b"k")
RANGE = ("Range", pb.RangeRequest(key=b"k"))
WRITES: list[tuple[str, Message]] = [
    ("Put", PUT),
    ("DeleteRange", pb.DeleteRangeRequest(key=b"k")),
    ("Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=PUT)])),
    ("Compact", pb.CompactionRequest(revision=2)),
]
for_each_write = pytest.mark.parametrize(("method", "request_"), WRITES, ids=[name for name, _ in WRITES])


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.server.api.grpc.constants.NO_LEADER_TIMEOUT_S", 0.2)
    monkeypatch.setattr("rocinante.server.api.grpc.constants.STREAM_CHECK_INTERVAL_S", 0.05)


@pytest.mark.slow
@for_each_write
def test_write_with_unknown_outcome_returns_unavailable(
    grpc_client: RawGrpcClient, node: LocalNode, monkeypatch: pytest.MonkeyPatch, method: str, request_: Message
) -> None:
    """etcd clients retry a write that fails with DEADLINE_EXCEEDED, which could apply it twice."""
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.2)
    node.be_slow()
    with pytest.raises(grpc.RpcError) as caught:
        grpc_client.call(f"/etcdserverpb.KV/{method}", request_, pb.PutResponse)
    status, text, metadata = parse_rpc_error(caught.value)
    assert (status, text) == ("UNAVAILABLE", TIMED_OUT)
    assert classify_grpc_status(status, text, tuple(metadata.items()), method).outcome_unknown, (
        "the Rocinante client must also classify the outcome as unknown"
    )


@for_each_write
def test_write_timeout_with_session_returns_deadline_exceeded(
    grpc_client: RawGrpcClient, node: LocalNode, monkeypatch: pytest.MonkeyPatch, method: str, request_: Message
) -> None:
    node.propose(CommandKind.SESSION_OPEN, b"", session=None).result()
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.2)
    node.be_slow()
    session = [("rocinante-session", f"{SESSION:016x}"), ("rocinante-seq", "1")]
    rejected = grpc_client.expect_error(f"/etcdserverpb.KV/{method}", request_, metadata=session)
    assert rejected.code == "DEADLINE_EXCEEDED"


@pytest.mark.slow
@requires("etcdctl")
def test_etcdctl_does_not_retry_timed_out_write(
    server: GrpcServer, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.5)
    node.be_slow()
    before = node.proposals
    command = ["etcdctl", f"--endpoints=127.0.0.1:{server.port}", "--command-timeout=20s", "put", "k", "x"]
    result = run_etcdctl(command)
    assert (result.returncode != 0, node.proposals - before) == (True, 1)
    assert TIMED_OUT in result.stderr


@pytest.mark.parametrize(("method", "request_"), [RANGE, *WRITES], ids=["Range", *(name for name, _ in WRITES)])
def test_require_leader_request_fails_immediately_without_leader(
    grpc_client: RawGrpcClient, node: LocalNode, method: str, request_: Message
) -> None:
    node.leader = 0
    node.be_slow()
    rejected = grpc_client.expect_error(f"/etcdserverpb.KV/{method}", request_, metadata=HAS_LEADER)
    assert rejected[:2] == ("UNAVAILABLE", NO_LEADER)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "request_", "text"),
    [(*RANGE, NO_LEADER), *((*write, LEADER_FAILED) for write in WRITES)],
    ids=["Range", *(name for name, _ in WRITES)],
)
def test_require_leader_request_fails_after_leader_loss(
    grpc_client: RawGrpcClient, node: LocalNode, method: str, request_: Message, text: str
) -> None:
    """A write may have been applied by then, so it fails with a different message than a read."""
    node.be_slow()
    leader_loss_timer = threading.Timer(0.2, setattr, (node, "leader", 0))
    leader_loss_timer.start()
    rejected = grpc_client.expect_error(f"/etcdserverpb.KV/{method}", request_, metadata=HAS_LEADER, timeout_s=3600)
    assert rejected[:2] == ("UNAVAILABLE", text)
    leader_loss_timer.join()


@pytest.fixture
def require_leader_watch(grpc_client: RawGrpcClient) -> Iterator[WatchClient]:
    client = WatchClient(grpc_client, metadata=HAS_LEADER)
    yield client
    client.end()


def test_require_leader_watch_closes_after_leader_loss(
    grpc_client: RawGrpcClient, node: LocalNode, require_leader_watch: WatchClient
) -> None:
    default_watch = WatchClient(grpc_client)
    for watch_client in (default_watch, require_leader_watch):
        watch_client.create(key=b"k")
    put(grpc_client, b"k")
    for watch_client in (default_watch, require_leader_watch):
        watch_client.events(1)
    leader, node.leader = node.leader, 0
    with pytest.raises(grpc.RpcError) as caught:
        require_leader_watch.next()
    assert parse_rpc_error(caught.value)[:2] == ("UNAVAILABLE", NO_LEADER)
    assert node.wait_until(lambda: node.watchers == 1, 30)
    with pytest.raises(grpc.RpcError) as caught:
        WatchClient(grpc_client, metadata=HAS_LEADER).next()
    assert parse_rpc_error(caught.value)[:2] == ("UNAVAILABLE", NO_LEADER)
    node.leader = leader
    put(grpc_client, b"k")
    assert len(default_watch.events(1)) == 1, "a watch without `hasleader` must wait for the leader"
    default_watch.end()
    new_watch = WatchClient(grpc_client, metadata=HAS_LEADER)
    assert new_watch.create(key=b"k").created
    new_watch.end()


def test_require_leader_watch_survives_election(
    grpc_client: RawGrpcClient, node: LocalNode, require_leader_watch: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.server.api.grpc.constants.NO_LEADER_TIMEOUT_S", 60.0)
    require_leader_watch.create(key=b"k")
    leader, node.leader = node.leader, 0
    election_timer = threading.Timer(0.3, setattr, (node, "leader", leader))
    election_timer.start()
    election_timer.join()
    put(grpc_client, b"k")
    assert len(require_leader_watch.events(1)) == 1


# --- behavior that clients expect of the reported etcd version

MAINTENANCE = "/etcdserverpb.Maintenance/"


def get_hash(grpc_client: RawGrpcClient, revision: int) -> tuple[int, int]:
    response = grpc_client.call(f"{MAINTENANCE}HashKV", pb.HashKVRequest(revision=revision), pb.HashKVResponse)
    return response.hash, response.compact_revision


def test_reported_version_satisfies_kubernetes(grpc_client: RawGrpcClient) -> None:
    """kubeadm requires 3.5.24. From 3.5.13, the API server serves reads from its watch cache."""
    version = grpc_client.call(f"{MAINTENANCE}Status", pb.StatusRequest(), pb.StatusResponse).version
    assert (3, 5, 24) <= tuple(map(int, version.split("."))) < (3, 6)


def test_hash_kv_works_at_compacted_revision(grpc_client: RawGrpcClient) -> None:
    for _ in range(3):
        last = put(grpc_client, b"a")
    put(grpc_client, b"gone")
    last = delete(grpc_client, b"gone")
    compact(grpc_client, last)
    compacted_hash = get_hash(grpc_client, last)
    assert compacted_hash == get_hash(grpc_client, 0)
    assert compacted_hash[1] == last
    put(grpc_client, b"a")
    assert get_hash(grpc_client, last) == compacted_hash != get_hash(grpc_client, 0)
    rejected = grpc_client.expect_error(f"{MAINTENANCE}HashKV", pb.HashKVRequest(revision=last - 1))
    assert rejected[:2] == ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted")
