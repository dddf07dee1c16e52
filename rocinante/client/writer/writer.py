"""`client.flows.writer()`: a stream of flow updates, written in batches.

    with client.flows.writer() as writer:
        writer.put(record)                          # returns at once
        writer.put(record, until="applied:node2")   # waits until node2 has it
        writer.put(record, until="applied:dc2")     # waits until the datacenter dc2 has it
        writer.barrier("all")                       # waits until all members have all records so far

Contract. Thread-safe. The writer keeps the last record of each flow. A batch is sent at once when none is in flight,
otherwise when it is full or `linger_s` after its first record. Each batch in flight has a thread `flow-writer`. There
are never two with the same flow (`pending.py`). So the updates of a flow are applied in the order of `put`, also across
retries and changes of the leader. A batch is applied once, because it has a name in the writer's own session. If a
batch ends with an unknown outcome, later updates of its flows wait until the cluster is certain to refuse it (`ack`,
state/sessions.py).

Memory is bounded: `put` waits for room, or raises ResourceExhausted. Records are kept for as long as the cluster is
unavailable (sender.py), unless `when_unavailable` is "fail". A batch that a busy cluster refuses is retried until its
timeout. The error goes to `on_batch`, to callers that wait for the records, or to the next `barrier`, `flush` or
`close`. An open writer is closed with its client, or at the end of the process (shutdown.py).

Updates through different writers, or through a writer and `Flows.put` or `.delete`, have no order: call `flush` in
between.
"""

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
    """The options of a flow writer; `Flows.writer` documents them. Raises InvalidArgument for a value that is out of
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
        for name, value, most in (
            ("batch_records", self.batch_records, FLOW_BATCH_RECORDS_MAX),
            ("batch_bytes", self.batch_bytes, FLOW_BATCH_BYTES_MAX),
            ("in_flight", self.in_flight, bounds.WRITER_IN_FLIGHT_MAX),
        ):
            if not 1 <= value <= most:
                raise InvalidArgument(name, f"{value} is not in 1 to {most}")
        if self.when_full not in ("block", "raise"):
            raise InvalidArgument("when_full", f'{self.when_full!r} is neither "block" nor "raise"')
        if self.when_unavailable not in ("keep", "fail"):
            raise InvalidArgument("when_unavailable", f'{self.when_unavailable!r} is neither "keep" nor "fail"')
        if not 0 <= self.linger_s <= 60 or self.records_max < 1 or self.bytes_max < 1:
            raise InvalidArgument("linger_s", "must be from 0 to 60 s, records_max and bytes_max at least 1")


def partial_update(origin: str, fields: Iterable[str] | str | None, *, early: bool) -> UpdateFlowsRequest | None:
    """Returns the request, without records, of a writer that changes only `fields`. None: it writes whole records."""
    if fields is None:
        return None
    if early:
        raise InvalidArgument(
            "early", "cannot be combined with `fields`: the whole record is known only when committed"
        )
    return update_request(origin=origin, fields=fields)


class FlowWriter(Closing):
    """See the module; made by `client.flows.writer`."""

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
        """Single records that `put` takes before it looks again how much waits."""
        self._oldest_s = 0.0
        self._waiters: list[Waiter] = []
        """Waiters with flows that are in no batch yet."""
        self._settled: list[Waiter] = []
        """Waiters that can be completed as soon as the lock is free."""
        self._flights: list[Flight] = []
        self._doubtful: list[Flight] = []
        """Batches that were given up, but that the cluster might still apply."""
        self._hurry = 0
        """The number of callers that wait for all records."""
        self._closing = self._ended = False
        self._last_index = 0
        """The log index of the last acknowledged batch."""
        self._untold: RocinanteError | None = None
        self.counters = WriterCounters()
        keeps = self._options.when_unavailable == "keep"
        self._sender = Sender(self._connection, self._origin, early=self._early, keeps=keeps, update=self._update)
        self._threads = self._resting = 0
        """The threads, and those that wait for work."""
        self._reporting = threading.RLock()
        """Held during calls of the application's functions, one at a time."""

    def after_fork(self) -> None:
        """Called in a forked child, which begins without records, with its own session and threads. The parent writes
        the records that wait."""
        was_closed = self._closing
        self._begin()
        self._closing = self._ended = was_closed

    # --- putting

    def put(self, flows: Given, *, until: str | None = None, timeout_s: float | None = None) -> PutFlowsResult | None:
        """Takes one record, several, columns, or an encoded batch (docs/internals/flow-format.md).

        With `until` None, returns as soon as there is room for them. Otherwise waits: "committed", "applied:<member or
        datacenter>" or "all" (client/flow_barrier.py); other threads' records are sent meanwhile. `timeout_s`: for room
        and for `until` together; the default is the writer's.

        Raises InvalidArgument that names record and field (nothing was taken), ResourceExhausted (no room in time; if
        the records make several batches, the first ones may be taken), Unavailable (closed). With `until` it also
        raises the batch's error, or NotApplied: written, but not known to have arrived.
        """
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
        """As `put`. The future is done when all these records are committed. Its callbacks run in a thread of the
        writer and must be short. If an outage outlasts the writer's timeout, it fails with OutcomeUnknown."""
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
                    # the rest of its flows will not come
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
        """Takes a record if there is certainly room for it. Most applications put records one by one, so this does no
        more than it must. Raises InvalidArgument."""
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
        """Single records for which there is certainly room, and which do not fill a batch: its thread must be woken
        then. Called with the lock."""
        pending = self._pending
        records = self._options.records_max - len(pending) - pending.busy
        size_bytes = self._options.bytes_max - pending.size_bytes - pending.busy_bytes
        return max(0, min(records, size_bytes // RECORD_BYTES_MAX, self._options.batch_records - 1 - len(pending)))

    def _wait_for_room(self, part: Pairs, deadline: Deadline, taken: int) -> None:
        """Waits with the lock. An empty writer always has room."""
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
                    f"the writer is full ({len(self._pending)} records wait, {self._pending.busy} are on their way);"
                    f" {taken} records of this put were taken"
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

    # --- waiting

    def barrier(self, until: str = "committed", *, timeout_s: float | None = None) -> PutFlowsResult:
        """Waits until all earlier records are committed, and have arrived where `until` says.

        Raises the error of the first failed batch, including earlier ones that were not reported yet; NotApplied;
        OutcomeUnknown when the time is up first.
        """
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
        """`barrier("committed")`."""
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
        then = "the writer is closing" if self._closing else "the writer goes on trying"
        return OutcomeUnknown(f"not committed within {round(timeout_s, 2):g} s: {then}{cause}")

    def _forget(self, waiters: set[Waiter]) -> None:
        """Removes waiters that timed out, which would pile up during an outage. Called with the lock."""
        self._waiters = [one for one in self._waiters if one not in waiters]
        for flight in self._flights:
            flight.waiters = [one for one in flight.waiters if one not in waiters]

    def close(self, *, timeout_s: float | None = None) -> None:
        """Writes the remaining records, then ends the threads and the session. Records that are not written in time
        fail. May be repeated.

        Raises as `flush`.
        """
        try:
            if not self._closing:
                with self._lock:
                    self._closing, self._sender.close_deadline = True, self._deadline(timeout_s)
                    self._room.notify_all()
                self.flush(timeout_s=timeout_s)
        finally:
            self._end_all(Unavailable("the writer was closed before this was written"))
            aside(self._sender.close)

    def finish(self) -> None:
        """Called when the process ends with an open writer: writes the remaining records, or logs that it could not."""
        try:
            self.close()
        except RocinanteError as lost:
            logger.warning("flows that were put into a writer are not all written: %s", lost.message)

    @property
    def waiting(self) -> int:
        """Records that are not sent yet."""
        return len(self._pending)

    @property
    def under_way(self) -> int:
        """Records in flight, without an outcome yet."""
        return self._pending.busy

    def metrics(self) -> dict[str, float]:
        """Counters and the number of waiting records, by Prometheus name."""
        now = {"flow_writer_waiting_records": len(self._pending), "flow_writer_in_flight_batches": len(self._flights)}
        return self.counters.metrics() | {name: float(value) for name, value in now.items()}

    # --- the threads

    def _call_thread(self) -> None:
        """Has a thread look at the waiting records: one that rests, or a new one. Called with the lock."""
        if self._resting:
            self._work.notify()
        elif self._threads < self._options.in_flight and not self._ended:
            try:
                threading.Thread(target=self._run, name="flow-writer", daemon=True).start()
                self._threads += 1
            except RuntimeError:  # a process that ends has no new threads: the others send what is left
                if not self._threads:
                    raise

    def _run(self) -> None:
        """Runs in each thread `flow-writer`, which has one batch in flight at a time."""
        try:
            while (flight := self._next()) is not None:
                self._send(flight)
        except Exception as error:  # top of the thread: waiting callers must get an error
            logger.exception("a flow writer failed")
            self._end_all(OutcomeUnknown(f"the writer failed ({type(error).__name__}: {error})"))

    def _next(self) -> Flight | None:
        """Waits for the next batch. None: the writer has ended."""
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
        """Fails the futures of `submit` that an outage has delayed beyond the timeout. Their records stay."""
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
        """When the next batch may be sent; None: not before another event. Called with the lock."""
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
        """Takes the next batch; None: every waiting record has to wait for one in flight. Called with the lock."""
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
        """Notes the end of a batch. Returns False if the writer has given it up before."""
        with self._lock:
            if flight not in self._flights:
                return False
            self._flights.remove(flight)
            self._doubtful.append(flight)  # only for this moment if its outcome is certain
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
        except Exception:  # the application's own function must not lose other callers' records
            logger.exception("on_batch failed")

    def _released(self, flight: Flight) -> bool:
        """Whether later updates of its flows may be sent. If so, releases them."""
        if not self._sender.is_certain(flight):
            return False
        self._pending.release(flight.taken.keys, len(flight.taken.batch))
        return True

    def _end_all(self, error: RocinanteError) -> None:
        """Ends the threads. Fails all waiting records with this error, and those in flight with an unknown outcome."""
        lost = OutcomeUnknown("the writer ended while this was on its way: it may or may not be written")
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
