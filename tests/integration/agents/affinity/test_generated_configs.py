"""Tests that real proxies with the generated configurations treat requests as they would without the agent."""

import http.client
import re
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from rocinante.cli.main import run
from rocinante.flows import session_flow
from rocinante.net.ca import create_ca, issue_certificate
from tests.integration.agents.affinity.apps.echo import DOWNLOAD_MIB
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import (
    PASSWORD,
    generate,
    list_access_rules,
    needs_proxies,
    start_generated,
)
from tests.integration.agents.affinity.harness import PROXIES, load_recipe, send, web_service
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.slow, needs_proxies]
SESSION_KINDS = {"issued": {"cookie": "ro$ute'#", "issued": True}, "learned": {"learned": True}}
RARE_CHECKS = {"interval": "1h", "timeout": "30s"}
each_proxy = pytest.mark.parametrize(
    ("kind", "session"),
    [(kind, session) for kind in PROXIES for session in SESSION_KINDS]
    + [("current-nginx", "issued"), ("current-caddy", "issued")],
)


def read_peak_mib(proxy):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{proxy.process.pid}/status").read_text())[1]) >> 10


@each_proxy
def test_streams_uploads_and_http2_pass_through(site, client, tmp_path, kind, session):
    (app,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([app], **SESSION_KINDS[session]))
    proxy = start_generated(site, kind, agent)
    assert send(proxy.port).headers["X-Host"] == f"127.0.0.1:{proxy.port}"

    with (
        socket.create_connection(("127.0.0.1", proxy.port), TIMEOUT_S) as connection,
        connection.makefile("rb") as file,
    ):
        connection.sendall(b"GET /socket HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")
        assert b" 101 " in file.readline()
        assert len(http.client.parse_headers(file).get_all("Set-Cookie")) == 2 + (session == "issued")
        connection.sendall(b"hello\n")
        assert file.readline() == b"hello\n"

    with closing(http.client.HTTPConnection("127.0.0.1", proxy.port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/events")
        events = connection.getresponse()
        assert events.readline() == b"data: 1\n"
        (entry,) = client.flows.get([session_flow("web", re.search(r"sid=(\w+)", str(events.headers))[1])])
        assert (entry is not None) == (session == "learned")
        app.may_continue.set()
        assert events.read() == b"\ndata: 2\n\n"

        peak_mib = read_peak_mib(proxy)
        connection.request("GET", "/download")
        assert len(connection.getresponse().read()) == DOWNLOAD_MIB << 20
        connection.request("POST", "/upload", iter([bytes(1 << 20)] * DOWNLOAD_MIB), {"Expect": "100-continue"})
        assert connection.getresponse().read() == b"POST /upload %d" % (DOWNLOAD_MIB << 20)
        assert read_peak_mib(proxy) - peak_mib < DOWNLOAD_MIB / 2

    authority = create_ca(tmp_path, "test")
    issue_certificate(tmp_path, "site", ["127.0.0.1"])
    options = [f"--agent={agent.directory}/http", *[f"--relay={tmp_path}/relay"] * kind.endswith("nginx")]
    url = f"https://127.0.0.1:{start_generated(site, kind, agent, options=options, tls=tmp_path / 'site').port}"
    context = ssl.create_default_context(cafile=authority)
    with httpx.Client(http2=True, verify=context, trust_env=False, timeout=TIMEOUT_S) as browser:
        response = browser.post(f"{url}/login", content=bytes(2_000_000))
        assert (response.http_version, response.text) == ("HTTP/2", "POST /login 2000000")
        assert response.headers["X-Host"] == url.removeprefix("https://")
        assert ("; Path=/; HttpOnly; SameSite=None; Secure" in response.headers["Set-Cookie"]) == (session == "issued")
        assert "Set-Cookie" not in browser.get(url).headers
        assert agent.call("lookup", browser.cookies[SESSION_KINDS[session].get("cookie", "sid")]).status == 200


@each_proxy
def test_refused_request_is_retried_and_received_request_is_not(site, client, kind, session):
    dead, other = apps = site.start_apps(2)
    backends = [dead.address, {"address": other.address, "draining": True}]
    services = web_service([], backends=backends, check=RARE_CHECKS, **SESSION_KINDS[session])
    agent = site.start_agent(client.endpoints, services)
    port = start_generated(site, kind, agent).port
    users = [Browser() for _ in range(12)]
    for user in users:
        assert user.open(port, "/login").headers["X-Served-By"] == dead.address

    for body in (None, "x"):
        assert users[0].open(port).status == 200  # the next request may reuse this connection
        headers = users[0].headers | {"X-Envoy-Retry-On": "5xx"}
        assert send(port, "/crash", headers, "POST" if body else "GET", body).status in (502, 503)
    dead.status = 502
    assert users[0].open(port, "/error")[:2] == (502, "GET /error 0")
    assert [(app.paths.count("/crash"), app.paths.count("/error")) for app in apps] == [(2, 1), (0, 0)]

    wait_until(lambda: not dead.connections, "the proxy to close its idle connections")
    dead.stop()
    newcomer = Browser()
    response = newcomer.open(port, "/login")
    assert (response.status, len(response.headers.get_all("Set-Cookie"))) == (200, 2 + (session == "issued"))
    sizes = [0, 10, 90_000, 3_000_000] * 3
    with ThreadPoolExecutor(len(users)) as pool:
        texts = list(pool.map(lambda user, size: user.open(port, "/a%2Fb?c=%26", "x" * size).text, users, sizes))
    assert texts == [f"POST /a%2Fb?c=%26 {size}" for size in sizes]
    dead.start()
    assert {user.open(port).headers["X-Served-By"] for user in (*users, newcomer)} == {other.address}
    for app in apps:
        app.stop()
    assert newcomer.open(port).status in (502, 503)


@pytest.mark.parametrize("kind", PROXIES)
def test_site_stays_closed_without_the_agent_and_serves_only_issued_cookies(site, client, tmp_path, kind):
    app, private = site.start_apps(2)
    services = web_service([app], issued=True) | {"blog": web_service([app], learned=True)["web"]}
    agent = site.start_agent(client.endpoints, services | {"admin": {"backends": [private.address]}})
    rules = list_access_rules(kind, private, tmp_path)
    serving = [start_generated(site, kind, agent, access=access, wait_s=1) for access in rules]
    strict = start_generated(site, kind, agent, "blog", wait_s=1)
    headers = dict.fromkeys(("X-Affinity-Backend", "X-Envoy-Original-Dst-Host"), private.address)

    def assert_closed_and_serving():
        for proxy in serving:
            assert send(proxy.port, "/", headers).status == 401
            response = send(proxy.port, "/a%2Fb/admin?c=d", headers | PASSWORD, "POST", "x" * 100_000)
            assert (response.text, response.headers["X-Served-By"]) == ("POST /a%2Fb/admin?c=d 100000", app.address)

    assert_closed_and_serving()
    for disable_agent in (agent.process.pause, agent.kill):
        disable_agent()
        assert send(strict.port, "/strict", headers).status == (502 if kind == "caddy" else 503)
    assert_closed_and_serving()
    assert "/strict" not in app.paths + private.paths


def start_slow_login(pool, app, user, port):
    """Returns the future response of a login that the backend has received."""
    app.paths.clear()
    app.may_continue.clear()
    login = pool.submit(user.open, port, "/slow-login", "name=ann")
    wait_until(lambda: "/slow-login" in app.paths)
    return login


@pytest.mark.parametrize("kind", PROXIES)
def test_session_is_learned_if_agent_crashes_during_login(site, client, kind):
    (app,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([app], learned=True), is_managed=True)
    user = Browser()
    with ThreadPoolExecutor(1) as pool:
        login = start_slow_login(pool, app, user, start_generated(site, kind, agent).port)
        agent.kill()
        app.may_continue.set()
        agent.start()
        assert login.result()[:2] == (200, "POST /slow-login 8")
    assert agent.call("lookup", user.cookies["sid"]).text == f"{app.address}\n"


@pytest.mark.parametrize(("kind", "status"), [("nginx", 200), ("envoy", 200), ("caddy", 502)])
def test_login_is_not_repeated_if_agent_stays_down(site, client, kind, status):
    (app,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([app], learned=True))
    port = start_generated(site, kind, agent, wait_s=1).port
    with ThreadPoolExecutor(1) as pool:
        login = start_slow_login(pool, app, Browser(), port)
        agent.kill()
        app.may_continue.set()
        assert login.result().status == status
    assert app.paths == ["/slow-login"]


def test_nginx_accepts_unusual_names(tmp_path):
    services = tmp_path / "services.yaml"
    backends = "['[2001:db8:1111:2222:3333:4444:5555:6666]:65535', 'localhost:1']"
    names = ("API", "agent", "backend", "a.b-c_" + "d" * 57)
    services.write_text(
        load_recipe("services/learned.yaml")
        + load_recipe("services/known.yaml").partition("services:\n")[2]
        + "".join(f"  {name}: {{backends: {backends}}}\n" for name in names)
    )
    upstreams = generate(services, "nginx", f"--relay={tmp_path}/r")
    targets = re.findall(r"^# +(proxy_pass .*;)", upstreams, re.M)
    assert len(set(targets)) == 7
    server = "".join(f"location /{number} {{ {target} }}" for number, target in enumerate(targets))
    modules = "".join(f"load_module /usr/lib/nginx/modules/{name}_module.so;" for name in ("ndk_http", "ngx_http_lua"))
    http = "variables_hash_bucket_size 128;"  # as the manual advises for several services
    http = f"access_log off; {http} {upstreams} server {{ listen unix:{tmp_path}/s; {server} }}"
    (tmp_path / "nginx.conf").write_text(f"{modules} pid {tmp_path}/pid; events {{}} http {{ {http} }}")
    result = subprocess.run(["nginx", "-qt", "-c", tmp_path / "nginx.conf"], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["nginx"], "supports only letters"),
        (["envoy"], "supports only letters"),
        (["caddy", "--relay=/run/relay"], "must be IP:PORT"),
        (["caddy", "--service=c"], "must be one of a, b"),
        (["caddy", "--part=stream"], "applies only to nginx"),
        (["caddy", "--agent=/run/a;b"], "absolute path"),
        (["nginx", "--relay=0.0.0.0:1"], "loopback"),
    ],
)
def test_unusable_input_is_rejected_without_output(tmp_path, capsys, arguments, cause):
    services = tmp_path / "services.yaml"
    services.write_text("services: {a: {header: x$y, backends: ['localhost:1']}, b: {backends: ['localhost:1']}}")
    assert run(["proxy", "config", f"--services={services}", *arguments]) == 2
    output = capsys.readouterr()
    assert (output.out, cause in output.err) == ("", True)
