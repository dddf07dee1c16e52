"""Tests the options of the module `backend`, and its requests to servers that fail on demand."""

import json
import socket
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from tests.e2e.ansible.modules import import_plugin
from tests.support.ports import free_port

backend = import_plugin("modules.backend")
rest = import_plugin("module_utils.rest")
ADDRESS = "10.0.0.5:8000"
NO_SERVICES = 200, {"services": []}
CHANGE = {"service": "web", "address": ADDRESS, "state": "draining", "deadline_ms": 0}
UNCHANGED = 200, {"services": ["web"], "backends": [CHANGE | {"previous_state": "draining", "changed": False}]}
NO_LEADER = 503, {"error": {"code": "UNAVAILABLE", "message": "no leader is known"}}
UNKNOWN_TOKEN = 401, {"error": {"code": "UNAUTHENTICATED", "message": "unknown token"}}


def run_task(**options):
    defaults = {name: spec.get("default") for name, spec in backend.OPTIONS.items()}
    defaults |= {"endpoints": [f"https://127.0.0.1:{free_port()}"], "host": [ADDRESS], "state": "draining"}
    result = {}
    backend._run(SimpleNamespace(params=defaults | options, check_mode=False), result)
    return result


class ScriptedServer(HTTPServer):
    def __init__(self, responses):
        super().__init__(("127.0.0.1", 0), ScriptedHandler)
        self.responses = list(responses)
        self.paths = []
        self.url = f"http://127.0.0.1:{self.server_port}"


class ScriptedHandler(BaseHTTPRequestHandler):
    server: ScriptedServer

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.paths.append(self.path)
        if response := self.server.responses.pop(0):
            self.send_response(response[0])
            self.send_header("Location", "/redirected")
            self.end_headers()
            self.wfile.write(json.dumps(response[1]).encode())

    do_POST = do_GET

    def log_message(self, *_arguments):
        pass


@pytest.fixture
def serve():
    """Yields a function that starts a server with a list of responses. For None, it closes the connection."""
    with ExitStack() as stack:

        def start(*responses):
            server = stack.enter_context(ScriptedServer(responses))
            threading.Thread(target=server.serve_forever, args=(0.01,), name="test-node").start()
            stack.callback(server.shutdown)
            return server

        yield start


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"owner": " "}, "owner must not be empty"),
        ({"service": ""}, "service must not be empty"),
        ({"deadline": 0}, "deadline must be greater than 0"),
        ({"deadline": 5, "state": "disabled"}, "only to the state draining"),
        ({"wait_timeout": 5}, "wait_timeout requires wait"),
        ({"exclude": ["lb1"]}, "exclude requires wait"),
        ({"reason": "done", "state": "enabled"}, "reason does not apply"),
        ({"timeout": 0}, "timeout must be greater than 0"),
        ({"endpoints": []}, "endpoints must not be empty"),
        ({"endpoints": ["127.0.0.1:1"]}, "must be http://HOST:PORT"),
        ({"endpoints": ["http://127.0.0.1:port"]}, "must be http://HOST:PORT"),
        ({"endpoints": ["http://user:secret@127.0.0.1:1"]}, "must be http://HOST:PORT"),
        ({"endpoints": ["http://127.0.0.1:1"], "ca_path": "ca.crt"}, "must start with https://"),
        ({"token": "secret\nsecret"}, "token must consist of"),
        ({"token": "secret.MIIB"}, "the CA in token is truncated"),
        ({"token": "secret.MIIB", "endpoints": ["http://127.0.0.1:1"]}, "must start with https://"),
        ({"ca_path": "/nonexistent/ca.crt"}, "cannot load ca_path /nonexistent/ca.crt"),
        ({"client_key": "client.key"}, "client_key requires client_cert"),
    ],
)
def test_invalid_option_is_rejected(options, message):
    with pytest.raises(rest.InvalidOption, match=message) as caught:
        run_task(**options)
    assert "secret" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("failure", [None, NO_LEADER, UNKNOWN_TOKEN, (302, ""), (200, ["another application"])])
def test_failed_node_is_skipped_for_rest_of_task(serve, failure):
    servers = serve(failure), serve(NO_SERVICES, UNCHANGED)
    assert not run_task(endpoints=[server.url for server in servers])["changed"]
    assert [len(server.paths) for server in servers] == [1, 2]


def test_change_is_reported_although_its_response_was_lost(serve):
    result = run_task(endpoints=[serve(NO_SERVICES, None).url, serve(UNCHANGED).url])
    assert result["changed"]
    assert result["backends"][0]["previous_state"] == "enabled"


@pytest.mark.slow
def test_request_outlasts_election_and_hung_node(serve, monkeypatch):
    monkeypatch.setattr(rest, "_FIRST_ATTEMPT_TIMEOUT_S", 0.2)
    node = serve(NO_LEADER, *[NO_SERVICES] * 10)
    with socket.create_server(("127.0.0.1", 0)) as hung:
        options = dict.fromkeys(rest.CONNECTION_OPTIONS) | {"timeout": 120}
        client = rest.RestClient(options | {"endpoints": [f"http://127.0.0.1:{hung.getsockname()[1]}", node.url]})
        assert client.list_services("", sessions=False) == []


@pytest.mark.slow
def test_error_names_each_unreachable_node():
    endpoints = [f"http://127.0.0.1:{free_port()}" for _ in range(2)]
    with pytest.raises(rest.Unavailable, match="no node could serve the request within 1 s") as caught:
        run_task(endpoints=endpoints, timeout=1)
    assert all(endpoint in str(caught.value) for endpoint in endpoints)
