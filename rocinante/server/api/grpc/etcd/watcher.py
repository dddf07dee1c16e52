"""The state of a single etcd watch, and the index that finds the watches of a stream that match an event. Performs no
I/O.

`next_revision` is the first revision whose events the client has not received. Earlier events are skipped, whether they
come from the history or are live. The two sources may therefore overlap, and each event is still sent exactly once.

Clients resume after a complete revision: that of the last event, or the one in a response header. All events of a
revision are therefore sent in one response, however many there are, unless the client requested `fragment`. The header
carries the revision up to which the client is up to date, never a later one.

etcd's Go client puts all of its watches on one stream, so there may be tens of thousands (`WatcherIndex`). A single-key
watch is looked up by its key. A prefix watch is looked up by truncating the event's key to each watched prefix length.
Watches of other ranges are checked one by one, since a stream usually has few."""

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
"""Maximum size of the events of one revision in a single response. A message is limited to 2 GiB, and gRPC holds three
copies of it."""
FROM_KEY = b"\0"
"""The special value that means "all keys from `key` on" as a `range_end`, and the smallest key as a `key`."""


class Answer(NamedTuple):
    """The events for one watch response. After receiving them, the client is up to date through `revision`. If
    `fragment` is set, this holds only once the remaining fragments have arrived."""

    events: list[kv_pb2.Event]
    revision: int
    fragment: bool = False


class Watcher:
    """One etcd watch: its key range, its options and the revision that it has reached."""
    def __init__(self, request: rpc_pb2.WatchCreateRequest, revision: int) -> None:
        """Creates a watch from a request. `revision` is the store's current revision: later events are delivered live,
        earlier ones from the history."""
        self.id = request.watch_id
        self.key, self.range_end = request.key or FROM_KEY, request.range_end
        self.start_revision = request.start_revision
        """The first revision for which the client wants events, or 0 to start when the watch is created."""
        self.next_revision = request.start_revision or revision + 1
        self.known_revision = min(self.next_revision - 1, revision)
        """The revision up to which the client knows that it is up to date."""
        self.prev_kv, self.progress_notify, self.fragment = request.prev_kv, request.progress_notify, request.fragment
        self.skip_puts = request.NOPUT in request.filters
        self.skip_deletes = request.NODELETE in request.filters
        self.progress_due_s = 0.0

    @property
    def is_empty_range(self) -> bool:
        """Whether the watched range cannot contain any key."""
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
        """Yields the updates for `changes`, which must be all changes from `next_revision` through `up_to_revision`.

        This does not advance `next_revision`; `mark_sent` does. Changes are processed one revision at a time, so that
        nothing is copied for a client that does not read. Raises ResourceExhausted for a revision that does not fit
        into a message."""
        gathered: list[kv_pb2.Event] = []
        size = 0
        for change in changes:
            events = self._select(change)
            if not events:
                continue
            added = sum(event.ByteSize() for event in events)
            if gathered and size + added > bounds.WATCH_RESPONSE_BYTES_MAX:
                # Do not keep a reference to the events while the client reads.
                answer, gathered, size = Answer(gathered, gathered[-1].kv.mod_revision), [], 0
                yield answer
            if self.fragment and added > bounds.WATCH_RESPONSE_BYTES_MAX:
                yield from _fragments(events)
            elif added > _ANSWER_BYTES_MAX:
                raise ResourceExhausted(
                    f"revision {change.revision} has {added} bytes of events, but a message is limited to {_ANSWER_BYTES_MAX}; create the watch with `fragment`"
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
        """Records that an update was sent to the client, and advances the watch."""
        self.known_revision = answer.events[-1].kv.mod_revision - answer.fragment
        self.passed(answer.revision - answer.fragment)

    def passed(self, revision: int) -> None:
        """Records that the client needs no more events up to and including `revision`."""
        self.next_revision = max(self.next_revision, revision + 1)

    def needs_progress(self, compacted: int) -> bool:
        """Returns whether the client needs a progress notification. Without one, a client that has had no event for a
        long time would resume from a revision that is compacted, or soon will be."""
        told = self.next_revision - 1
        behind = told - self.known_revision
        return behind > 0 and (behind >= bounds.WATCH_SILENT_REVISIONS_MAX or self.known_revision + 1 < compacted)


def _fragments(events: list[kv_pb2.Event]) -> Iterator[Answer]:
    """Splits the events of one revision into fragments of bounded size."""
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
    """An index of waiters, such as watches and locks, by the key or prefix that they wait on."""

    def __init__(self) -> None:
        self._found: defaultdict[tuple[bytes, bool], dict[T, None]] = defaultdict(dict)
        """The waiters, keyed by their key or prefix and by whether it is a prefix."""
        self._lengths: Counter[int] = Counter()
        """The number of waiters for each prefix length."""

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._found.values())

    def add(self, one: T, key: bytes, *, is_prefix: bool) -> None:
        self._found[key, is_prefix][one] = None
        if is_prefix:
            self._lengths[len(key)] += 1

    def remove(self, one: T, key: bytes, *, is_prefix: bool) -> None:
        """Removes a waiter, which must have been added with the same `key` and `is_prefix`."""
        del self._found[key, is_prefix][one]
        if not self._found[key, is_prefix]:
            del self._found[key, is_prefix]
        if is_prefix:
            self._lengths -= Counter([len(key)])

    def around(self, key: bytes) -> Iterator[T]:
        """Yields all waiters whose key or prefix matches `key`."""
        yield from self._found.get((key, False), ())
        for length in self._lengths:
            if length <= len(key):
                yield from self._found.get((key[:length], True), ())


def is_other_range(watcher: Watcher) -> bool:
    """Returns whether a watch covers a range that is neither a single key nor a prefix."""
    return bool(watcher.range_end) and with_prefix(watcher.key)[1] != watcher.range_end


class Interest:
    """An index of the live watches of a stream, which finds those that match an event."""
    def __init__(self) -> None:
        self._places = Places[Watcher]()
        self._others: dict[Watcher, None] = {}
        """The watches whose range is neither a single key nor a prefix."""

    def add(self, watcher: Watcher) -> None:
        if is_other_range(watcher):
            self._others[watcher] = None
        else:
            self._places.add(watcher, watcher.key, is_prefix=bool(watcher.range_end))

    def remove(self, watcher: Watcher) -> None:
        """Removes a watch, which must have been added before."""
        if is_other_range(watcher):
            del self._others[watcher]
        else:
            self._places.remove(watcher, watcher.key, is_prefix=bool(watcher.range_end))

    def wants_any(self, changes: Iterable[KvChanges]) -> bool:
        """Returns whether any watch matches any of these changes."""
        events = (event for change in changes for event in change.events)
        return any(watcher.wants(event) for event in events for watcher in self._around(event))

    def _around(self, event: kv_pb2.Event) -> Iterator[Watcher]:
        return chain(self._places.around(event.kv.key), self._others)

    def sort(self, changes: Iterable[KvChanges]) -> dict[int, list[KvChanges]]:
        """Returns the matching changes for each watch, keyed by watch ID. Watches without a match are omitted."""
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
