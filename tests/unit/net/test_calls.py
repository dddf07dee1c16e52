"""Tests for all four gRPC call types and their failure modes, between two connections that perform no I/O."""

import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante import limits
from rocinante.net import constants
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded, ConnectionDraining, GrpcStreamState, MessageReceived, ResponseStarted
from rocinante.net.http2 import FatalConnectionError, StreamClosed
from rocinante.net.messages import frame_message
from rocinante.net.server_connection import ServerConnection
from rocinante.net.server_events import CallCanceled, CallStarted, ClientHalfClosed
from tests.unit.net.pair import ConnectionPair

PATH = "/a.B/C"
HEADERS = (
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", PATH.encode()),
    (b":authority", b"x"),
    (b"content-type", b"application/grpc"),
)


def send_request(pair: ConnectionPair, message: bytes = b"question", **options: Any) -> int:
    """Starts a call with one request message, delivers it to the server and returns the stream ID."""
    stream = pair.client.start_call(PATH, **options)
    pair.client.send(stream, message, last=True)
    pair.pump()
    return stream


def send_raw_request(
    pair: ConnectionPair, headers: tuple[tuple[bytes, bytes], ...], data: bytes = b"", *, ended: bool = True
) -> int:
    """Starts a call with arbitrary headers and data, bypassing the client's checks, and returns the stream ID."""
    stream = pair.client._http2.send_request(headers)
    pair.client._http2.send_data(stream, data, ended=ended)
    return stream


def final_status(pair: ConnectionPair) -> tuple[GrpcStatus, str]:
    (event,) = [event for event in pair.pump()[0] if isinstance(event, CallEnded)]
    return event.status, event.text


# --- call types


def test_unary_call_round_trip() -> None:
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH, (("a", "1"), ("b-bin", b"\0")), timeout_s=5)
    pair.client.send(stream, b"question", last=True)
    _, server_events = pair.pump()
    assert isinstance(server_events[0], CallStarted)
    assert server_events[0].metadata[-2:] == (("a", "1"), ("b-bin", b"\0"))
    assert (server_events[0].path, server_events[0].timeout_s) == (PATH, 5.0)
    assert server_events[1:] == [MessageReceived(stream, b"question", 0, True)]
    pair.server_options.respond(stream, b"answer", (("rocinante-leader", "x:1"),))
    client_events, server_events = pair.pump()
    assert server_events == []
    assert isinstance(client_events[0], ResponseStarted)
    assert client_events[1:] == [
        MessageReceived(stream, b"answer", 0, False),
        CallEnded(stream, GrpcStatus.OK, "", (("rocinante-leader", "x:1"),)),
    ]
    assert pair.client.open_call_count == pair.server_options.open_call_count == 0


def test_bidirectional_stream_directions_close_independently() -> None:
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH)
    assert [type(event) for event in pair.pump()[1]] == [CallStarted]
    pair.server_options.send_initial_metadata(stream, (("first", "1"),))
    assert pair.pump()[0] == [ResponseStarted(stream, (("first", "1"),))]
    pair.client.send(stream, b"1")
    pair.client.send(stream, b"")
    assert [event.message for event in pair.pump()[1] if isinstance(event, MessageReceived)] == [b"1", b""]
    pair.client.half_close(stream)
    assert pair.pump()[1] == [ClientHalfClosed(stream)]
    pair.server_options.send(stream, b"2")
    assert pair.pump()[0] == [MessageReceived(stream, b"2", 0, False)]
    pair.server_options.finish(stream, GrpcStatus.OK)
    assert pair.pump()[0] == [CallEnded(stream, GrpcStatus.OK, "", ())]
    assert pair.client.open_call_count == pair.server_options.open_call_count == 0


def test_error_response_is_trailers_only() -> None:
    pair = ConnectionPair()
    stream = send_request(pair)
    pair.server_options.finish(stream, GrpcStatus.NOT_FOUND, "ä: 100%", (("a", "1"),))
    assert pair.pump()[0] == [CallEnded(stream, GrpcStatus.NOT_FOUND, "ä: 100%", (("a", "1"),))]


@pytest.mark.parametrize("letter", ["a", "ä", "%"])
def test_oversized_status_message_is_truncated_and_code_preserved(letter: str) -> None:
    pair = ConnectionPair()
    stream = send_request(pair)
    pair.server_options.finish(stream, GrpcStatus.NOT_FOUND, "b" + letter * 70_000)
    ((ended,), *_) = pair.pump()
    assert isinstance(ended, CallEnded)
    assert ended.status is GrpcStatus.NOT_FOUND
    assert set(ended.text[1:-1]) == {letter}


def test_early_response_closes_request_stream() -> None:
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH)
    pair.pump()
    pair.server_options.send(stream, b"enough")
    pair.server_options.finish(stream, GrpcStatus.OK)
    assert [type(event) for event in pair.pump()[0]] == [ResponseStarted, MessageReceived, CallEnded]
    with pytest.raises(StreamClosed):
        pair.client.send(stream, b"more")
    assert pair.client.open_call_count == pair.server_options.open_call_count == 0


@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.binary(max_size=200), min_size=1, max_size=5),
    st.lists(st.binary(max_size=200), min_size=1, max_size=5),
    st.integers(1, 90),
)
def test_calls_survive_arbitrary_chunking(requests: list[bytes], responses: list[bytes], size: int) -> None:
    pair = ConnectionPair(lambda data: [data[offset : offset + size] for offset in range(0, len(data), size)])
    stream = pair.client.start_call(PATH)
    for message in requests:
        pair.client.send(stream, message)
    pair.client.half_close(stream)
    _, server_events = pair.pump()
    assert [event.message for event in server_events if isinstance(event, MessageReceived)] == requests
    for message in responses:
        pair.server_options.send(stream, message)
    pair.server_options.finish(stream, GrpcStatus.OK)
    client_events, _ = pair.pump()
    assert [event.message for event in client_events if isinstance(event, MessageReceived)] == responses
    assert isinstance(client_events[-1], CallEnded)


# --- flow control


def test_stalled_server_applies_backpressure() -> None:
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH)
    message = bytes(1024 * 1024)
    received: list[MessageReceived] = []
    for _ in range(8):
        pair.client.send(stream, message)
        received += [event for event in pair.pump()[1] if isinstance(event, MessageReceived)]
    assert len(received) <= constants.STREAM_WINDOW_BYTES // len(message)
    assert pair.client.stream_unsent_bytes(stream) > 0
    for _ in range(8):
        for event in received[:]:
            pair.server_options.release_window(stream, event.held_bytes)
            received.remove(event)
        received += [event for event in pair.pump()[1] if isinstance(event, MessageReceived)]
    assert pair.client.stream_unsent_bytes(stream) == 0


def test_credit_of_small_messages_is_passed_on_in_steps() -> None:
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH)
    for _ in range(7):
        pair.client.send(stream, bytes(395))
        pair.server_options.receive(pair.client.data_to_send(), 0)
    events = [event for event in pair.server_options.pop_events() if isinstance(event, MessageReceived)]
    assert [event.held_bytes for event in events] == [0, 0, 1200, 0, 0, 1200, 0]


def test_messages_that_are_sent_together_arrive_separately() -> None:
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH)
    pair.pump()
    pair.server_options.send(stream, b"first", b"", b"third")
    events = [event for event in pair.pump()[0] if isinstance(event, MessageReceived)]
    assert [event.message for event in events] == [b"first", b"", b"third"]


def test_message_larger_than_window_is_delivered() -> None:
    pair = ConnectionPair()
    message = bytes(range(256)) * (constants.CONNECTION_WINDOW_BYTES // 256 + 10)
    stream = pair.client.start_call(PATH)
    pair.client.send(stream, message, last=True)
    (event,) = [event for event in pair.pump()[1] if isinstance(event, MessageReceived)]
    assert event.message == message


@pytest.mark.slow
def test_aborted_uploads_do_not_exhaust_window() -> None:
    """The HTTP/2 library leaks the window credit of a partial frame when its stream is reset.

    Without the workaround, 2,000 aborted uploads block all later calls on the connection."""
    pair = ConnectionPair()
    for _ in range(2_000):
        stream = pair.client.start_call(PATH)
        pair.client.send(stream, bytes(16_000))
        data = pair.client.data_to_send()
        pair.server_options.receive(data[:-5], 0)
        pair.server_options.pop_events()
        pair.server_options.finish(stream, GrpcStatus.UNAVAILABLE)
        pair.client.receive(pair.server_options.data_to_send(), 0)
        pair.server_options.receive(data[-5:], 0)
        pair.pump()
    message = bytes(12 * 1024 * 1024)
    stream = pair.client.start_call(PATH)
    pair.client.send(stream, message, last=True)
    assert [event.message for event in pair.pump()[1] if isinstance(event, MessageReceived)] == [message]


# --- call termination


def test_cancellation_is_reported_once() -> None:
    pair = ConnectionPair()
    stream = send_request(pair)
    pair.client.cancel(stream)
    assert pair.pump() == ([], [CallCanceled(stream)])
    with pytest.raises(StreamClosed):
        pair.server_options.finish(stream, GrpcStatus.OK)
    assert pair.client.open_call_count == pair.server_options.open_call_count == 0


def test_call_canceled_within_same_read_reports_events_in_order() -> None:
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH)
    pair.client.send(stream, b"x", last=True)
    data = pair.client.data_to_send()
    pair.client.cancel(stream)
    pair.server_options.receive(data + pair.client.data_to_send(), 0)
    events = pair.server_options.pop_events()
    assert [type(event) for event in events] == [CallStarted, MessageReceived, CallCanceled]
    with pytest.raises(StreamClosed):
        pair.server_options.respond(stream, b"")


def test_disconnect_terminates_open_calls() -> None:
    pair = ConnectionPair()
    stream = send_request(pair)
    pair.client.handle_disconnect("reset by the peer")
    pair.server_options.handle_disconnect("")
    assert pair.client.pop_events() == [CallEnded(stream, GrpcStatus.UNAVAILABLE, "reset by the peer", ())]
    assert pair.server_options.pop_events() == [CallCanceled(stream)]


def test_draining_server_finishes_open_calls() -> None:
    pair = ConnectionPair()
    first = send_request(pair)
    late = pair.client.start_call(PATH)
    pair.server_options.drain()
    pair.client.receive(pair.server_options.data_to_send(), 0)
    draining, *ended_now = pair.client.pop_events()
    assert isinstance(draining, ConnectionDraining)
    with pytest.raises(StreamClosed):
        pair.client.start_call(PATH)
    ended_later, server_events = pair.pump()
    (ended,) = ended_now + ended_later
    assert isinstance(ended, CallEnded)
    assert (ended.stream, ended.status, ended.unprocessed) == (late, GrpcStatus.UNAVAILABLE, True)
    assert server_events == [ConnectionDraining("")]
    assert not pair.server_options.is_finished
    pair.server_options.finish(first, GrpcStatus.OK)
    assert pair.pump()[0] == [CallEnded(first, GrpcStatus.OK, "", ())]
    assert pair.server_options.is_finished


# --- an invalid call fails without closing the connection


@pytest.mark.parametrize(
    ("extra_header", "data", "expected", "text"),
    [
        ((b"grpc-timeout", b"soon"), b"", GrpcStatus.INTERNAL, "grpc-timeout: expected"),
        ((b"grpc-encoding", b"snappy"), b"", GrpcStatus.UNIMPLEMENTED, "grpc-encoding: snappy: expected"),
        ((b"a-bin", b"%"), b"", GrpcStatus.INTERNAL, "metadata: a-bin: invalid base64 value"),
        ((b"a", b"x" * 20_000), b"", GrpcStatus.RESOURCE_EXHAUSTED, "metadata: size of 20"),
        ((b"a", b"b"), b"\0\0\0\0\5abc", GrpcStatus.INTERNAL, "is truncated"),
        ((b"a", b"b"), b"\0\xff\0\0\0", GrpcStatus.RESOURCE_EXHAUSTED, "larger than"),
        ((b"a", b"b"), b"\7\0\0\0\0", GrpcStatus.INTERNAL, "compression flag 7"),
    ],
)
def test_malformed_call_fails_without_closing_connection(
    extra_header: tuple[bytes, bytes], data: bytes, expected: GrpcStatus, text: str
) -> None:
    pair = ConnectionPair()
    stream = send_raw_request(pair, (*HEADERS, extra_header), data)
    stream_state = pair.client._streams[stream] = GrpcStreamState()
    stream_state.is_active = stream_state.local_closed = True
    code, message = final_status(pair)
    assert (code, text in message) == (expected, True), message
    assert send_request(pair)
    assert pair.server_options.open_call_count == 1


@pytest.mark.parametrize(
    ("method", "content_type", "expected"),
    [(b"GET", b"", b"405"), (b"POST", b"application/json", b"415"), (b"POST", b"", b"415")],
)
def test_non_grpc_request_gets_http_error(method: bytes, content_type: bytes, expected: bytes) -> None:
    pair = ConnectionPair()
    responses: list[Any] = []
    pair.client.on_headers = lambda number, headers, ended: responses.append((dict(headers)[b":status"], ended))  # type: ignore[method-assign]
    headers = ((b":method", method), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"x"))
    send_raw_request(pair, (*headers, (b"content-type", content_type)) if content_type else headers)
    assert pair.pump()[1] == []
    assert responses == [(expected, True)]
    assert pair.server_options.open_call_count == 0


def test_client_reports_non_grpc_response() -> None:
    pair = ConnectionPair()
    stream = send_request(pair)
    pair.server_options._http2.send_response_headers(stream, ((b":status", b"503"), (b"content-type", b"text/html")))
    pair.server_options._http2.send_data(stream, b"<html>", ended=True)
    assert final_status(pair) == (
        GrpcStatus.UNAVAILABLE,
        "received a non-gRPC response: HTTP status 503, no grpc-status",
    )


def test_response_without_status_is_internal_error() -> None:
    pair = ConnectionPair()
    stream = send_request(pair)
    pair.server_options.send_initial_metadata(stream)
    pair.server_options._http2.send_data(stream, *frame_message(b"answer"), ended=True)
    assert final_status(pair)[0] is GrpcStatus.INTERNAL


# --- keepalive and flood protection


def test_idle_connection_is_pinged_then_closed() -> None:
    pair = ConnectionPair()
    pair.server_options.check_keepalive(9.0)
    assert pair.server_options.data_to_send() == b""
    pair.server_options.check_keepalive(10.0)
    ping = pair.server_options.data_to_send()
    assert ping
    pair.server_options.check_keepalive(14.0)
    pair.client.receive(ping, 14.0)
    pair.server_options.receive(pair.client.data_to_send(), 14.0)
    pair.server_options.check_keepalive(23.0)
    pair.server_options.check_keepalive(24.0)
    pair.server_options.check_keepalive(29.0)
    with pytest.raises(FatalConnectionError, match="keepalive ping timed out"):
        pair.server_options.check_keepalive(30.0)


def test_keepalive_tolerates_local_pause() -> None:
    pair = ConnectionPair()
    pair.server_options.check_keepalive(10.0)
    ping = pair.server_options.data_to_send()
    pair.server_options.check_keepalive(1_000.0)
    pair.client.receive(ping, 1_000.0)
    pair.server_options.receive(pair.client.data_to_send(), 1_000.0)
    pair.server_options.check_keepalive(1_001.0)


def test_send_progress_counts_as_peer_activity() -> None:
    """On a slow link, a live peer may send nothing for a long time."""
    pair = ConnectionPair()
    pair.server_options.check_keepalive(10.0)
    pair.server_options.record_activity(14.0)
    pair.server_options.check_keepalive(23.0)
    pair.server_options.check_keepalive(24.0)
    pair.server_options.check_keepalive(29.0)
    with pytest.raises(FatalConnectionError):
        pair.server_options.check_keepalive(30.0)


def test_receive_only_endpoint_sends_keepalive() -> None:
    """On a slow link, the peer's ping is queued behind its data, so the acknowledgment would arrive too late."""
    pair = ConnectionPair()
    for now_s in range(10):
        pair.client.receive(b"", now_s)
        pair.client.check_keepalive(now_s)
    assert pair.client.data_to_send() == b""
    pair.client.receive(b"", 10.0)
    pair.client.check_keepalive(10.0)
    assert pair.client.data_to_send()
    pair.client.receive(b"", 12.0)
    pair.client.check_keepalive(16.0)
    pair.client.check_keepalive(17.0)


def test_frequent_pings_trigger_goaway() -> None:
    pair = ConnectionPair()
    for number in range(20):
        pair.now_s = number * 1.0
        pair.client._http2.ping()
        pair.pump()

    def ping_too_soon() -> None:
        pair.now_s += 0.1
        pair.client._http2.ping()
        pair.pump()

    assert flood_until_error(ping_too_soon, 4) == "too_many_pings"
    pair.client.receive(pair.server_options.data_to_send(), 0)
    assert pair.client.pop_events() == [ConnectionDraining("too_many_pings")]


def test_pings_between_responses_are_allowed() -> None:
    """gRPC clients use such pings to estimate the bandwidth-delay product."""
    pair = ConnectionPair()
    for _ in range(50):
        stream = send_request(pair)
        pair.client._http2.ping()
        pair.server_options.respond(stream, b"")
        client_events, _ = pair.pump()
        assert ConnectionDraining("too_many_pings") not in client_events
    assert not pair.server_options.is_finished


def test_pings_during_large_response_are_allowed() -> None:
    pair = ConnectionPair()
    stream = send_request(pair)
    pair.server_options.respond(stream, bytes(limits.GRPC_MESSAGE_BYTES_MAX))
    pings = 0
    while pair.server_options.stream_unsent_bytes(stream):
        pair.client.receive(pair.server_options.data_to_send(), 0)
        pair.client._http2.ping()
        pings += 1
        pair.server_options.receive(pair.client.data_to_send(), 0)
    assert pings > constants.PING_STRIKES_MAX + 1


def test_server_may_ping_after_each_request() -> None:
    """Go servers do this. The client disconnects from a server that sends only pings."""
    pair = ConnectionPair()

    def ping_client() -> None:
        pair.server_options._http2.ping()
        pair.client.receive(pair.server_options.data_to_send(), 0)
        pair.server_options.receive(pair.client.data_to_send(), 0)

    for _ in range(3 * constants.OVERHEAD_FRAMES_BURST):
        stream = pair.client.start_call(PATH)
        pair.client.send(stream, b"", last=True)
        pair.server_options.receive(pair.client.data_to_send(), 0)
        ping_client()
    assert flood_until_error(ping_client, 2 * constants.OVERHEAD_FRAMES_BURST) == "too many pings"


def flood_until_error(flood: Callable[[], None], times: int) -> str:
    """Calls `flood` up to `times` times and returns the resulting connection error message, or "" if there is none."""
    try:
        for _ in range(times):
            flood()
    except FatalConnectionError as error:
        return str(error)
    return ""


def test_settings_and_empty_frame_floods_close_connection() -> None:
    pair = ConnectionPair()

    def send_settings() -> None:
        pair.client._http2._h2.update_settings({4: 70_000})
        pair.pump()

    assert flood_until_error(send_settings, 2_000) == "too many settings"
    pair = ConnectionPair()
    stream = pair.client.start_call(PATH)
    pair.pump()
    empty = b"\0\0\0\0\0" + stream.to_bytes(4, "big")
    assert flood_until_error(lambda: pair.server_options.receive(empty * 1_000, 0), 1) == "too many empty frames"


def test_rapid_reset_flood_closes_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "RESETS_BURST", 100)
    # The library uses its own clock; a low rate also works on slow hosts.
    monkeypatch.setattr(constants, "RESETS_PER_S", 1)
    pair = ConnectionPair()
    for _ in range(1_000):
        stream = pair.client.start_call(PATH)
        data = pair.client.data_to_send()
        pair.client.cancel(stream)
        try:
            pair.server_options.receive(data + pair.client.data_to_send(), 0)
        except FatalConnectionError:
            return
        pair.client.receive(pair.server_options.data_to_send(), 0)
        if pair.server_options.is_finished:
            return
    pytest.fail("the server did not close the connection")


def test_fragmented_message_does_not_disable_fast_path() -> None:
    """The fast path for unfragmented messages applies again as soon as no partial message is buffered."""
    pair = ConnectionPair(lambda data: [data[:-3], data[-3:]] if b"parts" in data else [data] if data else [])
    stream = pair.client.start_call(PATH)
    for message in (b"parts", b"whole"):
        pair.client.send(stream, message)
        assert [event.message for event in pair.pump()[1] if isinstance(event, MessageReceived)] == [message]
        assert pair.server_options._streams[stream].reader is None


def test_closed_connection_is_freed_without_gc() -> None:
    """A node with many keys calls `gc.freeze`, after which existing reference cycles are never collected."""
    client, server = ClientConnection(0, "x"), ServerConnection(0)
    client.start_call("/a.B/C")
    server.receive(client.data_to_send(), 0)
    gc.disable()
    try:
        refs = [weakref.ref(client), weakref.ref(server)]
        client.handle_disconnect("")
        server.handle_disconnect("")
        del client, server
        assert [ref() for ref in refs] == [None, None]
    finally:
        gc.enable()


def test_status_precedes_stream_reset_near_send_buffer_limit() -> None:
    """The client has not half-closed, so the server resets the stream. The reset must follow the status."""
    for size in range(constants.SOCKET_HIGH_WATER_BYTES - 1_200, constants.SOCKET_HIGH_WATER_BYTES + 100, 25):
        pair = ConnectionPair()
        stream = pair.client.start_call(PATH)
        pair.client.send(stream, b"question")
        pair.pump()
        pair.server_options.send(stream, bytes(size))
        pair.server_options.finish(stream, GrpcStatus.UNAVAILABLE, "the server is shutting down")
        assert final_status(pair) == (GrpcStatus.UNAVAILABLE, "the server is shutting down"), size
