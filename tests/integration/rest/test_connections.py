"""Tests REST connection limits and timeouts, with shortened time limits.

Health endpoints must respond despite idle or slow connections and busy worker threads. Clients that hold a connection
without using it are disconnected."""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import httpx
import psutil
import pytest

from rocinante import limits
from rocinante.net.listen import Descriptors
from rocinante.server.api.rest import RestServer, bounds
from tests.integration.rest.harness import NO_TLS, Rest, serving
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until

MOST = 20
SLOW_BODY = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345"
SLOW_HEADER = b"GET /livez HTTP/1.1\r\nHost: local"


@pytest.fixture(autouse=True)
def few_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REST_CONNECTIONS_MAX", MOST)
    monkeypatch.setattr(bounds, "REST_SPARE_CONNECTIONS_MAX", 5)
    monkeypatch.setattr(bounds, "REST_CHECK_EVERY_S", 0.01)


@pytest.fixture
def opened(rest: Rest) -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def open_many(rest: Rest, stack: ExitStack, count: int, sent: bytes = b"") -> list[socket.socket]:
    """Opens `count` connections to the server and writes `sent` to each."""
    made = []
    for _ in range(count):
        made.append(stack.enter_context(socket.create_connection(("127.0.0.1", rest.server.port), timeout=30)))
        made[-1].sendall(sent)
    return made


def has_ended(connection: socket.socket) -> bool:
    """Returns whether the server has closed the connection or shut down its sending side."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


def get(rest: Rest, path: str) -> httpx.Response:
    """Sends a GET request on a new connection."""
    return httpx.get(f"http://127.0.0.1:{rest.server.port}{path}", timeout=30, verify=NO_TLS)


@pytest.mark.parametrize("sent", [b"", SLOW_BODY, SLOW_HEADER], ids=["idle", "slow bodies", "slow headers"])
def test_health_answers_beside_too_many_connections(rest: Rest, opened: ExitStack, sent: bytes) -> None:
    many = open_many(rest, opened, 3 * MOST, sent)
    for path in ("/readyz", "/livez", "/metrics", "/v1/status"):
        assert get(rest, path).status_code == 200
    wait_until(lambda: sum(not has_ended(each) for each in many) <= MOST + 5)


def test_a_silent_connection_makes_room_for_a_request(
    rest: Rest, opened: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "REST_SILENCE_S", 0)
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
    threads = 8
    headers = {"Rocinante-Timeout-Ms": "60000"}
    monkeypatch.setattr(bounds, "REST_SLOT_WAIT_S", 60)  # Requests without a consensus slot wait too.

    def put(_: int) -> int:
        url = f"http://127.0.0.1:{rest.server.port}/v1/kv/k"
        return httpx.put(url, content=b"", headers=headers, timeout=90, verify=NO_TLS).status_code

    with ThreadPoolExecutor(2 * threads) as pool:
        writers = [pool.submit(put, number) for number in range(2 * threads)]
        wait_until(lambda: f"rocinante_rest_queue_depth {threads}.0" in get(rest, "/metrics").text)
        assert [get(rest, path).status_code for path in ("/readyz", "/metrics")] == [200, 200]
        assert httpx.options(f"{rest.http.base_url}", verify=NO_TLS).status_code == 200
        rest.node.be_normal()
        assert {writer.result() for writer in writers} == {200}


PARTIAL = {
    "nothing": b"",
    "partial header": b"GET /livez HTTP/1.1\r\nHost: local",
    "partial body": b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345",
    "partial chunk": b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n12",
}

VALUE_BYTES = 512 * limits.KIB


@pytest.mark.parametrize("sent", PARTIAL.values(), ids=PARTIAL)
def test_a_request_that_does_not_arrive_is_given_up(
    rest: Rest, opened: ExitStack, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "REST_REQUEST_TIMEOUT_S", 0)
    monkeypatch.setattr(bounds, "REST_IDLE_TIMEOUT_S", 1000 if sent else 0)
    (connection,) = open_many(rest, opened, 1, sent)
    assert connection.recv(100) == b""
    assert rest.node.state.keys_count() == 0


def test_more_bytes_give_a_request_no_more_time(rest: Rest, opened: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REST_REQUEST_TIMEOUT_S", 0.3)
    (connection,) = open_many(rest, opened, 1, SLOW_HEADER)
    with suppress(ConnectionError):
        wait_until(lambda: connection.send(b"x") and has_ended(connection))


def slow_reader(rest: Rest, stack: ExitStack, sent: bytes) -> socket.socket:
    """Sends a request and returns the connection after reading only the first byte of the response."""
    connection = stack.enter_context(socket.socket())
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.settimeout(30)
    connection.connect(("127.0.0.1", rest.server.port))
    connection.sendall(sent)
    assert connection.recv(1)
    return connection


def test_a_reader_that_takes_nothing_is_cut_off(rest: Rest, opened: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(25):
        rest.json("PUT", f"/v1/kv/{number}", content=b"v" * VALUE_BYTES)
    rest.http.close()
    connection = slow_reader(rest, opened, b"GET /v1/kv HTTP/1.1\r\nHost: localhost\r\n\r\n")
    monkeypatch.setattr(bounds, "REST_CONNECTIONS_MAX", 1)
    assert get(rest, "/v1/kv/0").status_code == 429
    monkeypatch.setattr(bounds, "REST_STALL_TIMEOUT_S", 0)
    wait_until(lambda: get(rest, "/v1/kv/0").status_code == 200)
    assert len(connection.makefile("rb").read()) < 25 * VALUE_BYTES


def test_readers_that_take_nothing_hold_no_thread(rest: Rest, opened: ExitStack) -> None:
    for _ in range(bounds.REST_URGENT_THREADS + 1):
        slow_reader(rest, opened, 1000 * b"GET /metrics HTTP/1.1\r\n\r\n")
    assert get(rest, "/livez").status_code == 200


def test_a_client_cannot_send_far_ahead_of_its_answers(rest: Rest, opened: ExitStack) -> None:
    (connection,) = open_many(rest, opened, 1)
    connection.settimeout(2)
    with pytest.raises(TimeoutError):
        connection.sendall(2_000_000 * b"GET /livez HTTP/1.1\r\n\r\n")


def test_a_connection_at_work_is_kept(rest: Rest, opened: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    rest.node.be_slow()
    before = rest.node.proposals
    (connection,) = open_many(rest, opened, 1, SLOW_BODY + b"67890")
    wait_until(lambda: rest.node.proposals > before)
    monkeypatch.setattr(bounds, "REST_REQUEST_TIMEOUT_S", 0)
    monkeypatch.setattr(bounds, "REST_IDLE_TIMEOUT_S", 0)
    (silent,) = open_many(rest, opened, 1)
    assert silent.recv(1) == b""
    rest.node.be_normal()
    assert connection.recv(100).startswith(b"HTTP/1.1 200")


def test_a_waiting_request_is_dropped_when_its_client_leaves(
    rest: Rest, opened: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    def queued(count: int) -> bool:
        return f"rocinante_rest_queue_depth {count}.0" in get(rest, "/metrics").text

    monkeypatch.setattr(bounds, "REST_CONNECTIONS_MAX", 512)
    monkeypatch.setattr(bounds, "REST_SLOT_WAIT_S", 60)
    rest.node.be_slow()
    open_many(rest, opened, 8 + 1, SLOW_BODY + b"67890")
    wait_until(lambda: queued(1))
    (leaving,) = open_many(rest, opened, 1, b"PUT /v1/kv/left HTTP/1.1\r\nHost: localhost\r\n\r\n")
    wait_until(lambda: queued(2))
    leaving.close()
    wait_until(lambda: queued(1))
    rest.node.be_normal()
    wait_until(lambda: queued(0))
    assert get(rest, "/v1/kv/left").status_code == 404


def test_without_descriptors_requests_share_the_open_lines(
    rest: Rest, opened: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert rest.http.get("/v1/kv").status_code == 200
    monkeypatch.setattr(Descriptors, "next_free", 2**30)
    monkeypatch.setattr(bounds, "REST_SLOT_WAIT_S", 30)
    many = open_many(rest, opened, 10, SLOW_BODY + b"67890")
    assert {each.recv(12) for each in many} == {b"HTTP/1.1 200"}
    assert get(rest, "/livez").status_code == 200
    monkeypatch.setattr(bounds, "REST_SLOT_WAIT_S", 0)
    assert rest.http.post("/v3/watch").json()["code"] == 14, "the response must be UNAVAILABLE, so that the client tries another node"


def test_stop_ends_a_worker_whose_reader_takes_nothing() -> None:
    before = set(threading.enumerate())
    with serving() as rest, ExitStack() as stack:
        slow_reader(rest, stack, b"GET /v1/events?types=kv HTTP/1.1\r\nHost: localhost\r\n\r\n")
        for number in range(40):
            rest.json("PUT", f"/v1/kv/{number}", content=b"v" * VALUE_BYTES)
        rest.server.stop(grace_s=0)
    wait_until(lambda: set(threading.enumerate()) <= before)


def test_stop_leaves_no_descriptor() -> None:
    def run(node: LocalNode) -> None:
        server = RestServer(node, host="127.0.0.1", port=0, threads=2)
        server.start()
        with ExitStack() as stack:
            stack.callback(server.stop)
            for sent in (
                b"",
                SLOW_BODY,
                b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\n\r\n",
                b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n",
            ):
                connection = stack.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=30))
                connection.sendall(sent)
            assert connection.recv(1)
            server.stop()

    with LocalNode() as node:
        run(node)  # libuv keeps some descriptors from its first loop.
        before = psutil.Process().num_fds()
        run(node)
        assert psutil.Process().num_fds() <= before
