"""Tests the leases of real nginx sites.

A real lease can end while a test stalls. Most tests therefore sign one that lasts for an hour, and that names another
backend than the session's, so that the response shows whether nginx has used it."""

import base64
import hashlib
import re
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from rocinante.agents.services.leases import sign_lease
from rocinante.backends.records import parse_backend_address
from rocinante.client import Client
from tests.integration.agents.affinity.apps.echo import App
from tests.integration.agents.affinity.generated import PATIENT_S, find_current, generate
from tests.integration.agents.affinity.harness import Proxy, Response, Site, run_agent, send
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("nginx")]

COOKIES = {"web": "route", "shop": "__Host-shop"}
SITE = """
server {
    listen 127.0.0.1:PORT;
    proxy_http_version 1.1;
    proxy_set_header Host $http_host;
    proxy_set_header Connection $rocinante_connection;
    proxy_set_header X-Forwarded-Proto $http_x_forwarded_proto;
    location / { proxy_pass http://$rocinante_web; }
    location /shop { proxy_pass http://$rocinante_shop; }
    location /plain { proxy_pass http://rocinante_web; }
    location /hostless { proxy_set_header Connection ""; proxy_pass http://$rocinante_web; }
    location ~ ^/capture/(\\w+) { proxy_pass http://$rocinante_web/to/$1; }
    location /empty { proxy_pass http://$rocinante_web/to/$1$5$9; }
    location /empty-shop { proxy_pass http://$rocinante_shop/to/$1$5$9; }
    location /guarded {
        auth_request /shop;
        auth_request_set $guard $upstream_http_x_served_by;
        add_header X-Guard $guard;
        proxy_pass http://$rocinante_web;
    }
    location /signed {
        secure_link $arg_md5;
        secure_link_md5 "secret";
        if ($secure_link = "") { return 403; }
        proxy_pass http://$rocinante_web;
    }
    location /own-md5 { secure_link_md5 "secret"; proxy_pass http://$rocinante_web; }
    location /redirected {
        proxy_intercept_errors on;
        error_page 404 = /signed;
        proxy_pass http://$rocinante_web;
    }
}
"""
SITE_SIGNATURE = base64.urlsafe_b64encode(hashlib.md5(b"secret").digest()).decode().rstrip("=")


class Setup(NamedTuple):
    site: Site
    apps: dict[str, list[App]]
    dead: str
    """A backend of `web` that refuses connections."""
    services: Path
    port: int

    def generate(self, *options: str) -> str:
        return generate(self.services, "nginx", f"--agent=127.0.0.1:{self.port}", *options, wait_s=PATIENT_S)


class Session(NamedTuple):
    """A stored session, for which the agent has granted a lease."""

    proxy: Proxy
    service: str
    route: str
    home: App
    other: App
    key: bytes
    granted: str

    def sign(self, backend: str = "", **changes) -> str:
        terms = {
            "key": self.key,
            "service": self.service,
            "backend": parse_backend_address(backend or self.other.address),
            "end_s": int(time.time()) + 3600,
            "route_cookie": self.route.encode(),
        }
        return sign_lease(**terms | changes)

    def open(self, path: str = "/", lease: str = "", headers=None, cookies: str = "", **options) -> Response:
        cookies += f"{COOKIES[self.service]}={self.route}" + f"; rocinante_lease={lease}" * bool(lease)
        return send(self.proxy.port, path, {"Cookie": cookies, **(headers or {})}, **options)

    def uses(self, lease: str, path: str = "/", **options) -> bool:
        served_by = self.open(path, lease, **options).headers["X-Served-By"]
        assert served_by in (self.home.address, self.other.address)
        return served_by == self.other.address


def find_lease(response: Response) -> str:
    lines = [line for line in response.headers.get_all("Set-Cookie", []) if line.startswith("rocinante_lease=")]
    return lines[0].partition("=")[2] if lines else ""


@pytest.fixture(scope="module")
def agent(cluster, tmp_path_factory) -> Iterator[Setup]:
    directory = tmp_path_factory.mktemp("leases")
    with Site(directory) as site, Client(cluster.endpoints()) as client:
        apps = {name: site.start_apps(2) for name in COOKIES}
        services = {
            name: {"cookie": cookie, "issued": True, "backends": [app.address for app in apps[name]]}
            for name, cookie in COOKIES.items()
        }
        services["web"]["backends"].append(dead := f"127.0.0.1:{free_port()}")
        with run_agent(client, directory, services) as port:
            yield Setup(site, apps, dead, directory / "services.yaml", port)


def start_site(agent, program: str) -> tuple[Proxy, bytes]:
    site = agent.site
    directory, port = site.allocate()
    generated = agent.generate(f"--relay=127.0.0.1:{free_port()}")
    key = re.findall(r"(\w+)\$hostname", generated)[0] + socket.gethostname().lower()
    generated = f"variables_hash_bucket_size 128; {generated}"  # as the manual advises for several services
    proxy = site.start_nginx(directory, port, http=generated + SITE.replace("PORT", str(port)), program=program)
    return proxy, key.encode()


def log_in(agent, proxy: Proxy, key: bytes, service: str) -> Session:
    path = "/shop" if service == "shop" else "/"
    first = send(proxy.port, path)
    assert not find_lease(first)
    route = first.headers["Set-Cookie"].partition(";")[0].partition("=")[2]
    home, other = sorted(agent.apps[service], key=lambda app: app.address != first.headers["X-Served-By"])
    session = Session(proxy, service, route, home, other, key, "")
    wait_until(lambda: find_lease(session.open(path)), proxy.process.log.read_text)
    return session._replace(granted=find_lease(session.open(path)))


@pytest.fixture(scope="module", params=["nginx", "current-nginx"])
def sessions(request, agent) -> dict[str, Session]:
    proxy, key = start_site(agent, "nginx" if request.param == "nginx" else find_current("nginx"))
    assert "[warn]" not in proxy.process.log.read_text()
    return {service: log_in(agent, proxy, key, service) for service in COOKIES}


@pytest.fixture
def web(sessions) -> Iterator[Session]:
    yield (session := sessions["web"])
    for app in (session.home, session.other):
        app.status = 200
        app.extra_headers = []


def test_agent_grants_short_lease_for_the_backend_of_the_session(web) -> None:
    response = web.open()
    value, *attributes = find_lease(response).split("; ")
    end_s = int(value.split(".")[2]) + 1
    assert value == web.sign(web.home.address, end_s=end_s)
    assert end_s <= time.time() + 5
    assert attributes == ["Path=/", "Max-Age=5", "HttpOnly"]
    assert response.headers.get_all("Cache-Control") == ["private"]
    assert find_lease(web.open(headers={"X-Forwarded-Proto": "https"})).endswith("; SameSite=None; Secure")


def test_response_with_a_spare_cookie_also_gets_a_lease(web) -> None:
    chromium = {"User-Agent": "Mozilla/5.0 Chrome/140.0"}
    route = send(web.proxy.port, "/", chromium).headers["Set-Cookie"].partition(";")[0].partition("=")[2]
    session = web._replace(route=route)
    wait_until(lambda: find_lease(session.open(headers=chromium)), web.proxy.process.log.read_text)
    response = session.open(headers=chromium, cookies=f"route-web~spare={route}.1; ")
    names = sorted(line.partition("=")[0] for line in response.headers.get_all("Set-Cookie"))
    assert names == ["rocinante_lease", "route-web~spare"]
    assert response.headers.get_all("Cache-Control") == ["private"]


def test_valid_lease_skips_the_router(web, sessions) -> None:
    assert web.uses(web.sign())
    assert "Set-Cookie" not in web.open("/", web.sign()).headers
    assert sessions["shop"].uses(sessions["shop"].sign(), "/shop", cookies="x__Host-shop=1; ")


def test_invalid_lease_is_ignored_and_replaced(web) -> None:
    service, tag, end, signature = web.sign().split(".")
    home_signature = web.sign(web.home.address, end_s=int(end) + 1).split(".")[3]
    for lease in (
        web.sign(end_s=int(time.time()) - 1),
        web.sign(route_cookie=b"x" * 60),
        web.sign(key=web.key + b"-another-host"),
        f"{service}.{tag}.{int(end) + 1}.{signature}",
        f"{service}.{tag}.{end}.{home_signature}",
        f"{service}.{tag}.{end}.",
        "x",
    ):
        assert not web.uses(lease), lease
        assert find_lease(web.open("/", lease)), lease


def test_client_cannot_supply_the_key(web, agent) -> None:
    headers = {"X-Affinity-Lease-Key": "0" * 32}
    assert find_lease(web.open(headers=headers)).split(".")[:2] == web.granted.split(".")[:2]
    assert not find_lease(web.open("/plain", headers=headers))
    forwarded = headers | {"Cookie": f"route={web.route}", "Accept-Encoding": "gzip"}
    fingerprint = re.findall(r"X-Affinity-Config (\w+)", agent.generate("--service=web"))[0]
    for closing in ({}, {"Connection": "close"}):  # the fast path, and the general one
        reply = send(agent.port, f"/route/web?config={fingerprint}", forwarded | closing)
        assert reply.headers["X-Affinity-Backend"] == web.home.address
        assert "X-Affinity-Lease" not in reply.headers


def test_only_plain_reads_use_a_lease(web) -> None:
    assert not web.uses(web.sign(), method="POST", body="a")
    assert not web.uses(web.sign(), method="DELETE")
    assert not web.uses(web.sign(), body="a")
    assert not web.uses(web.sign(), headers={"Upgrade": "websocket"})
    assert not web.uses(web.sign(), "/plain")


def test_refused_connection_is_retried_through_the_router(web, agent) -> None:
    response = web.open("/", web.sign(agent.dead))
    assert response.status == 200
    assert response.headers["X-Served-By"] == web.home.address
    assert find_lease(response)


def test_lease_of_one_service_does_not_route_another(web, sessions) -> None:
    shop = sessions["shop"]
    cookies = f"__Host-shop={shop.route}; "
    assert not web.uses(shop.sign(), cookies=cookies)
    for lease, web_app, shop_app in ((web.sign(), web.other, shop.home), (shop.sign(), web.home, shop.other)):
        headers = web.open("/guarded", lease, cookies=cookies).headers
        assert headers["X-Served-By"] == web_app.address
        assert headers["X-Guard"] == shop_app.address


def test_site_keeps_its_captures(web, sessions) -> None:
    assert web.open("/capture/abc", web.sign()).text == "GET /to/abc 0"
    for session, path in ((web, "/empty"), (sessions["shop"], "/empty-shop")):
        assert session.uses(session.sign(), path)
        assert session.open(path, session.sign()).text == "GET /to/ 0"


def test_link_of_the_site_does_not_validate_a_lease(web) -> None:
    forged = f"{web.sign().rpartition('.')[0]}.{SITE_SIGNATURE}"
    assert not web.uses(forged, f"/signed?md5={SITE_SIGNATURE}")
    assert not web.uses(forged, "/own-md5")


def test_lease_does_not_validate_a_link_of_the_site(web) -> None:
    assert web.open("/signed", web.sign()).status == 403
    web.other.status = 404
    assert web.open("/redirected", web.sign()).status == 403


def test_site_without_host_header_gets_one_name_and_no_lease(web) -> None:
    for response in (web.open("/hostless"), web.open("/hostless", method="POST", body="a")):
        assert response.headers["X-Host"] == "rocinante_web"
        assert not find_lease(response)


def test_response_for_caches_gets_no_lease(web) -> None:
    date = "Fri, 01 Jan 2100 00:00:00 GMT"
    for status, headers, gets_lease in (
        (200, {"ETag": '"a"'}, True),
        (200, {"Cache-Control": "no-store"}, True),
        (200, {"Cache-Control": "no-cache", "Last-Modified": date}, True),
        (200, {"Cache-Control": "max-age=0, must-revalidate"}, True),
        (304, {"Cache-Control": "private, max-age=60"}, True),
        (304, {}, False),
        (200, {"Last-Modified": date}, False),
        (200, {"Expires": date}, False),
        (200, {"Cache-Control": "max-age=60"}, False),
        (200, {"Cache-Control": "public, no-cache"}, False),
        (200, {"Cache-Control": "max-age=0, s-maxage=60"}, False),
        (200, {"Cache-Control": 'private="X-User", max-age=60'}, False),
        (200, {"Cache-Control": "private", "CDN-Cache-Control": "max-age=60"}, False),
        (200, {"X-Accel-Expires": "60"}, False),
    ):
        web.home.status = status
        web.home.extra_headers = list(headers.items())
        response = web.open()
        assert bool(find_lease(response)) == gets_lease, headers
        own = [value for name, value in headers.items() if name == "Cache-Control"]
        assert response.headers.get_all("Cache-Control", []) == own + ["private"] * gets_lease, headers


def test_backend_that_the_file_lacks_gets_no_lease(agent) -> None:
    older = agent.site.allocate()[0] / "services.yaml"
    text = agent.services.read_text()
    for app in agent.apps["web"]:
        text = text.replace(app.address, f"127.0.0.1:{free_port()}")
    older.write_text(text)
    proxy, _ = start_site(agent._replace(services=older), "nginx")
    cookie = {"Cookie": send(proxy.port).headers["Set-Cookie"].partition(";")[0]}
    for _ in range(3):
        response = send(proxy.port, "/", cookie)
        assert response.status == 200
        assert "Set-Cookie" not in response.headers


def test_file_without_leases_needs_no_module_and_has_no_key(agent) -> None:
    text = agent.generate("--no-leases")
    assert "secure_link" not in text
    assert "hostname" not in text
