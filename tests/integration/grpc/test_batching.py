"""Tests of request batching. Single-key writes and gets that arrive together are executed as a batch, and each gets the
same result as it would alone."""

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

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.net.codes import GrpcStatus
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.etcd import kv
from rocinante.server.api.grpc.etcd.kv import KeyGetBatcher, KeyWriteBatcher
from rocinante.server.api.grpc.etcd.service import HeaderEncoder
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.interfaces import ProposalOutcome, ReadPoint
from rocinante.state.command import CommandKind
from tests.integration.grpc.kv_calls import RANGE, get, put
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient
from tests.integration.grpc.transports import USE_GRPCIO
from tests.support.local_node import LocalNode

pytestmark = pytest.mark.skipif(USE_GRPCIO, reason="the grpcio transport does not batch calls")
PUT = "/etcdserverpb.KV/Put"
UNBATCHED_METADATA = (("hasleader", "true"),)
METHODS: dict[type[Message], tuple[str, type[Message]]] = {
    pb.PutRequest: ("Put", pb.PutResponse),
    pb.DeleteRangeRequest: ("DeleteRange", pb.DeleteRangeResponse),
    pb.TxnRequest: ("Txn", pb.TxnResponse),
}


def generate_requests(key: bytes) -> Iterator[Message]:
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
    yield pb.PutRequest(key=key, ignore_value=True, prev_kv=True)
    yield pb.TxnRequest(failure=[read], success=[pb.RequestOp(request_delete_range=delete), read])
    yield pb.PutRequest(key=key, ignore_value=True)


def normalize_response(response: Any, key: bytes, base_revision: int) -> str:
    """Formats a response for comparison: replaces the key with a placeholder and makes revisions relative to
    `base_revision`."""
    text = str(response).replace(key.decode(), "KEY")
    return re.sub(r"revision: (\d+)", lambda match: f"revision: {int(match[1]) - base_revision}", text)


def test_batched_and_unbatched_writes_return_same_responses(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    results: list[list[str]] = []
    for key, metadata in ((b"short" * 30, ()), (b"other" * 30, UNBATCHED_METADATA)):
        base_revision = node.state.revision
        results.append([])
        for request in generate_requests(key):
            name, response_type = METHODS[type(request)]
            method = grpc_client.channel.unary_unary(f"/etcdserverpb.KV/{name}", None, None)
            try:
                response: object = response_type.FromString(
                    method(request.SerializeToString(), timeout=WAIT_S, metadata=metadata)
                )
            except grpc.RpcError as error:
                response = error.details()
            results[-1].append(normalize_response(response, key, base_revision))
    assert results[0] == results[1]
    assert sum("succeeded: true" in text for text in results[0]) == 3


def test_batched_put_reports_missing_leader(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    node.be_without_leader()
    rejected = grpc_client.expect_error(PUT, pb.PutRequest(key=b"k", value=b"v"))
    assert (rejected.code, rejected.text) == ("UNAVAILABLE", "no leader within the time")


def test_canceled_put_is_not_counted_in_flight(grpc_client: RawGrpcClient, node: LocalNode, server: GrpcServer) -> None:
    node.be_slow()
    grpc_client.future(PUT, pb.PutRequest(key=b"k", value=b"v"), pb.PutResponse).cancel()
    remaining = grpc_client.future(PUT, pb.PutRequest(key=b"k", value=b"v"), pb.PutResponse)
    node.be_normal()
    assert remaining.result().header.revision
    assert server.metrics()['grpc_requests_in_flight{method="etcdserverpb.KV/Put"}'] == 0


class FakePutCall(SimpleNamespace):
    """A fake incoming put call that records its result."""

    def __init__(self, key: bytes) -> None:
        super().__init__(metadata=(), certificate_names=(), deadline_s=None, path=PUT, on_disconnect=None)
        self.request = pb.PutRequest(key=key, value=b"v").SerializeToString()
        self.results: SimpleQueue[int | str] = SimpleQueue()

    def respond(self, raw: bytes, _metadata: object) -> None:
        self.results.put(pb.PutResponse.FromString(raw).header.revision)

    def finish(self, status: GrpcStatus, text: str, _metadata: object) -> None:
        self.results.put(f"{status.name} {text}")


def encode_put_response(revision: int) -> bytes:
    return pb.PutResponse(header=pb.ResponseHeader(revision=revision)).SerializeToString()


@pytest.mark.parametrize("revision", [1, 127, 128, 2**63 - 1])
@pytest.mark.parametrize("number", [1, 2**64 - 1])
def test_header_encoding_matches_protobuf(revision: int, number: int) -> None:
    leader: Any = SimpleNamespace(status=lambda: SimpleNamespace(cluster_id=number, id=number, term=number))
    headers = HeaderEncoder(leader)
    for term in (0, 7):
        expected = pb.ResponseHeader(cluster_id=number, member_id=number, revision=revision, raft_term=term or number)
        header = encode_put_response(revision)
        assert headers.get_header_completer(term)(header) == pb.PutResponse(header=expected).SerializeToString()


def submit_put_batch(
    server: GrpcServer, calls: Sequence[FakePutCall], *, disconnected: FakePutCall | None = None
) -> None:
    """Submits the puts in one event loop iteration. The call `disconnected`, if set, disconnects before it gets its
    response."""

    async def submit() -> None:
        puts: Any = KeyWriteBatcher(server.running.shared, CommandKind.KV_PUT)
        assert all(puts.try_accept(caller, caller.request) for caller in calls)
        if disconnected is not None:
            disconnected.on_disconnect = None

    asyncio.run_coroutine_threadsafe(submit(), server.loop).result(WAIT_S)


def test_each_batched_put_gets_own_result(
    grpc_client: RawGrpcClient, node: LocalNode, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, rejected, disconnected, last = calls = [FakePutCall(key) for key in (b"a", b"b", b"c", b"d")]
    propose, sizes = node.propose_batch, list[int]()

    def propose_with_rejection(kind: CommandKind, requests: Sequence[bytes], **options: Any) -> Future[ProposalOutcome]:
        sizes.append(len(requests))
        outcome = propose(kind, requests, **options).result(WAIT_S)
        outcome.result[1] = InvalidArgument("key", "is refused")  # type: ignore[index]  # a batch has a list of results
        future: Future[ProposalOutcome] = Future()
        future.set_result(outcome)
        return future

    monkeypatch.setattr(node, "propose_batch", propose_with_rejection)
    submit_put_batch(server, calls, disconnected=disconnected)
    assert rejected.results.get(timeout=WAIT_S) == "INVALID_ARGUMENT key: is refused"
    assert (first.results.get(timeout=WAIT_S), last.results.get(timeout=WAIT_S)) == (2, 5)
    assert disconnected.results.empty()
    assert sizes == [4]
    assert get(grpc_client, b"c").count == 1, "the write of the disconnected client was already proposed"


def test_batch_is_partly_accepted_when_ingress_full(node: LocalNode, server: GrpcServer) -> None:
    node.be_slow()
    node.ingress_max = 2
    calls = [FakePutCall(b"k%d" % number) for number in range(4)]
    submit_put_batch(server, calls)
    for caller in calls[2:]:
        assert str(caller.results.get(timeout=WAIT_S)).startswith("RESOURCE_EXHAUSTED")
    node.be_normal()
    assert [caller.results.get(timeout=WAIT_S) for caller in calls[:2]] == [2, 3]


def test_batch_over_leader_quota_is_retried_individually(
    node: LocalNode, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower learns only after proposing that the leader's disk is full."""
    propose = node.propose_batch

    def propose_with_full_disk(kind: CommandKind, requests: Sequence[bytes], **options: Any) -> Future[ProposalOutcome]:
        if len(requests) == 1 and b"needs room" not in requests[0]:
            return propose(kind, requests, **options)
        rejected: Future[ProposalOutcome] = Future()
        rejected.set_exception(ResourceExhausted("the leader is out of space"))
        return rejected

    monkeypatch.setattr(node, "propose_batch", propose_with_full_disk)
    calls = [FakePutCall(key) for key in (b"a", b"needs room", b"b")]
    submit_put_batch(server, calls)
    results = [caller.results.get(timeout=WAIT_S) for caller in calls]
    assert results == [2, "RESOURCE_EXHAUSTED the leader is out of space", 3]


class ManualProposer:
    """A fake proposer whose batches the test completes manually."""

    def __init__(self) -> None:
        self.pending: SimpleQueue[tuple[Sequence[bytes], Future[ProposalOutcome]]] = SimpleQueue()
        self.revision = 0

    def propose_together(
        self, _kind: CommandKind, requests: Sequence[bytes], **_options: Any
    ) -> Future[ProposalOutcome]:
        future: Future[ProposalOutcome] = Future()
        self.pending.put((requests, future))
        return future

    def complete_next_batch(self) -> list[bytes]:
        """Completes the oldest pending batch and returns its keys."""
        requests, future = self.pending.get(timeout=WAIT_S)
        results = [encode_put_response(self.revision + number) for number in range(1, len(requests) + 1)]
        self.revision += len(requests)
        future.set_result(ProposalOutcome(1, 1, results))  # type: ignore[arg-type]  # a batch has a list of results
        return [pb.PutRequest.FromString(request).key for request in requests]


@pytest.fixture
def manual_proposer(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> ManualProposer:
    proposer = ManualProposer()
    monkeypatch.setattr(node, "propose_batch", proposer.propose_together)
    return proposer


@pytest.mark.parametrize("delay_expires", [False, True])
def test_put_burst_after_idle_is_split_into_two_proposals(
    manual_proposer: ManualProposer, server: GrpcServer, monkeypatch: pytest.MonkeyPatch, delay_expires: bool
) -> None:
    monkeypatch.setattr(kv, "_SECOND_HALF_DELAY_S", 0.0 if delay_expires else 1e6)
    calls = [FakePutCall(b"%03d" % number) for number in range(100)]
    submit_put_batch(server, calls)
    if delay_expires:  # the second half must not wait indefinitely for the result of the first
        (first, _), (second, _) = (manual_proposer.pending.get(timeout=WAIT_S) for _ in range(2))
        keys = [pb.PutRequest.FromString(request).key for request in (*first, *second)]
        assert keys == [b"%03d" % number for number in range(100)]
        return
    assert manual_proposer.complete_next_batch() == [b"%03d" % number for number in range(50)]
    assert [caller.results.get(timeout=WAIT_S) for caller in calls[:50]] == [*range(1, 51)]
    assert manual_proposer.complete_next_batch() == [b"%03d" % number for number in range(50, 100)]
    assert [caller.results.get(timeout=WAIT_S) for caller in calls[50:]] == [*range(51, 101)]


def test_later_put_is_proposed_after_both_parts_of_split_batch(
    manual_proposer: ManualProposer, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "_SECOND_HALF_DELAY_S", 1e6)
    calls, later = [FakePutCall(b"%03d" % number) for number in range(30)], FakePutCall(b"later")

    async def submit() -> None:
        puts: Any = KeyWriteBatcher(server.running.shared, CommandKind.KV_PUT)
        for caller in calls:
            assert puts.try_accept(caller, caller.request)
        await asyncio.sleep(0)  # the loop iteration in which the batch is proposed
        await asyncio.sleep(0)
        assert puts.try_accept(later, later.request)

    asyncio.run_coroutine_threadsafe(submit(), server.loop).result(WAIT_S)
    assert [len(manual_proposer.complete_next_batch()) for _ in range(2)] == [15, 15]
    assert manual_proposer.complete_next_batch() == [b"later"]


GET_COUNT = 64


def test_batched_and_unbatched_gets_return_identical_bytes(grpc_client: RawGrpcClient) -> None:
    put(grpc_client, b"full", b"value")
    put(grpc_client, b"full", b"value 2")
    put(grpc_client, b"empty", b"")
    put(grpc_client, b"deleted")
    grpc_client.call("/etcdserverpb.KV/DeleteRange", pb.DeleteRangeRequest(key=b"deleted"), pb.DeleteRangeResponse)
    for key in (b"full", b"empty", b"deleted", b"never", b"k" * 127, b"k" * 128):
        method = grpc_client.channel.unary_unary(RANGE, None, None)
        request = pb.RangeRequest(key=key).SerializeToString()
        assert method(request, timeout=WAIT_S) == method(request, timeout=WAIT_S, metadata=UNBATCHED_METADATA), key


def test_batched_gets_share_one_read_index(
    grpc_client: RawGrpcClient, node: LocalNode, server: GrpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(grpc_client, b"k")
    read, read_calls = node.read, []

    def counting_read(**options: Any) -> Future[ReadPoint]:
        read_calls.append(options)
        return read(**options)

    monkeypatch.setattr(node, "read", counting_read)
    responses: SimpleQueue[bytes] = SimpleQueue()
    call = partial(
        SimpleNamespace,
        metadata=(),
        certificate_names=(),
        deadline_s=None,
        respond=lambda raw, _metadata: responses.put(raw),
    )
    request = pb.RangeRequest(key=b"k").SerializeToString()

    async def submit() -> None:
        gets: Any = KeyGetBatcher(server.running.shared)
        assert all(gets.try_accept(call(), request) for _ in range(GET_COUNT))

    asyncio.run_coroutine_threadsafe(submit(), server.loop).result(WAIT_S)
    assert {responses.get(timeout=WAIT_S) for _ in range(GET_COUNT)} == {get(grpc_client, b"k").SerializeToString()}
    assert len(read_calls) == 2, "expected one read index for the batch and one for the final get"
    assert all(options["linearizable"] for options in read_calls)


def test_canceled_get_does_not_affect_other_gets(
    grpc_client: RawGrpcClient, node: LocalNode, server: GrpcServer
) -> None:
    put(grpc_client, b"k")
    node.be_slow()
    canceled, remaining = (grpc_client.future(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse) for _ in range(2))
    rejected = grpc_client.expect_error(RANGE, pb.RangeRequest(key=b"k"), timeout_s=0.2)
    assert rejected.code in ("DEADLINE_EXCEEDED", "UNAVAILABLE"), (
        "either the client or the node must report the timeout"
    )
    canceled.cancel()
    node.be_normal()
    assert remaining.result().count == 1
    method = 'method="etcdserverpb.KV/Range"'
    assert server.metrics()[f'grpc_requests_handled_total{{{method},code="OK"}}'] >= 1
    assert get(grpc_client, b"k").count == 1
    assert server.metrics()[f"grpc_requests_in_flight{{{method}}}"] == 0


def test_batched_get_reports_missing_leader(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    node.be_without_leader()
    rejected = grpc_client.expect_error(RANGE, pb.RangeRequest(key=b"k"))
    assert (rejected.code, rejected.text) == ("UNAVAILABLE", "no leader within the time")
