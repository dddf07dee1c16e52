"""Finds the backend of a proxied request, and learns or ends a session from the backend's response.

| Service   | A request without a key        | A key that is not stored                                   |
| --------- | ------------------------------ | ---------------------------------------------------------- |
| `issued`  | a new backend and a new cookie | stored with the backend that it names; replaced if invalid |
| `learned` | a new backend                  | routed by a hash, and not stored                           |
| neither   | a new backend                  | stored with a new backend                                  |

Of several issued or learned cookies with one name, the first one that leads to a backend is the key.

An issued cookie outlives its record, so a session that has moved gets a new cookie, which names its new backend. That
is a new key, stored when it returns. The old record stays until it expires, for the requests that are on their way.

During a partition, no cookie is replaced whose backend may still serve the user in another datacenter.

An unknown learned key is invalid, or its record is still on its way from another datacenter.

Many applications start a session for each request without a cookie. The number of such *first visits* that are learned
is therefore limited. Near that limit, clients also get a route cookie, with which their next request stores the
session."""

import secrets
import time
from collections.abc import Sequence
from hashlib import sha256
from typing import NamedTuple

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.browsers import choose_attributes
from rocinante.agents.affinity.cookies import (
    RouteCookie,
    find_cookie,
    is_marker,
    list_cookies,
    names_backend,
    parse_set_cookies,
)
from rocinante.agents.affinity.fallback import ProxyFallback
from rocinante.agents.affinity.first_requests import FirstRequestGroups, RequestGroup
from rocinante.agents.affinity.issued_cookies import (
    HeldCookies,
    create_key,
    format_new_key,
    format_update,
    read_held_cookies,
)
from rocinante.agents.affinity.logouts import is_accepted_delete
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.affinity.stale_files import ProxyFiles
from rocinante.agents.services.constants import CERTAIN_COOKIE_TTLS, UNSTORED_COOKIE_TTLS, UNSTORED_SESSION_S
from rocinante.backends.policy import gets_new_sessions
from rocinante.errors import Unavailable
from rocinante.flows import Backend, FlowTuple, session_flow
from rocinante.flows.session import SESSION_KEY_BYTES_MAX, listing_flow_by_hash, pack_session_id
from rocinante.formats.backends import BackendState
from rocinante.net.http1 import HttpRequest


class RoutingDecision(NamedTuple):
    backend: Backend
    set_cookie: str = ""


class RequestRouter:
    """Routes the proxied requests of one service."""

    def __init__(
        self, service: SessionService, proxy_files: ProxyFiles | None = None, fallback: ProxyFallback | None = None
    ) -> None:
        self.fallback = fallback or ProxyFallback(service.pool)
        self.service = service
        self.proxy_files = proxy_files or ProxyFiles(service.config)
        self._groups = FirstRequestGroups()
        self._first_visits = 0.0
        """The level of a leaky bucket, which empties within one TTL."""
        self._first_visits_updated_s = time.monotonic()

    def find_key(self, request: HttpRequest) -> bytes:
        """Returns the first key of a request, or b"" if it has none."""
        return self.find_key_in(self.find_header(request))

    def find_key_in(self, header: bytes) -> bytes:
        """Returns the key that `find_known_in` uses."""
        return _shorten(next(iter(self._list_keys(header)), b""))

    def find_header(self, request: HttpRequest) -> bytes:
        """Returns the value of the header that contains a request's key."""
        config = self.service.config
        if config.cookie:
            return _join_cookies(request)
        return b",".join(request.header_values(config.header))  # as Envoy joins a repeated header

    def find_known_in(self, header: bytes) -> Backend | None:
        """Returns the backend for the value of a request's Cookie header, or of the service's header, unless the
        request needs `route`."""
        config = self.service.config
        if config.is_issued:
            held = read_held_cookies(config, header)
            key = next(iter(held.suffixes), b"")
            backend = self.find_known(key) or (self._claim_certain(key) if key else None)
            if backend is None or self._needs_reissue(key, backend) or not held.is_current(key, time.time()):
                return None
        else:
            key = find_cookie(header, config.cookie) if config.cookie else header.strip()
            backend = self.find_known(key)
        self._groups.record_return(key)
        return backend

    def find_known(self, key: bytes) -> Backend | None:
        """Returns the backend of a key if that takes no waiting."""
        return self.service.find_usable(pack_session_id(self.service.config.name, _shorten(key))) if key else None

    def _claim_certain(self, key: bytes) -> Backend | None:
        """Returns the backend of a young issued cookie at its first return, and stores the session in the background.
        docs/internals/affinity.md explains why no other host can choose differently."""
        service = self.service
        cookie = RouteCookie.unpack(key)
        if time.time() >= cookie.issued_s + CERTAIN_COOKIE_TTLS * service.config.ttl_s:
            return None
        backend = service.monitor.listings.find_known(listing_flow_by_hash(service.config.name, cookie.listing_hash))
        if backend is None or not (cookie.was_issued_for(backend) and service.pool.admit_request(backend)):
            return None
        return self.find_known(key) if service.store.claim_certain(self._get_flow(key), backend) else None

    def route_without_key(self, request: HttpRequest) -> RoutingDecision | None:
        """Like `route`, for a request that evidently has no key. It needs no task, which saves a fifth of its time.
        Returns None for any other request. Raises Unavailable."""
        config = self.service.config
        header = self.find_header(request)
        if header and config.cookie in header:  # also if the service has no cookie
            return None
        group, backend = self._choose_for_first_request(request)
        held = read_held_cookies(config, b"") if config.is_issued else None
        return RoutingDecision(backend, self._start_session(request, held, group, backend))

    async def route(self, request: HttpRequest, *, verifies: bool) -> RoutingDecision:
        """Decides where a request goes. With `verifies`, replaces a backend that does not accept a connection now.
        Raises FlowError and Unavailable."""
        service = self.service
        header = self.find_header(request)
        held = read_held_cookies(service.config, header) if service.config.is_issued else None
        keys = self._list_keys(header) if held is None else list(held.suffixes)
        is_certain = True
        for key in keys:
            self._groups.record_return(key)
            flow = self._get_flow(key)
            if held and is_marker(key):
                return await self._replace_marker(request, held, key, verifies=verifies, is_certain=is_certain)
            try:
                backend = await self._resume_session(flow, self._find_route_cookie(request, key, keys))
            except Unavailable:
                is_certain = False  # the client then keeps its cookies, because this one may be valid
                continue
            if backend is not None:
                if verifies and not await service.monitor.checker.accepts_connections(backend):
                    backend = await service.replace_refused(flow, backend)
                set_cookie = self._update_cookie(request, held, key, backend) if held and is_certain else ""
                return RoutingDecision(backend, set_cookie)
        if not keys:
            group, backend = self._choose_for_first_request(request)
            if verifies and not await service.monitor.checker.accepts_connections(backend):
                seed = group.seed.to_bytes(8) if group else secrets.token_bytes(8)
                backend = await service.find_replacement(seed, backend)
                if group:
                    group.backend = backend
            return RoutingDecision(backend, self._start_session(request, held, group, backend))
        seed = self._get_flow(keys[0]).source  # the same for parallel requests, at all agents
        backend = service.choose(seed)
        if verifies and not await service.monitor.checker.accepts_connections(backend):
            backend = await service.find_replacement(seed, backend)
        is_certain &= not (held and service.pool.may_serve_elsewhere(None))
        return RoutingDecision(backend, self._start_session(request, held, None, backend) if is_certain else "")

    async def _replace_marker(
        self, request: HttpRequest, held: HeldCookies, marker: bytes, *, verifies: bool, is_certain: bool
    ) -> RoutingDecision:
        """Starts a session on a marker's backend, even a draining one, because the user may be logged in there."""
        service = self.service
        seed = sha256(self.find_header(request)).digest()  # the same for parallel requests
        try:
            named = await self._find_named_backend(RouteCookie.unpack(marker))
        except Unavailable:
            named, is_certain = None, False
        if named and verifies:
            await service.monitor.checker.accepts_connections(named)
        backend = service.choose(seed) if named is None or await service.must_move(named) else named
        service.pool.record_use(backend)
        if not is_certain or (backend != named and service.pool.may_serve_elsewhere(named)):
            return RoutingDecision(backend)
        key = create_key(service.config, request, backend)
        self._await_key(key, backend)
        return RoutingDecision(backend, format_update(service.config, request, held, marker, key, time.time()))

    def find_current(self, request: HttpRequest) -> Backend | None:
        """Returns the backend that an issued cookie has now, whatever its health. Never waits."""
        service = self.service
        if not (key := self.find_key(request)):
            return None
        named = (backend for backend in service.pool.records if names_backend(key, service.config.name, backend))
        backend = service.store.affinity.get(self._get_flow(key)) or next(named, None)
        record = service.pool.records.get(backend) if backend else None
        return backend if record and record.state is not BackendState.DISABLED else None

    def _list_keys(self, header: bytes) -> list[bytes]:
        config = self.service.config
        if config.is_issued:
            return list(read_held_cookies(config, header).suffixes)
        values = list_cookies(header, config.cookie) if config.cookie else [header]
        return list(filter(None, values[: constants.COOKIE_VALUES_MAX if config.is_learned else 1]))

    def _get_flow(self, key: bytes) -> FlowTuple:
        return session_flow(self.service.config.name, _shorten(key))

    def _choose_for_first_request(self, request: HttpRequest) -> tuple[RequestGroup | None, Backend]:
        service = self.service
        if not service.config.cookie or (group := self._groups.join(request, time.time())) is None:
            return None, service.choose_for_new_session(secrets.randbits(64))
        if group.backend is not None and gets_new_sessions(service.pool, group.backend):
            backend = group.backend
            service.pool.record_use(backend)
            service.count_new_session(backend)
        else:
            backend = group.backend = service.choose_for_new_session(group.seed)
        return group, backend

    def _start_session(
        self, request: HttpRequest, held: HeldCookies | None, group: RequestGroup | None, backend: Backend
    ) -> str:
        """Returns the Set-Cookie value for a request without a session, or ""."""
        config = self.service.config
        if held is not None:
            key = create_key(config, request, backend)
            self._await_key(key, backend)
            if group is not None:
                self._groups.record_key(group, key)
            return format_new_key(config, request, held, key, time.time())
        # Half of the limit is a margin for the requests in progress, whose responses will carry no route cookie.
        if self._count_first_visits() > constants.FIRST_VISITS_PER_TTL / 2:
            self.service.pool.await_session(backend, time.monotonic() + self._unstored_lifetime_s)
            value = RouteCookie.issue(config.name, backend).encode()
            return f"{self._learned_route_cookie.decode()}={value}; {choose_attributes(config, request)}"
        if config.is_learned:
            self.service.pool.await_session(backend, time.monotonic() + UNSTORED_SESSION_S)
        return ""

    def _update_cookie(self, request: HttpRequest, held: HeldCookies, key: bytes, backend: Backend) -> str:
        """Returns the Set-Cookie value for a request of an issued session, or ""."""
        service = self.service
        now_s = time.time()
        new_key = key
        # A substitute is not in the record. It serves single requests, and the session stays where it is.
        if self._needs_reissue(key, backend) and service.store.affinity.get(self._get_flow(key)) == backend:
            new_key = RouteCookie.unpack(key).reissue(service.config.name, backend, now_s).encode().encode()
            self._await_key(new_key, backend)
        return format_update(service.config, request, held, key, new_key, now_s)

    def _needs_reissue(self, key: bytes, backend: Backend) -> bool:
        """A new cookie starts a session like any other, so its backend must accept new sessions."""
        service = self.service
        return not names_backend(key, service.config.name, backend) and gets_new_sessions(service.pool, backend)

    def _await_key(self, key: bytes, backend: Backend) -> None:
        """Makes drains wait for an issued cookie, which is not stored until it returns."""
        self.service.pool.await_session(backend, time.monotonic() + self._unstored_lifetime_s)
        self.service.record_first_visit(key.decode(), backend)

    async def observe(
        self, request: HttpRequest, backend: Backend, response_header: bytes, delete_status: int | None
    ) -> None:
        """Learns the key in a response to `request`, if it has a new one, or ends the session after a logout.
        `delete_status` is the response's status if the request was a DELETE. Raises InvalidArgument and Unavailable."""
        config = self.service.config
        if config.cookie:
            key, is_logout = self._read_set_cookies(request, response_header)
        else:
            key, is_logout = response_header, is_accepted_delete(config, delete_status)
        previous_keys = self._list_keys(self.find_header(request))
        if is_logout:
            await self._end_session(self.find_key(request), backend)
        if not key or key in previous_keys:  # a backend may echo a key that belongs to another one
            return
        if config.cookie and not any(map(self.find_known, previous_keys)):
            if self._count_first_visits() >= constants.FIRST_VISITS_PER_TTL:
                return
            self._first_visits += 1
            if not previous_keys and (group := self._groups.find(request)) is not None:
                self._groups.record_key(group, key)
        await self.service.learn(self._get_flow(key), backend)

    def _read_set_cookies(self, request: HttpRequest, headers: bytes) -> tuple[bytes, bool]:
        """Returns the key that a response sets, or b"", and whether it is a logout."""
        config = self.service.config
        changes = parse_set_cookies(headers, config.cookie, time.time())
        if not config.is_learned:
            return changes.value, False
        status = self.service.monitor.status
        if status.cookie_scopes.record(changes):
            status.publish()
        # Of several cookies with this name, the one that holds the key may have a scope that no agent has seen.
        count = len(list_cookies(_join_cookies(request), config.cookie))
        is_logout = status.cookie_scopes.is_logout(changes) and count == 1
        return changes.value, is_logout

    async def _end_session(self, key: bytes, backend: Backend) -> None:
        """Releases a session if its own backend has ended it. Any other one merely does not know the key."""
        if key:
            flow = self._get_flow(key)
            if await self.service.store.find_known(flow) == backend:
                await self.service.store.release(flow)

    async def _resume_session(self, flow: FlowTuple, cookie: RouteCookie | None) -> Backend | None:
        """Returns the backend of a key, or None if the key must not be stored."""
        service = self.service
        if not (service.config.is_issued or service.config.is_learned):
            return await service.assign(flow)
        backend = (
            await service.store.find_known(flow)
            or (cookie and await self._read_route_cookie(flow, cookie))
            or await service.store.find(flow)
        )
        return backend and await service.assign(flow, backend)

    def _find_route_cookie(self, request: HttpRequest, key: bytes, keys: Sequence[bytes]) -> RouteCookie | None:
        """Returns the cookie that can store `key`. Of several learned keys that is the last, because another one may
        be stored already."""
        if self.service.config.is_issued:
            return RouteCookie.unpack(key)
        value = find_cookie(_join_cookies(request), self._learned_route_cookie) if key == keys[-1] else b""
        return RouteCookie.decode(value)

    async def _read_route_cookie(self, flow: FlowTuple, cookie: RouteCookie) -> Backend | None:
        """Returns the backend for a session that is not stored, if its route cookie is valid."""
        service = self.service
        if (backend := await self._find_named_backend(cookie)) is None:
            return None
        if time.time() < cookie.issued_s + self._unstored_lifetime_s or self.fallback.may_have_served(time.monotonic()):
            return backend
        if service.config.is_learned:
            return None
        # The session has expired. The backend may still know the user, but a drain must come to an end.
        if gets_new_sessions(service.pool, backend) or service.pool.may_serve_elsewhere(backend):
            return backend
        return service.choose_for_new_session(int.from_bytes(flow.source[-8:]))

    async def _find_named_backend(self, cookie: RouteCookie) -> Backend | None:
        service = self.service
        backend = await service.monitor.listings.find(listing_flow_by_hash(service.config.name, cookie.listing_hash))
        return backend if backend is not None and cookie.was_issued_for(backend) else None

    @property
    def _unstored_lifetime_s(self) -> float:
        return UNSTORED_COOKIE_TTLS * self.service.config.ttl_s

    @property
    def _learned_route_cookie(self) -> bytes:
        return b"rocinante-" + self.service.config.name.encode()

    def _count_first_visits(self) -> float:
        now_s = time.monotonic()
        leaked = constants.FIRST_VISITS_PER_TTL * (now_s - self._first_visits_updated_s) / self.service.config.ttl_s
        self._first_visits = max(0.0, self._first_visits - leaked)
        self._first_visits_updated_s = now_s
        return self._first_visits


def _shorten(key: bytes) -> bytes:
    """Replaces a key that is too long with its hash. Rejecting it would let any client trigger the proxy's fallback."""
    return key if len(key) <= SESSION_KEY_BYTES_MAX else sha256(key).digest()


def _join_cookies(request: HttpRequest) -> bytes:
    return b";".join(request.header_values(b"cookie"))
