"""The changes of an applied entry, as watchers get them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from rocinante.pb.etcd import kv_pb2
from rocinante.state.replicated_keys.writes import KeyWrites
from rocinante.state.sticks.commands import StickChange
from rocinante.tables.events import FlowChanges

_KEPT_VALUES_BYTES: Final = 1024
"""Events are kept if the values that were read from the disk for them are no larger. A node keeps thousands of changes,
and their size does not count these values."""


class Made(NamedTuple):
    events: tuple[kv_pb2.Event, ...]
    read_bytes: int
    """The size of the values that were read from the disk for them."""


class KvChanges:
    """All events of one revision, in order. `prev_kv` is set whenever the key had a value before.

    The messages are made at the first access, because most changes are watched by nobody. All watchers share them, so
    they must not be changed. They are made again at each access if they have large values from the disk.
    """

    __slots__ = ("_events", "_make", "count", "revision")

    def __init__(self, revision: int, events: tuple[kv_pb2.Event, ...] | Callable[[], Made], count: int = 0) -> None:
        """`count` is the number of events, if they are not made yet."""
        self.revision = revision
        self.count = count if callable(events) else len(events)
        self._events: tuple[kv_pb2.Event, ...] | None
        self._make: Callable[[], Made] | None
        self._events, self._make = (None, events) if callable(events) else (events, None)

    @property
    def events(self) -> tuple[kv_pb2.Event, ...]:
        # Two threads may both make the messages. They make the same ones, and either result may stay.
        events, make = self._events, self._make
        if events is None:
            events, read_bytes = make() if make is not None else Made((), 0)
            if read_bytes <= _KEPT_VALUES_BYTES:
                self._events = events
        return events

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KvChanges) and (self.revision, self.events) == (other.revision, other.events)

    __hash__ = None  # type: ignore[assignment]  # messages have no hash either

    def __repr__(self) -> str:
        return f"KvChanges(revision={self.revision}, events={self.events!r})"


class KvRun:
    """The changes of `count` revisions in order. Their objects are made at the first access, like their messages."""

    __slots__ = ("_made", "_make", "count")

    def __init__(self, make: Callable[[], Sequence[KvChanges]], count: int) -> None:
        self._make, self.count = make, count
        self._made: Sequence[KvChanges] = ()

    @classmethod
    def of(cls, revisions: Sequence[KvChanges]) -> KvRun:
        return cls(lambda: revisions, len(revisions))

    @property
    def revisions(self) -> Sequence[KvChanges]:
        if not self._made:
            self._made = self._make()
        return self._made


class AppliedEvents(NamedTuple):
    """All changes of the entry at `index`. `size_bytes` is about the memory that they take, for the bounds of
    queues."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    kv_runs: tuple[KvRun, ...]
    flows: tuple[FlowChanges, ...]
    size_bytes: int
    keys: tuple[KeyWrites, ...] = ()
    """The changes of linked keys, for other datacenters."""
    sticks: tuple[StickChange, ...] = ()

    @property
    def kv(self) -> list[KvChanges]:
        """The changes of keys, for each revision."""
        return [changes for run in self.kv_runs for changes in run.revisions]
