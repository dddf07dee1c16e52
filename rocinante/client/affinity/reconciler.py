"""Turns the cluster's responses and its change stream into events for an `AssignmentTable`.

Both are ordered by log index, so a stale mirror never undoes a write. A change in the stream does not show whether its
record wins over those of other datacenters. It therefore only leaves a `ChangeNotice`, and the result is looked up in
the mirror, or read from the cluster if there is no mirror. Thread-safe."""

import sys
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

from rocinante.client import constants
from rocinante.client.affinity.assignment import ChangeCause, ChangeNotice, ConflictReason, FlowAssignment
from rocinante.client.affinity.events import Event, On
from rocinante.client.affinity.lifetimes import DEADLINE_TOLERANCE_S
from rocinante.client.affinity.observations import (
    classify_absence,
    classify_record,
    is_held,
    is_outdated,
)
from rocinante.client.affinity.requests import BatchResponse, QueuedRelease, QueuedWrite, ReleaseResponse, WriteKind
from rocinante.client.affinity.response_history import ResponseHistory
from rocinante.client.affinity.states import (
    BackendWrite,
    Claiming,
    Confirmed,
    Dormant,
    Guessed,
    Missing,
    Moving,
    Pending,
    Readable,
    Recalled,
    Released,
    Restoring,
    Unverified,
    get_pending_release,
    is_awaited,
)
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.client.affinity.table import AssignmentTable, MirrorLookup, iter_batches
from rocinante.flows import Backend
from rocinante.flows.layout import HEADER_BYTES, NARROW_BYTES
from rocinante.flows.value import times_ms
from rocinante.pb.v1.flow_pb2 import UpdateFlowsResponse
from rocinante.runtime_env import RuntimeEnv

_Outcome = tuple[QueuedWrite, StoredAssignment | None, int]
"""A write, the flow's record after it, and whether it was applied."""
PendingHolds = dict[FlowAssignment, ChangeNotice]
"""Flows whose deletion the stream may omit, each with the notice that schedules its next read."""


class StreamHistory(Enum):
    """How the log from which a stream has restarted relates to the one that it followed before."""

    SAME = auto()
    LOST = auto()
    """The cluster was wiped, restored or rolled back."""
    UNKNOWN = auto()
    """The node is too old to tell."""


class Refresh(NamedTuple):
    """The result of a linearizable read, a renewal or a hold."""

    response: BatchResponse
    stream_index: int
    """The stream's position when the request was sent. A response with a lower index comes from another history."""
    follows_loss: bool
    """Whether the cluster has lost data that this process knows, and the stream has not reloaded since."""


class AssignmentReconciler:
    def __init__(self, table: AssignmentTable, env: RuntimeEnv, *, is_holder: bool = False) -> None:
        """Creates the reconciler. With `is_holder`, the stream may omit deletions (`holder.py`)."""
        self.table = table
        self._is_holder = is_holder
        self.response_history = ResponseHistory(table.store)
        self._now_s = env.monotonic
        self._rng = env.rng
        self._datacenter = ""
        """The cluster's own origin, once a write has shown it."""

    # --- called by the application

    def finish_call(self, assignment: FlowAssignment) -> Backend | None:
        """Returns the confirmed backend, or else the local choice. Returns None after a release, and if the cluster
        no longer has a recalled flow."""
        table = self.table
        with table.lock:
            if is_awaited(assignment.state):
                if table.is_current(assignment):
                    self._resolve_from_mirror(assignment)
                elif isinstance(assignment.state, Recalled):
                    return None
                if is_awaited(assignment.state):
                    table.fall_back(assignment, self._now_s())
            return assignment.state.backend

    def try_confirm_claim(self, assignment: FlowAssignment, sent: Claiming, response: UpdateFlowsResponse) -> bool:
        """Applies the response to a lone claim if the claim has won and nothing else has happened to its flow. That is
        the usual case, and needs only the record's times. Returns False if `on_written` is needed."""
        table = self.table
        key = assignment.key
        packed = response.packed
        value = packed.batch[HEADER_BYTES + len(key) :]
        if not response.records or len(value) < NARROW_BYTES or len(origins := packed.origins) != 1:
            return False
        deadline_ms, updated_ms = times_ms(value)
        now_s = self._now_s()
        with table.lock:
            is_unchanged = assignment.state is sent and table.assignments.get(key) is assignment
            if not is_unchanged or table.store is not None or table.recent_releases.get_released_ms(key):
                return False
            table.cluster_time.observe(deadline_ms / 1000 - table.lifetimes.new_flow_s, sent.decided_s, now_s)
            self.response_history.add(response.history)
            self._datacenter = origin = sys.intern(origins[0])
            table.counters["claims"] += 1
            table.consecutive_fallbacks = 0
            assignment.index = response.index
            assignment.confirmed_s = now_s
            table.confirm_claim(assignment, Confirmed(sent.backend, updated_ms, origin), deadline_ms, now_s)
            if assignment.notice is not None:
                self._process_notice(assignment)
        return True

    # --- called by the workers

    def on_released(self, releases: Sequence[QueuedRelease], response: ReleaseResponse) -> None:
        """Records that the cluster has processed these releases."""
        table = self.table
        now_s = self._now_s()
        index = response.log_index
        with table.lock:
            self.response_history.add(response.history)
            for stored in response.ended:
                table.recent_releases.add(stored.key, stored.updated_ms, now_s)
            for sent_assignment, sent in releases:
                self._save_record(sent_assignment.key, None)
                if (assignment := table.assignments.get(sent_assignment.key)) is None:
                    continue
                release = get_pending_release(assignment.state)
                if release is None or release.decided_s != sent.decided_s:
                    continue
                if response.lacks_tombstones and release is assignment.state and release.known_ms:
                    table.apply(assignment, Event(On.FALLBACK, now_s))  # it is sent again, as a delayed one
                else:
                    assignment.index = index
                    assignment.confirmed_s = now_s
                    table.apply(assignment, Event(On.RELEASED, now_s))
                    if isinstance(assignment.state, Released):
                        assignment.notice = ChangeNotice(index, ChangeCause.DELETION)
                        self._process_notice(assignment)

    def on_written(
        self, writes: Sequence[QueuedWrite], response: BatchResponse, kind: WriteKind, *, may_create: bool
    ) -> None:
        """Applies the response to claims, moves or write-backs."""
        table = self.table
        now_s = self._now_s()
        index = response.log_index
        with table.lock:
            self.response_history.add(response.history)
            outcomes = zip(writes, response.records, response.applied, strict=True)
            for (assignment, sent), stored, applied in self._confirm_new_flows(outcomes, index, now_s):
                state = assignment.state
                if stored is not None and applied:
                    self._datacenter = stored.origin
                    table.counters["write_backs"] += isinstance(sent, Restoring)
                table.counters["claims"] += stored is not None and not isinstance(sent, Moving)
                if not table.is_current(assignment):
                    self._on_obsolete_write(assignment, stored if applied else None, index)
                elif not isinstance(state, BackendWrite):  # the mirror was faster
                    if stored is not None and index > assignment.index:
                        self._complete_write(assignment, self._classify(assignment, stored, now_s), index)
                elif stored is None and may_create and not applied:
                    self._complete_write(assignment, Event(On.REFUSED, now_s), index)
                elif stored is None:
                    table.wait_for_space(assignment)
                else:
                    event = self._classify(assignment, stored, now_s)
                    if event.kind is On.OLDER and (applied or stored.backend == kind.expected):
                        event = event._replace(kind=On.NEWER)  # the cluster has compared the two
                    self._complete_write(assignment, event, index)

    def _confirm_new_flows(self, outcomes: Iterable[_Outcome], index: int, now_s: float) -> list[_Outcome]:
        """Confirms the timely claims that have won, if nothing else has happened to their flows, and returns the other
        outcomes. It saves their records in one write, and takes a third off a busy agent's write loop."""
        table = self.table
        won = []
        others = []
        for outcome in outcomes:
            (assignment, sent), stored, applied = outcome
            if applied and stored and stored.backend == sent.backend and self._is_new_flow(assignment, sent, now_s):
                won.append((assignment, stored))
            else:
                others.append(outcome)
        if not won:
            return others
        if table.store is not None and (index > table.stream_index or not table.has_mirror):
            table.store.save_records([(assignment.key, stored) for assignment, stored in won])
        table.counters["claims"] += len(won)
        table.consecutive_fallbacks = 0
        for assignment, stored in won:
            self._datacenter = stored.origin
            assignment.index = index
            assignment.confirmed_s = now_s
            state = Confirmed(stored.backend, stored.updated_ms, stored.origin)
            table.confirm_claim(assignment, state, stored.deadline_ms, now_s)
            table.recent_releases.discard(assignment.key)
            if assignment.notice is not None:
                self._process_notice(assignment)
        return others

    def _is_new_flow(self, assignment: FlowAssignment, sent: BackendWrite, now_s: float) -> bool:
        """Returns whether a claim is unchanged, has no saved write, and is too recent to be owed a renewal."""
        return (
            (type(sent) is Claiming or (type(sent) is Guessed and sent.is_certain))
            and assignment.state is sent
            and assignment.saved_use_s is None
            and not assignment.awaits_space
            and now_s - sent.decided_s < self.table.lifetimes.lead_s
            and self.table.is_current(assignment)
        )

    def _on_obsolete_write(self, assignment: FlowAssignment, written: StoredAssignment | None, index: int) -> None:
        table = self.table
        if (successor := table.assignments.get(assignment.key)) is not None:
            successor.index = max(successor.index, index)
            if written is not None:
                table.apply(successor, Event(On.PRECEDED, self._now_s(), written))
        elif written and isinstance(assignment.state, Restoring) and _get_cause(assignment) is ChangeCause.DELETION:
            table.insert_record(On.REVIVED, written, index, self._now_s())  # the write was already on its way

    def _complete_write(self, assignment: FlowAssignment, event: Event, index: int) -> None:
        if is_awaited(assignment.state):
            self.table.consecutive_fallbacks = 0
        assignment.index = index
        assignment.confirmed_s = event.now_s
        assignment.awaits_space = False
        self._save_response(assignment, event.record)
        self.table.apply(assignment, event)
        if isinstance(assignment.state, Released):
            assignment.notice = ChangeNotice(index, ChangeCause.DELETION)
        if assignment.notice is not None and self.table.is_current(assignment):
            self._process_notice(assignment)

    def on_refreshed(self, refresh: Refresh, *, is_read: bool) -> PendingHolds:
        """Applies the response to a read or a renewal. After a loss, it applies only to flows that are marked for
        repair. The reload marks the others, except those of a previous process, whose callers may be waiting.

        Returns the flows for which this process must become a holder. Each is read again until `on_held`."""
        table = self.table
        response, stream_index, follows_loss = refresh
        holds: PendingHolds = {}
        now_s = self._now_s()
        index = response.log_index
        with table.lock:
            table.counters["renewals"] += response.applied.count(1)
            if index < (stream_index if is_read else stream_index + 1):
                return holds
            self.response_history.add(response.history)
            for assignment, stored, _ in response.outcomes():
                is_readable = isinstance(assignment.state, Readable) and table.is_current(assignment)
                if not is_readable or is_outdated(assignment, stored, index, now_s, has_mirror=table.has_mirror):
                    continue
                if follows_loss and not isinstance(assignment.state, Unverified):
                    if not _is_inherited(assignment):
                        continue
                    assignment.notice = ChangeNotice(index, self._explain_gap(assignment, StreamHistory.LOST))
                    table.apply(assignment, Event(On.LOST, now_s))
                event = self._classify(assignment, stored, now_s)
                needs_hold = is_read and self._is_holder and not (stored is None or is_held(assignment, stored, now_s))
                if is_read:  # a retried write returns its first result with a later index, so it proves less
                    assignment.notice = None
                assignment.index = index
                assignment.confirmed_s = now_s
                self._save_response(assignment, stored)
                table.apply(assignment, event)
                if needs_hold and isinstance(assignment.state, Confirmed):  # any other state is followed by a write
                    assignment.notice = holds[assignment] = ChangeNotice(index, ChangeCause.GAP)
                    table.defer_read(assignment)
        return holds

    def on_held(self, holds: PendingHolds, refresh: Refresh) -> None:
        """Applies the response to a write by which this process holds flows. A flow that it has not found was deleted
        or has expired since the read."""
        self.on_refreshed(refresh, is_read=False)
        response = refresh.response
        with self.table.lock:
            for assignment, stored, _ in response.outcomes():
                is_applied = stored is not None and assignment.index == response.log_index
                if is_applied and assignment.notice is holds[assignment]:
                    assignment.notice = None

    def collect_release_checks(self) -> list[FlowAssignment]:
        """Returns the released flows to read because other load balancers may have written them back."""
        now_s = self._now_s()
        with self.table.lock:
            keys = self.table.recent_releases.collect_due_keys(now_s)
        return [FlowAssignment(key, is_reversed=False, state=Released(), last_used_s=now_s) for key in keys]

    def on_releases_checked(self, response: BatchResponse) -> None:
        table = self.table
        now_s = self._now_s()
        with table.lock:
            for stored in filter(None, response.records):
                if table.recent_releases.covers(stored, now_s) and stored.key not in table.assignments:
                    table.insert_record(On.REVIVED, stored, response.log_index, now_s)

    # --- called by the stream

    def on_changed(self, changes: Iterable[tuple[bytes, StoredAssignment | None]], notice: ChangeNotice) -> None:
        """Notes that the records of these flows were written or removed."""
        table = self.table
        for chunk in iter_batches(changes):
            with table.lock:
                for key, stored in chunk:
                    if (assignment := table.assignments.get(key)) is None:
                        continue
                    if stored is not None and self._is_confirmed_as(assignment, stored):
                        continue
                    if table.has_mirror:
                        assignment.notice = notice
                        table.ahead_of_mirror[key] = assignment
                    elif stored is None or not self._is_known(assignment, stored):
                        assignment.notice = self._combine_notices(assignment, notice)
                        self._process_notice(assignment)

    def _combine_notices(self, assignment: FlowAssignment, notice: ChangeNotice) -> ChangeNotice:
        """Returns the notice that replaces a flow's current one. A write shows that the flow exists again, but not that
        this process holds it, so an absence after it may still be an unreported deletion."""
        lacks_hold = self._is_holder and _get_cause(assignment) in (ChangeCause.DELETION, ChangeCause.GAP)
        return (
            notice._replace(cause=ChangeCause.GAP) if lacks_hold and notice.cause is ChangeCause.UNSPECIFIED else notice
        )

    def _is_confirmed_as(self, assignment: FlowAssignment, stored: StoredAssignment) -> bool:
        """Returns whether a written record is the very one that a response has already reported."""
        state = assignment.state
        return (
            type(state) is Confirmed
            and assignment.notice is None
            and assignment.index > self.table.stream_index
            and (state.known_ms, state.origin, state.backend) == (stored.updated_ms, stored.origin, stored.backend)
            and abs(self.table.cluster_time.to_monotonic_s(stored.deadline_ms) - assignment.expires_s)
            < DEADLINE_TOLERANCE_S
        )

    def _is_known(self, assignment: FlowAssignment, stored: StoredAssignment) -> bool:
        """Returns whether a written record neither changes a confirmed backend nor shortens its lifetime."""
        is_settled = isinstance(assignment.state, Confirmed) and assignment.notice is None
        expires_s = self.table.cluster_time.to_monotonic_s(stored.deadline_ms)
        is_shortened = expires_s < assignment.expires_s - DEADLINE_TOLERANCE_S
        return is_settled and stored.backend == assignment.state.backend and not is_shortened

    def save_mirrored(self, keys: Iterable[bytes], mirror_index: int) -> None:
        """Copies the mirror's records of these flows to the state store, unless a response was more recent."""
        table = self.table
        for chunk in iter_batches(keys):
            records = [(key, table.find_in_mirror(key)) for key in chunk]
            with table.lock:
                ahead = {key for key in chunk if (held := table.assignments.get(key)) and held.index > mirror_index}
                if table.store is not None:
                    table.store.save_records([(key, stored) for key, stored in records if key not in ahead])

    def discard_saved(self, keys: Iterable[bytes]) -> None:
        """Removes the saved records of changed flows if there is no mirror. Flows that the table holds are read and
        saved again instead."""
        table = self.table
        for chunk in iter_batches(keys):
            with table.lock:
                for key in chunk:
                    if key not in table.assignments and table.find_saved(key) is not None:
                        self._save_record(key, None)

    def on_progress(self, index: int) -> None:
        """Records that all changes up to this log index have been reported."""
        table = self.table
        with table.lock:
            table.stream_index = index
            table.recent_releases.on_progress(self._now_s())
        while table.ahead_of_mirror:
            with table.lock:
                for assignment in list(islice(table.ahead_of_mirror.values(), constants.AFFINITY_BATCH_RECORDS)):
                    if assignment.index > index:
                        return
                    del table.ahead_of_mirror[assignment.key]
                    self._process_notice(assignment)

    def retain_lost_records(self, records: Iterable[StoredAssignment]) -> None:
        """Takes over records that the old mirror has and the cluster has lost, so that `on_loaded` writes them back.
        The load balancers that used them may no longer run. Other writers repair their own records."""
        table = self.table
        ttl_s = table.lifetimes.ttl_s
        for chunk in iter_batches(records):
            now_s = self._now_s()
            with table.lock:
                table.recent_releases.on_data_lost(now_s)
                for stored in chunk:
                    if table.recent_releases.covers(stored, now_s):
                        continue
                    if len(table.assignments) >= table.flows_max:
                        return
                    used_s = table.cluster_time.to_monotonic_s(stored.deadline_ms) - ttl_s  # at the latest
                    if (assignment := table.assignments.get(stored.key)) is not None:
                        assignment.last_used_s = max(assignment.last_used_s, min(used_s, now_s))
                    elif abs(used_s - now_s) < ttl_s and not stored.has_other_state:
                        table.insert_record(On.NEWER, stored, table.stream_index, min(used_s, now_s), is_used=False)

    def on_mirror_dropped(self) -> None:
        """Continues without a mirror. `on_loaded` follows when the stream has restarted."""
        with self.table.lock:
            self.table.mirror_lookup = None
            self.table.ahead_of_mirror.clear()

    def on_loaded(self, mirror: MirrorLookup | None, index: int, as_of_s: float, history: StreamHistory) -> None:
        """Handles the start of the stream at `index`, which includes every write made before the time `as_of_s`.
        Earlier changes may not have been reported, so every flow is checked."""
        table = self.table
        with table.lock:
            if table.is_closed:
                return
            previous_index = table.stream_index
            table.stream_index = index
            table.mirror_lookup = mirror
            if history is StreamHistory.LOST:
                table.recent_releases.on_data_lost(self._now_s())
            table.ahead_of_mirror.clear()
        chunks = list(iter_batches(table.list_assignments()))
        self._rng.shuffle(chunks)  # so that load balancers share the work of writing back the same flows
        for chunk in chunks:
            with table.lock:
                for assignment in filter(table.is_current, chunk):
                    notice = assignment.notice
                    if notice and notice.log_index < assignment.index and isinstance(assignment.state, Confirmed):
                        assignment.notice = None  # the release of an earlier session does not explain an absence
                    # A flow that was already missing from the old history may have been released.
                    was_missing = isinstance(assignment.state, Missing | Dormant) and assignment.index <= previous_index
                    if history is StreamHistory.LOST and not was_missing:
                        table.apply(assignment, Event(On.LOST, self._now_s()))
                    if assignment.confirmed_s < as_of_s:  # log indexes go backward after a wipe or rollback
                        assignment.index = min(assignment.index, index)
                    assignment.notice = ChangeNotice(index, self._explain_gap(assignment, history))
                    self._process_notice(assignment, is_reload=True)
        with table.lock:
            table.mark_ready()

    # --- observations (the lock must be held)

    def _explain_gap(self, assignment: FlowAssignment, history: StreamHistory) -> ChangeCause:
        if (cause := _get_cause(assignment)) is ChangeCause.DELETION:
            return cause
        if history is StreamHistory.LOST or isinstance(assignment.state, Pending | Unverified):
            return ChangeCause.UNSPECIFIED
        return ChangeCause.GAP if history is StreamHistory.SAME or not self.table.has_mirror else cause

    def _process_notice(self, assignment: FlowAssignment, *, is_reload: bool = False) -> None:
        """Looks up the result of a change: in the mirror once that has caught up, or by a read."""
        if (notice := assignment.notice) is None:
            return
        table = self.table
        state = assignment.state
        now_s = self._now_s()
        if isinstance(state, Pending):
            if notice.cause is ChangeCause.DELETION and notice.log_index > assignment.index:
                table.apply(assignment, Event(On.DELETED, now_s))
            if table.is_current(assignment) and not is_awaited(state):
                self._resolve_from_mirror(assignment)
        elif assignment.index > table.stream_index and (table.has_mirror or isinstance(state, Released)):
            table.ahead_of_mirror[assignment.key] = assignment
        elif isinstance(state, Released):
            self._save_record(assignment.key, table.find_in_mirror(assignment.key))  # the release may have spared it
            table.apply(assignment, Event(On.CAUGHT_UP, now_s))
        elif (stored := table.find_in_mirror(assignment.key)) is None and (is_reload or not table.has_mirror):
            table.mark_urgent(assignment, now_s)  # a mirror also lacks the flows outside its filter
        else:
            event = self._classify(assignment, stored, now_s)
            assignment.notice = None
            assignment.index = table.stream_index
            table.apply(assignment, event)

    def _resolve_from_mirror(self, assignment: FlowAssignment) -> None:
        """Resolves a pending write from the mirror, if that has a record that would make the write fail."""
        table = self.table
        index = table.stream_index
        if not isinstance(assignment.state, BackendWrite) or assignment.index > index:
            return
        if (stored := table.find_in_mirror(assignment.key)) is None:
            return
        if isinstance(assignment.state, Moving) and stored.backend in assignment.state.failed and table.is_writing:
            return  # it may be this process's own claim, whose response is on its way
        if (event := self._classify(assignment, stored, self._now_s())).kind is not On.OLDER:
            if assignment.notice is not None and assignment.notice.log_index <= index:
                assignment.notice = None
            assignment.index = index
            self._save_record(assignment.key, stored)
            table.apply(assignment, event)

    def _classify(self, assignment: FlowAssignment, stored: StoredAssignment | None, now_s: float) -> Event:
        table = self.table
        state = assignment.state
        if stored is None:
            if table.lifetimes.is_idle(assignment, now_s):
                return Event(On.IDLE, now_s)
            is_past = now_s >= assignment.expires_s
            kind = classify_absence(_get_cause(assignment), is_past_deadline=is_past, has_mirror=table.has_mirror)
            return Event(kind, now_s)
        # A write can reach a restored cluster before the stream has noticed the restore.
        if table.recent_releases.includes(stored) and isinstance(state, Pending):
            return Event(On.OLDER, now_s, stored)
        kind = classify_record(state, stored, table.cluster_time)
        if kind is not On.SAME and isinstance(state, Confirmed):
            return Event(kind, now_s, stored, reason=self._explain_change(assignment, state, stored))
        return Event(kind, now_s, stored)

    def _explain_change(self, assignment: FlowAssignment, state: Confirmed, stored: StoredAssignment) -> ConflictReason:
        if state.origin is None:
            return ConflictReason.FALLBACK
        now_s = self._now_s()
        if stored.origin not in (state.origin, self._datacenter):
            # A record does not say what it replaced. If it took longer to arrive than the time between the two writes,
            # the earlier one cannot have crossed the same link before it.
            delay_s = now_s - self.table.cluster_time.to_monotonic_s(stored.updated_ms)
            interval_s = (stored.updated_ms - state.known_ms) / 1000
            if delay_s > min(interval_s, constants.AFFINITY_LINK_LAG_S_MAX):
                return ConflictReason.DATACENTER
        is_expired_in_use = now_s >= assignment.expires_s and not self.table.lifetimes.is_idle(assignment, now_s)
        return ConflictReason.LOST if is_expired_in_use else ConflictReason.MOVED

    def _save_response(self, assignment: FlowAssignment, stored: StoredAssignment | None) -> None:
        # A mirror that has reached the index has saved the record, or something newer.
        if assignment.index > self.table.stream_index or not self.table.has_mirror:
            self._save_record(assignment.key, stored)

    def _save_record(self, key: bytes, stored: StoredAssignment | None) -> None:
        if self.table.store is not None:
            self.table.store.save_records([(key, stored)])


def _is_inherited(assignment: FlowAssignment) -> bool:
    """Returns whether only a previous process has seen the flow's record."""
    state = assignment.state
    return isinstance(state, Recalled) or (isinstance(state, Confirmed) and state.origin is None)


def _get_cause(assignment: FlowAssignment) -> ChangeCause:
    return ChangeCause.UNSPECIFIED if assignment.notice is None else assignment.notice.cause
