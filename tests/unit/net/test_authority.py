"""Tests for `:authority` values that etcd clients send but the HTTP/2 library rejects."""

import random
from contextlib import suppress

import pytest

from rocinante.net.client_connection import ClientConnection
from rocinante.net.http2 import FatalConnectionError
from rocinante.net.http2_frames import PREFACE
from rocinante.net.http2_ngh2 import _decode_huffman
from rocinante.net.server_connection import ServerConnection
from rocinante.net.server_events import CallStarted

INVALID_AUTHORITIES = (
    "http://127.0.0.1:35001",
    "#initially=[http://127.0.0.1:35001;http://127.0.0.1:35002]",
    "a b/" * 50,
)

CALL_COUNT = 100
"""The maximum number of calls that a client starts before it has received anything from the server."""


def start_calls(authority: str, chunk_bytes: int, calls: int = 1) -> list[CallStarted]:
    """Starts calls with the given `:authority` and returns the server's events for them.

    The server receives the data in chunks of `chunk_bytes`."""
    client, server = ClientConnection(0, authority), ServerConnection(0)
    started: list[CallStarted] = []
    for number in range(calls):
        # Unique headers in each call periodically evict the authority from the client's HPACK table.
        client.start_call("/a.B/C", (("number", str(number)), ("long", f"{number}" * 100)), timeout_s=5 + number)
        data = b""
        while pending := client.data_to_send():
            data += pending
        for offset in range(0, len(data), chunk_bytes):
            server.receive(data[offset : offset + chunk_bytes], 0)
            started += [event for event in server.pop_events() if isinstance(event, CallStarted)]
    return started


@pytest.mark.parametrize("chunk_bytes", [1, 7, 100_000])
@pytest.mark.parametrize("authority", [*INVALID_AUTHORITIES, "127.0.0.1:35001", "[::1]:35001"])
def test_call_is_accepted_with_any_authority(authority: str, chunk_bytes: int) -> None:
    (call,) = start_calls(authority, chunk_bytes)
    assert (call.path, call.timeout_s) == ("/a.B/C", 5)
    assert ("number", "0") in call.metadata


@pytest.mark.parametrize("authority", [*INVALID_AUTHORITIES, "127.0.0.1:35001"])
def test_successive_calls_keep_their_metadata_with_any_authority(authority: str) -> None:
    calls = start_calls(authority, 1000, calls=CALL_COUNT)
    assert [dict(call.metadata)["number"] for call in calls] == [str(number) for number in range(CALL_COUNT)]
    assert all(dict(call.metadata)["long"] == f"{number}" * 100 for number, call in enumerate(calls))


@pytest.mark.slow
def test_corrupt_headers_raise_only_connection_errors() -> None:
    """The HTTP/2 library must get to reject them, whichever bytes replace the `:authority` value."""
    client = ClientConnection(0, INVALID_AUTHORITIES[0])
    client.start_call("/a.B/C")
    data = client.data_to_send()
    rng = random.Random(7)
    for _ in range(3000):
        corrupted = bytearray(data)
        for _ in range(rng.randint(1, 4)):
            corrupted[rng.randrange(len(PREFACE), len(data))] = rng.randrange(256)
        server = ServerConnection(0)
        with suppress(FatalConnectionError):
            server.receive(bytes(corrupted), 0)
        assert _decode_huffman(rng.randbytes(rng.randrange(20))) is not None
