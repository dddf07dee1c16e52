"""Tests the HTTP/1 listener: request and response framing, and client identity."""

import asyncio
import gc
import re
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from rocinante import limits
from rocinante.net.listen import SocketAcceptor, create_listening_socket
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.app import RestApp
from rocinante.server.api.rest.listener import RestListener
from rocinante.server.api.rest.login import CERT_NAMES_KEY
from rocinante.server.api.rest.workers import RestWorkers
from tests.integration.rest.harness import NO_TLS, RestHarness, serve_rest
from tests.support.polling import wait_until

CLOSING_REQUEST = b"GET /livez HTTP/1.1\r\nConnection: close\r\n\r\n"
PUT = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n"
CHUNKED = PUT + b"Transfer-Encoding: chunked\r\n"
NOT_FOUND_REQUEST = b"GET /v1/nothing HTTP/1.1\r\nHost: localhost\r\n\r\n"


def connect(rest: RestHarness) -> socket.socket:
    return socket.create_connection(("127.0.0.1", rest.server.port), timeout=30)


def exchange(rest: RestHarness, sent: bytes) -> bytes:
    """Sends the bytes and returns everything that the server sends until it closes the connection."""
    with connect(rest) as connection, connection.makefile("rb") as responses:
        connection.sendall(sent)
        return responses.read()


def parse_statuses(responses: bytes) -> list[int]:
    return [int(status) for status in re.findall(rb"HTTP/1\.[01] (\d{3}) ", responses)]


FRAMING_CASES = {
    "body resembling request": (
        PUT + b"Content-Length: %d\r\n\r\n%s" % (len(NOT_FOUND_REQUEST), NOT_FOUND_REQUEST),
        [200, 200],
    ),
    "chunked body resembling request": (
        CHUNKED + b"\r\n%x;a=b\r\n%s\r\n0\r\nT: 1\r\n\r\n" % (len(NOT_FOUND_REQUEST), NOT_FOUND_REQUEST),
        [200, 200],
    ),
    "empty lines between requests": (NOT_FOUND_REQUEST + b"\r\n\r\n\r\n", [404, 200]),
    "HEAD": (b"HEAD /livez HTTP/1.1\r\n\r\n", [200, 200]),
    "HTTP/1.0": (b"GET /livez HTTP/1.0\r\n\r\n", [200]),
    "HTTP/1.0 keep-alive": (b"GET /livez HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n", [200, 200]),
    "no version": (b"GET /livez\r\n\r\n", [200]),
    "absolute URL": (b"GET https://localhost/livez#a HTTP/1.1\r\n\r\n", [200, 200]),
    "folded header": (b"GET /livez HTTP/1.1\r\nA: b\r\n Content-Length: 5\r\n\r\n", [200, 200]),
    "underscore in Content-Length": (PUT + b"Content_Length: 5\r\n\r\n", [200, 200]),
    "Content-Length and chunked": (CHUNKED + b"Content-Length: 3\r\n\r\n0\r\n\r\n", [200]),
    "duplicate Content-Length": (PUT + b"Content-Length: 0\r\nContent-Length: 5\r\n\r\n", [400]),
    "signed Content-Length": (PUT + b"Content-Length: +0\r\n\r\n", [400]),
    "space before colon": (PUT + b"Content-Length : 0\r\n\r\n", [400]),
    "bare LF in header": (PUT + b"A: b\nContent-Length: 5\r\n\r\n", [400]),
    "bare LF in chunk size line": (CHUNKED + b"\r\n1;\na\r\nb\r\n0\r\n\r\n", [400]),
    "asterisk without OPTIONS": (b"GET * HTTP/1.1\r\n\r\n", [400]),
    "CONNECT": (b"CONNECT /livez HTTP/1.1\r\n\r\n", [400]),
    "non-ASCII target": (b"GET /\xff HTTP/1.1\r\n\r\n", [400]),
    "chunked body too large": (
        b"POST /v1/sessions HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n10000\r\n",
        [413],
    ),
    "body too large with encoded path": (b"PUT /%761/kv/k HTTP/1.1\r\nContent-Length: 9999999\r\n\r\n", [413]),
}


@pytest.mark.parametrize(("sent", "expected"), FRAMING_CASES.values(), ids=FRAMING_CASES)
def test_request_boundaries_are_parsed_correctly(shared: RestHarness, sent: bytes, expected: list[int]) -> None:
    responses = exchange(shared, sent + CLOSING_REQUEST)
    assert parse_statuses(responses) == expected
    assert responses.count(b"\r\nConnection: close\r\n") == 1
    assert expected[-1] == 200 or b'{"error": {"code": "INVALID_ARGUMENT"' in responses


@pytest.mark.parametrize("path", [b"/livez", b"/v1/events"])
def test_head_response_has_no_body(shared: RestHarness, path: bytes) -> None:
    response = exchange(shared, b"HEAD %s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n" % path)
    assert (parse_statuses(response), response.partition(b"\r\n\r\n")[1:]) == ([200], (b"\r\n\r\n", b""))


def test_100_continue_is_sent_only_for_acceptable_body(shared: RestHarness) -> None:
    head = PUT + b"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n"
    assert parse_statuses(exchange(shared, head % constants.REST_BODY_BYTES_MAX)) == [413]
    with connect(shared) as connection:
        connection.sendall(head % 1)
        assert connection.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(b"v")
        assert parse_statuses(connection.recv(100)) == [200]


def test_half_closed_client_receives_response(shared: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "REST_IDLE_BEFORE_EVICTION_S", 30)
    with connect(shared) as connection, connection.makefile("rb") as responses:
        connection.sendall(NOT_FOUND_REQUEST)
        connection.shutdown(socket.SHUT_WR)
        assert parse_statuses(responses.read()) == [404]


@pytest.mark.slow
def test_pending_write_gets_response_after_client_half_close(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    rest.node.be_slow()
    before = rest.node.proposals
    with connect(rest) as connection, connection.makefile("rb") as responses:
        connection.sendall(PUT + b"\r\n")
        wait_until(lambda: rest.node.proposals > before)
        connection.shutdown(socket.SHUT_WR)
        monkeypatch.setattr(constants, "REST_IDLE_BEFORE_EVICTION_S", 0)
        monkeypatch.setattr(constants, "REST_IDLE_TIMEOUT_S", 0)
        assert exchange(rest, b"") == b"", "the listener must have checked its timeouts"
        rest.node.be_normal()
        response = responses.read()
    assert parse_statuses(response) == [200]
    assert b"\r\nConnection: close\r\n" in response


INVALID_REQUESTS = {
    "raw UTF-8": ("GET /v1/kv?prefix=café HTTP/1.1\r\nHost: localhost\r\n".encode(), b"percent-encode"),
    "control character": (PUT + b"A: \x01\r\n", b"control character"),
    "no Host": (b"GET /v1/status HTTP/1.1\r\n", b"HTTP/1.1 requires"),
    "foreign target": (b"GET http://other.example/v1/status HTTP/1.1\r\nHost: localhost\r\n", b"other.example"),
    "Content-Range": (PUT + b"Content-Range: bytes 0-0/9\r\n", b"Content-Range"),
}


@pytest.mark.parametrize(("head", "reason"), INVALID_REQUESTS.values(), ids=INVALID_REQUESTS)
def test_invalid_request_gets_400_with_reason(rest: RestHarness, head: bytes, reason: bytes) -> None:
    response = exchange(rest, head + b"Connection: close\r\n\r\n")
    assert parse_statuses(response) == [400]
    assert reason in response
    assert rest.node.state.keys_count() == 0


@pytest.mark.parametrize(
    "head",
    [
        b"GET http://localhost/v1/status HTTP/1.1\r\nHost: other.example",
        b"GET /v1/status HTTP/1.0",
        b"GET /readyz HTTP/1.1",
        b"GET /readyz HTTP/1.1\r\nHost: 2001:db8::1",
    ],
)
def test_host_header_is_ignored_or_optional(shared: RestHarness, head: bytes) -> None:
    assert parse_statuses(exchange(shared, head + b"\r\nConnection: close\r\n\r\n")) == [200]


def test_lf_line_endings_get_400(shared: RestHarness) -> None:
    assert parse_statuses(exchange(shared, b"GET /livez HTTP/1.1\nHost: localhost\n\n")) == [400]


def test_tls_handshake_fails_on_plain_port(shared: RestHarness) -> None:
    with connect(shared) as connection, pytest.raises(ssl.SSLError):
        NO_TLS.wrap_socket(connection, server_hostname="localhost")


@pytest.mark.parametrize("iterations", range(8))
def test_connection_during_stop_is_closed_cleanly(iterations: int, caplog: pytest.LogCaptureFixture) -> None:
    """The stop begins in each iteration of the event loop between a client's arrival and its request."""

    def application(_environ: Any, start_response: Any) -> list[bytes]:
        start_response("200 OK", [("Content-Length", "2")])
        return [b"ok"]

    listener = RestListener(None, RestWorkers(application, 1, lambda: None))
    port = create_listening_socket("127.0.0.1", 0)

    async def connect_and_stop(client: socket.socket) -> None:
        client.connect(port.getsockname())
        client.sendall(NOT_FOUND_REQUEST)
        for _ in range(iterations):
            await asyncio.sleep(0)
        listener._stopping.set()

    listener.start()
    listener.listen(port)
    with socket.socket() as client:
        asyncio.run_coroutine_threadsafe(connect_and_stop(client), listener._loop)
        listener._thread.join(30)
    assert not listener._thread.is_alive(), "the listener waits for a connection that is closed"
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_handler_error_during_stop_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def connect_and_stop() -> None:
        is_handling = asyncio.Event()

        async def fail_when_canceled(*_: Any) -> None:
            is_handling.set()
            try:
                await asyncio.Event().wait()
            finally:
                raise ValueError("the handler failed")

        port = create_listening_socket("127.0.0.1", 0)
        acceptor = SocketAcceptor(port, fail_when_canceled)
        with socket.create_connection(port.getsockname()):
            await is_handling.wait()
            await acceptor.close()

    asyncio.run(connect_and_stop())
    gc.collect()
    assert "the handler failed" in caplog.text


def test_large_bodies_need_no_temporary_directory(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    value = "v" * limits.VALUE_BYTES_MAX
    for number in range(4):
        rest.json("PUT", f"/v1/kv/{number}", content=value)
    assert rest.http.get("/v1/kv").text.count(value) == 4
    rest.http.close()
    assert parse_statuses(exchange(rest, NOT_FOUND_REQUEST + CLOSING_REQUEST)) == [404, 200]


def test_large_bodies_share_memory_limit(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def put(size: int) -> int:
        return rest.http.put("/v1/kv/k", content=bytes(size)).status_code

    size = limits.VALUE_BYTES_MAX
    monkeypatch.setattr(constants, "REST_LARGE_BODIES_BYTES_MAX", size)
    assert [put(size), put(size)] == [200, 200], "a finished request releases its memory"
    rest.node.be_slow()
    before = rest.node.proposals
    with connect(rest) as running:
        running.sendall(PUT + b"Content-Length: %d\r\n\r\n%s" % (size, bytes(size)))
        wait_until(lambda: rest.node.proposals > before)
        assert put(size) == 429
        rest.node.be_normal()
        assert parse_statuses(running.recv(100)) == [200]
    assert put(size) == 200


RequestLog = list[tuple[str, str, tuple[str, ...]]]


@pytest.fixture
def recording_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[RestHarness, RequestLog]]:
    """Yields a server and a list of the (address, scheme, certificate names) of each request that reaches its
    application."""
    seen: RequestLog = []
    wsgi = RestApp.wsgi

    def recording_wsgi(app: RestApp, environ: dict[str, Any], start_response: Any) -> Any:
        seen.append((environ["REMOTE_ADDR"], environ["wsgi.url_scheme"], environ[CERT_NAMES_KEY]))
        return wsgi(app, environ, start_response)

    monkeypatch.setattr(RestApp, "wsgi", recording_wsgi)
    with serve_rest() as rest:
        yield rest, seen


def test_headers_cannot_spoof_client_identity(recording_server: tuple[RestHarness, RequestLog]) -> None:
    rest, seen = recording_server
    client_end, server_end = socket.socketpair()
    with client_end:
        rest.server.adopt_connection(server_end, ("192.0.2.1", 1), ["reader"])
        client_end.sendall(CLOSING_REQUEST)
        assert parse_statuses(client_end.recv(100)) == [200]
    headers = {"Rocinante-Ticket": "0", "Rocinante_Ticket": "0", "Remote-Addr": "192.0.2.1", CERT_NAMES_KEY: "reader"}
    headers |= {"X-Forwarded-For": "192.0.2.1", "X-Forwarded-Proto": "https"}
    assert rest.http.get("/livez", headers=headers).status_code == 200
    assert seen == [("192.0.2.1", "https", ("reader",)), ("127.0.0.1", "http", ())]


CLIENT_SCRIPT = """
import socket, sys
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect("\\0" + sys.argv[1])
    try:
        connection.sendall(b"GET /livez HTTP/1.0\\r\\n\\r\\n")
        print(connection.recv(12).decode(), end="")
    except ConnectionError:
        pass
"""


def test_internal_unix_sockets_reject_direct_connections() -> None:
    def list_abstract_sockets() -> set[str]:
        return {
            connection.laddr[1:]
            for connection in psutil.Process().net_connections("unix")
            if connection.laddr[:1] == "@"
        }

    before = list_abstract_sockets()
    with serve_rest():
        names = list_abstract_sockets() - before
        assert len(names) == 2
        for name in names:
            other_process = subprocess.run(
                [sys.executable, "-c", CLIENT_SCRIPT, name], capture_output=True, timeout=30, check=True
            )
            assert other_process.stdout == b""
            with socket.socket(socket.AF_UNIX) as same_process:
                same_process.connect("\0" + name)
                same_process.sendall(NOT_FOUND_REQUEST)
                assert parse_statuses(same_process.recv(100)) == [403]
