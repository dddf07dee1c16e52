"""Runs the evacuations, returns and drills that this node has accepted, on the `verdicts` thread.

A move needs no leader of its own. If this node stops, the balancers end the move (backends/evacuation/follower.py)."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial

from rocinante import limits
from rocinante.backends.evacuation.run import STEP_S, MoveRun
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import FlowRecord, encode_batch
from rocinante.formats.evacuation import MoveRequest, TrafficMove
from rocinante.formats.health import HealthLevel
from rocinante.server.interfaces import NodeInterface
from rocinante.server.monitoring.monitor import ClusterMonitor
from rocinante.state.command import CommandKind
from rocinante.tables.explicit_deadlines import ALL_EXPLICIT
from rocinante.tables.flow_commands import encode_deadline_sources, encode_put

logger = logging.getLogger(__name__)


class TrafficMover:
    """`submit` runs a function on that thread."""

    def __init__(
        self,
        node: NodeInterface,
        monitor: ClusterMonitor,
        propose: Callable[[CommandKind, bytes], object],
        loop: asyncio.AbstractEventLoop,
        submit: Callable[[Callable[[], None]], None],
        monotonic: Callable[[], float],
    ) -> None:
        self._node = node
        self._monitor = monitor
        self._propose = propose
        self._loop = loop
        self._submit = submit
        self._monotonic = monotonic
        self._runs: dict[str, MoveRun] = {}

    def begin(self, request: MoveRequest) -> Future[TrafficMove]:
        """Thread-safe. The future has the move when it has begun, or the error of `MoveRun`."""
        result: Future[TrafficMove] = Future()
        self._submit(partial(self._begin, request, result))
        return result

    def _begin(self, request: MoveRequest, result: Future[TrafficMove]) -> None:
        if not result.set_running_or_notify_cancel():
            return
        services = self._monitor.backends.read_movable_services()
        known = (item.move for facts in services for item in facts.move_records if item.is_progress)
        moves = {move.id: move for move in (*known, *(run.move for run in self._runs.values()))}
        try:
            if (move := moves.get(request.move.id)) is None:
                run = self._runs[request.move.id] = MoveRun(request, services, self._monotonic(), self._node.now_ms())
                move = run.move
                self._step(run)
            elif (move.action, move.place.lower()) != (request.move.action, request.move.place.lower()):
                raise InvalidArgument("id", f"was already used for another move ({move.action} {move.place})")
            result.set_result(move)
        except RocinanteError as error:
            result.set_exception(error)

    def _step(self, run: MoveRun) -> None:
        self._write(run.step(self._monitor.backends.read_movable_services(), self._monotonic(), self._node.now_ms()))
        if run.has_ended:
            del self._runs[run.move.id]
            self._record_event(run.move)
            return
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._loop.call_later, STEP_S, self._submit, partial(self._step, run))

    def _write(self, records: list[FlowRecord]) -> None:
        origin = self._node.status().datacenter
        try:
            for batch in encode_batch(records, bytes_max=limits.FLOW_BATCH_BYTES_MAX) if records else ():
                body = encode_deadline_sources(ALL_EXPLICIT) + encode_put(origin, self._node.prepare_flows(batch))
                self._propose(CommandKind.FLOW_PUT, body)
        except RocinanteError as error:
            logger.warning("cannot store the progress of a move: %s", error)

    def _record_event(self, move: TrafficMove) -> None:
        caller = move.requested_by and f" by {move.requested_by}"
        text = f"{move.action} {move.place}{caller}: {'; '.join(move.message.splitlines())}"
        level = HealthLevel.INFO if move.has_succeeded else HealthLevel.WARN
        self._monitor.queue_event("evacuation", text, level, move.place)
