"""Tests `Flow.Write` as a client with generated stubs sees it."""

import gc
import json
import random
from contextlib import closing
from copy import copy

import grpc
import pytest

from rocinante import limits
from rocinante.errors import Unavailable
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple
from rocinante.flows.key import alternate_key
from rocinante.formats.flow_messages import record_to_message
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.flow_writes import rounds
from rocinante.server.api.grpc.flow_writes.messages import DELETE_PATH, UPDATE_PATH
from rocinante.server.api.grpc.flow_writes.sources import WriteStream
from rocinante.server.api.grpc.router import GrpcRouter
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.transports import either_transport
from tests.integration.grpc.write_stream import RawWriteStream, as_objects, claim, make_flow, release, summarize
from tests.support.cluster import Cluster
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until

A, B = make_flow(1), make_flow(2)
IPV6_FLOWS = [FlowTuple.from_text("udp", f"[2001:db8::{number}]:1", "[2001:db8::ff]:2") for number in range(6)]


def make_random_request(rng):
    flows = rng.choices(rng.choice([list(map(make_flow, range(12))), IPV6_FLOWS]), k=rng.choice([1, 1, 2, 30]))
    backend, other = rng.sample(["10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"], 2)
    usual = [
        claim(*flows, backend=backend, if_unassigned=True, fields=["backend"], await_links=True),
        claim(*flows, backend=backend, if_backend=other, ttl_ms=rng.choice([0, 5000])),
        claim(*flows, if_absent=False, if_present=True, fields=["deadline_ms"], ttl_ms=rng.randrange(1, 10**6)),
        release(*flows, await_links=rng.random() < 0.5),
    ]
    unusual = [
        claim(*flows, origin=rng.choice(["other", "a b"])),
        claim(*flows, fields=["color"]),
        claim(*flows, decisions=[{"decided_ms": 5}]),
        claim(A, batch=b"", flows=[record_to_message(FlowRecord(flows[0], backend_name="web"))]),
        as_objects(claim(A, *flows, backend="[2001:db8::5]:80")),
        as_objects(claim(*flows, fields=["color"])),
        as_objects(release(A, *flows)),
        pb.UpdateFlowsRequest(flows=[{"original": {"protocol": 6}}]),
        pb.DeleteFlowsRequest(tuples=[{"protocol": 6}]),
        release(*flows, origin="*"),
        release(A, *flows),
        pb.DeleteFlowsRequest(keys=[alternate_key(flows[0].key())]),
        pb.DeleteFlowsRequest(keys=[flows[0].key()[::-1]]),
    ]
    if rng.random() < 0.3:
        return rng.choice(unusual)
    return rng.choice([as_objects, copy])(rng.choice(usual))


def call_unary(client, message):
    """Sends a WriteFlowsRequest as a separate call, and returns the equivalent WriteFlowsResponse."""
    name = message.WhichOneof("request")
    path, reply = (UPDATE_PATH, pb.UpdateFlowsResponse) if name == "update" else (DELETE_PATH, pb.DeleteFlowsResponse)
    metadata = (("rocinante-session", f"{message.session:x}"), ("rocinante-seq", str(message.seq)))
    try:
        result = {name: client.call(path, getattr(message, name), reply, metadata=metadata)}
    except grpc.RpcError as error:
        reason = dict(error.trailing_metadata()).get("rocinante-reason")
        result = {"error": {"code": error.code().value[0], "message": error.details(), "reason": reason}}
    return pb.WriteFlowsResponse(seq=message.seq, **result)


@pytest.mark.slow
@either_transport
@pytest.mark.parametrize("seed", range(2))
def test_stream_and_unary_calls_match_general_handlers(serve, monkeypatch, tmp_path, seed):
    monkeypatch.setattr(LocalNode, "now_ms", lambda _node: 4 * 10**12)

    def run(*, is_streamed):
        rng = random.Random(seed)
        store, audit_path = PolicyStore(), tmp_path / "audit"
        audit_path.write_text("")
        store.audit.configure(to_log=False, file=audit_path)
        with LocalNode() as node, closing(RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=store).port}")) as client:
            stream = RawWriteStream(client)
            messages = [stream.wrap(make_random_request(rng)) for _ in range(300)]
            messages += rng.sample(messages, 20)  # retries
            stream.send(*messages if is_streamed else ())
            responses = stream.finish() or [call_unary(client, message) for message in messages]
            for response in responses:
                response.ClearField("leader_endpoint")
                if not response.error.code:
                    result = getattr(response, response.WhichOneof("result"))
                    assert result.history == node.state.history_token(result.index)
                    result.index, result.history = 0, b""
            store.audit.close()
            records = [json.loads(line) | {"time": None} for line in audit_path.read_text().splitlines()]
            for record in records:
                record["from"] = record["from"].partition(":")[0]
            return responses, sorted(node.state.list_flows(FlowFilter(), 999, b"", 0).flows), records

    streamed, unary = run(is_streamed=True), run(is_streamed=False)
    monkeypatch.setattr(rounds, "parse_request", lambda _message: None)
    assert len(streamed[2]) > 200
    assert streamed == unary == run(is_streamed=False)
    assert {0, 1, 2, "INVALID_ARGUMENT"} <= set(map(summarize, streamed[0]))


def test_audited_objects_never_reach_general_handlers(node, serve, monkeypatch, tmp_path):
    store = PolicyStore()
    store.audit.configure(to_log=False, file=tmp_path / "audit")
    with closing(RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=store).port}")) as client:
        stream = RawWriteStream(client)
        assert stream.exchange(release(A)) == [0]
        monkeypatch.setattr(GrpcRouter, "dispatch", lambda _router, _route, call, _payload: reject(call))
        renewal = claim(A, if_absent=False, if_present=True, fields=["deadline_ms"])
        assert stream.exchange(*map(as_objects, (claim(A, B), renewal, release(A, B)))) == [2, 1, 2]
    store.audit.close()


async def reject(call):
    call.finish(GrpcStatus.INTERNAL)


@pytest.mark.slow
@either_transport
def test_bad_request_fails_alone(grpc_client):
    stream = RawWriteStream(grpc_client)
    with_invalid_origin = pb.UpdateFlowsRequest(flows=[record_to_message(FlowRecord(A), "~~~~~")])
    bad_requests = [
        b"",
        b"\xff",
        b"\x20\x01" * 100,
        claim(A, batch=b"short"),
        stream.wrap(with_invalid_origin).SerializeToString().replace(b"~~~~~", b"\xff" * 5),
        claim(*map(make_flow, range(limits.FLOW_UPDATE_RECORDS_MAX + 1))),
        pb.DeleteFlowsRequest(keys=[b""] * 3_000_000),
        stream.wrap(claim(A), seq=0),
        stream.wrap(claim(A), ack=999),
    ]
    for request in bad_requests:
        assert stream.exchange(claim(A), request, release(A)) == [1, "INVALID_ARGUMENT", 1]
    assert stream.exchange(stream.wrap(claim(A), session=1), stream.wrap(claim(A), session=0)) == ["ABORTED", 1]
    reused = [stream.wrap(request, seq=500) for request in (claim(B), release(B))]
    assert stream.exchange(*reused) == [1, "INVALID_ARGUMENT"]


def test_repeated_release_keeps_newer_claim(grpc_client, node):
    first, second = RawWriteStream(grpc_client), RawWriteStream(grpc_client)
    released = first.wrap(release(A))
    assert first.exchange(claim(A), released) + second.exchange(claim(A)) == [1, 1, 1]
    assert second.exchange(released) == [summarize(call_unary(grpc_client, released))] == [1]
    assert node.state.count_flow_records() == 1


def test_gate_rejects_only_requests_that_await_links(grpc_client, node):
    stream = RawWriteStream(grpc_client)
    gated = claim(A, await_links=True), release(A, await_links=True)
    assert stream.exchange(*gated) == [1, 1]
    node.links.gate_error = Unavailable("catching up")
    assert stream.exchange(claim(A), *gated, release(A)) == [1, "UNAVAILABLE", "UNAVAILABLE", 1]


def test_streamed_requests_count_in_metrics_of_their_methods(grpc_client, server):
    stream = RawWriteStream(grpc_client)
    stream.send(claim(A), claim(B), release(A), claim(A, batch=b"short"))
    stream.finish()
    name = 'grpc_requests_handled_total{{method="rocinante.v1.Flow/{}",code="{}"}}'.format
    names = name("Update", "OK"), name("Delete", "OK"), name("Update", "INVALID_ARGUMENT")
    assert list(map(server.metrics().get, names)) == [2, 1, 1]


def test_stream_limit_leaves_unary_calls_available(grpc_client, monkeypatch):
    monkeypatch.setattr(limits, "FLOW_STREAMS_MAX", 1)
    first = RawWriteStream(grpc_client)
    assert first.exchange(claim(A)) == [1]
    assert RawWriteStream(grpc_client).responses.code().name == "RESOURCE_EXHAUSTED"
    assert summarize(call_unary(grpc_client, first.wrap(release(A)))) == 1
    first.finish()
    assert RawWriteStream(grpc_client).exchange(claim(A)) == [1]


@pytest.mark.parametrize("lean", [True], indirect=True)
@pytest.mark.slow
def test_flooding_client_that_never_reads_is_stopped_alone(server, grpc_client):
    flooder = RawWriteStream(grpc_client)
    assert flooder.exchange(claim(A)) == [1]
    (served,) = [it for it in gc.get_objects() if type(it) is WriteStream and it._now_s.__self__ is server.loop]
    flooder.send(*[claim(*map(make_flow, range(10, 310)))] * 2000)
    wait_until(lambda: served._unsent and len(served.queue) >= 1, "the node stops serving the stream")
    with closing(RawGrpcClient(f"127.0.0.1:{server.port}")) as other:
        assert RawWriteStream(other).exchange(*[claim(B), release(B)] * 100) == [1] * 200
    assert len(served.queue) <= limits.FLOW_STREAM_REQUESTS_MAX
    assert len(served._unsent) <= 1
    assert list(map(summarize, flooder.finish())) == [300] + [0] * 1999


@pytest.mark.slow
def test_full_table_and_short_timeout_fail_only_their_own_requests(tmp_path):
    with Cluster(tmp_path, flows={"max": 1000}) as cluster:
        cluster.start()
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        leader = cluster.wait_leader()
        followers = [number for number in cluster.nodes if number != leader]
        with closing(RawGrpcClient(cluster.endpoint(leader))) as client:
            stream = RawWriteStream(client)
            for number in followers:
                cluster.pause(number)
            stream.send(stream.wrap(claim(A), timeout_ms=300), stream.wrap(claim(B), timeout_ms=25_000))
            assert summarize(next(stream.responses)) == "DEADLINE_EXCEEDED"
            for number in followers:
                cluster.resume(number)
            assert summarize(next(stream.responses)) == 1
            assert stream.exchange(claim(*map(make_flow, range(1000))))[0] >= 998
            requests = claim(A, if_present=True), claim(make_flow(1000)), release(A), claim(make_flow(1000))
            assert stream.exchange(*requests) == [1, "RESOURCE_EXHAUSTED", 1, 1]
        cluster.wait_equal_digests()
