"""Public API of `client.flows.affinity()`: a flow-to-backend mapping shared by all load balancers.

    with client.flows.affinity(ttl="10m") as affinity:
        backend = affinity.get_or_assign(flow, choose=next_backend)

Thread-safe. Looking up a flow in use costs one lock-free dictionary lookup. A flow that is only in the mirror is also
resolved locally. A new flow waits up to `timeout_s` for the cluster to confirm its claim. After a timeout or error,
calls stop waiting until the cluster responds in time again. Calls raise only InvalidArgument, Closed, and exceptions
from `choose`.

A forked child starts with an empty table, and creates its own mirror and threads on its first call."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import TimeoutError as FutureTimeoutError
from functools import lru_cache
from time import monotonic
from typing import Final

from rocinante.client import atfork, constants
from rocinante.client.affinity.assignment import AffinityConflict, AffinityStats, FlowAssignment
from rocinante.client.affinity.table import AssignmentTable
from rocinante.client.affinity.view import AffinityMirror
from rocinante.client.affinity.workers import AffinityFlowApi, AffinityWorkers
from rocinante.client.blocking_primitives import run_blocking, wait_for_result
from rocinante.client.connection import ClosingContext, Connection
from rocinante.client.flow_messages import FlowSelection, pack_flow_key
from rocinante.client.key_types import Ttl, ttl_to_exact_seconds
from rocinante.client.retry import CLIENT_CLOSED_MESSAGE, check_timeout
from rocinante.errors import Closed, InvalidArgument, RocinanteError
from rocinante.flows import Backend, FlowError, FlowTuple
from rocinante.flows.key import ADDRESS_BYTES, fast_ipv4_key, parse_endpoint, unmap_address
from rocinante.limits import FLOW_TTL_MS_MAX

logger = logging.getLogger(__name__)
BackendChooser = Callable[[], Backend | str]
_CHOOSE_ATTEMPTS_MAX: Final = 8
"""Maximum number of times `reassign` calls `choose` to get a backend other than the failed one."""
_parse_endpoint: Final = lru_cache(maxsize=4096)(parse_endpoint)
"""Cached because `choose` returns the same few strings, and parsing accounts for a fifth of the cost of a claim."""


class FlowAffinity(ClosingContext):
    """Looks up and assigns the backends of flows. Created by `client.flows.affinity`."""

    def __init__(
        self,
        flows: AffinityFlowApi,
        connection: Connection,
        selection: FlowSelection | None,
        *,
        ttl: Ttl,
        timeout_s: float,
        on_conflict: Callable[[AffinityConflict], object] | None,
        flows_max: int,
        bytes_max: int,
    ) -> None:
        self._ttl_s, self._timeout_s = ttl_to_exact_seconds(ttl), check_timeout(timeout_s)
        if not constants.AFFINITY_TTL_S_MIN <= self._ttl_s <= FLOW_TTL_MS_MAX / 1000:
            raise InvalidArgument("ttl", f"is {ttl!r}, must be from {constants.AFFINITY_TTL_S_MIN:g} s to 100 years")
        if not isinstance(flows_max, int) or flows_max < 1:
            raise InvalidArgument("flows_max", f"is {flows_max!r}, must be an integer of at least 1")
        if on_conflict is not None and not callable(on_conflict):
            raise InvalidArgument("on_conflict", f"must be a function, not {type(on_conflict).__name__}")
        self._flows, self._connection, self._selection = flows, connection, selection
        self._on_conflict, self._flows_max, self._bytes_max = on_conflict, flows_max, bytes_max
        self._is_closed = False
        self.after_fork()
        self._ensure_started()
        atfork.register_fork_reset(self)
        connection.writers.add(self)

    def after_fork(self) -> None:
        """Resets the state at construction and in a forked child. The parent process completes its own pending
        writes."""
        self._table = AssignmentTable(self._ttl_s, self._flows_max)
        self._get_assignment = self._table.assignments.get
        self._choose_lock = threading.RLock()
        """Held from a lookup miss until the claim is queued, so that `choose` runs once per flow and never
        concurrently."""
        self._mirror_and_workers: tuple[AffinityMirror, AffinityWorkers] | None = None
        self._hits = 0

    def _ensure_started(self) -> None:
        with self._choose_lock:
            if self._connection.caller.closed:
                raise Closed(f"{CLIENT_CLOSED_MESSAGE}: create a new client")
            if self._is_closed:
                raise Closed("this affinity is closed: create a new one")
            if self._mirror_and_workers is None:
                mirror = AffinityMirror(self._connection, self._selection, self._bytes_max, self._table)
                self._table.find_in_mirror = mirror.find
                workers = AffinityWorkers(
                    self._flows,
                    self._connection.caller,
                    self._table,
                    ttl_s=self._ttl_s,
                    timeout_s=self._timeout_s,
                    on_conflict=self._on_conflict,
                )
                self._mirror_and_workers = mirror, workers

    def get(self, flow: FlowTuple | str) -> Backend | None:
        """Returns the flow's backend and marks the flow as in use. Never blocks. Returns None if this process does not
        know a backend for the flow yet."""
        key = fast_ipv4_key(flow) or pack_flow_key(flow)
        assignment = self._get_assignment(key)
        if assignment is None or (backend := assignment.backend) is None:
            assignment = self._touch_flow(key, flow)
            if assignment is None or (backend := assignment.backend) is None:
                return None
        assignment.last_used_s = monotonic()
        self._hits += 1
        return backend

    def get_or_assign(self, flow: FlowTuple | str, choose: BackendChooser) -> Backend:
        """Returns the flow's backend, assigning one if the flow is new.

        For a new flow, claims the result of `choose()` in the cluster and returns the backend of the winning claim. If
        the cluster does not respond within `timeout_s`, returns the local choice and completes the claim in the
        background."""
        return self.get(flow) or self._assign_backend(flow, choose)

    def _assign_backend(self, flow: FlowTuple | str, choose: BackendChooser) -> Backend:
        """Claims a backend for a flow after a lookup miss. This is the blocking part of `get_or_assign`, which the
        asyncio client calls separately."""
        flow, key = _parse_flow(flow)
        with self._choose_lock:
            assignment = self._touch_flow(key, flow) or self._table.assign_backend(
                key, flow, _parse_backend(choose()), None
            )
        return self._resolve_backend(assignment)

    def reassign(self, flow: FlowTuple | str, failed: Backend | str, choose: BackendChooser) -> Backend:
        """Moves a flow off a failed backend with a compare-and-set, and returns the flow's new backend.

        If another load balancer has already moved the flow, its choice is kept. Waiting and fallback work as in
        `get_or_assign`."""
        (flow, key), failed = _parse_flow(flow), _parse_backend(failed, "failed")
        if (assignment := self._touch_flow(key, flow)) is not None and (
            backend := self._resolve_backend(assignment)
        ) != failed:
            return backend
        with self._choose_lock:
            assignment = self._touch_flow(key, flow)
            if assignment is None or assignment.choice == failed:
                choices = (_parse_backend(choose()) for _ in range(_CHOOSE_ATTEMPTS_MAX))
                choice = next((backend for backend in choices if backend != failed), failed)
                assignment = self._table.assign_backend(key, flow, choice, failed)
        return self._resolve_backend(assignment)

    def release(self, flow: FlowTuple | str) -> None:
        """Removes a flow's assignment on all load balancers. Waits up to `timeout_s`, after which the deletion
        continues in the background."""
        flow, key = _parse_flow(flow)
        self._ensure_started()
        self._wait_for_write(self._table.release(key, flow))

    @property
    def stats(self) -> AffinityStats:
        """A snapshot of the counters and gauges for this process's flow-to-backend assignments."""
        return self._table.stats(self._hits)

    @property
    def problem(self) -> RocinanteError | None:
        """The error that currently prevents writing backend assignments or updating their local replica, or None if
        both are working."""
        if self._mirror_and_workers is None:
            return None
        mirror, workers = self._mirror_and_workers
        return workers.last_error or mirror.problem

    def close(self) -> None:
        """Waits briefly for pending writes, logs how many are lost, and stops the threads. Idempotent. The flows remain
        in the cluster until they expire."""
        with self._choose_lock:
            mirror_and_workers, self._mirror_and_workers, self._is_closed = self._mirror_and_workers, None, True
        if mirror_and_workers is None:
            return
        mirror, workers = mirror_and_workers
        try:
            if lost_writes := self._table.close(
                self._timeout_s if self._table.is_degraded else constants.AFFINITY_CLOSE_TIMEOUT_S
            ):
                logger.warning("flow affinity closed with %d flows that the cluster has not confirmed", lost_writes)
        finally:
            mirror.end()
            run_blocking(workers.stop)

    def _touch_flow(self, key: bytes, flow: FlowTuple | str) -> FlowAssignment | None:
        if self._mirror_and_workers is None:
            self._ensure_started()
        return self._table.touch_flow(key, flow if isinstance(flow, FlowTuple) else key)

    def _resolve_backend(self, assignment: FlowAssignment) -> Backend:
        if assignment.backend is None:
            self._wait_for_write(assignment)
        return self._table.resolve_backend(assignment)

    def _wait_for_write(self, assignment: FlowAssignment) -> None:
        if (future := self._table.get_write_future(assignment)) is not None:
            try:
                wait_for_result(future, self._timeout_s)
            except FutureTimeoutError:
                self._table.enter_degraded_mode()


def _parse_flow(flow: FlowTuple | str) -> tuple[FlowTuple, bytes]:
    """Returns the address and port tuple and the binary key of a flow. Raises InvalidArgument."""
    if isinstance(flow, str):
        try:
            flow = FlowTuple.from_text(flow)
        except FlowError as error:
            raise InvalidArgument(f"flow.{error.field}".rstrip("."), error.problem) from None
    if not isinstance(flow, FlowTuple):
        raise InvalidArgument("flow", f"must be a FlowTuple or its string form, not {type(flow).__name__}")
    return flow, fast_ipv4_key(flow) or pack_flow_key(flow)


def _parse_backend(backend: object, field: str = "choose") -> Backend:
    """Parses and validates a backend. Raises InvalidArgument.

    Validation happens on the client because one invalid backend would fail the whole batch, including the claims of
    other callers."""
    try:
        match _parse_endpoint(backend, field) if isinstance(backend, str) else backend:
            case (bytes(address), int(port)) if len(address) in ADDRESS_BYTES and 0 <= port <= 0xFFFF:
                return Backend(unmap_address(address), port)
    except FlowError as error:
        raise InvalidArgument(field, error.problem) from None
    raise InvalidArgument(field, f"{backend!r} is neither a Backend nor a string like '10.0.0.5:8443'")
