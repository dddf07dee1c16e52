"""Tests of the gRPC server: binding, readiness, size limits, health checks, reflection, metrics, concurrency and
shutdown.

An oversized request is rejected before it is parsed, so the server never sees the malformed suffix that these tests
append."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pb2
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from rocinante import limits
from rocinante.net import bounds
from rocinante.net.tokens import bearer
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import Call
from rocinante.server.api.grpc.grpcio_transport import GRPC_LOGGER
from rocinante.server.api.grpc.request import entries_checked
from rocinante.server.api.grpc.server import SERVICES, GrpcServer
from rocinante.server.api.handlers import context
from rocinante.state.versions import FIRST, NEWEST
from tests.integration.grpc.raw_client import WAIT_S, Wire, failure
from tests.integration.grpc.transports import either_transport
from tests.support.local_node import LocalNode
from tests.support.policy_stores import OLD, ChangesInBetween

Serve = Callable[..., GrpcServer]
PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
CHECK, HEALTH_WATCH, HEALTH_LIST = (f"/grpc.health.v1.Health/{name}" for name in ("Check", "Watch", "List"))
SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING


def health_of(wire: Wire, service: str = "") -> Any:
    return wire.call(CHECK, health_pb2.HealthCheckRequest(service=service), health_pb2.HealthCheckResponse).status


# --- start and stop


def test_a_taken_port_is_one_clear_line(node: LocalNode) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        server = GrpcServer(node, host="127.0.0.1", port=port)
        with pytest.raises(OSError, match=rf"cannot listen on 127\.0\.0\.1:{port}: Address already in use") as caught:
            server.start()
    assert "\n" not in str(caught.value)
    assert "grpc" not in [thread.name for thread in threading.enumerate()]


def test_an_address_that_is_not_of_this_host(node: LocalNode) -> None:
    with pytest.raises(OSError, match=r"cannot listen on 192\.0\.2\.1:35999: Cannot assign requested address"):
        GrpcServer(node, host="192.0.2.1", port=35999).start()


def test_it_listens_on_ipv6(node: LocalNode) -> None:
    server = GrpcServer(node, host="::1", port=0)
    server.start()
    wire = Wire(f"[::1]:{server.port}")
    try:
        assert health_of(wire) == NOT_SERVING
    finally:
        wire.close()
        server.stop(0)


def test_stop_leaves_neither_thread_nor_port_and_ends_what_waits(node: LocalNode) -> None:
    server = GrpcServer(node, host="127.0.0.1", port=0)
    server.start()
    server.set_serving(True)
    assert "grpc" in [thread.name for thread in threading.enumerate()]
    assert server.loop.is_running()
    wire = Wire(f"127.0.0.1:{server.port}")
    node.be_slow()
    waiting = wire.future(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    stopped = threading.Event()

    def requests() -> Iterator[pb.WatchRequest]:
        yield watch_request()
        stopped.wait(WAIT_S)  # keep the request stream open, because half-closing it could end the watch

    watching = wire.duplex("/etcdserverpb.Watch/Watch", requests(), pb.WatchResponse)
    assert next(watching).created
    server.stop(0.2)
    server.stop(0.2)
    assert waiting.exception(timeout=WAIT_S) is not None
    with pytest.raises(grpc.RpcError) as caught:
        next(watching)
    assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
    stopped.set()
    wire.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("grpc")]
    with socket.create_server(("127.0.0.1", server.port)):
        pass


def watch_request() -> pb.WatchRequest:
    return pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))


# --- readiness


def test_a_server_starts_closed_and_says_so(node: LocalNode) -> None:
    server = GrpcServer(node, host="127.0.0.1", port=0)
    server.start()
    wire = Wire(f"127.0.0.1:{server.port}")
    try:
        assert wire.fail(PUT, pb.PutRequest(key=b"k"))[:2] == ("UNAVAILABLE", "not ready: starting")
        assert health_of(wire) == NOT_SERVING
        server.set_serving(True)
        wire.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
        assert health_of(wire) == SERVING
        assert [health_of(wire, name) for name in SERVICES] == [SERVING] * len(SERVICES)
    finally:
        wire.close()
        server.stop(0)


@either_transport
def test_closing_the_gate_refuses_calls_and_ends_streams(wire: Wire, server: GrpcServer, node: LocalNode) -> None:
    more = threading.Event()

    def requests() -> Iterator[pb.WatchRequest]:
        yield watch_request()
        more.wait(WAIT_S)

    watching = wire.duplex("/etcdserverpb.Watch/Watch", requests(), pb.WatchResponse)
    assert next(watching).created
    server.set_serving(False, "gRPC is switched off")
    with pytest.raises(grpc.RpcError) as caught:
        next(watching)
    more.set()
    assert failure(caught.value)[:2] == ("UNAVAILABLE", "not ready: gRPC is switched off")
    for path in (PUT, RANGE, "/rocinante.v1.Cluster/Status", "/rocinante.v1.Flow/Watch", "/no.Such/Method"):
        refused = wire.fail(path, b"")
        assert refused[:2] == ("UNAVAILABLE", "not ready: gRPC is switched off")
        assert refused.trailing["rocinante-leader"] == node.member.endpoint
    assert node.watchers == 0
    server.set_serving(True)
    wire.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert server.metrics()["grpc_requests_refused_not_ready_total"] == 5


@either_transport
def test_a_stream_whose_token_is_taken_away_while_it_begins_is_ended(node: LocalNode, serve: Serve) -> None:
    keyring = ChangesInBetween()
    wire = Wire(f"127.0.0.1:{serve(node, policy_store=keyring).port}")
    metadata = tuple(bearer(OLD).items())
    watching = wire.duplex("/etcdserverpb.Watch/Watch", iter([watch_request()]), pb.WatchResponse, metadata=metadata)
    with pytest.raises(grpc.RpcError) as caught:
        next(watching)
    wire.close()
    assert failure(caught.value)[:2] == ("UNAVAILABLE", "the access tokens have changed")
    assert keyring.asked == 2
    assert node.watchers == 0


@either_transport
def test_health_watch_follows_the_gate(wire: Wire, server: GrpcServer) -> None:
    watching = wire.stream(
        HEALTH_WATCH, health_pb2.HealthCheckRequest(service="etcdserverpb.KV"), health_pb2.HealthCheckResponse
    )
    assert next(watching).status == SERVING
    server.set_serving(False, "draining")
    assert next(watching).status == NOT_SERVING
    server.set_serving(True)
    assert next(watching).status == SERVING
    watching.cancel()


def test_health_of_an_unknown_service_and_of_all(wire: Wire) -> None:
    assert wire.fail(CHECK, health_pb2.HealthCheckRequest(service="no.Such")).code == "NOT_FOUND"
    listed = wire.call(HEALTH_LIST, health_pb2.HealthListRequest(), health_pb2.HealthListResponse)
    assert {name: answer.status for name, answer in listed.statuses.items()} == dict.fromkeys(("", *SERVICES), SERVING)


# --- peer methods


async def _echo_all(requests: Any) -> bytes:
    return b"".join([request async for request in requests])


@either_transport
def test_methods_for_other_nodes_run_on_the_same_loop_and_behind_the_same_gate(node: LocalNode, serve: Serve) -> None:
    server = serve(node, peer_handlers={"/test.Peer/Exchange": _echo_all})
    wire = Wire(f"127.0.0.1:{server.port}")
    exchange = wire.channel.stream_unary("/test.Peer/Exchange", bytes, bytes)
    assert exchange(iter([b"a", b"b"]), timeout=WAIT_S) == b"ab"

    begun, go_on = threading.Event(), threading.Event()

    def requests() -> Iterator[bytes]:
        yield b"a"
        begun.set()
        go_on.wait(WAIT_S)

    running = exchange.future(requests(), timeout=WAIT_S)
    assert begun.wait(WAIT_S)
    assert health_of(wire) == SERVING  # ensures that the server has processed the earlier messages
    server.set_serving(False, "switched off")
    assert failure(running.exception(timeout=WAIT_S))[:2] == ("UNAVAILABLE", "not ready: switched off")
    go_on.set()
    with pytest.raises(grpc.RpcError) as caught:
        exchange(iter([b"a"]), timeout=WAIT_S)
    assert failure(caught.value)[:2] == ("UNAVAILABLE", "not ready: switched off")
    wire.close()


# --- size and concurrency limits


@either_transport
def test_an_oversized_message_is_refused_and_the_connection_lives(wire: Wire, node: LocalNode) -> None:
    refused = wire.fail(PUT, bytes(limits.GRPC_MESSAGE_BYTES_MAX + 1))
    assert refused.code == "RESOURCE_EXHAUSTED"
    assert "larger than max" in refused.text
    assert node.state.keys_count() == 0
    wire.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)


@either_transport
def test_oversized_metadata_is_refused_and_the_connection_lives(wire: Wire) -> None:
    refused = wire.fail(PUT, pb.PutRequest(key=b"k"), metadata=[("x", "y" * 4 * bounds.METADATA_BYTES_MAX)])
    assert refused.code == "RESOURCE_EXHAUSTED"
    wire.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)


@either_transport
def test_more_calls_than_the_bound_are_refused_at_once(node: LocalNode, serve: Serve) -> None:
    server = serve(node, concurrent_rpcs_max=3)
    wire = Wire(f"127.0.0.1:{server.port}")
    node.be_slow()
    finished = threading.Semaphore(0)
    calls = [wire.future(PUT, pb.PutRequest(key=b"k"), pb.PutResponse) for _ in range(5)]
    for call in calls:
        call.add_done_callback(lambda _: finished.release())
    assert finished.acquire(timeout=WAIT_S)
    assert finished.acquire(timeout=WAIT_S)
    assert [call.code().name for call in calls if call.done()] == ["RESOURCE_EXHAUSTED"] * 2
    node.be_normal()
    assert sum(call.exception() is None for call in calls) == 3
    wire.close()


def test_a_thousand_calls_at_once_are_all_carried_out_once(wire: Wire, node: LocalNode, server: GrpcServer) -> None:
    threads_before = threading.active_count()
    calls = [wire.future(PUT, pb.PutRequest(key=b"k%d" % (number % 100)), pb.PutResponse, 60) for number in range(1000)]
    revisions = sorted(call.result().header.revision for call in calls)
    assert revisions == list(range(2, 1002))
    assert node.state.keys_count() == 100
    assert threading.active_count() <= threads_before + 2  # allow for the client's grpcio threads
    metrics = server.metrics()
    assert metrics['grpc_requests_started_total{method="etcdserverpb.KV/Put"}'] == 1000
    assert metrics['grpc_requests_handled_total{method="etcdserverpb.KV/Put",code="OK"}'] == 1000
    assert metrics['grpc_requests_in_flight{method="etcdserverpb.KV/Put"}'] == 0


# --- errors and metrics


def test_an_unforeseen_error_is_logged_and_not_told(
    wire: Wire, node: LocalNode, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object, **__: object) -> None:
        raise ZeroDivisionError("confidential detail")

    monkeypatch.setattr(node, "propose", broken)
    refused = wire.fail(PUT, pb.PutRequest(key=b"k"))
    assert refused[:2] == ("INTERNAL", "internal error; see the node's log for details")
    assert "unexpected error in gRPC method /etcdserverpb.KV/Put" in caplog.text
    assert "confidential detail" in caplog.text


def test_a_call_that_is_cancelled_before_it_began_is_no_error(
    node: LocalNode, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    """Logs the error through grpcio's logger, as grpcio would, because a client cannot trigger the race on demand."""
    serve(node, use_builtin_transport=False)
    seen: list[BaseException] = [asyncio.CancelledError(), ValueError("unexpected error")]
    for error in seen:
        try:
            raise error
        except BaseException:
            logging.getLogger(GRPC_LOGGER).exception("Exception not handled by _handle_exceptions in servicer method")
    assert [record.exc_info and record.exc_info[1] for record in caplog.records] == seen[1:]


def test_an_unknown_method(wire: Wire) -> None:
    assert wire.fail("/etcdserverpb.Auth/Nothing", b"").code == "UNIMPLEMENTED"


@either_transport
def test_calls_are_counted_by_code_with_their_latency(wire: Wire, server: GrpcServer) -> None:
    wire.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    wire.fail(PUT, pb.PutRequest())
    wire.fail(PUT, b"\xff")
    metrics = server.metrics()
    method = 'method="etcdserverpb.KV/Put"'
    assert metrics[f"grpc_requests_started_total{{{method}}}"] == 3
    assert metrics[f'grpc_requests_handled_total{{{method},code="OK"}}'] == 1
    assert metrics[f'grpc_requests_handled_total{{{method},code="INVALID_ARGUMENT"}}'] == 2
    assert metrics[f'grpc_request_duration_seconds_bucket{{{method},le="+Inf"}}'] == 3
    assert metrics[f"grpc_request_duration_seconds_count{{{method}}}"] == 3
    assert 0 < metrics[f"grpc_request_duration_seconds_sum{{{method}}}"] < WAIT_S


# --- reflection


def test_reflection_lists_every_service_and_describes_it(wire: Wire) -> None:
    database = ProtoReflectionDescriptorDatabase(wire.channel)
    services = set(database.get_services())
    assert services == {*SERVICES, "grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"}
    for service in services:
        file = database.FindFileContainingSymbol(service)
        assert service.rpartition(".")[2] in [described.name for described in file.service]


def test_reflection_gives_a_file_with_all_that_it_needs(wire: Wire) -> None:
    """grpcurl sends a single request, and the response must be enough to build the message types."""
    path = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
    request = reflection_pb2.ServerReflectionRequest(file_containing_symbol="etcdserverpb.KV")
    answer = next(wire.duplex(path, iter([request]), reflection_pb2.ServerReflectionResponse))
    files = [
        descriptor_pb2.FileDescriptorProto.FromString(file)
        for file in answer.file_descriptor_response.file_descriptor_proto
    ]
    assert {file.name for file in files} == {"etcd/rpc.proto", "etcd/kv.proto", "etcd/auth.proto"}
    unknown = reflection_pb2.ServerReflectionRequest(file_containing_symbol="no.Such")
    assert next(wire.duplex(path, iter([unknown]), reflection_pb2.ServerReflectionResponse)).HasField("error_response")


LARGE_BYTES = limits.GRPC_MESSAGE_BYTES_MAX - limits.KIB
MALFORMED = b"\xff"
CASES = [
    ("/etcdserverpb.KV/Txn", b"\x12\x00", "etcdserver: request is too large"),
    ("/etcdserverpb.KV/Txn", b"\x0a\x00", "etcdserver: request is too large"),
    ("/etcdserverpb.KV/Range", b"\x0a\x00", "etcdserver: request is too large"),
    ("/rocinante.v1.Flow/List", b"\x0a\x00", "etcdserver: request is too large"),
    ("/rocinante.v1.Flow/Put", b"\x12\x00", "flows: must have at most 65536 entries"),
    ("/rocinante.v1.Flow/Get", b"\x0a\x00", "tuples: must have at most 10000 entries"),
    ("/rocinante.v1.Flow/Delete", b"\x12\x00", "tuples: must have at most 10000 entries"),
]


@pytest.mark.parametrize(("path", "entry", "text"), CASES, ids=lambda value: str(value))
def test_what_has_too_much_is_not_parsed(wire: Wire, node: LocalNode, path: str, entry: bytes, text: str) -> None:
    refused = wire.fail(path, entry * (LARGE_BYTES // len(entry)) + MALFORMED)
    assert refused[:2] == ("INVALID_ARGUMENT", text)
    assert node.state.revision == 1


@pytest.mark.parametrize(
    "entry",
    [b"\x12\x00", b"\x12\x03abc", b"\x12\x80\x01" + bytes(128), b"\x08\x80\x80\x01", b"\x0d1234", b"\x0912345678"],
)
def test_fields_of_all_kinds_are_counted(entry: bytes) -> None:
    check = entries_checked(4, "flows")
    check(entry * 20)
    with pytest.raises(Exception, match="flows: must have at most 4 entries"):
        check(entry * 21)


def asked(node: LocalNode) -> Any:
    return SimpleNamespace(node=node, poll_until=lambda holds, most_s: Call.until(None, holds, most_s))  # type: ignore[arg-type]


def test_a_new_clusters_first_moments_are_waited_out(node: LocalNode) -> None:
    state = node.state._state
    state.rules = FIRST

    async def scenario() -> None:
        waiting = asyncio.create_task(context.until_known(asked(node), 2, "leases"))
        await asyncio.sleep(0)
        assert not waiting.done()
        state.rules = NEWEST
        await waiting

    asyncio.run(scenario())
