"""Tests REST connection limits and timeouts, with shortened time limits.

Health endpoints must respond despite idle or slow connections and busy worker threads. Clients that hold a connection
without using it are disconnected."""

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
from rocinante.net.listen import FileDescriptorBudget
from rocinante.server.api.rest import RestServer, constants
from tests.integration.rest.harness import NO_TLS, RestHarness, serve_rest
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until

CONNECTIONS_MAX = 20
SLOW_BODY = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345"
SLOW_HEADER = b"GET /livez HTTP/1.1\r\nHost: local"


@pytest.fixture(autouse=True)
def lower_connection_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "REST_CONNECTIONS_MAX", CONNECTIONS_MAX)
    monkeypatch.setattr(constants, "REST_SPARE_CONNECTIONS_MAX", 5)
    monkeypatch.setattr(constants, "REST_TIMEOUT_CHECK_INTERVAL_S", 0.01)


@pytest.fixture
def exit_stack(rest: RestHarness) -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def open_connections(rest: RestHarness, stack: ExitStack, count: int, sent: bytes = b"") -> list[socket.socket]:
    """Opens `count` connections to the server and writes `sent` to each."""
    connections = []
    for _ in range(count):
        connections.append(stack.enter_context(socket.create_connection(("127.0.0.1", rest.server.port), timeout=30)))
        connections[-1].sendall(sent)
    return connections


def is_closed_by_server(connection: socket.socket) -> bool:
    """Returns whether the server has closed the connection or shut down its sending side."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


def get_on_new_connection(rest: RestHarness, path: str) -> httpx.Response:
    """Sends a GET request on a new connection."""
    return httpx.get(f"http://127.0.0.1:{rest.server.port}{path}", timeout=30, verify=NO_TLS)


@pytest.mark.parametrize("sent", [b"", SLOW_BODY, SLOW_HEADER], ids=["idle", "slow bodies", "slow headers"])
def test_health_responds_above_connection_limit(rest: RestHarness, exit_stack: ExitStack, sent: bytes) -> None:
    connections = open_connections(rest, exit_stack, 3 * CONNECTIONS_MAX, sent)
    for path in ("/readyz", "/livez", "/metrics", "/v1/status"):
        assert get_on_new_connection(rest, path).status_code == 200
    wait_until(lambda: sum(not is_closed_by_server(connection) for connection in connections) <= CONNECTIONS_MAX + 5)


def test_idle_connection_is_evicted_for_new_request(
    rest: RestHarness, exit_stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "REST_IDLE_BEFORE_EVICTION_S", 0)
    first, *_ = open_connections(rest, exit_stack, CONNECTIONS_MAX)
    assert get_on_new_connection(rest, "/v1/kv").status_code == 200
    assert first.recv(1) == b""


def test_request_gets_429_at_connection_limit_if_no_connection_is_idle(
    rest: RestHarness, exit_stack: ExitStack
) -> None:
    slow = open_connections(rest, exit_stack, CONNECTIONS_MAX, SLOW_BODY)
    response = get_on_new_connection(rest, "/v1/kv")
    assert (response.status_code, response.headers["retry-after"]) == (429, "1")
    assert response.json()["error"]["code"] == "RESOURCE_EXHAUSTED"
    slow[0].sendall(b"67890")
    assert slow[0].recv(100).startswith(b"HTTP/1.1 200")


def test_health_responds_while_all_workers_are_busy(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "REST_CONNECTIONS_MAX", 512)
    rest.node.be_slow()
    threads = 8
    headers = {"Rocinante-Timeout-Ms": "60000"}
    monkeypatch.setattr(constants, "REST_SLOT_WAIT_S", 60)  # Requests without a consensus slot wait too.

    def put(_: int) -> int:
        url = f"http://127.0.0.1:{rest.server.port}/v1/kv/k"
        return httpx.put(url, content=b"", headers=headers, timeout=90, verify=NO_TLS).status_code

    with ThreadPoolExecutor(2 * threads) as pool:
        writers = [pool.submit(put, number) for number in range(2 * threads)]
        wait_until(lambda: f"rocinante_rest_queue_depth {threads}.0" in get_on_new_connection(rest, "/metrics").text)
        assert [get_on_new_connection(rest, path).status_code for path in ("/readyz", "/metrics")] == [200, 200]
        assert httpx.options(f"{rest.http.base_url}", verify=NO_TLS).status_code == 200
        rest.node.be_normal()
        assert {writer.result() for writer in writers} == {200}


PARTIAL_REQUESTS = {
    "nothing": b"",
    "partial header": b"GET /livez HTTP/1.1\r\nHost: local",
    "partial body": b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345",
    "partial chunk": b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n12",
}

VALUE_BYTES = 512 * limits.KIB


@pytest.mark.parametrize("sent", PARTIAL_REQUESTS.values(), ids=PARTIAL_REQUESTS)
def test_incomplete_request_times_out(
    rest: RestHarness, exit_stack: ExitStack, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "REST_REQUEST_TIMEOUT_S", 0)
    monkeypatch.setattr(constants, "REST_IDLE_TIMEOUT_S", 1000 if sent else 0)
    (connection,) = open_connections(rest, exit_stack, 1, sent)
    assert connection.recv(100) == b""
    assert rest.node.state.keys_count() == 0


def test_trickled_bytes_do_not_extend_request_timeout(
    rest: RestHarness, exit_stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "REST_REQUEST_TIMEOUT_S", 0.3)
    (connection,) = open_connections(rest, exit_stack, 1, SLOW_HEADER)
    with suppress(ConnectionError):
        wait_until(lambda: connection.send(b"x") and is_closed_by_server(connection))


def open_slow_reader(rest: RestHarness, stack: ExitStack, sent: bytes) -> socket.socket:
    """Sends a request and returns the connection after reading only the first byte of the response."""
    connection = stack.enter_context(socket.socket())
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.settimeout(30)
    connection.connect(("127.0.0.1", rest.server.port))
    connection.sendall(sent)
    assert connection.recv(1)
    return connection


@pytest.mark.slow
def test_stalled_reader_is_disconnected(
    rest: RestHarness, exit_stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(25):
        rest.json("PUT", f"/v1/kv/{number}", content=b"v" * VALUE_BYTES)
    rest.http.close()
    connection = open_slow_reader(rest, exit_stack, b"GET /v1/kv HTTP/1.1\r\nHost: localhost\r\n\r\n")
    monkeypatch.setattr(constants, "REST_CONNECTIONS_MAX", 1)
    assert get_on_new_connection(rest, "/v1/kv/0").status_code == 429
    monkeypatch.setattr(constants, "REST_STALL_TIMEOUT_S", 0)
    wait_until(lambda: get_on_new_connection(rest, "/v1/kv/0").status_code == 200)
    assert len(connection.makefile("rb").read()) < 25 * VALUE_BYTES


def test_stalled_readers_do_not_block_threads(rest: RestHarness, exit_stack: ExitStack) -> None:
    for _ in range(constants.REST_URGENT_THREADS + 1):
        open_slow_reader(rest, exit_stack, 1000 * b"GET /metrics HTTP/1.1\r\n\r\n")
    assert get_on_new_connection(rest, "/livez").status_code == 200


@pytest.mark.slow
def test_pipelined_requests_get_backpressure(rest: RestHarness, exit_stack: ExitStack) -> None:
    (connection,) = open_connections(rest, exit_stack, 1)
    connection.settimeout(2)
    with pytest.raises(TimeoutError):
        connection.sendall(2_000_000 * b"GET /livez HTTP/1.1\r\n\r\n")


def test_connection_with_active_request_stays_open(
    rest: RestHarness, exit_stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    rest.node.be_slow()
    before = rest.node.proposals
    (connection,) = open_connections(rest, exit_stack, 1, SLOW_BODY + b"67890")
    wait_until(lambda: rest.node.proposals > before)
    monkeypatch.setattr(constants, "REST_REQUEST_TIMEOUT_S", 0)
    monkeypatch.setattr(constants, "REST_IDLE_TIMEOUT_S", 0)
    (idle,) = open_connections(rest, exit_stack, 1)
    assert idle.recv(1) == b""
    rest.node.be_normal()
    assert connection.recv(100).startswith(b"HTTP/1.1 200")


@pytest.mark.slow
def test_queued_request_is_dropped_on_client_disconnect(
    rest: RestHarness, exit_stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    def has_queue_depth(count: int) -> bool:
        return f"rocinante_rest_queue_depth {count}.0" in get_on_new_connection(rest, "/metrics").text

    monkeypatch.setattr(constants, "REST_CONNECTIONS_MAX", 512)
    monkeypatch.setattr(constants, "REST_SLOT_WAIT_S", 60)
    rest.node.be_slow()
    open_connections(rest, exit_stack, 8 + 1, SLOW_BODY + b"67890")
    wait_until(lambda: has_queue_depth(1))
    (leaving,) = open_connections(rest, exit_stack, 1, b"PUT /v1/kv/left HTTP/1.1\r\nHost: localhost\r\n\r\n")
    wait_until(lambda: has_queue_depth(2))
    leaving.close()
    wait_until(lambda: has_queue_depth(1))
    rest.node.be_normal()
    wait_until(lambda: has_queue_depth(0))
    assert get_on_new_connection(rest, "/v1/kv/left").status_code == 404


def test_requests_succeed_when_file_descriptor_budget_is_exhausted(
    rest: RestHarness, exit_stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert rest.http.get("/v1/kv").status_code == 200
    monkeypatch.setattr(FileDescriptorBudget, "next_free_fd", 2**30)
    monkeypatch.setattr(constants, "REST_SLOT_WAIT_S", 30)
    connections = open_connections(rest, exit_stack, 10, SLOW_BODY + b"67890")
    assert {connection.recv(12) for connection in connections} == {b"HTTP/1.1 200"}
    assert get_on_new_connection(rest, "/livez").status_code == 200
    monkeypatch.setattr(constants, "REST_SLOT_WAIT_S", 0)
    assert rest.http.post("/v3/watch").json()["code"] == 14, (
        "the response must be UNAVAILABLE, so that the client tries another node"
    )


@pytest.mark.slow
def test_stop_terminates_worker_with_stalled_reader() -> None:
    before = set(threading.enumerate())
    with serve_rest() as rest, ExitStack() as stack:
        open_slow_reader(rest, stack, b"GET /v1/events?types=kv HTTP/1.1\r\nHost: localhost\r\n\r\n")
        for number in range(40):
            rest.json("PUT", f"/v1/kv/{number}", content=b"v" * VALUE_BYTES)
        rest.server.stop(grace_s=0)
    wait_until(lambda: set(threading.enumerate()) <= before)


def test_stop_leaks_no_file_descriptors() -> None:
    def start_and_stop_server(node: LocalNode) -> None:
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
        start_and_stop_server(node)  # libuv keeps some descriptors from its first loop.
        before = psutil.Process().num_fds()
        start_and_stop_server(node)
        assert psutil.Process().num_fds() <= before
