"""Tests the C functions for the frames and messages of a write stream."""

from __future__ import annotations

import pytest

from rocinante import native
from rocinante.native import fallback
from rocinante.pb.v1 import flow_pb2 as pb
from tests.fuzz.targets.flow_requests import (
    check_flow_request,
    check_flow_results,
    request_seeds,
    response_seeds,
)
from tests.support.native_backends import require_c_extension


@pytest.mark.parametrize("number", range(8))
def test_parser_agrees_with_protobuf_on_truncated_and_corrupt_requests(number):
    require_c_extension()
    message = request_seeds()[number]
    assert native.compiled.parse_flow_request(message)[:5] == (number % 4, 9, 3, 2, 500)
    for offset in range(len(message) + 1):
        check_flow_request(message[:offset])
        for byte in (0, 1, 6, 0x10, 0x12, 0x28, 0x3A, 0x80, 0xFF):
            check_flow_request(message[:offset] + bytes((byte,)) + message[offset + 1 :])


@pytest.mark.parametrize(("count", "is_usual"), [(363, True), (364, False), (1500, False)])
def test_objects_are_unusual_if_their_batch_is_large(count, is_usual):
    require_c_extension()
    endpoint = {"address": bytes(4)}
    flows = [{"original": {"source": endpoint, "destination": endpoint}}] * count
    message = pb.WriteFlowsRequest(session=1, seq=1, update={"flows": flows}).SerializeToString()
    assert (native.compiled.parse_flow_request(message) is not None) == is_usual


def test_results_agree_with_python_for_truncated_and_corrupt_responses():
    require_c_extension()
    (response,) = response_seeds()
    results = pb.UpdateFlowsResponse.FromString(native.compiled.expand_flow_results(response)).results
    assert [(result.applied, result.flow.origin) for result in results] == [(True, "dc2"), (False, ""), (False, "dc1")]
    for offset in range(len(response) + 1):
        check_flow_results(response[:offset])
        for byte in (0, 1, 3, 0x80, 0xFF):
            check_flow_results(response[:offset] + bytes((byte,)) + response[offset + 1 :])


@pytest.mark.parametrize("module", [native.compiled, fallback], ids=["selected", "fallback"])
@pytest.mark.parametrize("size", [0, 125, 126, 20_000])
def test_wrapped_response_equals_protobuf_encoding(module, size):
    expected = pb.WriteFlowsResponse(seq=2**63 + 5, update={"applied": bytes(size)}, leader_endpoint="a")
    wrapped = module.wrap_flow_response(expected.seq, 0x12, expected.update.SerializeToString(), b"\x2a\x01a")
    assert wrapped == expected.SerializeToString()
