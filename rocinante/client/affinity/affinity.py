"""Public API of `client.flows.affinity()`: a flow-to-backend mapping shared by all load balancers.

    with client.flows.affinity(ttl="10m") as affinity:
        backend = affinity.get_or_assign(flow, choose=next_backend)

Thread-safe. Looking up a flow in use costs one lock-free dictionary lookup. A flow that is only in the mirror is also
resolved locally. A new flow waits up to `timeout_s` for the cluster to confirm its claim. After a timeout or error,
calls stop waiting until the cluster responds in time again. Lookups and claims raise only InvalidArgument, Closed,
and exceptions from `choose`.

A forked child creates its own table, stream and threads on its first call. Until it is ready, it claims the backends
that its parent knew instead of choosing new ones."""

import logging
import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import suppress
from typing import Final

from rocinante.client import atfork, constants
from rocinante.client.affinity.arguments import (
    BackendLike,
    ConflictCallback,
    check_name,
    parse_backend,
    parse_flow,
    resolve_selection,
)
from rocinante.client.affinity.assignment import AffinityStats, FlowAssignment
from rocinante.client.affinity.holder import HolderSessions
from rocinante.client.affinity.reconciler import AssignmentReconciler
from rocinante.client.affinity.reporter import AffinityReporter
from rocinante.client.affinity.requests import AffinityRequests, check_write_permission
from rocinante.client.affinity.state_store import AffinityStateStore
from rocinante.client.affinity.table import AssignmentTable
from rocinante.client.affinity.view import AffinityMirror
from rocinante.client.affinity.workers import AffinityWorkers
from rocinante.client.blocking_primitives import run_blocking, wait_for_result
from rocinante.client.callbacks import adapt_callback
from rocinante.client.connection import ClosingContext, Connection
from rocinante.client.denials import wait_unless_denied
from rocinante.client.flow_messages import FlowSelection, pack_flow_key
from rocinante.client.key_types import Ttl, ttl_to_exact_seconds
from rocinante.client.retry import CLIENT_CLOSED_MESSAGE, check_timeout
from rocinante.client.shutdown import register_exit_hook
from rocinante.errors import Closed, InvalidArgument, RocinanteError, Unavailable
from rocinante.flows import Backend, FlowTuple
from rocinante.limits import FLOW_TTL_MS_MAX
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv

logger = logging.getLogger(__name__)
BackendChooser = Callable[[], BackendLike]
_CHOOSE_ATTEMPTS_MAX: Final = 8
"""Maximum number of times `reassign` calls `choose` to get a backend other than the failed one."""


class _ExitHook:
    """Calls a function when the process that created it exits."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._pid = os.getpid()

    def finish(self) -> None:
        if os.getpid() == self._pid:
            self._function()


class FlowAffinity(ClosingContext):
    """Looks up and assigns the backends of flows. Created by `client.flows.affinity`.

    It is thread-safe. In asyncio, use `async with`, and await all methods except `get`.

    - Renewal: every lookup counts as use, and a flow expires between one and two `ttl` after its last use, even if
      the process exits without `close`. A flow in use whose record expired or was lost is claimed again with the same
      backend. A deleted flow is not.
    - Outages: after one timeout or error, calls return the local choice without waiting, until the cluster responds in
      time again. The writes continue in the background: first moves and releases, then lost records, then claims, which
      get only the rest of their TTL. `problem` also reports three local choices in a row.
    - A full flow table rejects only new flows. They use the local choice, and are claimed when there is space.
    - Records without a backend, such as the sniffer's, are claimed like missing ones, and keep their other fields.
    - Changes of flows that the filters do not select are noticed only at their renewal.
    - Above `flows_max`, an evicted flow is read again, but an unconfirmed choice is lost. Above `bytes_max`, the
      affinity continues without a mirror until it is recreated, and `problem` reports why.
    - In a forked worker, call `wait` again. Until the worker is ready, `get_or_assign` proposes the backends that the
      parent knew."""

    _state_store: AffinityStateStore | None = None
    _service_address = b""
    _counts_sessions = False

    def __init__(
        self,
        flows: object,  # noqa: ARG002  # part of the released signature
        connection: Connection,
        selection: FlowSelection | None,
        *,
        ttl: Ttl,
        timeout_s: float,
        on_conflict: ConflictCallback | None,
        flows_max: int,
        bytes_max: int,
        mirror: bool = True,
        name: str = "",
        destination: BackendLike | None = None,
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        self._ttl_s = ttl_to_exact_seconds(ttl)
        self._timeout_s = check_timeout(timeout_s)
        if not constants.AFFINITY_TTL_S_MIN <= self._ttl_s <= FLOW_TTL_MS_MAX / 1000:
            raise InvalidArgument("ttl", f"is {ttl!r}, must be from {constants.AFFINITY_TTL_S_MIN:g} s to 100 years")
        if not isinstance(flows_max, int) or flows_max < 1:
            raise InvalidArgument("flows_max", f"is {flows_max!r}, must be an integer of at least 1")
        check_name(name)
        self._connection = connection
        self._selection = resolve_selection(selection, destination, mirror=mirror)
        self._on_conflict = adapt_callback(on_conflict, "on_conflict")
        self._flows_max = flows_max
        self._bytes_max = bytes_max
        self._wants_mirror = mirror
        self._name = name
        self._env = env
        self._now_s = env.monotonic
        self._is_closed = self._may_write = False
        self._reset_state()
        self._ensure_started()
        atfork.register_fork_reset(self)
        connection.writers.add(self)

    def after_fork(self) -> None:
        """Resets the state in a forked child. The parent process completes its own pending writes."""
        inherited = self._table
        self._state_store = None
        self._wants_mirror = self.is_mirroring
        self._reset_state()
        self._table.inherited = inherited

    def _reset_state(self) -> None:
        self._table: AssignmentTable = AssignmentTable(self._ttl_s, self._flows_max, self._env, self._state_store)
        self._reconciler = AssignmentReconciler(self._table, self._env, is_holder=not self._wants_mirror)
        self._holder: HolderSessions | None = None
        self._lifecycle_lock = threading.RLock()
        self._get_assignment = self._table.assignments.get
        self._choose_lock = threading.RLock()
        """Held from a lookup miss until the claim is queued, so that `choose` runs once per flow and never
        concurrently."""
        self._mirror_and_workers: tuple[AffinityMirror, AffinityWorkers] | None = None
        self._reporter: AffinityReporter | None = None
        self._exit_hook: _ExitHook | None = None
        self._hits = 0

    def _ensure_started(self) -> None:
        with self._lifecycle_lock:
            if self._connection.caller.closed:
                raise Closed(f"{CLIENT_CLOSED_MESSAGE}: create a new client")
            if self._is_closed:
                raise Closed("this affinity is closed: create a new one")
            if self._mirror_and_workers is None:
                self._holder = holder = None if self._wants_mirror else self._create_holder()
                mirror = AffinityMirror(
                    self._connection,
                    self._selection,
                    self._bytes_max,
                    self._reconciler,
                    is_mirroring=self._wants_mirror,
                    counts_sessions=self._counts_sessions,
                    holder=holder,
                    service_address=self._service_address,
                )
                workers = AffinityWorkers(
                    AffinityRequests(self._connection, self._table, self._now_s, holder.tracker if holder else None),
                    self._connection.caller,
                    self._reconciler,
                    timeout_s=self._timeout_s,
                    on_conflict=self._on_conflict,
                )
                workers.start(may_rest=lambda: mirror.has_siblings)
                self._mirror_and_workers = mirror, workers
                self._reporter = self._start_reporter()
                if self._env is SYSTEM_ENV:  # a simulated process does not exit with the interpreter
                    self._exit_hook = _ExitHook(self._finish_at_exit)
                    register_exit_hook(self._exit_hook, handles_sigterm=False)

    def _create_holder(self) -> HolderSessions:
        return HolderSessions(self._connection, has_own_session=True)

    def _start_reporter(self) -> AffinityReporter:
        return AffinityReporter(self._connection, self)

    @property
    def name(self) -> str:
        """The name of the service under which operators see this load balancer, or ""."""
        return self._name

    @property
    def is_mirroring(self) -> bool:
        """False with `mirror=False`, and after the flows have exceeded `bytes_max`."""
        if (started := self._mirror_and_workers) is None:
            return self._wants_mirror
        mirror, _ = started
        return mirror.is_mirroring

    @property
    def ready(self) -> bool:
        """Whether the affinity has reached the cluster and loaded its mirror, if it has one. It stays true during an
        outage, so that a readiness probe does not take all load balancers out of service."""
        if self._is_closed:
            return False
        if self._mirror_and_workers is None:
            with suppress(Closed):
                self._ensure_started()
        return self._table.is_ready

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until the affinity is `ready`, by default for the client's timeout, and returns whether it is. Before
        that, a known client can get another backend if the cluster responds slowly.

        Raises Unauthenticated or PermissionDenied if the token may not read and write the selected flows."""
        self._ensure_started()
        if timeout_s == 0:
            return self.ready
        deadline = self._connection.caller.deadline(timeout_s)
        wait_unless_denied(self._wait_until_ready, lambda: self.problem, deadline)
        if not self.ready:
            return False
        if not self._may_write:
            self._may_write = check_write_permission(self._connection, self._selection, deadline)
        return True

    def _wait_until_ready(self, timeout_s: float) -> bool:
        return self._table.wait_until_ready(timeout_s) or self._is_closed

    @property
    def age_s(self) -> float:
        """Upper bound on the staleness in seconds: the affinity has been notified of every older move and release.
        Infinite until it is ready."""
        if not self.ready or (started := self._mirror_and_workers) is None:
            return math.inf
        mirror, _ = started
        return mirror.age_s

    def get(self, flow: FlowTuple | str) -> Backend | None:
        """Returns the flow's backend and marks the flow as in use. Never blocks. Returns None if this process does not
        know a backend for the flow yet."""
        if (backend := self._get_settled(flow)) is not None:
            return backend
        assignment = self._get_assignment(pack_flow_key(flow))
        return None if assignment is None else assignment.backend

    def _get_settled(self, flow: FlowTuple | str) -> Backend | None:
        """Like `get`, but returns None if a caller that can wait should do so."""
        key = pack_flow_key(flow)
        assignment = self._get_assignment(key)
        now_s = self._now_s()
        if assignment is None or (backend := assignment.backend) is None or now_s >= assignment.check_s:
            assignment = self._touch_flow(key)
            if assignment is None or (backend := assignment.backend) is None or assignment.is_rechecked:
                return None
        assignment.last_used_s = now_s
        self._hits += 1
        return backend

    def get_or_assign(self, flow: FlowTuple | str, choose: BackendChooser) -> Backend:
        """Returns the flow's backend, assigning one if the flow is new.

        For a new flow, claims the result of `choose()` in the cluster and returns the backend of the winning claim. If
        the cluster does not respond within `timeout_s`, returns the local choice and completes the claim in the
        background.

        `choose` runs in the caller, one call at a time, and returns a `Backend`, `"address:port"` or `(address, port)`;
        resolve host names first. Concurrent callers for one flow share one claim, and concurrent claims share one
        request. The returned `Backend` is interchangeable with its string in comparisons, sets and dictionary keys."""
        return self._get_settled(flow) or self._assign_backend(flow, choose)

    def _assign_backend(self, flow: FlowTuple | str, choose: BackendChooser) -> Backend:
        """Claims a backend for a flow after a lookup miss. This is the blocking part of `get_or_assign`, which the
        asyncio client calls separately."""
        flow, key = parse_flow(flow)
        backend = None if self._table.is_ready else self._find_backend(key)
        while backend is None:
            with self._choose_lock:
                assignment = self._touch_flow(key)
                if assignment is None:
                    choice = self._table.find_inherited(key) or parse_backend(choose())
                    assignment = self._table.assign_backend(key, flow, choice, None)
            backend = self._await_result(assignment)
        return backend

    def reassign(self, flow: FlowTuple | str, failed: BackendLike, choose: BackendChooser) -> Backend:
        """Moves a flow off a failed backend with a compare-and-set, and returns the flow's new backend. Without a port,
        `failed` stands for all ports of its address.

        If another load balancer has already moved the flow, its choice is kept. The call waits and handles outages
        like `get_or_assign`."""
        flow, key = parse_flow(flow)
        pattern = parse_backend(failed, "failed")

        def has_failed(backend: Backend) -> bool:
            return backend.address == pattern.address and pattern.port in (0, backend.port)

        def choose_replacement() -> Backend:
            for _ in range(_CHOOSE_ATTEMPTS_MAX):
                if not has_failed(choice := parse_backend(choose())):
                    break
            return choice

        if (current := self._find_backend(key)) is None:  # a claim reveals the port
            current = pattern if pattern.port else self._assign_backend(flow, choose_replacement)
        if not has_failed(current):
            return current
        with self._choose_lock:
            assignment = self._touch_flow(key)
            if assignment is None or assignment.state.backend == current:
                assignment = self._table.assign_backend(key, flow, choose_replacement(), current)
        return self._await_result(assignment) or self._assign_backend(flow, choose_replacement)

    def release(self, flow: FlowTuple | str) -> None:
        """Removes a flow's assignment on all load balancers. Waits up to `timeout_s`, after which the deletion
        continues in the background."""
        _, key = parse_flow(flow)
        self._ensure_started()
        self._await_result(self._table.release(key))

    @property
    def stats(self) -> AffinityStats:
        """A snapshot of the counters and gauges for this process's flow-to-backend assignments."""
        return self._table.stats(self._hits)

    @property
    def problem(self) -> RocinanteError | None:
        """The error that currently prevents writing backend assignments in time or updating their local replica, or
        None if both are working."""
        if (started := self._mirror_and_workers) is None:
            return None
        mirror, workers = started
        if error := workers.last_error or mirror.problem:
            return error
        if count := self._table.repeated_fallbacks:
            return Unavailable(
                f"the cluster did not confirm the last {count} backends within {self._timeout_s:g} s, "
                "so other load balancers may disagree: check the cluster's health and load"
            )
        return mirror.overflow_error

    def close(self) -> None:
        """Waits briefly for pending writes and renewals, logs how many writes are lost, and stops the threads.
        Idempotent. The flows remain in the cluster until they expire."""
        with self._lifecycle_lock:
            started = self._mirror_and_workers
            self._is_closed = True
            self._wants_mirror = self.is_mirroring
            self._mirror_and_workers = None
        if started is None:
            return
        mirror, workers = started
        try:
            self._flush_before_exit(workers)
        finally:
            is_available = not self._table.is_degraded and mirror.problem is None
            self._stop(mirror, workers)
            if self._holder is not None:
                self._holder.close(is_cluster_available=is_available)

    def _flush_before_exit(self, workers: AffinityWorkers) -> None:
        workers.flush(self._timeout_s if self._table.is_degraded else constants.AFFINITY_CLOSE_TIMEOUT_S)

    def _stop(self, mirror: AffinityMirror, workers: AffinityWorkers) -> None:
        if lost_writes := self._table.close():
            logger.warning("flow affinity closed with %d flows that the cluster has not confirmed", lost_writes)
        self._finish_reports(constants.CLIENT_CLOSE_TIMEOUT_S)
        mirror.end()
        run_blocking(lambda: workers.stop(constants.CLIENT_CLOSE_TIMEOUT_S))

    def _finish_reports(self, timeout_s: float) -> None:
        if (reporter := self._reporter) is not None:
            run_blocking(lambda: reporter.finish(timeout_s))

    def _finish_at_exit(self) -> None:
        """Sends what is pending. The affinity stays open, because other threads may still use it."""
        if (started := self._mirror_and_workers) is not None:
            _, workers = started
            self._flush_before_exit(workers)
            self._finish_reports(constants.CLIENT_CLOSE_TIMEOUT_S)

    def _touch_flow(self, key: bytes, *, may_recall: bool = False) -> FlowAssignment | None:
        if self._mirror_and_workers is None:
            self._ensure_started()
        return self._table.touch_flow(key, may_recall=may_recall)

    def _find_backend(self, key: bytes) -> Backend | None:
        """Returns the backend of a flow that is held, mirrored or saved, after waiting for its confirmation."""
        assignment = self._touch_flow(key, may_recall=True)
        return None if assignment is None else self._await_result(assignment)

    def _await_result(self, assignment: FlowAssignment) -> Backend | None:
        deadline_s = self._now_s() + self._timeout_s
        if assignment.backend is None and (started := self._mirror_and_workers) is not None:
            _, workers = started
            workers.write_from_caller(assignment)
        if (backend := assignment.backend) is not None and not assignment.is_rechecked:
            return backend
        if (future := self._table.get_write_future(assignment)) is not None:
            try:
                wait_for_result(future, max(0.0, deadline_s - self._now_s()))
            except FutureTimeoutError:
                self._table.enter_degraded_mode()
        return self._reconciler.finish_call(assignment)
