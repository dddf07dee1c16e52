"""Sends each request to the native proxy and to ours, and compares what the client and the backends saw."""

import difflib
import hashlib
import ipaddress
import itertools
import re
import secrets
import time
from collections.abc import Iterator
from enum import StrEnum
from functools import partial
from typing import Any, Final, NamedTuple

from tests.differential.proxies.backend import Headers, Reply, find_header
from tests.differential.proxies.client import ClientRequest, Exchange, send_request
from tests.differential.proxies.deployments import LOGIN_HOST, TLS_HOST, Deployment, Lab, SiteCatalog
from tests.differential.proxies.differences import EVERYWHERE, Difference, sets_sticky_cookie
from tests.support.polling import wait_until

LEASE_AGE_S_MAX: Final = 0.5
"""The age at which a client renews its lease before a request. If a stall ends the lease anyway, the request takes the
router's path, which must give the same result."""
_DATE: Final = re.compile(r"\w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d GMT")
_client_numbers: Final = itertools.count(1)


class Visit(StrEnum):
    FIRST = "first"
    """The client has no cookie."""
    SESSION = "session"
    """It has a stored session but no lease, so the proxy calls the agent."""
    LEASE = "lease"


class Variant(NamedTuple):
    kind: str
    service: str
    visit: Visit

    def __str__(self) -> str:
        return "-".join(self)


class Visitor:
    """A client of one proxy, whose cookies are those of its `Visit`."""

    def __init__(self, lab: Lab, deployment: Deployment, variant: Variant, host: str, number: int) -> None:
        self.deployment = deployment
        self.backends: set[str] = set()
        """The backends of its sessions."""
        self._lab = lab
        self._variant = variant
        self._host = host
        self._address = str(ipaddress.ip_address("127.1.0.0") + number)
        self._user_agent = ("User-Agent", f"client/{number}")
        self._login_paths: list[str] = []
        self._cookies: dict[str, str] = {}
        self._leases: dict[str, str] = {}
        self._leased_s = 0.0

    def log_in(self, path: str) -> None:
        """Starts a session, and returns its cookie once, which stores it."""
        if self._variant.visit is Visit.FIRST:
            return
        is_learned = self._variant.service == "learned" and path == "/login"
        headers = [("Set-Cookie", f"session={secrets.token_hex()}; Path=/")] if is_learned else []
        self._lab.application.replies[path] = Reply(headers=headers)
        first = self._call_login_site(path)
        self._cookies |= first.cookies
        del self._lab.application.replies[path]
        assert self._call_login_site(path).request.backend == first.request.backend
        self.backends.add(first.request.backend)
        self._login_paths.append(path)
        self._leased_s = 0.0

    def renew_leases(self) -> None:
        """Waits for leases. The agent grants none until the cluster has stored the session, and has withdrawn its
        verdict on an earlier failure of the backend."""
        for path in self._login_paths:
            wait_until(partial(self._request_lease, path), f"a lease for {path}")
        self._leased_s = time.monotonic()

    def _request_lease(self, path: str) -> bool:
        leases = self._call_login_site(path).cookies
        self._leases |= leases
        return bool(leases)

    def _call_login_site(self, path: str) -> Exchange:
        headers = [("Host", LOGIN_HOST), self._user_agent, *_format_cookies(self._cookies)]
        request = ClientRequest(path, headers=headers)
        exchange = send_request(self._lab.application, self.deployment.proxy.port, request, self._address)
        assert exchange.status == 200, self.deployment.proxy.process.log.read_text()
        return exchange

    def send(self, request: ClientRequest) -> Exchange:
        if self._variant.visit is Visit.LEASE and time.monotonic() > self._leased_s + LEASE_AGE_S_MAX:
            self.renew_leases()
        own_cookies = find_header(request.headers, "Cookie")
        headers = [("Host", self._host), self._user_agent, *(item for item in request.headers if item[0] != "Cookie")]
        request = request._replace(headers=[*headers, *_format_cookies(self._cookies | self._leases, own_cookies)])
        if self._host == TLS_HOST:
            return send_request(self._lab.application, self.deployment.tls_port, request, self._address, self._lab.ca)
        return send_request(self._lab.application, self.deployment.proxy.port, request, self._address)

    def assert_session_is_kept(self, exchange: Exchange) -> None:
        if self._variant.visit is not Visit.FIRST:
            assert {request.backend for request in exchange.received} <= self.backends
            cookies = self._cookies | exchange.cookies
            assert self._cookies.items() <= cookies.items(), "the response replaces the session's cookie"


class Comparison:
    """One site at both proxies, with a client for each."""

    def __init__(self, lab: Lab, variant: Variant, catalog: SiteCatalog, test_name: str) -> None:
        config = catalog[test_name]
        number = next(_client_numbers)
        self.lab = lab
        self.variant = variant
        self.host = config.host
        self.client_address = str(ipaddress.ip_address("127.1.0.0") + number)
        self.unique_path = f"/{number}"
        """A path that no cache has seen."""
        self.replies = lab.application.replies
        self.replies.clear()
        self.permitted: list[Difference] = []
        """The differences that this site permits besides those of `EVERYWHERE`."""

        def create_visitor(variant: Variant, is_native: bool) -> Visitor:
            deployment = lab.deploy(variant.kind, variant.service, catalog.list_neighbors(config), is_native=is_native)
            return Visitor(lab, deployment, variant, config.host, number)

        native_visit = Visit.FIRST if variant.visit is Visit.FIRST else Visit.SESSION
        self.native = create_visitor(variant._replace(visit=native_visit), is_native=True)
        self.ours = create_visitor(variant, is_native=False)
        self.log_in("/login")

    def log_in(self, path: str) -> None:
        self.native.log_in(path)
        self.ours.log_in(path)

    def send(self, target: str = "/", method: str = "GET", headers: Headers = (), **options: Any) -> Exchange:
        """Sends a `ClientRequest` to both proxies, compares the results, and returns ours."""
        request = ClientRequest(target, method, headers, **options)
        native = self.native.send(request)
        ours = self.ours.send(request)
        self.assert_equal(native, ours)
        self.ours.assert_session_is_kept(ours)
        assert ours.received or ours.status != 200 or not sets_sticky_cookie(ours), "a cache has stored a cookie"
        return ours

    def assert_equal(self, native: Exchange, ours: Exchange) -> None:
        for difference in (*self.permitted, *EVERYWHERE):
            native, ours = difference(native, ours)
        native_lines = list(_describe(native, self.native.deployment))
        our_lines = list(_describe(ours, self.ours.deployment))
        changes = [line for line in difflib.ndiff(native_lines, our_lines) if line[0] in "+-"]
        assert native_lines == our_lines, "\n".join(["- native, + ours:", *changes])


def _format_cookies(cookies: dict[str, str], others: str | None = None) -> Headers:
    pairs = [*filter(None, [others]), *map("=".join, cookies.items())]
    return [("Cookie", "; ".join(pairs))] if pairs else []


def _describe(exchange: Exchange, deployment: Deployment) -> Iterator[str]:
    """Yields one line per fact, without the time, the proxy's port, and the order of headers with different names."""

    def describe_message(prefix: str, headers: Headers, body: bytes) -> Iterator[str]:
        for name, value in sorted(headers, key=lambda header: header[0].lower()):
            value = re.sub(rf"\b({deployment.proxy.port}|{deployment.tls_port})\b", "PORT", _DATE.sub("DATE", value))
            yield f"{prefix} {name}: {value}"
        yield f"{prefix} body {body[:200]!r}, {len(body)} bytes, {hashlib.sha256(body).hexdigest()[:12]}"

    yield f"client: {exchange.status}"
    yield from describe_message("client:", exchange.headers, exchange.body)
    for request in exchange.received:
        yield f"backend: {request.method} {request.target} {request.version}"
        yield from describe_message("backend:", request.headers, request.body)
