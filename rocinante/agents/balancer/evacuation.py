"""A balancer's part in an evacuation (backends/evacuation): it follows the move, and measures its traffic meanwhile."""

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.balancer.traffic_meter import TrafficMeter
from rocinante.agents.errors import AgentError
from rocinante.agents.state_file import JsonStateFile
from rocinante.backends.evacuation.follower import MoveFollower
from rocinante.backends.evacuation.handover import Handover
from rocinante.backends.evacuation.window import WINDOW_S, TrafficWindow
from rocinante.backends.flow_planner import Plan
from rocinante.backends.readiness import Readiness
from rocinante.backends.view import ServiceView
from rocinante.client.backends.publisher import HOST_CHARACTERS_MAX

log = logging.getLogger(__name__)
_FILE_NAME: Final = "evacuated.json"


class EvacuationParticipant:
    """Runs on the balancer's event loop. The state directory keeps a host evacuated if it boots without its cluster."""

    def __init__(self, meter: TrafficMeter | None, state_directory: Path | None) -> None:
        self._meter = meter
        self._file = JsonStateFile(state_directory / _FILE_NAME) if state_directory else None
        places = _decode_places(self._file.read()) if self._file else {}
        self._follower = MoveFollower(socket.gethostname()[:HOST_CHARACTERS_MAX], places)
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="traffic-meter")
        self._has_move = asyncio.Event()
        self._windows: Mapping[str, TrafficWindow] = {}
        self._hold_changed = asyncio.Event()
        self._handover = Handover()

    @property
    def is_evacuated(self) -> bool:
        return self._follower.is_evacuated

    @property
    def is_moving(self) -> bool:
        return self._follower.move is not None

    @property
    def handover(self) -> str:
        """Why keepalived must give up the addresses, or ""."""
        return self._handover.get_reason(self._follower.abandoned_s, time.monotonic())

    def update(self, views: Mapping[str, ServiceView]) -> None:
        follower = self._follower
        places, was_evacuated = follower.places, follower.is_evacuated
        held = follower.held
        follower.update(views, time.monotonic())
        if follower.places != places and self._file:
            self._file.write({"places": sorted(follower.places), "times_ms": follower.places})
        if follower.held != held:
            self._hold_changed.set()
        if follower.is_evacuated != was_evacuated:
            log.warning("this host is %s", "evacuated" if follower.is_evacuated else "no longer evacuated")
        (self._has_move.set if self.is_moving else self._has_move.clear)()

    def complete(self, service: str, readiness: Readiness) -> Readiness:
        readiness = readiness._replace(is_evacuated=self.is_evacuated)
        if (move := self._follower.move) is None:
            return readiness
        window = self._windows.get(service, TrafficWindow())
        return readiness._replace(move_id=move.id, move_phase=move.phase, window=window)

    async def measure(self, get_plan: Callable[[], Plan], on_window: Callable[[], None]) -> None:
        """Runs until it is cancelled. A failure leaves the reports without a new window, which ends the move."""
        while (meter := self._meter) is not None:
            try:
                await self._call(meter.stop)  # also that of a process that has ended during a move
            except (AgentError, DataPlaneError) as error:
                log.warning("cannot remove the rules that measure the traffic, until the next move: %s", error)
            await self._has_move.wait()
            try:
                await self._measure_windows(meter, get_plan(), on_window)
            except (AgentError, DataPlaneError) as error:
                log.warning("cannot measure the traffic: %s", error)
                await asyncio.sleep(WINDOW_S)
            self._windows = {}

    async def _measure_windows(self, meter: TrafficMeter, plan: Plan, on_window: Callable[[], None]) -> None:
        samplings = self._follower.samplings
        await self._call(lambda: meter.start(plan, samplings))
        self._handover.begin_move()
        self._hold_changed.set()
        while True:
            await self._follow_hold(meter, time.monotonic() + WINDOW_S)
            if not self.is_moving or self._follower.samplings != samplings:
                return
            self._windows = await self._call(meter.read)
            self._handover.observe(self._windows.values())
            on_window()

    async def _follow_hold(self, meter: TrafficMeter, until_s: float) -> None:
        """Applies each change at once, because new connections wait for it."""
        while True:
            try:
                async with asyncio.timeout(until_s - time.monotonic()):
                    await self._hold_changed.wait()
            except TimeoutError:
                return
            self._hold_changed.clear()
            await self._call(lambda: meter.hold(self._follower.held))

    def close(self) -> None:
        self._executor.shutdown(wait=False)

    async def _call[T](self, operation: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, operation)


def _decode_places(saved: Mapping[str, Any]) -> dict[str, int]:
    """A place without a valid time is ended by any return."""
    places, times_ms = saved.get("places"), saved.get("times_ms")
    times_ms = times_ms if isinstance(times_ms, dict) else {}
    names = map(str, places) if isinstance(places, list) else ()
    return {name: time_ms if isinstance(time_ms := times_ms.get(name), int) else 0 for name in names}
