"""Tests the affinity agent's cookies in Chromium, behind nginx and Caddy.

Chromium treats the local host as secure, so the sites have names under .test. It ignores ports when it selects cookies,
so two proxies with one name are one site."""

import secrets
import threading
from contextlib import contextmanager, suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.chrome.service import Service

from rocinante.agents.affinity import constants
from rocinante.client import Client
from rocinante.net.ca import create_ca, issue_certificate
from tests.integration.agents.affinity.generated import needs_proxies, start_generated
from tests.integration.agents.affinity.harness import Site, run_agent, send
from tests.support.browser import CHROMEDRIVER, CHROMIUM, CHROMIUM_OPTIONS, Browser
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S
from tests.support.ports import free_port
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver"), needs_proxies]
each_proxy = pytest.mark.parametrize("kind", ["nginx", "caddy"])
each_scheme = pytest.mark.parametrize("scheme", ["http", "https"])
HOST = "www.shop.test"
SUBMIT = "const form = document.forms[0]; form.action = arguments[0]; form.submit()"
FETCH_ALL = "return Promise.all(arguments[0].map(async (url) => (await fetch(url, {credentials: 'include'})).text()))"


class _Handler(BaseHTTPRequestHandler):
    """Responds with the backend's address, and with whether it knows the user. /NAME/login sets the cookie NAME."""

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        _, name, action = (self.path.partition("?")[0] + "//").split("/")[:3]
        headers = {"Content-Type": "text/html", "Cache-Control": "no-store"}
        if action == "login":
            self.server.logins.add(login := f"{name}={secrets.token_hex()}")
            uses_tls = self.headers["X-Forwarded-Proto"] == "https"
            headers["Set-Cookie"] = f"{login}; Path=/" + "; SameSite=None; Secure" * uses_tls
        elif action == "public":
            headers["Cache-Control"] = "public, max-age=3600"
        if action in ("login", "wait") and self.path.endswith("?together"):
            self.server.barrier.wait()
        cookies = {item for item in self.headers.get("Cookie", "").split("; ") if item.startswith(f"{name}=")}
        state = "known" if cookies & self.server.logins else "unknown"
        body = f'<link rel="icon" href="data:,"><p id="{name}">{self.server.address} {state}</p><form method="post">'
        headers |= {"Content-Length": len(body), "Access-Control-Allow-Credentials": "true"}
        self.send_response(200)
        for header in (headers | {"Access-Control-Allow-Origin": self.headers.get("Origin", "*")}).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body.encode())

    do_POST = do_GET

    def log_message(self, *_arguments):
        pass


@contextmanager
def serve_backend(barrier):
    with ThreadingHTTPServer(("127.0.0.1", port := free_port()), _Handler) as server:
        vars(server).update(logins=set(), barrier=barrier, address=f"127.0.0.1:{port}")
        thread = threading.Thread(target=server.serve_forever, args=(0.02,), name="test-app")
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


class User(Browser):
    def reset(self):
        self.run_cdp_command("Network.clearBrowserCookies")
        self.run_cdp_command("Network.clearBrowserCache")
        self.run_cdp_command("Network.setUserAgentOverride", userAgent=f"Mozilla/5.0 Chrome/140 {secrets.token_hex()}")

    @property
    def cookies(self):
        return {item["name"]: item for item in self.driver.execute_cdp_cmd("Network.getAllCookies", {})["cookies"]}

    def open(self, url, path):
        """Returns the backend, and whether it knows the user."""
        self.driver.get(url + path)
        return self.text(path.split("/")[1]).split()

    def log_in(self, url, name="sid"):
        backend, _ = self.open(url, f"/{name}/login")
        assert self.open(url, f"/{name}/") == [backend, "known"]
        return backend

    def post_from(self, other_site, url):
        """Unlike `get`, a form does not make the driver wait for the navigation, which aborts a running script."""

        def read_response():
            with suppress(WebDriverException):
                return self.text("sid")

        self.driver.get(f"{other_site}/form")
        with suppress(WebDriverException):
            self.run_script(SUBMIT, f"{url}/sid/")
        return self.wait_until(read_response, "the response to the POST").split()

    def change_cookie(self, name, **changes):
        cookie = self.cookies[name]
        fields = {key: cookie[key] for key in ("name", "value", "domain", "path", "secure", "httpOnly")}
        self.driver.execute_cdp_cmd("Network.setCookie", fields | changes)

    def end_lease(self):
        self.driver.execute_cdp_cmd("Network.deleteCookies", {"name": "rocinante_lease", "domain": HOST})


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    options = webdriver.ChromeOptions()
    options.binary_location = str(CHROMIUM)
    local = "--host-resolver-rules=MAP *.test 127.0.0.1", "--no-proxy-server", "--ignore-certificate-errors"
    for option in (*CHROMIUM_OPTIONS, *local, f"--user-data-dir={tmp_path_factory.mktemp('chromium')}"):
        options.add_argument(option)
    with webdriver.Chrome(options=options, service=Service(str(CHROMEDRIVER))) as driver:
        yield driver


@pytest.fixture
def user(driver):
    user = User(driver, "")
    user.reset()
    return user


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """Two services with the cookie `route`, whose proxies start on first use."""
    directory = tmp_path_factory.mktemp("site")
    create_ca(directory, "test")
    issue_certificate(directory, "site", [HOST])
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster, Site(directory) as site:
        cluster.start()
        cluster.wait_leader()
        barrier = threading.Barrier(4, timeout=TIMEOUT_S)
        backends = [site.enter_context(serve_backend(barrier)) for _ in range(3)]
        service = {"cookie": "route", "issued": True, "check": False, "backends": [item.address for item in backends]}
        client = site.enter_context(Client(cluster.endpoints()))
        port = site.enter_context(run_agent(client, directory, {"web": service, "shop": service}))
        agent = SimpleNamespace(directory=directory, port=port)

        @cache
        def get_url(kind, scheme, name="web"):
            tls = directory / "site" if scheme == "https" else None
            return f"{scheme}://{HOST}:{start_generated(site, kind, agent, name, tls=tls).port}"

        yield SimpleNamespace(
            site=site,
            agent=agent,
            get_url=get_url,
            other_site=f"http://login.test:{backends[0].server_port}",
            static_host=f"http://static.shop.test:{backends[0].server_port}",
        )


@each_proxy
@each_scheme
def test_cross_site_post_keeps_the_login(world, user, kind, scheme):
    url = world.get_url(kind, scheme)
    backend = user.log_in(url)
    key = user.cookies["route"]["value"]
    assert user.post_from(world.other_site, url) == [backend, "known"]
    user.change_cookie("route", sameSite="Lax")
    user.post_from(world.other_site, url)
    assert user.cookies["route"]["value"] == key
    user.end_lease()
    assert user.open(url, "/sid/") == [backend, "known"]
    assert user.post_from(world.other_site, url) == [backend, "known"]


@each_proxy
def test_cross_site_post_without_tls_arrives_when_the_cookie_is_too_old(world, user, kind, monkeypatch):
    monkeypatch.setattr(constants, "SPARE_RENEWAL_S", 0)
    url = world.get_url(kind, "http")
    backend = user.log_in(url)
    user.change_cookie("route", sameSite="Lax")  # as Chromium treats it after two minutes
    assert user.post_from(world.other_site, url) == [backend, "known"]
    assert user.cookies["route-web~spare"]["value"].startswith(user.cookies["route"]["value"])


@each_proxy
def test_two_services_and_a_foreign_cookie_share_a_name(world, user, kind):
    user.driver.execute_cdp_cmd("Network.setCookie", {"name": "route", "value": "foreign", "domain": ".shop.test"})
    urls = {"sid": world.get_url(kind, "http"), "cart": world.get_url(kind, "http", "shop")}
    backends = {name: user.log_in(url, name) for name, url in urls.items()}
    for name, url in urls.items():
        assert user.open(url, f"/{name}/") == [backends[name], "known"]
    assert "route=foreign" in user.run_script("return document.cookie")


@each_proxy
def test_shared_cache_gives_no_cookie_to_a_second_user(world, user, kind):
    directory, port = world.site.allocate()
    origin = world.get_url(kind, "http").replace(HOST, "127.0.0.1")
    config = f"""
        proxy_cache_path {directory}/cache keys_zone=pages:1m;
        server {{
            listen 127.0.0.1:{port};
            proxy_cache pages;
            proxy_ignore_headers Set-Cookie;
            proxy_set_header Host $http_host;
            add_header X-Cache $upstream_cache_status;
            location / {{ proxy_pass {origin}; }}
        }}"""
    world.site.start_nginx(directory, port, http=config)
    url = f"http://{HOST}:{port}"
    keys = set()
    for _ in range(2):
        user.reset()
        user.open(url, "/sid/public")
        backend = user.log_in(url)
        keys.add(user.cookies["route"]["value"])
        user.run_cdp_command("Network.clearBrowserCache")
        user.open(url, "/sid/public")
        assert user.open(url, "/sid/") == [backend, "known"]
    assert len(keys) == 2
    cached = send(port, "/sid/public")
    assert cached.headers["X-Cache"] == "HIT"
    assert "Set-Cookie" not in cached.headers


@each_proxy
@each_scheme
def test_parallel_first_requests_reach_one_backend(world, user, kind, scheme, monkeypatch):
    monkeypatch.setattr(constants, "FIRST_GROUP_S", TIMEOUT_S)
    url = world.get_url(kind, scheme)
    # A page with another scheme would be another site.
    user.driver.get(f"{world.static_host if scheme == 'http' else url}/page")
    user.reset()
    paths = ["/sid/login", "/a/wait", "/b/wait", "/c/wait"]
    pages = user.run_script(FETCH_ALL, [f"{url}{path}?together" for path in paths])
    backend, state = user.open(url, "/sid/")
    assert state == "known"
    assert all(backend in page for page in pages)


@each_proxy
def test_moved_session_stays_after_its_record_expires(world, user, kind):
    def call_agent(operation, key):
        headers = {"X-Affinity-Key": key, "X-Affinity-Backend": first}
        assert send(world.agent.port, f"/{operation}/web", headers, "POST").status == 200
        user.end_lease()

    url = world.get_url(kind, "https")
    first = user.log_in(url)
    call_agent("move", old_key := user.cookies["route"]["value"])
    second = user.log_in(url)
    assert second != first
    for key in (old_key, user.cookies["route"]["value"]):
        call_agent("release", key)
    assert user.open(url, "/sid/") == [second, "known"]
