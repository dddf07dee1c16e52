"""The change events that an applied log entry produces for watchers."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from rocinante.pb.etcd import kv_pb2
from rocinante.state.replicated_keys.writes import ReplicatedKeyWrites
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.tables.events import FlowChangeEvent

_CACHED_VALUE_BYTES_MAX: Final = 1024
"""Maximum size of values read from disk for which the built events are cached. A node retains thousands of changes, and
their accounted size excludes these values."""


class RevisionEvents(NamedTuple):
    """The etcd events built for one revision."""

    events: tuple[kv_pb2.Event, ...]
    read_bytes: int
    """Size of the values that were read from disk to build the events."""


class KvRevisionChanges:
    """The etcd events of one revision, in order. `prev_kv` is set whenever the key had a previous value.

    The messages are built on first access, because most changes have no watcher. All watchers share them, so they must
    not be modified. Messages that contain large values from disk are rebuilt on every access."""

    __slots__ = ("_build", "_events", "count", "revision")

    def __init__(
        self, revision: int, events: tuple[kv_pb2.Event, ...] | Callable[[], RevisionEvents], count: int = 0
    ) -> None:
        """Stores a revision's events, or a callable that builds them lazily. With a callable, `count` is the number of
        events."""
        self.revision = revision
        self.count = count if callable(events) else len(events)
        self._events: tuple[kv_pb2.Event, ...] | None
        self._build: Callable[[], RevisionEvents] | None
        self._events, self._build = (None, events) if callable(events) else (events, None)

    @property
    def events(self) -> tuple[kv_pb2.Event, ...]:
        # Two threads may build the messages concurrently. The results are equal, so either one can be cached.
        events, build = self._events, self._build
        if events is None:
            events, read_bytes = build() if build is not None else RevisionEvents((), 0)
            if read_bytes <= _CACHED_VALUE_BYTES_MAX:
                self._events = events
        return events

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KvRevisionChanges) and (self.revision, self.events) == (other.revision, other.events)

    __hash__ = None  # type: ignore[assignment]  # protobuf messages are not hashable either

    def __repr__(self) -> str:
        return f"KvRevisionChanges(revision={self.revision}, events={self.events!r})"


class KvRevisionRange:
    """The key changes of `count` consecutive revisions. The `KvRevisionChanges` objects are built on first access."""

    __slots__ = ("_build", "_revisions", "count")

    def __init__(self, build: Callable[[], Sequence[KvRevisionChanges]], count: int) -> None:
        self._build, self.count = build, count
        self._revisions: Sequence[KvRevisionChanges] = ()

    @classmethod
    def from_revisions(cls, revisions: Sequence[KvRevisionChanges]) -> KvRevisionRange:
        return cls(lambda: revisions, len(revisions))

    @property
    def revisions(self) -> Sequence[KvRevisionChanges]:
        if not self._revisions:
            self._revisions = self._build()
        return self._revisions


class AppliedEvents(NamedTuple):
    """All changes made by the log entry at `index`. `size_bytes` is their approximate memory use, for enforcing queue
    limits."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is not used
    kv_runs: tuple[KvRevisionRange, ...]
    flows: tuple[FlowChangeEvent, ...]
    size_bytes: int
    keys: tuple[ReplicatedKeyWrites, ...] = ()
    """Changes to replicated keys, to be sent to other datacenters."""
    sticks: tuple[StickTableChange, ...] = ()

    @property
    def kv(self) -> list[KvRevisionChanges]:
        """Returns the key changes, grouped by revision."""
        return [changes for run in self.kv_runs for changes in run.revisions]
