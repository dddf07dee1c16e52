"""Turns each change of a backend's state into one event, whatever caused it. Performs no I/O, and reads no clock.

Every node sees the same changes in its log, and identifies each by its log index and the backend's address. The leader
records a change at once. Any other node records it a little later, unless the event has reached it by then. No event is
therefore lost with a leader, and replaying the log repeats none. If two nodes do record one, `deduplicate_events`
shows the first."""

import threading
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from rocinante.backends.records import BackendIntent, decode_enable_marker, decode_intent
from rocinante.flows.value import unpack_variable_fields
from rocinante.formats.backends import BackendState, describe_usage
from rocinante.formats.events import ClusterEvent
from rocinante.formats.health import BACKEND_STATE
from rocinante.server.monitoring import constants
from rocinante.tables.flow_rows import StoredFlow

_VERBS: Final = {BackendState.ENABLED: "enabled", BackendState.DRAINING: "drained", BackendState.DISABLED: "disabled"}
_RESTORE_SUBJECT: Final = "backends"
_RESTORE_TEXT: Final = (
    "the states of the backends were restored: any drain, disable or enable since the backup is undone, unless a "
    "linked datacenter has it"
)


class StateEvent(NamedTuple):
    log_index: int
    subject: str
    text: str


class EntryTime(NamedTuple):
    """When a node applied a log entry."""

    log_index: int
    cluster_ms: int
    """The time of the entry, which is in the past if the node replays its log."""
    applied_s: float


@dataclass(slots=True)
class _Change:
    """What one log entry did to one address."""

    time: EntryTime
    subject: str
    intents: dict[bytes, BackendIntent]
    """The new state in each service, by key."""
    is_restored: bool = False

    @property
    def lacks_caller(self) -> bool:
        """Whether a record was deleted. The enable marker, which names the caller, may follow in a later entry."""
        return any(not intent.changed_ms for intent in self.intents.values())

    def describe(self) -> str:
        services: dict[str, list[str]] = {}
        for intent in sorted(self.intents.values(), key=lambda intent: intent.service):
            action = f"is {intent.state} in the restored data" if self.is_restored else f"was {_VERBS[intent.state]}"
            is_set_earlier = self.is_restored or _has_expired(intent)
            action += " at its deadline" if _has_expired(intent) and not self.is_restored else ""
            caller = intent.changed_by and f"{', as set' if is_set_earlier else ''} by {intent.changed_by}"
            details = _describe_options(intent)
            services.setdefault(f"{action}{caller}{details}{intent.reason and f': {intent.reason}'}", []).append(
                intent.service
            )
        clauses = (f"backend {self.subject} of {', '.join(names)} {action}" for action, names in services.items())
        return "; ".join(clauses) or _RESTORE_TEXT

    def is_recorded_as(self, event: ClusterEvent) -> bool:
        return (event.kind, event.subject, event.log_index) == (BACKEND_STATE, self.subject, self.time.log_index)


def _has_expired(intent: BackendIntent) -> bool:
    return intent.state is BackendState.DISABLED and intent.deadline_ms > 0


def _describe_options(intent: BackendIntent) -> str:
    options = [f"owner {intent.owner}"] if intent.owner else []
    if _has_expired(intent):
        options.append(f"{describe_usage(intent.cut_sessions, intent.cut_connections)} cut")
    elif intent.deadline_ms:
        options.append(f"deadline after {(intent.deadline_ms - intent.changed_ms) / 1000:.10g} s")
    return f" ({', '.join(options)})" if options else ""


def _without_counts(intent: BackendIntent) -> BackendIntent:
    """Removes what differs between the datacenters, each of which applies a deadline."""
    return intent._replace(cut_sessions=None, cut_connections=None)


class StateChangeTracker:
    """Remembers the backends that are not enabled, and the changes that may have no event yet. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._intents: dict[bytes, BackendIntent] = {}
        self._pending: deque[_Change] = deque(maxlen=constants.EVENTS_MAX)

    @property
    def has_pending_changes(self) -> bool:
        return bool(self._pending)

    def reset(self, records: Iterable[tuple[bytes, StoredFlow | None]]) -> None:
        """Adopts the states of a snapshot. The nodes that applied the entries before it record their changes."""
        decoded = ((key, decode_intent(unpack_variable_fields(flow.value)[1])) for key, flow in records if flow)
        intents = {key: intent for key, intent in decoded if intent}
        with self._lock:
            self._intents = intents

    def note_restore(self, time: EntryTime) -> None:
        """Notes that the current states come from a backup. The states that they replaced are unknown."""
        with self._lock:
            self._pending.append(_Change(time, _RESTORE_SUBJECT, {}, is_restored=True))
            self._queue(self._intents, time, is_restored=True)

    def note_records(self, records: Iterable[tuple[bytes, StoredFlow | None]], time: EntryTime) -> None:
        """Notes the newest record of each intent that a log entry has written or removed."""
        changed: dict[bytes, BackendIntent] = {}
        with self._lock:
            for key, flow in records:
                data = unpack_variable_fields(flow.value)[1] if flow else b""
                previous = self._intents.pop(key, None)
                if intent := decode_intent(data):
                    self._intents[key] = intent
                    if previous is None or _without_counts(intent) != _without_counts(previous):
                        changed[key] = intent
                elif previous:
                    deletion = BackendIntent(previous.service, previous.address, BackendState.ENABLED)
                    changed[key] = decode_enable_marker(data) or deletion
                elif marker := decode_enable_marker(data):
                    self._name_caller(key, marker)
            self._queue(changed, time)

    def _name_caller(self, key: bytes, marker: BackendIntent) -> None:
        change = next((change for change in reversed(self._pending) if key in change.intents), None)
        if change is not None and not change.intents[key].changed_ms:
            change.intents[key] = marker

    def _queue(self, intents: Mapping[bytes, BackendIntent], time: EntryTime, *, is_restored: bool = False) -> None:
        by_address: dict[str, dict[bytes, BackendIntent]] = {}
        for key, intent in intents.items():
            by_address.setdefault(intent.address, {})[key] = intent
        self._pending.extend(
            _Change(time, address, group, is_restored) for address, group in sorted(by_address.items())
        )

    def take_due_events(
        self, recorded: Sequence[ClusterEvent], now_s: float, now_ms: int, *, is_leader: bool
    ) -> list[StateEvent]:
        """Returns the events that this node must record now, given those that it knows of all nodes."""
        by_subject: dict[str, list[ClusterEvent]] = {}
        for event in recorded:
            by_subject.setdefault(event.subject, []).append(event)
        due = []
        with self._lock:
            while self._pending:
                change = self._pending[0]
                is_too_old = now_ms - change.time.cluster_ms > constants.STATE_EVENT_AGE_MS_MAX
                if not (is_too_old or any(map(change.is_recorded_as, by_subject.get(change.subject, ())))):
                    leader_delay_s = constants.STATE_EVENT_DELAY_S if change.lacks_caller else 0.0
                    delay_s = leader_delay_s if is_leader else constants.STATE_EVENT_FOLLOWER_DELAY_S
                    if now_s < change.time.applied_s + delay_s:
                        break
                    due.append(StateEvent(change.time.log_index, change.subject, change.describe()))
                self._pending.popleft()
        return due
