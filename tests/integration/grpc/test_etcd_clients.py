"""Tests of the errors that etcd clients receive when the cluster is unavailable. These clients act on both the status
code and the exact message."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import grpc
import pytest
from google.protobuf.message import Message

from rocinante import limits
from rocinante.client.transport import classify
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.etcd.service import LEADER_FAILED, NO_LEADER, TIMED_OUT
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.state.command import Kind
from tests.integration.grpc.etcdctl_subcommands import run
from tests.integration.grpc.raw_client import Wire, failure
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
each_write = pytest.mark.parametrize(("method", "request_"), WRITES, ids=[name for name, _ in WRITES])


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.server.api.grpc.bounds.LEADERLESS_S", 0.2)
    monkeypatch.setattr("rocinante.server.api.grpc.bounds.STREAMS_LOOK_S", 0.05)


@each_write
def test_a_write_whose_outcome_is_not_known_is_unavailable(
    wire: Wire, node: LocalNode, monkeypatch: pytest.MonkeyPatch, method: str, request_: Message
) -> None:
    """etcd clients retry a write that fails with DEADLINE_EXCEEDED, which could apply it twice."""
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.2)
    node.be_slow()
    with pytest.raises(grpc.RpcError) as caught:
        wire.call(f"/etcdserverpb.KV/{method}", request_, pb.PutResponse)
    status, text, metadata = failure(caught.value)
    assert (status, text) == ("UNAVAILABLE", TIMED_OUT)
    assert classify(status, text, tuple(metadata.items()), method).unknown, (
        "the Rocinante client must also classify the outcome as unknown"
    )


@each_write
def test_who_brings_a_session_is_told_that_it_may_be_repeated(
    wire: Wire, node: LocalNode, monkeypatch: pytest.MonkeyPatch, method: str, request_: Message
) -> None:
    node.propose(Kind.SESSION_OPEN, b"", session=None).result()
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.2)
    node.be_slow()
    session = [("rocinante-session", f"{SESSION:016x}"), ("rocinante-seq", "1")]
    refused = wire.fail(f"/etcdserverpb.KV/{method}", request_, metadata=session)
    assert refused.code == "DEADLINE_EXCEEDED"


@requires("etcdctl")
def test_etcdctl_does_not_repeat_such_a_write(
    server: GrpcServer, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REQUEST_TIMEOUT_S_MAX", 0.5)
    node.be_slow()
    before = node.proposals
    command = ["etcdctl", f"--endpoints=127.0.0.1:{server.port}", "--command-timeout=20s", "put", "k", "x"]
    done = run(command)
    assert (done.returncode != 0, node.proposals - before) == (True, 1)
    assert TIMED_OUT in done.stderr


@pytest.mark.parametrize(("method", "request_"), [RANGE, *WRITES], ids=["Range", *(name for name, _ in WRITES)])
def test_who_wants_a_leader_is_refused_at_once_where_there_is_none(
    wire: Wire, node: LocalNode, method: str, request_: Message
) -> None:
    node.leader = 0
    node.be_slow()
    refused = wire.fail(f"/etcdserverpb.KV/{method}", request_, metadata=HAS_LEADER)
    assert refused[:2] == ("UNAVAILABLE", NO_LEADER)


@pytest.mark.parametrize(
    ("method", "request_", "text"),
    [(*RANGE, NO_LEADER), *((*write, LEADER_FAILED) for write in WRITES)],
    ids=["Range", *(name for name, _ in WRITES)],
)
def test_who_wants_a_leader_does_not_wait_long_without_one(
    wire: Wire, node: LocalNode, method: str, request_: Message, text: str
) -> None:
    """A write may have been applied by then, so it fails with a different message than a read."""
    node.be_slow()
    away = threading.Timer(0.2, setattr, (node, "leader", 0))
    away.start()
    refused = wire.fail(f"/etcdserverpb.KV/{method}", request_, metadata=HAS_LEADER, timeout_s=3600)
    assert refused[:2] == ("UNAVAILABLE", text)
    away.join()


@pytest.fixture
def demanding(wire: Wire) -> Iterator[WatchClient]:
    client = WatchClient(wire, metadata=HAS_LEADER)
    yield client
    client.end()


def test_a_watch_that_wants_a_leader_ends_without_one(wire: Wire, node: LocalNode, demanding: WatchClient) -> None:
    patient = WatchClient(wire)
    for watching in (patient, demanding):
        watching.create(key=b"k")
    put(wire, b"k")
    for watching in (patient, demanding):
        watching.events(1)
    leader, node.leader = node.leader, 0
    with pytest.raises(grpc.RpcError) as caught:
        demanding.next()
    assert failure(caught.value)[:2] == ("UNAVAILABLE", NO_LEADER)
    assert node.wait_until(lambda: node.watchers == 1, 30)
    with pytest.raises(grpc.RpcError) as caught:
        WatchClient(wire, metadata=HAS_LEADER).next()
    assert failure(caught.value)[:2] == ("UNAVAILABLE", NO_LEADER)
    node.leader = leader
    put(wire, b"k")
    assert len(patient.events(1)) == 1, "a watch without `hasleader` must wait for the leader"
    patient.end()
    again = WatchClient(wire, metadata=HAS_LEADER)
    assert again.create(key=b"k").created
    again.end()


def test_a_watch_that_wants_a_leader_outlives_an_election(
    wire: Wire, node: LocalNode, demanding: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.server.api.grpc.bounds.LEADERLESS_S", 60.0)
    demanding.create(key=b"k")
    leader, node.leader = node.leader, 0
    back = threading.Timer(0.3, setattr, (node, "leader", leader))
    back.start()
    back.join()
    put(wire, b"k")
    assert len(demanding.events(1)) == 1


# --- behavior that clients expect of the reported etcd version

MAINTENANCE = "/etcdserverpb.Maintenance/"


def hash_at(wire: Wire, revision: int) -> tuple[int, int]:
    answer = wire.call(f"{MAINTENANCE}HashKV", pb.HashKVRequest(revision=revision), pb.HashKVResponse)
    return answer.hash, answer.compact_revision


def test_kubernetes_takes_it(wire: Wire) -> None:
    """kubeadm requires 3.5.24. From 3.5.13, the API server serves reads from its watch cache."""
    version = wire.call(f"{MAINTENANCE}Status", pb.StatusRequest(), pb.StatusResponse).version
    assert (3, 5, 24) <= tuple(map(int, version.split("."))) < (3, 6)


def test_keys_have_a_hash_at_the_compacted_revision(wire: Wire) -> None:
    for _ in range(3):
        last = put(wire, b"a")
    put(wire, b"gone")
    last = delete(wire, b"gone")
    compact(wire, last)
    found = hash_at(wire, last)
    assert found == hash_at(wire, 0)
    assert found[1] == last
    put(wire, b"a")
    assert hash_at(wire, last) == found != hash_at(wire, 0)
    refused = wire.fail(f"{MAINTENANCE}HashKV", pb.HashKVRequest(revision=last - 1))
    assert refused[:2] == ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted")
