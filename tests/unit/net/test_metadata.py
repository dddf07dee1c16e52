"""Tests for encoding metadata, timeouts and status messages as HTTP/2 headers."""

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.net.codes import GrpcStatus, parse_grpc_status, status_from_http2_error, status_from_http_code
from rocinante.net.messages import GrpcCallError
from rocinante.net.metadata import (
    decode_metadata,
    decode_status_message,
    encode_metadata,
    encode_status_message,
    encode_timeout,
    parse_timeout,
)

ASCII_ENTRY = st.tuples(
    st.from_regex(r"[a-z][a-z0-9_.-]{0,10}x", fullmatch=True).filter(lambda key: not key.startswith("grpc-")),
    st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), max_size=20),
)
BINARY_ENTRY = st.tuples(st.from_regex(r"x[a-z0-9_.]{0,10}-bin", fullmatch=True), st.binary(max_size=20))


@settings(deadline=None, max_examples=40)
@given(st.lists(st.one_of(ASCII_ENTRY, BINARY_ENTRY), max_size=6))
def test_metadata_round_trip(metadata: list[tuple[str, str | bytes]]) -> None:
    assert decode_metadata(encode_metadata(metadata)) == tuple(metadata)


def test_reserved_headers_are_excluded_from_metadata() -> None:
    headers = ((b":path", b"/a/b"), (b"te", b"trailers"), (b"grpc-timeout", b"1S"), (b"user-agent", b"x"), (b"a", b"1"))
    assert decode_metadata(headers) == (("user-agent", "x"), ("a", "1"))


def test_binary_metadata_accepts_base64_variants() -> None:
    assert decode_metadata([(b"a-bin", b"AAE="), (b"b-bin", b"AAE"), (b"c-bin", b"AAE, AAE")]) == (
        ("a-bin", b"\0\1"),
        ("b-bin", b"\0\1"),
        ("c-bin", b"\0\1,\0\1"),
    )
    with pytest.raises(GrpcCallError, match="metadata: a-bin: invalid base64 value"):
        decode_metadata([(b"a-bin", b"%%%")])


@pytest.mark.parametrize(
    ("key", "value"), [("A", "1"), ("", "1"), ("grpc-status", "0"), ("te", "x"), ("a", "ä"), ("a", "1\n"), ("a b", "1")]
)
def test_invalid_metadata_is_rejected(key: str, value: str) -> None:
    with pytest.raises(ValueError, match="metadata: "):
        encode_metadata(((key, value),))


@settings(deadline=None)
@given(st.floats(0, 1e12))
def test_encoded_timeout_never_rounds_down(seconds: float) -> None:
    decoded = parse_timeout(encode_timeout(seconds))
    assert decoded >= min(seconds, 99_999_999 * 3600) * (1 - 1e-9)
    assert decoded <= seconds * (1 + 1e-5) + 1e-9 or math.isclose(decoded, seconds, rel_tol=1e-5)


@pytest.mark.parametrize("timeout", [b"", b"S", b"5", b"5s", b"-1S", b"123456789S", b"1.5S", "٣S".encode()])
def test_invalid_timeout_is_rejected(timeout: bytes) -> None:
    with pytest.raises(GrpcCallError, match="grpc-timeout: expected"):
        parse_timeout(timeout)


@settings(deadline=None)
@given(st.text())
def test_status_message_round_trip(text: str) -> None:
    header = encode_status_message(text)
    assert header.isascii()
    assert header.decode().isprintable()
    assert decode_status_message(header) == text


def test_error_codes_map_to_grpc_status() -> None:
    assert [status_from_http2_error(code) for code in (0, 7, 8, 11, 99)] == [
        GrpcStatus.INTERNAL,
        GrpcStatus.UNAVAILABLE,
        GrpcStatus.CANCELLED,
        GrpcStatus.RESOURCE_EXHAUSTED,
        GrpcStatus.INTERNAL,
    ]
    assert [status_from_http_code(code) for code in (401, 404, 503, 418)] == [
        GrpcStatus.UNAUTHENTICATED,
        GrpcStatus.UNIMPLEMENTED,
        GrpcStatus.UNAVAILABLE,
        GrpcStatus.UNKNOWN,
    ]
    assert [parse_grpc_status(text) for text in ("5", "99", "x")] == [
        GrpcStatus.NOT_FOUND,
        GrpcStatus.UNKNOWN,
        GrpcStatus.UNKNOWN,
    ]
