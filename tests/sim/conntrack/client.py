"""A simulated connection from an agent to its datacenter's cluster, with delayed writes, lookups and watch events."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from operator import attrgetter
from typing import Any, Final

from rocinante.client import FlowChange, FlowLookupResult, PutFlowsResult
from rocinante.errors import OutcomeUnknown, Unavailable
from rocinante.flows import BatchKind, FlowRecord
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.grpc import constants
from tests.sim.scheduler import ScheduledHost, Scheduler

from .fake_cluster import FakeFlowCluster, encode_batches, parse_batch_info

TIMEOUT_S: Final = 5.0
SETTLED_S: Final = 3.0
"""Time after which an unchanged record is known everywhere, unless a fault is active."""
_RECONNECT_DELAY_S: Final = 1.0
_RETRY_INTERVAL_S: Final = 0.2
_QUEUE_MAX: Final = 256
_COMMIT_LATENCY_S: Final = 0.005
_LOST_BATCH_PROBABILITY: Final = 0.02
"""Fraction of batches that are forwarded to other agents but never committed."""
_DUPLICATE_BATCH_PROBABILITY: Final = 0.02
"""Fraction of batches that are forwarded a second time after their commit, because the response was lost."""


class FakeClusterClient:
    """A fake cluster client that implements both `FlowCluster` and `FlowChangeSource`.

    `wake` is called when a change arrives. `latency_max_s` is the maximum latency of a message."""

    timeout_s = TIMEOUT_S

    def __init__(
        self,
        scheduler: Scheduler,
        site: FakeFlowCluster,
        host: ScheduledHost,
        latency_max_s: float,
        wake: Callable[[], None],
        *,
        forward_uncommitted: bool = False,
    ) -> None:
        self._uncommitted: list[FlowChange] | None = [] if forward_uncommitted else None
        """Uncommitted batches that have not been delivered to the agent yet, or None if it does not subscribe to
        them."""
        self.on_forwarded: Callable[[], None] | None = None
        """Callback that runs once the next batch has been forwarded to other agents, before it is committed."""
        self._scheduler, self._site, self._host, self._latency_max_s, self._wake = (
            scheduler,
            site,
            host,
            latency_max_s,
            wake,
        )
        self.reachable = True
        self.reachable_since = scheduler.now
        self.lookup_delay_s = 0.0
        """Additional delay of the response to a lookup."""
        self._last_write_at = 0.0
        """Time at which the last batch reaches the cluster. Keeps the batches in order."""
        self._pending_writes: deque[Future[PutFlowsResult]] = deque()
        """Futures of the batches that are not applied yet. Keeps the batches in order while they wait for the
        cluster."""
        self._queue: deque[FlowChange] = deque()
        self._position = -1
        """Position of the watch in the cluster's history, or -1 if the watch has not started."""
        self._closed = self._poll_scheduled = False
        self.is_live = False
        self.synced_since = 0.0
        self.resumed_at = 0.0
        """Time at which the agent resumed after its last pause."""
        self.problem = ""
        site.subscribers[self] = None
        self.notify_changed()

    @property
    def is_disconnected(self) -> bool:
        return not (self.reachable and self._site.up)

    def set_reachable(self, reachable: bool) -> None:
        self.reachable, self.reachable_since = reachable, self._scheduler.now

    # --- writes and lookups

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        assert isinstance(flows, bytes)
        future: Future[PutFlowsResult] = Future()
        count = parse_batch_info(flows).count
        deadline, synced_until = self._scheduler.now + TIMEOUT_S, self._get_synced_until()
        must_forward = self._uncommitted is not None and len(flows) <= constants.FLOW_UNCOMMITTED_BYTES_MAX

        def write() -> None:
            nonlocal must_forward
            if self._closed:
                return
            if (self.is_disconnected or self._pending_writes[0] is not future) and self._scheduler.now < deadline:
                retry_delay_s = (
                    _RETRY_INTERVAL_S if self.is_disconnected or self._uncommitted is None else _COMMIT_LATENCY_S
                )
                self._scheduler.schedule(retry_delay_s, self._host, "write", write)
                return
            self._pending_writes.remove(future)
            # A client sends nothing after its deadline.
            if self.is_disconnected or self._scheduler.now > deadline + _RECONNECT_DELAY_S:
                future.set_exception(Unavailable("the cluster is unavailable"))
                return
            if must_forward:  # the cluster may fail, or the agent may crash, before the commit
                must_forward = False
                self._site.forward_uncommitted(self, flows)
                self._pending_writes.appendleft(future)
                self._schedule(write)
                if self.on_forwarded is not None:
                    callback, self.on_forwarded = self.on_forwarded, None
                    self._scheduler.schedule(0.0, None, "passed on", callback)
                return
            if self._uncommitted is not None and self._scheduler.random_float() < _LOST_BATCH_PROBABILITY:
                future.set_exception(Unavailable("the leader lost the batch"))
                return
            index = self._site.put(self._site.name, flows, synced_until)
            if self._uncommitted is not None and self._scheduler.random_float() < _DUPLICATE_BATCH_PROBABILITY:
                self._schedule(lambda: self._site.forward_uncommitted(self, flows))
            if self._scheduler.random_float() < 0.01:
                self._schedule(lambda: future.set_exception(OutcomeUnknown("the response was lost")))
            else:
                self._schedule(lambda: future.set_result(PutFlowsResult(count, index)))

        self._pending_writes.append(future)
        self._schedule_in_order(write)
        return future

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowLookupResult]:
        future: Future[FlowLookupResult] = Future()

        def run_lookup() -> None:
            if self.is_disconnected:
                future.set_exception(Unavailable("the cluster is unavailable"))
                return
            records = {key: value for key in keys if (value := self._site.get(key)) is not None}
            batches = encode_batches(records)
            variable = batches.pop(BatchKind.VARIABLE, b"")
            packed = flow_pb2.PackedFlows(
                found=bytes(key in records for key in keys),
                origins=[self._site.name],
                batch=b"".join(batches.values()),
                variable=variable,
            )
            result = FlowLookupResult(packed, len(self._site.history), 0, self._site.now_ms())
            if self.lookup_delay_s:
                self._scheduler.schedule(self.lookup_delay_s, self._host, "answer", lambda: future.set_result(result))
            else:
                future.set_result(result)

        self._schedule(run_lookup)
        return future

    def close(self) -> None:
        self._closed = True
        self._site.subscribers.pop(self, None)

    # --- watch

    def fileno(self) -> int:
        return -2

    @property
    def ready(self) -> bool:
        return bool(self._queue)

    def read_changes(self, limit: int) -> Iterator[FlowChange]:
        for _ in range(min(limit, len(self._queue))):
            yield self._queue.popleft()

    def interrupt_watch(self) -> None:
        """Interrupts the watch, which then restarts with a full sync."""
        self._position, self.is_live = -1, False
        self.notify_changed()

    def notify_changed(self) -> None:
        """Schedules a poll of the watch because the cluster's state has changed."""
        if not self._poll_scheduled:
            self._poll_scheduled = True
            self._schedule(self._poll_watch)

    def notify_uncommitted(self, change: FlowChange) -> None:
        """Queues an uncommitted batch for delivery, if the agent subscribes to them."""
        if self._uncommitted is not None and self._position >= 0:
            self._uncommitted.append(change)
            self.notify_changed()

    def _poll_watch(self) -> None:
        """Moves new changes from the cluster's history to the agent's queue."""
        self._poll_scheduled = False
        if self._closed:
            return
        if self.is_disconnected:
            self._position, self.is_live, self.problem = -1, False, "no node can be reached"
            self._poll_scheduled = True
            self._scheduler.schedule(_RECONNECT_DELAY_S, self._host, "watch", self._poll_watch)
            return
        if self._position < 0:
            self._uncommitted = None if self._uncommitted is None else []
            # A snapshot page is read slightly after the index that it reports, so changes in between are delivered
            # twice.
            self._position = max(len(self._site.history) - int(3 * self._scheduler.random_float()), 0)
            self._queue.extend(self._site.snapshot())
            self.is_live, self.problem, self.synced_since = True, "", self._scheduler.now
        new_changes = self._site.history[self._position : self._position + _QUEUE_MAX]
        self._position += len(new_changes)
        if self._uncommitted:  # merge the uncommitted batches in index order
            new_changes = sorted(
                [*new_changes, *(each for each in self._uncommitted if each.index <= self._position)],
                key=attrgetter("index"),
            )
            self._uncommitted = [each for each in self._uncommitted if each.index > self._position]
        self._queue.extend(new_changes)
        if self._queue:
            self._wake()
        if self._position < len(self._site.history):
            self.notify_changed()

    def _get_synced_until(self) -> float:
        """Returns the time up to which the agent is certain to have received other agents' writes, or 0."""
        settled_at = self._scheduler.now - SETTLED_S
        return settled_at if self.is_live and max(self.synced_since, self.resumed_at) < settled_at else 0.0

    # --- latency

    def _schedule(self, callback: Callable[[], Any]) -> None:
        self._scheduler.schedule(
            0.0005 + self._latency_max_s * self._scheduler.random_float(), self._host, "cluster", callback
        )

    def _schedule_in_order(self, callback: Callable[[], None]) -> None:
        now = self._scheduler.now
        self._last_write_at = max(
            self._last_write_at, now + 0.0005 + self._latency_max_s * self._scheduler.random_float()
        )
        self._scheduler.schedule(self._last_write_at - now, self._host, "write", callback)
