"""Tests of request batching. Single-key writes and gets that arrive together are executed as a batch, and each gets the
same result as it would alone."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from rocinante import native
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.net.codes import Status
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.etcd import kv
from rocinante.server.api.grpc.etcd.kv import KeyGets, SingleKeyWrites
from rocinante.server.api.grpc.etcd.service import Headers
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.interfaces import Outcome, ReadPoint
from rocinante.state.command import Kind
from tests.integration.grpc.kv_calls import RANGE, get, put
from tests.integration.grpc.raw_client import WAIT_S, Wire
from tests.integration.grpc.transports import FALLBACK
from tests.support.local_node import LocalNode

pytestmark = pytest.mark.skipif(FALLBACK, reason="the grpcio transport does not batch calls")
PUT = "/etcdserverpb.KV/Put"
LONG_WAY = (("hasleader", "true"),)
METHODS: dict[type[Message], tuple[str, type[Message]]] = {
    pb.PutRequest: ("Put", pb.PutResponse),
    pb.DeleteRangeRequest: ("DeleteRange", pb.DeleteRangeResponse),
    pb.TxnRequest: ("Txn", pb.TxnResponse),
}


def requests_for(key: bytes) -> Iterator[Message]:
    """Yields requests that create, update and delete a key. Only the conditions of the first update and the first
    conditional delete hold."""
    read, delete = pb.RequestOp(request_range=pb.RangeRequest(key=key)), pb.DeleteRangeRequest(key=key)
    yield pb.PutRequest(key=key, value=b"v")
    for version in (0, 1):
        for value in (b"", b"value" * 5000):
            compare = pb.Compare(key=key, target="VERSION", version=version)
            put = pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))
            yield pb.TxnRequest(compare=[compare], success=[put], failure=[read])
            yield pb.TxnRequest(compare=[compare], success=[put])
    yield pb.PutRequest(key=key, lease=404)
    for _ in range(2):
        compare = pb.Compare(key=key, target="CREATE", result="GREATER", create_revision=0)
        yield pb.TxnRequest(compare=[compare], success=[pb.RequestOp(request_delete_range=delete)], failure=[read])
    yield delete
    yield pb.PutRequest(key=key, value=b"v")
    yield delete


def without_place(answer: Any, key: bytes, first: int) -> str:
    """Formats a response for comparison: replaces the key with a placeholder and makes revisions relative to
    `base_revision`."""
    text = str(answer).replace(key.decode(), "KEY")
    return re.sub(r"revision: (\d+)", lambda found: f"revision: {int(found[1]) - first}", text)


def test_the_answer_is_the_same_on_both_ways(wire: Wire, node: LocalNode) -> None:
    found: list[list[str]] = []
    for key, metadata in ((b"short" * 30, ()), (b"other" * 30, LONG_WAY)):
        first = node.state.revision
        found.append([])
        for request in requests_for(key):
            name, kind = METHODS[type(request)]
            ask = wire.channel.unary_unary(f"/etcdserverpb.KV/{name}", None, None)
            try:
                answer: object = kind.FromString(ask(request.SerializeToString(), timeout=WAIT_S, metadata=metadata))
            except grpc.RpcError as error:
                answer = error.details()
            found[-1].append(without_place(answer, key, first))
    assert found[0] == found[1]
    assert sum("succeeded: true" in each for each in found[0]) == 2


def test_a_node_without_a_leader_says_the_same_on_both_ways(wire: Wire, node: LocalNode) -> None:
    node.be_without_leader()
    refused = wire.fail(PUT, pb.PutRequest(key=b"k", value=b"v"))
    assert (refused.code, refused.text) == ("UNAVAILABLE", "no leader within the time")


def test_a_client_that_leaves_is_counted(wire: Wire, node: LocalNode, server: GrpcServer) -> None:
    node.be_slow()
    wire.future(PUT, pb.PutRequest(key=b"k", value=b"v"), pb.PutResponse).cancel()
    stays = wire.future(PUT, pb.PutRequest(key=b"k", value=b"v"), pb.PutResponse)
    node.be_normal()
    assert stays.result().header.revision
    assert server.metrics()['grpc_requests_in_flight{method="etcdserverpb.KV/Put"}'] == 0


class Caller(SimpleNamespace):
    """A fake incoming put call that records its result."""

    def __init__(self, key: bytes) -> None:
        if not native.in_use:
            pytest.skip("writes are not batched without the C extension")
        super().__init__(metadata=(), names=(), deadline_s=None, path=PUT, on_peer_exit=None)
        self.request = pb.PutRequest(key=key, value=b"v").SerializeToString()
        self.heard: SimpleQueue[int | str] = SimpleQueue()

    def answer(self, raw: bytes, _metadata: object) -> None:
        self.heard.put(pb.PutResponse.FromString(raw).header.revision)

    def finish(self, status: Status, text: str, _metadata: object) -> None:
        self.heard.put(f"{status.name} {text}")


@pytest.mark.parametrize("revision", [1, 127, 128, 2**63 - 1])
@pytest.mark.parametrize("number", [1, 2**64 - 1])
def test_headers_are_encoded_as_protobuf_does(revision: int, number: int) -> None:
    leader: Any = SimpleNamespace(status=lambda: SimpleNamespace(cluster_id=number, id=number, term=number))
    headers = Headers(leader)
    for term in (0, 7):
        expected = pb.ResponseHeader(cluster_id=number, member_id=number, revision=revision, raft_term=term or number)
        (header,) = native.compiled.encode_headers(revision, 1)
        assert headers.completing(term)(header) == pb.PutResponse(header=expected).SerializeToString()


def put_together(server: GrpcServer, callers: Sequence[Caller], *, leaves: Caller | None = None) -> None:
    """Submits the puts in one event loop iteration. The call `disconnected`, if set, disconnects before it gets its
    response."""

    async def ask() -> None:
        puts: Any = SingleKeyWrites(server.running.calls, Kind.KV_PUT)
        assert all(puts.take(caller, caller.request) for caller in callers)
        if leaves is not None:
            leaves.on_gone = None

    asyncio.run_coroutine_threadsafe(ask(), server.loop).result(WAIT_S)


def test_each_of_those_that_came_together_gets_its_own_answer(
    wire: Wire, node: LocalNode, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, refused, gone, last = callers = [Caller(key) for key in (b"a", b"b", b"c", b"d")]
    propose, sizes = node.propose_together, list[int]()

    def with_a_refusal(kind: Kind, requests: Sequence[bytes], **how: Any) -> Future[Outcome]:
        sizes.append(len(requests))
        done = propose(kind, requests, **how).result(WAIT_S)
        done.result[1] = InvalidArgument("key", "is refused")  # type: ignore[index]  # a batch has a list of results
        answered: Future[Outcome] = Future()
        answered.set_result(done)
        return answered

    monkeypatch.setattr(node, "propose_together", with_a_refusal)
    put_together(server, callers, leaves=gone)
    assert refused.heard.get(timeout=WAIT_S) == "INVALID_ARGUMENT key: is refused"
    assert (first.heard.get(timeout=WAIT_S), last.heard.get(timeout=WAIT_S)) == (2, 5)
    assert gone.heard.empty()
    assert sizes == [4]
    assert get(wire, b"c").count == 1, "the write of the disconnected client was already proposed"


def test_where_there_is_no_room_for_all_some_are_carried_out(node: LocalNode, server: GrpcServer) -> None:
    node.be_slow()
    node.ingress_max = 2
    callers = [Caller(b"k%d" % number) for number in range(4)]
    put_together(server, callers)
    for caller in callers[2:]:
        assert str(caller.heard.get(timeout=WAIT_S)).startswith("RESOURCE_EXHAUSTED")
    node.be_normal()
    assert [caller.heard.get(timeout=WAIT_S) for caller in callers[:2]] == [2, 3]


def test_where_the_leader_has_no_room_for_all_each_is_judged_alone(
    node: LocalNode, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower learns only after proposing that the leader's disk is full."""
    propose = node.propose_together

    def full(kind: Kind, requests: Sequence[bytes], **how: Any) -> Future[Outcome]:
        if len(requests) == 1 and b"needs room" not in requests[0]:
            return propose(kind, requests, **how)
        refused: Future[Outcome] = Future()
        refused.set_exception(ResourceExhausted("the leader is out of space"))
        return refused

    monkeypatch.setattr(node, "propose_together", full)
    callers = [Caller(key) for key in (b"a", b"needs room", b"b")]
    put_together(server, callers)
    found = [caller.heard.get(timeout=WAIT_S) for caller in callers]
    assert found == [2, "RESOURCE_EXHAUSTED the leader is out of space", 3]


class Slow:
    """A fake proposer whose batches the test completes manually."""

    def __init__(self) -> None:
        self.asked: SimpleQueue[tuple[Sequence[bytes], Future[Outcome]]] = SimpleQueue()
        self.revision = 0

    def propose_together(self, _kind: Kind, requests: Sequence[bytes], **_how: Any) -> Future[Outcome]:
        done: Future[Outcome] = Future()
        self.asked.put((requests, done))
        return done

    def answer(self) -> list[bytes]:
        """Completes the oldest pending batch and returns its keys."""
        requests, done = self.asked.get(timeout=WAIT_S)
        results = native.compiled.encode_headers(self.revision + 1, len(requests))
        self.revision += len(requests)
        done.set_result(Outcome(1, 1, results))  # type: ignore[arg-type]  # a batch has a list of results
        return [pb.PutRequest.FromString(request).key for request in requests]


@pytest.fixture
def slow(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> Slow:
    made = Slow()
    monkeypatch.setattr(node, "propose_together", made.propose_together)
    return made


@pytest.mark.parametrize("is_held_long", [False, True])
def test_many_that_come_after_a_pause_are_carried_out_in_halves(
    slow: Slow, server: GrpcServer, monkeypatch: pytest.MonkeyPatch, is_held_long: bool
) -> None:
    monkeypatch.setattr(kv, "_HELD_S", 0.0 if is_held_long else 1e6)
    callers = [Caller(b"%03d" % number) for number in range(100)]
    put_together(server, callers)
    if is_held_long:  # the second half must not wait indefinitely for the result of the first
        (first, _), (second, _) = (slow.asked.get(timeout=WAIT_S) for _ in range(2))
        keys = [pb.PutRequest.FromString(request).key for request in (*first, *second)]
        assert keys == [b"%03d" % number for number in range(100)]
        return
    assert slow.answer() == [b"%03d" % number for number in range(50)]
    assert [caller.heard.get(timeout=WAIT_S) for caller in callers[:50]] == [*range(1, 51)]
    assert slow.answer() == [b"%03d" % number for number in range(50, 100)]
    assert [caller.heard.get(timeout=WAIT_S) for caller in callers[50:]] == [*range(51, 101)]


def test_no_later_put_overtakes_a_half_that_waits(
    slow: Slow, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "_HELD_S", 1e6)
    callers, later = [Caller(b"%03d" % number) for number in range(30)], Caller(b"later")

    async def ask() -> None:
        puts: Any = SingleKeyWrites(server.running.calls, Kind.KV_PUT)
        for caller in callers:
            assert puts.take(caller, caller.request)
        await asyncio.sleep(0)  # the loop iteration in which the batch is proposed
        await asyncio.sleep(0)
        assert puts.take(later, later.request)

    asyncio.run_coroutine_threadsafe(ask(), server.loop).result(WAIT_S)
    assert [len(slow.answer()) for _ in range(2)] == [15, 15]
    assert slow.answer() == [b"later"]


CALLS = 64


def test_the_answer_has_the_same_bytes_on_both_ways(wire: Wire) -> None:
    put(wire, b"full", b"value")
    put(wire, b"full", b"value 2")
    put(wire, b"empty", b"")
    put(wire, b"deleted")
    wire.call("/etcdserverpb.KV/DeleteRange", pb.DeleteRangeRequest(key=b"deleted"), pb.DeleteRangeResponse)
    for key in (b"full", b"empty", b"deleted", b"never", b"k" * 127, b"k" * 128):
        ask = wire.channel.unary_unary(RANGE, None, None)
        request = pb.RangeRequest(key=key).SerializeToString()
        assert ask(request, timeout=WAIT_S) == ask(request, timeout=WAIT_S, metadata=LONG_WAY), key


def test_all_that_come_in_one_turn_share_a_read_point(
    wire: Wire, node: LocalNode, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(wire, b"k")
    read, points = node.read, []

    def counted(**how: Any) -> Future[ReadPoint]:
        points.append(how)
        return read(**how)

    monkeypatch.setattr(node, "read", counted)
    answered: SimpleQueue[bytes] = SimpleQueue()
    call = partial(
        SimpleNamespace, metadata=(), names=(), deadline_s=None, respond=lambda raw, _metadata: answered.put(raw)
    )
    request = pb.RangeRequest(key=b"k").SerializeToString()

    async def ask() -> None:
        gets: Any = KeyGets(server.running.calls)
        assert all(gets.take(call(), request) for _ in range(CALLS))

    asyncio.run_coroutine_threadsafe(ask(), server.loop).result(WAIT_S)
    assert {answered.get(timeout=WAIT_S) for _ in range(CALLS)} == {get(wire, b"k").SerializeToString()}
    assert len(points) == 2, "expected one read index for the batch and one for the final get"
    assert all(how["linearizable"] for how in points)


def test_who_leaves_is_counted_and_the_others_get_their_answer(wire: Wire, node: LocalNode, server: GrpcServer) -> None:
    put(wire, b"k")
    node.be_slow()
    leaves, stays = (wire.future(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse) for _ in range(2))
    refused = wire.fail(RANGE, pb.RangeRequest(key=b"k"), timeout_s=0.2)
    assert refused.code in ("DEADLINE_EXCEEDED", "UNAVAILABLE"), "either the client or the node must report the timeout"
    leaves.cancel()
    node.be_normal()
    assert stays.result().count == 1
    method = 'method="etcdserverpb.KV/Range"'
    assert server.metrics()[f'grpc_requests_handled_total{{{method},code="OK"}}'] >= 1
    assert get(wire, b"k").count == 1
    assert server.metrics()[f"grpc_requests_in_flight{{{method}}}"] == 0


def test_a_node_that_refuses_says_why_to_each(wire: Wire, node: LocalNode) -> None:
    node.be_without_leader()
    refused = wire.fail(RANGE, pb.RangeRequest(key=b"k"))
    assert (refused.code, refused.text) == ("UNAVAILABLE", "no leader within the time")
