"""State machine for the backend assignments of a flow affinity. Performs no I/O.

A flow's state comes from the responses to this process's requests, and from the mirror. They are ordered by log index,
so a stale mirror never undoes a write. A reassignment or release creates a new `FlowAssignment`, so a late response can
detect that its assignment is obsolete. Renewals never create a record or change its backend.

Without a mirror, the stream only says which flows to read again. An event does not show whether its record wins over
those of other datacenters, and a read does. The stream omits expirations and new flows, so an idle flow is trusted only
until the deadline of its record.

| The cluster has, for a confirmed flow | Normally                  | After it has lost data (`may_be_lost`) |
| ------------------------------------- | ------------------------- | -------------------------------------- |
| the same backend, or a later decision | adopt the record          | adopt the record                       |
| an earlier decision                   | adopt it once reported    | write back with a compare-and-set      |
| nothing, after a deletion             | forget the flow           | forget the flow                        |
| nothing                               | write back if still used  | write back                             |

Thread-safe. Lookups read `assignments` without the lock."""

from __future__ import annotations

import math
import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import fields
from enum import Enum, auto
from itertools import islice
from typing import Final, NamedTuple, TypeVar

from rocinante.client import constants
from rocinante.client.affinity.assignment import (
    NO_BACKENDS,
    AffinityConflict,
    AffinityStats,
    AssignmentPhase,
    ConflictReason,
    FlowAssignment,
    FlowReleaseRequest,
)
from rocinante.client.affinity.clock import ClusterTimeEstimate
from rocinante.client.affinity.recent_releases import RecentReleases
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.client.affinity.write_queue import WriteQueue
from rocinante.client.blocking_primitives import TaskAwareCondition
from rocinante.flows import Backend, FlowTuple
from rocinante.runtime_env import RuntimeEnv

T = TypeVar("T")
MirrorLookup = Callable[[bytes], StoredAssignment | None]
_RENEW_TTL_FRACTION: Final = 2 / 3
"""A sweep renews a flow in use when less than this fraction of its TTL remains."""
_URGENT_TTL_FRACTION: Final = 1 / 3
"""With less than this fraction, a lookup does not leave the renewal to the next sweep."""
_DEADLINE_TOLERANCE_S: Final = 0.01
"""Covers the rounding of deadlines, which would otherwise renew flows that were used only once."""
_EVICTION_CANDIDATES: Final = 8
_EXPIRED_RAISE_MS_MAX: Final = 10
"""A write-back over its own expired record gets a timestamp that is up to 2 ms later each time, without any release."""
_LONG_AGO_S: Final = -math.inf
"""The time of a repeated release, which like any delayed one spares a record with another backend."""


class StreamHistory(Enum):
    """How the log from which a stream has restarted relates to the one that it followed before."""

    SAME = auto()
    LOST = auto()
    """The cluster was wiped, restored or rolled back."""
    UNKNOWN = auto()
    """The node is too old to tell."""


class BatchResponse(NamedTuple):
    """The cluster's response to a read or write of several flows."""

    assignments: Sequence[FlowAssignment]
    records: Sequence[StoredAssignment | None]
    applied: bytes
    """One byte per flow, which is 1 if it was written."""
    log_index: int
    sent_s: float
    cluster_s: float | None
    """The cluster time during the request, if the response shows it."""

    def outcomes(self) -> Iterator[tuple[FlowAssignment, StoredAssignment | None, int]]:
        return zip(self.assignments, self.records, self.applied, strict=True)


class AssignmentTable:
    """Table of flow-to-backend assignments and their queue of pending writes."""

    def __init__(self, ttl_s: float, flows_max: int, env: RuntimeEnv) -> None:
        self._ttl_s = ttl_s
        self._flows_max = flows_max
        self._now_s = env.monotonic
        self._rng = env.rng
        self._cluster_time = ClusterTimeEstimate(env)
        self._datacenter = ""
        """The cluster's own origin, once a write has shown it."""
        self._lock = threading.Lock()
        self._write_queued = TaskAwareCondition(self._lock)
        self._maintenance_requested = TaskAwareCondition(self._lock)
        self._state_changed = TaskAwareCondition(self._lock)
        self._is_maintenance_requested = False
        self._mirror_lookup: MirrorLookup | None = None
        self.assignments: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        self._queue = WriteQueue()
        self._recent_releases = RecentReleases()
        self._in_flight = 0
        self._awaited_assignments: dict[FlowAssignment, None] = {}
        self._ahead_of_mirror: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        """Assignments to reconcile with the mirror once it reaches their log index."""
        self._urgent_assignments: dict[bytes, FlowAssignment] = {}
        """Assignments that must be read, renewed or claimed again before the next periodic sweep."""
        self.stream_index = 0
        """Log index up to which the stream has reported all changes."""
        self.conflicts: deque[AffinityConflict] = deque(maxlen=flows_max)
        """Conflicts not yet reported to the application."""
        self._counters = Counter[str]()
        self._consecutive_fallbacks = 0
        self._last_fallback_s = -math.inf
        self.inherited: AssignmentTable | None = None
        """In a forked child that is not ready yet, the parent's table. Its lock may be held forever."""
        self.is_ready = False
        self.is_degraded = False
        """Whether callers skip waiting for their writes because the cluster was recently slow or unavailable."""
        self.is_closed = False

    @property
    def has_mirror(self) -> bool:
        return self._mirror_lookup is not None

    @property
    def awaits_space(self) -> bool:
        """Whether writes are waiting for space in the cluster's flow table."""
        return self._queue.awaits_space

    @property
    def repeated_fallbacks(self) -> int:
        """The number of consecutive fallbacks if they amount to a problem, otherwise 0."""
        is_recent = self.is_degraded or self._now_s() - self._last_fallback_s < constants.AFFINITY_PROBLEM_HOLD_S
        count = self._consecutive_fallbacks
        return count if is_recent and count >= constants.AFFINITY_PROBLEM_FALLBACKS else 0

    def stats(self, hits: int) -> AffinityStats:
        with self._lock:
            values = {field.name: self._counters[field.name] for field in fields(AffinityStats)}
            values.update(hits=hits, flows=len(self.assignments), pending=len(self._queue) + self._in_flight)
        return AffinityStats(**values)

    def count_error(self) -> None:
        with self._lock:
            self._counters["errors"] += 1

    # --- called by the application

    def wait_until_ready(self, timeout_s: float) -> bool:
        self._wait_for_state(lambda: self.is_ready or self.is_closed, timeout_s)
        return self.is_ready

    def wait_for_writes(self, timeout_s: float) -> None:
        self._wait_for_state(lambda: not (self._queue.sendable_count or self._in_flight), timeout_s)

    def _wait_for_state(self, is_reached: Callable[[], bool], timeout_s: float) -> None:
        deadline_s = self._now_s() + timeout_s
        with self._lock:
            while not is_reached() and (remaining_s := deadline_s - self._now_s()) > 0:
                self._state_changed.wait(remaining_s)

    def touch_flow(self, key: bytes) -> FlowAssignment | None:
        """Marks a flow as in use and returns its backend assignment, loading it from the mirror if necessary. Returns
        None if the flow is unassigned or unknown."""
        now_s = self._now_s()
        with self._lock:
            assignment = self.assignments.get(key)
            if assignment is None:
                index = self.stream_index
                stored = self._find_in_mirror(key)
                if stored is None or self._recent_releases.covers(stored, now_s):
                    return None
                assignment = self._insert_stored(stored, now_s, index)
            elif assignment.choice is None:
                return None
            elif not self.has_mirror and not self.is_degraded and self._has_lapsed(assignment, now_s):
                self._drop_assignment(assignment)
                return None
            assignment.last_used_s = now_s
            assignment.is_used = True
            if assignment.phase is not AssignmentPhase.PENDING or assignment.is_write_back:
                assignment.backend = assignment.choice
            if assignment.phase is AssignmentPhase.MISSING or now_s >= assignment.check_s:
                assignment.check_s = now_s + constants.AFFINITY_TICK_S
                self._mark_urgent(assignment, now_s)
            return assignment

    def find_inherited(self, key: bytes) -> Backend | None:
        """Returns the backend that the parent process knew at the fork, unless this one has released the flow."""
        if (parent := self.inherited) is None or key in self.assignments:
            return None
        if (assignment := parent.assignments.get(key)) is not None:
            return assignment.choice
        stored = parent._find_in_mirror(key)
        return stored.backend if stored else parent.find_inherited(key)

    def assign_backend(self, key: bytes, flow: FlowTuple, choice: Backend, failed: Backend | None) -> FlowAssignment:
        """Queues a write that claims a backend for a flow, or a compare-and-set that replaces `failed` if it is
        given."""
        assignment = FlowAssignment(key, flow.reversed, AssignmentPhase.PENDING, choice, self._now_s())
        with self._lock:
            previous = self.assignments.get(key)
            if failed is not None:
                self._counters["reassignments"] += 1
                assignment.expected_backend = failed
                assignment.failed_backends = frozenset((failed, *(previous.failed_backends if previous else ())))
                assignment.updated_ms = previous.updated_ms if previous else 0
            elif previous is None and self._queue.awaits_space:
                # Only a mirror shows that the flow is new. Without one, it may belong to an established client.
                assignment.awaits_space = self.has_mirror
            self._replace_assignment(previous, assignment)
        return assignment

    def release(self, key: bytes) -> FlowAssignment:
        """Queues the deletion of a flow's record."""
        with self._lock:
            self._counters["releases"] += 1
            now_s = self._now_s()
            if (known := self.assignments.get(key) or self._find_in_mirror(key)) and known.updated_ms:
                self._recent_releases.add(key, known.updated_ms, now_s)
            return self._enqueue_release(key, now_s)

    def get_write_future(self, assignment: FlowAssignment) -> Future[None] | None:
        """Returns the shared future for an assignment's pending write, or None if the caller should not wait."""
        with self._lock:
            if (
                self.is_degraded
                or assignment.awaits_space
                or assignment.phase is not AssignmentPhase.PENDING
                or not self._is_current_assignment(assignment)
            ):
                return None
            if assignment.write_future is None:
                assignment.write_future = Future()
                self._awaited_assignments[assignment] = None
            return assignment.write_future

    def resolve_backend(self, assignment: FlowAssignment) -> Backend:
        """Returns the backend confirmed by the cluster, or the local choice if the write is still pending."""
        with self._lock:
            if assignment.phase is AssignmentPhase.PENDING and assignment.backend is None:
                self._resolve_from_mirror(assignment)
            assert assignment.choice is not None
            if assignment.phase is AssignmentPhase.PENDING and assignment.backend is None:
                self._counters["fallbacks"] += 1
                self._consecutive_fallbacks += 1
                self._last_fallback_s = self._now_s()
                assignment.backend = assignment.choice
            return assignment.choice

    def enter_degraded_mode(self) -> None:
        """Enters degraded mode: wakes all waiting callers and disables waiting until `leave_degraded_mode` is
        called."""
        with self._lock:
            self.is_degraded = True
            for assignment in list(self._awaited_assignments):
                self._wake_waiters(assignment)

    def collect_final_renewals(self) -> list[FlowAssignment]:
        """Returns the flows that would expire less than one TTL after their last use, the most urgent first."""
        now_s = self._now_s()
        owed = [assignment for assignment in self._list_assignments() if self.is_owed_renewal(assignment, now_s)]
        return sorted(owed, key=lambda assignment: assignment.expires_s)

    def close(self) -> int:
        """Stops the workers and frees the table's memory. Returns the number of lost writes."""
        with self._lock:
            lost_writes = len(self._queue) + self._in_flight
            self.is_closed = True
            self._queue = WriteQueue()
            self._mirror_lookup = None
            for mapping in (self.assignments, self._ahead_of_mirror, self._urgent_assignments):
                mapping.clear()
            self._write_queued.notify_all()
            self._state_changed.notify_all()
            self._request_maintenance()
        self.enter_degraded_mode()
        return lost_writes

    # --- called by the write loop

    def dequeue_writes(self, timeout_s: float) -> list[FlowAssignment]:
        """Waits for pending writes and dequeues one batch. The caller must then call `finish_writes`."""
        with self._lock:
            batch = self._pop_live_writes()
            if not batch and not self.is_closed:
                self._write_queued.wait(timeout_s)
                batch = self._pop_live_writes()
            self._in_flight = len(batch)
            return batch

    def _pop_live_writes(self) -> list[FlowAssignment]:
        """Dequeues one batch, and drops the claims whose TTL ran out while they waited."""
        now_s = self._now_s()
        live: list[FlowAssignment] = []
        while not live and (batch := self._queue.pop_batch(now_s)):
            for assignment in batch:
                if self._is_idle(assignment, now_s) and not self._changes_record(assignment):
                    self._drop_assignment(assignment)
                else:
                    live.append(assignment)
        return live

    def finish_writes(self, batch: Sequence[FlowAssignment]) -> None:
        """Marks a batch as no longer in flight and requeues its writes that are still pending."""
        with self._lock:
            self._in_flight = 0
            for assignment in batch:
                if assignment.phase is AssignmentPhase.PENDING and self._is_current_assignment(assignment):
                    self._queue.add(assignment)
            if not self._queue.sendable_count:
                self._state_changed.notify_all()

    def leave_degraded_mode(self) -> None:
        """Leaves degraded mode after a timely response, unless a write backlog would delay waiting callers."""
        with self._lock:
            if self._queue.sendable_count <= constants.AFFINITY_BATCH_RECORDS:
                self.is_degraded = self.is_closed

    def on_table_full(self) -> None:
        with self._lock:
            self._counters["errors"] += 1
            self._queue.on_table_full(self._now_s())

    def on_released(self, batch: Sequence[FlowAssignment], index: int) -> None:
        """Records that the cluster committed the deletion of these flows at the given log index."""
        now_s = self._now_s()
        with self._lock:
            for sent in batch:
                assert sent.release is not None
                sent.release.is_done = True
                assignment = self.assignments.get(sent.key)
                if assignment is not None and assignment.release is sent.release:
                    assignment.index = index
                    assignment.confirmed_s = now_s
                    if assignment.choice is None:
                        assignment.phase = AssignmentPhase.RELEASED
                        assignment.changed_index = index
                        self._wake_waiters(assignment)
                        self._reconcile(assignment)

    def on_written(self, response: BatchResponse) -> None:
        """Applies the response to writes that set or replaced backends."""
        now_s = self._now_s()
        with self._lock:
            self._observe_time(response, now_s)
            for assignment, stored, applied in response.outcomes():
                if stored is not None and applied:
                    self._datacenter = stored.origin
                    self._counters["write_backs"] += assignment.is_write_back
                self._counters["claims"] += stored is not None and not assignment.failed_backends
                if not self._is_current_assignment(assignment):
                    if (successor := self.assignments.get(assignment.key)) is not None:
                        successor.index = max(successor.index, response.log_index)
                    elif stored is not None and applied and assignment.is_write_back and assignment.is_deleted:
                        self._repeat_release(stored, response.log_index)  # the write was already on its way
                elif assignment.phase is not AssignmentPhase.PENDING:  # the mirror was faster
                    if stored is not None and response.log_index > assignment.index:
                        self._complete_write(assignment, stored, response.log_index, now_s)
                elif stored is None:
                    assignment.awaits_space = True
                    self._wake_waiters(assignment)
                elif (
                    not applied and self._replaces(assignment, stored) and stored.backend != assignment.expected_backend
                ):
                    assignment.expected_backend = stored.backend
                    assignment.awaits_space = False
                elif applied and _has_revived(assignment, stored):
                    assignment.index = response.log_index
                    self._enqueue_release(assignment.key, _LONG_AGO_S)
                else:
                    self._complete_write(assignment, stored, response.log_index, now_s)

    def _complete_write(self, assignment: FlowAssignment, stored: StoredAssignment, index: int, now_s: float) -> None:
        if assignment.backend is None:
            self._consecutive_fallbacks = 0
        assignment.confirmed_s = now_s
        self._confirm(assignment, stored, index, now_s)
        self._reconcile(assignment)

    # --- called by the renewal loop

    def wait_for_maintenance(self, timeout_s: float) -> None:
        """Waits until there is work that must not wait for the next tick."""
        with self._lock:
            if not self._is_maintenance_requested:
                self._maintenance_requested.wait(timeout_s)
            self._is_maintenance_requested = False

    def collect_urgent(self) -> Iterator[list[FlowAssignment]]:
        """Queues write-backs for flows whose records disappeared, and yields batches of assignments that must be read
        or renewed before the next sweep. Each stays urgent until a response has settled it."""
        with self._lock:
            urgent = list(self._urgent_assignments.values())
        for chunk in iter_batches(urgent):
            now_s = self._now_s()
            due = []
            with self._lock:
                for assignment in filter(self._is_current_assignment, chunk):
                    if self.needs_read(assignment) or self.is_renewal_due(assignment, now_s):
                        due.append(assignment)
                    elif assignment.phase is AssignmentPhase.MISSING and assignment.backend is not None:
                        self._reclaim_flow(assignment, now_s)
                    else:
                        self._urgent_assignments.pop(assignment.key, None)
            yield due

    def sweep_assignments(self) -> Iterator[list[FlowAssignment]]:
        """Drops idle flows and yields batches of assignments that are due for renewal."""
        for chunk in iter_batches(self._list_assignments()):
            now_s = self._now_s()
            due = []
            with self._lock:
                for assignment in filter(self._is_current_assignment, chunk):
                    if self._is_idle(assignment, now_s):
                        if not self._changes_record(assignment) and not self._supersedes_mirror(assignment):
                            self._drop_assignment(assignment)
                    elif self.is_renewal_due(assignment, now_s):
                        due.append(assignment)
            yield due

    def needs_read(self, assignment: FlowAssignment) -> bool:
        """Returns whether only a read can show what has become of a flow's record."""
        return (
            assignment.changed_index is not None
            and assignment.phase in (AssignmentPhase.CONFIRMED, AssignmentPhase.MISSING)
            and assignment.key not in self._ahead_of_mirror
        )

    def is_renewal_due(self, assignment: FlowAssignment, now_s: float) -> bool:
        remaining_s = assignment.expires_s - now_s
        return remaining_s <= _RENEW_TTL_FRACTION * self._ttl_s and self.is_owed_renewal(assignment, now_s)

    def on_refreshed(self, response: BatchResponse, stream_index: int, *, is_read: bool) -> None:
        """Applies the response to a linearizable read or a renewal that was sent when the stream was at `stream_index`.

        A response can come from a restored cluster before the stream has noticed the restore. It must not erase what
        this process will have to write back, so a lower index and an unreported earlier decision are ignored."""
        now_s = self._now_s()
        index = response.log_index
        index_min = stream_index if is_read else stream_index + 1
        with self._lock:
            self._observe_time(response, now_s)
            for assignment, stored, applied in response.outcomes():
                self._counters["renewals"] += applied
                if assignment.phase is AssignmentPhase.PENDING or not self._is_current_assignment(assignment):
                    continue
                changed_index = assignment.changed_index
                if index < max(assignment.index, index_min, changed_index or 0):
                    continue
                if changed_index is None and stored and assignment.supersedes(stored) and now_s < assignment.expires_s:
                    continue
                if is_read:  # a retried write returns its first result with a later index, so it proves less
                    assignment.changed_index = None
                assignment.confirmed_s = now_s
                self._apply_record(assignment, stored, index, now_s)

    def collect_release_checks(self) -> list[FlowAssignment]:
        """Returns the released flows to read because other load balancers may have written them back."""
        now_s = self._now_s()
        with self._lock:
            keys = self._recent_releases.collect_due_keys(now_s)
        return [
            FlowAssignment(key, is_reversed=False, phase=AssignmentPhase.RELEASED, choice=None, last_used_s=now_s)
            for key in keys
        ]

    def on_releases_checked(self, response: BatchResponse) -> None:
        now_s = self._now_s()
        with self._lock:
            for stored in filter(None, response.records):
                if self._recent_releases.covers(stored, now_s) and stored.key not in self.assignments:
                    self._repeat_release(stored, response.log_index)

    # --- called by the stream

    def on_changed(self, changes: Iterable[tuple[bytes, Backend | None]], index: int, *, is_deleted: bool) -> None:
        """Flags the flows whose records were written with a backend, or were removed, at a log index."""
        for chunk in iter_batches(changes):
            with self._lock:
                for key, backend in chunk:
                    if (assignment := self.assignments.get(key)) is None:
                        continue
                    is_settled = assignment.phase is AssignmentPhase.CONFIRMED and assignment.changed_index is None
                    if is_settled and not self.has_mirror and backend == assignment.choice:
                        continue
                    assignment.changed_index = index
                    assignment.is_deleted = is_deleted
                    if self.has_mirror:
                        self._ahead_of_mirror[key] = assignment
                    else:
                        self._reconcile(assignment)

    def on_progress(self, index: int) -> None:
        """Records that all changes up to this log index have been reported."""
        with self._lock:
            self.stream_index = index
            self._recent_releases.on_progress(self._now_s())
        while self._ahead_of_mirror:
            with self._lock:
                reached = list(islice(self._ahead_of_mirror.values(), constants.AFFINITY_BATCH_RECORDS))
                for assignment in reached:
                    if assignment.index > index:
                        return
                    del self._ahead_of_mirror[assignment.key]
                    self._reconcile(assignment)

    def retain_lost_records(self, records: Iterable[StoredAssignment]) -> None:
        """Takes over records that the old mirror has and the cluster has lost, so that `on_loaded` writes them back.
        The load balancers that used them may no longer run. Other writers repair their own records."""
        for chunk in iter_batches(records):
            now_s = self._now_s()
            with self._lock:
                self._recent_releases.on_data_lost(now_s)
                for stored in chunk:
                    if self._recent_releases.covers(stored, now_s):
                        continue
                    if len(self.assignments) >= self._flows_max:
                        return
                    renewed_s = self._cluster_time.to_monotonic_s(stored.deadline_ms) - self._ttl_s
                    if (assignment := self.assignments.get(stored.key)) is not None:
                        assignment.last_used_s = max(assignment.last_used_s, min(renewed_s, now_s))
                    elif abs(renewed_s - now_s) < self._ttl_s and not stored.has_other_state:
                        self._insert_stored(stored, min(renewed_s, now_s), self.stream_index).is_used = False

    def on_mirror_dropped(self) -> None:
        """Continues without a mirror. `on_loaded` follows when the stream has restarted."""
        with self._lock:
            self._mirror_lookup = None
            self._ahead_of_mirror.clear()

    def on_loaded(self, mirror: MirrorLookup | None, index: int, as_of_s: float, history: StreamHistory) -> None:
        """Handles the start of the stream at `index`, which includes every write made before the time `as_of_s`.
        Earlier changes may not have been reported, so every flow is checked."""
        with self._lock:
            if self.is_closed:
                return
            previous_index = self.stream_index
            self.stream_index = index
            self._mirror_lookup = mirror
            if history is StreamHistory.LOST:
                self._recent_releases.on_data_lost(self._now_s())
            self._ahead_of_mirror.clear()
        chunks = list(iter_batches(self._list_assignments()))
        self._rng.shuffle(chunks)  # so that load balancers share the work of writing back the same flows
        for chunk in chunks:
            now_s = self._now_s()
            with self._lock:
                for assignment in filter(self._is_current_assignment, chunk):
                    if history is StreamHistory.LOST:
                        # A flow that was already missing from the old history may have been released.
                        was_missing = assignment.phase is AssignmentPhase.MISSING and assignment.index <= previous_index
                        assignment.may_be_lost = not was_missing
                    elif history is StreamHistory.SAME or mirror is None:
                        # Within one history, only a deletion removes a record before its deadline.
                        is_stored = assignment.phase is not AssignmentPhase.PENDING and not assignment.may_be_lost
                        assignment.is_deleted |= is_stored and now_s < assignment.expires_s
                    if assignment.confirmed_s < as_of_s:  # log indexes go backward after a wipe or rollback
                        assignment.index = min(assignment.index, index)
                    assignment.changed_index = index
                    self._reconcile(assignment, is_reload=True)
        with self._lock:
            self.is_ready = True
            self.inherited = None
            self._state_changed.notify_all()

    def _list_assignments(self) -> list[FlowAssignment]:
        with self._lock:
            return list(dict.values(self.assignments))  # much faster than iterating in OrderedDict order

    # --- predicates

    def _is_current_assignment(self, assignment: FlowAssignment) -> bool:
        return self.assignments.get(assignment.key) is assignment

    def _is_idle(self, assignment: FlowAssignment, now_s: float) -> bool:
        return now_s - assignment.last_used_s >= self._ttl_s

    def _has_lapsed(self, assignment: FlowAssignment, now_s: float) -> bool:
        """Returns whether an idle flow's record may have expired, so that another process may have claimed it anew."""
        is_expired = assignment.phase is not AssignmentPhase.PENDING and now_s >= assignment.expires_s
        return is_expired and self._is_idle(assignment, now_s + _DEADLINE_TOLERANCE_S)

    def is_owed_renewal(self, assignment: FlowAssignment, now_s: float) -> bool:
        """Returns whether a record would expire less than one TTL after its last use, whoever renewed it last."""
        return (
            assignment.last_used_s + self._ttl_s > max(now_s, assignment.expires_s + _DEADLINE_TOLERANCE_S)
            and assignment.phase is AssignmentPhase.CONFIRMED
            and self._is_current_assignment(assignment)
        )

    def _replaces(self, assignment: FlowAssignment, stored: StoredAssignment) -> bool:
        return assignment.replaces(stored) or self._recent_releases.covers(stored, self._now_s())

    def _changes_record(self, assignment: FlowAssignment) -> bool:
        """Returns whether a move or release is pending for a record that other processes may keep alive."""
        is_change = bool(assignment.failed_backends or assignment.pending_release) and not assignment.awaits_space
        return is_change and (not self.has_mirror or self._supersedes_mirror(assignment))

    def _supersedes_mirror(self, assignment: FlowAssignment) -> bool:
        """Returns whether the mirror has a record that this assignment supersedes."""
        is_ahead = assignment.phase is AssignmentPhase.PENDING or assignment.index > self.stream_index
        return is_ahead and self._find_in_mirror(assignment.key) is not None

    def _find_in_mirror(self, key: bytes) -> StoredAssignment | None:
        return None if self._mirror_lookup is None else self._mirror_lookup(key)

    # --- state transitions (the lock must be held)

    def _insert_assignment(self, assignment: FlowAssignment) -> None:
        if len(self.assignments) >= self._flows_max:
            self._evict_assignment()
        self.assignments[assignment.key] = assignment

    def _insert_stored(self, stored: StoredAssignment, last_used_s: float, index: int) -> FlowAssignment:
        assignment = FlowAssignment(
            stored.key, stored.is_reversed, AssignmentPhase.CONFIRMED, stored.backend, last_used_s, index=index
        )
        self._adopt_times(assignment, stored, last_used_s)
        self._insert_assignment(assignment)
        return assignment

    def _evict_assignment(self) -> None:
        """Evicts one of the oldest assignments. A flood of claims that the cluster rejects displaces itself. Otherwise
        the victim is the least recently used one that can be loaded again."""

        def cost(assignment: FlowAssignment) -> tuple[bool, bool, bool, float]:
            is_pending = assignment.phase is AssignmentPhase.PENDING
            return not assignment.awaits_space, is_pending, assignment.index > self.stream_index, assignment.last_used_s

        candidates = list(islice(self.assignments.values(), _EVICTION_CANDIDATES))
        for assignment in candidates:
            self.assignments.move_to_end(assignment.key)
        self._counters["evictions"] += 1
        self._drop_assignment(min(candidates, key=cost))

    def _replace_assignment(self, previous: FlowAssignment | None, assignment: FlowAssignment) -> None:
        if previous is not None:
            assignment.index = previous.index
            assignment.release = assignment.release or previous.pending_release
            assignment.confirmed_s = previous.confirmed_s
            self._drop_assignment(previous)
        self._insert_assignment(assignment)
        self._enqueue_write(assignment)

    def _enqueue_write(self, assignment: FlowAssignment) -> None:
        self._queue.add(assignment)
        if not assignment.awaits_space:
            self._write_queued.notify()

    def _enqueue_release(self, key: bytes, requested_s: float) -> FlowAssignment:
        backends: set[Backend | None] = set()
        if (previous := self.assignments.get(key)) is not None:
            backends.update((previous.choice, *previous.failed_backends))
            if earlier_release := previous.pending_release:
                backends.update(earlier_release.backends)
        elif (stored := self._find_in_mirror(key)) is not None:
            backends.add(stored.backend)
        assignment = FlowAssignment(
            key,
            is_reversed=False,
            phase=AssignmentPhase.PENDING,
            choice=None,
            last_used_s=self._now_s(),
            release=FlowReleaseRequest(frozenset(filter(None, backends)), requested_s),
        )
        self._replace_assignment(previous, assignment)
        return assignment

    def _repeat_release(self, stored: StoredAssignment, index: int) -> None:
        """Deletes the revived record of a flow that this process no longer holds."""
        self._insert_stored(stored, self._now_s(), index)
        self._enqueue_release(stored.key, _LONG_AGO_S)

    def _enqueue_write_back(self, assignment: FlowAssignment, expected: Backend | None) -> None:
        assignment.phase = AssignmentPhase.PENDING
        assignment.expected_backend = expected
        assignment.is_deleted = False
        assignment.check_s = math.inf
        self._enqueue_write(assignment)

    def _drop_assignment(self, assignment: FlowAssignment) -> None:
        for mapping in (self.assignments, self._ahead_of_mirror, self._urgent_assignments):
            mapping.pop(assignment.key, None)
        self._queue.discard(assignment.key)
        self._wake_waiters(assignment)

    def _wake_waiters(self, assignment: FlowAssignment) -> None:
        if (future := assignment.write_future) is not None:
            assignment.write_future = None
            del self._awaited_assignments[assignment]
            future.set_result(None)

    def _request_maintenance(self) -> None:
        if not self._is_maintenance_requested:
            self._is_maintenance_requested = True
            self._maintenance_requested.notify()

    def _mark_urgent(self, assignment: FlowAssignment, now_s: float) -> None:
        """Schedules a flow for the next tick, which batches the requests, or at once if that could be too late."""
        self._urgent_assignments[assignment.key] = assignment
        if assignment.changed_index is not None or assignment.expires_s - now_s < 2 * constants.AFFINITY_TICK_S:
            self._request_maintenance()

    def _observe_time(self, response: BatchResponse, now_s: float) -> None:
        if response.cluster_s is not None:
            self._cluster_time.observe(response.cluster_s, response.sent_s, now_s)

    def _adopt_times(self, assignment: FlowAssignment, stored: StoredAssignment, now_s: float) -> None:
        expires_s = self._cluster_time.to_monotonic_s(stored.deadline_ms)
        # Without a mirror, nothing reports that a distant deadline was shortened, so the record is read periodically.
        assignment.expires_s = expires_s if self.has_mirror else min(expires_s, now_s + self._ttl_s)
        assignment.check_s = assignment.expires_s - _URGENT_TTL_FRACTION * self._ttl_s
        assignment.updated_ms = stored.updated_ms
        assignment.origin = stored.origin

    def _confirm(self, assignment: FlowAssignment, stored: StoredAssignment, index: int, now_s: float) -> None:
        """Adopts the cluster's record, and reports a change if the application has used another backend."""
        is_undisclosed = assignment.phase is AssignmentPhase.PENDING and not assignment.is_write_back
        used_backend = assignment.backend if is_undisclosed else assignment.choice
        if assignment.is_used and used_backend is not None and used_backend != stored.backend:
            reason = self._explain_change(assignment, stored, now_s)
            self._counters["moves" if reason is ConflictReason.MOVED else "conflicts"] += 1
            self.conflicts.append(AffinityConflict(assignment.flow, used_backend, stored.backend, reason))
            self._request_maintenance()
        if assignment.phase is AssignmentPhase.PENDING:
            self._queue.discard(assignment.key)
            self._recent_releases.discard(assignment.key)
        assignment.phase = AssignmentPhase.CONFIRMED
        assignment.index = index
        assignment.choice = stored.backend
        assignment.backend = stored.backend if assignment.is_used else None
        assignment.failed_backends = NO_BACKENDS
        assignment.expected_backend = None
        assignment.is_deleted &= assignment.changed_index is not None
        assignment.may_be_lost = False
        assignment.awaits_space = False
        self._adopt_times(assignment, stored, now_s)
        if now_s >= assignment.check_s and self.is_owed_renewal(assignment, now_s):
            self._mark_urgent(assignment, now_s)
        self._wake_waiters(assignment)

    def _explain_change(self, assignment: FlowAssignment, stored: StoredAssignment, now_s: float) -> ConflictReason:
        if assignment.is_write_back or assignment.may_be_lost or assignment.phase is AssignmentPhase.MISSING:
            return ConflictReason.LOST
        if assignment.phase is AssignmentPhase.PENDING:
            return ConflictReason.FALLBACK
        if stored.origin not in (assignment.origin, self._datacenter):
            # A record does not say what it replaced. If it took longer to arrive than the time between the two writes,
            # the earlier one cannot have crossed the same link before it.
            delay_s = now_s - self._cluster_time.to_monotonic_s(stored.updated_ms)
            interval_s = (stored.updated_ms - assignment.updated_ms) / 1000
            if delay_s > min(interval_s, constants.AFFINITY_LINK_LAG_S_MAX):
                return ConflictReason.DATACENTER
        is_expired_in_use = now_s >= assignment.expires_s and not self._is_idle(assignment, now_s)
        return ConflictReason.LOST if is_expired_in_use else ConflictReason.MOVED

    def _resolve_from_mirror(self, assignment: FlowAssignment) -> None:
        """Resolves a pending assignment from the mirror, if that has a record that would make the write fail."""
        index = self.stream_index
        if assignment.pending_release or assignment.index > index or not self._is_current_assignment(assignment):
            return
        stored = self._find_in_mirror(assignment.key)
        if stored is None or self._replaces(assignment, stored) or _has_revived(assignment, stored):
            return  # only the response shows whether this process revived the flow
        if (assignment.changed_index or 0) <= index:
            assignment.changed_index = None
        self._confirm(assignment, stored, index, self._now_s())

    def _reconcile(self, assignment: FlowAssignment, *, is_reload: bool = False) -> None:
        """Processes a change that the stream has reported: from the mirror once that has caught up, or by a read."""
        if assignment.changed_index is None:
            return
        now_s = self._now_s()
        if assignment.phase is AssignmentPhase.PENDING:
            if assignment.is_write_back and assignment.is_deleted and assignment.changed_index > assignment.index:
                self._drop_assignment(assignment)
            elif assignment.backend is not None or assignment.is_write_back:
                self._resolve_from_mirror(assignment)
        elif assignment.index > self.stream_index and (self.has_mirror or assignment.choice is None):
            self._ahead_of_mirror[assignment.key] = assignment
        elif assignment.phase is AssignmentPhase.RELEASED:
            self._drop_assignment(assignment)
        elif (stored := self._find_in_mirror(assignment.key)) is None and (is_reload or not self.has_mirror):
            self._mark_urgent(assignment, now_s)  # a mirror also lacks the flows outside its filter
        else:
            assignment.changed_index = None
            self._apply_record(assignment, stored, self.stream_index, now_s)

    def _apply_record(
        self, assignment: FlowAssignment, stored: StoredAssignment | None, index: int, now_s: float
    ) -> None:
        """Applies what the cluster has for a flow without a pending write, by the table in the module docstring."""
        assignment.index = index
        if stored is None and (assignment.is_deleted or self._is_idle(assignment, now_s)):
            self._drop_assignment(assignment)
        elif assignment.may_be_lost and (stored is None or assignment.supersedes(stored)):
            self._enqueue_write_back(assignment, stored and stored.backend)
        elif stored is not None:
            self._confirm(assignment, stored, index, now_s)
        elif assignment.phase is AssignmentPhase.CONFIRMED:
            assignment.phase = AssignmentPhase.MISSING
            if self.has_mirror and now_s < assignment.expires_s:
                assignment.backend = None  # it may have been released, so only its next use claims it again
            else:
                self._mark_urgent(assignment, now_s)

    def _reclaim_flow(self, assignment: FlowAssignment, now_s: float) -> None:
        """Writes back a flow whose record disappeared, once the stream has had time to report a deletion."""
        has_waited = now_s - assignment.confirmed_s >= constants.AFFINITY_MIRROR_WAIT_S
        if assignment.is_deleted:
            self._drop_assignment(assignment)
        elif assignment.index <= self.stream_index or has_waited:
            self._enqueue_write_back(assignment, None)


def _has_revived(assignment: FlowAssignment, written: StoredAssignment) -> bool:
    """Returns whether a write-back has recreated a flow that was released while this process could not see it. A linked
    datacenter preserves the tombstone, and the cluster raises the timestamp of a new record to outrank it."""
    is_recreated = assignment.may_be_lost and assignment.is_write_back and assignment.expected_backend is None
    is_raised = written.updated_ms > assignment.updated_ms + _EXPIRED_RAISE_MS_MAX
    return is_recreated and is_raised and written.backend == assignment.choice and not written.has_other_state


def iter_batches(items: Iterable[T]) -> Iterator[list[T]]:
    """Splits items into batch-sized lists, which also limits how long the lock is held."""
    iterator = iter(items)
    while chunk := list(islice(iterator, constants.AFFINITY_BATCH_RECORDS)):
        yield chunk
