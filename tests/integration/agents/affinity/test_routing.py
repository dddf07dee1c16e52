"""Tests cookies, HTTP health checks and host names, with an agent in the test's process."""

import socket

import pytest

from rocinante.agents.affinity import constants, cookies
from rocinante.agents.affinity.cookies import RouteCookie
from rocinante.flows import Backend
from rocinante.flows.session import listing_flow
from tests.integration.agents.affinity.harness import run_agent, send, web_service
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow


def route(port, cookie=""):
    """Returns the backend, and the new cookie without its attributes."""
    headers = send(port, "/route/web", {"Cookie": cookie}).headers
    return headers["X-Affinity-Backend"], headers.get("X-Affinity-Cookie", "").partition(";")[0]


def list_choices(port):
    return {route(port)[0] for _ in range(40)}


def test_issued_cookie_is_stored_only_when_it_returns(site, client, tmp_path, monkeypatch):
    first, second, private = site.start_apps(3)
    with run_agent(client, tmp_path, web_service([first], issued=True, cookieAttributes="Path=/a; Max-Age=9")) as port:
        cookie, *others = (route(port)[1] for _ in range(50))
        assert cookie not in others
        assert send(port, "/route/web").headers["X-Affinity-Cookie"].endswith("; Path=/a; Max-Age=9")
        with monkeypatch.context() as patch:
            patch.setattr(cookies, "time", type("Clock", (), {"time": lambda: 1}))
            expired = route(port)[1]
    with run_agent(client, tmp_path, web_service([second], issued=True)) as port:
        edited = RouteCookie.decode(route(port)[1][4:].encode())
        edited = edited._replace(listing_hash=listing_flow("web", Backend("127.0.0.1", first.port)).source)
        foreign = RouteCookie.issue("web", Backend("127.0.0.1", private.port))
        for invalid in ("x", "x" * 60, "x" * 5000, edited.encode(), foreign.encode()):
            backend, replacement = route(port, f"sid={invalid}")
            assert (backend, len(replacement)) == (second.address, 64)
        flows = len(list(client.flows.list()))
        assert flows <= 2, "only the listings are stored"
        assert route(port, cookie) == (first.address, "")
        backend, reissued = route(port, expired)
        assert backend == second.address
        assert len(list(client.flows.list())) == flows + 2
        assert route(port, reissued) == (second.address, "")


def test_crawler_neither_fills_the_table_nor_breaks_learned_logins(site, client, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "FIRST_VISITS_PER_TTL", 10)

    def visit(cookie, issued):
        backend, route_cookie = route(port, cookie)
        headers = {"Cookie": cookie, "X-Affinity-Backend": backend, "X-Affinity-Issued": issued}
        assert send(port, "/observe/web", headers).status == 200
        return backend, route_cookie

    with run_agent(client, tmp_path, web_service(site.start_apps(3), learned=True)) as port:
        flows = client.flows.count().flows
        assert visit("sid=echoed", "sid=echoed")[1] == ""
        assert client.flows.count().flows == flows
        for number in range(100):
            visit("sid=stale" * (number % 2), f"sid=crawler{number}")
        assert client.flows.count().flows - flows in (10, 11)
        for number in range(20):
            backend, route_cookie = visit("", f"sid=form{number}")
            assert visit(f"sid=form{number}; {route_cookie}", f"sid=login{number}") == (backend, "")
            assert route(port, f"sid=login{number}") == (backend, "")


def test_nginx_fast_path_agrees_with_the_parser(site, client, tmp_path):
    with run_agent(client, tmp_path, web_service(site.start_apps(3))) as port:
        for cookie in (f"xsid=1; sid= {number} ;sid=2" for number in range(20)):
            expected = route(port, cookie)[0]
            with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
                head = f"GET /route/web HTTP/1.1\r\nHost: agent\r\nX-Forwarded-Proto: http\r\ncookie: {cookie}\r\n\r\n"
                connection.sendall(head.encode())
                response = connection.recv(1000).decode()
            assert response == f"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Affinity-Backend: {expected}\r\n\r\n"


@pytest.mark.parametrize("cause", ["status 204", "no response within 1 s"])
def test_backend_that_fails_its_http_check_gets_no_new_sessions(site, client, tmp_path, caplog, cause):
    broken, healthy = apps = site.start_apps(2)
    healthy.status = 402
    for app in apps:
        app.may_continue.set()
    check = {"path": "/poll", "status": [200, "401-403"], "interval": "100ms", "timeout": "1s", "fall": 2}
    with run_agent(client, tmp_path, web_service(apps, check=check)) as port:
        send(port, "/learn/web", {"X-Affinity-Key": "ann", "X-Affinity-Backend": broken.address}, "POST")
        if cause == "status 204":
            broken.status = 204
        else:
            broken.may_continue.clear()
        wait_until(lambda: list_choices(port) == {healthy.address}, poll_s=0.05)
        wait_until(lambda: any(item.holds_sessions for item in client.backends.list("web")[0].backends))
        assert cause in caplog.text
        assert route(port, "sid=ann")[0] == broken.address
        broken.status = 200
        broken.may_continue.set()
        wait_until(lambda: len(list_choices(port)) == 2)


def test_host_name_follows_dns_and_keeps_addresses_after_failure(client, tmp_path, monkeypatch, caplog):
    addresses = []
    system_lookup = socket.getaddrinfo

    def look_up(host, *arguments, **options):
        if host != "app.test":
            return system_lookup(host, *arguments, **options)
        if not addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "server failure")
        return [((address, 0),) for address in addresses]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr("rocinante.backends.constants.RESOLVE_INTERVAL_S", 0.1)
    monkeypatch.setattr("rocinante.backends.constants.DNS_ABSENCE_S", 0.5)
    services = web_service([], backends=["App.test:1"], check=False)
    with run_agent(client, tmp_path, services) as port:
        assert send(port, "/route/web").status == 503
        assert "cannot resolve app.test: server failure" in send(port, "/ready").text
        addresses[:] = ["127.0.0.2"]
        wait_until(lambda: route(port, "sid=ann")[0] == "127.0.0.2:1")
        addresses[:] = ["127.0.0.3", "::1"]
        expected = {"127.0.0.3:1", "[::1]:1"}
        wait_until(lambda: route(port, "sid=ann")[0] in expected, poll_s=0.1)
        addresses.clear()
        wait_until(lambda: "keeps its 2 known addresses" in caplog.text)
        assert list_choices(port) == expected
    with run_agent(client, tmp_path, services) as port:
        assert list_choices(port) == expected


def test_agent_logs_cookie_warnings(site, client, tmp_path, caplog):
    services = web_service(site.start_apps(1), issued=True, cookieAttributes="Path=/; SameSite=None")
    with run_agent(client, tmp_path, services):
        assert caplog.text.count("services.web.cookieAttributes: browsers reject SameSite=None") == 1
