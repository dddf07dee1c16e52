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

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import kv_pb2, rpc_pb2
from rocinante.server.api.grpc import constants
from rocinante.server.auth.principal import prefix_range
from rocinante.state.events import KvRevisionChanges

_REVISION_BYTES_MAX: Final = 1024 * limits.MIB
"""Maximum size of the events of one revision in a single response. A message is limited to 2 GiB, and gRPC holds three
copies of it."""
FROM_KEY = b"\0"
"""The special value that means "all keys from `key` on" as a `range_end`, and the smallest key as a `key`."""


class WatchUpdate(NamedTuple):
    """The events for one watch response. After receiving them, the client is up to date through `revision`. If
    `fragment` is set, this holds only once the remaining fragments have arrived."""

    events: list[kv_pb2.Event]
    revision: int
    fragment: bool = False


class EtcdWatcher:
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
        self.prev_kv = request.prev_kv
        self.progress_notify = request.progress_notify
        self.fragment = request.fragment
        self.skip_puts = request.NOPUT in request.filters
        self.skip_deletes = request.NODELETE in request.filters
        self.progress_due_s = 0.0

    @property
    def is_empty_range(self) -> bool:
        """Whether the watched range cannot contain any key."""
        return self.range_end not in (b"", FROM_KEY) and self.range_end <= self.key

    @property
    def selection(self) -> tuple[bytes | bool, ...]:
        """The options that determine the updates for a revision."""
        return self.key, self.range_end, self.prev_kv, self.fragment, self.skip_puts, self.skip_deletes

    def matches(self, event: kv_pb2.Event) -> bool:
        key = event.kv.key
        if not self.range_end:
            if key != self.key:
                return False
        elif key < self.key or (self.range_end != FROM_KEY and key >= self.range_end):
            return False
        return not (self.skip_deletes if event.type == kv_pb2.Event.DELETE else self.skip_puts)

    def build_updates(self, changes: Iterable[KvRevisionChanges], up_to_revision: int) -> Iterator[WatchUpdate]:
        """Yields the updates for `changes`, which must be all changes from `next_revision` through `up_to_revision`.

        This does not advance `next_revision`; `mark_sent` does. Changes are processed one revision at a time, so that
        nothing is copied for a client that does not read. Raises ResourceExhausted for a revision that does not fit
        into a message."""
        pending: list[kv_pb2.Event] = []
        size = 0
        for change in changes:
            events = self._select_events(change)
            if not events:
                continue
            added_bytes = sum(event.ByteSize() for event in events)
            if pending and size + added_bytes > constants.WATCH_RESPONSE_BYTES_MAX:
                # Do not keep a reference to the events while the client reads.
                update = WatchUpdate(pending, pending[-1].kv.mod_revision)
                pending = []
                size = 0
                yield update
            if self.fragment and added_bytes > constants.WATCH_RESPONSE_BYTES_MAX:
                yield from _split_into_fragments(events)
            elif added_bytes > _REVISION_BYTES_MAX:
                raise ResourceExhausted(
                    f"revision {change.revision} has {added_bytes} bytes of events, "
                    f"but a message is limited to {_REVISION_BYTES_MAX}; create the watch with `fragment`"
                )
            else:
                pending.extend(events)
                size += added_bytes
        if pending:
            yield WatchUpdate(pending, up_to_revision)

    def _select_events(self, change: KvRevisionChanges) -> list[kv_pb2.Event]:
        if change.revision < self.next_revision:
            return []
        return [self._strip_unwanted_prev_kv(event) for event in change.events if self.matches(event)]

    def _strip_unwanted_prev_kv(self, event: kv_pb2.Event) -> kv_pb2.Event:
        if self.prev_kv or not event.HasField("prev_kv"):
            return event
        return kv_pb2.Event(type=event.type, kv=event.kv)

    def mark_sent(self, update: WatchUpdate) -> None:
        """Records that an update was sent to the client, and advances the watch."""
        self.known_revision = update.events[-1].kv.mod_revision - update.fragment
        self.advance_to(update.revision - update.fragment)

    def advance_to(self, revision: int) -> None:
        """Records that the client needs no more events up to and including `revision`."""
        self.next_revision = max(self.next_revision, revision + 1)

    def needs_progress(self, compacted: int) -> bool:
        """Returns whether the client needs a progress notification. Without one, a client that has had no event for a
        long time would resume from a revision that is compacted, or soon will be."""
        reached_revision = self.next_revision - 1
        unreported = reached_revision - self.known_revision
        return unreported > 0 and (
            unreported >= constants.WATCH_IDLE_REVISIONS_MAX or self.known_revision + 1 < compacted
        )


def _split_into_fragments(events: list[kv_pb2.Event]) -> Iterator[WatchUpdate]:
    """Splits the events of one revision into fragments of bounded size."""
    revision = events[-1].kv.mod_revision
    fragment_events: list[kv_pb2.Event] = []
    size = 0
    for event in events:
        added_bytes = event.ByteSize()
        if fragment_events and size + added_bytes > constants.WATCH_RESPONSE_BYTES_MAX:
            yield WatchUpdate(fragment_events, revision, fragment=True)
            fragment_events, size = [], 0
        fragment_events.append(event)
        size += added_bytes
    yield WatchUpdate(fragment_events, revision)


class KeyWaiterIndex[T]:
    """An index of waiters, such as watches and locks, by the key or prefix that they wait on."""

    def __init__(self) -> None:
        self._waiters: defaultdict[tuple[bytes, bool], dict[T, None]] = defaultdict(dict)
        """The waiters, keyed by their key or prefix and by whether it is a prefix."""
        self._prefix_lengths: Counter[int] = Counter()
        """The number of waiters for each prefix length."""

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._waiters.values())

    def add(self, waiter: T, key: bytes, *, is_prefix: bool) -> None:
        self._waiters[key, is_prefix][waiter] = None
        if is_prefix:
            self._prefix_lengths[len(key)] += 1

    def remove(self, waiter: T, key: bytes, *, is_prefix: bool) -> None:
        """Removes a waiter, which must have been added with the same `key` and `is_prefix`."""
        del self._waiters[key, is_prefix][waiter]
        if not self._waiters[key, is_prefix]:
            del self._waiters[key, is_prefix]
        if is_prefix:
            self._prefix_lengths -= Counter([len(key)])

    def find_matching(self, key: bytes) -> Iterator[T]:
        """Yields all waiters whose key or prefix matches `key`."""
        yield from self._waiters.get((key, False), ())
        for length in self._prefix_lengths:
            if length <= len(key):
                yield from self._waiters.get((key[:length], True), ())


def is_arbitrary_range(watcher: EtcdWatcher) -> bool:
    """Returns whether a watch covers a range that is neither a single key nor a prefix."""
    return bool(watcher.range_end) and prefix_range(watcher.key)[1] != watcher.range_end


class WatcherIndex:
    """An index of the live watches of a stream, which finds those that match an event."""

    def __init__(self) -> None:
        self._key_index = KeyWaiterIndex[EtcdWatcher]()
        self._range_watchers: dict[EtcdWatcher, None] = {}
        """The watches whose range is neither a single key nor a prefix."""

    def add(self, watcher: EtcdWatcher) -> None:
        if is_arbitrary_range(watcher):
            self._range_watchers[watcher] = None
        else:
            self._key_index.add(watcher, watcher.key, is_prefix=bool(watcher.range_end))

    def remove(self, watcher: EtcdWatcher) -> None:
        """Removes a watch, which must have been added before."""
        if is_arbitrary_range(watcher):
            del self._range_watchers[watcher]
        else:
            self._key_index.remove(watcher, watcher.key, is_prefix=bool(watcher.range_end))

    def matches_any(self, changes: Iterable[KvRevisionChanges]) -> bool:
        """Returns whether any watch matches any of these changes."""
        events = (event for change in changes for event in change.events)
        return any(watcher.matches(event) for event in events for watcher in self._find_candidate_watchers(event))

    def _find_candidate_watchers(self, event: kv_pb2.Event) -> Iterator[EtcdWatcher]:
        return chain(self._key_index.find_matching(event.kv.key), self._range_watchers)

    def group_by_watch(self, changes: Iterable[KvRevisionChanges]) -> dict[int, list[KvRevisionChanges]]:
        """Returns the matching changes for each watch, keyed by watch ID. Watches without a match are omitted."""
        changes_by_watch: defaultdict[int, list[KvRevisionChanges]] = defaultdict(list)
        for change in changes:
            events_by_watch: defaultdict[int, list[kv_pb2.Event]] = defaultdict(list)
            for event in change.events:
                for watcher in self._find_candidate_watchers(event):
                    if watcher.matches(event):
                        events_by_watch[watcher.id].append(event)
            for watch_id, events in events_by_watch.items():
                changes_by_watch[watch_id].append(KvRevisionChanges(change.revision, tuple(events)))
        return changes_by_watch
