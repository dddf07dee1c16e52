"""Keeps the route directory (route_directory.py) current."""

import asyncio
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from rocinante.agents.affinity.route_directory import LISTED_INTERVAL_S, KnownBackends, RouteDirectory, plan_routes
from rocinante.agents.affinity.routing import RequestRouter
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.services.constants import STATES_WAIT_S
from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.errors import RocinanteError


class RoutePublisher:
    def __init__(self, path: Path) -> None:
        self._directory = RouteDirectory(path)
        self._known: dict[SessionService, KnownBackends] = {}
        self._revisions: list[int] | None = None
        self._request: asyncio.Task[None] | None = None
        """It runs in the background, so that an outage of the cluster delays no update."""

    @property
    def problem(self) -> str:
        return self._directory.problem

    async def update(self, routers: Collection[RequestRouter]) -> None:
        """Writes the routes if a pool may have changed."""
        services = [router.service for router in routers if router.service.config.is_issued or router.fallback.exists]
        if services != list(self._known):
            self._known = {item: self._known.get(item) or await self._restore(item.config.name) for item in services}
            self._revisions = None
        self._request_listed()
        revisions = [router.service.monitor.status.revision for router in routers]
        if revisions != self._revisions:
            self._revisions = revisions
            now_s = time.monotonic()
            routes = {item.config.name: plan_routes(item.pool, now_s, known) for item, known in self._known.items()}
            if routes != self._directory.written:
                await asyncio.to_thread(self._directory.write, routes)

    async def _restore(self, name: str) -> KnownBackends:
        return KnownBackends(await asyncio.to_thread(self._directory.read, name), name)

    def _request_listed(self) -> None:
        """Updates the other hosts' backends of one service. It does not wait for a request that shows whether the proxy
        has a fallback, because that request may already need it."""
        if self._request:
            if not self._request.done():
                return
            self._request.result()
        if due := [item for item, known in self._known.items() if known.due_s <= time.monotonic()]:
            service = min(due, key=lambda item: self._known[item].due_s)
            self._request = asyncio.create_task(self._fetch_listed(service, self._known[service]))

    async def _fetch_listed(self, service: SessionService, known: KnownBackends) -> None:
        known.due_s = time.monotonic() + LISTED_INTERVAL_S
        api = service.store.client.backends
        with suppress(RocinanteError):
            for status in await run_in_greenlet(
                lambda: api.list(service.config.name, sessions=False, stale=True, timeout_s=STATES_WAIT_S)
            ):
                known.record_status(status, time.monotonic(), len(self._known))

    async def close(self) -> None:
        if self._request:
            self._request.cancel()
            await asyncio.gather(self._request, return_exceptions=True)
