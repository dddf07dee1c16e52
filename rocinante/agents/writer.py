"""Writes batches of flows to the cluster with bounded concurrency, and hands back the flows that could not be written.

The agents share this module, each with its own flow class (`WritableFlow`).

An agent that knows all fields of a flow calls `write_encoded`. Other agents first merge the cluster's records:
`start_lookup` looks up all flows of a batch, `completed_lookups` yields the batch with the results, and `write` sends
it. None of these calls blocks.

The writer has no queue. While too many batches are in flight or the cluster is unreachable, `can_write` is False and
the agent keeps accumulating changes, so the next batch has the latest state of each flow. `take_failed` returns the
flows that could not be written. The client's writer preserves the order of updates to a flow
(client/writer/writer.py)."""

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
"""Fraction of the timeout after which the cluster counts as unreachable. It is below 1 because a batch may fail
slightly before its timeout."""


class Noted(Protocol):
    """The attributes of an agent's flow that `ClusterWriter` needs."""

    @property
    def written_ms(self) -> int:
        """`updated_ms` of the last record written for the flow, or -1 if none was written."""


Flow = TypeVar("Flow", bound=Noted)


class Cluster(Protocol):
    """The cluster operations that `ClusterWriter` needs: flow lookups and writes."""

    timeout_s: float
    """Time without a successful write after which the cluster counts as unreachable."""

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowsFound]:
        """Looks up flows of one address family. Both the call and the future can raise `RocinanteError`."""

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        """Writes a set of records or one encoded batch. Retries are idempotent. Both the call and the future can raise
        `RocinanteError`."""

    def close(self) -> None:
        """Closes the cluster connection, after waiting briefly for writes in flight."""


class Changes(Protocol):
    """A closable stream of changes to the cluster's flows."""

    def __iter__(self) -> Iterator[FlowChange]:
        """Yields each change, and raises `RocinanteError` if the watch fails."""

    def close(self) -> None:
        """Ends the iteration. May be called from any thread."""


class ClientCluster:
    """A `FlowCluster` backed by a `Client`, which it owns and closes. `timeout_s` limits one batch, including its
    retries."""

    is_early = False
    """Whether flows are published to watches, and received from them, before they are committed."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        self._client, self.timeout_s = client, timeout_s
        # Fail instead of waiting out an outage: the agent requeues failed flows and writes their latest state
        # afterward.
        self._writer = client.flows.writer(
            timeout_s=timeout_s, linger_s=0, early=self.is_early, when_unavailable="fail"
        )

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowsFound]:
        return self._client.flows.look_up(b"".join(keys), timeout_s=self.timeout_s)

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        future = self._writer.submit(flows)
        give_way()  # let the writer thread run, because other gateways need this batch
        return future

    def watch(self) -> Changes:
        """Starts a watch that delivers a snapshot of all flows and then their changes, as encoded batches."""
        return self._watch()

    def _watch(self, selection: FlowSelection | None = None) -> Changes:
        return self._client.flows.watch(
            selection, snapshot=True, batches=True, early=self.is_early, timeout_s=CLIENT_TIMEOUT_S
        )

    def close(self) -> None:
        try:
            self._writer.close(timeout_s=CLOSE_S)
        except RocinanteError as error:
            log.debug("cannot flush the flow writer while closing: %s", error.message)
        self._client.close()


@dataclass(slots=True, eq=False)
class Batch(Generic[Flow]):
    """A batch of flows that is being looked up or written."""

    flows: list[Flow]
    began_s: float
    asked: list[tuple[list[Flow], Future[FlowsFound]]] = field(default_factory=list)
    """The flows and their lookup future for each address family, until `read_lookups` consumes them."""
    known: list[tuple[Flow, FlowRecord | None]] = field(default_factory=list)
    """Each flow with its record in the cluster. Flows whose record is still this agent's last write are omitted."""
    cluster_ms: int = 0
    """Cluster time in the lookup response, or 0 if the nodes do not report it."""
    records: int = 0

    @property
    def is_answered(self) -> bool:
        """Whether all lookups have completed, so that `read_lookups` can be called."""
        return bool(self.asked) and all(answer.done() for _, answer in self.asked)

    def read(self) -> None:
        """Reads the results of the completed lookups into `remote_records`. Raises `RocinanteError`."""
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
    """Statistics of an agent's writes to the cluster."""

    batches: int = 0
    records: int = 0
    failures: int = 0
    refused: int = 0
    """Number of records that the cluster rejected as invalid. They are not retried."""
    last_s: float = 0.0
    """Latency of the last successful write, in seconds."""


class ClusterWriter(Generic[Flow]):
    """Writes an agent's flows to the cluster without blocking.

    Only one thread may call it, but the client's responses arrive on other threads. `clock` returns monotonic
    seconds."""

    def __init__(
        self, cluster: Cluster, clock: Callable[[], float] = time.monotonic, goes_on: str = "the capture continues"
    ) -> None:
        self._cluster = cluster
        self._clock = clock
        self._goes_on = goes_on
        """The part of the outage warning that says what the agent does while the cluster is unavailable."""
        self._changed = threading.Condition()
        self._under_way: list[Batch[Flow]] = []
        self._returned: list[Flow] = []
        self._pause_s = 0.0
        self._resume_at = 0.0
        self._away_since: float | None = None
        """Time since which writes have been failing, or None if the cluster accepts them."""
        self._said = False
        self.written = WriteTotals()
        self.full = False
        """Whether the cluster rejected the last batch because it is out of capacity."""

    @property
    def idle(self) -> bool:
        """Whether the writer can accept another batch now."""
        with self._changed:
            return len(self._under_way) < AGENT_BATCHES_MAX and not self._returned and self._clock() >= self._resume_at

    @property
    def away(self) -> bool:
        """Whether the last write to the cluster failed."""
        return self._away_since is not None

    @property
    def lag_s(self) -> float:
        """Replication lag in seconds: the latency of the last write, or how long writes have been failing."""
        since = self._away_since
        return self.written.last_s if since is None else self._clock() - since

    @property
    def outstanding(self) -> int:
        """Number of flows whose write has not been acknowledged."""
        with self._changed:
            return sum(len(batch.flows) for batch in self._under_way) + len(self._returned)

    @property
    def asking(self) -> bool:
        """Whether any batch has lookups in progress."""
        return any(batch.asked for batch in self._under_way)

    def look_up(self, keys: Sequence[bytes]) -> Future[FlowsFound]:
        """Looks up flows of one address family without writing them. Raises `RocinanteError`."""
        return self._cluster.look_up(keys)

    def ask(self, flows: list[Flow], keys: Sequence[bytes]) -> None:
        """Starts looking up the cluster's records of `flows`, in preparation for writing them. Call it only while
        `can_write` is True."""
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
        """Yields the batches whose lookups have completed. The caller must pass each of them to `write`."""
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
        """Writes the records for a batch from `completed_lookups`. Some of its flows may have no record."""
        batch.records = len(records)
        if records:
            self._submit(batch, records)
        else:
            self._complete(batch, None)

    def put(self, flows: list[Flow], encoded: bytes) -> None:
        """Writes an encoded batch that has one record per flow, without a prior lookup. Call it only while `can_write`
        is True."""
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
        """Returns the flows whose writes have failed since the last call."""
        with self._changed:
            returned, self._returned = self._returned, []
            return returned

    def wait(self, timeout_s: float) -> None:
        """Blocks until a lookup or batch completes, the backoff after a failure ends, or the timeout expires."""
        with self._changed:
            if self._under_way:
                count = len(self._under_way)
                self._changed.wait_for(
                    lambda: len(self._under_way) < count or any(each.is_answered for each in self._under_way), timeout_s
                )
            elif (pause := self._resume_at - self._clock()) > 0:
                self._changed.wait(min(pause, timeout_s))

    def exchange(self, cluster: Cluster) -> None:
        """Switches to a new cluster connection. `take_failed` returns the flows that the previous one does not
        acknowledge within a short grace period."""
        before, self._cluster = self._cluster, cluster
        before.close()

    def close(self) -> None:
        self._cluster.close()

    def _wake(self, _answer: Future[FlowsFound]) -> None:
        """Wakes up `wait` when a lookup completes. Runs on a client thread."""
        with self._changed:
            self._changed.notify_all()

    def _complete(self, batch: Batch[Flow], error: BaseException | None) -> None:
        """Records the outcome of a batch and wakes up `wait`. May run on the client's writer thread."""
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
                log.warning("the cluster rejected %d flows: %s", len(batch.flows), error.message)
            else:
                self.written.failures += 1
                self._returned += batch.flows
                self._note_failure(batch, error)
            self._changed.notify_all()

    def _note_failure(self, batch: Batch[Flow], error: BaseException) -> None:
        """Increases the retry backoff and logs an outage once. A brief leader change is not logged."""
        now = self._clock()
        self._pause_s = min(max(2 * self._pause_s, AGENT_RETRY_PAUSE_S), AGENT_RETRY_PAUSE_S_MAX)
        self._resume_at = now + self._pause_s
        if self._away_since is None:
            self._away_since = batch.began_s
        passes = isinstance(error, Unavailable | OutcomeUnknown | ResourceExhausted)
        if not self._said and (not passes or now - self._away_since >= _AWAY_SHARE * self._cluster.timeout_s):
            self._said = True
            log.warning("cannot write flows to the cluster (%s): %s", self._goes_on, error)

    def _came_back(self) -> None:
        self._pause_s = self._resume_at = 0.0
        if self._said and self._away_since is not None:
            log.warning("flow writes to the cluster resumed after %.1f s", self._clock() - self._away_since)
        self._away_since, self._said = None, False
