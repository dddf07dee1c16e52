"""Finds the backend of a proxied request, and learns or ends a session from the backend's response.

| Service   | A request without a key           | A key that is not stored                                     |
| --------- | --------------------------------- | ------------------------------------------------------------ |
| `issued`  | a random backend and a new cookie | stored with the backend that it names; replaced if invalid   |
| `learned` | a random backend                  | routed by a hash, and not stored                             |
| neither   | a random backend                  | stored with a new backend                                    |

An unknown learned key is invalid, or its record is still on its way from another datacenter.

Many applications start a session for each request without a cookie. The number of such *first visits* that are learned
is therefore limited. Near that limit, clients also get a route cookie, with which their next request stores the
session."""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from typing import NamedTuple

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.cookies import (
    DEFAULT_ATTRIBUTES,
    RouteCookie,
    count_cookies,
    find_cookie,
    parse_set_cookies,
)
from rocinante.agents.affinity.logouts import is_accepted_delete
from rocinante.agents.affinity.selection import gets_new_sessions
from rocinante.agents.affinity.service import SessionService
from rocinante.errors import Unavailable
from rocinante.flows import Backend, FlowTuple, session_flow
from rocinante.flows.session import SESSION_KEY_BYTES_MAX, listing_flow_by_hash, pack_session_id
from rocinante.net.http1 import HttpRequest


class RoutingDecision(NamedTuple):
    backend: Backend
    set_cookie: str = ""


class RequestRouter:
    """Routes the proxied requests of one service."""

    def __init__(self, service: SessionService) -> None:
        self.service = service
        self._first_visits = 0.0
        """The level of a leaky bucket, which empties within one TTL."""
        self._first_visits_updated_s = time.monotonic()

    def find_key(self, request: HttpRequest) -> bytes:
        """Returns the key of a request, or b"" if it has none."""
        config = self.service.config
        if config.cookie:
            return _find_request_cookie(request, config.cookie)
        return b",".join(request.header_values(config.header))  # as Envoy joins a repeated header

    def find_known(self, key: bytes) -> Backend | None:
        """Returns the backend of a key if that takes no waiting."""
        if not 0 < len(key) <= SESSION_KEY_BYTES_MAX:
            return None
        return self.service.find_usable(pack_session_id(self.service.config.name, key))

    async def route(self, request: HttpRequest, *, verifies: bool) -> RoutingDecision:
        """Decides where a request goes. With `verifies`, replaces a backend that does not accept a connection now.
        Raises FlowError and Unavailable."""
        service = self.service
        key = self.find_key(request)
        if service.config.is_issued and RouteCookie.decode(key) is None:
            key = b""
        flow = session_flow(service.config.name, key or secrets.token_bytes())
        stored = None
        is_new = not key
        if key:
            with suppress(Unavailable):  # the client then keeps its cookie, which may be valid
                stored = await self._resume_session(flow, request)
                is_new = stored is None
        backend = stored or service.choose(flow.source)
        if verifies and not await service.monitor.checker.accepts_connections(backend):
            if stored:
                return RoutingDecision(await service.replace_refused(flow, backend))
            backend = await service.find_replacement(flow.source, backend)
        # Half of the limit is a margin for the requests in progress, whose responses will carry no route cookie.
        if is_new and (service.config.is_issued or self._count_first_visits() > constants.FIRST_VISITS_PER_TTL / 2):
            service.pool.await_session(backend, time.monotonic() + service.config.ttl_s)
            return RoutingDecision(backend, self._format_set_cookie(request, backend))
        if is_new and service.config.is_learned:
            service.pool.await_session(backend, time.monotonic() + constants.UNSTORED_SESSION_S)
        return RoutingDecision(backend)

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
        previous_key = self.find_key(request)
        if is_logout:
            await self._end_session(previous_key, backend)
        if not key or key == previous_key:  # a backend may echo a key that belongs to another one
            return
        if config.cookie and self.find_known(previous_key) is None:
            if self._count_first_visits() >= constants.FIRST_VISITS_PER_TTL:
                return
            self._first_visits += 1
        await self.service.learn(session_flow(config.name, key), backend)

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
        is_logout = (
            status.cookie_scopes.is_logout(changes) and count_cookies(_join_cookies(request), config.cookie) == 1
        )
        return changes.value, is_logout

    async def _end_session(self, key: bytes, backend: Backend) -> None:
        """Releases a session if its own backend has ended it. Any other one merely does not know the key."""
        if 0 < len(key) <= SESSION_KEY_BYTES_MAX:
            flow = session_flow(self.service.config.name, key)
            if await self.service.store.find_known(flow) == backend:
                await self.service.store.release(flow)

    async def _resume_session(self, flow: FlowTuple, request: HttpRequest) -> Backend | None:
        """Returns the backend of a key, or None if the key must not be stored."""
        service = self.service
        if not (service.config.is_issued or service.config.is_learned):
            return await service.assign(flow)
        backend = (
            await service.store.find_known(flow)
            or await self._read_route_cookie(flow, request)
            or await service.store.find(flow)
        )
        return backend and await service.assign(flow, backend)

    async def _read_route_cookie(self, flow: FlowTuple, request: HttpRequest) -> Backend | None:
        """Returns the backend for a session that is not stored, if the request has a valid route cookie."""
        service = self.service
        if (cookie := RouteCookie.decode(_find_request_cookie(request, self._route_cookie_name))) is None:
            return None
        backend = await service.monitor.listings.find(listing_flow_by_hash(service.config.name, cookie.listing_hash))
        if backend is None or not cookie.was_issued_for(backend):
            return None
        if time.time() < cookie.issued_s + service.config.ttl_s:
            return backend
        if service.config.is_learned:
            return None
        # The session has expired. The backend may still know the user, but a drain must come to an end.
        return backend if gets_new_sessions(service.pool, backend) else service.choose(flow.source)

    @property
    def _route_cookie_name(self) -> bytes:
        config = self.service.config
        return config.cookie if config.is_issued else b"rocinante-" + config.name.encode()

    def _format_set_cookie(self, request: HttpRequest, backend: Backend) -> str:
        config = self.service.config
        secure = "; Secure" if request.headers.get(b"x-forwarded-proto") == b"https" else ""
        value = RouteCookie.issue(config.name, backend).encode()
        return f"{self._route_cookie_name.decode()}={value}; {config.cookie_attributes or DEFAULT_ATTRIBUTES + secure}"

    def _count_first_visits(self) -> float:
        now_s = time.monotonic()
        leaked = constants.FIRST_VISITS_PER_TTL * (now_s - self._first_visits_updated_s) / self.service.config.ttl_s
        self._first_visits = max(0.0, self._first_visits - leaked)
        self._first_visits_updated_s = now_s
        return self._first_visits


def _find_request_cookie(request: HttpRequest, name: bytes) -> bytes:
    return find_cookie(_join_cookies(request), name)


def _join_cookies(request: HttpRequest) -> bytes:
    return b";".join(request.header_values(b"cookie"))
