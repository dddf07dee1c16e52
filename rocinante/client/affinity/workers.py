"""Background threads that write flow-to-backend assignments to the cluster and renew their TTLs.

`affinity-write` sends pending writes. It keeps one batch in flight, which preserves the write order of each flow;
claims that arrive in that time form the next batch. `affinity-renew` renews flows and calls `on_conflict`, so that
neither delays a claim. Errors are logged once and retried with backoff, and never propagate to the application's
calls."""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Final, Protocol

from rocinante.client import constants
from rocinante.client.affinity.assignment import AffinityConflict, FlowAssignment
from rocinante.client.affinity.table import AssignmentTable, iter_batches
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.client.flow_updates import FlowOutcomes
from rocinante.client.retry import ClientCallContext
from rocinante.client.types import DeleteFlowsResult
from rocinante.errors import Internal, OutcomeUnknown, RocinanteError, Unavailable
from rocinante.flows import Backend, FlowRecord

logger = logging.getLogger(__name__)
_SWEEPS_PER_TTL: Final = 6
_REQUEST_TIMEOUT_S: Final = constants.AFFINITY_REQUEST_TIMEOUT_S


class AffinityFlowApi(Protocol):
    """The subset of the flow table API (`client.flows`) that the affinity's background threads use."""

    def get_many(self, flows: bytes, *, timeout_s: float) -> FlowLookupResult: ...

    def update(
        self,
        flows: Iterable[FlowRecord],
        *,
        fields: str,
        if_backend: Backend | None,
        if_unassigned: bool,
        create: bool,
        ttl: float,
        timeout_s: float,
    ) -> FlowOutcomes: ...

    def renew(
        self, flows: Iterable[bytes], ttl: float, *, if_backend: str | None = ..., timeout_s: float
    ) -> FlowOutcomes: ...

    def delete(self, flows: Iterable[bytes], *, timeout_s: float) -> DeleteFlowsResult: ...


class AffinityWorkers:
    """Runs the threads that write and renew flow-to-backend assignments until the `AssignmentTable` is closed."""

    def __init__(
        self,
        flows: AffinityFlowApi,
        caller: ClientCallContext,
        table: AssignmentTable,
        *,
        ttl_s: float,
        timeout_s: float,
        on_conflict: Callable[[AffinityConflict], object] | None,
    ) -> None:
        self._flows, self._caller, self._table = flows, caller, table
        self._ttl_s, self._timeout_s, self._on_conflict = ttl_s, timeout_s, on_conflict
        self._last_errors: dict[str, RocinanteError] = {}
        """Last error of each thread, cleared on its next success."""
        self._stopped = threading.Event()
        self._backoff = caller.create_backoff()
        self._probe_key = b""
        """Key of the most recently written flow, used to probe the cluster in degraded mode."""
        self._next_sweep_s = 0.0
        """Monotonic time at which the next sweep is due."""
        self._threads = [
            threading.Thread(
                target=self._run_worker_loop, args=(self._write_batch,), name="affinity-write", daemon=True
            ),
            threading.Thread(
                target=self._run_worker_loop, args=(self._run_maintenance,), name="affinity-renew", daemon=True
            ),
        ]
        for thread in self._threads:
            thread.start()

    @property
    def last_error(self) -> RocinanteError | None:
        return self._last_errors.get("write") or self._last_errors.get("renew")

    def stop(self) -> None:
        """Signals both threads to stop and waits briefly for them. A thread with a request in flight exits when the
        request completes."""
        self._stopped.set()
        deadline_s = time.monotonic() + constants.CLIENT_CLOSE_TIMEOUT_S
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline_s - time.monotonic()))

    def _run_worker_loop(self, step: Callable[[], None]) -> None:
        while not self._table.is_closed and not self._caller.closed:
            try:
                step()
            except Exception as error:  # top of the thread: lookups must keep working with locally chosen backends
                logger.exception("unexpected error in flow affinity worker, retrying")
                self._last_errors["write"] = Internal(f"{type(error).__name__}: {error}")
                self._table.enter_degraded_mode()
                self._stopped.wait(constants.CLIENT_BACKOFF_S_MAX)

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
            if self.last_error is None and not self._table.is_closed:
                logger.warning(
                    "flow affinity failed to %s flows, continuing with local state: %s", operation, failure.message
                )
            self._last_errors[operation] = failure
        elif self._last_errors.pop(operation, None) and self.last_error is None:
            logger.warning("flow affinity recovered and can %s flows again", operation)
        return failure is None

    # --- `affinity-write` thread

    def _write_batch(self) -> None:
        table = self._table
        batch = table.dequeue_writes(
            constants.AFFINITY_PROBE_INTERVAL_S if table.is_degraded else constants.AFFINITY_TICK_S
        )
        started_s = time.monotonic()
        if batch:
            self._probe_key = batch[-1].key
            try:
                succeeded = self._send_requests(
                    "write", chain(self._build_release_requests(batch), self._iter_write_requests(batch))
                )
            finally:
                table.finish_writes(batch)
        elif table.is_degraded and self._probe_key and not table.is_closed:
            # Probe for recovery. Otherwise the first new flow after an outage would not wait for its claim.
            succeeded = self._send_requests("write", [partial(self._probe_cluster, self._probe_key)])
        else:
            return
        if not succeeded:
            table.enter_degraded_mode()
            self._stopped.wait(self._backoff.next_delay_s())
        elif table.is_degraded and time.monotonic() - started_s < self._timeout_s:
            self._backoff, self._next_sweep_s = self._caller.create_backoff(), 0.0
            table.leave_degraded_mode()

    def _probe_cluster(self, key: bytes) -> None:
        """Probes the cluster with a no-op conditional write. The condition never matches, because no backend has the
        address 0.0.0.0."""
        self._flows.renew([key], self._ttl_s, if_backend="0.0.0.0:1", timeout_s=_REQUEST_TIMEOUT_S)

    def _build_release_requests(self, batch: Sequence[FlowAssignment]) -> list[Callable[[], object]]:
        families: dict[int, list[FlowAssignment]] = defaultdict(list)
        for assignment in batch:
            if assignment.pending_release:
                families[len(assignment.key)].append(assignment)
        return [partial(self._delete_flows, group) for group in families.values()]

    def _delete_flows(self, group: list[FlowAssignment]) -> None:
        """Deletes the records of flows of one address family whose backend assignment was released. A delayed deletion
        skips flows that have since been assigned another backend."""
        index, keys = 0, [assignment.key for assignment in group]
        releases = [assignment.release for assignment in group if assignment.release]
        if time.monotonic() - min(release.requested_s for release in releases) > self._timeout_s:
            lookup_result = self._flows.get_many(b"".join(keys), timeout_s=_REQUEST_TIMEOUT_S)
            index = lookup_result.index
            keys = [
                key
                for key, release, entry in zip(keys, releases, lookup_result.entries(), strict=True)
                if entry is not None and (not release.backends or entry.backend in release.backends)
            ]
        self._table.on_released(group, max(index, self._flows.delete(keys, timeout_s=_REQUEST_TIMEOUT_S).index))

    def _iter_write_requests(self, batch: Sequence[FlowAssignment]) -> Iterator[Callable[[], object]]:
        """Yields one conditional write request per expected current backend. Evaluated lazily, because a flow's new
        assignment must be sent after the deletion of its old one."""
        groups: dict[Backend | None, list[FlowAssignment]] = defaultdict(list)
        for assignment in batch:
            if assignment.choice is not None and not assignment.pending_release:
                groups[assignment.expected_backend].append(assignment)
        for expected, group in groups.items():
            yield partial(self._write_assignments, group, expected)

    def _write_assignments(self, group: list[FlowAssignment], expected: Backend | None) -> None:
        """Claims backends for a group of flows, or moves the flows off `expected`. Existing records without a backend,
        such as those written by the sniffer, are also assigned."""
        records = [FlowRecord(assignment.flow, backend=assignment.choice) for assignment in group]
        sent_s = time.monotonic()
        outcomes = self._flows.update(
            records,
            fields="backend",
            if_backend=expected,
            if_unassigned=True,
            create=True,
            ttl=self._ttl_s,
            timeout_s=_REQUEST_TIMEOUT_S,
        )
        self._table.on_written(list(zip(group, outcomes, strict=True)), sent_s)

    # --- `affinity-renew` thread

    def _run_maintenance(self) -> None:
        table, interval_s = self._table, self._ttl_s / _SWEEPS_PER_TTL
        table.wakeup_event.wait(min(constants.AFFINITY_TICK_S, interval_s / 2))
        table.wakeup_event.clear()
        self._report_conflicts()
        batches: Iterable[list[FlowAssignment]] = iter_batches(table.collect_urgent_renewals())
        if (now_s := time.monotonic()) >= self._next_sweep_s:
            self._next_sweep_s = now_s + interval_s
            batches = chain(batches, table.sweep_assignments())
        is_available = True
        for batch in batches:  # keep iterating after a failure, so that the sweep still drops idle flows
            if batch and is_available and not table.is_closed:
                is_available = self._send_requests("renew", [partial(self._renew_batch, batch)])
            self._report_conflicts()
        if not is_available:
            self._next_sweep_s = min(self._next_sweep_s, time.monotonic() + constants.CLIENT_BACKOFF_S_MAX)

    def _renew_batch(self, batch: list[FlowAssignment]) -> None:
        sent_s = time.monotonic()
        outcomes = self._flows.renew(
            [assignment.key for assignment in batch], self._ttl_s, timeout_s=_REQUEST_TIMEOUT_S
        )
        self._table.on_renewed(list(zip(batch, outcomes, strict=True)), sent_s)

    def _report_conflicts(self) -> None:
        while self._table.conflicts:
            conflict = self._table.conflicts.popleft()
            try:
                if self._on_conflict is not None:
                    self._on_conflict(conflict)
            except Exception:  # the application's callback must not stop renewals
                logger.exception("on_conflict callback raised an exception")
