"""The changes of an applied entry, as watchers get them."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple, overload

from rocinante.flows import unpacked
from rocinante.flows.batch import Buffer
from rocinante.pb.etcd import kv_pb2
from rocinante.state.replicated_keys.writes import KeyWrites
from rocinante.state.sticks.commands import StickChange


class FlowChange(IntEnum):
    PUT = 0
    DELETE = 1
    EXPIRE = 2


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


class PackedKeys(Sequence[bytes]):
    """Keys of the same length, stored one after the other. They are split only when somebody reads them: a million
    flows may end in one second, and mostly nobody watches."""

    __slots__ = ("key_bytes", "packed")

    def __init__(self, packed: bytes = b"", key_bytes: int = 16) -> None:
        self.packed = packed
        self.key_bytes = key_bytes

    def __len__(self) -> int:
        return len(self.packed) // self.key_bytes

    @overload
    def __getitem__(self, number: int) -> bytes: ...
    @overload
    def __getitem__(self, number: slice) -> tuple[bytes, ...]: ...
    def __getitem__(self, number: int | slice) -> bytes | tuple[bytes, ...]:
        if isinstance(number, slice):
            return tuple(self)[number]
        if not -len(self) <= number < len(self):
            raise IndexError(number)
        at = number % len(self) * self.key_bytes
        return self.packed[at : at + self.key_bytes]

    def __iter__(self) -> Iterator[bytes]:
        return (key for (key,) in struct.iter_unpack(f"{self.key_bytes}s", self.packed))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    __hash__ = None  # type: ignore[assignment]  # equal to a tuple, which has another hash

    def __repr__(self) -> str:
        return f"PackedKeys({list(self)!r})"


NO_KEYS: Final = PackedKeys()


class FlowChanges(NamedTuple):
    """A batch as it was written (PUT), or the keys of the flows that were removed."""

    kind: FlowChange
    origin: str
    written: Buffer = b""
    """The batch. A packed one is a view into its entry, not a copy."""
    keys: PackedKeys = NO_KEYS
    updated: bytes = b""
    """The timestamp of each removal, at least the record's `updated_ms`; 8 bytes each, big endian. For expired flows
    (EXPIRE) it is set only if datacenters are linked."""
    over: bytes = b""
    """Set for flows of a linked origin that have ended elsewhere, or were taken over: 8 bytes for each, big endian.
    Their records from before this time are over, in all datacenters."""
    is_recovered: bool = False
    """The change repeats one from another datacenter's copy (`links/recovery.py`), and is no new write."""

    @property
    def batch(self) -> bytes:
        """The batch as watchers get it: a packed one is converted to the fixed kind. That happens only at the access,
        because most batches are watched by nobody."""
        return bytes(unpacked(self.written))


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
