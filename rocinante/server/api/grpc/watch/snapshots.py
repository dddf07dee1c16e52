"""Admits a few watch snapshots at a time, in the order of their requests.

If a whole fleet loaded the table at once, each snapshot would take as long as all of them together. The node would hold
a page for every client, and all changes of that time.

Slow clients must not hold up the others. A snapshot therefore counts toward `WATCH_SNAPSHOTS_ACTIVE` only for
`WATCH_SNAPSHOT_TURN_S`, and afterward only toward `WATCH_SNAPSHOTS_MAX`. At that limit, a snapshot whose client has
stopped reading is aborted."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from rocinante.errors import Unavailable
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.futures import WakeupEvent


@dataclass(slots=True, eq=False)
class AdmittedSnapshot:
    """A snapshot in progress. Times are on the event loop's clock."""

    abort: asyncio.Timeout
    started_s: float
    progress_s: float
    """The time at which the client last accepted a page. The sender updates it."""


class SnapshotAdmission:
    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._queue: dict[WakeupEvent, None] = {}
        self._running: set[AdmittedSnapshot] = set()

    @asynccontextmanager
    async def admit(self, on_waiting: Callable[[], None]) -> AsyncIterator[AdmittedSnapshot]:
        """Waits for the caller's turn, and calls `on_waiting` periodically until then. Raises Unavailable if the
        snapshot is aborted."""
        await self._wait_for_turn(on_waiting)
        snapshot = AdmittedSnapshot(asyncio.timeout(None), started_s=self._now_s(), progress_s=self._now_s())
        self._running.add(snapshot)
        try:
            async with snapshot.abort:
                yield snapshot
        except TimeoutError:
            raise Unavailable(
                f"the client has not read its snapshot for {constants.WATCH_SNAPSHOT_STALL_S:g} s, "
                "and other clients are waiting for theirs"
            ) from None
        finally:
            self._running.remove(snapshot)
            self._wake_first()

    async def _wait_for_turn(self, on_waiting: Callable[[], None]) -> None:
        wake = WakeupEvent()
        self._queue[wake] = None
        try:
            while next(iter(self._queue)) is not wake or not self._make_room():
                on_waiting()
                await wake.wait(constants.WATCH_IDLE_PROGRESS_S)
        finally:
            del self._queue[wake]
            self._wake_first()

    def _wake_first(self) -> None:
        if self._queue:
            next(iter(self._queue))()

    def _make_room(self) -> bool:
        """Returns whether another snapshot may start now. Aborts a stalled one if that is the only way."""
        now_s = self._now_s()
        if len(self._running) < constants.WATCH_SNAPSHOTS_MAX:
            active = sum(now_s - snapshot.started_s < constants.WATCH_SNAPSHOT_TURN_S for snapshot in self._running)
            return active < constants.WATCH_SNAPSHOTS_ACTIVE
        slowest = min(self._running, key=lambda snapshot: snapshot.progress_s)
        if now_s - slowest.progress_s >= constants.WATCH_SNAPSHOT_STALL_S and not slowest.abort.expired():
            slowest.abort.reschedule(0)
        return False
