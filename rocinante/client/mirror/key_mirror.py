"""Key mirror (`client.kv.mirror(prefix)`): a live in-process copy of all keys with a prefix.

    with client.kv.mirror("pools/") as mirror:
        item = mirror.get("pools/web")                  # local: no network, no lock
        mirror.wait(client.kv.put("pools/web", value))  # until the mirror has applied this write

The mirror equals the store at revision `revision`. Revisions are applied atomically, in order and without gaps, even
across node failures. If the next revisions have been compacted, the keys are reloaded, and the old data is served until
the reload completes. Reads are thread-safe, and `get` is lock-free."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final

from sortedcontainers import SortedDict

from rocinante.client import atfork
from rocinante.client.bounds import KEY_BYTES
from rocinante.client.connection import Connection
from rocinante.client.key_types import (
    FROM_KEY,
    KV_RANGE,
    DeleteResult,
    EventKind,
    KeyValue,
    KvEvent,
    PutResult,
    TxnResult,
    prefix_end,
    to_bytes,
)
from rocinante.client.kv_watch import KeyReader, KvWatch
from rocinante.client.mirror.base import Follower, position_of
from rocinante.errors import InvalidArgument, OutOfRange
from rocinante.pb.etcd import rpc_pb2

_LAST: Final = rpc_pb2.RangeRequest(key=FROM_KEY, count_only=True)
"""A count-only range request, used to obtain the store's revision whether or not any key exists."""
_ROOM: Final = ("keys", "use a longer prefix")


class _Keys:
    """The mirrored key-value pairs. A single thread modifies them, and holds `lock` while it applies a revision."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.items: SortedDict[bytes, KeyValue] = SortedDict()
        self.revision = 0
        self.size_bytes = 0

    def take(self, event: KvEvent) -> None:
        key = event.item.key
        before = self.items.pop(key, None) if event.kind is EventKind.DELETE else self.items.get(key)
        if before is not None:
            self.size_bytes -= _size(before)
        if event.kind is EventKind.PUT:
            self.items[key] = event.item
            self.size_bytes += _size(event.item)


class KeyMirror(Follower):
    """A live local copy of the keys under a prefix, created by `client.kv.mirror`."""

    def __init__(
        self,
        connection: Connection,
        kv: KeyReader,
        prefix: bytes | str,
        *,
        bytes_max: int,
        on_change: Callable[[KvEvent], object] | None,
        timeout_s: float | None,
    ) -> None:
        self._kv, self._prefix = kv, to_bytes(prefix, "prefix")
        self._watch: KvWatch | None = None
        super().__init__(connection, bytes_max, on_change)
        self._run_threads()
        self._wait_first(timeout_s)

    def end(self) -> None:
        super().end()
        self._drop()

    def after_fork(self) -> None:
        """Resets the mirror in a forked child. Mirroring resumes on the first read."""
        super().after_fork()
        self._watch = None
        if isinstance(keys := self._own, _Keys):
            keys.lock = threading.Lock()
            self._needs_all |= self._is_changing  # the fork interrupted a large update, so the keys must be reloaded
        self._sleep()

    # --- reads

    def get(self, key: bytes | str) -> KeyValue | None:
        """Returns the key-value pair for a key, or None if it does not exist. Raises Unavailable if the mirror is not
        loaded yet, and InvalidArgument if the key is outside the mirrored prefix."""
        name = to_bytes(key, "key")
        found: KeyValue | None = self._table.items.get(name)
        if found is None and not name.startswith(self._prefix):
            raise self._outside("key", name)
        return found

    def prefix(self, prefix: bytes | str = b"") -> Iterator[KeyValue]:
        """Returns the mirrored key-value pairs under a prefix, sorted by key and all from one revision. Raises
        InvalidArgument if the prefix is outside the mirrored range."""
        start, keys = to_bytes(prefix, "prefix"), self._table
        if not (start.startswith(self._prefix) or self._prefix.startswith(start)):
            raise self._outside("prefix", start)
        end = prefix_end(start)
        with keys.lock:
            names = keys.items.irange(start, None if end == FROM_KEY else end, inclusive=(True, False))
            found = [keys.items[name] for name in names]
        return iter(found)

    def _outside(self, field: str, name: bytes) -> InvalidArgument:
        return InvalidArgument(field, f"{name!r} is outside the mirrored prefix {self._prefix!r}")

    def __contains__(self, key: bytes | str) -> bool:
        return self.get(key) is not None

    def __len__(self) -> int:
        return len(self._table.items)

    def __iter__(self) -> Iterator[KeyValue]:
        return self.prefix()

    @property
    def revision(self) -> int:
        """The revision at which the mirror equals the key-value store."""
        revision: int = self._table.revision
        return revision

    def wait(self, written: int | PutResult | DeleteResult | TxnResult = 0, *, timeout_s: float | None = None) -> int:
        """Waits until the mirror has applied a write, given as a revision or as the write's result, and returns the
        mirror's revision. Without an argument, waits until the mirror is loaded.

        Raises Unavailable on timeout, and ResourceExhausted if the keys exceed `bytes_max`."""
        return self._wait(position_of(written, "revision"), timeout_s)

    # --- `mirror` thread

    def _ask(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        return self._connection.read(KV_RANGE, _LAST, timeout_s, is_once=is_once).header.revision

    def _ask_node(self) -> None:
        if self._watch is not None:
            self._watch.ask_progress()

    def _follow(self) -> None:
        if self._needs_all:
            self._load()
        keys = self._own
        assert isinstance(keys, _Keys)
        self._watch = watch = self._kv.watch(
            self._prefix, prefix=True, from_revision=keys.revision + 1, timeout_s=self._connection.caller.timeout_s
        )
        events: list[KvEvent] = []
        try:
            for answer in self._messages(watch.stream, watch.answers()):
                events += answer
                # Buffer the events of a partially received revision until the rest arrives.
                whole = sum(event.item.mod_revision < watch.next_revision for event in events)
                self._take(keys, events[:whole], watch.next_revision - 1)
                del events[:whole]
        except OutOfRange:
            self._needs_all = True

    def _load(self) -> None:
        keys = _Keys()
        asked_s = time.monotonic()
        self._ask(is_once=True)  # fail fast: `pages` would wait for an unavailable cluster and delay `close`
        for page in self._kv.pages(self._prefix):
            keys.items.update((item.key, item) for item in page.items)
            keys.size_bytes += sum(map(_size, page.items))
            keys.revision = page.revision
            self._check_room(keys.size_bytes, *_ROOM)
        before, self._table, self._needs_all = self._own, keys, False
        self._loaded(keys.revision, asked_s)
        if self._on_change is not None and isinstance(before, _Keys):
            for event in _changes(before, keys):
                self._tell(event)

    def _take(self, keys: _Keys, events: list[KvEvent], revision: int) -> None:
        with atfork.busy, keys.lock:
            self._is_changing = True
            for event in events:
                keys.take(event)
            keys.revision = max(keys.revision, revision)
            self._is_changing = False
        self._check_room(keys.size_bytes, *_ROOM)
        self._reached(keys.revision)
        if self._on_change is not None:
            for event in events:
                self._tell(event)


def _changes(before: _Keys, now: _Keys) -> Iterator[KvEvent]:
    """Yields the differences between two key tables as events for `on_change`. Used after a reload, when only the last
    change of each key is known."""
    new = [item for item in now.items.values() if before.items.get(item.key) != item]
    for item in sorted(new, key=attrgetter("mod_revision")):
        yield KvEvent(EventKind.PUT, item)
    for key in before.items.keys() - now.items.keys():
        yield KvEvent(EventKind.DELETE, KeyValue(key, b"", 0, now.revision, 0))


def _size(item: KeyValue) -> int:
    return KEY_BYTES + len(item.key) + len(item.value)
