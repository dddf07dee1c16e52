"""Tests nginx's relay between a scripted agent and scripted backends, which control every byte and its timing."""

import json
import queue
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPMessage, IncompleteRead
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import pytest

from rocinante.agents.affinity.constants import POOLED_CONNECTION_S
from rocinante.agents.affinity.fast_path import parse_route_request
from rocinante.agents.affinity.proxy_config.options import compute_fingerprint
from rocinante.agents.services.config import load_services
from rocinante.cli.main import run
from tests.integration.agents.affinity.generated import PATIENT_S, generate, needs_proxies
from tests.integration.agents.affinity.harness import send
from tests.support.ca import CertificateAuthority
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port
from tests.support.protocol_backends import WebBackend

pytestmark = [pytest.mark.slow, needs_proxies]
OK = b"HTTP/1.1 200 OK\r\n"
EMPTY = b"Content-Length: 0\r\n\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
SITE = """
server {
    listen 127.0.0.1:%d;
    proxy_http_version 1.1; proxy_buffering off; proxy_request_buffering off; client_max_body_size 0;
    proxy_set_header Host $http_host;
    proxy_set_header Connection "";
    proxy_set_header X-Forwarded-For $remote_addr;
    error_page 502 /failed;
    location = /failed { return 200 "the site's page"; }
    %s
}
"""


class Request(NamedTuple):
    path: str
    headers: HTTPMessage
    body: bytes
    connection: socket.socket


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        body = self.rfile.read(0 if self.path == "/early" else int(self.headers.get("Content-Length", 0)))
        if self.headers["Transfer-Encoding"]:
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        request = Request(self.path, self.headers, body, self.connection)
        self.server.requests.append(request)
        if response := self.server.respond(request):
            self.wfile.write(response)
        else:
            self.server.waiting.put(request)

    do_HEAD = do_POST = do_GET

    def handle(self):
        with suppress(OSError):
            super().handle()
        self.server.closed.add(self.connection)

    def log_message(self, *_arguments):
        pass


class Peer(ThreadingHTTPServer):
    """An agent or a backend. If `respond` returns nothing, the test writes the response to the connection itself."""

    def __init__(self, site, respond):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.respond = respond
        self.requests = []
        self.waiting = queue.SimpleQueue()
        self.closed = set()
        thread = threading.Thread(target=self.serve_forever, args=(0.01,), name="test-peer")
        thread.start()
        site.callback(thread.join)
        site.callback(self.server_close)
        site.callback(self.shutdown)

    def take(self):
        return self.waiting.get(timeout=TIMEOUT_S)


class Relay:
    """An nginx with the learned service `web`. The first backend serves the key `0`, and the second any other."""

    def __init__(self, site, **settings):
        self._site = site
        self.backends = [Peer(site, lambda request, name=name: self._serve(name, request)) for name in (b"0", b"1")]
        self.addresses = [backend.address for backend in self.backends]
        self.agent = Peer(site, self.route)
        self.offer = b""
        self.holds_observations = False
        self.directory, self.port = site.allocate()
        self.services = self.directory / "services.yaml"
        service = {"cookie": "sid", "learned": True, "backends": self.addresses}
        self.services.write_text(json.dumps({"services": {"admin": service, "web": service | settings}}))
        self._options = ["nginx", f"--agent={self.agent.address}", f"--relay=127.0.0.1:{free_port()}"]

    def start(self, http="", options=(), edit=lambda text: text):
        text = generate(self.services, *self._options, *options, wait_s=PATIENT_S)
        location = "location / { proxy_pass http://$rocinante_web; }"
        text = http + edit(text) + SITE % (self.port, location)
        self.proxy = self._site.start_nginx(self.directory, self.port, http=text, modules=["ndk_http", "ngx_http_lua"])
        return self

    @staticmethod
    def _serve(name, request):
        return OK + b"Content-Length: 1\r\n\r\n" + name if request.path == "/" else None

    def route(self, request):
        if request.path.startswith("/observe/"):
            return None if self.holds_observations else OK + EMPTY
        address = self.addresses[request.headers["Cookie"] != "sid=0"]
        return OK + f"X-Affinity-Backend: {address}\r\n".encode() + self.offer + EMPTY

    def get(self, key):
        return send(self.port, "/", {"Cookie": f"sid={key}"}).text

    def begin(self, method="GET", body=None, path="/scripted"):
        """Sends a request to the first backend. Returns the client's connection, and the request as it has arrived."""
        client = self._site.enter_context(closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)))
        client.request(method, path, body, {"Cookie": "sid=0"})
        return client, self.backends[0].take()

    def exchange(self, response):
        client, request = self.begin()
        request.connection.sendall(response)
        return client.getresponse()


RESPONSES = [
    ("GET", OK + b"content-length:  5 \r\n\r\nhello", b"hello"),
    ("GET", b"HTTP/1.1 200 OK\nContent-Length: 3\n\n\n\r\n", b"\n\r\n"),
    ("GET", CHUNKED + b"005;a=b\r\n0\r\n\r\n\r\nA\r\n0123456789\r\n0\r\nX-Sum: 1\r\n\r\n", b"0\r\n\r\n0123456789"),
    ("GET", CHUNKED + b"2\nhi\n0\n\n", b"hi"),
    ("GET", b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK + EMPTY, b""),
    ("GET", b"HTTP/1.1 204 No Content\r\n\r\n", b""),
    ("GET", b"HTTP/1.1 304 Not Modified\r\nContent-Length: 5\r\n\r\n", b""),
    ("HEAD", OK + b"Content-Length: 5\r\n\r\n", b""),
    ("HEAD", CHUNKED, b""),
]


@pytest.mark.parametrize("read_bytes", [1, 65536])
def test_connections_are_reused_after_each_kind_of_response(site, read_bytes):
    relay = Relay(site).start(edit=lambda text: text.replace("MAX = 65536,", f"MAX = {read_bytes},"))
    for method, response, body in RESPONSES:

        def is_reused(method=method, response=response, body=body):
            client, request = relay.begin(method)
            request.connection.sendall(response)
            assert client.getresponse().read() == body
            assert [relay.get(1), relay.get(0)] == ["1", "0"]
            return relay.backends[0].requests[-1].connection is request.connection

        wait_until(is_reused, f"a connection to be reused after {response!r}")
    assert {request.path for request in relay.agent.requests} == {"/route/web"}
    assert len(relay.agent.requests) == sum(len(backend.requests) for backend in relay.backends)
    assert relay.proxy.process.log.read_text() == ""


def test_site_reuses_its_connection_up_to_a_limit(site):
    def edit(text):
        return text.replace("REQUESTS_MAX = 500", "REQUESTS_MAX = 3").replace(
            "local first_request =", 'ngx.log(ngx.WARN, "accepted") local first_request ='
        )

    relay = Relay(site).start(edit=edit)
    assert [relay.get(number % 2) for number in range(7)] == list("0101010")
    assert relay.proxy.process.log.read_text().count("accepted") == 3


def test_connection_is_not_reused_after_a_doubtful_response(site):
    relay = Relay(site).start()
    for response, ends_by_close in [
        (OK + b"Content-Length: 2\r\n\r\nhi" + OK + b"Content-Length: 6\r\n\r\nforged", False),
        (OK + b"Connection: Close\r\nContent-Length: 2\r\n\r\nhi", False),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nhi", False),
        (OK + b"\r\nhi", True),
    ]:
        client, request = relay.begin()
        request.connection.sendall(response)
        if ends_by_close:
            request.connection.shutdown(socket.SHUT_WR)
        assert client.getresponse().read() == b"hi"
        assert [relay.get(1), relay.get(0)] == ["1", "0"]
        assert relay.backends[0].requests[-1].connection is not request.connection


def test_busy_connection_is_reused_only_while_it_is_young(site):
    relay = Relay(site).start(edit=lambda text: text.replace(f"pooled_s = {POOLED_CONNECTION_S},", "pooled_s = 0.2,"))
    requests = relay.backends[0].requests
    wait_until(lambda: relay.get(0) and requests[-1].connection is not requests[0].connection, poll_s=0.01)


def test_request_bodies_end_where_the_next_request_starts(site):
    relay = Relay(site).start()
    smuggled = b"0\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"
    for parts in ([smuggled], [smuggled, bytes(300_000), smuggled]):
        for body in (b"".join(parts), iter(parts)):
            client, request = relay.begin("POST", body)
            assert request.body == b"".join(parts)
            request.connection.sendall(OK + EMPTY)
            assert client.getresponse().status == 200
            assert [relay.get(1), relay.get(0)] == ["1", "0"]


def test_response_may_precede_the_end_of_the_request(site):
    relay = Relay(site).start()
    with socket.create_connection(("127.0.0.1", relay.port), TIMEOUT_S) as client:
        client.sendall(b"POST /early HTTP/1.1\r\nHost: a\r\nCookie: sid=0\r\nContent-Length: 99999\r\n\r\n")
        request = relay.backends[0].take()
        request.connection.sendall(b"HTTP/1.1 413 Too Large\r\n" + EMPTY)
        assert client.recv(12) == b"HTTP/1.1 413"
    assert relay.get(0) == "0"
    assert relay.backends[0].requests[-1].connection is not request.connection


def test_regenerated_id_is_held_until_the_agent_has_stored_it(site):
    relay = Relay(site).start()
    relay.holds_observations = True
    assert relay.get(0) == "0"
    client, request = relay.begin("POST", b"name=ann")
    request.connection.sendall(b"HTTP/1.1 302 Found\r\nSet-Cookie: a=b\r\nSet-Cookie: sid=new\r\n" + EMPTY)
    observation = relay.agent.take()
    assert observation.path == "/observe/web"
    sent = [observation.headers[name] for name in ("Cookie", "X-Affinity-Issued", "X-Affinity-Backend")]
    assert sent == ["sid=0", "a=b,sid=new", relay.addresses[0]]

    assert relay.get(1) == "1"  # the only worker is not blocked
    assert select.select([client.sock], [], [], 0)[0] == []
    observation.connection.sendall(OK + EMPTY)
    assert client.getresponse().headers.get_all("Set-Cookie") == ["a=b", "sid=new"]


@pytest.mark.parametrize(
    ("cookie", "offer", "lookups"),
    [("sid=0", b"", 1), ("sid=0", b"X-Affinity-Cookie: a=b\r\n", 3), ("a=b", b"", 3)],
    ids=["known", "offered", "keyless"],
)
def test_parallel_requests_share_only_a_plain_lookup_of_their_key(site, cookie, offer, lookups):
    arrival = "local decision, problem = route(request)"
    relay = Relay(site).start(edit=lambda text: text.replace(arrival, f'ngx.log(ngx.WARN, "arrived") {arrival}'))
    relay.offer = offer
    relay.agent.respond = lambda request: relay.route(request) if len(relay.agent.requests) > 1 else None
    with ThreadPoolExecutor(3) as pool:
        responses = [pool.submit(send, relay.port, "/", {"Cookie": cookie})]
        first = relay.agent.take()
        responses += [pool.submit(send, relay.port, "/", {"Cookie": cookie}) for _ in range(2)]
        wait_until(lambda: relay.proxy.process.log.read_text().count("arrived") == 3)
        assert relay.get(1) == "1"
        first.connection.sendall(relay.route(first))
        assert {response.result().text for response in responses} == {"0" if cookie == "sid=0" else "1"}
    assert [request.headers["Cookie"] for request in relay.agent.requests].count(cookie) == lookups

    relay.addresses.reverse()  # as after a disable
    assert relay.get(0) == "1"


def test_tls_listener_works_with_unix_sockets(site):
    relay = Relay(site)
    options = [f"--relay={relay.directory}/relay"]
    relay.start(options=options, edit=lambda text: text.replace("map $https ", "map on "))
    assert relay.get(0) == "0"
    assert relay.agent.requests[0].headers["X-Forwarded-Proto"] == "https"


def test_failed_request_is_not_repeated_and_gets_the_error_page(site):
    relay = Relay(site).start()
    assert relay.get(0) == "0"  # nginx repeats a request only on a reused connection
    client, request = relay.begin()
    request.connection.shutdown(socket.SHUT_RDWR)
    response = client.getresponse()
    assert response.status == 502
    assert response.read() == b"the site's page"
    assert [request.path for request in relay.backends[0].requests] == ["/", "/scripted"]

    client, request = relay.begin()
    request.connection.sendall(CHUNKED + b"2\r\nhi\r\n")
    response = client.getresponse()
    request.connection.shutdown(socket.SHUT_RDWR)
    with pytest.raises(IncompleteRead):
        response.read()


def test_backend_connection_closes_when_the_client_leaves(site):
    relay = Relay(site).start()
    for start in (b"", CHUNKED + b"2\r\nhi\r\n"):
        assert relay.get(0) == "0"
        client, request = relay.begin()
        request.connection.sendall(start)
        if start:
            assert client.sock.recv(1)
        client.close()
        wait_until(lambda request=request: request.connection in relay.backends[0].closed)


def test_settings_of_the_http_block_apply_only_at_the_site(site):
    count = "_by_lua_block { if not ngx.req.is_internal() then ngx.log(ngx.WARN, 'port ', ngx.var.server_port) end }"
    http = """
    limit_req_zone $http_cookie zone=requests:1m rate=1r/m; limit_req zone=requests;
    limit_conn_zone $http_cookie zone=connections:1m; limit_conn connections 1;
    add_header X-Passed 1; sub_filter 1 11; sub_filter_types *; limit_rate_after 1m;
    """ + "".join(f"{phase}{count}\n" for phase in ("server_rewrite", "rewrite", "access", "header_filter", "log"))
    relay = Relay(site).start(http)
    responses = [send(relay.port, "/", {"Cookie": f"sid={number}"}) for number in range(1, 4)]
    assert {(response.status, response.text) for response in responses} == {(200, "11")}
    assert len(responses[0].headers.get_all("X-Passed", [])) == 1
    assert send(relay.port, "/", {"Cookie": "sid=1"}).status == 503
    log = relay.proxy.process.log.read_text()
    assert log.count("port ") == log.count(f"port {relay.port}") > 0


def test_agent_gets_the_fingerprint_and_the_browser_headers_on_its_fast_path(site):
    relay = Relay(site).start()
    browser = {"User-Agent": "a", "Origin": "https://b", "Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}
    send(relay.port, "/", browser | {"Cookie": "a=b; sid=1", "Host": "c", "X-Affinity-Config": "0", "Range": "d"})
    (request,) = relay.agent.requests
    fingerprint = compute_fingerprint(load_services(relay.services)["web"])
    forwarded = {"X-Forwarded-Host": "c", "X-Forwarded-For": "127.0.0.1", "cookie": "a=b; sid=1"}
    assert dict(request.headers) == {"Host": "agent", "X-Affinity-Config": fingerprint} | browser | forwarded
    head = "".join(f"{name}: {value}\r\n" for name, value in request.headers.items())
    assert parse_route_request(f"GET {request.path} HTTP/1.1\r\n{head}\r\n".encode()) is not None


def test_route_cookie_stays_out_of_shared_caches(site):
    relay = Relay(site).start()
    relay.offer = b"X-Affinity-Cookie: route=1\r\n"
    for headers, expected in [
        (b"", "private"),
        (b"Cache-Control: no-store\r\nCache-Control: max-age=9\r\n", "private, no-store, max-age=9"),
        (b'Cache-Control: private="a, b", max-age=0\r\n', "private, max-age=0"),
        (b"Cache-Control: Public, s-maxage=9\r\nCDN-Cache-Control: max-age=9\r\nSet-Cookie: sid=2\r\n", "private"),
    ]:
        response = relay.exchange(OK + headers + EMPTY)
        assert response.headers.get_all("Set-Cookie")[-1] == "route=1"
        assert response.headers.get_all("Cache-Control") == [expected]
        assert "CDN-Cache-Control" not in response.headers
    for name, value in [
        ("Cache-Control", "public"),
        ("Cache-Control", "max-age=9"),
        ("Surrogate-Control", "max-age=9"),
    ]:
        response = relay.exchange(OK + f"{name}: {value}\r\n".encode() + EMPTY)
        assert "Set-Cookie" not in response.headers
        assert response.headers.get_all(name) == [value]


def test_request_without_a_decision_is_rejected(site):
    relay = Relay(site).start()
    assert relay.get(0) == "0"
    relay.agent.respond = lambda _: b"HTTP/1.1 431 Too Large\r\n" + EMPTY
    assert send(relay.port).status == 431
    relay.agent.respond = relay.route
    assert relay.get(0) == "0"
    relay.agent.respond = lambda request: request.connection.shutdown(socket.SHUT_RDWR)
    assert send(relay.port).status == 503


def test_https_backend_is_verified(site, tmp_path):
    ca = CertificateAuthority(tmp_path)
    backend = WebBackend(tls=ca.files("app.test"))
    site.callback(backend.stop)
    relay = Relay(site, protocol="https", tls={"ca": str(ca.path), "serverName": "app.test"}).start()
    relay.addresses[:] = [backend.address] * 2
    assert relay.get(0) == backend.address
    (tmp_path / "other").mkdir()
    for files in (ca.files("other.test"), CertificateAuthority(tmp_path / "other").files("app.test")):
        backend.use_certificate(files)
        assert send(relay.port).status == 502
    assert len(backend.hosts) == 1


@pytest.mark.parametrize("protocol", ["h2c", "grpc"])
def test_http2_is_refused(site, capsys, protocol):
    services = Relay(site, protocol=protocol).services
    assert run(["proxy", "config", "nginx", f"--services={services}"]) == 2
    assert "only over http or https" in capsys.readouterr().err
