"""Public API of `client.flows.writer()`, which writes a stream of flow updates in batches.

    with client.flows.writer() as writer:
        writer.put(record)                          # returns immediately
        writer.put(record, until="applied:node2")   # waits until node2 has applied it
        writer.put(record, until="applied:dc2")     # waits until datacenter dc2 has applied it
        writer.barrier("all")                       # waits until all members have applied all earlier records

Thread-safe. The writer buffers the latest record of each flow. A batch is sent immediately if none is in flight, and
otherwise when it is full or `linger_s` after its first record. Each batch in flight has its own `flow-writer` thread.
Two batches in flight never contain the same flow (`pending.py`), so the updates of a flow are applied in `put` order,
even across retries and leader changes. Each batch has a request ID in the writer's own session, so it is applied only
once. If a batch ends with an unknown outcome, later updates of its flows wait until the cluster is certain to reject it
(see `ack` in state/sessions.py).

Memory is bounded: when the buffer is full, `put` blocks or raises ResourceExhausted. Records are retained for as long
as the cluster is unavailable (sender.py), unless `when_unavailable` is "fail". A batch rejected by an overloaded
cluster is retried until it times out. The error is then reported to `on_batch`, to callers that wait for the records,
or by the next `barrier`, `flush` or `close`. An open writer is closed with its client or at process exit (shutdown.py).

There is no ordering between different writers, or between a writer and `Flows.put` or `Flows.delete`. Call `flush` in
between if order matters."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import dataclass
from typing import Final

from rocinante.client import atfork, bounds, shutdown
from rocinante.client.connection import Closing, Connection
from rocinante.client.flow_barrier import check_place, wait_applied
from rocinante.client.flow_updates import update_request
from rocinante.client.retry import Deadline
from rocinante.client.sync import Changed, aside, result_of
from rocinante.client.types import PutFlowsResult
from rocinante.client.writer.pending import (
    RECORD_BYTES_MAX,
    BatchReport,
    Given,
    Pairs,
    Pending,
    Waiter,
    WriterCounters,
    pair_of,
    pairs_of,
)
from rocinante.client.writer.sender import Flight, Sender
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import FlowRecord
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, FLOW_UPDATE_RECORDS_MAX
from rocinante.pb.v1.flow_pb2 import UpdateFlowsRequest

logger = logging.getLogger(__name__)
_BLOCK: Final = "block"


@dataclass(frozen=True, slots=True)
class WriterOptions:
    """Options of a flow writer, documented in `Flows.writer`. Raises InvalidArgument if a value is out of range."""

    batch_records: int
    batch_bytes: int
    linger_s: float
    in_flight: int
    records_max: int
    bytes_max: int
    when_full: str
    when_unavailable: str

    def __post_init__(self) -> None:
        for name, value, most in (
            ("batch_records", self.batch_records, FLOW_BATCH_RECORDS_MAX),
            ("batch_bytes", self.batch_bytes, FLOW_BATCH_BYTES_MAX),
            ("in_flight", self.in_flight, bounds.WRITER_IN_FLIGHT_MAX),
        ):
            if not 1 <= value <= most:
                raise InvalidArgument(name, f"is {value}, must be from 1 to {most}")
        if self.when_full not in ("block", "raise"):
            raise InvalidArgument("when_full", f'{self.when_full!r} is neither "block" nor "raise"')
        if self.when_unavailable not in ("keep", "fail"):
            raise InvalidArgument("when_unavailable", f'{self.when_unavailable!r} is neither "keep" nor "fail"')
        if not 0 <= self.linger_s <= 60 or self.records_max < 1 or self.bytes_max < 1:
            raise InvalidArgument("linger_s", "must be from 0 to 60 s, and records_max and bytes_max must be at least 1")


def partial_update(origin: str, fields: Iterable[str] | str | None, *, early: bool) -> UpdateFlowsRequest | None:
    """Returns the request template, without records, for a writer that updates only `fields`. Returns None if the
    writer writes full records."""
    if fields is None:
        return None
    if early:
        raise InvalidArgument(
            "early", "cannot be combined with `fields`: the full record is known only after the commit"
        )
    return update_request(origin=origin, fields=fields)


class FlowWriter(Closing):
    """Buffers flow records and writes them to the cluster in batches. Created by `client.flows.writer`."""

    def __init__(
        self,
        connection: Connection,
        *,
        origin: str = "",
        batch_records: int = bounds.WRITER_BATCH_RECORDS,
        batch_bytes: int = bounds.WRITER_BATCH_BYTES,
        linger_s: float = bounds.WRITER_LINGER_S,
        in_flight: int = bounds.WRITER_IN_FLIGHT,
        records_max: int = bounds.WRITER_RECORDS_MAX,
        bytes_max: int = bounds.WRITER_BYTES_MAX,
        when_full: str = _BLOCK,
        timeout_s: float | None = None,
        on_batch: Callable[[BatchReport], object] | None = None,
        early: bool = False,
        when_unavailable: str = "keep",
        fields: Iterable[str] | str | None = None,
    ) -> None:
        self._update = partial_update(origin, fields, early=early)
        batch_records = batch_records if fields is None else min(batch_records, FLOW_UPDATE_RECORDS_MAX)
        self._options = WriterOptions(
            batch_records, batch_bytes, linger_s, in_flight, records_max, bytes_max, when_full, when_unavailable
        )
        self._connection = connection
        self._timeout_s = connection.caller.deadline(timeout_s).timeout_s
        self._on_batch = on_batch
        self._origin, self._early = origin, early
        self._begin()
        atfork.keep(self)
        shutdown.keep(self)
        connection.writers.add(self)

    def _begin(self) -> None:
        self._lock = threading.Lock()
        self._work = threading.Condition(self._lock)
        self._room = Changed(self._lock)
        self._pending = Pending()
        self._certain_room = 0
        """Number of single records that `put` can accept on its fast path before it must recheck the buffer's
        capacity."""
        self._oldest_s = 0.0
        self._waiters: list[Waiter] = []
        """Waiters that have flows that are not in a batch yet."""
        self._settled: list[Waiter] = []
        """Waiters whose futures can be resolved once the lock is released."""
        self._flights: list[Flight] = []
        self._doubtful: list[Flight] = []
        """Failed batches with an unknown outcome, which the cluster might still apply."""
        self._hurry = 0
        """Number of callers blocked in `barrier`. While it is nonzero, batches are sent without lingering."""
        self._closing = self._ended = False
        self._last_index = 0
        """The log index of the last acknowledged batch."""
        self._untold: RocinanteError | None = None
        self.counters = WriterCounters()
        keeps = self._options.when_unavailable == "keep"
        self._sender = Sender(self._connection, self._origin, early=self._early, keeps=keeps, update=self._update)
        self._threads = self._resting = 0
        """Number of sender threads, and how many of them are idle."""
        self._reporting = threading.RLock()
        """Serializes calls to the application's callbacks."""

    def after_fork(self) -> None:
        """Resets the writer in a forked child, which starts with an empty buffer and its own session and threads. The
        parent writes the records that were buffered at the fork."""
        was_closed = self._closing
        self._begin()
        self._closing = self._ended = was_closed

    # --- queuing records

    def put(self, flows: Given, *, until: str | None = None, timeout_s: float | None = None) -> PutFlowsResult | None:
        """Queues one record, an iterable of records, columns, or an encoded batch (docs/internals/flow-format.md) for
        writing.

        If `until` is None, returns as soon as the records are buffered. Otherwise waits for "committed",
        "applied:<member or datacenter>" or "all" (client/flow_barrier.py), while other threads' records continue to be
        sent. `timeout_s` covers both the wait for buffer space and the wait for `until`, and defaults to the writer's
        timeout.

        Raises InvalidArgument naming the record and field (nothing is queued), ResourceExhausted if no buffer space
        became available in time (if the records span several batches, the first ones may be queued), or Unavailable if
        the writer is closed. With `until`, also raises the batch's error, or NotApplied if the records were committed
        but are not confirmed as applied at the target."""
        if until is None and isinstance(flows, FlowRecord) and self._put_one(flows):
            return None
        deadline = self._deadline(timeout_s)
        if until is not None:
            check_place(self._connection, until, deadline)
        waiter = self._put(flows, deadline, waits=until is not None)
        if until is None or waiter is None:
            return None
        return self._reach(waiter, until, deadline)

    def submit(self, flows: Given, *, timeout_s: float | None = None) -> Future[PutFlowsResult]:
        """Queues records like `put`, and returns a future that is resolved when all of them are committed.

        The future's callbacks run on a writer thread and must return quickly. If an outage outlasts the writer's
        timeout, the future fails with OutcomeUnknown."""
        waiter = self._put(flows, self._deadline(timeout_s), waits=True)
        assert waiter is not None
        waiter.expires_s = time.monotonic() + self._timeout_s
        return waiter.future

    def _deadline(self, timeout_s: float | None) -> Deadline:
        return self._connection.caller.deadline(self._timeout_s if timeout_s is None else timeout_s)

    def _put(self, flows: Given, deadline: Deadline, *, waits: bool) -> Waiter | None:
        parts = pairs_of(flows)
        waiter: Waiter | None = None
        if waits:
            waiter = Waiter({key for part in parts for key in part.records})
            waiter.records = sum(part.given for part in parts)
        with self._lock:
            for number, part in enumerate(parts):
                try:
                    self._wait_for_room(part, deadline, sum(one.given for one in parts[:number]))
                except BaseException:
                    # the waiter's remaining flows will never be queued
                    self._waiters = [one for one in self._waiters if one is not waiter]
                    raise
                before = len(self._pending)
                self.counters.coalesced += self._pending.add(part)
                self.counters.records += part.given
                if not before:
                    self._oldest_s = time.monotonic()
                if waiter is not None and not number:
                    self._waiters.append(waiter)
                if not before or self._pending.most_of_a_kind() >= self._options.batch_records or not self._flights:
                    self._call_thread()
            self._certain_room = self._count_room()
        if waiter is not None and not parts:
            waiter.settle()
        return waiter

    def _put_one(self, record: FlowRecord) -> bool:
        """Queues a single record if buffer space is guaranteed, and returns whether it did. This fast path does minimal
        work, because most applications put records one at a time. Raises InvalidArgument."""
        if not self._certain_room:
            return False
        kind, key, value = pair_of(record)
        with self._lock:
            if not key or not self._certain_room or self._closing:
                return False
            self._certain_room -= 1
            if self._pending.is_empty:
                self._oldest_s = time.monotonic()
                self._call_thread()
            self.counters.coalesced += self._pending.add_one(kind, key, value)
            self.counters.records += 1
        return True

    def _count_room(self) -> int:
        """Returns how many single records are guaranteed to fit in the buffer without filling a batch, which would
        require waking a sender thread. The caller holds the lock."""
        pending = self._pending
        records = self._options.records_max - len(pending) - pending.busy
        size_bytes = self._options.bytes_max - pending.size_bytes - pending.busy_bytes
        return max(0, min(records, size_bytes // RECORD_BYTES_MAX, self._options.batch_records - 1 - len(pending)))

    def _wait_for_room(self, part: Pairs, deadline: Deadline, taken: int) -> None:
        """Waits until the buffer has space for a group of records. An empty buffer accepts any group. The caller holds
        the lock."""
        began_s = time.monotonic()
        try:
            while not self._fits(part):
                if self._closing:
                    break
                if self._options.when_full == _BLOCK and not deadline.passed():
                    self._room.wait(deadline.remaining_s())
                    continue
                self.counters.refused += 1
                raise ResourceExhausted(
                    f"the writer's buffer is full ({len(self._pending)} records queued, {self._pending.busy} in flight); {taken} records of this put were accepted"
                )
        finally:
            self.counters.blocked_s += time.monotonic() - began_s
        if self._closing:
            raise Unavailable("this writer is closed")

    def _fits(self, part: Pairs) -> bool:
        pending = self._pending
        held = len(pending) + pending.busy
        return not held or (
            held + len(part.records) <= self._options.records_max
            and pending.size_bytes + pending.busy_bytes + part.size_bytes <= self._options.bytes_max
        )

    # --- waiting for commits

    def barrier(self, until: str = "committed", *, timeout_s: float | None = None) -> PutFlowsResult:
        """Waits until all earlier records are committed, and applied at the target given by `until`.

        Raises the error of the first failed batch, including an earlier error that has not been reported yet. Also
        raises NotApplied, or OutcomeUnknown if the timeout expires first."""
        deadline = self._deadline(timeout_s)
        check_place(self._connection, until, deadline)
        with self._lock:
            waiter = Waiter(self._pending.keys())
            waiter.index = self._last_index
            for flight in self._flights:
                flight.waiters.append(waiter)
                waiter.under_way += 1
                waiter.records += flight.records
            waiter.error, self._untold = self._untold, None
            if waiter.done:
                self._settled.append(waiter)
            elif waiter.flows:
                self._waiters.append(waiter)
            self._hurry += 1
            if len(self._pending):
                self._call_thread()
        self._settle()
        try:
            return self._reach(waiter, until, deadline)
        finally:
            with self._lock:
                self._hurry -= 1

    def flush(self, *, timeout_s: float | None = None) -> PutFlowsResult:
        """Waits until all earlier records are committed. Equivalent to `barrier("committed")`."""
        return self.barrier(timeout_s=timeout_s)

    def _reach(self, waiter: Waiter, until: str, deadline: Deadline) -> PutFlowsResult:
        try:
            result = result_of(waiter.future, deadline.remaining_s())
        except FutureTimeoutError:
            with self._lock:
                self._forget({waiter})
            raise waiter.error or self._not_committed(deadline.timeout_s) from None
        wait_applied(self._connection, result.index, until, deadline)
        return result

    def _not_committed(self, timeout_s: float) -> OutcomeUnknown:
        cause = f" ({outage.message})" if (outage := self._sender.outage) else ""
        then = "the writer is closing" if self._closing else "the writer keeps retrying"
        return OutcomeUnknown(f"not committed within {round(timeout_s, 2):g} s: {then}{cause}")

    def _forget(self, waiters: set[Waiter]) -> None:
        """Removes timed-out waiters, which would otherwise accumulate during an outage. The caller holds the lock."""
        self._waiters = [one for one in self._waiters if one not in waiters]
        for flight in self._flights:
            flight.waiters = [one for one in flight.waiters if one not in waiters]

    def close(self, *, timeout_s: float | None = None) -> None:
        """Flushes the remaining records, then stops the threads and closes the session. Records that are not written in
        time fail. Idempotent.

        Raises the same errors as `flush`."""
        try:
            if not self._closing:
                with self._lock:
                    self._closing, self._sender.close_deadline = True, self._deadline(timeout_s)
                    self._room.notify_all()
                self.flush(timeout_s=timeout_s)
        finally:
            self._end_all(Unavailable("the writer was closed before the records were written"))
            aside(self._sender.close)

    def finish(self) -> None:
        """Closes the writer at process exit, and logs a warning if the remaining records cannot be written."""
        try:
            self.close()
        except RocinanteError as lost:
            logger.warning("flow writer could not write all buffered records before exit: %s", lost.message)

    @property
    def waiting(self) -> int:
        """Number of buffered records that have not been sent yet."""
        return len(self._pending)

    @property
    def under_way(self) -> int:
        """Number of records in flight whose outcome is not known yet."""
        return self._pending.busy

    def metrics(self) -> dict[str, float]:
        """Returns the writer's counters and queue gauges, keyed by Prometheus metric name."""
        now = {"flow_writer_waiting_records": len(self._pending), "flow_writer_in_flight_batches": len(self._flights)}
        return self.counters.metrics() | {name: float(value) for name, value in now.items()}

    # --- sender threads

    def _call_thread(self) -> None:
        """Wakes an idle sender thread, or starts a new one, to process the buffered records. The caller holds the
        lock."""
        if self._resting:
            self._work.notify()
        elif self._threads < self._options.in_flight and not self._ended:
            try:
                threading.Thread(target=self._run, name="flow-writer", daemon=True).start()
                self._threads += 1
            except RuntimeError:  # no new threads can start at interpreter shutdown: existing ones send the rest
                if not self._threads:
                    raise

    def _run(self) -> None:
        """Sends batches one at a time until the writer stops. Runs on each `flow-writer` thread."""
        try:
            while (flight := self._next()) is not None:
                self._send(flight)
        except Exception as error:  # top of the thread: waiting callers must get an error
            logger.exception("unexpected error in flow writer thread, stopping the writer")
            self._end_all(OutcomeUnknown(f"the writer failed ({type(error).__name__}: {error})"))

    def _next(self) -> Flight | None:
        """Waits for the next batch to send. Returns None once the writer has stopped."""
        with self._lock:
            while not self._ended:
                wait_s = self._seal_in_s()
                if wait_s == 0 and (flight := self._seal()) is not None:
                    if not self._pending.is_empty:
                        self._call_thread()
                    return flight
                self._resting += 1
                self._work.wait(wait_s or None)
                self._resting -= 1
        return None

    def _send(self, flight: Flight) -> None:
        index, failure = 0, None
        try:
            index = self._sender.send(flight, self._expire_futures)
        except RocinanteError as error:
            failure = error
        if self._note(flight, index, failure):
            self._report(flight, index, failure)
        self._settle()

    def _expire_futures(self, kept: Flight) -> None:
        """Fails the `submit` futures that an outage has delayed past their timeout. Their records are still retried."""
        with self._lock:
            now_s = time.monotonic()
            expired = {one for one in kept.waiters if one.expires_s < math.inf}
            expired.update(one for one in self._waiters if one.expires_s <= now_s)
            self._forget(expired)
            for waiter in expired:
                waiter.error = waiter.error or self._not_committed(self._timeout_s)
            self._settled += expired
        self._settle()

    def _settle(self) -> None:
        with self._lock:
            waiters, self._settled = self._settled, []
        with self._reporting:
            for waiter in waiters:
                waiter.settle()

    def _seal_in_s(self) -> float | None:
        """Returns the seconds until the next batch may be sent, or None if there is nothing to send. The caller holds
        the lock."""
        if not len(self._pending):
            return None
        if not self._flights or self._hurry or self._closing:
            return 0.0
        is_full = (
            self._pending.most_of_a_kind() >= self._options.batch_records
            or self._pending.size_bytes >= self._options.batch_bytes
        )
        return 0.0 if is_full else max(0.0, self._oldest_s + self._options.linger_s - time.monotonic())

    def _seal(self) -> Flight | None:
        """Builds the next batch and registers it as in flight. Returns None if every buffered record is blocked by an
        earlier one in flight. The caller holds the lock."""
        taken = self._pending.take(self._options.batch_records, self._options.batch_bytes)
        if taken is None:
            return None
        now_s = time.monotonic()
        keys = set(taken.keys) if self._waiters else set()
        waiters = [waiter for waiter in self._waiters if waiter.sealed(keys)]
        if waiters:
            self._waiters = [waiter for waiter in self._waiters if waiter.flows]
        call = self._sender.call(self._timeout_s)
        flight = Flight(taken, waiters, call, began_s=now_s, waited_s=now_s - self._oldest_s)
        self._flights.append(flight)
        return flight

    def _note(self, flight: Flight, index: int, error: RocinanteError | None) -> bool:
        """Records the outcome of a batch and updates its waiters. Returns False if the writer has already abandoned the
        batch."""
        with self._lock:
            if flight not in self._flights:
                return False
            self._flights.remove(flight)
            self._doubtful.append(flight)  # removed again by the next line if its outcome is final
            self._doubtful = [one for one in self._doubtful if not self._released(one)]
            self.counters.count_batch(flight.records, flight.tries, flight.slowed, failed=error is not None)
            for waiter in flight.waiters:
                waiter.batch_done(index, error)
                if waiter.done:
                    self._settled.append(waiter)
            if error is not None and not flight.waiters and self._on_batch is None:
                self._untold = self._untold or error
            self._last_index = max(self._last_index, index)
            self._room.notify_all()
            return True

    def _report(self, flight: Flight, index: int, error: RocinanteError | None) -> None:
        if self._on_batch is None:
            return
        size, latency_s = len(flight.taken.batch), time.monotonic() - flight.began_s
        batch = flight.taken.batch if error is not None else b""
        report = BatchReport(index, flight.records, size, latency_s, flight.waited_s, flight.tries, error, batch)
        try:
            with self._reporting:
                self._on_batch(report)
        except Exception:  # a failing callback must not lose other callers' records
            logger.exception("on_batch callback raised an exception")

    def _released(self, flight: Flight) -> bool:
        """Unblocks later updates of a batch's flows if its outcome is final, and returns whether it did."""
        if not self._sender.is_certain(flight):
            return False
        self._pending.release(flight.taken.keys, len(flight.taken.batch))
        return True

    def _end_all(self, error: RocinanteError) -> None:
        """Stops the sender threads. Fails all buffered records with `error`, and those in flight with
        OutcomeUnknown."""
        lost = OutcomeUnknown("the writer stopped while the records were in flight: they may or may not have been written")
        with self._lock:
            if self._ended:
                return
            self._closing = self._ended = self._sender.is_closed = True
            waiters = dict.fromkeys([*self._waiters, *(one for flight in self._flights for one in flight.waiters)])
            for waiter in waiters:
                waiter.error = waiter.error or (lost if waiter.under_way else error)
                self._settled.append(waiter)
            self._waiters = []
            flights, self._flights = self._flights, []
            for flight in flights:
                self.counters.count_batch(flight.records, flight.tries, flight.slowed, failed=True)
            self.counters.failed_records += len(self._pending)
            unsent = self._pending.drain(self._options.batch_records, self._options.batch_bytes)
            self._work.notify_all()
            self._room.notify_all()
        for flight in flights:
            self._report(flight, 0, lost)
        for taken in unsent:
            self._report(Flight(taken, [], self._sender.call(self._timeout_s), time.monotonic(), 0.0), 0, error)
        self._settle()
