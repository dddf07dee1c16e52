"""Tests HTTP/1 on the gRPC port and listening on several addresses.

The gRPC port also serves REST, because etcd uses one port for both and its tools rely on that."""

from __future__ import annotations

import json
import socket
import ssl
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.limits import VALUE_BYTES_MAX
from rocinante.net import bounds
from rocinante.net.tls import Tls, client_context
from rocinante.net.tokens import Tokens
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.api.rest.security import OwnNames
from rocinante.server.auth.permissions import Kind, Right
from rocinante.server.auth.policy import Listed
from rocinante.server.auth.policy_store import AccessKeyring
from tests.support.ca import Authority
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.tools import requires

TOKEN = "old-0123456789abcdef"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))


class Port:
    def __init__(self, tls: Tls | None, keyring: AccessKeyring | None = None) -> None:
        self._open = ExitStack()
        node = self._open.enter_context(LocalNode())
        grpc = GrpcServer(node, host="127.0.0.1", port=0, tls=tls, keyring=keyring)
        grpc.start()
        self._open.callback(grpc.stop, 0.5)
        rest = RestServer(node, host="127.0.0.1", port=0, threads=4, tls=tls, keyring=keyring)
        rest.serve_methods(grpc.methods)
        rest.start()
        self._open.callback(rest.stop)
        grpc.serve_http(rest.take)
        grpc.set_serving(True)
        self.number, self.rest_number = grpc.port, rest.port

    def client(self, context: ssl.SSLContext | None = None, token: str = "") -> httpx.Client:
        return httpx.Client(
            base_url=f"http{'s' if context else ''}://127.0.0.1:{self.number}",
            verify=context or False,
            timeout=60,
            trust_env=False,
            headers={"Authorization": f"Bearer {token}"} if token else {},
        )

    def close(self) -> None:
        self._open.close()


@pytest.fixture
def port() -> Iterator[Port]:
    made = Port(None)
    yield made
    made.close()


def test_what_etcds_tools_ask_there(port: Port) -> None:
    with port.client() as http:
        assert http.request("PURGE", "/metrics").status_code == 405
        assert "process_resident_memory_bytes" in http.get("/metrics").text
        assert http.get("/version").json()["etcdserver"].startswith("3.")
        assert http.get("/health").json()["health"] == "true"
        assert http.post("/v3/kv/put", content='{"key": "aw==", "value": "dg=="}').status_code == 200
        assert http.post("/v3/kv/range", content='{"key": "aw=="}').json()["kvs"][0]["value"] == "dg=="
        lines = http.post("/v3/maintenance/snapshot", content="{}").text.splitlines()
        *file, digest = (b64decode(json.loads(line)["result"]["blob"]) for line in lines)
        assert digest == sha256(b"".join(file)).digest()
        value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
        assert http.put("/v1/kv/large", content=value).status_code == 200
        assert http.get("/v1/kv/large?raw").content == value
        with Client(f"127.0.0.1:{port.number}") as client:
            assert client.kv.get("k").value == b"v", "gRPC must work on the same port"  # type: ignore[union-attr]


def test_a_slow_beginning(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_connection(("127.0.0.1", port.number), timeout=60) as slow:
        slow.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in b"POST /livez HTTP/1.0\r\n\r\n":
            slow.send(bytes((byte,)))
        assert slow.recv(100).startswith(b"HTTP/1.0 405 "), "a leading `P` could also start the HTTP/2 preface"
    monkeypatch.setattr(bounds, "KEEPALIVE_AFTER_S", 0.1)
    with ExitStack() as silent:
        for begun in (b"", b"PO"):
            made = silent.enter_context(socket.create_connection(("127.0.0.1", port.number), timeout=60))
            made.send(begun)
        assert made.recv(1) == b"", "the idle connection must be closed"
    with port.client() as http:
        assert http.get("/livez").status_code == 200


def test_with_tls_it_knows_who_asks(authority: Authority) -> None:
    listed = [Listed("reader", certificates=("reader",), rights=(Right(Kind.KEYS),))]
    tls = authority.tls()
    port = Port(tls, AccessKeyring(Tokens(TOKEN, (TOKEN,), anonymous=False), listed))
    try:
        with port.client(client_context(authority.files("other", addresses=())), TOKEN) as admin:
            value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
            assert admin.put("/v1/kv/large", content=value).status_code == 200
            assert admin.get("/v1/kv/large?raw").content == value
            assert admin.put("/v1/kv/k", content=b"v").status_code == 200
        with port.client(client_context(authority.files("other", addresses=()))) as stranger:
            assert stranger.get("/v1/kv/k?raw").status_code == 401
        with port.client(client_context(authority.files("reader", addresses=()))) as reader:
            assert reader.get("/v1/kv/k?raw").content == b"v"
            assert reader.put("/v1/kv/k", content=b"").status_code == 403
        with port.client() as plain:
            answer = plain.get("/livez")
            assert (answer.status_code, answer.text) == (400, "this port speaks TLS: use https://\n")
            tls.plain = True
        with port.client() as plain:
            assert plain.get("/livez").status_code == 200
    finally:
        port.close()


@requires("curl")
def test_who_could_speak_either_by_tls_is_told_to_take_http1(authority: Authority) -> None:
    port = Port(authority.tls())
    command = ["curl", "-sS", "--noproxy", "*", "--cacert", authority.path, f"https://127.0.0.1:{port.number}/version"]
    said = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    port.close()
    assert "etcdserver" in said.stdout, said.stderr


def test_what_is_neither_is_let_go(port: Port) -> None:
    """The server must close the connection, or this read never returns."""
    with socket.create_connection(("127.0.0.1", port.number), timeout=60) as odd, suppress(ConnectionResetError):
        odd.send(b"\x16\x03\x01 nonsense" * 10)
        while odd.recv(1000):
            pass


HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


@pytest.mark.parametrize("is_tls", [False, True], ids=["plain", "tls"])
def test_both_ports_are_open_on_each_address_also_on_a_later_one(tmp_path: Path, is_tls: bool) -> None:
    authority = Authority(tmp_path)
    files = authority.files(addresses=HOSTS)
    tls = authority.tls() if is_tls else None
    ports = free_ports(2)
    with ExitStack() as running:
        node = running.enter_context(LocalNode())
        grpc = GrpcServer(node, host=HOSTS[:2], port=ports[0], tls=tls)
        grpc.start()
        running.callback(grpc.stop, 0.5)
        rest = RestServer(node, host=HOSTS[:2], port=ports[1], threads=4, tls=tls)
        rest.start()
        running.callback(rest.stop)
        grpc.serve_http(rest.take)
        for server in (grpc, rest):
            server.listen_also(HOSTS[2])
            with pytest.raises(OSError, match="Address already in use"):
                server.listen_also(HOSTS[2])
        http = running.enter_context(httpx.Client(verify=tls.web_client if tls else False, timeout=60, trust_env=False))
        for host in HOSTS:
            for port in ports:
                answer = http.get(f"http{'s' if is_tls else ''}://{host}:{port}/v1/status")
                assert answer.json()["name"] == "node1", (host, port)
    for host in HOSTS:
        for port in ports:
            socket.create_server((host, port)).close()
    assert files.certificate is not None


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this host has no IPv6")
def test_one_address_stands_for_all_of_both_families() -> None:
    ports = free_ports(2)
    with ExitStack() as running:
        node = running.enter_context(LocalNode())
        grpc = GrpcServer(node, host="::", port=ports[0])
        grpc.start()
        running.callback(grpc.stop, 0.5)
        rest = RestServer(node, host="::", port=ports[1], threads=4)
        rest.start()
        running.callback(rest.stop)
        for host in ("127.0.0.1", "::1"):
            for port in ports:
                socket.create_connection((host, port)).close()


def test_one_taken_address_leaves_no_other_port_open() -> None:
    (port,) = free_ports(1)
    with LocalNode() as node, socket.create_server((HOSTS[1], port)):
        with pytest.raises(OSError, match=rf"REST cannot listen on 127\.0\.0\.2:{port}: Address already in use"):
            RestServer(node, host=HOSTS, port=port).start()
        socket.create_server((HOSTS[0], port)).close()


def test_a_node_answers_to_the_name_that_is_its_address() -> None:
    names = OwnNames([], lambda: ("node1", "Node1.Example.Net"))
    assert "node1.example.net" in names
    assert "node2.example.net" not in names


@pytest.mark.parametrize("which", ["grpc_port", "rest_port"], ids=["gRPC port", "REST port"])
def test_half_close_keeps_pipelined_requests(port: Port, which: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.server.api.rest.bounds.REST_SILENCE_S", 60)
    requests = [(b"PUT /v1/kv/%d" % number, b"v") for number in range(3)]
    requests += [(b"POST /v3/lease/grant", b'{"ID": 7, "TTL": 60}'), (b"POST /v3/lease/keepalive", b'{"ID": 7}')]
    form = b"%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s"
    with socket.create_connection(("127.0.0.1", getattr(port, which)), 30) as client, client.makefile("rb") as received:
        client.sendall(b"".join(form % (line, len(body), body) for line, body in requests) + b"GET /incomplete")
        client.shutdown(socket.SHUT_WR)
        responses = received.read().split(b"HTTP/1.1 ")[1:]
    assert [response[:3] for response in responses] == 5 * [b"200"]
    assert [b"Connection: close" in response for response in responses] == [False, False, False, False, True]
    assert b'"TTL": "60"' in responses[-1]


@pytest.mark.parametrize("which", ["grpc_port", "rest_port"], ids=["gRPC port", "REST port"])
def test_accepted_connection_has_tcp_keepalive(port: Port, which: str) -> None:
    def timer() -> str:
        """Returns the kind of the kernel's pending timer for the server's end of the connection."""
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        return next((row[5][:2] for row in rows if row[1:3] == ends), "")

    with socket.create_connection(("127.0.0.1", getattr(port, which)), 30) as client:
        ends = [f"0100007F:{address[1]:04X}" for address in (client.getpeername(), client.getsockname())]
        client.sendall(b"GET /livez HTTP/1.1\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.1 200"
        wait_until(lambda: timer() == "02")
