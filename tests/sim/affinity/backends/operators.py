"""An operator who drains, disables and enables one backend through `client.backends`, and a hook that only waits."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import cycle
from typing import Final

from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.errors import FailedPrecondition, NotFound, OutcomeUnknown, Reason, Unavailable
from rocinante.formats.backends import BackendState, BackendStatus, ServiceStatus
from rocinante.server.api.handlers.drains import check_safe_to_stop
from tests.sim.affinity.backends.deadlines import DEADLINE_S_MAX, DeadlineOracle
from tests.sim.affinity.backends.oracle import Oracle
from tests.sim.affinity.backends.plan import SERVICE
from tests.sim.affinity.backends.servers import Server
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.site import ServingSite

_POLL_INTERVAL_S: Final = 1.0
_HOOK_TIMEOUT_S: Final = 5.0


class Operator:
    def __init__(self, world: World, oracle: Oracle, site: ServingSite, server: Server) -> None:
        self._world = world
        self._oracle = oracle
        self._site = site
        self._server = server
        self._api = world.connect_operator(site).backends
        self._deadline_watch: asyncio.Task[None] | None = None

    # --- commands

    async def close(self, state: BackendState, deadline_s: float | None = None) -> bool:
        """Drains or disables the server, and returns whether the cluster has accepted that."""
        server = self._server
        scheduler = self._world.scheduler
        server.operator_site = self._site
        server.maybe_closed.record(True, scheduler.now)
        server.maybe_disabled.record(state is BackendState.DISABLED, scheduler.now)
        if deadline_s is not None:
            deadline = DeadlineOracle(self._world, self._oracle.connectivity, server, deadline_s)
            self._deadline_watch = self._world.spawn(self._watch_deadline(deadline))
        if is_accepted := await self._set_state(state, deadline_s):
            server.closed.record(True, scheduler.now)
            server.disabled.record(state is BackendState.DISABLED, scheduler.now)
        return is_accepted

    async def enable(self) -> None:
        """Enables the server. After a drain with a deadline, returns once that can have no further effect."""
        server = self._server
        for periods in (server.closed, server.disabled, server.safe_to_stop):
            periods.record(False, self._world.scheduler.now)
        await self._set_state(BackendState.ENABLED)
        for periods in (server.maybe_closed, server.maybe_disabled):
            periods.record(False, self._world.scheduler.now)
        if self._deadline_watch is not None:
            await self._deadline_watch

    async def _set_state(self, state: BackendState, deadline_s: float | None = None) -> bool:
        """Repeats the command until its outcome is known."""
        address = self._server.address
        change = partial(
            self._api.change_states, service=SERVICE, deadline_s=deadline_s, force=state is BackendState.ENABLED
        )
        while True:
            try:
                await run_in_greenlet(change, address, state)
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(_POLL_INTERVAL_S)
            except (FailedPrecondition, NotFound) as error:
                self._world.note("state refused", error.message)
                return False
            else:
                suffix = f", for {deadline_s:g} s" if deadline_s else ""
                self._world.note(f"backend {state}", f"{address} in {self._site.name}{suffix}")
                return True

    async def _watch_deadline(self, deadline: DeadlineOracle) -> None:
        """Reads the state in each datacenter in turn, until all must know of the enable, and the deadline is over."""
        world = self._world
        scheduler = world.scheduler
        server = self._server
        scheduler.schedule(deadline.earliest_s - scheduler.now, None, "deadline", deadline.allow_disabling)
        for site, api in cycle([(site, world.connect_operator(site).backends) for site in world.sites]):
            await asyncio.sleep(_POLL_INTERVAL_S)
            asked_s = scheduler.now
            with suppress(Unavailable, OutcomeUnknown):
                query = partial(api.list, sessions=False, timeout_s=_POLL_INTERVAL_S)
                for service in await run_in_greenlet(query, SERVICE, server.address):
                    deadline.check_status(site, service.backends[0], asked_s)
            settled_s = max(deadline.earliest_s, server.maybe_closed.end_s, self._oracle.connectivity.unlinked.end_s)
            if asked_s > settled_s + DEADLINE_S_MAX + _POLL_INTERVAL_S:
                return

    # --- waiting

    async def wait_until_safe(self, timeout_s: float, exclude: Sequence[str] = ()) -> bool:
        """Waits as `drain --wait` does, but accepts the first clear result. Returns False after the timeout."""
        return await self._wait(partial(self._read_status, exclude), timeout_s, exclude)

    async def run_hook(self, timeout_s: float) -> bool:
        """Repeats `GET /v1/backends/safe-to-stop` until it succeeds. Returns False after the timeout."""
        return await self._wait(self._ask_safe_to_stop, timeout_s, ())

    async def _read_status(self, exclude: Sequence[str]) -> BackendStatus | str:
        (service,) = await run_in_greenlet(partial(self._api.list, exclude=exclude), SERVICE, self._server.address)
        (backend,) = service.backends
        return backend if backend.safe_to_stop or _has_passed_deadline(service) else str(service)

    async def _ask_safe_to_stop(self) -> BackendStatus | str:
        handler = partial(check_safe_to_stop, service=SERVICE, address=self._server.address, exclude=())
        try:
            async with asyncio.timeout(_HOOK_TIMEOUT_S):
                return (await asyncio.wrap_future(self._site.call_handler(handler))).backends[0]
        except Unavailable as error:
            if error.reason is not Reason.BACKEND_IN_USE:
                raise
            return error.message

    async def _wait(
        self, ask: Callable[[], Awaitable[BackendStatus | str]], timeout_s: float, exclude: Sequence[str]
    ) -> bool:
        """`ask` returns the status of a server that may be stopped, or else the obstacles."""
        scheduler = self._world.scheduler
        server = self._server
        until_s = scheduler.now + timeout_s
        while scheduler.now < until_s:
            with suppress(Unavailable, OutcomeUnknown, TimeoutError):
                if isinstance(result := await ask(), str):
                    self._oracle.drains.check_unfinished(server, self._site, exclude, result)
                else:
                    self._world.note(f"{self._describe_end(result)}{' with an exclusion' if exclude else ''}", server)
                    self._oracle.drains.check_claim(server, self._site, exclude, result)
                    return True
            await asyncio.sleep(_POLL_INTERVAL_S)
        return False

    def _describe_end(self, status: BackendStatus) -> str:
        if not status.safe_to_stop:
            return "deadline passed"
        if status.state is not BackendState.ENABLED:
            return f"safe to stop while {status.state}"
        return f"safe to stop after {'a self-drain' if self._server.drains_itself.is_true else 'a removal'}"


def _has_passed_deadline(service: ServiceStatus) -> bool:
    (backend,) = service.backends
    return backend.state is BackendState.DISABLED and backend.deadline_ms > 0 and not service.unconfirmed
