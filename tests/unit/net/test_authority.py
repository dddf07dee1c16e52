"""Tests for `:authority` values that etcd clients send but the HTTP/2 library rejects."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from rocinante.net.client_connection import ClientConnection
from rocinante.net.connection import CallBegan
from rocinante.net.direct_frames import PREFACE, Broken
from rocinante.net.http2_ngh2 import _decoded
from rocinante.net.server_connection import ServerConnection

ODD = ("http://127.0.0.1:35001", "#initially=[http://127.0.0.1:35001;http://127.0.0.1:35002]", "a b/" * 50)

CALLS = 100
"""The maximum number of calls that a client starts before it has received anything from the server."""


def asked(authority: str, piece: int, calls: int = 1) -> list[CallBegan]:
    """Starts calls with the given `:authority` and returns the server's events for them.

    The server receives the data in chunks of `chunk_bytes`."""
    client, server = ClientConnection(0, authority), ServerConnection(0)
    found: list[CallBegan] = []
    for number in range(calls):
        # Unique headers in each call periodically evict the authority from the client's HPACK table.
        client.call("/a.B/C", (("number", str(number)), ("long", f"{number}" * 100)), timeout_s=5 + number)
        data = b""
        while more := client.take():
            data += more
        for at in range(0, len(data), piece):
            server.receive(data[at : at + piece], 0)
            found += [event for event in server.events() if isinstance(event, CallBegan)]
    return found


@pytest.mark.parametrize("piece", [1, 7, 100_000])
@pytest.mark.parametrize("authority", [*ODD, "127.0.0.1:35001", "[::1]:35001"])
def test_a_call_is_taken_whatever_the_client_calls_the_server(authority: str, piece: int) -> None:
    (call,) = asked(authority, piece)
    assert (call.path, call.timeout_s) == ("/a.B/C", 5)
    assert ("number", "0") in call.metadata


@pytest.mark.parametrize("authority", [*ODD, "127.0.0.1:35001"])
def test_later_headers_stay_right(authority: str) -> None:
    calls = asked(authority, 1000, calls=CALLS)
    assert [dict(call.metadata)["number"] for call in calls] == [str(number) for number in range(CALLS)]
    assert all(dict(call.metadata)["long"] == f"{number}" * 100 for number, call in enumerate(calls))


def test_damaged_headers_are_for_the_library_to_refuse() -> None:
    """The HTTP/2 library must get to reject them, whichever bytes replace the `:authority` value."""
    client = ClientConnection(0, ODD[0])
    client.call("/a.B/C")
    data = client.take()
    draw = random.Random(7)
    for _ in range(3000):
        damaged = bytearray(data)
        for _ in range(draw.randint(1, 4)):
            damaged[draw.randrange(len(PREFACE), len(data))] = draw.randrange(256)
        server = ServerConnection(0)
        with suppress(Broken):
            server.receive(bytes(damaged), 0)
        assert _decoded(draw.randbytes(draw.randrange(20))) is not None
