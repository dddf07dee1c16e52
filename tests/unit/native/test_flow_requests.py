"""Tests the C parser of WriteFlowsRequest messages."""

from __future__ import annotations

import pytest

from rocinante import native
from tests.fuzz.targets.flow_requests import check_flow_request, request_seeds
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
