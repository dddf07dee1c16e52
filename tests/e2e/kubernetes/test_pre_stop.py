"""Runs the preStop hook of the nginx example against a scripted REST API. `make kubernetes` runs it in pods."""

import os
import shutil
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlsplit

import pytest

from rocinante.net.ca import create_ca, issue_certificate
from tests.e2e.kubernetes.kustomize import MANIFESTS_DIR
from tests.support.polling import TIMEOUT_S
from tests.support.ports import free_port
from tests.support.tools import requires

pytestmark = requires("curl")
NO_RESPONSE: Final = 0


class ScriptedHandler(BaseHTTPRequestHandler):
    server: ScriptedApi

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        self.server.requests.append((url.path, dict(parse_qsl(url.query)), self.headers["Authorization"]))
        if (status := self.server.statuses.pop(0)) != NO_RESPONSE:
            self.send_response(status)
            self.send_header("Content-Length", "14")
            self.end_headers()
            self.wfile.write(b"sessions: 200\n")

    def log_message(self, *_arguments: object) -> None:
        pass


class ScriptedApi(HTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ScriptedHandler)
        self.statuses: list[int] = []
        self.requests: list[tuple[str, dict[str, str], str | None]] = []


@pytest.fixture
def api(tmp_path: Path) -> Iterator[ScriptedApi]:
    create_ca(tmp_path, "pods")
    certificate = issue_certificate(tmp_path, "node", ["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    (tmp_path / "token").write_text("a+b/c=\n")
    with ScriptedApi() as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        yield server


def run_hook(api: ScriptedApi, directory: Path, addresses: str = "10.1.2.3", log: str = "log") -> None:
    """Runs the hook without its pauses, and checks that it succeeds exactly after the last scripted response."""
    script = shutil.copy(MANIFESTS_DIR / "nginx" / "pre-stop.sh", directory)
    (directory / "sleep").symlink_to(shutil.which("true"))
    proxy = f"http://127.0.0.1:{free_port()}"
    environment = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "POD_IPS": addresses,
        "ROCINANTE_REST": f"127.0.0.1:{api.server_port}",
        "http_proxy": proxy,  # the application's own settings must not apply
        "https_proxy": proxy,
    }
    thread = threading.Thread(target=api.serve_forever, args=(0.01,), name="scripted-api")
    thread.start()
    try:
        subprocess.run(["sh", script, "web", "8000", directory / log], env=environment, timeout=TIMEOUT_S, check=True)
    finally:
        api.shutdown()
        thread.join()
    assert not api.statuses


def test_hook_waits_through_every_response_but_200(api: ScriptedApi, tmp_path: Path) -> None:
    api.statuses = [503, 503, NO_RESPONSE, 302, 401, 403, 404, 500, 200]
    run_hook(api, tmp_path)
    query = {"service": "web", "address": "10.1.2.3:8000"}
    assert api.requests == 9 * [("/v1/backends/safe-to-stop", query, "Bearer a+b/c=")]
    assert (tmp_path / "log").read_text().count("preStop: 10.1.2.3:8000: sessions: 200\nstatus 503\n") == 1


def test_hook_waits_for_each_address_of_a_dual_stack_pod(api: ScriptedApi, tmp_path: Path) -> None:
    api.statuses = [200, 503, 200]
    run_hook(api, tmp_path, "10.1.2.3,fd00::3")
    assert [query["address"] for _, query, _ in api.requests] == ["10.1.2.3:8000", "[fd00::3]:8000", "[fd00::3]:8000"]


def test_hook_waits_even_if_it_cannot_log(api: ScriptedApi, tmp_path: Path) -> None:
    api.statuses = [503, 200]
    run_hook(api, tmp_path, log="missing/log")


def test_hook_reads_a_token_without_a_newline(api: ScriptedApi, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("a+b/c=")
    api.statuses = [200]
    run_hook(api, tmp_path)
    assert api.requests[0][2] == "Bearer a+b/c="
