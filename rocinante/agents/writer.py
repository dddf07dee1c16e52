"""Writes batches of flows to the cluster, a few at a time, and returns the flows that were not written.

All agents share it; each has its own class for a flow (`Noted`).

An agent that knows all fields of a flow calls `put` with a batch. Other agents merge the cluster's records first: `ask`
looks up all flows of a batch, `answered` returns the batch with the answers, and `write` sends it. None of these calls
blocks.

The writer has no queue. While too many batches are in flight, or the cluster is unreachable, `idle` is false, and the
agent keeps collecting. So the next batch has the latest state of each flow. `collect` returns the flows that could not
be written. The client's writer keeps the order of a flow's updates (client/writer/writer.py).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final, Generic, Protocol, TypeVar

from rocinante.agents.bounds import AGENT_BATCHES_MAX, AGENT_RETRY_PAUSE_S, AGENT_RETRY_PAUSE_S_MAX
from rocinante.client import Client, FlowChange, FlowSelection, FlowsFound, PutFlowsResult
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import FlowRecord
from rocinante.limits import CLIENT_TIMEOUT_S
from rocinante.net.scheduler import give_way

log = logging.getLogger(__name__)

CLOSE_S: Final = 1.0
_AWAY_SHARE: Final = 0.9
"""The share of the timeout after which the cluster counts as unreachable. It is below 1 because a batch may be given up
a little earlier."""


class Noted(Protocol):
    """The writer's view of an agent's flow."""

    @property
    def written_ms(self) -> int:
        """`updated_ms` of the record that was written last; -1: none was written."""


Flow = TypeVar("Flow", bound=Noted)


class Cluster(Protocol):
    """The cluster as this module uses it: a client and its writer."""

    timeout_s: float
    """The cluster counts as unreachable when it has accepted nothing for this time."""

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowsFound]:
        """Looks up flows of one address family. Raises RocinanteError, and so does the future."""

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        """Writes all records, or one encoded batch. A retry does not apply them twice. Raises RocinanteError, and so
        does the future."""

    def close(self) -> None:
        """Closes the connection to the cluster. Writes in flight have only a moment to finish."""


class Changes(Protocol):
    """The changes of the cluster's flows."""

    def __iter__(self) -> Iterator[FlowChange]:
        """Yields each change. A RocinanteError ends it."""

    def close(self) -> None:
        """Ends the iteration; from any thread."""


class ClientCluster:
    """A `Cluster` through a client, which it closes with itself. `timeout_s` is the limit for one batch with all its
    retries."""

    is_early = False
    """Whether flows are sent to watches, and received, before they are committed."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        self._client, self.timeout_s = client, timeout_s
        # An agent takes failed flows back and writes their latest state after the outage.
        self._writer = client.flows.writer(
            timeout_s=timeout_s, linger_s=0, early=self.is_early, when_unavailable="fail"
        )

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowsFound]:
        return self._client.flows.look_up(b"".join(keys), timeout_s=self.timeout_s)

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        future = self._writer.submit(flows)
        give_way()  # to the writer's thread, because other gateways need its batch
        return future

    def watch(self) -> Changes:
        """Watches the flows: the whole table first, then its changes, as encoded batches."""
        return self._watch()

    def _watch(self, selection: FlowSelection | None = None) -> Changes:
        return self._client.flows.watch(
            selection, snapshot=True, batches=True, early=self.is_early, timeout_s=CLIENT_TIMEOUT_S
        )

    def close(self) -> None:
        try:
            self._writer.close(timeout_s=CLOSE_S)
        except RocinanteError as error:
            log.debug("at the end: %s", error.message)
        self._client.close()


@dataclass(slots=True, eq=False)
class Batch(Generic[Flow]):
    """A batch of flows in flight."""

    flows: list[Flow]
    began_s: float
    asked: list[tuple[list[Flow], Future[FlowsFound]]] = field(default_factory=list)
    """The flows with their look-ups, one for each address family, until `read`."""
    known: list[tuple[Flow, FlowRecord | None]] = field(default_factory=list)
    """The flows with the cluster's records. Flows whose record is still the one that this agent wrote last are left
    out."""
    cluster_ms: int = 0
    """The cluster's time at the answer; 0: its nodes do not send it."""
    records: int = 0

    @property
    def is_answered(self) -> bool:
        """Whether all look-ups have an answer to `read`."""
        return bool(self.asked) and all(answer.done() for _, answer in self.asked)

    def read(self) -> None:
        """Reads the answers, once all have arrived. Raises RocinanteError."""
        asked, self.asked = self.asked, []
        for flows, answer in asked:
            found = answer.result()
            self.cluster_ms = max(self.cluster_ms, found.now_ms)
            own = set()
            if (columns := found.columns()) is not None:
                for number, updated_ms in zip(found.rows.tolist(), columns.updated_ms.tolist(), strict=True):
                    if flows[number].written_ms == updated_ms:
                        own.add(number)
            others = [number for number in range(len(flows)) if number not in own]
            entries = found.entries(frozenset(others))
            for number in others:
                entry = entries[number]
                self.known.append((flows[number], entry.record if entry is not None else None))


@dataclass(slots=True)
class WriteTotals:
    """Figures of an agent's writes."""

    batches: int = 0
    records: int = 0
    failures: int = 0
    refused: int = 0
    """Records that the cluster will never accept."""
    last_s: float = 0.0
    """The duration of the last write."""


class ClusterWriter(Generic[Flow]):
    """Writes the flows of one agent. One thread uses it. The client's answers arrive on other threads. `clock`:
    seconds, monotonic."""

    def __init__(
        self, cluster: Cluster, clock: Callable[[], float] = time.monotonic, goes_on: str = "the capture goes on"
    ) -> None:
        self._cluster = cluster
        self._clock = clock
        self._goes_on = goes_on
        """The part of the warning about an unreachable cluster that says what the agent does during the outage."""
        self._changed = threading.Condition()
        self._under_way: list[Batch[Flow]] = []
        self._returned: list[Flow] = []
        self._pause_s = 0.0
        self._resume_at = 0.0
        self._away_since: float | None = None
        """The time since which the cluster has accepted nothing. None: it accepts batches."""
        self._said = False
        self.written = WriteTotals()
        self.full = False
        """Whether the cluster rejected the last batch because it has no room."""

    @property
    def idle(self) -> bool:
        """Whether the writer accepts a batch now."""
        with self._changed:
            return len(self._under_way) < AGENT_BATCHES_MAX and not self._returned and self._clock() >= self._resume_at

    @property
    def away(self) -> bool:
        """Whether the cluster did not accept the last batch."""
        return self._away_since is not None

    @property
    def lag_s(self) -> float:
        """How far the cluster is behind: the duration of the last write, or the time since it accepts nothing."""
        since = self._away_since
        return self.written.last_s if since is None else self._clock() - since

    @property
    def outstanding(self) -> int:
        """The number of flows in batches that are not confirmed."""
        with self._changed:
            return sum(len(batch.flows) for batch in self._under_way) + len(self._returned)

    @property
    def asking(self) -> bool:
        """Whether look-ups of a batch are in progress."""
        return any(batch.asked for batch in self._under_way)

    def look_up(self, keys: Sequence[bytes]) -> Future[FlowsFound]:
        """Looks up flows of one address family, for callers that do not write them. Raises RocinanteError."""
        return self._cluster.look_up(keys)

    def ask(self, flows: list[Flow], keys: Sequence[bytes]) -> None:
        """Looks up the cluster's records of flows, before they are written. Call it only when `idle`."""
        batch = Batch(flows, self._clock())
        with self._changed:
            self._under_way.append(batch)
        families: dict[int, tuple[list[Flow], list[bytes]]] = {}
        for flow, key in zip(flows, keys, strict=True):
            of_family = families.setdefault(len(key), ([], []))
            of_family[0].append(flow)
            of_family[1].append(key)
        try:
            batch.asked = [(some, self._cluster.look_up(theirs)) for some, theirs in families.values()]
        except RocinanteError as error:
            self._complete(batch, error)
            return
        for _, answer in batch.asked:
            answer.add_done_callback(self._wake)

    def answered(self) -> Iterator[Batch[Flow]]:
        """Yields the batches whose look-ups are answered. The caller must `write` each of them."""
        with self._changed:
            batches = [batch for batch in self._under_way if batch.is_answered]
        for batch in batches:
            try:
                batch.read()
            except RocinanteError as error:
                self._complete(batch, error)
            else:
                yield batch

    def write(self, batch: Batch[Flow], records: list[FlowRecord]) -> None:
        """Writes a batch of `answered`. Some of its flows may have no record."""
        batch.records = len(records)
        if records:
            self._submit(batch, records)
        else:
            self._complete(batch, None)

    def put(self, flows: list[Flow], encoded: bytes) -> None:
        """Writes an encoded batch with one record for each of these flows, without a look-up. Call it only when
        `idle`."""
        batch = Batch(flows, self._clock(), records=len(flows))
        with self._changed:
            self._under_way.append(batch)
        self._submit(batch, encoded)

    def _submit(self, batch: Batch[Flow], records: list[FlowRecord] | bytes) -> None:
        try:
            future = self._cluster.submit(records)
        except RocinanteError as error:
            self._complete(batch, error)
        else:
            future.add_done_callback(lambda done: self._complete(batch, done.exception()))

    def collect(self) -> list[Flow]:
        """Returns the flows that could not be written."""
        with self._changed:
            returned, self._returned = self._returned, []
            return returned

    def wait(self, timeout_s: float) -> None:
        """Waits until a look-up is answered, a batch is done, or the pause after a failure is over."""
        with self._changed:
            if self._under_way:
                count = len(self._under_way)
                self._changed.wait_for(
                    lambda: len(self._under_way) < count or any(each.is_answered for each in self._under_way), timeout_s
                )
            elif (pause := self._resume_at - self._clock()) > 0:
                self._changed.wait(min(pause, timeout_s))

    def exchange(self, cluster: Cluster) -> None:
        """Replaces the cluster. `collect` returns the flows that the previous one has not confirmed after a moment."""
        before, self._cluster = self._cluster, cluster
        before.close()

    def close(self) -> None:
        self._cluster.close()

    def _wake(self, _answer: Future[FlowsFound]) -> None:
        """Ends `wait`. (Runs on a thread of the client.)"""
        with self._changed:
            self._changed.notify_all()

    def _complete(self, batch: Batch[Flow], error: BaseException | None) -> None:
        """Completes a batch. (May run on the thread of the client's writer.)"""
        with self._changed:
            self._under_way.remove(batch)
            self.full = isinstance(error, ResourceExhausted)
            if error is None:
                self.written.batches += batch.records > 0
                self.written.records += batch.records
                self.written.last_s = self._clock() - batch.began_s
                self._came_back()
            elif isinstance(error, InvalidArgument):
                self.written.refused += len(batch.flows)
                log.warning("the cluster refuses %d flows: %s", len(batch.flows), error.message)
            else:
                self.written.failures += 1
                self._returned += batch.flows
                self._note_failure(batch, error)
            self._changed.notify_all()

    def _note_failure(self, batch: Batch[Flow], error: BaseException) -> None:
        """Lengthens the pause between two attempts, and logs an outage once. A short change of the leader is not
        logged."""
        now = self._clock()
        self._pause_s = min(max(2 * self._pause_s, AGENT_RETRY_PAUSE_S), AGENT_RETRY_PAUSE_S_MAX)
        self._resume_at = now + self._pause_s
        if self._away_since is None:
            self._away_since = batch.began_s
        passes = isinstance(error, Unavailable | OutcomeUnknown | ResourceExhausted)
        if not self._said and (not passes or now - self._away_since >= _AWAY_SHARE * self._cluster.timeout_s):
            self._said = True
            log.warning("the cluster takes no flows now, %s: %s", self._goes_on, error)

    def _came_back(self) -> None:
        self._pause_s = self._resume_at = 0.0
        if self._said and self._away_since is not None:
            log.warning("the cluster takes flows again after %.1f s", self._clock() - self._away_since)
        self._away_since, self._said = None, False
