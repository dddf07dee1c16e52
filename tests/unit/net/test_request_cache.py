"""Tests that the cache of request headers never mixes up the values that differ between calls."""

import pytest

from rocinante.net import constants
from rocinante.net.messages import GrpcCallError
from rocinante.net.request_headers import parse_request_headers

COMMON = ((b":method", b"POST"), (b":path", b"/a/B"), (b"content-type", b"application/grpc"))


def test_each_call_gets_its_own_token_session_and_timeout():
    for token, seq, seconds in (("a", "1", 1), ("a", "2", 2), ("b", "2", 2), ("a", "é", 3)):
        metadata = {"authorization": token, "rocinante-seq": seq}
        headers = [(key.encode(), value.encode()) for key, value in metadata.items()]
        request = parse_request_headers((*COMMON, (b"grpc-timeout", b"%dS" % seconds), *headers))
        assert (dict(request.metadata), request.timeout_s) == (metadata, seconds)
    request = parse_request_headers((*COMMON, (b"authorization", b"a")))
    assert (request.metadata, request.timeout_s) == ((("authorization", "a"),), None)


@pytest.mark.parametrize(
    ("count", "size"), [(1, constants.METADATA_BYTES_MAX), (constants.METADATA_BYTES_MAX // 32, 1)]
)
def test_size_limit_includes_per_call_headers(count, size):
    parse_request_headers(COMMON)
    with pytest.raises(GrpcCallError, match="exceeds the limit"):
        parse_request_headers(COMMON + ((b"rocinante-seq", b"1" * size),) * count)
