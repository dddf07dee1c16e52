"""Tests for encoding metadata, timeouts and status messages as HTTP/2 headers."""

from __future__ import annotations

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.net.codes import Status, status_of_http, status_of_number, status_of_reset
from rocinante.net.messages import CallFault
from rocinante.net.metadata import headers_of, message_header, message_of, metadata_of, seconds_of, timeout_of

PLAIN = st.tuples(
    st.from_regex(r"[a-z][a-z0-9_.-]{0,10}x", fullmatch=True).filter(lambda key: not key.startswith("grpc-")),
    st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), max_size=20),
)
BINARY = st.tuples(st.from_regex(r"x[a-z0-9_.]{0,10}-bin", fullmatch=True), st.binary(max_size=20))


@settings(deadline=None, max_examples=40)
@given(st.lists(st.one_of(PLAIN, BINARY), max_size=6))
def test_metadata_comes_back_as_it_went(metadata: list[tuple[str, str | bytes]]) -> None:
    assert metadata_of(headers_of(metadata)) == tuple(metadata)


def test_what_grpc_itself_says_is_no_metadata() -> None:
    headers = ((b":path", b"/a/b"), (b"te", b"trailers"), (b"grpc-timeout", b"1S"), (b"user-agent", b"x"), (b"a", b"1"))
    assert metadata_of(headers) == (("user-agent", "x"), ("a", "1"))


def test_base64_with_and_without_padding_and_several_values() -> None:
    assert metadata_of([(b"a-bin", b"AAE="), (b"b-bin", b"AAE"), (b"c-bin", b"AAE, AAE")]) == (
        ("a-bin", b"\0\1"),
        ("b-bin", b"\0\1"),
        ("c-bin", b"\0\1,\0\1"),
    )
    with pytest.raises(CallFault, match="metadata: a-bin: invalid base64 value"):
        metadata_of([(b"a-bin", b"%%%")])


@pytest.mark.parametrize(
    ("key", "value"), [("A", "1"), ("", "1"), ("grpc-status", "0"), ("te", "x"), ("a", "ä"), ("a", "1\n"), ("a b", "1")]
)
def test_metadata_that_grpc_cannot_carry(key: str, value: str) -> None:
    with pytest.raises(ValueError, match="metadata: "):
        headers_of(((key, value),))


@settings(deadline=None)
@given(st.floats(0, 1e12))
def test_a_time_limit_is_never_told_shorter(seconds: float) -> None:
    told = seconds_of(timeout_of(seconds))
    assert told >= min(seconds, 99_999_999 * 3600) * (1 - 1e-9)
    assert told <= seconds * (1 + 1e-5) + 1e-9 or math.isclose(told, seconds, rel_tol=1e-5)


@pytest.mark.parametrize("timeout", [b"", b"S", b"5", b"5s", b"-1S", b"123456789S", b"1.5S", "٣S".encode()])
def test_a_time_limit_that_is_none(timeout: bytes) -> None:
    with pytest.raises(CallFault, match="grpc-timeout: expected"):
        seconds_of(timeout)


@settings(deadline=None)
@given(st.text())
def test_the_text_of_a_status(text: str) -> None:
    header = message_header(text)
    assert header.isascii()
    assert header.decode().isprintable()
    assert message_of(header) == text


def test_codes() -> None:
    assert [status_of_reset(code) for code in (0, 7, 8, 11, 99)] == [
        Status.INTERNAL,
        Status.UNAVAILABLE,
        Status.CANCELLED,
        Status.RESOURCE_EXHAUSTED,
        Status.INTERNAL,
    ]
    assert [status_of_http(code) for code in (401, 404, 503, 418)] == [
        Status.UNAUTHENTICATED,
        Status.UNIMPLEMENTED,
        Status.UNAVAILABLE,
        Status.UNKNOWN,
    ]
    assert [status_of_number(text) for text in ("5", "99", "x")] == [Status.NOT_FOUND, Status.UNKNOWN, Status.UNKNOWN]
