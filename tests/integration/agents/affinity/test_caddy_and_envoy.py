"""Tests what is particular to the configurations of Caddy and Envoy."""

import asyncio
import gzip
import http.client
import socket
from contextlib import closing
from unittest.mock import patch

import pytest

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.server import AffinityHttpHandler
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.services.constants import SERVICES_MAX
from rocinante.cli.main import run
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import (
    PATIENT_S,
    find_current,
    generate,
    load_envoy_site,
    needs_proxies,
    start_generated,
)
from tests.integration.agents.affinity.harness import Agent, load_recipe, run_agent, send, web_service
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port

pytestmark = [pytest.mark.slow, needs_proxies]
RARE_CHECKS = {"interval": "1h", "timeout": "30s"}
ERROR_PAGE = (500, "Please try again later.")
each_caddy = pytest.mark.parametrize("kind", ["caddy", "current-caddy"])


def start_agent_with_spare(site, client, *, is_managed=False, **options):
    """Returns an agent that sends all new sessions to the first backend while that runs, and both backends."""
    first, spare = site.start_apps(2)
    backends = [first.address, {"address": spare.address, "draining": True}]
    services = web_service([], backends=backends, check=RARE_CHECKS, **options)
    return site.start_agent(client.endpoints, services, is_managed=is_managed), first, spare


def start_caddy(site, kind, agent, text, *options):
    """Starts a variant of the manual's Caddyfile, and returns its port."""
    directory, port = site.allocate()
    arguments = ["caddy", f"--agent=127.0.0.1:{agent.port}", *options]
    (directory / "rocinante.caddy").write_text(
        generate(agent.directory / "services.yaml", *arguments, wait_s=PATIENT_S)
    )
    text = text.replace("/etc/caddy", str(directory)).replace("www.example.com", f"http://:{port}")
    return site.start_caddy(directory, port, text, "caddy" if kind == "caddy" else find_current("caddy")).port


def load_own_block(routes="", settings=""):
    text = load_recipe("Caddyfile.settings").replace("encode gzip", routes)
    return text.replace("header_up X-Real-IP {remote_host}", settings)


@each_caddy
def test_caddy_retries_with_the_routes_and_settings_of_the_site(site, client, kind):
    agent, first, spare = start_agent_with_spare(site, client, issued=True)
    settings = "header_up Host inner\nheader_down X-Down yes\nfail_duration 1h\nlb_try_duration 1h"
    port = start_caddy(site, kind, agent, load_own_block("encode gzip {\nminimum_length 1\n}", settings))
    spare.extra_headers = [("Content-Type", "text/plain")]
    user = Browser()
    assert user.open(port, "/app/crash")[:2] == ERROR_PAGE
    for _ in range(2):
        assert user.open(port, "/app/").headers["X-Served-By"] == first.address
    assert first.paths == ["/crash", "/", "/"]

    first.stop()
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", "/app/a?b=%26", "x" * 10, user.headers | {"Accept-Encoding": "gzip"})
        response = connection.getresponse()
        assert gzip.decompress(response.read()) == b"POST /a?b=%26 10"
    assert [response.headers[name] for name in ("X-Served-By", "X-Host", "X-Down")] == [spare.address, "inner", "yes"]
    spare.stop()
    assert user.open(port, "/app/")[:2] == ERROR_PAGE


@each_caddy
def test_caddy_passes_small_bodies_and_repeats_no_received_request(site, client, kind):
    app, login = site.start_apps(2)
    agent = site.start_agent(client.endpoints, web_service([app], issued=True))
    routes = f"forward_auth /private {login.address} {{\nuri /\n}}\nrequest_body /app/limited {{\nmax_size 100\n}}"
    settings = f"@missing status 404\nhandle_response @missing {{\nreverse_proxy 127.0.0.1:{free_port()}\n}}"
    port = start_caddy(site, kind, agent, load_own_block(routes, settings))
    for path in ("/private", "/limited"):
        assert send(port, f"/app{path}", {}, "POST", "\xff" * 100).text == f"POST {path} 100"
    assert send(port, "/app/limited", {}, "POST", "x" * 101)[:2] == ERROR_PAGE
    app.status = 404
    assert send(port, "/app/missing")[:2] == ERROR_PAGE
    assert app.paths == ["/private", "/limited", "/missing"]


@each_caddy
def test_caddy_keeps_services_apart_and_falls_back_with_own_settings(site, client, kind):
    apps = dict(zip(("web", "a.b-c"), site.start_apps(2), strict=True))
    agent = site.start_agent(
        client.endpoints,
        {name: {"cookie": name, "issued": True, "backends": [app.address]} for name, app in apps.items()},
    )
    routes = "".join(
        f"import rocinante_{name}:choose\n"
        f"reverse_proxy /{name} {{\nheader_up Host {name}\nimport rocinante_{name}:backend\n}}\n"
        for name in apps
    )
    routes = f"@services path /web /a.b-c\nhandle @services {{\n{routes}}}"
    text = load_own_block(routes).replace("web:recover", "web:recover\nimport rocinante_a.b-c:recover")
    port = start_caddy(site, kind, agent, text)
    for name, app in apps.items():
        headers = send(port, f"/{name}").headers
        assert (headers["X-Served-By"], headers["X-Host"]) == (app.address, name)
    assert send(port, "/app/", {"Cookie": "x" * 65_536})[:2] == ERROR_PAGE
    agent.kill()
    assert send(port, "/app/a").text == "GET /a 0"


def test_caddy_serves_its_own_routes_without_the_agent_of_a_learned_service(site, client):
    agent = site.start_agent(client.endpoints, web_service(site.start_apps(1), learned=True))
    text = load_own_block("file_server\nroot * /etc/caddy").replace("reverse_proxy {", "reverse_proxy /api {")
    port = start_caddy(site, "current-caddy", agent, text)
    agent.kill()
    assert send(port, "/log").status == 200
    assert send(port, "/api")[:2] == ERROR_PAGE


def test_caddy_learns_from_the_response_handler_of_the_site(site, client):
    (app,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([app], learned=True))
    settings = "header_down X-Down yes\n@ok status 200\nhandle_response @ok {\nimport rocinante_web:copy_response\n}"
    port = start_caddy(site, "current-caddy", agent, load_own_block(settings=settings))
    for app.status in (200, 201):
        user = Browser()
        response = user.open(port, "/app/login")
        assert (response.status, response.headers["X-Down"]) == (app.status, "yes")
        assert agent.call("lookup", user.cookies["sid"]).text == f"{app.address}\n"


@pytest.mark.parametrize("kind", ["caddy", "current-caddy", "envoy"])
def test_response_with_the_cookie_is_private(site, client, kind):
    (app,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([app], issued=True))
    port = start_generated(site, kind, agent).port
    cases = {
        (): "private",
        ("Public, max-age=60", "s-maxage=600"): "private, max-age=60",
        ('private="a, b", no-store, no-cache',): "private, no-store, no-cache",
    }
    for values, expected in cases.items():
        app.extra_headers = [("CDN-Cache-Control", "max-age=60"), *(("Cache-Control", value) for value in values)]
        user = Browser()
        headers = user.open(port).headers
        assert (headers.get_all("Cache-Control"), headers["CDN-Cache-Control"]) == ([expected], None)
        assert user.cookies
        headers = user.open(port).headers
        assert ",".join(headers.get_all("Cache-Control", [])) == ",".join(values)
        assert headers["CDN-Cache-Control"] == "max-age=60"
    assert "Set-Cookie" in send(port, "/", {"Expect": "100-continue"}, "POST", "x" * 100_000).headers


def test_known_session_takes_the_fast_path_from_every_proxy(site, client, tmp_path):
    (app,) = site.start_apps(1)
    general_path = patch.object(
        AffinityHttpHandler, "handle_request", autospec=True, side_effect=AffinityHttpHandler.handle_request
    )
    with general_path as handler, run_agent(client, tmp_path, web_service([app], issued=True)) as agent_port:
        for kind in ("nginx", "caddy", "current-caddy", "envoy"):
            port = start_generated(site, kind, Agent(tmp_path, agent_port, "agent", [])).port
            user = Browser()
            for _ in range(2):
                user.open(port)
            assert handler.called
            handler.reset_mock()
            assert send(port, "/?a=b", user.headers | {"User-Agent": "test", "X-Affinity-Config": "0"}).status == 200
            assert not handler.called, kind


@each_caddy
def test_caddy_with_keepalive_reuses_connections_except_for_websockets(site, client, kind):
    (app,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([app], check=False, issued=True))
    port = start_generated(site, kind, agent, options=["--keepalive"]).port

    def reuses_connection():
        send(port)
        connections = set(app.connections)
        send(port)
        return connections and connections == app.connections

    wait_until(reuses_connection)
    pooled = set(app.connections)
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        connection.sendall(b"GET /socket HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")
        assert b" 101 " in connection.recv(1000)
        assert app.connections - pooled


@pytest.mark.parametrize(("kind", "status"), [("caddy", 502), ("envoy", 503)])
def test_fallback_does_not_override_the_agent(site, client, tmp_path, kind, status):
    (other,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([], backends=[f"127.0.0.1:{free_port()}"], issued=True))
    site_files = Agent(tmp_path, agent.port, "agent", [])
    site_files.write_services(web_service([other], issued=True))
    port = start_generated(site, kind, site_files).port
    assert send(port, "/", {"Transfer-Encoding": "chunked"}, "POST", "0\r\n\r\n").status == status
    assert other.paths == []


@pytest.mark.parametrize("has_routes", [False, True])
def test_envoy_hashes_a_known_key_like_the_absent_agent(site, client, tmp_path, has_routes):
    apps = site.start_apps(3)
    weighted = [{"address": app.address, "weight": weight} for weight, app in enumerate(apps, 1)]
    weighted[0]["address"] = f"[::ffff:127.0.0.1]:{apps[0].port}"
    services = {"web": {"header": "X-Tenant", "backends": weighted}}
    routes = [f"--routes-dir={tmp_path}"] * has_routes
    agent = site.start_agent(client.endpoints, services, *routes)
    port = start_generated(site, "envoy", agent, options=routes).port
    keys = ["k" * size for size in (*range(1, 70), 4096, 4097)]

    def list_backends():
        return {key: send(port, "/", {"X-Tenant": key}).headers["X-Served-By"] for key in keys}

    backends = list_backends()
    assert set(backends.values()) == {app.address for app in apps}
    if has_routes:
        wait_until((tmp_path / "web" / "new-0").exists)
    agent.kill()
    assert list_backends() == backends
    apps[1].stop()
    moved = list_backends()
    assert {backends[key] for key in keys if moved[key] != backends[key]} == {apps[1].address}
    agent.start()
    assert list_backends() == moved


def wait_for_lease(agent, user, port):
    """Sends requests until one of them does not reach the agent."""

    def is_leased():
        requests = agent.status()["requests"]
        assert user.open(port).status == 200
        return agent.status()["requests"] == requests

    wait_until(is_leased)


def test_envoy_lease_ends_with_a_refused_connection(site, client):
    agent, first, spare = start_agent_with_spare(site, client, is_managed=True, issued=True)
    port = start_generated(site, "envoy", agent).port
    first.extra_headers = [("Connection", "close")]
    user = Browser()
    wait_for_lease(agent, user, port)
    headers = user.headers
    first.stop()
    assert send(port, "/", headers, "POST", "x").headers["X-Served-By"] == spare.address
    first.start()
    response = send(port, "/", headers)
    assert response.headers["X-Served-By"] == spare.address
    assert not [name for name in response.headers if name.lower().startswith("x-affinity")]


def test_envoy_lease_is_for_one_session_and_ends_before_a_state_is_confirmed(site, client):
    apps = site.start_apps(2)
    agent = site.start_agent(client.endpoints, web_service(apps, learned=True), is_managed=True)
    port = start_generated(site, "envoy", agent).port
    users = [Browser(), Browser()]
    for user, app in zip(users, apps, strict=True):
        user.cookies["sid"] = user.name
        agent.call("learn", user.name, app.address)
        wait_for_lease(agent, user, port)
    assert [user.open(port).headers["X-Served-By"] for user in users] == [app.address for app in apps]
    # Only the agent recognizes the first cookie, so the script must not keep its backend for the second.
    cookies = f"sid ={users[0].name}; sid=unleased"
    assert send(port, "/", {"Cookie": cookies}).headers["X-Served-By"] == apps[0].address
    agent.call("learn", "unleased", apps[1].address)
    assert send(port, "/", {"Cookie": "sid=unleased"}).headers["X-Served-By"] == apps[1].address
    users[1].open(port, "/login")
    assert agent.call("lookup", users[1].cookies["sid"]).text == f"{apps[1].address}\n"
    command = ["backend", "drain", apps[0].address, "--deadline=1s", f"--wait={TIMEOUT_S}s"]
    assert run(["-c", ",".join(client.endpoints), *command]) == 0
    assert users[0].open(port).headers["X-Served-By"] == apps[1].address


@pytest.mark.parametrize("kind", ["nginx", "caddy", "current-caddy", "envoy"])
def test_upload_waits_for_the_verdict_on_a_backend_that_has_just_died(site, client, tmp_path, kind):
    async def await_verdict(service, backend):
        await asyncio.sleep(2 * constants.FALLBACK_WAIT_MS / 1000)  # the other observers are slow
        return await original(service, backend)

    original = SessionService._await_verdict
    apps = {app.address: app for app in site.start_apps(2)}
    services = web_service(apps.values(), issued=True, check=RARE_CHECKS)
    with patch.object(SessionService, "_await_verdict", await_verdict), run_agent(client, tmp_path, services) as port:
        proxy = start_generated(site, kind, Agent(tmp_path, port, "agent", []), wait_s=0)
        user = Browser()
        user.open(proxy.port)
        apps.pop(user.open(proxy.port).headers["X-Served-By"]).stop()
        response = user.open(proxy.port, "/", "x" * 3_000_000)
        assert response.status == 200, proxy.process.log.read_text()
        assert response.headers["X-Served-By"] in apps


def start_envoy(site, agent, *replacements):
    """Starts a variant of the manual's site, and returns its port."""
    directory, port = site.allocate()
    arguments = agent.directory / "services.yaml", "envoy", f"--agent=127.0.0.1:{agent.port}"
    (directory / "rocinante.lua").write_text(generate(*arguments, "--part=script", wait_s=PATIENT_S))
    text = load_envoy_site(directory, port)
    for old, new in replacements:
        assert old in text
        text = text.replace(old, new)
    return site.start_envoy(directory, port, text, generate(*arguments, wait_s=PATIENT_S)).port


def test_envoy_retries_like_a_plain_cluster(site, client):
    apps = {app.address: app for app in site.start_apps(2)}
    agent = site.start_agent(client.endpoints, web_service(apps.values(), issued=True, check=RARE_CHECKS))
    policy = "retry_policy: {retry_on: 5xx, num_retries: 3, retry_back_off: {base_interval: 0.001s}}"
    forwarding = "stat_prefix: site\n          forward_client_cert_details: ALWAYS_FORWARD_ONLY"
    port = start_envoy(site, agent, ("timeout: 0s", f"timeout: 0s, {policy}"), ("stat_prefix: site", forwarding))
    user = Browser()
    backend = apps.pop(user.open(port).headers["X-Served-By"])
    backend.status = 500
    assert user.open(port, "/with-agent").status == 500
    assert backend.paths.count("/with-agent") == 4
    agent.kill()
    assert user.open(port, "/fallback").status == 500
    assert backend.paths.count("/fallback") == 4
    backend.stop()
    response = send(port, "/", user.headers | {"X-Forwarded-Client-Cert": "Hash=1"})
    assert response.headers["X-Served-By"] in apps
    assert response.headers["X-Client-Cert"] == "Hash=1"


def test_envoy_starts_with_the_most_services(site, client):
    apps = site.start_apps(3)
    backends = [app.address for app in apps]
    services = {f"web{number or ''}": {"backends": backends, "check": False} for number in range(SERVICES_MAX)}
    for name, service in services.items():
        service |= {"cookie": f"route-{name}", "issued": True}
    port = start_envoy(site, site.start_agent(client.endpoints, services))
    assert Browser().open(port).headers["X-Served-By"] in backends
