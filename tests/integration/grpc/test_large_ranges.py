"""Tests of range responses that exceed the per-request memory limit. They are sent complete, in chunks."""

import gc
from base64 import b64decode, b64encode
from collections.abc import Iterator

import grpc
import httpx
import pytest

from rocinante import limits
from rocinante.client import Client
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc import grpcio_transport
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.state import constants
from tests.integration.grpc.kv_calls import RANGE, get, put
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.transports import either_transport
from tests.integration.rest.harness import serve_rest
from tests.support.local_node import LocalNode

KEY_COUNT = 40
VALUE_BYTES = 10_000
TRUNCATED_KEYS = 10


@pytest.fixture(autouse=True)
def stored(grpc_client: RawGrpcClient, monkeypatch: pytest.MonkeyPatch) -> dict[bytes, bytes]:
    """Stores the test keys and lowers the limits: a response with five or more keys counts as large, and a truncated
    response has ten keys."""
    monkeypatch.setattr(constants, "RANGE_RESPONSE_BYTES_MAX", 5 * VALUE_BYTES)
    monkeypatch.setattr(constants, "RANGE_TRUNCATE_BYTES", (TRUNCATED_KEYS + 1) * VALUE_BYTES)
    monkeypatch.setattr(constants, "RANGE_CHUNK_BYTES", 3 * VALUE_BYTES)
    values = {b"k%02d" % number: bytes([number]) * VALUE_BYTES for number in range(KEY_COUNT)}
    for key, value in values.items():
        put(grpc_client, key, value)
    return values


@pytest.fixture
def rest(node: LocalNode, server: GrpcServer) -> Iterator[httpx.Client]:
    with serve_rest(node) as rest_server:
        rest_server.server.set_grpc_methods(server.local_client)
        yield rest_server.http


def test_large_range_is_complete_and_in_requested_order(
    grpc_client: RawGrpcClient, node: LocalNode, stored: dict[bytes, bytes]
) -> None:
    response = get(grpc_client, b"k", range_end=b"l")
    assert {kv.key: kv.value for kv in response.kvs} == stored
    assert (response.count, response.more, response.header.revision) == (KEY_COUNT, False, KEY_COUNT + 1)
    assert response.header.member_id == node.member.id
    put(grpc_client, b"k05", b"newer")
    for order in (pb.RangeRequest.ASCEND, pb.RangeRequest.DESCEND):
        response = get(
            grpc_client, b"k", range_end=b"l", sort_target=pb.RangeRequest.MOD, sort_order=order, limit=KEY_COUNT - 1
        )
        revisions = [kv.mod_revision for kv in response.kvs]
        assert revisions == sorted(revisions, reverse=order == pb.RangeRequest.DESCEND)
        assert (len(revisions), response.count, response.more) == (KEY_COUNT - 1, KEY_COUNT, True)
    older = get(grpc_client, b"k", range_end=b"l", revision=KEY_COUNT + 1)
    assert {kv.key: kv.value for kv in older.kvs} == stored
    assert not node.state._state.store.pins


@pytest.mark.slow
@either_transport
def test_range_can_exceed_the_message_limit(grpc_client: RawGrpcClient, server: GrpcServer) -> None:
    for number in range(22):
        put(grpc_client, b"k%02d" % number, bytes(1_000_000))
    request = pb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    with grpc.insecure_channel(f"127.0.0.1:{server.port}", [("grpc.max_receive_message_length", -1)]) as channel:
        response = channel.unary_unary(RANGE)(request, timeout=60)
    assert len(response) > limits.GRPC_MESSAGE_BYTES_MAX
    assert len(pb.RangeResponse.FromString(response).kvs) == KEY_COUNT


@pytest.mark.parametrize("lean", [False], ids=["grpcio"], indirect=True)
def test_grpcio_bounds_the_memory_of_large_ranges(grpc_client: RawGrpcClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpcio_transport, "GRPCIO_BUFFERED_BYTES_MAX", 21 * VALUE_BYTES)
    for _ in range(3):  # each response takes nearly all of the budget
        assert len(get(grpc_client, b"k", range_end=b"k20").kvs) == 20
    with pytest.raises(grpc.RpcError, match="the grpcio transport sends at most"):
        get(grpc_client, b"k", range_end=b"l")


def test_aborted_range_does_not_block_compaction(
    grpc_client: RawGrpcClient, node: LocalNode, server: GrpcServer
) -> None:
    for number in range(5):
        put(grpc_client, b"k%02d" % number, bytes(1_000_000))
    request = pb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    with (
        grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel,  # accepts at most 4 MiB
        pytest.raises(grpc.RpcError) as caught,
    ):
        channel.unary_unary(RANGE)(request, timeout=30)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    while node.state._state.store.pins:
        gc.collect()
    assert get(grpc_client, b"k00").count == 1


def test_client_pages_through_truncated_range(
    server: GrpcServer, grpc_client: RawGrpcClient, stored: dict[bytes, bytes]
) -> None:
    """Python's gRPC library accepts messages of up to 4 MiB, and the Rocinante client up to 20 MiB."""
    first = get(grpc_client, b"k", range_end=b"l", limit=KEY_COUNT)
    assert (len(first.kvs), first.count, first.more) == (TRUNCATED_KEYS, KEY_COUNT, True)
    with Client(f"127.0.0.1:{server.port}", discover=False) as client:
        assert {item.key: item.value for item in client.kv.prefix("k")} == stored


def test_large_range_is_complete_in_v3_json_and_paginated_in_rest(
    rest: httpx.Client, stored: dict[bytes, bytes]
) -> None:
    request = {"key": b64encode(b"k").decode(), "range_end": b64encode(b"l").decode(), "limit": KEY_COUNT}
    response = rest.post("/v3/kv/range", json=request).raise_for_status().json()
    assert {b64decode(kv["key"]): b64decode(kv["value"]) for kv in response["kvs"]} == stored
    assert (response["count"], response["header"]["revision"]) == (str(KEY_COUNT), str(KEY_COUNT + 1))
    page = rest.get("/v1/kv", params={"prefix": "k", "limit": KEY_COUNT}).raise_for_status().json()
    assert (len(page["keys"]), page["remaining"]) == (TRUNCATED_KEYS, KEY_COUNT - TRUNCATED_KEYS)
    next_page = rest.get("/v1/kv", params={"prefix": "k", "limit": 5, "cursor": page["cursor"]}).json()
    assert [item["key"] for item in next_page["keys"]] == [
        f"k{number}" for number in range(TRUNCATED_KEYS, TRUNCATED_KEYS + 5)
    ]
