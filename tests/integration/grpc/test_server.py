"""Tests of the gRPC server: binding, readiness, size limits, health checks, reflection, metrics, concurrency and
shutdown.

An oversized request is rejected before it is parsed, so the server never sees the malformed suffix that these tests
append."""

import asyncio
import logging
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pb2
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from rocinante import limits
from rocinante.net import constants
from rocinante.net.tokens import bearer_header
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.grpcio_transport import GRPC_LOGGER_NAME
from rocinante.server.api.grpc.request import make_entry_count_check
from rocinante.server.api.grpc.server import SERVICES, GrpcServer
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient, parse_rpc_error
from tests.integration.grpc.transports import either_transport
from tests.support.local_node import LocalNode
from tests.support.policy_stores import OLD_TOKEN, RotatingPolicyStore

Serve = Callable[..., GrpcServer]
PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
CHECK, HEALTH_WATCH, HEALTH_LIST = (f"/grpc.health.v1.Health/{name}" for name in ("Check", "Watch", "List"))
SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING


def check_health(grpc_client: RawGrpcClient, service: str = "") -> Any:
    return grpc_client.call(
        CHECK, health_pb2.HealthCheckRequest(service=service), health_pb2.HealthCheckResponse
    ).status


# --- start and stop


def test_port_in_use_gives_one_line_error(node: LocalNode) -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = occupied.getsockname()[1]
        server = GrpcServer(node, host="127.0.0.1", port=port)
        with pytest.raises(OSError, match=rf"cannot listen on 127\.0\.0\.1:{port}: Address already in use") as caught:
            server.start()
    assert "\n" not in str(caught.value)
    assert "grpc" not in [thread.name for thread in threading.enumerate()]


def test_bind_to_nonlocal_address_fails(node: LocalNode) -> None:
    with pytest.raises(OSError, match=r"cannot listen on 192\.0\.2\.1:35999: Cannot assign requested address"):
        GrpcServer(node, host="192.0.2.1", port=35999).start()


def test_server_listens_on_ipv6(node: LocalNode) -> None:
    server = GrpcServer(node, host="::1", port=0)
    server.start()
    grpc_client = RawGrpcClient(f"[::1]:{server.port}")
    try:
        assert check_health(grpc_client) == NOT_SERVING
    finally:
        grpc_client.close()
        server.stop(0)


def test_stop_ends_calls_and_releases_resources(node: LocalNode) -> None:
    server = GrpcServer(node, host="127.0.0.1", port=0)
    server.start()
    server.set_serving(True)
    assert "grpc" in [thread.name for thread in threading.enumerate()]
    assert server.loop.is_running()
    grpc_client = RawGrpcClient(f"127.0.0.1:{server.port}")
    node.be_slow()
    pending = grpc_client.future(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    stopped = threading.Event()

    def requests() -> Iterator[pb.WatchRequest]:
        yield make_watch_request()
        stopped.wait(WAIT_S)  # keep the request stream open, because half-closing it could end the watch

    watch_stream = grpc_client.duplex("/etcdserverpb.Watch/Watch", requests(), pb.WatchResponse)
    assert next(watch_stream).created
    server.stop(0.2)
    server.stop(0.2)
    assert pending.exception(timeout=WAIT_S) is not None
    with pytest.raises(grpc.RpcError) as caught:
        next(watch_stream)
    assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
    stopped.set()
    grpc_client.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("grpc")]
    with socket.create_server(("127.0.0.1", server.port)):
        pass


def make_watch_request() -> pb.WatchRequest:
    return pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))


# --- readiness


def test_server_starts_not_ready(node: LocalNode) -> None:
    server = GrpcServer(node, host="127.0.0.1", port=0)
    server.start()
    grpc_client = RawGrpcClient(f"127.0.0.1:{server.port}")
    try:
        assert grpc_client.expect_error(PUT, pb.PutRequest(key=b"k"))[:2] == ("UNAVAILABLE", "not ready: starting")
        assert check_health(grpc_client) == NOT_SERVING
        server.set_serving(True)
        grpc_client.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
        assert check_health(grpc_client) == SERVING
        assert [check_health(grpc_client, name) for name in SERVICES] == [SERVING] * len(SERVICES)
    finally:
        grpc_client.close()
        server.stop(0)


@either_transport
def test_not_ready_server_rejects_calls_and_closes_streams(
    grpc_client: RawGrpcClient, server: GrpcServer, node: LocalNode
) -> None:
    finish_requests = threading.Event()

    def requests() -> Iterator[pb.WatchRequest]:
        yield make_watch_request()
        finish_requests.wait(WAIT_S)

    watch_stream = grpc_client.duplex("/etcdserverpb.Watch/Watch", requests(), pb.WatchResponse)
    assert next(watch_stream).created
    server.set_serving(False, "gRPC is switched off")
    with pytest.raises(grpc.RpcError) as caught:
        next(watch_stream)
    finish_requests.set()
    assert parse_rpc_error(caught.value)[:2] == ("UNAVAILABLE", "not ready: gRPC is switched off")
    for path in (PUT, RANGE, "/rocinante.v1.Cluster/Status", "/rocinante.v1.Flow/Watch", "/no.Such/Method"):
        rejected = grpc_client.expect_error(path, b"")
        assert rejected[:2] == ("UNAVAILABLE", "not ready: gRPC is switched off")
        assert rejected.trailing["rocinante-leader"] == node.member.endpoint
    assert node.watchers == 0
    server.set_serving(True)
    grpc_client.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert server.metrics()["grpc_requests_refused_not_ready_total"] == 5


@either_transport
def test_stream_closes_if_token_revoked_during_start(node: LocalNode, serve: Serve) -> None:
    policy_store = RotatingPolicyStore()
    grpc_client = RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=policy_store).port}")
    metadata = tuple(bearer_header(OLD_TOKEN).items())
    watch_stream = grpc_client.duplex(
        "/etcdserverpb.Watch/Watch", iter([make_watch_request()]), pb.WatchResponse, metadata=metadata
    )
    with pytest.raises(grpc.RpcError) as caught:
        next(watch_stream)
    grpc_client.close()
    assert parse_rpc_error(caught.value)[:2] == ("UNAVAILABLE", "the access tokens have changed")
    assert policy_store.lookups == 3
    assert node.watchers == 0


@either_transport
def test_health_watch_follows_serving_state(grpc_client: RawGrpcClient, server: GrpcServer) -> None:
    watch_stream = grpc_client.stream(
        HEALTH_WATCH, health_pb2.HealthCheckRequest(service="etcdserverpb.KV"), health_pb2.HealthCheckResponse
    )
    assert next(watch_stream).status == SERVING
    server.set_serving(False, "draining")
    assert next(watch_stream).status == NOT_SERVING
    server.set_serving(True)
    assert next(watch_stream).status == SERVING
    watch_stream.cancel()


def test_health_rejects_unknown_service_and_lists_known(grpc_client: RawGrpcClient) -> None:
    assert grpc_client.expect_error(CHECK, health_pb2.HealthCheckRequest(service="no.Such")).code == "NOT_FOUND"
    listed = grpc_client.call(HEALTH_LIST, health_pb2.HealthListRequest(), health_pb2.HealthListResponse)
    assert {name: response.status for name, response in listed.statuses.items()} == dict.fromkeys(
        ("", *SERVICES), SERVING
    )


# --- peer methods


async def _echo_all(requests: Any) -> bytes:
    return b"".join([request async for request in requests])


@either_transport
def test_peer_rpcs_return_unavailable_when_server_is_not_ready(node: LocalNode, serve: Serve) -> None:
    server = serve(node, peer_handlers={"/test.Peer/Exchange": _echo_all})
    grpc_client = RawGrpcClient(f"127.0.0.1:{server.port}")
    exchange = grpc_client.channel.stream_unary("/test.Peer/Exchange", bytes, bytes)
    assert exchange(iter([b"a", b"b"]), timeout=WAIT_S) == b"ab"

    started, resume = threading.Event(), threading.Event()

    def requests() -> Iterator[bytes]:
        yield b"a"
        started.set()
        resume.wait(WAIT_S)

    running = exchange.future(requests(), timeout=WAIT_S)
    assert started.wait(WAIT_S)
    assert check_health(grpc_client) == SERVING  # ensures that the server has processed the earlier messages
    server.set_serving(False, "switched off")
    assert parse_rpc_error(running.exception(timeout=WAIT_S))[:2] == ("UNAVAILABLE", "not ready: switched off")
    resume.set()
    with pytest.raises(grpc.RpcError) as caught:
        exchange(iter([b"a"]), timeout=WAIT_S)
    assert parse_rpc_error(caught.value)[:2] == ("UNAVAILABLE", "not ready: switched off")
    grpc_client.close()


# --- size and concurrency limits


@either_transport
def test_oversized_message_is_rejected_without_disconnect(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    rejected = grpc_client.expect_error(PUT, bytes(limits.GRPC_MESSAGE_BYTES_MAX + 1))
    assert rejected.code == "RESOURCE_EXHAUSTED"
    assert "larger than max" in rejected.text
    assert node.state.keys_count() == 0
    grpc_client.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)


@either_transport
def test_oversized_metadata_is_rejected_without_disconnect(grpc_client: RawGrpcClient) -> None:
    rejected = grpc_client.expect_error(
        PUT, pb.PutRequest(key=b"k"), metadata=[("x", "y" * 4 * constants.METADATA_BYTES_MAX)]
    )
    assert rejected.code == "RESOURCE_EXHAUSTED"
    grpc_client.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)


@either_transport
def test_calls_over_concurrency_limit_are_rejected_immediately(node: LocalNode, serve: Serve) -> None:
    server = serve(node, concurrent_rpcs_max=3)
    grpc_client = RawGrpcClient(f"127.0.0.1:{server.port}")
    node.be_slow()
    finished = threading.Semaphore(0)
    calls = [grpc_client.future(PUT, pb.PutRequest(key=b"k"), pb.PutResponse) for _ in range(5)]
    for call in calls:
        call.add_done_callback(lambda _: finished.release())
    assert finished.acquire(timeout=WAIT_S)
    assert finished.acquire(timeout=WAIT_S)
    assert [call.code().name for call in calls if call.done()] == ["RESOURCE_EXHAUSTED"] * 2
    node.be_normal()
    assert sum(call.exception() is None for call in calls) == 3
    grpc_client.close()


@pytest.mark.slow
def test_thousand_concurrent_puts_apply_exactly_once(
    grpc_client: RawGrpcClient, node: LocalNode, server: GrpcServer
) -> None:
    threads_before = threading.active_count()
    calls = [
        grpc_client.future(PUT, pb.PutRequest(key=b"k%d" % (number % 100)), pb.PutResponse, 60)
        for number in range(1000)
    ]
    revisions = sorted(call.result().header.revision for call in calls)
    assert revisions == list(range(2, 1002))
    assert node.state.keys_count() == 100
    assert threading.active_count() <= threads_before + 2  # allow for the client's grpcio threads
    metrics = server.metrics()
    assert metrics['grpc_requests_started_total{method="etcdserverpb.KV/Put"}'] == 1000
    assert metrics['grpc_requests_handled_total{method="etcdserverpb.KV/Put",code="OK"}'] == 1000
    assert metrics['grpc_requests_in_flight{method="etcdserverpb.KV/Put"}'] == 0


# --- errors and metrics


def test_internal_error_is_logged_but_not_exposed(
    grpc_client: RawGrpcClient, node: LocalNode, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_error(*_: object, **__: object) -> None:
        raise ZeroDivisionError("confidential detail")

    monkeypatch.setattr(node, "propose", raise_error)
    rejected = grpc_client.expect_error(PUT, pb.PutRequest(key=b"k"))
    assert rejected[:2] == ("INTERNAL", "internal error; see the node's log for details")
    assert "unexpected error in gRPC method /etcdserverpb.KV/Put" in caplog.text
    assert "confidential detail" in caplog.text


def test_call_canceled_before_start_is_not_logged(
    node: LocalNode, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    """Logs the error through grpcio's logger, as grpcio would, because a client cannot trigger the race on demand."""
    serve(node, use_builtin_transport=False)
    errors: list[BaseException] = [asyncio.CancelledError(), ValueError("unexpected error")]
    for error in errors:
        try:
            raise error
        except BaseException:
            logging.getLogger(GRPC_LOGGER_NAME).exception(
                "Exception not handled by _handle_exceptions in servicer method"
            )
    assert [record.exc_info and record.exc_info[1] for record in caplog.records] == errors[1:]


def test_unknown_method_returns_unimplemented(grpc_client: RawGrpcClient) -> None:
    assert grpc_client.expect_error("/etcdserverpb.Auth/Nothing", b"").code == "UNIMPLEMENTED"


@either_transport
def test_metrics_record_status_codes_and_latency(grpc_client: RawGrpcClient, server: GrpcServer) -> None:
    grpc_client.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    grpc_client.expect_error(PUT, pb.PutRequest())
    grpc_client.expect_error(PUT, b"\xff")
    metrics = server.metrics()
    method = 'method="etcdserverpb.KV/Put"'
    assert metrics[f"grpc_requests_started_total{{{method}}}"] == 3
    assert metrics[f'grpc_requests_handled_total{{{method},code="OK"}}'] == 1
    assert metrics[f'grpc_requests_handled_total{{{method},code="INVALID_ARGUMENT"}}'] == 2
    assert metrics[f'grpc_request_duration_seconds_bucket{{{method},le="+Inf"}}'] == 3
    assert metrics[f"grpc_request_duration_seconds_count{{{method}}}"] == 3
    assert 0 < metrics[f"grpc_request_duration_seconds_sum{{{method}}}"] < WAIT_S


# --- reflection


def test_reflection_lists_and_describes_all_services(grpc_client: RawGrpcClient) -> None:
    database = ProtoReflectionDescriptorDatabase(grpc_client.channel)
    services = set(database.get_services())
    assert services == {*SERVICES, "grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"}
    for service in services:
        file = database.FindFileContainingSymbol(service)
        assert service.rpartition(".")[2] in [descriptor.name for descriptor in file.service]


def test_reflection_returns_file_with_dependencies(grpc_client: RawGrpcClient) -> None:
    """grpcurl sends a single request, and the response must be enough to build the message types."""
    path = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
    request = reflection_pb2.ServerReflectionRequest(file_containing_symbol="etcdserverpb.KV")
    response = next(grpc_client.duplex(path, iter([request]), reflection_pb2.ServerReflectionResponse))
    files = [
        descriptor_pb2.FileDescriptorProto.FromString(file)
        for file in response.file_descriptor_response.file_descriptor_proto
    ]
    assert {file.name for file in files} == {"etcd/rpc.proto", "etcd/kv.proto", "etcd/auth.proto"}
    unknown = reflection_pb2.ServerReflectionRequest(file_containing_symbol="no.Such")
    assert next(grpc_client.duplex(path, iter([unknown]), reflection_pb2.ServerReflectionResponse)).HasField(
        "error_response"
    )


LARGE_BYTES = limits.GRPC_MESSAGE_BYTES_MAX - limits.KIB
MALFORMED = b"\xff"
OVERSIZED_REQUESTS = [
    ("/etcdserverpb.KV/Txn", b"\x12\x00", "etcdserver: request is too large"),
    ("/etcdserverpb.KV/Txn", b"\x0a\x00", "etcdserver: request is too large"),
    ("/etcdserverpb.KV/Range", b"\x0a\x00", "etcdserver: request is too large"),
    ("/rocinante.v1.Flow/List", b"\x0a\x00", "etcdserver: request is too large"),
    ("/rocinante.v1.Flow/Put", b"\x12\x00", "flows: must have at most 65536 entries"),
    ("/rocinante.v1.Flow/Get", b"\x0a\x00", "tuples: must have at most 10000 entries"),
    ("/rocinante.v1.Flow/Delete", b"\x12\x00", "tuples: must have at most 10000 entries"),
]


@pytest.mark.parametrize(("path", "entry", "text"), OVERSIZED_REQUESTS, ids=lambda value: str(value))
def test_too_large_request_is_rejected_before_parsing(
    grpc_client: RawGrpcClient, node: LocalNode, path: str, entry: bytes, text: str
) -> None:
    rejected = grpc_client.expect_error(path, entry * (LARGE_BYTES // len(entry)) + MALFORMED)
    assert rejected[:2] == ("INVALID_ARGUMENT", text)
    assert node.state.revision == 1


@pytest.mark.parametrize(
    "entry",
    [b"\x12\x00", b"\x12\x03abc", b"\x12\x80\x01" + bytes(128), b"\x08\x80\x80\x01", b"\x0d1234", b"\x0912345678"],
)
def test_repeated_field_limit_is_enforced_for_all_protobuf_wire_types(entry: bytes) -> None:
    check = make_entry_count_check(4, "flows")
    check(entry * 20)
    with pytest.raises(Exception, match="flows: must have at most 4 entries"):
        check(entry * 21)
