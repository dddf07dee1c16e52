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

import copy
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import dataclass
from typing import Final

from rocinante.client import atfork, constants, shutdown
from rocinante.client.blocking_primitives import TaskAwareCondition, run_blocking, wait_for_result
from rocinante.client.connection import ClosingContext, Connection
from rocinante.client.flow_updates import build_update_request
from rocinante.client.replication_wait import check_barrier_target, wait_applied
from rocinante.client.retry import Deadline
from rocinante.client.types import PutFlowsResult
from rocinante.client.writer.pending import (
    RECORD_BYTES_MAX,
    BatchReport,
    CommitWaiter,
    EncodedFlowRecords,
    FlowInput,
    UnsentFlowBuffer,
    WriterCounters,
    encode_records_by_format,
    encode_single_record,
)
from rocinante.client.writer.sender import BatchSender, InFlightBatch
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import FlowRecord
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, FLOW_UPDATE_RECORDS_MAX
from rocinante.pb.v1.flow_pb2 import UpdateFlowsRequest

logger = logging.getLogger(__name__)
_BLOCK: Final = "block"


@dataclass(frozen=True, slots=True)
class FlowWriterOptions:
    """Options of a flow writer, documented in `client.flows.writer`. Raises InvalidArgument if a value is out of
    range."""

    batch_records: int
    batch_bytes: int
    linger_s: float
    in_flight: int
    records_max: int
    bytes_max: int
    when_full: str
    when_unavailable: str

    def __post_init__(self) -> None:
        for name, value, maximum in (
            ("batch_records", self.batch_records, FLOW_BATCH_RECORDS_MAX),
            ("batch_bytes", self.batch_bytes, FLOW_BATCH_BYTES_MAX),
            ("in_flight", self.in_flight, constants.WRITER_IN_FLIGHT_MAX),
        ):
            if not 1 <= value <= maximum:
                raise InvalidArgument(name, f"is {value}, must be from 1 to {maximum}")
        if self.when_full not in ("block", "raise"):
            raise InvalidArgument("when_full", f'{self.when_full!r} is neither "block" nor "raise"')
        if self.when_unavailable not in ("keep", "fail"):
            raise InvalidArgument("when_unavailable", f'{self.when_unavailable!r} is neither "keep" nor "fail"')
        if not 0 <= self.linger_s <= 60:
            raise InvalidArgument("linger_s", f"is {self.linger_s}, must be from 0 to 60")
        for name, value in (("records_max", self.records_max), ("bytes_max", self.bytes_max)):
            if value < 1:
                raise InvalidArgument(name, f"is {value}, must be at least 1")


def build_update_template(
    origin: str, fields: Iterable[str] | str | None, *, uncommitted: bool
) -> UpdateFlowsRequest | None:
    """Returns the request template, without records, for a writer that updates only `fields`. Returns None if the
    writer writes full records."""
    if fields is None:
        return None
    if uncommitted:
        raise InvalidArgument(
            "early", "cannot be combined with `fields`: the full record is known only after the commit"
        )
    return build_update_request(origin=origin, fields=fields)


def _add_dropped_count(error: RocinanteError, record_count: int) -> RocinanteError:
    """Returns a copy of an error, which other callers may share, with the number of dropped records in its message."""
    counted = copy.copy(error)
    counted.message += f"; dropped {record_count:,} unacknowledged record{'s' if record_count > 1 else ''}"
    counted.args = (counted.message,)
    return counted


class FlowWriter(ClosingContext):
    """Buffers flow records and writes them to the cluster in batches. Created by `client.flows.writer`.

    - Updates of one flow stay in order. Pending records of the same flow are coalesced, and the last one wins.
    - When the buffer is full, `put` blocks, or raises ResourceExhausted with `when_full="raise"`.
    - While the cluster is unavailable or low on disk space, the writer buffers records and logs one warning. `flush`,
      `until` and the future of `submit` report OutcomeUnknown after `timeout_s`, and the writer keeps retrying, unless
      `when_unavailable` is "fail".
    - A batch fails if the cluster rejects it, or if the writer is closed first. It also fails if its response was lost
      and the cluster has since dropped the session (after an hour), because a retry could apply it twice. The next
      `flush`, `barrier` or `close` raises the error; with `on_batch`, that callback gets the error and the records.
    - Pending records are flushed when the client is closed, at process exit and on SIGTERM. If that fails at exit, the
      number of dropped records is logged, and the exit status is 120."""

    counters: WriterCounters
    """The statistics of this writer."""

    def __init__(
        self,
        connection: Connection,
        *,
        origin: str = "",
        batch_records: int = constants.WRITER_BATCH_RECORDS,
        batch_bytes: int = constants.WRITER_BATCH_BYTES,
        linger_s: float = constants.WRITER_LINGER_S,
        in_flight: int = constants.WRITER_IN_FLIGHT,
        records_max: int = constants.WRITER_RECORDS_MAX,
        bytes_max: int = constants.WRITER_BYTES_MAX,
        when_full: str = _BLOCK,
        timeout_s: float | None = None,
        on_batch: Callable[[BatchReport], object] | None = None,
        early: bool = False,
        when_unavailable: str = "keep",
        fields: Iterable[str] | str | None = None,
    ) -> None:
        self._update_template = build_update_template(origin, fields, uncommitted=early)
        batch_records = batch_records if fields is None else min(batch_records, FLOW_UPDATE_RECORDS_MAX)
        self._options = FlowWriterOptions(
            batch_records, batch_bytes, linger_s, in_flight, records_max, bytes_max, when_full, when_unavailable
        )
        self._connection = connection
        self._timeout_s = connection.caller.deadline(timeout_s).timeout_s
        self._on_batch = on_batch
        self._origin, self._uncommitted = origin, early
        self._reset_state()
        atfork.register_fork_reset(self)
        shutdown.register_exit_hook(self)
        connection.writers.add(self)

    def _reset_state(self) -> None:
        self._lock = threading.Lock()
        self._work_available = threading.Condition(self._lock)
        self._space_available = TaskAwareCondition(self._lock)
        self._pending = UnsentFlowBuffer()
        self._fast_path_capacity = 0
        """Number of single records that `put` can accept on its fast path before it must recheck the buffer's
        capacity."""
        self._oldest_queued_s = 0.0
        self._waiters: list[CommitWaiter] = []
        """Waiters that have flows that are not in a batch yet."""
        self._completed_waiters: list[CommitWaiter] = []
        """Waiters whose futures can be resolved once the lock is released."""
        self._in_flight_batches: list[InFlightBatch] = []
        self._uncertain_batches: list[InFlightBatch] = []
        """Failed batches with an unknown outcome, which the cluster might still apply."""
        self._active_barriers = 0
        """Number of callers blocked in `barrier`. While it is nonzero, batches are sent without lingering."""
        self._is_closing = self._is_stopped = False
        self._last_index = 0
        """The log index of the last acknowledged batch."""
        self._unreported_error: RocinanteError | None = None
        self._dropped_records = 0
        """Number of failed records that `close` has to report."""
        self.counters = WriterCounters()
        retain_on_outage = self._options.when_unavailable == "keep"
        self._sender = BatchSender(
            self._connection,
            self._origin,
            uncommitted=self._uncommitted,
            retain_on_outage=retain_on_outage,
            update_template=self._update_template,
        )
        self._thread_count = self._idle_thread_count = 0
        """Number of sender threads, and how many of them are idle."""
        self._callback_lock = threading.RLock()
        """Serializes calls to the application's callbacks."""

    def after_fork(self) -> None:
        """Resets the writer in a forked child process, which starts with an empty buffer and its own session and
        threads. The parent process writes the records that were buffered at the fork."""
        was_closed = self._is_closing
        self._reset_state()
        self._is_closing = self._is_stopped = was_closed

    # --- queuing records

    def put(
        self, flows: FlowInput, *, until: str | None = None, timeout_s: float | None = None
    ) -> PutFlowsResult | None:
        """Queues one record, an iterable of records, columns, or an encoded batch (docs/internals/flow-format.md) for
        writing.

        If `until` is None, returns as soon as the records are buffered. Otherwise waits for "committed",
        "applied:<member or datacenter>" or "all" (client/replication_wait.py), while other threads' records continue to
        be sent. `timeout_s` covers both the wait for buffer space and the wait for `until`, and defaults to the
        writer's timeout.

        Raises InvalidArgument naming the record and field (nothing is queued), ResourceExhausted if no buffer space
        became available in time (if the records span several batches, the first ones may be queued), or Unavailable if
        the writer is closed. With `until`, also raises the batch's error, or NotApplied if the records were committed
        but are not confirmed as applied at the target."""
        if until is None and isinstance(flows, FlowRecord) and self._try_enqueue_fast(flows):
            return None
        deadline = self._make_deadline(timeout_s)
        if until is not None:
            check_barrier_target(self._connection, until, deadline)
        waiter = self._enqueue_records(flows, deadline, should_wait=until is not None)
        if until is None or waiter is None:
            return None
        return self._wait_for_commit(waiter, until, deadline)

    def submit(self, flows: FlowInput, *, timeout_s: float | None = None) -> Future[PutFlowsResult]:
        """Queues records like `put`, and returns a future that is resolved when all of them are committed.

        The future's callbacks run on a writer thread and must return quickly. If an outage outlasts the writer's
        timeout, the future fails with OutcomeUnknown."""
        waiter = self._enqueue_records(flows, self._make_deadline(timeout_s), should_wait=True)
        assert waiter is not None
        waiter.expires_s = time.monotonic() + self._timeout_s
        return waiter.future

    def _make_deadline(self, timeout_s: float | None) -> Deadline:
        return self._connection.caller.deadline(self._timeout_s if timeout_s is None else timeout_s)

    def _enqueue_records(self, flows: FlowInput, deadline: Deadline, *, should_wait: bool) -> CommitWaiter | None:
        groups = encode_records_by_format(flows)
        waiter: CommitWaiter | None = None
        if should_wait:
            waiter = CommitWaiter({key for group in groups for key in group.records})
            waiter.records = sum(group.input_count for group in groups)
        with self._lock:
            for position, group in enumerate(groups):
                try:
                    self._wait_for_space(group, deadline, sum(other.input_count for other in groups[:position]))
                except BaseException:
                    # the waiter's remaining flows will never be queued
                    self._waiters = [other for other in self._waiters if other is not waiter]
                    raise
                count_before = len(self._pending)
                self.counters.coalesced += self._pending.add(group)
                self.counters.records += group.input_count
                if not count_before:
                    self._oldest_queued_s = time.monotonic()
                if waiter is not None and not position:
                    self._waiters.append(waiter)
                if (
                    not count_before
                    or self._pending.get_largest_batch_size() >= self._options.batch_records
                    or not self._in_flight_batches
                ):
                    self._wake_sender_thread()
            self._fast_path_capacity = self._compute_fast_path_capacity()
        if waiter is not None and not groups:
            waiter.resolve_future()
        return waiter

    def _try_enqueue_fast(self, record: FlowRecord) -> bool:
        """Queues a single record if buffer space is guaranteed, and returns whether it did. This fast path does minimal
        work, because most applications put records one at a time. Raises InvalidArgument."""
        if not self._fast_path_capacity:
            return False
        kind, key, value = encode_single_record(record)
        with self._lock:
            if not key or not self._fast_path_capacity or self._is_closing:
                return False
            self._fast_path_capacity -= 1
            if self._pending.is_empty:
                self._oldest_queued_s = time.monotonic()
                self._wake_sender_thread()
            self.counters.coalesced += self._pending.add_one(kind, key, value)
            self.counters.records += 1
        return True

    def _compute_fast_path_capacity(self) -> int:
        """Returns how many single records are guaranteed to fit in the buffer without filling a batch, which would
        require waking a sender thread. The caller holds the lock."""
        pending = self._pending
        records = self._options.records_max - len(pending) - pending.in_flight_count
        size_bytes = self._options.bytes_max - pending.size_bytes - pending.in_flight_bytes
        return max(0, min(records, size_bytes // RECORD_BYTES_MAX, self._options.batch_records - 1 - len(pending)))

    def _wait_for_space(self, group: EncodedFlowRecords, deadline: Deadline, accepted_count: int) -> None:
        """Waits until the buffer has space for a group of records. An empty buffer accepts any group. The caller holds
        the lock."""
        started_s = time.monotonic()
        try:
            while not self._has_space_for(group):
                if self._is_closing:
                    break
                if self._options.when_full == _BLOCK and not deadline.has_expired():
                    self._space_available.wait(deadline.remaining_s())
                    continue
                self.counters.refused += 1
                raise ResourceExhausted(
                    f"the writer's buffer is full ({len(self._pending)} records queued, "
                    f"{self._pending.in_flight_count} in flight); {accepted_count} records of this put were accepted"
                )
        finally:
            self.counters.blocked_s += time.monotonic() - started_s
        if self._is_closing:
            raise Unavailable("this writer is closed")

    def _has_space_for(self, group: EncodedFlowRecords) -> bool:
        pending = self._pending
        record_count = len(pending) + pending.in_flight_count
        return not record_count or (
            record_count + len(group.records) <= self._options.records_max
            and pending.size_bytes + pending.in_flight_bytes + group.size_bytes <= self._options.bytes_max
        )

    # --- waiting for commits

    def barrier(self, until: str = "committed", *, timeout_s: float | None = None) -> PutFlowsResult:
        """Waits until all earlier records are committed, and applied on the nodes or in the datacenter that `until`
        specifies.

        Raises the error of the first failed batch, including an earlier error that has not been reported yet. Also
        raises NotApplied, or OutcomeUnknown if the timeout expires first."""
        deadline = self._make_deadline(timeout_s)
        check_barrier_target(self._connection, until, deadline)
        with self._lock:
            waiter = CommitWaiter(self._pending.keys())
            waiter.index = self._last_index
            for in_flight_batch in self._in_flight_batches:
                in_flight_batch.waiters.append(waiter)
                waiter.batches_in_flight += 1
                waiter.records += in_flight_batch.record_count
            waiter.error, self._unreported_error = self._unreported_error, None
            if not self._is_closing:
                self._dropped_records = 0
            if waiter.is_done:
                self._completed_waiters.append(waiter)
            elif waiter.unbatched_keys:
                self._waiters.append(waiter)
            self._active_barriers += 1
            if len(self._pending):
                self._wake_sender_thread()
        self._resolve_waiters()
        try:
            return self._wait_for_commit(waiter, until, deadline)
        finally:
            with self._lock:
                self._active_barriers -= 1

    def flush(self, *, timeout_s: float | None = None) -> PutFlowsResult:
        """Waits until all earlier records are committed. Equivalent to `barrier("committed")`."""
        return self.barrier(timeout_s=timeout_s)

    def _wait_for_commit(self, waiter: CommitWaiter, until: str, deadline: Deadline) -> PutFlowsResult:
        try:
            result = wait_for_result(waiter.future, deadline.remaining_s())
        except FutureTimeoutError:
            with self._lock:
                self._remove_waiters({waiter})
            raise waiter.error or self._make_timeout_error(deadline.timeout_s) from None
        wait_applied(self._connection, result.index, until, deadline)
        return result

    def _make_timeout_error(self, timeout_s: float) -> OutcomeUnknown:
        cause = f" ({outage.message})" if (outage := self._sender.outage) else ""
        status = "the writer is closing" if self._is_closing else "the writer keeps retrying"
        return OutcomeUnknown(f"not committed within {round(timeout_s, 2):g} s: {status}{cause}")

    def _remove_waiters(self, waiters: set[CommitWaiter]) -> None:
        """Removes timed-out waiters, which would otherwise accumulate during an outage. The caller holds the lock."""
        self._waiters = [waiter for waiter in self._waiters if waiter not in waiters]
        for in_flight_batch in self._in_flight_batches:
            in_flight_batch.waiters = [waiter for waiter in in_flight_batch.waiters if waiter not in waiters]

    def close(self, *, timeout_s: float | None = None) -> None:
        """Flushes the remaining records, then stops the threads and closes the session. Records that are not written in
        time fail. Idempotent.

        Raises the same errors as `flush`, with the number of dropped records in the message."""
        failure: RocinanteError | None = None
        try:
            if not self._is_closing:
                with self._lock:
                    self._is_closing, self._sender.close_deadline = True, self._make_deadline(timeout_s)
                    self._space_available.notify_all()
                self.flush(timeout_s=timeout_s)
        except RocinanteError as error:
            failure = error
        finally:
            self._stop_and_fail_all(Unavailable("the writer was closed before the records were written"))
            run_blocking(self._sender.close)
        with self._lock:
            failure = failure or self._unreported_error
            dropped = self._dropped_records
            self._unreported_error = None
            self._dropped_records = 0
        if failure is not None:
            raise _add_dropped_count(failure, dropped) if dropped else failure

    def finish(self) -> None:
        """Closes the writer at process exit, and makes the exit status nonzero if that drops records."""
        try:
            self.close()
        except RocinanteError as error:
            logger.warning("flow writer could not write all buffered records before exit: %s", error.message)
            shutdown.fail_exit()

    @property
    def waiting(self) -> int:
        """Number of buffered records that have not been sent yet."""
        return len(self._pending)

    @property
    def in_flight_count(self) -> int:
        """Number of records in flight whose outcome is not known yet."""
        return self._pending.in_flight_count

    def metrics(self) -> dict[str, float]:
        """Returns the writer's counters and queue gauges, keyed by Prometheus metric name."""
        gauges = {
            "flow_writer_waiting_records": len(self._pending),
            "flow_writer_in_flight_batches": len(self._in_flight_batches),
        }
        return self.counters.metrics() | {name: float(value) for name, value in gauges.items()}

    # --- sender threads

    def _wake_sender_thread(self) -> None:
        """Wakes an idle sender thread, or starts a new one, to process the buffered records. The caller holds the
        lock."""
        if self._idle_thread_count:
            self._work_available.notify()
        elif self._thread_count < self._options.in_flight and not self._is_stopped:
            try:
                threading.Thread(target=self._run_sender_loop, name="flow-writer", daemon=True).start()
                self._thread_count += 1
            except RuntimeError:  # no new threads can start at interpreter shutdown: existing ones send the rest
                if not self._thread_count:
                    raise

    def _run_sender_loop(self) -> None:
        """Sends batches one at a time until the writer stops. Runs on each `flow-writer` thread."""
        try:
            while (in_flight_batch := self._wait_for_next_batch()) is not None:
                self._send_batch(in_flight_batch)
        except Exception as error:  # top of the thread: waiting callers must get an error
            logger.exception("unexpected error in flow writer thread, stopping the writer")
            self._stop_and_fail_all(OutcomeUnknown(f"the writer failed ({type(error).__name__}: {error})"))

    def _wait_for_next_batch(self) -> InFlightBatch | None:
        """Waits for the next batch to send. Returns None once the writer has stopped."""
        with self._lock:
            while not self._is_stopped:
                wait_s = self._get_send_delay_s()
                if wait_s == 0 and (in_flight_batch := self._build_batch()) is not None:
                    if not self._pending.is_empty:
                        self._wake_sender_thread()
                    return in_flight_batch
                self._idle_thread_count += 1
                self._work_available.wait(wait_s or None)
                self._idle_thread_count -= 1
        return None

    def _send_batch(self, in_flight_batch: InFlightBatch) -> None:
        index, failure = 0, None
        try:
            index = self._sender.send(in_flight_batch, self._fail_timed_out_futures)
        except RocinanteError as error:
            failure = error
        if self._record_outcome(in_flight_batch, index, failure):
            self._report_batch(in_flight_batch, index, failure)
        self._resolve_waiters()

    def _fail_timed_out_futures(self, retained_batch: InFlightBatch) -> None:
        """Fails the `submit` futures that an outage has delayed past their timeout. Their records are still retried."""
        with self._lock:
            now_s = time.monotonic()
            expired = {candidate for candidate in retained_batch.waiters if candidate.expires_s < math.inf}
            expired.update(candidate for candidate in self._waiters if candidate.expires_s <= now_s)
            self._remove_waiters(expired)
            for waiter in expired:
                waiter.error = waiter.error or self._make_timeout_error(self._timeout_s)
            self._completed_waiters += expired
        self._resolve_waiters()

    def _resolve_waiters(self) -> None:
        with self._lock:
            waiters, self._completed_waiters = self._completed_waiters, []
        with self._callback_lock:
            for waiter in waiters:
                waiter.resolve_future()

    def _get_send_delay_s(self) -> float | None:
        """Returns the seconds until the next batch may be sent, or None if there is nothing to send. The caller holds
        the lock."""
        if not len(self._pending):
            return None
        if not self._in_flight_batches or self._active_barriers or self._is_closing:
            return 0.0
        is_full = (
            self._pending.get_largest_batch_size() >= self._options.batch_records
            or self._pending.size_bytes >= self._options.batch_bytes
        )
        return 0.0 if is_full else max(0.0, self._oldest_queued_s + self._options.linger_s - time.monotonic())

    def _build_batch(self) -> InFlightBatch | None:
        """Builds the next batch and registers it as in flight. Returns None if every buffered record is blocked by an
        earlier one in flight. The caller holds the lock."""
        outgoing = self._pending.take_batch(self._options.batch_records, self._options.batch_bytes)
        if outgoing is None:
            return None
        now_s = time.monotonic()
        keys = set(outgoing.keys) if self._waiters else set()
        waiters = [waiter for waiter in self._waiters if waiter.attach_to_batch(keys)]
        if waiters:
            self._waiters = [waiter for waiter in self._waiters if waiter.unbatched_keys]
        call = self._sender.create_call(self._timeout_s)
        in_flight_batch = InFlightBatch(
            outgoing, waiters, call, started_s=now_s, waited_s=now_s - self._oldest_queued_s
        )
        self._in_flight_batches.append(in_flight_batch)
        return in_flight_batch

    def _record_outcome(self, in_flight_batch: InFlightBatch, index: int, error: RocinanteError | None) -> bool:
        """Records the outcome of a batch and updates its waiters. Returns False if the writer has already abandoned the
        batch."""
        with self._lock:
            if in_flight_batch not in self._in_flight_batches:
                return False
            self._in_flight_batches.remove(in_flight_batch)
            self._uncertain_batches.append(in_flight_batch)  # removed again by the next line if its outcome is final
            self._uncertain_batches = [
                uncertain for uncertain in self._uncertain_batches if not self._try_unblock_flows(uncertain)
            ]
            self.counters.count_batch(
                in_flight_batch.record_count,
                in_flight_batch.tries,
                in_flight_batch.throttled_attempts,
                failed=error is not None,
            )
            for waiter in in_flight_batch.waiters:
                waiter.on_batch_done(index, error)
                if waiter.is_done:
                    self._completed_waiters.append(waiter)
            is_awaited = sum(waiter.records for waiter in in_flight_batch.waiters) >= in_flight_batch.record_count
            if error is not None and (self._is_closing or (self._on_batch is None and not is_awaited)):
                self._record_loss(in_flight_batch.record_count, error)
            self._last_index = max(self._last_index, index)
            self._space_available.notify_all()
            return True

    def _record_loss(self, record_count: int, error: RocinanteError) -> None:
        """Logs a failure, and keeps it for the next `barrier` or `close`. The caller holds the lock."""
        logger.warning("flow writer dropped %d records: %s", record_count, error.message)
        self._dropped_records += record_count
        self._unreported_error = self._unreported_error or error

    def _report_batch(self, in_flight_batch: InFlightBatch, index: int, error: RocinanteError | None) -> None:
        if self._on_batch is None:
            return
        size, latency_s = len(in_flight_batch.outgoing.batch), time.monotonic() - in_flight_batch.started_s
        batch = in_flight_batch.outgoing.batch if error is not None else b""
        report = BatchReport(
            index,
            in_flight_batch.record_count,
            size,
            latency_s,
            in_flight_batch.waited_s,
            in_flight_batch.tries,
            error,
            batch,
        )
        try:
            with self._callback_lock:
                self._on_batch(report)
        except Exception:  # a failing callback must not lose other callers' records
            logger.exception("on_batch callback raised an exception")

    def _try_unblock_flows(self, in_flight_batch: InFlightBatch) -> bool:
        """Unblocks later updates of a batch's flows if its outcome is final, and returns whether it did."""
        if not self._sender.is_outcome_final(in_flight_batch):
            return False
        self._pending.unblock_flows(in_flight_batch.outgoing.keys, len(in_flight_batch.outgoing.batch))
        return True

    def _stop_and_fail_all(self, error: RocinanteError) -> None:
        """Stops the sender threads. Fails all buffered records with `error`, and those in flight with
        OutcomeUnknown."""
        unknown_outcome = OutcomeUnknown(
            "the writer stopped while the records were in flight: they may or may not have been written"
        )
        with self._lock:
            if self._is_stopped:
                return
            self._is_closing = self._is_stopped = self._sender.is_closed = True
            waiters = dict.fromkeys(
                [
                    *self._waiters,
                    *(attached for in_flight_batch in self._in_flight_batches for attached in in_flight_batch.waiters),
                ]
            )
            for waiter in waiters:
                waiter.error = waiter.error or (unknown_outcome if waiter.batches_in_flight else error)
                self._completed_waiters.append(waiter)
            self._waiters = []
            abandoned_batches, self._in_flight_batches = self._in_flight_batches, []
            for in_flight_batch in abandoned_batches:
                self.counters.count_batch(
                    in_flight_batch.record_count, in_flight_batch.tries, in_flight_batch.throttled_attempts, failed=True
                )
                self._record_loss(in_flight_batch.record_count, unknown_outcome)
            if len(self._pending):
                self.counters.failed_records += len(self._pending)
                self._record_loss(len(self._pending), error)
            unsent = self._pending.drain(self._options.batch_records, self._options.batch_bytes)
            self._work_available.notify_all()
            self._space_available.notify_all()
        for in_flight_batch in abandoned_batches:
            self._report_batch(in_flight_batch, 0, unknown_outcome)
        for outgoing in unsent:
            self._report_batch(
                InFlightBatch(outgoing, [], self._sender.create_call(self._timeout_s), time.monotonic(), 0.0), 0, error
            )
        self._resolve_waiters()
