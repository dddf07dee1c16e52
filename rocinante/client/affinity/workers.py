"""The two background loops that write flow-to-backend assignments to the cluster and keep them up to date.

`affinity-write` sends pending writes. It keeps one batch in flight, which preserves the write order of each flow;
claims that arrive in that time form the next batch. `affinity-renew` reads and renews flows and calls `on_conflict`, so
that these neither delay a claim nor wait behind one. A thread whose write is the only one sends it itself, in place of
a batch. Errors are logged once and retried with backoff, and never propagate to the application's calls.

In an agent with several services, a loop without work *rests*: its thread ends, and the next work starts another. One
thread, `affinity-timer`, keeps the time for all resting loops."""

import logging
import math
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, starmap
from typing import Any, Final, NamedTuple

from rocinante.client import blocking_primitives, constants
from rocinante.client.affinity.assignment import AffinityConflict, FlowAssignment
from rocinante.client.affinity.reconciler import AssignmentReconciler, PendingHolds, Refresh
from rocinante.client.affinity.requests import (
    AffinityRequests,
    BatchResponse,
    PreparedUpdate,
    QueuedRelease,
    QueuedWrite,
    WriteDelayedError,
    WriteKind,
)
from rocinante.client.affinity.states import (
    BackendWrite,
    Claiming,
    Guessed,
    Moving,
    Releasing,
    get_pending_release,
    is_awaited,
)
from rocinante.client.affinity.table import iter_batches
from rocinante.client.blocking_primitives import TaskAwareEvent
from rocinante.client.flow_write_stream import FlowWrite
from rocinante.client.retry import ClientCallContext
from rocinante.client.shared_loop import SharedLoops
from rocinante.errors import Internal, OutcomeUnknown, Reason, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows.session import is_status_key
from rocinante.pb.v1.flow_pb2 import UpdateFlowsResponse

logger = logging.getLogger(__name__)


class _PreparedRequest(NamedTuple):
    write: FlowWrite[Any]
    finish: Callable[[], None]
    """Waits for the response, with retries, and applies it to the table."""


class AffinityWorkers:
    """Sends the requests of an `AssignmentTable` until it is closed. Time and randomness come from `caller`."""

    def __init__(
        self,
        requests: AffinityRequests,
        caller: ClientCallContext,
        reconciler: AssignmentReconciler,
        *,
        timeout_s: float,
        on_conflict: Callable[[AffinityConflict], object] | None,
    ) -> None:
        self._requests = requests
        self._caller = caller
        self._now_s = caller.clock
        self._reconciler = reconciler
        self._table = reconciler.table
        self._timeout_s = timeout_s
        self._on_conflict = on_conflict
        self._last_errors: dict[str, RocinanteError] = {}
        """Last error of each loop, cleared on its next success."""
        self._table_full_error: ResourceExhausted | None = None
        """Set while writes wait for space."""
        self._stopped = TaskAwareEvent()
        self._backoff = caller.create_backoff()
        self._probe_interval_s = constants.AFFINITY_PROBE_INTERVAL_S
        self._next_probe_s = 0.0
        self._next_sweep_s = 0.0
        self._handed_over: deque[_PreparedRequest] = deque()
        """The request of a caller that has stopped waiting for it. Whoever removes it must finish or abandon it."""
        self._caller_started_s = 0.0
        self._threads: dict[str, threading.Thread] = {}
        self._may_rest: Callable[[], bool] = bool
        self._had_batch = False
        self._timer = _TIMERS.get(caller)

    @property
    def last_error(self) -> RocinanteError | None:
        return self._last_errors.get("write") or self._last_errors.get("renew") or self._table_full_error

    def start(self, may_rest: Callable[[], bool] = bool) -> None:
        self._may_rest = may_rest
        self._start_writer()
        self._start_maintenance()

    def _start_writer(self) -> None:
        def rest() -> bool:
            return not (self._had_batch or self._table_full_error) and self._table.rest_writer(self._start_writer)

        self._start_loop(self._write_batch, rest, thread_name="affinity-write")

    def _start_maintenance(self) -> None:
        rest = partial(self._table.rest_maintenance, self._start_maintenance)
        self._start_loop(self._run_maintenance, rest, thread_name="affinity-renew")

    def _start_loop(self, step: Callable[[], None], rest: Callable[[], bool], *, thread_name: str) -> None:
        if not self._table.is_closed:
            thread = threading.Thread(target=self._run_worker_loop, args=(step, rest), name=thread_name, daemon=True)
            thread.start()
            self._threads[thread_name] = thread

    def flush(self, timeout_s: float) -> None:
        """Waits for the pending writes, and then sends the renewals that are still owed."""
        deadline = self._caller.deadline(timeout_s)
        self._table.wait_for_writes(timeout_s)
        try:
            for batch in iter_batches(self._table.collect_final_renewals()):
                for group in _group_by_family(batch):
                    # Without a mirror, a record may live longer than is known, and a renewal would shorten it.
                    if not self._table.has_mirror and (remaining_s := deadline.remaining_s()):
                        self._read_flows(group, remaining_s)
                    for lifetime_s, due in self._group_renewals(group).items():
                        if remaining_s := deadline.remaining_s():
                            self._renew_flows(due, lifetime_s, remaining_s)
        except RocinanteError as error:
            logger.warning("flow affinity could not renew its flows before closing: %s", error.message)

    def stop(self, timeout_s: float) -> None:
        """Signals both threads to stop and waits for them. A thread with a request in flight exits when the
        request completes."""
        self._stopped.set()
        deadline_s = self._now_s() + timeout_s
        for thread in list(self._threads.values()):
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline_s - self._now_s()))
        self._abandon(self._pop_handed_over())
        self._requests.stream.close()

    def _run_worker_loop(self, step: Callable[[], None], rest: Callable[[], bool]) -> None:
        while not self._table.is_closed and not self._caller.closed:
            try:
                step()
            except Exception as error:  # top of the thread: lookups must keep working with locally chosen backends
                logger.exception("unexpected error in flow affinity worker, retrying")
                self._last_errors["write"] = Internal(f"{type(error).__name__}: {error}")
                self._table.enter_degraded_mode()
                self._stopped.wait(constants.CLIENT_BACKOFF_S_MAX)
            if self._may_rest() and rest():
                self._timer.add(self)
                return

    def _tick(self) -> float:
        """Wakes the resting loops that have work. Returns the time until the next call."""
        if self._table.is_closed or self._caller.closed:
            self._timer.remove(self)
            return math.inf
        until_sweep_s = self._next_sweep_s - self._now_s()
        self._table.wake_resting_loops(is_sweep_due=until_sweep_s <= 0)
        return min(self._table.lifetimes.sweep_interval_s / 2, until_sweep_s if until_sweep_s > 0 else math.inf)

    def _send_requests(self, operation: str, requests: Iterable[Callable[[], object]]) -> bool:
        """Sends the requests and returns whether all of them succeeded. A rejected request does not block the
        others."""
        failure = None
        for request in requests:
            try:
                request()
            except RocinanteError as error:
                failure = error
                self._table.count_error()
                if isinstance(error, Unavailable | OutcomeUnknown):
                    break
        if failure is not None:
            self._log_first_error(operation, failure)
            self._last_errors[operation] = failure
        elif self._last_errors.pop(operation, None) and self.last_error is None:
            logger.warning("flow affinity recovered and can %s flows again", operation)
        return failure is None

    def _log_first_error(self, operation: str, error: RocinanteError) -> None:
        if self.last_error is None and not self._table.is_closed:
            logger.warning(
                "flow affinity failed to %s flows, continuing with local state: %s", operation, error.message
            )

    # --- the application's threads

    def write_from_caller(self, assignment: FlowAssignment) -> None:
        """Sends a flow's write if it is the only one, and waits up to `timeout_s` for the response. That saves two
        thread switches. Connecting, retries and late responses are left to `affinity-write`."""
        if not blocking_primitives.is_plain_thread():
            return
        batch: list[FlowAssignment] = []
        unfinished: list[_PreparedRequest] = []
        try:
            self._table.dequeue_own_write(assignment, batch)
            if not batch:
                return
            self._caller_started_s = self._now_s()
            state = assignment.state
            if type(state) is Claiming and state.expected is None:
                has_response = self._claim_from_caller(assignment, state, unfinished)
            else:
                unfinished += self._prepare_requests(batch)
                try_now = self._requests.stream.try_now
                has_response = bool(unfinished) and try_now(unfinished[0].write, self._timeout_s) is not None
            if unfinished and has_response:
                unfinished[0].finish()
                unfinished.clear()
        except RocinanteError:
            pass  # the response is malformed, which `affinity-write` will find and report
        finally:
            if unfinished:
                self._handed_over += unfinished
                self._table.hand_over(batch)
                if self._table.is_closed:
                    self._abandon(self._pop_handed_over())
            elif batch:
                self._table.finish_writes(batch)

    def _claim_from_caller(
        self, assignment: FlowAssignment, state: Claiming, unfinished: list[_PreparedRequest]
    ) -> bool:
        """Sends the claim of a new flow, and returns whether it was answered. Unless it simply wins, its request is
        added to `unfinished`, also after an interrupt."""
        write = self._requests.prepare_claim(assignment, state.backend)
        is_confirmed = False
        try:
            if (response := self._requests.stream.try_now(write, self._timeout_s)) is not None:
                is_confirmed = self._reconciler.try_confirm_claim(assignment, state, response)
            return response is not None
        finally:
            if not is_confirmed:
                unfinished.append(self._resume_claim(assignment, state, write))

    def _resume_claim(
        self, assignment: FlowAssignment, state: Claiming, write: FlowWrite[UpdateFlowsResponse]
    ) -> _PreparedRequest:
        kind = WriteKind(
            expected=None,
            lifetime_s=self._table.lifetimes.new_flow_s,
            is_delayed=False,
            key_bytes=len(assignment.key),
            backend_bytes=len(state.backend.address),
            awaits_space=False,
        )
        update = PreparedUpdate(write, [assignment], kind.lifetime_s, state.decided_s)
        return _PreparedRequest(write, partial(self._finish_writes, update, [(assignment, state)], kind, create=True))

    def _pop_handed_over(self) -> list[_PreparedRequest]:
        with suppress(IndexError):
            return [self._handed_over.pop()]
        return []

    def _abandon(self, requests: Iterable[_PreparedRequest]) -> None:
        for request in requests:
            self._requests.stream.abandon(request.write)

    # --- `affinity-write` thread

    def _write_batch(self) -> None:
        table = self._table
        if self._table_full_error is not None and not table.awaits_space:
            self._table_full_error = None
        batch = table.dequeue_writes(
            constants.AFFINITY_PROBE_INTERVAL_S if table.is_degraded else constants.AFFINITY_TICK_S
        )
        self._had_batch = bool(batch)
        started_s = self._caller_started_s if batch and self._handed_over else self._now_s()
        if batch:
            try:
                succeeded = self._send_batch(batch)
            except WriteDelayedError:
                return
            finally:
                table.finish_writes(batch)
        elif table.is_degraded and table.probe_target and started_s >= self._next_probe_s and not table.is_closed:
            succeeded = self._send_requests("write", [partial(self._probe, table.probe_target)])
        else:
            return
        if not succeeded:
            table.enter_degraded_mode()
            self._stopped.wait(self._backoff.next_delay_s())
        elif batch and table.is_degraded and self._now_s() - started_s < self._timeout_s:
            self._on_timely_write()

    def _on_timely_write(self) -> None:
        self._backoff = self._caller.create_backoff()
        self._probe_interval_s = constants.AFFINITY_PROBE_INTERVAL_S
        self._next_probe_s = 0.0
        self._next_sweep_s = 0.0
        self._table.leave_degraded_mode()

    def _probe(self, target: FlowAssignment) -> None:
        """Checks for recovery, so that the first new flow after an outage waits for its claim. Idle load balancers
        must not add to an overload, so a read goes first, and slow responses lengthen the interval."""
        for request, interval_s_max in (
            (partial(self._requests.read, [target]), constants.CLIENT_BACKOFF_S_MAX),
            (partial(self._requests.probe, target), constants.AFFINITY_WRITE_PROBE_INTERVAL_S_MAX),
        ):
            started_s = self._now_s()
            request()
            if self._now_s() - started_s >= self._timeout_s:
                self._probe_interval_s = min(2 * self._probe_interval_s, interval_s_max)
                self._next_probe_s = self._now_s() + self._probe_interval_s * self._caller.rng.uniform(0.5, 1.0)
                return
        self._on_timely_write()

    def _send_batch(self, batch: Sequence[FlowAssignment]) -> bool:
        """Sends the writes of a batch, in one round trip if possible, and returns whether all succeeded."""
        handed_over = self._pop_handed_over() if self._handed_over else []
        prepared = handed_over or self._prepare_requests(batch)
        if not prepared:
            return self._send_requests("write", self._iter_write_requests(batch))
        try:
            if not handed_over:
                self._requests.stream.start([request.write for request in prepared])
            return self._send_requests("write", [request.finish for request in prepared])
        finally:
            self._abandon(prepared)

    def _prepare_requests(self, batch: Sequence[FlowAssignment]) -> list[_PreparedRequest]:
        """Returns requests that can be in flight together. Returns none if a write is delayed or the flow table is
        full, because a request then depends on earlier responses.

        Each flow occurs once. An assignment that follows the release of the same flow waits for the next batch, because
        the retry of a failed release would otherwise delete it."""
        if self._table_full_error is not None or self._table.is_degraded:
            return []
        releases = self._group_releases(batch)
        writes = self._group_writes(batch)
        if any(is_delayed for is_delayed, _ in releases) or any(kind.is_delayed for kind in writes):
            return []
        return [*map(self._prepare_releases, releases.values()), *starmap(self._prepare_writes, writes.items())]

    def _prepare_releases(self, releases: list[QueuedRelease]) -> _PreparedRequest:
        write = self._requests.prepare_delete(releases)
        return _PreparedRequest(
            write, lambda: self._reconciler.on_released(releases, self._requests.finish_delete(write, len(releases)))
        )

    def _prepare_writes(self, kind: WriteKind, group: list[QueuedWrite]) -> _PreparedRequest:
        create = kind.awaits_space or kind.is_listing or self._table_full_error is None
        update = self._requests.prepare_write(group, kind, create=create)
        return _PreparedRequest(update.write, partial(self._finish_writes, update, group, kind, create=create))

    def _iter_write_requests(self, batch: Sequence[FlowAssignment]) -> Iterator[Callable[[], object]]:
        """Yields the requests for a batch one by one. Evaluated lazily, because a flow's new assignment must be sent
        after the deletion of its old one."""
        for (is_delayed, _), released in self._group_releases(batch).items():
            yield partial(self._delete_delayed, released) if is_delayed else self._prepare_releases(released).finish
        for kind, group in self._group_writes(batch).items():
            yield partial(self._write_assignments, group, kind)

    def _group_releases(self, batch: Sequence[FlowAssignment]) -> dict[tuple[bool, int], list[QueuedRelease]]:
        """Groups the pending releases by whether they are delayed, and by key length."""
        now_s = self._now_s()
        releases: dict[tuple[bool, int], list[QueuedRelease]] = defaultdict(list)
        for assignment in batch:
            if (release := get_pending_release(assignment.state)) is not None:
                releases[self._is_delayed(release, now_s), len(assignment.key)].append((assignment, release))
        return releases

    def _group_writes(self, batch: Sequence[FlowAssignment]) -> dict[WriteKind, list[QueuedWrite]]:
        now_s = self._now_s()
        get_lifetime_s = self._table.lifetimes.get_lifetime_s
        groups: dict[WriteKind, list[QueuedWrite]] = defaultdict(list)
        for assignment in batch:
            if isinstance(state := assignment.state, BackendWrite):
                kind = WriteKind(
                    expected=state.expected,
                    lifetime_s=get_lifetime_s(assignment, now_s, is_shared=state.expected is not None),
                    is_delayed=self._is_delayed(state, now_s),
                    key_bytes=len(assignment.key),
                    backend_bytes=len(state.backend.address),
                    awaits_space=assignment.awaits_space,
                    is_listing=is_status_key(assignment.key, with_listings=True),
                )
                groups[kind].append((assignment, state))
        return groups

    def _is_delayed(self, state: BackendWrite | Releasing, now_s: float) -> bool:
        if self._table.is_degraded:
            return True
        if not is_awaited(state):
            return not (isinstance(state, Guessed) and state.is_certain and now_s - state.decided_s < self._timeout_s)
        # A canceled call, or one whose decision another call has taken over, never reports its timeout.
        return isinstance(state, (Moving, Releasing)) and now_s - (state.decided_s or 0.0) > self._timeout_s

    def _delete_delayed(self, releases: list[QueuedRelease]) -> None:
        self._reconciler.on_released(releases, self._requests.delete_delayed(releases))

    def _write_assignments(self, group: list[QueuedWrite], kind: WriteKind) -> None:
        if group := [(assignment, state) for assignment, state in group if isinstance(assignment.state, BackendWrite)]:
            self._prepare_writes(kind, group).finish()

    def _finish_writes(
        self, update: PreparedUpdate, group: list[QueuedWrite], kind: WriteKind, *, create: bool
    ) -> None:
        """Completes claims or moves. If the flow table is full, sends them again without creating records, which serves
        the established clients among them and shows which writes must wait for space."""
        try:
            response = self._requests.finish_update(update)
        except ResourceExhausted as error:
            if error.reason != Reason.FLOW_QUOTA:
                raise
            self._log_first_error("write", error)
            self._table_full_error = error
            self._table.on_table_full()
            if kind.awaits_space:
                return
            create = False
            response = self._requests.finish_update(self._requests.prepare_write(group, kind, create=False))
        self._reconciler.on_written(group, response, kind, may_create=create)

    # --- `affinity-renew` thread

    def _run_maintenance(self) -> None:
        table = self._table
        interval_s = table.lifetimes.sweep_interval_s
        tick_s = min(constants.AFFINITY_TICK_S, interval_s / 2)
        table.wait_for_maintenance(max(0.0, min(tick_s, self._next_sweep_s - self._now_s())))
        self._requests.stream.keep_alive()
        self._report_conflicts()
        batches: Iterable[list[FlowAssignment]] = table.collect_urgent()
        is_sweep = self._now_s() >= self._next_sweep_s
        if is_sweep:
            # Processes that start together must not sweep together, or none would see the renewals of the others.
            self._next_sweep_s = self._now_s() + interval_s * self._caller.rng.uniform(0.75, 1.0)
            batches = chain(batches, table.sweep_assignments())
        is_available = True
        for batch in batches:  # keep iterating after a failure, so that the sweep still drops idle flows
            if batch and is_available and not table.is_closed:
                requests = [partial(self._refresh_flows, group) for group in _group_by_family(batch)]
                is_available = self._send_requests("renew", requests)
            self._report_conflicts()
        if is_available and (released := self._reconciler.collect_release_checks()):
            groups = chain.from_iterable(map(_group_by_family, iter_batches(released)))
            is_available = self._send_requests("renew", (partial(self._check_releases, group) for group in groups))
        if not is_available:
            self._next_sweep_s = min(self._next_sweep_s, self._now_s() + constants.CLIENT_BACKOFF_S_MAX)
            self._stopped.wait(tick_s)
        elif is_sweep:  # the flows that could not be renewed may no longer need it
            self._last_errors.pop("renew", None)

    def _refresh_flows(self, group: list[FlowAssignment]) -> None:
        """Reads the flows whose state is unknown, and renews those that are still due. Without a mirror, only a read
        shows that another process has renewed a flow, and it needs no log entry."""
        table = self._table
        if unknown := list(filter(table.needs_read, group)) if table.has_mirror else group:
            holds = self._read_flows(unknown, constants.AFFINITY_REQUEST_TIMEOUT_S)
            if holds:
                self._hold_flows(holds)
        for lifetime_s, due in self._group_renewals(group).items():
            self._renew_flows(due, lifetime_s, constants.AFFINITY_REQUEST_TIMEOUT_S)

    def _group_renewals(self, group: list[FlowAssignment]) -> dict[float, list[FlowAssignment]]:
        """Returns the flows that are due for renewal, by their new lifetime."""
        now_s = self._now_s()
        renewals: dict[float, list[FlowAssignment]] = defaultdict(list)
        for assignment in group:
            if self._table.is_renewal_due(assignment, now_s):
                renewals[self._table.lifetimes.get_lifetime_s(assignment, now_s)].append(assignment)
        return renewals

    def _check_releases(self, group: list[FlowAssignment]) -> None:
        self._reconciler.on_releases_checked(self._requests.read(group))

    def _read_flows(self, group: list[FlowAssignment], timeout_s: float) -> PendingHolds:
        refresh = self._send_refresh(partial(self._requests.read, group, timeout_s), timeout_s)
        return self._reconciler.on_refreshed(refresh, is_read=True)

    def _hold_flows(self, holds: PendingHolds) -> None:
        request = partial(self._requests.hold, list(holds))
        self._reconciler.on_held(holds, self._send_refresh(request, constants.AFFINITY_REQUEST_TIMEOUT_S))

    def _renew_flows(self, group: list[FlowAssignment], lifetime_s: float, timeout_s: float) -> None:
        refresh = self._send_refresh(partial(self._requests.renew, group, lifetime_s, timeout_s), timeout_s)
        self._reconciler.on_refreshed(refresh, is_read=False)

    def _send_refresh(self, request: Callable[[], BatchResponse], timeout_s: float) -> Refresh:
        """Sends a request, and determines which history its response comes from."""
        stream_index = self._table.stream_index
        response = request()
        is_lost = partial(self._requests.is_lost, timeout_s=timeout_s)
        follows_loss = self._reconciler.response_history.follows_loss(response.history, is_lost)
        return Refresh(response, stream_index, follows_loss)

    def _report_conflicts(self) -> None:
        while self._table.conflicts:
            conflict = self._table.conflicts.popleft()
            try:
                if self._on_conflict is not None:
                    self._on_conflict(conflict)
            except Exception:  # the application's callback must not stop renewals
                logger.exception("on_conflict callback raised an exception")


def _group_by_family(assignments: Iterable[FlowAssignment]) -> Iterable[list[FlowAssignment]]:
    families: dict[int, list[FlowAssignment]] = defaultdict(list)
    for assignment in assignments:
        families[len(assignment.key)].append(assignment)
    return families.values()


def _tick_all(workers: Sequence[AffinityWorkers]) -> float:
    workers[0]._requests.stream.keep_alive()  # they share it
    return min(constants.AFFINITY_TICK_S, *(item._tick() for item in workers))


_TIMERS: Final = SharedLoops(_tick_all, thread_name="affinity-timer")
