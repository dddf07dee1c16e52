"""Tests for the fast path, which responds as soon as a request arrives, and for the fallback to the regular path."""

from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded, MessageReceived
from rocinante.net.constants import STREAM_WINDOW_BYTES
from rocinante.net.server_connection import FastPathConnection
from rocinante.net.server_events import CallStarted, ClientHalfClosed

METHOD = "/shop.Limits/Ask"


def handle_request(request: bytes) -> bytes | None:
    return request.upper() if request.isalpha() else None


class FastPathPair:
    def __init__(self) -> None:
        self.client = ClientConnection(0.0, "shop:1")
        self.server = FastPathConnection(0.0, {METHOD: handle_request})

    def pump(self) -> None:
        while to_server := self.client.data_to_send():
            self.server.receive(to_server, 0.0)
        while to_client := self.server.data_to_send():
            self.client.receive(to_client, 0.0)


def test_complete_unary_request_is_served_inline_without_queuing_events() -> None:
    pair = FastPathPair()
    stream = pair.client.start_call(METHOD)
    pair.client.send(stream, b"ann", last=True)
    pair.pump()
    assert pair.server.pop_events() == []
    received, ended = [event for event in pair.client.pop_events() if type(event) in (MessageReceived, CallEnded)]
    assert (received.message, ended.status) == (b"ANN", GrpcStatus.OK)  # type: ignore[union-attr]
    assert not pair.server.open_call_count


def test_ineligible_calls_use_regular_path() -> None:
    pair = FastPathPair()
    declined, late, other = (pair.client.start_call(path) for path in (METHOD, METHOD, "/shop.Limits/Other"))
    pair.client.send(declined, b"7", last=True)
    pair.client.send(late, b"ann")
    pair.client.send(other, b"ann", last=True)
    pair.pump()
    started = {event.stream: event.path for event in pair.server.pop_events() if type(event) is CallStarted}
    assert started == {declined: METHOD, late: METHOD, other: "/shop.Limits/Other"}
    pair.client.send(late, b"bob", last=True)
    pair.pump()
    assert [type(event) for event in pair.server.pop_events()] in (
        [MessageReceived],
        [MessageReceived, ClientHalfClosed],
    )


def test_cancel_before_request_leaks_nothing() -> None:
    pair = FastPathPair()
    stream = pair.client.start_call(METHOD)
    pair.pump()
    assert pair.server.pop_events() == []
    pair.client.cancel(stream)
    pair.pump()
    assert pair.server.pop_events() == []
    assert not pair.server.open_call_count


def test_immediate_cancel_does_not_affect_other_calls() -> None:
    """A briefly busy server receives the request and its cancellation in the same read."""
    pair = FastPathPair()
    canceled, remaining = (pair.client.start_call(METHOD) for _ in range(2))
    pair.client.send(canceled, b"ann", last=True)
    pair.client.send(remaining, b"bob", last=True)
    to_server = pair.client.data_to_send()
    pair.client.cancel(canceled)
    pair.server.receive(to_server + pair.client.data_to_send(), 0.0)
    assert pair.server.pop_events() == []
    pair.pump()
    assert [event.message for event in pair.client.pop_events() if type(event) is MessageReceived] == [b"BOB"]
    assert not pair.server.open_call_count


def test_draining_server_finishes_open_calls() -> None:
    """One response is blocked by the client's flow-control window, and one request has not arrived yet."""
    pair = FastPathPair()
    large, late = (pair.client.start_call(METHOD) for _ in range(2))
    large_response = b"a" * (4 * STREAM_WINDOW_BYTES)
    pair.server = FastPathConnection(
        0.0, {METHOD: lambda request: large_response if request == b"large" else handle_request(request)}
    )
    pair.client.send(large, b"large", last=True)
    pair.pump()
    pair.server.drain()
    pair.pump()
    assert pair.server.unsent_bytes
    assert not pair.server.is_finished
    pair.client.send(late, b"bob", last=True)
    while not pair.server.is_finished:
        pair.pump()
    ended = {event.stream: event.status for event in pair.client.pop_events() if type(event) is CallEnded}
    assert ended == {large: GrpcStatus.OK, late: GrpcStatus.OK}
