"""Publishes the verdicts on the application's backends while this node is the leader.

The event loop only follows the node's role and sets the timer. The count takes as long as there are changed records, so
it runs on the `verdicts` thread. There is no timer while there is no status record."""

import asyncio
import logging
import math
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING

from rocinante import limits
from rocinante.backends.verdict_planner import VerdictPlan, VerdictPlanner
from rocinante.errors import RocinanteError
from rocinante.flows import encode_batch
from rocinante.server.interfaces import ProposalOutcome
from rocinante.server.monitoring.backend_feed import StatusFeed
from rocinante.server.node import constants
from rocinante.server.node.consensus.driver import PublishedStatus
from rocinante.server.node.replica import Replica
from rocinante.state.command import CommandKind
from rocinante.tables.explicit_deadlines import ALL_EXPLICIT
from rocinante.tables.flow_commands import encode_deadline_sources, encode_delete, encode_put

if TYPE_CHECKING:
    from rocinante.server.node.node import Node

logger = logging.getLogger(__name__)


class ApplyProgress:
    """Tracks how old a leader's applied state is. A busy leader has never applied its whole log, so this notes the end
    of the log from time to time, and waits until that entry is applied."""

    def __init__(self, last_index: int, now_s: float) -> None:
        self._barrier = last_index, now_s
        self.complete_s = -math.inf
        """The node has applied everything that its log contained at this time."""

    def update(self, applied: int, last_index: int, now_s: float) -> None:
        index, noted_s = self._barrier
        if applied >= index:
            self.complete_s = now_s if applied >= last_index else noted_s
            self._barrier = last_index, now_s


class VerdictPublisher:
    """Counts the votes after each change, and proposes the writes that `VerdictPlanner` asks for, one at a time."""

    def __init__(
        self,
        node: Node,
        feed: StatusFeed,
        replica: Replica,
        loop: asyncio.AbstractEventLoop,
        submit: Callable[[Callable[[], None]], None],
        monotonic: Callable[[], float],
    ) -> None:
        """`submit` runs a function on the `verdicts` thread."""
        self._submit = submit
        self._node = node
        self._feed = feed
        self._replica = replica
        self._monotonic = monotonic
        self._loop = loop
        self._term = 0
        """The term in which this node leads, or 0."""
        self._progress = ApplyProgress(0, 0.0)
        self._planner: VerdictPlanner | None = None
        """Set once the leader has applied the log of its predecessors. Only `_count` uses it."""
        self._stalled_s = -math.inf
        """When the event loop last found the applied state outdated."""
        self._is_scheduled = False
        # Only `_count` changes the remaining fields.
        self._resumed_s = -math.inf
        self._due_s = 0.0
        self._writes: list[Future[ProposalOutcome]] = []
        self._last_write: object = None
        self._repeat_s = 0.0
        """The last write is not repeated before this time."""
        feed.on_change = self._wake

    def observe_status(self, published: PublishedStatus) -> None:
        """Follows the node's role and progress, and starts a count that is due. Runs on the event loop."""
        status = published.status
        now_s = published.published_at
        term = status.term if self._replica.is_serving_leader() else 0
        if term != self._term:
            self._term = term
            self._progress = ApplyProgress(status.last_index, now_s)
            self._planner = None
        if not term:
            return
        is_due = now_s >= self._due_s
        if self._planner is not None and self._is_stalled(now_s):
            self._stalled_s, is_due = now_s, True
        self._progress.update(self._replica.apply_worker.applied, status.last_index, now_s)
        if self._planner is None and self._progress.complete_s > -math.inf:
            self._planner, is_due = VerdictPlanner(self._node.config.datacenter, now_s), True
        if is_due and self._feed.record_count:
            self._wake()

    @property
    def _stall_s(self) -> float:
        return constants.VERDICT_STALL_S + self._node.config.timers.tick_ms / 1000

    def _is_stalled(self, now_s: float) -> bool:
        return now_s - self._progress.complete_s > self._stall_s

    def _wake(self) -> None:
        """Schedules a count. Thread-safe: at worst, two threads schedule one each."""
        if self._planner is not None and not self._is_scheduled:
            self._is_scheduled = True
            with suppress(RuntimeError):  # the loop has closed
                self._loop.call_soon_threadsafe(self._loop.call_later, constants.VERDICT_DELAY_S, self._start_count)

    def _start_count(self) -> None:
        self._submit(self._count)

    def _resume(self, planner: VerdictPlanner, stalled_s: float) -> None:
        if stalled_s > self._resumed_s:
            self._resumed_s = stalled_s
            planner.resume(stalled_s)

    def _count(self) -> None:
        self._is_scheduled = False
        if (planner := self._planner) is None or self._replica.admission.stopping.is_set():
            return
        if not all(write.done() for write in self._writes):
            self._wake()
            return
        now_s, now_ms = self._monotonic(), self._node.now_ms()  # the index is complete up to this time
        self._resume(planner, now_s if self._is_stalled(now_s) else self._stalled_s)
        with self._feed.open_index() as index:
            plan = planner.plan(index, now_s, now_ms)
        counted_s = self._monotonic()
        if counted_s - now_s > self._stall_s:
            self._resume(planner, counted_s)  # the observers learn only now that they must respond
        if planner is not self._planner or counted_s - self._replica.driver.published.published_at > self._stall_s:
            return  # this node has a successor, or was paused and may not know that yet
        self._due_s = plan.due_s
        if not (plan.puts or plan.deletions):
            self._last_write = None
            return
        content = [(record.original, record.application_data) for record in plan.puts], plan.deletions
        if content != self._last_write or now_s >= self._repeat_s:
            self._last_write = content
            self._repeat_s = now_s + constants.VERDICT_RETRY_S
            self._propose(plan)
        self._due_s = min(self._due_s, self._repeat_s)

    def _propose(self, plan: VerdictPlan) -> None:
        origin = self._node.config.datacenter
        commands = [(CommandKind.FLOW_DELETE, encode_delete(origin, plan.deletions))] if plan.deletions else []
        try:
            for batch in encode_batch(plan.puts, bytes_max=limits.FLOW_BATCH_BYTES_MAX):
                body = encode_deadline_sources(ALL_EXPLICIT) + encode_put(origin, self._node.prepare_flows(batch))
                commands.append((CommandKind.FLOW_PUT, body))
            propose = self._replica.proposer.propose_internal
            self._writes = [propose(kind, body, constants.VERDICT_WRITE_TIMEOUT_S) for kind, body in commands]
        except RocinanteError as error:
            logger.debug("cannot publish the verdicts on the backends: %s", error)
