"""A simulated connection from an agent to its datacenter's cluster, with delayed writes, lookups and watch events."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from operator import attrgetter
from typing import Any, Final

from rocinante.client import FlowChange, FlowsFound, PutFlowsResult
from rocinante.errors import OutcomeUnknown, Unavailable
from rocinante.flows import BatchKind, FlowRecord
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.grpc import bounds
from tests.sim.scheduler import Place, World

from .fake_cluster import Site, batches_of, info_of

TIMEOUT_S: Final = 5.0
SETTLED_S: Final = 3.0
"""Time after which an unchanged record is known everywhere, unless a fault is active."""
_AGAIN_S: Final = 1.0
_TRIES_S: Final = 0.2
_QUEUE_MAX: Final = 256
_COMMITS_S: Final = 0.005
_FAILS: Final = 0.02
"""Fraction of batches that are forwarded to other agents but never committed."""
_REPEATED: Final = 0.02
"""Fraction of batches that are forwarded a second time after their commit, because the response was lost."""


class Client:
    """A fake cluster client that implements both `FlowCluster` and `FlowChangeSource`.

    `wake` is called when a change arrives. `latency_max_s` is the maximum latency of a message."""

    timeout_s = TIMEOUT_S

    def __init__(
        self,
        world: World,
        site: Site,
        place: Place,
        slow_s: float,
        awake: Callable[[], None],
        *,
        early: bool = False,
    ) -> None:
        self._early: list[FlowChange] | None = [] if early else None
        """Uncommitted batches that have not been delivered to the agent yet, or None if it does not subscribe to
        them."""
        self.when_passed_on: Callable[[], None] | None = None
        """Callback that runs once the next batch has been forwarded to other agents, before it is committed."""
        self._world, self._site, self._place, self._slow_s, self._awake = world, site, place, slow_s, awake
        self.reachable = True
        self.reachable_since = world.now
        self.answers_s = 0.0
        """Additional delay of the response to a lookup."""
        self._written_at = 0.0
        """Time at which the last batch reaches the cluster. Keeps the batches in order."""
        self._waiting: deque[Future[PutFlowsResult]] = deque()
        """Futures of the batches that are not applied yet. Keeps the batches in order while they wait for the
        cluster."""
        self._queue: deque[FlowChange] = deque()
        self._position = -1
        """Position of the watch in the cluster's history, or -1 if the watch has not started."""
        self._closed = self._looks = False
        self.live = False
        self.synced_since = 0.0
        self.went_on_at = 0.0
        """Time at which the agent resumed after its last pause."""
        self.problem = ""
        site.followers[self] = None
        self.told()

    @property
    def away(self) -> bool:
        return not (self.reachable and self._site.up)

    def set_reachable(self, reachable: bool) -> None:
        self.reachable, self.reachable_since = reachable, self._world.now

    # --- writes and lookups

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        assert isinstance(flows, bytes)
        answer: Future[PutFlowsResult] = Future()
        count = info_of(flows).count
        until, known_until = self._world.now + TIMEOUT_S, self._known_until()
        is_early = self._early is not None and len(flows) <= bounds.FLOW_EARLY_BYTES_MAX

        def write() -> None:
            nonlocal is_early
            if self._closed:
                return
            if (self.away or self._waiting[0] is not answer) and self._world.now < until:
                rest_s = _TRIES_S if self.away or self._early is None else _COMMITS_S
                self._world.at(rest_s, self._place, "write", write)
                return
            self._waiting.remove(answer)
            if self.away or self._world.now > until + _AGAIN_S:  # a client sends nothing after its deadline
                answer.set_exception(Unavailable("the cluster is unavailable"))
                return
            if is_early:  # the cluster may fail, or the agent may crash, before the commit
                is_early = False
                self._site.tell_early(self, flows)
                self._waiting.appendleft(answer)
                self._later(write)
                if self.when_passed_on is not None:
                    act, self.when_passed_on = self.when_passed_on, None
                    self._world.at(0.0, None, "passed on", act)
                return
            if self._early is not None and self._world.chance() < _FAILS:
                answer.set_exception(Unavailable("the leader lost the batch"))
                return
            index = self._site.put(self._site.name, flows, known_until)
            if self._early is not None and self._world.chance() < _REPEATED:
                self._later(lambda: self._site.tell_early(self, flows))
            if self._world.chance() < 0.01:
                self._later(lambda: answer.set_exception(OutcomeUnknown("the response was lost")))
            else:
                self._later(lambda: answer.set_result(PutFlowsResult(count, index)))

        self._waiting.append(answer)
        self._in_order(write)
        return answer

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowsFound]:
        answer: Future[FlowsFound] = Future()

        def look() -> None:
            if self.away:
                answer.set_exception(Unavailable("the cluster is unavailable"))
                return
            found = {key: value for key in keys if (value := self._site.get(key)) is not None}
            batches = batches_of(found)
            variable = batches.pop(BatchKind.VARIABLE, b"")
            packed = flow_pb2.PackedFlows(
                found=bytes(key in found for key in keys),
                origins=[self._site.name],
                batch=b"".join(batches.values()),
                variable=variable,
            )
            told = FlowsFound(packed, len(self._site.history), 0, self._site.now_ms())
            if self.answers_s:
                self._world.at(self.answers_s, self._place, "answer", lambda: answer.set_result(told))
            else:
                answer.set_result(told)

        self._later(look)
        return answer

    def close(self) -> None:
        self._closed = True
        self._site.followers.pop(self, None)

    # --- watch

    def fileno(self) -> int:
        return -2

    @property
    def ready(self) -> bool:
        return bool(self._queue)

    def changes(self, most: int) -> Iterator[FlowChange]:
        for _ in range(min(most, len(self._queue))):
            yield self._queue.popleft()

    def break_off(self) -> None:
        """Interrupts the watch, which then restarts with a full sync."""
        self._position, self.live = -1, False
        self.told()

    def told(self) -> None:
        """Schedules a poll of the watch because the cluster's state has changed."""
        if not self._looks:
            self._looks = True
            self._later(self._watch)

    def told_early(self, change: FlowChange) -> None:
        """Queues an uncommitted batch for delivery, if the agent subscribes to them."""
        if self._early is not None and self._position >= 0:
            self._early.append(change)
            self.told()

    def _watch(self) -> None:
        """Moves new changes from the cluster's history to the agent's queue."""
        self._looks = False
        if self._closed:
            return
        if self.away:
            self._position, self.live, self.problem = -1, False, "no node can be reached"
            self._looks = True
            self._world.at(_AGAIN_S, self._place, "watch", self._watch)
            return
        if self._position < 0:
            self._early = None if self._early is None else []
            # A snapshot page is read slightly after the index that it reports, so changes in between are delivered
            # twice.
            self._position = max(len(self._site.history) - int(3 * self._world.chance()), 0)
            self._queue.extend(self._site.snapshot())
            self.live, self.problem, self.synced_since = True, "", self._world.now
        new = self._site.history[self._position : self._position + _QUEUE_MAX]
        self._position += len(new)
        if self._early:  # merge the uncommitted batches in index order
            new = sorted(
                [*new, *(each for each in self._early if each.index <= self._position)], key=attrgetter("index")
            )
            self._early = [each for each in self._early if each.index > self._position]
        self._queue.extend(new)
        if self._queue:
            self._awake()
        if self._position < len(self._site.history):
            self.told()

    def _known_until(self) -> float:
        """Returns the time up to which the agent is certain to have received other agents' writes, or 0."""
        settled = self._world.now - SETTLED_S
        return settled if self.live and max(self.synced_since, self.went_on_at) < settled else 0.0

    # --- latency

    def _later(self, act: Callable[[], Any]) -> None:
        self._world.at(0.0005 + self._slow_s * self._world.chance(), self._place, "cluster", act)

    def _in_order(self, act: Callable[[], None]) -> None:
        now = self._world.now
        self._written_at = max(self._written_at, now + 0.0005 + self._slow_s * self._world.chance())
        self._world.at(self._written_at - now, self._place, "write", act)
