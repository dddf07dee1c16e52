"""Key mirror (`client.kv.mirror(prefix)`): a live in-process copy of all keys with a prefix.

    with client.kv.mirror("pools/") as mirror:
        item = mirror.get("pools/web")                  # local: no network, no lock
        mirror.wait(client.kv.put("pools/web", value))  # until the mirror has applied this write

The mirror equals the store at revision `revision`. Revisions are applied atomically, in order and without gaps, even
across node failures. If the next revisions have been compacted, the keys are reloaded, and the old data is served until
the reload completes. Reads are thread-safe, and `get` is lock-free."""

import threading
import time
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final

from sortedcontainers import SortedDict

from rocinante.client import atfork
from rocinante.client.connection import Connection
from rocinante.client.constants import KEY_OVERHEAD_BYTES
from rocinante.client.key_events import EventKind, KvEvent
from rocinante.client.key_types import KV_RANGE, UNBOUNDED_RANGE_END, KeyValue, prefix_end, to_bytes
from rocinante.client.key_write_results import DeleteResult, PutResult, TxnResult
from rocinante.client.kv_watch import KvReadApi, KvWatch
from rocinante.client.lag_monitor import LagProbe
from rocinante.client.mirror.base import StreamingMirror, get_write_position
from rocinante.client.replication_wait import FLOW_WAIT_APPLIED
from rocinante.errors import FailedPrecondition, InvalidArgument, OutOfRange
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2

_MEMORY_ERROR_ARGS: Final = ("keys", "use a longer prefix")


class _KeyTable:
    """The mirrored key-value pairs. A single thread modifies them, and holds `lock` while it applies a revision."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.items: SortedDict[bytes, KeyValue] = SortedDict()
        self.revision = 0
        self.size_bytes = 0

    def apply_event(self, event: KvEvent) -> None:
        key = event.item.key
        previous = self.items.pop(key, None) if event.kind is EventKind.DELETE else self.items.get(key)
        if previous is not None:
            self.size_bytes -= _estimate_item_bytes(previous)
        if event.kind is EventKind.PUT:
            self.items[key] = event.item
            self.size_bytes += _estimate_item_bytes(event.item)


class KeyMirror(StreamingMirror[_KeyTable]):
    """A live local copy of the keys under a prefix, created by `client.kv.mirror`.

    It supports `len(mirror)`, `key in mirror` and `for item in mirror`, also in asyncio. Revisions are applied
    atomically, in order and without gaps. `on_change` receives only the changes after the initial sync, as `KvEvent`
    without `previous`."""

    def __init__(
        self,
        connection: Connection,
        kv: KvReadApi,
        prefix: bytes | str,
        *,
        bytes_max: int,
        on_change: Callable[[KvEvent], object] | None,
        timeout_s: float | None,
    ) -> None:
        self._kv, self._prefix = kv, to_bytes(prefix, "prefix")
        self._revision_probe = rpc_pb2.RangeRequest(key=self._prefix or UNBOUNDED_RANGE_END, count_only=True)
        """Obtains the store's revision, with a key that a token for the prefix may read."""
        self._watch: KvWatch | None = None
        self._history = b""
        self._verified_position: tuple[int, int] | None = None
        """The cluster's revision and the number of reconnects at the last check of `_history`."""
        super().__init__(connection, bytes_max, on_change)
        self._start_threads()
        self._wait_for_initial_load(timeout_s)

    def end(self) -> None:
        super().end()
        self._drop_table()

    def after_fork(self) -> None:
        """Resets the mirror in a forked child. Mirroring resumes on the first read."""
        super().after_fork()
        self._watch = None
        if isinstance(keys := self._underlying_table, _KeyTable):
            keys.lock = threading.Lock()
            # The fork interrupted a large update, so the keys must be reloaded.
            self._needs_full_load |= self._is_applying
        self._suspend_until_first_read()

    # --- reads

    def get(self, key: bytes | str) -> KeyValue | None:
        """Returns the key-value pair for a key, or None if it does not exist. Raises Unavailable if the mirror is not
        loaded yet, and InvalidArgument if the key is outside the mirrored prefix."""
        key_bytes = to_bytes(key, "key")
        item = self._table.items.get(key_bytes)
        if item is None and not key_bytes.startswith(self._prefix):
            raise self._make_prefix_error("key", key_bytes)
        return item

    def prefix(self, prefix: bytes | str = b"") -> Iterator[KeyValue]:
        """Returns the mirrored key-value pairs under a prefix, sorted by key and all from one revision. Raises
        InvalidArgument if the prefix is outside the mirrored range."""
        start, keys = to_bytes(prefix, "prefix"), self._table
        if not (start.startswith(self._prefix) or self._prefix.startswith(start)):
            raise self._make_prefix_error("prefix", start)
        end = prefix_end(start)
        with keys.lock:
            names = keys.items.irange(start, None if end == UNBOUNDED_RANGE_END else end, inclusive=(True, False))
            items = [keys.items[name] for name in names]
        return iter(items)

    def _make_prefix_error(self, field: str, key: bytes) -> InvalidArgument:
        return InvalidArgument(field, f"{key!r} is outside the mirrored prefix {self._prefix!r}")

    def __contains__(self, key: bytes | str) -> bool:
        return self.get(key) is not None

    def __len__(self) -> int:
        return len(self._table.items)

    def __iter__(self) -> Iterator[KeyValue]:
        return self.prefix()

    @property
    def revision(self) -> int:
        """The revision at which the mirror equals the key-value store."""
        return self._table.revision

    def wait(self, written: int | PutResult | DeleteResult | TxnResult = 0, *, timeout_s: float | None = None) -> int:
        """Waits until the mirror has applied a write, given as a revision or as the write's result, and returns the
        mirror's revision. Without an argument, waits until the mirror is loaded.

        Raises Unavailable on timeout, and ResourceExhausted if the keys exceed `bytes_max`."""
        return self._wait_for_position(get_write_position(written, "revision"), timeout_s)

    # --- `mirror` thread

    def _fetch_cluster_position(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        return self._connection.read(KV_RANGE, self._revision_probe, timeout_s, is_once=is_once).header.revision

    def _poll_cluster(self) -> int:
        revision = super()._poll_cluster()
        position = revision, self._watch.stream.calls_started if self._watch else 0
        if position != self._verified_position:
            self._verify_history()
            self._verified_position = position
        return revision

    def _verify_history(self) -> None:
        """Reloads the keys if the cluster was wiped, restored or rolled back, which etcd's watch cannot tell."""
        request = flow_pb2.WaitAppliedRequest(history=self._history)
        try:
            response = self._connection.read(FLOW_WAIT_APPLIED, request, is_once=True)
        except FailedPrecondition:
            return  # the server does not implement the method
        self._history = response.history
        if response.history_changed:
            self._force_reload()

    def _request_progress(self) -> None:
        if self._watch is not None:
            self._watch.request_progress()

    def _consume_stream(self) -> None:
        if self._needs_full_load:
            self._load_keys()
        keys = self._underlying_table
        assert isinstance(keys, _KeyTable)
        self._watch = watch = self._kv.watch(
            self._prefix, prefix=True, from_revision=keys.revision + 1, timeout_s=self._connection.caller.timeout_s
        )
        watch.stream.prefer_followers()
        watch.stream.monitor_lag(LagProbe(KV_RANGE, self._revision_probe), is_caught_up=self._is_caught_up)
        events: list[KvEvent] = []
        try:
            for new_events in self._iter_messages(watch.stream, watch.iter_responses()):
                if self._needs_full_load:
                    return  # requested before this stream existed
                events += new_events
                # Buffer the events of a partially received revision until the rest arrives.
                complete_count = sum(event.item.mod_revision < watch.next_revision for event in events)
                self._apply_events(keys, events[:complete_count], watch.next_revision - 1)
                del events[:complete_count]
        except OutOfRange:
            self._needs_full_load = True

    def _load_keys(self) -> None:
        keys = _KeyTable()
        requested_s = time.monotonic()
        # Fail fast: `pages` would wait for an unavailable cluster and delay `close`.
        self._poll_cluster()
        for page in self._kv.pages(self._prefix):
            keys.items.update((item.key, item) for item in page.items)
            keys.size_bytes += sum(map(_estimate_item_bytes, page.items))
            keys.revision = page.revision
            self._check_memory_limit(keys.size_bytes, *_MEMORY_ERROR_ARGS)
        previous = self._underlying_table
        self._table = keys
        self._needs_full_load = False
        self._mark_loaded(keys.revision, requested_s)
        if self._on_change is not None and isinstance(previous, _KeyTable):
            for event in _diff_tables(previous, keys):
                self._notify_change(event)

    def _apply_events(self, keys: _KeyTable, events: list[KvEvent], revision: int) -> None:
        with atfork.fork_guard, keys.lock:
            self._is_applying = True
            for event in events:
                keys.apply_event(event)
            keys.revision = max(keys.revision, revision)
            self._is_applying = False
        self._check_memory_limit(keys.size_bytes, *_MEMORY_ERROR_ARGS)
        self._advance_position(keys.revision)
        if self._on_change is not None:
            for event in events:
                self._notify_change(event)


def _diff_tables(previous: _KeyTable, current: _KeyTable) -> Iterator[KvEvent]:
    """Yields the differences between two key tables as events for `on_change`. Used after a reload, when only the last
    change of each key is known."""
    changed_items = [item for item in current.items.values() if previous.items.get(item.key) != item]
    for item in sorted(changed_items, key=attrgetter("mod_revision")):
        yield KvEvent(EventKind.PUT, item)
    for key in previous.items.keys() - current.items.keys():
        yield KvEvent(EventKind.DELETE, KeyValue(key, b"", 0, current.revision, 0))


def _estimate_item_bytes(item: KeyValue) -> int:
    return KEY_OVERHEAD_BYTES + len(item.key) + len(item.value)
