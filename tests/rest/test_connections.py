"""Health answers whatever else waits: silent and slow connections, all threads at work. Clients that hold a connection
without using it are cut off; the tests call that clean-up early, so that they need not wait for it.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import httpx
import pytest

from rocinante import limits
from rocinante.rest import bounds, connections
from tests.rest.conftest import NO_TLS, Rest

MOST = 20
SLOW_BODY = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345"
SLOW_HEADER = b"GET /livez HTTP/1.1\r\nHost: local"


@pytest.fixture(autouse=True)
def few_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REST_CONNECTIONS_MAX", MOST)
    monkeypatch.setattr(connections, "SPARE_CONNECTIONS_MAX", 5)


@pytest.fixture
def opened(rest: Rest) -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def open_many(rest: Rest, stack: ExitStack, count: int, sent: bytes = b"") -> list[socket.socket]:
    """Connections that the server has taken, and what they sent."""
    made = []
    for _ in range(count):
        made.append(stack.enter_context(socket.create_connection(("127.0.0.1", rest.server.port), timeout=30)))
        made[-1].sendall(sent)
    return made


def get(rest: Rest, path: str) -> httpx.Response:
    """By a connection of its own."""
    return httpx.get(f"http://127.0.0.1:{rest.server.port}{path}", timeout=30, verify=NO_TLS)


@pytest.mark.parametrize("sent", [b"", SLOW_BODY, SLOW_HEADER], ids=["silent", "slow bodies", "slow headers"])
def test_health_answers_beside_too_many_connections(rest: Rest, opened: ExitStack, sent: bytes) -> None:
    open_many(rest, opened, 3 * MOST, sent)
    for path in ("/readyz", "/livez", "/metrics", "/v1/status"):
        assert get(rest, path).status_code == 200
    assert len(rest.server._server.active_channels) <= MOST + 5


def test_a_silent_connection_makes_room_for_a_request(
    rest: Rest, opened: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "SILENCE_S", 0)
    first, *_ = open_many(rest, opened, MOST)
    assert get(rest, "/v1/kv").status_code == 200
    assert first.recv(1) == b""


def test_without_a_silent_one_a_request_is_told_to_go_elsewhere(rest: Rest, opened: ExitStack) -> None:
    slow = open_many(rest, opened, MOST, SLOW_BODY)
    refused = get(rest, "/v1/kv")
    assert (refused.status_code, refused.headers["retry-after"]) == (429, "1")
    assert refused.json()["error"]["code"] == "RESOURCE_EXHAUSTED"
    slow[0].sendall(b"67890")
    assert slow[0].recv(100).startswith(b"HTTP/1.1 200")


def test_health_answers_while_every_thread_is_at_work(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REST_CONNECTIONS_MAX", 512)
    rest.node.be_slow()
    threads = 8 + bounds.REST_EVENT_STREAMS_MAX
    headers = {"Rocinante-Timeout-Ms": "60000"}
    monkeypatch.setattr(bounds, "REST_SLOT_WAIT_S", 60)  # those that find no place wait too

    def put(_: int) -> int:
        url = f"http://127.0.0.1:{rest.server.port}/v1/kv/k"
        return httpx.put(url, content=b"", headers=headers, timeout=90, verify=NO_TLS).status_code

    with ThreadPoolExecutor(2 * threads) as pool:
        writers = [pool.submit(put, number) for number in range(2 * threads)]
        dispatcher = rest.server._server.task_dispatcher
        while len(dispatcher.queue) < threads:
            pass
        assert [get(rest, path).status_code for path in ("/readyz", "/metrics")] == [200, 200]
        assert httpx.options(f"{rest.http.base_url}", verify=NO_TLS).status_code == 200
        rest.node.be_normal()
        assert {writer.result() for writer in writers} == {200}


PARTIAL = {
    "nothing": b"",
    "half a header": b"GET /livez HTTP/1.1\r\nHost: local",
    "half a body": b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345",
    "half a chunk": b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n12",
}

VALUE_BYTES = 512 * limits.KIB
PIPE_BYTES = 64 * limits.KIB


def clean_up(rest: Rest) -> None:
    rest.server._server.next_channel_cleanup = 0
    rest.server._server.pull_trigger()


def blocked_channel(rest: Rest) -> Any:
    """The connection that has something to send and cannot; it is there soon after the first bytes are."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        for channel in list(rest.server._server.active_channels.values()):
            if channel.total_outbufs_len:
                return channel
    raise AssertionError("no connection is blocked")


@pytest.mark.parametrize("sent", PARTIAL.values(), ids=PARTIAL)
def test_a_request_that_does_not_arrive_is_given_up(rest: Rest, sent: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REST_REQUEST_TIMEOUT_S", 0)
    rest.server._server.adj.channel_timeout = 0 if not sent else 1000
    with socket.create_connection(("127.0.0.1", rest.server.port), timeout=30) as connection:
        connection.settimeout(0.05)
        connection.sendall(sent)
        for _ in range(1000):
            clean_up(rest)
            try:
                assert connection.recv(100) == b""
                break
            except TimeoutError:
                continue
            except ConnectionResetError:
                break
        else:
            pytest.fail("the connection was kept")
    assert rest.node.state.keys_count() == 0


def test_a_reader_that_takes_nothing_is_cut_off(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(25):
        rest.json("PUT", f"/v1/kv/{number}", content=b"v" * VALUE_BYTES)
    with socket.socket() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(30)
        connection.connect(("127.0.0.1", rest.server.port))
        connection.sendall(b"GET /v1/kv HTTP/1.1\r\nHost: localhost\r\n\r\n")
        received = len(connection.recv(100))
        channel = blocked_channel(rest)
        monkeypatch.setattr(bounds, "REST_STALL_TIMEOUT_S", 0)
        while channel.connected:
            clean_up(rest)
        try:
            while more := connection.recv(65536):
                received += len(more)
        except ConnectionResetError:
            pass
        assert received < 25 * VALUE_BYTES
    assert rest.http.get("/livez").status_code == 200


def test_no_thread_waits_for_a_loop_that_is_held_up(rest: Rest) -> None:
    """A worker wakes the loop while it holds its connection's lock, and the loop may be waiting for that lock."""
    server = rest.server._server
    is_held, may_go_on = threading.Event(), threading.Event()
    server.trigger.pull_trigger(lambda: (is_held.set(), may_go_on.wait()))
    assert is_held.wait(30)
    ours, theirs = socket.socketpair()
    with ours, ThreadPoolExecutor(1) as pool:
        try:
            pool.submit(lambda: [server.pull_trigger() for _ in range(PIPE_BYTES + 1)]).result(30)
            pool.submit(rest.server.take, theirs, ("127.0.0.1", 1), None).result(30)
        finally:
            may_go_on.set()
        ours.settimeout(30)
        ours.sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert ours.recv(100).startswith(b"HTTP/1.1 200")


def test_a_connection_at_work_is_kept(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REST_REQUEST_TIMEOUT_S", 0)
    rest.node.be_slow()
    before = rest.node.proposals
    with socket.create_connection(("127.0.0.1", rest.server.port), timeout=30) as connection:
        connection.sendall(
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nConnection: close\r\n\r\nx"
        )
        while rest.node.proposals == before:
            pass
        rest.server._server.adj.channel_timeout = 0
        clean_up(rest)
        rest.node.be_normal()
        assert connection.recv(100).startswith(b"HTTP/1.1 200")
