"""The flows that an affinity holds, with their lock, queues and eviction. Performs no network I/O.

`transitions.step` decides each change of state, except for three frequent ones that are inlined here. The table derives
the rest from the new state: the backend of lock-free lookups, the queues, the waiting callers and the saved write.

Thread-safe. Lookups read `assignments` without the lock."""

import math
import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import fields
from itertools import islice
from typing import Final

from rocinante.client import constants
from rocinante.client.affinity.assignment import (
    AffinityConflict,
    AffinityStats,
    ChangeCause,
    ChangeNotice,
    ConflictReason,
    FlowAssignment,
)
from rocinante.client.affinity.clock import ClusterTimeEstimate
from rocinante.client.affinity.events import Event, On
from rocinante.client.affinity.lifetimes import DEADLINE_TOLERANCE_S, LifetimePolicy
from rocinante.client.affinity.recent_releases import RecentReleases
from rocinante.client.affinity.saved_writes import SavedWrites
from rocinante.client.affinity.state_store import AffinityStateStore
from rocinante.client.affinity.states import (
    Claiming,
    Confirmed,
    Guessed,
    Missing,
    Moving,
    Pending,
    Readable,
    Recalled,
    Releasing,
    Replacing,
    State,
    Unknown,
    get_pending_release,
    get_served_backend,
    is_awaited,
)
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.client.affinity.transitions import can_occur, step
from rocinante.client.affinity.write_queue import WriteQueue
from rocinante.client.blocking_primitives import TaskAwareCondition, WorkerCondition
from rocinante.flows import Backend, FlowTuple
from rocinante.flows.session import is_status_key
from rocinante.runtime_env import RuntimeEnv

MirrorLookup = Callable[[bytes], StoredAssignment | None]
_EVICTION_CANDIDATES: Final = 8
_UNKNOWN: Final = Unknown()


class AssignmentTable:
    """Table of flow-to-backend assignments and their queue of pending writes."""

    def __init__(self, ttl_s: float, flows_max: int, env: RuntimeEnv, store: AffinityStateStore | None) -> None:
        self.lifetimes = LifetimePolicy(ttl_s)
        self.flows_max = flows_max
        self._now_s = env.monotonic
        self.cluster_time = ClusterTimeEstimate(env)
        self.store = store
        self._saved_writes = None if store is None else SavedWrites(store, self.lifetimes, env)
        self.lock = threading.Lock()
        self._write_queued = WorkerCondition(self.lock)
        self._maintenance_requested = WorkerCondition(self.lock)
        self._state_changed = TaskAwareCondition(self.lock)
        self._is_maintenance_requested = False
        self.mirror_lookup: MirrorLookup | None = None
        self.assignments: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        self._queue = WriteQueue()
        self.recent_releases = RecentReleases()
        self._in_flight: Sequence[FlowAssignment] = ()
        """The one batch that is being sent, by the write loop or by a caller."""
        self._handed_over: list[FlowAssignment] = []
        """A caller's write that the write loop must finish."""
        self._awaited_assignments: dict[FlowAssignment, None] = {}
        self.ahead_of_mirror: OrderedDict[bytes, FlowAssignment] = OrderedDict()
        """Assignments to reconcile with the mirror once it reaches their log index."""
        self._urgent_assignments: dict[bytes, FlowAssignment] = {}
        """Assignments that must be read, renewed or claimed again before the next periodic sweep."""
        self.stream_index = 0
        """Log index up to which the stream has reported all changes."""
        self.conflicts: deque[AffinityConflict] = deque(maxlen=flows_max)
        """Conflicts not yet reported to the application."""
        self.counters = Counter[str]()
        self.consecutive_fallbacks = 0
        self._last_fallback_s = -math.inf
        self.inherited: AssignmentTable | None = None
        """In a forked child that is not ready yet, the parent's table. Its lock may be held forever."""
        self.probe_target: FlowAssignment | None = None
        """A flow that this process may write, with which the cluster is probed in degraded mode."""
        self.is_ready = False
        self.is_degraded = False
        """Whether callers skip waiting for their writes because the cluster was recently slow or unavailable."""
        self.is_closed = False
        self._impossible_event = ""
        for assignment in self._saved_writes.load() if self._saved_writes else ():
            with self.lock:
                self._insert(assignment)
                self._on_state_changed(assignment, _UNKNOWN, self._now_s())

    @property
    def has_mirror(self) -> bool:
        return self.mirror_lookup is not None

    @property
    def is_writing(self) -> bool:
        """Whether a batch is in flight."""
        return bool(self._in_flight)

    @property
    def awaits_space(self) -> bool:
        """Whether writes are waiting for space in the cluster's flow table."""
        return self._queue.awaits_space

    @property
    def repeated_fallbacks(self) -> int:
        """The number of consecutive fallbacks if they amount to a problem, otherwise 0."""
        is_recent = self.is_degraded or self._now_s() - self._last_fallback_s < constants.AFFINITY_PROBLEM_HOLD_S
        count = self.consecutive_fallbacks
        return count if is_recent and count >= constants.AFFINITY_PROBLEM_FALLBACKS else 0

    def stats(self, hits: int) -> AffinityStats:
        with self.lock:
            values = {field.name: self.counters[field.name] for field in fields(AffinityStats)}
            values.update(hits=hits, flows=len(self.assignments), pending=len(self._queue) + len(self._in_flight))
        return AffinityStats(**values)

    def count_error(self) -> None:
        with self.lock:
            self.counters["errors"] += 1

    def check_invariants(self) -> None:
        """Raises `AssertionError` if an impossible event has occurred, or if anything that the table derives from the
        states disagrees with them. It visits every flow, so only tests and simulations call it."""
        with self.lock:
            assert not self._impossible_event, self._impossible_event
            entries = set(self.assignments.values())
            pending = {entry for entry in entries if isinstance(entry.state, Pending)}
            queued = list(self._queue)
            assert len(set(queued)) == len(queued), "a write is in two queues"
            assert pending.issuperset(queued), "a queued flow has no pending write"
            assert len(pending) - len(queued) <= len(self._in_flight), "a pending write is neither queued nor in flight"
            assert entries.issuperset(self.ahead_of_mirror.values()), "a removed flow waits for the mirror"
            assert entries.issuperset(self._urgent_assignments.values()), "a removed flow is urgent"
            awaited = {entry for entry in entries if entry.write_future is not None}
            assert awaited == self._awaited_assignments.keys(), "a waiting caller is not registered"
            assert all(map(_must_wait, awaited)), "a caller waits for a settled flow"
            for entry in entries:
                assert not isinstance(entry.state, Unknown), "an unknown flow has an entry"
                assert entry.backend in (None, get_served_backend(entry.state)), "lookups return an outdated backend"

    # --- called by the application

    def wait_until_ready(self, timeout_s: float) -> bool:
        self._wait_for_state(lambda: self.is_ready or self.is_closed, timeout_s)
        return self.is_ready

    def wait_for_writes(self, timeout_s: float) -> None:
        self._wait_for_state(lambda: not (self._queue.sendable_count or self._in_flight), timeout_s)

    def _wait_for_state(self, is_reached: Callable[[], bool], timeout_s: float) -> None:
        deadline_s = self._now_s() + timeout_s
        with self.lock:
            while not is_reached() and (remaining_s := deadline_s - self._now_s()) > 0:
                self._state_changed.wait(remaining_s)

    def touch_flow(self, key: bytes, *, may_recall: bool = False) -> FlowAssignment | None:
        """Marks a flow as in use and returns its entry, loading it from the mirror if necessary, or with `may_recall`
        from the state store. Returns None if the flow is unassigned or unknown."""
        now_s = self._now_s()
        with self.lock:
            assignment = self.assignments.get(key)
            if assignment is None:
                if (assignment := self._load_from_mirror(key, now_s)) is not None and now_s < assignment.check_s:
                    return assignment
            elif self._has_lapsed(assignment, now_s):
                self.apply(assignment, Event(On.IDLE, now_s))
                return None
            if assignment is None and may_recall and (saved := self.find_saved(key)) is not None:
                assignment = self.insert_record(On.RECALL, saved, 0, now_s)
            if assignment is None or assignment.state.backend is None:
                return None
            self._mark_used(assignment, now_s)
            return assignment

    def find_saved(self, key: bytes) -> StoredAssignment | None:
        """Returns the record that the state store has, unless a mirror has loaded."""
        store = self.store
        return None if store is None or (self.is_ready and self.has_mirror) else store.find_record(key)

    def find_inherited(self, key: bytes) -> Backend | None:
        """Returns the backend that the parent process knew at the fork, unless this one has released the flow."""
        if (parent := self.inherited) is None or key in self.assignments:
            return None
        if (assignment := parent.assignments.get(key)) is not None:
            return assignment.state.backend
        stored = parent.find_in_mirror(key)
        return stored.backend if stored else parent.find_inherited(key)

    def assign_backend(self, key: bytes, flow: FlowTuple, choice: Backend, failed: Backend | None) -> FlowAssignment:
        """Queues a claim, or a move off `failed` if that is given. The caller must then send it (`dequeue_own_write`)
        or wake the write loop (`get_write_future`)."""
        now_s = self._now_s()
        assignment = FlowAssignment(key, flow.reversed, _UNKNOWN, now_s)
        with self.lock:
            if failed is not None:
                self.counters["reassignments"] += 1
            elif self._queue.awaits_space and key not in self.assignments:
                # Only a mirror shows that the flow is new. Without one, it may belong to an established client.
                assignment.awaits_space = self.has_mirror and not is_status_key(key, with_listings=True)
            elif self.store is None and key not in self.assignments:
                # Most claims end here, so the step from Unknown by CLAIM is inlined.
                assignment.state = Claiming(choice, now_s)
                self._insert(assignment)
                self._queue.add(assignment)
                return assignment
            return self._decide(assignment, Event(On.CLAIM if failed is None else On.MOVE, now_s, None, choice, failed))

    def claim_certain(self, key: bytes, is_reversed: bool, backend: Backend) -> bool:
        """Queues a claim that lookups return at once, and that is not saved. Returns False if the flow is not new, or
        the cluster has no space for it."""
        now_s = self._now_s()
        assignment = FlowAssignment(key, is_reversed, Guessed(backend, now_s, is_certain=True), now_s)
        with self.lock:
            if key in self.assignments or self._queue.awaits_space or self.find_in_mirror(key) is not None:
                return False
            self._insert(assignment)
            self._on_state_changed(assignment, _UNKNOWN, now_s)
        return True

    def release(self, key: bytes) -> FlowAssignment:
        """Queues the deletion of a flow's record. The caller continues as after `assign_backend`."""
        now_s = self._now_s()
        with self.lock:
            self.counters["releases"] += 1
            if key not in self.assignments:
                self._load_from_mirror(key, now_s)  # so that the release knows which record it ends
            assignment = FlowAssignment(key, is_reversed=False, state=_UNKNOWN, last_used_s=now_s)
            return self._decide(assignment, Event(On.RELEASE, now_s))

    def dequeue_own_write(self, assignment: FlowAssignment, batch: list[FlowAssignment]) -> None:
        """Moves a caller's write into `batch` if no other is queued or in flight. The caller must then call
        `finish_writes` or `hand_over`, even if it is interrupted."""
        with self.lock:
            if not (self._in_flight or self.is_degraded) and self._queue.pop_if_alone(assignment):
                batch.append(assignment)
                self._in_flight = (assignment,)
                self.probe_target = assignment

    def hand_over(self, batch: list[FlowAssignment]) -> None:
        """Makes a caller's write in flight the next batch of the write loop."""
        with self.lock:
            self._handed_over = batch
            self._write_queued.notify()

    def get_write_future(self, assignment: FlowAssignment) -> Future[None] | None:
        """Returns the future that all callers for a flow wait for, or None if the caller should not wait. Leaves the
        flow's write to the write loop."""
        with self.lock:
            if not self._in_flight and self._queue.sendable_count:
                self._write_queued.notify()
            self.probe_target = assignment
            is_waiting = _must_wait(assignment) and self.is_current(assignment)
            if self.is_degraded or assignment.awaits_space or not is_waiting:
                return None
            if assignment.write_future is None:
                assignment.write_future = Future()
                self._awaited_assignments[assignment] = None
            return assignment.write_future

    def enter_degraded_mode(self) -> None:
        """Enters degraded mode: wakes all waiting callers and disables waiting until `leave_degraded_mode` is
        called."""
        with self.lock:
            self.is_degraded = True
            for assignment in list(self._awaited_assignments):
                self._wake_waiters(assignment)

    def collect_final_renewals(self) -> list[FlowAssignment]:
        """Returns the flows that would expire less than one TTL after their last use, the most urgent first."""
        now_s = self._now_s()
        owed = [flow for flow in self.list_assignments() if self.lifetimes.is_renewal_owed(flow, now_s)]
        return sorted((flow for flow in owed if self.is_renewal_due(flow, now_s)), key=lambda flow: flow.expires_s)

    def close(self) -> int:
        """Stops the workers and frees the table's memory. Returns the number of unconfirmed writes."""
        with self.lock:
            unconfirmed = len(self._queue) + len(self._in_flight)
            self.is_closed = True
            self._queue = WriteQueue()
            self.mirror_lookup = None
            self.store = None
            self._saved_writes = None
            for mapping in (self.assignments, self.ahead_of_mirror, self._urgent_assignments):
                mapping.clear()
            self._write_queued.notify_all()
            self._state_changed.notify_all()
            self._request_maintenance()
        self.enter_degraded_mode()
        return unconfirmed

    # --- called by the write loop

    def dequeue_writes(self, timeout_s: float) -> list[FlowAssignment]:
        """Waits for pending writes and dequeues one batch. The caller must then call `finish_writes`."""
        with self.lock:
            batch = self._pop_live_writes()
            if not batch and not self.is_closed:
                self._write_queued.wait(timeout_s)
                batch = self._pop_live_writes()
            if batch:
                self._in_flight = tuple(batch)
                self.probe_target = batch[-1]
            return batch

    def _pop_live_writes(self) -> list[FlowAssignment]:
        """Dequeues one batch, and drops the claims whose TTL ran out while they waited."""
        if self._in_flight:
            batch, self._handed_over = self._handed_over, []
            return batch
        now_s = self._now_s()
        live: list[FlowAssignment] = []
        while not live and (batch := self._queue.pop_batch(now_s)):
            for assignment in batch:
                if self.lifetimes.is_idle(assignment, now_s) and not self._changes_record(assignment):
                    self.apply(assignment, Event(On.IDLE, now_s))
                else:
                    live.append(assignment)
        return live

    def finish_writes(self, batch: Sequence[FlowAssignment]) -> None:
        """Marks a batch as no longer in flight and requeues its writes that are still pending."""
        with self.lock:
            self._in_flight = ()
            for assignment in batch:
                if isinstance(assignment.state, Pending) and self.is_current(assignment):
                    self._queue.add(assignment)
            if self._queue.sendable_count:
                self._write_queued.notify()
            elif self._state_changed.waiter_count:
                self._state_changed.notify_all()

    def leave_degraded_mode(self) -> None:
        """Leaves degraded mode after a timely response, unless a write backlog would delay waiting callers."""
        with self.lock:
            if self._queue.sendable_count <= constants.AFFINITY_BATCH_RECORDS:
                self.is_degraded = self.is_closed

    def on_table_full(self) -> None:
        with self.lock:
            self.counters["errors"] += 1
            self._queue.on_table_full(self._now_s())

    # --- called by the renewal loop

    def rest_writer(self, restart: Callable[[], None]) -> bool:
        """Returns True if the write loop has nothing to do. The next write then calls `restart`."""
        with self.lock:
            self._write_queued.restart = None if self._needs_writer else restart
            return not self._needs_writer

    def rest_maintenance(self, restart: Callable[[], None]) -> bool:
        """The same for the loop that renews flows, until its next sweep."""
        with self.lock:
            may_rest = not self._needs_maintenance
            self._maintenance_requested.restart = restart if may_rest else None
            return may_rest

    def wake_resting_loops(self, *, is_sweep_due: bool) -> None:
        """Restarts a loop for the work that it would have found at its next tick."""
        with self.lock:
            if self._write_queued.restart and self._needs_writer:
                self._write_queued.notify()
            if self._maintenance_requested.restart and (is_sweep_due or self._needs_maintenance):
                self._request_maintenance()

    @property
    def _needs_writer(self) -> bool:
        return bool(self._in_flight or self.is_degraded or len(self._queue))

    @property
    def _needs_maintenance(self) -> bool:
        is_requested = self._is_maintenance_requested or bool(self._urgent_assignments)
        return is_requested or self.recent_releases.is_enforced(self._now_s())

    def wait_for_maintenance(self, timeout_s: float) -> None:
        """Waits until there is work that must not wait for the next tick."""
        with self.lock:
            if not self._is_maintenance_requested:
                self._maintenance_requested.wait(timeout_s)
            self._is_maintenance_requested = False

    def collect_urgent(self) -> Iterator[list[FlowAssignment]]:
        """Queues write-backs for flows whose records disappeared, and yields batches of assignments that must be read
        or renewed before the next sweep. Each stays urgent until a response has settled it."""
        with self.lock:
            urgent = list(self._urgent_assignments.values())
        for chunk in iter_batches(urgent):
            now_s = self._now_s()
            due = []
            with self.lock:
                for assignment in filter(self.is_current, chunk):
                    if self.needs_read(assignment) or self.is_renewal_due(assignment, now_s):
                        due.append(assignment)
                    elif not isinstance(assignment.state, Missing):
                        self._urgent_assignments.pop(assignment.key, None)
                    elif self._has_stream_caught_up(assignment, now_s):
                        self.apply(assignment, Event(On.CAUGHT_UP, now_s))
            yield due

    def sweep_assignments(self) -> Iterator[list[FlowAssignment]]:
        """Drops idle flows and yields batches of assignments that are due for renewal."""
        for chunk in iter_batches(self.list_assignments()):
            now_s = self._now_s()
            due = []
            with self.lock:
                for assignment in filter(self.is_current, chunk):
                    if self.lifetimes.is_idle(assignment, now_s):
                        if not self._changes_record(assignment) and not self._supersedes_mirror(assignment):
                            self.apply(assignment, Event(On.IDLE, now_s))
                    elif self.is_renewal_due(assignment, now_s):
                        due.append(assignment)
            yield due

    def list_assignments(self) -> list[FlowAssignment]:
        with self.lock:
            return list(dict.values(self.assignments))  # much faster than iterating in OrderedDict order

    def list_pending(self) -> list[FlowAssignment]:
        """Returns the assignments with a write that is queued or in flight."""
        with self.lock:
            return [*self._queue, *self._in_flight]

    # --- predicates

    def is_current(self, assignment: FlowAssignment) -> bool:
        return self.assignments.get(assignment.key) is assignment

    def needs_read(self, assignment: FlowAssignment) -> bool:
        """Returns whether only a read can show what has become of a flow's record."""
        is_changed = assignment.notice is not None and isinstance(assignment.state, Readable)
        return is_changed and assignment.key not in self.ahead_of_mirror

    def is_renewal_due(self, assignment: FlowAssignment, now_s: float) -> bool:
        is_due = self.lifetimes.is_renewal_due(assignment, now_s)
        return is_due and isinstance(assignment.state, Confirmed) and self.is_current(assignment)

    def _has_lapsed(self, assignment: FlowAssignment, now_s: float) -> bool:
        """Returns whether an idle flow's record may have expired and been claimed anew unnoticed."""
        if self.has_mirror or self.is_degraded or not isinstance(assignment.state, Readable):
            return False
        return now_s >= assignment.expires_s and self.lifetimes.is_idle(assignment, now_s + DEADLINE_TOLERANCE_S)

    def _has_stream_caught_up(self, assignment: FlowAssignment, now_s: float) -> bool:
        """Returns whether the stream has had time to report the release of a missing flow, and has not done so."""
        if assignment.notice is not None and assignment.notice.cause is ChangeCause.DELETION:
            return False
        has_waited = now_s - assignment.confirmed_s >= constants.AFFINITY_MIRROR_WAIT_S
        return has_waited or assignment.index <= self.stream_index

    def _changes_record(self, assignment: FlowAssignment) -> bool:
        """Returns whether a move or release is pending for a record that other processes may keep alive. Those may
        be in another datacenter, so a known record can outlive its expiry in the mirror."""
        state = assignment.state
        is_change = isinstance(state, Moving | Releasing | Replacing) and not assignment.awaits_space
        return is_change and (state.known_ms > 0 or not self.has_mirror or self._supersedes_mirror(assignment))

    def _supersedes_mirror(self, assignment: FlowAssignment) -> bool:
        """Returns whether the mirror has a record that this assignment supersedes."""
        is_ahead = isinstance(assignment.state, Pending) or assignment.index > self.stream_index
        return is_ahead and self.find_in_mirror(assignment.key) is not None

    def find_in_mirror(self, key: bytes) -> StoredAssignment | None:
        lookup = self.mirror_lookup
        return None if lookup is None else lookup(key)

    # --- changes of state (the lock must be held)

    def apply(self, assignment: FlowAssignment, event: Event) -> None:
        """Applies an event to a current entry."""
        previous = assignment.state
        state, conflict = step(previous, event)
        if state is previous:
            if not can_occur(previous, event.kind):
                self._impossible_event = f"{event.kind.name} cannot occur in {previous}"
            return
        if isinstance(state, Unknown):
            self._remove(assignment)
            return
        assignment.state = state
        if event.record is not None and isinstance(state, (Confirmed, Recalled)):
            expires_s = self.cluster_time.to_monotonic_s(event.record.deadline_ms)
            # Without a mirror, the record is read periodically, in case its deadline has been shortened.
            assignment.expires_s = expires_s if self.has_mirror else min(expires_s, event.now_s + self.lifetimes.full_s)
        if conflict is not None and assignment.is_used and previous.backend and state.backend:
            self.counters["moves" if conflict is ConflictReason.MOVED else "conflicts"] += 1
            self.conflicts.append(AffinityConflict(assignment.flow, previous.backend, state.backend, conflict))
            self._request_maintenance()
        if self._saved_writes is not None:  # before any lookup can return the backend
            self._saved_writes.update(assignment, event.now_s)
        self._on_state_changed(assignment, previous, event.now_s)

    def confirm_claim(self, assignment: FlowAssignment, state: Confirmed, deadline_ms: int, now_s: float) -> None:
        """Inlines the step from a claim by SAME, for a current entry that is in flight and has no saved write."""
        assignment.state = state
        expires_s = self.cluster_time.to_monotonic_s(deadline_ms)
        if self.mirror_lookup is None and expires_s > now_s + self.lifetimes.full_s:
            expires_s = now_s + self.lifetimes.full_s
        assignment.expires_s = expires_s
        assignment.check_s = expires_s - self.lifetimes.check_before_s
        assignment.backend = state.backend
        if assignment.write_future is not None:
            self._wake_waiters(assignment)

    def insert_record(
        self, kind: On, stored: StoredAssignment, index: int, used_s: float, *, is_used: bool = True
    ) -> FlowAssignment:
        """Applies an event with a record to a flow that the table does not hold."""
        assignment = FlowAssignment(stored.key, stored.is_reversed, _UNKNOWN, used_s, index=index, is_used=is_used)
        self._insert(assignment)
        self.apply(assignment, Event(kind, self._now_s(), stored))
        return assignment

    def fall_back(self, assignment: FlowAssignment, now_s: float) -> None:
        """Records that a call returns without the cluster's confirmation."""
        if assignment.state.backend is not None:
            self.counters["fallbacks"] += 1
            self.consecutive_fallbacks += 1
            self._last_fallback_s = now_s
        if self.is_current(assignment):
            self.apply(assignment, Event(On.FALLBACK, now_s))
            return
        successor = self.assignments.get(assignment.key)
        if self._saved_writes and successor and get_pending_release(successor.state):
            self._saved_writes.save(successor)  # another caller's decision has taken over this release

    def mark_ready(self) -> None:
        self.is_ready = True
        self.inherited = None
        self._state_changed.notify_all()

    def mark_urgent(self, assignment: FlowAssignment, now_s: float) -> None:
        """Schedules a flow for the next tick, which batches the requests, or at once if that could be too late."""
        self._urgent_assignments[assignment.key] = assignment
        slack_s = assignment.expires_s - now_s - self.lifetimes.ttl_s
        if assignment.notice is not None or slack_s < constants.AFFINITY_TICK_S:
            self._request_maintenance()

    def defer_read(self, assignment: FlowAssignment) -> None:
        """Schedules a flow with a notice for the next tick, by which a request in flight has usually settled it."""
        self._urgent_assignments[assignment.key] = assignment

    def wait_for_space(self, assignment: FlowAssignment) -> None:
        assignment.awaits_space = True
        assignment.is_rechecked = False
        assignment.rejected_s = self._now_s()
        assignment.check_s = 0.0
        self._wake_waiters(assignment)

    def _recheck_if_due(self, assignment: FlowAssignment, now_s: float) -> None:
        """Repeats a write that waits for space, because only its response can show another claim without a mirror.
        That happens on use, so the flows of a flood cost nothing."""
        if self.has_mirror or self.is_degraded or now_s - assignment.rejected_s < constants.AFFINITY_FULL_RETRY_S:
            return
        assignment.awaits_space = False
        assignment.is_rechecked = True
        if assignment not in self._in_flight:
            self._queue.discard(assignment.key)
            self._queue.add(assignment)
            self._write_queued.notify()

    def _decide(self, assignment: FlowAssignment, event: Event) -> FlowAssignment:
        """Applies a claim, move or release. The new entry `assignment` replaces the flow's current one."""
        previous = self.assignments.get(assignment.key)
        assignment.state = step(_UNKNOWN if previous is None else previous.state, event).state
        if previous is not None:
            if assignment.state is previous.state:  # the flow became known while the application was choosing
                self._mark_used(previous, event.now_s)
                return previous
            assignment.index = previous.index
            assignment.confirmed_s = previous.confirmed_s
            assignment.saved_use_s = previous.saved_use_s
            previous.saved_use_s = None
            self._remove(previous)
        self._insert(assignment)
        self._on_state_changed(assignment, _UNKNOWN, event.now_s)
        return assignment

    def _on_state_changed(self, assignment: FlowAssignment, previous: State, now_s: float) -> None:
        state = assignment.state
        lifetimes = self.lifetimes
        assignment.is_rechecked = False
        if isinstance(state, Confirmed):
            assignment.check_s = assignment.expires_s - lifetimes.check_before_s
            if now_s >= assignment.check_s and lifetimes.is_renewal_owed(assignment, now_s):
                self.mark_urgent(assignment, now_s)
        else:
            check_s = math.inf if self.store is None else now_s + lifetimes.lead_s
            assignment.check_s = 0.0 if assignment.awaits_space else check_s
            if isinstance(state, Recalled):
                assignment.notice = ChangeNotice(0, ChangeCause.GAP)
            if isinstance(state, (Recalled, Missing)):
                self.mark_urgent(assignment, now_s)
            elif release := get_pending_release(state):
                self.recent_releases.add(assignment.key, release.known_ms, now_s)
        assignment.backend = get_served_backend(state) if assignment.is_used else None
        is_pending = isinstance(state, Pending)
        was_pending = previous is not _UNKNOWN and isinstance(previous, Pending)
        if is_pending and not was_pending:
            self._queue.add(assignment)
            if not (assignment.awaits_space or is_awaited(state)):  # a caller sends its write, or wakes the loop
                self._write_queued.notify()
        elif was_pending and not is_pending:
            self._queue.discard(assignment.key)
            assignment.awaits_space = False
            if isinstance(state, Confirmed):
                self.recent_releases.discard(assignment.key)
        if assignment.write_future is not None and not is_awaited(state):
            self._wake_waiters(assignment)

    def _mark_used(self, assignment: FlowAssignment, now_s: float) -> None:
        assignment.last_used_s = now_s
        assignment.is_used = True
        if assignment.backend is None:
            self.apply(assignment, Event(On.LOOKUP, now_s))
            assignment.backend = get_served_backend(assignment.state)
        if self._saved_writes is not None:
            self._saved_writes.on_used(assignment, now_s)
        if assignment.awaits_space:
            self._recheck_if_due(assignment, now_s)
        elif now_s >= assignment.check_s and not assignment.is_rechecked:
            owed_s = assignment.expires_s - self.lifetimes.ttl_s + 2 * DEADLINE_TOLERANCE_S
            assignment.check_s = owed_s if now_s < owed_s else now_s + self.lifetimes.lead_s
            if isinstance(assignment.state, Confirmed):
                self.mark_urgent(assignment, now_s)

    def _load_from_mirror(self, key: bytes, now_s: float) -> FlowAssignment | None:
        stored = None if self.mirror_lookup is None else self.mirror_lookup(key)
        if stored is None or self.recent_releases.covers(stored, now_s):
            return None
        # Most first lookups end here, so the step from Unknown by NEWER is inlined. A new entry has no queue, waiter or
        # saved write for `apply` to update.
        state = Confirmed(stored.backend, stored.updated_ms, stored.origin)
        assignment = FlowAssignment(key, stored.is_reversed, state, now_s, state.backend, index=self.stream_index)
        assignment.expires_s = self.cluster_time.to_monotonic_s(stored.deadline_ms)
        assignment.check_s = assignment.expires_s - self.lifetimes.check_before_s
        self._insert(assignment)
        return assignment

    def _insert(self, assignment: FlowAssignment) -> None:
        if len(self.assignments) >= self.flows_max:
            self._evict()
        self.assignments[assignment.key] = assignment

    def _evict(self) -> None:
        """Evicts one of the oldest assignments. A flood of claims that the cluster rejects displaces itself. Otherwise
        the victim is the least recently used one that can be loaded again."""

        def cost(assignment: FlowAssignment) -> tuple[bool, bool, bool, float]:
            is_pending = isinstance(assignment.state, Pending)
            return not assignment.awaits_space, is_pending, assignment.index > self.stream_index, assignment.last_used_s

        candidates = list(islice(self.assignments.values(), _EVICTION_CANDIDATES))
        for assignment in candidates:
            self.assignments.move_to_end(assignment.key)
        self.counters["evictions"] += 1
        self._remove(min(candidates, key=cost))

    def _remove(self, assignment: FlowAssignment) -> None:
        for mapping in (self.assignments, self.ahead_of_mirror, self._urgent_assignments):
            mapping.pop(assignment.key, None)
        self._queue.discard(assignment.key)
        self._wake_waiters(assignment)
        if self._saved_writes is not None:
            self._saved_writes.remove(assignment)

    def _wake_waiters(self, assignment: FlowAssignment) -> None:
        if (future := assignment.write_future) is not None:
            assignment.write_future = None
            del self._awaited_assignments[assignment]
            future.set_result(None)

    def _request_maintenance(self) -> None:
        if not self._is_maintenance_requested:
            self._is_maintenance_requested = True
            self._maintenance_requested.notify()


def _must_wait(assignment: FlowAssignment) -> bool:
    return assignment.is_rechecked or is_awaited(assignment.state)


def iter_batches[T](items: Iterable[T]) -> Iterator[list[T]]:
    """Splits items into batch-sized lists, which also limits how long the lock is held."""
    iterator = iter(items)
    while chunk := list(islice(iterator, constants.AFFINITY_BATCH_RECORDS)):
        yield chunk
