"""Double buffering for a shared flow table. `SharedTableWriter` updates the buffers in one process, and
`SharedTableReader` reads the active buffer from any thread of any process.

The table may change during a lookup, which can then read inconsistent data. In that case the result is discarded and
the lookup is retried."""

import threading
import time
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from itertools import count
from typing import Concatenate, Final

from rocinante.client.constants import MIRROR_READ_ATTEMPTS, MIRROR_UPDATE_PAUSE_S_MAX
from rocinante.client.mirror.shared.header import (
    GENERATION_BITS,
    GENERATION_MASK,
    HAS_STRONG_MEMORY_ORDER,
    SharedHeader,
)
from rocinante.client.mirror.shared.layout import (
    BufferManifest,
    RowStoreLayout,
    SharedRowStore,
    SharedTableFile,
    StoreManifest,
)
from rocinante.client.mirror.table import MirroredFlow, MirrorReadMixin, MirrorTable
from rocinante.errors import RocinanteError, Unavailable
from rocinante.flows import FlowFilter
from rocinante.flows.layout import KEY_V4_BYTES, NARROW_BYTES
from rocinante.tables.flow_reads import AppliedPosition
from rocinante.tables.flow_rows import FlowTable
from rocinante.tables.flows import FlowTables
from rocinante.tables.index import HashIndex
from rocinante.tables.layout import INLINE

_BUFFER_COUNT: Final = 2
BufferUpdate = Callable[["TableBuffer"], object]


class TableBuffer(MirrorTable):
    """One of the two buffers of a shared table: a flow table whose row stores live in the shared file."""

    def __init__(self, flow_filter: FlowFilter, file: SharedTableFile, buffer_id: int) -> None:
        self._file, self._buffer_id = file, buffer_id
        self._store_count = 0
        """Number of row stores created so far, which is also the number of the next one."""
        self._spare_stores: list[SharedRowStore] = []
        """Empty row stores available for reuse."""
        self._store_factory = partial(TableBuffer._acquire_store, weakref.proxy(self))
        """A bound method would form a cycle, which keeps the file's memory until a garbage collection."""
        super().__init__(flow_filter, columns_only=True, row_store_factory=self._store_factory)

    def _acquire_store(self, key_bytes: int) -> SharedRowStore:
        """Returns a row store for keys of this length, reusing an empty one if possible. Both buffers request stores in
        the same order, so each store has the same number in both."""
        for store in self._spare_stores:
            if store.key_bytes == key_bytes:
                self._spare_stores.remove(store)
                return store
        store = self._file.open_store(self._store_count, self._buffer_id, key_bytes)
        store.allocate_initial_memory()
        self._store_count += 1
        return store

    def _release_empty_stores(self) -> None:
        retired_stores = self._tables.retired_stores
        self._spare_stores += [store for store in retired_stores if isinstance(store, SharedRowStore)]
        retired_stores.clear()

    def _list_stores(self) -> list[tuple[str | None, SharedRowStore]]:
        """Returns all row stores, each with the datacenter whose flows it holds, or None if the store is unused."""
        stores: list[tuple[str | None, SharedRowStore]] = [(None, store) for store in self._spare_stores]
        for table in self._tables.tables.values():
            stores += [(table.origin, store) for store in table.stores.values() if isinstance(store, SharedRowStore)]
        return stores

    def write_manifest(self) -> None:
        """Writes the log index and the row stores' counters to the file for readers in other processes."""
        stores = [
            StoreManifest(store.number, store.key_bytes, origin, store.all_counts)
            for origin, store in self._list_stores()
        ]
        self._file.write_manifest(self._buffer_id, BufferManifest(self.index, stores))

    def load_manifest(self, manifest: BufferManifest) -> None:
        """Restores the buffer from the manifest (log index and row store counters) that another process left in the
        shared file."""
        for number, key_bytes, origin, counts in manifest.stores:
            store = self._file.open_store(number, self._buffer_id, key_bytes)
            store.all_counts = counts
            self._register_store(origin, store)
        self.commit_changes(manifest.index)

    def copy_from(self, other: TableBuffer) -> None:
        for origin, source_store in other._list_stores():
            store = self._file.open_store(source_store.number, self._buffer_id, source_store.key_bytes)
            store.copy_from(source_store)
            self._register_store(origin, store)
        self.commit_changes(other.index)

    def _register_store(self, origin: str | None, store: SharedRowStore) -> None:
        self._store_count = max(self._store_count, store.number + 1)
        if origin is None:
            self._spare_stores.append(store)
            return
        tables = self._tables.tables
        tables.setdefault(origin, FlowTable(origin, self._store_factory)).stores[store.key_bytes] = store


class SharedTableWriter:
    """Write side of a double-buffered shared flow table. Implements `WritableFlowTable`. Only the first buffer is used
    until the table is published."""

    def __init__(self, file: SharedTableFile, number: int, header: SharedHeader, flow_filter: FlowFilter) -> None:
        """Creates a writer for `file`, whose table number is `number`."""
        self.file = file
        self.number = number
        self._header = header
        self.lock: AbstractContextManager[object] = threading.Lock()
        self._buffers = [TableBuffer(flow_filter, file, buffer_id) for buffer_id in range(_BUFFER_COUNT)]
        self.has_value_filter = self._buffers[0].has_value_filter
        self._generation = 0
        """Number of committed updates, truncated to the generation bits of the header's version."""
        self._is_published = False
        self._uncommitted_changes: list[BufferUpdate] = []
        """Changes applied to the standby buffer but not yet to the active one."""
        self._changes_to_replay: list[BufferUpdate] = []
        """Changes applied to the active buffer that must still be replayed on the standby one."""
        self._is_updating = False
        self._last_pause_s = 0.0

    @classmethod
    def take_over(
        cls, file: SharedTableFile, version: int, header: SharedHeader, flow_filter: FlowFilter
    ) -> SharedTableWriter:
        """Takes over the shared table from the process that updated it and has exited. The buffer that readers use is
        intact regardless of where that process stopped. Raises ValueError."""
        table = cls(file, version >> GENERATION_BITS, header, flow_filter)
        table._generation = version & GENERATION_MASK
        file.begin_update(table._generation + 1 & GENERATION_MASK)
        active, standby = table._buffers[version % _BUFFER_COUNT], table._buffers[(version + 1) % _BUFFER_COUNT]
        active.load_manifest(file.read_manifest(version % _BUFFER_COUNT))
        standby.copy_from(active)
        table._is_published = True
        return table

    def publish(self) -> None:
        """Publishes the fully loaded table to readers in all processes."""
        first, second = self._buffers
        second.copy_from(first)
        first.write_manifest()
        self._is_published = True
        self._header.publish_version(self.number << GENERATION_BITS, self.index)

    @property
    def _standby_buffer(self) -> TableBuffer:
        """The buffer that receives the next changes."""
        return self._buffers[(self._generation + 1) % _BUFFER_COUNT if self._is_published else 0]

    @property
    def index(self) -> int:
        return self._buffers[self._generation % _BUFFER_COUNT].index

    @property
    def size_bytes(self) -> int:
        return self.file.size_bytes

    def count_flow_records(self) -> int:
        return max(buffer.count_flow_records() for buffer in self._buffers)

    def filter_batch(self, batch: bytes) -> bytes:
        return self._buffers[0].filter_batch(batch)

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        self._begin_update()
        if self._is_published:
            self._uncommitted_changes.append(lambda buffer: buffer.put(origin, batch))
        return self._standby_buffer.put(origin, batch)

    def delete(self, origin: str, packed_keys: bytes, key_bytes: int) -> None:
        self._begin_update()
        if self._is_published:
            self._uncommitted_changes.append(lambda buffer: buffer.delete(origin, packed_keys, key_bytes))
        self._standby_buffer.delete(origin, packed_keys, key_bytes)

    def commit_changes(self, index: int) -> None:
        self._begin_update()
        self._standby_buffer.commit_changes(index)
        if self._is_published:
            self._standby_buffer.write_manifest()
            self._generation = (self._generation + 1) & GENERATION_MASK
            self._is_updating = False
            self._changes_to_replay, self._uncommitted_changes = self._uncommitted_changes, []
            self._header.publish_version(self.number << GENERATION_BITS | self._generation, index)

    def _begin_update(self) -> None:
        """Prepares the standby buffer for an update by replaying the changes that it has missed."""
        if self._is_published and not self._is_updating:
            self._pause_for_readers()
            self.file.begin_update((self._generation + 1) & GENERATION_MASK)
            self._is_updating = True
        changes, self._changes_to_replay = self._changes_to_replay, []
        for change in changes:
            change(self._standby_buffer)

    def _pause_for_readers(self) -> None:
        """Pauses updates if a reader has requested it, for at most 50% of the time."""
        pause_s = min(self._header.requested_pause_s, MIRROR_UPDATE_PAUSE_S_MAX)
        if pause_s > 0 and time.monotonic() - self._last_pause_s > pause_s:
            time.sleep(pause_s)
            self._last_pause_s = time.monotonic()


_INDEX_COUNTER_COUNT: Final = 6
"""Number of hash index counters, which come last in a row store's counters."""


class Ipv4FastPath:
    """Fast path for single lookups in one version of a row store. Used in the common case that all flows are IPv4 and
    from one datacenter."""

    __slots__ = ("_index", "_mapping", "_slots_offset", "_states_offset", "origin")

    def __init__(self, manifest: StoreManifest, layout: RowStoreLayout) -> None:
        self.origin = manifest.origin or ""
        self._mapping = layout.mapping
        self._slots_offset = layout.offsets.slots
        self._states_offset = layout.offsets.states
        self._index = HashIndex(*layout.index_arrays, layout.secrets)
        self._index.counts = manifest.counts[-_INDEX_COUNTER_COUNT:]

    def find(self, key: bytes) -> bytes | None:
        """Returns the binary value for a flow key, None if the key is absent, or empty bytes if the value is not stored
        inline and needs the slow path."""
        row = self._index.find_one(key)
        if row < 0:
            return None
        mapping = self._mapping
        if mapping[self._states_offset + row] != INLINE:
            return b""
        start = self._slots_offset + NARROW_BYTES * row
        return mapping[start : start + NARROW_BYTES]


class _TableVersionSnapshot:
    """An immutable, thread-safe snapshot of a shared flow table at one version. Its parts are built lazily, because
    there can be hundreds of versions per second and most serve only one or two lookups."""

    __slots__ = ("_tables", "fast_path", "file", "manifest", "version")

    def __init__(self, version: int, file: SharedTableFile, manifest: BufferManifest) -> None:
        self.version = version
        self.file = file
        self.manifest = manifest
        self._tables: FlowTables | None = None
        stores = self._list_used_stores()
        is_ipv4_only = len(stores) == 1 and stores[0].key_bytes == KEY_V4_BYTES
        self.fast_path = (
            Ipv4FastPath(stores[0], file.get_layout(stores[0].number, version % 2, KEY_V4_BYTES))
            if is_ipv4_only
            else None
        )

    def _list_used_stores(self) -> list[StoreManifest]:
        return [store for store in self.manifest.stores if store.origin is not None]

    @property
    def tables(self) -> FlowTables:
        if self._tables is None:
            tables = FlowTables()
            for number, key_bytes, origin, counts in self._list_used_stores():
                store = self.file.open_store(number, self.version % 2, key_bytes)
                store.all_counts = counts
                name = origin or ""
                tables.tables.setdefault(name, FlowTable(name)).stores[key_bytes] = store
            self._tables = tables
        return self._tables

    @property
    def is_consistent(self) -> bool:
        """Whether all data read from this version so far was consistent, that is, its buffer has not been
        overwritten."""
        return self.file.is_consistent(self.version)


class SharedTableReader(MirrorReadMixin):
    """Lock-free reader of the active buffer of a shared flow table."""

    def __init__(
        self,
        header: SharedHeader,
        open_file: Callable[[int], SharedTableFile],
        get_read_error: Callable[[], RocinanteError],
    ) -> None:
        """Creates a reader. `open_file` opens a table file by number, and `get_read_error` returns the error to raise
        when no table is published."""
        self._header = header
        self._open_file = open_file
        self._get_read_error = get_read_error
        self._words = header.words
        self._cached_view: _TableVersionSnapshot | None = None

    def find(self, key: bytes) -> MirroredFlow | None:
        """Returns the newest record for a flow key, or None."""
        words = self._words
        while True:
            view = self._cached_view
            if view is None or view.version != words[0]:
                view = self._get_current_snapshot()
            fast_path = view.fast_path
            if fast_path is None or len(key) != KEY_V4_BYTES:
                break
            value = fast_path.find(key)
            if (HAS_STRONG_MEMORY_ORDER and words[0] == view.version) or view.is_consistent:
                if value is None:
                    return None
                if value:
                    return MirroredFlow(key, value, fast_path.origin)
                break
        return self.find_newest_record(key)

    def _get_current_snapshot(self) -> _TableVersionSnapshot:
        """Returns a snapshot of the currently published table version. Raises the mirror's error if no table is
        published."""
        while True:
            version, cached = self._header.version, self._cached_view
            if cached is not None and cached.version == version:
                return cached
            if not version:
                self._cached_view = None
                raise self._get_read_error()
            number = version >> GENERATION_BITS
            try:
                file = (
                    cached.file
                    if cached is not None and cached.version >> GENERATION_BITS == number
                    else self._open_file(number)
                )
                manifest = file.read_manifest(version % 2)
                if file.is_consistent(version):
                    self._cached_view = _TableVersionSnapshot(version, file, manifest)
                    return self._cached_view
            except (OSError, ValueError, KeyError, TypeError) as error:
                if self._header.version == version:  # not caused by a concurrent update
                    raise Unavailable(f"the shared mirror's table file is missing or corrupt ({error})") from error

    def release_stale_table(self) -> None:
        """Releases the memory of a cached table that has been replaced."""
        cached = self._cached_view
        if cached is not None and cached.version >> GENERATION_BITS != self._header.version >> GENERATION_BITS:
            self._cached_view = None

    # --- hooks used by `FlowReadMixin`

    @property
    def _tables(self) -> FlowTables:  # type: ignore[override]
        return self._get_current_snapshot().tables

    @property
    def _position(self) -> AppliedPosition:  # type: ignore[override]
        return AppliedPosition(self._get_current_snapshot().manifest.index, 0)

    @property
    def index(self) -> int:
        """The log index up to which all changes have been applied."""
        return self._get_current_snapshot().manifest.index

    def _call_locked[**P, T](
        self, func: Callable[Concatenate[FlowTables, P], T], *args: P.args, **options: P.kwargs
    ) -> T:
        """Calls `func` on the published version of the table without locking, and retries if that version was
        overwritten during the call."""
        for attempts in count(1):
            view, started_s = self._get_current_snapshot(), time.monotonic()
            try:
                result = func(view.tables, *args, **options)
            except Exception:
                if view.is_consistent:
                    raise
            else:
                if view.is_consistent:
                    return result
            if attempts >= MIRROR_READ_ATTEMPTS:
                self._header.request_pause(2 * (time.monotonic() - started_s))
        raise AssertionError("unreachable: the retry loop always returns or raises")
