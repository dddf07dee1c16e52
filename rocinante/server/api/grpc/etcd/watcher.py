"""One watch of a stream: its request, its position and its answers; and the watches of a stream that want an event. No
I/O.

`next_revision` is the first revision whose events the client has not got. Earlier events are skipped, whether they come
from the history or live. So the two may overlap, and every event is sent once.

Clients continue after a whole revision: after that of the last event, or after the one in an answer's header. So the
events of a revision come in one answer, however many they are, unless the client asked for `fragment`. And the header
has the revision up to which the client has everything, never a later one.

Go's client puts all of its watches on one stream, so there may be tens of thousands (`Interest`). A watch of one key is
found by that key. A watch of a prefix is found by the beginnings of the event's key, cut to the lengths of the watched
prefixes. Watches of other ranges are compared one by one; a stream usually has few.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, Generic, NamedTuple, TypeVar

from rocinante import limits
from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import kv_pb2, rpc_pb2
from rocinante.server.api.grpc import bounds
from rocinante.server.auth.principal import with_prefix
from rocinante.state.events import KvChanges

_ANSWER_BYTES_MAX: Final = 1024 * limits.MIB
"""Bytes of events of one revision in one answer. A message can have 2 GiB at most, and gRPC holds it three times
over."""
FROM_KEY = b"\0"
"""A `range_end` for every key from `key` on; a `key` for the smallest one."""


class Answer(NamedTuple):
    """Events for the client. `revision`: after this answer the client has everything up to it, or with `fragment`, once
    the rest has come."""

    events: list[kv_pb2.Event]
    revision: int
    fragment: bool = False


class Watcher:
    def __init__(self, request: rpc_pb2.WatchCreateRequest, revision: int) -> None:
        """`revision` is the store's present one: later events come live, earlier ones from the history."""
        self.id = request.watch_id
        self.key, self.range_end = request.key or FROM_KEY, request.range_end
        self.start_revision = request.start_revision
        """The revision from which on the client wants events; 0: from the creation of the watch on."""
        self.next_revision = request.start_revision or revision + 1
        self.known_revision = min(self.next_revision - 1, revision)
        """The client knows that it has everything up to this revision."""
        self.prev_kv, self.progress_notify, self.fragment = request.prev_kv, request.progress_notify, request.fragment
        self.skip_puts = request.NOPUT in request.filters
        self.skip_deletes = request.NODELETE in request.filters
        self.progress_due_s = 0.0

    @property
    def is_empty_range(self) -> bool:
        """Whether the range can have no key."""
        return self.range_end not in (b"", FROM_KEY) and self.range_end <= self.key

    def wants(self, event: kv_pb2.Event) -> bool:
        key = event.kv.key
        if not self.range_end:
            if key != self.key:
                return False
        elif key < self.key or (self.range_end != FROM_KEY and key >= self.range_end):
            return False
        return not (self.skip_deletes if event.type == kv_pb2.Event.DELETE else self.skip_puts)

    def answers(self, changes: Iterable[KvChanges], told: int) -> Iterator[Answer]:
        """Yields the answers for `changes`, which are all changes from `next_revision` up to the revision `told`.

        Only `sent` moves `next_revision`. Changes are looked at one revision at a time, so that nothing is copied for a
        client that does not read it. Raises ResourceExhausted for a revision that no message can hold.
        """
        gathered: list[kv_pb2.Event] = []
        size = 0
        for change in changes:
            events = self._select(change)
            if not events:
                continue
            added = sum(event.ByteSize() for event in events)
            if gathered and size + added > bounds.WATCH_RESPONSE_BYTES_MAX:
                # The events are not kept here while the client reads.
                answer, gathered, size = Answer(gathered, gathered[-1].kv.mod_revision), [], 0
                yield answer
            if self.fragment and added > bounds.WATCH_RESPONSE_BYTES_MAX:
                yield from _fragments(events)
            elif added > _ANSWER_BYTES_MAX:
                raise ResourceExhausted(
                    f"revision {change.revision} has {added} bytes of events, a message at most {_ANSWER_BYTES_MAX}; "
                    "watch with `fragment`"
                )
            else:
                gathered.extend(events)
                size += added
        if gathered:
            yield Answer(gathered, told)

    def _select(self, change: KvChanges) -> list[kv_pb2.Event]:
        if change.revision < self.next_revision:
            return []
        return [self._sent(event) for event in change.events if self.wants(event)]

    def _sent(self, event: kv_pb2.Event) -> kv_pb2.Event:
        if self.prev_kv or not event.HasField("prev_kv"):
            return event
        return kv_pb2.Event(type=event.type, kv=event.kv)

    def sent(self, answer: Answer) -> None:
        """Note that the client was given an answer."""
        self.known_revision = answer.events[-1].kv.mod_revision - answer.fragment
        self.passed(answer.revision - answer.fragment)

    def passed(self, revision: int) -> None:
        """Note that there is nothing more for the client up to this revision."""
        self.next_revision = max(self.next_revision, revision + 1)

    def needs_progress(self, compacted: int) -> bool:
        """Whether the client has to be told how far it is. A client that got no event for long would otherwise continue
        from a revision whose history is compacted, or soon will be."""
        told = self.next_revision - 1
        behind = told - self.known_revision
        return behind > 0 and (behind >= bounds.WATCH_SILENT_REVISIONS_MAX or self.known_revision + 1 < compacted)


def _fragments(events: list[kv_pb2.Event]) -> Iterator[Answer]:
    """The events of one revision in parts."""
    revision = events[-1].kv.mod_revision
    part: list[kv_pb2.Event] = []
    size = 0
    for event in events:
        added = event.ByteSize()
        if part and size + added > bounds.WATCH_RESPONSE_BYTES_MAX:
            yield Answer(part, revision, fragment=True)
            part, size = [], 0
        part.append(event)
        size += added
    yield Answer(part, revision)


T = TypeVar("T")


class Places(Generic[T]):
    """Watches and locks, by the key or prefix for which they wait."""

    def __init__(self) -> None:
        self._found: defaultdict[tuple[bytes, bool], dict[T, None]] = defaultdict(dict)
        """By the key or prefix, and whether it is a prefix."""
        self._lengths: Counter[int] = Counter()
        """Lengths of the prefixes, each counted once for each that waits."""

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._found.values())

    def add(self, one: T, key: bytes, *, is_prefix: bool) -> None:
        self._found[key, is_prefix][one] = None
        if is_prefix:
            self._lengths[len(key)] += 1

    def remove(self, one: T, key: bytes, *, is_prefix: bool) -> None:
        """`one` must have been added there."""
        del self._found[key, is_prefix][one]
        if not self._found[key, is_prefix]:
            del self._found[key, is_prefix]
        if is_prefix:
            self._lengths -= Counter([len(key)])

    def around(self, key: bytes) -> Iterator[T]:
        """Everything that waits for this key."""
        yield from self._found.get((key, False), ())
        for length in self._lengths:
            if length <= len(key):
                yield from self._found.get((key[:length], True), ())


def is_other_range(watcher: Watcher) -> bool:
    """Whether a watch is for neither a single key nor a prefix."""
    return bool(watcher.range_end) and with_prefix(watcher.key)[1] != watcher.range_end


class Interest:
    def __init__(self) -> None:
        self._places = Places[Watcher]()
        self._others: dict[Watcher, None] = {}
        """Watches of ranges that are no prefix."""

    def add(self, watcher: Watcher) -> None:
        if is_other_range(watcher):
            self._others[watcher] = None
        else:
            self._places.add(watcher, watcher.key, is_prefix=bool(watcher.range_end))

    def remove(self, watcher: Watcher) -> None:
        """Remove a watch, which must have been added."""
        if is_other_range(watcher):
            del self._others[watcher]
        else:
            self._places.remove(watcher, watcher.key, is_prefix=bool(watcher.range_end))

    def wants_any(self, changes: Iterable[KvChanges]) -> bool:
        """Whether a watch wants any of these changes."""
        events = (event for change in changes for event in change.events)
        return any(watcher.wants(event) for event in events for watcher in self._around(event))

    def _around(self, event: kv_pb2.Event) -> Iterator[Watcher]:
        return chain(self._places.around(event.kv.key), self._others)

    def sort(self, changes: Iterable[KvChanges]) -> dict[int, list[KvChanges]]:
        """The changes that each watch wants, by the watch's id. Watches that want none are left out."""
        found: defaultdict[int, list[KvChanges]] = defaultdict(list)
        for change in changes:
            wanted: defaultdict[int, list[kv_pb2.Event]] = defaultdict(list)
            for event in change.events:
                for watcher in self._around(event):
                    if watcher.wants(event):
                        wanted[watcher.id].append(event)
            for identifier, events in wanted.items():
                found[identifier].append(KvChanges(change.revision, tuple(events)))
        return found
