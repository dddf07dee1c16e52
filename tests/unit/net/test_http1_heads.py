"""Tests that the REST listener and the small HTTP servers accept and reject the same request heads."""

from collections.abc import Callable

import pytest

from rocinante.net.http1 import HttpRequest, HttpRequestError, HttpRequestParser
from rocinante.server.api.rest.requests import parse_request_head

Parser = Callable[[bytes], HttpRequest | None]
GET = b"GET / HTTP/1.1\r\n"


def parse_with_small_server(data: bytes) -> HttpRequest | None:
    requests = HttpRequestParser()
    requests.feed(data)
    return requests.next_request()


def parse_with_rest_listener(data: bytes) -> HttpRequest | None:
    request, _ = parse_request_head(data)
    return request.http if request else None


with_both_parsers = pytest.mark.parametrize("parse", [parse_with_small_server, parse_with_rest_listener])
INVALID_HEADS = {
    "bare LF in a value": (GET + b"A: b\nContent-Length: 5\r\n\r\n", 400),
    "bare CR in a value": (GET + b"A: b\rc\r\n\r\n", 400),
    "NUL in a value": (GET + b"A: b\0\r\n\r\n", 400),
    "space in a name": (GET + b"A b: c\r\n\r\n", 400),
    "two Host headers": (GET + b"Host: a\r\nHost: b\r\n\r\n", 400),
    "user in the target": (b"GET http://localhost:1@other/ HTTP/1.1\r\n\r\n", 400),
    "LF line endings": (b"GET / HTTP/1.1\n", 400),
    "TLS handshake": (b"\x16\x03\x01", 400),
    "oversized and complete": (GET + b"A: " + b"a" * 200_000 + b"\r\n\r\n", 431),
    "oversized and incomplete": (GET + b"A: " + b"a" * 200_000, 431),
}


@with_both_parsers
@pytest.mark.parametrize(("data", "status"), INVALID_HEADS.values(), ids=INVALID_HEADS)
def test_invalid_head_is_rejected(parse: Parser, data: bytes, status: int) -> None:
    with pytest.raises(HttpRequestError) as exc_info:
        parse(data)
    assert exc_info.value.status == status


@with_both_parsers
def test_valid_head_is_parsed_only_when_complete(parse: Parser) -> None:
    data = b"\r\nGET http://a:1/b?c HTTP/1.1\r\nHost: other\r\nX: 1\r\n\t2\r\nX: 3\r\n\r\n"
    assert not any(parse(data[:size]) for size in range(len(data)))
    request = parse(data)
    assert request is not None
    assert request[:4] == ("GET", "/b", b"c", {b"host": b"a:1", b"x": b"1 2, 3"})


def test_parser_accepts_non_ascii_and_control_bytes_forwarded_by_nginx() -> None:
    """Rejecting the request would let a client bypass its rate limit, because nginx admits a request if the agent
    fails."""
    request = parse_with_small_server(b"GET /auth/shop?user=\xc3\xa9#1 HTTP/1.0\r\nX-User: \x01\xff\r\n\r\n")
    assert request is not None
    assert (request.query, request.headers[b"x-user"]) == (b"user=\xc3\xa9#1", b"\x01\xff")
