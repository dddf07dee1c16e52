"""Tests watches and event streams: their shared limit, the process's thread limit, and delivery through nginx."""

import _thread
import json
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import constants
from tests.integration.rest.harness import RestHarness, serve_rest
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.tools import requires

WATCH = ("POST", "/v3/watch", '{"create_request": {"key": "aw=="}}')
EVENTS = ("GET", "/v1/events?types=kv", None)
NGINX_CONFIG = """
daemon off; master_process off; pid pid; error_log stderr warn; events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server { listen 127.0.0.1:%d; location / { proxy_pass http://127.0.0.1:%d; } }
}
"""


@pytest.fixture
def rest() -> Iterator[RestHarness]:
    with serve_rest(threads=4) as rest:
        grpc = GrpcServer(rest.node, host="127.0.0.1", port=0)
        grpc.start()
        grpc.set_serving(True)
        rest.server.set_grpc_methods(grpc.local_client)
        yield rest
        rest.server.stop()
        grpc.stop(0.5)


def open_stream(stack: ExitStack, port: int, request: tuple[str, str, str | None]) -> HTTPResponse:
    connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", port, timeout=30)))
    connection.request(*request)
    return stack.enter_context(connection.getresponse())


def receives_put(stream: HTTPResponse) -> bool:
    return any(b'"events"' in line or line == b"event: kv\n" for line in stream)


def assert_only_streams_rejected(rest: RestHarness, reason: str) -> None:
    assert reason in rest.error("GET", "/v1/events", 429)
    assert reason in rest.error("GET", "/v1/events%ff", 429), "Bottle routes this path to the same handler"
    for path in ("/v3/watch", "/v3/lock/lock"):
        rejection = rest.json("POST", path, 503)
        assert rejection["code"] == 14
        assert reason in rejection["message"]
    rest.json("PUT", "/v1/kv/k", content=b"1")
    rest.json("POST", "/v3/lease/grant", content='{"ID": 7, "TTL": 60}')
    renewed = rest.http.post("/v3/lease/keepalive", content='{"ID": 7}')
    assert json.loads(renewed.text)["result"]["TTL"] == "60"
    assert "content-length" in renewed.headers, "the connection can be reused"


@pytest.mark.slow
def test_watches_and_event_streams_share_one_limit(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "REST_LONG_LIVED_CONNECTIONS_MAX", 40)
    with ExitStack() as stack:
        streams = [open_stream(stack, rest.server.port, request) for request in 20 * [WATCH, EVENTS]]
        assert {stream.status for stream in streams} == {200}
        assert_only_streams_rejected(rest, "40 watches, event streams and lock requests are open")
        assert all(map(receives_put, streams))
        metrics = rest.http.get("/metrics").text
        assert "rocinante_rest_event_streams 40.0" in metrics
        assert 'rocinante_rest_refused_total{reason="streams"} 4.0' in metrics
        streams[0].close()
        wait_until(lambda: open_stream(stack, rest.server.port, EVENTS).status == 200)
    wait_until(lambda: rest.node.watchers == 0)


def test_only_streams_are_rejected_near_process_thread_limit(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_limited(function: Callable[[], None], arguments: tuple[()]) -> int:
        started.append(function)
        if len(started) > constants.REST_ON_DEMAND_POOL_THREADS + constants.REST_THREAD_HEADROOM:
            raise RuntimeError("can't start new thread")
        return start(function, arguments)

    started: list[Callable[[], None]] = []
    start, before = _thread.start_new_thread, set(threading.enumerate())
    with monkeypatch.context() as patch:
        patch.setattr(_thread, "start_new_thread", start_limited)
        assert_only_streams_rejected(rest, "cannot start a thread")
    assert set(threading.enumerate()) <= before
    monkeypatch.setattr(constants, "REST_POOL_RETRY_S", 0)
    with ExitStack() as stack:
        assert open_stream(stack, rest.server.port, WATCH).status == 200


@requires("nginx")
def test_streams_pass_nginx_with_default_buffering(rest: RestHarness, tmp_path: Path) -> None:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    (port,) = free_ports(1)
    (tmp_path / "nginx.conf").write_text(NGINX_CONFIG % (port, rest.server.port))
    with ExitStack() as stack:
        nginx = stack.enter_context(subprocess.Popen(["nginx", "-p", tmp_path, "-e", "stderr", "-c", "nginx.conf"]))
        stack.callback(nginx.kill)
        wait_until(is_listening)
        streams = [open_stream(stack, port, request) for request in (WATCH, EVENTS)]
        rest.json("PUT", "/v1/kv/k", content=b"1")
        assert all(map(receives_put, streams))
