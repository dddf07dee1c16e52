"""Tests for the fast path, which responds as soon as a request arrives, and for the fallback to the regular path."""

from __future__ import annotations

from rocinante.net.bounds import STREAM_WINDOW_BYTES
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import Status
from rocinante.net.connection import CallBegan, CallEnded, MessageCame, MessagesEnded
from rocinante.net.server_connection import QuickConnection

METHOD = "/shop.Limits/Ask"


def answer(request: bytes) -> bytes | None:
    return request.upper() if request.isalpha() else None


class Line:
    def __init__(self) -> None:
        self.client = ClientConnection(0.0, "shop:1")
        self.server = QuickConnection(0.0, {METHOD: answer})

    def carry(self) -> None:
        while there := self.client.take():
            self.server.receive(there, 0.0)
        while back := self.server.take():
            self.client.receive(back, 0.0)


def test_a_request_in_one_piece_is_answered_without_an_event() -> None:
    line = Line()
    stream = line.client.call(METHOD)
    line.client.send(stream, b"ann", last=True)
    line.carry()
    assert line.server.events() == []
    came, ended = [each for each in line.client.events() if type(each) in (MessageCame, CallEnded)]
    assert (came.message, ended.status) == (b"ANN", Status.OK)  # type: ignore[union-attr]
    assert not line.server.calls


def test_other_calls_take_the_usual_way() -> None:
    line = Line()
    refused, late, other = (line.client.call(path) for path in (METHOD, METHOD, "/shop.Limits/Other"))
    line.client.send(refused, b"7", last=True)
    line.client.send(late, b"ann")
    line.client.send(other, b"ann", last=True)
    line.carry()
    began = {each.stream: each.path for each in line.server.events() if type(each) is CallBegan}
    assert began == {refused: METHOD, late: METHOD, other: "/shop.Limits/Other"}
    line.client.send(late, b"bob", last=True)
    line.carry()
    assert [type(each) for each in line.server.events()] in ([MessageCame], [MessageCame, MessagesEnded])


def test_a_call_that_is_given_up_before_its_request_leaves_nothing() -> None:
    line = Line()
    stream = line.client.call(METHOD)
    line.carry()
    assert line.server.events() == []
    line.client.cancel(stream)
    line.carry()
    assert line.server.events() == []
    assert not line.server.calls


def test_a_call_that_is_given_up_at_once_does_no_harm_to_the_others() -> None:
    """A briefly busy server receives the request and its cancellation in the same read."""
    line = Line()
    given_up, stays = (line.client.call(METHOD) for _ in range(2))
    line.client.send(given_up, b"ann", last=True)
    line.client.send(stays, b"bob", last=True)
    there = line.client.take()
    line.client.cancel(given_up)
    line.server.receive(there + line.client.take(), 0.0)
    assert line.server.events() == []
    line.carry()
    assert [each.message for each in line.client.events() if type(each) is MessageCame] == [b"BOB"]
    assert not line.server.calls


def test_a_server_that_leaves_finishes_what_it_has() -> None:
    """One response is blocked by the client's flow-control window, and one request has not arrived yet."""
    line = Line()
    large, late = (line.client.call(METHOD) for _ in range(2))
    answered = b"a" * (4 * STREAM_WINDOW_BYTES)
    line.server = QuickConnection(0.0, {METHOD: lambda asked: answered if asked == b"large" else answer(asked)})
    line.client.send(large, b"large", last=True)
    line.carry()
    line.server.leave()
    line.carry()
    assert line.server.unsent_bytes
    assert not line.server.is_over
    line.client.send(late, b"bob", last=True)
    while not line.server.is_over:
        line.carry()
    ended = {each.stream: each.status for each in line.client.events() if type(each) is CallEnded}
    assert ended == {large: Status.OK, late: Status.OK}
