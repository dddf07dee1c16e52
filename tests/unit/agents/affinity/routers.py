"""Drives a `RequestRouter` in virtual time, with a cookie jar as its client."""

from collections import Counter
from dataclasses import replace
from unittest import mock

from rocinante.agents.affinity.routing import RequestRouter
from rocinante.agents.services.cookie_scopes import CookieScopes
from rocinante.backends.policy import choose_backend
from rocinante.errors import Unavailable
from rocinante.flows import session_flow
from rocinante.flows.session import listing_flow
from rocinante.net.http1 import HttpRequest
from tests.unit.agents.affinity.pools import A, B, C, Host

FIREFOX = {"User-Agent": "Mozilla/5.0 Firefox/140.0", "X-Forwarded-Host": "www.example.com"}
CHROMIUM = FIREFOX | {"User-Agent": "Mozilla/5.0 Chrome/140.0"}
TLS = {"X-Forwarded-Proto": "https", "Sec-Fetch-Site": "same-origin", "Sec-Fetch-Dest": "document"}
FOREIGN_POST = {"Origin": "https://login.example.net"}


def build_request(headers):
    return HttpRequest("GET", "/", b"", {name.lower().encode(): value.encode() for name, value in headers.items()})


class Service:
    """A service with a real pool, whose records are a dictionary. New sessions go to the backend with the fewest."""

    def __init__(self, name="web", **settings):
        self.host = Host(A, B, C)
        self.host.check("+++")
        self.pool = self.host.pool
        settings = {"cookie": b"route", "is_issued": True} | settings
        self.config = replace(self.host.config, name=name, **settings)
        self.records = {}
        self.substitute = None
        self.is_reachable = True
        self.refusing = set()
        self.counts = Counter(dict.fromkeys((A, B, C), 0))
        self.first_visits = {}
        self.store = mock.Mock(find_known=self._find_known, find=self._find)
        self.store.affinity.get = lambda flow: self.records.get(flow.key())
        self.monitor = mock.Mock()
        self.monitor.listings.find = self._find_listing
        self.monitor.checker.accepts_connections = self._accepts_connections
        self.monitor.status.cookie_scopes = CookieScopes(self.config.cookie)
        self.router = RequestRouter(self)

    def store_key(self, key, backend):
        self.records[session_flow(self.config.name, key).key()] = backend

    async def _find_known(self, flow):
        return self.records.get(flow.key())

    async def _find(self, flow):
        if not self.is_reachable:
            raise Unavailable("the cluster is unreachable")
        return self.records.get(flow.key())

    async def _find_listing(self, listing):
        return {listing_flow(self.config.name, backend): backend for backend in (A, B, C)}.get(listing)

    async def _accepts_connections(self, backend):
        return backend not in self.refusing

    def find_usable(self, flow_id):
        return None if self.substitute else self.records.get(flow_id)

    def choose(self, seed):
        return choose_backend(self.pool, seed)

    def choose_for_new_session(self, _seed):
        backend = min(self.host.list_choices(), key=self.counts.get)
        self.count_new_session(backend)
        return backend

    def count_new_session(self, backend):
        self.counts[backend] += 1

    def record_first_visit(self, key, backend):
        self.first_visits[key] = backend

    async def assign(self, flow, preferred=None):
        stored = self.records.setdefault(flow.key(), preferred or self.choose(flow.source))
        return self.substitute or stored

    async def learn(self, flow, issuer):
        self.records[flow.key()] = issuer

    async def replace_refused(self, flow, failed):
        self.records[flow.key()] = await self.find_replacement(b"", failed)
        return self.records[flow.key()]

    async def find_replacement(self, _seed, _failed):
        return next(backend for backend in (A, B, C) if backend not in self.refusing)

    async def route(self, headers, *, verifies=False):
        """Routes a request, and checks that the fast path agrees if it serves it."""
        request = build_request(headers)
        known = None if verifies else self.router.find_known_in(self.router.find_header(request))
        if known is None:
            return await self.router.route(request, verifies=verifies)
        with mock.patch.object(self.router._groups, "record_return"):
            decision = await self.router.route(request, verifies=False)
        assert decision[:2] == (known, "")
        return decision


class Jar:
    """A client that keeps one cookie per name."""

    def __init__(self, headers=FIREFOX):
        self.headers = headers
        self.cookies = {}
        self.set_cookie = ""

    @property
    def header(self):
        return "; ".join(map("=".join, self.cookies.items()))

    async def visit(self, service, headers=(), *, withholds=(), verifies=False):
        """Returns the backend of a request."""
        cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items() if name not in withholds)
        decision = await service.route({**self.headers, **dict(headers), "Cookie": cookie}, verifies=verifies)
        self.set_cookie = decision.set_cookie
        if decision.set_cookie:
            name, value = decision.set_cookie.partition(";")[0].split("=")
            self.cookies[name] = value
        return decision.backend

    async def log_in(self, service):
        backend = await self.visit(service)
        assert await self.visit(service) == backend
        assert not self.set_cookie
        return backend
