"""Tests that a site keeps its users without the agent, and that it can move in and out."""

import json
import os
import shutil
import signal
import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import find_current, generate, needs_proxies, start_generated
from tests.integration.agents.affinity.harness import PROXIES, send, web_service
from tests.integration.agents.affinity.logins import start_php
from tests.integration.agents.affinity.own_stickiness import COOKIE_METHODS, start_own
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, needs_proxies, requires("php")]

ISSUED = {"cookie": "route", "issued": True}
NUMBERS = count()


class User(Browser):
    """Has an address of its own."""

    def __init__(self):
        super().__init__()
        self._address = f"10.1.{next(NUMBERS) % 256}.1"

    @property
    def headers(self):
        return super().headers | {"X-Real-IP": self._address, "User-Agent": self._address}

    def find_backend(self, proxy, body=None):
        response = self.open(proxy.port, "/", body)
        assert response.status == 200, proxy.process.log.read_text()
        return response.headers["X-Served-By"]


def log_in(proxy):
    user = User()
    user.log_in(proxy.port, proxy.port)
    return user


def test_site_loses_no_more_than_with_the_cookie_of_its_proxy(site, tmp_path):
    cluster = site.enter_context(Cluster(tmp_path / "cluster", 1))
    cluster.start()
    cluster.wait_leader()
    apps = [start_php(site) for _ in range(3)]
    services = web_service(apps, **ISSUED)
    routes = f"--routes-dir={tmp_path}/routes"
    agent = site.start_agent(
        cluster.endpoints(), services, routes, "--use-last-valid", "--timeout=0.25", "--wait=1", is_managed=True
    )
    ours = [start_generated(site, kind, agent, options=[routes], wait_s=0) for kind in PROXIES]
    controls = [start_own(site, kind, method, apps) for kind, method in COOKIE_METHODS.items()]
    pool = site.enter_context(ThreadPoolExecutor(64))
    users = []

    def compare():
        """A failed request fails the test at once."""
        users.extend(pool.map(lambda proxy: (proxy, log_in(proxy)), (ours + controls) * 3))
        for _ in range(2):
            results = pool.map(lambda pair: (pair[0], pair[1].is_logged_in(pair[0].port)), users)
            lost = Counter(proxy for proxy, is_logged_in in results if not is_logged_in)
            assert [lost[proxy] for proxy in ours] == [lost[proxy] for proxy in controls]

    compare()
    for number in signal.SIGSTOP, signal.SIGCONT:
        os.kill(agent.process.pid, number)
        compare()
    agent.kill()
    compare()
    agent.write_services({"web": services["web"] | {"tll": "1h"}})
    agent.start()
    wait_until(lambda: "tll" in send(agent.port, "/ready").text)
    compare()
    agent.reload(services)
    agent.wait_status(ready=True)
    cluster.kill(1)
    compare()
    agent.kill()
    agent.held_sockets[0].close()
    shutil.rmtree(tmp_path / "routes")
    compare()


@pytest.mark.parametrize("kind", PROXIES)
def test_new_host_keeps_users_of_draining_backends_if_its_agent_fails_before_any_request(site, client, tmp_path, kind):
    """As in a rolling update of proxies and backends, whose old pods are no longer in the new proxy's file."""
    old, new = site.start_apps(2)
    old_agent = site.start_agent(client.endpoints, web_service([old], **ISSUED))
    old_proxy = start_generated(site, kind, old_agent)
    user = User()
    assert user.find_backend(old_proxy) == old.address
    client.backends.set_state(old.address, "draining", service="web", force=True)
    routes = f"--routes-dir={tmp_path}"
    agent = site.start_agent(client.endpoints, web_service([new], **ISSUED), routes)
    proxy = start_generated(site, kind, agent, options=[routes])
    wait_until((tmp_path / "web" / f"not-{old.address}").exists, "the routes have the other host's backend")
    agent.kill()
    assert user.find_backend(proxy) == old.address


@pytest.mark.parametrize("kind", [*PROXIES, "current-caddy"])
def test_fallback_keeps_the_cookie_of_a_user_whose_site_is_unreachable(site, client, tmp_path, kind):
    remote, *local = site.start_apps(3)
    home = start_generated(site, "nginx", site.start_agent(client.endpoints, web_service([remote], **ISSUED)))
    user = User()
    user.find_backend(home)
    cookies = dict(user.cookies)
    routes = f"--routes-dir={tmp_path}"
    agent = site.start_agent(client.endpoints, web_service(local, **ISSUED), routes)
    proxy = start_generated(site, kind, agent, options=[routes])
    wait_until((tmp_path / "web" / f"not-{remote.address}").exists, "the routes have the other site's backend")
    agent.kill()
    remote.stop()
    (substitute,) = {user.find_backend(proxy) for _ in range(4)}
    assert substitute != remote.address
    assert user.cookies == cookies
    remote.start()
    assert user.find_backend(proxy) == remote.address


@pytest.mark.parametrize("has_routes", [False, True])
@pytest.mark.parametrize("kind", [*PROXIES, "current-nginx", "current-caddy"])
def test_fallback_skips_a_backend_that_refuses_and_follows_the_last_states(site, client, tmp_path, kind, has_routes):
    apps = site.start_apps(4)
    dead, drained, disabled, other = (app.address for app in apps)
    routes = [f"--routes-dir={tmp_path}"] * has_routes
    # With the directory, the proxy also reaches the backends that its file lacks, such as those of a host name.
    agent = site.start_agent(client.endpoints, web_service(apps[:1] if has_routes else apps, **ISSUED), *routes)
    proxy = start_generated(site, kind, agent, options=routes)
    agent.reload(web_service(apps, **ISSUED, ttl="2h"))
    agent.wait_status(backends_up=4)
    users = {user.find_backend(proxy): user for user in (User() for _ in range(60))}
    if has_routes:
        for address, state in (drained, "draining"), (disabled, "disabled"):
            client.backends.set_state(address, state, service="web", force=True)
        wait_until(lambda: (tmp_path / "web").exists() and not list((tmp_path / "web").glob(f"*@{disabled}@*")))
    agent.stop()
    wait_until(
        lambda: "stopped" in str(client.backends.list("web")[0].unconfirmed),
        lambda: str(client.backends.list("web")[0].unconfirmed),
    )
    apps[0].stop()

    moved = {dead, disabled} if has_routes else {dead}
    targets = {other} if has_routes else {drained, disabled, other}
    expected = {}
    for address, user in [*users.items(), *((dead, User()) for _ in range(12))]:
        expected[user] = user.find_backend(proxy, "a=1")
        assert expected[user] in (targets if address in moved else {address})
        assert "Set-Cookie" not in user.open(proxy.port).headers
    apps[0].start()
    assert {user: user.find_backend(proxy) for user in expected} == expected
    agent.start()
    for _ in range(3):
        assert {user: user.find_backend(proxy) for user in expected} == expected
    assert len({user.headers["Cookie"] for user in expected}) == len(expected), "each has a personal cookie"


@pytest.mark.parametrize("has_routes", [False, True])
@pytest.mark.parametrize(("kind", "dead_count"), [("nginx", 2), ("current-nginx", 2), ("nginx", 9)])
def test_nginx_fallback_finds_the_last_live_backend(site, client, tmp_path, kind, dead_count, has_routes):
    disabled, live, *dead = apps = site.start_apps(dead_count + 2)
    routes = [f"--routes-dir={tmp_path}"] * has_routes
    is_disabled = has_routes and dead_count == 2
    agent = site.start_agent(client.endpoints, web_service(apps[not is_disabled :], **ISSUED), *routes)
    proxy = start_generated(site, kind, agent, options=routes)
    agent.wait_status(backends_up=dead_count + 1 + is_disabled)
    users = [User() for _ in range(40)]
    for user in users:
        user.find_backend(proxy)
    if is_disabled:
        client.backends.set_state(disabled.address, "disabled", service="web", force=True)
        wait_until(lambda: (tmp_path / "web").exists() and not list((tmp_path / "web").glob(f"*@{disabled.address}@*")))
    elif has_routes:
        wait_until((tmp_path / "web").exists)
    agent.kill()
    for app in dead:
        app.stop()
    users += [User() for _ in range(20)]
    for number, user in enumerate(users):
        assert user.find_backend(proxy, "x" * (1, 200_000)[number % 2]) == live.address
        assert "Set-Cookie" not in user.open(proxy.port).headers
    assert send(proxy.port, "/crash", {}, "POST", "x").status == 502
    assert live.paths.count("/crash") == 1
    live.stop()
    assert {user.open(proxy.port).status for user in users} == {502}


@pytest.mark.parametrize("program", ["nginx", "current-nginx"])
def test_nginx_handover_keeps_the_captures_of_the_site(site, tmp_path, program):
    (app,) = site.start_apps(1)
    (tmp_path / "services.yaml").write_text(json.dumps({"services": web_service([app], **ISSUED)}))
    handover = generate(tmp_path / "services.yaml", "nginx", "--handover", "--upstream=app")

    def browse(http, target, marker):
        directory, port = site.allocate()
        http += f"""upstream app {{ server {app.address}; }} server {{ listen 127.0.0.1:{port};
            location ~ (?s)^/api/([^/]*)/(\\w+)/(.*)$ {{
                proxy_pass http://{target}/$3/$2; proxy_set_header Host $2; {marker} add_header X-Group $2;
            }} }}"""
        site.start_nginx(directory, port, http=http, program=program if program == "nginx" else find_current("nginx"))
        user = Browser()
        responses = [user.open(port, f"/api/{first}/b/c/d") for first in ("a", "a", "", "%0Ax%0A", "%0A..%0A")]
        assert any(name.startswith("route") for name in user.cookies) == bool(marker)
        return [(item.text, item.headers["X-Host"], item.headers["X-Group"]) for item in responses]

    assert browse(handover, "$rocinante_web", "add_header Set-Cookie $rocinante_marker always;") == browse(
        "", "app", ""
    )


def test_service_without_session_settings_keeps_logins(site, client):
    agent = site.start_agent(client.endpoints, {"web": {"backends": [start_php(site).address for _ in range(3)]}})
    proxy = start_generated(site, "nginx", agent)
    users = [log_in(proxy) for _ in range(12)]
    assert len({user.backend for user in users}) > 1
    assert all(user.is_logged_in(proxy.port) for user in users * 2)


def test_agent_withdraws_once_its_proxy_has_gone(site, client):
    agent = site.start_agent(client.endpoints, web_service(site.start_apps(2), **ISSUED))
    proxy = start_generated(site, "nginx", agent)
    User().find_backend(proxy)
    wait_until(lambda: [item.balancers for item in client.backends.list()] == [1])
    proxy.kill()
    agent.stop()
    address = client.backends.list("web")[0].backends[0].address
    client.backends.set_state(address, "disabled", service="web", force=True)
    wait_until(
        lambda: any(item.safe_to_stop for item in client.backends.list("web")[0].backends),
        lambda: f"the retired host no longer blocks: {client.backends.list('web')}",
    )


@pytest.mark.parametrize(
    ("kind", "method"),
    [
        ("nginx", "sticky cookie own"),
        ("caddy", "cookie"),
        ("envoy", "cookie"),
    ],
)
def test_users_stay_logged_in_while_a_site_moves_in_and_out(site, client, kind, method):
    apps = [start_php(site) for _ in range(3)]
    agent = site.start_agent(client.endpoints, web_service(apps, **ISSUED))
    old = start_own(site, kind, method, apps)
    handover = start_own(site, kind, method, apps, agent.directory / "services.yaml")
    new = start_generated(site, kind, agent)
    users = []
    # One proxy changes at a time, so users alternate between two configurations.
    for fleet in [old], [old, handover], [handover, new], [new], [new, handover], [handover]:
        if fleet == [handover]:
            agent.kill()
        users += [log_in(proxy) for proxy in fleet * 6]
        assert all(user.is_logged_in(proxy.port) for proxy in fleet * 2 for user in users)


def test_agent_feeds_the_watchdog_without_a_cluster(site, monkeypatch):
    directory, port = site.allocate()
    systemd = site.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
    systemd.bind(str(directory / "notify"))
    systemd.settimeout(TIMEOUT_S)
    monkeypatch.setenv("NOTIFY_SOCKET", str(directory / "notify"))
    monkeypatch.setenv("WATCHDOG_USEC", "30000000")
    site.start_agent([f"127.0.0.1:{port}"], web_service(site.start_apps(1)), "--wait=0", "--timeout=0.1")
    for expected in b"READY=1", b"WATCHDOG=1", b"WATCHDOG=1":
        wait_until(lambda expected=expected: systemd.recv(4096) == expected)
