"""Writes batches of flows to the cluster with bounded concurrency, and hands back the flows that could not be written.

The agents share this module, each with its own flow class.

An agent that knows all fields of a flow calls `write_encoded`. Other agents first merge the cluster's records:
`start_lookup` looks up all flows of a batch, `completed_lookups` yields the batch with the results, and `write` sends
it. None of these calls blocks.

The writer has no queue. While too many batches are in flight or the cluster is unreachable, `can_write` is False and
the agent keeps accumulating changes, so the next batch has the latest state of each flow. `take_failed_flows` returns
the flows that could not be written. The client's writer preserves the order of updates to a flow
(client/writer/writer.py)."""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final, Protocol

from rocinante.agents.constants import AGENT_BATCHES_MAX, AGENT_RETRY_PAUSE_S, AGENT_RETRY_PAUSE_S_MAX
from rocinante.backoff import Backoff
from rocinante.client import Client, FlowChange, FlowLookupResult, FlowSelection, PutFlowsResult
from rocinante.client.denials import describe_denial
from rocinante.client.log_watch import MonitoredWatch
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import FlowRecord
from rocinante.limits import CLIENT_TIMEOUT_S
from rocinante.net.scheduler import yield_cpu

log = logging.getLogger(__name__)

CLOSE_TIMEOUT_S: Final = 1.0
_OUTAGE_TIMEOUT_FRACTION: Final = 0.9
"""Fraction of the timeout after which the cluster counts as unreachable. It is below 1 because a batch may fail
slightly before its timeout."""


class WritableFlow(Protocol):
    """The attributes of an agent's flow that the lookups of `ClusterWriter` need."""

    @property
    def written_ms(self) -> int:
        """`updated_ms` of the last record written for the flow, or -1 if none was written."""


class FlowCluster(Protocol):
    """The cluster operations that `ClusterWriter` needs: flow lookups and writes."""

    timeout_s: float
    """Time without a successful write after which the cluster counts as unreachable."""

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowLookupResult]:
        """Looks up flows of one address family. Both the call and the future can raise `RocinanteError`."""

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        """Writes a set of records or one encoded batch. Retries are idempotent. Both the call and the future can raise
        `RocinanteError`."""

    def close(self) -> None:
        """Closes the cluster connection, after waiting briefly for writes in flight."""


class FlowChangeStream(Protocol):
    """A closable stream of changes to the cluster's flows."""

    @property
    def problem(self) -> str:
        """The reason why the stream may be stale although it has not failed, or ""."""

    def __iter__(self) -> Iterator[FlowChange]:
        """Yields each change, and raises `RocinanteError` if the watch fails."""

    def close(self) -> None:
        """Ends the iteration. May be called from any thread."""


class ClientFlowCluster:
    """A `FlowCluster` backed by a `Client`, which it owns and closes. `timeout_s` limits one batch, including its
    retries."""

    uses_uncommitted = False
    """Whether flows are published to watches, and received from them, before they are committed."""
    written_fields: Sequence[str] | None = None
    """The fields of a partial update, or None to write whole records."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        self._client, self.timeout_s = client, timeout_s
        # Fail instead of waiting out an outage: the agent requeues failed flows and writes their latest state
        # afterward.
        self._writer = client.flows.writer(
            timeout_s=timeout_s,
            linger_s=0,
            uncommitted=self.uses_uncommitted,
            when_unavailable="fail",
            fields=self.written_fields,
        )

    @property
    def client(self) -> Client:
        return self._client

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowLookupResult]:
        return self._client.flows.lookup(b"".join(keys), timeout_s=self.timeout_s)

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        future = self._writer.submit(flows)
        yield_cpu()  # let the writer thread run, because other gateways need this batch
        return future

    def watch(self) -> FlowChangeStream:
        """Starts a watch that delivers a snapshot of all flows and then their changes, as encoded batches."""
        return self._open_watch()

    def _open_watch(self, selection: FlowSelection | None = None) -> FlowChangeStream:
        watch = self._client.flows.watch(
            selection, snapshot=True, batches=True, uncommitted=self.uses_uncommitted, timeout_s=CLIENT_TIMEOUT_S
        )
        return MonitoredWatch(watch)

    def close(self) -> None:
        try:
            self._writer.close(timeout_s=CLOSE_TIMEOUT_S)
        except RocinanteError as error:
            log.debug("cannot flush the flow writer while closing: %s", error.message)
        self._client.close()


@dataclass(slots=True, eq=False)
class PendingFlowBatch[FlowT]:
    """A batch of flows that is being looked up or written."""

    flows: list[FlowT]
    started_s: float
    lookups: list[tuple[list[FlowT], Future[FlowLookupResult]]] = field(default_factory=list)
    """The flows and their lookup future for each address family, until `read_lookups` consumes them."""
    remote_records: list[tuple[FlowT, FlowRecord | None]] = field(default_factory=list)
    """Each flow with its record in the cluster. Flows whose record is still this agent's last write are omitted."""
    cluster_ms: int = 0
    """Cluster time in the lookup response, or 0 if the nodes do not report it."""
    records: int = 0

    @property
    def are_lookups_done(self) -> bool:
        """Whether all lookups have completed, so that `read_lookups` can be called."""
        return bool(self.lookups) and all(future.done() for _, future in self.lookups)

    def read_lookups[T: WritableFlow](self: PendingFlowBatch[T]) -> None:
        """Reads the results of the completed lookups into `remote_records`. Raises `RocinanteError`."""
        lookups, self.lookups = self.lookups, []
        for flows, future in lookups:
            response = future.result()
            self.cluster_ms = max(self.cluster_ms, response.now_ms)
            own_indexes = set()
            if (columns := response.columns()) is not None:
                for index, updated_ms in zip(response.rows.tolist(), columns.updated_ms.tolist(), strict=True):
                    if flows[index].written_ms == updated_ms:
                        own_indexes.add(index)
            remote_indexes = [index for index in range(len(flows)) if index not in own_indexes]
            entries = response.entries(frozenset(remote_indexes))
            for index in remote_indexes:
                entry = entries[index]
                self.remote_records.append((flows[index], entry.record if entry is not None else None))


@dataclass(slots=True)
class WriteTotals:
    """Statistics of an agent's writes to the cluster."""

    batches: int = 0
    records: int = 0
    failures: int = 0
    rejected: int = 0
    """Number of records that the cluster rejected as invalid. They are not retried."""
    last_s: float = 0.0
    """Latency of the last successful write, in seconds."""


class ClusterWriter[FlowT]:
    """Writes an agent's flows to the cluster without blocking.

    Only one thread may call it, but the client's responses arrive on other threads. `clock` returns monotonic
    seconds."""

    def __init__(
        self,
        cluster: FlowCluster,
        clock: Callable[[], float] = time.monotonic,
        outage_note: str = "the capture continues",
    ) -> None:
        self._cluster = cluster
        self._clock = clock
        self._outage_note = outage_note
        """The part of the outage warning that says what the agent does while the cluster is unavailable."""
        self._changed = threading.Condition()
        self._in_flight: list[PendingFlowBatch[FlowT]] = []
        self._failed: list[FlowT] = []
        self._backoff = Backoff(AGENT_RETRY_PAUSE_S, AGENT_RETRY_PAUSE_S_MAX)
        self._resume_at = 0.0
        self._failing_since: float | None = None
        """Time since which writes have been failing, or None if the cluster accepts them."""
        self._outage_logged = False
        self.totals = WriteTotals()
        self.is_cluster_full = False
        """Whether the cluster rejected the last batch because it is out of capacity."""
        self.denial = ""
        """The permission for which it rejected the last batch, or ""."""

    @property
    def can_write(self) -> bool:
        """Whether the writer can accept another batch now."""
        with self._changed:
            return len(self._in_flight) < AGENT_BATCHES_MAX and not self._failed and self._clock() >= self._resume_at

    @property
    def is_failing(self) -> bool:
        """Whether the last write to the cluster failed."""
        return self._failing_since is not None

    @property
    def lag_s(self) -> float:
        """Replication lag in seconds: the latency of the last write, or how long writes have been failing."""
        since = self._failing_since
        return self.totals.last_s if since is None else self._clock() - since

    @property
    def unacked_flow_count(self) -> int:
        """Number of flows whose write has not been acknowledged."""
        with self._changed:
            return sum(len(batch.flows) for batch in self._in_flight) + len(self._failed)

    @property
    def has_pending_lookups(self) -> bool:
        """Whether any batch has lookups in progress."""
        return any(batch.lookups for batch in self._in_flight)

    def look_up(self, keys: Sequence[bytes]) -> Future[FlowLookupResult]:
        """Looks up flows of one address family without writing them. Raises `RocinanteError`."""
        return self._cluster.look_up(keys)

    def start_lookup(self, flows: list[FlowT], keys: Sequence[bytes]) -> None:
        """Starts looking up the cluster's records of `flows`, in preparation for writing them. Call it only while
        `can_write` is True."""
        batch = PendingFlowBatch(flows, self._clock())
        with self._changed:
            self._in_flight.append(batch)
        families: dict[int, tuple[list[FlowT], list[bytes]]] = {}
        for flow, key in zip(flows, keys, strict=True):
            family = families.setdefault(len(key), ([], []))
            family[0].append(flow)
            family[1].append(key)
        try:
            batch.lookups = [
                (family_flows, self._cluster.look_up(family_keys)) for family_flows, family_keys in families.values()
            ]
        except RocinanteError as error:
            self._complete_batch(batch, error)
            return
        for _, future in batch.lookups:
            future.add_done_callback(self._on_lookup_done)

    def completed_lookups[T: WritableFlow](self: ClusterWriter[T]) -> Iterator[PendingFlowBatch[T]]:
        """Yields the batches whose lookups have completed. The caller must pass each of them to `write`."""
        with self._changed:
            batches = [batch for batch in self._in_flight if batch.are_lookups_done]
        for batch in batches:
            try:
                batch.read_lookups()
            except RocinanteError as error:
                self._complete_batch(batch, error)
            else:
                yield batch

    def write(self, batch: PendingFlowBatch[FlowT], records: list[FlowRecord]) -> None:
        """Writes the records for a batch from `completed_lookups`. Some of its flows may have no record."""
        batch.records = len(records)
        if records:
            self._submit_batch(batch, records)
        else:
            self._complete_batch(batch, None)

    def write_encoded(self, flows: list[FlowT], encoded: bytes) -> None:
        """Writes an encoded batch that has one record per flow, without a prior lookup. Call it only while `can_write`
        is True."""
        batch = PendingFlowBatch(flows, self._clock(), records=len(flows))
        with self._changed:
            self._in_flight.append(batch)
        self._submit_batch(batch, encoded)

    def _submit_batch(self, batch: PendingFlowBatch[FlowT], records: list[FlowRecord] | bytes) -> None:
        try:
            future = self._cluster.submit(records)
        except RocinanteError as error:
            self._complete_batch(batch, error)
        else:
            future.add_done_callback(lambda done: self._complete_batch(batch, done.exception()))

    def take_failed_flows(self) -> list[FlowT]:
        """Returns the flows whose writes have failed since the last call."""
        with self._changed:
            failed, self._failed = self._failed, []
            return failed

    def wait(self, timeout_s: float) -> None:
        """Blocks until a lookup or batch completes, the backoff after a failure ends, or the timeout expires."""
        with self._changed:
            if self._in_flight:
                count = len(self._in_flight)
                self._changed.wait_for(
                    lambda: len(self._in_flight) < count or any(batch.are_lookups_done for batch in self._in_flight),
                    timeout_s,
                )
            elif (backoff_s := self._resume_at - self._clock()) > 0:
                self._changed.wait(min(backoff_s, timeout_s))

    def replace_cluster(self, cluster: FlowCluster) -> None:
        """Switches to a new cluster connection. `take_failed_flows` returns the flows that the previous one does not
        acknowledge within a short grace period."""
        previous, self._cluster = self._cluster, cluster
        previous.close()

    def close(self) -> None:
        self._cluster.close()

    def _on_lookup_done(self, _future: Future[FlowLookupResult]) -> None:
        """Wakes up `wait` when a lookup completes. Runs on a client thread."""
        with self._changed:
            self._changed.notify_all()

    def _complete_batch(self, batch: PendingFlowBatch[FlowT], error: BaseException | None) -> None:
        """Records the outcome of a batch and wakes up `wait`. May run on the client's writer thread."""
        with self._changed:
            self._in_flight.remove(batch)
            self.is_cluster_full = isinstance(error, ResourceExhausted)
            self.denial = describe_denial(error)
            if error is None:
                self.totals.batches += batch.records > 0
                self.totals.records += batch.records
                self.totals.last_s = self._clock() - batch.started_s
                self._record_success()
            elif isinstance(error, InvalidArgument):
                self.totals.rejected += len(batch.flows)
                log.warning("the cluster rejected %d flows: %s", len(batch.flows), error.message)
            else:
                self.totals.failures += 1
                self._failed += batch.flows
                self._record_failure(batch, error)
            self._changed.notify_all()

    def _record_failure(self, batch: PendingFlowBatch[FlowT], error: BaseException) -> None:
        """Increases the retry backoff and logs an outage once. A brief leader change is not logged."""
        now = self._clock()
        self._resume_at = now + self._backoff.next_delay_s()
        if self._failing_since is None:
            self._failing_since = batch.started_s
        is_transient = isinstance(error, Unavailable | OutcomeUnknown | ResourceExhausted)
        if not self._outage_logged and (
            not is_transient or now - self._failing_since >= _OUTAGE_TIMEOUT_FRACTION * self._cluster.timeout_s
        ):
            self._outage_logged = True
            log.warning("cannot write flows to the cluster (%s): %s", self._outage_note, error)

    def _record_success(self) -> None:
        self._backoff.reset()
        self._resume_at = 0.0
        if self._outage_logged and self._failing_since is not None:
            log.warning("flow writes to the cluster resumed after %.1f s", self._clock() - self._failing_since)
        self._failing_since, self._outage_logged = None, False
