"""State machine for the backend assignments of a flow affinity. Performs no I/O.

A flow's state comes from two sources: the responses to this process's writes, and the mirror. They are ordered by log
index, so a stale mirror never undoes a write. A reassignment or release creates a new `FlowAssignment`, so a late
response can detect that its assignment is obsolete. Renewals never create a record or change its backend.

Thread-safe. Lookups read `assignments` without the lock."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import fields
from itertools import islice
from typing import Final, TypeVar

from rocinante.client import constants
from rocinante.client.affinity.assignment import (
    AffinityConflict,
    AffinityStats,
    AssignmentPhase,
    FlowAssignment,
    FlowReleaseRequest,
)
from rocinante.client.blocking_primitives import TaskAwareCondition
from rocinante.client.flow_updates import FlowOutcome
from rocinante.client.mirror.table import MirroredFlow
from rocinante.flows import Backend, FlowTuple

T = TypeVar("T")
_RENEW_TTL_FRACTION: Final = 2 / 3
"""A flow in use is renewed when less than this fraction of its TTL remains."""
_EVICTION_CANDIDATES: Final = 8


class AssignmentTable:
    """Table of flow-to-backend assignments and their queue of pending writes. As a `MirrorListener`, it receives
    changes from the local replica of the cluster's flow table."""

    def __init__(self, ttl_s: float, flows_max: int) -> None:
        self._ttl_s, self._flows_max = ttl_s, flows_max
        self._lock = threading.Lock()
        self._write_queued = threading.Condition(self._lock)
        self._idle = TaskAwareCondition(self._lock)
        self.find_in_mirror: Callable[[FlowTuple | bytes], MirroredFlow | None] = lambda _flow: None
        self.assignments: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        self._queue: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        """Pending writes that have not been sent yet."""
        self._in_flight = 0
        self._awaited_assignments: set[FlowAssignment] = set()
        self._ahead_of_mirror: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        """Assignments to reconcile with the mirror once it reaches their log index."""
        self._urgent_assignments: dict[bytes, FlowAssignment] = {}
        """Assignments that must be renewed or claimed again before the next periodic sweep."""
        self._mirror_index = 0
        self.conflicts: deque[AffinityConflict] = deque(maxlen=flows_max)
        """Conflicts not yet reported to the application."""
        self.wakeup_event = threading.Event()
        """Wakes the renewal thread when there are conflicts to report or the table is closed."""
        self._counters = Counter[str]()
        self.is_degraded = False
        """Whether callers skip waiting for their writes because the cluster was recently slow or unavailable."""
        self.is_closed = False

    def stats(self, hits: int) -> AffinityStats:
        with self._lock:
            values = {field.name: self._counters[field.name] for field in fields(AffinityStats)}
            values.update(hits=hits, flows=len(self.assignments), pending=len(self._queue) + self._in_flight)
        return AffinityStats(**values)

    def count_error(self) -> None:
        with self._lock:
            self._counters["errors"] += 1

    # --- called by the application

    def touch_flow(self, key: bytes, flow: FlowTuple | bytes) -> FlowAssignment | None:
        """Marks a flow as in use and returns its backend assignment, loading it from the local flow table replica if
        necessary. Returns None if the flow is unassigned."""
        now_s = time.monotonic()
        with self._lock:
            assignment = self.assignments.get(key)
            if assignment is None:
                index, mirrored = self._mirror_index, self.find_in_mirror(flow)
                if mirrored is None or (backend := mirrored.backend) is None:
                    return None
                assignment = FlowAssignment(key, mirrored, AssignmentPhase.CONFIRMED, backend, now_s, backend, index)
                self._insert_assignment(assignment)
                self._adopt_deadline(assignment, mirrored.deadline_ms, now_s)
            elif assignment.choice is None:
                return None
            elif assignment.phase is AssignmentPhase.MISSING:
                assignment.backend, self._urgent_assignments[key] = assignment.choice, assignment
            assignment.last_used_s = now_s
            return assignment

    def assign_backend(self, key: bytes, flow: FlowTuple, choice: Backend, failed: Backend | None) -> FlowAssignment:
        """Queues a write that claims a backend for a flow, or a compare-and-set that replaces `failed` if it is
        given."""
        assignment = FlowAssignment(
            key, flow, AssignmentPhase.PENDING, choice, time.monotonic(), expected_backend=failed
        )
        with self._lock:
            previous = self.assignments.get(key)
            if failed is not None:
                self._counters["reassignments"] += 1
                assignment.failed_backends = frozenset((failed, *(previous.failed_backends if previous else ())))
            self._replace_assignment(previous, assignment)
        return assignment

    def release(self, key: bytes, flow: FlowTuple) -> FlowAssignment:
        """Queues the deletion of a flow's record."""
        now_s = time.monotonic()
        assignment = FlowAssignment(key, flow, AssignmentPhase.PENDING, None, now_s)
        with self._lock:
            self._counters["releases"] += 1
            backends: set[Backend | None] = set()
            if (previous := self.assignments.get(key)) is not None:
                earlier_release = previous.pending_release
                backends.update(
                    (previous.choice, *previous.failed_backends, *(earlier_release.backends if earlier_release else ()))
                )
            elif (mirrored := self.find_in_mirror(flow)) is not None:
                backends.add(mirrored.backend)
            self._replace_assignment(previous, assignment)
            assignment.release = FlowReleaseRequest(frozenset(filter(None, backends)), now_s)
        return assignment

    def get_write_future(self, assignment: FlowAssignment) -> Future[None] | None:
        """Returns the shared future for an assignment's pending write, or None if the caller should not wait."""
        with self._lock:
            if (
                self.is_degraded
                or assignment.phase is not AssignmentPhase.PENDING
                or not self._is_current_assignment(assignment)
            ):
                return None
            if assignment.write_future is None:
                assignment.write_future = Future()
                self._awaited_assignments.add(assignment)
            return assignment.write_future

    def resolve_backend(self, assignment: FlowAssignment) -> Backend:
        """Returns the backend confirmed by the cluster, or the local choice if the write is still pending."""
        with self._lock:
            if assignment.phase is AssignmentPhase.PENDING and assignment.backend is None:
                self._resolve_from_mirror(assignment)
            assert assignment.choice is not None
            if assignment.phase is AssignmentPhase.PENDING and assignment.backend is None:
                self._counters["fallbacks"] += 1
                assignment.backend = assignment.choice
            return assignment.choice

    def enter_degraded_mode(self) -> None:
        """Enters degraded mode: wakes all waiting callers and disables waiting until `leave_degraded_mode` is
        called."""
        with self._lock:
            self.is_degraded = True
            for assignment in list(self._awaited_assignments):
                self._wake_waiters(assignment)

    def close(self, timeout_s: float) -> int:
        """Waits for pending writes, stops the workers, and frees the table's memory. Returns the number of lost
        writes."""
        deadline_s = time.monotonic() + timeout_s
        with self._lock:
            while (self._queue or self._in_flight) and (remaining_s := deadline_s - time.monotonic()) > 0:
                self._idle.wait(remaining_s)
            lost_writes, self.is_closed = len(self._queue) + self._in_flight, True
            for mapping in (self.assignments, self._queue, self._ahead_of_mirror, self._urgent_assignments):
                mapping.clear()
            self._write_queued.notify_all()
        self.wakeup_event.set()
        self.enter_degraded_mode()
        return lost_writes

    # --- called by the write thread

    def dequeue_writes(self, timeout_s: float) -> list[FlowAssignment]:
        """Waits for pending writes and dequeues one batch. The caller must then call `finish_writes`."""
        with self._lock:
            if not self._queue and not self.is_closed:
                self._write_queued.wait(timeout_s)
            self._in_flight = min(len(self._queue), constants.AFFINITY_BATCH_RECORDS)
            return [self._queue.popitem(last=False)[1] for _ in range(self._in_flight)]

    def finish_writes(self, batch: Sequence[FlowAssignment]) -> None:
        """Marks a batch as no longer in flight and requeues its writes that are still pending."""
        with self._lock:
            self._in_flight = 0
            for assignment in batch:
                if assignment.phase is AssignmentPhase.PENDING and self._is_current_assignment(assignment):
                    self._queue[assignment.key] = assignment
            if not self._queue:
                self._idle.notify_all()

    def leave_degraded_mode(self) -> None:
        """Leaves degraded mode after a timely response, unless a write backlog would delay waiting callers."""
        with self._lock:
            if len(self._queue) <= constants.AFFINITY_BATCH_RECORDS:
                self.is_degraded = self.is_closed

    def on_released(self, batch: Sequence[FlowAssignment], index: int) -> None:
        """Records that the cluster committed the deletion of these flows' backend assignments at the given log
        index."""
        now_s = time.monotonic()
        with self._lock:
            for sent in batch:
                assert sent.release is not None
                sent.release.is_done = True
                assignment = self.assignments.get(sent.key)
                if assignment is not None and assignment.release is sent.release:
                    assignment.index, assignment.confirmed_s = index, now_s
                    if assignment.choice is None:
                        assignment.phase, assignment.is_changed = AssignmentPhase.RELEASED, True
                        self._wake_waiters(assignment)
                        self._reconcile_with_mirror(assignment)

    def on_written(self, results: Iterable[tuple[FlowAssignment, FlowOutcome]], sent_s: float) -> None:
        """Updates flow assignments with the cluster's responses to the writes that set or replaced their backends."""
        now_s = time.monotonic()
        with self._lock:
            for assignment, outcome in results:
                self._counters["claims"] += not assignment.failed_backends
                winner = assignment.choice if outcome.applied else outcome.backend
                assert winner is not None, "a write applies to every flow without a backend"
                if not self._is_current_assignment(assignment):
                    if (successor := self.assignments.get(assignment.key)) is not None:
                        successor.index = max(successor.index, outcome.index)
                elif outcome.index < assignment.index and assignment.phase is not AssignmentPhase.PENDING:
                    continue  # the mirror already delivered a newer state
                elif winner in assignment.failed_backends - {assignment.expected_backend, assignment.choice}:
                    assignment.expected_backend = winner
                else:
                    assignment.confirmed_s = now_s
                    self._confirm_backend(assignment, winner, outcome.index)
                    self._update_expiry(assignment, outcome, sent_s)
                    self._reconcile_with_mirror(assignment)

    # --- called by the renewal thread

    def collect_urgent_renewals(self) -> list[FlowAssignment]:
        """Queues new writes for flows whose records disappeared from the cluster, and returns the assignments whose TTL
        must be renewed before the next periodic sweep."""
        now_s, due = time.monotonic(), []
        with self._lock:
            urgent, self._urgent_assignments = self._urgent_assignments, {}
        for chunk in iter_batches(urgent.values()):
            with self._lock:
                for assignment in filter(self._is_current_assignment, chunk):
                    if assignment.phase is AssignmentPhase.CONFIRMED:
                        due.append(assignment)
                    elif assignment.phase is AssignmentPhase.MISSING:
                        self._reclaim_flow(assignment, now_s)
        return due

    def sweep_assignments(self) -> Iterator[list[FlowAssignment]]:
        """Drops idle flows and yields batches of assignments that are due for renewal."""
        with self._lock:
            all_assignments = list(dict.values(self.assignments))  # much faster than iterating in OrderedDict order
        for chunk in iter_batches(all_assignments):
            now_s, due = time.monotonic(), []
            renew_s = now_s + _RENEW_TTL_FRACTION * self._ttl_s
            with self._lock:
                for assignment in filter(self._is_current_assignment, chunk):
                    if now_s - assignment.last_used_s >= self._ttl_s:
                        if not self._supersedes_mirror(assignment):
                            self._drop_assignment(assignment)
                    elif assignment.phase is AssignmentPhase.CONFIRMED and assignment.expires_s <= renew_s:
                        due += [assignment] * (assignment.last_used_s > assignment.renewed_s)
            yield due

    def on_renewed(self, results: Iterable[tuple[FlowAssignment, FlowOutcome]], sent_s: float) -> None:
        """Applies the outcomes of TTL renewals to their assignments."""
        now_s = time.monotonic()
        with self._lock:
            for assignment, outcome in results:
                self._counters["renewals"] += outcome.applied
                if assignment.phase is not AssignmentPhase.CONFIRMED or not self._is_current_assignment(assignment):
                    continue
                if outcome.applied:
                    self._update_expiry(assignment, outcome, sent_s)
                if outcome.index >= assignment.index:
                    assignment.confirmed_s = now_s
                    if (winner := outcome.backend) is not None:
                        self._confirm_backend(assignment, winner, outcome.index)
                    else:
                        assignment.index = outcome.index
                        self._mark_missing(assignment, now_s)

    # --- called by the mirror thread

    def on_changed(self, keys: Iterable[bytes], *, is_deleted: bool) -> None:
        """Flags the assignments of flows that were written, expired or deleted in the local flow table replica, so that
        they are reconciled with it."""
        for chunk in iter_batches(keys):
            with self._lock:
                for assignment in filter(None, map(self.assignments.get, chunk)):
                    assignment.is_changed, assignment.is_deleted = True, is_deleted
                    self._ahead_of_mirror[assignment.key] = assignment

    def on_progress(self, index: int) -> None:
        self._mirror_index = index
        while self._ahead_of_mirror:
            with self._lock:
                reached = list(islice(self._ahead_of_mirror.values(), constants.AFFINITY_BATCH_RECORDS))
                for assignment in reached:
                    if assignment.index > index:
                        return
                    del self._ahead_of_mirror[assignment.key]
                    self._reconcile_with_mirror(assignment)

    def on_loaded(self, index: int, as_of_s: float) -> None:
        with self._lock:
            self._mirror_index = index
            all_assignments = list(dict.values(self.assignments))
        for chunk in iter_batches(all_assignments):
            with self._lock:
                for assignment in filter(self._is_current_assignment, chunk):
                    if assignment.confirmed_s < as_of_s:  # log indexes go backward after a cluster restore
                        assignment.index = min(assignment.index, index)
                    assignment.is_changed, assignment.is_deleted = True, False
                    self._reconcile_with_mirror(assignment)

    # --- state transitions (the lock must be held)

    def _is_current_assignment(self, assignment: FlowAssignment) -> bool:
        return self.assignments.get(assignment.key) is assignment

    def _supersedes_mirror(self, assignment: FlowAssignment) -> bool:
        """Returns whether the local flow table replica has a record that this backend assignment supersedes."""
        is_ahead = assignment.phase is AssignmentPhase.PENDING or assignment.index > self._mirror_index
        return is_ahead and self.find_in_mirror(assignment.key) is not None

    def _insert_assignment(self, assignment: FlowAssignment) -> None:
        if len(self.assignments) >= self._flows_max:
            self._evict_assignment()
        self.assignments[assignment.key] = assignment

    def _evict_assignment(self) -> None:
        """Evicts the least recently used of the oldest assignments, preferring one that can be reloaded from the
        mirror."""
        candidates = list(islice(self.assignments.values(), _EVICTION_CANDIDATES))
        for assignment in candidates:
            self.assignments.move_to_end(assignment.key)
        self._counters["evictions"] += 1
        self._drop_assignment(
            min(
                candidates,
                key=lambda a: (a.phase is AssignmentPhase.PENDING, a.index > self._mirror_index, a.last_used_s),
            )
        )

    def _replace_assignment(self, previous: FlowAssignment | None, assignment: FlowAssignment) -> None:
        if previous is not None:
            assignment.index, assignment.release = previous.index, previous.pending_release
            assignment.confirmed_s = previous.confirmed_s
            self._drop_assignment(previous)
        self._insert_assignment(assignment)
        self._enqueue_write(assignment)

    def _enqueue_write(self, assignment: FlowAssignment) -> None:
        self._queue[assignment.key] = assignment
        self._write_queued.notify()

    def _drop_assignment(self, assignment: FlowAssignment) -> None:
        for mapping in (self.assignments, self._queue, self._ahead_of_mirror, self._urgent_assignments):
            mapping.pop(assignment.key, None)
        self._wake_waiters(assignment)

    def _wake_waiters(self, assignment: FlowAssignment) -> None:
        if (future := assignment.write_future) is not None:
            assignment.write_future = None
            self._awaited_assignments.discard(assignment)
            future.set_result(None)

    def _confirm_backend(self, assignment: FlowAssignment, winner: Backend, index: int) -> None:
        """Confirms an assignment with the cluster's backend, and records a conflict if the application has used a
        different one."""
        used_backend = assignment.choice if assignment.phase is AssignmentPhase.MISSING else assignment.backend
        if used_backend is not None and used_backend != winner:
            self._counters["conflicts"] += 1
            self.conflicts.append(AffinityConflict(assignment.flow, used_backend, winner))
            self.wakeup_event.set()
        assignment.phase, assignment.index = AssignmentPhase.CONFIRMED, index
        assignment.choice = assignment.backend = winner
        assignment.failed_backends, assignment.expected_backend = frozenset(), None
        self._queue.pop(assignment.key, None)
        self._wake_waiters(assignment)

    def _update_expiry(self, assignment: FlowAssignment, outcome: FlowOutcome, sent_s: float) -> None:
        if outcome.applied:
            assignment.renewed_s, assignment.expires_s = sent_s, sent_s + self._ttl_s
        elif outcome.record is not None:
            self._adopt_deadline(assignment, outcome.record.deadline_ms, time.monotonic())

    def _adopt_deadline(self, assignment: FlowAssignment, deadline_ms: int, now_s: float) -> None:
        """Sets an assignment's expiry time from the deadline of a record written by another process, using this host's
        clock."""
        remaining_s = deadline_ms / 1000 - time.time() if deadline_ms else math.inf
        assignment.expires_s = now_s + remaining_s
        if remaining_s <= _RENEW_TTL_FRACTION * self._ttl_s:
            self._urgent_assignments[assignment.key] = assignment

    def _adopt_mirrored_flow(self, assignment: FlowAssignment, mirrored: MirroredFlow, winner: Backend) -> None:
        if assignment.phase is not AssignmentPhase.CONFIRMED or winner != assignment.choice:
            self._adopt_deadline(assignment, mirrored.deadline_ms, time.monotonic())
        self._confirm_backend(assignment, winner, self._mirror_index)

    def _resolve_from_mirror(self, assignment: FlowAssignment) -> None:
        """Resolves a pending backend assignment from the local flow table replica, if that already has a record that
        would make the write fail."""
        if (
            assignment.pending_release
            or assignment.index > self._mirror_index
            or not self._is_current_assignment(assignment)
        ):
            return
        mirrored = self.find_in_mirror(assignment.key)
        if (
            mirrored is not None
            and (winner := mirrored.backend) is not None
            and winner not in assignment.failed_backends
        ):
            self._adopt_mirrored_flow(assignment, mirrored, winner)

    def _reconcile_with_mirror(self, assignment: FlowAssignment) -> None:
        """Reconciles a backend assignment with a change in the local flow table replica, deferring this until the
        replica has caught up."""
        if not assignment.is_changed:
            return
        if assignment.phase is AssignmentPhase.PENDING:
            if assignment.backend is not None:
                self._resolve_from_mirror(assignment)
            return
        if assignment.index > self._mirror_index:
            self._ahead_of_mirror[assignment.key] = assignment
            return
        assignment.is_changed = False
        mirrored = self.find_in_mirror(assignment.key)
        if assignment.phase is AssignmentPhase.RELEASED or (mirrored is None and assignment.is_deleted):
            self._drop_assignment(assignment)
        elif mirrored is not None and (winner := mirrored.backend) is not None:
            self._adopt_mirrored_flow(assignment, mirrored, winner)
        elif assignment.phase is AssignmentPhase.CONFIRMED:
            self._mark_missing(assignment, time.monotonic())

    def _mark_missing(self, assignment: FlowAssignment, now_s: float) -> None:
        """Marks an assignment whose record no longer exists as missing.

        If the record disappeared before its deadline, another process may have released it, so the flow is claimed
        again only on its next use."""
        assignment.phase = AssignmentPhase.MISSING
        if now_s < assignment.expires_s:
            assignment.backend = None
        elif now_s - assignment.last_used_s < self._ttl_s:
            self._urgent_assignments[assignment.key] = assignment
        else:
            self._drop_assignment(assignment)

    def _reclaim_flow(self, assignment: FlowAssignment, now_s: float) -> None:
        """Queues a write that restores the backend of a flow whose record disappeared, once the local flow table
        replica has had time to report a deletion."""
        if assignment.backend is None:
            return
        if assignment.is_changed and assignment.is_deleted:
            self._drop_assignment(assignment)
        elif (
            assignment.index > self._mirror_index and now_s - assignment.confirmed_s < constants.AFFINITY_MIRROR_WAIT_S
        ):
            self._urgent_assignments[assignment.key] = assignment
        else:
            assignment.phase, assignment.is_deleted = AssignmentPhase.PENDING, False
            self._enqueue_write(assignment)


def iter_batches(items: Iterable[T]) -> Iterator[list[T]]:
    """Splits items into batch-sized lists, which also limits how long the lock is held."""
    iterator = iter(items)
    while chunk := list(islice(iterator, constants.AFFINITY_BATCH_RECORDS)):
        yield chunk
