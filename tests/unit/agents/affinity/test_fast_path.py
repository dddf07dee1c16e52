"""Tests that the fast path reads a request as the general parser does, or declines it."""

import random

import pytest

from rocinante.agents.affinity.fast_path import parse_route_request
from rocinante.agents.affinity.proxy_identity import identify_proxy
from rocinante.net.http1 import HEAD_BYTES_MAX, HttpRequestParser

TARGETS = (b"/route/web", b"/route/a.b-c?config=0a1b", b"/route/web?config=0a&x", b"/route/web/a", b"/retry/web")
HOSTS = (b"Host: agent", b"host: agent", b"Host: www.example.com", b"Accept: */*")
LINES = (
    *(b"Cookie: a=1; sid=Ann", b"cookie:sid=bob ", b"COOKIE: ", b"X-Cookie: sid=eve", b"Referer: cookie: sid=eve"),
    *(b"X-Tenant: Ann", b"x_tenant: eve", b"X-Affinity-Config: 0c", b"x-affinity-config: 0d", b"Host: agent"),
    *(b"Accept-Encoding: gzip", b"Range: bytes=0-", b"x-envoy-internal: true", b"X-Forwarded-Proto: https"),
    *(b"Connection: close", b"Content-Length: 3", b"transfer-encoding: chunked"),
    *(b" folded", b"A: b\ncookie: sid=eve", b"A: \0", b"A: \xff", b"no colon", b""),
)


def test_fast_path_agrees_with_the_parser():
    generator = random.Random(1)
    accepted = 0
    for _ in range(10_000):
        lines = [generator.choice(HOSTS), *generator.choices(LINES, k=generator.randrange(4))]
        data = b"GET %s HTTP/1.1\r\n%s\r\n\r\n" % (generator.choice(TARGETS), b"\r\n".join(lines))
        data = generator.choice((data, data, data, data[:-1], data * 2))
        if (fast := parse_route_request(data)) is None:
            continue
        accepted += 1
        parser = HttpRequestParser()
        parser.feed(data)
        request = parser.next_request()
        assert request is not None, data
        assert parser.is_idle, data
        assert b"connection" not in request.headers, data
        assert request.path == f"/route/{fast.service}"
        sender = identify_proxy(request)
        assert fast.fingerprint == (sender.fingerprint if sender else b""), data
        assert fast.proxy == (sender.proxy if sender and sender.fingerprint else None), data
        for name in (b"cookie", b"x-tenant", b"host"):
            assert fast.get(name) == (None if name in request.repeated else request.headers.get(name, b"")), data
    assert accepted > 500


@pytest.mark.parametrize(("size", "is_accepted"), [(HEAD_BYTES_MAX - 100, True), (HEAD_BYTES_MAX, False)])
def test_fast_path_has_the_size_limit_of_the_parser(size, is_accepted):
    data = b"GET /route/web HTTP/1.1\r\nHost: agent\r\nCookie: %s\r\n\r\n" % (b"x" * size)
    assert (parse_route_request(data) is not None) == is_accepted
