"""Tests of an HTTP/1 connection to the rate limit agent: requests are handled in order, and only as fast as the client
reads."""

from __future__ import annotations

import asyncio
import json
import random
from email.utils import parsedate_to_datetime
from typing import Any

import pytest

from rocinante.agents.ratelimit.metrics import RatelimitTally
from rocinante.agents.ratelimit.server import Answers
from rocinante.agents.ratelimit.service import Verdict
from rocinante.net.http1 import HttpServer, HttpSession
from rocinante.pb.envoy import ratelimit_pb2 as pb


class Narrow:
    """A transport that pauses writing after each response until the client reads."""

    def __init__(self, session: HttpSession) -> None:
        self.session, self.answers, self.is_reading = session, list[bytes](), True
        self.wrote = asyncio.Event()

    def write(self, data: bytes) -> None:
        self.answers.append(data.rpartition(b"\r\n\r\n")[2])
        self.session.pause_writing()
        self.wrote.set()

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True

    def is_closing(self) -> bool:
        return False


class Wide:
    """A transport that accepts all writes."""

    def __init__(self) -> None:
        self.written, self.is_open = b"", True

    def write(self, data: bytes) -> None:
        self.written += data

    def close(self) -> None:
        self.is_open = False

    def is_closing(self) -> bool:
        return not self.is_open


def answered(parts: list[bytes], decider: Any = None) -> Wide:
    """Feeds `parts` to a new HTTP session and returns the transport that holds the responses."""

    async def ask() -> Wide:
        session, transport = HttpServer(Answers(decider, RatelimitTally(), str, str).answer).session(), Wide()
        session.connection_made(transport)  # type: ignore[arg-type]  # implements only the methods that are used
        for part in parts:
            session.data_received(part)
        session.connection_lost(None)
        return transport

    return asyncio.run(ask())


@pytest.mark.parametrize(
    ("version", "header", "said", "is_open"),
    [
        ("1.0", "", b"Connection: close", False),
        ("1.0", "Connection: Keep-Alive\r\n", b"Connection: keep-alive", True),
        ("1.1", "", b"", True),
        ("1.1", "Connection: close\r\n", b"Connection: close", False),
    ],
)
def test_a_client_knows_if_the_connection_stays_open(version: str, header: str, said: bytes, is_open: bool) -> None:
    """Without the header, an HTTP/1.0 client such as `ab -k` waits for the connection to close."""
    got = answered([f"GET /healthcheck HTTP/{version}\r\n{header}\r\n".encode()])
    lines = got.written.split(b"\r\n")
    assert [line for line in lines if line.startswith(b"Connection")] == [said] * bool(said)
    assert got.is_open == is_open
    (date,) = [line[6:].decode() for line in lines if line.startswith(b"Date: ")]
    assert parsedate_to_datetime(date)


class Asked:
    """A decider that allows every request and records its domain."""

    def __init__(self) -> None:
        self.domains: list[bytes] = []

    def decide(self, request: bytes, _secret_keys: object = ()) -> Verdict:
        self.domains.append(pb.RateLimitRequest.FromString(request).domain)
        return Verdict(True, [])


@pytest.mark.parametrize("seed", range(20))
def test_bodies_arrive_in_any_pieces(seed: int) -> None:
    chance, sent, decider = random.Random(seed), b"", Asked()
    for number in range(5):
        body = json.dumps({"domain": f"d{number}", "descriptors": []}).encode()
        sent += b"POST /json HTTP/1.1\r\n"
        if chance.random() < 0.3:
            sent += b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
            continue
        sent += b"Transfer-Encoding: chunked\r\n\r\n"
        while body:
            size = chance.randint(1, len(body))
            sent += b"%X%b\r\n%b\r\n" % (size, chance.choice([b"", b";a=b"]), body[:size])
            body = body[size:]
        sent += b"0\r\n" + chance.choice([b"", b"Digest: x\r\n"]) + b"\r\n"
    parts = []
    while sent:
        size = chance.randint(1, chance.choice([3, 200]))
        parts.append(sent[:size])
        sent = sent[size:]
    assert answered(parts, decider).written.count(b"HTTP/1.1 200 OK") == 5
    assert decider.domains == [b"d%d" % number for number in range(5)]


@pytest.mark.parametrize(("path", "answer"), [("/healthcheck", b"OK\n"), ("/metrics", b"figures\n")])
def test_a_client_that_reads_nothing_gets_no_further_answers(path: str, answer: bytes) -> None:
    async def ask() -> None:
        decider: Any = None
        session = HttpServer(Answers(decider, RatelimitTally(), str, lambda: "figures\n").answer).session()
        transport: Any = Narrow(session)
        session.connection_made(transport)
        session.data_received(f"GET {path} HTTP/1.1\r\n\r\n".encode() * 3)
        for count in range(1, 4):
            await transport.wrote.wait()
            transport.wrote.clear()
            assert (transport.responses, transport.is_reading) == ([answer] * count, False)
            session.resume_writing()
        assert (transport.responses, transport.is_reading) == ([answer] * 3, True)
        session.connection_lost(None)

    asyncio.run(ask())
