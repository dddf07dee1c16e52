"""Requests and assertions that the sites of both proxies share."""

import gzip
import threading
from typing import Final
from urllib.parse import unquote

from tests.differential.proxies.backend import Reply
from tests.differential.proxies.client import ClientRequest
from tests.differential.proxies.comparison import Comparison, Visit
from tests.support.polling import TIMEOUT_S

LONG_TEXT: Final = b"a line that compresses well\n" * 200
ODD_TARGETS: Final = (
    "/a%2Fb/%7Euser/%E2%82%AC?x=%zz&y=a+b&&",
    "//double//slash/./and/../dots",
    "/semi;colon=1/a:b@c?",
    "/percent%25/space%20/question%3F/newline%0A",
    "/route/web",
    "/_rocinante/route/web",
    "/{http.request.host}/$uri?{env.HOME}",
    "/long?" + "q" * 7000,
)


def crash() -> None:
    raise ConnectionError


def check_methods_and_statuses(site: Comparison) -> None:
    for method in ("GET", "HEAD", "DELETE", "OPTIONS", "PROPFIND"):
        assert site.send("/page?a=1", method).request.method == method
    for method, body in (("POST", b"a=1"), ("POST", b""), ("PUT", bytes(range(256))), ("GET", b"{}")):
        assert site.send("/form", method, body=body).request.body == body
    for status in (204, 206, 304, 401, 404, 418, 500, 502, 503, 504):
        site.replies["/status"] = Reply(status, [("ETag", '"1"'), ("Retry-After", "5")])
        response = site.send("/status")
        assert (response.status, len(response.received)) == (status, 1)
    assert site.send("/old-client", version="HTTP/1.0").status == 200


def check_application_headers(site: Comparison) -> None:
    cookies = [("Set-Cookie", "theme=dark; Expires=Fri, 01 Jan 2100 00:00:00 GMT"), ("Set-Cookie", "cart=1; Path=/")]
    site.replies["/cookies"] = Reply(headers=[*cookies, ("Link", "</a>"), ("Link", "</b>"), ("Vary", "Cookie")])
    response = site.send("/cookies", headers=[("Cookie", "theme=light; cart=0")])
    assert {"theme": "dark", "cart": "1"}.items() <= response.cookies.items()
    assert response.request.header("Cookie").startswith("theme=light; cart=0")
    for caching in ("no-store", "private, max-age=60", "no-cache", "public, max-age=60", "s-maxage=60, max-age=5"):
        site.replies["/caching"] = Reply(headers=[("Cache-Control", caching)])
        assert caching.rpartition(" ")[2] in site.send("/caching").header("Cache-Control")


def check_odd_requests(site: Comparison) -> None:
    for target in ODD_TARGETS:
        assert unquote(site.send(target).request.target) == unquote(target)
    headers = [("X-Twice", "1"), ("X-Twice", "2"), ("X-Empty", ""), ("X_Underscore", "1"), ("X-Latin", "caf\xe9")]
    headers += [("X-Large", "x" * 20_000), ("Cookie", "large=" + "c" * 20_000), ("X-Template", "{env.HOME} $host")]
    request = site.send(headers=headers).request
    assert [request.header(name) for name in ("X-Twice", "X_Underscore", "X-Latin")] == ["1, 2", "1", "caf\xe9"]
    site.replies["/policy"] = Reply(headers=[("Content-Security-Policy", "p" * 20_000), ("X-Empty", "")])
    assert len(site.send("/policy").header("Content-Security-Policy")) == 20_000


def check_compression(site: Comparison) -> None:
    site.replies["/text"] = Reply(body=LONG_TEXT)
    site.replies["/packed"] = Reply(headers=[("Content-Encoding", "gzip")], body=gzip.compress(LONG_TEXT))
    for path in ("/text", "/packed"):
        response = site.send(path, headers=[("Accept-Encoding", "gzip")])
        assert (response.header("Content-Encoding"), response.body) == ("gzip", LONG_TEXT)
    assert site.send("/text").header("Content-Encoding") is None


def check_uploads(site: Comparison) -> None:
    """Requires a limit of 1 kB at /small, and of more than 3 MB at /large."""
    body = bytes(range(250)) * 12_000
    for is_chunked in (False, True):
        assert site.send("/large", "POST", body=body, is_chunked=is_chunked).request.body == body
        assert site.send("/small", "POST", body=body[:900], is_chunked=is_chunked).request.body == body[:900]
    assert site.send("/large", "PUT", [("Expect", "100-continue")], body=body[:5000]).request.body == body[:5000]


def check_timeout(site: Comparison, path: str) -> None:
    """Requires a short timeout for the response at `path`."""
    is_done = threading.Event()
    site.replies[path] = Reply(before=lambda: is_done.wait(2 * TIMEOUT_S))
    try:
        response = site.send(path, "POST", body=b"order", awaits_backend=True)
    finally:
        is_done.set()
    assert (response.status, len(response.received)) == (504, 1)


def check_websocket(site: Comparison) -> None:
    def talk(connection, response):
        greeting = response.fp.readline()
        connection.sendall(b"ping\n")
        return greeting + response.fp.readline()

    def echo(reader, writer):
        writer.write(b"hello\n")
        writer.write(reader.readline())

    upgrade = [("Upgrade", "websocket"), ("Connection", "Upgrade")]
    site.replies["/socket"] = Reply(101, [*upgrade, ("Sec-WebSocket-Accept", "abc")], stream=echo)
    response = site.send("/socket", headers=[*upgrade, ("Sec-WebSocket-Key", "def")], read_body=talk)
    assert (response.status, response.body) == (101, b"hello\nping\n")


def check_event_stream(site: Comparison, path: str, headers: list[tuple[str, str]]) -> None:
    """Checks that the client receives the first event before the backend sends the second."""
    has_arrived = threading.Semaphore(0)

    def publish(_reader, writer):
        writer.write(b"data: 1\n\n")
        if has_arrived.acquire(timeout=TIMEOUT_S / 2):
            writer.write(b"data: 2\n\n")

    def subscribe(_connection, response):
        first = response.read(9)
        has_arrived.release()
        return first + response.read()

    site.replies[path] = Reply(headers=[("Content-Type", "text/event-stream"), *headers], stream=publish)
    assert site.send(path, read_body=subscribe).body == b"data: 1\n\ndata: 2\n\n"


def check_two_services(site: Comparison) -> None:
    site.log_in("/shop/login")
    for path, service in 2 * (("/", site.variant.service), ("/shop/cart", "shop")):
        assert site.send(path).request.backend in site.lab.list_addresses(service)


def check_refused_backend(site: Comparison, request: ClientRequest) -> None:
    """Stops each client's backend in turn, and checks that the other one receives the request, once."""
    exchanges = []
    for visitor, by_service in ((site.native, site.lab.native_backends), (site.ours, site.lab.backends)):
        backends = by_service[site.variant.service]
        stopped = next((backend for backend in backends if backend.address in visitor.backends), backends[0])
        if visitor is site.ours and site.variant.visit is Visit.LEASE:
            visitor.renew_leases()
        stopped.stop()
        try:
            exchanges.append(visitor.send(request))
        finally:
            stopped.start()
        site.lab.agent.wait_status(down=[])
    site.assert_equal(*exchanges)
    assert (exchanges[1].status, exchanges[1].request.body) == (200, request.body or b"")
