"""Tests of an HTTP/1 connection to the rate limit agent: requests are handled in order, and only as fast as the client
reads."""

import asyncio
import json
import random
from email.utils import parsedate_to_datetime
from typing import Any

import pytest

from rocinante.agents.ratelimit.metrics import RatelimitCounters
from rocinante.agents.ratelimit.server import RatelimitHttpHandler
from rocinante.agents.ratelimit.service import RatelimitVerdict
from rocinante.net.http1 import HttpServer, HttpSession
from rocinante.pb.envoy import ratelimit_pb2 as pb


class BackpressureTransport:
    """A transport that pauses writing after each response until the client reads."""

    def __init__(self, session: HttpSession) -> None:
        self.session, self.responses, self.is_reading = session, list[bytes](), True
        self.wrote = asyncio.Event()

    def write(self, data: bytes) -> None:
        self.responses.append(data.rpartition(b"\r\n\r\n")[2])
        self.session.pause_writing()
        self.wrote.set()

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True

    def is_closing(self) -> bool:
        return False


class BufferingTransport:
    """A transport that accepts all writes."""

    def __init__(self) -> None:
        self.totals, self.is_open = b"", True

    def write(self, data: bytes) -> None:
        self.totals += data

    def close(self) -> None:
        self.is_open = False

    def is_closing(self) -> bool:
        return not self.is_open


def feed_session(parts: list[bytes], decider: Any = None) -> BufferingTransport:
    """Feeds `parts` to a new HTTP session and returns the transport that holds the responses."""

    async def run_session() -> BufferingTransport:
        session, transport = (
            HttpServer(RatelimitHttpHandler(decider, RatelimitCounters(), str, str).handle_request).create_session(),
            BufferingTransport(),
        )
        session.connection_made(transport)  # type: ignore[arg-type]  # implements only the methods that are used
        for part in parts:
            session.data_received(part)
        session.connection_lost(None)
        return transport

    return asyncio.run(run_session())


@pytest.mark.parametrize(
    ("version", "header", "expected_header", "is_open"),
    [
        ("1.0", "", b"Connection: close", False),
        ("1.0", "Connection: Keep-Alive\r\n", b"Connection: keep-alive", True),
        ("1.1", "", b"", True),
        ("1.1", "Connection: close\r\n", b"Connection: close", False),
    ],
)
def test_connection_header_reports_keep_alive_state(
    version: str, header: str, expected_header: bytes, is_open: bool
) -> None:
    """Without the header, an HTTP/1.0 client such as `ab -k` waits for the connection to close."""
    transport = feed_session([f"GET /healthcheck HTTP/{version}\r\n{header}\r\n".encode()])
    lines = transport.totals.split(b"\r\n")
    assert [line for line in lines if line.startswith(b"Connection")] == [expected_header] * bool(expected_header)
    assert transport.is_open == is_open
    (date,) = [line[6:].decode() for line in lines if line.startswith(b"Date: ")]
    assert parsedate_to_datetime(date)


class RecordingDecider:
    """A decider that allows every request and records its domain."""

    def __init__(self) -> None:
        self.domains: list[bytes] = []

    def decide(self, request: bytes, _secret_keys: object = ()) -> RatelimitVerdict:
        self.domains.append(pb.RateLimitRequest.FromString(request).domain)
        return RatelimitVerdict(True, [])


@pytest.mark.parametrize("seed", range(20))
def test_request_bodies_survive_arbitrary_fragmentation(seed: int) -> None:
    rng, sent, decider = random.Random(seed), b"", RecordingDecider()
    for number in range(5):
        body = json.dumps({"domain": f"d{number}", "descriptors": []}).encode()
        sent += b"POST /json HTTP/1.1\r\n"
        if rng.random() < 0.3:
            sent += b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
            continue
        sent += b"Transfer-Encoding: chunked\r\n\r\n"
        while body:
            size = rng.randint(1, len(body))
            sent += b"%X%b\r\n%b\r\n" % (size, rng.choice([b"", b";a=b"]), body[:size])
            body = body[size:]
        sent += b"0\r\n" + rng.choice([b"", b"Digest: x\r\n"]) + b"\r\n"
    parts = []
    while sent:
        size = rng.randint(1, rng.choice([3, 200]))
        parts.append(sent[:size])
        sent = sent[size:]
    assert feed_session(parts, decider).totals.count(b"HTTP/1.1 200 OK") == 5
    assert decider.domains == [b"d%d" % number for number in range(5)]


@pytest.mark.parametrize(("path", "body"), [("/healthcheck", b"OK\n"), ("/metrics", b"figures\n")])
def test_responses_pause_until_client_reads(path: str, body: bytes) -> None:
    async def run_session() -> None:
        decider: Any = None
        session = HttpServer(
            RatelimitHttpHandler(decider, RatelimitCounters(), str, lambda: "figures\n").handle_request
        ).create_session()
        transport: Any = BackpressureTransport(session)
        session.connection_made(transport)
        session.data_received(f"GET {path} HTTP/1.1\r\n\r\n".encode() * 3)
        for count in range(1, 4):
            await transport.wrote.wait()
            transport.wrote.clear()
            assert (transport.responses, transport.is_reading) == ([body] * count, False)
            session.resume_writing()
        assert (transport.responses, transport.is_reading) == ([body] * 3, True)
        session.connection_lost(None)

    asyncio.run(run_session())
