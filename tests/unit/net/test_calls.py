"""Tests for all four gRPC call types and their failure modes, between two connections that perform no I/O."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante import limits
from rocinante.net import bounds
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import Status
from rocinante.net.connection import (
    AnswerBegan,
    CallBegan,
    CallEnded,
    CallGone,
    Leaving,
    MessageCame,
    MessagesEnded,
    Stream,
)
from rocinante.net.http2 import Broken, StreamGone
from rocinante.net.messages import framed
from rocinante.net.server_connection import ServerConnection
from tests.unit.net.pair import Pair

PATH = "/a.B/C"
HEADERS = (
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", PATH.encode()),
    (b":authority", b"x"),
    (b"content-type", b"application/grpc"),
)


def asked(pair: Pair, message: bytes = b"question", **options: Any) -> int:
    """Starts a call with one request message, delivers it to the server and returns the stream ID."""
    stream = pair.client.call(PATH, **options)
    pair.client.send(stream, message, last=True)
    pair.pump()
    return stream


def raw(pair: Pair, headers: tuple[tuple[bytes, bytes], ...], data: bytes = b"", *, ended: bool = True) -> int:
    """Starts a call with arbitrary headers and data, bypassing the client's checks, and returns the stream ID."""
    stream = pair.client._http2.request(headers)
    pair.client._http2.data(stream, data, ended=ended)
    return stream


def status(pair: Pair) -> tuple[Status, str]:
    (event,) = [event for event in pair.pump()[0] if isinstance(event, CallEnded)]
    return event.status, event.text


# --- call types


def test_a_unary_call() -> None:
    pair = Pair()
    stream = pair.client.call(PATH, (("a", "1"), ("b-bin", b"\0")), timeout_s=5)
    pair.client.send(stream, b"question", last=True)
    _, at_server = pair.pump()
    assert isinstance(at_server[0], CallBegan)
    assert at_server[0].metadata[-2:] == (("a", "1"), ("b-bin", b"\0"))
    assert (at_server[0].path, at_server[0].timeout_s) == (PATH, 5.0)
    assert at_server[1:] == [MessageCame(stream, b"question", 0, True)]
    pair.server.answer(stream, b"answer", (("rocinante-leader", "x:1"),))
    at_client, at_server = pair.pump()
    assert at_server == []
    assert isinstance(at_client[0], AnswerBegan)
    assert at_client[1:] == [
        MessageCame(stream, b"answer", 5 + 6, False),
        CallEnded(stream, Status.OK, "", (("rocinante-leader", "x:1"),)),
    ]
    assert pair.client.calls == pair.server.calls == 0


def test_streams_both_ways_end_each_by_itself() -> None:
    pair = Pair()
    stream = pair.client.call(PATH)
    assert [type(event) for event in pair.pump()[1]] == [CallBegan]
    pair.server.begin(stream, (("first", "1"),))
    assert pair.pump()[0] == [AnswerBegan(stream, (("first", "1"),))]
    pair.client.send(stream, b"1")
    pair.client.send(stream, b"")
    assert [event.message for event in pair.pump()[1] if isinstance(event, MessageCame)] == [b"1", b""]
    pair.client.end(stream)
    assert pair.pump()[1] == [MessagesEnded(stream)]
    pair.server.send(stream, b"2")
    assert pair.pump()[0] == [MessageCame(stream, b"2", 6, False)]
    pair.server.finish(stream, Status.OK)
    assert pair.pump()[0] == [CallEnded(stream, Status.OK, "", ())]
    assert pair.client.calls == pair.server.calls == 0


def test_a_refusal_is_one_header_block() -> None:
    pair = Pair()
    stream = asked(pair)
    pair.server.finish(stream, Status.NOT_FOUND, "ä: 100%", (("a", "1"),))
    assert pair.pump()[0] == [CallEnded(stream, Status.NOT_FOUND, "ä: 100%", (("a", "1"),))]


@pytest.mark.parametrize("letter", ["a", "ä", "%"])
def test_a_status_arrives_however_long_its_text_is(letter: str) -> None:
    pair = Pair()
    stream = asked(pair)
    pair.server.finish(stream, Status.NOT_FOUND, "b" + letter * 70_000)
    ((ended,), *_) = pair.pump()
    assert isinstance(ended, CallEnded)
    assert ended.status is Status.NOT_FOUND
    assert set(ended.text[1:-1]) == {letter}


def test_an_answer_before_the_client_has_said_all_ends_the_stream() -> None:
    pair = Pair()
    stream = pair.client.call(PATH)
    pair.pump()
    pair.server.send(stream, b"enough")
    pair.server.finish(stream, Status.OK)
    assert [type(event) for event in pair.pump()[0]] == [AnswerBegan, MessageCame, CallEnded]
    with pytest.raises(StreamGone):
        pair.client.send(stream, b"more")
    assert pair.client.calls == pair.server.calls == 0


@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.binary(max_size=200), min_size=1, max_size=5),
    st.lists(st.binary(max_size=200), min_size=1, max_size=5),
    st.integers(1, 90),
)
def test_any_cut_of_the_bytes_gives_the_same_calls(there: list[bytes], back: list[bytes], size: int) -> None:
    pair = Pair(lambda data: [data[at : at + size] for at in range(0, len(data), size)])
    stream = pair.client.call(PATH)
    for message in there:
        pair.client.send(stream, message)
    pair.client.end(stream)
    _, at_server = pair.pump()
    assert [event.message for event in at_server if isinstance(event, MessageCame)] == there
    for message in back:
        pair.server.send(stream, message)
    pair.server.finish(stream, Status.OK)
    at_client, _ = pair.pump()
    assert [event.message for event in at_client if isinstance(event, MessageCame)] == back
    assert isinstance(at_client[-1], CallEnded)


# --- flow control


def test_a_server_that_does_not_read_holds_the_client_back() -> None:
    pair = Pair()
    stream = pair.client.call(PATH)
    message = bytes(1024 * 1024)
    came: list[MessageCame] = []
    for _ in range(8):
        pair.client.send(stream, message)
        came += [event for event in pair.pump()[1] if isinstance(event, MessageCame)]
    assert len(came) <= bounds.STREAM_WINDOW_BYTES // len(message)
    assert pair.client.unsent(stream) > 0
    for _ in range(8):
        for event in came[:]:
            pair.server.release(stream, event.held)
            came.remove(event)
        came += [event for event in pair.pump()[1] if isinstance(event, MessageCame)]
    assert pair.client.unsent(stream) == 0


def test_a_message_larger_than_the_window_comes() -> None:
    pair = Pair()
    message = bytes(range(256)) * (bounds.CONNECTION_WINDOW_BYTES // 256 + 10)
    stream = pair.client.call(PATH)
    pair.client.send(stream, message, last=True)
    (event,) = [event for event in pair.pump()[1] if isinstance(event, MessageCame)]
    assert event.message == message


def test_uploads_that_are_cut_off_do_not_use_up_the_window() -> None:
    """The HTTP/2 library leaks the window credit of a partial frame when its stream is reset.

    Without the workaround, 2,000 aborted uploads block all later calls on the connection."""
    pair = Pair()
    for _ in range(2_000):
        stream = pair.client.call(PATH)
        pair.client.send(stream, bytes(16_000))
        data = pair.client.take()
        pair.server.receive(data[:-5], 0)
        pair.server.events()
        pair.server.finish(stream, Status.UNAVAILABLE)
        pair.client.receive(pair.server.take(), 0)
        pair.server.receive(data[-5:], 0)
        pair.pump()
    message = bytes(12 * 1024 * 1024)
    stream = pair.client.call(PATH)
    pair.client.send(stream, message, last=True)
    assert [event.message for event in pair.pump()[1] if isinstance(event, MessageCame)] == [message]


# --- call termination


def test_a_client_that_cancels_is_heard_of_once() -> None:
    pair = Pair()
    stream = asked(pair)
    pair.client.cancel(stream)
    assert pair.pump() == ([], [CallGone(stream)])
    with pytest.raises(StreamGone):
        pair.server.finish(stream, Status.OK)
    assert pair.client.calls == pair.server.calls == 0


def test_a_call_and_its_cancellation_in_the_same_bytes() -> None:
    pair = Pair()
    stream = pair.client.call(PATH)
    pair.client.send(stream, b"x", last=True)
    data = pair.client.take()
    pair.client.cancel(stream)
    pair.server.receive(data + pair.client.take(), 0)
    events = pair.server.events()
    assert [type(event) for event in events] == [CallBegan, MessageCame, CallGone]
    with pytest.raises(StreamGone):
        pair.server.answer(stream, b"")


def test_a_lost_connection_ends_every_call() -> None:
    pair = Pair()
    stream = asked(pair)
    pair.client.lose("reset by the peer")
    pair.server.lose("")
    assert pair.client.events() == [CallEnded(stream, Status.UNAVAILABLE, "reset by the peer", ())]
    assert pair.server.events() == [CallGone(stream)]


def test_a_server_that_leaves_finishes_what_it_has() -> None:
    pair = Pair()
    first = asked(pair)
    late = pair.client.call(PATH)
    pair.server.leave()
    pair.client.receive(pair.server.take(), 0)
    leaving, *ended_now = pair.client.events()
    assert isinstance(leaving, Leaving)
    with pytest.raises(StreamGone):
        pair.client.call(PATH)
    ended_later, at_server = pair.pump()
    (ended,) = ended_now + ended_later
    assert isinstance(ended, CallEnded)
    assert (ended.stream, ended.status, ended.unseen) == (late, Status.UNAVAILABLE, True)
    assert at_server == [Leaving("")]
    assert not pair.server.is_over
    pair.server.finish(first, Status.OK)
    assert pair.pump()[0] == [CallEnded(first, Status.OK, "", ())]
    assert pair.server.is_over


# --- an invalid call fails without closing the connection


@pytest.mark.parametrize(
    ("more", "data", "expected", "text"),
    [
        ((b"grpc-timeout", b"soon"), b"", Status.INTERNAL, "grpc-timeout: expected"),
        ((b"grpc-encoding", b"snappy"), b"", Status.UNIMPLEMENTED, "grpc-encoding: snappy: expected"),
        ((b"a-bin", b"%"), b"", Status.INTERNAL, "metadata: a-bin: invalid base64 value"),
        ((b"a", b"x" * 20_000), b"", Status.RESOURCE_EXHAUSTED, "metadata: size of 20"),
        ((b"a", b"b"), b"\0\0\0\0\5abc", Status.INTERNAL, "is truncated"),
        ((b"a", b"b"), b"\0\xff\0\0\0", Status.RESOURCE_EXHAUSTED, "larger than"),
        ((b"a", b"b"), b"\7\0\0\0\0", Status.INTERNAL, "compression flag 7"),
    ],
)
def test_a_malformed_call(more: tuple[bytes, bytes], data: bytes, expected: Status, text: str) -> None:
    pair = Pair()
    stream = raw(pair, (*HEADERS, more), data)
    known = pair.client._streams[stream] = Stream()
    known.told = known.said_all = True
    code, message = status(pair)
    assert (code, text in message) == (expected, True), message
    assert asked(pair)
    assert pair.server.calls == 1


@pytest.mark.parametrize(
    ("method", "kind", "expected"),
    [(b"GET", b"", b"405"), (b"POST", b"application/json", b"415"), (b"POST", b"", b"415")],
)
def test_what_is_no_grpc_gets_a_status_of_http(method: bytes, kind: bytes, expected: bytes) -> None:
    pair = Pair()
    seen: list[Any] = []
    pair.client.on_headers = lambda number, headers, ended: seen.append((dict(headers)[b":status"], ended))  # type: ignore[method-assign]
    headers = ((b":method", method), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"x"))
    raw(pair, (*headers, (b"content-type", kind)) if kind else headers)
    assert pair.pump()[1] == []
    assert seen == [(expected, True)]
    assert pair.server.calls == 0


def test_a_client_says_what_is_no_grpc_server() -> None:
    pair = Pair()
    stream = asked(pair)
    pair.server._http2.answer(stream, ((b":status", b"503"), (b"content-type", b"text/html")))
    pair.server._http2.data(stream, b"<html>", ended=True)
    assert status(pair) == (Status.UNAVAILABLE, "received a non-gRPC response: HTTP status 503, no grpc-status")


def test_an_answer_without_a_status() -> None:
    pair = Pair()
    stream = asked(pair)
    pair.server.begin(stream)
    pair.server._http2.data(stream, *framed(b"answer"), ended=True)
    assert status(pair)[0] is Status.INTERNAL


# --- keepalive and flood protection


def test_a_silent_connection_is_asked_and_given_up() -> None:
    pair = Pair()
    pair.server.look(9.0)
    assert pair.server.take() == b""
    pair.server.look(10.0)
    question = pair.server.take()
    assert question
    pair.server.look(14.0)
    pair.client.receive(question, 14.0)
    pair.server.receive(pair.client.take(), 14.0)
    pair.server.look(23.0)
    pair.server.look(24.0)
    pair.server.look(29.0)
    with pytest.raises(Broken, match="keepalive ping timed out"):
        pair.server.look(30.0)


def test_who_was_asleep_itself_reads_before_it_judges() -> None:
    pair = Pair()
    pair.server.look(10.0)
    question = pair.server.take()
    pair.server.look(1_000.0)
    pair.client.receive(question, 1_000.0)
    pair.server.receive(pair.client.take(), 1_000.0)
    pair.server.look(1_001.0)


def test_who_takes_what_it_is_sent_lives() -> None:
    """On a slow link, a live peer may send nothing for a long time."""
    pair = Pair()
    pair.server.look(10.0)
    pair.server.moved(14.0)
    pair.server.look(23.0)
    pair.server.look(24.0)
    pair.server.look(29.0)
    with pytest.raises(Broken):
        pair.server.look(30.0)


def test_an_end_that_only_receives_shows_that_it_lives() -> None:
    """On a slow link, the peer's ping is queued behind its data, so the acknowledgment would arrive too late."""
    pair = Pair()
    for now_s in range(10):
        pair.client.receive(b"", now_s)
        pair.client.look(now_s)
    assert pair.client.take() == b""
    pair.client.receive(b"", 10.0)
    pair.client.look(10.0)
    assert pair.client.take()
    pair.client.receive(b"", 12.0)
    pair.client.look(16.0)
    pair.client.look(17.0)


def test_a_client_that_pings_too_often_is_told_to_calm_down() -> None:
    pair = Pair()
    for number in range(20):
        pair.now_s = number * 1.0
        pair.client._http2.ping()
        pair.pump()

    def hurry() -> None:
        pair.now_s += 0.1
        pair.client._http2.ping()
        pair.pump()

    assert broken(hurry, 4) == "too_many_pings"
    pair.client.receive(pair.server.take(), 0)
    assert pair.client.events() == [Leaving("too_many_pings")]


def test_pings_beside_answers_are_welcome() -> None:
    """gRPC clients use such pings to estimate the bandwidth-delay product."""
    pair = Pair()
    for _ in range(50):
        stream = asked(pair)
        pair.client._http2.ping()
        pair.server.answer(stream, b"")
        pair.pump()


def test_pings_while_one_large_answer_comes_are_welcome() -> None:
    pair = Pair()
    stream = asked(pair)
    pair.server.answer(stream, bytes(limits.GRPC_MESSAGE_BYTES_MAX))
    pings = 0
    while pair.server.unsent(stream):
        pair.client.receive(pair.server.take(), 0)
        pair.client._http2.ping()
        pings += 1
        pair.server.receive(pair.client.take(), 0)
    assert pings > bounds.PING_STRIKES_MAX + 1


def test_a_server_may_ping_whenever_it_gets_something() -> None:
    """Go servers do this. The client disconnects from a server that sends only pings."""
    pair = Pair()

    def pinged() -> None:
        pair.server._http2.ping()
        pair.client.receive(pair.server.take(), 0)
        pair.server.receive(pair.client.take(), 0)

    for _ in range(3 * bounds.IDLE_FRAMES_BURST):
        stream = pair.client.call(PATH)
        pair.client.send(stream, b"", last=True)
        pair.server.receive(pair.client.take(), 0)
        pinged()
    assert broken(pinged, 2 * bounds.IDLE_FRAMES_BURST) == "too many pings"


def broken(flood: Callable[[], None], times: int) -> str:
    """Calls `flood` up to `times` times and returns the resulting connection error message, or "" if there is none."""
    try:
        for _ in range(times):
            flood()
    except Broken as error:
        return str(error)
    return ""


def test_settings_and_empty_frames_without_end() -> None:
    pair = Pair()

    def settings_again() -> None:
        pair.client._http2._h2.update_settings({4: 70_000})
        pair.pump()

    assert broken(settings_again, 2_000) == "too many settings"
    pair = Pair()
    stream = pair.client.call(PATH)
    pair.pump()
    empty = b"\0\0\0\0\0" + stream.to_bytes(4, "big")
    assert broken(lambda: pair.server.receive(empty, 0), 2_000) == "too many empty frames"


def test_calls_begun_and_taken_back_without_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "RESETS_BURST", 100)
    monkeypatch.setattr(bounds, "RESETS_PER_S", 1)  # the library uses its own clock; a low rate also works on slow hosts
    pair = Pair()
    for _ in range(1_000):
        stream = pair.client.call(PATH)
        data = pair.client.take()
        pair.client.cancel(stream)
        try:
            pair.server.receive(data + pair.client.take(), 0)
        except Broken:
            return
        pair.client.receive(pair.server.take(), 0)
        if pair.server.is_over:
            return
    pytest.fail("the server did not close the connection")


def test_a_message_that_came_in_parts_does_not_slow_down_the_next() -> None:
    """The fast path for unfragmented messages applies again as soon as no partial message is buffered."""
    pair = Pair(lambda data: [data[:-3], data[-3:]] if b"parts" in data else [data] if data else [])
    stream = pair.client.call(PATH)
    for message in (b"parts", b"whole"):
        pair.client.send(stream, message)
        assert [event.message for event in pair.pump()[1] if isinstance(event, MessageCame)] == [message]
        assert pair.server._streams[stream].reader is None


def test_a_lost_connection_leaves_memory_without_the_garbage_collector() -> None:
    """A node that deletes many keys calls `gc.freeze`, after which existing reference cycles are never collected."""
    client, server = ClientConnection(0, "x"), ServerConnection(0)
    client.call("/a.B/C")
    server.receive(client.take(), 0)
    gc.disable()
    try:
        ends = [weakref.ref(client), weakref.ref(server)]
        client.lose("")
        server.lose("")
        del client, server
        assert [end() for end in ends] == [None, None]
    finally:
        gc.enable()


def test_the_status_arrives_behind_any_amount_of_answers() -> None:
    """The client has not half-closed, so the server resets the stream. The reset must follow the status."""
    for size in range(bounds.SOCKET_BYTES - 1_200, bounds.SOCKET_BYTES + 100, 25):
        pair = Pair()
        stream = pair.client.call(PATH)
        pair.client.send(stream, b"question")
        pair.pump()
        pair.server.send(stream, bytes(size))
        pair.server.finish(stream, Status.UNAVAILABLE, "the server is shutting down")
        assert status(pair) == (Status.UNAVAILABLE, "the server is shutting down"), size
