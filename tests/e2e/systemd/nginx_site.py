"""A site behind nginx and the affinity agent, whose backends keep their logins in memory, and its users."""

import json
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from typing import Final

import pytest

from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.names import NETNS_DIR, OPERATOR, resource_name
from tests.e2e.hosts.tree import SYSTEM_ENV_VAR
from tests.e2e.systemd.systemd_host import WAIT_TIMEOUT_S, SystemdHost
from tests.support.tools import ROOT

AGENTS: Final = "rocinante-affinity rocinante-ratelimit"
BACKENDS: Final = ["127.0.0.1:8101", "127.0.0.1:8102"]
SERVICES: Final = {
    "web": {"backends": BACKENDS, "cookie": "route", "issued": True},
    "blog": {"backends": BACKENDS, "cookie": "sid", "learned": True},
}
SITE: Final = """
keepalive_requests 1000000;
proxy_http_version 1.1; proxy_set_header Host $http_host; proxy_set_header Connection "";
server { listen 81; location / { proxy_pass http://$rocinante_web; } }
server { listen 82; location / { proxy_pass http://$rocinante_blog; } }
"""
PORTS: Final = (81, 82)
USERS_PER_PORT: Final = 6
REQUEST_INTERVAL_S: Final = 0.5


@contextmanager
def proxy_lab(name: str) -> Iterator[Lab]:
    """Runs a lab of one host that has nginx."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(SYSTEM_ENV_VAR, "proxies")
        with Lab(name, {"dc1": ["dc1a"]}) as lab:
            yield lab


def start_site(host: SystemdHost) -> None:
    """Starts the backends, the agents and nginx on a host whose cluster is running."""
    for path, text in {
        "/etc/rocinante/services.yaml": json.dumps({"services": SERVICES}),
        "/etc/rocinante/limits.yaml": "domain: shop\n",
        "/etc/nginx/conf.d/site.conf": SITE,
        "/opt/shop.py": (ROOT / "ansible/extensions/molecule/files/shop.py").read_text().replace("8000", "PORT"),
    }.items():
        host.machine.run("tee", path, stdin=text)
    for port in (backend.partition(":")[2] for backend in BACKENDS):
        host.sh(f"sed s/PORT/{port}/ /opt/shop.py >/opt/shop{port}.py; systemd-run python3 /opt/shop{port}.py")
    host.sh(f"systemctl enable --now {AGENTS}; rocinante agent affinity ready --wait 60")
    host.sh("rocinante proxy config nginx --output /etc/nginx/conf.d/rocinante.conf; systemctl restart nginx")


@contextmanager
def logged_in_users(lab: Lab) -> Iterator[None]:
    """Keeps users browsing during the block, each on one connection. Fails if one is logged out or disconnected."""
    ports = PORTS * USERS_PER_PORT
    logged_in = threading.Semaphore(0)
    stop = threading.Event()

    def browse(port: int) -> None:
        with (NETNS_DIR / resource_name(lab.name, OPERATOR)).open() as namespace:
            os.setns(namespace, os.CLONE_NEWNET)  # affects only this thread
        cookies = SimpleCookie()
        with closing(HTTPConnection(lab.machine("dc1a").address, port, timeout=WAIT_TIMEOUT_S)) as connection:
            try:
                _get(connection, "/login", cookies)
            finally:
                logged_in.release()
            connection.auto_open = 0
            while not stop.wait(REQUEST_INTERVAL_S):
                _get(connection, "/account", cookies)
            _get(connection, "/account", cookies)

    with ThreadPoolExecutor(len(ports)) as pool:
        users = [pool.submit(browse, port) for port in ports]
        try:
            for _ in users:
                assert logged_in.acquire(timeout=2 * WAIT_TIMEOUT_S)
            yield
        finally:
            stop.set()
    for user in users:
        user.result()


def _get(connection: HTTPConnection, path: str, cookies: SimpleCookie) -> None:
    header = "; ".join(f"{name}={cookie.value}" for name, cookie in cookies.items())
    connection.request("GET", path, headers={"Cookie": header})
    response = connection.getresponse()
    response.read()
    assert response.status == 200, f"{path} on port {connection.port}"  # another backend responds with 403
    for value in response.headers.get_all("Set-Cookie", []):
        cookies.load(value)
