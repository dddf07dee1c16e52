"""An operator who drains, disables and enables one backend through `client.backends`."""

from __future__ import annotations

import asyncio
from typing import Final

from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.errors import FailedPrecondition, NotFound, OutcomeUnknown, Unavailable
from rocinante.formats.backends import BackendState
from tests.sim.affinity.backends.liveness import Liveness
from tests.sim.affinity.backends.plan import SERVICE
from tests.sim.affinity.backends.servers import Server
from tests.sim.affinity.backends.world import World
from tests.sim.affinity.site import ServingSite

_POLL_INTERVAL_S: Final = 1.0


class Operator:
    def __init__(self, world: World, liveness: Liveness, site: ServingSite, server: Server) -> None:
        self._world = world
        self._liveness = liveness
        self._site = site
        self._server = server
        self._api = world.connect_operator(site).backends

    async def close(self, state: BackendState) -> bool:
        """Drains or disables the server, and returns whether the cluster has accepted that."""
        server = self._server
        scheduler = self._world.scheduler
        server.operator_site = self._site
        server.maybe_closed.record(True, scheduler.now)
        server.maybe_disabled.record(state is BackendState.DISABLED, scheduler.now)
        if is_accepted := await self._set_state(state):
            server.closed.record(True, scheduler.now)
            server.disabled.record(state is BackendState.DISABLED, scheduler.now)
        return is_accepted

    async def enable(self) -> None:
        server = self._server
        for periods in (server.closed, server.disabled, server.safe_to_stop):
            periods.record(False, self._world.scheduler.now)
        await self._set_state(BackendState.ENABLED)
        for periods in (server.maybe_closed, server.maybe_disabled):
            periods.record(False, self._world.scheduler.now)

    async def _set_state(self, state: BackendState) -> bool:
        """Repeats the command until its outcome is known."""
        is_forced = state is BackendState.ENABLED
        while True:
            try:
                await run_in_greenlet(
                    self._api.set_state, self._server.address, state, service=SERVICE, force=is_forced
                )
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(_POLL_INTERVAL_S)
            except (FailedPrecondition, NotFound) as error:
                self._world.note("state refused", error.message)
                return False
            else:
                self._world.note(f"backend {state}", f"{self._server} in {self._site.name}")
                return True

    async def wait_until_safe(self, timeout_s: float) -> bool:
        """Waits for two clear results in a row, as `drain --wait` does. Returns False after the timeout."""
        scheduler = self._world.scheduler
        deadline_s = scheduler.now + timeout_s
        was_clear = False
        while scheduler.now < deadline_s:
            try:
                (service,) = await run_in_greenlet(self._api.list, SERVICE, self._server.address)
            except (Unavailable, OutcomeUnknown):
                was_clear = False
            else:
                if was_clear and service.backends[0].safe_to_stop:
                    self._server.safe_to_stop.record(True, scheduler.now)
                    self._world.note("safe to stop", self._server)
                    return True
                if not (was_clear := service.backends[0].safe_to_stop):
                    self._liveness.check_unfinished_drain(self._server, service)
            await asyncio.sleep(_POLL_INTERVAL_S)
        return False
