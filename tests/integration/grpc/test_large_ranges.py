"""Tests of range responses that exceed the per-request memory limit. They are sent complete, in chunks."""

from __future__ import annotations

import gc
from base64 import b64decode, b64encode
from collections.abc import Iterator

import grpc
import httpx
import pytest

from rocinante.client import Client
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.state import bounds
from tests.integration.grpc.kv_calls import RANGE, get, put
from tests.integration.grpc.raw_client import Wire
from tests.integration.rest.harness import serving
from tests.support.local_node import LocalNode

KEYS = 40
VALUE_BYTES = 10_000
CUT = 10


@pytest.fixture(autouse=True)
def stored(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> dict[bytes, bytes]:
    """Stores the test keys and lowers the limits: a response with five or more keys counts as large, and a truncated
    response has ten keys."""
    monkeypatch.setattr(bounds, "RANGE_RESPONSE_BYTES_MAX", 5 * VALUE_BYTES)
    monkeypatch.setattr(bounds, "RANGE_CUT_BYTES", (CUT + 1) * VALUE_BYTES)
    monkeypatch.setattr(bounds, "RANGE_PIECE_BYTES", 3 * VALUE_BYTES)
    found = {b"k%02d" % number: bytes([number]) * VALUE_BYTES for number in range(KEYS)}
    for key, value in found.items():
        put(wire, key, value)
    return found


@pytest.fixture
def rest(node: LocalNode, server: GrpcServer) -> Iterator[httpx.Client]:
    with serving(node) as made:
        made.server.serve_methods(server.methods)
        yield made.http


def test_the_answer_is_whole_and_in_the_order_that_was_asked_for(
    wire: Wire, node: LocalNode, stored: dict[bytes, bytes]
) -> None:
    found = get(wire, b"k", range_end=b"l")
    assert {kv.key: kv.value for kv in found.kvs} == stored
    assert (found.count, found.more, found.header.revision) == (KEYS, False, KEYS + 1)
    assert found.header.member_id == node.member.id
    put(wire, b"k05", b"newer")
    for order in (pb.RangeRequest.ASCEND, pb.RangeRequest.DESCEND):
        found = get(wire, b"k", range_end=b"l", sort_target=pb.RangeRequest.MOD, sort_order=order, limit=KEYS - 1)
        revisions = [kv.mod_revision for kv in found.kvs]
        assert revisions == sorted(revisions, reverse=order == pb.RangeRequest.DESCEND)
        assert (len(revisions), found.count, found.more) == (KEYS - 1, KEYS, True)
    older = get(wire, b"k", range_end=b"l", revision=KEYS + 1)
    assert {kv.key: kv.value for kv in older.kvs} == stored
    assert not node.state._state.store.pins


def test_who_leaves_in_the_middle_holds_back_no_compaction(wire: Wire, node: LocalNode, server: GrpcServer) -> None:
    for number in range(5):
        put(wire, b"k%02d" % number, bytes(1_000_000))
    asked = pb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    with (
        grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel,  # accepts at most 4 MiB
        pytest.raises(grpc.RpcError) as caught,
    ):
        channel.unary_unary(RANGE)(asked, timeout=30)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    while node.state._state.store.pins:
        gc.collect()
    assert get(wire, b"k00").count == 1


def test_a_client_that_takes_little_reads_on(server: GrpcServer, wire: Wire, stored: dict[bytes, bytes]) -> None:
    """Python's gRPC library accepts messages of up to 4 MiB, and the Rocinante client up to 20 MiB."""
    first = get(wire, b"k", range_end=b"l", limit=KEYS)
    assert (len(first.kvs), first.count, first.more) == (CUT, KEYS, True)
    with Client(f"127.0.0.1:{server.port}", discover=False) as client:
        assert {item.key: item.value for item in client.kv.prefix("k")} == stored


def test_by_http(rest: httpx.Client, stored: dict[bytes, bytes]) -> None:
    asked = {"key": b64encode(b"k").decode(), "range_end": b64encode(b"l").decode(), "limit": KEYS}
    answer = rest.post("/v3/kv/range", json=asked).raise_for_status().json()
    assert {b64decode(kv["key"]): b64decode(kv["value"]) for kv in answer["kvs"]} == stored
    assert (answer["count"], answer["header"]["revision"]) == (str(KEYS), str(KEYS + 1))
    page = rest.get("/v1/kv", params={"prefix": "k", "limit": KEYS}).raise_for_status().json()
    assert (len(page["keys"]), page["remaining"]) == (CUT, KEYS - CUT)
    rest_of_it = rest.get("/v1/kv", params={"prefix": "k", "limit": 5, "cursor": page["cursor"]}).json()
    assert [each["key"] for each in rest_of_it["keys"]] == [f"k{number}" for number in range(CUT, CUT + 5)]
