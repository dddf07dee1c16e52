"""Tests the C functions for the frames and messages of a write stream."""

from __future__ import annotations

import pytest

from rocinante import native
from rocinante.native import fallback
from rocinante.pb.v1 import flow_pb2 as pb
from tests.fuzz.targets.flow_requests import check_direct_frames, check_flow_request, frame_seeds, request_seeds
from tests.support.native_backends import require_c_extension


@pytest.mark.parametrize("lane", range(4))
def test_parser_agrees_with_protobuf_on_truncated_and_corrupt_requests(lane):
    require_c_extension()
    message = request_seeds()[lane]
    assert native.compiled.parse_flow_request(message)[:5] == (lane, 9, 3, 2, 500)
    for offset in range(len(message) + 1):
        check_flow_request(message[:offset])
        for byte in (0, 1, 6, 0x10, 0x12, 0x28, 0x3A, 0x80, 0xFF):
            check_flow_request(message[:offset] + bytes((byte,)) + message[offset + 1 :])


def test_direct_frames_agree_with_fallback_when_truncated_or_corrupt():
    assert native.compiled.decode_direct_frames(frame_seeds()[0], 200) == [(1, b""), (2**31 - 1, request_seeds()[0])]
    for data in frame_seeds():
        for offset in range(len(data) + 1):
            check_direct_frames(data[:offset])
            for byte in (0, 1, 0xFF):
                check_direct_frames(data[:offset] + bytes((byte,)) + data[offset + 1 :])


@pytest.mark.parametrize("module", [native.compiled, fallback], ids=["selected", "fallback"])
@pytest.mark.parametrize("size", [0, 125, 126, 20_000])
def test_wrapped_response_equals_protobuf_encoding(module, size):
    expected = pb.WriteFlowsResponse(seq=2**63 + 5, update={"applied": bytes(size)}, leader_endpoint="a")
    wrapped = module.wrap_flow_response(expected.seq, 0x12, expected.update.SerializeToString(), b"\x2a\x01a")
    assert wrapped == expected.SerializeToString()
