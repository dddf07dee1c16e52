"""Runs real applications behind real proxies, with users who keep browsing while the test causes faults."""

import itertools
import json
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import start_generated
from tests.integration.agents.affinity.harness import Agent, Server, Site

APPS = Path(__file__).with_name("apps")
PHP_SERVICES = {
    "checkout-frontend": {"cookie": "route", "issued": True},
    "blog": {"cookie": "PHPSESSID", "learned": True},
    "api": {"header": "X-Tenant"},
}
REALTIME_SERVICES = {
    "tools": {"header": "Mcp-Session-Id", "learned": True},
    "chat": {"cookie": "route", "issued": True},
}
THINK_TIME_S = 0.1


def start_php(site: Site, port: int = 0) -> Server:
    directory, free = site.allocate()
    arguments = ["-n", "-d", f"session.save_path={directory}", "-S", f"127.0.0.1:{port or free}", APPS / "index.php"]
    site.run(server := Server(directory, port or free, "php", arguments))
    return server


def start_realtime(site: Site, port: int = 0) -> Server:
    directory, free = site.allocate()
    port = port or free
    site.run(server := Server(directory, port, sys.executable, [APPS / "realtime_server.py", port]))
    return server


class Users:
    """The users of the applications, and a proxy of each kind for each service. `agents` maps a kind to its agent."""

    def __init__(self, site: Site, agents: Mapping[str, Agent]) -> None:
        self.proxies = {
            (kind, service): start_generated(site, kind, agent, service)
            for kind, agent in agents.items()
            for service in PHP_SERVICES | REALTIME_SERVICES
        }
        self.kinds = tuple(agents)
        self.browsers: list[Browser] = []
        self.requests = 0
        clients = (("mcp", "tools"), ("polling", "chat"), ("websocket", "chat")) * 4
        sessions = [f"{client}:{self.proxies[kind, service].port}" for kind in agents for client, service in clients]
        command = [sys.executable, APPS / "realtime_clients.py", *sessions]
        self._clients = site.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.realtime_backends = self.query_realtime()
        assert all(self.realtime_backends), list(zip(sessions, self.realtime_backends, strict=True))

    def query_realtime(self) -> list[str | None]:
        self._clients.stdin.write(b"\n")
        self._clients.stdin.flush()
        return json.loads(self._clients.stdout.readline())

    def log_in(self, count: int, kind: str, form_kind: str = "") -> list[Browser]:
        """Logs in `count` users per service. They load the form through another proxy, if one is given."""
        browsers = [Browser(service) for service in PHP_SERVICES for _ in range(count)]
        for browser in browsers:
            browser.log_in(*(self.proxies[name, browser.service].port for name in (form_kind or kind, kind)))
        self.browsers += browsers
        return browsers

    def is_logged_in(self, browser: Browser, kind: str) -> bool:
        self.requests += 1
        return browser.is_logged_in(self.proxies[kind, browser.service].port)

    def _describe_logout(self, kind: str, user: Browser) -> str:
        served_by = user.open(self.proxies[kind, user.service].port, "/account").headers["X-Served-By"]
        return f"{user.service} at {kind}: logged in at {user.backend}, now at {served_by}, with {user.cookies}"

    def assert_logged_in(self, kinds: Sequence[str] = ()) -> None:
        visits = itertools.product(kinds or self.kinds, self.browsers)
        logged_out = [(kind, user) for kind, user in visits if not self.is_logged_in(user, kind)]
        assert not logged_out, [self._describe_logout(*item) for item in logged_out[:3]]
        backends = self.query_realtime()
        assert backends == self.realtime_backends, list(zip(self.realtime_backends, backends, strict=True))

    @contextmanager
    def browsing(self, *kinds: str) -> Iterator[None]:
        """Sends requests of the current users through the proxies. Fails if any request fails or finds no login."""
        is_done = threading.Event()

        def browse(kind: str, browsers: list[Browser]) -> None:
            for browser in itertools.cycle(browsers):
                assert self.is_logged_in(browser, kind), (kind, browser.service)
                if is_done.wait(THINK_TIME_S):
                    return

        groups = [[user for user in self.browsers if user.service == service] for service in PHP_SERVICES]
        with ThreadPoolExecutor(len(self.proxies)) as pool:
            futures = [pool.submit(browse, kind, group) for kind in kinds or self.kinds for group in groups]
            try:
                yield
            finally:
                is_done.set()
        for future in futures:
            future.result()
        self.assert_logged_in(kinds)
