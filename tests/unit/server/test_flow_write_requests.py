"""Tests the parsing of a write stream's requests, the start of their round, and the encoding of the responses."""

import asyncio
from unittest.mock import Mock

import pytest

from rocinante.net.scheduler import get_scheduler
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.flow_writes.messages import UPDATE_PATH, wrap_response
from rocinante.server.api.grpc.flow_writes.requests import parse_request
from rocinante.server.api.grpc.flow_writes.rounds import FlowWriteScheduler
from rocinante.server.api.grpc.futures import FutureBridge
from tests.fuzz.targets.flow_requests import check_flow_request, request_seeds


@pytest.mark.parametrize("number", range(8))
def test_corrupt_request_is_unusual_or_valid(number):
    message = request_seeds()[number]
    assert parse_request(message)[:5] == (number % 4, 9, 3, 2, 500)
    for offset in range(len(message) + 1):
        check_flow_request(message[:offset])
        for byte in (0, 1, 6, 0x12, 0x3A, 0xFF):
            check_flow_request(message[:offset] + bytes((byte,)) + message[offset + 1 :])


def test_round_starts_after_pending_responses_are_sent():
    order = []

    async def run():
        loop = asyncio.get_running_loop()
        rounds, scheduler = FlowWriteScheduler(Mock(bridge=FutureBridge(loop))), get_scheduler(loop)
        rounds._start_round = lambda: order.append("round")
        scheduler.call_soon(lambda: rounds._add_source(Mock()))
        scheduler.call_at_flush(lambda: order.append("responses"))
        while len(order) < 2:
            await asyncio.sleep(0)

    asyncio.run(run())
    assert order == ["responses", "round"]


@pytest.mark.parametrize(("count", "is_usual"), [(363, True), (364, False), (1500, False)])
def test_objects_are_unusual_if_their_batch_is_large(count, is_usual):
    endpoint = {"address": bytes(4)}
    flows = [{"original": {"source": endpoint, "destination": endpoint}}] * count
    message = pb.WriteFlowsRequest(session=1, seq=1, update={"flows": flows}).SerializeToString()
    assert (parse_request(message) is not None) == is_usual


@pytest.mark.parametrize("size", [0, 125, 126, 20_000])
def test_wrapped_response_equals_protobuf_encoding(size):
    expected = pb.WriteFlowsResponse(seq=2**63 + 5, update={"applied": bytes(size)}, leader_endpoint="a")
    wrapped = wrap_response(expected.seq, UPDATE_PATH, expected.update.SerializeToString(), b"\x2a\x01a")
    assert wrapped == expected.SerializeToString()
